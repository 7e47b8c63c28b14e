//! The inner nodes of a vnode's Merkle tree in memory, and the number of its keys. Each inner node
//! is the *sum* of its leaf hashes.
//!
//! The sums are computed from the leaves, in slices. From then on, they follow every change of a
//! leaf. They are computed again after each scrub, after a leaf was corrupt, and when the vnode has
//! grown so much that it needs another level of sums. The old sums stay in use meanwhile.
//!
//! At a planned stop, the node stores the sums, so that it need not read all leaves after its
//! start. *Invariant:* stored sums are used only if no commit has followed them. They carry a
//! random nonce, which the last commit before the stop stores, and the first commit after the start
//! deletes.

use std::ops::ControlFlow;
use std::sync::LazyLock;

use quorate_causal::Digest;
use quorate_merkle::{HashSum, Tree, leaf, position};
use quorate_protocol::{BucketId, CLUSTER_BUCKET, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget, StorageError};
use rand::Rng as _;

use crate::replica::Replica;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::meta;

/// A part of a tree gets detailed sums if its leaves fill this many slices. By default these are
/// 2,048 keys, so the sums take at most 16 bits for each key.
const DETAILED_FROM_SLICES: usize = 4;

/// Whether this is the cluster's own bucket, whose keys are not counted.
pub(crate) fn is_own_bucket(bucket: BucketId) -> bool {
    static OWN: LazyLock<BucketId> = LazyLock::new(|| BucketId::new(CLUSTER_BUCKET, 0));
    bucket.with_generation(0) == *OWN
}

/// A change of the leaf of one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafChange {
    pub(crate) bucket: BucketId,
    pub(crate) position: u64,
    pub(crate) before: Option<Digest>,
    pub(crate) after: Option<Digest>,
}

impl LeafChange {
    pub(crate) fn new(
        bucket: BucketId,
        key: &[u8],
        before: Option<Digest>,
        after: Option<Digest>,
    ) -> LeafChange {
        LeafChange {
            bucket,
            position: position(&bucket.0, key),
            before,
            after,
        }
    }
}

/// The sums of some leaves.
#[derive(Debug, Default)]
pub(crate) struct TreeHashes {
    pub(crate) tree: Tree,
    /// How many of the leaves belong to the cluster's own bucket.
    own_keys: u64,
}

impl TreeHashes {
    pub(crate) fn apply(&mut self, change: &LeafChange) {
        let (at, is_own) = (change.position, is_own_bucket(change.bucket));
        if let Some(Digest(digest)) = change.before {
            self.tree.remove(at, leaf(at, &digest));
            self.own_keys = self.own_keys.saturating_sub(u64::from(is_own));
        }
        if let Some(Digest(digest)) = change.after {
            self.tree.add(at, leaf(at, &digest));
            self.own_keys += u64::from(is_own);
        }
    }

    /// The number of keys with a live value, except in the cluster's own bucket.
    pub(crate) fn keys(&self) -> u64 {
        self.tree.count().saturating_sub(self.own_keys)
    }
}

/// Sums that are being computed from rows, in the order of the rows.
#[derive(Debug)]
pub(crate) struct TreeHashBuilder {
    pub(crate) hashes: TreeHashes,
    /// The first row that was not read yet. `None` once all are read.
    pub(crate) next: Option<Vec<u8>>,
}

impl TreeHashBuilder {
    /// Follows a change of a row. If the row was not read yet, the change is read with it.
    pub(crate) fn follow(&mut self, row: &[u8], change: &LeafChange) {
        if self.next.as_deref().is_none_or(|next| row < next) {
            self.hashes.apply(change);
        }
    }
}

/// The sums of one vnode.
#[derive(Debug, Default)]
pub(crate) struct VnodeHashes {
    /// `None` until all leaves were read once.
    current: Option<TreeHashes>,
    /// The sums that will replace these.
    loading: Option<TreeHashBuilder>,
}

impl VnodeHashes {
    pub(crate) fn current(&self) -> Option<&TreeHashes> {
        self.current.as_ref()
    }

    /// Computes the sums again, because a leaf may be lost or wrong.
    pub(crate) fn reload(&mut self, id: VnodeId) {
        self.loading = Some(TreeHashBuilder::of_leaves(id));
    }

    /// Whether the leaves have to be read, in slices of `units`.
    fn needs_loading(&self, units: usize) -> bool {
        let has_outgrown = |hashes: &TreeHashes| {
            hashes.tree.most_keys_without_details() >= 2 * DETAILED_FROM_SLICES * units.max(1)
        };
        self.loading.is_some() || self.current.as_ref().is_none_or(has_outgrown)
    }
}

impl TreeHashBuilder {
    fn of_leaves(id: VnodeId) -> TreeHashBuilder {
        TreeHashBuilder {
            hashes: TreeHashes {
                tree: Tree::detailed(),
                own_keys: 0,
            },
            next: Some(leaves::of_vnode(id).from),
        }
    }
}

impl<W> Replica<W> {
    /// The sums of a vnode, once they are loaded.
    pub(crate) fn hashes(&self, id: VnodeId) -> Option<&TreeHashes> {
        self.vnodes.get(&id)?.hashes.current()
    }

    /// Lets the sums of a vnode follow a change of one of its leaves.
    pub(in crate::replica) fn follow_leaf(
        &mut self,
        changed: Leaf<'_>,
        before: Option<Digest>,
        after: Option<Digest>,
    ) {
        let change = LeafChange {
            bucket: changed.at.bucket,
            position: changed.position,
            before,
            after,
        };
        let hashes = &mut self.vnode_state(changed.at.vnode).hashes;
        if let Some(current) = &mut hashes.current {
            current.apply(&change);
        }
        if let Some(loading) = &mut hashes.loading {
            loading.follow(&changed.row(), &change);
        }
    }

    /// Whether [`Replica::load_hashes`] has something to do. It leaves a vnode that is being
    /// scrubbed to the scrub, which has a lower rate.
    pub(crate) fn needs_hash_load(&self, id: VnodeId, units: usize) -> bool {
        let vnode = self.vnodes.get(&id);
        vnode.is_none_or(|vnode| {
            let is_scrubbed = vnode.record_hashes.is_some() && vnode.hashes.current.is_some();
            !is_scrubbed && vnode.hashes.needs_loading(units)
        })
    }

    /// The root sum of a vnode. If there is none yet, this reads the next `units` leaves, and
    /// returns `None` if there are more.
    pub(crate) fn load_root(
        &mut self,
        id: VnodeId,
        units: usize,
    ) -> Result<Option<HashSum>, StorageError> {
        if self.hashes(id).is_none() {
            self.load_hashes(id, units)?;
        }
        Ok(self.hashes(id).map(|hashes| hashes.tree.root()))
    }

    /// The rows that the next [`Replica::load_hashes`] reads.
    pub(crate) fn hash_prefetch_targets(&self, id: VnodeId, units: usize) -> PrefetchTarget {
        let loading = self
            .vnodes
            .get(&id)
            .and_then(|vnode| vnode.hashes.loading.as_ref());
        let from = loading.and_then(|loading| loading.next.as_deref());
        leaves::prefetch_targets(leaves::of_vnode(id).resumed_at(from), units)
    }

    /// The rows that the next [`Replica::load_root`] reads, if anything.
    pub(crate) fn root_prefetch_targets(
        &self,
        id: VnodeId,
        units: usize,
    ) -> Option<PrefetchTarget> {
        self.hashes(id)
            .is_none()
            .then(|| self.hash_prefetch_targets(id, units))
    }

    /// Adds the next `units` leaves to the new sums of a vnode. Returns whether there are more.
    pub(crate) fn load_hashes(&mut self, id: VnodeId, units: usize) -> Result<bool, StorageError> {
        let state = &mut self.vnodes.entry(id).or_default().hashes;
        if !state.needs_loading(units) {
            return Ok(false);
        }
        let loading = state.loading.take();
        let mut loading = loading.unwrap_or_else(|| TreeHashBuilder::of_leaves(id));
        let bounds = leaves::of_vnode(id).resumed_at(loading.next.take().as_deref());
        let mut left = units.max(1);
        let add = |row: &[u8], digest: &[u8]| {
            if left == 0 {
                loading.next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            left -= 1;
            if let Some(Leaf { at, position }) = Leaf::parse(row) {
                loading.hashes.apply(&LeafChange {
                    bucket: at.bucket,
                    position,
                    before: None,
                    after: digest.try_into().ok().map(Digest),
                });
            }
            ControlFlow::Continue(())
        };
        if let Err(error) = leaves::visit(&*self.storage, &bounds, add) {
            // It is unknown which leaves were added. So start again with the next call.
            state.reload(id);
            return if self.repair_leaf(id, &error) {
                Ok(true)
            } else {
                Err(error)
            };
        }
        if loading.next.is_some() {
            state.loading = Some(loading);
            return Ok(true);
        }
        let detailed_from = DETAILED_FROM_SLICES * units;
        loading.hashes.tree.drop_details(detailed_from);
        state.current = Some(loading.hashes);
        Ok(false)
    }

    /// Stores the sums of these vnodes. No commit may follow until the next start.
    pub(crate) fn store_hashes(&mut self, vnodes: &[VnodeId]) {
        if self.disk_failure().is_some() || self.is_full() {
            return;
        }
        let nonce: [u8; 16] = self.rng.random();
        for id in vnodes {
            // Sums that are being computed again may be wrong.
            let state = self.vnodes.get(id).map(|vnode| &vnode.hashes);
            let Some(VnodeHashes {
                current: Some(hashes),
                loading: None,
            }) = state
            else {
                continue;
            };
            let encoded = [&hashes.own_keys.to_be_bytes()[..], &hashes.tree.encode()].concat();
            let mut batch = Batch::new();
            meta::put_hashes(*id, &nonce, &encoded, &mut batch);
            self.commit_unchecked(batch, DurabilityLevel::Written);
        }
        let mut batch = Batch::new();
        meta::put_hashes_nonce(&nonce, &mut batch);
        self.commit_unchecked(batch, DurabilityLevel::Written);
    }

    /// Loads the sums that were stored for these vnodes, if they are valid. Call this before any
    /// other commit. Sums that cannot be read are computed from the leaves later.
    pub(crate) fn load_stored_hashes(&mut self, vnodes: &[VnodeId]) {
        let nonce = meta::hashes_nonce(self.storage());
        if matches!(nonce, Ok(None)) {
            return;
        }
        let mut batch = Batch::new();
        meta::delete_hashes_nonce(&mut batch);
        self.commit_unchecked(batch, DurabilityLevel::Written);
        let Ok(Some(nonce)) = nonce else { return };
        for id in vnodes {
            let hashes = meta::hashes(self.storage(), *id, &nonce).and_then(|encoded| {
                let (own_keys, tree) = encoded.split_first_chunk()?;
                Some(TreeHashes {
                    tree: Tree::decode(tree)?,
                    own_keys: u64::from_be_bytes(*own_keys),
                })
            });
            self.vnode_state(*id).hashes.current = hashes;
        }
    }
}

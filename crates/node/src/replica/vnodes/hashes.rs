//! The in-memory inner nodes of a vnode's Merkle tree, and its key count. Each inner node is the
//! *sum* of its leaf hashes.
//!
//! The sums are computed from the leaves in time slices, and then updated incrementally on every
//! leaf change. They are recomputed after each scrub, after a corrupt leaf is found, and when the
//! vnode has grown enough to need another tree level. The old sums remain in use meanwhile.
//!
//! On a clean shutdown, the node stores the sums, so that it need not read all leaves at startup.
//! *Invariant:* stored sums are used only if no commit has followed them. They carry a random
//! nonce, which the last commit before shutdown stores and the first commit after startup deletes.

use std::ops::ControlFlow;

use quorate_causal::Digest;
use quorate_merkle::{Range, Tree, leaf, position};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget, Storage, StorageError};
use rand::{Rng, RngExt};

use crate::cluster::buckets::is_internal_bucket;
use crate::replica::disk::Disk;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::{KeyRef, meta, unreadable};
use crate::replica::vnodes::Vnodes;

/// A subtree gets another level of hash sums once it has this many times `Limits::slice_units`
/// leaves. By default, that is 2,048 keys, so the sums take at most 16 bits per key.
const DETAILED_FROM_SLICES: usize = 4;

/// A change to one key's Merkle leaf.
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

/// The hash sums and key count of a set of leaves.
#[derive(Debug, Default)]
pub(crate) struct TreeHashes {
    pub(crate) tree: Tree,
    /// The number of leaves in the cluster's internal bucket.
    own_keys: u64,
}

impl TreeHashes {
    pub(crate) fn apply(&mut self, change: &LeafChange) {
        let position = change.position;
        let is_internal = is_internal_bucket(change.bucket);
        if let Some(Digest(digest)) = change.before {
            self.tree.remove(position, leaf(position, &digest));
            self.own_keys = self.own_keys.saturating_sub(u64::from(is_internal));
        }
        if let Some(Digest(digest)) = change.after {
            self.tree.add(position, leaf(position, &digest));
            self.own_keys += u64::from(is_internal);
        }
    }

    /// The number of keys with a live value, excluding the cluster's internal bucket.
    pub(crate) fn keys(&self) -> u64 {
        self.tree.count().saturating_sub(self.own_keys)
    }
}

/// Tree hashes that are being computed by a scan in row order.
#[derive(Debug)]
pub(crate) struct TreeHashBuilder {
    pub(crate) hashes: TreeHashes,
    /// The first row that was not read yet. `None` once all are read.
    pub(crate) next: Option<Vec<u8>>,
}

impl TreeHashBuilder {
    /// Applies a change if the scan has passed its row. Otherwise, the scan will pick it up.
    pub(crate) fn apply_if_scanned(&mut self, row: &[u8], change: &LeafChange) {
        if self.next.as_deref().is_none_or(|next| row < next) {
            self.hashes.apply(change);
        }
    }
}

/// The Merkle tree hashes of one vnode.
#[derive(Debug, Default)]
pub(crate) struct VnodeHashes {
    /// `None` until all leaves were read once.
    current: Option<TreeHashes>,
    /// The recomputation that will replace `current`.
    loading: Option<TreeHashBuilder>,
}

impl VnodeHashes {
    pub(crate) fn current(&self) -> Option<&TreeHashes> {
        self.current.as_ref()
    }

    /// Starts recomputing the hashes, because a leaf may be lost or wrong.
    pub(crate) fn reload(&mut self, id: VnodeId) {
        self.loading = Some(TreeHashBuilder::for_vnode(id));
    }

    /// Whether the leaves must be scanned. `units` is the work budget of one time slice.
    fn needs_loading(&self, units: usize) -> bool {
        let outgrown_from = 2 * DETAILED_FROM_SLICES * units.max(1);
        self.loading.is_some()
            || self
                .current
                .as_ref()
                .is_none_or(|hashes| hashes.tree.most_keys_without_details() >= outgrown_from)
    }
}

impl TreeHashBuilder {
    fn for_vnode(id: VnodeId) -> TreeHashBuilder {
        TreeHashBuilder {
            hashes: TreeHashes {
                tree: Tree::detailed(),
                own_keys: 0,
            },
            next: Some(leaves::vnode_bounds(id).from),
        }
    }
}

impl Vnodes {
    /// Returns a vnode's tree hashes, if they are loaded.
    pub(crate) fn hashes(&self, id: VnodeId) -> Option<&TreeHashes> {
        self.by_id.get(&id)?.hashes.current()
    }

    /// The number of keys in a vnode, or 0 until its Merkle tree is loaded.
    pub(crate) fn key_count(&self, id: VnodeId) -> u64 {
        self.hashes(id).map_or(0, |hashes| hashes.tree.count())
    }

    /// Updates a vnode's tree hashes for a change to one of its leaves.
    fn apply_leaf_change(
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
        let hashes = &mut self.state(changed.at.vnode).hashes;
        if let Some(current) = &mut hashes.current {
            current.apply(&change);
        }
        if let Some(loading) = &mut hashes.loading {
            loading.apply_if_scanned(&changed.row(), &change);
        }
    }

    /// Whether [`Vnodes::load_hashes`] has work to do. A vnode that is being scrubbed is left to
    /// the scrub, which runs at a lower rate.
    pub(crate) fn needs_hash_load(&self, id: VnodeId, units: usize) -> bool {
        let vnode = self.by_id.get(&id);
        vnode.is_none_or(|vnode| {
            let is_scrubbed = vnode.record_hashes.is_some() && vnode.hashes.current.is_some();
            !is_scrubbed && vnode.hashes.needs_loading(units)
        })
    }

    /// The rows that the next [`Vnodes::load_hashes`] reads.
    pub(crate) fn hash_prefetch_targets(&self, id: VnodeId, units: usize) -> PrefetchTarget {
        let loading = self
            .by_id
            .get(&id)
            .and_then(|vnode| vnode.hashes.loading.as_ref());
        let from = loading.and_then(|loading| loading.next.as_deref());
        leaves::prefetch_targets(leaves::vnode_bounds(id).resumed_at(from), units)
    }

    /// The rows that the next load of a vnode's root hash reads, if any.
    pub(crate) fn root_prefetch_targets(
        &self,
        id: VnodeId,
        units: usize,
    ) -> Option<PrefetchTarget> {
        self.hashes(id)
            .is_none()
            .then(|| self.hash_prefetch_targets(id, units))
    }

    /// Adds the next `units` leaves to the tree that is being loaded. Returns whether more remain.
    pub(in crate::replica) fn load_hashes(
        &mut self,
        storage: &dyn Storage,
        id: VnodeId,
        units: usize,
    ) -> Result<bool, StorageError> {
        let state = &mut self.by_id.get_or_insert(id).hashes;
        if !state.needs_loading(units) {
            return Ok(false);
        }
        let mut loading = state
            .loading
            .take()
            .unwrap_or_else(|| TreeHashBuilder::for_vnode(id));
        let bounds = leaves::vnode_bounds(id).resumed_at(loading.next.take().as_deref());
        let mut remaining = units.max(1);
        let visited = leaves::visit(storage, &bounds, |row, digest| {
            if remaining == 0 {
                loading.next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            remaining -= 1;
            if let Some(Leaf { at, position }) = Leaf::parse(row) {
                loading.hashes.apply(&LeafChange {
                    bucket: at.bucket,
                    position,
                    before: None,
                    after: digest.try_into().ok().map(Digest),
                });
            }
            ControlFlow::Continue(())
        });
        if let Err(error) = visited {
            // It is unknown which leaves were added, so the next call starts over.
            state.reload(id);
            return Err(error);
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

    /// Persists the tree hashes of these vnodes. No commit may follow until the next start.
    pub(in crate::replica) fn store_hashes<W>(
        &mut self,
        disk: &mut Disk<W>,
        rng: &mut impl Rng,
        vnodes: &[VnodeId],
    ) {
        if disk.disk_failure().is_some() || disk.is_full() {
            return;
        }
        let nonce: [u8; 16] = rng.random();
        for id in vnodes {
            // Skip trees that are being recomputed, because they may be wrong.
            let state = self.by_id.get(id).map(|vnode| &vnode.hashes);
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
            disk.commit_unchecked(batch, DurabilityLevel::Written);
        }
        let mut batch = Batch::new();
        meta::put_hashes_nonce(&nonce, &mut batch);
        disk.commit_unchecked(batch, DurabilityLevel::Written);
    }

    /// Loads the persisted tree hashes of these vnodes, if they are valid. Call this before any
    /// other commit. Unreadable trees are recomputed from their leaves later.
    pub(in crate::replica) fn load_stored_hashes<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnodes: &[VnodeId],
    ) {
        let nonce = meta::hashes_nonce(disk.storage());
        if matches!(nonce, Ok(None)) {
            return;
        }
        let mut batch = Batch::new();
        meta::delete_hashes_nonce(&mut batch);
        disk.commit_unchecked(batch, DurabilityLevel::Written);
        let Ok(Some(nonce)) = nonce else { return };
        for id in vnodes {
            let hashes = meta::hashes(disk.storage(), *id, &nonce).and_then(|encoded| {
                let (own_keys, tree) = encoded.split_first_chunk()?;
                Some(TreeHashes {
                    tree: Tree::decode(tree)?,
                    own_keys: u64::from_be_bytes(*own_keys),
                })
            });
            self.state(*id).hashes.current = hashes;
        }
    }

    /// Returns a key's leaf digest, if any. A corrupt leaf counts as missing, and triggers a
    /// recomputation of the in-memory tree, which may be wrong.
    pub(in crate::replica) fn leaf_digest(
        &mut self,
        storage: &dyn Storage,
        key_ref: KeyRef<'_>,
    ) -> Result<Option<Digest>, Rejection> {
        match leaves::get(storage, Leaf::for_key(key_ref)) {
            Err(StorageError::Corrupt { .. }) => {
                self.state(key_ref.vnode).hashes.reload(key_ref.vnode);
                Ok(None)
            }
            stored => stored.map_err(|e| unreadable(&e)),
        }
    }

    /// Replaces a key's leaf, both in `batch` and in the in-memory tree.
    pub(in crate::replica) fn put_leaf(
        &mut self,
        key_ref: KeyRef<'_>,
        before: Option<Digest>,
        after: Option<Digest>,
        batch: &mut Batch,
    ) {
        let changed = Leaf::for_key(key_ref);
        self.apply_leaf_change(changed, before, after);
        leaves::put(changed, after, batch);
    }

    /// False if the vnode certainly has no Merkle leaves.
    pub(in crate::replica) fn may_have_leaves(&self, id: VnodeId) -> bool {
        self.by_id.contains_key(&id) && self.hashes(id).is_none_or(|hashes| !hashes.tree.is_empty())
    }

    /// Removes a leaf from the in-memory Merkle tree. `digest` is `None` if the leaf is unreadable.
    pub(in crate::replica) fn note_deleted_leaf(&mut self, leaf: Leaf<'_>, digest: Option<Digest>) {
        let id = leaf.at.vnode;
        if !self.by_id.contains_key(&id) {
            return;
        }
        if digest.is_none() {
            return self.state(id).hashes.reload(id);
        }
        self.apply_leaf_change(leaf, digest, None);
        self.update_scrub_hashes(leaf.at, digest, None);
    }

    /// Estimates how many leaves a replica of this vnode must read to hash a range's children.
    pub(crate) fn leaves_to_read(&self, id: VnodeId, range: Range) -> u64 {
        match self.hashes(id) {
            Some(TreeHashes { tree, .. }) if tree.cached_range_hashes(range).is_none() => {
                let bits = 8 * u32::from(range.depth());
                tree.count().checked_shr(bits).unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Updates a vnode's tree hashes, scrub and change count, after a key's live values have
    /// changed.
    pub(in crate::replica) fn on_values_changed(
        &mut self,
        leaf: Leaf<'_>,
        before: Option<Digest>,
        after: Option<Digest>,
    ) {
        self.apply_leaf_change(leaf, before, after);
        self.update_scrub_hashes(leaf.at, before, after);
        if let Some(dots) = self.dots_mut(leaf.at.vnode) {
            dots.increment_change_count();
        }
    }
}

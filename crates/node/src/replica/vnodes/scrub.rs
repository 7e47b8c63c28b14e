//! The replica's side of the scrub (`repair::scrub`): computes a vnode's expected Merkle tree from
//! its records, and keeps it up to date with concurrent writes.

use quorate_causal::Digest;
use quorate_merkle::Range;
use quorate_protocol::VnodeId;

use crate::replica::rows::{KeyRef, records};
use crate::replica::vnodes::Vnodes;
use crate::replica::vnodes::hashes::{LeafChange, TreeHashBuilder, TreeHashes};
use crate::replica::vnodes::sizes::{self, PartitionSize};

impl Vnodes {
    /// Starts computing a vnode's tree hashes from its records.
    pub(crate) fn begin_scrub(&mut self, id: VnodeId) {
        self.state(id).record_hashes = Some(TreeHashBuilder {
            hashes: TreeHashes::default(),
            next: Some(records::partition_bounds(id.partition).from),
        });
    }

    /// Whether a scrub of the vnode has begun, and the node has held the vnode since.
    pub(crate) fn is_scrubbing(&self, id: VnodeId) -> bool {
        let vnode = self.by_id.get(&id);
        vnode.is_some_and(|vnode| vnode.record_hashes.is_some())
    }

    /// The storage key from which the scrub reads the next records. `None` after the last one.
    pub(crate) fn scrub_position(&self, id: VnodeId) -> Option<&[u8]> {
        self.by_id.get(&id)?.record_hashes.as_ref()?.next.as_deref()
    }

    /// Adds the expected leaves of the records before `next`. After the last record, starts
    /// recomputing the tree from the stored leaves.
    pub(crate) fn add_scrubbed_leaves(
        &mut self,
        id: VnodeId,
        leaves: &[LeafChange],
        next: Option<Vec<u8>>,
    ) {
        let vnode = self.state(id);
        if next.is_none() {
            vnode.hashes.reload(id);
        }
        if let Some(builder) = &mut vnode.record_hashes {
            for leaf in leaves {
                builder.hashes.apply(leaf);
            }
            builder.next = next;
        }
    }

    /// Updates a running scrub after a record's live values have changed.
    pub(super) fn update_scrub_hashes(
        &mut self,
        key_ref: KeyRef<'_>,
        before: Option<Digest>,
        after: Option<Digest>,
    ) {
        if let Some(hashes) = &mut self.state(key_ref.vnode).record_hashes {
            let change = LeafChange::new(key_ref.bucket, key_ref.key, before, after);
            hashes.apply_if_scanned(&key_ref.row(), &change);
        }
    }

    /// Returns the ranges in which the tree of the stored leaves differs from the tree of the
    /// records, or `None` if either tree is unavailable.
    pub(crate) fn scrub_differences(&self, id: VnodeId) -> Option<Vec<Range>> {
        let vnode = self.by_id.get(&id)?;
        let leaves = vnode.hashes.current()?;
        let records = &vnode.record_hashes.as_ref()?.hashes;
        Some(Range::ALL.differing(&leaves.tree.children(), &records.tree.children()))
    }

    /// Ends a vnode's scrub, and records the size that it measured.
    pub(crate) fn finish_scrub(&mut self, id: VnodeId, size: &PartitionSize) {
        self.cancel_scrub(id);
        self.state(id).size = Some(size.summary());
    }

    /// Ends the scrub of a vnode without a result.
    pub(crate) fn cancel_scrub(&mut self, id: VnodeId) {
        self.state(id).record_hashes = None;
    }

    /// The size of a vnode, if it was scrubbed since the start.
    pub(crate) fn scrubbed_size(&self, id: VnodeId) -> Option<&PartitionSize> {
        self.by_id.get(&id)?.size.as_ref()
    }

    /// The largest partition that was scrubbed since the start. See [`sizes::largest`].
    pub(crate) fn largest_partition(&self) -> Option<(&PartitionSize, u64)> {
        let vnodes = self.by_id.iter();
        sizes::largest(vnodes.filter_map(|(id, vnode)| Some((id, vnode.size.as_ref()?))))
    }
}

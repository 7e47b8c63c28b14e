//! The replica's side of the scrub (`repair::scrub`): the sums that the leaves of a vnode should
//! have, computed from its records. They follow the writes that happen during the scrub.

use quorate_causal::Digest;
use quorate_merkle::Range;
use quorate_protocol::VnodeId;

use crate::replica::Replica;
use crate::replica::merkle::hashes::{LeafChange, TreeHashBuilder, TreeHashes};
use crate::replica::merkle::sizes::{self, PartitionSize};
use crate::replica::rows::{KeyRef, records};

impl<W> Replica<W> {
    /// Begins to add up the records of a vnode.
    pub(crate) fn begin_scrub(&mut self, id: VnodeId) {
        self.vnode_state(id).record_hashes = Some(TreeHashBuilder {
            hashes: TreeHashes::default(),
            next: Some(records::of_partition(id.partition).from),
        });
    }

    /// Whether a scrub of the vnode has begun, and the node has held the vnode since.
    pub(crate) fn is_scrubbing(&self, id: VnodeId) -> bool {
        let vnode = self.vnodes.get(&id);
        vnode.is_some_and(|vnode| vnode.record_hashes.is_some())
    }

    /// The storage key from which the scrub reads the next records. `None` after the last one.
    pub(crate) fn scrub_position(&self, id: VnodeId) -> Option<&[u8]> {
        self.vnodes
            .get(&id)?
            .record_hashes
            .as_ref()?
            .next
            .as_deref()
    }

    /// Adds the leaves that the records before `next` should have. After the last record, the sums
    /// of the stored leaves are computed again.
    pub(crate) fn add_scrubbed(
        &mut self,
        id: VnodeId,
        leaves: &[LeafChange],
        next: Option<Vec<u8>>,
    ) {
        let vnode = self.vnode_state(id);
        if next.is_none() {
            vnode.hashes.reload(id);
        }
        if let Some(running) = &mut vnode.record_hashes {
            leaves.iter().for_each(|leaf| running.hashes.apply(leaf));
            running.next = next;
        }
    }

    /// Tells a scrub of the vnode that the live values of a record have changed.
    pub(in crate::replica) fn note_for_scrub(
        &mut self,
        at: KeyRef<'_>,
        before: Option<Digest>,
        after: Option<Digest>,
    ) {
        if let Some(hashes) = &mut self.vnode_state(at.vnode).record_hashes {
            let change = LeafChange::new(at.bucket, at.key, before, after);
            hashes.follow(&at.row(), &change);
        }
    }

    /// The ranges in which the sums of the leaves differ from those of the records. `None` if one
    /// of the sums is unknown.
    pub(crate) fn scrub_differences(&self, id: VnodeId) -> Option<Vec<Range>> {
        let vnode = self.vnodes.get(&id)?;
        let (leaves, records) = (
            vnode.hashes.current()?,
            &vnode.record_hashes.as_ref()?.hashes,
        );
        Some(Range::ALL.differing(&leaves.tree.children(), &records.tree.children()))
    }

    /// Ends the scrub of a vnode, which has found this size.
    pub(crate) fn finish_scrub(&mut self, id: VnodeId, size: &PartitionSize) {
        self.cancel_scrub(id);
        self.vnode_state(id).size = Some(size.summary());
    }

    /// Ends the scrub of a vnode without a result.
    pub(crate) fn cancel_scrub(&mut self, id: VnodeId) {
        self.vnode_state(id).record_hashes = None;
    }

    /// The size of a vnode, if it was scrubbed since the start.
    pub(crate) fn scrubbed_size(&self, id: VnodeId) -> Option<&PartitionSize> {
        self.vnodes.get(&id)?.size.as_ref()
    }

    /// The largest partition that was scrubbed since the start. See [`sizes::largest`].
    pub(crate) fn largest_partition(&self) -> Option<(&PartitionSize, u64)> {
        let vnodes = self.vnodes.iter();
        sizes::largest(vnodes.filter_map(|(id, vnode)| Some((id, vnode.size.as_ref()?))))
    }
}

//! The job that counts the keys with tombstones, one vnode at a time.

use quorate_protocol::{KEYS_WITH_TOMBSTONES_MAX, VnodeId};
use quorate_storage::PrefetchTarget;

use crate::context::NodeContext;
use crate::replica::rows::tombstone_index;

/// A count of the keys with tombstones, up to [`KEYS_WITH_TOMBSTONES_MAX`].
#[derive(Debug)]
pub(crate) struct TombstoneCount {
    /// The remaining vnodes, processed from the end.
    rest: Vec<VnodeId>,
    pub(super) keys: u64,
}

impl TombstoneCount {
    pub(super) fn new(cx: &NodeContext) -> Self {
        TombstoneCount {
            // Scan only the vnodes with tombstones. The other indexes are empty, but a scan would
            // still have to skip their delete markers.
            rest: cx
                .replica
                .records
                .vnodes_with_tombstones()
                .iter()
                .copied()
                .collect::<Vec<_>>(),
            keys: 0,
        }
    }

    /// Returns the next vnode and the maximum number of its rows to count, or `None` when done.
    fn next_vnode(&self) -> Option<(VnodeId, usize)> {
        let remaining = (KEYS_WITH_TOMBSTONES_MAX - self.keys) as usize;
        if remaining == 0 {
            return None;
        }
        Some((*self.rest.last()?, remaining))
    }

    /// The rows that the next [`TombstoneCount::count_next`] reads.
    pub(crate) fn prefetch_targets(&self) -> Option<PrefetchTarget> {
        let (vnode, count) = self.next_vnode()?;
        Some(tombstone_index::prefetch_targets(vnode, count))
    }

    /// Counts the keys of the next vnode. Returns the total once the count is finished.
    pub(crate) fn count_next(&mut self, cx: &NodeContext) -> Option<u64> {
        let Some((vnode, count)) = self.next_vnode() else {
            return Some(self.keys);
        };
        self.keys += cx.replica.count_tombstone_keys(vnode, count).unwrap_or(0) as u64;
        self.rest.pop();
        None
    }
}

//! The job that counts the keys with tombstones, one vnode at a time.

use quorate_protocol::{KEYS_WITH_TOMBSTONES_MAX, VnodeId};
use quorate_storage::PrefetchTarget;

use crate::context::NodeContext;
use crate::replica::rows::tombstone_index;

/// A count of the keys with tombstones, up to [`KEYS_WITH_TOMBSTONES_MAX`].
#[derive(Debug)]
pub(crate) struct TombstoneCount {
    /// The vnodes that are left, the next one last.
    rest: Vec<VnodeId>,
    pub(super) keys: u64,
}

impl TombstoneCount {
    pub(super) fn new(cx: &NodeContext) -> Self {
        TombstoneCount {
            // The index of other vnodes is empty, but a scan would have to pass its delete markers.
            rest: Vec::from_iter(cx.replica.vnodes_with_tombstones().iter().copied()),
            keys: 0,
        }
    }

    /// The next vnode, and how many of its rows to count. `None` at the end.
    fn next_vnode(&self) -> Option<(VnodeId, usize)> {
        let left = (KEYS_WITH_TOMBSTONES_MAX - self.keys) as usize;
        Some((*self.rest.last().filter(|_| left > 0)?, left))
    }

    /// The rows that the next [`TombstoneCount::count_next`] reads.
    pub(crate) fn prefetch_targets(&self) -> Option<PrefetchTarget> {
        let (vnode, count) = self.next_vnode()?;
        Some(tombstone_index::prefetch_targets(vnode, count))
    }

    /// Counts the keys of the next vnode. Returns the result at the end.
    pub(crate) fn count_next(&mut self, cx: &NodeContext) -> Option<u64> {
        let Some((vnode, count)) = self.next_vnode() else {
            return Some(self.keys);
        };
        self.keys += cx.replica.count_tombstone_keys(vnode, count).unwrap_or(0) as u64;
        self.rest.pop();
        None
    }
}

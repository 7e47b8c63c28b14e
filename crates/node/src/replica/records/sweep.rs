//! The position of the expiry sweep. `deletion::expiry` runs the sweep.

use quorate_storage::PrefetchTarget;

use crate::replica::records::Records;
use crate::replica::rows::bulk_delete::IndexDeletion;
use crate::replica::rows::expiry_index::{self, position_for_expiry};

/// The sweep's position in the expiry index.
#[derive(Debug, Default)]
pub(super) struct SweepCursor {
    /// The position at which the sweep resumes, so that it need not skip all deleted rows again.
    /// Only the rows of unreadable records remain before this position.
    from: Vec<u8>,
    /// The number of keys whose expired values were deleted since it was last reported.
    dropped: u64,
}

impl Records {
    /// The position in the expiry index at which the sweep resumes.
    pub(in crate::replica) fn sweep_position(&self) -> &[u8] {
        &self.sweep.from
    }

    pub(in crate::replica) fn set_sweep_position(&mut self, position: Vec<u8>) {
        self.sweep.from = position;
    }

    /// Rewinds the sweep if one of these newly stored expiry times precedes its position, which can
    /// happen after the clock was set back.
    pub(in crate::replica) fn rewind_sweep(&mut self, expiries: &[u64]) {
        if let Some(first) = expiries.iter().min()
            && position_for_expiry(*first)[..] < self.sweep.from[..]
        {
            self.sweep.from = position_for_expiry(*first).to_vec();
        }
    }

    /// Counts a key whose expired values were deleted.
    pub(in crate::replica) fn count_expired_dropped(&mut self) {
        self.sweep.dropped += 1;
    }

    /// The number of keys whose expired values were deleted since the last call.
    pub(crate) fn take_expired_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.sweep.dropped)
    }

    /// Returns a bulk delete over the unswept part of the expiry index.
    pub(crate) fn new_expiry_index_deletion(&self) -> IndexDeletion {
        IndexDeletion::for_expiry_index(self.sweep.from.clone())
    }

    /// The rows that the next slice of the sweep reads, unless the cursor is rewound first.
    pub(crate) fn sweep_prefetch_targets(&self, up_to_ms: u64, units: usize) -> PrefetchTarget {
        let bounds = expiry_index::bounds(self.sweep.from.clone(), up_to_ms.saturating_add(1));
        expiry_index::targets_with_records(bounds, units)
    }
}

//! Rebuilds the corrupt vector clock of a vnode from its records, in time slices (rules R2 and
//! R18).
//!
//! The clock also contained the dots (write ids) of values that the vnode no longer has. Those dots
//! are lost, so the vnode then recovers like any other that has lost state.
//!
//! *Invariant:* the live dots of a vnode's records are in its clock. A vnode without a clock is not
//! loaded, so its records gain no dots during the scan. The new clock is written in a single commit
//! at the end. A crash before that commit leaves the corrupt clock in place, and the rebuild
//! restarts.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Dot, PagedDotSet, Record};
use quorate_protocol::VnodeId;
use quorate_storage::{PrefetchTarget, StorageError};

use crate::replica::Replica;
use crate::replica::head::Head;
use crate::replica::rows::{prefetch, records, skip_corrupt};
use crate::replica::units::cost;

/// The progress of rebuilding one vnode's clock.
#[derive(Debug)]
pub(crate) struct RebuildJob {
    pub(crate) vnode: VnodeId,
    /// The resume position in the vnode's records.
    from: Vec<u8>,
    /// The dots found so far.
    pub(crate) found: PagedDotSet,
}

impl RebuildJob {
    pub(crate) fn new(vnode: VnodeId) -> Self {
        RebuildJob {
            vnode,
            from: records::partition_bounds(vnode.partition).from,
            found: PagedDotSet::default(),
        }
    }

    /// The rows that the next [`RebuildJob::scan_next_slice`] reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> PrefetchTarget {
        prefetch::records(self.vnode.partition, &self.from, units)
    }

    /// Scans records for about `units` units of work. Returns whether more remain.
    ///
    /// This also collects the dots of other keyspaces in the partition, which is harmless, because
    /// no dot belongs to two keyspaces.
    pub(crate) fn scan_next_slice<W>(
        &mut self,
        replica: &Replica<W>,
        mut units: usize,
    ) -> Result<bool, StorageError> {
        let bounds = records::partition_bounds(self.vnode.partition).resumed_at(Some(&self.from));
        let found = &mut self.found;
        let mut next_row = None;
        let mut failure = None;
        let visited = records::visit(replica.storage(), bounds.as_range(), |key, stored| {
            let record = match Head::decode(stored) {
                None => Record::decode(&Bytes::copy_from_slice(stored)),
                Some(head) => match head.load(replica.storage(), key, |bytes| bytes) {
                    Ok(record) => Ok(record),
                    Err(StorageError::Corrupt { .. }) => head.delta(),
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                },
            };
            // An undecodable record is detected when its key is read, and its repair adds its dots.
            if let Ok(record) = record {
                add_dots(&record, found);
            }
            units = units.saturating_sub(cost(stored));
            if units > 0 {
                return ControlFlow::Continue(());
            }
            next_row = Some([key, &[0]].concat());
            ControlFlow::Break(())
        });
        if let Some((_, next)) = skip_corrupt(failure.map_or(visited, Err), &self.from)? {
            next_row = Some(next);
        }
        let has_more = next_row.is_some();
        self.from = next_row.unwrap_or_default();
        Ok(has_more)
    }
}

/// Adds the dots that certainly belong to the key of this record: those of live values, and the
/// last one of each interval of tombstones. The clock gets the same dots when a record arrives.
fn add_dots(record: &Record, found: &mut PagedDotSet) {
    for sibling in record.live() {
        found.insert(sibling.range.dot);
    }
    for (actor, intervals) in record.tombstones().iter() {
        for (_, counter) in intervals.iter() {
            found.insert(Dot { actor, counter });
        }
    }
}

impl<W> Replica<W> {
    /// See [`install_rebuilt_clock`](crate::replica::vnodes::Vnodes::install_rebuilt_clock).
    pub(crate) fn install_rebuilt_clock(
        &mut self,
        id: VnodeId,
        found: &PagedDotSet,
    ) -> Result<(), StorageError> {
        self.vnodes.install_rebuilt_clock(&mut self.disk, id, found)
    }
}

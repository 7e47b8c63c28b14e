//! Waives guarantees after disks have lost data.

use crate::history::Operation;

/// A loss of acknowledged data from a disk.
#[derive(Clone, Debug)]
pub struct DataLossEvent {
    /// The time of the loss, on the history's clock.
    pub at: u64,
    /// The key whose data was lost. `None` if it may have been any key.
    pub key: Option<String>,
}

/// Marks the operations in a history for which guarantees are waived because disks lost data.
///
/// After a loss that may have affected any key:
/// - A write that may have reached only one disk may be lost. So may a write that was in flight at
///   the time, because another disk may have lost data simultaneously.
/// - A read from a single replica may miss earlier writes, or return values that were removed.
///
/// After the loss of one record:
/// - An earlier write to its key may be lost if it may have reached only one disk.
/// - Reads may miss a write that was in flight at the time, because the other replicas may have
///   sent their records for the repair before the write reached them. If the loss is `silent`,
///   reads may miss any earlier write, because no node knows yet that the record is missing.
///
/// No guarantee is waived for writes that began after the loss: repairing a record must not lose
/// them.
pub fn waive_lost_writes(history: &mut [Operation], losses: &[DataLossEvent], silent: bool) {
    let disk_losses = || losses.iter().filter(|loss| loss.key.is_none());
    let last = disk_losses().map(|loss| loss.at).max();
    let first = disk_losses().map(|loss| loss.at).min();
    for op in history {
        let has_one_copy = !op.acknowledged() || op.quorum.0 < 2;
        let is_in_flight = |at: u64| op.start <= at && at <= op.end;
        let record_losses = losses.iter().filter(|loss| loss.key.is_some());
        let mut later_losses = record_losses
            .filter(|loss| loss.key.as_deref() == Some(&op.key) && op.start <= loss.at)
            .map(|loss| loss.at);
        if op.kind.is_write() {
            op.copy_lost = later_losses
                .clone()
                .filter(|at| silent || is_in_flight(*at))
                .min();
            let is_lost_with_a_disk = has_one_copy && last.is_some_and(|last| op.start <= last);
            op.fragile = is_lost_with_a_disk
                || (has_one_copy && later_losses.next().is_some())
                || disk_losses().any(|loss| is_in_flight(loss.at));
        }
        if first.is_some_and(|first| op.end >= first) && op.quorum.1 < 2 {
            op.strict.1 = 0;
        }
    }
}

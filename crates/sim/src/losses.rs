//! Which guarantees are waived after disks have lost data.

use crate::history::Operation;

/// A disk lost data that it had acknowledged.
#[derive(Clone, Debug)]
pub struct DataLossEvent {
    /// When it happened, by the clock of the history.
    pub at: u64,
    /// The key whose data was lost. `None` if it may have been any key.
    pub key: Option<String>,
}

/// Marks the operations in a history for which guarantees are waived because disks lost data.
///
/// After a loss that may have affected any key:
/// - A write that may have been on a single disk may be lost. A write that was under way at the
///   time of the loss may be lost too, because another disk may have lost data at the same time.
/// - A read that relies on a single response may miss earlier writes, or show values that were
///   removed earlier.
///
/// After the loss of one record:
/// - A write to its key that began earlier may be lost if it may have been on a single disk.
/// - Reads may miss a write that was under way at the time of the loss. The reason is that the
///   other replicas may have sent their records for the repair before the write reached them. If
///   the loss is `silent`, reads may miss any write that began earlier, because no node knows yet
///   that the record is missing.
///
/// No guarantee is waived for writes that began after the loss. The repair of a record must not
/// lose such writes.
pub fn excuse(history: &mut [Operation], losses: &[DataLossEvent], silent: bool) {
    let of_any_key = || losses.iter().filter(|loss| loss.key.is_none());
    let last = of_any_key().map(|loss| loss.at).max();
    let first = of_any_key().map(|loss| loss.at).min();
    for op in history {
        let has_one_copy = !op.acknowledged() || op.quorum.0 < 2;
        let is_under_way = |at: u64| op.start <= at && at <= op.end;
        let of_one_key = losses.iter().filter(|loss| loss.key.is_some());
        let mut before = of_one_key
            .filter(|loss| loss.key.as_deref() == Some(&op.key) && op.start <= loss.at)
            .map(|loss| loss.at);
        if op.kind.is_write() {
            op.copy_lost = before
                .clone()
                .filter(|at| silent || is_under_way(*at))
                .min();
            let is_lost_with_a_disk = has_one_copy && last.is_some_and(|last| op.start <= last);
            op.fragile = is_lost_with_a_disk
                || (has_one_copy && before.next().is_some())
                || of_any_key().any(|loss| is_under_way(loss.at));
        }
        if first.is_some_and(|first| op.end >= first) && op.quorum.1 < 2 {
            op.strict.1 = 0;
        }
    }
}

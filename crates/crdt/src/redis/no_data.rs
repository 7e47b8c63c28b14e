//! Early space reclamation: drops the data of an expired Redis value and keeps its metadata, before
//! all replicas have confirmed the expiry.
//!
//! Each item of such a value keeps its dot, its low-water mark, and the confirmed expiry time. An
//! epoch with such an item is invisible to clients, and their writes start a new epoch. A replica
//! that was unreachable may know a later expiry time. That replica still has the data, so merging
//! its record restores the value.

use quorate_causal::{DotSet, Record};

use super::item::{Item, RedisItemPayload, counts_toward_totals, is_removal};

/// Strips the data from the items with these dots, all of which must have expired. Returns
/// `None` if this saves fewer than `saved_min` bytes, or if the record is not of kind `redis`.
pub(super) fn without_data(record: &Record, expired: &DotSet, saved_min: usize) -> Option<Record> {
    let mut live = Vec::with_capacity(record.live().len());
    let mut saved = 0;
    for (sibling, end_ms) in record.live_with_deadlines() {
        let mut sibling = sibling.clone();
        // The unreachable replica may have continued the total. This version is subtracted then.
        let may_be_baseline =
            sibling.expiry.written_ms() > 0 && counts_toward_totals(&sibling.payload);
        let has_data = !sibling.is_expiry() && !is_removal(&sibling.payload) && !may_be_baseline;
        if has_data && expired.contains(sibling.range.dot) {
            let stripped = Item {
                end_ms,
                content: RedisItemPayload::NoData,
                ..Item::decode(&sibling).ok()?
            };
            let stripped = stripped.payload();
            saved += sibling.payload.len().saturating_sub(stripped.len());
            sibling.payload = stripped;
        }
        live.push(sibling);
    }
    (saved >= saved_min).then(|| Record::from_parts(live, record.tombstones().clone()))
}

//! Early space reclamation: drops the data of an expired Redis value and keeps its metadata, before
//! all replicas have confirmed the expiry.
//!
//! Each item of such a value keeps its dot, its low-water mark, and the expiry time that was
//! confirmed. Clients see nothing of an epoch that has such an item, and their writes begin a new
//! epoch. A replica that was unreachable may know a later expiry time. It also has the data then,
//! and a merge with its record restores the value.

use quorate_causal::{DotSet, Record};

use super::item::{Item, RedisItemPayload, is_removal};

/// The record without the data of the items with these dots. Pass only items that have expired.
/// `None` if this saves fewer than `saved_min` bytes, or if the record is not of kind `redis`.
pub(super) fn without_data(record: &Record, expired: &DotSet, saved_min: usize) -> Option<Record> {
    let (mut live, mut saved) = (Vec::with_capacity(record.live().len()), 0);
    for (sibling, end_ms) in record.ends() {
        let mut sibling = sibling.clone();
        let has_data = !sibling.is_expiry() && !is_removal(&sibling.payload);
        if has_data && expired.contains(sibling.range.dot) {
            let rest = Item {
                end_ms,
                content: RedisItemPayload::NoData,
                ..Item::of(&sibling).ok()?
            };
            let rest = rest.payload();
            saved += sibling.payload.len().saturating_sub(rest.len());
            sibling.payload = rest;
        }
        live.push(sibling);
    }
    (saved >= saved_min).then(|| Record::from_parts(live, record.tombstones().clone()))
}

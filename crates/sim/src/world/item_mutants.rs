//! Mutants that change the items of counters, sets and Redis values as a node stores them. The dots
//! and expiry times stay, so the Merkle trees do not reveal the change.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Record, Sibling};
use quorate_crdt::redis::is_item;
use quorate_storage::{Batch, Family};

use super::mutants::{batch_puts, full_record_in_batch};
use crate::id_chunks::CounterItem;

/// The start of a Redis delete marker.
const MARKER: &[u8] = &[2, 1];
/// The start of a Redis reset.
const RESET: &[u8] = &[2, 12];
/// The start of a Redis snapshot.
const SNAPSHOT: &[u8] = &[2, 13];
/// A Redis delete marker that deletes no epoch.
const EMPTY_MARKER: &[u8] = &[2, 1, 0, 0];
/// A deferred removal without targets.
const EMPTY_REMOVAL: &[u8] = &[1, 21, 0, 0, 0, 0, 0, 0];

/// Edits the items of each record that a batch stores in one row.
fn edit_items(batch: &mut Batch, edit: impl Fn(&mut [Sibling])) {
    for (row, stored) in batch_puts(batch, Family::Records) {
        if let Some(record) = full_record_in_batch(batch, &row)
            && record.encode() == stored
            && !record.is_self_contained()
        {
            let mut live = record.live().to_vec();
            edit(&mut live);
            let edited = Record::from_parts(live, record.tombstones().clone());
            batch.put(Family::Records, row, edited.encode());
        }
    }
}

pub(super) fn lose_write_times(batch: &mut Batch) {
    edit_items(batch, |items| {
        for item in items {
            item.expiry = item.expiry.written_at(0);
        }
    });
}

/// Replaces the Redis items that have this prefix with ones that have no effect.
fn neutralize(batch: &mut Batch, prefix: &[u8]) {
    edit_items(batch, |items| {
        for item in items.iter_mut().filter(|it| it.payload.starts_with(prefix)) {
            item.payload = Bytes::from_static(EMPTY_MARKER);
        }
    });
}

pub(super) fn lose_markers(batch: &mut Batch) {
    neutralize(batch, MARKER);
}

pub(super) fn lose_resets(batch: &mut Batch) {
    neutralize(batch, RESET);
}

pub(super) fn lose_snapshots(batch: &mut Batch) {
    neutralize(batch, SNAPSHOT);
}

pub(super) fn lose_baselines(batch: &mut Batch) {
    edit_items(batch, |items| {
        let mut totals = BTreeSet::new();
        for item in items.iter_mut().rev() {
            if item.expiry.written_ms() > 0
                && !item.is_expiry()
                && !is_item(&item.payload)
                && let CounterItem::Total { total } = CounterItem::from_sibling(item)
                && !totals.insert(total)
            {
                item.payload = Bytes::from_static(EMPTY_REMOVAL);
            }
        }
    });
}

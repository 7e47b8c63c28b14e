//! Finds and deletes the payloads of expired values, which are retained until other
//! replicas confirm the expiry. [`crate::gc::expired_data`] decides when deletion is allowed.

use std::collections::BTreeSet;

use quorate_causal::{DotSet, Record};
use quorate_crdt::strip_confirmed_expired_data;
use quorate_protocol::{BucketId, KeyTombstones, Rejection, VnodeId};
use quorate_storage::DurabilityLevel;

use crate::replica::Replica;
use crate::replica::deletion::expiry::{DATA_BYTES_MIN, expired};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, tombstone_index, unreadable};
use crate::replica::txn::RecordTxn;
use crate::replica::units::decoded_cost;

/// The maximum number of keys per batch of expired values.
pub(crate) const BATCH_KEYS_MAX: usize = 64;
/// The maximum number of work units spent on the records of one batch.
const BATCH_UNITS_MAX: usize = 256;

/// A batch of expired values that await garbage collection.
#[derive(Debug, Default)]
pub(crate) struct ExpiredValueBatch {
    /// The values that are large enough for their data to be worth deleting, with sizes in bytes.
    pub(crate) large: Vec<(KeyTombstones, u64)>,
    /// The total size of all values in the batch, in bytes.
    pub(crate) bytes: u64,
    /// The number of keys that were visited.
    pub(crate) visited: u64,
    /// The row at which to continue, if there are more.
    pub(crate) next: Option<Vec<u8>>,
}

/// The size of the live values with these dots, in bytes.
fn payload_bytes(record: &Record, dots: &DotSet) -> u64 {
    let live = record.live().iter().filter(|s| dots.contains(s.range.dot));
    live.map(|sibling| sibling.payload.len() as u64).sum()
}

impl<W> Replica<W> {
    /// Returns the next batch of expired values that the sweep has queued for garbage collection,
    /// starting at row `from` of the tombstone index.
    pub(crate) fn scan_expired_values(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        confirms_expiry: impl Fn(BucketId) -> bool,
    ) -> Result<ExpiredValueBatch, Rejection> {
        let rows = tombstone_index::scan(self.storage(), vnode, from.as_deref(), BATCH_KEYS_MAX)
            .map_err(|e| unreadable(&e))?;
        let mut waiting = ExpiredValueBatch::default();
        let mut units = 0;
        for (row, _) in &rows {
            waiting.visited += 1;
            if let Some(KeyRef { bucket, key, .. }) =
                tombstone_index::parse_key(row).filter(|key_ref| confirms_expiry(key_ref.bucket))
                && let Ok(record) = self.load_record(vnode, bucket, key)
            {
                units += decoded_cost(&record);
                let dots = expired(&record, self.wall_clock.expired_up_to_ms);
                let bytes = payload_bytes(&record, &dots);
                waiting.bytes += bytes;
                if bytes > 0
                    && strip_confirmed_expired_data(&record, &dots, DATA_BYTES_MIN).is_some()
                {
                    let entry = KeyTombstones {
                        bucket,
                        key: row.slice_ref(key),
                        dots: dots.encode(),
                        expired: true,
                    };
                    waiting.large.push((entry, bytes));
                }
            }
            if units >= BATCH_UNITS_MAX || waiting.visited == BATCH_KEYS_MAX as u64 {
                waiting.next = Some([&row[..], &[0]].concat());
                break;
            }
        }
        Ok(waiting)
    }

    /// Deletes the data of a key's expired values, if other replicas have `confirmed` all of them.
    /// Returns their remaining size in bytes, or `None` if nothing changed.
    pub(crate) fn delete_expired_data(
        &mut self,
        vnode: VnodeId,
        KeyTombstones { bucket, key, .. }: &KeyTombstones,
        confirmed: &DotSet,
    ) -> Option<u64> {
        self.disk.check_backlog().ok()?;
        let record = self.load_record(vnode, *bucket, key).ok()?;
        let dots = expired(&record, self.wall_clock.expired_up_to_ms);
        if !confirmed.covers(&dots) || self.is_corrupt(vnode, *bucket, key).ok()? {
            return None;
        }
        let smaller = strip_confirmed_expired_data(&record, &dots, DATA_BYTES_MIN)?;
        let before = RecordIndexInfo::from_record(&record);
        let key_ref = KeyRef::new(vnode, *bucket, key);
        let mut txn = RecordTxn::new(vnode);
        txn.put(&mut self.txn_context(), key_ref, &before, &smaller);
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        Some(payload_bytes(&smaller, &dots))
    }

    /// See [`measure_expired`](crate::replica::records::Records::measure_expired).
    pub(crate) fn measure_expired(
        &mut self,
        now_ms: u64,
        kept_ms: u64,
        buckets: &BTreeSet<BucketId>,
    ) -> bool {
        self.records
            .measure_expired(self.disk.storage(), now_ms, kept_ms, buckets)
    }
}

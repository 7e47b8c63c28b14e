//! Merges the pages that the replicas of a partition have sent for a listing.
//!
//! Each page is a point-in-time snapshot of its replica, and merging loses nothing. If any page
//! contains a batch, the merged page therefore contains all of its writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, KeyChange, Rejection, ScanEntry, ScanPage};
use quorate_ring::NodeId;

use crate::coordinator::list::query::ListQuery;
use crate::kinds::rules_of;
use crate::replica::read::scan::{KeyRange, NO_VALUE, digest_prefix};
use crate::replica::units::STEP_ITEMS_MAX;
use crate::replica::{corrupt, decode};

/// One replica's page, including full records.
#[derive(Debug)]
pub(crate) struct ReplicaPage {
    pub(crate) node: NodeId,
    pub(crate) scanned: ScanPage,
}

/// Ends the pages of one partition at their last key before `key`. Returns `false`, and changes
/// nothing, if they have no such key.
pub(crate) fn try_end_before(pages: &mut [ReplicaPage], key: &[u8], range: &KeyRange) -> bool {
    let last = pages
        .iter()
        .flat_map(|page| &page.scanned.entries)
        .map(|entry| entry.key.clone())
        .filter(|earlier| range.order(earlier, key).is_lt())
        .max_by(|a, b| range.order(a, b));
    let Some(last) = last else {
        return false;
    };
    for ReplicaPage { scanned, .. } in pages {
        scanned
            .entries
            .retain(|entry| range.order(&entry.key, &last).is_le());
        let horizons = scanned.upto.take().into_iter().chain([last.clone()]);
        scanned.upto = horizons.min_by(|a, b| range.order(a, b));
    }
    true
}

/// The merged pages of several partitions.
#[derive(Debug)]
pub(crate) struct MergedPages {
    entries: Vec<ScanEntry>,
    upto: Option<Bytes>,
}

impl MergedPages {
    /// Prepares to merge the pages of all partitions. The merged page is cut short if the records
    /// have too many items to merge in one event loop iteration.
    pub(crate) fn new<'a>(range: &KeyRange, pages: impl Iterator<Item = &'a ReplicaPage>) -> Self {
        let mut entries: Vec<&ScanEntry> = pages.flat_map(|page| &page.scanned.entries).collect();
        entries.sort_unstable_by(|a, b| range.order(&a.key, &b.key));
        let mut items = 0;
        let last = entries.into_iter().find(|entry| {
            // Count only values beyond a record's first, because the key limit already bounds the
            // work for single-value records.
            items += Record::decode_value_count(&entry.record).saturating_sub(1);
            items > STEP_ITEMS_MAX
        });
        MergedPages {
            entries: Vec::new(),
            upto: last.map(|entry| entry.key.clone()),
        }
    }

    /// Merges the pages of one partition. Returns the repair for each replica.
    ///
    /// # Errors
    /// If a record cannot be decoded.
    pub(crate) fn add(
        &mut self,
        query: &ListQuery,
        pages: &[ReplicaPage],
        now_ms: u64,
    ) -> Result<Vec<Vec<KeyChange>>, Rejection> {
        let range = &query.range;
        let horizons = pages
            .iter()
            .filter_map(|page| page.scanned.upto.clone())
            .chain(self.upto.take());
        self.upto = horizons.min_by(|a, b| range.order(a, b));

        let mut keys: BTreeMap<&Bytes, Vec<Option<&ScanEntry>>> = BTreeMap::new();
        for (index, page) in pages.iter().enumerate() {
            for entry in &page.scanned.entries {
                let replica_entries = keys.entry(&entry.key);
                replica_entries.or_insert_with(|| vec![None; pages.len()])[index] = Some(entry);
            }
        }
        let mut missing = vec![Vec::new(); pages.len()];
        for (key, replica_entries) in keys {
            if self
                .upto
                .as_ref()
                .is_some_and(|upto| range.order(key, upto).is_gt())
            {
                continue;
            }
            let mut entry = match replica_entries[0] {
                // Fast path: usually all replicas have the same values.
                Some(first)
                    if replica_entries
                        .iter()
                        .all(|c| c.is_some_and(|c| c.digest == first.digest)) =>
                {
                    first.clone()
                }
                _ => {
                    let rules = rules_of(query.kind);
                    let mut record = merge(query.id, key, &replica_entries, &mut missing)?;
                    let has_value = rules.has_value(&record, now_ms).map_err(corrupt)?;
                    rules.hide_expired(&mut record, now_ms);
                    ScanEntry {
                        key: key.clone(),
                        digest: if has_value {
                            digest_prefix(record.digest())
                        } else {
                            NO_VALUE
                        },
                        record: record.encode(),
                    }
                }
            };
            if entry.digest != NO_VALUE {
                if !query.list.values {
                    entry.record = Bytes::new();
                }
                self.entries.push(entry);
            }
        }
        Ok(missing)
    }

    /// Returns the merged result as a single page, in listing order.
    pub(crate) fn finish(mut self, range: &KeyRange) -> ScanPage {
        self.entries
            .sort_unstable_by(|a, b| range.order(&a.key, &b.key));
        ScanPage {
            entries: self.entries,
            upto: self.upto,
        }
    }
}

/// Merges the records of one key, where `None` means that a replica sent none, and adds each
/// replica's repair to `missing`. As with gets, replicas with equal values need no repair, even if
/// their tombstones differ.
fn merge(
    bucket: BucketId,
    key: &Bytes,
    replica_entries: &[Option<&ScanEntry>],
    missing: &mut [Vec<KeyChange>],
) -> Result<Record, Rejection> {
    let records = replica_entries
        .iter()
        .map(|entry| match entry {
            Some(entry) => decode(&entry.record),
            None => Ok(Record::new()),
        })
        .collect::<Result<Vec<Record>, Rejection>>()?;
    let mut merged = Record::new();
    for record in &records {
        merged.merge(record);
    }
    let digest = records[0].digest();
    if records.iter().all(|record| record.digest() == digest) {
        return Ok(merged);
    }
    for (record, missing) in records.iter().zip(missing) {
        let repair = merged.read_repair_for(record, records.iter());
        if !repair.is_empty() {
            missing.push(KeyChange {
                bucket,
                key: key.clone(),
                record: repair.encode(),
            });
        }
    }
    Ok(merged)
}

//! Merges the pages that the replicas of a partition have sent for a listing.
//!
//! Each page is a point-in-time snapshot of its replica, and merging loses nothing. If any page
//! contains a batch, the merged page therefore contains all of its writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, KeyChange, Rejection, ScanEntry, ScanPage};
use quorate_ring::NodeId;

use crate::coordinator::list::state::ListQuery;
use crate::kinds::rules_of;
use crate::replica::read::scan::{KeyRange, NO_VALUE, first_half};
use crate::replica::units::STEP_ITEMS_MAX;
use crate::replica::{corrupt, decode};

/// The page of one replica, with records.
#[derive(Debug)]
pub(crate) struct ReplicaPage {
    pub(crate) node: NodeId,
    pub(crate) scanned: ScanPage,
}

/// The merged pages of several partitions.
#[derive(Debug)]
pub(crate) struct MergedPages {
    entries: Vec<ScanEntry>,
    upto: Option<Bytes>,
}

impl MergedPages {
    /// Prepares to merge these pages, of all partitions. The result ends early if their records
    /// have too many items for one step.
    pub(crate) fn new<'a>(range: &KeyRange, pages: impl Iterator<Item = &'a ReplicaPage>) -> Self {
        let mut entries: Vec<&ScanEntry> = pages.flat_map(|page| &page.scanned.entries).collect();
        entries.sort_unstable_by(|a, b| range.order(&a.key, &b.key));
        let mut items = 0;
        let last = entries.into_iter().find(|entry| {
            // The key limit bounds the work for plain values.
            items += Record::count_of(&entry.record).saturating_sub(1);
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
        let horizons = pages.iter().filter_map(|page| page.scanned.upto.clone());
        let horizons = horizons.chain(self.upto.take());
        self.upto = horizons.min_by(|a, b| range.order(a, b));

        let mut keys: BTreeMap<&Bytes, Vec<Option<&ScanEntry>>> = BTreeMap::new();
        for (at, page) in pages.iter().enumerate() {
            for entry in &page.scanned.entries {
                let copies = keys.entry(&entry.key);
                copies.or_insert_with(|| vec![None; pages.len()])[at] = Some(entry);
            }
        }
        let mut missing = vec![Vec::new(); pages.len()];
        for (key, copies) in keys {
            let is_beyond = |upto: &Bytes| range.order(key, upto).is_gt();
            if self.upto.as_ref().is_some_and(is_beyond) {
                continue;
            }
            let mut entry = match copies[0] {
                // Usually all replicas show the same values.
                Some(first)
                    if copies
                        .iter()
                        .all(|c| c.is_some_and(|c| c.digest == first.digest)) =>
                {
                    first.clone()
                }
                _ => {
                    let rules = rules_of(query.kind);
                    let mut record = merge(query.id, key, &copies, &mut missing)?;
                    let has_value = rules.has_value(&record, now_ms).map_err(corrupt)?;
                    rules.hide_expired(&mut record, now_ms);
                    ScanEntry {
                        key: key.clone(),
                        digest: if has_value {
                            first_half(record.digest())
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

    /// All merged pages as one, in the order of the listing.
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
    copies: &[Option<&ScanEntry>],
    missing: &mut [Vec<KeyChange>],
) -> Result<Record, Rejection> {
    let records = copies.iter().map(|copy| match copy {
        Some(entry) => decode(&entry.record),
        None => Ok(Record::new()),
    });
    let records = records.collect::<Result<Vec<Record>, Rejection>>()?;
    let mut merged = Record::new();
    for record in &records {
        merged.merge(record);
    }
    let digest = records[0].digest();
    if records.iter().all(|record| record.digest() == digest) {
        return Ok(merged);
    }
    for (record, missing) in records.iter().zip(missing) {
        let lacks = merged.repair_of(record, records.iter());
        if !lacks.is_empty() {
            missing.push(KeyChange {
                bucket,
                key: key.clone(),
                record: lacks.encode(),
            });
        }
    }
    Ok(merged)
}

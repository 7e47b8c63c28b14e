//! The range scan of one replica for a listing. It returns the keys of some partitions, in byte
//! order or in reverse.
//!
//! Partitions are ranges of a hash, so the keys of a page are spread over all partitions. The scan
//! does not know in advance how many keys of the page each partition has. So it reads somewhat more
//! than an equal share from each partition. If a partition has more keys than were read, the result
//! as a whole is complete only up to the last key that was read there: the scan's *horizon*. The
//! scan drops entries beyond the horizon, and reads later partitions only up to it.
//!
//! A group is a range of keys in one partition. So a share is extended to the first key of the next
//! group. Otherwise a page would end within the first large group.
//!
//! A scan of a single partition does not read ahead. It skips the ranges that earlier scans have
//! found to be empty (see `empty_ranges`).
//!
//! *Invariant:* if a scan is for a single partition or for a bucket with groups, its result has the
//! state of each partition at one moment. So if a partition changes between two slices, the result
//! ends where the first one ended.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Digest, Record};
use quorate_crdt::{KeyGrouping, ValueSemantics};
use quorate_protocol::{
    BucketId, KEY_BYTES_MAX, LIST_KEYS_DEFAULT, LIST_KEYS_MAX, LIST_VALUE_BYTES_MAX, Rejection,
    ReplicaReply, ScanEntry, ScanPage, ScanRequest, VnodeId,
};
use quorate_ring::{KeyspaceId, Partition};
use quorate_storage::{PrefetchTarget, RowRange, Storage};

use crate::kinds::rules_of;
use crate::replica::Replica;
use crate::replica::read::empty_ranges::RECORDS_MIN;
use crate::replica::rows::records::{self, BucketRecordRange};
use crate::replica::rows::{Bounds, KeyRef, decode, prefetch, snapshots, unreadable};
use crate::replica::units::{SEEK_UNITS, cost, page_bytes, rejected};

/// The maximum size of a scan's entries, in bytes. A scan of several partitions that exceeds it
/// drops the second half of its entries, and moves its horizon down to the last entry that is left.
/// So a page of very long keys is shorter than the client asked for.
const BYTES_MAX: usize = LIST_VALUE_BYTES_MAX;

/// A scan becomes background work when its entries have this size, in bytes.
const BULK_BYTES_MIN: usize = BYTES_MAX / 4;

/// The bytes that an entry takes in addition to its key and its record.
const ENTRY_BYTES: usize = 48;

/// How many records without a value a scan of a single partition passes at most. The page then ends
/// early, so that one request does not take too long.
const PASSED_MAX: usize = 20_000;

/// So many items of a record count as one more record for [`PASSED_MAX`]. Otherwise a replica that
/// sends only digests would read a thousand large sets for a page that has room for three.
const PASSED_ITEMS: usize = 16;

/// A scan extends no further shares once it has read this many times its limit. Otherwise each
/// partition might read a whole page that the next one displaces.
const EXTENDED_PAGES_MAX: usize = 12;

/// The digest of a key that shows no value.
pub(crate) const NO_VALUE: u64 = 0;

/// The blocks that scans for up to this number of keys read stay in the cache of the database.
const HOT_KEYS_MAX: usize = 1_000;

/// How many partitions are prefetched for the first slice.
const PREFETCHED_FIRST: usize = 8;

/// The keys that a listing covers, and their order.
#[derive(Clone, Debug)]
pub(crate) struct KeyRange {
    /// Only this key and greater ones.
    pub(crate) from: Bytes,
    /// Only keys less than this one. `None` if there is no upper bound.
    pub(crate) to: Option<Bytes>,
    /// Whether the greatest key comes first.
    pub(crate) reverse: bool,
}

impl KeyRange {
    /// The keys that a scan covers.
    pub(crate) fn of(scan: &ScanRequest) -> Self {
        KeyRange {
            from: scan.from.clone(),
            to: scan.to.clone(),
            reverse: scan.reverse,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.from && self.to.as_ref().is_none_or(|to| *key < **to)
    }

    /// Compares two keys by their places in the listing.
    pub(crate) fn order(&self, a: &[u8], b: &[u8]) -> Ordering {
        if self.reverse { b.cmp(a) } else { a.cmp(b) }
    }

    /// The part after this key, in the order of the listing.
    pub(crate) fn after(self, key: &[u8]) -> KeyRange {
        if self.reverse && self.to.as_ref().is_none_or(|to| *key < **to) {
            KeyRange {
                to: Some(Bytes::copy_from_slice(key)),
                ..self
            }
        } else if !self.reverse && *key >= *self.from {
            KeyRange {
                from: successor(key),
                ..self
            }
        } else {
            self
        }
    }

    /// The part before this key, in the order of the listing.
    fn before(self, key: &[u8]) -> KeyRange {
        if self.reverse {
            KeyRange {
                from: successor(key),
                ..self
            }
        } else {
            KeyRange {
                to: Some(Bytes::copy_from_slice(key)),
                ..self
            }
        }
    }

    /// The rows of these keys among the records of a bucket.
    fn rows(&self, bucket: &BucketRecordRange) -> Bounds {
        bucket.bounds(&self.from, self.to.as_deref())
    }

    /// The part that ends with this key, in the order of the listing.
    pub(crate) fn up_to(self, key: &[u8]) -> KeyRange {
        if self.reverse && *key > *self.from {
            KeyRange {
                from: Bytes::copy_from_slice(key),
                ..self
            }
        } else if !self.reverse && self.to.as_ref().is_none_or(|to| *key < **to) {
            KeyRange {
                to: Some(successor(key)),
                ..self
            }
        } else {
            self
        }
    }
}

/// The least key that is greater than this one.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A scan in progress.
#[derive(Debug)]
pub(crate) struct ScanJob {
    keyspace: KeyspaceId,
    bucket: BucketId,
    rules: &'static dyn ValueSemantics,
    range: KeyRange,
    limit: usize,
    /// Whether to return the records.
    records: bool,
    /// The keys whose records are returned even if they show no value.
    listed: BTreeSet<Bytes>,
    /// Whether the scan is for a single partition. Its entries are found in order.
    is_single: bool,
    /// Whether it returns the records of one partition without an upper bound.
    is_backup: bool,
    /// Whether each partition must be read at one moment, because a batch may change it.
    is_atomic: bool,
    /// The size at which a scan of a single partition ends, in bytes.
    bytes_max: usize,
    share: PartitionBudget,
    /// The partitions that are still to be read, in reverse order: the next one is last.
    rest: Vec<Partition>,
    /// The position in the partition that is being read.
    reading: Option<Cursor>,
    /// The entries found so far. Those beyond the horizon are dropped before the reply.
    found: Vec<ScanEntry>,
    bytes: usize,
    /// The number of all entries so far, including dropped ones.
    keys_read: usize,
    /// `found` is complete up to this key. `None` if no partition was cut off so far.
    horizon: Option<Bytes>,
    /// How many further partitions the next slice may begin, because they were prefetched. `None`
    /// if nothing was prefetched for it.
    prefetched: Option<usize>,
    /// How many partitions to prefetch for the next slice. It is twice as many as the last slice
    /// has begun, because a slice ends after few partitions if their records are large.
    to_prefetch: usize,
}

/// How much to read from one partition.
#[derive(Clone, Debug)]
struct PartitionBudget {
    keys: usize,
    /// Records have their own limit, because a partition may be full of deleted keys.
    records: usize,
    /// How many further keys the last group may have.
    extension: usize,
    grouping: KeyGrouping,
    /// The common prefix of the last group, once `keys` is 0.
    last_group: Option<String>,
}

impl PartitionBudget {
    /// Counts a record with this weight. Returns whether the share is used up.
    fn take(&mut self, key: &[u8], is_listed: bool, weight: usize) -> bool {
        if is_listed && let Some(group) = &self.last_group {
            self.extension -= 1;
            return self.extension == 0 || !key.starts_with(group.as_bytes());
        }
        self.records = self.records.saturating_sub(weight);
        self.keys -= usize::from(is_listed);
        if is_listed && self.keys == 0 && self.extension > 0 {
            let key = str::from_utf8(key).unwrap_or_default();
            self.last_group = self.grouping.group_prefix(key).map(str::to_owned);
        }
        self.records == 0 || (self.keys == 0 && self.last_group.is_none())
    }
}

#[derive(Debug)]
struct Cursor {
    partition: Partition,
    /// The keys that are still to be read.
    range: KeyRange,
    /// The rest of the partition's share.
    left: PartitionBudget,
    /// The last key that was read, and the number of changes of the vnode then. `None` before the
    /// first pause.
    paused: Option<(Bytes, Option<u64>)>,
}

/// Why the scan of a partition stops after a record.
enum StopReason {
    /// The partition has used up its share, or the reply is full.
    Truncate,
    /// The scan continues later, because the slice has done enough work, or behind a range without
    /// values.
    Pause,
}

/// The partitions whose bits are set, in ascending order.
pub(crate) fn partitions(bits: &[u8]) -> impl Iterator<Item = Partition> + '_ {
    let all = (0..bits.len() * 8).filter(|p| bits[p / 8] & (1 << (p % 8)) != 0);
    all.map(|p| Partition(p as u16))
}

/// A bitmap with the bits of these partitions set.
pub(crate) fn bits(partitions: impl Iterator<Item = Partition>, of: u16) -> Bytes {
    let mut bits = vec![0; usize::from(of).div_ceil(8)];
    for Partition(p) in partitions {
        bits[usize::from(p / 8)] |= 1 << (p % 8);
    }
    bits.into()
}

impl ScanJob {
    /// Creates a scan under a layout with `partitions_all` partitions.
    ///
    /// # Errors
    /// A rejection, if no correct coordinator would send this scan.
    pub(crate) fn new(
        scan: &ScanRequest,
        partitions_all: u16,
        grouping: KeyGrouping,
    ) -> Result<Self, Rejection> {
        let bound = |key: &Bytes| key.len() <= KEY_BYTES_MAX + 1;
        if scan.limit == 0
            || scan.limit > LIST_KEYS_MAX
            || !bound(&scan.from)
            || !scan.to.as_ref().is_none_or(bound)
            || scan.listed.len() > LIST_KEYS_MAX as usize
            || !scan.listed.iter().all(bound)
        {
            return Err(Rejection::Malformed(
                "invalid scan: limit out of range or bound too long".to_owned(),
            ));
        }
        let limit = scan.limit as usize;
        let mut rest: Vec<Partition> = partitions(&scan.partitions).collect();
        rest.reverse();
        // Keys are distributed randomly over the partitions. So the scan reads half as much again
        // as an equal share, and a few keys more for small pages. With 256 partitions, even the one
        // with the lowest horizon then covers about its share of the page.
        let is_single = rest.len() == 1;
        let keys = if is_single {
            limit
        } else {
            limit * 3 / (2 * usize::from(partitions_all)) + 4
        };
        Ok(ScanJob {
            keyspace: scan.keyspace,
            bucket: scan.bucket,
            rules: rules_of(scan.kind),
            range: KeyRange::of(scan),
            limit,
            records: scan.records,
            listed: scan.listed.iter().cloned().collect(),
            is_single,
            is_backup: is_single && scan.records && scan.to.is_none() && scan.listed.is_empty(),
            is_atomic: is_single || grouping.separator().is_some(),
            bytes_max: (scan.bytes_max as usize).min(BYTES_MAX),
            share: PartitionBudget {
                keys,
                records: if is_single {
                    keys + PASSED_MAX
                } else {
                    4 * keys + 64
                },
                extension: limit.saturating_sub(keys),
                grouping,
                last_group: None,
            },
            rest,
            reading: None,
            found: Vec::new(),
            bytes: 0,
            keys_read: 0,
            horizon: None,
            prefetched: None,
            to_prefetch: PREFETCHED_FIRST,
        })
    }

    /// Whether the scan is background work, as in exports and backups.
    pub(crate) fn is_bulk(&self) -> bool {
        self.is_backup || self.limit > LIST_KEYS_DEFAULT as usize || self.bytes > BULK_BYTES_MIN
    }

    /// Whether the first slice may run without the scheduler, as for a range of one group.
    pub(crate) fn may_begin_immediately(&self) -> bool {
        self.is_single && !self.is_backup
    }

    /// Continues for about `units` records, and at least one. Returns the reply when the scan is
    /// done. Expired values are skipped.
    pub(crate) fn slice<W>(
        &mut self,
        replica: &mut Replica<W>,
        units: usize,
    ) -> Option<ReplicaReply> {
        self.end_if_changed(replica);
        let mut units = units.max(SEEK_UNITS + 1);
        let (prefetched, rest_before) = (self.prefetched.take(), self.rest.len());
        while units > SEEK_UNITS {
            let begun = rest_before - self.rest.len();
            if self.reading.is_none() && !self.rest.is_empty() && prefetched == Some(begun) {
                break;
            }
            let Some(mut cursor) = self.next_cursor() else {
                return Some(ReplicaReply::Scanned(self.finish()));
            };
            units -= SEEK_UNITS;
            match self.read(replica, &mut cursor, &mut units) {
                Ok(true) => {
                    self.reading = Some(cursor);
                    // The scan may continue beyond an empty range, and so beyond the cached rows.
                    if prefetched.is_some() {
                        break;
                    }
                }
                Ok(false) => {}
                // Reject instead of skipping the key, because an unreadable key is not an absent
                // key.
                Err(rejection) => return Some(rejected(rejection)),
            }
        }
        self.to_prefetch = 2 * (rest_before - self.rest.len()).max(1);
        None
    }

    /// The rows that the next slice reads. That slice begins no other partitions.
    pub(crate) fn prefetch_targets<W>(
        &mut self,
        replica: &Replica<W>,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let count = self.to_prefetch.min(units.div_ceil(SEEK_UNITS));
        self.prefetched = Some(count);
        let next = self.rest.iter().rev().take(count);
        let next: Vec<Cursor> = next.map(|partition| self.cursor_of(*partition)).collect();
        let (rules, now_ms, mut wanted) = (self.rules, replica.wall_clock.now_ms, Vec::new());
        for cursor in self.reading.iter().chain(&next) {
            let bucket = BucketRecordRange::new(cursor.partition, self.bucket);
            let range = self.range_of(cursor);
            let rows = replica
                .empty_ranges
                .skip(range.rows(&bucket), range.reverse);
            let (mut left, mut units) = (cursor.left.clone(), units.max(1));
            let vnode = self.vnode(cursor.partition);
            let guide = move |at: &[u8], record: &[u8], more: &mut Vec<_>| {
                more.extend(prefetch::snapshot(at, record));
                // A head does not show whether its key is listed, so the scan may go further.
                let is_listed = !snapshots::is_head(record)
                    && Record::has_values(record)
                    && rules
                        .digest(record, now_ms)
                        .is_ok_and(|digest| digest.is_some());
                units = units.saturating_sub(cost(record));
                if left.take(bucket.key_of(at), is_listed, 1) || units == 0 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            wanted.push(records::prefetch_targets(rows, range.reverse, guide));
            let listed = self
                .listed
                .iter()
                .filter(|key| self.is_single && range.contains(key));
            let rows =
                listed.flat_map(|key| prefetch::record(KeyRef::new(vnode, self.bucket, key)));
            wanted.extend(rows.map(PrefetchTarget::Row));
        }
        wanted
    }

    /// Ends the scan of a partition if its vnode has changed since the last slice. Otherwise the
    /// result could have only a part of a batch.
    fn end_if_changed<W>(&mut self, replica: &Replica<W>) {
        if let Some(cursor) = &self.reading
            && let Some((last, changes)) = &cursor.paused
            && self.is_atomic
            && *changes != replica.changes_of(self.vnode(cursor.partition))
        {
            // A full reply may have moved the horizon before this key.
            let horizons = self.horizon.take().into_iter().chain([last.clone()]);
            self.horizon = horizons.min_by(|a, b| self.range.order(a, b));
            self.reading = None;
        }
    }

    fn vnode(&self, partition: Partition) -> VnodeId {
        let keyspace = self.keyspace;
        VnodeId {
            partition,
            keyspace,
        }
    }

    fn next_cursor(&mut self) -> Option<Cursor> {
        let reading = self.reading.take();
        reading.or_else(|| self.rest.pop().map(|partition| self.cursor_of(partition)))
    }

    /// The beginning of a partition.
    fn cursor_of(&self, partition: Partition) -> Cursor {
        Cursor {
            partition,
            range: self.range.clone(),
            left: self.share.clone(),
            paused: None,
        }
    }

    /// The keys from a cursor to the horizon.
    fn range_of(&self, cursor: &Cursor) -> KeyRange {
        match &self.horizon {
            Some(horizon) => cursor.range.clone().up_to(horizon),
            None => cursor.range.clone(),
        }
    }

    /// Continues in one partition. Returns whether there may be more to read in it.
    fn read<W>(
        &mut self,
        replica: &mut Replica<W>,
        cursor: &mut Cursor,
        units: &mut usize,
    ) -> Result<bool, Rejection> {
        let vnode = self.vnode(cursor.partition);
        let changes = replica.changes_of(vnode);
        let Replica {
            storage,
            empty_ranges,
            wall_clock,
            ..
        } = replica;
        let bucket = BucketRecordRange::new(cursor.partition, self.bucket);
        let range = self.range_of(cursor);
        let rows = empty_ranges.skip(range.rows(&bucket), range.reverse);
        let is_hot = self.is_single && self.limit <= HOT_KEYS_MAX;
        let mut run = TombstoneRun::default();
        let (mut entries, mut found_empty) = (Vec::new(), Vec::new());
        let (mut failure, mut stop) = (None, None);
        let visitor = |row: &[u8], stored: &[u8]| {
            let record = &*match snapshots::resolve(&**storage, row, stored) {
                Ok(record) => record,
                Err(error) => {
                    failure = Some(error);
                    return ControlFlow::Break(());
                }
            };
            let key = bucket.key_of(row);
            let weight = if self.is_single {
                1 + Record::count_of(record) / PASSED_ITEMS
            } else {
                1
            };
            *units = units.saturating_sub(cost(stored));
            let (mut reason, mut is_listed) = (None, false);
            if Record::has_values(record) {
                found_empty.extend(run.end(&range, Some(key)));
                match self.rules.digest(record, wall_clock.now_ms) {
                    Ok(None) => {}
                    Ok(Some(digest)) => {
                        is_listed = true;
                        entries.push(self.add(key, digest, record));
                    }
                    Err(error) => {
                        failure = Some(records::decode_error(row, error));
                        return ControlFlow::Break(());
                    }
                }
                if empty_ranges.continues_after(row, range.reverse) {
                    reason = Some(StopReason::Pause);
                }
            } else {
                run.records += 1;
            }
            let is_full = self.is_single && self.bytes >= self.bytes_max;
            if cursor.left.take(key, is_listed, weight) || is_full {
                reason = Some(StopReason::Truncate);
            } else if *units == 0 || self.bytes > BYTES_MAX {
                reason = Some(StopReason::Pause);
            }
            let Some(reason) = reason else {
                return ControlFlow::Continue(());
            };
            stop = Some((reason, Bytes::copy_from_slice(key)));
            ControlFlow::Break(())
        };
        let row_range = RowRange {
            reverse: range.reverse,
            is_hot,
            ..rows.as_range()
        };
        let visited = records::visit(&**storage, row_range, visitor);
        if let Err(error) = failure.map_or(visited, Err) {
            return Err(unreadable(&error));
        }
        let last = stop.as_ref().map(|(_, key)| key);
        let passed = match last {
            Some(last) => range.clone().up_to(last),
            None => range.clone(),
        };
        self.add_listed(&**storage, &bucket, &passed, &mut entries)?;
        for entry in &entries {
            // A replica notices corruption before it sends a record.
            decode(&entry.record)?;
        }
        self.found.extend(entries);
        found_empty.extend(run.end(&passed, None));
        for found in found_empty {
            if let Bounds { from, to: Some(to) } = found.rows(&bucket) {
                empty_ranges.insert(from, to);
            }
        }
        let is_paused = match stop {
            None => false,
            Some((StopReason::Pause, key)) => {
                cursor.range = cursor.range.clone().after(&key);
                cursor.paused = Some((key, changes));
                true
            }
            Some((StopReason::Truncate, key)) => {
                let before = self.horizon.replace(key.clone());
                assert!(
                    before.is_none_or(|before| self.range.order(&key, &before).is_le()),
                    "the horizon only moves towards the beginning"
                );
                false
            }
        };
        if self.bytes > BYTES_MAX && !self.is_single {
            self.keep(self.found.len().div_ceil(2));
        } else if cursor.left.last_group.is_some() && self.found.len() > 2 * self.limit {
            self.keep(self.limit);
        }
        Ok(is_paused)
    }

    /// Counts a key for the reply, and returns its entry.
    fn add(&mut self, key: &[u8], digest: Digest, record: &[u8]) -> ScanEntry {
        let record = if self.records {
            Bytes::copy_from_slice(record)
        } else {
            Bytes::new()
        };
        self.listed.remove(key);
        self.bytes += size(key, &record);
        self.keys_read += 1;
        if self.keys_read > EXTENDED_PAGES_MAX * self.limit {
            self.share.extension = 0;
        }
        ScanEntry {
            key: Bytes::copy_from_slice(key),
            digest: first_half(digest),
            record,
        }
    }

    /// Adds the records of the listed keys that show no value to `entries`. `passed` is the range
    /// that was just read.
    fn add_listed(
        &mut self,
        storage: &dyn Storage,
        bucket: &BucketRecordRange,
        passed: &KeyRange,
        entries: &mut Vec<ScanEntry>,
    ) -> Result<(), Rejection> {
        for key in self.listed.iter().filter(|key| passed.contains(key)) {
            if let Some(record) = bucket.get(storage, key)? {
                self.bytes += size(key, &record);
                entries.push(ScanEntry {
                    key: key.clone(),
                    digest: NO_VALUE,
                    record,
                });
            }
        }
        Ok(())
    }

    /// Drops the entries beyond the horizon, and all but the first `most` of the rest.
    fn keep(&mut self, most: usize) {
        let range = &self.range;
        if !self.is_single || !self.listed.is_empty() {
            self.found
                .sort_unstable_by(|a, b| range.order(&a.key, &b.key));
        }
        if let Some(horizon) = &self.horizon {
            let is_within = |e: &ScanEntry| range.order(&e.key, horizon).is_le();
            let within = self.found.partition_point(is_within);
            self.found.truncate(within);
        }
        if self.found.len() > most {
            self.found.truncate(most);
            self.horizon = self.found.last().map(|e| e.key.clone());
        }
        self.bytes = self.found.iter().map(|e| size(&e.key, &e.record)).sum();
    }

    fn finish(&mut self) -> ScanPage {
        self.keep(self.limit);
        ScanPage {
            entries: std::mem::take(&mut self.found),
            upto: self.horizon.take(),
        }
    }
}

/// The records without values that a scan has passed since the last record with one.
#[derive(Default)]
struct TombstoneRun {
    records: usize,
    /// The key of the last record with a value. `None` if the scan has met none yet.
    after: Option<Bytes>,
}

impl TombstoneRun {
    /// Ends the run, because the next record has a value, or because the scan stops. `range` is
    /// what the scan has covered. Returns the part of it that the run covers, if the run is long
    /// enough to be remembered.
    fn end(&mut self, range: &KeyRange, next: Option<&[u8]>) -> Option<KeyRange> {
        let after = std::mem::replace(&mut self.after, next.map(Bytes::copy_from_slice));
        if std::mem::take(&mut self.records) < RECORDS_MIN {
            return None;
        }
        let mut run = range.clone();
        if let Some(after) = after {
            run = run.after(&after);
        }
        Some(match next {
            Some(next) => run.before(next),
            None => run,
        })
    }
}

/// How much of a reply an entry fills, in bytes.
fn size(key: &[u8], record: &[u8]) -> usize {
    key.len() + page_bytes(record) + ENTRY_BYTES
}

/// The part of a digest that a scan returns: its first 8 bytes.
pub(crate) fn first_half(Digest(bytes): Digest) -> u64 {
    let (first, _) = bytes.split_first_chunk().expect("a digest has 16 bytes");
    u64::from_be_bytes(*first)
}

//! The range scan of one replica for a listing. It returns the keys of some partitions, in byte
//! order or in reverse.
//!
//! Partitions are hash ranges, so the keys of a page are spread over all partitions. Their
//! distribution is not known in advance, so the scan reads somewhat more than an equal share from
//! each partition. If a partition has more keys than were read, the overall result is complete only
//! up to the last key read there: the scan's *horizon*. The scan drops entries beyond the horizon,
//! and reads later partitions only up to it. Once it has found more than a page, the horizon also
//! moves to the end of that page.
//!
//! A group is a key range within one partition, so a share is extended to the first key of the next
//! group. Otherwise a page would end within the first large group.
//!
//! A single-partition scan does not read ahead. It skips the ranges that earlier scans found empty
//! (see `empty_ranges`).
//!
//! *Invariant:* a scan of a single partition, or of a bucket with groups, returns a point-in-time
//! view of each partition. If a partition changes between two time slices, the result ends where
//! the first slice ended.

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
use quorate_storage::{PrefetchTarget, RowRange, SparseReader, Storage};

use crate::kinds::rules_of;
use crate::replica::Replica;
use crate::replica::records::empty_ranges::{EmptyRangeCache, RECORDS_MIN};
use crate::replica::rows::records::{self, BucketRecordRange};
use crate::replica::rows::{
    Bounds, KeyRef, decode, prefetch, record_decode_error, snapshots, unreadable,
};
use crate::replica::units::{SEEK_UNITS, cost, page_bytes, rejected};
use crate::replica::vnodes::Vnodes;

/// The limit on the size of a scan's entries, in bytes. The last entry may exceed it. A page of
/// very long keys can therefore be shorter than requested.
const BYTES_MAX: usize = LIST_VALUE_BYTES_MAX;

/// A scan becomes background work when its entries have this size, in bytes.
const BULK_BYTES_MIN: usize = BYTES_MAX / 4;

/// The bytes that an entry takes in addition to its key and its record.
const ENTRY_BYTES: usize = 48;

/// The maximum number of records without a value that a single-partition scan skips. The page then
/// ends early, which bounds the request's duration.
const PASSED_MAX: usize = 20_000;

/// The number of items in a record that count as one extra record towards [`PASSED_MAX`]. Without
/// this, a replica that sends only digests could read a thousand large sets although only three fit
/// in the page.
const PASSED_ITEMS: usize = 16;

/// The limit for reading beyond the partitions' shares to finish key groups, as a multiple of the
/// scan's key limit. Without it, every partition could read a whole page that the next partition
/// then displaces.
const EXTENDED_PAGES_MAX: usize = 12;

/// The digest of a key without a visible value.
pub(crate) const NO_VALUE: u64 = 0;

/// Single-partition scans with a limit of at most this many keys populate the storage engine's
/// block cache.
const HOT_KEYS_MAX: usize = 1_000;

/// Like [`HOT_KEYS_MAX`], for other scans. Such a page takes less than a block from each partition,
/// so the next page reads the same blocks. A [`SparseReader`] also needs them in the cache.
const HOT_SCATTERED_KEYS_MAX: usize = 100;

/// How many partitions are prefetched for the first time slice.
const PREFETCHED_FIRST: usize = 8;

/// The keys that a listing covers, and their order.
#[derive(Clone, Debug)]
pub(crate) struct KeyRange {
    /// The inclusive lower bound.
    pub(crate) from: Bytes,
    /// The exclusive upper bound, if any.
    pub(crate) to: Option<Bytes>,
    /// Whether the greatest key comes first.
    pub(crate) reverse: bool,
}

impl KeyRange {
    /// The keys that a scan covers.
    pub(crate) fn for_scan(scan: &ScanRequest) -> Self {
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

    /// Compares two keys in listing order.
    pub(crate) fn order(&self, a: &[u8], b: &[u8]) -> Ordering {
        if self.reverse { b.cmp(a) } else { a.cmp(b) }
    }

    /// Returns the subrange after `key`, in listing order.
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

    /// Returns the subrange before `key`, in listing order.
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

    /// Returns the storage bounds of this range within a bucket.
    fn rows(&self, bucket: &BucketRecordRange) -> Bounds {
        bucket.bounds(&self.from, self.to.as_deref())
    }

    /// Returns the subrange up to and including `key`, in listing order.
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
    /// The requested keys, up to `horizon`.
    range: KeyRange,
    limit: usize,
    /// Whether to return the records.
    records: bool,
    /// The keys whose records are returned even if they have no visible value.
    listed: BTreeSet<Bytes>,
    /// Whether the scan covers a single partition, and so finds its entries in order.
    is_single: bool,
    /// Whether the scan returns the records of one partition without an upper bound, as for a
    /// backup.
    is_backup: bool,
    /// Whether each partition needs a point-in-time view, because an atomic batch may change it.
    is_atomic: bool,
    /// The size of the entries at which the page ends, in bytes.
    bytes_max: usize,
    /// Whether an entry's size includes its record even if that is not returned. The page of a
    /// listing with values ends there on another replica, so reading further would be wasted.
    counts_records: bool,
    share: PartitionBudget,
    /// The partitions that are still to be read, in reverse order: the next one is last.
    rest: Vec<Partition>,
    /// The position in the partition that is being read.
    reading: Option<Cursor>,
    /// The entries found so far. Those beyond `horizon` are dropped before the reply.
    found: Vec<FoundEntry>,
    bytes: usize,
    /// The number of entries read so far, including dropped ones.
    keys_read: usize,
    /// `found` is complete up to this key. `None` if no partition has been truncated yet.
    horizon: Option<Bytes>,
    /// How many further partitions the next time slice may begin, because their rows were
    /// prefetched. `None` if nothing was prefetched for that slice.
    prefetched: Option<usize>,
    /// How many partitions to prefetch for the next time slice: twice as many as the last slice
    /// started, because a slice covers only a few partitions if their records are large.
    to_prefetch: usize,
}

#[derive(Debug)]
struct FoundEntry {
    entry: ScanEntry,
    /// The size that counts towards the scan's limit.
    bytes: usize,
}

/// How much to read from one partition.
#[derive(Clone, Debug)]
struct PartitionBudget {
    keys: usize,
    /// How many further records may be read. This limit is separate from `keys`, because a
    /// partition may be full of deleted keys.
    records: usize,
    /// How many further keys may be read to finish the last key group, once `keys` is 0.
    extension: usize,
    grouping: KeyGrouping,
    /// The common prefix of the last group, once `keys` is 0.
    last_group: Option<String>,
}

impl PartitionBudget {
    /// Charges a record of the given weight to the budget. Returns whether it is exhausted.
    fn consume(&mut self, key: &[u8], is_listed: bool, weight: usize) -> bool {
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
    /// The keys that are still to be read, up to the horizon.
    range: KeyRange,
    /// The partition's remaining budget.
    left: PartitionBudget,
    /// The last key read, and the vnode's change count at that time. `None` before the first pause.
    paused: Option<(Bytes, Option<u64>)>,
}

/// What the partitions of one time slice share.
struct TimeSlice<'a> {
    storage: &'a dyn Storage,
    reader: Option<Box<dyn SparseReader + 'a>>,
    vnodes: &'a Vnodes,
    empty_ranges: &'a mut EmptyRangeCache,
    now_ms: u64,
    /// The remaining work units.
    units: usize,
}

/// Why the scan of a partition stops after a record.
enum StopReason {
    /// The partition has used up its share, or the reply is full.
    Truncate,
    /// The scan resumes later, because the time slice has done enough work or a cached empty range
    /// follows.
    Pause,
}

/// The partitions whose bits are set, in ascending order.
pub(crate) fn partitions(bits: &[u8]) -> impl Iterator<Item = Partition> + '_ {
    let all = (0..bits.len() * 8).filter(|p| bits[p / 8] & (1 << (p % 8)) != 0);
    all.map(|p| Partition(p as u16))
}

/// A bitmap with the bits of these partitions set.
pub(crate) fn partition_bitmap(
    partitions: impl Iterator<Item = Partition>,
    partition_count: u16,
) -> Bytes {
    let mut bits = vec![0; usize::from(partition_count).div_ceil(8)];
    for Partition(p) in partitions {
        bits[usize::from(p / 8)] |= 1 << (p % 8);
    }
    bits.into()
}

impl ScanJob {
    /// Creates a scan for a layout with `partition_count` partitions.
    ///
    /// # Errors
    /// Rejects a malformed request.
    pub(crate) fn new(
        scan: &ScanRequest,
        partition_count: u16,
        grouping: KeyGrouping,
        is_at_level_2: bool,
    ) -> Result<Self, Rejection> {
        let has_valid_length = |key: &Bytes| key.len() <= KEY_BYTES_MAX + 1;
        if scan.limit == 0
            || scan.limit > LIST_KEYS_MAX
            || !has_valid_length(&scan.from)
            || !scan.to.as_ref().is_none_or(has_valid_length)
            || scan.listed.len() > LIST_KEYS_MAX as usize
            || !scan.listed.iter().all(has_valid_length)
        {
            return Err(Rejection::Malformed(
                "invalid scan: limit out of range or bound too long".to_owned(),
            ));
        }
        let limit = scan.limit as usize;
        let mut rest: Vec<Partition> = partitions(&scan.partitions).collect();
        rest.reverse();
        // Keys are distributed randomly over the partitions, so read 1.5 times an equal share, plus
        // a few keys for small pages. With 256 partitions, even the one with the lowest horizon
        // then covers about its share of the page.
        let is_single = rest.len() == 1;
        let keys = if is_single {
            limit
        } else {
            limit * 3 / (2 * usize::from(partition_count)) + 4
        };
        Ok(ScanJob {
            keyspace: scan.keyspace,
            bucket: scan.bucket,
            rules: rules_of(scan.kind),
            range: KeyRange::for_scan(scan),
            limit,
            records: scan.records,
            listed: scan.listed.iter().cloned().collect(),
            is_single,
            is_backup: is_single && scan.records && scan.to.is_none() && scan.listed.is_empty(),
            is_atomic: is_single || grouping.separator().is_some(),
            bytes_max: (scan.bytes_max as usize).min(BYTES_MAX),
            // At level 1, the coordinator may not mark a listing without values.
            counts_records: scan.records
                || (is_at_level_2 && scan.bytes_max != ScanRequest::KEYS_ONLY),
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

    /// Whether the first time slice may run without the scheduler, as for a range of one group.
    pub(crate) fn may_begin_immediately(&self) -> bool {
        self.is_single && !self.is_backup
    }

    /// Scans about `units` more records, and at least one, skipping expired values. Returns the
    /// reply when the scan is done.
    pub(crate) fn run_next_slice<W>(
        &mut self,
        replica: &mut Replica<W>,
        units: usize,
    ) -> Option<ReplicaReply> {
        self.end_if_changed(replica);
        let storage = replica.disk.storage();
        let mut slice = TimeSlice {
            storage,
            reader: if self.is_single {
                None
            } else {
                records::sparse_reader(storage)
            },
            vnodes: &replica.vnodes,
            empty_ranges: replica.records.empty_ranges_mut(),
            now_ms: replica.wall_clock.now_ms,
            units: units.max(SEEK_UNITS + 1),
        };
        let prefetched = self.prefetched.take();
        let rest_before = self.rest.len();
        while slice.units > SEEK_UNITS {
            let begun = rest_before - self.rest.len();
            if self.reading.is_none() && !self.rest.is_empty() && prefetched == Some(begun) {
                break;
            }
            let Some(mut cursor) = self.next_cursor() else {
                return Some(ReplicaReply::Scanned(self.finish()));
            };
            slice.units -= SEEK_UNITS;
            match self.scan_partition(&mut slice, &mut cursor) {
                Ok(true) => {
                    self.reading = Some(cursor);
                    // If the rows were prefetched, end the time slice here. The scan may skip an
                    // empty range next, and would then read rows that were not prefetched.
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

    /// Returns the rows that the next time slice reads, and limits that slice to their partitions.
    pub(crate) fn prefetch_targets<W>(
        &mut self,
        replica: &Replica<W>,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let count = self.to_prefetch.min(units.div_ceil(SEEK_UNITS));
        self.prefetched = Some(count);
        let next: Vec<Cursor> = self
            .rest
            .iter()
            .rev()
            .take(count)
            .map(|partition| self.partition_start_cursor(*partition))
            .collect();
        let rules = self.rules;
        let now_ms = replica.wall_clock.now_ms;
        let mut targets = Vec::new();
        for cursor in self.reading.iter().chain(&next) {
            let bucket = BucketRecordRange::new(cursor.partition, self.bucket);
            let range = &cursor.range;
            let rows = replica
                .records
                .empty_ranges()
                .skip(range.rows(&bucket), range.reverse);
            let mut budget = cursor.left.clone();
            let mut units = units.max(1);
            let vnode = self.vnode(cursor.partition);
            let visitor = move |row: &[u8], record: &[u8], extra_rows: &mut Vec<_>| {
                extra_rows.extend(prefetch::snapshot(row, record));
                // A large record's head row does not reveal whether its key is listed, so the scan
                // may go further.
                let is_listed = !snapshots::is_head(record)
                    && Record::has_values(record)
                    && rules
                        .digest(record, now_ms)
                        .is_ok_and(|digest| digest.is_some());
                units = units.saturating_sub(cost(record));
                if budget.consume(bucket.client_key(row), is_listed, 1) || units == 0 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            targets.push(records::prefetch_targets(rows, range.reverse, visitor));
            let listed = self
                .listed
                .iter()
                .filter(|key| self.is_single && range.contains(key));
            let rows =
                listed.flat_map(|key| prefetch::record(KeyRef::new(vnode, self.bucket, key)));
            targets.extend(rows.map(PrefetchTarget::Row));
        }
        targets
    }

    /// Ends the scan of a partition if its vnode has changed since the last time slice. Otherwise
    /// the result could contain only part of an atomic batch.
    fn end_if_changed<W>(&mut self, replica: &Replica<W>) {
        if let Some(cursor) = &self.reading
            && let Some((last, changes)) = &cursor.paused
            && self.is_atomic
            && *changes != replica.vnodes.change_count(self.vnode(cursor.partition))
        {
            // A full reply may already have moved the horizon before this key.
            if self.range.contains(last) {
                self.move_horizon(last.clone());
            }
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
        reading.or_else(|| {
            self.rest
                .pop()
                .map(|partition| self.partition_start_cursor(partition))
        })
    }

    /// Returns a cursor at the start of a partition.
    fn partition_start_cursor(&self, partition: Partition) -> Cursor {
        Cursor {
            partition,
            range: self.range.clone(),
            left: self.share.clone(),
            paused: None,
        }
    }

    /// Ends the scan's range at this key.
    fn move_horizon(&mut self, key: Bytes) {
        assert!(
            self.range.contains(&key),
            "the horizon only moves towards the beginning"
        );
        self.range = self.range.clone().up_to(&key);
        self.horizon = Some(key);
    }

    /// Continues the scan of one partition. Returns whether it may have more to read.
    fn scan_partition(
        &mut self,
        slice: &mut TimeSlice<'_>,
        cursor: &mut Cursor,
    ) -> Result<bool, Rejection> {
        let storage = slice.storage;
        let bucket = BucketRecordRange::new(cursor.partition, self.bucket);
        let range = &cursor.range;
        let rows = slice.empty_ranges.skip(range.rows(&bucket), range.reverse);
        let is_hot = if self.is_single {
            self.limit <= HOT_KEYS_MAX
        } else {
            self.limit <= HOT_SCATTERED_KEYS_MAX
        };
        let mut run = TombstoneRun::default();
        let mut entries = Vec::new();
        let mut found_empty = Vec::new();
        let mut failure = None;
        let mut stop = None;
        let mut visitor = |row: &[u8], stored: &[u8]| {
            let record = &*match snapshots::resolve(storage, row, stored) {
                Ok(record) => record,
                Err(error) => {
                    failure = Some(error);
                    return ControlFlow::Break(());
                }
            };
            let key = bucket.client_key(row);
            let weight = if self.is_single {
                1 + Record::decode_value_count(record) / PASSED_ITEMS
            } else {
                1
            };
            slice.units = slice.units.saturating_sub(cost(stored));
            let mut reason = None;
            let mut is_listed = false;
            if Record::has_values(record) {
                found_empty.extend(run.end(range, Some(key)));
                match self.rules.digest(record, slice.now_ms) {
                    Ok(None) => {}
                    Ok(Some(digest)) => {
                        is_listed = true;
                        entries.push(self.make_entry(key, digest, record));
                    }
                    Err(error) => {
                        failure = Some(record_decode_error(row, error));
                        return ControlFlow::Break(());
                    }
                }
                if slice.empty_ranges.continues_after(row, range.reverse) {
                    reason = Some(StopReason::Pause);
                }
            } else {
                run.records += 1;
            }
            let is_full = self.is_single && self.bytes >= self.bytes_max;
            if cursor.left.consume(key, is_listed, weight) || is_full {
                reason = Some(StopReason::Truncate);
            } else if slice.units == 0 || self.is_overfull() {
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
        let visited = match &mut slice.reader {
            Some(reader) => reader.visit_range(row_range, &mut visitor),
            None => records::visit(storage, row_range, visitor),
        };
        if let Err(error) = failure.map_or(visited, Err) {
            return Err(unreadable(&error));
        }
        let last = stop.as_ref().map(|(_, key)| key);
        let scanned = match last {
            Some(last) => &range.clone().up_to(last),
            None => range,
        };
        self.add_requested_records(storage, &bucket, scanned, &mut entries)?;
        for found in &entries {
            // Detect corruption before sending the record.
            decode(&found.entry.record)?;
        }
        self.found.extend(entries);
        found_empty.extend(run.end(scanned, None));
        for found in found_empty {
            if let Bounds { from, to: Some(to) } = found.rows(&bucket) {
                slice.empty_ranges.insert(from, to);
            }
        }
        let is_paused = match stop {
            None => false,
            Some((StopReason::Pause, key)) => {
                cursor.range = cursor.range.clone().after(&key);
                let changes = slice.vnodes.change_count(self.vnode(cursor.partition));
                cursor.paused = Some((key, changes));
                true
            }
            Some((StopReason::Truncate, key)) => {
                self.move_horizon(key);
                false
            }
        };
        if self.is_overfull() || self.has_surplus_keys() {
            self.truncate_entries();
        }
        if is_paused && let Some(horizon) = &self.horizon {
            cursor.range = cursor.range.clone().up_to(horizon);
        }
        Ok(is_paused)
    }

    /// Whether a multi-partition scan should move its horizon to the end of the page, so that it
    /// reads less of the remaining partitions. The margin amortizes the sorting.
    fn is_overfull(&self) -> bool {
        !self.is_single && self.bytes > self.bytes_max + self.bytes_max / 4
    }

    /// Like [`ScanJob::is_overfull`], for the number of keys.
    fn has_surplus_keys(&self) -> bool {
        !self.is_single && self.found.len() > self.limit + self.limit / 8
    }

    /// Builds a key's entry, and counts it towards the reply's limits.
    fn make_entry(&mut self, key: &[u8], digest: Digest, record: &[u8]) -> FoundEntry {
        let bytes = entry_bytes(key, if self.counts_records { record } else { &[] });
        let record = if self.records {
            Bytes::copy_from_slice(record)
        } else {
            Bytes::new()
        };
        self.listed.remove(key);
        self.bytes += bytes;
        self.keys_read += 1;
        if self.keys_read > EXTENDED_PAGES_MAX * self.limit {
            self.share.extension = 0;
        }
        let entry = ScanEntry {
            key: Bytes::copy_from_slice(key),
            digest: digest_prefix(digest),
            record,
        };
        FoundEntry { entry, bytes }
    }

    /// Appends the records of `listed` keys that have no visible value to `entries`. `scanned` is
    /// the range that was just read.
    fn add_requested_records(
        &mut self,
        storage: &dyn Storage,
        bucket: &BucketRecordRange,
        scanned: &KeyRange,
        entries: &mut Vec<FoundEntry>,
    ) -> Result<(), Rejection> {
        for key in self.listed.iter().filter(|key| scanned.contains(key)) {
            if let Some(record) = bucket.get(storage, key)? {
                let bytes = entry_bytes(key, &record);
                self.bytes += bytes;
                let entry = ScanEntry {
                    key: key.clone(),
                    digest: NO_VALUE,
                    record,
                };
                entries.push(FoundEntry { entry, bytes });
            }
        }
        Ok(())
    }

    /// Drops the entries beyond the horizon, and those beyond the limits of the page.
    fn truncate_entries(&mut self) {
        let range = &self.range;
        if !self.is_single || !self.listed.is_empty() {
            // The stable sort is faster here, because the entries of the last call are in order.
            self.found
                .sort_by(|a, b| range.order(&a.entry.key, &b.entry.key));
        }
        if let Some(horizon) = &self.horizon {
            let within = self
                .found
                .partition_point(|found| range.order(&found.entry.key, horizon).is_le());
            self.found.truncate(within);
        }
        self.bytes = 0;
        let mut count = 0;
        for found in self.found.iter().take(self.limit) {
            self.bytes += found.bytes;
            count += 1;
            // A single partition was read in order, and only up to the limit.
            if self.bytes >= self.bytes_max && !self.is_single {
                break;
            }
        }
        if count < self.found.len() {
            self.found.truncate(count);
            self.move_horizon(self.found[count - 1].entry.key.clone());
        }
    }

    fn finish(&mut self) -> ScanPage {
        self.truncate_entries();
        ScanPage {
            entries: self.found.drain(..).map(|found| found.entry).collect(),
            upto: self.horizon.take(),
        }
    }
}

/// The run of consecutive records without values at the scan's current position.
#[derive(Default)]
struct TombstoneRun {
    records: usize,
    /// The key of the last record with a value, if the scan has seen one.
    after: Option<Bytes>,
}

impl TombstoneRun {
    /// Ends the run, because the next record has a value or the scan stops. Returns the part of the
    /// scanned `range` that the run covers, if the run is long enough to cache.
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

/// The size of an entry in a reply, in bytes.
fn entry_bytes(key: &[u8], record: &[u8]) -> usize {
    key.len() + page_bytes(record) + ENTRY_BYTES
}

/// The part of a digest that a scan returns: its first 8 bytes.
pub(crate) fn digest_prefix(Digest(bytes): Digest) -> u64 {
    let (first, _) = bytes.split_first_chunk().expect("a digest has 16 bytes");
    u64::from_be_bytes(*first)
}

//! An LRU cache of decoded large records and their indexes (decision 63).
//!
//! *Invariant:* the cache never affects a response, a delta or a row. An entry is used in place of
//! the stored record only if it has the same head row, byte for byte. So bucket drops, layout
//! changes and failed commits need no invalidation. A merge takes the entry out, and returns it
//! only together with the head that it has written.
//!
//! A speculative read does not compare heads. The digests of its quorum validate the entry instead.
//! Background work, including the scrub, reads the disk through [`Replica::load_record`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Record, RecordDiff};
use quorate_crdt::{LazyIndex, is_missing_data};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{PrefetchSkipRule, PrefetchTarget, Row};

use crate::api::RecordCacheStats;
use crate::replica::Replica;
use crate::replica::head::Head;
use crate::replica::rows::records::{self, RecordIndexInfo};
use crate::replica::rows::{KeyRef, decode};

/// The allocator's and the reference count's memory per payload, in bytes.
const PAYLOAD_OVERHEAD_BYTES: usize = 48;

/// A record that was loaded for a request.
#[derive(Debug)]
pub(crate) struct LoadedRecord {
    /// The decoded record. The result of a write shares it only until the coordinator has sent the
    /// delta.
    pub(super) record: Arc<Record>,
    /// Set if the record has a head row and none of its values lacks data. Only such records are
    /// cached.
    pub(super) large: Option<Box<LargeRecordState>>,
}

/// The state that lets a merge into a large record skip its unchanged items.
#[derive(Debug)]
pub(super) struct LargeRecordState {
    pub(super) head: Bytes,
    pub(super) info: RecordIndexInfo,
    pub(super) index: LazyIndex,
    /// The size of the rows from which the record was decoded. Any payload may keep them in memory.
    buffer_bytes: usize,
    /// The time of the last merge, in milliseconds since the Unix epoch. 0 if there was none.
    pub(super) merged_ms: u64,
}

impl From<Record> for LoadedRecord {
    fn from(record: Record) -> Self {
        LoadedRecord {
            record: Arc::new(record),
            large: None,
        }
    }
}

impl LoadedRecord {
    pub(super) fn into_record(self) -> Record {
        Arc::unwrap_or_clone(self.record)
    }

    /// Whether any value has expired at `now_ms`.
    pub(super) fn has_expired_values(&self, now_ms: u64) -> bool {
        self.large
            .as_ref()
            .is_none_or(|large| large.info.may_have_expired(now_ms))
            && self.record.expired(now_ms).next().is_some()
    }
}

impl LargeRecordState {
    /// Updates the state after a merge has applied `diff` to `record`.
    pub(super) fn update(&mut self, record: &mut Record, diff: &RecordDiff) {
        for sibling in diff.delta.live() {
            record.detach_payload(sibling.range.dot);
        }
        self.index.update(record, diff);
    }

    /// An upper estimate of the memory of a cache entry, in bytes.
    fn memory_bytes(&self, record: &Record) -> usize {
        let row_bytes =
            self.head.len() + Head::decode(&self.head).map_or(0, |head| head.snapshot_bytes);
        let payload_bytes = row_bytes + record.live().len() * PAYLOAD_OVERHEAD_BYTES;
        self.buffer_bytes
            + self.head.len()
            + payload_bytes
            + record.overhead_bytes()
            + self.index.memory_bytes()
    }
}

#[derive(Debug)]
struct Entry {
    loaded: LoadedRecord,
    bytes: usize,
    last_use: u64,
}

/// Large records by their storage keys, bounded in bytes.
#[derive(Debug, Default)]
pub(super) struct RecordCache {
    entries: BTreeMap<Bytes, Entry>,
    by_last_use: BTreeMap<u64, Bytes>,
    uses: u64,
    bytes_max: usize,
    stats: RecordCacheStats,
}

impl RecordCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        RecordCache {
            bytes_max,
            ..RecordCache::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The state of an entry, which may be outdated.
    pub(super) fn peek(&self, row: &[u8]) -> Option<&LargeRecordState> {
        self.entries.get(row)?.loaded.large.as_deref()
    }

    /// Removes and returns an entry, which may be outdated.
    pub(super) fn take(&mut self, row: &[u8]) -> Option<LoadedRecord> {
        let entry = self.entries.remove(row)?;
        self.by_last_use.remove(&entry.last_use);
        self.stats.bytes -= entry.bytes;
        Some(entry.loaded)
    }

    /// Caches a record if it is large and fits, and evicts the least recently used ones.
    pub(super) fn insert(&mut self, key_ref: KeyRef<'_>, loaded: LoadedRecord) {
        let Some(large) = &loaded.large else { return };
        let row = Bytes::from(key_ref.row());
        self.take(&row);
        let bytes = row.len() + large.memory_bytes(&loaded.record);
        if bytes > self.bytes_max {
            return;
        }
        while self.stats.bytes + bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.take(&oldest);
        }
        self.uses += 1;
        self.stats.bytes += bytes;
        self.by_last_use.insert(self.uses, row.clone());
        self.entries.insert(
            row,
            Entry {
                loaded,
                bytes,
                last_use: self.uses,
            },
        );
    }

    /// Counts an operation on a large record as indexed or unindexed, depending on whether the
    /// index produced a `result`.
    pub(super) fn count_operation<T>(&mut self, result: Option<T>) -> Option<T> {
        match result {
            Some(_) => self.stats.indexed_operations += 1,
            None => self.stats.unindexed_operations += 1,
        }
        result
    }
}

impl<W> Replica<W> {
    pub(crate) fn record_cache_stats(&self) -> RecordCacheStats {
        self.record_cache.stats
    }

    pub(crate) fn cached_records(&self) -> impl Iterator<Item = (&Bytes, &Bytes, &Record)> {
        self.record_cache.entries.iter().filter_map(|(row, entry)| {
            Some((
                row,
                &entry.loaded.large.as_ref()?.head,
                &*entry.loaded.record,
            ))
        })
    }

    /// Returns the prefetch targets for a request's rows. A record in the record cache needs only
    /// its head row.
    pub(crate) fn request_targets(
        &self,
        rows: &[Row],
        shortcut: Option<PrefetchSkipRule>,
    ) -> Vec<PrefetchTarget> {
        let is_cached = |row: &Row| self.record_cache.peek(&row.1).is_some();
        if let Some(shortcut) = shortcut
            && !rows.iter().any(is_cached)
        {
            return vec![PrefetchTarget::Either(shortcut, rows.to_vec())];
        }
        let mut targets = Vec::with_capacity(rows.len());
        for row in rows {
            targets.push(if is_cached(row) {
                PrefetchTarget::Either(PrefetchSkipRule::if_present(row.clone()), Vec::new())
            } else {
                PrefetchTarget::Row(row.clone())
            });
        }
        targets
    }

    /// Like [`Replica::load_record`], but takes a large record out of the cache. Return it with
    /// [`RecordCache::insert`].
    pub(super) fn take_record(&mut self, key_ref: KeyRef<'_>) -> Result<LoadedRecord, Rejection> {
        self.vnode(key_ref.vnode)?;
        let row = key_ref.row();
        let loaded = records::get_bytes(self.storage(), &row)
            .and_then(|stored| self.take_or_decode(&row, &stored.unwrap_or_default()));
        self.check_loaded(key_ref, loaded.as_ref().map(|loaded| &*loaded.record))?;
        loaded
    }

    /// Like [`Replica::load_record`], but through the cache. Requests must use this, because they
    /// do not prefetch the snapshot of a cached record.
    pub(crate) fn load_cached(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Arc<Record>, Rejection> {
        let key_ref = KeyRef::new(vnode, bucket, key);
        let loaded = self.take_record(key_ref)?;
        let record = Arc::clone(&loaded.record);
        self.record_cache.insert(key_ref, loaded);
        Ok(record)
    }

    /// Returns the record for a row that was just read, from the cache if its head row matches.
    pub(super) fn take_or_decode(
        &mut self,
        row: &[u8],
        stored: &Bytes,
    ) -> Result<LoadedRecord, Rejection> {
        if let Some(cached) = self.record_cache.take(row)
            && cached
                .large
                .as_ref()
                .is_some_and(|large| large.head == *stored)
        {
            self.record_cache.stats.hits += 1;
            return Ok(cached);
        }
        let Some(head) = Head::decode(stored) else {
            return decode(stored).map(LoadedRecord::from);
        };
        self.record_cache.stats.misses += 1;
        let record = records::get_detached(self.storage(), row, &head)?;
        let large = (!is_missing_data(&record)).then(|| {
            Box::new(LargeRecordState {
                head: Bytes::copy_from_slice(stored),
                info: RecordIndexInfo::with_digest(&record, head.digest),
                index: LazyIndex::default(),
                buffer_bytes: head.snapshot_bytes + stored.len(),
                merged_ms: 0,
            })
        });
        Ok(LoadedRecord {
            record: Arc::new(record),
            large,
        })
    }
}

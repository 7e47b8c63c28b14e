//! An LRU cache of decoded large records and their indexes.
//!
//! *Invariant:* the cache never affects a response, a delta or a row. An entry is used in place of
//! the stored record only if it has the same head row, byte for byte. So bucket drops, layout
//! changes and failed commits need no invalidation. A merge takes the entry out, and returns it
//! only together with the head that it has written.
//!
//! A speculative read does not compare heads. The digests of its quorum validate the entry instead.
//! Background work, including the scrub, reads the disk instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Digest, Record, RecordDiff};
use quorate_crdt::{LazyIndex, is_missing_data};
use quorate_protocol::Rejection;
use quorate_storage::{PrefetchSkipRule, PrefetchTarget, Row, Storage};

use crate::api::RecordCacheStats;
use crate::replica::head::Head;
use crate::replica::records::Records;
use crate::replica::rows::records::{self, RecordIndexInfo};
use crate::replica::rows::{KeyRef, decode};

/// The allocator's and the reference count's memory per payload, in bytes.
const PAYLOAD_OVERHEAD_BYTES: usize = 48;

/// A record that was loaded for a request.
#[derive(Debug)]
pub(crate) struct LoadedRecord {
    /// The decoded record. The result of a write shares it only until the coordinator has sent the
    /// delta.
    pub(in crate::replica) record: Arc<Record>,
    /// Set if the record has a head row and none of its values lacks data. Only such records are
    /// cached.
    pub(in crate::replica) large: Option<Box<LargeRecordState>>,
}

/// The state that lets a merge into a large record skip its unchanged items.
#[derive(Debug)]
pub(in crate::replica) struct LargeRecordState {
    pub(in crate::replica) head: Bytes,
    /// The decoded delta of `head`, if a merge has left it here for the next one.
    pub(in crate::replica) delta: Option<Record>,
    pub(in crate::replica) info: RecordIndexInfo,
    pub(in crate::replica) index: LazyIndex,
    /// The size of the rows from which the record was decoded. Any payload may keep them in memory.
    buffer_bytes: usize,
    /// The time of the last merge, in milliseconds since the Unix epoch. 0 if there was none.
    pub(in crate::replica) merged_ms: u64,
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
    pub(in crate::replica) fn into_record(self) -> Record {
        Arc::unwrap_or_clone(self.record)
    }

    /// Whether any value has expired at `now_ms`.
    pub(in crate::replica) fn has_expired_values(&self, now_ms: u64) -> bool {
        self.large
            .as_ref()
            .is_none_or(|large| large.info.may_have_expired(now_ms))
            && self.record.expired(now_ms).next().is_some()
    }
}

impl LargeRecordState {
    /// Returns all changes since the snapshot, including `diff`.
    pub(in crate::replica) fn take_merged_delta(&mut self, diff: &RecordDiff) -> Record {
        let decode_delta = || {
            let head = Head::decode(&self.head).expect("the record was loaded from this head");
            head.delta().expect("the record was loaded from this delta")
        };
        let mut delta = self.delta.take().unwrap_or_else(decode_delta);
        debug_assert_eq!(delta, decode_delta());
        delta.merge(&diff.delta);
        for sibling in diff.delta.live() {
            delta.detach_payload(sibling.range.dot);
        }
        delta
    }

    /// Updates the state after a merge has applied `diff` to `record`.
    pub(in crate::replica) fn update(&mut self, record: &mut Record, diff: &RecordDiff) {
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
        let delta_bytes = self.delta.as_ref().map_or(0, |delta| {
            self.head.len() + delta.live().len() * PAYLOAD_OVERHEAD_BYTES + delta.overhead_bytes()
        });
        self.buffer_bytes
            + delta_bytes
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
pub(in crate::replica) struct RecordCache {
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

    pub(in crate::replica) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The state of an entry, which may be outdated.
    pub(in crate::replica) fn peek(&self, row: &[u8]) -> Option<&LargeRecordState> {
        self.entries.get(row)?.loaded.large.as_deref()
    }

    /// Removes and returns an entry, which may be outdated.
    pub(in crate::replica) fn take(&mut self, row: &[u8]) -> Option<LoadedRecord> {
        let entry = self.entries.remove(row)?;
        self.by_last_use.remove(&entry.last_use);
        self.stats.bytes -= entry.bytes;
        debug_assert_eq!(self.entries.is_empty(), self.stats.bytes == 0);
        Some(entry.loaded)
    }

    /// Caches a record if it is large and fits, and evicts the least recently used ones.
    pub(in crate::replica) fn insert(&mut self, key_ref: KeyRef<'_>, loaded: LoadedRecord) {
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
        debug_assert_eq!(self.by_last_use.len(), self.entries.len());
        debug_assert!(self.stats.bytes <= self.bytes_max);
    }

    /// Counts an operation on a large record, depending on whether the index produced its result.
    pub(in crate::replica) fn count_operation(&mut self, is_indexed: bool) {
        if is_indexed {
            self.stats.indexed_operations += 1;
        } else {
            self.stats.unindexed_operations += 1;
        }
    }

    /// Returns the record for a row that was just read, from the cache if its head row matches.
    pub(in crate::replica) fn take_or_decode(
        &mut self,
        storage: &dyn Storage,
        row: &[u8],
        stored: &Bytes,
    ) -> Result<LoadedRecord, Rejection> {
        if let Some(cached) = self.take(row)
            && cached
                .large
                .as_ref()
                .is_some_and(|large| large.head == *stored)
        {
            self.stats.hits += 1;
            return Ok(cached);
        }
        let Some(head) = Head::decode(stored) else {
            return decode(stored).map(LoadedRecord::from);
        };
        self.stats.misses += 1;
        let record = records::get_detached(storage, row, &head)?;
        let large = (!is_missing_data(&record)).then(|| {
            Box::new(LargeRecordState {
                head: Bytes::copy_from_slice(stored),
                delta: None,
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

impl Records {
    pub(crate) fn record_cache_stats(&self) -> RecordCacheStats {
        self.cache.stats
    }

    pub(crate) fn cached_records(&self) -> impl Iterator<Item = (&Bytes, &Bytes, &Record)> {
        self.cache.entries.iter().filter_map(|(row, entry)| {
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
        let is_cached = |row: &Row| self.cache.peek(&row.1).is_some();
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

    /// Returns the digest of a cached record, which may be outdated.
    pub(crate) fn cached_digest(&self, key_ref: KeyRef<'_>) -> Option<Digest> {
        self.cache.peek(&key_ref.row())?.info.digest()
    }
}

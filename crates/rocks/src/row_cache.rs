//! An LRU cache of small records and Merkle leaves, which saves a hot key its RocksDB lookups.
//! RocksDB's own row cache does not cover memtables.
//!
//! Only a read that finds a row adds it. Writes of new keys and reads of absent ones leave the
//! block cache nearly empty, so caching them would take memory that the node does not otherwise
//! use.
//!
//! *Invariant:* a cached row has the value that a read of the overlay and an intact database would
//! return. Every batch enters the cache together with the overlay, and nothing else changes rows: a
//! physical purge only rewrites files, and after a failed write the overlay keeps its batches until
//! the database is closed. The cache ends with it.

use bytes::Bytes;
use foldhash::fast::RandomState;
use lru::LruCache;
use quorate_storage::{Batch, Family, OpKind};

use crate::reads::COUNTED_BYTES_MIN;

/// The families that client requests read by key.
const FAMILIES: [Family; 2] = [Family::Records, Family::Trees];

/// The largest cached value. A larger one would count as an in-flight read while it is cached, and
/// its lookup is only a small part of its cost.
const VALUE_BYTES_MAX: usize = COUNTED_BYTES_MIN - 1;

/// The approximate memory of a row besides its key and value: its list node, its hash table slot,
/// its reference count, and the allocator's rounding.
const ROW_OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
struct CachedRow {
    family: Family,
    generation: u64,
    value: Bytes,
}

impl CachedRow {
    fn size_bytes(&self, key: &[u8]) -> usize {
        ROW_OVERHEAD_BYTES + key.len() + self.value.len()
    }
}

/// The most recently used rows.
#[derive(Debug)]
pub(crate) struct RowCache {
    /// Rows of different families that have the same key evict each other.
    rows: LruCache<Box<[u8]>, CachedRow, RandomState>,
    /// Only rows of this generation are valid. A range delete begins the next one, because
    /// searching or clearing the cache would block the event loop.
    generation: u64,
    bytes: usize,
    bytes_max: usize,
}

impl RowCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        RowCache {
            rows: LruCache::unbounded_with_hasher(RandomState::default()),
            generation: 0,
            bytes: 0,
            bytes_max,
        }
    }

    /// The memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// A row's value, if it is cached.
    pub(crate) fn get(&mut self, family: Family, key: &[u8]) -> Option<&Bytes> {
        let row = self.rows.get(key)?;
        (row.family == family && row.generation == self.generation).then_some(&row.value)
    }

    /// Caches a row that was just read. `value` must not be a slice of a larger buffer.
    pub(crate) fn insert(&mut self, family: Family, key: &[u8], value: &Bytes) {
        if value.len() <= VALUE_BYTES_MAX && FAMILIES.contains(&family) {
            self.put(family, key, value.clone());
        }
    }

    /// Updates the cached rows for a batch that is being committed.
    pub(crate) fn apply(&mut self, batch: &Batch) {
        for op in batch.ops().filter(|op| FAMILIES.contains(&op.family)) {
            match &op.kind {
                OpKind::Put(value) if value.len() <= VALUE_BYTES_MAX => {
                    if self.get(op.family, &op.key).is_some() {
                        // Copy the value, because it may keep a much larger buffer alive.
                        self.put(op.family, &op.key, Bytes::copy_from_slice(value));
                    }
                }
                OpKind::Put(_) | OpKind::Delete => self.remove(&op.key),
                OpKind::DeleteRange(_) => self.generation += 1,
            }
        }
    }

    fn put(&mut self, family: Family, key: &[u8], value: Bytes) {
        let row = CachedRow {
            family,
            generation: self.generation,
            value,
        };
        self.bytes += row.size_bytes(key);
        // Replace an existing row in place, which saves copying its key.
        if let Some(existing) = self.rows.get_mut(key) {
            self.bytes -= existing.size_bytes(key);
            *existing = row;
        } else {
            self.rows.put(key.into(), row);
        }
        while self.bytes > self.bytes_max
            && let Some((key, evicted)) = self.rows.pop_lru()
        {
            self.bytes -= evicted.size_bytes(&key);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(removed) = self.rows.pop(key) {
            self.bytes -= removed.size_bytes(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(cache: &mut RowCache, key: &'static str, value: impl Into<Bytes>) {
        let mut batch = Batch::new();
        batch.put(Family::Records, key, value);
        cache.apply(&batch);
    }

    #[test]
    fn a_growing_row_evicts_the_least_recently_used_one() {
        let row_bytes = ROW_OVERHEAD_BYTES + 2;
        let mut cache = RowCache::new(3 * row_bytes);
        for key in ["a", "b", "c"] {
            cache.insert(Family::Records, key.as_bytes(), &Bytes::from_static(b"1"));
        }
        assert!(cache.get(Family::Records, b"a").is_some());
        write(&mut cache, "c", "12");
        assert_eq!(cache.get(Family::Records, b"b"), None);
        assert_eq!(cache.bytes(), 2 * row_bytes + 1);

        write(&mut cache, "c", vec![0; VALUE_BYTES_MAX + 1]);
        assert_eq!(cache.get(Family::Records, b"c"), None);
        assert_eq!(cache.bytes(), row_bytes);
    }

    #[test]
    fn a_write_adds_no_row() {
        let mut cache = RowCache::new(1 << 20);
        write(&mut cache, "a", "1");
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn a_written_slice_does_not_keep_its_buffer_alive() {
        let mut cache = RowCache::new(1 << 20);
        cache.insert(Family::Records, b"a", &Bytes::new());
        let buffer = Bytes::from(vec![7; 100_000]);
        write(&mut cache, "a", buffer.slice(..1));
        assert!(buffer.is_unique());
        let value = Bytes::from_static(&[7]);
        assert_eq!(cache.get(Family::Records, b"a"), Some(&value));
    }
}

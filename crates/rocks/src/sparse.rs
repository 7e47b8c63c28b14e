//! Reads many nearly empty ranges with one shared iterator. Creating an iterator costs more than a
//! seek, and a small listing finds no row in most partitions.
//!
//! The bounds of an iterator are fixed, so the shared one has none. Its options instead limit the
//! work outside a range, at the price of exactness: it may give up, and it may show deleted rows.
//! It therefore only finds candidate keys, which are then looked up. If it gives up or finds too
//! many, the range gets a bounded iterator of its own.

use quorate_storage::{Family, RowRange, SparseReader, Storage, StorageError, Visitor};
use rocksdb::{DBRawIterator, ReadOptions, ReadTier};

use crate::{Rocks, column};

/// The shared iterator gives up after skipping this many deleted or replaced entries in a row.
/// Skipping more would cost as much as a bounded iterator.
const SKIPPED_ENTRIES_MAX: u64 = 16;

/// A bounded iterator costs about as much as this many lookups.
const CANDIDATES_MAX: usize = 2;

/// The RocksDB implementation of [`SparseReader`].
pub(crate) struct SharedIterator<'a> {
    rocks: &'a Rocks,
    family: Family,
    stored: DBRawIterator<'a>,
}

impl<'a> SharedIterator<'a> {
    pub(crate) fn new(rocks: &'a Rocks, family: Family) -> Self {
        let mut options = ReadOptions::default();
        // Never read from the disk, because the row after a range may be a large blob.
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(SKIPPED_ENTRIES_MAX);
        // That limit does not count the rows under a range tombstone, so stop at the first of them.
        #[expect(deprecated, reason = "no other option limits these skips")]
        options.set_ignore_range_deletions(true);
        let db = &rocks.db;
        SharedIterator {
            rocks,
            family,
            stored: db.raw_iterator_cf_opt(column(db, family), options),
        }
    }

    /// Returns a superset of the range's keys, in ascending order. `None` if the range needs a
    /// bounded iterator.
    fn candidates(&mut self, from: &[u8], to: Option<&[u8]>) -> Option<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        if to.is_some_and(|to| to <= from) {
            return Some(keys);
        }
        let mut unwritten = self.rocks.overlay.range(self.family, from, to);
        if unwritten.next().is_some() {
            return None;
        }
        self.stored.seek(from);
        while let Some(key) = self.stored.key() {
            if to.is_some_and(|to| key >= to) {
                return Some(keys);
            }
            if keys.len() == CANDIDATES_MAX {
                return None;
            }
            keys.push(key.to_vec());
            self.stored.next();
        }
        // The iterator stops both at the end of the family and when it gives up.
        self.stored.status().is_ok().then_some(keys)
    }
}

impl SparseReader for SharedIterator<'_> {
    fn visit_range(
        &mut self,
        range: RowRange<'_>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        let Some(mut keys) = self.candidates(range.from, range.to) else {
            return self.rocks.visit_range(self.family, range, visitor);
        };
        if range.reverse {
            keys.reverse();
        }
        for key in keys {
            if let Some(value) = self.rocks.get_cached(self.family, &key)?
                && visitor(&key, &value).is_break()
            {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::path::Path;

    use quorate_storage::disk::{DatabaseOptions, SupportedVersions};
    use quorate_storage::{Batch, DurabilityLevel};
    use tempfile::tempdir;

    use super::*;

    fn open(dir: &Path) -> Rocks {
        let supported = SupportedVersions {
            format: 1,
            max_feature_level: 1,
        };
        let options = DatabaseOptions::default();
        let on_event = Box::new(|_| ());
        Rocks::open(
            dir,
            supported,
            options,
            &|loss| panic!("{loss:?}"),
            on_event,
        )
        .unwrap()
    }

    /// Writes rows directly to the memtable.
    fn store(rocks: &Rocks, keys: &[&str]) {
        let records = column(&rocks.db, Family::Records);
        for key in keys {
            rocks.db.put_cf(records, key, "v").unwrap();
        }
    }

    /// Counts the candidates of these ranges, with one iterator.
    fn counts<const N: usize>(rocks: &Rocks, ranges: [(&str, &str); N]) -> [Option<usize>; N] {
        let mut shared = SharedIterator::new(rocks, Family::Records);
        ranges.map(|(from, to)| {
            let keys = shared.candidates(from.as_bytes(), Some(to.as_bytes()))?;
            Some(keys.len())
        })
    }

    #[test]
    fn dense_and_unwritten_ranges_need_a_bounded_iterator() {
        let dir = tempdir().unwrap();
        let mut rocks = open(dir.path());
        store(&rocks, &["b", "c", "d"]);
        let mut batch = Batch::new();
        batch.put(Family::Records, "f", "unwritten");
        rocks.commit(batch, DurabilityLevel::Synced);
        let ranges = [("a", "b"), ("a", "d"), ("a", "e"), ("e", "f"), ("f", "g")];
        assert_eq!(
            counts(&rocks, ranges),
            [Some(0), Some(2), None, Some(0), None]
        );
    }

    #[test]
    fn the_iterator_does_not_walk_through_deleted_rows() {
        let dir = tempdir().unwrap();
        let rocks = open(dir.path());
        let records = column(&rocks.db, Family::Records);
        for number in 0..100 {
            rocks.db.delete_cf(records, format!("b{number}")).unwrap();
        }
        store(&rocks, &["c", "e"]);
        rocks.db.delete_range_cf(records, "e", "f").unwrap();
        let ranges = [("a", "b"), ("c", "d"), ("d", "f")];
        assert_eq!(counts(&rocks, ranges), [None, Some(1), Some(1)]);
    }

    #[test]
    fn the_iterator_reads_only_cached_blocks() {
        let dir = tempdir().unwrap();
        let rocks = open(dir.path());
        store(&rocks, &["b", "d"]);
        rocks.close().unwrap();
        let rocks = open(dir.path());
        let ranges = [("a", "b"), ("a", "c")];
        assert_eq!(counts(&rocks, ranges), [None, None]);
        let all = RowRange {
            is_hot: true,
            ..RowRange::default()
        };
        rocks
            .visit_range(Family::Records, all, &mut |_, _| ControlFlow::Continue(()))
            .unwrap();
        assert_eq!(counts(&rocks, ranges), [Some(0), Some(1)]);
    }
}

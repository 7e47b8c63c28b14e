//! The overlay: an in-memory buffer of batches that are committed but not yet known to be written
//! to RocksDB. It lets the node read its own writes. Only the event loop uses it, so reads take no
//! lock.
//!
//! Most batches are written before anything looks into them, because hot rows come from the row
//! cache, and dot clocks are not read at all. So a family is indexed only while it is being read.

use std::cell::{Cell, OnceCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::{Batch, CommitSeq, Family, Op, OpKind, remove_range};

/// The unwritten batches.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
    /// In the order of sequence numbers. They are shared with the committer.
    batches: VecDeque<(CommitSeq, Arc<Batch>)>,
    /// Invariant: a family's index, if it exists, covers exactly `batches`.
    indexes: [OnceCell<FamilyIndex>; Family::ALL.len()],
}

/// The newest unwritten operation on each key of one family.
#[derive(Debug, Default)]
struct FamilyIndex {
    /// For each key, the last commit that changed it and its new value. The value is `None` if the
    /// key was deleted.
    entries: BTreeMap<Bytes, (CommitSeq, Option<Bytes>)>,
    /// The unwritten range deletes, in the order of sequence numbers. Invariant: an entry is newer
    /// than all ranges that contain its key.
    ranges: VecDeque<Range<Bytes>>,
    /// The newest unwritten commit at the last read. The index is dropped once that is written, so
    /// no operation is indexed more than twice.
    read_at: Cell<CommitSeq>,
}

impl FamilyIndex {
    fn insert(&mut self, seq: CommitSeq, op: &Op) {
        let value = match &op.kind {
            OpKind::Put(value) => Some(value.clone()),
            OpKind::Delete => None,
            OpKind::DeleteRange(to) => {
                remove_range(&mut self.entries, &op.key, to);
                self.ranges.push_back(op.key.clone()..to.clone());
                return;
            }
        };
        self.entries.insert(op.key.clone(), (seq, value));
    }

    /// Removes the oldest operation, which belongs to commit `seq`.
    fn remove_oldest(&mut self, seq: CommitSeq, op: &Op) {
        if op.is_range() {
            self.ranges.pop_front();
        } else if let Entry::Occupied(entry) = self.entries.entry(op.key.clone())
            // Keep the entry if a later batch has written the key again.
            && entry.get().0 <= seq
        {
            entry.remove();
        }
    }
}

impl Overlay {
    /// Adds a batch. Sequence numbers must come in ascending order.
    pub(crate) fn insert_batch(&mut self, seq: CommitSeq, batch: Arc<Batch>) {
        for op in batch.ops() {
            if let Some(index) = self.indexes[op.family as usize].get_mut() {
                index.insert(seq, op);
            }
        }
        self.batches.push_back((seq, batch));
    }

    /// Returns a family's index for a read, and builds it if necessary.
    fn index(&self, family: Family) -> &FamilyIndex {
        let index = self.indexes[family as usize].get_or_init(|| {
            let mut index = FamilyIndex::default();
            for (seq, batch) in &self.batches {
                for op in batch.ops().filter(|op| op.family == family) {
                    index.insert(*seq, op);
                }
            }
            index
        });
        if let Some((newest, _)) = self.batches.back() {
            index.read_at.set(*newest);
        }
        index
    }

    /// The unwritten operation on a key: its new value, or `Some(None)` for a delete. `None` if
    /// there is none.
    pub(crate) fn get(&self, family: Family, key: &[u8]) -> Option<&Option<Bytes>> {
        match self.index(family).entries.get(key) {
            Some((_, value)) => Some(value),
            None => {
                let mut ranges = self.range_deletes_after(family, key);
                ranges.any(|range| range.start <= key).then_some(&None)
            }
        }
    }

    /// The unwritten range deletes that end after this key.
    pub(crate) fn range_deletes_after(
        &self,
        family: Family,
        key: &[u8],
    ) -> impl Iterator<Item = &Range<Bytes>> {
        let ranges = self.index(family).ranges.iter();
        ranges.filter(move |range| range.end > key)
    }

    /// The unwritten operations on the keys with `from <= key < to`, in key order. `from` must be
    /// below `to`.
    pub(crate) fn range<'a>(
        &'a self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a Option<Bytes>)> {
        let range = (
            Bound::Included(from),
            to.map_or(Bound::Unbounded, Bound::Excluded),
        );
        let entries = self.index(family).entries.range::<[u8], _>(range);
        entries.map(|(key, (_, value))| (key, value))
    }

    /// Drops all batches up to this commit, because the database has them.
    pub(crate) fn forget_up_to(&mut self, written: CommitSeq) {
        for slot in &mut self.indexes {
            if slot
                .get()
                .is_some_and(|index| index.read_at.get() <= written)
            {
                slot.take();
            }
        }
        while let Some((seq, batch)) = self.batches.pop_front_if(|(seq, _)| *seq <= written) {
            for op in batch.ops() {
                if let Some(index) = self.indexes[op.family as usize].get_mut() {
                    index.remove_oldest(seq, op);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_indexed(overlay: &Overlay, family: Family) -> bool {
        overlay.indexes[family as usize].get().is_some()
    }

    #[test]
    fn newest_value_is_retained_until_it_is_written() {
        let mut overlay = Overlay::default();
        let mut batch = Batch::new();
        batch.put(Family::Records, "a", "1");
        batch.put(Family::Records, "b", "1");
        batch.put(Family::Records, "b", "1 again");
        overlay.insert_batch(CommitSeq(1), batch.into());
        let mut batch = Batch::new();
        batch.delete(Family::Records, "a");
        overlay.insert_batch(CommitSeq(2), batch.into());

        assert_eq!(overlay.get(Family::Records, b"a"), Some(&None));
        assert_eq!(overlay.get(Family::Meta, b"a"), None);
        overlay.forget_up_to(CommitSeq(1));
        assert_eq!(overlay.get(Family::Records, b"a"), Some(&None));
        assert_eq!(overlay.get(Family::Records, b"b"), None);
        overlay.forget_up_to(CommitSeq(2));
        assert!(overlay.batches.is_empty());
        assert_eq!(overlay.get(Family::Records, b"a"), None);
    }

    #[test]
    fn a_family_is_indexed_only_while_it_is_read() {
        let mut overlay = Overlay::default();
        let delete_range = |from: &'static str, to: &'static str| {
            let mut batch = Batch::new();
            batch.delete_range(Family::Records, from, to);
            Arc::new(batch)
        };
        overlay.insert_batch(CommitSeq(1), delete_range("a", "b"));
        overlay.insert_batch(CommitSeq(2), delete_range("b", "c"));
        assert!(!is_indexed(&overlay, Family::Records));
        assert_eq!(overlay.get(Family::Records, b"a"), Some(&None));

        overlay.forget_up_to(CommitSeq(1));
        assert!(is_indexed(&overlay, Family::Records));
        assert_eq!(overlay.get(Family::Records, b"a"), None);
        assert_eq!(overlay.get(Family::Records, b"b"), Some(&None));

        overlay.insert_batch(CommitSeq(3), delete_range("c", "d"));
        overlay.forget_up_to(CommitSeq(2));
        assert!(!is_indexed(&overlay, Family::Records));
        assert_eq!(overlay.get(Family::Records, b"b"), None);
        assert_eq!(overlay.get(Family::Records, b"c"), Some(&None));
    }
}

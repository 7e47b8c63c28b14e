//! The overlay: an in-memory buffer of operations that are committed but not yet known to be
//! written to RocksDB. It lets the node read its own writes. Only the event loop uses it, so reads
//! take no lock.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};

use bytes::Bytes;
use quorate_storage::{Batch, CommitSeq, Family, OpKind, remove_range};

/// The newest unwritten operation on each key.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
    /// For each key, the last commit that changed it and its new value. The value is `None` if the
    /// key was deleted.
    entries: [BTreeMap<Bytes, (CommitSeq, Option<Bytes>)>; Family::ALL.len()],
    /// Every unwritten operation in the order of sequence numbers. With it, the cost of
    /// `forget_up_to` depends on the number of operations that it drops, not on the size of the
    /// overlay. Invariant: each entry appears here with its sequence number.
    order: VecDeque<(CommitSeq, Family, Bytes)>,
    /// The unwritten range deletes, in the order of sequence numbers. Invariant: an entry is newer
    /// than all ranges that contain its key.
    ranges: [VecDeque<(CommitSeq, Range<Bytes>)>; Family::ALL.len()],
}

impl Overlay {
    /// Adds a batch. Sequence numbers must come in ascending order.
    pub(crate) fn insert_batch(&mut self, seq: CommitSeq, batch: &Batch) {
        for op in batch.ops() {
            let entries = &mut self.entries[op.family as usize];
            let value = match &op.kind {
                OpKind::Put(value) => Some(value.clone()),
                OpKind::Delete => None,
                OpKind::DeleteRange(to) => {
                    remove_range(entries, &op.key, to);
                    self.ranges[op.family as usize].push_back((seq, op.key.clone()..to.clone()));
                    continue;
                }
            };
            entries.insert(op.key.clone(), (seq, value));
            self.order.push_back((seq, op.family, op.key.clone()));
        }
    }

    /// The unwritten operation on a key: its new value, or `Some(None)` for a delete. `None` if
    /// there is none.
    pub(crate) fn get(&self, family: Family, key: &[u8]) -> Option<&Option<Bytes>> {
        match self.entries[family as usize].get(key) {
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
        let ranges = self.ranges[family as usize].iter().map(|(_, range)| range);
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
        let entries = self.entries[family as usize].range::<[u8], _>(range);
        entries.map(|(key, (_, value))| (key, value))
    }

    /// Drops all operations up to this commit, because the database has them.
    pub(crate) fn forget_up_to(&mut self, seq: CommitSeq) {
        for ranges in &mut self.ranges {
            ranges.retain(|(range_seq, _)| *range_seq > seq);
        }
        while self
            .order
            .front()
            .is_some_and(|(op_seq, ..)| *op_seq <= seq)
        {
            let (op_seq, family, key) = self
                .order
                .pop_front()
                .expect("the loop condition has checked it");
            let entries = &mut self.entries[family as usize];
            // Keep the entry if a later batch has written the key again.
            if let Entry::Occupied(entry) = entries.entry(key)
                && entry.get().0 <= op_seq
            {
                entry.remove();
            }
        }
    }

    /// Whether the overlay is empty.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty() && self.entries.iter().all(BTreeMap::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_value_is_retained_until_it_is_written() {
        let mut overlay = Overlay::default();
        let mut batch = Batch::new();
        batch.put(Family::Records, "a", "1");
        batch.put(Family::Records, "b", "1");
        batch.put(Family::Records, "b", "1 again");
        overlay.insert_batch(CommitSeq(1), &batch);
        let mut batch = Batch::new();
        batch.delete(Family::Records, "a");
        overlay.insert_batch(CommitSeq(2), &batch);

        assert_eq!(overlay.get(Family::Records, b"a"), Some(&None));
        assert_eq!(overlay.get(Family::Meta, b"a"), None);
        overlay.forget_up_to(CommitSeq(1));
        assert_eq!(overlay.get(Family::Records, b"a"), Some(&None));
        assert_eq!(overlay.get(Family::Records, b"b"), None);
        overlay.forget_up_to(CommitSeq(2));
        assert!(overlay.is_empty());
    }
}

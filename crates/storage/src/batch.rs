//! Atomic write batches.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::Family;

/// Approximate size of an operation without its key and value, in bytes: its header in the log and
/// its node in the memtable.
const OP_OVERHEAD_BYTES: usize = 64;

/// A change to one entry or a range of entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Op {
    /// The column family of the entry.
    pub family: Family,
    /// The key of the entry, or the first key of the range.
    pub key: Bytes,
    /// The change to apply.
    pub kind: OpKind,
}

/// The effect of an [`Op`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpKind {
    /// Sets the entry to this value.
    Put(Bytes),
    /// Deletes the entry.
    Delete,
    /// Deletes all entries up to, but excluding, this key.
    DeleteRange(Bytes),
}

impl Op {
    /// Whether this is a range delete.
    pub fn is_range(&self) -> bool {
        matches!(self.kind, OpKind::DeleteRange(_))
    }

    /// Whether the operation sets or deletes this entry.
    pub fn covers(&self, family: Family, key: &[u8]) -> bool {
        self.family == family
            && match &self.kind {
                OpKind::DeleteRange(to) => self.key <= key && *to > key,
                OpKind::Put(_) | OpKind::Delete => self.key == key,
            }
    }
}

/// Operations that become durable atomically. They are applied in order, so the last operation on a
/// key wins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
    size: usize,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Batch::default()
    }

    /// Sets an entry, whether or not it exists.
    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.push(Op {
            family,
            key: key.into(),
            kind: OpKind::Put(value.into()),
        });
    }

    /// Deletes an entry, if it exists.
    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.push(Op {
            family,
            key: key.into(),
            kind: OpKind::Delete,
        });
    }

    /// Deletes the entries with `from <= key < to`, without reading them. Each range slows down
    /// reads of its family until the next flush, so use it only for many entries.
    ///
    /// # Panics
    ///
    /// For [`Family::Vnodes`]. RocksDB updates its entries in place and keeps their sequence
    /// numbers, so the range would also hide later puts.
    pub fn delete_range(&mut self, family: Family, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        assert_ne!(family, Family::Vnodes, "this family has no range deletes");
        let key = from.into();
        let to = to.into();
        if key < to {
            let kind = OpKind::DeleteRange(to);
            self.push(Op { family, key, kind });
        }
    }

    /// Adds the operations of another batch after those of this one.
    pub fn append(&mut self, other: Batch) {
        self.size += other.size;
        self.ops.extend(other.ops);
    }

    fn push(&mut self, op: Op) {
        self.size += OP_OVERHEAD_BYTES + op.key.len();
        if let OpKind::Put(bytes) | OpKind::DeleteRange(bytes) = &op.kind {
            self.size += bytes.len();
        }
        self.ops.push(op);
    }

    /// Whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// The operations, in order.
    pub fn ops(&self) -> impl ExactSizeIterator<Item = &Op> {
        self.ops.iter()
    }

    /// The approximate size of the batch in the log, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.size
    }
}

impl IntoIterator for Batch {
    type Item = Op;
    type IntoIter = std::vec::IntoIter<Op>;

    fn into_iter(self) -> Self::IntoIter {
        self.ops.into_iter()
    }
}

/// Applies a range delete to a map: removes the keys with `from <= key < to`.
///
/// # Panics
/// If `from > to`.
pub fn remove_range<V>(entries: &mut BTreeMap<Bytes, V>, from: &Bytes, to: &Bytes) {
    let covered = entries.range::<Bytes, _>(from..to);
    for key in covered.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        entries.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_counts_its_operations_and_bytes() {
        let mut batch = Batch::new();
        assert!(batch.is_empty());
        assert_eq!(batch.size_bytes(), 0);
        batch.put(Family::Records, vec![1, 2], vec![0; 1000]);
        batch.delete(Family::Meta, &b"gone"[..]);
        assert_eq!(batch.len(), 2);
        assert_eq!(batch.size_bytes(), 2 * OP_OVERHEAD_BYTES + 1006);
        let ops: Vec<&Op> = batch.ops().collect();
        assert_eq!(ops[0].kind, OpKind::Put(vec![0; 1000].into()));
        assert_eq!(
            (ops[1].family, &ops[1].kind),
            (Family::Meta, &OpKind::Delete)
        );
    }
}

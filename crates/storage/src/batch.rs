//! Atomic write batches.

use bytes::Bytes;

use crate::Family;

/// Approximate size of an operation without its key and value, in bytes: its header in the log and
/// its node in the memtable.
const OP_OVERHEAD_BYTES: usize = 64;

/// One change of one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Op {
    /// The column family of the entry.
    pub family: Family,
    /// The key of the entry.
    pub key: Bytes,
    /// The new value, or `None` to delete the entry.
    pub value: Option<Bytes>,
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
            value: Some(value.into()),
        });
    }

    /// Deletes an entry, if it exists.
    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.push(Op {
            family,
            key: key.into(),
            value: None,
        });
    }

    /// Adds the operations of another batch after those of this one.
    pub fn append(&mut self, other: Batch) {
        self.size += other.size;
        self.ops.extend(other.ops);
    }

    fn push(&mut self, op: Op) {
        self.size += OP_OVERHEAD_BYTES + op.key.len() + op.value.as_ref().map_or(0, Bytes::len);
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
        assert_eq!(ops[0].value.as_deref(), Some(&[0; 1000][..]));
        assert_eq!((ops[1].family, &ops[1].value), (Family::Meta, &None));
    }
}

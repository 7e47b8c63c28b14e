//! Detects oversized partitions and key groups (Cassandra's wide partitions), for `quorate status`.
//!
//! Neither partitions nor key groups can be split, so operators need to know when one grows much
//! larger than the others. The scrub measures the sizes, because it reads all records anyway.

use quorate_protocol::{BucketId, VnodeId};

/// How many key groups per partition have a size counter at the same time. A group with more than
/// 1/64 of the partition's data always has one.
const COUNTERS: usize = 64;

/// The size of a partition, as measured by its last scrub.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionSize {
    /// The total size of the partition's keys and live values.
    pub(crate) bytes: u64,
    /// The number of records in the partition.
    pub(crate) records: u64,
    /// The size counters of the partition's largest key groups.
    counters: Vec<Counter>,
}

#[derive(Clone, Debug)]
pub(crate) struct Counter {
    pub(crate) bucket: BucketId,
    pub(crate) group: String,
    bytes: u64,
    /// The maximum overestimate in `bytes`, inherited from the key groups that previously used this
    /// counter.
    error: u64,
}

impl Counter {
    /// A lower bound for the group's size, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes - self.error
    }
}

impl PartitionSize {
    /// Adds a record. `group` is the group of its key if its bucket has groups.
    ///
    /// Uses the Space-Saving algorithm (Metwally, Agrawal, El Abbadi: "Efficient Computation of
    /// Frequent and Top-k Elements in Data Streams", 2005), with bytes as weights.
    pub(crate) fn add(&mut self, bucket: BucketId, group: Option<&str>, bytes: u64) {
        self.bytes += bytes;
        self.records += 1;
        let Some(group) = group else { return };
        let mut counters = self.counters.iter_mut();
        if let Some(counter) = counters.find(|c| c.group == group && c.bucket == bucket) {
            counter.bytes += bytes;
            return;
        }
        let mut error = 0;
        if self.counters.len() == COUNTERS {
            let counters = self.counters.iter().enumerate();
            let smallest = counters.min_by_key(|(_, counter)| counter.bytes);
            let index = smallest.map_or(0, |(index, _)| index);
            error = self.counters.swap_remove(index).bytes;
        }
        self.counters.push(Counter {
            bucket,
            group: group.to_owned(),
            bytes: error + bytes,
            error,
        });
    }

    /// Returns a copy that retains only the largest group.
    pub(crate) fn summary(&self) -> PartitionSize {
        PartitionSize {
            bytes: self.bytes,
            records: self.records,
            counters: self.largest_group().cloned().into_iter().collect(),
        }
    }

    pub(crate) fn largest_group(&self) -> Option<&Counter> {
        self.counters.iter().max_by_key(|counter| counter.bytes())
    }
}

/// The largest of these partitions, and the average size of those with the same keyspace. `None`
/// if there are none.
pub(crate) fn largest<'a>(
    all: impl Iterator<Item = (&'a VnodeId, &'a PartitionSize)> + Clone,
) -> Option<(&'a PartitionSize, u64)> {
    let (vnode, largest) = all.clone().max_by_key(|(_, size)| size.bytes)?;
    let same_keyspace = all.filter(|(other, _)| other.keyspace == vnode.keyspace);
    let sizes: Vec<u64> = same_keyspace.map(|(_, size)| size.bytes).collect();
    Some((largest, sizes.iter().sum::<u64>() / sizes.len() as u64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_ring::KeyspaceId;
    use quorate_ring::Partition;

    use super::*;

    #[test]
    fn the_largest_group_is_found_among_many() {
        let bucket = BucketId::new("orders", 0);
        let mut size = PartitionSize::default();
        for i in 0..10_000 {
            size.add(bucket, Some(&format!("customer-{i}")), 10);
            size.add(bucket, None, 10);
            if i % 10 == 0 {
                size.add(bucket, Some("ada"), 100);
            }
        }
        assert_eq!(size.bytes, 300_000);
        let largest = size.largest_group().expect("groups were added");
        assert_eq!(largest.group, "ada");
        assert!((90_000..=100_000).contains(&largest.bytes()));
    }

    #[test]
    fn the_largest_partition_is_compared_with_the_average() {
        let mut sizes = BTreeMap::new();
        assert!(largest(sizes.iter()).is_none());
        for (partition, bytes) in [10, 70, 10].into_iter().enumerate() {
            let mut size = PartitionSize::default();
            size.add(BucketId::new("orders", 0), None, bytes);
            let keyspace = KeyspaceId(0);
            let partition = Partition(partition as u16);
            sizes.insert(
                VnodeId {
                    partition,
                    keyspace,
                },
                size,
            );
        }
        let (largest, average) = largest(sizes.iter()).expect("there are sizes");
        assert_eq!((largest.bytes, average), (70, 30));
    }
}

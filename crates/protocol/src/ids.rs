//! The ids of buckets, virtual nodes (vnodes) and requests.

use std::fmt;

use quorate_ring::{KeyspaceId, Partition};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// Identifies one generation of a bucket, and is part of every record's key. Dropping the bucket
/// increments its generation and thus changes the id, so a bucket that reuses the name never
/// returns data from before the drop (rule R11).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketId(#[serde(with = "sixteen_bytes")] pub [u8; 16]);

impl BucketId {
    /// The id of a generation of a bucket: 12 bytes of a hash of its name, then the generation,
    /// which starts at 0.
    ///
    /// The id contains the generation, so that a node can see which of two generations is later.
    /// The rest is a hash of the name, so that a bucket that no client created has the same id on
    /// all nodes. Two names with the same hash would share their keys. With a million buckets, the
    /// probability of that is one in 10¹⁷.
    #[must_use]
    pub fn new(name: &str, generation: u32) -> Self {
        let mut id = [0; 16];
        id[..12].copy_from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..12]);
        BucketId(id).with_generation(generation)
    }

    /// The id of another generation of the same bucket.
    #[must_use]
    pub fn with_generation(mut self, generation: u32) -> Self {
        self.0[12..].copy_from_slice(&generation.to_be_bytes());
        self
    }

    /// The generation in this id.
    #[must_use]
    pub fn generation(&self) -> u32 {
        let last = self.0.last_chunk().expect("an id has sixteen bytes");
        u32::from_be_bytes(*last)
    }
}

impl fmt::Debug for BucketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in &self.0[..4] {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// Identifies a vnode: one partition of one keyspace. Each vnode has its own dot clock, dot counter
/// and actors (rule R6). Buckets with different `n` have the same partitions, but different
/// replicas. With one dot clock for all of them, a replica would see gaps for the writes that it
/// does not store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct VnodeId {
    /// The partition of the ring.
    #[cfg_attr(test, proptest(strategy = "partition()"))]
    pub partition: Partition,
    /// The keyspace: the number of replicas and their regions.
    #[cfg_attr(test, proptest(strategy = "keyspace()"))]
    pub keyspace: KeyspaceId,
}

/// Identifies a request on one connection, and the response to it. The sender of the request
/// chooses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RequestId(pub u64);

/// Encodes sixteen bytes as one byte string. MessagePack would write a plain array as sixteen
/// numbers, which doubles the time to encode a replica write.
pub(crate) mod sixteen_bytes {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &[u8; 16],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u128(u128::from_be_bytes(*bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<[u8; 16], D::Error> {
        u128::deserialize(deserializer).map(u128::to_be_bytes)
    }
}

/// Encodes node ids as numbers. A number takes one byte if `quorate init` numbered the nodes.
/// [`NodeId`](quorate_ring::NodeId) itself is encoded in ten bytes.
pub(crate) mod node_numbers {
    use quorate_ring::NodeId;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        nodes: &[NodeId],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(nodes.iter().map(|node| node.0))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<NodeId>, D::Error> {
        let numbers = Vec::<u64>::deserialize(deserializer)?;
        Ok(numbers.into_iter().map(NodeId).collect())
    }
}

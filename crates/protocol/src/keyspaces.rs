//! Keyspace status reports.

use quorate_ring::{Keyspace, KeyspaceId};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The maximum number of keyspaces besides `default` and `quorate.cluster`. Each keyspace has its
/// own vnodes, which cost every node memory and anti-entropy exchanges.
pub const KEYSPACES_MAX: usize = 32;
/// The maximum number of keyspaces that the buckets of one limited credential may create.
pub const LIMITED_KEYSPACES_MAX: usize = 4;

/// A keyspace with its user-facing name. Two keyspaces share a name only if clients created them
/// concurrently with different properties.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NamedKeyspace {
    /// See [`Keyspace::display_name`].
    pub name: String,
    /// The keyspace. [`Layout::replication`](quorate_ring::Layout::replication) returns its current
    /// `n` and regions.
    #[cfg_attr(test, proptest(strategy = "whole_keyspace()"))]
    pub keyspace: Keyspace,
}

/// A keyspace's storage usage on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyspaceStatus {
    /// The keyspace id.
    #[cfg_attr(test, proptest(strategy = "keyspace()"))]
    pub keyspace: KeyspaceId,
    /// An estimate of the size of its records on this node, in bytes.
    pub bytes: u64,
    /// The progress of purging this node's data after its region was removed from the keyspace.
    pub keyspace_purge: Option<KeyspacePurgeStage>,
    /// The partitions that serve no reads on this node because they are recovering lost data, in
    /// ascending order.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub recovering: Vec<u16>,
    /// The partitions of a linearizable keyspace in which this node does not vote because it may
    /// have forgotten earlier votes, in ascending order.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub non_voting: Vec<u16>,
}

/// The stages, in order, in which a node purges a keyspace from which its region was removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum KeyspacePurgeStage {
    /// A layout in which the region has replicas is still live.
    Serving,
    /// The node is deleting its records.
    Cleanup,
    /// The node is delivering its hints.
    Handoff,
    /// The node is compacting its files, which still contain the deleted data.
    Compaction,
}

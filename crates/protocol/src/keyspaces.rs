//! Keyspace status reports.

use quorate_ring::{Keyspace, KeyspaceId};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The maximum number of keyspaces besides `default` and that of the cluster's own bucket. Each
/// set has its own vnodes, so it costs every node memory and anti-entropy exchanges.
pub const KEYSPACES_MAX: usize = 32;
/// The maximum number of keyspaces that the buckets of one limited credential may create.
pub const LIMITED_KEYSPACES_MAX: usize = 4;

/// A keyspace, and the name by which operators know it. Two sets have the same name only if
/// clients have created them at the same time with different properties.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NamedKeyspace {
    /// See [`Keyspace::display_name`].
    pub name: String,
    /// The set. [`Layout::replication`](quorate_ring::Layout::replication) gives its present `n`
    /// and regions.
    #[cfg_attr(test, proptest(strategy = "whole_keyspace()"))]
    pub keyspace: Keyspace,
}

/// A keyspace's storage usage on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyspaceStatus {
    /// The set.
    #[cfg_attr(test, proptest(strategy = "keyspace()"))]
    pub keyspace: KeyspaceId,
    /// An estimate of the size of its records on this node, in bytes.
    pub bytes: u64,
    /// The data remaining on this node after its region has left the keyspace.
    pub keyspace_purge: Option<KeyspacePurgeStage>,
    /// The partitions that serve no reads on this node, because they recover lost data. Ascending.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub recovering: Vec<u16>,
    /// The partitions of a linearizable set in which this node does not vote, because it may have
    /// forgotten earlier votes. Ascending.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub non_voting: Vec<u16>,
}

/// How far a node has purged a keyspace that its region has left. The stages are in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum KeyspacePurgeStage {
    /// A layout in which the region has copies is still live.
    Serving,
    /// The node deletes its records.
    Cleanup,
    /// The node delivers its hints.
    Handoff,
    /// The node rewrites its files, because these still contain the deleted data.
    Compaction,
}

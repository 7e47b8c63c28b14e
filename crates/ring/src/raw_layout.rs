use crate::ids::{ClusterId, KeyspaceId, NodeId};
use crate::replication::Replication;
use crate::spec::NodeSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A layout as it is written to files and messages, not yet validated. `replica_lists` contains
/// node ids and not positions in `nodes`, so that each list can be read by itself.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Layout")]
pub(crate) struct RawLayout {
    pub(crate) version: u64,
    pub(crate) level: u32,
    pub(crate) cluster: ClusterId,
    pub(crate) partitions: u16,
    pub(crate) replicas: u8,
    pub(crate) nodes: Vec<NodeSpec>,
    /// For each region, the ordered list of replicas of each partition.
    pub(crate) replica_lists: BTreeMap<String, Vec<Vec<NodeId>>>,
    /// The regions, oldest first. Regions that are missing here count as the newest, in the order
    /// of their first nodes.
    #[serde(default)]
    pub(crate) regions_by_age: Vec<String>,
    /// The replication of each keyspace that was altered.
    #[serde(default)]
    pub(crate) altered_keyspaces: BTreeMap<KeyspaceId, Replication>,
}

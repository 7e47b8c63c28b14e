//! The cluster topology as an operator specifies it. Ring layouts are computed from it.

use crate::error::{LayoutError, excerpt};
use crate::ids::NodeId;
use crate::keyspace::MAX_REPLICATION_FACTOR;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Default number of partitions of a small cluster. It is high enough to share the load among a
/// dozen nodes in proportion to their weights, even if the weights differ tenfold. It is low enough
/// that a node's Merkle trees and clocks stay small.
pub const DEFAULT_PARTITIONS: u16 = 256;

/// Maximum number of partitions. Every layout lists every partition, so the number is checked
/// before anything is allocated from it.
pub const MAX_PARTITIONS: u16 = 4096;

/// Minimum number of partitions per node for an even distribution. With fewer, one partition is
/// more than a tenth of a node's data.
pub const MIN_PARTITIONS_PER_NODE: u16 = 10;

/// The default of [`LayoutSpec::replicas`]: the per-region replication factor for which the replica
/// lists are balanced.
pub const DEFAULT_REPLICAS: u8 = 3;

/// Maximum number of nodes in a layout. The limit comes from the connections and not from
/// placement: every node is connected to every other, which does not scale far beyond some hundreds
/// of nodes.
pub const MAX_NODES: usize = 1024;

/// Maximum length of a node, region or zone name, in bytes. It matches the limit for DNS labels,
/// which are common as names.
const NAME_BYTES_MAX: usize = 63;

/// Maximum length of an address in bytes: at most 253 for a DNS name, and at most 6 for a colon and
/// a port.
const ADDRESS_BYTES_MAX: usize = 259;

/// A node as its operator describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The node id. It is unique in the layout, and permanently tied to this node's data.
    pub id: NodeId,
    /// The human-readable name. Unique in the layout, 1 to 63 bytes without spaces or control
    /// characters.
    pub name: String,
    /// The node's region, with the same limits as a name. Each region holds its own replicas.
    pub region: String,
    /// The node's failure domain within the region (a rack, a hall), with the same limits as a
    /// name. Zones of the same name in different regions are different zones.
    pub zone: String,
    /// The node's capacity relative to the others, at least 1. Twice the weight gets twice the
    /// partitions.
    pub weight: u32,
    /// The `host:port` at which other nodes and clients reach the node over QUIC. It is not
    /// interpreted here. At most 259 bytes without spaces or control characters.
    pub quic: String,
    /// The node's HTTP `host:port`, with the same limits as `quic`. Colocated nodes may share it.
    pub http: String,
    /// The machine on which the node runs, with the same limits as a name. Two replicas of a
    /// partition never share a machine. `None` means a machine named after the node; see
    /// [`NodeSpec::machine_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

impl NodeSpec {
    /// The name of the machine on which the node runs. Nodes with the same name share a machine.
    ///
    /// By default, a machine is named after its only node, so another node can be added to that
    /// machine without changing the first.
    #[must_use]
    pub fn machine_name(&self) -> &str {
        self.machine.as_deref().unwrap_or(&self.name)
    }
}

/// An operator's description of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutSpec {
    /// The number of partitions: a power of two from 1 to [`MAX_PARTITIONS`]. It can never be
    /// changed.
    pub partitions: u16,
    /// The per-region replication factor for which the lists are balanced, from 1 to
    /// [`MAX_REPLICATION_FACTOR`]. A bucket with fewer replicas uses a prefix of each list, which
    /// is balanced too. For a bucket with more, the list is extended along the ring.
    pub replicas: u8,
    /// See [`Layout::feature_level`](crate::Layout::feature_level).
    pub feature_level: u32,
    /// The nodes, in any order.
    pub nodes: Vec<NodeSpec>,
}

impl LayoutSpec {
    /// Returns the partition count for a new cluster of these nodes. Each node of the largest
    /// region gets at least 32 partitions on average, as far as [`MAX_PARTITIONS`] allows, so the
    /// region can triple in size before one partition is a tenth of a node's data.
    #[must_use]
    pub fn partitions_for(nodes: &[NodeSpec]) -> u16 {
        let mut regions: BTreeMap<&str, usize> = BTreeMap::new();
        for node in nodes {
            *regions.entry(&node.region).or_default() += 1;
        }
        let largest = regions.into_values().max().unwrap_or(0);
        let wanted = (32 * largest)
            .div_ceil(DEFAULT_REPLICAS.into())
            .next_power_of_two();
        wanted.clamp(DEFAULT_PARTITIONS.into(), MAX_PARTITIONS.into()) as u16
    }

    /// Returns how many nodes of equal weight in one region can share this many partitions evenly,
    /// with [`DEFAULT_REPLICAS`]. Each then holds [`MIN_PARTITIONS_PER_NODE`] partitions, or all.
    #[must_use]
    pub fn max_nodes_per_region(partitions: u16) -> usize {
        let replicas = usize::from(DEFAULT_REPLICAS);
        let nodes = usize::from(partitions) * replicas / usize::from(MIN_PARTITIONS_PER_NODE);
        nodes.clamp(replicas, MAX_NODES)
    }

    /// Describes a cluster of these nodes at this feature level, with [`DEFAULT_PARTITIONS`] and
    /// [`DEFAULT_REPLICAS`].
    pub fn new(feature_level: u32, nodes: Vec<NodeSpec>) -> LayoutSpec {
        LayoutSpec {
            partitions: DEFAULT_PARTITIONS,
            replicas: DEFAULT_REPLICAS,
            feature_level,
            nodes,
        }
    }

    /// Checks everything but the nodes. [`validate_and_sort_nodes`] checks those.
    pub(crate) fn check(&self) -> Result<(), LayoutError> {
        if !self.partitions.is_power_of_two() || self.partitions > MAX_PARTITIONS {
            return Err(LayoutError::Partitions(self.partitions));
        }
        check_replication_factor(self.replicas)
    }
}

/// Returns the nodes of a new layout sorted by id, or an error for the first invalid one.
pub(crate) fn validate_and_sort_nodes(nodes: Vec<NodeSpec>) -> Result<Vec<NodeSpec>, LayoutError> {
    if nodes.len() > MAX_NODES {
        return Err(LayoutError::TooManyNodes(nodes.len()));
    }
    for node in &nodes {
        check_name("node name", &node.name)?;
        check_name("region", &node.region)?;
        check_name("zone", &node.zone)?;
        check_name("machine", node.machine_name())?;
        check_text("QUIC address", &node.quic, ADDRESS_BYTES_MAX)?;
        check_text("HTTP address", &node.http, ADDRESS_BYTES_MAX)?;
        if node.weight == 0 {
            return Err(LayoutError::ZeroWeight(node.name.clone()));
        }
    }
    let mut names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(LayoutError::DuplicateName(pair[0].to_owned()));
    }
    let mut machines: BTreeMap<&str, &NodeSpec> = BTreeMap::new();
    for node in &nodes {
        let first = machines.entry(node.machine_name()).or_insert(node);
        if (&first.region, &first.zone) != (&node.region, &node.zone) {
            return Err(LayoutError::SplitMachine {
                machine: node.machine_name().to_owned(),
                nodes: [first.name.clone(), node.name.clone()],
            });
        }
    }
    sort_by_id(nodes)
}

/// Sorts the nodes by id. Checks only their number, and that their ids are unique.
pub(crate) fn sort_by_id(mut nodes: Vec<NodeSpec>) -> Result<Vec<NodeSpec>, LayoutError> {
    if nodes.is_empty() {
        return Err(LayoutError::NoNodes);
    }
    if nodes.len() > usize::from(u16::MAX) {
        return Err(LayoutError::TooManyNodes(nodes.len()));
    }
    nodes.sort_unstable_by_key(|node| node.id);
    if let Some(pair) = nodes.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(LayoutError::DuplicateId(pair[0].id));
    }
    Ok(nodes)
}

/// Validates a per-region replication factor.
pub(crate) fn check_replication_factor(n: u8) -> Result<(), LayoutError> {
    if n == 0 || n > MAX_REPLICATION_FACTOR {
        return Err(LayoutError::ReplicationFactor(n));
    }
    Ok(())
}

/// Checks the name of a node, region or zone.
pub(crate) fn check_name(field: &'static str, text: &str) -> Result<(), LayoutError> {
    check_text(field, text, NAME_BYTES_MAX)
}

fn check_text(field: &'static str, text: &str, bytes_max: usize) -> Result<(), LayoutError> {
    let reason = if text.is_empty() {
        "must not be empty"
    } else if text.len() > bytes_max {
        "is too long"
    } else if text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        "must not contain spaces or control characters"
    } else {
        return Ok(());
    };
    Err(LayoutError::Text {
        what: field,
        text: excerpt(text),
        reason,
    })
}

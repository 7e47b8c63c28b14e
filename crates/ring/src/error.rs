use crate::ids::{ClusterId, NodeId, Partition};
use thiserror::Error;

/// An error from validating a cluster specification, a layout or an identifier.
///
/// The messages are shown to operators, so each one names the invalid input. When one of these
/// errors is returned, nothing was created or changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// An identifier is not a hexadecimal number of the right length.
    #[error("invalid {what} {text:?}: expected {digits} hexadecimal digits")]
    Id {
        /// The kind of identifier that was expected.
        what: &'static str,
        /// The text that was found, shortened for printing.
        text: String,
        /// The required number of digits.
        digits: usize,
    },
    /// The number of partitions is not a power of two from 1 to
    /// [`MAX_PARTITIONS`](crate::MAX_PARTITIONS).
    #[error(
        "invalid partition count {0}: expected a power of two from 1 to {max}",
        max = crate::MAX_PARTITIONS
    )]
    Partitions(u16),
    /// The replication factor is outside 1 to
    /// [`MAX_REPLICATION_FACTOR`](crate::MAX_REPLICATION_FACTOR).
    #[error(
        "invalid replication factor {0}: expected 1 to {max}",
        max = crate::MAX_REPLICATION_FACTOR
    )]
    ReplicationFactor(u8),
    /// A keyspace has a list of regions, but the list is empty.
    #[error("keyspace region list must not be empty")]
    NoRegions,
    /// A replication change names a region that has no nodes.
    #[error("region '{region}' not found in the new layout (available: {})", .known.join(", "))]
    UnknownRegion {
        /// The region, shortened for printing.
        region: String,
        /// The regions that have nodes, sorted.
        known: Vec<String>,
    },
    /// The home region of a keyspace is not among its regions.
    #[error("home region '{0}' has no replicas; add it to the keyspace's regions")]
    HomeWithoutReplicas(String),
    /// A replication change raises `n` above the number of machines in a region.
    #[error("n={n} exceeds the number of machines in region '{region}' ({machines})")]
    TooFewMachines {
        /// The requested replication factor.
        n: u8,
        /// The region.
        region: String,
        /// The number of machines in the region.
        machines: usize,
    },
    /// A replication change targets the system keyspace `quorate.cluster`.
    #[error("system keyspace 'quorate.cluster' cannot be altered")]
    ClusterKeyspaceAltered,
    /// A replication change would place a linearizable keyspace in all regions, instead of an
    /// explicit list of regions.
    #[error("a linearizable keyspace requires an explicit region list")]
    LinearizableInAllRegions,
    /// More than [`ALTERED_KEYSPACES_MAX`](crate::ALTERED_KEYSPACES_MAX) keyspaces were altered.
    #[error(
        "too many altered keyspaces (limit {max}); only previously altered keyspaces can be \
         changed",
        max = crate::ALTERED_KEYSPACES_MAX
    )]
    TooManyAlteredKeyspaces,
    /// A layout has no nodes.
    #[error("layout must contain at least one node")]
    NoNodes,
    /// More nodes than [`MAX_NODES`](crate::MAX_NODES).
    #[error("too many nodes: {0} (limit {max})", max = crate::MAX_NODES)]
    TooManyNodes(usize),
    /// Two nodes have the same id.
    #[error("duplicate node id {0}")]
    DuplicateId(NodeId),
    /// Two nodes have the same name.
    #[error("duplicate node name {0:?}")]
    DuplicateName(String),
    /// A node's weight is 0. Such a node could not hold anything.
    #[error("invalid weight 0 for node {0:?}: must be at least 1")]
    ZeroWeight(String),
    /// Two nodes of one machine are in different regions or zones.
    #[error(
        "region or zone mismatch between nodes {:?} and {:?} on machine {machine:?}",
        .nodes[0],
        .nodes[1]
    )]
    SplitMachine {
        /// The machine.
        machine: String,
        /// The names of the two nodes.
        nodes: [String; 2],
    },
    /// A name or address is empty, too long, or has characters that cannot be typed or printed
    /// safely.
    #[error("{what} {text:?}: {reason}")]
    Text {
        /// The name of the invalid field.
        what: &'static str,
        /// The text that was found, shortened for printing.
        text: String,
        /// Why the text is invalid.
        reason: &'static str,
    },
    /// The layout's version is 0, or is the last one and has no successor.
    #[error("invalid layout version {0}: expected 1 to {max}", max = u64::MAX)]
    Version(u64),
    /// The set of regions with replicas differs from the set of regions with nodes.
    #[error("region mismatch: replicas are assigned to {found:?}, but nodes are in {expected:?}")]
    ReplicaRegions {
        /// The regions that have nodes, sorted.
        expected: Vec<String>,
        /// The regions that have replicas, sorted.
        found: Vec<String>,
    },
    /// A region's number of replica lists differs from the layout's partition count.
    #[error("region {region:?} has replicas for {found} partitions, expected {expected}")]
    ReplicaLists {
        /// The region.
        region: String,
        /// The layout's number of partitions.
        expected: usize,
        /// The number of lists found.
        found: usize,
    },
    /// A partition has too few or too many replicas.
    #[error("partition {partition} has {found} replicas in region {region:?}, expected {expected}")]
    ReplicaCount {
        /// The region.
        region: String,
        /// The partition.
        partition: Partition,
        /// The layout's number of replicas or the region's number of machines, whichever is
        /// smaller.
        expected: usize,
        /// The number of replicas found.
        found: usize,
    },
    /// A replica is on a node that the layout does not have.
    #[error("partition {partition} in region {region:?} has a replica on unknown node {node}")]
    ReplicaUnknown {
        /// The region.
        region: String,
        /// The partition.
        partition: Partition,
        /// The unknown node.
        node: NodeId,
    },
    /// A replica is on a node of another region.
    #[error(
        "partition {partition} in region {region:?} has a replica on node {node} in a different \
         region"
    )]
    ReplicaInWrongRegion {
        /// The region whose list has the replica.
        region: String,
        /// The partition.
        partition: Partition,
        /// The node of another region.
        node: NodeId,
    },
    /// A partition has two replicas on one machine. One failure could destroy both.
    #[error("partition {partition} in region {region:?} has two replicas on machine {machine:?}")]
    DuplicateReplica {
        /// The region.
        region: String,
        /// The partition.
        partition: Partition,
        /// The machine that is listed twice.
        machine: String,
    },
    /// The two layouts cannot be compared, because they belong to different clusters or have
    /// different numbers of partitions.
    #[error(
        "incompatible layouts: cluster {old} ({old_partitions} partitions) and cluster {new} \
         ({new_partitions} partitions)"
    )]
    Unrelated {
        /// The cluster of the older layout.
        old: ClusterId,
        /// The number of partitions in the older layout.
        old_partitions: u16,
        /// The cluster of the newer layout.
        new: ClusterId,
        /// The number of partitions in the newer layout.
        new_partitions: u16,
    },
}

/// Truncates untrusted input for use in an error message or a log line.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

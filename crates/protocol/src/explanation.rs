//! Request traces (`explain`), like Cassandra's query tracing.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The coordinator's trace of one request. Unstable: it may change in any version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Explanation {
    /// The coordinator's name.
    pub coordinator: String,
    /// The layout version used.
    pub layout_version: u64,
    /// The key's partition.
    pub partition: u16,
    /// The bucket generation. Increases when the bucket is dropped, and may increase when the
    /// bucket is created.
    pub generation: u32,
    /// The required quorums, as text.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub needed: Vec<String>,
    /// Per-replica traces: the primaries in preference list order, then any fallbacks used.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub replicas: Vec<ReplicaTrace>,
    /// An explanation of each sibling. Empty if the key has at most one value.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub siblings: Vec<String>,
    /// Microseconds from acceptance to the response.
    pub elapsed_us: u64,
    /// The name of the bucket's keyspace.
    pub keyspace: String,
    /// The keyspace's home region, which hosts its write owners. Absent with only one region.
    pub home: Option<String>,
}

/// The trace of one replica in a request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaTrace {
    /// The node's name.
    pub node: String,
    /// The node's region.
    pub region: String,
    /// If this node is a fallback: the name of the primary that it replaces. Absent for a primary.
    pub fallback_for: Option<String>,
    /// Whether the replica was reachable when the trace was completed.
    pub up: bool,
    /// Every request to the replica and every reply from it, in order.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub steps: Vec<TraceStep>,
}

/// The type of a step in a query trace.
///
/// - Requests: `read_sent`, `write_sent`, `forwarded`, `read_repair`
/// - Responses: `record`, `digest`, `acknowledged`, `voted`, `rejected`
/// - Other events: `unreachable`, `disk_wait`
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// The coordinator requested the record or its digest.
    ReadSent,
    /// The coordinator sent the write: directly, through a relay, or as a hint.
    WriteSent,
    /// The request was forwarded to this node for coordination.
    Forwarded,
    /// The coordinator sent a read repair.
    ReadRepair,
    /// The replica returned its record.
    Record,
    /// The replica returned a digest.
    Digest,
    /// The replica acknowledged the write.
    Acknowledged,
    /// The replica voted in a Paxos round.
    Voted,
    /// The replica rejected the request, or returned an invalid record.
    Rejected,
    /// The replica was or became unreachable.
    Unreachable,
    /// The coordinator waited for rows from its disk.
    DiskWait,
}

impl StepKind {
    /// Whether a response from the node is outstanding after this step.
    #[must_use]
    pub fn awaits_response(self) -> bool {
        matches!(self, Self::ReadSent | Self::WriteSent | Self::Forwarded)
    }
}

/// One request to a replica, or one reply from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TraceStep {
    /// Microseconds since the request was accepted.
    pub at_us: u64,
    /// The type of the step.
    pub kind: StepKind,
    /// A human-readable description.
    pub description: String,
    /// The live dots in the message.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub dots: Vec<String>,
    /// The number of tombstone intervals in the message.
    pub tombstone_intervals: u32,
}

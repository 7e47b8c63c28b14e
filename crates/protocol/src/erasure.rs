//! Erasure, which removes deleted values from the files of all nodes.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// Starts a step of an erasure on the receiving node, or polls it. Requires feature level 2.
///
/// A client runs [`ErasureStep::Drain`] on every node, until all of them also report the same
/// bucket table. It then repairs all partitions, so that every replica has every delete. Finally it
/// runs [`ErasureStep::Prune`] on every node, and [`ErasureStep::Compact`] on one machine at a
/// time. The erasure is complete if all responses had the same layout version.
///
/// Nodes keep the progress only in memory. After a restart, the next poll starts the step again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ErasureRequest {
    /// The step.
    pub step: ErasureStep,
    /// Whether to start the step anew. Clients that poll an earlier run then wait for this one,
    /// which covers all that the earlier one did.
    pub restart: bool,
}

/// The work that each node does for an erasure, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ErasureStep {
    /// Waits for the writes that are on their way to replicas: hints, Paxos logs, and the queues to
    /// other regions.
    Drain,
    /// Removes the items that a delete hides, and rewrites the snapshots of large records.
    Prune,
    /// Rewrites the files of the storage engine.
    Compact,
}

/// The response to an [`ErasureRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ErasureProgress {
    /// The state of the step.
    pub state: ErasureState,
    /// The version of the node's layout.
    pub layout_version: u64,
    /// A hash of the node's bucket table. A node with another hash may have missed a drop.
    pub bucket_table: u64,
}

/// The state of a step on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ErasureState {
    /// What the node is doing or waiting for.
    Working(String),
    /// The step is complete.
    Done,
    /// Why the node cannot tell that it holds no deleted value.
    Failed(String),
}

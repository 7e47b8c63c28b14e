//! The lifecycle states of a node. `docs/design/lifecycle.md` has the transitions and permissions.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// How much of its own state a node can trust. Each state permits more than the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LifecycleState {
    /// The data directory is empty or restored, and no intact peer has confirmed the layout.
    Waiting,
    /// The node knows the layout, and is collecting the bucket tables of its peers.
    Syncing,
    /// The node has started, and is checking with its peers that its disk was not rolled back.
    Verifying,
    /// Only the node's own region has confirmed that, because the other regions are unreachable.
    Isolated,
    /// The node serves requests. It does not vote on layouts, because it may have forgotten a vote.
    Learner,
    /// The node serves requests and votes.
    #[default]
    Active,
}

impl LifecycleState {
    /// The name in logs, in `quorate status` and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            LifecycleState::Waiting => "waiting",
            LifecycleState::Syncing => "syncing",
            LifecycleState::Verifying => "verifying",
            LifecycleState::Isolated => "isolated",
            LifecycleState::Learner => "learner",
            LifecycleState::Active => "active",
        }
    }

    /// Why a node is in this state, as a clause whose subject is the node.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            LifecycleState::Waiting => "no intact peer has confirmed its layout yet",
            LifecycleState::Syncing => "it has not compared its bucket table with enough peers yet",
            LifecycleState::Verifying => "too few peers have confirmed that it has lost no data",
            LifecycleState::Isolated => {
                "only its own region has confirmed that it has lost no data"
            }
            LifecycleState::Learner => {
                "it is new or has lost state, and votes on layouts only once all peers have \
                 responded"
            }
            LifecycleState::Active => "its peers have confirmed its state",
        }
    }

    /// Whether a node in this state serves quorum reads of its complete partitions.
    #[must_use]
    pub fn serves_quorum_reads(self) -> bool {
        self >= LifecycleState::Isolated
    }
}

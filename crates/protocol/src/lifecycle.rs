//! The lifecycle states of a node. `docs/design/membership.md` has the transitions and permissions.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The lifecycle state of a node. Each state permits more operations than the previous one.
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
    /// Only the local region has confirmed the rollback check; other regions are unreachable.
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

    /// Returns a human-readable reason why a node is in this state.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            LifecycleState::Waiting => "waiting for a healthy peer to confirm the layout",
            LifecycleState::Syncing => "synchronizing the bucket table with peers",
            LifecycleState::Verifying => "waiting for peers to confirm that no data was lost",
            LifecycleState::Isolated => "rollback check pending in remote regions",
            LifecycleState::Learner => {
                "new or recovering node cannot vote on layouts until all peers respond"
            }
            LifecycleState::Active => "state confirmed by peers",
        }
    }

    /// Whether a node in this state serves quorum reads of its complete partitions.
    #[must_use]
    pub fn serves_quorum_reads(self) -> bool {
        self >= LifecycleState::Isolated
    }
}

//! The messages by which replicas pass write ownership to each other.

use std::num::NonZeroU64;

use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::ids::VnodeId;

/// Identifies a scope of write ownership: the writes that only one replica at a time may
/// coordinate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct OwnershipId {
    /// The vnode that holds the keys.
    pub vnode: VnodeId,
    /// Whether each region has its own owner, as with `local_conditions`.
    pub is_local: bool,
}

/// A replica's request for write ownership. Of two claims, the one with the lower ticket wins, or
/// with the lower node id if the tickets are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct OwnershipClaim {
    /// The requested ownership.
    pub ownership: OwnershipId,
    /// A Lamport timestamp: one more than the highest ticket that the claimant had seen.
    pub ticket: u64,
    /// The replica that wants to be the owner.
    #[cfg_attr(test, proptest(strategy = "node()"))]
    pub claimant: NodeId,
}

/// Identifies one grant of a replica's permission. It is valid until that replica restarts, grants
/// its permission to another node, or becomes the owner itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct PermissionToken(pub NonZeroU64);

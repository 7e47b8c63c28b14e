//! The sloppy quorum of one request: which fallback node replaces which unreachable primary
//! replica.

use quorate_ring::NodeId;

use crate::cluster::quorum::{QuorumSpec, QuorumState, ReplicaNode};
use crate::small_map::SmallMap;

/// Chooses the next usable fallback in preference list order, preferring the primary's region.
pub(crate) fn choose_fallback(
    fallbacks: &[ReplicaNode],
    primary: ReplicaNode,
    usable: impl Fn(NodeId) -> bool,
) -> Option<ReplicaNode> {
    fallbacks
        .iter()
        .filter(|fallback| usable(fallback.node))
        .min_by_key(|fallback| fallback.region != primary.region)
        .copied()
}

/// The fallbacks that one request has contacted, each with the primary that it replaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct FallbackAssignments {
    /// Maps a fallback to its primary, and to whether both are in the same region.
    places: SmallMap<NodeId, (NodeId, bool)>,
}

impl FallbackAssignments {
    pub(crate) fn add(&mut self, fallback: ReplicaNode, primary: ReplicaNode) {
        let same_region = fallback.region == primary.region;
        self.places
            .insert(fallback.node, (primary.node, same_region));
    }

    /// Removes a fallback's assignment. Returns whether the node was assigned as a fallback.
    pub(crate) fn remove(&mut self, fallback: NodeId) -> bool {
        self.places.remove(&fallback).is_some()
    }

    /// Whether `node` acts as a fallback in this request.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.places.contains_key(&node)
    }

    /// The primary that this fallback replaces.
    pub(crate) fn replaced_primary(&self, fallback: NodeId) -> Option<NodeId> {
        self.places.get(&fallback).map(|(primary, _)| *primary)
    }

    /// Returns all nodes that act as fallbacks in this request.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.places.keys().copied()
    }

    /// Returns the fallbacks that replace `primary`. If `regional` is set, returns only those in
    /// the primary's region, because a per-region quorum counts no others.
    pub(crate) fn fallbacks_replacing(
        &self,
        primary: NodeId,
        regional: bool,
    ) -> impl Iterator<Item = NodeId> {
        self.places
            .iter()
            .filter(move |(_, (replaced, same_region))| {
                *replaced == primary && (*same_region || !regional)
            })
            .map(|(fallback, _)| *fallback)
    }

    /// The state of a quorum in which the response of a fallback also counts for its primary.
    pub(crate) fn quorum_state(
        &self,
        needed: &QuorumSpec,
        succeeded: impl Fn(NodeId) -> bool,
        failed: impl Fn(NodeId) -> bool,
    ) -> QuorumState {
        needed.quorum_state_by_region(
            |node, regional| {
                succeeded(node) || self.fallbacks_replacing(node, regional).any(&succeeded)
            },
            |node, regional| failed(node) && self.fallbacks_replacing(node, regional).all(&failed),
        )
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::Quorum;

    use super::*;

    fn replica(node: u64, region: u16) -> ReplicaNode {
        ReplicaNode {
            node: NodeId(node),
            region,
            is_dead: false,
        }
    }

    fn write_quorum(quorum: Quorum, replicas: &[ReplicaNode]) -> QuorumSpec {
        QuorumSpec::new("w", quorum, replicas, 1, false).expect("a valid quorum")
    }

    #[test]
    fn fallbacks_of_the_same_region_come_first() {
        let fallbacks = [replica(3, 2), replica(4, 1), replica(5, 1)];
        let chosen = |excluded: &[u64]| {
            choose_fallback(&fallbacks, replica(0, 1), |n| !excluded.contains(&n.0))
                .map(|s| s.node.0)
        };
        assert_eq!(chosen(&[]), Some(4));
        assert_eq!(chosen(&[4]), Some(5));
        assert_eq!(chosen(&[4, 5]), Some(3));
        assert_eq!(chosen(&[3, 4, 5]), None);
    }

    #[test]
    fn a_primary_and_its_fallback_count_once() {
        let replicas = [replica(0, 1), replica(1, 1), replica(2, 1)];
        let mut chosen = FallbackAssignments::default();
        chosen.add(replica(3, 1), replicas[0]);
        chosen.add(replica(4, 2), replicas[1]);
        let state = |quorum, succeeded: &[u64], failed: &[u64]| {
            let needed = write_quorum(quorum, &replicas);
            chosen.quorum_state(
                &needed,
                |n| succeeded.contains(&n.0),
                |n| failed.contains(&n.0),
            )
        };
        // Node 3 stands in for node 0, so they count as one replica.
        assert_eq!(state(Quorum::Majority, &[0, 3], &[]), QuorumState::Pending);
        assert_eq!(state(Quorum::Majority, &[3, 4], &[]), QuorumState::Reached);
        assert_eq!(state(Quorum::Local, &[3, 4], &[0, 1]), QuorumState::Pending);
        assert_eq!(state(Quorum::Local, &[3, 2], &[0, 1]), QuorumState::Reached);
        // A replica counts as failed only once both the primary and its fallback have failed.
        assert_eq!(state(Quorum::All, &[], &[0]), QuorumState::Pending);
        assert_eq!(state(Quorum::All, &[], &[0, 3]), QuorumState::Unreachable);
        assert_eq!(
            state(Quorum::Local, &[4], &[1, 0, 3]),
            QuorumState::Unreachable
        );
    }
}

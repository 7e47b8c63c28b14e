//! The sloppy quorum of one request: which fallback node replaces which unreachable primary
//! replica.

use quorate_ring::NodeId;

use crate::cluster::quorum::{QuorumSpec, QuorumState, ReplicaNode};
use crate::small_map::SmallMap;

/// Chooses the best fallback for a primary: the next one in the order of the preference list.
/// Fallbacks in the primary's region come first.
pub(crate) fn choose(
    fallbacks: &[ReplicaNode],
    primary: ReplicaNode,
    usable: impl Fn(NodeId) -> bool,
) -> Option<ReplicaNode> {
    let usable = fallbacks.iter().filter(|fallback| usable(fallback.node));
    usable
        .min_by_key(|fallback| fallback.region != primary.region)
        .copied()
}

/// The fallbacks that one request has asked, each with the primary that it replaces.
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

    /// Removes a fallback. Returns whether it was one.
    pub(crate) fn remove(&mut self, fallback: NodeId) -> bool {
        self.places.remove(&fallback).is_some()
    }

    /// Whether this node is a fallback in the request.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.places.contains_key(&node)
    }

    /// The primary that this fallback replaces.
    pub(crate) fn primary_of(&self, fallback: NodeId) -> Option<NodeId> {
        self.places.get(&fallback).map(|(primary, _)| *primary)
    }

    /// All fallbacks.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.places.keys().copied()
    }

    /// The fallbacks that replace this primary. If `regional` is true, only those in the primary's
    /// region, because a quorum of one region counts no others.
    pub(crate) fn of(&self, primary: NodeId, regional: bool) -> impl Iterator<Item = NodeId> {
        let places = self.places.iter();
        places
            .filter(move |(_, (of, same))| *of == primary && (*same || !regional))
            .map(|(fallback, _)| *fallback)
    }

    /// The state of a quorum in which the response of a fallback also counts for its primary.
    pub(crate) fn quorum_state(
        &self,
        needed: &QuorumSpec,
        yes: impl Fn(NodeId) -> bool,
        no: impl Fn(NodeId) -> bool,
    ) -> QuorumState {
        needed.quorum_state_by_region(
            |node, regional| yes(node) || self.of(node, regional).any(&yes),
            |node, regional| no(node) && self.of(node, regional).all(&no),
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

    fn needed(quorum: Quorum, replicas: &[ReplicaNode]) -> QuorumSpec {
        QuorumSpec::new("w", quorum, replicas, 1, false).expect("a valid quorum")
    }

    #[test]
    fn fallbacks_of_the_same_region_come_first() {
        let fallbacks = [replica(3, 2), replica(4, 1), replica(5, 1)];
        let chosen = |not: &[u64]| {
            choose(&fallbacks, replica(0, 1), |n| !not.contains(&n.0)).map(|s| s.node.0)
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
        let state = |quorum, yes: &[u64], no: &[u64]| {
            let needed = needed(quorum, &replicas);
            chosen.quorum_state(&needed, |n| yes.contains(&n.0), |n| no.contains(&n.0))
        };
        // Nodes 0 and 3 fill the same place.
        assert_eq!(state(Quorum::Majority, &[0, 3], &[]), QuorumState::Pending);
        assert_eq!(state(Quorum::Majority, &[3, 4], &[]), QuorumState::Reached);
        assert_eq!(state(Quorum::Local, &[3, 4], &[0, 1]), QuorumState::Pending);
        assert_eq!(state(Quorum::Local, &[3, 2], &[0, 1]), QuorumState::Reached);
        // A place is lost when its primary and the fallback for it are lost.
        assert_eq!(state(Quorum::All, &[], &[0]), QuorumState::Pending);
        assert_eq!(state(Quorum::All, &[], &[0, 3]), QuorumState::Unreachable);
        assert_eq!(
            state(Quorum::Local, &[4], &[1, 0, 3]),
            QuorumState::Unreachable
        );
    }
}

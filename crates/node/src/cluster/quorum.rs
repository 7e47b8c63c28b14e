//! Quorums: which nodes must take part in a request, and whether they have. This is only
//! arithmetic. The state of a request, with its timers, is in `coordinator`.

use quorate_protocol::{Quorum, Rejection};
use quorate_ring::NodeId;

use crate::small_map::SmallMap;

/// A replica that counts for a request, and its region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReplicaNode {
    /// The node.
    pub node: NodeId,
    /// Its region, as a number that all nodes of the region share.
    pub region: u16,
    /// Whether it was declared dead. A dead replica still counts for the size of a majority,
    /// because it took part in earlier majorities.
    pub is_dead: bool,
}

/// The state of a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QuorumState {
    /// Enough nodes have responded.
    Reached,
    /// Enough nodes may still respond.
    Pending,
    /// So many nodes have failed that the quorum can never be met.
    Unreachable,
}

impl QuorumState {
    /// The state if both quorums are needed.
    pub(crate) fn and(self, other: QuorumState) -> QuorumState {
        match (self, other) {
            (QuorumState::Reached, QuorumState::Reached) => QuorumState::Reached,
            (QuorumState::Unreachable, _) | (_, QuorumState::Unreachable) => {
                QuorumState::Unreachable
            }
            _ => QuorumState::Pending,
        }
    }
}

/// Why a request ends without its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QuorumFailure {
    /// So many nodes have rejected or were lost that the quorum cannot be met.
    Unreachable,
    /// The request has reached its deadline.
    TimedOut,
}

/// The nodes that are missing for a quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct QuorumShortfall {
    /// How many replicas of the first incomplete group must respond.
    pub(crate) needed: u32,
    /// How many replicas of that group have responded.
    pub(crate) responded: u32,
    /// The members of all incomplete groups, and whether each has responded.
    pub(crate) members: SmallMap<NodeId, bool>,
}

/// How many nodes must respond, and which ones count. The nodes form groups, for example one for
/// each region. Each group needs a number of responses, and the quorum is met when all groups have
/// theirs. A group lists each node once, so its responses come from different nodes.
///
/// If so many nodes of a group are dead that the others are no majority, the responses of all
/// remaining nodes are enough. These nodes hold all the data that is left.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct QuorumSpec {
    groups: Vec<QuorumGroup>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct QuorumGroup {
    members: Vec<NodeId>,
    need: usize,
    /// Whether the group consists of the replicas of one region. In such a group, a fallback from
    /// another region cannot replace a primary.
    regional: bool,
}

/// If the replicas that are not dead are no majority, returns their number. Otherwise returns
/// `None`.
pub(crate) fn left_of<'a>(
    replicas: impl Iterator<Item = &'a ReplicaNode> + Clone,
) -> Option<usize> {
    let left = replicas.clone().filter(|s| !s.is_dead).count();
    (left <= replicas.count() / 2).then_some(left)
}

impl QuorumGroup {
    fn new<'a>(
        replicas: impl Iterator<Item = &'a ReplicaNode> + Clone,
        need: usize,
        regional: bool,
    ) -> QuorumGroup {
        let left = left_of(replicas.clone());
        // If no majority is left, a dead replica does not count, even if it still runs and
        // acknowledges a write. It might be the only one that has the write.
        let counts = |s: &&ReplicaNode| left.is_none() || !s.is_dead;
        QuorumGroup {
            members: replicas.filter(counts).map(|s| s.node).collect(),
            need: need.min(left.unwrap_or(usize::MAX)),
            regional,
        }
    }
}

impl QuorumSpec {
    /// The quorum that a parameter such as `w=each_quorum` asks of these replicas. `region` is the
    /// local region. `name` is the name of the parameter, for the rejection.
    ///
    /// # Errors
    /// A rejection, if the quorum can never be met, or if it is zero where at least one node is
    /// needed.
    pub(crate) fn new(
        name: &str,
        quorum: Quorum,
        replicas: &[ReplicaNode],
        region: u16,
        may_be_zero: bool,
    ) -> Result<Self, Rejection> {
        let all = |need| QuorumGroup::new(replicas.iter(), need, false);
        let majority_in = |region: u16| {
            let members = replicas.iter().filter(|s| s.region == region);
            let need = members.clone().count() / 2 + 1;
            QuorumGroup::new(members, need, true)
        };
        let majority = all(replicas.len() / 2 + 1);
        let groups = match quorum {
            Quorum::Count(0) if may_be_zero => Vec::new(),
            Quorum::Count(0) => {
                return Err(Rejection::InvalidArgument(format!(
                    "invalid quorum {name}=0: must be at least 1"
                )));
            }
            Quorum::Count(count) if usize::from(count) > replicas.len() => {
                return Err(Rejection::InvalidArgument(format!(
                    "invalid quorum {name}={count}: exceeds the number of replicas ({})",
                    replicas.len()
                )));
            }
            Quorum::Count(count) => vec![all(usize::from(count))],
            Quorum::Majority => vec![majority],
            Quorum::All => vec![all(replicas.len())],
            Quorum::Local => {
                let group = majority_in(region);
                // If the group is empty, the bucket has no replicas in this region, or does not
                // have them yet.
                vec![if group.members.is_empty() {
                    majority
                } else {
                    group
                }]
            }
            Quorum::Each => {
                let mut regions: Vec<u16> = replicas.iter().map(|s| s.region).collect();
                regions.sort_unstable();
                regions.dedup();
                regions.into_iter().map(majority_in).collect()
            }
        };
        Ok(QuorumSpec { groups })
    }

    /// Requires both quorums.
    #[must_use]
    pub(crate) fn and(mut self, other: QuorumSpec) -> QuorumSpec {
        self.groups.extend(other.groups);
        self
    }

    /// The state of the quorum if the nodes in `yes` have responded and the nodes in `no` never
    /// will. A node in both counts as `yes`.
    #[must_use]
    pub(crate) fn quorum_state(
        &self,
        yes: impl Fn(NodeId) -> bool,
        no: impl Fn(NodeId) -> bool,
    ) -> QuorumState {
        self.quorum_state_by_region(|node, _| yes(node), |node, _| no(node))
    }

    /// Like [`QuorumSpec::quorum_state`]. The second argument of the functions is true if the group
    /// consists of the replicas of one region.
    pub(crate) fn quorum_state_by_region(
        &self,
        yes: impl Fn(NodeId, bool) -> bool,
        no: impl Fn(NodeId, bool) -> bool,
    ) -> QuorumState {
        let mut state = QuorumState::Reached;
        for group in &self.groups {
            let yes = |n: &&NodeId| yes(**n, group.regional);
            let met = group.members.iter().filter(yes).count();
            let lost = group
                .members
                .iter()
                .filter(|n| !yes(n) && no(**n, group.regional))
                .count();
            if met >= group.need {
                continue;
            }
            if group.members.len() - lost < group.need {
                return QuorumState::Unreachable;
            }
            state = QuorumState::Pending;
        }
        state
    }

    /// The shortfall if only the nodes in `yes` have responded. `None` if the quorum is met. `yes`
    /// also receives whether the group consists of one region's replicas.
    pub(crate) fn shortfall(&self, yes: impl Fn(NodeId, bool) -> bool) -> Option<QuorumShortfall> {
        let responded = |group: &QuorumGroup| {
            let members = group.members.iter();
            members.filter(|n| yes(**n, group.regional)).count()
        };
        let short = self.groups.iter().filter(|g| responded(g) < g.need);
        let first = short.clone().next()?;
        let members = short.flat_map(|g| g.members.iter().map(|n| (*n, yes(*n, g.regional))));
        Some(QuorumShortfall {
            needed: first.need as u32,
            responded: responded(first) as u32,
            members: members.collect(),
        })
    }

    /// Whether a response from this node can help to meet the quorum.
    #[must_use]
    pub(crate) fn counts(&self, node: NodeId) -> bool {
        self.groups.iter().any(|g| g.members.contains(&node))
    }

    /// The quorum in words, such as `r=2 of 3`. `None` if it needs no node. `quorum` and `replicas`
    /// are the values from which it was created.
    #[must_use]
    pub(crate) fn describe(
        &self,
        name: &str,
        quorum: Quorum,
        replicas: &[ReplicaNode],
    ) -> Option<String> {
        let groups = self.groups.iter().filter(|g| g.need > 0);
        let counts: Vec<String> = groups
            .map(|g| format!("{} of {}", g.need, g.members.len()))
            .collect();
        if counts.is_empty() {
            return None;
        }
        let whose = match quorum {
            Quorum::Local if self.groups.iter().all(|g| g.members.len() < replicas.len()) => {
                " in the local region"
            }
            Quorum::Each => ", by region",
            _ => "",
        };
        Some(format!("{name}={}{whose}", counts.join(" and ")))
    }

    /// The highest number of nodes that one of its groups needs, for messages to people.
    #[must_use]
    pub(crate) fn needed(&self) -> u32 {
        self.groups.iter().map(|g| g.need).max().unwrap_or(0) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicas(regions: &[u16]) -> Vec<ReplicaNode> {
        regions
            .iter()
            .enumerate()
            .map(|(i, &region)| ReplicaNode {
                node: NodeId(i as u64),
                region,
                is_dead: false,
            })
            .collect()
    }

    fn state(quorum: Quorum, regions: &[u16], yes: &[u64], no: &[u64]) -> QuorumState {
        QuorumSpec::new("r", quorum, &replicas(regions), 1, false)
            .expect("a valid quorum")
            .quorum_state(|n| yes.contains(&n.0), |n| no.contains(&n.0))
    }

    #[test]
    fn a_majority_of_three_is_two() {
        let q = Quorum::Majority;
        assert_eq!(state(q, &[1, 1, 1], &[0], &[]), QuorumState::Pending);
        assert_eq!(state(q, &[1, 1, 1], &[0, 2], &[]), QuorumState::Reached);
        assert_eq!(
            state(q, &[1, 1, 1], &[0], &[1, 2]),
            QuorumState::Unreachable
        );
    }

    /// Dead replicas took part in earlier writes, so they count for the size of a majority. If no
    /// majority is left, the responses of all remaining replicas are enough.
    #[test]
    fn dead_replicas_count_until_no_majority_is_left() {
        let needed = |dead: &[usize], of: usize, quorum| {
            let mut replicas = replicas(&vec![1; of]);
            dead.iter().for_each(|at| replicas[*at].is_dead = true);
            let spec = QuorumSpec::new("r", quorum, &replicas, 1, false);
            spec.expect("a valid quorum").needed()
        };
        assert_eq!(needed(&[0], 3, Quorum::Majority), 2);
        assert_eq!(needed(&[0, 1], 3, Quorum::Majority), 1);
        assert_eq!(needed(&[0, 1, 2], 3, Quorum::Majority), 0);
        assert_eq!(needed(&[0], 3, Quorum::All), 3);
        assert_eq!(needed(&[0, 1, 2], 6, Quorum::Majority), 3);
        assert_eq!(needed(&[0, 1], 3, Quorum::Each), 1);
        // A replica that was asked before it was declared dead may still respond. It does not
        // count.
        let mut half = replicas(&[1, 1]);
        half[0].is_dead = true;
        let needed = QuorumSpec::new("w", Quorum::Majority, &half, 1, false);
        let needed = needed.expect("a valid quorum");
        assert_eq!(
            needed.quorum_state(|n| n.0 == 0, |_| false),
            QuorumState::Pending
        );
        assert_eq!(
            needed.quorum_state(|n| n.0 == 1, |_| false),
            QuorumState::Reached
        );
    }

    #[test]
    fn a_local_quorum_ignores_other_regions() {
        let regions = [1, 1, 1, 2, 2, 2];
        assert_eq!(
            state(Quorum::Local, &regions, &[3, 4, 5, 0], &[]),
            QuorumState::Pending
        );
        assert_eq!(
            state(Quorum::Local, &regions, &[0, 1], &[3, 4, 5]),
            QuorumState::Reached
        );
    }

    /// Otherwise, requests in a region that has just joined, or has no replicas, would be rejected.
    #[test]
    fn a_local_quorum_without_local_replicas_is_a_majority_of_all() {
        let regions = [2, 2, 2, 3, 3];
        assert_eq!(
            state(Quorum::Local, &regions, &[0, 1], &[]),
            QuorumState::Pending
        );
        assert_eq!(
            state(Quorum::Local, &regions, &[0, 1, 3], &[]),
            QuorumState::Reached
        );
    }

    #[test]
    fn an_each_quorum_needs_every_region() {
        let regions = [1, 1, 1, 2, 2, 2];
        assert_eq!(
            state(Quorum::Each, &regions, &[0, 1, 3], &[]),
            QuorumState::Pending
        );
        assert_eq!(
            state(Quorum::Each, &regions, &[0, 1, 3, 5], &[2]),
            QuorumState::Reached
        );
        assert_eq!(
            state(Quorum::Each, &regions, &[0, 1], &[3, 4]),
            QuorumState::Unreachable
        );
    }

    #[test]
    fn an_impossible_quorum_is_rejected_with_the_reason() {
        let rejected = |q| match QuorumSpec::new("w", q, &replicas(&[2, 2, 2]), 1, false) {
            Err(Rejection::InvalidArgument(why)) => why,
            other => panic!("{other:?}"),
        };
        assert!(rejected(Quorum::Count(4)).contains("w=4"));
        assert!(rejected(Quorum::Count(0)).contains("at least 1"));
        assert_eq!(
            QuorumSpec::new("pw", Quorum::Count(0), &replicas(&[1]), 1, true),
            Ok(QuorumSpec::default())
        );
    }

    #[test]
    fn a_shortage_covers_only_the_regions_that_lack_replicas() {
        let replicas = replicas(&[1, 1, 1, 2, 2, 3, 3]);
        let shortfall = |quorum, up: &[u64]| {
            let needed = QuorumSpec::new("w", quorum, &replicas, 1, false).expect("a valid quorum");
            needed.shortfall(|n, _| up.contains(&n.0))
        };
        assert_eq!(shortfall(Quorum::Each, &[0, 1, 3, 4, 5, 6]), None);
        let short = shortfall(Quorum::Each, &[0, 1, 3, 4, 6]).expect("region 3 lacks one");
        assert_eq!((short.needed, short.responded), (2, 1));
        let members = [(NodeId(5), false), (NodeId(6), true)];
        assert_eq!(short.members, SmallMap::from_iter(members));
        let short = shortfall(Quorum::Majority, &[0, 1, 2]).expect("one is missing");
        assert_eq!((short.needed, short.responded), (4, 3));
        assert_eq!(short.members.len(), 7);
    }

    #[test]
    fn quorums_are_described_in_words() {
        let describe = |quorum| {
            let regions = replicas(&[1, 1, 1, 2, 2]);
            let spec = QuorumSpec::new("r", quorum, &regions, 1, true);
            spec.expect("a valid quorum")
                .describe("r", quorum, &regions)
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(describe(Quorum::Count(2)), some("r=2 of 5"));
        assert_eq!(describe(Quorum::All), some("r=5 of 5"));
        assert_eq!(
            describe(Quorum::Local),
            some("r=2 of 3 in the local region")
        );
        assert_eq!(
            describe(Quorum::Each),
            some("r=2 of 3 and 2 of 2, by region")
        );
        assert_eq!(describe(Quorum::Count(0)), None);
    }

    #[test]
    fn an_empty_quorum_is_always_reached() {
        assert_eq!(
            QuorumSpec::default().quorum_state(|_| false, |_| true),
            QuorumState::Reached
        );
    }
}

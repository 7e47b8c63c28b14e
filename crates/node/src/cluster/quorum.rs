//! Quorum arithmetic: which nodes must respond to a request, and whether they have. The request
//! state and its timers are in `coordinator`.

use quorate_protocol::{Quorum, Rejection};
use quorate_ring::NodeId;
use smallvec::{SmallVec, smallvec};

use crate::small_map::SmallMap;

/// A list with one entry per replica of a key. It can have any length, and allocates only beyond
/// the default replication factor.
pub(crate) type PerReplica<T> = SmallVec<[T; 3]>;

/// A replica that counts towards a request's quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReplicaNode {
    pub node: NodeId,
    /// The index of the node's region.
    pub region: u16,
    /// Whether the node was declared dead. A dead replica still counts towards the majority size,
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
    /// Combines the states of two quorums that are both required.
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

/// The reason why a request failed to reach its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QuorumFailure {
    /// Too many nodes rejected the request or became unreachable.
    Unreachable,
    /// The request has reached its deadline.
    TimedOut,
}

/// The nodes that are missing for a quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct QuorumShortfall {
    /// The number of responses required by the first replica group that lacks its quorum.
    pub(crate) needed: u32,
    /// The number of responses received from the first replica group that lacks its quorum.
    pub(crate) responded: u32,
    /// The members of all replica groups that lack their quorum, and whether each has responded.
    pub(crate) members: SmallMap<NodeId, bool>,
}

/// A quorum requirement. The nodes form groups, for example one per region, and the quorum is met
/// when every group has its required number of responses. A group lists each node once, so its
/// responses come from distinct nodes.
///
/// If a group's surviving nodes are not a majority, responses from all of them suffice, because
/// they hold all the remaining data.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct QuorumSpec {
    groups: SmallVec<[QuorumGroup; 1]>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct QuorumGroup {
    members: PerReplica<NodeId>,
    need: usize,
    /// Whether the group consists of the replicas of one region. In such a group, a fallback from
    /// another region cannot replace a primary.
    regional: bool,
}

/// Returns the number of replicas not declared dead, or `None` if they form a majority.
pub(crate) fn surviving_minority<'a>(
    replicas: impl Iterator<Item = &'a ReplicaNode> + Clone,
) -> Option<usize> {
    let survivors = replicas.clone().filter(|replica| !replica.is_dead).count();
    (survivors <= replicas.count() / 2).then_some(survivors)
}

/// Returns the region that decides the exclusive writes to these replicas: the first one in the
/// preference list whose replicas were not all declared dead.
pub(crate) fn home_region(replicas: &[ReplicaNode]) -> Option<u16> {
    let mut regions = replicas.iter().map(|replica| replica.region);
    regions.find(|region| {
        replicas
            .iter()
            .any(|it| it.region == *region && !it.is_dead)
    })
}

impl QuorumGroup {
    fn new<'a>(
        replicas: impl Iterator<Item = &'a ReplicaNode> + Clone,
        need: usize,
        regional: bool,
    ) -> QuorumGroup {
        let minority = surviving_minority(replicas.clone());
        // Without a surviving majority, a dead replica does not count even if it is still running
        // and acknowledges a write, because it might hold the only copy.
        let members = replicas
            .filter(|replica| minority.is_none() || !replica.is_dead)
            .map(|replica| replica.node)
            .collect();
        QuorumGroup {
            members,
            need: need.min(minority.unwrap_or(usize::MAX)),
            regional,
        }
    }

    fn count_responses(&self, responded: impl Fn(NodeId, bool) -> bool) -> usize {
        self.members
            .iter()
            .filter(|node| responded(**node, self.regional))
            .count()
    }

    fn quorum_state(
        &self,
        responded: impl Fn(NodeId, bool) -> bool,
        failed: impl Fn(NodeId, bool) -> bool,
    ) -> QuorumState {
        let mut responses = 0;
        let mut failures = 0;
        for node in &self.members {
            if responses >= self.need {
                break;
            }
            if responded(*node, self.regional) {
                responses += 1;
            } else if failed(*node, self.regional) {
                failures += 1;
            }
        }
        if responses >= self.need {
            QuorumState::Reached
        } else if self.members.len() - failures < self.need {
            QuorumState::Unreachable
        } else {
            QuorumState::Pending
        }
    }
}

impl QuorumSpec {
    /// Builds the requirement for a quorum parameter such as `w=each_quorum`. `region` is the local
    /// region, and `name` is the parameter name for error messages.
    ///
    /// # Errors
    /// Fails if the quorum can never be met, or if it is zero and `may_be_zero` is false.
    pub(crate) fn new(
        name: &str,
        quorum: Quorum,
        replicas: &[ReplicaNode],
        region: u16,
        may_be_zero: bool,
    ) -> Result<Self, Rejection> {
        let any_of = |need| QuorumGroup::new(replicas.iter(), need, false);
        let majority_in = |region: u16| {
            let members = replicas.iter().filter(|replica| replica.region == region);
            let need = members.clone().count() / 2 + 1;
            QuorumGroup::new(members, need, true)
        };
        let majority = || any_of(replicas.len() / 2 + 1);
        let groups = match quorum {
            Quorum::Count(0) if may_be_zero => SmallVec::new(),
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
            Quorum::Count(count) => smallvec![any_of(usize::from(count))],
            Quorum::Majority => smallvec![majority()],
            Quorum::All => smallvec![any_of(replicas.len())],
            Quorum::Local => {
                let group = majority_in(region);
                // Fall back to a majority of all replicas if the bucket has none in this region.
                if group.members.is_empty() {
                    smallvec![majority()]
                } else {
                    smallvec![group]
                }
            }
            Quorum::Each => {
                let mut regions: Vec<u16> = replicas.iter().map(|replica| replica.region).collect();
                regions.sort_unstable();
                regions.dedup();
                regions.into_iter().map(majority_in).collect()
            }
        };
        Ok(QuorumSpec { groups })
    }

    /// The majority that decides an exclusive write to these replicas: in `local_region` if given,
    /// and otherwise in their home region. It requires nothing if that region has no replicas.
    pub(crate) fn exclusive_majority(replicas: &[ReplicaNode], local_region: Option<u16>) -> Self {
        let region = local_region.or_else(|| home_region(replicas));
        let members = replicas.iter().filter(|it| Some(it.region) == region);
        let groups = match members.clone().count() {
            0 => SmallVec::new(),
            count => smallvec![QuorumGroup::new(members, count / 2 + 1, true)],
        };
        QuorumSpec { groups }
    }

    /// Requires the same number of responses, but only from the nodes that satisfy `is_counted`.
    #[must_use]
    pub(crate) fn restricted_to(mut self, is_counted: impl Fn(NodeId) -> bool) -> QuorumSpec {
        for group in &mut self.groups {
            group.members.retain(|node| is_counted(*node));
        }
        self
    }

    /// Combines two quorum requirements into one that requires both.
    #[must_use]
    pub(crate) fn and(mut self, other: QuorumSpec) -> QuorumSpec {
        if self.groups.is_empty() {
            return other;
        }
        self.groups.extend(other.groups);
        self
    }

    /// Evaluates the quorum, given which nodes have `responded` and which have `failed`
    /// permanently. A node that matches both counts as having responded.
    #[must_use]
    pub(crate) fn quorum_state(
        &self,
        responded: impl Fn(NodeId) -> bool,
        failed: impl Fn(NodeId) -> bool,
    ) -> QuorumState {
        self.quorum_state_by_region(|node, _| responded(node), |node, _| failed(node))
    }

    /// Like [`QuorumSpec::quorum_state`], but the predicates also receive whether the group is
    /// limited to one region.
    pub(crate) fn quorum_state_by_region(
        &self,
        responded: impl Fn(NodeId, bool) -> bool,
        failed: impl Fn(NodeId, bool) -> bool,
    ) -> QuorumState {
        let mut state = QuorumState::Reached;
        for group in &self.groups {
            state = state.and(group.quorum_state(&responded, &failed));
        }
        state
    }

    /// Returns what the quorum still lacks, or `None` if it is met. `responded` receives a node,
    /// and whether its group is limited to one region.
    pub(crate) fn shortfall(
        &self,
        responded: impl Fn(NodeId, bool) -> bool,
    ) -> Option<QuorumShortfall> {
        let incomplete = self
            .groups
            .iter()
            .filter(|group| group.count_responses(&responded) < group.need);
        let first = incomplete.clone().next()?;
        let mut members = SmallMap::new();
        for group in incomplete {
            for node in &group.members {
                members.insert(*node, responded(*node, group.regional));
            }
        }
        Some(QuorumShortfall {
            needed: first.need as u32,
            responded: first.count_responses(&responded) as u32,
            members,
        })
    }

    /// Whether a response from `node` counts towards the quorum.
    #[must_use]
    pub(crate) fn counts_towards_quorum(&self, node: NodeId) -> bool {
        self.groups.iter().any(|g| g.members.contains(&node))
    }

    /// Formats the quorum, such as `r=2 of 3`. Returns `None` if it requires no node. `quorum` and
    /// `replicas` must be the values from which it was built.
    #[must_use]
    pub(crate) fn describe(
        &self,
        name: &str,
        quorum: Quorum,
        replicas: &[ReplicaNode],
    ) -> Option<String> {
        let counts: Vec<String> = self
            .groups
            .iter()
            .filter(|g| g.need > 0)
            .map(|g| format!("{} of {}", g.need, g.members.len()))
            .collect();
        if counts.is_empty() {
            return None;
        }
        let scope = match quorum {
            Quorum::Local if self.groups.iter().all(|g| g.members.len() < replicas.len()) => {
                " in the local region"
            }
            Quorum::Each => ", by region",
            _ => "",
        };
        Some(format!("{name}={}{scope}", counts.join(" and ")))
    }

    /// The largest response count that any group requires, for user-facing messages.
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

    fn state(quorum: Quorum, regions: &[u16], responded: &[u64], failed: &[u64]) -> QuorumState {
        QuorumSpec::new("r", quorum, &replicas(regions), 1, false)
            .expect("a valid quorum")
            .quorum_state(|n| responded.contains(&n.0), |n| failed.contains(&n.0))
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

    /// Dead replicas took part in earlier writes, so they count towards the majority size. Without
    /// a surviving majority, responses from all remaining replicas suffice.
    #[test]
    fn dead_replicas_count_until_no_majority_is_left() {
        let needed = |dead: &[usize], total: usize, quorum| {
            let mut replicas = replicas(&vec![1; total]);
            dead.iter()
                .for_each(|index| replicas[*index].is_dead = true);
            let spec = QuorumSpec::new("r", quorum, &replicas, 1, false);
            spec.expect("a valid quorum").needed()
        };
        assert_eq!(needed(&[0], 3, Quorum::Majority), 2);
        assert_eq!(needed(&[0, 1], 3, Quorum::Majority), 1);
        assert_eq!(needed(&[0, 1, 2], 3, Quorum::Majority), 0);
        assert_eq!(needed(&[0], 3, Quorum::All), 3);
        assert_eq!(needed(&[0, 1, 2], 6, Quorum::Majority), 3);
        assert_eq!(needed(&[0, 1], 3, Quorum::Each), 1);
        // A replica that was contacted before it was declared dead may still respond, but does not
        // count.
        let mut half = replicas(&[1, 1]);
        half[0].is_dead = true;
        let needed =
            QuorumSpec::new("w", Quorum::Majority, &half, 1, false).expect("a valid quorum");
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

    /// Without this rule, a region that has just joined, or has no replicas, would reject all
    /// `local_quorum` requests.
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
            Err(Rejection::InvalidArgument(message)) => message,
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
    fn a_quorum_can_have_hundreds_of_replicas() {
        let regions: Vec<u16> = (0..300).map(|node| node % 3).collect();
        let nodes: Vec<u64> = (0..300).collect();
        for (quorum, needed) in [(Quorum::Majority, 151), (Quorum::Each, 153)] {
            let after = |count: usize| state(quorum, &regions, &nodes[..count], &[]);
            assert_eq!(after(needed - 1), QuorumState::Pending);
            assert_eq!(after(needed), QuorumState::Reached);
            assert_eq!(
                state(quorum, &regions, &[], &nodes[..150]),
                QuorumState::Unreachable
            );
        }
    }

    #[test]
    fn an_empty_quorum_is_always_reached() {
        assert_eq!(
            QuorumSpec::default().quorum_state(|_| false, |_| true),
            QuorumState::Reached
        );
    }
}

//! Whether the quorums of one partition can be met. This mirrors the rules of coordinators, in
//! `cluster/quorum.rs` and `coordinator/requirements.rs` of the node crate.

use std::collections::BTreeSet;

use quorate_protocol::{BucketQuorums, LiveLayouts, Quorum, VnodeId};
use quorate_ring::{Keyspace, NodeId, NodeSpec, Partition};

use super::permissions::{Capability, NodeCapabilities};

/// The replicas of one partition of a keyspace.
pub(super) struct PartitionReplicas<'a> {
    live: &'a LiveLayouts,
    permissions: &'a NodeCapabilities<'a>,
    /// The nodes that may store hints for the keyspace.
    fallbacks: &'a [&'a NodeSpec],
    vnode: VnodeId,
    is_linearizable: bool,
    /// The primaries in each live layout, including dead nodes.
    by_layout: Vec<Vec<&'a NodeSpec>>,
    /// The index of the layout that reads use.
    read_layout: usize,
}

/// One of the quorums that a request must meet.
#[derive(Clone, Copy)]
struct QuorumRequirement<'a> {
    quorum: Quorum,
    permission: Capability,
    sloppy: bool,
    /// The region to which `local_quorum` refers.
    region: &'a str,
}

impl<'a> PartitionReplicas<'a> {
    pub(super) fn new(
        live: &'a LiveLayouts,
        permissions: &'a NodeCapabilities<'a>,
        fallbacks: &'a [&'a NodeSpec],
        keyspace: &Keyspace,
        partition: Partition,
    ) -> Self {
        let by_layout: Vec<Vec<_>> = live
            .all()
            .map(|layout| {
                layout
                    .primaries(partition, keyspace)
                    .into_iter()
                    .filter_map(|id| live.node(id))
                    .collect()
            })
            .collect();
        let last_complete = live.changes.iter().rposition(|change| change.is_complete());
        let preferred = last_complete.map_or(0, |index| index + 1);
        let has_survivor =
            |index: usize| by_layout[index].iter().any(|node| !live.is_dead(node.id));
        let read_layout = if has_survivor(preferred) {
            preferred
        } else {
            (0..by_layout.len())
                .rfind(|&index| has_survivor(index))
                .unwrap_or(preferred)
        };
        PartitionReplicas {
            live,
            permissions,
            fallbacks,
            vnode: VnodeId {
                partition,
                keyspace: keyspace.id(),
            },
            is_linearizable: keyspace.is_linearizable,
            read_layout,
            by_layout,
        }
    }

    /// Whether a get sent to a node in `region` would succeed.
    pub(super) fn can_read(&self, quorums: BucketQuorums, region: &str) -> bool {
        if self.is_linearizable && !self.has_consensus(Capability::Vote) {
            return false;
        }
        let readers = self.readers();
        self.succeeds_in_coordinating_region(quorums, region, |region| {
            let needed = |quorum| -> usize {
                self.quorum_groups(readers, quorum, region)
                    .into_iter()
                    .map(|group| group.needed)
                    .sum()
            };
            let permission = if needed(quorums.r) > 1 || needed(quorums.pr) > 0 {
                Capability::QuorumRead
            } else {
                Capability::WeakRead
            };
            let is_met = |quorum, sloppy| {
                let requirement = QuorumRequirement {
                    quorum,
                    permission,
                    sloppy,
                    region,
                };
                self.is_met(readers, requirement)
            };
            // At least one primary must respond, because fallbacks do not hold the key's full
            // state.
            readers.iter().any(|node| self.allows(node.id, permission))
                && is_met(quorums.r, quorums.sloppy)
                && is_met(quorums.pr, false)
        })
    }

    /// Whether a put sent to a node in `region` would succeed.
    pub(super) fn can_write(&self, quorums: BucketQuorums, region: &str) -> bool {
        if self.is_linearizable && !self.has_consensus(Capability::VoteOnWrite) {
            return false;
        }
        self.succeeds_in_coordinating_region(quorums, region, |region| {
            let is_met = |quorum, sloppy| {
                let requirement = QuorumRequirement {
                    quorum,
                    permission: Capability::Write,
                    sloppy,
                    region,
                };
                self.is_met_in_all_layouts(requirement)
            };
            self.has_write_coordinator(quorums, region)
                && is_met(quorums.w, quorums.sloppy)
                && is_met(quorums.dw, quorums.sloppy)
                && is_met(quorums.pw, false)
        })
    }

    /// Whether a node may coordinate a put. A local quorum prefers the primaries of its region, and
    /// a fallback coordinates only if no primary is running.
    fn has_write_coordinator(&self, quorums: BucketQuorums, region: &str) -> bool {
        let mut candidates = self.readers().to_vec();
        candidates
            .retain(|node| !self.live.is_dead(node.id) && self.permissions.is_running(node.id));
        let is_local =
            !self.is_linearizable && [quorums.w, quorums.pw, quorums.dw].contains(&Quorum::Local);
        if is_local && candidates.iter().any(|node| node.region == region) {
            candidates.retain(|node| node.region == region);
        }
        if candidates.is_empty() {
            candidates.extend(self.fallbacks);
        }
        candidates
            .iter()
            .any(|node| self.allows(node.id, Capability::CoordinateWrite))
    }

    fn readers(&self) -> &[&'a NodeSpec] {
        &self.by_layout[self.read_layout]
    }

    fn allows(&self, node: NodeId, permission: Capability) -> bool {
        !self.live.is_dead(node) && self.permissions.allows(node, self.vnode, permission)
    }

    /// Whether there is a proposer, and a majority of voters in each live layout (rule L11).
    fn has_consensus(&self, permission: Capability) -> bool {
        self.readers()
            .iter()
            .any(|node| self.allows(node.id, Capability::Propose))
            && self.is_met_in_all_layouts(QuorumRequirement {
                quorum: Quorum::Majority,
                permission,
                sloppy: false,
                region: "",
            })
    }

    /// Evaluates `succeeds` for the region that coordinates the request. This is the client's
    /// region, unless the request is sloppy and all primaries there are down, in which case it is
    /// forwarded to another region.
    fn succeeds_in_coordinating_region(
        &self,
        quorums: BucketQuorums,
        region: &str,
        succeeds: impl Fn(&str) -> bool,
    ) -> bool {
        let running: Vec<_> = self
            .readers()
            .iter()
            .filter(|node| self.permissions.is_running(node.id))
            .collect();
        let has_replicas = self.readers().iter().any(|node| node.region == region);
        let is_forwarded = quorums.sloppy
            && has_replicas
            && !running.is_empty()
            && running.iter().all(|node| node.region != region);
        if is_forwarded {
            running.iter().any(|node| succeeds(&node.region))
        } else {
            succeeds(region)
        }
    }

    fn is_met_in_all_layouts(&self, requirement: QuorumRequirement<'_>) -> bool {
        self.by_layout
            .iter()
            .filter(|primaries| !primaries.is_empty())
            .all(|primaries| self.is_met(primaries, requirement))
    }

    fn is_met(&self, primaries: &[&'a NodeSpec], requirement: QuorumRequirement<'_>) -> bool {
        let groups = self.quorum_groups(primaries, requirement.quorum, requirement.region);
        groups.iter().all(|group| {
            let usable = group
                .members
                .iter()
                .filter(|node| self.allows(node.id, requirement.permission));
            let missing = group.needed.saturating_sub(usable.count());
            missing == 0
                || (requirement.sloppy
                    && !self.is_linearizable
                    && self.has_fallbacks(missing, group.region, requirement.permission))
        })
    }

    /// Whether at least `count` machines without a replica have a node that can act as a fallback.
    fn has_fallbacks(&self, count: usize, region: Option<&str>, permission: Capability) -> bool {
        let replicas = self
            .by_layout
            .iter()
            .flatten()
            .filter(|node| !self.live.is_dead(node.id));
        let mut machines: BTreeSet<_> = replicas.map(|node| node.machine_name()).collect();
        let usable = self.fallbacks.iter().filter(|node| {
            region.is_none_or(|region| node.region == region)
                && self.allows(node.id, permission)
                && machines.insert(node.machine_name())
        });
        usable.take(count).count() == count
    }

    /// Splits a quorum into groups of primaries, each with its own required count.
    fn quorum_groups(
        &self,
        primaries: &[&'a NodeSpec],
        quorum: Quorum,
        region: &str,
    ) -> Vec<QuorumGroup<'a>> {
        let count = primaries.len();
        let all = |needed: usize| self.build_group(primaries.to_vec(), needed.min(count), None);
        let majority_in = |region: &'a str| {
            let members: Vec<_> = primaries
                .iter()
                .copied()
                .filter(|node| node.region == region)
                .collect();
            let needed = members.len() / 2 + 1;
            self.build_group(members, needed, Some(region))
        };
        let majority = count / 2 + 1;
        let regions: BTreeSet<_> = primaries
            .iter()
            .copied()
            .map(|n| n.region.as_str())
            .collect();
        match quorum {
            // A linearizable bucket needs at least a majority of all primaries (rule L2).
            Quorum::Count(needed) if self.is_linearizable => {
                vec![all(majority.max(usize::from(needed)))]
            }
            Quorum::Count(needed) => vec![all(usize::from(needed))],
            Quorum::Majority => vec![all(majority)],
            Quorum::All => vec![all(count)],
            Quorum::Local => match regions.get(region) {
                Some(region) if !self.is_linearizable => vec![majority_in(region)],
                _ => vec![all(majority)],
            },
            Quorum::Each => regions.into_iter().map(majority_in).collect(),
        }
    }

    /// Builds a quorum group. If the members that are not declared dead are not a majority, the
    /// required count is capped at their number.
    fn build_group(
        &self,
        members: Vec<&'a NodeSpec>,
        needed: usize,
        region: Option<&'a str>,
    ) -> QuorumGroup<'a> {
        let alive = members
            .iter()
            .filter(|node| !self.live.is_dead(node.id))
            .count();
        let has_majority = alive > members.len() / 2;
        QuorumGroup {
            needed: if has_majority {
                needed
            } else {
                needed.min(alive)
            },
            members,
            region,
        }
    }
}

/// A group of primaries, of which `needed` must respond.
struct QuorumGroup<'a> {
    members: Vec<&'a NodeSpec>,
    needed: usize,
    /// The region from which fallbacks must come, if the group is limited to one region.
    region: Option<&'a str>,
}

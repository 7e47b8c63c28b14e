//! Whether the quorums of one partition can be met. This mirrors the rules of coordinators, in
//! `cluster/quorum.rs` and `coordinator/requirements.rs` of the node crate.

use std::collections::BTreeSet;

use quorate_protocol::{BucketQuorums, LiveLayouts, Quorum, VnodeId};
use quorate_ring::{Keyspace, Layout, NodeId, NodeSpec, Partition};

use super::permissions::{Capability, NodeCapabilities};

/// The replicas of one partition of a keyspace.
pub(super) struct PartitionReplicas<'a> {
    live: &'a LiveLayouts,
    permissions: &'a NodeCapabilities<'a>,
    /// The nodes that may store hints of the set.
    fallbacks: &'a [&'a NodeSpec],
    vnode: VnodeId,
    is_linearizable: bool,
    /// The primaries in each live layout, including dead nodes.
    by_layout: Vec<Vec<&'a NodeSpec>>,
    /// The index of the layout that reads use.
    read_layout: usize,
}

/// One quorum of a request.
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
        set: &Keyspace,
        partition: Partition,
    ) -> Self {
        let primaries = |layout: &Layout| {
            let ids = layout.primaries(partition, set).into_iter();
            Vec::from_iter(ids.filter_map(|id| live.node(id)))
        };
        let by_layout = Vec::from_iter(live.all().map(primaries));
        let complete = live.changes.iter().rposition(|change| change.is_complete());
        let read = complete.map_or(0, |at| at + 1);
        let has_survivor = |at: &usize| by_layout[*at].iter().any(|node| !live.is_dead(node.id));
        let latest = || (0..by_layout.len()).rfind(has_survivor);
        let read_layout = Some(read).filter(has_survivor).or_else(latest);
        PartitionReplicas {
            live,
            permissions,
            fallbacks,
            vnode: VnodeId {
                partition,
                keyspace: set.id(),
            },
            is_linearizable: set.is_linearizable,
            read_layout: read_layout.unwrap_or(read),
            by_layout,
        }
    }

    /// Whether a get succeeds that a client sends to a node of `region`.
    pub(super) fn can_read(&self, quorums: BucketQuorums, region: &str) -> bool {
        if self.is_linearizable && !self.has_consensus(Capability::Vote) {
            return false;
        }
        let readers = self.readers();
        self.in_coordinating_region(quorums, region, |region| {
            let needed = |quorum| -> usize {
                let groups = self.groups(readers, quorum, region).into_iter();
                groups.map(|group| group.needed).sum()
            };
            let permission = if needed(quorums.r) > 1 || needed(quorums.pr) > 0 {
                Capability::QuorumRead
            } else {
                Capability::WeakRead
            };
            let is_met = |quorum, sloppy| {
                let demand = QuorumRequirement {
                    quorum,
                    permission,
                    sloppy,
                    region,
                };
                self.is_met(readers, demand)
            };
            // Fallbacks alone do not know the value of a key.
            readers.iter().any(|node| self.allows(node.id, permission))
                && is_met(quorums.r, quorums.sloppy)
                && is_met(quorums.pr, false)
        })
    }

    /// Whether a put succeeds that a client sends to a node of `region`.
    pub(super) fn can_write(&self, quorums: BucketQuorums, region: &str) -> bool {
        if self.is_linearizable && !self.has_consensus(Capability::VoteOnWrite) {
            return false;
        }
        self.in_coordinating_region(quorums, region, |region| {
            let is_met = |quorum, sloppy| {
                let demand = QuorumRequirement {
                    quorum,
                    permission: Capability::Write,
                    sloppy,
                    region,
                };
                self.is_met_in_all_layouts(demand)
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
        let mut candidates = candidates.iter();
        candidates.any(|node| self.allows(node.id, Capability::CoordinateWrite))
    }

    fn readers(&self) -> &[&'a NodeSpec] {
        &self.by_layout[self.read_layout]
    }

    fn allows(&self, node: NodeId, permission: Capability) -> bool {
        !self.live.is_dead(node) && self.permissions.allows(node, self.vnode, permission)
    }

    /// Whether there is a proposer, and a majority of voters in each live layout (rule L11).
    fn has_consensus(&self, permission: Capability) -> bool {
        let mut readers = self.readers().iter();
        readers.any(|node| self.allows(node.id, Capability::Propose))
            && self.is_met_in_all_layouts(QuorumRequirement {
                quorum: Quorum::Majority,
                permission,
                sloppy: false,
                region: "",
            })
    }

    /// Checks a request for the region whose quorum counts. That is the client's region, unless the
    /// request is sloppy and all primaries there are down. It then goes to another region.
    fn in_coordinating_region(
        &self,
        quorums: BucketQuorums,
        region: &str,
        succeeds: impl Fn(&str) -> bool,
    ) -> bool {
        let readers = self.readers().iter();
        let running = Vec::from_iter(readers.filter(|node| self.permissions.is_running(node.id)));
        let has_copies = self.readers().iter().any(|node| node.region == region);
        let moves = quorums.sloppy
            && has_copies
            && !running.is_empty()
            && running.iter().all(|node| node.region != region);
        if moves {
            running.iter().any(|node| succeeds(&node.region))
        } else {
            succeeds(region)
        }
    }

    fn is_met_in_all_layouts(&self, demand: QuorumRequirement<'_>) -> bool {
        let mut layouts = self.by_layout.iter().filter(|all| !all.is_empty());
        layouts.all(|primaries| self.is_met(primaries, demand))
    }

    fn is_met(&self, primaries: &[&'a NodeSpec], demand: QuorumRequirement<'_>) -> bool {
        let groups = self.groups(primaries, demand.quorum, demand.region);
        groups.iter().all(|group| {
            let members = group.members.iter();
            let usable = members.filter(|node| self.allows(node.id, demand.permission));
            let missing = group.needed.saturating_sub(usable.count());
            missing == 0
                || (demand.sloppy
                    && !self.is_linearizable
                    && self.has_fallbacks(missing, group.region, demand.permission))
        })
    }

    /// Whether this many machines without a replica have a node that can act as a fallback.
    fn has_fallbacks(&self, count: usize, region: Option<&str>, permission: Capability) -> bool {
        let replicas = self.by_layout.iter().flatten();
        let replicas = replicas.filter(|node| !self.live.is_dead(node.id));
        let mut machines = BTreeSet::from_iter(replicas.map(|node| node.machine_name()));
        let usable = self.fallbacks.iter().filter(|node| {
            region.is_none_or(|region| node.region == region)
                && self.allows(node.id, permission)
                && machines.insert(node.machine_name())
        });
        usable.take(count).count() == count
    }

    /// The groups of primaries that a quorum consists of.
    fn groups(
        &self,
        primaries: &[&'a NodeSpec],
        quorum: Quorum,
        region: &str,
    ) -> Vec<QuorumGroup<'a>> {
        let count = primaries.len();
        let all = |needed: usize| self.group(primaries.to_vec(), needed.min(count), None);
        let majority_in = |region: &'a str| {
            let members = primaries.iter().copied();
            let members = Vec::from_iter(members.filter(|node| node.region == region));
            let needed = members.len() / 2 + 1;
            self.group(members, needed, Some(region))
        };
        let majority = count / 2 + 1;
        let regions = BTreeSet::from_iter(primaries.iter().copied().map(|n| n.region.as_str()));
        match quorum {
            // A linearizable bucket needs at least a majority of all primaries (rule L2).
            Quorum::Count(needed) if self.is_linearizable => {
                vec![all(majority.max(usize::from(needed)))]
            }
            Quorum::Count(needed) => vec![all(usize::from(needed))],
            Quorum::Majority => vec![all(majority)],
            Quorum::All => vec![all(count)],
            Quorum::Local => match regions.get(region).filter(|_| !self.is_linearizable) {
                Some(region) => vec![majority_in(region)],
                None => vec![all(majority)],
            },
            Quorum::Each => regions.into_iter().map(majority_in).collect(),
        }
    }

    /// If the members that are not dead are no majority, all of them together are enough.
    fn group(
        &self,
        members: Vec<&'a NodeSpec>,
        needed: usize,
        region: Option<&'a str>,
    ) -> QuorumGroup<'a> {
        let alive = members.iter().filter(|node| !self.live.is_dead(node.id));
        let alive = alive.count();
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

/// Primaries of which a quorum needs some.
struct QuorumGroup<'a> {
    members: Vec<&'a NodeSpec>,
    needed: usize,
    /// The region of all members, if only fallbacks from there can replace them.
    region: Option<&'a str>,
}

//! The operations that each node and vnode may perform, according to its reported status.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ClusterStatus, LifecycleState, NodeStatus, VnodeId};
use quorate_ring::NodeId;

// ---- Nodes ----

fn may_coordinate(node: &NodeStatus) -> bool {
    node.maintenance.state >= LifecycleState::Verifying
}

fn may_serve_weak_reads(node: &NodeStatus) -> bool {
    node.maintenance.state >= LifecycleState::Verifying
}

fn may_serve_quorum_reads(node: &NodeStatus) -> bool {
    node.maintenance.state.serves_quorum_reads()
}

fn may_accept_writes(node: &NodeStatus) -> bool {
    !node.has_failed_disk && node.disk_free_bytes >= node.disk_reserve_bytes
}

fn may_vote(node: &NodeStatus) -> bool {
    node.maintenance.state >= LifecycleState::Learner && !node.has_failed_disk
}

fn may_vote_on_layouts(node: &NodeStatus) -> bool {
    node.maintenance.state == LifecycleState::Active && !node.has_failed_disk
}

fn may_propose(node: &NodeStatus) -> bool {
    may_vote(node) && node.clock_fault.is_none()
}

/// Whether a node and all its vnodes have every permission.
pub(super) fn is_unrestricted(node: &NodeStatus) -> bool {
    may_serve_weak_reads(node)
        && may_serve_quorum_reads(node)
        && may_accept_writes(node)
        && may_propose(node)
        && may_vote_on_layouts(node)
        && node
            .keyspaces
            .iter()
            .all(|keyspace| keyspace.recovering.is_empty() && keyspace.non_voting.is_empty())
}

// ---- Vnodes ----

/// The capability that a request requires of a replica.
#[derive(Clone, Copy, Debug)]
pub(super) enum Capability {
    /// Serve a read with `r=1`.
    WeakRead,
    QuorumRead,
    /// Store a write as a replica.
    Write,
    CoordinateWrite,
    /// Vote in a Paxos round that stores no values.
    Vote,
    /// Vote in a Paxos round that stores values.
    VoteOnWrite,
    Propose,
}

/// The permissions of all nodes.
pub(super) struct NodeCapabilities<'a> {
    statuses: BTreeMap<NodeId, &'a NodeStatus>,
    /// Nodes that reported no status, but are reachable from other nodes. They count as healthy.
    cut_off: &'a BTreeSet<NodeId>,
}

impl<'a> NodeCapabilities<'a> {
    pub(super) fn new(status: &'a ClusterStatus, cut_off: &'a BTreeSet<NodeId>) -> Self {
        let statuses = status.nodes.iter().map(|node| (NodeId(node.id), node));
        NodeCapabilities {
            statuses: statuses.collect(),
            cut_off,
        }
    }

    fn check(&self, node: NodeId, rule: impl Fn(&NodeStatus) -> bool) -> bool {
        match self.statuses.get(&node) {
            Some(status) => rule(status),
            None => self.cut_off.contains(&node),
        }
    }

    pub(super) fn is_running(&self, node: NodeId) -> bool {
        self.check(node, |_| true)
    }

    pub(super) fn may_vote_on_layouts(&self, node: NodeId) -> bool {
        self.check(node, may_vote_on_layouts)
    }

    /// Whether a node has a permission for a vnode, as a primary or as a fallback.
    pub(super) fn allows(&self, node: NodeId, vnode: VnodeId, permission: Capability) -> bool {
        self.check(node, |node| {
            let keyspace = node
                .keyspaces
                .iter()
                .find(|keyspace| keyspace.keyspace == vnode.keyspace);
            let contains_partition =
                |partitions: &[u16]| partitions.binary_search(&vnode.partition.0).is_ok();
            let is_complete =
                !keyspace.is_some_and(|keyspace| contains_partition(&keyspace.recovering));
            let is_voter = may_vote(node)
                && !keyspace.is_some_and(|keyspace| contains_partition(&keyspace.non_voting));
            match permission {
                Capability::WeakRead => may_serve_weak_reads(node) && is_complete,
                Capability::QuorumRead => may_serve_quorum_reads(node) && is_complete,
                Capability::Write => may_accept_writes(node),
                Capability::CoordinateWrite => may_coordinate(node) && may_accept_writes(node),
                Capability::Vote => is_voter,
                Capability::VoteOnWrite => is_voter && may_accept_writes(node),
                Capability::Propose => may_propose(node) && is_complete,
            }
        })
    }
}

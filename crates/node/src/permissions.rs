//! The permission table: what a node and its vnodes may do in each lifecycle state.
//!
//! An action needs the permission of the node's state, of its role and, if it concerns a vnode, of
//! that vnode's state. `context::lifecycle` owns the node's state and role, and
//! `context::completeness` the states of vnodes. `docs/design/lifecycle.md` explains the rules.

use quorate_protocol::{LifecycleState, Rejection};

/// The place of a node in the live layouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Role {
    /// No live layout contains the node.
    NonMember,
    /// A new layout contains the node, and it has not finished its bootstrap.
    Joining,
    #[default]
    Member,
    /// An operator has declared the node dead.
    Dead,
}

/// Whether a vnode has all its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VnodeState {
    /// It may lack data, and may have forgotten Paxos votes.
    Recovering,
    /// It is new on this node and lacks data, but remembers all its votes.
    Bootstrapping,
    Complete,
}

/// Something that a node needs permission for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Permission {
    /// Store a write as a replica.
    AcceptWrites,
    /// Show the layouts and the buckets, and coordinate requests for the cluster's own bucket.
    /// Operators need this to remove lost nodes.
    Administer,
    ProposeLayouts,
    /// Coordinate any other request (rule L1).
    Coordinate,
    /// Coordinate although no replica is reachable. A node that has not finished its join may have
    /// missed the creation of a bucket, even one that needs all nodes (rule L1).
    CoordinateAsFallback,
    /// Mark a vnode as complete, or report the end of a bootstrap.
    FinishRecovery,
    ServeSingleReads,
    ServeQuorumReads,
    /// Report ready. [`Node::ready`](crate::Node::ready) has further conditions.
    BeReady,
    /// Rule R3. An unverified node would have to vote like a replica that has lost state, whose
    /// values count less. The others might then delete a value that only this node has.
    VoteOnMissingValues,
    /// Treat a missing value as deleted, and confirm tombstones (rule R15).
    ConfirmDeletes,
    /// Vote in the Paxos of a linearizable vnode (rule L12).
    VoteInVnode,
    /// Propose for a linearizable vnode. A recovering replica does not ask dead nodes for their
    /// votes (rule L12).
    ProposeInVnode,
    VoteOnLayouts,
}

/// One row of the table. Each array is indexed by the variants of its enum.
struct PermissionRule {
    node: [u8; 6],
    role: [u8; 4],
    vnode: [u8; 3],
}

impl Permission {
    /// The permission for a read. A strict read must not miss acknowledged writes.
    pub(crate) fn to_read(is_strict: bool) -> Self {
        if is_strict {
            Permission::ServeQuorumReads
        } else {
            Permission::ServeSingleReads
        }
    }

    /// The columns are:
    ///
    /// - node: waiting, syncing, verifying, isolated, learner, active
    /// - role: non-member, joining, member, dead
    /// - vnode: recovering, bootstrapping, complete
    #[rustfmt::skip]
    const fn row(self) -> PermissionRule {
        use Permission::*;
        let (node, role, vnode) = match self {
            AcceptWrites         => ([1, 1, 1, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            Administer           => ([0, 1, 1, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            ProposeLayouts       => ([0, 1, 1, 1, 1, 1], [0, 1, 1, 0], [1, 1, 1]),
            Coordinate           => ([0, 0, 1, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            CoordinateAsFallback => ([0, 1, 1, 1, 1, 1], [0, 0, 1, 1], [1, 1, 1]),
            FinishRecovery       => ([0, 0, 1, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            ServeSingleReads     => ([0, 0, 1, 1, 1, 1], [1, 1, 1, 1], [0, 0, 1]),
            ServeQuorumReads     => ([0, 0, 0, 1, 1, 1], [1, 1, 1, 1], [0, 0, 1]),
            BeReady              => ([0, 0, 0, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            VoteOnMissingValues  => ([0, 0, 0, 0, 1, 1], [1, 1, 1, 1], [1, 1, 1]),
            ConfirmDeletes       => ([0, 0, 0, 0, 1, 1], [1, 1, 1, 1], [0, 0, 1]),
            VoteInVnode          => ([0, 0, 0, 0, 1, 1], [1, 1, 1, 1], [0, 1, 1]),
            ProposeInVnode       => ([0, 0, 0, 0, 1, 1], [1, 1, 1, 0], [0, 0, 1]),
            VoteOnLayouts        => ([0, 0, 0, 0, 0, 1], [1, 1, 1, 1], [1, 1, 1]),
        };
        PermissionRule { node, role, vnode }
    }
}

/// The state and the role of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct MemberState {
    pub(crate) state: LifecycleState,
    pub(crate) role: Role,
}

impl MemberState {
    /// Whether the node has a node-wide permission.
    pub(crate) fn allows(self, permission: Permission) -> bool {
        self.allows_for(permission, VnodeState::Complete)
    }

    pub(crate) fn allows_for(self, permission: Permission, vnode: VnodeState) -> bool {
        self.denial(permission, vnode).is_none()
    }

    /// Like [`MemberState::allows`], with the reason of a denial.
    pub(crate) fn check(self, permission: Permission) -> Result<(), Rejection> {
        self.check_for(permission, VnodeState::Complete)
    }

    /// Like [`MemberState::allows_for`], with the reason of a denial.
    pub(crate) fn check_for(
        self,
        permission: Permission,
        vnode: VnodeState,
    ) -> Result<(), Rejection> {
        let denial = self.denial(permission, vnode);
        denial.map_or(Ok(()), |reason| {
            Err(Rejection::Recovering(reason.to_owned()))
        })
    }

    fn denial(self, permission: Permission, vnode: VnodeState) -> Option<&'static str> {
        let row = permission.row();
        if row.node[self.state as usize] == 0 {
            Some(self.state.reason())
        } else if row.vnode[vnode as usize] == 0 {
            Some("streaming data from other replicas")
        } else if row.role[self.role as usize] == 1 {
            None
        } else if self.role == Role::Dead {
            Some("declared dead")
        } else {
            Some("not a member of the cluster")
        }
    }
}

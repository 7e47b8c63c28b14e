//! Defines what a node and its vnodes may do in each lifecycle state.
//!
//! An action must be allowed by the node's state, by its role and, if the action concerns a vnode,
//! by that vnode's state. `context::lifecycle` maintains the node's state and role, and
//! `context::completeness` the vnode states. `docs/design/membership.md` explains the rules.

use quorate_protocol::{LifecycleState, Rejection};

/// A node's membership in the live layouts.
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
    /// The vnode may lack data, and may have forgotten Paxos votes.
    Recovering,
    /// The vnode is new on this node and lacks data, but remembers all its votes.
    Bootstrapping,
    Complete,
}

/// An action that depends on the lifecycle state.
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
    /// Coordinate a request although no replica of its key is reachable. A joining node lacks this
    /// permission, because it may have missed the creation of a bucket, even a creation that
    /// requires all nodes (rule L1).
    CoordinateAsFallback,
    /// Mark a vnode as complete, or report the end of a bootstrap.
    FinishRecovery,
    ServeSingleReads,
    ServeQuorumReads,
    /// Report ready. [`Node::ready`](crate::Node::ready) has further conditions.
    BeReady,
    /// Vote in a missing-value check (rule R3). An unverified node would have to vote like a
    /// replica that has lost state, whose values carry less weight. The others might then delete a
    /// value that only this node has.
    VoteOnMissingValues,
    /// Treat a missing value as deleted, and confirm tombstones (rule R15).
    ConfirmDeletes,
    /// Vote in the Paxos of a linearizable vnode (rule L12).
    VoteInVnode,
    /// Propose for a linearizable vnode. A recovering replica does not collect the votes of dead
    /// nodes, so dead nodes must not propose (rule L12).
    ProposeInVnode,
    VoteOnLayouts,
}

impl Permission {
    /// The permission for a read. A strict read must not miss acknowledged writes.
    pub(crate) fn for_read(is_strict: bool) -> Self {
        if is_strict {
            Permission::ServeQuorumReads
        } else {
            Permission::ServeSingleReads
        }
    }

    /// Whether a node in `state` has this permission. Each state has all the permissions of the
    /// states before it.
    fn is_allowed_in_state(self, state: LifecycleState) -> bool {
        use LifecycleState::{Active, Isolated, Learner, Verifying, Waiting};

        let has_trusted_layout = state != Waiting;
        let has_synced_buckets = matches!(state, Verifying | Isolated | Learner | Active);
        let is_verified_in_region = matches!(state, Isolated | Learner | Active);
        let is_verified = matches!(state, Learner | Active);
        let remembers_layout_votes = state == Active;

        match self {
            Self::AcceptWrites => true,
            Self::Administer | Self::ProposeLayouts | Self::CoordinateAsFallback => {
                has_trusted_layout
            }
            Self::Coordinate | Self::FinishRecovery | Self::ServeSingleReads => has_synced_buckets,
            Self::ServeQuorumReads | Self::BeReady => is_verified_in_region,
            Self::VoteOnMissingValues
            | Self::ConfirmDeletes
            | Self::VoteInVnode
            | Self::ProposeInVnode => is_verified,
            Self::VoteOnLayouts => remembers_layout_votes,
        }
    }

    /// Whether a vnode in the state `vnode` has this permission.
    fn is_allowed_for_vnode(self, vnode: VnodeState) -> bool {
        let has_all_data = vnode == VnodeState::Complete;
        let remembers_votes = matches!(vnode, VnodeState::Bootstrapping | VnodeState::Complete);

        match self {
            Self::ServeSingleReads
            | Self::ServeQuorumReads
            | Self::ConfirmDeletes
            | Self::ProposeInVnode => has_all_data,
            Self::VoteInVnode => remembers_votes,
            Self::AcceptWrites
            | Self::Administer
            | Self::ProposeLayouts
            | Self::Coordinate
            | Self::CoordinateAsFallback
            | Self::FinishRecovery
            | Self::BeReady
            | Self::VoteOnMissingValues
            | Self::VoteOnLayouts => true,
        }
    }

    /// Whether a node with `role` has this permission.
    fn is_allowed_for_role(self, role: Role) -> bool {
        let is_in_live_layout = role != Role::NonMember;
        let has_joined = matches!(role, Role::Member | Role::Dead);
        let is_dead = role == Role::Dead;

        match self {
            Self::ProposeLayouts => is_in_live_layout && !is_dead,
            Self::CoordinateAsFallback => has_joined,
            Self::ProposeInVnode => !is_dead,
            Self::AcceptWrites
            | Self::Administer
            | Self::Coordinate
            | Self::FinishRecovery
            | Self::ServeSingleReads
            | Self::ServeQuorumReads
            | Self::BeReady
            | Self::VoteOnMissingValues
            | Self::ConfirmDeletes
            | Self::VoteInVnode
            | Self::VoteOnLayouts => true,
        }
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
        self.denial_reason(permission, vnode).is_none()
    }

    /// Like [`MemberState::allows`], but returns the reason for a denial.
    pub(crate) fn check(self, permission: Permission) -> Result<(), Rejection> {
        self.check_for(permission, VnodeState::Complete)
    }

    /// Like [`MemberState::allows_for`], but returns the reason for a denial.
    pub(crate) fn check_for(
        self,
        permission: Permission,
        vnode: VnodeState,
    ) -> Result<(), Rejection> {
        match self.denial_reason(permission, vnode) {
            None => Ok(()),
            Some(reason) => Err(Rejection::Recovering(reason.to_owned())),
        }
    }

    /// Returns why the permission is denied, if it is. The node's state takes precedence over the
    /// vnode's state, which takes precedence over the role.
    fn denial_reason(self, permission: Permission, vnode: VnodeState) -> Option<&'static str> {
        if !permission.is_allowed_in_state(self.state) {
            Some(self.state.reason())
        } else if !permission.is_allowed_for_vnode(vnode) {
            Some("streaming data from other replicas")
        } else if permission.is_allowed_for_role(self.role) {
            None
        } else if self.role == Role::Dead {
            Some("declared dead")
        } else {
            Some("not a member of the cluster")
        }
    }
}

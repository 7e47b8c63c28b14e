//! A model of write ownership (R19): which replicas of one vnode run exclusive writes.
//!
//! - `node`: the algorithm of one replica, after `coordinator/ownership.rs` in `crates/node`.
//! - `world`: the replicas, their connections, the faults and the layout changes.
//!
//! One replica owns at a time, unless an [`Exception`] occurs. Each [`Defect`] removes one part of
//! the algorithm, and then breaks a [`CheckedProperty`].
//!
//! The model covers permissions without tokens, which linearizable buckets and feature level 1 use.
//! With the tokens of level 2 ([`crate::fencing`]), two owners can still exist, but only one gets a
//! conflicting write acknowledged, unless the bucket has `local_conditions`.
//!
//! In two cases, an owner never learns that another node has gone on without it: only the other
//! node notices a lost connection to its monitor, or all its requests are lost. The owner then
//! decides from its own copy until a hint, a read repair or anti-entropy updates it.
//!
//! Assumptions:
//!
//! - The model has no clock. A wait for a running peer times out only if an exception allows it.
//! - It has no keys or quorums. A new owner catches up in one step, and an owner reads a quorum for
//!   no other reason.
//! - It leaves out forwarding, the confirmations of a stop, and reservations.
//! - A connection holds at most one copy of the current request, and one of an earlier request.
//! - `Progress` shows that all writes *can* end. Under endless contention, a write may time out.

mod node;
mod world;

pub use world::{Step, World};

/// The maximum number of nodes.
const NODES_MAX: usize = 3;

/// The property that the checker tests.
///
/// A write *conflicts* if it begins while another node runs one. It also conflicts if its node
/// decides from a copy that lacks the writes of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckedProperty {
    /// No write conflicts.
    OneOwner,
    /// Each conflict has one of three causes:
    ///
    /// 1. The node continues without the other one, which is down, overdue or no replica for it.
    /// 2. The other node has gone on without this one, and this one has had no sign of it since.
    /// 3. A write with an unknown outcome is still in flight.
    ///
    /// So the exclusion resumes as soon as both nodes have noticed an exception.
    KnownCauses,
    /// Once all nodes are connected and all messages have arrived, no owner lacks a write.
    /// This holds only among idle peers, and only if no request is lost.
    Recovery,
    /// From each state, all writes can end without an exception. Also, a node begins at most one
    /// group of writes while another node waits for its permission.
    Progress,
}

/// An event that breaks an assumption of the algorithm. Each one allows two owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exception {
    /// A node that runs does not grant its permission within two seconds.
    PermissionTimeout,
    /// A connection between two running nodes ends, so one wrongly takes the other for down.
    /// Two such events are a partition.
    LostConnection,
    /// Two running nodes need more than a second to connect.
    SlowConnection,
    /// A node restarts before a peer has noticed the end of their old connection.
    UnnoticedRestart,
    /// A node crashes. Its writes may still be in flight.
    Crash,
    /// A write times out, or its client leaves. It may still be in flight.
    UnknownOutcome,
    /// A replica that was declared dead still runs, and has not heard of the new layout.
    DeclaredDead,
    /// The old layout retires while a leaving replica still runs a write.
    WriteOutlastsLayout,
    /// The read of a new owner misses earlier writes, because the quorums do not overlap.
    WeakQuorum,
    /// The bucket has `local_conditions`, and node 0 is in another region than the others.
    LocalConditions,
}

/// A part of the algorithm that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The permission of one other replica is enough.
    OnePermissionIsEnough,
    /// A node grants its permission before its writes have ended.
    GrantsWhileWriting,
    /// A node that grants its permission keeps the permission of the asker.
    GrantKeepsPermission,
    /// A node that grants its permission still accepts the reply to its own earlier request.
    GrantKeepsRequest,
    /// The reply to an earlier request counts for the current one.
    AnyReplyCounts,
    /// A rejection counts as a permission, such as "cannot read the message".
    RejectionGrants,
    /// A new owner does not read from a quorum first.
    NoCatchUp,
    /// A node that has just started does not wait for its connections.
    NoWaitAfterStart,
    /// A node does not wait for its connection to a node that has asked it.
    NoWaitForAsker,
    /// A node does not ask a peer that has announced its stop.
    SkipsStoppingPeers,
    /// A stopping node exits before its writes have ended.
    ExitsUndrained,
    /// A node does not ask a peer that it avoids.
    SkipsAvoidedPeers,
    /// A node asks only the replicas of the layout that reads use.
    AsksOneLayout,
    /// A node keeps its permissions when the layouts change.
    IgnoresLayouts,
    /// A node keeps the permission of a peer when their connection ends or opens.
    IgnoresConnections,
    /// A node that continues after a timeout stops reading from a quorum.
    HeldAfterTimeout,
    /// A node keeps the permissions of its idle peers when it loses a monitored peer.
    IgnoresLostMonitoredPeer,
    /// A node keeps the permission of an idle peer that reports a lost connection.
    IgnoresReportedDisconnect,
    /// A node keeps the permission of an idle peer that reports a restart.
    IgnoresReportedRestart,
    /// Of two nodes that ask each other, neither goes first.
    NoTieBreak,
    /// A node that was asked begins any number of groups of waiting writes.
    NoGroupLimit,
    /// An owner begins new writes at once, although another node has asked.
    IgnoresAskers,
    /// A node does not repeat a lost request.
    NoRetry,
    /// A node waits for a permission without a limit.
    NoTimeout,
    /// A node waits for the permission of a peer that is down.
    WaitsForDownPeers,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The property to check.
    pub claim: CheckedProperty,
    /// The replicas in each successive layout, as bit sets of at most three nodes.
    pub layouts: Vec<u8>,
    /// The number of exclusive writes. Each may arrive at any replica that responds to reads.
    pub writes: u8,
    /// The number of planned stops. A stopped node may start again.
    pub stops: u8,
    /// The number of harmless faults: a lost, repeated or rejected message, a write that stops
    /// waiting, or the loss of a monitored peer that is no replica.
    pub glitches: u8,
    /// The exceptions that may occur.
    pub exceptions: Vec<Exception>,
    /// The total number of lost connections, crashes and unknown outcomes, if they may occur.
    pub faults: u8,
    /// Whether the replicas are idle peers of each other. Otherwise they monitor each other.
    pub are_idle: bool,
    /// The node that all others avoid. It may still get writes, because views differ.
    pub avoided: Option<usize>,
    /// The node that stays connected, but handles no message and no write.
    pub hung: Option<usize>,
    /// The part of the algorithm that is left out.
    pub without: Option<Defect>,
}

impl Bounds {
    /// Three writes at this many replicas, without any other event.
    pub fn new(claim: CheckedProperty, replicas: usize) -> Self {
        Bounds {
            claim,
            layouts: vec![(1 << replicas) - 1],
            writes: 3,
            stops: 0,
            glitches: 0,
            exceptions: Vec::new(),
            faults: 0,
            are_idle: false,
            avoided: None,
            hung: None,
            without: None,
        }
    }

    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn allows(&self, exception: Exception) -> bool {
        self.exceptions.contains(&exception)
    }

    fn nodes(&self) -> std::ops::Range<usize> {
        let all = self.layouts.iter().fold(0, |all, layout| all | layout);
        0..all.ilog2() as usize + 1
    }

    fn others(&self, me: usize) -> impl Iterator<Item = usize> {
        self.nodes().filter(move |node| *node != me)
    }

    /// Whether a node is a replica in the layout that reads use. Only such a node coordinates.
    ///
    /// `stage` counts the events of layout changes that a node knows. Each change has three: it
    /// begins, it is complete, and the old layout retires.
    fn is_reader(&self, stage: u8, node: usize) -> bool {
        self.layouts[usize::from(stage + 1) / 3] & 1 << node != 0
    }

    /// Whether `me` needs the permission of `node`: it is a replica in a live layout.
    fn is_rival(&self, stage: u8, me: usize, node: usize) -> bool {
        if self.allows(Exception::LocalConditions) && (me == 0 || node == 0) {
            return false;
        }
        if self.has(Defect::AsksOneLayout) {
            return self.is_reader(stage, node);
        }
        let stage = usize::from(stage);
        (self.layouts[stage / 3] | self.layouts[stage.div_ceil(3)]) & 1 << node != 0
    }
}

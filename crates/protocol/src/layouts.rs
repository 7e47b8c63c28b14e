//! Messages for topology changes. A *layout* is one version of the map from partitions to nodes.
//! Nodes choose the next layout by Paxos, and exchange the progress of the rebalance.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdts::CvRDT as _;
use quorate_ring::{KeyspaceId, Layout, NodeId, NodeSpec, Replication, ReplicationChange};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::codec;
use crate::keyspaces::NamedKeyspace;
use crate::node_set::NodeSet;

/// The live layouts that a node knows. A fact in here never becomes false later, so nodes merge two
/// of these by taking the union.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LiveLayouts {
    /// The latest layout whose predecessors have all retired.
    #[cfg_attr(test, proptest(strategy = "layout()"))]
    pub current: Layout,
    /// The changes to the layouts after `current`, in order. Usually there is at most one. There
    /// are several if a layout was chosen before the previous change was over.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<LayoutChange>,
    /// The throttle of bootstrap during a layout change.
    pub throttle: BootstrapThrottle,
}

/// The throttle of bootstrap during a layout change. In a merge the greater one wins, because it
/// was set later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BootstrapThrottle {
    /// How often the throttle was set.
    pub number: u64,
    /// The bytes per second that each node may use for bootstrap exchanges. 0 pauses bootstrap.
    /// `None` means that each node uses its own configuration.
    pub bytes_per_second: Option<u64>,
}

impl BootstrapThrottle {
    /// Whether bootstrap is paused until an operator resumes it.
    #[must_use]
    pub fn is_paused(self) -> bool {
        self.bytes_per_second == Some(0)
    }
}

impl LiveLayouts {
    /// The change to the latest layout, if one is in progress.
    #[must_use]
    pub fn change(&self) -> Option<&LayoutChange> {
        self.changes.last()
    }

    /// All live layouts, the latest last.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Layout> {
        let changes = self.changes.iter().map(|change| &change.chosen.layout);
        std::iter::once(&self.current).chain(changes)
    }

    /// The latest layout.
    #[must_use]
    pub fn newest(&self) -> &Layout {
        let newest = self.changes.last().map(|change| &change.chosen.layout);
        newest.unwrap_or(&self.current)
    }

    /// Looks up a node in all live layouts, and returns its entry in the latest one that contains
    /// it.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeSpec> {
        self.all().rev().find_map(|layout| layout.node(id))
    }

    /// Whether a node was declared dead. Layout changes do not wait for dead nodes.
    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.changes
            .iter()
            .any(|change| change.chosen.dead.contains(&node))
    }

    /// Encodes the layouts, as nodes store them. Equal knowledge gives equal bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the bytes of `encode`.
    ///
    /// # Errors
    /// A sentence, if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|why| format!("invalid live layouts: {why}"))
    }
}

/// A layout change in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutChange {
    /// The layout that was chosen.
    pub chosen: ProposedLayout,
    /// The nodes that have finished bootstrap: each has, for every vnode that it will hold, all
    /// data that the previous layouts had.
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub bootstrapped: NodeSet,
    /// The nodes that know that all nodes have finished bootstrap, and have handed over the vnodes
    /// that they lose. The previous layouts retire once this set contains all nodes of the live
    /// layouts, except dead ones.
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub final_sync_done: NodeSet,
}

impl LayoutChange {
    /// A change that has just been chosen.
    #[must_use]
    pub fn new(chosen: ProposedLayout) -> Self {
        LayoutChange {
            chosen,
            bootstrapped: NodeSet::new(),
            final_sync_done: NodeSet::new(),
        }
    }

    /// Adds what another node knows about the progress of the same change.
    pub fn merge_progress(&mut self, other: &LayoutChange) {
        self.bootstrapped.merge(other.bootstrapped.clone());
        self.final_sync_done.merge(other.final_sync_done.clone());
    }

    /// Whether all nodes of the new layout have finished bootstrap.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let mut new = self.chosen.layout.nodes().iter();
        new.all(|n| self.bootstrapped.contains(&n.id))
    }
}

/// A short form of [`LiveLayouts`], for a peer that probably knows the same layouts. Each layout is
/// replaced by its [`LayoutId`]. A layout of a hundred nodes takes about ten kilobytes, and every
/// node reports each step of a change to every other node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LiveLayoutsSummary {
    /// As in [`LiveLayouts`].
    pub current: LayoutId,
    /// As in [`LiveLayouts`].
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<LayoutChangeSummary>,
    /// As in [`LiveLayouts`].
    pub throttle: BootstrapThrottle,
}

impl LiveLayoutsSummary {
    /// Encodes the names. Equal knowledge gives equal bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }
}

/// Identifies a layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutId {
    /// Its version.
    pub version: u64,
    /// The first 8 bytes of its digest. If two nodes have different layouts with the same version,
    /// which is an error, they send each other the whole layouts.
    pub digest: u64,
}

impl LayoutId {
    /// The name of a layout.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        let digest = layout.digest();
        let first = digest.first_chunk().expect("a digest has 32 bytes");
        LayoutId {
            version: layout.version(),
            digest: u64::from_be_bytes(*first),
        }
    }
}

/// A layout change that contains only the name of the layout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutChangeSummary {
    /// The new layout.
    pub to: LayoutId,
    /// As in [`ProposedLayout`].
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
    /// As in [`LayoutChange`].
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub bootstrapped: NodeSet,
    /// As in [`LayoutChange`].
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub final_sync_done: NodeSet,
}

/// A proposal for the next layout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ProposedLayout {
    /// The layout.
    #[cfg_attr(test, proptest(strategy = "layout()"))]
    pub layout: Layout,
    /// The nodes of the previous live layouts that were declared dead. Layout changes do not wait
    /// for them.
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
}

/// The Paxos state of a node for the choice of one layout version: what it has promised and
/// accepted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Promise {
    /// The version of the layout that is being chosen.
    pub version: u64,
    /// The node accepts no proposal with a lower ballot than this.
    pub promised: Ballot,
    /// The proposal that the node accepted, with its ballot.
    pub accepted: Option<(Ballot, Box<ProposedLayout>)>,
}

impl Promise {
    /// Encodes it, as nodes store it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the bytes of `encode`.
    ///
    /// # Errors
    /// A sentence, if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|why| format!("invalid Paxos promise: {why}"))
    }
}

/// The ballot of a proposal. Ballots are ordered, and no two proposals have the same ballot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Ballot {
    /// The round, from 1. The default ballot has 0, and is lower than that of any proposal.
    pub round: u64,
    /// A random number that identifies the attempt. The node's id would not be enough, because one
    /// node may make several attempts at the same time.
    pub attempt: u64,
}

/// A request from one node to another about layouts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LayoutRequest {
    /// Merge these layouts into yours, and return yours.
    Announce(Box<LiveLayouts>),
    /// Promise not to accept a lower ballot than this for this version, and return the proposal
    /// that you have accepted.
    Prepare(u64, Ballot),
    /// Accept this proposal, unless you have promised a higher ballot.
    Accept(Ballot, Box<ProposedLayout>),
    /// As `Announce`, but with only the names of the layouts.
    Summary(Box<LiveLayoutsSummary>),
}

impl LayoutRequest {
    /// A short description of the request, for logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            LayoutRequest::Announce(_) | LayoutRequest::Summary(_) => "exchange layouts",
            LayoutRequest::Prepare(..) => "prepare a layout",
            LayoutRequest::Accept(..) => "accept a layout",
        }
    }
}

/// Whether an acceptor remembers all its earlier votes on layouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum VoterState {
    /// It does, or it has recovered them.
    Recovered,
    /// It may have forgotten a vote. Only a forced change counts its response.
    Unrecovered,
}

/// The reply to a [`LayoutRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LayoutReply {
    /// The layouts that the node knows. The node also replies with this if it cannot accept a
    /// layout of the proposed version.
    State(Box<LiveLayouts>),
    /// The node has durably promised this ballot. It also returns the newest level that it knows,
    /// and the proposal that it had accepted, with its ballot.
    Promised(
        Ballot,
        u32,
        Option<(Ballot, Box<ProposedLayout>)>,
        VoterState,
    ),
    /// The node has durably accepted the proposal with this ballot.
    Accepted(Ballot, VoterState),
    /// The node rejects the proposal, because it has promised this higher ballot.
    Rejected(Ballot),
    /// The layouts that the node knows, as the reply to `Name`.
    Summary(Box<LiveLayoutsSummary>),
}

/// Asks a node to make these nodes the next layout. This is possible even while the last change is
/// in progress. The nodes then stop bootstrapping for that layout, and bootstrap for the new one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ApplyLayoutRequest {
    /// The version of the new layout: one more than the latest version that the client saw.
    pub version: u64,
    /// All nodes of the new layout.
    #[cfg_attr(test, proptest(strategy = "few_of(spec())"))]
    pub nodes: Vec<NodeSpec>,
    /// The nodes of the live layouts that are declared dead.
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
    /// Whether to proceed even if acknowledged writes may be lost with the dead nodes, and even if
    /// no majority of the nodes is left to choose the layout. In that case, all nodes that are not
    /// dead choose it.
    pub accept_loss: bool,
    /// Whether to proceed even if the numeric quorum of a bucket exceeds its new number of
    /// replicas. With `accept_loss`, a bucket may also lose its last region. It is then read-only,
    /// and the change completes once the bucket is dropped.
    pub override_buckets: bool,
    /// The level to which the cluster rises. Everything else must stay as it is. `None` keeps the
    /// level.
    pub feature_level: Option<u32>,
    /// The keyspaces whose replication changes. All others keep theirs.
    #[cfg_attr(test, proptest(strategy = "few_of(alteration())"))]
    pub alterations: Vec<ReplicationChange>,
}

/// A node's layout status, for operators.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NodeLayoutStatus {
    /// The responding node's name.
    pub node: String,
    /// The live layouts.
    pub live: LiveLayouts,
    /// The layouts that the node has used and still remembers, in ascending order of version. The
    /// last one is the latest layout.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub history: Vec<LayoutHistoryEntry>,
    /// The keyspaces that have buckets, ascending by name. `default` and `quorate.cluster` are
    /// always among them.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keyspaces: Vec<NamedKeyspace>,
}

/// A layout that a node has used.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutHistoryEntry {
    /// Its version.
    pub version: u64,
    /// When the node learned of it by its own clock, in seconds since the Unix epoch. 0 if unknown.
    pub since_s: u64,
    /// Its nodes.
    #[cfg_attr(test, proptest(strategy = "few_of(spec())"))]
    pub nodes: Vec<NodeSpec>,
    /// The nodes of the previous layout that were declared dead with this change.
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
    /// Its level.
    pub feature_level: u32,
    /// See [`Layout::altered_keyspaces`].
    #[cfg_attr(test, proptest(strategy = "altered_keyspaces()"))]
    pub altered_keyspaces: BTreeMap<KeyspaceId, Replication>,
}

impl LayoutHistoryEntry {
    /// Encodes it, as nodes store it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the bytes of `encode`.
    ///
    /// # Errors
    /// A sentence, if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|why| format!("invalid past layout: {why}"))
    }
}

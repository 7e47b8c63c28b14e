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

/// The live layouts that a node knows. This state is monotonic (no fact in it ever becomes false),
/// so nodes merge it by taking the union.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LiveLayouts {
    /// The latest layout whose predecessors have all retired.
    #[cfg_attr(test, proptest(strategy = "layout()"))]
    pub current: Layout,
    /// The changes to the layouts after `current`, in order. Usually there is at most one. There
    /// are several if a layout was chosen before the previous change finished.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<LayoutChange>,
    /// The bootstrap throttle for layout changes.
    pub throttle: BootstrapThrottle,
}

/// The bootstrap rate limit during a layout change. Of two throttles, the one that was set later
/// compares greater, and wins a merge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BootstrapThrottle {
    /// The number of times the throttle was set, which serves as its version.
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

    /// All live layouts, oldest first.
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

    /// Returns the storage encoding, which is canonical: equal states have equal bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the storage encoding.
    ///
    /// # Errors
    /// Returns an error message if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|error| format!("invalid live layouts: {error}"))
    }
}

/// A layout change in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutChange {
    /// The layout that was chosen.
    pub chosen: ProposedLayout,
    /// The nodes that have finished bootstrap: for every vnode assigned to them, they have all data
    /// from the previous layouts.
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub bootstrapped: NodeSet,
    /// The nodes that have finished the final sync: they know that bootstrap is complete
    /// everywhere, and have handed over the vnodes that they lose. The previous layouts retire once
    /// this set contains every node of the live layouts that is not dead.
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

    /// Merges another node's view of the progress of the same change.
    pub fn merge_progress(&mut self, other: &LayoutChange) {
        self.bootstrapped.merge(other.bootstrapped.clone());
        self.final_sync_done.merge(other.final_sync_done.clone());
    }

    /// Whether all nodes of the new layout have finished bootstrap.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.chosen
            .layout
            .nodes()
            .iter()
            .all(|n| self.bootstrapped.contains(&n.id))
    }
}

/// A short form of [`LiveLayouts`], for a peer that probably knows the same layouts. Each layout is
/// replaced by its [`LayoutId`]. A layout of a hundred nodes takes about ten kilobytes, and every
/// node reports each step of a change to every other node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LiveLayoutsSummary {
    /// The id of [`LiveLayouts::current`].
    pub current: LayoutId,
    /// The summaries of [`LiveLayouts::changes`].
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub changes: Vec<LayoutChangeSummary>,
    /// See [`LiveLayouts::throttle`].
    pub throttle: BootstrapThrottle,
}

impl LiveLayoutsSummary {
    /// Returns the canonical encoding: equal summaries have equal bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }
}

/// Identifies a layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutId {
    /// The layout version.
    pub version: u64,
    /// The first 8 bytes of the layout's digest. If two nodes have different layouts with the same
    /// version, which is an error, they exchange the full layouts.
    pub digest: u64,
}

impl LayoutId {
    /// Returns the id of a layout.
    #[must_use]
    pub fn from_layout(layout: &Layout) -> Self {
        let digest = layout.digest();
        let first = digest.first_chunk().expect("a digest has 32 bytes");
        LayoutId {
            version: layout.version(),
            digest: u64::from_be_bytes(*first),
        }
    }
}

/// A [`LayoutChange`] with the layout replaced by its id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LayoutChangeSummary {
    /// The new layout.
    pub to: LayoutId,
    /// See [`ProposedLayout::dead`].
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
    /// See [`LayoutChange::bootstrapped`].
    #[cfg_attr(test, proptest(strategy = "growing_nodes()"))]
    pub bootstrapped: NodeSet,
    /// See [`LayoutChange::final_sync_done`].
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

/// A node's Paxos acceptor state for one layout version: what it has promised and accepted.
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
    /// Returns the storage encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the storage encoding.
    ///
    /// # Errors
    /// Returns an error message if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|error| format!("invalid Paxos promise: {error}"))
    }
}

/// The ballot of a proposal. Ballots are ordered, and no two proposals have the same ballot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Ballot {
    /// The Paxos round number, starting at 1. The default ballot has round 0, so it is lower than
    /// the ballot of any proposal.
    pub round: u64,
    /// A random number that identifies the attempt. The node's id would not be enough, because one
    /// node may make several attempts at the same time.
    pub attempt: u64,
}

/// A request from one node to another about layouts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LayoutRequest {
    /// Asks the receiver to merge these layouts into its own, and to return the result.
    Announce(Box<LiveLayouts>),
    /// Paxos phase 1: asks the receiver to promise to reject lower ballots for this layout version,
    /// and to return its accepted proposal.
    Prepare(u64, Ballot),
    /// Paxos phase 2: asks the receiver to accept this proposal, unless it has promised a higher
    /// ballot.
    Accept(Ballot, Box<ProposedLayout>),
    /// Like `Announce`, but with only the layout ids.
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
    /// The acceptor has lost no votes, or has recovered them.
    Recovered,
    /// The acceptor may have forgotten a vote. Its response counts only for a forced layout change.
    Unrecovered,
}

/// The reply to a [`LayoutRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum LayoutReply {
    /// The layouts that the node knows. The node also replies with this if it cannot accept a
    /// layout of the proposed version.
    State(Box<LiveLayouts>),
    /// The node has durably promised this ballot. It also returns the newest feature level that it
    /// knows, and the proposal that it had accepted, with its ballot.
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
    /// The layouts that the node knows, in reply to [`LayoutRequest::Summary`].
    Summary(Box<LiveLayoutsSummary>),
}

/// Asks a node to propose the next layout. If a layout change is still in progress, nodes stop
/// bootstrapping for it and bootstrap for the new layout instead.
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
    /// Whether to force the change even if the dead nodes may hold the only copies of acknowledged
    /// writes. This also allows a change without a majority of the nodes, in which case all
    /// surviving nodes must choose the layout.
    pub accept_loss: bool,
    /// Whether to proceed even if the numeric quorum of a bucket exceeds its new number of
    /// replicas. With `accept_loss`, a bucket may also lose its last region. It is then read-only,
    /// and the change completes once the bucket is dropped.
    pub override_buckets: bool,
    /// The feature level to which to upgrade the cluster. An upgrade must not change anything else.
    /// `None` keeps the current level.
    pub feature_level: Option<u32>,
    /// The replication changes to apply. Keyspaces that are not listed keep their replication.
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
    /// The layout version.
    pub version: u64,
    /// When the node learned of the layout, by its own clock, in seconds since the Unix epoch. 0 if
    /// unknown.
    pub since_s: u64,
    /// The nodes of the layout.
    #[cfg_attr(test, proptest(strategy = "few_of(spec())"))]
    pub nodes: Vec<NodeSpec>,
    /// The nodes of the previous layout that were declared dead with this change.
    #[cfg_attr(test, proptest(strategy = "nodes()"))]
    pub dead: BTreeSet<NodeId>,
    /// The layout's feature level.
    pub feature_level: u32,
    /// See [`Layout::altered_keyspaces`].
    #[cfg_attr(test, proptest(strategy = "altered_keyspaces()"))]
    pub altered_keyspaces: BTreeMap<KeyspaceId, Replication>,
}

impl LayoutHistoryEntry {
    /// Returns the storage encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::to_bytes(self)
    }

    /// Decodes the storage encoding.
    ///
    /// # Errors
    /// Returns an error message if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        codec::from_bytes(bytes).map_err(|error| format!("invalid past layout: {error}"))
    }
}

//! Propagates ring layouts to other nodes, and keeps a history of them for operators.
//!
//! Two nodes first send each other only the names of the layouts that they know. They send whole
//! layouts only if one of them does not know all names. Such an exchange begins, for example, when
//! a heartbeat (`CommitReport`) shows that two nodes know different layouts, or when a node rejects
//! a request because of its layout.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{
    LayoutHistoryEntry, LayoutReply, LayoutRequest, LiveLayouts, NodeLayoutStatus, Rejection,
    ReplicaReply, ReplicaRequest,
};
use quorate_ring::{Layout, NodeId, NodeSpec};

use crate::api::Event;
use crate::cluster::latency::Distance;
use crate::cluster::layouts::LayoutView;
use crate::cluster::monitoring::HeartbeatTopology;
use crate::context::{NodeContext, Peer, Waiter};
use crate::feature_levels;
use crate::replica::metadata::LayoutHistoryUpdate;
use crate::replica::recovery::rollback::VerifierSet;

impl NodeContext {
    /// Marks the data of this node with the level of a layout, before the layout is stored.
    /// Versions that do not know the level then reject the data.
    ///
    /// # Errors
    /// If this version does not know the level either, or if the disk cannot be written. The layout
    /// must not be stored then.
    pub(crate) fn mark_feature_level(&mut self, layout: &Layout) -> Result<(), ()> {
        let level = feature_levels::find(self.config.feature_levels, layout.feature_level())
            .map_err(drop)?;
        self.replica.mark_feature_level(level).map_err(drop)
    }

    // ---- Sharing layouts with other nodes ----

    /// Exchanges known layouts with a peer. Both sides first send only layout ids, and full layouts
    /// follow if either side is missing one.
    pub(crate) fn announce_layouts(&mut self, node: NodeId) {
        self.layouts_sent_at.insert(node, self.now);
        let named = Box::new(self.layouts.named().clone());
        self.send_layout_request(node, LayoutRequest::Summary(named));
    }

    /// Like [`NodeContext::announce_layouts`], with whole layouts instead of names.
    pub(crate) fn announce_full_layouts(&mut self, node: NodeId) {
        self.layouts_sent_at.insert(node, self.now);
        let known = self.layouts.known().clone();
        self.send_layouts(node, &known);
    }

    /// Another node has replied with its own layouts.
    pub(crate) fn on_layouts_received(&mut self, from: NodeId) {
        self.layouts_sent_at.remove(&from);
    }

    /// Sends whole layouts to a node.
    pub(crate) fn send_layouts(&mut self, node: NodeId, known: &LiveLayouts) {
        let announced = Box::new(known.clone());
        self.send_layout_request(node, LayoutRequest::Announce(announced));
    }

    fn send_layout_request(&mut self, node: NodeId, request: LayoutRequest) {
        self.call(node, ReplicaRequest::Layout(Box::new(request)));
    }

    /// Sends a reply once everything that this node has committed is on disk. The reply may be
    /// based on any of it.
    pub(crate) fn reply_synced(&mut self, waiter: Waiter, reply: LayoutReply) {
        let reply = ReplicaReply::Layout(Box::new(reply));
        if let Some((waiter, reply)) = self.replica.reply_when_all_synced(reply, waiter) {
            self.reply(waiter, reply);
        }
    }

    /// The history update that adds the layouts newer than `before`, with the current time. It also
    /// adds the newest layout of `before` if the history lacks it.
    pub(crate) fn history_update(&self, before: &LayoutView) -> LayoutHistoryUpdate {
        let mut added = Vec::new();
        let mut put = |layout: &Layout, since_s: u64, dead: BTreeSet<NodeId>| {
            added.push(LayoutHistoryEntry {
                version: layout.version(),
                since_s,
                nodes: layout.nodes().to_vec(),
                dead,
                feature_level: layout.feature_level(),
                altered_keyspaces: layout.altered_keyspaces().clone(),
            });
        };
        let first = before.newest();
        let is_stored = self.replica.layout_history_contains(first.version());
        if matches!(is_stored, Ok(false)) {
            put(first, 0, BTreeSet::new());
        }
        let since_s = self.host_stats.clock_ms / 1_000;
        let known = self.layouts.known();
        for layout in known.all().filter(|l| l.version() > first.version()) {
            let mut changes = known.changes.iter().map(|change| &change.chosen);
            let chosen = changes.find(|chosen| chosen.layout == *layout);
            put(
                layout,
                since_s,
                chosen.map_or_else(BTreeSet::new, |c| c.dead.clone()),
            );
        }
        LayoutHistoryUpdate {
            added,
            evicted_version: self.layouts.version().checked_sub(HISTORY_MAX),
        }
    }

    /// The layout status for operators.
    pub(crate) fn known_layouts(&self) -> Result<NodeLayoutStatus, Rejection> {
        let history = self.replica.layout_history();
        let mut history = history.map_err(|e| crate::replica::unreadable(&e))?;
        if history.is_empty() {
            let first = self.layouts.newest();
            history.push(LayoutHistoryEntry {
                version: first.version(),
                since_s: 0,
                nodes: first.nodes().to_vec(),
                dead: BTreeSet::new(),
                feature_level: first.feature_level(),
                altered_keyspaces: first.altered_keyspaces().clone(),
            });
        }
        Ok(NodeLayoutStatus {
            node: self.name_of(self.config.me),
            live: self.layouts.known().clone(),
            history,
            keyspaces: self.buckets.named_keyspaces(),
        })
    }

    /// Announces the known layouts to every connected node.
    pub(crate) fn broadcast_layouts(&mut self) {
        for node in self.reachable.clone() {
            self.announce_layouts(node);
        }
    }

    /// Adds the nodes of the live layouts that are not peers yet, and selects the monitored ones.
    pub(crate) fn update_peers(&mut self) {
        let me = self.config.me;
        for node in self.layouts.nodes().into_iter().filter(|n| *n != me) {
            let distance = Distance::between(&self.layouts, me, node);
            let up = self.reachable.contains(&node);
            self.peers.entry(node).or_insert_with(|| Peer {
                up,
                is_report_due: up,
                ..Peer::new(distance)
            });
        }
        self.monitoring = HeartbeatTopology::new(&self.layouts, me);
        if self.config.maintenance {
            let verifiers = self.verifiers();
            self.replica.set_verifiers(verifiers);
        }
        self.update_member_state();
    }

    /// The nodes whose responses verify this one (rule R2). Nodes that are only in later layouts
    /// may never have heard of it. Nodes on its machine may have been rolled back together with it.
    fn verifiers(&self) -> VerifierSet {
        let (layouts, me) = (&self.layouts, self.config.me);
        let machine = layouts.node(me).map(NodeSpec::machine_name);
        let nodes = layouts.current().nodes().iter();
        let others = nodes.filter(|n| n.id != me && Some(n.machine_name()) != machine);
        let near = layouts
            .nodes()
            .into_iter()
            .filter(|node| self.is_in_own_region(*node));
        let members =
            BTreeSet::from_iter(others.map(|n| n.id).filter(|node| !layouts.is_dead(*node)));
        let witnesses = Some(self.monitoring.witnesses()).filter(|all| !members.is_subset(all));
        VerifierSet {
            witnesses: witnesses.cloned().unwrap_or_default(),
            members,
            near: near.collect(),
        }
    }

    // ---- Requests rejected because of the layout ----

    /// Handles a layout-mismatch rejection: the two nodes exchange layouts, and the request is then
    /// retried. See [`crate::Node::on_layout_state`].
    pub(crate) fn on_wrong_layout(&mut self, from: NodeId) {
        if from == self.config.me {
            return; // This node has nothing new to tell itself.
        }
        self.emit(Event::LayoutMismatch);
        // One message is enough, even if the node rejects many requests at the same time.
        let since = self.layouts_sent_at.get(&from);
        if since.is_none_or(|at| self.now.since(*at) >= RESEND_INTERVAL) {
            self.announce_layouts(from);
        }
    }
}

/// How many layouts a node remembers.
pub(crate) const HISTORY_MAX: u64 = 100;

/// A message about layouts without a response counts as lost after this time.
pub(crate) const RESEND_INTERVAL: Duration = Duration::from_millis(300);

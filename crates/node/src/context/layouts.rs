//! Propagates ring layouts to other nodes, and keeps a history of them for operators.
//!
//! Two nodes first exchange only the ids of the layouts that they know, and send full layouts only
//! if one of them is missing some. An exchange starts, for example, when a heartbeat
//! (`CommitReport`) shows that two nodes know different layouts, or when a node rejects a request
//! because of its layout version.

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
use crate::replica::disk::metadata::LayoutHistoryUpdate;
use crate::replica::disk::rollback::VerifierSet;

impl NodeContext {
    /// Marks the data directory with a layout's feature level, so that versions that do not support
    /// the level refuse to open it. Call this before persisting the layout.
    ///
    /// # Errors
    /// Fails if this version does not support the level either, or if the disk cannot be written.
    /// The layout must then not be persisted.
    pub(crate) fn mark_feature_level(&mut self, layout: &Layout) -> Result<(), ()> {
        let level = feature_levels::find(self.config.feature_levels, layout.feature_level())
            .map_err(drop)?;
        self.replica.disk.mark_feature_level(level).map_err(drop)
    }

    // ---- Sharing layouts with other nodes ----

    /// Exchanges known layouts with a peer. Both sides first send only layout ids, and full layouts
    /// follow if either side is missing one.
    pub(crate) fn announce_layouts(&mut self, node: NodeId) {
        self.layouts_sent_at.insert(node, self.now);
        let named = Box::new(self.layouts.summary().clone());
        self.send_layout_request(node, LayoutRequest::Summary(named));
    }

    /// Like [`NodeContext::announce_layouts`], but sends full layouts instead of ids.
    pub(crate) fn announce_full_layouts(&mut self, node: NodeId) {
        self.layouts_sent_at.insert(node, self.now);
        let known = self.layouts.known().clone();
        self.send_layouts(node, &known);
    }

    /// Records that a peer has replied with its own layouts.
    pub(crate) fn on_layouts_received(&mut self, from: NodeId) {
        self.layouts_sent_at.remove(&from);
    }

    /// Sends full layouts to a node.
    pub(crate) fn send_layouts(&mut self, node: NodeId, known: &LiveLayouts) {
        let announced = Box::new(known.clone());
        self.send_layout_request(node, LayoutRequest::Announce(announced));
    }

    fn send_layout_request(&mut self, node: NodeId, request: LayoutRequest) {
        self.call(node, ReplicaRequest::Layout(Box::new(request)));
    }

    /// Sends a reply once all of this node's commits are synced, because the reply may depend on
    /// any of them.
    pub(crate) fn reply_when_synced(&mut self, waiter: Waiter, reply: LayoutReply) {
        let reply = ReplicaReply::Layout(Box::new(reply));
        if let Some((waiter, reply)) = self.replica.disk.reply_when_all_synced(reply, waiter) {
            self.reply(waiter, reply);
        }
    }

    /// Builds the history update that adds the layouts newer than `before`, stamped with the
    /// current time. It also adds the newest layout of `before` if the history lacks it.
    pub(crate) fn build_history_update(&self, before: &LayoutView) -> LayoutHistoryUpdate {
        let mut added = Vec::new();
        let first = before.newest();
        let is_stored = self.replica.disk.layout_history_contains(first.version());
        if matches!(is_stored, Ok(false)) {
            added.push(build_history_entry(first, 0, BTreeSet::new()));
        }
        let since_s = self.host_stats.clock_ms / 1_000;
        let known = self.layouts.known();
        for layout in known.all().filter(|l| l.version() > first.version()) {
            let mut changes = known.changes.iter().map(|change| &change.chosen);
            let chosen = changes.find(|chosen| chosen.layout == *layout);
            let dead = chosen.map_or_else(BTreeSet::new, |chosen| chosen.dead.clone());
            added.push(build_history_entry(layout, since_s, dead));
        }
        LayoutHistoryUpdate {
            added,
            evicted_version: self.layouts.version().checked_sub(HISTORY_MAX),
        }
    }

    /// The layout status for operators.
    pub(crate) fn known_layouts(&self) -> Result<NodeLayoutStatus, Rejection> {
        let mut history = self
            .replica
            .disk
            .layout_history()
            .map_err(|e| crate::replica::unreadable(&e))?;
        if history.is_empty() {
            history.push(build_history_entry(
                self.layouts.newest(),
                0,
                BTreeSet::new(),
            ));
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
        self.clocks.set_layouts(&self.layouts, me);
        self.compare_clocks();
        let verifiers = self.verifiers();
        self.replica.disk.rollback_mut().set_verifiers(verifiers);
        self.update_member_state();
    }

    /// Returns the nodes whose responses verify this node (rule R2). It excludes nodes that are
    /// only in later layouts, which may never have heard of this node, and nodes on the same
    /// machine, which may have been rolled back together with it.
    fn verifiers(&self) -> VerifierSet {
        let layouts = &self.layouts;
        let me = self.config.me;
        let machine = layouts.node(me).map(NodeSpec::machine_name);
        let nodes = layouts.current().nodes().iter();
        let others = nodes.filter(|n| n.id != me && Some(n.machine_name()) != machine);
        let near = layouts
            .nodes()
            .into_iter()
            .filter(|node| self.is_in_own_region(*node));
        let members: BTreeSet<_> = others
            .map(|n| n.id)
            .filter(|node| !layouts.is_dead(*node))
            .collect();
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
            return; // There are no layouts to exchange with itself.
        }
        self.emit(Event::LayoutMismatch);
        // One message is enough, even if the node rejects many requests at the same time.
        let since = self.layouts_sent_at.get(&from);
        if since.is_none_or(|at| self.now.since(*at) >= RESEND_INTERVAL) {
            self.announce_layouts(from);
        }
    }
}

fn build_history_entry(
    layout: &Layout,
    since_s: u64,
    dead: BTreeSet<NodeId>,
) -> LayoutHistoryEntry {
    LayoutHistoryEntry {
        version: layout.version(),
        since_s,
        nodes: layout.nodes().to_vec(),
        dead,
        feature_level: layout.feature_level(),
        altered_keyspaces: layout.altered_keyspaces().clone(),
    }
}

/// The maximum number of layouts in the history.
pub(crate) const HISTORY_MAX: u64 = 100;

/// An unanswered layout message is considered lost after this time.
pub(crate) const RESEND_INTERVAL: Duration = Duration::from_millis(300);

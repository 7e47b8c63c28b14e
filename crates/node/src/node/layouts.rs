//! Switches a node to new ring layouts. Once `membership` has persisted them, `switch_layouts`
//! makes all components use them, notifies the other nodes, and retargets the requests in flight.
//!
//! This module also handles layout messages, and starts client requests that apply a layout. Voting
//! on a layout is in `membership::paxos`.

use std::collections::BTreeSet;

use quorate_protocol::{
    Header, LayoutReply, LayoutRequest, LiveLayouts, LiveLayoutsSummary, Message, Rejection,
    ReplicaReply, ReplicaRequest, Request, RequestId,
};
use quorate_ring::NodeId;
use rand::Rng;

use crate::api::{Event, Input};
use crate::cluster::layouts::LayoutView;
use crate::context::{ReplyTo, Waiter};
use crate::coordinator::RequestKind;
use crate::feature_levels::newest;
use crate::membership::next_layout::{LayoutJob, LayoutJobResult};
use crate::node::Node;

impl Node {
    /// Whether the driver may send this message to a process that supports feature levels up to
    /// `level`. If not, it must drop the message. A process that is too old for the cluster
    /// receives only layout messages, from which it learns the cluster's level and then stops.
    #[must_use]
    pub fn may_send(&self, message: &Message, level: u32) -> bool {
        level >= self.cx.layouts.known().newest().feature_level()
            || matches!(
                message,
                Message::Replica(_, _, ReplicaRequest::Layout(_))
                    | Message::Reply(_, ReplicaReply::Layout(_))
                    | Message::Reply(_, ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }))
            )
    }

    /// Handles a layout request from another node, or from this node itself.
    pub(crate) fn on_layout_request(&mut self, waiter: Waiter, request: LayoutRequest) {
        match request {
            LayoutRequest::Announce(received) => {
                if let Waiter::Peer(from, _) = waiter {
                    self.on_layouts(from, &received);
                }
                // Reply with the latest layouts. The reply waits until they are on disk and
                // therefore in use, so the peer can then retry a request that this node had
                // rejected.
                let known = self.membership.latest_layouts(&self.cx).known().clone();
                self.cx
                    .reply_when_synced(waiter, LayoutReply::State(Box::new(known)));
            }
            LayoutRequest::Summary(named) => {
                let received = self
                    .membership
                    .latest_layouts(&self.cx)
                    .resolve_summary(&named);
                if let (Waiter::Peer(from, _), Some(received)) = (waiter, received) {
                    self.on_layouts(from, &received);
                }
                let named = self.membership.latest_layouts(&self.cx).summary().clone();
                self.cx
                    .reply_when_synced(waiter, LayoutReply::Summary(Box::new(named)));
            }
            LayoutRequest::Prepare(version, ballot) => {
                let reply = self.membership.on_prepare(&mut self.cx, version, ballot);
                self.cx.reply_when_synced(waiter, reply);
            }
            LayoutRequest::Accept(ballot, proposed) => {
                let reply = self
                    .membership
                    .accept_layout(&mut self.cx, ballot, *proposed);
                self.cx.reply_when_synced(waiter, reply);
            }
        }
    }

    /// Merges the layouts that another node has sent.
    pub(crate) fn on_layouts(&mut self, from: NodeId, received: &LiveLayouts) {
        let level = received.newest().feature_level();
        if level > newest(self.cx.config.feature_levels) {
            self.unsupported_feature_level = Some(level);
            return self.cx.emit(Event::UnsupportedFeatureLevel);
        }
        self.membership.merge_layouts(&mut self.cx, received);
        if received.newest().version() >= self.cx.layouts.version()
            && self.membership.mark_fenced(&mut self.cx, from)
        {
            // Schedule comparisons with the peer, which has rejected every exchange for the latest
            // layout until now.
            self.anti_entropy
                .schedule_comparisons(&mut self.cx, |_, peer| peer == from);
        }
    }

    // ---- Using new layouts ----

    /// Switches to new layouts, which must already be on disk.
    pub(crate) fn switch_layouts(&mut self, layouts: LayoutView) {
        let now = self.cx.now;
        self.cx.mark_gained_vnodes(&layouts);
        let before = std::mem::replace(&mut self.cx.layouts, layouts);
        let old = &before;
        let new = &self.cx.layouts;
        let has_change_started = new.version() > old.version();
        let has_layout_retired = new.current().version() > old.current().version();
        // Whether reads go to the replicas of another layout now.
        let reads_switch = new.read_layout().version() > old.read_layout().version();
        let has_new_throttle = new.throttle() != old.throttle();
        // Detect whether this node has missed an entire layout change: the oldest live layout is
        // newer than every layout that it knew. If it was a member, its vnodes may then lack data
        // that has moved.
        let me = self.cx.config.me;
        let was_member = old.node(me).is_some() || new.current().node(me).is_some();
        let missed_a_change = was_member && new.current().version() > old.version();
        let has_own_update = self.membership.take_own_update();
        if reads_switch {
            self.cx.emit(Event::LayoutComplete);
        }
        if has_layout_retired {
            self.cx.emit(Event::LayoutRetired);
        }
        if !has_change_started && !has_layout_retired && !reads_switch {
            self.cx.update_member_state();
            // Like every node, broadcast only updates that originated here. If a node misses one,
            // its next `CommitReport` reveals that.
            if has_own_update {
                self.cx.broadcast_layouts();
            }
            if has_new_throttle {
                self.anti_entropy.reset_budget(now);
            }
            // Retry the requests that other nodes rejected because this node did not know their
            // layouts.
            for node in self.cx.up_peers() {
                self.coordinator
                    .retry_after_layout_mismatch(&mut self.cx, node);
            }
            return;
        }
        if has_change_started {
            self.cx.emit(Event::LayoutChangeStarted);
            self.cx.layout_learned_at = Some(now);
            if before.change().is_some() {
                self.cx.emit(Event::LayoutSuperseded);
            }
            let history = self.cx.build_history_update(&before);
            let _ = self.cx.replica.disk.record_chosen_layouts(&history);
            self.membership.forget_promise();
        }
        self.coordinator.invalidate_layout_json();
        self.coordinator.ownerships.on_layouts_changed();
        self.coordinator.proposers.on_layouts_changed();
        self.cx.duels.on_layouts_changed();
        self.cx.buckets.update_placements(&self.cx.layouts);
        self.cx.update_peers();
        if missed_a_change {
            self.cx.record_loss(0);
        }
        self.gc.forget_confirmations(&self.cx);
        self.anti_entropy.restart_exchanges(&mut self.cx);
        if has_change_started || has_layout_retired {
            self.membership.begin_bootstrap(&mut self.cx);
        } else {
            self.cx.update_retained_vnodes();
        }
        self.anti_entropy
            .schedule_comparisons(&mut self.cx, |_, _| true);
        let buckets = &self.cx.buckets;
        self.cx.jobs.retain_jobs_for_vnodes(|vnode| {
            let placement = buckets.placement(vnode.keyspace);
            placement.is_some_and(|p| p.is_replica(vnode, me))
        });
        self.membership.start_cleanups(&mut self.cx);
        self.handoff.reroute_hints(&mut self.cx);
        self.cx.broadcast_layouts();
        self.coordinator
            .retarget_requests(&mut self.cx, reads_switch);
        if has_layout_retired {
            self.cx.report_commits(self.cx.up_peers());
        }
        self.remove_old_peers();
        self.continue_lifecycle();
        self.membership.respond_to_decided_proposals(&mut self.cx);
        self.respond_to_ended_proposals();
        self.process_local_messages();
    }

    /// Removes the peers that are no longer in any live layout. They stop being replicas, but still
    /// respond to the requests that this node has forwarded to them.
    fn remove_old_peers(&mut self) {
        let members: BTreeSet<NodeId> = self.cx.layouts.nodes().into_iter().collect();
        let peers: Vec<NodeId> = self.cx.peers.keys().copied().collect();
        for node in peers.into_iter().filter(|n| !members.contains(n)) {
            self.lose_peer(node);
            self.cx.peers.remove(&node);
        }
    }

    /// Handles a peer's reply with its persisted layouts. The peer now also knows this node's
    /// layouts, so the requests that it rejected are retried.
    pub(crate) fn on_layout_state(&mut self, from: NodeId, received: &LiveLayouts) {
        self.cx.on_layouts_received(from);
        self.on_layouts(from, received);
        // If new layouts are still being persisted here, all requests are retried once they are on
        // disk.
        if !self.membership.has_layouts_awaiting_disk() {
            self.coordinator
                .retry_after_layout_mismatch(&mut self.cx, from);
        }
    }

    /// Handles a peer's reply with the ids of its layouts. If either node is missing a layout of
    /// the other, sends the full layouts.
    pub(crate) fn on_layout_summary(&mut self, from: NodeId, named: &LiveLayoutsSummary) {
        let received = self
            .membership
            .latest_layouts(&self.cx)
            .resolve_summary(named);
        match received.filter(|received| received.newest().version() >= self.cx.layouts.version()) {
            Some(received) => self.on_layout_state(from, &received),
            None => {
                self.cx.announce_full_layouts(from);
            }
        }
    }

    // ---- As the proposer ----

    /// Returns the layout computation that `input` needs, if it applies a layout that is not
    /// cached.
    ///
    /// The driver should run the job on another thread and call [`Node::cache_layout`] before it
    /// delivers the input. Otherwise the node computes the layout itself, and serves nothing
    /// meanwhile.
    #[must_use]
    pub fn layout_job(&self, input: &Input) -> Option<LayoutJob> {
        let Input::Request(_, _, Request::Apply(apply)) = input else {
            return None;
        };
        let newest = self.membership.latest_layouts(&self.cx).newest();
        let needs_placement =
            apply.feature_level.is_none() && apply.version == newest.version() + 1;
        let job = needs_placement.then(|| LayoutJob::new(newest, apply))?;
        self.membership.cached_layout(&job).is_none().then_some(job)
    }

    /// Caches the result of a [`LayoutJob`]. It replaces the previous result.
    pub fn cache_layout(&mut self, computed: LayoutJobResult) {
        self.membership.cache_layout(computed);
    }

    /// Starts a client's request to apply a layout, by proposing that layout.
    pub(crate) fn begin_apply(
        &mut self,
        reply_to: ReplyTo,
        header: &Header,
        request: &Request,
    ) -> Result<(), Rejection> {
        let request_cx = self
            .coordinator
            .validate(&self.cx, reply_to, header, request)?;
        let Request::Apply(apply) = request else {
            unreachable!("the router passes on only requests that apply a layout");
        };
        let attempt = self.cx.rng.next_u64();
        let proposal = self.membership.check_apply(&self.cx, apply, attempt)?;
        let deadline = request_cx.deadline;
        let id = self
            .coordinator
            .start(&mut self.cx, request_cx, RequestKind::Apply);
        self.membership
            .propose(&mut self.cx, id, proposal, deadline);
        self.respond_to_ended_proposals();
        Ok(())
    }

    /// Responds to the clients whose layouts were chosen or rejected.
    pub(crate) fn respond_to_ended_proposals(&mut self) {
        for (id, response) in self.membership.take_ended_proposals() {
            self.coordinator.finish(&mut self.cx, id, response);
        }
    }

    /// Handles a layout reply, which belongs either to a proposal or to an exchange of layouts.
    pub(crate) fn on_layout_reply(&mut self, from: NodeId, id: RequestId, reply: LayoutReply) {
        match &reply {
            LayoutReply::State(received) => self.on_layout_state(from, received),
            LayoutReply::Summary(named) => return self.on_layout_summary(from, named),
            _ => {}
        }
        self.membership.on_vote(&mut self.cx, from, id, reply);
        self.respond_to_ended_proposals();
    }
}

//! Passes inputs to the sans-I/O node, including the changes of connections.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_node::{Input, Output, Time};
use quorate_protocol::Rejection;
use quorate_transport::Reservation;

use super::Driver;
use super::clock::uptime;
use crate::node::event::ConnectionId;
use crate::node::peers::table::Action;

/// After its start, a node waits up to this long for connections with all other nodes, in both
/// directions, before it reports that it is ready. A client that waited for all nodes of a new
/// cluster can then use all replicas. Nodes that are running connect within tens of milliseconds. A
/// node that is down delays the readiness of the others by this time.
const START_TIME_MAX: Duration = Duration::from_secs(1);

impl Driver<'_> {
    /// Returns the current time, which also becomes the time of the next input.
    pub(super) fn read_clock(&mut self) -> Time {
        self.now = self.clock.now();
        self.now
    }

    /// Passes an input to the sans-I/O node. Its processing time is charged to the request that it
    /// starts, or else to the requests that it completes.
    pub(super) fn handle_input(&mut self, mut input: Input) {
        debug_assert!(
            self.pending.is_draining() || self.node.layout_job(&input).is_none(),
            "the event loop must not compute a layout"
        );
        if let Some(tracer) = &mut self.tracer {
            tracer.on_input(&mut input);
        }
        let began = self.now;
        let first_output = self.outputs.len();
        let begun = match &input {
            Input::Request(caller, ..) => Some(*caller),
            _ => None,
        };
        let is_wake = matches!(input, Input::Wake);
        self.node.handle(began, input, &mut self.outputs);
        let took = self.read_clock().since(began);
        if is_wake {
            return;
        }
        let responded = self.outputs[first_output..]
            .iter()
            .filter_map(|output| match output {
                Output::Response(caller, _) if begun.is_none() => Some(*caller),
                _ => None,
            });
        let callers = responded.chain(begun);
        let count = callers.clone().count() as u32;
        if count > 0 {
            let time_per_request = took / count;
            for caller in callers {
                self.pending.charge_time(caller, time_per_request);
            }
        }
    }

    /// Like [`Driver::handle_input`], but holds back a new layout until its nodes are connected.
    pub(super) fn handle_input_when_connected(&mut self, input: Input) {
        let layouts = &mut self.new_layouts;
        if layouts.is_from_copied_cluster(self.env, &input, &self.addresses) {
            return;
        }
        let missing =
            layouts.missing_nodes(self.env, &input, &self.node, &self.peers, &self.roster);
        if missing.is_empty() {
            return self.handle_input_after_layout_job(input);
        }
        let now = self.clock.now();
        layouts.defer(now, &missing, input, &mut self.timers);
        self.roster.add_extra_peers(now, missing);
    }

    /// Like [`Driver::handle_input`], but holds back a request to apply a layout until that is
    /// computed. A draining node needs no computation, because it rejects the request.
    pub(super) fn handle_input_after_layout_job(&mut self, input: Input) {
        if !self.pending.is_draining()
            && let Some(job) = self.node.layout_job(&input)
        {
            return self.new_layouts.hold(self.clock.now(), job, input);
        }
        self.handle_input(input);
    }

    pub(super) fn on_disk_failed(&mut self, reason: String) {
        self.markers.report_disk_failure(self.env, &reason);
        self.handle_input(Input::DiskFailed(reason));
        self.markers.record_disk_failure(self.env);
        self.update_readiness();
    }

    /// Call this after each change of the peer table, before the next input of the sans-I/O node.
    #[inline]
    pub(super) fn execute_peer_actions(&mut self) {
        if self.peers.has_actions() {
            for action in self.peers.take_actions() {
                self.execute_peer_action(action);
            }
        }
    }

    fn execute_peer_action(&mut self, action: Action) {
        match action {
            Action::Ping(sender) => sender.ping(),
            Action::Close(sender, reason) => sender.close(&reason),
            Action::Up(node, sender) => {
                let same_host = self.roster.on_up(self.env, node, sender.remote_address());
                self.node.set_same_host_peers(same_host);
                self.handle_input(Input::Up(node));
                self.update_readiness();
            }
            Action::Down(node, reason) => {
                self.notifications.cancel_forwarded(node);
                self.roster
                    .on_down(self.env, node, &reason, self.stop.is_some());
                self.handle_input(Input::Down(node));
                self.update_readiness();
            }
            Action::Replaced(node) => {
                self.notifications.cancel_forwarded(node);
                self.handle_input(Input::Down(node));
            }
            Action::InboundLost(id) => self.processes.remove(id),
            Action::ClientLost(id) => {
                let callers = self.pending.cancel_client(id, |_| true);
                if !callers.is_empty() {
                    self.handle_input(Input::ClientsGone(callers));
                }
            }
        }
    }

    /// Queues an urgent frame. This may close connections that are too far behind.
    pub(super) fn try_send_frame(
        &mut self,
        id: ConnectionId,
        frame: Bytes,
        reserved: Option<Reservation>,
    ) -> Result<(), Rejection> {
        let sent = self.send_queues.send(&mut self.peers, id, frame, reserved);
        self.execute_peer_actions();
        sent
    }

    /// Like [`Driver::try_send_frame`], for a frame that nothing could replace.
    pub(super) fn send_frame(&mut self, id: ConnectionId, frame: Bytes) {
        let _ = self.try_send_frame(id, frame, None);
    }

    /// Closes the connection of a peer that violated the protocol. Other connections are not
    /// affected.
    pub(super) fn close_for_violation(&mut self, id: ConnectionId, violation: &str) {
        let Some(link) = self.peers.get(id) else {
            return;
        };
        let peer = link.sender.peer().to_string();
        if self.violations.should_log(&peer) {
            tracing::warn!(
                peer,
                address = %link.sender.remote_address(),
                reason = quorate_access::audit::bounded(violation),
                "closed peer connection: protocol violation"
            );
        }
        self.peers.close(self.clock.now(), id, violation);
        self.execute_peer_actions();
    }

    /// Updates the readiness that the sans-I/O node and the gateway report. Once a node has been
    /// connected with all others, losing one of them does not make it unready.
    pub(super) fn update_readiness(&mut self) {
        let env = self.env;
        self.is_starting = self.is_starting && uptime(self.clock.now()) < START_TIME_MAX;
        let departed = self.removal.state().not_ready_reason();
        let has_left = departed.is_some();
        let awaited = departed.clone().or_else(|| self.pending_startup_step());
        self.node.set_not_ready_reason(awaited);
        let ready = departed.map_or_else(|| self.node.ready(), Err);
        self.is_starting &= ready.is_err();
        env.handle.readiness.set(ready);
        let is_member = self.node.layouts().node(env.checked.id).is_some() && !has_left;
        env.handle.is_member.store(is_member, Ordering::Relaxed);
    }

    /// Describes what startup is still waiting for, apart from the conditions that the sans-I/O
    /// node tracks.
    fn pending_startup_step(&self) -> Option<String> {
        if let Some(refusal) = self.addresses.own_refusal() {
            return Some(refusal);
        }
        if self.env.config.frontends.access.requires_token && !self.env.handle.access.is_loaded() {
            return Some("loading client credentials".to_owned());
        }
        if !self.is_starting {
            return None;
        }
        let missing: Vec<&str> = self
            .roster
            .members(self.node.layouts())
            .filter(|(node, _)| !self.peers.is_up(*node) || self.peers.accepted(*node).is_none())
            .map(|(_, name)| name)
            .collect();
        (!missing.is_empty()).then(|| format!("connecting to {}", missing.join(", ")))
    }
}

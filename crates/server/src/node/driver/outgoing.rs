//! Executes the outputs of the sans-I/O node, and sends messages to nodes and clients.

use bytes::Bytes;
use quorate_node::{Event, Input, Output};
use quorate_protocol::{Message, QuorumTimeout, Rejection, ReplicaReply, ReplicaRequest, Response};
use quorate_ring::NodeId;
use quorate_transport::{Priority, Reservation, SendError};

use super::Driver;
use super::urgency::background_priority;
use super::warnings::PeerWarning;
use crate::node::event::ConnectionId;

/// The response that replaces an oversized write response. A rejection would wrongly imply that the
/// write was not applied.
pub(super) const OUTCOME_UNKNOWN: QuorumTimeout = QuorumTimeout::no_response(false, true);

/// If a client's send queue cannot even take a response of this size, its connection is closed.
const REJECTION_BYTES_MAX: usize = 128;

impl Driver {
    /// Executes the sans-I/O node's outputs until there are none left.
    pub(super) fn execute_outputs(&mut self) {
        while !self.outputs.is_empty() || !self.follow_ups.is_empty() {
            for mut output in std::mem::take(&mut self.outputs) {
                if let Some(tracer) = &mut self.config.tracer {
                    tracer.on_output(&mut output, &self.peers);
                }
                match output {
                    Output::Send(node, message) => self.send(node, message),
                    Output::Response(caller, response) => self.respond(caller, response),
                    Output::Event(event) => {
                        if matches!(event, Event::Recovered) {
                            self.health.recovery.count_partition();
                        }
                        self.on_layout_event(event);
                        self.metrics.events.count(event);
                    }
                    Output::SlowRequest(slow) => {
                        self.metrics.delays.slow_requests.inc();
                        self.slow_log.add(&self.config.name, &self.peers, &slow);
                    }
                    Output::Changed(bucket, key) => self.on_changed(&bucket, key),
                    Output::LimitReached(client, limit) => self
                        .config
                        .throttled_clients
                        .record_limit_hit(&client, limit),
                    // Only the tracer needs `LocalReplica`, and the driver does not enable
                    // `Overwrite`.
                    Output::LocalReplica(_) | Output::Overwrite(_) => {}
                }
            }
            for input in std::mem::take(&mut self.follow_ups) {
                self.handle_input(input);
            }
        }
    }

    /// Logs the progress of a layout change, and marks the roster as stale. Ignores all other
    /// events.
    fn on_layout_event(&mut self, event: quorate_node::Event) {
        use quorate_node::Event as NodeEvent;
        // This event repeats, so its log line is rate-limited.
        if event == NodeEvent::LayoutConflictDetected
            && !self.warnings.should_log(PeerWarning::InvalidLayouts, "")
        {
            return;
        }
        if event == NodeEvent::UnsupportedFeatureLevel {
            self.is_stopping = true;
            return;
        }
        let node = &self.config.name;
        let version = self.layout_version();
        match event {
            NodeEvent::LayoutChangeStarted => {
                tracing::info!(node, version, "layout change started");
            }
            NodeEvent::LayoutComplete => tracing::info!(
                node,
                version,
                "bootstrap complete; reads switched to new layout"
            ),
            NodeEvent::LayoutSuperseded => {
                tracing::info!(node, version, "layout change superseded by a newer layout");
            }
            NodeEvent::LayoutRetired => {
                tracing::info!(
                    node,
                    version,
                    "layout change complete; previous layout retired"
                );
            }
            NodeEvent::LayoutConflictDetected => {
                tracing::error!(node, version, "ignoring conflicting layouts from peer");
                return;
            }
            _ => return,
        }
        self.is_roster_stale = true;
    }

    fn send(&mut self, node: NodeId, message: Message) {
        if self.removal.state().blocks_message(&message) {
            return;
        }
        let id = match message {
            Message::Request(..) | Message::Replica(..) | Message::Abandon(_) => {
                self.connections.dialled(node)
            }
            Message::Response(..) | Message::Reply(..) => self.connections.accepted(node),
        };
        // Drop the message if there is no connection. No error is needed, because both sides detect
        // the lost connection.
        let Some(id) = id else {
            return;
        };
        let link = self.connections.get(id);
        if let Some(link) = link
            && !link
                .sender
                .feature_level()
                .is_some_and(|level| self.node.may_send(&message, level))
        {
            return;
        }
        self.track_pending_response(node, &message);
        let sent = match background_priority(&message) {
            None => self.send_frame(id, message.encode()),
            Some(priority) => self.send_background(id, message.encode(), priority),
        };
        // If a message cannot be sent, a rejection takes its place. Otherwise the node that waits
        // for a response would wait until its timeout. Dropped read repairs and other background
        // merges need no rejection, because no request waits for them and anti-entropy delivers
        // their data later. Hints (`durable`) do need one, because handoff waits for the response.
        let Err(rejection) = sent else {
            return;
        };
        if let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = &message
            && rejection == Rejection::Overloaded
            && !merge.durable
        {
            return;
        }
        match message {
            Message::Request(request, ..) => {
                let rejected = Message::Response(request, Response::Rejected(rejection));
                self.follow_ups.push(Input::Message(node, rejected));
            }
            Message::Replica(request, ..) => {
                let rejected = Message::Reply(request, ReplicaReply::Rejected(rejection));
                self.follow_ups.push(Input::Message(node, rejected));
            }
            Message::Response(request, _) => {
                // Report an unknown outcome instead of a rejection, because the original request
                // may have been a write that succeeded.
                let unknown = Message::Response(request, Response::QuorumTimeout(OUTCOME_UNKNOWN));
                let _ = self.send_frame(id, unknown.encode());
            }
            Message::Reply(request, _) => {
                let rejected = Message::Reply(request, ReplicaReply::Rejected(rejection));
                let _ = self.send_frame(id, rejected.encode());
            }
            // The peer will time these requests out by itself.
            Message::Abandon(_) => {}
        }
    }

    /// Queues a frame with low priority, unless too many bytes are queued already.
    fn send_background(
        &mut self,
        id: ConnectionId,
        frame: Bytes,
        priority: Priority,
    ) -> Result<(), Rejection> {
        let Some(link) = self.connections.get(id) else {
            return Ok(());
        };
        let bytes = frame.len();
        let has_room = !self.send_queues.is_congested(id);
        match has_room.then(|| link.sender.send_background(frame, priority)) {
            Some(Ok(())) => self.note_queued(bytes),
            Some(Err(SendError::TooLarge { length, max })) => {
                return Err(Rejection::TooLarge {
                    size: length as u64,
                    limit: max as u64,
                });
            }
            None | Some(Err(SendError::Backlogged { .. })) => {
                self.metrics.work.background_dropped.inc();
                self.metrics
                    .work
                    .background_dropped_bytes
                    .inc_by(bytes as u64);
                // Return an error only for `Priority::Low`. Frames of the lowest priority carry
                // replicated writes that no request waits for.
                if priority == Priority::Low {
                    return Err(Rejection::Overloaded);
                }
                self.traffic.note_overflow(id);
            }
            Some(Err(SendError::Closed | SendError::Empty)) => {}
        }
        Ok(())
    }

    pub(super) fn send_frame(&mut self, id: ConnectionId, frame: Bytes) -> Result<(), Rejection> {
        self.send_reserved(id, frame, None)
    }

    pub(super) fn send_reserved(
        &mut self,
        id: ConnectionId,
        frame: Bytes,
        reserved: Option<Reservation>,
    ) -> Result<(), Rejection> {
        let Some(link) = self.connections.get(id) else {
            return Ok(());
        };
        let bytes = frame.len();
        match link.sender.send_reserved(frame, reserved) {
            Ok(()) => {
                self.note_queued(bytes);
                Ok(())
            }
            // Ignore the error, because an event will report the closed connection shortly.
            Err(SendError::Closed) => Ok(()),
            Err(SendError::TooLarge { length, max }) => Err(Rejection::TooLarge {
                size: length as u64,
                limit: max as u64,
            }),
            Err(SendError::Backlogged { .. })
                if link.credential.is_some() && bytes > REJECTION_BYTES_MAX =>
            {
                Err(Rejection::Overloaded)
            }
            Err(error @ (SendError::Backlogged { .. } | SendError::Empty)) => {
                self.close_backlogged(id, &error);
                Ok(())
            }
        }
    }

    /// Closes the connection of a peer that reads too slowly or not at all. The sans-I/O node then
    /// treats the peer as down, and pending requests continue without it.
    pub(super) fn close_backlogged(&mut self, id: ConnectionId, error: &dyn std::fmt::Display) {
        let Some(link) = self.connections.get(id) else {
            return;
        };
        let peer = link.sender.peer().to_string();
        if self.warnings.should_log(PeerWarning::TooFarBehind, &peer) {
            tracing::warn!(peer, %error, "closed peer connection: slow consumer");
        }
        link.sender.close("slow consumer");
        self.remove_connection(id, error);
    }
}

//! Executes the outputs of the sans-I/O node, and sends messages to nodes and clients.

use quorate_node::{Caller, Event, Input, Output, Time};
use quorate_protocol::{Message, QuorumTimeout, Rejection, ReplicaReply, ReplicaRequest, Response};
use quorate_ring::NodeId;

use super::quic_clients::audit_and_redact;
use super::urgency::background_priority;
use super::{Driver, Stop};
use crate::node::requests::Responder;

/// The response that replaces an oversized write response. A rejection would wrongly imply that the
/// write was not applied.
const OUTCOME_UNKNOWN: QuorumTimeout = QuorumTimeout::no_response(false, true);

/// The capacity that the output buffer keeps for the next iteration.
const OUTPUTS_KEPT_MAX: usize = 1024;

impl Driver<'_> {
    /// Executes the sans-I/O node's outputs until there are none left.
    pub(super) fn execute_outputs(&mut self) {
        let env = self.env;
        while !self.outputs.is_empty() {
            let now = self.now;
            let mut follow_ups = Vec::new();
            let mut outputs = std::mem::take(&mut self.outputs);
            for mut output in outputs.drain(..) {
                if let Some(tracer) = &mut self.tracer {
                    tracer.on_output(&mut output, self.roster.names());
                }
                match output {
                    Output::Send(node, message) => self.send(now, node, &message, &mut follow_ups),
                    Output::Response(caller, response) => self.respond(caller, response),
                    Output::Event(event) => {
                        if event == Event::UnsupportedFeatureLevel {
                            self.stop.get_or_insert(Stop::Exit);
                        }
                        if self.new_layouts.log_event(env, event, &self.node) {
                            self.roster.mark_stale();
                        }
                        self.monitor.count_event(env, event);
                    }
                    Output::SlowRequest(slow) => self.monitor.add_slow(env, &slow, &self.roster),
                    Output::Changed(bucket, key) => {
                        self.notifications.on_changed(now, &bucket, key)
                    }
                    Output::LimitReached(client, limit) => env.record_limit_hit(&client, limit),
                    // Only the tracer needs `LocalReplica`, and the driver does not enable
                    // `Overwrite`.
                    Output::LocalReplica(_) | Output::Overwrite(_) => {}
                }
            }
            if self.outputs.is_empty() {
                outputs.shrink_to(OUTPUTS_KEPT_MAX);
                self.outputs = outputs;
            }
            self.read_clock();
            for input in follow_ups {
                self.handle_input(input);
            }
        }
    }

    /// Sends a message to a node. If a request cannot be sent, adds its rejection to `follow_ups`.
    fn send(&mut self, now: Time, node: NodeId, message: &Message, follow_ups: &mut Vec<Input>) {
        if self.removal.state().blocks_message(message) {
            return;
        }
        let id = match message {
            Message::Request(..) | Message::Replica(..) | Message::Abandon(_) => {
                self.peers.dialled(node)
            }
            Message::Response(..) | Message::Reply(..) => self.peers.accepted(node),
        };
        // Drop the message if there is no connection. No error is needed, because both sides detect
        // the lost connection.
        let Some(id) = id else {
            return;
        };
        let level = self
            .peers
            .get(id)
            .and_then(|link| link.sender.feature_level());
        if !level.is_some_and(|level| self.node.may_send(message, level)) {
            return;
        }
        let timeout = self.node.default_timeout();
        self.peers
            .on_send(now, node, message, self.node.monitored(), timeout);
        let frame = message.encode();
        let sent = match background_priority(message) {
            None => self.send_queues.send(&mut self.peers, id, frame, None),
            Some(priority) => {
                self.send_queues
                    .send_background(&mut self.peers, id, frame, priority)
            }
        };
        self.execute_peer_actions();
        // If a message cannot be sent, a rejection takes its place. Otherwise the node that waits
        // for a response would wait until its timeout.
        let Err(rejection) = sent else {
            return;
        };
        match message {
            // No request waits for read repairs and other background merges, and anti-entropy
            // delivers their data later. Handoff does wait for the response to hints (`durable`).
            Message::Replica(_, _, ReplicaRequest::Merge(merge))
                if rejection == Rejection::Overloaded && !merge.durable => {}
            Message::Request(request, ..) => {
                let rejected = Message::Response(*request, Response::Rejected(rejection));
                follow_ups.push(Input::Message(node, rejected));
            }
            Message::Replica(request, ..) => {
                let rejected = Message::Reply(*request, ReplicaReply::Rejected(rejection));
                follow_ups.push(Input::Message(node, rejected));
            }
            Message::Response(request, _) => {
                // Report an unknown outcome instead of a rejection, because the original request
                // may have been a write that succeeded.
                let unknown = Message::Response(*request, Response::QuorumTimeout(OUTCOME_UNKNOWN));
                self.send_frame(id, unknown.encode());
            }
            Message::Reply(request, _) => {
                let rejected = Message::Reply(*request, ReplicaReply::Rejected(rejection));
                self.send_frame(id, rejected.encode());
            }
            // The peer will time these requests out by itself.
            Message::Abandon(_) => {}
        }
    }

    /// Sends the response to a client's request, unless that was cancelled.
    pub(super) fn respond(&mut self, caller: Caller, mut response: Response) {
        let env = self.env;
        let now = self.now;
        let Some(finished) = self.pending.finish(now, caller, &response) else {
            return;
        };
        if let Response::Status(status) = &mut response {
            let layouts = self.node.layouts();
            status.non_members = self.roster.non_members(layouts, &self.removal, &self.peers);
            let duplicates = self.processes.report(now, &self.peers, &self.roster);
            status.non_members.extend(duplicates);
        }
        if let Response::Described(description) = &mut response {
            description.can_sample = Some(true);
            self.addresses
                .update_description(description, self.node.described_layout());
            description.time_ms = self.node.agreed_time_ms();
            // Fill in the name here, because the sans-I/O node knows it only if it is in a layout.
            if description.node.is_empty() {
                description.node.clone_from(&env.config.name);
            }
        }
        if let Some(operation) = finished.operation {
            env.metrics
                .record_response(operation, now.since(finished.since), &response);
        }
        if finished.reads_access_table {
            self.clients.on_access_table(&response);
        }
        match finished.response_to {
            // Ignore send errors, because the client may have disconnected.
            Responder::Frontend { response_to, .. } => drop(response_to.send(response)),
            Responder::Client {
                connection,
                request,
                writes,
                audit,
                share,
                reserved,
            } => {
                audit_and_redact(env, &self.peers, connection, audit, &mut response);
                let frame = Message::Response(request, response).encode();
                self.clients.charge_response(share.as_ref(), frame.len());
                if let Err(rejection) = self.try_send_frame(connection, frame, reserved) {
                    let replacement = if writes {
                        Response::QuorumTimeout(OUTCOME_UNKNOWN)
                    } else {
                        Response::Rejected(rejection)
                    };
                    self.send_frame(connection, Message::Response(request, replacement).encode());
                }
            }
        }
    }
}

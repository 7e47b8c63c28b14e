//! Dispatches incoming messages from peers and QUIC clients.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_access::audit::Actor;
use quorate_gateway::RequestSource;
use quorate_node::{Input, Time};
use quorate_protocol::{
    AddressMessage, CertificateMessage, CertificateResponse, Flow, Hello, Message, Rejection,
    ReplicaReply, ReplicaRequest, Request, Response,
};
use quorate_ring::NodeId;
use quorate_transport::Identity;

use super::membership::{known_layouts, send_revocations};
use super::quic_clients::{authorize, check_operator, reserve_response};
use super::{Driver, processes};
use crate::node::event::{ConnectionId, Direction};
use crate::node::requests::{Responder, try_deduct_queue_time};

const MOVE_ACTION: &str = "node.move";

impl Driver<'_> {
    pub(super) fn on_frame(&mut self, id: ConnectionId, frame: &Bytes, since: Time) {
        let env = self.env;
        // Drop the frame if the connection was closed, as after a protocol violation earlier in the
        // same batch.
        let Some(link) = self.peers.get(id) else {
            return;
        };
        let bytes = frame.len() as u64;
        env.metrics.work.quic_received_bytes.inc_by(bytes);
        match AddressMessage::decode(frame) {
            Some(Ok(message)) => return self.on_address_message(id, message),
            Some(Err(error)) => return self.close_for_violation(id, &error.to_string()),
            None => {}
        }
        // The driver handles certificate messages itself, because the sans-I/O node knows nothing
        // of files and sockets.
        if let Some(message) = CertificateMessage::decode(frame) {
            return match (&link.direction, message) {
                (Direction::Accepted(from), Ok(CertificateMessage::Request(request, csr))) => {
                    if let Identity::Client(name) = from
                        && let Err(rejection) =
                            check_operator(env, name, &link.sender, "certificate.request")
                    {
                        let rejected = CertificateResponse::Rejected(rejection.to_string());
                        let rejected = CertificateMessage::Response(request, rejected);
                        return self.send_frame(id, rejected.encode());
                    }
                    self.certificates.submit(request, csr, &link.sender);
                }
                (_, Ok(_)) => self.close_for_violation(id, "unexpected certificate response"),
                (_, Err(error)) => self.close_for_violation(id, &error.to_string()),
            };
        }
        match Hello::decode(frame) {
            Some(Ok(hello)) => return self.on_hello(id, hello),
            Some(Err(error)) => return self.close_for_violation(id, &error.to_string()),
            None => {}
        }
        let decoded = match &link.direction {
            Direction::Accepted(Identity::Client(_)) => Message::decode_request(frame),
            Direction::Accepted(Identity::Node(_)) | Direction::Dialled(_) => {
                Message::decode(frame)
            }
        };
        let message = match decoded {
            Ok(message) => message,
            Err(error) => match (&link.direction, Message::failure(frame, &error)) {
                // The message is from a newer version. Fail only this request, and keep the
                // connection.
                (Direction::Dialled(_), Some(failure)) => failure,
                (Direction::Accepted(_), Some(failure)) => {
                    return self.send_frame(id, failure.encode());
                }
                _ => return self.close_for_violation(id, &error.to_string()),
            },
        };
        if let Some(rejection) = self.removal.state().peer_rejection(&message) {
            return self.send_frame(id, rejection.encode());
        }
        match (&link.direction, message) {
            // Large and background requests have their own streams, and can overtake the hello.
            (_, Message::Replica(request, ..)) if link.awaits_hello => {
                let rejected = ReplicaReply::Rejected(Rejection::Overloaded);
                self.send_frame(id, Message::Reply(request, rejected).encode());
            }
            (
                Direction::Dialled(NodeId(node)) | Direction::Accepted(Identity::Node(node)),
                Message::Response(_, Response::Revocations(revoked)),
            ) => {
                let node = NodeId(*node);
                self.removal
                    .on_announcement(node, &revoked, self.node.layouts());
                self.execute_removal_actions();
            }
            (
                Direction::Accepted(Identity::Node(_)),
                Message::Request(_, _, Request::Revocations),
            ) => send_revocations(&self.removal, &link.sender),
            (
                Direction::Accepted(Identity::Node(node)),
                Message::Request(_, _, Request::Revoke(revoked)),
            ) => {
                let layouts = known_layouts(&self.node);
                self.removal
                    .on_departure_request(NodeId(*node), &revoked, layouts);
                self.execute_removal_actions();
            }
            (
                Direction::Dialled(node),
                message @ Message::Response(request, _) | message @ Message::Reply(request, _),
            ) => {
                let node = *node;
                self.peers.on_response(id, request);
                if let Some(message) = self.notifications.take_response(message) {
                    self.handle_input_when_connected(Input::Message(node, message));
                }
            }
            (
                Direction::Accepted(Identity::Node(_)),
                Message::Request(request, header, Request::Notify(notify)),
            ) => {
                let response_to = Responder::Client {
                    connection: id,
                    request,
                    writes: notify.publishes(),
                    audit: None,
                    share: None,
                    reserved: None,
                };
                self.on_notify_request(response_to, header, notify);
            }
            (
                Direction::Accepted(Identity::Node(node)),
                Message::Replica(request, mut header, body),
            ) => {
                let node = NodeId(*node);
                if let Some(open) = processes::reported_id(&body) {
                    let now = self.clock.now();
                    let is_verified = self.addresses.book().is_enforced();
                    let peers = &mut self.peers;
                    let is_admitted =
                        self.processes
                            .admit(now, id, open, is_verified, peers, &self.roster);
                    self.execute_peer_actions();
                    if !is_admitted {
                        return;
                    }
                }
                self.peers.respond_on(node, id);
                env.metrics.record_replica_request(&body);
                if !try_deduct_queue_time(&mut header, self.now.since(since)) {
                    env.metrics.delays.replica_requests_expired.inc();
                    if let ReplicaRequest::Merge(merge) = body {
                        self.handle_input(Input::MergeDropped(merge));
                    }
                    return;
                }
                let message = Message::Replica(request, header, body);
                self.handle_input_when_connected(Input::Message(node, message));
            }
            (
                Direction::Accepted(Identity::Node(node)),
                Message::Request(request, mut header, body),
            ) if header.forwarded => {
                let node = NodeId(*node);
                self.peers.respond_on(node, id);
                if !try_deduct_queue_time(&mut header, self.now.since(since)) {
                    env.metrics.delays.replica_requests_expired.inc();
                    return;
                }
                let message = Message::Request(request, header, body);
                self.handle_input(Input::Message(node, message));
            }
            (
                Direction::Accepted(Identity::Client(name)),
                Message::Request(request, mut header, mut body),
            ) if !header.forwarded => {
                let allowed = authorize(env, name, &link.sender, &mut header, &mut body)
                    .and_then(|()| self.addresses.check_own_address(&body))
                    .and_then(|()| {
                        let pending = self.pending.count_for_connection(id);
                        self.clients
                            .charge_request(env, link, pending, &body, frame.len())
                    })
                    .and_then(|share| Ok((share, reserve_response(link, &body)?)));
                let actor = Actor::quic(name, link.sender.remote_address());
                let (share, reserved) = match allowed {
                    Ok(allowed) => allowed,
                    Err(rejection) => {
                        actor.request_rejected(&body, &rejection);
                        if rejection == Rejection::Overloaded {
                            env.metrics.record_early_shed();
                        }
                        let rejected = Message::Response(request, Response::Rejected(rejection));
                        return self.send_frame(id, rejected.encode());
                    }
                };
                let response_to = Responder::Client {
                    connection: id,
                    request,
                    writes: body.is_write(),
                    audit: self.clients.begin_audit(actor, &header, &body),
                    share: Some(share),
                    reserved,
                };
                let origin = RequestSource {
                    flow: Flow::for_client(name, false),
                    frontend_time: Duration::ZERO,
                };
                self.submit_request(response_to, origin, header, body, since);
            }
            (Direction::Accepted(Identity::Node(node)), message @ Message::Abandon(_)) => {
                let node = NodeId(*node);
                self.handle_input(Input::Message(node, message));
            }
            (Direction::Accepted(Identity::Client(_)), Message::Abandon(requests)) => {
                let requests: BTreeSet<_> = requests.into_iter().collect();
                let callers = self
                    .pending
                    .cancel_client(id, |request| requests.contains(&request));
                self.handle_input(Input::ClientsGone(callers));
            }
            (Direction::Accepted(Identity::Client(_)), Message::Request(..)) => {
                self.close_for_violation(id, "unexpected peer request on a client connection");
            }
            (Direction::Accepted(_), _) => {
                self.close_for_violation(id, "unexpected message: expected a request")
            }
            (Direction::Dialled(_), _) => {
                self.close_for_violation(id, "unexpected message: expected a response")
            }
        }
    }

    /// Handles an operator's request to show or change the addresses.
    fn on_address_message(&mut self, id: ConnectionId, message: AddressMessage) {
        let Some(sender) = self.peers.get(id).map(|link| link.sender.clone()) else {
            return;
        };
        let (name, change) = match (sender.peer(), message) {
            (Identity::Client(name), AddressMessage::Show) => (name, None),
            (Identity::Client(name), AddressMessage::Move(change)) => (name, Some(change)),
            _ => return self.close_for_violation(id, "unexpected address message"),
        };
        if let Err(rejection) = check_operator(self.env, name, &sender, MOVE_ACTION) {
            return self.send_frame(id, AddressMessage::Refused(rejection.to_string()).encode());
        }
        if let Some(change) = change {
            self.addresses.begin_move(change);
            self.refresh_roster();
            let actor = Actor::quic(name, sender.remote_address());
            actor.begin_action(MOVE_ACTION).finish_action(None::<&str>);
        }
        let dialled = self.roster.dialled();
        let status = self
            .addresses
            .status(self.env, &dialled, self.node.layouts(), &self.peers);
        self.send_frame(id, AddressMessage::Status(status).encode());
    }
}

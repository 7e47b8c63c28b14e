//! The final steps of a decommission: a node that has left requests its own certificate revocation
//! from its peers.
//!
//! *Invariant:* the node requests revocation only while it holds no hints, and accepts no request
//! that could create one.
//!
//! *Invariant:* a removed node serves no peer and sends no data, even if the peer accepts it. A
//! peer with an empty disk could otherwise mistake it for an intact member of an old layout.

use std::time::{Duration, Instant};

use quorate_protocol::{
    Header, LayoutRequest, Message, PendingHints, Rejection, ReplicaReply, ReplicaRequest, Request,
    RequestId, Response, Revocations,
};

use super::Driver;

/// How long a node that has left still forwards requests, so that load balancers notice that it is
/// not ready. The Kubernetes manifest needs 15 seconds.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The retry interval of the revocation request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// This node's progress in leaving its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum DecommissionState {
    /// The node is a member, or is waiting to join.
    Enrolled,
    /// The last layout that contained the node has retired. The node forwards requests until the
    /// deadline.
    Forwarding { until: Instant },
    /// The node rejects requests, and delivers its remaining hints.
    Draining { request_at: Instant },
    /// The node's certificate is revoked. Holds the message to show to users.
    Removed(String),
}

impl DecommissionState {
    /// Whether the node may request its revocation, given its in-flight requests and pending hints.
    fn can_request_removal(&self, now: Instant, requests: usize, hints: &[PendingHints]) -> bool {
        let is_due =
            matches!(self, DecommissionState::Draining { request_at } if *request_at <= now);
        is_due && requests == 0 && hints.is_empty()
    }

    /// Returns why the node is not ready, if it has left the cluster.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        match self {
            DecommissionState::Enrolled => None,
            DecommissionState::Removed(reason) => Some(reason.clone()),
            _ => Some("node has left the cluster".to_owned()),
        }
    }

    /// Returns the rejection for a client request, or `None` if the node still serves it.
    pub(super) fn rejection(&self, request: &Request) -> Option<Rejection> {
        match self {
            DecommissionState::Enrolled | DecommissionState::Forwarding { .. } => None,
            // Allow the requests that operators need to monitor hints and revoke credentials.
            DecommissionState::Draining { .. } => match request {
                Request::Describe | Request::Status | Request::Layouts => None,
                Request::Revocations | Request::Revoke(_) => None,
                _ => Some(Rejection::NodeRemoved),
            },
            DecommissionState::Removed(_) => Some(Rejection::NodeRemoved),
        }
    }

    /// Whether this node must neither send nor serve this peer request, because it was removed.
    /// Layout exchanges are still allowed: they may show that the removal was reported by a peer
    /// that is itself no longer a member.
    pub(super) fn blocks_message(&self, message: &Message) -> bool {
        if !matches!(self, DecommissionState::Removed(_)) {
            return false;
        }
        match message {
            Message::Replica(_, _, ReplicaRequest::Layout(request)) => !matches!(
                **request,
                LayoutRequest::Announce(_) | LayoutRequest::Summary(_)
            ),
            Message::Replica(_, _, ReplicaRequest::Stopping) => false,
            Message::Replica(..) => true,
            Message::Request(_, header, _) => header.forwarded,
            Message::Response(..) | Message::Reply(..) | Message::Abandon(_) => false,
        }
    }

    /// Returns the rejection for a peer's message that is [blocked](Self::blocks_message), or that
    /// could create a hint on this node after draining has begun.
    pub(super) fn peer_rejection(&self, message: &Message) -> Option<Message> {
        if matches!(
            self,
            DecommissionState::Enrolled | DecommissionState::Forwarding { .. }
        ) {
            return None;
        }
        match message {
            Message::Request(id, header, _) if header.forwarded => Some(Message::Response(
                *id,
                Response::Rejected(Rejection::Draining),
            )),
            Message::Replica(id, _, request)
                if matches!(request, ReplicaRequest::Merge(_)) || self.blocks_message(message) =>
            {
                Some(Message::Reply(
                    *id,
                    ReplicaReply::Rejected(Rejection::Draining),
                ))
            }
            _ => None,
        }
    }
}

impl Driver {
    /// Advances the decommission state machine. Call this after a roster change or a revocation
    /// notice, once a second, and while stopping.
    pub(super) fn check_decommission(&mut self) {
        self.apply_layout_history();
        self.save_new_notices();
        let now = Instant::now();
        let endpoint = &self.config.endpoint;
        let revoke_below = self
            .generation_after_removal(self.config.id)
            .filter(|below| endpoint.generation() < *below);
        let next = match (endpoint.own_revocation(), &self.decommission) {
            (Some(reason), _) => DecommissionState::Removed(reason),
            _ if revoke_below.is_none() => DecommissionState::Enrolled,
            (_, DecommissionState::Enrolled) if !self.is_starting => {
                DecommissionState::Forwarding {
                    until: now + GRACE_PERIOD,
                }
            }
            (_, DecommissionState::Forwarding { until }) if now < *until && !self.is_stopping => {
                return;
            }
            (_, DecommissionState::Draining { .. }) => self.decommission.clone(),
            _ => DecommissionState::Draining { request_at: now },
        };
        if next != self.decommission {
            self.set_decommission_state(next);
        }
        let requests = self.node.in_flight() + self.node.parked();
        if let Some(below) = revoke_below
            && !self.pending.admission.has_queued()
            && self
                .decommission
                .can_request_removal(now, requests, &self.node.pending_hints())
        {
            self.decommission = DecommissionState::Draining {
                request_at: now + RETRY_INTERVAL,
            };
            let mut own = Revocations::default();
            own.revoke_node(self.config.id, below);
            let request = Request::Revoke(Box::new(own));
            let frame = Message::Request(RequestId(0), Header::default(), request).encode();
            let connections: Vec<_> = self.connections.all_dialled().collect();
            for (_, id) in connections {
                let _ = self.send_frame(id, frame.clone());
            }
        }
    }

    fn set_decommission_state(&mut self, next: DecommissionState) {
        let node = &self.config.name;
        match &next {
            DecommissionState::Enrolled => tracing::info!(node, "node re-enrolled"),
            DecommissionState::Forwarding { .. } => {
                tracing::info!(node, "node has left the cluster")
            }
            DecommissionState::Draining { .. } => {
                tracing::info!(
                    node,
                    "delivering remaining hints before certificate revocation"
                );
            }
            DecommissionState::Removed(reason) => tracing::warn!(node, "{reason}"),
        }
        let previous = std::mem::replace(&mut self.decommission, next);
        if matches!(previous, DecommissionState::Removed(_)) {
            // Reconnect, so that both sides resend the requests that were blocked.
            let peers: Vec<_> = self
                .connections
                .iter()
                .map(|(id, _)| *id)
                .filter(|id| !self.connections.is_client(*id))
                .collect();
            for id in peers {
                self.close_connection(id, "node re-enrolled");
            }
        }
        self.update_readiness();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_does_not_claim_to_be_recovering() {
        let request_at = Instant::now();
        for decommission in [
            DecommissionState::Draining { request_at },
            DecommissionState::Removed(String::new()),
        ] {
            assert_eq!(
                decommission.rejection(&Request::Buckets),
                Some(Rejection::NodeRemoved)
            );
        }
    }

    #[test]
    fn revocation_is_requested_only_without_pending_hints() {
        let now = Instant::now();
        let hint = PendingHints {
            node: "node-1".to_owned(),
            count: 1,
            bytes: 1,
        };
        let draining = DecommissionState::Draining { request_at: now };
        assert!(!draining.can_request_removal(now + 1_000 * GRACE_PERIOD, 0, &[hint]));
        assert!(!draining.can_request_removal(now, 1, &[]));
        assert!(!DecommissionState::Forwarding { until: now }.can_request_removal(now, 0, &[]));
        assert!(draining.can_request_removal(now, 0, &[]));
    }
}

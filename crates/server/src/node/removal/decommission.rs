//! The states of a node that leaves its cluster, and the messages that each state permits.

use std::time::Instant;

use quorate_protocol::{
    LayoutRequest, Message, Rejection, ReplicaReply, ReplicaRequest, Request, Response,
};

/// This node's progress in leaving its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum DecommissionState {
    /// The node is a member, or is waiting to join.
    #[default]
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
    /// Returns why the node is not ready, if it has left the cluster.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        match self {
            DecommissionState::Enrolled => None,
            DecommissionState::Removed(reason) => Some(reason.clone()),
            _ => Some("node has left the cluster".to_owned()),
        }
    }

    /// Returns the rejection for a client request, or `None` if the node still serves it.
    pub(crate) fn rejection(&self, request: &Request) -> Option<Rejection> {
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
    pub(crate) fn blocks_message(&self, message: &Message) -> bool {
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
    pub(crate) fn peer_rejection(&self, message: &Message) -> Option<Message> {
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

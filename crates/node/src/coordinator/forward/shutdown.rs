//! Graceful shutdown: drains forwarded requests. Stopping with a forwarded write in flight would
//! leave its outcome unknown, so a node first announces its shutdown. Each peer stops forwarding to
//! it, and confirms once all earlier requests have completed.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{Message, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::small_map::SmallMap;

/// How long a peer is considered to be shutting down, unless it reconnects. Real shutdowns finish
/// much sooner; the limit bounds the effect of an announcement that arrives after the restart.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(10);

/// The announced shutdowns of this node and its peers.
#[derive(Default)]
pub(crate) struct ShutdownState {
    is_draining: bool,
    /// The peers that have yet to confirm this node's shutdown, with the announcement ids.
    unconfirmed: SmallMap<NodeId, RequestId>,
    /// The peers that await this node's confirmation, each with its announcement id and the
    /// requests forwarded to it.
    stopping: Vec<(NodeId, RequestId, BTreeSet<RequestId>)>,
}

impl ShutdownState {
    /// Announces the shutdown to a peer, if this node is stopping.
    pub(crate) fn announce(&mut self, cx: &mut NodeContext, node: NodeId) {
        if self.is_draining {
            let id = cx.call(node, ReplicaRequest::Stopping);
            self.unconfirmed.insert(node, id);
        }
    }

    /// Treats [`ReplicaReply::Done`] as a confirmation if it matches a pending announcement.
    pub(crate) fn on_reply(&mut self, from: NodeId, id: RequestId) {
        if self.unconfirmed.get(&from) == Some(&id) {
            self.unconfirmed.remove(&from);
        }
    }

    /// Stops waiting for confirmation from a node that went down.
    pub(crate) fn on_down(&mut self, node: NodeId) {
        self.unconfirmed.remove(&node);
    }
}

impl Coordinator {
    /// Starts draining: stops accepting requests and notifies the peers.
    pub(crate) fn drain(&mut self, cx: &mut NodeContext) {
        self.shutdown.is_draining = true;
        for node in cx.reachable.clone() {
            self.shutdown.announce(cx, node);
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shutdown.is_draining
    }

    /// Whether the node is shutting down and no request still depends on it.
    pub(crate) fn is_drained(&self) -> bool {
        let has_responded = self.requests.is_empty() && self.reservations.is_empty();
        self.is_draining() && self.shutdown.unconfirmed.is_empty() && has_responded
    }

    /// Handles a peer's shutdown announcement.
    pub(crate) fn on_stopping(&mut self, cx: &mut NodeContext, from: NodeId, id: RequestId) {
        let until = cx.now.after(STOPPING_TIME_MAX);
        if let Some(peer) = cx.peers.get_mut(&from) {
            peer.stopping_until = until;
        }
        let ids = self.requests.keys().copied();
        let forwarded = ids.filter(|id| self.is_forwarded_to(*id, from)).collect();
        self.shutdown.stopping.push((from, id, forwarded));
    }

    /// Confirms the shutdown of each peer that has responded to all forwarded requests.
    pub(crate) fn confirm_shutdowns(&mut self, cx: &mut NodeContext) {
        for (node, id, mut forwarded) in std::mem::take(&mut self.shutdown.stopping) {
            while let Some(first) = forwarded.first()
                && !self.is_forwarded_to(*first, node)
            {
                forwarded.pop_first();
            }
            if forwarded.is_empty() {
                cx.send(node, Message::Reply(id, ReplicaReply::Done));
            } else {
                self.shutdown.stopping.push((node, id, forwarded));
            }
        }
    }

    fn is_forwarded_to(&self, id: RequestId, node: NodeId) -> bool {
        let forward = self.forward_state(id);
        forward.is_some_and(|forward| forward.is_coordinated_by(node))
    }
}

//! Graceful shutdown: drains forwarded requests. If a node stopped while a write is forwarded to
//! it, the outcome of the write would be unknown. So the node first tells all others, and they
//! forward no more requests to it. Each of them confirms this when it has the responses to its
//! earlier requests.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{Message, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::small_map::SmallMap;

/// How long a node counts as stopping, unless it reconnects. Drivers end a node much sooner. So a
/// message that arrives after the restart has no lasting effect.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(10);

/// The planned stops of this node and of others.
#[derive(Default)]
pub(crate) struct ShutdownState {
    is_draining: bool,
    /// The nodes that have not confirmed yet that this node may stop, and the ids of the messages
    /// to them.
    unconfirmed: SmallMap<NodeId, RequestId>,
    /// The nodes that wait for this node's confirmation. For each: the id of its message, and the
    /// requests that this node has forwarded to it.
    stopping: Vec<(NodeId, RequestId, BTreeSet<RequestId>)>,
}

impl ShutdownState {
    /// Tells a node that this one is about to stop, if it is.
    pub(crate) fn announce(&mut self, cx: &mut NodeContext, node: NodeId) {
        if self.is_draining {
            let id = cx.call(node, ReplicaRequest::Stopping);
            self.unconfirmed.insert(node, id);
        }
    }

    /// Takes [`ReplicaReply::Done`] as a confirmation, if this node waits for one to this message.
    pub(crate) fn on_reply(&mut self, from: NodeId, id: RequestId) {
        if self.unconfirmed.get(&from) == Some(&id) {
            self.unconfirmed.remove(&from);
        }
    }

    /// A node went down, and will confirm nothing.
    pub(crate) fn on_down(&mut self, node: NodeId) {
        self.unconfirmed.remove(&node);
    }
}

impl Coordinator {
    /// The node shuts down: it accepts no more requests, and tells the other nodes.
    pub(crate) fn drain(&mut self, cx: &mut NodeContext) {
        self.shutdown.is_draining = true;
        for node in cx.reachable.clone() {
            self.shutdown.announce(cx, node);
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shutdown.is_draining
    }

    /// Whether the node shuts down, and no request depends on it any more.
    pub(crate) fn is_drained(&self) -> bool {
        let has_responded = self.requests.is_empty() && self.reservations.is_empty();
        self.is_draining() && self.shutdown.unconfirmed.is_empty() && has_responded
    }

    /// Another node is about to stop.
    pub(crate) fn on_stopping(&mut self, cx: &mut NodeContext, from: NodeId, id: RequestId) {
        let until = cx.now.after(STOPPING_TIME_MAX);
        if let Some(peer) = cx.peers.get_mut(&from) {
            peer.stopping_until = until;
        }
        let ids = self.requests.keys().copied();
        let forwarded = ids.filter(|id| self.is_forwarded_to(*id, from)).collect();
        self.shutdown.stopping.push((from, id, forwarded));
    }

    /// Confirms the stops of the nodes that have responded to all forwarded requests.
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
        forward.is_some_and(|forward| forward.is_at(node))
    }
}

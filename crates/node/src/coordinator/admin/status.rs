//! Coordinates a status request: queries every reachable node, and lists those that do not respond.
//!
//! Operators need the status most during failures, so it requires no quorum. A node responds even
//! during shutdown, while nodes disagree about the ring, or while only a minority is up.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{
    ClusterStatus, Header, Message, NodeStatus, Rejection, ReplicaRequest, RequestId, Response,
};
use quorate_ring::NodeId;

use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::validation::RESERVED_REQUESTS;
use crate::coordinator::{Coordinator, RequestContext, RequestKind, validation};
use crate::small_map::SmallMap;

/// The peer response timeout: ample for a healthy node, but short enough for interactive use.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The sans-I/O state of one status request.
#[derive(Debug)]
pub(crate) struct StatusRequestState {
    statuses: SmallMap<NodeId, NodeStatus>,
    awaited: BTreeSet<NodeId>,
}

impl StatusRequestState {
    /// Starts waiting for the nodes in `targets`. `local_status` is this node's own status.
    fn new(
        me: NodeId,
        local_status: NodeStatus,
        targets: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        StatusRequestState {
            statuses: SmallMap::from_iter([(me, local_status)]),
            awaited: targets.into_iter().collect(),
        }
    }

    /// Records a node's status. Overwrites its id with the sender's, to prevent impersonation.
    pub(crate) fn on_status(&mut self, node: NodeId, mut status: NodeStatus) {
        if self.awaited.remove(&node) {
            status.id = node.0;
            self.statuses.insert(node, status);
        }
    }

    /// Records that a node rejected the request or became unreachable.
    pub(crate) fn mark_failed(&mut self, node: NodeId) {
        self.awaited.remove(&node);
    }

    /// Whether no more responses are expected.
    pub(crate) fn is_done(&self) -> bool {
        self.awaited.is_empty()
    }
}

impl Coordinator {
    /// Requests the status of every reachable node.
    pub(crate) fn begin_status(
        &mut self,
        cx: &mut NodeContext,
        reply_to: ReplyTo,
        header: &Header,
        local_status: NodeStatus,
    ) -> Result<(), Rejection> {
        let now = cx.now;
        let limits = &cx.config.limits;
        if self.requests.len() >= limits.requests_max + RESERVED_REQUESTS {
            return Err(Rejection::Overloaded);
        }
        let targets: Vec<NodeId> = cx
            .peers
            .iter()
            .filter(|(_, peer)| peer.up)
            .map(|(node, _)| *node)
            .collect();
        let request_cx = RequestContext {
            uses_response_memory: false,
            ownership: None,
            original: None,
            disk_wait: None,
            waiting_id: None,
            reply_to,
            began: now,
            deadline: now.after(validation::request_timeout(header, limits)?.min(TIMEOUT)),
            trace: header.trace,
            explain_log: None,
            principals: Vec::new(),
        };
        let deadline = request_cx.deadline;
        let trace = request_cx.trace;
        let state = StatusRequestState::new(cx.config.me, local_status, targets.iter().copied());
        let id = self.start(cx, request_cx, RequestKind::Status(state));
        for node in targets {
            let header = Header {
                trace,
                ..cx.header(deadline)
            };
            let message = Message::Replica(id, header, ReplicaRequest::Status);
            cx.send(node, message);
        }
        self.advance_status(cx, id);
        Ok(())
    }

    /// Completes a status request if no more responses are expected.
    pub(crate) fn advance_status(&mut self, cx: &mut NodeContext, id: RequestId) {
        if let Some(state) = self.requests.get(&id)
            && let RequestKind::Status(status) = &state.kind
            && status.is_done()
        {
            self.finish_status(cx, id);
        }
    }

    /// Responds with the statuses that have arrived so far.
    pub(crate) fn finish_status(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Status(status) = state.kind else {
            return;
        };
        let silent = cx
            .layouts
            .nodes()
            .into_iter()
            .filter(|node| !status.statuses.contains_key(node))
            .map(|node| cx.name_of(node))
            .collect();
        let report = ClusterStatus {
            node: cx.name_of(cx.config.me),
            nodes: status
                .statuses
                .into_iter()
                .map(|(_, report)| report)
                .collect(),
            silent,
            // Only the driver knows about nodes that are not in any layout.
            non_members: Vec::new(),
            bucket_groups: cx.buckets.groups_by_availability(),
        };
        cx.respond(state.request_cx.reply_to, Response::Status(report));
    }
}

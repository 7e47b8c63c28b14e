//! The input of routing: a get or write, resolved against the current bucket table and layouts.

use std::sync::Arc;

use quorate_protocol::{Header, KeyWrite, Options, Request};
use quorate_ring::NodeId;

use crate::cluster::target::KeyTarget;
use crate::context::ReplyTo;
use crate::coordinator::RequestContext;
use crate::coordinator::operations::DecodedOperations;
use crate::coordinator::waiting::Stage;
use crate::replica::session::Session;

/// A get or write that is being routed. It is rebuilt after each wait, so it is never stale.
///
/// It is large and passes through up to eight calls, so functions that consume it take a box.
pub(crate) struct KeyRequest {
    pub(crate) request_cx: RequestContext,
    pub(crate) header: Header,
    pub(crate) request: Request,
    /// The target of the first key. All keys of a write have the same replicas.
    pub(crate) target: KeyTarget,
    pub(crate) operations: DecodedOperations,
    pub(crate) session: Option<Arc<Session>>,
    /// The wait stage that the request has just completed, such as validation or prefetch.
    pub(crate) passed: Stage,
}

impl KeyRequest {
    pub(crate) fn options(&self) -> Options {
        self.request.options().copied().unwrap_or_default()
    }

    /// The keys of a write. Empty for a get.
    pub(crate) fn writes(&self) -> &[KeyWrite] {
        match &self.request {
            Request::Write(write) => &write.keys,
            _ => &[],
        }
    }

    /// The node that forwarded the request. `None` if its client is connected to this node.
    pub(crate) fn forwarded_by(&self) -> Option<NodeId> {
        match self.request_cx.reply_to {
            ReplyTo::Node(node, _) => Some(node),
            _ => None,
        }
    }
}

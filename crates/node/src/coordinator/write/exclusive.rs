//! Starts an exclusive write again if its permissions become outdated during its pre-reads (rule
//! R19).

use std::sync::Arc;

use quorate_protocol::{Header, Request, RequestId};

use crate::cluster::target::KeyTarget;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::Coordinator;
use crate::coordinator::waiting::Stage;

/// The client's request, from which an exclusive write can start again.
#[derive(Clone, Debug)]
pub(crate) struct OriginalRequest {
    pub(crate) header: Header,
    pub(crate) request: Request,
}

impl Coordinator {
    /// Whether an exclusive write began under other layouts than the live ones. A new replica may
    /// already have copied this node's data, so the write needs its permission.
    pub(super) fn has_outlived_layouts(cx: &NodeContext, target: &KeyTarget) -> bool {
        let permissions = target.permissions.as_ref();
        permissions.is_some_and(|permissions| permissions.layouts != cx.layouts.live_versions())
    }

    /// Whether this node has lost a permission with which an exclusive write began its pre-reads.
    pub(super) fn has_lost_permission(&self, id: RequestId) -> bool {
        let Some(pre_read) = self.pre_read_state(id) else {
            return false;
        };
        let ownership = self.requests[&id].request_cx.ownership;
        match (ownership, &pre_read.write_plan.target().permissions) {
            (Some(ownership), Some(permissions)) => {
                !self.ownerships.has_all(ownership, permissions)
            }
            _ => false,
        }
    }

    /// Routes an exclusive write again, in place of its pre-reads. It has had no effect so far.
    pub(super) fn restart_exclusive_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let mut request_cx = state.request_cx;
        let original = request_cx.original.take().expect("the write is exclusive");
        let OriginalRequest { header, request } = Arc::unwrap_or_clone(original);
        request_cx.ownership = None;
        let id = self.wait_in_stage(cx, request_cx, header, request, Stage::Forwarding);
        cx.enqueue(LocalMessage::Resume(id));
    }
}

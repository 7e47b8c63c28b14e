//! The `MergeRequest` messages that carry a write to its primaries and fallbacks.

use quorate_causal::DotSet;
use quorate_protocol::{Header, MergeRequest, Message, ReplicaRequest, RequestId, Route};
use quorate_ring::NodeId;

use crate::cluster::latency::RpcKind;
use crate::cluster::target::KeyTarget;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::RequestContext;
use crate::coordinator::write::sloppy::HintPlacement;
use crate::coordinator::write::state::WriteState;

/// Sends a write to a primary.
pub(super) fn send_to_primary(
    cx: &mut NodeContext,
    id: RequestId,
    request_cx: &RequestContext,
    target: &KeyTarget,
    node: NodeId,
    merge: MergeRequest,
) {
    let mut header = request_cx.replica_header(cx);
    header.permission = target.token_for(node);
    if merge.route.may_wait {
        // An asynchronous write has no deadline, and omits an unsampled trace to save bytes.
        header.timeout_ms = 0;
        header.trace = header.trace.filter(|trace| trace.is_sampled());
    } else {
        cx.record_request(node, id, RpcKind::Write);
    }
    send(cx, id, node, header, merge);
}

/// Sends a write to a fallback, which stores it as a hint.
pub(super) fn send_hint(
    cx: &mut NodeContext,
    id: RequestId,
    request_cx: &mut RequestContext,
    write: &WriteState,
    hint: HintPlacement,
) {
    let fallback = hint.fallback.node;
    let primary = hint.primary.node;
    let is_awaited = write.requirements.needs_ack_from(primary);
    let route = Route {
        may_wait: !is_awaited,
        quiet: !is_awaited,
        ..Route::default()
    };
    let mut merge = write.to_untrimmed_merge(route, &DotSet::new());
    merge.hint_for = Some(primary);
    request_cx.explain(|log| {
        log.add_fallback(&cx.layouts, fallback, primary);
        log.record_hint_sent(cx.now, fallback);
    });
    let header = request_cx.replica_header(cx);
    send(cx, id, fallback, header, merge);
}

fn send(cx: &mut NodeContext, id: RequestId, node: NodeId, header: Header, merge: MergeRequest) {
    let request = ReplicaRequest::Merge(merge);
    if node == cx.config.me {
        cx.enqueue(LocalMessage::Request(id, request));
    } else {
        cx.send(node, Message::Replica(id, header, request));
    }
}

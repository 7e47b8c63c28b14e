//! Parks a request until its rows are cached, so that a slow disk does not block the event loop.

use std::time::Duration;

use quorate_protocol::{Rejection, Request, RequestId, Response};
use quorate_storage::Row;

use crate::api::Event;
use crate::context::parked::{ParkedWork, WaitCondition};
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::Coordinator;
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::operations::may_need_only_header;
use crate::coordinator::waiting::Stage;
use crate::replica::rows::{KeyRef, leaves};

/// Returns the condition that a write must wait for before the local replica can apply it. Returns
/// `None` if the write can proceed, and for a get, whose replicas prefetch for themselves. An
/// overwrite may need only the record header.
pub(crate) fn prefetch_condition_for_write(
    cx: &NodeContext,
    req: &KeyRequest,
) -> Option<WaitCondition> {
    if !req.request.is_write() || is_prefetched(req) {
        return None;
    }
    let target = &req.target;
    let header_only = || match (req.writes(), &req.operations[..]) {
        ([key], [operations]) if cx.is_replica(target.vnode) => {
            let key_ref = KeyRef::new(target.vnode, target.id, key.key.as_bytes());
            may_need_only_header(cx, key, operations).then(|| leaves::header_skip_rule(key_ref))
        }
        _ => None,
    };
    cx.wait_condition_for_rows(req.writes().len(), header_only, || {
        rows_to_prefetch(cx, req)
    })
}

/// Returns the condition to wait for before this node can load a request's full records.
pub(crate) fn prefetch_condition_for_records(
    cx: &NodeContext,
    req: &KeyRequest,
) -> Option<WaitCondition> {
    if is_prefetched(req) {
        return None;
    }
    let key_count = req.writes().len().max(1);
    cx.wait_condition_for_rows(key_count, || None, || rows_to_prefetch(cx, req))
}

fn is_prefetched(req: &KeyRequest) -> bool {
    !matches!(
        req.passed,
        Stage::Validation | Stage::Clock | Stage::Forwarding
    )
}

/// The rows of a request's keys: records on a replica, and hints on a fallback.
fn rows_to_prefetch(cx: &NodeContext, req: &KeyRequest) -> Vec<Row> {
    let target = &req.target;
    let Request::Write(write) = &req.request else {
        let key = (target.id, target.key.as_bytes());
        return cx.replica.rows_for_keys(target.vnode, [key]);
    };
    let keys = write
        .keys
        .iter()
        .map(|key| (cx.buckets.resolve(&key.bucket).0, key.key.as_bytes()));
    if cx.is_replica(target.vnode) {
        return cx.replica.rows_for_keys(target.vnode, keys);
    }
    cx.fallback_rows(target.vnode, keys)
}

impl Coordinator {
    /// Parks a request until the condition `wait` is met.
    pub(crate) fn park(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
        wait: WaitCondition,
    ) -> Result<(), Rejection> {
        cx.check_park_capacity()
            .inspect_err(|_| cx.emit(Event::ParkedRejected))?;
        let bytes = req.request.bytes();
        let deadline = req.request_cx.deadline;
        let id = self.wait_in_stage(cx, req.request_cx, req.header, req.request, Stage::Prefetch);
        cx.park(ParkedWork::Write(id), wait, bytes, deadline);
        Ok(())
    }

    /// Forwards parked writes to other replicas when the disk stalls. For a write that was
    /// forwarded here, the sender chooses the next coordinator.
    pub(crate) fn reroute_parked_writes(&mut self, cx: &mut NodeContext) {
        for id in cx.parked.take_writes() {
            match self
                .requests
                .get(&id)
                .map(|state| state.request_cx.reply_to)
            {
                Some(ReplyTo::Node(..)) => {
                    let rejection = Rejection::ReadFailed("disk reads are stalled".to_owned());
                    self.finish(cx, id, Response::Rejected(rejection));
                }
                _ => {
                    // Reset the stage, because the prefetch is incomplete. The write then parks
                    // again if it is routed back to this node.
                    if let Some(write) = self.waiting_mut(id) {
                        write.stage = Stage::Validation;
                    }
                    self.resume(cx, id);
                }
            }
        }
    }

    /// Records a request's disk wait time.
    pub(crate) fn set_disk_wait(&mut self, cx: &NodeContext, id: RequestId, waited: Duration) {
        if let Some(state) = self.requests.get_mut(&id) {
            state.request_cx.disk_wait = Some(waited);
            if let Some(log) = &mut state.request_cx.explain_log {
                log.record_disk_wait(cx.now, cx.config.me, waited);
            }
        }
    }

    /// Whether a request, or the write that it belongs to, has waited for a prefetch from disk.
    pub(crate) fn has_waited_for_disk(&self, id: RequestId) -> bool {
        self.requests
            .get(&id)
            .is_some_and(|state| state.request_cx.disk_wait.is_some())
    }
}

//! The calls through which routing and the write path feed an [`ExplainLog`].

use quorate_causal::Record;
use quorate_protocol::{Rejection, Response};

use crate::api::Event;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::explain::ExplainLog;
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::requirements::QuorumRequirements;
use crate::coordinator::write::plan::WritePlan;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, RequestContext};
use crate::replica::WriteResult;

impl RequestContext {
    /// Calls `record` if the client requested an explanation.
    pub(crate) fn explain(&mut self, record: impl FnOnce(&mut ExplainLog)) {
        if let Some(log) = &mut self.explain_log {
            record(log);
        }
    }
}

impl Coordinator {
    /// Calls `begin`, with an [`ExplainLog`] attached if the client requested one. In that case, a
    /// rejection is sent from here, so that it carries the explanation too.
    pub(crate) fn with_explain(
        &mut self,
        cx: &mut NodeContext,
        mut req: Box<KeyRequest>,
        begin: impl FnOnce(&mut Self, &mut NodeContext, Box<KeyRequest>) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        if !req.request.wants_explanation() {
            return begin(self, cx, req);
        }
        let mut log = ExplainLog::for_request(cx, req.request_cx.began, &req.target, &req.request);
        if let Some(waited) = req.request_cx.disk_wait {
            log.record_disk_wait(cx.now, cx.config.me, waited);
        }
        req.request_cx.explain_log = Some(Box::new(log));
        let request_cx = req.request_cx.clone();
        if let Err(rejection) = begin(self, cx, req) {
            if matches!(rejection, Rejection::Unavailable { .. }) {
                cx.emit(Event::Unavailable);
            }
            self.send_response(cx, request_cx, Response::Rejected(rejection));
        }
        Ok(())
    }
}

impl ExplainLog {
    /// Records the quorums of a write, including the read quorums if it reads first.
    pub(crate) fn record_plan(&mut self, plan: &WritePlan, has_reads: bool) {
        let requirements = QuorumRequirements::new(plan.target(), &plan.options, None);
        self.explanation.needed = requirements.describe(has_reads, true);
    }

    /// Records the local replica's result for the first key of a write.
    pub(crate) fn record_local_write(
        &mut self,
        cx: &NodeContext,
        target: &KeyTarget,
        result: &WriteResult,
    ) {
        if let Ok(delta) = Record::decode(&result.delta) {
            self.record_write_sent(cx.now, cx.config.me, &delta);
            if target.policy.values.has_siblings {
                self.explain_put_siblings(&result.record, &delta);
            }
        }
    }

    /// Records how the first key of a write was just sent to each of the other primaries.
    pub(crate) fn record_fan_out(&mut self, cx: &NodeContext, write: &WriteState) {
        let applied = write.keys[0].applied.as_ref();
        let Some(delta) = applied.and_then(|change| Record::decode(&change.delta).ok()) else {
            return;
        };
        let primaries = write.primaries().iter().map(|primary| primary.node);
        for node in primaries.filter(|node| *node != cx.config.me) {
            match write.relays.relay_of(node) {
                Some(relay) => self.record_relayed_write(cx.now, node, relay, &delta),
                None if cx.is_up(node) => self.record_write_sent(cx.now, node, &delta),
                None => self.record_unreachable(cx.now, node),
            }
        }
    }
}

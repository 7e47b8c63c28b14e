//! Request completion: removes a request from the table, and delivers its result.
//!
//! *Invariant:* every request ends in [`Coordinator::remove_request`], which releases its timers,
//! memory, ownership and subrequests.

use std::collections::BTreeMap;

use quorate_protocol::{ExplainResponse, Message, QuorumTimeout, RequestId, Response};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::buckets::is_drop;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::{
    BucketCheck, Coordinator, KeyRead, RequestContext, RequestKind, RequestState, Subrequest,
};

impl Coordinator {
    /// Completes a request. The response goes to the client or, for a subrequest, to its parent.
    pub(crate) fn finish(&mut self, cx: &mut NodeContext, id: RequestId, mut response: Response) {
        if let Some(state) = self.remove_request(cx, id) {
            self.add_unresponsive_regions(cx, &state.kind, &mut response);
            if let RequestKind::Read(read) = &state.kind
                && let Some(parent) = read.purpose.parent_write()
            {
                let read = KeyRead {
                    parent,
                    read: id,
                    found: Err(response),
                    log: state.request_cx.explain_log,
                };
                return self.end_subrequest(cx, Subrequest::KeyRead(read));
            }
            if let RequestKind::List(list) = &state.kind
                && let Some(request) = &list.change
            {
                let check = BucketCheck {
                    request_cx: state.request_cx,
                    request: request.clone(),
                    found: response,
                };
                return self.end_subrequest(cx, Subrequest::BucketCheck(Box::new(check)));
            }
            if let RequestKind::Change(change) = &state.kind
                && is_drop(&change.proposed)
            {
                cx.announce_entry(&change.proposed);
            }
            self.slow_log_entry(cx, &state).report(&response, cx);
            if matches!(response, Response::QuorumTimeout(QuorumTimeout { .. })) {
                cx.emit(Event::QuorumTimeout);
            }
            self.send_response(cx, state.request_cx, response);
        }
    }

    /// Sends a response, with the query trace (explanation) if the client requested one.
    pub(crate) fn send_response(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        response: Response,
    ) {
        let response = match (request_cx.explain_log, response) {
            (None, response) => response,
            // A forwarded request's response already contains the remote coordinator's explanation.
            (Some(_), response @ Response::Explained(_)) => response,
            (Some(log), response) => {
                cx.emit(Event::Explained);
                let explanation = log.finish(cx.now, |node| cx.is_up(node));
                Response::Explained(ExplainResponse::new(&response, explanation))
            }
        };
        cx.respond(request_cx.reply_to, response);
    }

    /// Cancels the reads and writes of disconnected clients, including on the nodes to which they
    /// were forwarded. Sends no response. Bucket and cluster changes continue.
    pub(crate) fn abandon_requests(
        &mut self,
        cx: &mut NodeContext,
        is_disconnected: impl Fn(ReplyTo) -> bool,
    ) {
        let abandoned: Vec<RequestId> = self
            .requests
            .iter()
            .filter(|(_, state)| {
                is_disconnected(state.request_cx.reply_to) && is_cancellable(&state.kind)
            })
            .map(|(id, _)| *id)
            .collect();
        let mut forwarded: BTreeMap<NodeId, Vec<RequestId>> = BTreeMap::new();
        for id in abandoned {
            if let Some(forward) = self.forward_state(id) {
                for node in forward.coordinators() {
                    forwarded.entry(node).or_default().push(id);
                    if let Some(peer) = cx.peers.get_mut(&node) {
                        let kind = forward.rpc_kind();
                        let limits = &cx.config.limits;
                        peer.stats.on_abandoned(cx.now, id, kind, limits);
                    }
                }
            }
            self.remove_request(cx, id);
        }
        for (node, ids) in forwarded {
            cx.send(node, Message::Abandon(ids));
        }
    }

    /// Removes a request, its timers, its scans and its reads. Sends no response.
    pub(crate) fn remove_request(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
    ) -> Option<Box<RequestState>> {
        let mut state = self.requests.remove(&id)?;
        if !self.follow_ups.is_empty() {
            self.follow_ups.retain(|_, (request, _)| *request != id);
        }
        self.bytes_in_flight -= state.kind.bytes();
        self.ownerships
            .on_request_ended(id, &state.request_cx, &state.kind);
        if let RequestKind::Write(write) = &state.kind {
            self.hint_writes -= write.hints_outstanding();
        }
        self.cancel_timers(cx, id, &state);
        let reads: Vec<RequestId> = match &mut state.kind {
            RequestKind::List(list) => {
                self.cancel_scans(cx, list.take_scans());
                Vec::new()
            }
            RequestKind::PreRead(state) => state.reads().collect(),
            RequestKind::Consensus(state) => state.reads().collect(),
            _ => Vec::new(),
        };
        for read in reads {
            self.remove_request(cx, read);
        }
        Some(state)
    }

    /// Annotates a quorum failure with the regions in which replicas are missing.
    fn add_unresponsive_regions(
        &self,
        cx: &NodeContext,
        request: &RequestKind,
        response: &mut Response,
    ) {
        let Response::QuorumTimeout(timeout) = response else {
            return;
        };
        let shortfall = match request {
            RequestKind::Write(write) => write.shortfall(),
            RequestKind::Read(read) => read.shortfall(),
            _ => None,
        };
        let Some(shortfall) = shortfall else {
            return;
        };
        timeout.regions = cx.responses_by_region(&shortfall.members);
        if let RequestKind::Write(write) = request
            && !timeout.timed_out
        {
            // Omit regions without a failed replica, because their replies may be in flight.
            let failed = shortfall
                .members
                .keys()
                .filter(|node| write.has_failed(**node));
            let regions: Vec<_> = failed.map(|node| cx.region_of(*node)).collect();
            timeout
                .regions
                .retain(|entry| regions.contains(&entry.region.as_str()));
        }
        if !timeout.regions.is_empty() {
            timeout.needed = shortfall.needed;
            timeout.responded = shortfall.responded;
        }
    }
}

/// Whether a request is cancelled when its client disconnects.
fn is_cancellable(kind: &RequestKind) -> bool {
    match kind {
        RequestKind::Write(_)
        | RequestKind::Forward(_)
        | RequestKind::PreRead(_)
        | RequestKind::Consensus(_)
        | RequestKind::Waiting(_) => true,
        // Pre-reads are cancelled with their write.
        RequestKind::Read(read) => read.purpose.parent_write().is_none(),
        RequestKind::List(list) => list.change.is_none(),
        RequestKind::Change(_)
        | RequestKind::BucketList(_)
        | RequestKind::Status(_)
        | RequestKind::Repair(_)
        | RequestKind::Apply => false,
    }
}

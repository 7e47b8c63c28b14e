//! Events for the slow log and for tracing: slow requests, and local replica activity in traced
//! requests. The driver enables them; all are off by default. They never affect request handling.

use quorate_protocol::{ReplicaReply, RequestId, Response};
use quorate_ring::NodeId;

use crate::api::{LocalReplicaEvent, Output, SlowRequest};
use crate::context::NodeContext;
use crate::coordinator::{Coordinator, RequestContext, RequestKind, RequestState};
use crate::time::Time;

impl Coordinator {
    /// Records a node's reply for the slow log and for tracing.
    pub(crate) fn log_reply(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        label: &'static str,
    ) {
        let request_log = self.request_log;
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        if request_log.slower_than.is_some() {
            state.replies.push((from, cx.now));
        }
        if request_log.own_replica && from == cx.config.me {
            report_local_replica(cx, &state.request_cx, label);
        }
    }

    /// Records the votes of a Paxos round as replies to a request, if the request is slow.
    pub(crate) fn log_votes(
        &mut self,
        cx: &NodeContext,
        id: RequestId,
        votes: impl IntoIterator<Item = (NodeId, Time)>,
    ) {
        if let Some(threshold) = self.request_log.slower_than
            && let Some(state) = self.requests.get_mut(&id)
            && cx.now.since(state.request_cx.began) >= threshold
        {
            state.replies.extend(votes);
            state.replies.sort_by_key(|(_, at)| *at);
        }
    }

    /// Builds the slow log entry of a completed request. The outcome is not known yet, and is added
    /// by [`SlowLogEntry::report`].
    pub(crate) fn slow_log_entry(
        &self,
        cx: &mut NodeContext,
        state: &RequestState,
    ) -> SlowLogEntry {
        if self.request_log.own_replica && is_local_sync_pending(&state.kind, cx.config.me) {
            report_local_replica(cx, &state.request_cx, "sync pending");
        }
        let RequestContext { began, trace, .. } = state.request_cx;
        let took = cx.now.since(began);
        let is_slow = self
            .request_log
            .slower_than
            .is_some_and(|threshold| took >= threshold);
        if !is_slow {
            return SlowLogEntry(None);
        }
        SlowLogEntry(
            describe_request(&state.kind).map(|(operation, bucket, key)| {
                let replies = state.replies.iter();
                Box::new(SlowRequest {
                    trace_id: trace.map(|trace| trace.trace_id),
                    operation,
                    bucket: bucket.to_owned(),
                    key: key.to_owned(),
                    partition: cx.target(bucket, key).vnode.partition,
                    outcome: "",
                    took,
                    forwarded: matches!(state.kind, RequestKind::Forward(_)),
                    replicas: replies.map(|(node, at)| (*node, at.since(began))).collect(),
                    silent: self.unresponsive_nodes(cx, state),
                })
            }),
        )
    }

    /// The nodes with outstanding responses.
    fn unresponsive_nodes(&self, cx: &NodeContext, state: &RequestState) -> Vec<NodeId> {
        let mut contacted = match &state.kind {
            RequestKind::Write(write) => write.contacted(),
            RequestKind::Read(read) => read.contacted(),
            RequestKind::Forward(forward) => forward.contacted(),
            RequestKind::Consensus(state) => self.proposers.missing_voters(cx, state.vnode()),
            _ => Vec::new(),
        };
        contacted.retain(|node| state.replies.iter().all(|(sender, _)| sender != node));
        contacted
    }
}

fn report_local_replica(cx: &mut NodeContext, request_cx: &RequestContext, label: &'static str) {
    if let Some(trace) = request_cx.trace {
        cx.output(Output::LocalReplica(LocalReplicaEvent {
            trace,
            what: label,
            after: cx.now.since(request_cx.began),
        }));
    }
}

/// Whether the local copy of a write is still unsynced. Its reply will arrive after the request has
/// completed, and is not reported.
fn is_local_sync_pending(kind: &RequestKind, me: NodeId) -> bool {
    let RequestKind::Write(write) = kind else {
        return false;
    };
    let has_replied = write.has_acknowledged(me) || write.has_failed(me);
    write.is_written() && write.stores_copy && !has_replied
}

/// Whether a node is down, or has kept this node waiting for longer than usual.
fn is_overdue(cx: &NodeContext, node: NodeId) -> bool {
    let limits = &cx.config.limits;
    match cx.peers.get(&node) {
        Some(peer) => !peer.up || peer.stats.is_unresponsive(cx.now, limits),
        None => cx.replica.disk.disk_lag(cx.now) >= limits.hedge_delay_max,
    }
}

/// The slow log entry of a completed request. Empty unless the request was slow.
pub(crate) struct SlowLogEntry(Option<Box<SlowRequest>>);

impl SlowLogEntry {
    /// Sends the report, with the outcome of the request.
    pub(crate) fn report(self, response: &Response, cx: &mut NodeContext) {
        if let Some(mut slow) = self.0 {
            slow.outcome = response.name();
            // A request that has reached its quorum does not wait for the remaining replicas, which
            // may be only slightly later.
            if !matches!(response, Response::QuorumTimeout(_)) {
                slow.silent.retain(|node| is_overdue(cx, *node));
            }
            cx.output(Output::SlowRequest(slow));
        }
    }
}

/// The operation, bucket and key of a request. `None` if the request is not about a key or a
/// bucket.
fn describe_request(kind: &RequestKind) -> Option<(&'static str, &str, &str)> {
    match kind {
        RequestKind::Write(write) => {
            Some((write.operation, &write.target.bucket, &write.target.key))
        }
        RequestKind::Read(read) => {
            // Report the client's write, not its pre-read.
            let is_client_read = read.purpose.parent_write().is_none();
            is_client_read.then_some(("get", &read.target.bucket, &read.target.key))
        }
        RequestKind::Forward(forward) => {
            let (bucket, key) = forward.request.target()?;
            Some((forward.request.name(), bucket, key))
        }
        RequestKind::Waiting(waiting) => {
            let (bucket, key) = waiting.request.target()?;
            Some((waiting.request.name(), bucket, key))
        }
        RequestKind::Consensus(state) => {
            let (bucket, key) = state.request.target()?;
            Some((state.request.name(), bucket, key))
        }
        RequestKind::PreRead(state) => {
            let target = state.write_plan.target();
            Some((state.write_plan.operation, &target.bucket, &target.key))
        }
        RequestKind::Change(change) => Some(("bucket", &change.bucket, "")),
        RequestKind::Status(_)
        | RequestKind::BucketList(_)
        | RequestKind::List(_)
        | RequestKind::Repair(_)
        | RequestKind::Apply => None,
    }
}

/// A short label for a replica's reply, for logs and traces.
#[must_use]
pub fn reply_label(reply: &ReplicaReply) -> &'static str {
    match reply {
        ReplicaReply::Merged { synced: true } => "stored and synced",
        ReplicaReply::Merged { synced: false } => "stored",
        ReplicaReply::Record(_) | ReplicaReply::Incomplete { .. } => "record",
        ReplicaReply::SameRecord => "same record",
        ReplicaReply::Digest(_) => "digest",
        ReplicaReply::Rejected(_) => "rejected",
        ReplicaReply::Scanned(_) => "keys",
        ReplicaReply::Bucket(_) => "bucket",
        ReplicaReply::Buckets(_) => "buckets",
        ReplicaReply::Status(_) => "status",
        ReplicaReply::Maintenance(_) => "maintenance",
        ReplicaReply::Layout(_) => "layouts",
        ReplicaReply::NotForwarded(_) => "not forwarded",
        ReplicaReply::MissingDependencies(_) => "missing dependencies",
        ReplicaReply::Done => "done",
        ReplicaReply::Granted(_) => "granted",
        ReplicaReply::Revoked(_) => "permission revoked",
        ReplicaReply::Vote(_) => "vote",
    }
}

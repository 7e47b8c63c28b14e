//! Schema synchronization: keeps this node's bucket table equal to those of the other nodes. It
//! compares tables with each other node in turn, and parks requests for incarnations
//! (*generations*) of buckets that this node does not know yet.
//!
//! The table itself is in `cluster::buckets`. `context::buckets` merges entries into it, and
//! `coordinator::admin::bucket_change` makes the changes that clients request.
//!
//! # Parked requests
//!
//! A request for a bucket generation that this node does not know yet is parked. It waits until its
//! sender has sent its bucket table.
//!
//! The sender has the bucket's entry, because a node that writes in a generation, or holds data of
//! it, always has the entry. So this node gets the entry from the sender before it stores any data
//! of the generation.
//!
//! Suppose that this node stored the write first, and asked for the entry later. By then, all nodes
//! that have the entry could be permanently lost. The nodes that are left would reject requests for
//! the earlier generation, and none of them would have the entry of the later one.
//!
//! *Invariant (R11):* a node has the entry of a generation before it stores a record of that
//! generation, and before it replies that it has none.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{Header, Message, Rejection, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::context::replicas::about;
use crate::time::Time;

/// The maximum number of parked requests. Further requests are rejected, except the first one of
/// each node, because that one makes this node ask for the sender's table.
const REQUESTS_MAX: usize = 256;
/// The maximum size of all parked requests together, with the same exception.
const BYTES_MAX: usize = 16 << 20;
/// How long to wait before the sender is asked for its table again. It may have sent its table
/// before it knew the generation.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A parked request is rejected after this time.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// A parked request.
#[derive(Debug)]
pub(crate) struct ParkedRequest {
    from: NodeId,
    since: Time,
    requested_at: Time,
    id: RequestId,
    header: Header,
    request: ReplicaRequest,
}

/// Keeps this node's bucket table equal to those of the other nodes.
#[derive(Debug)]
pub(crate) struct SchemaSync {
    /// When to compare bucket tables with the next node.
    compare_tables_at: Time,
    /// The node with which they were compared last.
    tables_compared_with: Option<NodeId>,
    /// Requests that wait until this node knows their buckets.
    parked_requests: Vec<ParkedRequest>,
}

impl Default for SchemaSync {
    fn default() -> Self {
        SchemaSync {
            compare_tables_at: Time(COMPARE_TABLES_EVERY_US),
            tables_compared_with: None,
            parked_requests: Vec::new(),
        }
    }
}

impl SchemaSync {
    /// When to compare bucket tables next.
    pub(crate) fn compare_at(&self) -> Time {
        self.compare_tables_at
    }

    /// Parks a request for an unknown generation, and asks its sender for its bucket table.
    pub(crate) fn park(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        header: Header,
        request: ReplicaRequest,
    ) {
        let now = cx.now;
        let others = self.parked_requests.iter();
        let requested_at = others
            .clone()
            .find(|p| p.from == from)
            .map(|p| p.requested_at);
        let bytes = others.map(|p| about(&p.request).1).sum::<usize>() + about(&request).1;
        let is_full = self.parked_requests.len() >= REQUESTS_MAX || bytes > BYTES_MAX;
        let requested_at = match requested_at {
            Some(_) if is_full => return reject(cx, from, id, &request),
            Some(at) => at,
            None => {
                cx.request_bucket_table(from);
                now
            }
        };
        self.parked_requests.push(ParkedRequest {
            from,
            since: now,
            requested_at,
            id,
            header,
            request,
        });
    }

    /// Returns the parked requests whose generations are known now. Call this when the bucket table
    /// has grown.
    pub(crate) fn resume_parked(&mut self, cx: &mut NodeContext) -> Vec<(NodeId, Message)> {
        if self.parked_requests.is_empty() {
            return Vec::new();
        }
        let all = std::mem::take(&mut self.parked_requests).into_iter();
        let (rest, ready) = all.partition(|p| cx.is_for_unknown_generation(&p.request));
        self.parked_requests = rest;
        let ready: Vec<ParkedRequest> = ready;
        let message = |p: ParkedRequest| (p.from, Message::Replica(p.id, p.header, p.request));
        ready.into_iter().map(message).collect()
    }

    /// When parked requests next need attention.
    pub(crate) fn parked_at(&self) -> Option<Time> {
        let due = |p: &ParkedRequest| {
            p.requested_at
                .after(RETRY_INTERVAL)
                .min(p.since.after(KEPT_FOR))
        };
        self.parked_requests.iter().map(due).min()
    }

    /// Asks again for tables that have not arrived, and rejects requests that have waited too long.
    pub(crate) fn expire_parked(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if self.parked_requests.is_empty() {
            return;
        }
        let all = std::mem::take(&mut self.parked_requests).into_iter();
        let (old, mut rest): (Vec<_>, Vec<_>) = all.partition(|p| now.since(p.since) >= KEPT_FOR);
        for pending in old {
            reject(cx, pending.from, pending.id, &pending.request);
        }
        let mut late = BTreeSet::new();
        for pending in &mut rest {
            if now.since(pending.requested_at) >= RETRY_INTERVAL {
                late.insert(pending.from);
                pending.requested_at = now;
            }
        }
        self.parked_requests = rest;
        for node in late {
            cx.retry_bucket_table(node);
        }
    }
}

/// Tells the sender that nothing was done.
fn reject(cx: &mut NodeContext, from: NodeId, id: RequestId, request: &ReplicaRequest) {
    if let ReplicaRequest::Merge(merge) = request {
        cx.note_rejected(merge);
    }
    let rejected = ReplicaReply::Rejected(Rejection::Unavailable {
        needed: 1,
        responded: 0,
        regions: Vec::new(),
    });
    cx.send(from, Message::Reply(id, rejected));
}

impl SchemaSync {
    /// Compares bucket tables with the next node in turn, if it is time.
    pub(crate) fn compare_tables_in_turn(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if now < self.compare_tables_at {
            return;
        }
        self.compare_tables_at = Time(now.0 + COMPARE_TABLES_EVERY_US);
        let up = cx.up_peers();
        let next = up
            .iter()
            .find(|n| Some(**n) > self.tables_compared_with)
            .or(up.first());
        if let Some(node) = next.copied() {
            self.tables_compared_with = Some(node);
            cx.request_bucket_table(node);
        }
    }
}

/// How often a node compares its bucket table with that of another node. It goes through the nodes
/// in turn. Tables are also compared whenever a node becomes reachable, so this only finds changes
/// that were lost on the way.
pub(crate) const COMPARE_TABLES_EVERY_US: u64 = 10_000_000;

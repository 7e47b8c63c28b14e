//! Schema synchronization: keeps this node's bucket table in sync with those of the other nodes. It
//! compares tables with its peers in round-robin order, and parks requests for bucket incarnations
//! (*generations*) that this node does not know yet.
//!
//! The table itself is in `cluster::buckets`. `context::buckets` merges entries into it, and
//! `coordinator::admin::bucket_change` makes the changes that clients request.
//!
//! # Parked requests
//!
//! A request for an unknown bucket generation is parked until its sender has sent its bucket table.
//!
//! The sender must have the bucket's entry, because every node that writes in a generation or holds
//! its data has the entry. This node therefore gets the entry before it stores any data of the
//! generation.
//!
//! If this node stored the write first and requested the entry later, all nodes that have the entry
//! could be permanently lost by then. The remaining nodes would reject requests for the earlier
//! generation, and none of them would have the entry of the later one.
//!
//! *Invariant (R11):* a node has the entry of a generation before it stores a record of that
//! generation, and before it replies that it has none.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{Header, Message, Rejection, ReplicaReply, ReplicaRequest, RequestId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::context::replicas::buckets_and_size;
use crate::time::Time;

/// The maximum number of parked requests. Further requests are rejected. Each node's first request
/// is exempt, because it makes this node fetch the sender's bucket table.
const REQUESTS_MAX: usize = 256;
/// The maximum total size of all parked requests, with the same exception as [`REQUESTS_MAX`].
const BYTES_MAX: usize = 16 << 20;
/// How long to wait before requesting the sender's table again. The sender may have sent its table
/// before it knew the generation.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A parked request is rejected after this time.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// A request that is waiting for the entry of its bucket generation.
#[derive(Debug)]
pub(crate) struct ParkedRequest {
    from: NodeId,
    since: Time,
    requested_at: Time,
    id: RequestId,
    header: Header,
    request: ReplicaRequest,
}

/// Keeps this node's bucket table in sync with those of the other nodes.
#[derive(Debug)]
pub(crate) struct SchemaSync {
    /// When to compare bucket tables with the next node.
    compare_tables_at: Time,
    /// The peer of the latest comparison.
    tables_compared_with: Option<NodeId>,
    /// Requests that are waiting for this node to learn their bucket generations.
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
    pub(crate) fn next_comparison_at(&self) -> Time {
        self.compare_tables_at
    }

    /// Parks a request for an unknown generation, and requests the sender's bucket table.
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
        let bytes = others
            .map(|p| buckets_and_size(&p.request).1)
            .sum::<usize>()
            + buckets_and_size(&request).1;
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
        let (still_parked, ready): (Vec<_>, Vec<_>) = std::mem::take(&mut self.parked_requests)
            .into_iter()
            .partition(|parked| cx.is_for_unknown_generation(&parked.request));
        self.parked_requests = still_parked;
        ready
            .into_iter()
            .map(|parked| {
                (
                    parked.from,
                    Message::Replica(parked.id, parked.header, parked.request),
                )
            })
            .collect()
    }

    /// Returns when the next parked request is due for a retry or expires.
    pub(crate) fn parked_due_at(&self) -> Option<Time> {
        self.parked_requests
            .iter()
            .map(|parked| {
                let retry_at = parked.requested_at.after(RETRY_INTERVAL);
                retry_at.min(parked.since.after(KEPT_FOR))
            })
            .min()
    }

    /// Rejects the requests that have been parked too long, and retries unanswered table requests.
    pub(crate) fn expire_parked(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if self.parked_requests.is_empty() {
            return;
        }
        let all = std::mem::take(&mut self.parked_requests).into_iter();
        let (expired, mut rest): (Vec<_>, Vec<_>) =
            all.partition(|p| now.since(p.since) >= KEPT_FOR);
        for pending in expired {
            reject(cx, pending.from, pending.id, &pending.request);
        }
        let mut overdue_senders = BTreeSet::new();
        for pending in &mut rest {
            if now.since(pending.requested_at) >= RETRY_INTERVAL {
                overdue_senders.insert(pending.from);
                pending.requested_at = now;
            }
        }
        self.parked_requests = rest;
        for node in overdue_senders {
            cx.retry_bucket_table(node);
        }
    }
}

/// Rejects a request as unavailable, which indicates to the sender that it had no effect.
fn reject(cx: &mut NodeContext, from: NodeId, id: RequestId, request: &ReplicaRequest) {
    if let ReplicaRequest::Merge(merge) = request {
        cx.record_rejected_merge(merge);
    }
    let rejected = ReplicaReply::Rejected(Rejection::Unavailable {
        needed: 1,
        responded: 0,
        regions: Vec::new(),
    });
    cx.send(from, Message::Reply(id, rejected));
}

impl SchemaSync {
    /// Compares bucket tables with the next peer in round-robin order, if a comparison is due.
    pub(crate) fn compare_with_next_peer(&mut self, cx: &mut NodeContext) {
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

/// How often a node compares its bucket table with the next peer's. Tables are also compared
/// whenever a node becomes reachable, so this only catches changes that were lost in transit.
pub(crate) const COMPARE_TABLES_EVERY_US: u64 = 10_000_000;

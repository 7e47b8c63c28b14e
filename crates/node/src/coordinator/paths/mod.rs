//! Request classification. Every get and write takes one of three paths:
//!
//! | path | coordinator | reads before a write |
//! |---|---|---|
//! | [`quorum`] | any replica, or a fallback for a plain put | if the write depends on the stored value |
//! | [`owner`] | the vnode's owner | the same, but an up-to-date owner can often use its own copy |
//! | [`consensus`] | the owner, as Paxos proposer | until its replica has caught up |
//!
//! Each module has the routing and the read-before-write rule of its path. They share quorum reads
//! (`read::get`), write planning (`write::plan`) and replication (`write::put`).
//!
//! [`owner_selection`] ranks the candidate owners, and [`collection_reads`] routes quorum reads of
//! large Redis collections to the owner.

mod collection_reads;
pub(crate) mod consensus;
pub(crate) mod owner;
mod owner_selection;
pub(crate) mod quorum;

use quorate_crdt::Operation;
use quorate_protocol::{Condition, Request, Write};
use quorate_ring::NodeId;

use crate::cluster::buckets::BucketPolicy;
use crate::cluster::quorum::PerReplica;
use crate::context::NodeContext;
use crate::coordinator::destination::RoutingConstraints;
use crate::coordinator::operations::{DecodedOperations, decode_request_operations};
use crate::coordinator::write::plan::has_implied_condition;
use crate::kinds::only_reads;

/// How a request is ordered relative to concurrent requests for the same key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestClass {
    /// Unordered, as in Dynamo. Concurrent writes merge.
    Quorum,
    /// Ordered by one replica at a time. Exclusive writes also need a majority.
    OwnerSerialized,
    /// Ordered by Multi-Paxos.
    Consensus,
}

/// Classifies a get or write under the current policy of its bucket.
///
/// Every node calls this itself, and again after each wait, because the bucket may have been
/// recreated with another kind or consistency. Never send or store the result.
pub(crate) fn classify(
    request: &Request,
    operations: &DecodedOperations,
    policy: &BucketPolicy,
) -> RequestClass {
    match request {
        _ if policy.is_linearizable() => RequestClass::Consensus,
        Request::Write(write)
            if has_commands(operations, policy) || is_exclusive(write, operations, policy) =>
        {
            RequestClass::OwnerSerialized
        }
        // The read of a read-modify-write goes to the node that will coordinate the write.
        Request::Get(get) if get.options.before_write => RequestClass::OwnerSerialized,
        _ => RequestClass::Quorum,
    }
}

/// Whether this is a write to a Redis bucket, even if this node does not know the bucket yet.
fn has_commands(operations: &DecodedOperations, policy: &BucketPolicy) -> bool {
    let mut operations = operations.iter().flatten();
    policy.values.serializes_all_writes
        || operations.any(|operation| operation.required_bucket_kind().is_some())
}

/// Whether a write must exclude concurrent ones, and therefore needs a majority: a conditional
/// write (except `If-Match: *`), a bounded increment, or a Redis command whose reply decides
/// something. Conditions that only validate reads exclude nothing.
fn is_exclusive(write: &Write, operations: &DecodedOperations, policy: &BucketPolicy) -> bool {
    let has_condition = write.keys.iter().any(|key| match &key.condition {
        Some(condition) => *condition != Condition::Present,
        None => has_implied_condition(key, policy),
    });
    let is_read_only = operations
        .iter()
        .all(|of_key| !of_key.is_empty() && of_key.iter().all(only_reads));
    (has_condition && !is_read_only) || operations.iter().flatten().any(Operation::is_exclusive)
}

/// The nodes to which a forwarded request can fail over, best first, within the constraints under
/// which it was forwarded.
pub(crate) fn failover_candidates(
    cx: &NodeContext,
    request: &Request,
    constraints: RoutingConstraints,
) -> PerReplica<NodeId> {
    let Some((bucket, key)) = request.target() else {
        return PerReplica::new();
    };
    let target = cx.target(bucket, key);
    let locality = constraints.locality;
    if !constraints.needs_owner {
        return quorum::candidates(cx, request, &target, locality);
    }
    let operations =
        decode_request_operations(request).expect("they were decoded before forwarding");
    match classify(request, &operations, &target.policy) {
        RequestClass::Consensus => consensus::candidates(cx, &target, locality),
        RequestClass::OwnerSerialized | RequestClass::Quorum => {
            owner_selection::candidates(cx, &target, locality)
        }
    }
}

//! The label values of Prometheus metrics.

use quorate_protocol::{KeyResponse, Rejection, ReplicaRequest, Request, Response};

use super::table::by_variant;

/// The names of all requests, as in [`Request::name`].
pub(super) const OPERATIONS: [&str; 17] = [
    "get",
    "put",
    "delete",
    "change",
    "expire",
    "lock",
    "batch",
    "list",
    "bucket",
    "buckets",
    "status",
    "describe",
    "repair",
    "apply",
    "layouts",
    "set_throttle",
    "erase",
];
pub(super) const OUTCOMES: [&str; 4] = ["ok", "not_found", "rejected", "quorum_timeout"];

/// The operation of a client request: an index into [`OPERATIONS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Operation(pub(super) usize);

impl Operation {
    pub(crate) fn from_request(request: &Request) -> Self {
        let name = request.name();
        let index = OPERATIONS.iter().position(|operation| *operation == name);
        Operation(index.expect("every request name is listed"))
    }
}

pub(super) fn outcome(response: &Response) -> usize {
    match response {
        Response::Keys(keys) | Response::FencedKeys { keys, .. }
            if keys[..] == [KeyResponse::Absent] =>
        {
            1
        }
        Response::Rejected(_) => 2,
        Response::QuorumTimeout(_) => 3,
        _ => 0,
    }
}

by_variant! {
    /// The kinds of requests from other nodes.
    REPLICA_REQUESTS: [&str], replica_request(ReplicaRequest);
    Merge => "merge";
    Read => "read";
    Scan => "scan";
    Bucket => "bucket";
    Buckets => "buckets";
    Status => "status";
    Maintenance => "maintenance";
    Layout => "layout";
    Ownership => "ownership";
    Stopping => "stopping";
    Consensus => "consensus";
    Permission => "permission";
    Recall => "recall";
}

by_variant! {
    /// The values of the `reason` label, one per [`Rejection`] variant.
    REASONS: [&str], reason(Rejection);
    Malformed => "malformed";
    BadContext => "bad_context";
    TooLarge => "too_large";
    InvalidArgument => "invalid_argument";
    TooManySiblings => "too_many_siblings";
    SiblingsTooLarge => "siblings_too_large";
    Unavailable => "unavailable";
    Overloaded => "overloaded";
    Draining => "draining";
    DiskFailed => "disk_failed";
    LayoutMismatch => "layout_mismatch";
    Corrupt => "corrupt";
    PermissionDenied => "permission_denied";
    ConditionFailed => "condition_failed";
    Conflict => "conflict";
    NotFound => "not_found";
    BucketChanged => "bucket_changed";
    DiskFull => "disk_full";
    HintsFull => "hints_full";
    SessionNotSatisfied => "session_not_satisfied";
    ReadFailed => "read_failed";
    ClockSkew => "clock_skew";
    Recovering => "recovering";
    NoReplicas => "no_replicas";
    BucketMismatch => "bucket_mismatch";
    ChangeBlocked => "change_blocked";
    NodeRemoved => "node_removed";
    LimitExceeded => "limit_exceeded";
    BucketClosed => "bucket_closed";
    Unknown => "unknown";
}

/// Returns the `reason` label of a rejection.
pub(crate) fn reason_name(rejection: &Rejection) -> &'static str {
    REASONS[reason(rejection)]
}

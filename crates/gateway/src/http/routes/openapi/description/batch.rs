//! Batches.

use std::collections::BTreeMap;

use quorate_protocol::Explanation;
use utoipa::ToSchema;

use super::keys::Sibling;
use super::parameters::{self, Ttl};
use super::problems::{self, ProblemDocument};
use super::typed;

/// A batch of operations on distinct keys.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct Batch {
    /// The operations.
    #[schema(max_items = 1000)]
    ops: Vec<BatchOperation>,
    /// Whether all operations succeed or fail together. All operations must be writes to one key
    /// group, which may span several buckets.
    #[schema(required = false)]
    atomic: bool,
}

/// A batch operation. `change` also accepts the fields of a counter, set or map operation.
#[derive(ToSchema)]
struct BatchOperation {
    /// Operation type.
    op: BatchOperationKind,
    /// Bucket name.
    #[schema(min_length = 1, max_length = 128)]
    bucket: String,
    /// The key.
    #[schema(min_length = 1, max_length = 1024)]
    key: String,
    /// For `put`: the value, if it is text.
    #[schema(required = false)]
    value: String,
    /// For `put`: the value in base64, instead of `value`.
    #[schema(required = false, content_encoding = "base64")]
    value_base64: String,
    /// For `put`: the content type of the value.
    #[schema(required = false)]
    content_type: String,
    /// For `put`: metadata to store with the value.
    #[schema(required = false)]
    meta: BTreeMap<String, String>,
    /// Causal context from a previous response for the same key, or `none`.
    #[schema(required = false)]
    context: String,
    /// For `put` and `change`: time to live, as a number of seconds, a duration such as `1h`, or
    /// `none`.
    #[schema(required = false)]
    ttl: Ttl,
    /// Like `ttl`, but only if the operation creates the value.
    #[schema(required = false)]
    ttl_if_new: Ttl,
    /// Precondition for `put`, `delete` and `change`: `*` (the key exists), the `dot` of its only
    /// value, or the `context` of all its current values.
    #[schema(required = false)]
    if_match: String,
    /// For `put` and `change`: set to `*` to write only if the key does not exist.
    #[schema(required = false)]
    if_none_match: String,
    /// For `change`: see `CounterOperation`.
    #[schema(required = false)]
    increment: i64,
    /// For `change`: see `CounterOperation`.
    #[schema(required = false)]
    min: i64,
    /// For `change`: see `CounterOperation`.
    #[schema(required = false)]
    max: i64,
    /// For `change`: see `SetOperation`.
    #[schema(required = false)]
    add: Vec<String>,
    /// For `change`: see `SetOperation` and `MapOperation`.
    #[schema(required = false)]
    remove: Vec<String>,
    /// For `change`: see `MapOperation`.
    #[schema(required = false, schema_with = typed::map_schema)]
    update: (),
    /// For `change`: operation id for deduplicating retries.
    #[schema(required = false, min_length = 1, max_length = 128)]
    op_id: String,
    /// For `change`: whether this is a retry.
    #[schema(required = false)]
    retry: bool,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum BatchOperationKind {
    Get,
    Put,
    Delete,
    Change,
}

/// Results in request order.
#[derive(ToSchema)]
struct BatchResults {
    results: Vec<BatchResult>,
}

/// The result of one operation.
#[derive(ToSchema)]
struct BatchResult {
    /// HTTP status of the equivalent standalone request.
    status: u16,
    /// Causal context of the returned or written values. `none` if the key was not found.
    #[schema(required = false)]
    context: String,
    /// The values of the key.
    #[schema(required = false)]
    siblings: Vec<Sibling>,
    /// CRDT type (counter, set or map).
    #[schema(required = false)]
    r#type: quorate_protocol::BucketKind,
    /// CRDT value.
    #[schema(required = false, schema_with = typed::any_value_schema)]
    value: (),
    /// CRDT expiry time in UTC. Absent without a TTL.
    #[schema(required = false, format = DateTime)]
    expires: String,
    /// The fencing token, for a write to a linearizable bucket.
    #[schema(required = false)]
    fencing_token: u64,
    /// Error details.
    #[schema(required = false)]
    error: ProblemDocument,
    /// `one` if the response came from a single replica.
    #[schema(required = false)]
    degraded: String,
    /// Execution trace, if requested.
    #[schema(required = false)]
    explain: Explanation,
}

/// Execute a batch
///
/// Operations run concurrently and succeed or fail independently. With `atomic`, they succeed or
/// fail together, and any error is returned for the whole request. A malformed batch is rejected
/// entirely. Each parameter applies to all operations that support it, and is rejected if none
/// does. `timeout` covers the whole batch; operations not started by then fail with
/// `batch-deadline-exceeded`.
#[utoipa::path(
    post,
    path = "/v1/batch",
    params(parameters::Batch),
    request_body = Batch,
    responses(
        (status = 200, description = "One result per operation.", body = BatchResults),
        problems::ExecuteBatch,
    ),
)]
pub(super) fn execute_batch() {}

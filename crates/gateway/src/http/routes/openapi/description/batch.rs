//! Batches.

use std::collections::BTreeMap;

use quorate_protocol::Explanation;
use utoipa::ToSchema;

use super::keys::Sibling;
use super::parameters::{self, Ttl};
use super::problems::{self, ProblemDocument};
use super::typed;

/// Several operations. All of them have different keys.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct Batch {
    /// The operations.
    #[schema(max_items = 1000)]
    ops: Vec<BatchOperation>,
    /// Whether all operations succeed or fail together. They must be writes to keys of one group,
    /// which may be in several buckets.
    #[schema(required = false)]
    atomic: bool,
}

/// One operation. `change` also has the members of a change of a counter, set or map.
#[derive(ToSchema)]
struct BatchOperation {
    /// What to do.
    op: BatchOperationKind,
    /// The bucket's name.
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
    /// The context of an earlier response for the same key, or `none`.
    #[schema(required = false)]
    context: String,
    /// For `put` and `change`: how long the value lives from now on: a number of seconds, a
    /// duration such as `1h`, or `none`.
    #[schema(required = false)]
    ttl: Ttl,
    /// Like `ttl`, but only if the operation creates the value.
    #[schema(required = false)]
    ttl_if_new: Ttl,
    /// For `put`, `delete` and `change`: write only if this is still true of the key. It is `*` if
    /// the key has a value, the `dot` of its only value, or the `context` of all that it has.
    #[schema(required = false)]
    if_match: String,
    /// For `put` and `change`: write only if the key has no value. The member is `*`.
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
    #[schema(required = false, schema_with = typed::fields)]
    update: (),
    /// For `change`: an id for retries.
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

/// The results, in the order of the operations.
#[derive(ToSchema)]
struct BatchResults {
    results: Vec<BatchResult>,
}

/// The result of one operation.
#[derive(ToSchema)]
struct BatchResult {
    /// The status that the same request has alone.
    status: u16,
    /// Covers exactly the values in this result, or the value that was put. `none` if the key that
    /// was read has no value.
    #[schema(required = false)]
    context: String,
    /// The values of the key.
    #[schema(required = false)]
    siblings: Vec<Sibling>,
    /// For a counter, set or map: its kind.
    #[schema(required = false)]
    r#type: quorate_protocol::BucketKind,
    /// For a counter, set or map: its value.
    #[schema(required = false, schema_with = typed::any_value)]
    value: (),
    /// For a counter, set or map: when it expires, in UTC. Absent if it does not.
    #[schema(required = false, format = DateTime)]
    expires: String,
    /// The fencing token, for a write to a linearizable bucket.
    #[schema(required = false)]
    fencing_token: u64,
    /// What went wrong.
    #[schema(required = false)]
    error: ProblemDocument,
    /// `one` if the response is that of a single replica.
    #[schema(required = false)]
    degraded: String,
    /// How the operation was handled, if the client asked for it.
    #[schema(required = false)]
    explain: Explanation,
}

/// Execute several operations
///
/// The operations run at the same time, and each of them succeeds or fails alone. With `atomic`,
/// they succeed or fail together, and a failure is the response to the whole request. A malformed
/// batch is rejected as a whole. Each parameter applies to all operations that can use it, and is
/// rejected if there is none. `timeout` is for the whole batch. An operation that has not begun by
/// then has the error `batch-deadline-exceeded`.
#[utoipa::path(
    post,
    path = "/v1/batch",
    params(parameters::Batch),
    request_body = Batch,
    responses(
        (status = 200, description = "A result for each operation.", body = BatchResults),
        problems::ExecuteBatch,
    ),
)]
pub(super) fn execute_batch() {}

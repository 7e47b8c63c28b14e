//! `POST /v1/batch`: several operations in one request, each with its own result.
//!
//! ```text
//! {"ops": [{"op": "get", "bucket": "cart", "key": "ann"},
//!          {"op": "put", "bucket": "cart", "key": "bob", "value": "milk", "context": "AtI…"},
//!          {"op": "delete", "bucket": "cart", "key": "eve"},
//!          {"op": "change", "bucket": "hits", "key": "home", "increment": 5}]}
//! {"results": [{"status": 200, "context": "AtI…", "siblings": [{"value": "eggs", …}]},
//!              {"status": 204, "context": "AtI…"},
//!              {"status": 204},
//!              {"status": 422, "error": {"type": "urn:quorate:problem:invalid-argument", …}}]}
//! ```
//!
//! Each operation succeeds or fails independently. The gateway rejects the whole batch only if it
//! is malformed, before any operation has started. With `"atomic": true`, the operations form a
//! single backend write, and succeed or fail together. Their keys must belong to one group, and a
//! failure is returned for the whole request, as for a single write.
//!
//! Results are streamed in operation order, and all operations share one deadline. If the client
//! disconnects, the remaining operations are not executed. A batch whose results contain no values
//! is executed completely before the response begins.

mod deadline;
pub(super) mod execution;
mod operation;
mod result;

use std::collections::HashMap;
use std::convert::Infallible;

use axum::body::Body;
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_protocol::{Options, Request, Response, Write};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::http::gateway::{Gateway, discard_body};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::{self, Operation, Params};
use crate::http::request::strict_json::{StrictJson, members_deserializer};
use crate::http::request::{headers, json_body};
use crate::http::response::memory::MemoryGuard;
use crate::http::response::{fencing, render};
use deadline::Deadline;
use execution::{BatchContext, BatchExecution};
use result::ResultWriter;

/// The maximum number of operations in a batch.
const OPERATIONS_MAX: usize = 1000;

const RESULTS_START: &[u8] = b"{\"results\":[";
const RESULTS_END: &[u8] = b"\n]}\n";

/// Executes the batch in a request.
pub(crate) async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
) -> Result<HttpResponse, Problem> {
    let params = match parse_params(parts) {
        Ok(params) => params,
        Err(problem) => {
            discard_body(&parts.headers, body);
            return Err(problem);
        }
    };
    let (document, permit) = gateway.read_body(parts, body).await?;
    headers::require_json(&parts.headers)?;
    let options = params.options;
    let parsed = json_body::parse(document, move |document| parse(document, options)).await?;
    let (operations, is_atomic) = parsed;
    gateway.charge_requests(operations.len().saturating_sub(1))?;
    if is_atomic {
        return execute_atomic(gateway, parts, &params, operations).await;
    }
    let batch = BatchContext {
        gateway: gateway.clone(),
        parts: parts.clone(),
        params,
        memory: gateway.response_memory(),
        _permit: permit,
    };
    let execution = BatchExecution::new(batch, operations);
    if !execution.has_values() {
        // The results are small, so execute all writes before sending the status. Some clients
        // close the connection as soon as they receive it.
        let document = collect_results(execution).await;
        return Ok(build_json_response(stream::iter([document])));
    }
    let results = stream::unfold(Box::new(execution), |mut execution| async {
        Some((execution.next().await?, execution))
    })
    .flat_map(|(document, memory)| {
        stream::iter(
            document
                .into_bytes()
                .map(move |bytes| memory.attach_to(bytes)),
        )
    });
    let chunks = stream::iter([Bytes::from_static(RESULTS_START)])
        .chain(results)
        .chain(stream::iter([Bytes::from_static(RESULTS_END)]));
    Ok(build_json_response(chunks))
}

/// Executes a whole batch, and returns its response body as one chunk.
async fn collect_results(mut execution: BatchExecution) -> Bytes {
    let mut document = RESULTS_START.to_vec();
    let mut reservations = Vec::new();
    while let Some((result, reservation)) = execution.next().await {
        result.append_to(&mut document);
        reservations.push(reservation);
    }
    document.extend_from_slice(RESULTS_END);
    MemoryGuard::attach_all(reservations, document.into())
}

/// Executes writes that succeed or fail together.
async fn execute_atomic(
    gateway: &Gateway,
    parts: &Parts,
    params: &Params,
    operations: Vec<(Operation, Request)>,
) -> Result<HttpResponse, Problem> {
    let (operations, requests): (Vec<_>, Vec<_>) = operations.into_iter().unzip();
    let mut keys = Vec::with_capacity(operations.len());
    for request in requests {
        let Request::Write(write) = request else {
            return Err(Problem::new(
                ProblemKind::InvalidArgument,
                "atomic batches support only writes.",
            ));
        };
        keys.extend(write.keys);
    }
    let options = params.options;
    // If the keys are in several groups, the node rejects the write.
    let write = Request::Write(Write { keys, options });
    let pending = Deadline::new(params).send_request(gateway, parts, params, write);
    let (response, mut metadata) = pending.await?;
    let responses = match response {
        Response::Keys(responses) => responses,
        failure => {
            let operation = if operations.contains(&Operation::Change) {
                Operation::Change
            } else {
                Operation::Put
            };
            return metadata.attach(Err(render::failure_to_problem(operation, failure)));
        }
    };
    let memory = gateway.response_memory();
    let mut body = vec![Bytes::from_static(RESULTS_START)];
    for (index, (operation, response)) in operations.into_iter().zip(responses).enumerate() {
        let writer = ResultWriter {
            index,
            metadata: std::mem::take(&mut metadata),
        };
        let result = writer.render_result(operation, Ok(response.into()));
        let (result, reservation) = writer.reserve_or_drop_body(operation, result, &memory);
        // The explanation covers the whole batch, so only the first result includes it.
        metadata.is_degraded = writer.metadata.is_degraded;
        metadata.token = writer.metadata.token;
        body.extend(
            result
                .into_bytes()
                .map(|bytes| reservation.attach_to(bytes)),
        );
    }
    body.push(Bytes::from_static(RESULTS_END));
    let mut response = build_json_response(stream::iter(body));
    fencing::attach(&mut response, metadata.token);
    Ok(response)
}

/// Builds a streaming JSON response from chunks whose memory is already reserved.
fn build_json_response(chunks: impl Stream<Item = Bytes> + Send + 'static) -> HttpResponse {
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    render::ok(render::JSON, body)
}

/// Parses the query parameters, which apply to all operations.
fn parse_params(parts: &Parts) -> Result<Params, Problem> {
    Ok(params::parse(Operation::Batch, parts.uri.query())?)
}

/// Parses a batch into its operations and its `atomic` flag. If an operation is malformed, the
/// problem includes its index.
fn parse(document: &[u8], options: Options) -> Result<(Vec<(Operation, Request)>, bool), Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawBatch {
        /// Checks only the type, because each operation reports its own errors.
        ops: Vec<IgnoredAny>,
        #[serde(default)]
        atomic: bool,
    }
    const EXAMPLE: &str = r#"{"ops": [...]}"#;
    let text = json_body::decode(document, EXAMPLE)?;
    let mut members = json_body::parse_members(&text, EXAMPLE)?;
    let batch = RawBatch::deserialize(members_deserializer(&members)).map_err(|error| {
        Problem::malformed(format!("invalid batch: {error}; expected {EXAMPLE}."))
    })?;
    if batch.ops.len() > OPERATIONS_MAX {
        let detail = format!("batch too large (limit {OPERATIONS_MAX} operations).");
        return Err(
            Problem::new(ProblemKind::InvalidArgument, detail).with_member("limit", OPERATIONS_MAX)
        );
    }
    let Some(StrictJson::Array(items)) = members.remove("ops") else {
        unreachable!("RawBatch requires an array");
    };
    let mut operations = Vec::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        let operation = operation::parse_operation(item, options).map_err(|problem| {
            problem
                .prefix_detail(&format!("ops[{index}]"))
                .with_member("index", index)
        })?;
        operations.push(operation);
    }
    let mut indexes = HashMap::with_capacity(operations.len());
    for (index, (_, request)) in operations.iter().enumerate() {
        if let Some(first) = indexes.insert(request.target(), index) {
            return Err(Problem::new(
                ProblemKind::InvalidArgument,
                format!("duplicate key in ops[{first}] and ops[{index}]; use separate requests."),
            )
            .with_member("index", index));
        }
    }
    operation::check_options(&operations, &options)?;
    Ok((operations, batch.atomic))
}

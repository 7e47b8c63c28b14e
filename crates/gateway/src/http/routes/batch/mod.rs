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
//! Each operation succeeds or fails alone. The gateway rejects the whole batch only if it is
//! malformed, before any operation has begun. With `"atomic": true`, all operations are one write
//! of the backend, and succeed or fail together. Their keys must be of one group. A failure is then
//! the response to the whole request, as for a single write.
//!
//! The results are streamed in the order of the operations, and all operations share one deadline.
//! If the client disconnects, the remaining operations are not executed. A batch without any values
//! in its results is executed before the response begins.

mod deadline;
mod execution;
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
use serde_json::Value as Json;

use crate::http::gateway::{Gateway, QuotaChargedMarker, discard};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::{self, Operation, Params};
use crate::http::request::{headers, json_body};
use crate::http::response::{fencing, render};
use deadline::Deadline;
use execution::{BatchContext, BatchExecution};
use result::ResultWriter;

/// The maximum number of operations in a batch.
const OPERATIONS_MAX: usize = 1000;

/// Executes the batch in a request.
pub(crate) async fn respond(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
) -> Result<HttpResponse, Problem> {
    let params = match params_of(parts) {
        Ok(params) => params,
        Err(problem) => {
            discard(&parts.headers, body);
            return Err(problem);
        }
    };
    let (document, share) = gateway.read(parts, body).await?;
    headers::require_json(&parts.headers)?;
    let options = params.options;
    let parsed = json_body::parse(document, move |document| parse(document, options)).await?;
    let (operations, is_atomic) = parsed;
    gateway.charge_requests(operations.len().saturating_sub(1))?;
    if is_atomic {
        return together(gateway, parts, &params, operations).await;
    }
    let batch = BatchContext {
        gateway: gateway.clone(),
        parts: parts.clone(),
        params,
        memory: gateway.response_memory(parts),
        _share: share,
    };
    let execution = BatchExecution::new(batch, operations);
    let has_values = execution.has_values();
    let results = stream::unfold(execution, |mut execution| async {
        Some((execution.next().await?, execution))
    });
    let results = results.flat_map(|(document, memory)| {
        stream::iter(document.into_bytes().map(move |bytes| memory.keep(bytes)))
    });
    let text = |text: &'static str| stream::iter([Bytes::from_static(text.as_bytes())]);
    let whole = text("{\"results\":[").chain(results).chain(text("\n]}\n"));
    Ok(if has_values {
        json_response(whole)
    } else {
        // The results are small. All writes are executed before the client sees a status, because
        // some clients close the connection then.
        json_response(stream::iter(whole.collect::<Vec<Bytes>>().await))
    })
}

/// Executes writes that succeed or fail together.
async fn together(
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
    let (response, mut extras) = pending.await?;
    let responses = match response {
        Response::Keys(responses) => responses,
        failure => {
            let operation = if operations.contains(&Operation::Change) {
                Operation::Change
            } else {
                Operation::Put
            };
            return extras.attach(Err(render::failure(operation, failure)));
        }
    };
    let memory = gateway.response_memory(parts);
    let mut body = vec![Bytes::from_static(b"{\"results\":[")];
    for (index, (operation, response)) in operations.into_iter().zip(responses).enumerate() {
        let writer = ResultWriter {
            index,
            extras: std::mem::take(&mut extras),
        };
        let result = writer.result(operation, Ok(response.into()));
        let (result, held) = writer.within_memory(operation, result, &memory);
        // The explanation is that of the whole batch, and only the first result has it.
        extras.is_degraded = writer.extras.is_degraded;
        extras.token = writer.extras.token;
        body.extend(result.into_bytes().map(|bytes| held.keep(bytes)));
    }
    body.push(Bytes::from_static(b"\n]}\n"));
    let mut response = json_response(stream::iter(body));
    fencing::attach(&mut response, extras.token);
    Ok(response)
}

/// A response with these parts. They have reserved their memory.
fn json_response(parts: impl Stream<Item = Bytes> + Send + 'static) -> HttpResponse {
    let body = Body::from_stream(parts.map(Ok::<_, Infallible>));
    let mut response = render::ok(render::JSON, body);
    response.extensions_mut().insert(QuotaChargedMarker);
    response
}

/// Reads the options, which apply to all operations.
fn params_of(parts: &Parts) -> Result<Params, Problem> {
    Ok(params::parse(Operation::Batch, parts.uri.query())?)
}

/// Parses a batch. Also returns whether its operations must succeed or fail together. If an
/// operation is malformed, the problem names its index.
fn parse(document: &[u8], options: Options) -> Result<(Vec<(Operation, Request)>, bool), Problem> {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawBatch {
        ops: Vec<Json>,
        #[serde(default)]
        atomic: bool,
    }
    let json = json_body::object(document, r#"{"ops": [...]}"#)?;
    let sent: RawBatch = serde_json::from_value(json).map_err(|error| {
        let detail = format!("invalid batch: {error}; expected {{\"ops\": [...]}}.");
        Problem::malformed(detail)
    })?;
    if sent.ops.len() > OPERATIONS_MAX {
        let detail = format!("batch too large (limit {OPERATIONS_MAX} operations).");
        return Err(
            Problem::new(ProblemKind::InvalidArgument, detail).with("limit", OPERATIONS_MAX)
        );
    }
    let operations = sent.ops.into_iter().enumerate().map(|(index, sent)| {
        let read = operation::read(sent, options);
        read.map_err(|problem| {
            problem
                .within(&format!("ops[{index}]"))
                .with("index", index)
        })
    });
    let operations: Vec<_> = operations.collect::<Result<_, _>>()?;
    let mut indexes = HashMap::new();
    for (index, (_, request)) in operations.iter().enumerate() {
        if let Some(first) = indexes.insert(request.target(), index) {
            return Err(Problem::new(
                ProblemKind::InvalidArgument,
                format!("duplicate key in ops[{first}] and ops[{index}]; use separate requests."),
            )
            .with("index", index));
        }
    }
    operation::check_options(&operations, &options)?;
    Ok((operations, sent.atomic))
}

//! Requests on one key.

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use quorate_protocol::{
    Action, Condition, Get, KeyAnswer, KeyContent, KeyWrite, NewValue, Refusal, Request, Value,
    Write,
};

use crate::http::gateway::{Gateway, discard};
use crate::http::problem::Problem;
use crate::http::request::key_path::{KeyPath, KeyRoute, Target};
use crate::http::request::params::{self, Operation, ParamError, Params};
use crate::http::request::{conditions, headers, json_body};
use crate::http::response::{answers, crdt};

/// Serves the routes for keys.
pub(crate) async fn on_key(
    gateway: &Gateway,
    parts: &Parts,
    path: KeyPath<'_>,
    body: Body,
) -> Result<Response, Problem> {
    let KeyRequest {
        operation,
        target: Target { bucket, key },
        params,
        metadata,
        condition,
        mut context,
    } = match KeyRequest::of(parts, path) {
        Ok(request) => request,
        Err(problem) => {
            discard(&parts.headers, body);
            return Err(problem);
        }
    };

    // Held until the answer arrives, because the body is in memory until then.
    let mut _share = None;
    let lifetime = params.lifetime;
    let action = match operation {
        Operation::Put => {
            let (data, share) = gateway.read(parts, body).await?;
            _share = Some(share);
            let value = Value {
                data,
                content_type: metadata.content_type,
                meta: metadata.meta,
            };
            Some(Action::Put(vec![NewValue { value, lifetime }]))
        }
        Operation::Change => {
            let (document, share) = gateway.read(parts, body).await?;
            _share = Some(share);
            headers::require_json(&parts.headers)?;
            let parse = move |document: &[u8]| crdt::parse(document, lifetime);
            let (change, seen) = json_body::parse(document, parse).await?;
            context = seen;
            Some(Action::Change(change))
        }
        Operation::Delete => Some(Action::Delete),
        // A get with `touch` also sets the time to live.
        _ => lifetime.map(Action::Expire),
    };
    let (condition, context) = match path.route {
        KeyRoute::Crdt => conditions::of_context(condition, context)?,
        _ => (condition, context),
    };
    let options = params.options;
    let request = match action {
        None => Request::Get(Get::new(bucket, key, options)),
        Some(action) => Request::Write(Write {
            keys: vec![KeyWrite {
                bucket,
                key,
                action,
                context,
                condition,
            }],
            options,
        }),
    };
    let (answer, extras) = gateway.ask(parts, &params, request).await?;
    let response = answers::of_key(operation, answer).and_then(|answer| {
        if operation == Operation::Get {
            check_route(path, &answer, lifetime.is_some())?;
        }
        answers::respond(operation, parts, answer, extras.explanation.as_ref())
    });
    extras.attach(response)
}

/// Refuses to return a value on the route for values of another kind. If the request was a touch,
/// the time to live was changed nevertheless.
fn check_route(path: KeyPath<'_>, answer: &KeyAnswer, is_touch: bool) -> Result<(), Problem> {
    let kind = match (path.route, answer) {
        (KeyRoute::Keys, KeyAnswer::Found(KeyContent::Crdt(crdt))) => Some(crdt.kind),
        (KeyRoute::Crdt, KeyAnswer::Found(KeyContent::Values { .. })) => None,
        _ => return Ok(()),
    };
    let bucket = path.decode()?.bucket;
    let why = match kind {
        Some(kind) => format!(
            "bucket '{bucket}' has kind {kind}, whose values cannot be put or got as a whole: \
             use the operations for a {kind} (over HTTP: /v1/buckets/{bucket}/crdt/KEY)"
        ),
        None => format!(
            "bucket '{bucket}' has kind register or lww: use put, get and delete (over HTTP: \
             /v1/buckets/{bucket}/keys/KEY), or create a bucket for counters, sets or maps"
        ),
    };
    let touched = match is_touch {
        true => "; the time to live was changed",
        false => "",
    };
    Err(Refusal::Impossible(why + touched).into())
}

/// Everything in a request on a key except its body.
struct KeyRequest {
    operation: Operation,
    target: Target,
    params: Params,
    metadata: headers::ValueMetadata,
    condition: Option<Condition>,
    context: Option<Bytes>,
}

impl KeyRequest {
    fn of(parts: &Parts, path: KeyPath<'_>) -> Result<Self, Problem> {
        let operation = operation(path.route, &parts.method)?;
        let target = path.decode()?;
        let params = params::parse(operation, parts.uri.query())?;
        headers::refuse_unsupported(operation, &parts.headers)?;
        let metadata = match operation {
            Operation::Put => headers::metadata(&parts.headers)?,
            _ => headers::ValueMetadata::default(),
        };
        let context = match operation {
            Operation::Put | Operation::Delete => headers::context(&parts.headers)?,
            _ => None,
        };
        let condition = match operation {
            Operation::Put | Operation::Delete | Operation::Change => {
                conditions::of(&parts.headers)?
            }
            _ => None,
        };
        if operation == Operation::Put && condition.is_none() {
            params.refuse_reading()?;
        }
        if operation == Operation::Expire && params.lifetime.is_none() {
            return Err(ParamError::NoTtl.into());
        }
        Ok(KeyRequest {
            operation,
            target,
            params,
            metadata,
            condition,
            context,
        })
    }
}

/// What a method does on a route.
fn operation(route: KeyRoute, method: &Method) -> Result<Operation, Problem> {
    let methods = match (route, method) {
        (KeyRoute::Keys | KeyRoute::Crdt, &Method::GET | &Method::HEAD) => {
            return Ok(Operation::Get);
        }
        (KeyRoute::Keys | KeyRoute::Crdt, &Method::DELETE) => return Ok(Operation::Delete),
        (KeyRoute::Keys, &Method::PUT) => return Ok(Operation::Put),
        (KeyRoute::Crdt, &Method::POST) => return Ok(Operation::Change),
        (KeyRoute::Ttl, &Method::PUT) => return Ok(Operation::Expire),
        (KeyRoute::Keys, _) => "GET, HEAD, PUT, DELETE",
        (KeyRoute::Crdt, _) => "GET, HEAD, POST, DELETE",
        (KeyRoute::Ttl, _) => "PUT",
    };
    Err(Problem::method_not_allowed(method.as_str(), methods))
}

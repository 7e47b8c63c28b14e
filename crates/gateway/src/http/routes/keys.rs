//! Single-key requests: get, put, delete, CRDT update and TTL update.

use axum::body::Body;
use axum::http::header::{IF_MATCH, RANGE};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketMismatch, BucketRequest, BucketRequirement, Change,
    Condition, ExpirySpec, Get, Header, KeyContent, KeyResponse, KeyWrite, NewValue, Rejection,
    Request, Response, Value, Write,
};
use quorate_redis::KeyCommand;

use super::redis_commands;
use crate::http::gateway::{Gateway, discard_body};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, KeyRoute, Target};
use crate::http::request::params::{self, Operation, ParamError, Params};
use crate::http::request::{conditions, headers, inputs, json_body, selection};
use crate::http::response::{crdt, render};

/// Handles a request for a single key.
pub(crate) async fn handle_key_request(
    gateway: &Gateway,
    parts: &Parts,
    operation: Operation,
    path: KeyPath<'_>,
    body: Body,
) -> Result<HttpResponse, Problem> {
    let KeyRequest {
        target: Target { bucket, key },
        params,
        metadata,
        condition,
        mut context,
    } = match KeyRequest::parse(parts, operation, path) {
        Ok(request) => request,
        Err(problem) => {
            discard_body(&parts.headers, body);
            return Err(problem);
        }
    };

    // Hold the body's memory permit until the response arrives, because the body is in memory until
    // then.
    let mut _permit = None;
    let expiry = params.lifetime;
    let action = match operation {
        Operation::Put => {
            let (data, permit) = gateway.read_body(parts, body).await?;
            _permit = Some(permit);
            let value = Value {
                data,
                content_type: metadata.content_type,
                meta: metadata.meta,
            };
            Some(Action::Put(vec![NewValue {
                value,
                lifetime: expiry,
            }]))
        }
        Operation::Change => {
            let (document, permit) = gateway.read_body(parts, body).await?;
            _permit = Some(permit);
            headers::require_json(&parts.headers)?;
            let parsed = json_body::parse(document, move |document| {
                ChangeBody::parse(document, expiry)
            })
            .await?;
            match parsed {
                ChangeBody::Crdt(change, body_context) => {
                    context = body_context;
                    Some(Action::Change(change))
                }
                ChangeBody::Redis(command) => {
                    let target = Target { bucket, key };
                    let pending =
                        redis_commands::run(gateway, parts, &params, target, condition, command);
                    return Box::pin(pending).await;
                }
            }
        }
        Operation::Delete => Some(Action::Delete),
        // A get with `touch` also sets the time to live.
        _ => expiry.map(Action::Expire),
    };
    let (condition, context) = match path.route {
        KeyRoute::Crdt => conditions::resolve_context_etag(condition, context)?,
        _ => (condition, context),
    };
    let options = params.options;
    let request = match action {
        None => Request::Get(Get::new(bucket, key, options)),
        Some(action) => {
            let write = KeyWrite {
                bucket,
                key,
                action,
                context,
                condition,
            };
            inputs::check_context(&write)?;
            inputs::check_read_quorums(&options, || inputs::begins_with_read(&write))?;
            if operation == Operation::Get {
                check_touch(gateway, &params, path).await?;
            }
            let keys = vec![write];
            Request::Write(Write { keys, options })
        }
    };
    let (response, response_metadata) = gateway.send_request(parts, &params, request).await?;
    let response = render::extract_key_result(operation, response).and_then(|response| {
        if let (Operation::Get, KeyResponse::Found(content)) = (operation, &response) {
            let crdt = match content {
                KeyContent::Crdt(crdt) => Some(crdt.kind),
                KeyContent::Values { .. } => None,
            };
            // Check that the route matches the bucket kind. For a get with `touch`, `check_touch`
            // did this before the TTL was updated, so the check fails here only if the bucket was
            // created concurrently.
            check_route_matches_kind(path, crdt).map_err(|problem| match expiry {
                Some(_) => problem.prefix_detail("TTL updated, but the read failed"),
                None => problem,
            })?;
        }
        render::respond(
            operation,
            parts,
            response,
            response_metadata.explanation.as_ref(),
        )
    });
    response_metadata.attach(response)
}

/// Rejects a `touch` whose route does not match the bucket kind, before the TTL is changed.
async fn check_touch(gateway: &Gateway, params: &Params, path: KeyPath<'_>) -> Result<(), Problem> {
    let header = Header {
        timeout_ms: params.timeout_ms,
        trace: gateway.trace,
        ..Header::default()
    };
    // The node serves this request from its local bucket table.
    let bucket = path.decode()?.bucket;
    let action = BucketAction::Show;
    let show = Request::Bucket(BucketRequest { bucket, action });
    match gateway.backend.call(header, show).await {
        // Check the kind only if the bucket exists. A bucket that was never used has no kind.
        Response::Bucket(info) if info.exists() => {
            let kind = info.kind.parse().ok();
            check_route_matches_kind(path, kind.filter(|kind: &BucketKind| kind.is_crdt()))
        }
        Response::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(()),
    }
}

/// Rejects a read whose route (`keys` or `crdt`) does not match the bucket kind. `crdt` is the
/// bucket's kind, or `None` if the bucket stores opaque values.
fn check_route_matches_kind(path: KeyPath<'_>, crdt: Option<BucketKind>) -> Result<(), Problem> {
    if crdt.is_some() == (path.route == KeyRoute::Crdt) {
        return Ok(());
    }
    let bucket = path.decode()?.bucket;
    let rejection = match crdt {
        Some(_) => Rejection::BucketMismatch(Box::new(BucketMismatch {
            bucket,
            actual: crdt,
            required: BucketRequirement::Kind(BucketKind::MultiValue),
        })),
        None => Rejection::InvalidArgument(format!(
            "wrong bucket kind: '{bucket}' is a multi-value or lww bucket; use \
             /v1/buckets/{bucket}/keys/KEY"
        )),
    };
    Err(rejection.into())
}

/// The parsed body of a `POST`.
enum ChangeBody {
    /// An operation on a counter, set or map, and its causal context.
    Crdt(Change, Option<Bytes>),
    Redis(KeyCommand),
}

impl ChangeBody {
    fn parse(document: &[u8], expiry: Option<ExpirySpec>) -> Result<Self, Problem> {
        let json = json_body::parse_object(document, r#"{"increment": 1}"#)?;
        if json.get("redis").is_some() {
            return redis_commands::parse(json).map(ChangeBody::Redis);
        }
        let (change, context) = crdt::change_from_json(&json, expiry)?;
        Ok(ChangeBody::Crdt(change, context))
    }
}

/// The parsed path, query and headers of a single-key request.
struct KeyRequest {
    target: Target,
    params: Params,
    metadata: headers::ValueMetadata,
    condition: Option<Condition>,
    context: Option<Bytes>,
}

impl KeyRequest {
    fn parse(parts: &Parts, operation: Operation, path: KeyPath<'_>) -> Result<Self, Problem> {
        let target = path.decode()?;
        let params = params::parse(operation, parts.uri.query())?;
        let metadata = match operation {
            Operation::Put => headers::parse_metadata(&parts.headers)?,
            _ => headers::ValueMetadata::default(),
        };
        let context = headers::context_from_header(&parts.headers)?;
        let condition = match operation {
            Operation::Get => selection::check_syntax(&parts.headers).map(|()| None)?,
            _ => conditions::from_headers(&parts.headers)?,
        };
        let may_fail = parts.headers.contains_key(IF_MATCH) || parts.headers.contains_key(RANGE);
        if operation == Operation::Get && params.lifetime.is_some() && may_fail {
            return Err(Problem::new(
                ProblemKind::NotSupported,
                "'touch' cannot be combined with 'if-match' or 'range'; send separate requests.",
            ));
        }
        if operation == Operation::Expire && params.lifetime.is_none() {
            return Err(ParamError::NoTtl.into());
        }
        Ok(KeyRequest {
            target,
            params,
            metadata,
            condition,
            context,
        })
    }
}

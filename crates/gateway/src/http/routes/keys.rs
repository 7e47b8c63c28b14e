//! Requests on one key.

use axum::body::Body;
use axum::http::header::{IF_MATCH, RANGE};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketMismatch, BucketRequest, BucketRequirement, Condition,
    Get, Header, KeyContent, KeyResponse, KeyWrite, NewValue, Rejection, Request, Response, Value,
    Write,
};

use crate::http::gateway::{Gateway, discard};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::key_path::{KeyPath, KeyRoute, Target};
use crate::http::request::params::{self, Operation, ParamError, Params};
use crate::http::request::{conditions, headers, inputs, json_body, selection, trace};
use crate::http::response::{crdt, render};

/// Serves the routes for keys.
pub(crate) async fn on_key(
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
    } = match KeyRequest::of(parts, operation, path) {
        Ok(request) => request,
        Err(problem) => {
            discard(&parts.headers, body);
            return Err(problem);
        }
    };

    // Held until the response arrives, because the body is in memory until then.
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
                check_touch(gateway, parts, &params, path).await?;
            }
            let keys = vec![write];
            Request::Write(Write { keys, options })
        }
    };
    let (response, extras) = gateway.send_request(parts, &params, request).await?;
    let response = render::of_key(operation, response).and_then(|response| {
        if let (Operation::Get, KeyResponse::Found(content)) = (operation, &response) {
            let crdt = match content {
                KeyContent::Crdt(crdt) => Some(crdt.kind),
                KeyContent::Values { .. } => None,
            };
            // A touch fails here only if it has raced with the creation of its bucket.
            check_route(path, crdt).map_err(|problem| match lifetime {
                Some(_) => problem.within("TTL updated, but the read failed"),
                None => problem,
            })?;
        }
        render::respond(operation, parts, response, extras.explanation.as_ref())
    });
    extras.attach(response)
}

/// Rejects a touch on the route for values of another kind, before it changes the time to live.
async fn check_touch(
    gateway: &Gateway,
    parts: &Parts,
    params: &Params,
    path: KeyPath<'_>,
) -> Result<(), Problem> {
    let header = Header {
        timeout_ms: params.timeout_ms,
        trace: trace::of(parts),
        ..Header::default()
    };
    // A node responds to this from its own bucket table.
    let (bucket, action) = (path.decode()?.bucket, BucketAction::Show);
    let show = Request::Bucket(BucketRequest { bucket, action });
    match gateway.backend.call(header, show).await {
        // A bucket that was never used has no values, and no kind yet.
        Response::Bucket(shown) if shown.has_fixed_kind() || shown.version > 0 => {
            let kind = shown.kind.parse().ok();
            check_route(path, kind.filter(|kind: &BucketKind| kind.is_crdt()))
        }
        Response::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(()),
    }
}

/// Refuses to return a value on the route for values of another kind. `crdt` is the kind of the
/// bucket, unless it has whole values.
fn check_route(path: KeyPath<'_>, crdt: Option<BucketKind>) -> Result<(), Problem> {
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

/// Everything in a request on a key except its body.
struct KeyRequest {
    target: Target,
    params: Params,
    metadata: headers::ValueMetadata,
    condition: Option<Condition>,
    context: Option<Bytes>,
}

impl KeyRequest {
    fn of(parts: &Parts, operation: Operation, path: KeyPath<'_>) -> Result<Self, Problem> {
        let target = path.decode()?;
        let params = params::parse(operation, parts.uri.query())?;
        let metadata = match operation {
            Operation::Put => headers::metadata(&parts.headers)?,
            _ => headers::ValueMetadata::default(),
        };
        let context = headers::context(&parts.headers)?;
        let condition = match operation {
            Operation::Get => selection::check(&parts.headers).map(|()| None)?,
            _ => conditions::of(&parts.headers)?,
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

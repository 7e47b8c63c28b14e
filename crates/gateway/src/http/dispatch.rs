//! Request routing: authenticates one HTTP request, and calls its handler.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::Method;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use tracing::Instrument as _;

use super::gateway::{Gateway, ValuesCharged, discard};
use super::problem::{Problem, ProblemKind, only_get};
use super::request::charged_body::charge_body;
use super::request::key_path::{self, KeyPath, KeyRoute};
use super::request::request_id::{self, REQUEST_ID};
use super::request::{accept, body};
use super::response::{answers, compression};
use super::routes::buckets::{self, BucketPath};
use super::routes::{batch, cluster, console, experiment, keys, listing, openapi, watch};
use crate::shared::access::{AccessRules, Sender};
use crate::shared::backend::Backend;
use crate::shared::limits::Limits;
use crate::shared::shares::Client;

/// Values are untrusted bytes, but they have the same origin as the console. With this policy, a
/// browser that opens one runs no script in it, loads nothing for it, and gives it an origin of its
/// own. It may still have colours and fonts.
const POLICY: HeaderValue = HeaderValue::from_static(
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:",
);
/// Stops the pages of other sites from embedding an answer.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// What all requests share.
struct Shared {
    backend: Arc<dyn Backend>,
    gateway: Gateway,
    access: AccessRules,
}

/// Creates the routes of a node, answered by `backend`, for the clients that `access` allows.
///
/// All routes are in the router's fallback, because only the fallback gets a path exactly as the
/// client sent it. Routes that are added to the returned router take precedence. The router needs a
/// tokio runtime with its timer enabled.
pub fn router(backend: Arc<dyn Backend>, limits: Limits, access: AccessRules) -> Router {
    let gateway = Gateway::new(Arc::clone(&backend), limits);
    let cors = (!access.origins.is_empty()).then(|| access.cors());
    let shared = Shared {
        backend,
        gateway,
        access,
    };
    let router = Router::new()
        .fallback(dispatch)
        .with_state(Arc::new(shared));
    match cors {
        Some(cors) => router.layer(cors),
        None => router,
    }
}

async fn dispatch(State(shared): State<Arc<Shared>>, request: axum::extract::Request) -> Response {
    let began = Instant::now();
    let Shared {
        backend,
        gateway,
        access,
    } = &*shared;
    let (mut parts, body) = request.into_parts();
    let (id, trace) = request_id::of(&parts.headers);
    parts.extensions.insert(trace);
    let span = tracing::debug_span!(
        "http",
        request_id = id.to_str().unwrap_or_default(),
        trace_id = format_args!("{:032x}", trace.trace_id),
    );
    let sender = access.check(&**backend, &parts).await;
    let credential = sender.as_ref().ok().and_then(Option::as_ref);
    let credential = credential.map(|sender| Arc::clone(&sender.name));
    let handled = match sender {
        Ok(sender) => {
            serve(gateway, &parts, body, sender)
                .instrument(span.clone())
                .await
        }
        Err(problem) => {
            discard(&parts.headers, body);
            Err(problem)
        }
    };
    let memory = gateway.response_memory(&parts);
    let held = handled.and_then(|response| memory.hold(&parts.method, response));
    let mut response = match held {
        Ok(response) => compression::compress(&parts.headers, response, &memory),
        Err(problem) => problem.into_response(),
    };

    let out = response.headers_mut();
    out.insert(REQUEST_ID, id.clone());
    // Caches may keep an answer, but have to revalidate it before they use it.
    out.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // The console has a policy of its own.
    out.entry(CONTENT_SECURITY_POLICY).or_insert(POLICY);
    out.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    out.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    backend.responded(response.status().as_u16());
    tracing::debug!(
        target: "quorate_http",
        request_id = id.to_str().unwrap_or_default(),
        trace_id = format_args!("{:032x}", trace.trace_id),
        method = %parts.method,
        path = parts.uri.path(),
        status = response.status().as_u16(),
        elapsed_us = began.elapsed().as_micros() as u64,
        client = parts.extensions.get::<Client>().map(tracing::field::display),
        credential = credential.as_deref(),
        "answered"
    );
    response
}

/// Handles a request within the rights and the rate limits of its sender.
async fn serve(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
    sender: Option<Sender>,
) -> Result<Response, Problem> {
    let Some(name) = sender.as_ref().map(|sender| Arc::clone(&sender.name)) else {
        return handle(&gateway.restrict(sender, parts), parts, body).await;
    };
    let body = charge_body(&gateway.quotas, &name, body);
    if let Err(exceeded) = gateway.quotas.admit(&name) {
        discard(&parts.headers, body);
        return Err(Problem::too_many_requests(&name, exceeded));
    }
    let response = handle(&gateway.restrict(sender, parts), parts, body).await?;
    match response.extensions().get::<ValuesCharged>() {
        Some(ValuesCharged) => Ok(response),
        None => Ok(response.map(|body| charge_body(&gateway.quotas, &name, body))),
    }
}

async fn handle(gateway: &Gateway, parts: &Parts, body: Body) -> Result<Response, Problem> {
    let path = parts.uri.path();
    let is_watch = parts.method == Method::GET && accept::wants_events(&parts.headers);
    if let Some(path) = KeyPath::split(path) {
        if is_watch && path.route != KeyRoute::Ttl {
            return Box::pin(watch::on_key(gateway, parts, path)).await;
        }
        return keys::on_key(gateway, parts, path, body).await;
    }
    if let Some(bucket) = key_path::bucket_of_keys(path) {
        let listed = match is_watch {
            true => Box::pin(watch::on_keys(gateway, parts, bucket)).await,
            false => listing::on_keys(gateway, parts, bucket).await,
        };
        return listed.inspect_err(|_| discard(&parts.headers, body));
    }
    if let Some(path) = BucketPath::split(path) {
        let document = || async {
            let limits = Limits {
                value_bytes_max: buckets::DOCUMENT_BYTES_MAX,
                ..gateway.limits.clone()
            };
            let mut body = body;
            let read = body::read(&parts.headers, &mut body, &limits, gateway.share(parts)).await;
            read.map(|(document, _share)| document)
        };
        return buckets::serve(&gateway.backend, parts, path, document).await;
    }
    if path == "/v1/batch" {
        return batch::respond(gateway, parts, body).await;
    }
    if let Some(response) = console::respond(&parts.method, path) {
        return response;
    }
    if path == experiment::PATH {
        return experiment::respond(gateway, parts, body).await;
    }
    if let Some(response) = cluster::respond(&gateway.backend, parts).await {
        return response;
    }
    let response = match path {
        "/healthz" => probe(&parts.method, || Ok("alive\n")),
        "/readyz" => probe(&parts.method, || match gateway.backend.ready() {
            Ok(()) => Ok("ready\n"),
            Err(why) => Err(Problem::new(ProblemKind::NotReady, why)),
        }),
        openapi::PATH => openapi::respond(&parts.method),
        _ => Err(Problem::new(
            ProblemKind::NoSuchRoute,
            "There is no such route. Keys are at /v1/buckets/BUCKET/keys/KEY, and listed at \
             /v1/buckets/BUCKET/keys; counters, sets and maps are at /v1/buckets/BUCKET/crdt/KEY.",
        )),
    };
    response.inspect_err(|_| discard(&parts.headers, body))
}

fn probe(
    method: &Method,
    check: impl FnOnce() -> Result<&'static str, Problem>,
) -> Result<Response, Problem> {
    only_get(method)?;
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    Ok(answers::ok(text, check()?))
}

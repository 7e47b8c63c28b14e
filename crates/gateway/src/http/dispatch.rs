//! Request routing: authenticates one HTTP request, and calls its handler.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::Version;
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_access::audit::bounded;
use quorate_protocol::Rejection;
use tracing::Instrument as _;

use super::authentication::{is_admin, is_public};
use super::connection_memory::ConnectionMemory;
use super::gateway::{Gateway, QuotaChargedMarker, discard};
use super::problem::{Problem, ProblemKind};
use super::request::charged_body::charge_body;
use super::request::request_id::{self, REQUEST_ID};
use super::response::compression;
use super::response::render::{self, JSON};
use super::routes::table::Route;
use super::routes::{
    batch, buckets, cluster, experiment, keys, listing, locks, openapi, repair, watch,
};
use crate::shared::access::{AccessRules, RequestCredential};
use crate::shared::backend::Backend;
use crate::shared::connections::OpenConnection;
use crate::shared::limits::Limits;
use crate::shared::resource_pool::ClientAddress;
use crate::shared::run_queue::InFlightGuard;

/// Values are untrusted bytes, but they have the same origin as the console. With this policy, a
/// browser that opens one runs no script in it, loads nothing for it, and gives it an origin of its
/// own. It may still have colours and fonts.
const POLICY: HeaderValue = HeaderValue::from_static(
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:",
);
/// Stops the pages of other sites from embedding a response.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// State shared by all requests.
struct Shared {
    backend: Arc<dyn Backend>,
    gateway: Gateway,
    access: AccessRules,
}

/// Creates a node's routes, served by `backend`, for the clients that `access` allows.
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

async fn dispatch(
    State(shared): State<Arc<Shared>>,
    request: axum::extract::Request,
) -> HttpResponse {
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
    if let Some(memory) = parts.extensions.get::<Arc<ConnectionMemory>>()
        && !memory.is_authenticated()
        && sender.is_ok()
        && !is_public(parts.uri.path())
    {
        memory.authenticate(credential.as_ref());
    }
    let connection = parts.extensions.get::<Arc<OpenConnection>>();
    let without_slot = connection.filter(|connection| !connection.claim(credential.as_ref()));
    let sender = match (sender, without_slot) {
        (Ok(sender), Some(connection)) => check_exempt(connection, &parts).map(|()| sender),
        (sender, _) => sender,
    };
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
    let memory = gateway.response_memory_of(credential.clone(), &parts);
    let held = handled.and_then(|response| memory.hold(&parts.method, response));
    let mut response = match held {
        Ok(response) => compression::compress(&parts.headers, response, &memory),
        Err(problem) => problem.into_response(),
    };

    let out = response.headers_mut();
    if without_slot.is_some() && parts.version < Version::HTTP_2 {
        out.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    out.insert(REQUEST_ID, id.clone());
    // Caches may keep a response, but have to revalidate it before they use it.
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
        method = %bounded(&parts.method),
        path = bounded(parts.uri.path()),
        status = response.status().as_u16(),
        elapsed_us = began.elapsed().as_micros() as u64,
        client = parts.extensions.get::<ClientAddress>().map(tracing::field::display),
        credential = credential.as_deref(),
        "responded"
    );
    response
}

/// Only probes and administrative requests are served beyond the connection limit.
fn check_exempt(connection: &OpenConnection, parts: &Parts) -> Result<(), Problem> {
    let path = parts.uri.path();
    if matches!(path, "/healthz" | "/readyz") || is_admin(path) {
        connection.exempt();
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::Overloaded,
        "too many connections (node or per-client limit); reuse existing connections.",
    ))
}

/// Handles a request within the rights and the rate limits of its sender.
async fn serve(
    gateway: &Gateway,
    parts: &Parts,
    body: Body,
    sender: Option<RequestCredential>,
) -> Result<HttpResponse, Problem> {
    let Some(name) = sender.as_ref().map(|sender| Arc::clone(&sender.name)) else {
        return handle(&gateway.restrict(sender, parts), parts, body).await;
    };
    let body = charge_body(&gateway.quotas, &name, body);
    if let Err(exceeded) = gateway.quotas.admit(&name) {
        discard(&parts.headers, body);
        return Err(Problem::too_many_requests(&name, exceeded));
    }
    let response = handle(&gateway.restrict(sender, parts), parts, body).await?;
    match response.extensions().get::<QuotaChargedMarker>() {
        Some(QuotaChargedMarker) => Ok(response),
        None => Ok(response.map(|body| charge_body(&gateway.quotas, &name, body))),
    }
}

async fn handle(gateway: &Gateway, parts: &Parts, mut body: Body) -> Result<HttpResponse, Problem> {
    let (route, begun) = match admit(gateway, parts, &mut body).await {
        Ok(admitted) => admitted,
        Err(problem) => {
            discard(&parts.headers, body);
            return Err(problem);
        }
    };
    let backend = &gateway.backend;
    let text = |text| render::ok(HeaderValue::from_static("text/plain; charset=utf-8"), text);
    match route {
        Route::Key(operation, path) => keys::on_key(gateway, parts, operation, path, body).await,
        Route::WatchKey(path) => Box::pin(watch::on_key(gateway, parts, path)).await,
        Route::Lock(operation, path) => {
            // A waiter must not count as running. Each backend call counts separately.
            drop(begun);
            Box::pin(locks::on_lock(gateway, parts, operation, path)).await
        }
        Route::List(bucket) => listing::on_keys(gateway, parts, bucket).await,
        Route::WatchPrefix(bucket) => Box::pin(watch::on_keys(gateway, parts, bucket)).await,
        Route::Batch => batch::respond(gateway, parts, body).await,
        Route::ListBuckets => buckets::list(backend, parts).await,
        Route::GetBucket(name) => buckets::get(backend, parts, name).await,
        Route::PutBucket(name) => buckets::put(gateway, parts, name, body).await,
        Route::DropBucket(name) => buckets::delete(backend, parts, name).await,
        Route::Metrics => cluster::metrics(backend, parts),
        Route::Overview => cluster::overview(backend, parts).await,
        Route::Layout => Ok(render::ok(JSON, cluster::layout(backend, parts).await?)),
        Route::Plan => cluster::plan(backend, parts).await,
        Route::Progress => cluster::progress(backend, parts).await,
        Route::Repair => repair::on_repair(backend, parts).await,
        Route::GetExperiment => Ok(render::ok_json(&backend.experiment(None).await?)),
        Route::PutExperiment => experiment::put(gateway, parts, body).await,
        Route::Health => Ok(text("alive\n")),
        Route::Readiness => match backend.ready() {
            Ok(()) => Ok(text("ready\n")),
            Err(why) => Err(Problem::new(ProblemKind::NotReady, why)),
        },
        Route::OpenApi => Ok(openapi::respond()),
        Route::Console(file) => Ok(file.respond()),
    }
}

/// The route of a request, if the request is not shed, and if the route takes all its inputs.
async fn admit<'a>(
    gateway: &Gateway,
    parts: &'a Parts,
    body: &mut Body,
) -> Result<(Route<'a>, Option<InFlightGuard>), Problem> {
    let route = Route::of(parts)?;
    let mut begun = None;
    if matches!(
        route,
        Route::Key(..) | Route::Lock(..) | Route::List(_) | Route::Batch
    ) {
        let admitted = gateway.backend.begin_or_shed().await;
        begun = Some(admitted.ok_or(Rejection::Overloaded)?);
    }
    if let Some(inputs) = route.inputs() {
        inputs
            .check(parts, body, gateway.limits.rate_window)
            .await?;
    }
    Ok((route, begun))
}

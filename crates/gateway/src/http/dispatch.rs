//! Request routing: authenticates one HTTP request, and calls its handler.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, DATE, HeaderName, HeaderValue,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::{Request as HttpRequest, Version};
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_access::audit::bounded;
use quorate_protocol::{Action, Get, KeyWrite, Options, Rejection, Request, Write};
use tracing::Instrument as _;

use super::authentication::{is_admin_path, is_public_path};
use super::connection::Connection;
use super::gateway::{Gateway, discard_body};
use super::node_set::NodeSet;
use super::problem::{Problem, ProblemKind};
use super::request::key_path::Target;
use super::request::request_id::{self, REQUEST_ID};
use super::response::compression;
use super::response::date::date_header;
use super::response::render::{self, JSON};
use super::routes::table::Route;
use super::routes::{
    batch, buckets, cluster, credential, experiment, keys, listing, locks, openapi, prefixes,
    probes, repair, ttl, watch,
};
use crate::shared::access::AccessRules;
use crate::shared::backend::{Backend, unix_time};
use crate::shared::connections::OpenConnection;
use crate::shared::run_queue::InFlightGuard;

/// The content security policy for stored values, which are untrusted but share the console's
/// origin. A browser that opens one runs no scripts, loads no external resources, and assigns it a
/// unique origin. Inline styles and fonts are allowed.
const POLICY: HeaderValue = HeaderValue::from_static(
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:",
);
/// Prevents other sites from embedding a response.
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
const SAME_ORIGIN: HeaderValue = HeaderValue::from_static("same-origin");
/// Caches may store a response, but must revalidate it before each use.
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");
const NO_SNIFF: HeaderValue = HeaderValue::from_static("nosniff");

/// State shared by all requests to one address.
pub(super) struct Dispatcher {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) nodes: Arc<dyn NodeSet>,
    pub(super) gateway: Gateway,
    pub(super) access: AccessRules,
}

impl Dispatcher {
    /// Handles a request, and adds the headers that every response has.
    pub(super) async fn dispatch(
        &self,
        connection: Option<&Arc<Connection>>,
        request: HttpRequest<Body>,
    ) -> HttpResponse {
        let started = Instant::now();
        let backend = &*self.backend;
        let client = connection.map(|connection| connection.client);
        let (parts, body) = request.into_parts();
        let (id, trace) = request_id::id_and_trace(&parts.headers);
        let span = tracing::debug_span!(
            "http",
            request_id = id.to_str().unwrap_or_default(),
            trace_id = format_args!("{:032x}", trace.trace_id),
        );
        let sender = self.access.check(backend, client, &parts).await;
        let credential = sender
            .as_ref()
            .ok()
            .and_then(Option::as_ref)
            .map(|sender| Arc::clone(&sender.name));
        if let Some(memory) = connection.map(|connection| &connection.memory)
            && !memory.is_authenticated()
            && sender.is_ok()
            && !is_public_path(parts.uri.path())
        {
            memory.mark_authenticated(credential.as_ref());
        }
        let over_limit =
            connection.filter(|connection| !connection.slot.claim_slot(credential.as_ref()));
        let sender = match (sender, over_limit) {
            (Ok(sender), Some(connection)) => {
                check_connection_limit_exemption(&connection.slot, &parts).map(|()| sender)
            }
            (sender, _) => sender,
        };
        let handled = match sender {
            Ok(sender) => {
                let gateway = self.gateway.for_request(sender, connection, trace);
                let handling = pin!(handle_request(&gateway, &*self.nodes, &parts, body));
                handling.instrument(span).await.and_then(|response| {
                    let memory = gateway.response_memory();
                    let response = memory.reserve_for_response(&parts.method, response)?;
                    Ok(compression::compress(&parts.headers, response, &memory))
                })
            }
            Err(problem) => {
                discard_body(&parts.headers, body);
                Err(problem)
            }
        };
        let mut response = handled.unwrap_or_else(Problem::into_response);

        let headers = response.headers_mut();
        if over_limit.is_some() && parts.version < Version::HTTP_2 {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        headers.insert(REQUEST_ID, id);
        headers.insert(DATE, date_header(unix_time(backend)));
        headers.insert(CACHE_CONTROL, NO_CACHE);
        // Keep an existing content security policy, because the web console sets its own.
        headers.entry(CONTENT_SECURITY_POLICY).or_insert(POLICY);
        headers.insert(X_CONTENT_TYPE_OPTIONS, NO_SNIFF);
        headers.insert(RESOURCE_POLICY, SAME_ORIGIN);
        backend.record_response_status(response.status().as_u16());
        tracing::debug!(
            target: "quorate_http",
            request_id = response.headers()[REQUEST_ID].to_str().unwrap_or_default(),
            trace_id = format_args!("{:032x}", trace.trace_id),
            method = %bounded(&parts.method),
            path = bounded(parts.uri.path()),
            status = response.status().as_u16(),
            elapsed_us = started.elapsed().as_micros() as u64,
            client = client.map(tracing::field::display),
            credential = credential.as_deref(),
            "responded"
        );
        response
    }
}

/// Handles a request on a connection that exceeds the connection limit. Allows health probes and
/// administrative requests, and rejects any other request.
fn check_connection_limit_exemption(
    connection: &OpenConnection,
    parts: &Parts,
) -> Result<(), Problem> {
    let path = parts.uri.path();
    if matches!(path, "/healthz" | "/readyz") || is_admin_path(path) {
        connection.exempt_from_deadline();
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::Overloaded,
        "too many connections (node or per-client limit); reuse existing connections.",
    ))
}

/// Handles a request, subject to the permissions and rate limits of its credential.
async fn handle_request(
    gateway: &Gateway,
    nodes: &dyn NodeSet,
    parts: &Parts,
    body: Body,
) -> Result<HttpResponse, Problem> {
    let mut body = gateway.charge_body(body);
    let (route, in_flight) = match admit_request(gateway, parts, &mut body).await {
        Ok(admitted) => admitted,
        Err(problem) => {
            discard_body(&parts.headers, body);
            return Err(problem);
        }
    };
    let backend = &gateway.backend;
    // Every request allocates and moves this future, so box all handlers but the most frequent.
    let response = match route {
        Route::Key(operation, path) => {
            keys::handle_key_request(gateway, parts, operation, path, body).await
        }
        Route::WatchKey(path) => Box::pin(watch::watch_key(gateway, parts, path)).await,
        Route::Lock(operation, path) => {
            // Release the in-flight guard, because a request that waits for a lock must not count
            // as in flight. Its backend calls are counted individually.
            drop(in_flight);
            Box::pin(locks::handle_lock_request(gateway, parts, operation, path)).await
        }
        Route::List(bucket) => Box::pin(listing::list_keys(gateway, parts, bucket)).await,
        Route::Count(bucket) => Box::pin(prefixes::count(gateway, parts, bucket)).await,
        Route::DeletePrefix(bucket) => Box::pin(prefixes::delete(gateway, parts, bucket)).await,
        Route::GetTtl(path) => Box::pin(ttl::get(gateway, parts, path)).await,
        Route::WatchPrefix(bucket) => Box::pin(watch::watch_prefix(gateway, parts, bucket)).await,
        Route::Batch => Box::pin(batch::respond(gateway, parts, body)).await,
        Route::ListBuckets => Box::pin(buckets::list(gateway)).await,
        Route::GetBucket(name) => Box::pin(buckets::get(gateway, name)).await,
        Route::PutBucket(name) => Box::pin(buckets::put(gateway, parts, name, body)).await,
        Route::DropBucket(name) => Box::pin(buckets::delete(gateway, parts, name)).await,
        Route::Credential => credential::get(backend),
        Route::Metrics => Box::pin(cluster::metrics(backend, nodes, parts)).await,
        Route::Overview => Box::pin(cluster::get_overview(gateway)).await,
        Route::Layout => {
            let layout = Box::pin(cluster::fetch_layout_json(gateway)).await?;
            Ok(render::ok(JSON, layout))
        }
        Route::Plan => Box::pin(cluster::get_layout_plan(gateway)).await,
        Route::Progress => Box::pin(cluster::get_layout_progress(gateway)).await,
        Route::Repair => Box::pin(repair::handle_repair(gateway, parts)).await,
        Route::GetExperiment => {
            let experiment = Box::pin(backend.experiment(None)).await?;
            Ok(render::ok_json(&experiment))
        }
        Route::PutExperiment => Box::pin(experiment::put(gateway, parts, body)).await,
        Route::Health => probes::liveness(nodes, parts),
        Route::Readiness => probes::readiness(nodes, parts),
        Route::OpenApi => Ok(openapi::respond()),
        Route::Console(file) => Ok(file.respond()),
    }?;
    // These routes charge the values that they read, even if the response omits them.
    if matches!(route, Route::Key(..) | Route::Batch) {
        return Ok(response);
    }
    Ok(response.map(|body| gateway.charge_body(body)))
}

/// Applies the rate limit, resolves a request's route, applies load shedding, and rejects inputs
/// that the route does not accept.
async fn admit_request<'a>(
    gateway: &Gateway,
    parts: &'a Parts,
    body: &mut Body,
) -> Result<(Route<'a>, Option<InFlightGuard>), Problem> {
    gateway.admit_request()?;
    let route = Route::resolve(parts)?;
    let mut in_flight = None;
    if matches!(
        route,
        Route::Key(..)
            | Route::Lock(..)
            | Route::GetTtl(_)
            | Route::List(_)
            | Route::Count(_)
            | Route::DeletePrefix(_)
            | Route::Batch
    ) {
        in_flight = gateway.backend.begin_or_shed().await;
        if in_flight.is_none() {
            gateway
                .backend
                .sample_shed_request(|| stand_in_request(&route, parts));
            return Err(Rejection::Overloaded.into());
        }
    }
    if let Some(inputs) = route.inputs() {
        inputs
            .check(parts, body, gateway.limits.rate_window)
            .await?;
    }
    Ok((route, in_flight))
}

/// Returns a read or a write of the route's key, which represents a shed request in samples.
fn stand_in_request(route: &Route<'_>, parts: &Parts) -> Option<Request> {
    let (Route::Key(_, path) | Route::Lock(_, path)) = route else {
        return None;
    };
    let Target { bucket, key } = path.decode().ok()?;
    Some(if parts.method.is_safe() {
        Request::Get(Get::new(bucket, key, Options::default()))
    } else {
        Request::Write(Write::one(KeyWrite::new(bucket, key, Action::Delete)))
    })
}

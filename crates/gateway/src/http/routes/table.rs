//! The routing table: maps a request to its route, and declares each route's inputs.

use axum::http::Method;
use axum::http::request::Parts;

use super::buckets::BucketPath;
use super::{console, openapi};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::accept;
use crate::http::request::inputs::{Header, InputSpec};
use crate::http::request::key_path::{self, KeyPath, KeyRoute};
use crate::http::request::params::Operation;

/// A resolved method and path. Bucket names are still percent-encoded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route<'a> {
    Key(Operation, KeyPath<'a>),
    WatchKey(KeyPath<'a>),
    Lock(Operation, KeyPath<'a>),
    GetTtl(KeyPath<'a>),
    List(&'a str),
    Count(&'a str),
    DeletePrefix(&'a str),
    WatchPrefix(&'a str),
    Batch,
    ListBuckets,
    GetBucket(&'a str),
    PutBucket(&'a str),
    DropBucket(&'a str),
    Credential,
    Metrics,
    Overview,
    Layout,
    Plan,
    Progress,
    Repair,
    GetExperiment,
    PutExperiment,
    Health,
    Readiness,
    OpenApi,
    Console(console::StaticAsset),
}

impl<'a> Route<'a> {
    /// Resolves a request's route.
    ///
    /// # Errors
    /// Fails if the path is unknown, or does not support the method.
    pub(crate) fn resolve(parts: &'a Parts) -> Result<Self, Problem> {
        let path = parts.uri.path();
        let method = &parts.method;
        let is_get = matches!(*method, Method::GET | Method::HEAD);
        let is_watch = method == Method::GET && accept::wants_event_stream(&parts.headers);
        let allow_only = |methods| Err(Problem::method_not_allowed(method.as_str(), methods));
        let only_get = |route| {
            if is_get {
                Ok(route)
            } else {
                allow_only("GET, HEAD")
            }
        };
        if let Some(path) = KeyPath::split(path) {
            return match (path.route, method) {
                (KeyRoute::Ttl, &Method::PUT) => Ok(Route::Key(Operation::Expire, path)),
                (KeyRoute::Ttl, _) if is_get => Ok(Route::GetTtl(path)),
                (KeyRoute::Ttl, _) => allow_only("GET, HEAD, PUT"),
                (KeyRoute::Locks, &Method::POST) => Ok(Route::Lock(Operation::Acquire, path)),
                (KeyRoute::Locks, &Method::PUT) => Ok(Route::Lock(Operation::Renew, path)),
                (KeyRoute::Locks, &Method::DELETE) => Ok(Route::Lock(Operation::Release, path)),
                (KeyRoute::Locks, _) => allow_only("POST, PUT, DELETE"),
                _ if is_watch => Ok(Route::WatchKey(path)),
                _ if is_get => Ok(Route::Key(Operation::Get, path)),
                (_, &Method::DELETE) => Ok(Route::Key(Operation::Delete, path)),
                (KeyRoute::Keys, &Method::PUT) => Ok(Route::Key(Operation::Put, path)),
                (KeyRoute::Keys, _) => allow_only("GET, HEAD, PUT, DELETE"),
                (KeyRoute::Crdt, &Method::POST) => Ok(Route::Key(Operation::Change, path)),
                (KeyRoute::Crdt, _) => allow_only("GET, HEAD, POST, DELETE"),
            };
        }
        if let Some(bucket) = key_path::parse_range_path(path, "keys") {
            if is_watch {
                return Ok(Route::WatchPrefix(bucket));
            }
            return only_get(Route::List(bucket));
        }
        if let Some(bucket) = key_path::parse_range_path(path, "count") {
            return only_get(Route::Count(bucket));
        }
        if let Some(bucket) = key_path::parse_range_path(path, "delete-prefix") {
            return match *method {
                Method::POST => Ok(Route::DeletePrefix(bucket)),
                _ => allow_only("POST"),
            };
        }
        if let Some(path) = BucketPath::split(path) {
            return match (path, method) {
                (BucketPath::All, _) => only_get(Route::ListBuckets),
                (BucketPath::One(name), _) if is_get => Ok(Route::GetBucket(name)),
                (BucketPath::One(name), &Method::PUT) => Ok(Route::PutBucket(name)),
                (BucketPath::One(name), &Method::DELETE) => Ok(Route::DropBucket(name)),
                (BucketPath::One(_), _) => allow_only("GET, HEAD, PUT, DELETE"),
            };
        }
        if let Some(file) = console::StaticAsset::for_path(path) {
            return only_get(Route::Console(file));
        }
        match (path, method) {
            ("/v1/batch", &Method::POST) => Ok(Route::Batch),
            ("/v1/cluster/repair", &Method::POST) => Ok(Route::Repair),
            ("/v1/batch" | "/v1/cluster/repair", _) => allow_only("POST"),
            ("/v1/cluster/experiment", &Method::PUT) => Ok(Route::PutExperiment),
            ("/v1/cluster/experiment", _) if is_get => Ok(Route::GetExperiment),
            ("/v1/cluster/experiment", _) => allow_only("GET, HEAD, PUT"),
            ("/v1/cluster", _) => only_get(Route::Overview),
            ("/v1/cluster/layout", _) => only_get(Route::Layout),
            ("/v1/cluster/plan", _) => only_get(Route::Plan),
            ("/v1/cluster/progress", _) => only_get(Route::Progress),
            ("/v1/credential", _) => only_get(Route::Credential),
            ("/metrics", _) => only_get(Route::Metrics),
            ("/healthz", _) => only_get(Route::Health),
            ("/readyz", _) => only_get(Route::Readiness),
            (openapi::PATH, _) => only_get(Route::OpenApi),
            _ => Err(Problem::new(
                ProblemKind::NoSuchRoute,
                "route not found; use /v1/buckets/BUCKET/keys/KEY for values, \
                 /v1/buckets/BUCKET/keys for listings, or /v1/buckets/BUCKET/crdt/KEY for \
                 counters, sets and maps.",
            )),
        }
    }

    /// The inputs that the route accepts. `None` for the console, which is not part of the API.
    pub(crate) fn inputs(self) -> Option<InputSpec> {
        use Header::{Context, IfMatch, IfNoneMatch, IfRange, LastEventId, Meta, Range, Session};

        const GET: &[Header] = &[IfMatch, IfNoneMatch, Session];
        const GET_BYTES: &[Header] = &[IfMatch, IfNoneMatch, Session, Range, IfRange];
        const PUT: &[Header] = &[IfMatch, IfNoneMatch, Session, Context, Meta];
        const DELETE: &[Header] = &[IfMatch, IfNoneMatch, Session, Context];
        let none = InputSpec::default();
        Some(match self {
            Route::Key(Operation::Get, path) if path.route == KeyRoute::Keys => {
                none.query().headers(GET_BYTES)
            }
            Route::Key(Operation::Get, _) => none.query().headers(GET),
            Route::Key(Operation::Put, _) => none.query().headers(PUT).body(),
            Route::Key(Operation::Delete, _) => none.query().headers(DELETE),
            Route::Key(Operation::Change, _) => none
                .query()
                .headers(&[IfMatch, IfNoneMatch, Session])
                .body(),
            Route::Key(..) => none.query().headers(&[Session]),
            Route::WatchKey(_) | Route::WatchPrefix(_) => none.query().headers(&[LastEventId]),
            Route::Lock(..)
            | Route::GetTtl(_)
            | Route::List(_)
            | Route::Count(_)
            | Route::DeletePrefix(_)
            | Route::DropBucket(_)
            | Route::Repair => none.query(),
            Route::Batch => none.query().body(),
            Route::PutBucket(_) => none.headers(&[IfMatch, IfNoneMatch]).query().body(),
            Route::PutExperiment => none.body(),
            Route::ListBuckets
            | Route::GetBucket(_)
            | Route::Credential
            | Route::Metrics
            | Route::Overview
            | Route::Layout
            | Route::Plan
            | Route::Progress
            | Route::GetExperiment
            | Route::OpenApi => none,
            Route::Health | Route::Readiness => none.ignore_unknown_parameters(),
            Route::Console(_) => return None,
        })
    }
}

//! The HTTP API: turns HTTP requests into store requests, and answers into responses. Also the port
//! for Redis clients ([`serve_redis`]).
//!
//! [`router`] turns HTTP requests into [`quorate_protocol::Request`]s, hands them to a [`Backend`],
//! and turns its [`quorate_protocol::Answer`]s into HTTP responses. It decides nothing about data:
//! quorums, contexts and siblings belong to the backend.
//!
//! The gateway does check the form of each request, and it is strict. It refuses unknown
//! parameters, and conditions and content encodings that are not supported. The response to such a
//! request is a problem document (RFC 9457). If the gateway ignored part of a request, data could
//! be lost without an error.
//!
//! | request | answers |
//! |---|---|
//! | `PUT /v1/buckets/B/keys/K` | 204, 200 with `return_body=true`; 412 if a condition fails |
//! | `GET`, `HEAD /v1/buckets/B/keys/K` | 200, 206, 300 with siblings, 304, 404, 412, 416 |
//! | `DELETE /v1/buckets/B/keys/K` | 204; 412 if a condition fails |
//! | `GET`, `HEAD /v1/buckets/B/crdt/K` | 200 with a counter, set or map as JSON, 304, 404, 412 |
//! | `POST /v1/buckets/B/crdt/K` | applies an operation: 204, 200 with `return_body=true`; 412 if a condition fails, or if a counter would fall below `min` |
//! | `DELETE /v1/buckets/B/crdt/K` | 204; 412 if a condition fails |
//! | `PUT /v1/buckets/B/ttl/K` | changes when a value of any kind expires: 204, 404 |
//! | `POST /v1/batch` | 200 with one result for each operation |
//! | `GET`, `HEAD /v1/buckets/B/keys` | 200 with a page of keys, or a stream of lines |
//! | `GET /v1/buckets` | 200 with every bucket that was created |
//! | `GET`, `HEAD`, `PUT /v1/buckets/B` | 200 with its properties |
//! | `DELETE /v1/buckets/B?confirm=B` | 204: the bucket and everything in it is dropped |
//! | `GET /healthz` | 200 while the process is alive |
//! | `GET /readyz` | 200, or 503 with the reason |
//! | `GET /v1/cluster` | the nodes, their status, and current problems |
//! | `GET /v1/cluster/layout` | the layout |
//! | `GET /v1/cluster/plan` | the staged changes of the layout, and what they would do |
//! | `GET /v1/cluster/progress` | the progress of a layout change |
//! | `GET`, `PUT /v1/cluster/experiment` | in `quorate dev`: stops nodes and cuts off regions |
//! | `POST /v1/cluster/repair` | runs anti-entropy for one partition or for all |
//! | `GET /metrics` | the node's metrics, as Prometheus text or as OpenMetrics |
//! | `GET /` | the console: web pages that show the cluster |
//! | `GET /openapi.json` | the OpenAPI document, which describes all of these |
//!
//! *Invariant:* the key is everything after `/keys/` in the raw path, percent-decoded exactly once.
//! No router processes the path first, so a key may contain `//` and `..`, and `%2F` means the same
//! as `/`.
//!
//! *Invariant:* the gateway asks the backend only after it has read the whole request and found it
//! well-formed. A request that the gateway refuses has changed nothing. It asks only once for each
//! request on a key. With `degraded=one` it may ask twice, if the first attempt has changed
//! nothing.
//!
//! ```
//! use std::sync::Arc;
//!
//! use quorate_gateway::{AccessRules, BoxFuture, Backend, Limits, router};
//! use quorate_protocol::{Answer, Header, KeyAnswer, Request};
//!
//! /// A store without any values.
//! struct Empty;
//!
//! impl Backend for Empty {
//!     fn call(&self, _header: Header, _request: Request) -> BoxFuture<'_, Answer> {
//!         Box::pin(async { KeyAnswer::Absent.into() })
//!     }
//!
//!     fn ready(&self) -> Result<(), String> {
//!         Ok(())
//!     }
//! }
//!
//! let app: axum::Router = router(Arc::new(Empty), Limits::default(), AccessRules::default());
//! ```

mod accept;
mod access;
mod answers;
mod batch;
mod batch_operation;
mod batch_result;
mod body;
mod buckets;
mod cluster;
mod compression;
mod conditions;
mod console;
mod cursor;
mod decompression;
mod degraded;
mod dispatch;
mod experiment;
mod explain;
mod exposition;
mod headers;
mod http2;
mod json_body;
mod key_path;
mod keys;
mod listener;
mod listing;
mod min_rate;
mod openapi;
mod params;
mod percent;
mod problem;
mod quotas;
mod redis;
mod repair;
mod request_id;
mod response_memory;
mod selection;
mod serve;
mod session;
mod shares;
mod siblings;
mod slices;
mod tls;
mod trace;
mod typed;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_access::{Credential, Denied};
use quorate_protocol::{Answer, Header, Refusal, Request, SIBLINGS_BYTES_FACTOR, VALUE_BYTES_MAX};

use shares::Shares;

pub use access::{AccessRules, Routes};
pub use dispatch::router;
pub use experiment::{Experiment, no_experiments};
pub use listener::Listener;
pub use redis::{CommandCount, Outcome, RedisStats, serve_redis};
pub use request_id::REQUEST_ID;
pub use serve::{ConnectionStats, DRAIN_TIME_MAX, serve};
pub use tls::Tls;

/// A result that is still to come.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Carries out requests: a node in this process, or a client of a remote cluster.
///
/// The gateway is not generic over its backend, because the compiler would generate all of its code
/// again for each one.
pub trait Backend: Send + Sync + 'static {
    /// Carries out the request and returns its answer.
    ///
    /// The backend has to answer within the `timeout_ms` of the header, because the gateway has no
    /// timer of its own. 0 means the backend's default. If the HTTP client disconnects, the gateway
    /// drops the future. The backend should then end the request, because it may wait for minutes.
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Answer>;

    /// Whether requests can be served now.
    ///
    /// # Errors
    /// The reason, as a sentence. `/readyz` returns it.
    fn ready(&self) -> Result<(), String>;

    /// Begins an experiment with the cluster, if one is `wanted`. Returns the one under way.
    ///
    /// # Errors
    /// If the cluster has no experiments, or if this experiment is impossible.
    fn experiment(&self, wanted: Option<Experiment>) -> BoxFuture<'_, Result<Experiment, Refusal>> {
        let _ = wanted;
        Box::pin(async { Err(no_experiments()) })
    }

    /// The node's metrics as OpenMetrics text.
    ///
    /// # Errors
    /// If the backend is not a node, or if the client may not read them.
    fn metrics(&self) -> Result<String, Refusal> {
        let why = "there are no metrics here: ask a node";
        Err(Refusal::NotFound(why.to_owned()))
    }

    /// The credential that a bearer token belongs to.
    ///
    /// # Errors
    /// Why the token is not accepted.
    fn credential(&self, _token: &str) -> Result<Arc<Credential>, Denied> {
        Err(Denied::Unknown)
    }

    /// Reads the credentials again, because a client has sent an unknown token, which may be new.
    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Receives the status of every response, for metrics.
    fn responded(&self, _status: u16) {}
}

/// The limits of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The largest value, in bytes. If a request announces more, it is refused before its body is
    /// read.
    pub value_bytes_max: usize,
    /// The maximum size of all unfinished bodies in memory, in bytes, over all connections. When
    /// they reach this size, the gateway refuses further bodies with 503 until one is finished. A
    /// limit below `value_bytes_max` is raised to `value_bytes_max`. Each compressed body needs
    /// half a MiB more. Without a limit, a thousand slow uploads of the largest value would use
    /// gigabytes.
    pub body_bytes_max: usize,
    /// The maximum size of all responses in memory, in bytes, over all connections. A response is
    /// in memory until its client has read it. When they reach this size, the gateway answers
    /// requests with 503. A limit below the largest possible response is raised.
    pub response_bytes_max: usize,
    /// The maximum number of open connections. Each takes a file descriptor.
    pub connections_max: usize,
    /// The maximum number of requests that the backend handles at the same time. Operations of a
    /// batch count as requests.
    pub requests_max: usize,
    /// How many percent of `connections_max`, `body_bytes_max`, `response_bytes_max` and
    /// `requests_max` one client may use. A client is an IPv4 address, or the /64 network of an
    /// IPv6 address. With 100, one client can shut out all others.
    pub client_percent: usize,
    /// How long a connection may take to send the complete head of a request. The time starts when
    /// the connection opens or when the last answer was sent, so this also limits how long a
    /// connection may be idle.
    pub idle_max: Duration,
    /// The time in which a body or an answer must make progress. If it has transferred at least
    /// `bytes_per_second_min` on average, it gets another window. Otherwise a body is refused with
    /// 408, and the connection of an answer is closed. A shorter window would disconnect clients on
    /// bad links. With a longer one, slow clients would occupy memory for longer.
    pub rate_window: Duration,
    /// The minimum rate at which a client must send a body or read an answer.
    pub bytes_per_second_min: usize,
    /// The maximum rate of requests for each credential. More are refused with 429. 0 means no
    /// limit.
    pub requests_per_second_max: usize,
    /// The maximum rate of the bodies of each credential's requests and responses together. 0 means
    /// no limit.
    pub bytes_per_second_max: usize,
}

impl Default for Limits {
    /// Values of up to [`VALUE_BYTES_MAX`] bytes, 256 MiB of unfinished bodies, 256 MiB of
    /// responses, 4096 connections, and 16,384 requests. One client may use half of each. A
    /// connection may be idle for 60 seconds. A client must transfer at least 4 KiB per second,
    /// checked every 30 seconds. Each credential may send 50,000 requests and transfer 1 GiB per
    /// second.
    fn default() -> Self {
        Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            body_bytes_max: 256 << 20,
            response_bytes_max: 256 << 20,
            connections_max: 4096,
            requests_max: 16 * 1024,
            client_percent: 50,
            idle_max: Duration::from_secs(60),
            rate_window: Duration::from_secs(30),
            bytes_per_second_min: 4 << 10,
            requests_per_second_max: 50_000,
            bytes_per_second_max: 1 << 30,
        }
    }
}

impl Limits {
    /// The memory for unfinished bodies, shared by all clients.
    fn bodies(&self) -> Arc<Shares> {
        let max = self.body_bytes_max.max(self.value_bytes_max);
        Shares::new(max, self.client_percent, self.value_bytes_max)
    }

    /// The memory for responses, shared by all clients.
    fn responses(&self) -> Arc<Shares> {
        let max = self.response_memory_max();
        Shares::new(max, self.client_percent, self.response_max())
    }

    /// The memory for responses: `response_bytes_max`, or the largest response if that is more.
    #[must_use]
    pub fn response_memory_max(&self) -> usize {
        self.response_bytes_max.max(self.response_max())
    }

    /// The largest response has all siblings of a key, in base64.
    fn response_max(&self) -> usize {
        self.value_bytes_max
            .saturating_mul(2 * SIBLINGS_BYTES_FACTOR)
    }

    /// How many requests the backend handles for one client at the same time.
    #[must_use]
    pub fn client_requests_max(&self) -> usize {
        shares::part(self.requests_max, self.client_percent).max(1)
    }

    /// The requests that the backend handles at the same time, shared by all clients.
    fn requests(&self) -> Arc<Shares> {
        Shares::new(self.requests_max, self.client_percent, 1)
    }

    /// The connections, shared by all clients.
    fn connections(&self) -> Arc<Shares> {
        Shares::new(self.connections_max, self.client_percent, 1)
    }
}

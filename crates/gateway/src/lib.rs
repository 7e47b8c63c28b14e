//! Protocol frontends: the REST API over HTTP (RFC 9110), and RESP for Redis ([`RedisFrontend`]).
//!
//! [`router`] translates HTTP requests into [`quorate_protocol::Request`]s, passes them to a
//! [`Backend`], and translates its [`quorate_protocol::Response`]s into HTTP responses. Quorums,
//! causal contexts and siblings are the backend's responsibility.
//!
//! The gateway validates each request strictly, because ignoring part of a request could silently
//! lose data. It rejects unknown parameters, unsupported conditions and unsupported content
//! encodings with a problem document (RFC 9457).
//!
//! | request | responses |
//! |---|---|
//! | `PUT /v1/buckets/B/keys/K` | 204, 200 with `return_body=true`; 412 if a condition fails |
//! | `GET`, `HEAD /v1/buckets/B/keys/K` | 200, 206, 300 with siblings, 304, 404, 412, 416 |
//! | `DELETE /v1/buckets/B/keys/K` | 204; 412 if a condition fails |
//! | `GET`, `HEAD /v1/buckets/B/crdt/K` | 200 with a counter, set or map as JSON, 304, 404, 412 |
//! | `POST /v1/buckets/B/crdt/K` | applies an operation: 204, 200 with `return_body=true`; 412 if a condition fails, or if a counter would fall below `min` |
//! | `DELETE /v1/buckets/B/crdt/K` | 204; 412 if a condition fails |
//! | `PUT /v1/buckets/B/ttl/K` | changes when a value of any kind expires: 204, 404 |
//! | `POST`, `PUT`, `DELETE /v1/buckets/B/locks/K` | acquires, renews, releases: 204, 409, 423 |
//! | `POST /v1/batch` | 200 with one result for each operation |
//! | `GET`, `HEAD /v1/buckets/B/keys` | 200 with a page of keys, or a stream of lines |
//! | `GET` of a key or of keys, with `Accept: text/event-stream` | 200 with the current values, and then each change |
//! | `GET /v1/buckets` | 200 with every bucket that was created |
//! | `GET`, `HEAD`, `PUT /v1/buckets/B` | 200 with its properties |
//! | `DELETE /v1/buckets/B?confirm=B` | 204: the bucket and everything in it is dropped |
//! | `GET /v1/credential` | 200 with the name, roles and buckets of the client's token |
//! | `GET /healthz` | 200 while the process is alive, and no thread of a machine hangs |
//! | `GET /readyz` | 200, or 503 with the reason |
//! | `GET /v1/cluster` | the nodes, their status, and current problems |
//! | `GET /v1/cluster/layout` | the layout |
//! | `GET /v1/cluster/plan` | the staged layout changes and their effect |
//! | `GET /v1/cluster/progress` | the progress of a layout change |
//! | `GET`, `PUT /v1/cluster/experiment` | in `quorate dev`: stops nodes and isolates regions |
//! | `POST /v1/cluster/repair` | runs anti-entropy for one partition or for all |
//! | `GET /metrics` | the node's metrics, as Prometheus text or as OpenMetrics |
//! | `GET /` | the web console |
//! | `GET /openapi.json` | the OpenAPI document, which describes all of these |
//!
//! The `http` and `redis` modules implement one protocol each. Both depend on `shared`, and neither
//! imports the other.
//!
//! *Invariant:* the key is everything after `/keys/` in the raw path, percent-decoded exactly once.
//! Nothing normalises the path first, so a key may contain `//` and `..`, and `%2F` means the same
//! as `/`.
//!
//! *Invariant:* the gateway calls the backend only after it has read and validated the whole
//! request, so a request that the gateway rejects has no effect. Each single-key request reaches
//! the backend once. With `degraded=one` it may be retried once, if the first attempt had no
//! effect.

mod http;
mod redis;
mod shared;

pub use http::node_set::{MetricsFormat, NodeSet, Probe};
pub use http::request::request_id::REQUEST_ID;
pub use http::router::{Router, router};
pub use http::serve::HttpFrontend;
pub use redis::{
    CommandCount, Outcome, RedisFrontend, RedisStats, SharedRedisState, pop_reply_bytes_max,
};
pub use shared::access::{AccessRules, REJECTION_DELAY, RouteScope};
pub use shared::backend::{Backend, BoxFuture, Experiment, experiments_unsupported};
pub use shared::call::{BackendRequest, Call, RequestSource};
pub use shared::connections::{ACCEPT_PAUSE, ConnectionStats, DRAIN_TIME_MAX};
pub use shared::limits::Limits;
pub use shared::listener::Listener;
pub use shared::quotas::{QuotaExceeded, Quotas};
pub use shared::resource_pool::{ResourcePermit, ResourcePool};
pub use shared::tls::ServerTls;

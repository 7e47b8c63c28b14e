//! The HTTP API. Its modules, from the connection inwards:
//!
//! - `serve` and `http2` serve connections. `connection` holds the state of one, and
//!   `connection_memory` limits its buffers.
//! - `router` is the service that they call for each request.
//! - `dispatch` calls the route handler, after `authentication` has identified the client.
//! - `routes` contains the routing table, which declares each route's inputs, and one module per
//!   group of paths. Handlers access the store through `gateway`.
//! - `request` parses requests, and `response` builds responses.
//! - `problem` defines the error responses, and `node_set` the source of probes and metrics.
//! - `tags` defines contexts and entity tags. `slices` processes large bodies incrementally,
//!   and `simd_base64` encodes their binary values.

mod authentication;
mod connection;
mod connection_memory;
mod dispatch;
mod gateway;
mod hints;
mod http2;
mod http2_input;
pub(crate) mod node_set;
mod problem;
pub(crate) mod request;
mod response;
pub(crate) mod router;
mod routes;
pub(crate) mod serve;
mod simd_base64;
mod slices;
mod tags;

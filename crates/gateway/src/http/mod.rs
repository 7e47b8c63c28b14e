//! The HTTP API. Its modules, from the connection inwards:
//!
//! - `serve` and `http2` serve connections, and `connection_memory` limits their buffers.
//! - `dispatch` calls the handler, after `authentication` has found the sender.
//! - `routes` has the routing table, which declares the inputs of each route, and a module for each
//!   group of paths. They reach the store through `gateway`.
//! - `request` reads the parts of a request, and `response` builds the response.
//! - `problem` has the errors.
//! - `tags` has contexts and entity tags. `slices` processes large bodies in steps.

mod authentication;
mod connection_memory;
pub(crate) mod dispatch;
mod gateway;
mod hints;
mod http2;
mod http2_input;
mod problem;
pub(crate) mod request;
mod response;
mod routes;
pub(crate) mod serve;
mod slices;
mod tags;

//! Code shared by both protocols. Nothing here imports `http` or `redis`.
//!
//! - `backend` is the interface to the store, and takes a `call`. `access` authorizes each request.
//! - `listener`, `connections`, `tls` and `min_rate` accept and supervise connections.
//! - `limits` defines a frontend's limits. `resource_pool` divides them among clients, and `quotas`
//!   enforces per-credential rate limits.
//! - `run_queue` schedules the connections' tasks fairly.

pub(crate) mod access;
pub(crate) mod backend;
pub(crate) mod call;
pub(crate) mod connections;
pub(crate) mod limits;
pub(crate) mod listener;
pub(crate) mod min_rate;
pub(crate) mod notify;
pub(crate) mod quotas;
pub(crate) mod resource_pool;
pub(crate) mod run_queue;
pub(crate) mod tls;

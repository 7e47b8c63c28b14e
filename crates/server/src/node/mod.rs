//! One run of a node, from opening its disk to closing it. A node owns its core, its disk and its
//! QUIC endpoint. It knows its machine only through `machine_context` and `handle`.
//!
//! - `start` opens the disk (`data_dir`) and the endpoint, and `serve` runs the node. Each part
//!   spawns its own tasks, with the node's `environment`.
//! - `driver` is the event loop, and `event` its queue.
//! - `peers`, `handle` and `host_sample` fill the queue.
//! - `peers::table` decides which peers are up, and `requests` which requests start or are shed.
//! - `removal` decides on revocations and decommissioning, and `revocations` stores its state.
//! - `backups` runs scheduled backups, and `certificates` renews certificates.

mod backups;
mod certificates;
pub(crate) mod data_dir;
mod driver;
mod environment;
pub(crate) mod event;
pub(crate) mod handle;
mod host_sample;
pub(crate) mod machine_context;
mod peers;
mod removal;
mod requests;
pub(crate) mod revocations;
mod routes;
mod saturated_flows;
pub(crate) mod serve;
pub(crate) mod start;
mod supervision;

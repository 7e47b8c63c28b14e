//! One run of a node, from opening its disk to closing it. A node owns its core, its disk and its
//! QUIC endpoint. It knows its machine only through `machine_context` and `handle`.
//!
//! - `start` opens the disk (`data_dir`) and the endpoint, and `serve` runs the node.
//! - `driver` is the event loop, and `event` its queue.
//! - `peers`, `handle` and `host_sample` fill the queue.
//! - `removal` decides on revocations and decommissioning, and `revocations` stores its state.
//! - `backups` runs scheduled backups.

mod backups;
pub(crate) mod data_dir;
mod driver;
pub(crate) mod event;
pub(crate) mod handle;
mod host_sample;
pub(crate) mod machine_context;
mod peers;
mod removal;
pub(crate) mod revocations;
mod routes;
mod saturated_flows;
pub(crate) mod serve;
pub(crate) mod start;
mod supervision;

//! Runs nodes and gateways.
//!
//! - `node` starts and stops one node, `nodes` several, and `standalone_gateway` a stateless
//!   gateway.
//! - `driver` is the event loop, and `event` its queue.
//! - `peers`, `frontends` with `backend`, and `host_sample` fill the queue.
//! - `removal` decides on revocations and decommissioning, and `revocations` stores its state.
//! - `machine` has what the nodes of one machine share.
//! - `data_dir` opens the storage, `access` caches the credentials, `first_token` adds to them, and
//!   `backups` runs scheduled backups.

mod access;
mod backend;
mod backups;
mod data_dir;
mod driver;
mod event;
mod first_token;
mod frontends;
mod host_sample;
mod machine;
pub(crate) mod node;
pub(crate) mod nodes;
mod peers;
mod removal;
pub(crate) mod revocations;
mod saturated_flows;
pub(crate) mod standalone_gateway;
pub(crate) mod start_error;
mod supervision;

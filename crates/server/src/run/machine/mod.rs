//! Makes the nodes of a machine look like one server.
//!
//! *Colocated* nodes share a process. *Siblings* also share a cluster and a machine address or
//! name, unlike the nodes of `quorate dev`, each of which simulates a machine.
//!
//! - `colocated` lists the nodes of the process. `active` is what a running one shows to others.
//! - `acceptor` distributes the connections of the machine's addresses, and `serving` serves them.
//! - `routing` hands each request to the sibling that has its key, which it finds in `routes`.
//!
//! *Invariant:* no thread waits for another node's thread without a deadline, or holds a shared
//! lock for longer than a lookup, because any node may hang.

mod acceptor;
mod active;
mod colocated;
mod routes;
mod routing;
mod serving;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex};

use quorate_gateway::SharedRedisState;

use crate::observe::sibling_log::LogHistory;

pub(crate) use acceptor::Acceptor;
pub(crate) use active::ActiveNode;
pub(crate) use colocated::{ColocatedNodes, Registration};
pub(crate) use routing::RoutingBackend;
pub(crate) use serving::{MachineQueues, serve_machine_addresses};

/// The state that siblings share. It outlives the restart of any of them.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    /// What the siblings have logged.
    pub(crate) log_history: Arc<Mutex<LogHistory>>,
    /// What the Redis frontends of the siblings share.
    pub(crate) redis: SharedRedisState,
}

//! What all parts of a running node may use.

use std::sync::Arc;
use std::time::Instant;

use quorate_node::Node;
use quorate_transport::Endpoint;

use super::handle::NodeHandle;
use super::machine_context::MachineContext;
use crate::config::{NodeConfig, ValidatedConfig};
use crate::observe::machine_log::{CommonLine, MachineLog};
use crate::observe::metrics::Metrics;

/// The settings of one run of a node, and its handles to the rest of the process.
pub(crate) struct Environment<'a> {
    pub(crate) checked: &'a ValidatedConfig,
    pub(crate) config: &'a NodeConfig,
    pub(crate) machine: MachineContext,
    pub(crate) handle: Arc<NodeHandle>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) endpoint: Endpoint,
    /// Tells which lines a colocated node has already logged.
    pub(crate) log: MachineLog,
}

impl<'a> Environment<'a> {
    pub(super) fn new(
        checked: &'a ValidatedConfig,
        machine: MachineContext,
        handle: NodeHandle,
        endpoint: Endpoint,
    ) -> Self {
        let history = Arc::clone(&machine.log_history);
        Environment {
            checked,
            config: &checked.config,
            machine,
            metrics: Arc::clone(&handle.metrics),
            handle: Arc::new(handle),
            endpoint,
            log: MachineLog::new(history, checked.id, &checked.own.name),
        }
    }

    /// Updates the node's routes, if its layout or bucket table has changed.
    pub(crate) fn publish_routes(&self, node: &Node) {
        let routes = &self.handle.routes;
        let process = &self.machine.node_names;
        let updated = routes.borrow().updated(node, &self.checked.own, process);
        if let Some(updated) = updated {
            routes.send_replace(updated);
        }
    }

    /// Records the line. Returns whether to log it at level `info`, because no colocated node has.
    pub(crate) fn claim_log_line(&self, line: CommonLine) -> bool {
        self.log.claim(line, Instant::now())
    }

    /// Reports in the node status that a client has reached a limit.
    pub(crate) fn record_limit_hit(&self, client: &str, limit: &'static str) {
        let throttled = &self.config.frontends.limits.throttled_clients;
        throttled.record_limit_hit(client, limit);
    }
}

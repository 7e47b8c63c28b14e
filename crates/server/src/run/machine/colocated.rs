//! The nodes of one process, whether they are running or not.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use quorate_gateway::MachineProbe;
use quorate_node::Node;
use quorate_protocol::Rejection;
use quorate_ring::{ClusterId, NodeSpec};

use super::Machine;
use super::active::ActiveNode;
use crate::config::ValidatedConfig;
use crate::observe::metrics::{MachineEncoder, ScrapedNode};

/// A node hangs if its event loop has not run for this long. The remedy is a restart of the whole
/// process, so this is far longer than any stall under load.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// The nodes of a process. The list never changes, so a position identifies a node.
#[derive(Debug)]
pub(crate) struct ColocatedNodes {
    nodes: Vec<ColocatedNode>,
    /// The machines of the nodes, by cluster and machine name. The name is empty for nodes that
    /// share a machine address, because their files may have an outdated one.
    machines: Mutex<BTreeMap<(ClusterId, String), Arc<Machine>>>,
    /// Set before the machine addresses are served. Other processes do not need its thread.
    pub(super) encoder: OnceLock<MachineEncoder>,
}

/// One node of the process, across its restarts.
#[derive(Debug)]
pub(crate) struct ColocatedNode {
    pub(crate) name: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the node starts, stops or waits for a retry.
    active: Option<Arc<ActiveNode>>,
    /// Why the node has failed, until it has started again.
    failure: Option<String>,
    /// Whether the node was in no layout when it last ran: it has left, or waits to join.
    is_outside_layouts: bool,
}

impl ColocatedNode {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current run of the node, if any.
    pub(crate) fn active(&self) -> Option<Arc<ActiveNode>> {
        self.state().active.clone()
    }

    /// Whether the node was in a layout when it last ran.
    pub(super) fn is_member(&self) -> bool {
        !self.state().is_outside_layouts
    }

    /// Whether the node is running, responsive and ready. The error is the reason.
    pub(crate) fn ready(&self) -> Result<(), String> {
        let state = self.state();
        match (&state.active, &state.failure) {
            (Some(active), _) if active.is_responsive() => active.node.readiness.get(),
            (Some(_), _) => Err("not responding".to_owned()),
            // The cause may name files, and probes need no token.
            (None, Some(_)) => Err("failed; see `quorate status`".to_owned()),
            (None, None) => Err("not running".to_owned()),
        }
    }

    fn scrape(&self) -> ScrapedNode {
        // A node that is only briefly unresponsive keeps its series, which explain the stall.
        let active = self.active().filter(|_| self.alive().is_ok());
        ScrapedNode {
            name: self.name.clone(),
            metrics: active.map(|active| Arc::clone(&active.node.metrics)),
            is_ready: self.ready().is_ok(),
        }
    }

    fn alive(&self) -> Result<(), String> {
        match self.active().map(|active| active.silence()) {
            Some(silence) if silence >= HANGS_AFTER => {
                Err(format!("event loop has hung for {}s", silence.as_secs()))
            }
            _ => Ok(()),
        }
    }
}

impl ColocatedNodes {
    pub(crate) fn new(names: impl IntoIterator<Item = String>) -> Arc<ColocatedNodes> {
        let nodes = names.into_iter().map(|name| ColocatedNode {
            name,
            state: Mutex::default(),
        });
        Arc::new(ColocatedNodes {
            nodes: nodes.collect(),
            machines: Mutex::default(),
            encoder: OnceLock::new(),
        })
    }

    pub(crate) fn all(&self) -> &[ColocatedNode] {
        &self.nodes
    }

    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// Returns the state that a node shares with its siblings.
    pub(crate) fn machine_of(&self, node: &ValidatedConfig) -> Arc<Machine> {
        let name = if node.config.machine.is_empty() {
            node.own.machine_name()
        } else {
            ""
        };
        let key = (node.layout.cluster(), name.to_owned());
        let mut machines = self.machines.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(machines.entry(key).or_default())
    }

    /// Whether a node belongs to another cluster than those that have run so far.
    pub(crate) fn is_foreign(&self, node: &ValidatedConfig) -> bool {
        let machines = self.machines.lock().unwrap_or_else(PoisonError::into_inner);
        machines
            .keys()
            .any(|(cluster, _)| *cluster != node.layout.cluster())
    }

    /// Shows a node to the others until the result is dropped, which a panic also does.
    pub(crate) fn register(self: &Arc<Self>, name: &str, active: Arc<ActiveNode>) -> Registration {
        let position = self.position(name).expect("the node is in this process");
        let mut state = self.nodes[position].state();
        state.active = Some(Arc::clone(&active));
        state.failure = None;
        Registration {
            colocated: Arc::clone(self),
            position,
            active,
        }
    }

    /// Records that a node has failed.
    pub(crate) fn mark_failed(&self, name: &str, reason: String) {
        let position = self.position(name).expect("the node is in this process");
        self.nodes[position].state().failure = Some(reason);
    }

    /// The reason of each failed node, by node name.
    pub(crate) fn failures(&self) -> BTreeMap<String, String> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node.name.clone(), node.state().failure.clone()?)))
            .collect()
    }

    /// Returns the metrics of all nodes as OpenMetrics text, without waiting for any node's thread.
    pub(super) async fn metrics(&self) -> Result<String, Rejection> {
        let encoder = self.encoder.get().expect("the acceptor has started it");
        encoder
            .text(self.nodes.iter().map(ColocatedNode::scrape).collect())
            .await
    }

    /// Checks a condition on the nodes. The error names those that violate it.
    pub(super) fn probe(&self, probe: MachineProbe) -> Result<(), String> {
        let results: Vec<_> = match probe {
            MachineProbe::NoneHangs => self.nodes.iter().map(|n| (n, n.alive())).collect(),
            _ => self.members().into_iter().map(|n| (n, n.ready())).collect(),
        };
        let reasons: Vec<String> = results
            .iter()
            .filter_map(|(node, result)| Some(format!("{}: {}", node.name, result.as_ref().err()?)))
            .collect();
        let holds = match probe {
            MachineProbe::AnyReady => reasons.len() < results.len(),
            _ => reasons.is_empty(),
        };
        if holds {
            Ok(())
        } else {
            Err(reasons.join("; "))
        }
    }

    /// The nodes that count for readiness. A node that has left is never ready again, so it must
    /// not block a restart. If no node is a member, all count.
    fn members(&self) -> Vec<&ColocatedNode> {
        let members: Vec<_> = self.nodes.iter().filter(|node| node.is_member()).collect();
        if members.is_empty() {
            self.nodes.iter().collect()
        } else {
            members
        }
    }
}

/// The entry of a running node in [`ColocatedNodes`].
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) colocated: Arc<ColocatedNodes>,
    position: usize,
    pub(crate) active: Arc<ActiveNode>,
}

impl Registration {
    /// Updates the node's routes, if its layout or bucket table has changed.
    pub(crate) fn publish_routes(&self, node: &Node, own: &NodeSpec) {
        if self.colocated.nodes.len() == 1 {
            return;
        }
        let updated = self.active.routes().updated(node, own, &self.colocated);
        if let Some(routes) = updated {
            self.active.set_routes(routes);
        }
    }

    /// Records whether a live layout contains the node.
    pub(crate) fn set_member(&self, is_member: bool) {
        self.colocated.nodes[self.position]
            .state()
            .is_outside_layouts = !is_member;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.active.node.readiness.set(Err("stopped".to_owned()));
        self.colocated.nodes[self.position].state().active = None;
    }
}

//! The state of a machine that the threads of its nodes share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_gateway::SharedRedisState;
use quorate_ring::ClusterId;
use quorate_storage::disk::Engine;
use tokio::sync::watch;

use super::address::Acceptor;
use super::serving::Service;
use super::slots::NodeSlot;
use crate::config::{NodeConfig, ValidatedConfig};
use crate::node::machine_context::MachineContext;
use crate::observe::machine_log::LogHistory;
use crate::observe::metrics::ScrapeEncoder;
use crate::start_error::StartError;

/// It outlives the restart of any node. All lists have the order of the configurations.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) engine: &'static dyn Engine,
    pub(super) slots: Vec<Arc<NodeSlot>>,
    /// The addresses that all nodes serve.
    pub(super) machine_service: Arc<Service>,
    /// The addresses that only one node serves.
    pub(super) node_services: Vec<Arc<Service>>,
    /// The reason of each failed node, by node name.
    pub(super) failures: watch::Sender<BTreeMap<String, String>>,
    log_history: Arc<Mutex<LogHistory>>,
    /// What the Redis frontends share, by cluster and machine name. There are several entries in
    /// `quorate dev`, where each node simulates a machine.
    redis: Mutex<BTreeMap<(ClusterId, String), SharedRedisState>>,
}

impl Shared {
    pub(super) fn new(
        engine: &'static dyn Engine,
        configs: &[NodeConfig],
        acceptor: &Acceptor,
    ) -> Result<Shared, StartError> {
        let slots: Vec<_> = configs
            .iter()
            .map(|config| Arc::new(NodeSlot::new(config.name.clone())))
            .collect();
        let encoder = ScrapeEncoder::start(slots.len()).map_err(StartError::internal)?;
        let service = |addresses, nodes: &[Arc<NodeSlot>], has_node_labels| {
            Arc::new(Service {
                addresses,
                nodes: nodes.to_vec(),
                has_node_labels,
                process: slots.clone(),
                encoder: encoder.clone(),
            })
        };
        let mut node_services = Vec::new();
        for (config, slot) in configs.iter().zip(&slots) {
            let nodes = std::slice::from_ref(slot);
            let has_alias = config.frontends.adds_ipv6_loopback;
            let addresses = config
                .frontends
                .addresses
                .map(|at| acceptor.add(*at, has_alias, nodes));
            node_services.push(service(addresses, nodes, false));
        }
        let addresses = configs[0]
            .machine
            .map(|at| acceptor.add(*at, false, &slots));
        Ok(Shared {
            engine,
            machine_service: service(addresses, &slots, true),
            node_services,
            slots,
            failures: watch::Sender::default(),
            log_history: Arc::default(),
            redis: Mutex::default(),
        })
    }

    pub(super) fn context_of(&self, node: &NodeSlot) -> MachineContext {
        MachineContext {
            node_names: self.slots.iter().map(|slot| slot.name.clone()).collect(),
            failures: self.failures.subscribe(),
            log_history: Arc::clone(&self.log_history),
            frontend_stats: Arc::clone(&node.frontend_stats),
        }
    }

    /// Returns the state that a node's Redis frontend shares with the others of its machine.
    ///
    /// # Errors
    ///
    /// [`StartError::ForeignNode`]. The process has checked this at its start, but the node's files
    /// may have been replaced since.
    pub(super) fn redis_state_of(
        &self,
        node: &ValidatedConfig,
    ) -> Result<SharedRedisState, StartError> {
        let cluster = node.layout.cluster();
        let mut states = self.redis.lock().unwrap_or_else(PoisonError::into_inner);
        let machine = if node.config.machine.is_empty() {
            node.own.machine_name()
        } else if states.keys().any(|(other, _)| *other != cluster) {
            return Err(StartError::ForeignNode);
        } else {
            // The nodes at one address are one machine, even if their files have an outdated name.
            ""
        };
        Ok(states
            .entry((cluster, machine.to_owned()))
            .or_default()
            .clone())
    }
}

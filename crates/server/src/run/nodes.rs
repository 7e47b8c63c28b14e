//! Runs several nodes in one process: all nodes of a machine, or a whole development cluster.

use std::sync::Arc;
use std::task::Poll;

use super::machine::{Acceptor, ColocatedNodes};
use super::node::{NodeFailure, RunningNode};
use super::start_error::StartError;
use crate::config::{MachineAddresses, NodeConfig};

/// The running nodes of this process. Dropping them stops all of them.
#[derive(Debug)]
pub struct NodeGroup {
    nodes: Vec<RunningNode>,
    pub(super) colocated: Arc<ColocatedNodes>,
    /// `None` if there are no machine addresses.
    acceptor: Option<Acceptor>,
}

/// The start error of one node in a group. No node is left running.
#[derive(Debug, thiserror::Error)]
#[error("{node}: {source}")]
pub struct NodeStartError {
    /// The node's name, or "machine address" for an error that concerns all nodes.
    pub node: String,
    /// The reason.
    pub source: StartError,
}

impl NodeGroup {
    /// Starts all nodes in parallel, because startup mostly waits for the disk. The nodes share the
    /// process's file descriptors.
    ///
    /// If one node's files are missing or corrupt, the others still run and report the failure in
    /// their status. The failed node retries at least once a minute.
    ///
    /// # Errors
    ///
    /// [`NodeStartError`] if this is the case for all nodes, or if a node cannot start for another
    /// reason, for example because its port is in use.
    pub fn start(mut configs: Vec<NodeConfig>) -> Result<NodeGroup, NodeStartError> {
        let colocated = ColocatedNodes::new(configs.iter().map(|config| config.name.clone()));
        let acceptor = start_acceptor(&mut configs, &colocated)?;
        let started: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = configs
                .into_iter()
                .map(|config| {
                    let colocated = Arc::clone(&colocated);
                    scope.spawn(move || {
                        let node = config.name.clone();
                        RunningNode::start_in(colocated, config)
                            .map_err(|source| NodeStartError { node, source })
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("startup reports its failures"))
                .collect()
        });
        let mut nodes: Vec<_> = started.into_iter().collect::<Result<_, _>>()?;
        if nodes.iter().all(|node| node.start_error.is_some())
            && let Some(first) = nodes.first_mut()
            && let Some(source) = first.start_error.take()
        {
            let node = first.name().to_owned();
            return Err(NodeStartError { node, source });
        }
        Ok(NodeGroup {
            nodes,
            colocated,
            acceptor,
        })
    }

    /// The addresses that the nodes share.
    #[must_use]
    pub fn machine_addresses(&self) -> MachineAddresses {
        self.acceptor
            .as_ref()
            .map(Acceptor::addresses)
            .unwrap_or_default()
    }

    /// The nodes that have not been stopped.
    pub fn iter(&self) -> impl Iterator<Item = &RunningNode> {
        self.nodes.iter()
    }

    /// Waits until any node exits, and returns its name and result. This method is cancel safe.
    pub async fn wait_for_any(&mut self) -> (String, Result<(), NodeFailure>) {
        let mut waiting: Vec<_> = self
            .nodes
            .iter_mut()
            .map(|node| Box::pin(async { (node.name().to_owned(), node.wait().await) }))
            .collect();
        std::future::poll_fn(|context| {
            let polls = waiting.iter_mut().map(|node| node.as_mut().poll(context));
            polls
                .reduce(|first, next| if first.is_ready() { first } else { next })
                .unwrap_or(Poll::Pending)
        })
        .await
    }

    /// Waits until all nodes have exited.
    ///
    /// # Errors
    ///
    /// The first [`NodeFailure`] of a node that exited without a stop request.
    pub async fn wait_for_all(&mut self) -> Result<(), NodeFailure> {
        let mut result = Ok(());
        for node in &mut self.nodes {
            result = result.and(node.wait().await);
        }
        result
    }

    /// Starts a graceful shutdown of all nodes, without waiting for them.
    pub fn request_stop(&self) {
        self.acceptor.iter().for_each(Acceptor::request_stop);
        self.nodes.iter().for_each(RunningNode::request_stop);
    }

    /// Starts a node of this group again.
    ///
    /// # Errors
    ///
    /// [`StartError`]. The other nodes keep running.
    pub(crate) fn start_node(&mut self, config: NodeConfig) -> Result<(), StartError> {
        self.nodes
            .push(RunningNode::start_in(Arc::clone(&self.colocated), config)?);
        Ok(())
    }

    /// Stops the named node, and waits for it to exit. The shutdown is clean, so its peers are
    /// notified immediately. Returns `false` if no such node is running.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node had already failed.
    pub fn stop_node(&mut self, name: &str) -> Result<bool, NodeFailure> {
        match self.nodes.iter().position(|node| node.name() == name) {
            Some(index) => self.nodes.remove(index).stop().map(|()| true),
            None => Ok(false),
        }
    }

    /// Stops all nodes, and waits for them to exit.
    ///
    /// # Errors
    ///
    /// The first [`NodeFailure`] of a node that had already failed. All other nodes are still
    /// stopped.
    pub fn stop(mut self) -> Result<(), NodeFailure> {
        self.request_stop();
        let results: Vec<_> = self.nodes.drain(..).map(RunningNode::stop).collect();
        results.into_iter().collect()
    }
}

impl Drop for NodeGroup {
    fn drop(&mut self) {
        // Signal all nodes first, so that they shut down in parallel.
        self.request_stop();
    }
}

/// Listens on the machine addresses, if there are any. This comes before the nodes start, so that
/// nothing is opened if a port is in use.
fn start_acceptor(
    configs: &mut [NodeConfig],
    colocated: &Arc<ColocatedNodes>,
) -> Result<Option<Acceptor>, NodeStartError> {
    let Some(first) = configs.first().filter(|first| !first.machine.is_empty()) else {
        return Ok(None);
    };
    let started = NodeConfig::check_machine(configs)
        .map_err(StartError::from)
        .and_then(|()| Acceptor::start(first.machine, Arc::clone(colocated)));
    let acceptor = started.map_err(|source| NodeStartError {
        node: "machine address".to_owned(),
        source,
    })?;
    let addresses = acceptor.addresses();
    tracing::info!(
        nodes = configs.len(),
        http = addresses.http.map(tracing::field::display),
        admin = addresses.admin.map(tracing::field::display),
        redis = addresses.redis.map(tracing::field::display),
        "machine is listening"
    );
    for config in configs {
        config.machine = addresses;
    }
    Ok(Some(acceptor))
}

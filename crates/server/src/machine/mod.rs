//! The process: it owns the client addresses, the probes, the metrics and the log limits, and runs
//! any number of nodes. The nodes of one process are *colocated*.
//!
//! - `running_node` and `node_thread` start, restart and stop a node. `slots` has its state.
//! - `address` accepts the connections to an address, and hands each to a node.
//! - `serving` runs a node's frontends for these connections, and answers probes and scrapes.
//! - `routing` hands each request to the colocated node that has its key.
//!
//! *Invariant:* no thread waits for a node's thread without a deadline, or holds a shared lock for
//! longer than a lookup, because any node may hang.

mod address;
mod node_thread;
mod routing;
mod running_node;
mod serving;
mod shared;
mod slots;
#[cfg(test)]
mod tests;

use std::net::TcpListener;
use std::sync::Arc;

use futures_util::future::select_all;
use quorate_storage::disk::Engine;

use crate::config::{ClientAddresses, NodeConfig};
use crate::host::addresses::with_ipv4_fallback;
use crate::host::open_files::{self, FileDescriptorLimits};
use crate::start_error::StartError;
use address::Acceptor;
pub use running_node::{NodeFailure, RunningNode};
use shared::Shared;

/// A process with its running nodes. Dropping it stops all of them.
#[derive(Debug)]
pub struct Machine {
    nodes: Vec<RunningNode>,
    /// The configurations of all nodes, including stopped ones.
    configs: Vec<NodeConfig>,
    shared: Arc<Shared>,
    acceptor: Acceptor,
}

/// The start error of a machine. No node is left running.
#[derive(Debug, thiserror::Error)]
#[error("{node}: {source}")]
pub struct NodeStartError {
    /// The node's name, or "machine" for an error that concerns all nodes.
    pub node: String,
    /// The reason.
    pub source: StartError,
}

impl Machine {
    /// Starts all nodes in parallel, because startup mostly waits for the disk. On return, the
    /// nodes listen, but may not be connected to a majority of their region yet; `/readyz` and
    /// `quorate ready` report when they are.
    ///
    /// Raises the process's open file limit as far as possible, and divides it among the nodes.
    ///
    /// If one node's files are missing or corrupt, the others still run and report the failure in
    /// their status. The failed node retries at least once a minute.
    ///
    /// # Errors
    ///
    /// [`NodeStartError`] if this is the case for all nodes, or if a node cannot start for another
    /// reason, for example because its port is in use.
    ///
    /// # Panics
    ///
    /// If `configs` is empty.
    pub fn start(
        engine: &'static dyn Engine,
        mut configs: Vec<NodeConfig>,
    ) -> Result<Machine, NodeStartError> {
        let (acceptor, shared) =
            prepare(engine, &mut configs).map_err(|source| NodeStartError {
                node: "machine".to_owned(),
                source,
            })?;
        let started: Vec<_> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (position, config) in configs.iter().enumerate() {
                let shared = &shared;
                threads.push(scope.spawn(move || {
                    let node = config.name.clone();
                    RunningNode::start(shared, position, config.clone())
                        .map_err(|source| NodeStartError { node, source })
                }));
            }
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
        let addresses = shared.machine_service.local_addresses();
        if !addresses.is_empty() {
            tracing::info!(
                nodes = configs.len(),
                http = addresses.http.map(tracing::field::display),
                admin = addresses.admin.map(tracing::field::display),
                redis = addresses.redis.map(tracing::field::display),
                "machine is listening"
            );
        }
        Ok(Machine {
            nodes,
            configs,
            shared,
            acceptor,
        })
    }

    /// The addresses that all nodes serve.
    #[must_use]
    pub fn addresses(&self) -> ClientAddresses {
        self.shared.machine_service.local_addresses()
    }

    /// The nodes that have not been stopped.
    #[must_use]
    pub fn nodes(&self) -> &[RunningNode] {
        &self.nodes
    }

    /// Waits until any node exits, and returns its name and result. This method is cancel safe.
    pub async fn wait_for_any(&mut self) -> (String, Result<(), NodeFailure>) {
        if self.nodes.is_empty() {
            return std::future::pending().await;
        }
        let waiting = self
            .nodes
            .iter_mut()
            .map(|node| Box::pin(async { (node.name().to_owned(), node.wait().await) }));
        let (ended, ..) = select_all(waiting).await;
        ended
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
        self.acceptor.request_stop();
        self.nodes.iter().for_each(RunningNode::request_stop);
    }

    /// Starts the named node again, unless it is running.
    ///
    /// # Errors
    ///
    /// [`StartError`]. The other nodes keep running.
    pub(crate) fn start_node(&mut self, name: &str) -> Result<(), StartError> {
        if !self.nodes.iter().any(|node| node.name() == name)
            && let Some(position) = self.configs.iter().position(|node| node.name == name)
        {
            let config = self.configs[position].clone();
            self.nodes
                .push(RunningNode::start(&self.shared, position, config)?);
        }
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

impl Drop for Machine {
    fn drop(&mut self) {
        // Signal all nodes first, so that they shut down in parallel.
        self.request_stop();
    }
}

/// Checks the configurations, adapts them to the process, and starts what the nodes share.
fn prepare(
    engine: &'static dyn Engine,
    configs: &mut [NodeConfig],
) -> Result<(Acceptor, Arc<Shared>), StartError> {
    NodeConfig::check_machine(configs)?;
    // Report a port that is in use before all nodes have opened their databases.
    for address in configs[0].machine.iter() {
        let address = with_ipv4_fallback(address);
        TcpListener::bind(address).map_err(|source| StartError::Tcp { address, source })?;
    }
    let limit = open_files::raise_and_check().map_err(|limit| StartError::OpenFiles { limit })?;
    let nodes = configs.len();
    let files = FileDescriptorLimits::per_node(limit, nodes);
    for config in &mut *configs {
        config.nodes_in_process = nodes;
        let limits = &mut config.frontends.limits;
        limits.throttled_clients = quorate_access::ThrottledClients::default();
        limits.connections_max = limits.connections_max.min(files.http);
    }
    let acceptor = Acceptor::start().map_err(StartError::internal)?;
    let shared = Shared::new(engine, configs, &acceptor)?;
    Ok((acceptor, Arc::new(shared)))
}

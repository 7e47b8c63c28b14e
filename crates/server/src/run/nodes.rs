//! Several nodes in one process: those of a machine, or a whole cluster for trying it out.

use std::task::Poll;

use super::node::{NodeFailure, RunningNode};
use super::start_error::StartError;
use crate::config::NodeConfig;
use crate::host::colocated_nodes::ColocatedNodes;

/// The running nodes of this process. Dropping them stops all of them.
#[derive(Debug)]
pub struct NodeGroup {
    nodes: Vec<RunningNode>,
    colocated_nodes: Option<ColocatedNodes>,
}

/// Why the nodes of a process did not start: the reason of one of them. No node is running then.
#[derive(Debug, thiserror::Error)]
#[error("{node}: {source}")]
pub struct NodeStartError {
    /// The node's name.
    pub node: String,
    /// The reason.
    pub source: StartError,
}

impl NodeGroup {
    /// Starts all nodes in parallel, because a start mostly waits for the disk. They share the file
    /// descriptors of the process.
    ///
    /// If the files of a node are missing or corrupt, the others run, and report it in their
    /// status. The node tries again at least once a minute.
    ///
    /// # Errors
    ///
    /// [`NodeStartError`] if this is the case for all nodes, or if a node cannot start for another
    /// reason, for example because its port is in use.
    pub fn start(mut configs: Vec<NodeConfig>) -> Result<NodeGroup, NodeStartError> {
        let colocated_nodes = (configs.len() > 1).then(|| ColocatedNodes::new(configs.len()));
        for config in &mut configs {
            config.colocated_nodes = colocated_nodes.clone();
        }
        let start = |config: NodeConfig| {
            let node = config.name.clone();
            let started = RunningNode::start(config);
            started.map_err(|source| NodeStartError { node, source })
        };
        let started: Vec<_> = std::thread::scope(|scope| {
            let threads = configs.into_iter();
            let threads: Vec<_> = threads
                .map(|config| scope.spawn(move || start(config)))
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
            colocated_nodes,
        })
    }

    /// The nodes that have not been stopped.
    pub fn iter(&self) -> impl Iterator<Item = &RunningNode> {
        self.nodes.iter()
    }

    /// Waits until any node has ended, and returns its name and how it ended. Cancelling this
    /// future loses nothing.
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

    /// Waits until all nodes have ended.
    ///
    /// # Errors
    ///
    /// The first [`NodeFailure`] of a node that ended without having been asked to.
    pub async fn wait_for_all(&mut self) -> Result<(), NodeFailure> {
        let mut result = Ok(());
        for node in &mut self.nodes {
            result = result.and(node.wait().await);
        }
        result
    }

    /// Asks all nodes to stop. Does not wait for them.
    pub fn request_stop(&self) {
        self.nodes.iter().for_each(RunningNode::request_stop);
    }

    /// Starts another node in this process.
    ///
    /// # Errors
    ///
    /// [`StartError`]. The other nodes keep running.
    pub(crate) fn start_node(&mut self, mut config: NodeConfig) -> Result<(), StartError> {
        config.colocated_nodes = self.colocated_nodes.clone();
        self.nodes.push(RunningNode::start(config)?);
        Ok(())
    }

    /// Stops the node with this name, and waits until it has ended. The node shuts down cleanly, so
    /// the other nodes learn of it at once. Returns `false` if no such node is running.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node had already ended for another reason.
    pub fn stop_node(&mut self, name: &str) -> Result<bool, NodeFailure> {
        match self.nodes.iter().position(|node| node.name() == name) {
            Some(at) => self.nodes.remove(at).stop().map(|()| true),
            None => Ok(false),
        }
    }

    /// Stops all nodes, and waits until they have ended.
    ///
    /// # Errors
    ///
    /// The first [`NodeFailure`] of a node that had already ended for another reason. All other
    /// nodes are stopped nevertheless.
    pub fn stop(mut self) -> Result<(), NodeFailure> {
        self.request_stop();
        let ends: Vec<_> = self.nodes.drain(..).map(RunningNode::stop).collect();
        ends.into_iter().collect()
    }
}

impl Drop for NodeGroup {
    fn drop(&mut self) {
        // Ask all nodes at once. Otherwise each node would be asked only after the previous one has
        // ended.
        self.request_stop();
    }
}

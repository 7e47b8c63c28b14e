//! An embedded cluster for tests: production nodes in memory, without sockets or files.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), quorate_client::Error> {
//! let cluster = quorate_testing::Cluster::start(3);
//! let client = cluster.client();
//! client.bucket("users").put("ada", "countess").await?;
//! cluster.stop(1);
//! assert!(client.bucket("users").get("ada").await?.is_some());
//! # Ok(())
//! # }
//! ```
//!
//! A cluster starts within milliseconds and ends when it is dropped. Several clusters can run at
//! the same time. They use the same code as a real cluster for quorums, siblings, hints and
//! repairs. Stop and restart nodes to see how your program reacts.
//!
//! As in `quorate dev`, a write creates its bucket. In production, you must create it first.
//!
//! Slow disks and delayed messages are not simulated. Nodes use the machine's clock, so requests
//! would time out on a tokio runtime whose clock is paused.

mod nodes;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::mpsc::{Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use quorate_client::Client;
use quorate_client::internal::InProcessTransport;
use quorate_node::{FEATURE_LEVELS, max_feature_level};
use quorate_protocol::{Header, Request, Response};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

use nodes::{ClusterDriver, Command};

/// The number of partitions. It is small, to make startup and anti-entropy fast.
const PARTITIONS: u16 = 16;

/// A cluster that runs in its own thread until it is dropped.
#[derive(Debug)]
pub struct Cluster {
    handle: Arc<ClusterHandle>,
    thread: Option<JoinHandle<()>>,
}

impl Cluster {
    /// Starts `nodes` nodes in one region, numbered from 1, and waits until all are running.
    ///
    /// # Panics
    ///
    /// If `nodes` is 0 or more than 1,000.
    #[must_use]
    pub fn start(nodes: u16) -> Cluster {
        Cluster::in_regions(&vec!["local"; usize::from(nodes)])
    }

    /// Starts one node in each of these regions. Name a region twice to get two nodes in it. A
    /// bucket has three replicas in each region, or one on each node if the region has fewer nodes.
    ///
    /// # Panics
    ///
    /// If there are no regions or more than 1,000, or if a region's name is not valid.
    #[must_use]
    pub fn in_regions(regions: &[&str]) -> Cluster {
        assert!(
            regions.len() <= 1_000,
            "a test cluster has at most 1,000 nodes"
        );
        let node_spec = |(id, region): (u64, &&str)| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: (*region).to_owned(),
            zone: format!("node-{id}"),
            weight: 1,
            quic: format!("node-{id}:1"),
            http: format!("node-{id}:2"),
            machine: None,
        };
        let spec = LayoutSpec {
            partitions: PARTITIONS,
            ..LayoutSpec::new(
                max_feature_level(FEATURE_LEVELS),
                (1..).zip(regions).map(node_spec).collect(),
            )
        };
        let layout = Layout::first(ClusterId(1), spec).unwrap_or_else(|error| panic!("{error}"));
        let running = layout.nodes().iter().map(|node| node.id).collect();
        let (commands, queue) = channel();
        let driver_layout = layout.clone();
        let (done_sender, started) = sync_channel(1);
        // The nodes are created on the cluster's thread, because their disks are not `Send`.
        let thread = std::thread::Builder::new()
            .name("quorate-testing".to_owned())
            .spawn(move || ClusterDriver::new(&driver_layout).run(&queue, &done_sender))
            .expect("the system can start another thread");
        let handle = Arc::new(ClusterHandle {
            commands,
            layout,
            running: Mutex::new(running),
        });
        let cluster = Cluster {
            handle,
            thread: Some(thread),
        };
        started.recv().expect("nodes start");
        cluster
    }

    /// A client that can reach all nodes. There can be any number of clients. Each belongs to the
    /// tokio runtime on which it is used.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client_reaching(None)
    }

    /// A client that can reach only this node, like a client on the same side of a network
    /// partition.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    #[must_use]
    pub fn client_at(&self, node: u16) -> Client {
        self.client_reaching(Some(self.handle.node_id(node)))
    }

    fn client_reaching(&self, only: Option<NodeId>) -> Client {
        let handle = self.handle.clone();
        Client::in_process(Arc::new(ReachableNodes { handle, only }))
    }

    /// Kills a node. The outcome of its in-flight requests is unknown, as with any killed process.
    /// Acknowledged writes survive a restart. Does nothing if the node is stopped.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn stop(&self, node: u16) {
        let node = self.handle.node_id(node);
        if self.handle.running().remove(&node) {
            self.handle.run_command(|done| Command::Stop(node, done));
        }
    }

    /// Restarts a stopped node with all its data. Does nothing if the node is running.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn restart(&self, node: u16) {
        let node = self.handle.node_id(node);
        self.handle.run_command(|done| Command::Start(node, done));
        self.handle.running().insert(node);
    }

    /// Pauses a node, like a suspended process: requests to it wait. Does nothing if the node is
    /// stopped or already paused.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn pause(&self, node: u16) {
        let node = self.handle.node_id(node);
        self.handle.run_command(|done| Command::Pause(node, done));
    }

    /// Resumes a paused node. It then handles all requests that arrived in the meantime.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn resume(&self, node: u16) {
        let node = self.handle.node_id(node);
        self.handle.run_command(|done| Command::Resume(node, done));
    }

    /// Disconnects a node from all others. Clients can still reach it.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn isolate(&self, node: u16) {
        let node = self.handle.node_id(node);
        self.handle.run_command(|done| Command::Isolate(node, done));
    }

    /// Reconnects all nodes.
    pub fn reconnect(&self) {
        self.handle.run_command(Command::Reconnect);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.handle.running().clear();
        // Ignore a send error. It means that the thread has panicked and printed its message.
        let _ = self.handle.commands.send(Command::End);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The state shared by a [`Cluster`] and its clients.
struct ClusterHandle {
    commands: Sender<Command>,
    layout: Layout,
    running: Mutex<BTreeSet<NodeId>>,
}

impl fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running = &*self.running();
        f.debug_struct("ClusterHandle")
            .field("running", running)
            .finish()
    }
}

impl ClusterHandle {
    fn running(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn node_id(&self, node: u16) -> NodeId {
        let id = NodeId(node.into());
        let count = self.layout.nodes().len();
        let is_known = self.layout.node(id).is_some();
        assert!(is_known, "invalid node {node}: expected 1 to {count}");
        id
    }

    /// Sends a command, and waits until it is done.
    fn run_command(&self, command: impl FnOnce(SyncSender<()>) -> Command) {
        let (done_sender, done) = sync_channel(1);
        let sent = self.commands.send(command(done_sender));
        let done = sent.ok().and_then(|()| done.recv().ok());
        done.expect("cluster thread panicked");
    }
}

/// The nodes that a client can reach: all of them, or a single one.
#[derive(Debug)]
struct ReachableNodes {
    handle: Arc<ClusterHandle>,
    only: Option<NodeId>,
}

impl InProcessTransport for ReachableNodes {
    fn layout(&self) -> Layout {
        self.handle.layout.clone()
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.only.is_none_or(|only| only == node) && self.handle.running().contains(&node)
    }

    fn submit(
        &self,
        node: NodeId,
        header: Header,
        request: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        if !self.is_running(node) {
            return Err("the node is stopped".to_owned());
        }
        let command = Command::Request(node, header, Box::new(request), response);
        let sent = self.handle.commands.send(command);
        sent.map_err(|_| "the cluster was dropped".to_owned())
    }
}

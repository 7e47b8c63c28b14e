//! A set of nodes with its addresses, and one node's share in serving them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_gateway::{BoxFuture, Listener, MetricsFormat, NodeSet, Probe};
use quorate_protocol::Rejection;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::address::Address;
use super::slots::{self, NodeSlot};
use crate::clients::frontends::Frontends;
use crate::config::ClientAddresses;
use crate::observe::metrics::{Scrape, ScrapeEncoder};
use crate::start_error::StartError;

/// A node closes its connections once it has not been ready for this long while another node of the
/// set is. The delay keeps a short stall from disconnecting clients.
const UNREADY_TIME_MAX: Duration = Duration::from_secs(3);

/// How often a node checks for that condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Addresses, and the nodes that serve them: all nodes for the `machine_*` settings, and one node
/// for its own addresses.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) addresses: ClientAddresses<Address>,
    pub(super) nodes: Vec<Arc<NodeSlot>>,
    /// Whether the metrics have a `node` label.
    pub(super) has_node_labels: bool,
    /// All nodes of the process.
    pub(super) process: Vec<Arc<NodeSlot>>,
    pub(super) encoder: ScrapeEncoder,
}

impl Service {
    pub(super) fn local_addresses(&self) -> ClientAddresses {
        self.addresses.map(Address::local_addr)
    }

    /// Makes a node get connections from all addresses, until the result is dropped.
    pub(super) async fn join(
        &self,
        node: &Arc<NodeSlot>,
    ) -> Result<ClientAddresses<Listener>, StartError> {
        let join = async |address: &Option<Address>, stats| match address {
            Some(address) => address.join(node, stats).await.map(Some),
            None => Ok(None),
        };
        let stats = &node.frontend_stats;
        Ok(ClientAddresses {
            http: join(&self.addresses.http, &stats.http).await?,
            admin: join(&self.addresses.admin, &stats.http).await?,
            redis: join(&self.addresses.redis, stats.redis.connections()).await?,
        })
    }
}

/// A node's view of a service.
pub(super) struct ServingNode {
    pub(super) service: Arc<Service>,
    pub(super) own: Arc<NodeSlot>,
}

impl ServingNode {
    /// Serves the connections of `listeners` until `shutdown` becomes true.
    ///
    /// If the node stays unready while another one is ready, it closes these connections, so that
    /// their clients reconnect and get that node. A load balancer has no reason to move them,
    /// because the address stays ready.
    pub(super) async fn serve(
        self: Arc<Self>,
        frontends: Arc<Frontends>,
        listeners: ClientAddresses<Listener>,
        mut shutdown: watch::Receiver<bool>,
    ) {
        let nodes = self.service.nodes.iter();
        let stats: Vec<_> = nodes
            .map(|node| Arc::clone(&node.frontend_stats.redis))
            .collect();
        // Each round serves the connections that arrive until the next one begins.
        let mut rounds = JoinSet::new();
        let mut next = Some(listeners);
        while let Some(listeners) = next {
            let (close, closing) = watch::channel(false);
            let frontends = Arc::clone(&frontends);
            rounds.spawn(frontends.serve(listeners, self.clone(), stats.clone(), closing));
            let rejoin = async {
                self.wait_until_superseded().await;
                // The current round keeps the sockets open, so this fails only during a shutdown.
                self.service.join(&self.own).await.ok()
            };
            next = tokio::select! {
                _ = shutdown.wait_for(|shutdown| *shutdown) => None,
                listeners = rejoin => listeners,
            };
            close.send_replace(true);
            while rounds.try_join_next().is_some() {}
        }
        rounds.join_all().await;
    }

    /// Completes once the node has been unready for [`UNREADY_TIME_MAX`], and another one is ready.
    async fn wait_until_superseded(&self) {
        let mut ready_at = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self
                .own
                .handle()
                .is_some_and(|own| own.readiness.is_ready())
            {
                ready_at = Instant::now();
            } else if ready_at.elapsed() >= UNREADY_TIME_MAX
                && self.service.nodes.iter().any(|node| node.ready().is_ok())
            {
                return;
            }
        }
    }

    /// Keeps this node from reporting itself as hung right after a pause of the process. A probe or
    /// a scrape runs on the node's thread, and may come before its event loop.
    fn record_heartbeat(&self) {
        if let Some(own) = self.own.handle() {
            own.record_heartbeat(Instant::now());
        }
    }
}

impl NodeSet for ServingNode {
    fn probe(&self, probe: Probe) -> Result<(), String> {
        self.record_heartbeat();
        match probe {
            Probe::NoneHangs => slots::none_hangs(&self.service.nodes),
            Probe::AnyReady => slots::any_ready(&self.service.nodes),
            Probe::ProcessReady => slots::all_ready(&self.service.process),
        }
    }

    fn metrics(&self, format: MetricsFormat) -> BoxFuture<'_, Result<String, Rejection>> {
        self.record_heartbeat();
        let mut scrape = Scrape::default();
        for node in &self.service.nodes {
            let label = self.service.has_node_labels.then_some(node.name.as_str());
            // A node that is only briefly unresponsive keeps its series, which explain the stall.
            let handle = match node.alive() {
                Ok(()) => node.handle(),
                Err(_) => None,
            };
            let metrics = handle.as_ref().map(|handle| &*handle.metrics);
            scrape.add_node(label, metrics, node.ready().is_ok());
        }
        Box::pin(self.service.encoder.encode(scrape, format))
    }
}

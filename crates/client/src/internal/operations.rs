//! The admin API: raw protocol requests, cluster status, ring layout and repairs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_protocol::{
    ApplyLayoutRequest, BootstrapThrottle, ClusterStatus, NodeLayoutStatus, RepairRequest,
    RepairSummary, Request, Response,
};
use quorate_ring::{Layout, MAX_NODES, NodeSpec};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::{Client, ClusterView};
use crate::config::{ClientConfig, ConfigError};
use crate::connect::transport;
use crate::dial::{NodeDescription, dial_endpoint, find_node};
use crate::error::Error;
use crate::link::{InProcessTransport, Transport};
use crate::regions::RegionPolicy;
use crate::requests::unexpected;

/// How long [`Client::find_ready`] waits for further nodes. A healthy node responds much sooner.
const READY_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout of [`Client::apply_layout`] grows by this for each node of the layout, because the
/// computation of a large layout takes seconds.
const APPLY_TIME_PER_NODE: Duration = Duration::from_millis(200);

/// The failovers and failbacks of a client.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverStats {
    /// How often it has left a region that was down.
    pub failovers: u64,
    /// How often it has returned to its local region.
    pub failbacks: u64,
    /// How many rejected requests it has sent to another region.
    pub cross_region_retries: u64,
    /// Whether it uses another region than its own now.
    pub is_failed_over: bool,
}

/// Each method sends one request at a time. If the future of a method that changes something is
/// dropped before it is ready, the change may happen or not.
#[doc(hidden)]
impl Client {
    /// A client of a cluster in this process. It sends nothing over the network.
    #[must_use]
    pub fn in_process(cluster: Arc<dyn InProcessTransport>) -> Client {
        let view = ClusterView::new(Arc::new(cluster.layout()), None);
        let first = view.layout.nodes()[0].id;
        let policy = RegionPolicy {
            region: Some(view.layout.nodes()[0].region.clone()),
            allows_failover: true,
        };
        Client::new(
            Transport::InProcess(cluster),
            Vec::new(),
            view,
            policy,
            first,
        )
    }

    /// The same client for the cluster's own commands, such as `quorate cluster join`. Only such a
    /// client may touch buckets whose names begin with `quorate.`.
    #[must_use]
    pub fn for_commands(&self) -> Client {
        let mut client = self.clone();
        client.is_admin = true;
        client
    }

    /// The layout by which requests are routed.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        self.view().layout.clone()
    }

    /// The failovers of this client and its clones so far.
    #[must_use]
    pub fn failover_stats(&self) -> FailoverStats {
        FailoverStats {
            failovers: self.shared.metrics.failovers.get(),
            failbacks: self.shared.metrics.failbacks.get(),
            cross_region_retries: self.shared.metrics.cross_region_retries.get(),
            is_failed_over: self.shared.regions().is_failed_over(),
        }
    }

    /// When the CA that issued this client's current certificate expires. `None` for an in-process
    /// client.
    #[must_use]
    pub fn ca_expiry(&self) -> Option<SystemTime> {
        self.quic()?.credentials().ca_expiry()
    }

    /// Asks a node for its name, the layout, and whether it is ready.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn describe(&self) -> Result<NodeDescription, Error> {
        match self.call(Request::Describe, None).await? {
            Response::Described(description) => NodeDescription::parse(description),
            other => Err(unexpected(&other, false)),
        }
    }

    /// Looks for an endpoint that is ready to serve requests. It asks no other nodes, and an
    /// endpoint need not be in the layout. If none is ready, `not_ready` in the result says what
    /// the first one to respond lacks.
    ///
    /// # Errors
    ///
    /// Those of [`Client::connect`].
    pub async fn probe_endpoints(
        config: &ClientConfig,
        timeout: Duration,
    ) -> Result<NodeDescription, Error> {
        let endpoints = &config.endpoints;
        if endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints.into());
        }
        let transport = transport(config)?;
        let (.., first) = find_node(&transport, endpoints, Instant::now() + timeout).await?;
        if first.not_ready.is_none() || endpoints.len() < 2 {
            return Ok(first);
        }
        Ok(Client::find_ready(&transport, endpoints)
            .await
            .unwrap_or(first))
    }

    /// Looks for a ready node among those that may serve the requests of this client. If none is
    /// ready, `not_ready` in the result says what the first one lacks.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn any_ready(&self) -> Result<NodeDescription, Error> {
        let first = self.describe().await?;
        if first.not_ready.is_none() {
            return Ok(first);
        }
        let nodes = first.layout.nodes().iter();
        let nodes = nodes.filter(|node| self.shared.regions().allows(&node.region));
        let addresses: Vec<String> = nodes.map(|node| node.quic.clone()).collect();
        let ready = Client::find_ready(&self.shared.transport, &addresses).await;
        Ok(ready.unwrap_or(first))
    }

    /// The first node at these addresses that says that it is ready.
    async fn find_ready(transport: &Transport, endpoints: &[String]) -> Option<NodeDescription> {
        let dial = |endpoint: &String| dial_endpoint(transport.clone(), endpoint.clone());
        let mut dials: JoinSet<_> = endpoints.iter().map(dial).collect();
        let find = async {
            while let Some(response) = dials.join_next().await {
                if let Ok(Ok((.., described))) = response
                    && described.not_ready.is_none()
                {
                    return Some(described);
                }
            }
            None
        };
        let found = tokio::time::timeout(READY_TIMEOUT, find).await;
        found.ok().flatten()
    }

    /// Asks a node for the status of all nodes. It responds within about a second, even if other
    /// nodes are down, and names the nodes that did not respond.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        match self.call(Request::Status, None).await? {
            Response::Status(status) => Ok(status),
            other => Err(unexpected(&other, false)),
        }
    }

    /// Lets all replicas of a partition compare their data and merge the differences. Returns what
    /// this achieved, even if it could not be completed or `timeout` ended first.
    ///
    /// # Errors
    ///
    /// The errors of any request. Rejected if there is no such partition.
    pub async fn repair(&self, partition: u16, timeout: Duration) -> Result<RepairSummary, Error> {
        let request = Request::Repair(RepairRequest { partition });
        match self.call(request, Some(timeout)).await? {
            Response::Repaired(repaired) => Ok(repaired),
            other => Err(unexpected(&other, false)),
        }
    }

    /// Asks a node for the layouts that it knows: the live ones, the progress of a change, and the
    /// history.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn layouts(&self) -> Result<NodeLayoutStatus, Error> {
        match self.call(Request::Layouts, None).await? {
            Response::Layouts(known) => Ok(*known),
            other => Err(unexpected(&other, false)),
        }
    }

    /// Proposes the next layout. Returns its version once two things have happened: a majority of
    /// the nodes of the previous layout has chosen it, and the node that was asked uses it. Data
    /// moves from then on.
    ///
    /// # Errors
    ///
    /// Rejected if the layout has changed in the meantime, if another change is in progress, or if
    /// this change is not allowed. If the outcome is unknown, [`Client::layouts`] shows it.
    pub async fn apply_layout(&self, apply: ApplyLayoutRequest) -> Result<u64, Error> {
        let computation = APPLY_TIME_PER_NODE * apply.nodes.len().min(MAX_NODES) as u32;
        let request = Request::Apply(Box::new(apply));
        match self
            .call(request, Some(self.timeout.saturating_add(computation)))
            .await?
        {
            Response::Applied(version) => Ok(version),
            other => Err(unexpected(&other, true)),
        }
    }

    /// Sets how fast nodes are bootstrapped while the layout changes, in bytes per second for each
    /// node. The setting is for all nodes, from now on. With 0, bootstrapping stops until the next
    /// setting. With `None`, each node uses the rate that it is configured for.
    ///
    /// # Errors
    ///
    /// The errors of any request.
    pub async fn set_bootstrap_throttle(
        &self,
        bytes_per_second: Option<u64>,
    ) -> Result<BootstrapThrottle, Error> {
        match self
            .call(Request::SetThrottle(bytes_per_second), None)
            .await?
        {
            Response::Throttle(throttle) => Ok(throttle),
            other => Err(unexpected(&other, false)),
        }
    }

    /// Checks that a node responds at its address. The node need not be in any layout.
    ///
    /// # Errors
    ///
    /// The reason, as text for users.
    pub async fn probe(&self, node: &NodeSpec, within: Duration) -> Result<(), String> {
        let dial = dial_endpoint(self.shared.transport.clone(), node.quic.clone());
        match tokio::time::timeout(within, dial).await {
            Err(_) => Err(format!("no response from {} within {within:?}", node.quic)),
            Ok(Err(why)) => Err(why.reason),
            Ok(Ok((id, ..))) if id != node.id => {
                Err(format!("node id mismatch at {}: found {}", node.quic, id.0))
            }
            Ok(Ok(_)) => Ok(()),
        }
    }
}

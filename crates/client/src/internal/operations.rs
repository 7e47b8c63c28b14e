//! The admin API: raw protocol requests, cluster status, ring layout and repairs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_protocol::{
    ApplyLayoutRequest, BootstrapThrottle, BucketDescription, ClusterStatus, Header,
    NodeLayoutStatus, NodeStatus, RepairRequest, RepairSummary, Request, Response,
};
use quorate_ring::{Layout, MAX_NODES, NodeSpec};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::{Client, ClusterView};
use crate::config::{ClientConfig, ConfigError};
use crate::connect::open_transport;
use crate::dial::{NodeDescription, dial_endpoint, find_node};
use crate::error::Error;
use crate::link::{InProcessTransport, NodeConnection, Transport};
use crate::regions::RegionPolicy;
use crate::requests::unexpected_response;
use crate::ttl::millis;

/// How long [`Client::find_ready`] waits for further nodes. A healthy node responds much sooner.
const READY_TIMEOUT: Duration = Duration::from_millis(500);

/// The extra timeout per node for [`Client::apply_layout`], because computing a large layout takes
/// seconds.
const APPLY_TIME_PER_NODE: Duration = Duration::from_millis(200);

/// A client's region failover statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverStats {
    /// The number of failovers from a region that was down.
    pub failovers: u64,
    /// The number of failbacks to the local region.
    pub failbacks: u64,
    /// The number of rejected requests that were retried in another region.
    pub cross_region_retries: u64,
    /// Whether requests currently go to a region other than the local one.
    pub is_failed_over: bool,
}

/// The result of [`Client::merged_buckets`].
#[derive(Clone, Debug)]
pub struct MergedBuckets {
    /// The buckets that were created or written to, sorted by name.
    pub buckets: Vec<BucketDescription>,
    /// Whether the nodes that did not respond could have acknowledged a bucket on their own.
    pub may_lack_buckets: bool,
}

/// Each method sends one request at a time. If a mutating call is cancelled, its outcome is
/// unknown.
#[doc(hidden)]
impl Client {
    /// Creates a client for an in-process cluster. It does not use the network.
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

    /// Returns a clone for admin commands such as `quorate cluster join`. Only such a client may
    /// access the internal buckets, whose names begin with `quorate.`.
    #[must_use]
    pub fn for_commands(&self) -> Client {
        let mut client = self.clone();
        client.is_admin = true;
        client
    }

    /// Returns the layout currently used for routing.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        self.view().layout.clone()
    }

    /// Returns the failover statistics of this client and its clones.
    #[must_use]
    pub fn failover_stats(&self) -> FailoverStats {
        FailoverStats {
            failovers: self.shared.metrics.failovers.get(),
            failbacks: self.shared.metrics.failbacks.get(),
            cross_region_retries: self.shared.metrics.cross_region_retries.get(),
            is_failed_over: self.shared.regions().is_failed_over(),
        }
    }

    /// Returns the expiry time of the CA that issued this client's current certificate, or `None`
    /// for an in-process client.
    #[must_use]
    pub fn ca_expiry(&self) -> Option<SystemTime> {
        self.quic_endpoint()?.credentials().ca_expiry()
    }

    /// Fetches one node's name, layout and readiness.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn describe(&self) -> Result<NodeDescription, Error> {
        match self.call(Request::Describe, None).await? {
            Response::Described(description) => NodeDescription::parse(description),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Fetches the cluster's time, in milliseconds since the Unix epoch. Returns the local time if
    /// the node is not sure of the cluster's.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn cluster_time_ms(&self) -> Result<u64, Error> {
        let local_ms = || millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        Ok(self.describe().await?.time_ms.unwrap_or_else(local_ms))
    }

    /// Returns the description of a configured endpoint that is ready to serve requests. Only the
    /// endpoints are contacted, and they need not be in the layout. If none is ready, returns the
    /// first one that responded, with the reason in `not_ready`.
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
        let transport = open_transport(config)?;
        let (.., first) = find_node(&transport, endpoints, Instant::now() + timeout).await?;
        if first.not_ready.is_none() || endpoints.len() < 2 {
            return Ok(first);
        }
        Ok(Client::find_ready(&transport, endpoints)
            .await
            .unwrap_or(first))
    }

    /// Returns the description of a ready node in a region that this client may use. If none is
    /// ready, returns the first one that responded, with the reason in `not_ready`.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn any_ready(&self) -> Result<NodeDescription, Error> {
        let first = self.describe().await?;
        if first.not_ready.is_none() {
            return Ok(first);
        }
        let addresses: Vec<String> = first
            .layout
            .nodes()
            .iter()
            .filter(|node| self.shared.regions().allows_region(&node.region))
            .map(|node| node.quic.clone())
            .collect();
        let ready = Client::find_ready(&self.shared.transport, &addresses).await;
        Ok(ready.unwrap_or(first))
    }

    /// Dials all endpoints concurrently, and returns the first node that reports being ready.
    async fn find_ready(transport: &Transport, endpoints: &[String]) -> Option<NodeDescription> {
        let mut dials: JoinSet<_> = endpoints
            .iter()
            .map(|endpoint| dial_endpoint(transport.clone(), endpoint.clone()))
            .collect();
        let find = async {
            while let Some(response) = dials.join_next().await {
                if let Ok(Ok((.., description))) = response
                    && description.not_ready.is_none()
                {
                    return Some(description);
                }
            }
            None
        };
        tokio::time::timeout(READY_TIMEOUT, find)
            .await
            .ok()
            .flatten()
    }

    /// Fetches the status of all nodes. The response arrives within about a second even if some
    /// nodes are down, and lists those that did not respond.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        match self.call(Request::Status, None).await? {
            Response::Status(status) => Ok(status),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Lists the buckets that one node and its reachable peers know.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn merged_buckets(&self) -> Result<MergedBuckets, Error> {
        let header = Header {
            merges_tables: Some(true),
            ..self.request_header(self.trace)
        };
        let response = self.execute(Request::Buckets, self.timeout, header).await;
        match response.result? {
            Response::MergedBuckets {
                buckets,
                may_lack_buckets,
            } => Ok(MergedBuckets {
                buckets,
                may_lack_buckets,
            }),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Runs anti-entropy repair among all replicas of a partition. Returns a summary, even if the
    /// repair is incomplete or `timeout` expires first.
    ///
    /// # Errors
    ///
    /// Any request error. The request is rejected if the partition does not exist.
    pub async fn repair(&self, partition: u16, timeout: Duration) -> Result<RepairSummary, Error> {
        let request = Request::Repair(RepairRequest { partition });
        match self.call(request, Some(timeout)).await? {
            Response::Repaired(repaired) => Ok(repaired),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Fetches one node's layout status: the live layouts, the progress of any change, and the
    /// history.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn layouts(&self) -> Result<NodeLayoutStatus, Error> {
        match self.call(Request::Layouts, None).await? {
            Response::Layouts(status) => Ok(*status),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Proposes the next layout. Returns its version once a majority of the previous layout's nodes
    /// has chosen it and the coordinating node has adopted it. Data starts to move at that point.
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
            other => Err(unexpected_response(&other, true)),
        }
    }

    /// Sets the cluster-wide bootstrap rate limit for layout changes, in bytes per second per node.
    /// It takes effect immediately. Zero pauses bootstrapping until the limit is changed again, and
    /// `None` restores each node's configured rate.
    ///
    /// # Errors
    ///
    /// Any request error.
    pub async fn set_bootstrap_throttle(
        &self,
        bytes_per_second: Option<u64>,
    ) -> Result<BootstrapThrottle, Error> {
        match self
            .call(Request::SetThrottle(bytes_per_second), None)
            .await?
        {
            Response::Throttle(throttle) => Ok(throttle),
            other => Err(unexpected_response(&other, false)),
        }
    }

    /// Checks that a node responds at its address. The node need not be in any layout.
    ///
    /// # Errors
    ///
    /// A user-facing message that explains the failure.
    pub async fn probe(&self, node: &NodeSpec, within: Duration) -> Result<(), String> {
        self.dial_node(node, within).await?;
        Ok(())
    }

    /// Fetches a node's status from the node itself, which need not be in any layout.
    ///
    /// # Errors
    ///
    /// A user-facing message that explains the failure.
    pub async fn node_status(&self, node: &NodeSpec) -> Result<NodeStatus, String> {
        let connection = self.dial_node(node, self.timeout).await?;
        let mut pending = connection
            .send(Header::default(), Request::Status)
            .map_err(|error| error.reason)?;
        let response = tokio::time::timeout(self.timeout, pending.response())
            .await
            .map_err(|_| format!("no response within {:?}", self.timeout))??;
        match response {
            Response::Status(status) => status
                .nodes
                .into_iter()
                .find(|reported| reported.id == node.id.0)
                .ok_or_else(|| "the status omits the node itself".to_owned()),
            Response::Rejected(rejection) => Err(rejection.to_string()),
            other => Err(unexpected_response(&other, false).to_string()),
        }
    }

    async fn dial_node(
        &self,
        node: &NodeSpec,
        within: Duration,
    ) -> Result<Arc<NodeConnection>, String> {
        let dial = dial_endpoint(self.shared.transport.clone(), node.quic.clone());
        match tokio::time::timeout(within, dial).await {
            Err(_) => Err(format!("no response from {} within {within:?}", node.quic)),
            Ok(Err(error)) => Err(error.reason),
            Ok(Ok((id, ..))) if id != node.id => {
                Err(format!("node id mismatch at {}: found {}", node.quic, id.0))
            }
            Ok(Ok((_, connection, _))) => Ok(connection),
        }
    }
}

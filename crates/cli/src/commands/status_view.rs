//! Selects the node whose view of the cluster is shown by `quorate status`.
//!
//! A node on the minority side of a network partition reports an outage that most clients do not
//! experience.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_client::Client;
use quorate_protocol::ClusterStatus;
use quorate_ring::{MachineReachability, NodeId};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::options::ClusterArgs;

/// The maximum number of other nodes to query. Each of them queries the whole cluster.
const ALTERNATIVES_MAX: usize = 5;

/// The timeout for connecting to another node and fetching its status, which takes the node about a
/// second to collect. During a real outage, this delays the command.
const ALTERNATIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster status according to one node.
pub(super) struct StatusView {
    /// A client that sends its requests to the node that reported this view.
    pub(super) client: Client,
    pub(super) status: ClusterStatus,
    /// The names of the nodes that responded in other views, and are therefore running.
    pub(super) seen_elsewhere: BTreeSet<String>,
}

impl StatusView {
    /// Queries the first reachable node. Unless that was selected with `--endpoint`, prefers the
    /// view of another node if it is more complete.
    pub(super) async fn collect(cluster: &ClusterArgs) -> Result<StatusView, Failure> {
        let first = StatusView::query(cluster.clone()).await?;
        if !cluster.endpoints.is_empty() {
            return Ok(first);
        }
        Ok(first.or_wider_view(cluster).await)
    }

    /// If this view lacks a majority, queries other nodes, and returns the view with the most
    /// responding machines.
    async fn or_wider_view(self, cluster: &ClusterArgs) -> StatusView {
        let mut best = self;
        if best.has_majority() {
            return best;
        }
        let mut queries = FuturesUnordered::new();
        for address in best.alternative_addresses() {
            queries.push(StatusView::query_alternative(cluster, address));
        }
        let mut seen_elsewhere = BTreeSet::new();
        while let Some(result) = queries.next().await {
            // Skip a node that does not respond. The original status reports it as unreachable.
            let Some(mut other) = result else {
                continue;
            };
            if other.reachability().exceeds(&best.reachability()) {
                std::mem::swap(&mut best, &mut other);
            }
            seen_elsewhere.extend(other.status.nodes.into_iter().map(|node| node.name));
            if best.has_majority() {
                break;
            }
        }
        best.seen_elsewhere = seen_elsewhere;
        best
    }

    async fn query_alternative(cluster: &ClusterArgs, address: String) -> Option<StatusView> {
        let node = ClusterArgs {
            config: cluster.config.clone(),
            endpoints: vec![address],
            client_region: None,
        };
        let result = timeout(ALTERNATIVE_TIMEOUT, StatusView::query(node)).await;
        result.ok()?.ok()
    }

    async fn query(cluster: ClusterArgs) -> Result<StatusView, Failure> {
        let client = cluster.connect().await?;
        let status = client.status().await.map_err(Failure::new)?;
        Ok(StatusView {
            client,
            status,
            seen_elsewhere: BTreeSet::new(),
        })
    }

    fn has_responded(&self, node: NodeId) -> bool {
        self.status.nodes.iter().any(|seen| seen.id == node.0)
    }

    fn reachability(&self) -> MachineReachability {
        let layout = self.client.layout();
        MachineReachability::count(layout.nodes(), |node| self.has_responded(node))
    }

    fn has_majority(&self) -> bool {
        self.reachability().is_majority()
    }

    /// Returns the addresses of a sample of the members that did not respond. They are on different
    /// machines and spread across the layout, because neighbours tend to fail together.
    fn alternative_addresses(&self) -> Vec<String> {
        let layout = self.client.layout();
        let mut machines = BTreeSet::new();
        let mut addresses = Vec::new();
        for node in layout.nodes() {
            if !self.has_responded(node.id) && machines.insert(node.machine_name()) {
                addresses.push(node.quic.clone());
            }
        }
        let step = addresses.len().div_ceil(ALTERNATIVES_MAX).max(1);
        addresses.into_iter().step_by(step).collect()
    }
}

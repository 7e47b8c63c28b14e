//! The state that all chapters share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::Client;

use crate::check;
use crate::http::Endpoint;
use crate::record::{Key, Value};
use crate::regions::{MultiRegionCluster, Region};
use crate::report::Report;
use crate::view::View;
use crate::workload::{self, RegionalClients, ShopWorkload};

/// How long a single value may take to appear in another region.
const APPEARS_MAX: Duration = Duration::from_secs(30);

/// The cluster, its clients, and the results so far.
#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) regions: MultiRegionCluster,
    pub(crate) clients: RegionalClients,
    pub(crate) shop: Arc<ShopWorkload>,
    pub(crate) view: View,
    pub(crate) report: Report,
    is_fast: bool,
    began: Instant,
}

impl Scenario {
    /// Starts the cluster.
    pub(crate) fn new(view: View, is_fast: bool) -> Scenario {
        let began = Instant::now();
        view.print_paragraph("Starting 9 nodes in 3 regions (eu, us, ap).");
        Scenario {
            regions: MultiRegionCluster::start(),
            clients: RegionalClients::new(),
            shop: Arc::new(ShopWorkload::new()),
            view,
            report: Report::default(),
            is_fast,
            began,
        }
    }

    /// Waits until all nodes are ready, and starts the clients in each region.
    ///
    /// # Errors
    /// Describes which step failed.
    pub(crate) async fn begin(&mut self) -> Result<(), String> {
        self.regions.wait_until_ready(&Region::ALL).await?;
        for region in Region::ALL {
            let client = self.regions.client(region).await?;
            self.clients.insert(region, client);
        }
        workload::create_buckets(&self.clients).await?;
        // Recreate the workload, so that its time axis starts now.
        self.shop = Arc::new(ShopWorkload::new());
        for from in Region::ALL {
            workload::start(&self.shop, from, &self.clients[&from]);
            for to in from.other_regions() {
                let endpoint = self.endpoint(to);
                workload::start_lag_probe(&self.shop, from, to, &self.clients[&from], endpoint);
            }
        }
        self.view.start_refreshing(&self.shop);
        let took = self.began.elapsed().as_secs_f64();
        self.view.print_paragraph(&format!(
            "Cluster ready in {took:.1} s. Cross-region latency is simulated. Clients in each \
             region update carts, stock counters and profiles.",
        ));
        Ok(())
    }

    pub(crate) fn client(&self, region: Region) -> Client {
        self.clients[&region].clone()
    }

    /// The HTTP API of the region's first node.
    fn endpoint(&self, region: Region) -> Endpoint {
        Endpoint::new(&self.regions.cluster, region.nodes()[0])
    }

    /// Waits so that the viewer can watch the current state. The wait is shorter in fast mode.
    pub(crate) async fn pause_for_viewer(&self, seconds: u64) {
        let seconds = if self.is_fast {
            seconds.div_ceil(4)
        } else {
            seconds
        };
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    /// The value that the first node of this region stores for a key.
    ///
    /// # Errors
    /// If the node does not respond from its own replica within [`APPEARS_MAX`].
    pub(crate) async fn read_local_value(
        &self,
        region: Region,
        key: &Key,
    ) -> Result<Value, String> {
        let endpoint = self.endpoint(region);
        let node = endpoint.node;
        let deadline = Instant::now() + APPEARS_MAX;
        loop {
            if let Some(held) = endpoint.read_local_value(key).await {
                return Ok(held);
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "failed to read the local replica of {key} on node-{node}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the first node of this region stores this value.
    ///
    /// # Errors
    /// If the value has not arrived within [`APPEARS_MAX`].
    pub(crate) async fn wait_for_value(
        &self,
        region: Region,
        key: &Key,
        value: &Value,
    ) -> Result<(), String> {
        let deadline = Instant::now() + APPEARS_MAX;
        while self.read_local_value(region, key).await? != *value {
            if Instant::now() > deadline {
                return Err(format!("{key} was not replicated to {}", region.name()));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Pauses all clients until every node stores every acknowledged write. Reports the time to
    /// converge, measured from `since`. `after` names the event that happened at that time.
    ///
    /// # Errors
    /// Lists the missing writes.
    pub(crate) async fn converge(&mut self, since: Instant, after: &str) -> Result<(), String> {
        let _paused = self.shop.pause().await;
        let bar = self.view.progress_bar();
        let record = &self.shop.record;
        let done =
            check::wait_for_convergence(record, &self.regions.cluster, |converged, total| {
                bar.set_length(total as u64);
                bar.set_position(converged as u64);
            })
            .await;
        bar.finish_and_clear();
        done?;
        let took = since.elapsed();
        self.report.add_convergence_time(after, took);
        let acknowledged = record.totals().acknowledged;
        self.view.print_paragraph(&format!(
            "All {acknowledged} acknowledged writes reached every node within {:.1} s after \
             {after} (verified on each replica).",
            took.as_secs_f64()
        ));
        Ok(())
    }
}

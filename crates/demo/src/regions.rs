//! Three regions of three node processes, with simulated links between the regions.

use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_shaper::{Link, Network, typical_delay};
use quorate_tests::{Cluster, marks, network, run};

use crate::http;

/// How long the nodes may take to become ready. It usually takes seconds, and longer on a busy
/// machine.
const READY_MAX: Duration = Duration::from_secs(90);
const NODES: u16 = 9;

/// A region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Region {
    /// Europe.
    Eu,
    /// The United States.
    Us,
    /// Asia and the Pacific.
    Ap,
}

impl Region {
    /// All regions, in the order in which `quorate init --regions eu,us,ap` assigns them to nodes.
    pub(crate) const ALL: [Region; 3] = [Region::Eu, Region::Us, Region::Ap];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Region::Eu => "eu",
            Region::Us => "us",
            Region::Ap => "ap",
        }
    }

    /// The numbers of the region's nodes.
    pub(crate) fn nodes(self) -> [u16; 3] {
        let first = self as u16 + 1;
        [first, first + 3, first + 6]
    }

    pub(crate) fn other_regions(self) -> [Region; 2] {
        match self {
            Region::Eu => [Region::Us, Region::Ap],
            Region::Us => [Region::Eu, Region::Ap],
            Region::Ap => [Region::Us, Region::Eu],
        }
    }

    /// The one-way delay of a packet to another region.
    pub(crate) fn delay_to(self, other: Region) -> Duration {
        typical_delay(self.name(), other.name())
    }
}

/// The pairs of regions.
const PAIRS: [(Region, Region); 3] = [
    (Region::Eu, Region::Us),
    (Region::Us, Region::Ap),
    (Region::Eu, Region::Ap),
];

/// The cluster and its network. Dropping it kills all processes and removes their data.
#[derive(Debug)]
pub(crate) struct MultiRegionCluster {
    pub(crate) cluster: Cluster,
    network: Network,
}

impl MultiRegionCluster {
    /// Creates the cluster and starts its nodes.
    pub(crate) fn start() -> MultiRegionCluster {
        let cluster = Cluster::init_with_defaults(NODES, 0, &["--regions", "eu,us,ap"]);
        let network = network::between(&cluster, NODES, 1);
        let mut regions = MultiRegionCluster { cluster, network };
        regions.heal();
        (1..=NODES).for_each(|node| regions.start_node(node));
        regions
    }

    /// Waits until all nodes of these regions are ready. Fails immediately if one has exited, for
    /// example because of an invalid configuration.
    pub(crate) async fn wait_until_ready(&mut self, regions: &[Region]) -> Result<(), String> {
        let deadline = Instant::now() + READY_MAX;
        for node in regions.iter().flat_map(|region| region.nodes()) {
            let url = format!("http://{}/readyz", self.cluster.address(node));
            while !http::is_ok(url.clone()).await {
                let process = self.cluster.node(node);
                if process.status().is_some() {
                    let log = process.log();
                    let last = log.lines().last().unwrap_or("no log output");
                    return Err(format!("node-{node} exited: {last}"));
                }
                if Instant::now() > deadline {
                    return Err(format!("node-{node} is not ready after {READY_MAX:?}"));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Connects a client that is located in a region.
    pub(crate) async fn client(&self, region: Region) -> Result<Client, String> {
        let mut config =
            ClientConfig::load(self.cluster.client_config()).map_err(|error| error.to_string())?;
        config.region = Some(region.name().to_owned());
        self.network.place_clients(region.nodes()[0]);
        let client = Client::connect(config).await;
        client.map_err(|error| format!("failed to connect client in {}: {error}", region.name()))
    }

    /// Drops every packet between this region and the others from now on.
    pub(crate) fn isolate(&self, region: Region) {
        for other in region.other_regions() {
            let cut = Link {
                cut: true,
                ..Link::default()
            };
            self.network.set_regions(region.name(), other.name(), cut);
        }
    }

    /// Restores all links, with their typical latency.
    pub(crate) fn heal(&self) {
        for (one, other) in PAIRS {
            let link = Link {
                delay: one.delay_to(other),
                ..Link::default()
            };
            self.network.set_regions(one.name(), other.name(), link);
        }
    }

    /// Kills all processes of a region with SIGKILL.
    pub(crate) fn kill(&mut self, region: Region) {
        self.cluster.kill_nodes(&region.nodes());
    }

    /// Starts a node in its own process group, so that Ctrl-C reaches only the demo, which then
    /// stops all nodes.
    pub(crate) fn start_node(&mut self, node: u16) {
        let mut server = self.cluster.server(node);
        self.cluster.start_node_as(node, server.process_group(0));
    }

    /// Restarts a region's nodes.
    pub(crate) fn restart(&mut self, region: Region) {
        for node in region.nodes() {
            self.start_node(node);
        }
    }

    /// Counts the files on a region's nodes that contain `mark`.
    pub(crate) fn count_files_containing(&self, region: Region, mark: &str) -> usize {
        marks::files_with(&self.cluster, &region.nodes(), mark).len()
    }

    /// Runs a `quorate` command in `eu`, and returns its output. No argument may contain a space.
    pub(crate) async fn run_cli(&self, line: &str) -> Result<String, String> {
        self.network.place_clients(Region::Eu.nodes()[0]);
        let mut command = self.cluster.command(&line.split(' ').collect::<Vec<_>>());
        let done = tokio::task::spawn_blocking(move || run(&mut command))
            .await
            .map_err(|error| format!("failed to run quorate: {error}"))?;
        if done.code != Some(0) {
            return Err(format!("quorate {line}: {}", done.stderr.trim()));
        }
        Ok(done.text().to_owned())
    }

    /// Returns the total cross-region traffic since the start, in bytes.
    pub(crate) fn cross_region_bytes(&self) -> u64 {
        PAIRS
            .iter()
            .map(|(one, other)| self.network.bytes_between(one.name(), other.name()))
            .sum()
    }
}

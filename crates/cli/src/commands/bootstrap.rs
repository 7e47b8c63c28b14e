//! `quorate bootstrap`: the queries of `scripts/bootstrap-cluster`. The command is hidden, and may
//! change together with the script.
//!
//! In a rollback, the script runs with the previous release's binary. So it cannot use a new query
//! to start, stop, restart or list machines.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use quorate_report::LayoutStage;
use quorate_ring::{LayoutSpec, MAX_NODES, MAX_PARTITIONS};
use quorate_server::config::read_settings;
use quorate_server::{Membership, NodeConfig};

use super::cluster::{is_finished, read_progress};
use super::status_view::StatusView;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// The exit code of `progress` while the layout change continues.
const IN_PROGRESS: u8 = 4;

/// Answer queries of scripts/bootstrap-cluster
#[derive(clap::Args)]
pub(crate) struct BootstrapArgs {
    #[command(subcommand)]
    query: Query,
}

#[derive(clap::Subcommand)]
enum Query {
    /// Print how many nodes this host can run: one per usable core, and at most one per GiB
    Capacity,

    /// Print the number of nodes per machine
    Size {
        /// The capacity of each host
        #[arg(required = true)]
        capacities: Vec<usize>,

        /// Number of regions
        #[arg(long, default_value = "1")]
        regions: NonZeroUsize,

        /// Number of partitions, if it is not derived from the number of nodes
        #[arg(long, default_value_t = MAX_PARTITIONS)]
        partitions: u16,

        /// Take the regions and partitions from this cluster directory
        #[arg(long)]
        dir: Option<PathBuf>,
    },

    /// Print the addresses at which a machine serves clients
    Addresses {
        /// The machine's configuration file
        config: PathBuf,
    },

    /// Print a node's data_dir as it is written, or nothing if the file lacks this node
    DataDir { config: PathBuf, node: String },

    /// Describe the layout change and exit with 4, unless this layout version is active
    Progress {
        layout: u64,

        #[command(flatten)]
        cluster: ClusterArgs,
    },

    /// Print the nodes that the members have heard from, and that have not joined
    Candidates(ClusterArgs),
}

impl BootstrapArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let answer = match self.query {
            Query::Capacity => quorate_server::host_capacity().to_string(),
            Query::Size {
                capacities,
                regions,
                partitions,
                dir: None,
            } => nodes_per_machine(&capacities, regions.get(), partitions).to_string(),
            Query::Size {
                capacities,
                dir: Some(dir),
                ..
            } => {
                let membership = Membership::read(&dir).map_err(Failure::new)?;
                let layout = membership.layout();
                let regions = layout.regions().count();
                nodes_per_machine(&capacities, regions, layout.partitions()).to_string()
            }
            Query::Addresses { config } => describe_addresses(&config)?,
            Query::DataDir { config, node } => data_dir(&config, &node)?,
            Query::Progress { layout, cluster } => {
                return runtime::block_on(check_progress(&cluster, layout));
            }
            Query::Candidates(cluster) => {
                let view = runtime::block_on(StatusView::collect(&cluster))?;
                let mut nodes = view.status.non_members;
                nodes.retain(|node| !node.has_left && !node.is_duplicate);
                let names: Vec<_> = nodes.into_iter().map(|node| node.name).collect();
                names.join(" ")
            }
        };
        match format {
            Format::Json => output::json(&answer),
            Format::Table => output::line(&answer),
        }
    }
}

/// The smallest capacity, reduced to what a layout and its partitions allow. All machines get the
/// same count, because layout changes require a majority of the nodes.
fn nodes_per_machine(capacities: &[usize], regions: usize, partitions: u16) -> usize {
    let machines = capacities.len();
    let machines_per_region = machines.div_ceil(regions);
    let by_partitions = LayoutSpec::max_nodes_per_region(partitions) / machines_per_region;
    let limit = by_partitions.min(MAX_NODES / machines);
    capacities.iter().copied().fold(limit, usize::min).max(1)
}

/// Lists the machine's addresses. Where it has none, its first node's address takes that place.
fn describe_addresses(config: &Path) -> Result<String, Failure> {
    // The file is for another host, so the variables of this process do not apply to it.
    let nodes = NodeConfig::load_all(config, [], BTreeMap::new()).map_err(Failure::new)?;
    let own = &nodes[0].frontends;
    let addresses = nodes[0].machine.or(own.addresses);
    let scheme = match own.certificate {
        Some(_) => "HTTPS",
        None => "HTTP",
    };
    let listeners = [
        (scheme, addresses.http),
        ("admin", addresses.admin),
        ("Redis", addresses.redis),
    ];
    let descriptions: Vec<String> = listeners
        .into_iter()
        .filter_map(|(name, address)| Some(format!("{name} {}", address?)))
        .collect();
    Ok(descriptions.join(", "))
}

fn data_dir(config: &Path, node: &str) -> Result<String, Failure> {
    let nodes = read_settings(config).map_err(Failure::new)?;
    let settings = nodes
        .into_iter()
        .find(|settings| settings.get("name").is_some_and(|name| name == node));
    let path = settings.and_then(|mut settings| settings.remove("data_dir"));
    Ok(path.unwrap_or_default())
}

async fn check_progress(cluster: &ClusterArgs, layout: u64) -> Result<(), Failure> {
    let progress = read_progress(&cluster.connect().await?).await?;
    // Do not wait for keyspace purges. One may need a dead node that the script is about to remove.
    let is_done = progress.version >= layout && matches!(progress.stage, LayoutStage::Done);
    if is_done || is_finished(&progress, layout) {
        return Ok(());
    }
    let summary = progress.describe();
    output::line(&format!("Layout version {}: {summary}.", progress.version))?;
    output::warnings(&progress.stalls())?;
    for line in progress.describe_keyspace_purges() {
        output::line(&line)?;
    }
    Err(Failure::Exit(IN_PROGRESS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_limited_by_the_smallest_host_and_by_the_layout() {
        let size = nodes_per_machine;
        assert_eq!(size(&[16, 8, 64], 1, MAX_PARTITIONS), 8);
        // 64 partitions allow 19 nodes per region.
        assert_eq!(size(&[16; 3], 1, 64), 6);
        assert_eq!(size(&[16; 7], 2, 64), 4);
        assert_eq!(size(&[16; 30], 1, 64), 1);
        assert_eq!(size(&[128; 16], 4, MAX_PARTITIONS), MAX_NODES / 16);
    }

    #[test]
    fn a_machine_file_yields_its_addresses_and_unresolved_data_directories() {
        let dir = tempfile::tempdir().unwrap();
        let options = quorate_server::InitOptions {
            nodes_per_machine: 3,
            ..Default::default()
        };
        let report = quorate_server::init(dir.path(), &options).unwrap();
        let file = &report.nodes[0].config;
        assert_eq!(describe_addresses(file).unwrap(), "HTTP 127.0.0.1:7400");
        assert_eq!(data_dir(file, "node-2").unwrap(), "node-2/data");
        assert_eq!(data_dir(file, "node-4").unwrap(), "");
    }
}

//! `quorate bootstrap`: the queries of `scripts/bootstrap-cluster`. The command is hidden, and may
//! change together with the script.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use quorate_ring::{LayoutSpec, MAX_NODES, MAX_PARTITIONS};
use quorate_server::NodeConfig;

use crate::failure::Failure;
use crate::output::{self, Format};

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

    /// Print the number of nodes per machine for a new cluster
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
    },

    /// Print the addresses at which a machine serves clients
    Addresses {
        /// The machine's configuration file
        config: PathBuf,
    },
}

impl BootstrapArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let answer = match self.query {
            Query::Capacity => quorate_server::host_capacity().to_string(),
            Query::Size {
                capacities,
                regions,
                partitions,
            } => nodes_per_machine(&capacities, regions, partitions).to_string(),
            Query::Addresses { config } => describe_addresses(&config)?,
        };
        match format {
            Format::Json => output::json(&answer),
            Format::Table => output::line(&answer),
        }
    }
}

/// The smallest capacity, reduced to what a layout and its partitions allow. All machines get the
/// same count, because layout changes require a majority of the nodes.
fn nodes_per_machine(capacities: &[usize], regions: NonZeroUsize, partitions: u16) -> usize {
    let machines = capacities.len();
    let machines_per_region = machines.div_ceil(regions.get());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_limited_by_the_smallest_host_and_by_the_layout() {
        let size = |capacities: &[usize], regions, partitions| {
            nodes_per_machine(capacities, NonZeroUsize::new(regions).unwrap(), partitions)
        };
        assert_eq!(size(&[16, 8, 64], 1, MAX_PARTITIONS), 8);
        // 64 partitions allow 19 nodes per region.
        assert_eq!(size(&[16; 3], 1, 64), 6);
        assert_eq!(size(&[16; 7], 2, 64), 4);
        assert_eq!(size(&[16; 30], 1, 64), 1);
        assert_eq!(size(&[128; 16], 4, MAX_PARTITIONS), MAX_NODES / 16);
    }
}

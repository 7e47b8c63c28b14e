//! Stops and starts the nodes of a running [`DevCluster`], and partitions its regions.

use std::collections::BTreeSet;

use quorate_gateway::Experiment;
use quorate_shaper::Link;

use super::DevCluster;
use crate::host::experiments::lock;

impl DevCluster {
    /// Stops or starts nodes and partitions regions to match `wanted`. Blocks until the nodes have
    /// stopped or started.
    pub(super) fn apply_experiment(&mut self, wanted: Experiment) -> Result<(), String> {
        let nodes: BTreeSet<&str> = self.nodes.iter().map(|node| &*node.name).collect();
        let regions: BTreeSet<&str> = self.nodes.iter().map(|node| &*node.region).collect();
        for (given, known) in [(&wanted.stopped, nodes), (&wanted.partitioned, regions)] {
            if let Some(unknown) = given.iter().find(|name| !known.contains(name.as_str())) {
                let known: Vec<&str> = known.into_iter().collect();
                return Err(format!(
                    "unknown name '{unknown}': expected one of {}",
                    known.join(", ")
                ));
            }
        }
        match &self.network {
            Some(network) => {
                for distance in &self.distances {
                    let [one, other] = &distance.between;
                    let link = Link {
                        cut: wanted.partitioned.contains(one) || wanted.partitioned.contains(other),
                        delay: distance.delay,
                        ..Link::default()
                    };
                    network.set_regions(one, other, link);
                }
            }
            None if wanted.partitioned.is_empty() => {}
            None => {
                return Err(
                    "partitioning a region requires simulated links; start the cluster with \
                     `quorate dev --regions eu,us --latency`"
                        .to_owned(),
                );
            }
        }
        for node in &self.nodes {
            if wanted.stopped.contains(&node.name) {
                let stopped = self.running.stop_node(&node.name);
                stopped.map_err(|error| error.to_string())?;
            } else {
                let started = self.running.start_node(&node.name);
                started.map_err(|error| error.to_string())?;
            }
        }
        *lock(&self.experiment) = wanted;
        Ok(())
    }
}

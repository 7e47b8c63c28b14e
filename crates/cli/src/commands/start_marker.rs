//! `quorate found` and `quorate force-start`, which let a node start without an intact peer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_server::{NodeConfig, StartMarker};
use serde_json::json;

use super::server::environment;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Found a new cluster whose nodes start with empty data directories
///
/// A node with an empty data directory waits for its peers, because it may have lost its disk. Run
/// this once, on the machine of one node and as the node's user, before or after the node's start.
/// It is not needed if the nodes use the data directories that `quorate init` created.
///
/// Never run it while any node still has data of the cluster: the cluster would split. A node that
/// knows of such data ignores the command.
#[derive(clap::Args)]
pub(crate) struct Found {
    /// The node's configuration
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Let a restored node serve although no intact peer exists
///
/// A node with a restored data directory waits for a peer that has its original one. If there is
/// none, as in a cluster of one node, run this on the machine of the node with the newest copy, as
/// the node's user. The node then takes its own layout and buckets for the current ones, and the
/// other nodes follow. No data is deleted. A node that does not wait ignores the command.
#[derive(clap::Args)]
pub(crate) struct ForceStart {
    /// The node's configuration
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

impl Found {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        write(
            &self.config,
            StartMarker::Found,
            "found the cluster",
            format,
        )
    }
}

impl ForceStart {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        write(
            &self.config,
            StartMarker::ForceStart,
            "start without an intact peer",
            format,
        )
    }
}

/// Writes the marker for the first node of a configuration. Its neighbours follow it.
fn write(path: &Path, marker: StartMarker, action: &str, format: Format) -> Result<(), Failure> {
    let nodes = NodeConfig::load_all(path, environment(), BTreeMap::new());
    let node = nodes.map_err(Failure::new)?.remove(0);
    marker.write(&node.data_dir).map_err(|error| {
        Failure::new(format!(
            "cannot write to the data directory {}: {error}; run this on the node's machine, as \
             the node's user",
            node.data_dir.display()
        ))
    })?;
    let name = &node.name;
    match format {
        Format::Json => output::json(&json!({ "name": name, "data_dir": node.data_dir })),
        Format::Table => output::line(&format!(
            "{name} is asked to {action}; its log shows the result once it runs"
        )),
    }
}

//! `quorate create-cluster` and `quorate force-start`, which let a node start without an intact
//! peer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use quorate_server::{NodeConfig, StartMarker, StartOutcome, find_founding_evidence};
use serde_json::json;

use super::server::environment;
use crate::failure::Failure;
use crate::output::{self, Format};

/// How long to wait for the node to respond to the marker file. A node normally responds within a
/// second, or within three seconds of its start.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Bootstrap a new cluster from empty data directories
///
/// A node with an empty data directory waits for its peers, because it may have lost its disk. Run
/// this command once, on one node's machine and as that node's user, while the node is running or
/// at most 10 minutes before it starts. The command is not needed if the nodes use the data
/// directories that `quorate init` created.
///
/// Never run this command while any node still has cluster data: doing so causes a split brain. The
/// command fails if local files or a reachable peer show that the cluster exists. If all disks are
/// lost, restore a backup into a new cluster from `quorate init`.
#[derive(clap::Args)]
pub(crate) struct CreateClusterArgs {
    /// Node configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Force a restored node to start without an intact peer
///
/// A node with a restored data directory waits for a peer with intact data. If there is none, as in
/// a single-node cluster, run this command on the node with the newest data, as the node's user.
/// That node's layout and buckets become authoritative for the cluster. No data is deleted. Fails
/// if the node is not waiting. The command expires if the node does not start within 10 minutes.
#[derive(clap::Args)]
pub(crate) struct ForceStartArgs {
    /// Node configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

impl CreateClusterArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let node = oldest_node(&self.config)?;
        if let Some(file) = find_founding_evidence(&node).map_err(Failure::new)? {
            return Err(Failure::new(format!(
                "cluster already exists (see {}); start the other nodes or, if all disks are \
                 lost, restore a backup into a new cluster (docs/operating/backups.md)",
                file.display()
            )));
        }
        submit_marker(&node, StartMarker::Found, "created the cluster", format)
    }
}

impl ForceStartArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let node = oldest_node(&self.config)?;
        let success = "was force-started";
        submit_marker(&node, StartMarker::ForceStart, success, format)
    }
}

/// Loads the configuration of the node with the lowest id, because later ones may not have joined.
/// The machine's other nodes follow that node's decision to start.
fn oldest_node(path: &Path) -> Result<NodeConfig, Failure> {
    let nodes = NodeConfig::load_all(path, environment(), BTreeMap::new());
    Ok(NodeConfig::oldest(nodes.map_err(Failure::new)?).expect("a file has at least one node"))
}

/// Writes the start marker file for the node, and reports the node's response.
fn submit_marker(
    node: &NodeConfig,
    marker: StartMarker,
    success: &str,
    format: Format,
) -> Result<(), Failure> {
    let name = &node.name;
    let dir = &node.data_dir;
    let outcome = marker
        .write(dir)
        .and_then(|()| await_outcome(dir))
        .map_err(|error| {
            Failure::new(format!(
                "failed to access data directory {}: {error}; run this on the node's machine, as \
                 the node's user",
                dir.display()
            ))
        })?;
    let (outcome, text) = match outcome {
        StartOutcome::Accepted => ("accepted", success.to_owned()),
        StartOutcome::Pending => (
            "pending",
            format!(
                "did not respond (command pending, expires in {} minutes); check the node log \
                 for the result before trying another node",
                StartMarker::TTL.as_secs() / 60
            ),
        ),
        StartOutcome::Rejected(reason) => {
            let message = format!("{name} rejected the command: {reason}");
            return Err(Failure::new(message));
        }
    };
    match format {
        Format::Json => output::json(&json!({ "name": name, "data_dir": dir, "outcome": outcome })),
        Format::Table => output::line(&format!("{name} {text}")),
    }
}

/// Waits for the node's response, even if the node is not running, because its service may be
/// starting.
fn await_outcome(data_dir: &Path) -> io::Result<StartOutcome> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        match StartMarker::outcome(data_dir)? {
            StartOutcome::Pending if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            outcome => return Ok(outcome),
        }
    }
}

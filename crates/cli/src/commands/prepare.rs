//! `quorate prepare`: creates the files of a container's nodes, and adds the nodes to the layout.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_access::OPERATOR;
use quorate_server::{Container, saved_revocations};
use quorate_trust::Identity;
use serde_json::json;
use tokio::time::sleep;

use super::{cluster, generation};
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// The delay between attempts to add the nodes to the layout.
const PAUSE: Duration = Duration::from_secs(2);

/// Provision a container's nodes and add them to the cluster
///
/// Run this before `quorate server`, in a separate container because it needs the CA key. Writes
/// NAME.toml and related files to DIR, for as many nodes as each machine in layout.json has. If the
/// nodes are not in that layout, waits until a layout change is possible and applies the join.
/// Start the server immediately afterwards.
///
/// If DIR exists, the command updates the nodes' trusted CAs, and renews each certificate whose
/// renewal is due or that was signed by a previous CA.
#[derive(clap::Args)]
pub(crate) struct PrepareArgs {
    /// Cluster directory created by `quorate init`, or a copy containing layout.json, ca/ca.pem,
    /// ca/ca.key, ca/ca.conf and ca/secret
    cluster: PathBuf,

    /// Directory for the nodes' files and data
    dir: PathBuf,

    /// Container name, such as node-4. The numeric suffix is the node id, or the machine number if
    /// machines have several nodes
    #[arg(long)]
    name: String,

    /// Host name or address to advertise to peers
    #[arg(long)]
    host: String,

    /// Zone (failure domain) for joining nodes [default: the node or machine name]
    #[arg(long)]
    zone: Option<String>,

    /// Also write a client.toml with all roles to this directory (tmpfs recommended)
    #[arg(long, value_name = "DIR")]
    client_dir: Option<PathBuf>,
}

impl PrepareArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let dir = std::path::absolute(&self.dir)
            .map_err(|error| Failure::io("resolve the directory path", &error))?;
        // Treat an empty zone as unset, because Kubernetes passes one if the zone is unknown.
        let zone = self.zone.as_deref().filter(|zone| !zone.is_empty());
        let container =
            Container::new(&self.cluster, &self.name, &self.host, zone).map_err(Failure::new)?;
        let state = runtime::block_on(async {
            // Install signal handlers, because a container's PID 1 ignores unhandled signals.
            let stop = runtime::stop_signal()?;
            tokio::select! {
                state = Box::pin(self.create_or_renew(&container, &dir)) => state,
                signal = stop => Err(Failure::new(format!("stopped by {signal}"))),
            }
        })?;
        let name = &self.name;
        let config = dir.join(format!("{name}.toml"));
        match format {
            Format::Json => output::json(&json!({ "name": name, "config": config })),
            Format::Table => output::line(&format!("{name} {state}: {}", config.display())),
        }
    }

    /// Creates the nodes' files or renews their certificates. Returns a description of the outcome.
    async fn create_or_renew(
        &self,
        container: &Container,
        dir: &Path,
    ) -> Result<&'static str, Failure> {
        let state = if !dir.exists() {
            self.create_node_dir(container, dir).await?;
            "created"
        } else if container.renew(dir).map_err(Failure::new)? {
            "certificate renewed"
        } else {
            "already exists"
        };
        if let Some(client_dir) = &self.client_dir {
            self.write_client(container, client_dir).await?;
        }
        Ok(state)
    }

    /// Creates `dir` atomically, so that it never exists with only some of its nodes or files.
    async fn create_node_dir(&self, container: &Container, dir: &Path) -> Result<(), Failure> {
        let parent = dir.parent().unwrap_or(Path::new("/"));
        let create_temp_dir = || {
            tempfile::tempdir_in(parent).map_err(|error| Failure::io("create directory", &error))
        };
        let authority = container.authority();
        let seeds = container.seeds();
        let nodes = &container.nodes;
        let generations = if container.is_founder {
            let current = generation::current_for_nodes(authority, &seeds, nodes).await;
            // Fall back to generation 0 instead of retrying, because in a new cluster no node is
            // running yet.
            current.unwrap_or_else(|error| {
                output::remark(&format!(
                    "Defaulting to certificate generation 0 (assuming a new cluster): {error}. \
                     If {} was previously revoked, recreate its volume while another node is \
                     running.",
                    self.name
                ));
                vec![0; nodes.len()]
            })
        } else {
            self.retry(|| generation::for_joining_nodes(authority, &seeds, nodes))
                .await
        };
        let staging = create_temp_dir()?;
        let staging_dir = staging.path();
        container
            .write_nodes(staging_dir, &generations)
            .map_err(Failure::new)?;
        if !container.is_founder {
            let scratch = create_temp_dir()?;
            let client_dir = self.client_dir.as_deref().unwrap_or(scratch.path());
            self.write_client(container, client_dir).await?;
            let cluster = ClusterArgs {
                config: Some(client_dir.join("client.toml")),
                endpoints: Vec::new(),
                client_region: None,
            };
            self.retry(|| cluster::add(&cluster, nodes)).await;
        }
        let moved = fs::rename(staging_dir, dir).and_then(|()| fs::File::open(parent)?.sync_all());
        moved.map_err(|error| Failure::io("move files to the node directory", &error))
    }

    async fn write_client(&self, container: &Container, dir: &Path) -> Result<(), Failure> {
        let seeds = container.seeds();
        let cli = Identity::Client(OPERATOR.to_owned());
        let current = generation::current(container.authority(), &seeds, &cli).await;
        // If all pods start simultaneously, no node responds, so derive the certificate generation
        // from the revocations saved on disk. Cap it, so that a forged generation can still be
        // revoked.
        let generation = current.unwrap_or_else(|_| {
            let saved = container.nodes.iter().map(|node| {
                saved_revocations(&self.dir.join(&node.name).join("data")).client(OPERATOR)
            });
            saved.max().unwrap_or(0).min(u64::from(u32::MAX))
        });
        let written = container.write_client(dir, generation);
        written.map_err(Failure::new)
    }

    /// Retries a step of the join until it succeeds, printing the error whenever it changes.
    async fn retry<T, F: Future<Output = Result<T, Failure>>>(&self, step: impl Fn() -> F) -> T {
        let mut last = String::new();
        loop {
            let reason = match step().await {
                Ok(done) => return done,
                Err(failure) => failure.to_string(),
            };
            if reason != last {
                output::remark(&format!("{} cannot join yet: {reason}", self.name));
                last = reason;
            }
            sleep(PAUSE).await;
        }
    }
}

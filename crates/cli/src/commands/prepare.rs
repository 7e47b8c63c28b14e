//! `quorate prepare`: creates a containerized node's files, and adds the node to the layout.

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

/// The delay between attempts to add the node to the layout.
const PAUSE: Duration = Duration::from_secs(2);

/// Provision a containerized node and add it to the cluster
///
/// Run this before `quorate server`, in a separate container because it needs the CA key. Writes
/// NAME.toml and related files to DIR. If the node is not in the initial layout, waits until a
/// layout change is possible and applies the join. Start the node immediately afterwards.
///
/// If DIR exists, the command updates the node's trusted CAs, and renews the node's certificate if
/// renewal is due or the certificate was signed by a previous CA.
#[derive(clap::Args)]
pub(crate) struct PrepareArgs {
    /// Cluster directory created by `quorate init`, or a copy containing layout.json, ca/ca.pem,
    /// ca/ca.key, ca/ca.conf and ca/secret
    cluster: PathBuf,

    /// Directory for the node's files and data
    dir: PathBuf,

    /// Node name; the numeric suffix is the node id, such as 4 for node-4
    #[arg(long)]
    name: String,

    /// Host name or address to advertise to peers
    #[arg(long)]
    host: String,

    /// Zone (failure domain) for a joining node [default: the node name]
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

    /// Creates the node's files or renews its certificate. Returns a description of the outcome.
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

    /// Creates `dir` atomically, so that it never exists with only some of its files.
    async fn create_node_dir(&self, container: &Container, dir: &Path) -> Result<(), Failure> {
        let parent = dir.parent().unwrap_or(Path::new("/"));
        let create_temp_dir = || {
            tempfile::tempdir_in(parent).map_err(|error| Failure::io("create directory", &error))
        };
        let authority = container.authority();
        let seeds = container.seeds();
        let node = &container.node;
        let generation = if container.is_founder {
            let current = generation::current(authority, &seeds, &Identity::Node(node.id.0)).await;
            // Fall back to generation 0 instead of retrying, because in a new cluster no node is
            // running yet.
            current.unwrap_or_else(|error| {
                output::remark(&format!(
                    "Defaulting to certificate generation 0 (assuming a new cluster): {error}. \
                     If {} was previously revoked, recreate its volume while another node is \
                     running.",
                    self.name
                ));
                0
            })
        } else {
            self.retry(|| generation::for_joining_node(authority, &seeds, node.id))
                .await
        };
        let staging = create_temp_dir()?;
        let staging_dir = staging.path();
        container
            .write_node(staging_dir, generation)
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
            self.retry(|| cluster::add(&cluster, node)).await;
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
            let saved = saved_revocations(&self.dir.join(&self.name).join("data"));
            saved.client(OPERATOR).min(u64::from(u32::MAX))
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

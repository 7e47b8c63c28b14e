//! Runs a whole cluster in one process, for trying it out and for development. The nodes are the
//! same as in production, and talk over real sockets. They require no token, and create buckets
//! automatically.

mod experiments;
mod region_latency;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use quorate_gateway::Experiment;
use quorate_ring::{Layout, NodeId, NodeSpec};
use quorate_shaper::Network;
use quorate_storage::disk::Engine;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::config::{ConfigError, NodeConfig};
use crate::host::experiments::{ExperimentRequest, FaultInjectionClient};
use crate::machine::{Machine, NodeFailure, NodeStartError};
use crate::setup::files::{InitError, client_toml};
use crate::setup::init::{assign_region, init_with_nodes};
use crate::start_error::StartError;
pub use region_latency::RegionLatency;

/// The default Redis port.
pub const REDIS_PORT: u16 = 6379;

/// The maximum block cache size per node, kept small because a developer's machine also runs other
/// programs.
const BLOCK_CACHE_BYTES_MAX: usize = 64 << 20;

/// This file marks a directory that [`DevCluster`] created, and records its options.
const OPTIONS_FILE: &str = "dev.json";

/// The cluster to start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DevOptions {
    /// The number of nodes, at least 1.
    pub nodes: u16,
    /// The regions, assigned to the nodes round-robin. Empty for a single region.
    pub regions: Vec<String>,
    /// The simulated latencies between regions. Pairs that are not listed get a typical latency.
    /// `None` disables the simulation.
    pub latency: Option<Vec<RegionLatency>>,
    /// The directory for the cluster's files. An existing cluster in it is reused. `None` uses a
    /// temporary directory, which is removed on shutdown.
    pub data_dir: Option<PathBuf>,
    /// The HTTP port of the first node on 127.0.0.1. The other nodes use the ports after it. 0 lets
    /// the system choose.
    pub http_port: u16,
    /// Like `http_port`, for Redis clients. `None` uses consecutive ports from 6379, or lets the
    /// system choose if one of them is in use or `http_port` is 0.
    pub redis_port: Option<u16>,
}

impl Default for DevOptions {
    /// Three nodes in one region, a temporary directory, and HTTP from port 8080.
    fn default() -> Self {
        DevOptions {
            nodes: 3,
            regions: Vec::new(),
            latency: None,
            data_dir: None,
            http_port: 8080,
            redis_port: None,
        }
    }
}

/// One node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct DevNode {
    /// The node's name.
    pub name: String,
    /// The node's region.
    pub region: String,
    /// The node's HTTP address, `http://host:port`.
    pub url: String,
    /// The node's QUIC address, `host:port`.
    pub quic: String,
    /// The node's address for Redis clients, `host:port`.
    pub redis: String,
}

/// An error starting the cluster. No node is left running.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// The cluster's files could not be created.
    #[error(transparent)]
    Init(#[from] InitError),
    /// A node's configuration is not usable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The options are invalid, or do not match the cluster in the directory.
    #[error("{0}")]
    Options(String),
    /// A file system operation failed.
    #[error("failed to {action} {}: {source}", .path.display())]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A client port is already in use.
    #[error(
        "{node}: TCP {address} is already in use; choose another port with --http-port or \
         --redis-port"
    )]
    TcpPort {
        /// The node's name.
        node: String,
        /// The address.
        address: SocketAddr,
    },
    /// A node did not start.
    #[error("{node}: {source}")]
    Start {
        /// The node's name.
        node: String,
        /// The reason.
        source: StartError,
    },
}

pub(crate) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DevError {
    let path = path.to_owned();
    move |source| DevError::Io {
        action,
        path,
        source,
    }
}

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SavedOptions {
    nodes: u16,
    regions: Vec<String>,
}

/// A running cluster. Dropping it stops all nodes.
#[derive(Debug)]
pub struct DevCluster {
    // Declared before the directory, because fields drop in declaration order, and no node may have
    // files open when the directory is removed.
    running: Machine,
    distances: Vec<RegionLatency>,
    network: Option<Network>,
    /// Fault injection requests forwarded by the nodes.
    requests: mpsc::UnboundedReceiver<ExperimentRequest>,
    experiment: Arc<Mutex<Experiment>>,
    nodes: Vec<DevNode>,
    client_config: PathBuf,
    dir: PathBuf,
    _temporary: Option<TempDir>,
}

impl DevCluster {
    /// Starts a cluster, and creates its files first if there are none. The nodes listen on
    /// 127.0.0.1, for HTTP and Redis clients also on `::1`. They connect within a second.
    ///
    /// # Errors
    ///
    /// Any [`DevError`].
    pub fn start(engine: &'static dyn Engine, options: DevOptions) -> Result<DevCluster, DevError> {
        if options.nodes == 0 {
            return Err(DevError::Options("node count must be at least 1".into()));
        }
        let redis_port = choose_first_redis_port(&options)?;
        let distances = match &options.latency {
            Some(given) => region_latency::latencies_for_all_pairs(&options.regions, given)?,
            None => Vec::new(),
        };
        let (dir, temporary) = match &options.data_dir {
            Some(dir) => (
                std::path::absolute(dir).map_err(io_error("use", dir))?,
                None,
            ),
            None => {
                let temp_dir = tempfile::Builder::new()
                    .prefix("quorate-dev-")
                    .tempdir()
                    .map_err(io_error("create a directory in", &std::env::temp_dir()))?;
                (temp_dir.path().to_owned(), Some(temp_dir))
            }
        };
        prepare(&dir, &options)?;

        let layout_file = dir.join("layout.json");
        let layout = fs::read_to_string(&layout_file).map_err(io_error("read", &layout_file))?;
        let layout: Layout = serde_json::from_str(&layout).map_err(|error| {
            DevError::Options(format!(
                "{}: invalid layout: {error}",
                layout_file.display()
            ))
        })?;
        // With simulated latency, give the nodes new ports, because the simulated links listen at
        // the addresses in the layout.
        let mut network = None;
        let mut quic_ports = Vec::new();
        if !distances.is_empty() {
            // Request twice as many ports, because the free ports may include those in the layout.
            quic_ports = free_udp_ports(2 * options.nodes)?;
            quic_ports.retain(|port| {
                let suffix = format!(":{port}");
                !layout
                    .nodes()
                    .iter()
                    .any(|node| node.quic.ends_with(&suffix))
            });
            network = Some(region_latency::simulate(&distances, &layout, &quic_ports)?);
        }
        let (sender, requests) = mpsc::unbounded_channel();
        let experiment = Arc::default();
        let mut configs = Vec::new();
        for (index, spec) in (0..).zip(layout.nodes()) {
            let address = |first: u16| {
                let port = if first == 0 { 0 } else { first + index };
                format!("127.0.0.1:{port}")
            };
            let mut overrides = BTreeMap::from([
                ("http_listen".to_owned(), address(options.http_port)),
                ("redis_listen".to_owned(), address(redis_port)),
                ("http_authentication".to_owned(), "none".to_owned()),
                ("auto_create_buckets".to_owned(), "true".to_owned()),
            ]);
            if let Some(port) = quic_ports.get(usize::from(index)) {
                overrides.insert("quic_listen".into(), format!("127.0.0.1:{port}"));
            }
            let file = dir.join(format!("{}.toml", spec.name));
            let mut config = NodeConfig::load(&file, [], overrides)?;
            config.frontends.adds_ipv6_loopback = true;
            config.auto_cache_bytes_max = BLOCK_CACHE_BYTES_MAX;
            config.experiments = Some(FaultInjectionClient::new(&spec.name, &sender, &experiment));
            configs.push(config);
        }
        let running = Machine::start(engine, configs).map_err(convert_start_error)?;
        let text = |address: Option<SocketAddr>| address.map_or_default(|at| at.to_string());
        let nodes: Vec<DevNode> = running
            .nodes()
            .iter()
            .zip(layout.nodes())
            .map(|(node, spec)| DevNode {
                name: node.name().to_owned(),
                region: spec.region.clone(),
                url: format!("http://{}", text(node.addresses().http)),
                quic: spec.quic.clone(),
                redis: text(node.addresses().redis),
            })
            .collect();
        // Choose the first region's client configuration if latency is simulated, because every
        // client must then belong to a region.
        let client_config = match options.regions.first() {
            Some(region) if !distances.is_empty() => format!("client-{region}.toml"),
            _ => "client.toml".into(),
        };
        // Update the client URLs, because the HTTP ports may have changed since the last start.
        let urls: Vec<String> = nodes.iter().map(|node| node.url.clone()).collect();
        let mut files = vec![("client.toml".to_owned(), None)];
        if !distances.is_empty() {
            let regions = layout.regions();
            files.extend(regions.map(|region| (format!("client-{region}.toml"), Some(region))));
        }
        for (name, region) in files {
            let path = dir.join(name);
            let text = client_toml(&layout, region, &urls);
            fs::write(&path, text).map_err(io_error("write", &path))?;
        }
        Ok(DevCluster {
            running,
            distances,
            network,
            requests,
            experiment,
            nodes,
            client_config: dir.join(client_config),
            dir,
            _temporary: temporary,
        })
    }

    /// The nodes, in order.
    #[must_use]
    pub fn nodes(&self) -> &[DevNode] {
        &self.nodes
    }

    /// The simulated latencies between regions. Empty if latency is not simulated.
    #[must_use]
    pub fn distances(&self) -> &[RegionLatency] {
        &self.distances
    }

    /// The client configuration. With simulated latency it is for clients in the first region, and
    /// each other region has its own `client-REGION.toml` beside it.
    #[must_use]
    pub fn client_config(&self) -> &Path {
        &self.client_config
    }

    /// The directory with all files of the cluster.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Stops the named node. The shutdown is clean, so its peers are notified immediately. Returns
    /// `false` if no such node is running.
    ///
    /// # Errors
    ///
    /// [`NodeFailure`] if the node had already failed.
    pub fn stop_node(&mut self, name: &str) -> Result<bool, NodeFailure> {
        self.running.stop_node(name)
    }

    /// Waits until any node exits on its own, and returns its name and result. Meanwhile, applies
    /// the fault injection experiments that the nodes receive over HTTP. This method is cancel
    /// safe.
    pub async fn wait(&mut self) -> (String, Result<(), NodeFailure>) {
        loop {
            tokio::select! {
                ended = self.running.wait_for_any() => return ended,
                Some((wanted, done)) = self.requests.recv() => {
                    let _ = done.send(self.apply_experiment(wanted));
                }
            }
        }
    }

    /// Stops all nodes, and removes the directory if it was temporary.
    ///
    /// # Errors
    ///
    /// The first [`NodeFailure`] of a node that had already failed. All other nodes are still
    /// stopped.
    pub fn stop(self) -> Result<(), NodeFailure> {
        self.running.stop()
    }
}

/// Chooses the first Redis port, and checks that the HTTP and Redis port ranges are valid and
/// disjoint.
fn choose_first_redis_port(options: &DevOptions) -> Result<u16, DevError> {
    let nodes = options.nodes;
    let http = options.http_port;
    let overlaps = |redis: u16| http != 0 && redis != 0 && http.abs_diff(redis) < nodes;
    let redis = options.redis_port.unwrap_or_else(|| {
        let mut all = (REDIS_PORT..=u16::MAX).take(nodes.into());
        if http != 0 && !overlaps(REDIS_PORT) && all.all(is_tcp_port_free) {
            REDIS_PORT
        } else {
            0
        }
    });
    let last_port = |port: u16| {
        port.checked_add(nodes - 1).ok_or_else(|| {
            DevError::Options(format!(
                "base port {port} too high for {nodes} nodes (maximum port 65535)"
            ))
        })
    };
    let last_http = last_port(http)?;
    let last_redis = last_port(redis)?;
    if overlaps(redis) {
        return Err(DevError::Options(format!(
            "HTTP ports {http} to {last_http} and Redis ports {redis} to {last_redis} overlap \
             (one port per node); change --http-port or --redis-port"
        )));
    }
    Ok(redis)
}

/// Whether this TCP port is unused on the loopback addresses. Tolerates machines without IPv6.
fn is_tcp_port_free(port: u16) -> bool {
    let ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, port));
    let is_taken = ipv6.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    !is_taken && TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Converts a node's start error. A port conflict gets its own variant, whose message names the
/// flags that change the port.
fn convert_start_error(NodeStartError { node, source }: NodeStartError) -> DevError {
    match source {
        StartError::Tcp { address, source } if source.kind() == io::ErrorKind::AddrInUse => {
            DevError::TcpPort { node, address }
        }
        source => DevError::Start { node, source },
    }
}

/// Creates the cluster's files, or checks that the existing files match the options.
fn prepare(dir: &Path, options: &DevOptions) -> Result<(), DevError> {
    let options_file = dir.join(OPTIONS_FILE);
    let wanted = SavedOptions {
        nodes: options.nodes,
        regions: options.regions.clone(),
    };
    match fs::read_to_string(&options_file) {
        Ok(text) => {
            let found: SavedOptions = serde_json::from_str(&text).map_err(|error| {
                DevError::Options(format!("{}: {error}", options_file.display()))
            })?;
            if found == wanted {
                return Ok(());
            }
            return Err(DevError::Options(format!(
                "cluster topology mismatch in {}: found {} nodes in regions [{}], requested {} \
                 in [{}]; use the original options or another directory",
                dir.display(),
                found.nodes,
                found.regions.join(", "),
                wanted.nodes,
                wanted.regions.join(", ")
            )));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_error("read", &options_file)(error)),
    }
    let ports = free_udp_ports(options.nodes)?;
    let nodes: Vec<NodeSpec> = (0..options.nodes)
        .zip(ports)
        .map(|(index, quic)| {
            let http = if options.http_port == 0 {
                quic
            } else {
                options.http_port + index
            };
            let name = format!("node-{}", index + 1);
            NodeSpec {
                id: NodeId(u64::from(index) + 1),
                region: assign_region(&options.regions, usize::from(index)),
                zone: name.clone(),
                name,
                weight: 1,
                quic: format!("127.0.0.1:{quic}"),
                http: format!("127.0.0.1:{http}"),
                machine: None,
            }
        })
        .collect();
    init_with_nodes(dir, nodes)?;
    let text = serde_json::to_string(&wanted).expect("options are serializable");
    fs::write(&options_file, text).map_err(io_error("write", &options_file))
}

/// The range from which QUIC ports are chosen. It is below the system's ephemeral ports, so a port
/// that is free now and saved to a file is likely to be free at the next start too.
const PORTS: std::ops::Range<u16> = 16_000..32_000;

/// Finds distinct UDP ports that are free at this moment.
fn free_udp_ports(count: u16) -> Result<Vec<u16>, DevError> {
    // Each call starts its search at a different port, both within a process and across processes.
    static TRIED: AtomicU16 = AtomicU16::new(0);
    let start = std::process::id().wrapping_mul(89);
    let range_len = u32::from(PORTS.end - PORTS.start);
    let mut sockets = Vec::new();
    let mut ports = Vec::new();
    for _ in PORTS {
        if ports.len() == usize::from(count) {
            break;
        }
        let tried = u32::from(TRIED.fetch_add(1, Ordering::Relaxed));
        let offset = (start % range_len + tried) % range_len;
        let port = PORTS.start + u16::try_from(offset).expect("offset is within the port range");
        if let Ok(socket) = UdpSocket::bind(("127.0.0.1", port)) {
            sockets.push(socket);
            ports.push(port);
        }
    }
    if ports.len() < usize::from(count) {
        return Err(DevError::Options(format!(
            "not enough free UDP ports between {} and {}: {count} required, {} available",
            PORTS.start,
            PORTS.end - 1,
            ports.len()
        )));
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use quorate_rocks::RocksEngine;

    use super::*;

    #[test]
    fn wait_returns_the_name_of_the_exited_node() {
        let options = DevOptions {
            http_port: 0,
            ..DevOptions::default()
        };
        let mut cluster = DevCluster::start(&RocksEngine, options).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            let timeout = std::time::Duration::from_millis(50);
            let none = tokio::time::timeout(timeout, cluster.wait()).await;
            assert!(none.is_err(), "no node should have ended: {none:?}");
            let second = cluster.running.nodes().get(1);
            second.expect("two nodes run").request_stop();
            assert_eq!(cluster.wait().await, ("node-2".to_owned(), Ok(())));
        });
    }

    #[test]
    fn error_names_the_occupied_port_of_a_simulated_link() {
        let dir = tempfile::tempdir().unwrap();
        let options = DevOptions {
            regions: vec!["eu".into(), "us".into()],
            latency: Some(Vec::new()),
            data_dir: Some(dir.path().to_owned()),
            http_port: 0,
            ..DevOptions::default()
        };
        prepare(dir.path(), &options).unwrap();
        let layout = fs::read_to_string(dir.path().join("layout.json")).unwrap();
        let layout: Layout = serde_json::from_str(&layout).unwrap();
        let address = &layout.nodes()[1].quic;
        let _taken = UdpSocket::bind(address).unwrap();
        let error = DevCluster::start(&RocksEngine, options)
            .unwrap_err()
            .to_string();
        let expected = format!("node-2: UDP {address} is already in use; stop the process");
        assert!(error.starts_with(&expected), "{error}");
    }
}

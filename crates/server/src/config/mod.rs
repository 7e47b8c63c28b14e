//! The configuration of a node, or of all nodes of a machine: one TOML file. An environment
//! variable or a command-line flag can override every key.
//!
//! A file for several nodes has a table `[nodes.NAME]` for each of them. Keys outside of these
//! tables are for all nodes.
//!
//! Later sources win: first the file, then the environment (`QUORATE_` and the key in capitals),
//! then flags. Unknown keys are errors, because ignoring a mistyped `durability` would lose data.
//! Relative paths in the file are relative to the file's directory. All other relative paths are
//! relative to the current directory.

mod backups;
mod check;
mod error;
mod http;
mod keys;
mod reserve;
mod shared;
mod size;
mod sizes;
mod values;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::host::experiments::ExperimentClient;
use crate::host::neighbours::Neighbours;

pub use backups::BackupConfig;
pub use check::Checked;
pub use error::{ConfigError, Origin};
pub use http::HttpConfig;
pub use keys::{KEYS, Key};
pub use reserve::DiskReserve;
pub(crate) use shared::settings_of_nodes;

/// When a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// When the write is on disk.
    Fsync,
    /// When the operating system has the write. It survives a crash of the process, but not a power
    /// failure.
    Os,
}

/// The network between the nodes. It determines the timeouts between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Network {
    /// One data centre or region: round trips of a few milliseconds.
    Lan,
    /// Several regions: round trips of a few hundred milliseconds.
    Wan,
}

/// The format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON document per line, for programs.
    Json,
}

impl std::str::FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err(
                "write \"text\" (for people) or \"json\" (one document per line, for programs)"
                    .to_owned(),
            ),
        }
    }
}

/// A node's complete and well-formed configuration. [`NodeConfig::check`] checks whether it is
/// usable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeConfig {
    /// The file it was read from.
    pub file: PathBuf,
    /// This node's name in the layout.
    pub name: String,
    /// This node's data directory. The node creates it at its first start.
    pub data_dir: PathBuf,
    /// The UDP address on which the node listens for other nodes and for native clients.
    pub quic_listen: SocketAddr,
    /// How the node serves HTTP.
    pub http: HttpConfig,
    /// The address at which other nodes reach this node over QUIC, `host:port`, if it differs from
    /// the address in the layout.
    pub advertise: Option<String>,
    /// Addresses of other nodes of the cluster, `host:port`, for discovery.
    pub seeds: Vec<String>,
    /// The network between the nodes. `None` chooses it from the number of regions.
    pub network: Option<Network>,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// The file with the layout for the node's first start, JSON.
    pub layout: PathBuf,
    /// The file that describes this node, for a node that the layout does not contain.
    pub node: Option<PathBuf>,
    /// The file of the secret that authenticates contexts.
    pub secret: PathBuf,
    /// The cluster's CA certificate.
    pub ca: PathBuf,
    /// This node's certificate.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The directory of the CA, if this node renews the certificates of all nodes.
    pub authority: Option<PathBuf>,
    /// How long the certificates that this node signs are valid.
    pub certificates_valid: Duration,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// The maximum number of siblings after a put.
    pub max_siblings: usize,
    /// The memory from which the sizes of caches, buffers and queues follow, in bytes. `None` is
    /// this node's share of the machine or the container.
    pub memory_bytes: Option<usize>,
    /// The size of the cache for blocks read from disk, in bytes. `None` follows from the memory.
    pub block_cache_bytes: Option<usize>,
    /// The maximum size of this cache if it follows from the memory.
    pub(crate) auto_cache_bytes_max: usize,
    /// The maximum number of requests that this node coordinates at once.
    pub requests_max: usize,
    /// The maximum percentage of reads that are hedged: one more replica is asked because another
    /// is slow.
    pub hedge_percent: usize,
    /// How much of the disk background work may use, in bytes per second. Hinted handoff, read
    /// repair, garbage collection of tombstones and backups may each use this much.
    pub background_bytes_per_second: usize,
    /// The maximum rate of anti-entropy traffic, sent and received, in bytes per second. It also
    /// limits copies of partitions from other regions.
    pub anti_entropy_bytes_per_second: usize,
    /// The maximum rate at which the node copies whole partitions from its own region, in bytes per
    /// second.
    pub copy_bytes_per_second: usize,
    /// For tests: the interval of anti-entropy, of the scrub, and of the garbage collection of
    /// tombstones. `None` if each has its own.
    pub(crate) test_interval: Option<Duration>,
    /// The disk space that must stay free. With less, the node rejects writes that add a value.
    pub disk_reserve: DiskReserve,
    /// Requests that take at least this long are logged. `None` logs none.
    pub slow_request: Option<Duration>,
    /// The format of the log. The node does not set up logging; the program that starts the node
    /// does.
    pub log_format: LogFormat,
    /// The URL of the OpenTelemetry collector for traces and metrics, without a `/` at the end.
    pub otlp_endpoint: Option<String>,
    /// The percentage of requests that are traced if their clients do not decide it.
    pub otlp_sample_percent: usize,
    /// How the node makes backups. `None` if it makes none.
    pub backups: Option<BackupConfig>,
    /// Sends experiments to the cluster, in a [`DevCluster`](crate::DevCluster).
    pub(crate) experiments: Option<ExperimentClient>,
    /// The number of nodes in its process, including this one.
    pub(crate) nodes_in_process: usize,
    /// The other nodes of its process. `None` if there are none.
    pub(crate) neighbours: Option<Neighbours>,
}

impl NodeConfig {
    /// Like [`NodeConfig::load_all`], for a file with only one node. Other nodes are ignored.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`].
    pub fn load(
        path: &Path,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Self, ConfigError> {
        let mut nodes = Self::load_all(path, env, overrides)?;
        Ok(nodes.remove(0))
    }

    /// Reads the configurations of all nodes in a file. Reads the file, then the `QUORATE_…`
    /// variables in `env`, then `overrides`, which maps keys to values as given by flags.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`]. It names the source, the key and the remedy. An unknown `QUORATE_…`
    /// variable is an error too, unless it belongs to another command or Kubernetes sets it for a
    /// service.
    pub fn load_all(
        path: &Path,
        env: impl IntoIterator<Item = (String, String)>,
        overrides: BTreeMap<String, String>,
    ) -> Result<Vec<Self>, ConfigError> {
        values::load(path, env, overrides)
    }

    /// Reads all files that the configuration names, and checks that they are consistent:
    /// - The layout or `node` contains this node.
    /// - The certificate belongs to this node and this cluster.
    /// - The secret is well-formed.
    ///
    /// # Errors
    ///
    /// Any [`ConfigError`]. This function changes no file.
    pub fn check(&self) -> Result<Checked, ConfigError> {
        check::check(self)
    }
}

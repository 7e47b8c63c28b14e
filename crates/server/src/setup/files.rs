//! The files of nodes and clients. [`init()`](crate::init()), [`enroll()`](crate::enroll()) and
//! [`Container`](crate::Container) choose the nodes, and this module writes their files.
//!
//! ```text
//!   DIR/layout.json        the first layout; every node has a copy
//!   DIR/members.json       the latest known membership; created after the first layout change
//!   DIR/ca/ca.pem, ca.key  the CA; its key enrolls nodes and renews certificates, and stays here
//!   DIR/ca/ca.conf         the cluster id and the certificate lifetime
//!   DIR/ca/secret          the cluster's context secret; every node has a copy
//!   DIR/ca/first-token.hash  the hash of the first token; every node's configuration has a copy
//!   DIR/ca/nodes/          descriptions of all nodes, so that no id is assigned twice
//!   DIR/node-1.toml        the first node's configuration, which refers to these files:
//!   DIR/node-1/ca.pem, layout.json, node.json, node.key, node.pem, secret
//!   DIR/node-1/data/       its data; `init` creates it with a founding marker
//!   DIR/node-1/FOUNDED     written by the node once the cluster exists
//!   DIR/client.toml, client/ca.pem, client.pem, client.key
//!   DIR/client/token.header  the first token
//! ```
//!
//! A node's host needs only the node's `.toml` file and directory. If machines have several nodes,
//! there is one `.toml` file for each machine, such as `machine-1.toml`.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_access::FirstToken;
use quorate_protocol::read_text;
use quorate_report::{group_in_order, is_loopback};
use quorate_ring::{Layout, LayoutError, NodeSpec};
use quorate_transport::{CaError, CertificateAuthority, Identity, PendingKey};
use quorate_trust::CertificatePaths;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::first_token::{self, TOKEN_FILE};

/// The default certificate lifetime, which equals the CA's. Nothing renews certificates unless a
/// node has the CA's key, and a long lifetime is better than a cluster whose nodes suddenly reject
/// each other.
pub(crate) const VALIDITY: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The subdirectory of the CA directory that holds the description of every enrolled node.
pub(crate) const NODE_REGISTRY_DIR: &str = "nodes";

/// Returns the shared settings of a new cluster's nodes.
pub(crate) fn first_settings(first_token: Option<&FirstToken>) -> String {
    let mut settings = r#"# When a write is acknowledged:
# "fsync": after syncing to disk.
# "os": after writing to the page cache.
durability = "fsync"
"#
    .to_owned();
    if let Some(hash) = first_token {
        settings.push_str(&format!(
            "\n# The hash of the token in {TOKEN_FILE}.\nfirst_token_hash = \"{hash}\"\n"
        ));
    }
    settings
}

/// Why the files of a cluster, a node or a client could not be created.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The directory already contains a cluster.
    #[error("{} already contains a cluster (found {}), no changes were made; \
             choose another directory, or start it with `quorate server --config`",
            .dir.display(), .found)]
    Exists {
        /// The directory.
        dir: PathBuf,
        /// The existing cluster file that was found.
        found: String,
    },
    /// The options are invalid.
    #[error("{0}")]
    Options(String),
    /// The nodes do not form a valid layout.
    #[error("invalid layout: {0}")]
    Layout(#[from] LayoutError),
    /// A certificate could not be created.
    #[error(transparent)]
    Ca(#[from] CaError),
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
}

pub(crate) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InitError {
    let path = path.to_owned();
    move |source| InitError::Io {
        action,
        path,
        source,
    }
}

/// The files and addresses of a new node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct NodeFiles {
    /// The node's name.
    pub name: String,
    /// The node's configuration file. Nodes on the same machine may share one.
    pub config: PathBuf,
    /// The file that describes the node.
    pub node: PathBuf,
    /// The node's data directory, which holds no data yet.
    pub data_dir: PathBuf,
    /// The node's QUIC address, `host:port`.
    pub quic: String,
    /// The HTTP address of the node or of its machine, `host:port`.
    pub http: String,
}

impl NodeFiles {
    /// The files that [`ClusterFiles::write_nodes`] writes.
    pub(crate) fn new(dir: &Path, config: &str, node: &NodeSpec) -> NodeFiles {
        let own = dir.join(&node.name);
        NodeFiles {
            name: node.name.clone(),
            config: dir.join(format!("{config}.toml")),
            node: own.join("node.json"),
            data_dir: own.join("data"),
            quic: node.quic.clone(),
            http: node.http.clone(),
        }
    }
}

/// The file contents shared by all nodes of a cluster.
pub(crate) struct ClusterFiles {
    pub(crate) authority: CertificateAuthority,
    /// The first layout.
    pub(crate) layout: Layout,
    /// The contents of the file with the context secret.
    pub(crate) secret: String,
    /// The settings that the nodes share, as lines of TOML.
    pub(crate) settings: String,
    /// The lines that replace the default HTTP address.
    pub(crate) frontends: Option<String>,
}

impl ClusterFiles {
    /// Reads the files of a cluster from the directory that [`init()`](crate::init()) created. In a
    /// container, the files of `ca` may be beside the layout.
    pub(crate) fn read(dir: &Path) -> Result<ClusterFiles, InitError> {
        let within = dir.join("ca");
        let ca = if within.is_dir() {
            within.as_path()
        } else {
            dir
        };
        let secret = ca.join("secret");
        Ok(ClusterFiles {
            authority: CertificateAuthority::load(ca)?,
            layout: read_json(&dir.join("layout.json"))?,
            secret: read_text(&secret).map_err(io_error("read", &secret))?,
            settings: first_settings(first_token::load(ca)?.as_ref()),
            frontends: None,
        })
    }

    /// Writes the directory with a node's key and its copies of the cluster's files.
    pub(crate) fn write_node_dir(
        &self,
        dir: &Path,
        node: &NodeSpec,
        generation: u64,
    ) -> Result<(), InitError> {
        let own = dir.join(&node.name);
        make_dir(&own)?;
        write(&own.join("ca.pem"), self.authority.certificate_pem(), 0o644)?;
        write_json(&own.join("layout.json"), &self.layout)?;
        write_json(&own.join("node.json"), node)?;
        write(&own.join("secret"), &self.secret, 0o600)?;
        let identity = Identity::Node(node.id.0);
        let valid = self.authority.lifetime();
        write_identity(&own, &self.authority, &identity, generation, valid)
    }

    /// Writes the configuration `config.toml`, and a directory for each of its nodes. One process
    /// runs all of these nodes.
    pub(crate) fn write_nodes(
        &self,
        dir: &Path,
        config: &str,
        nodes: &[&NodeSpec],
    ) -> Result<(), InitError> {
        for node in nodes {
            self.write_node_dir(dir, node, 0)?;
        }
        self.write_config(dir, config, nodes)
    }

    /// Writes the configuration `config.toml`.
    pub(crate) fn write_config(
        &self,
        dir: &Path,
        config: &str,
        nodes: &[&NodeSpec],
    ) -> Result<(), InitError> {
        let text = render_node_toml(nodes, &self.settings, self.frontends.as_deref());
        write(&dir.join(format!("{config}.toml")), &text, 0o644)
    }
}

/// Adds a node to the CA's node registry. Fails if its id is already registered: an id is never
/// reused, because it identifies a node's data long after the node has left.
pub(crate) fn register_node(ca: &Path, node: &NodeSpec) -> Result<(), InitError> {
    let dir = ca.join(NODE_REGISTRY_DIR);
    fs::create_dir_all(&dir).map_err(io_error("make", &dir))?;
    let path = dir.join(format!("{}.json", node.id.0));
    // A file truncated by a crash or a full disk would break all later commands, so link it into
    // place only once it is complete.
    let staging = create_staging_dir(ca)?;
    let staged = staging.path().join("node.json");
    write_json(&staged, node)?;
    fs::hard_link(&staged, &path).map_err(io_error("write", &path))?;
    fs::File::open(&dir)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error("sync", &dir))
}

/// Writes a new key and its certificate. For an external CA, a signing request takes the place of
/// the certificate.
pub(crate) fn write_identity(
    dir: &Path,
    authority: &CertificateAuthority,
    identity: &Identity,
    generation: u64,
    valid: Duration,
) -> Result<(), InitError> {
    let files = match identity {
        Identity::Node(_) => CertificatePaths::in_dir(dir, "node"),
        Identity::Client(_) => CertificatePaths::in_dir(dir, "client"),
    };
    if authority.is_external() {
        let key = PendingKey::generate()?;
        let request = authority.external_request(&key, identity, generation)?;
        write(&files.key, &key.pem(), 0o600)?;
        return write(&files.request(), &request, 0o644);
    }
    let issued = authority.issue_enrolled(identity, generation, valid)?;
    Ok(issued.save(&files.certificate, &files.key)?)
}

/// The configuration of one node, or of all nodes of a machine.
fn render_node_toml(nodes: &[&NodeSpec], settings: &str, frontends: Option<&str>) -> String {
    let names: Vec<&str> = nodes.iter().map(|node| &*node.name).collect();
    let (scope, http_key) = match names.len() {
        1 => ("", "http_listen"),
        _ => (
            "# These nodes run in one process. Top-level keys apply to all of them.\n",
            "machine_http_listen",
        ),
    };
    let default_frontends = format!(
        "# Loopback only. Remote access requires http_certificate and http_key.\n\
         {http_key} = \"{}\"\n",
        nodes[0].http
    );
    let mut text = format!(
        r#"# Quorate configuration for {}. Paths are relative to this file.
# Every key can also be set by an environment variable, such as QUORATE_DURABILITY.
# `quorate server --config FILE --check-config` validates and summarizes this file.
{scope}
{settings}
{}"#,
        names.join(", "),
        frontends.unwrap_or(&default_frontends)
    );
    for node in nodes {
        let name = &node.name;
        let heading = match names.len() {
            1 => format!("name = \"{name}\""),
            _ => format!("[nodes.{name}]"),
        };
        text.push_str(&format!(
            r#"
{heading}
data_dir = "{name}/data"
quic_listen = "{}"
layout = "{name}/layout.json"
# Node description, used until the node joins a layout.
node = "{name}/node.json"
secret = "{name}/secret"
ca = "{name}/ca.pem"
certificate = "{name}/node.pem"
key = "{name}/node.key"
"#,
            quic_listen_address(&node.quic)
        ));
    }
    text
}

/// Returns the listen address for a node's advertised `address`. An IP address is used as is. A
/// host name maps to the wildcard address, because it may resolve to IPv4 or IPv6.
fn quic_listen_address(address: &str) -> String {
    match (address.parse::<SocketAddr>(), address.rsplit_once(':')) {
        (Err(_), Some((_, port))) => format!("[{}]:{port}", Ipv6Addr::UNSPECIFIED),
        _ => address.to_owned(),
    }
}

pub(super) fn node_url(node: &NodeSpec) -> String {
    format!("http://{}", node.http)
}

/// Writes the configuration of a client with a new certificate: `client.toml` and the directory
/// `client`.
pub(crate) fn write_client(
    dir: &Path,
    authority: &CertificateAuthority,
    name: &str,
    generation: u64,
    valid: Duration,
    layout: &Layout,
) -> Result<(), InitError> {
    let own = dir.join("client");
    make_dir(&own)?;
    write(&own.join("ca.pem"), authority.certificate_pem(), 0o644)?;
    let identity = Identity::Client(name.to_owned());
    write_identity(&own, authority, &identity, generation, valid)?;
    // List HTTP URLs only for a local cluster, because other machines cannot reach the HTTP
    // addresses in the layout.
    let nodes = layout.nodes();
    let urls: Vec<String> = if nodes.iter().all(|node| is_loopback(&node.quic)) {
        nodes.iter().map(node_url).collect()
    } else {
        Vec::new()
    };
    let text = client_toml(layout, None, &urls);
    write(&dir.join("client.toml"), &text, 0o644)
}

/// A client's configuration. The endpoints alternate between regions and between machines. A client
/// dials the first few, so it finds the cluster quickly even if a region or a machine is down. The
/// endpoints in the client's own `region` come first.
///
/// `urls` are the HTTP API URLs, in the order of the layout's nodes. Only one region's URLs are
/// written, because an HTTP client moves on to its next URL whenever a node is slow.
pub(crate) fn client_toml(layout: &Layout, region: Option<&str>, urls: &[String]) -> String {
    let regions: Vec<&str> = layout.regions().collect();
    let mut endpoints: Vec<(usize, &NodeSpec)> = Vec::new();
    for region in &regions {
        let nodes = layout.nodes().iter().filter(|n| n.region == *region);
        let machines = group_in_order(nodes, |node| node.machine_name());
        for (index, machine) in machines.iter().enumerate() {
            endpoints.extend(
                (index..)
                    .step_by(machines.len())
                    .zip(machine.iter().copied()),
            );
        }
    }
    endpoints.sort_by_key(|(turn, node)| (Some(&*node.region) != region, *turn));
    let lines: String = endpoints
        .iter()
        .map(|(_, node)| match regions.len() {
            1 => format!("    {:?},\n", node.quic),
            _ => format!("    {:?}, # {}\n", node.quic, node.region),
        })
        .collect();
    let line = match region {
        Some(region) => format!("region = {region:?}"),
        None => format!("#region = {:?}", regions.first().unwrap_or(&"")),
    };
    let nodes = layout.nodes();
    let region_of_urls = region.unwrap_or(&nodes[0].region);
    let mut distinct_urls = Vec::new();
    for (url, node) in urls.iter().zip(nodes) {
        if node.region == region_of_urls && !distinct_urls.contains(&url) {
            distinct_urls.push(url);
        }
    }
    let region = match regions.len() {
        0 | 1 => String::new(),
        _ => format!(
            "\n# Preferred region: one of {}. Requests fail over to the nearest region while it \
             is down.\n# By default, the client uses the region with the lowest round-trip \
             time, and the CLI uses\n# that of the first endpoint. QUORATE_REGION overrides \
             this setting.\n{line}\n\n# Set to false to disable failover, as locks with \
             local_conditions require.\n# Requires `region`.\n#region_failover = false\n",
            regions.join(", ")
        ),
    };
    let urls = match &distinct_urls[..] {
        [] => "#urls = [\"https://db.example.org\"]".to_owned(),
        urls => format!("urls = {urls:?}"),
    };
    format!(
        "# Client configuration. Use with `quorate get --config FILE ...` or \
         QUORATE_CONFIG=FILE.\n\nendpoints = [\n{lines}]\nca = \"client/ca.pem\"\ncertificate = \
         \"client/client.pem\"\nkey = \"client/client.key\"\n\n# HTTP API URLs for the Python \
         client. List nodes from a single region.\n# It sends them the token in {TOKEN_FILE}, if \
         that file exists.\n{urls}\n{region}"
    )
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, InitError> {
    let text = read_text(path).map_err(io_error("read", path))?;
    serde_json::from_str(&text)
        .map_err(|error| InitError::Options(format!("failed to parse {}: {error}", path.display())))
}

pub(crate) fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<(), InitError> {
    let json = serde_json::to_string(value).expect("layouts and nodes are serializable");
    write(path, &format!("{json}\n"), 0o644)
}

/// Writes a new file.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<(), InitError> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    options
        .open(path)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })
        .map_err(io_error("write", path))
}

pub(crate) fn make_dir(path: &Path) -> Result<(), InitError> {
    fs::DirBuilder::new()
        .mode(0o700)
        .create(path)
        .map_err(io_error("make", path))
}

/// A temporary directory for new files. [`move_into`] moves them into place, so a failure before
/// that changes nothing.
pub(crate) fn create_staging_dir(dir: &Path) -> Result<TempDir, InitError> {
    tempfile::Builder::new()
        .prefix(".quorate-new-")
        .tempdir_in(dir)
        .map_err(io_error("create a directory in", dir))
}

/// Moves staged files into a directory, either all or none. The layout is moved last, because its
/// presence marks a complete cluster.
pub(crate) fn move_into(staged: &Path, dir: &Path) -> Result<(), InitError> {
    let entries = fs::read_dir(staged).map_err(io_error("read", staged))?;
    let mut names: Vec<_> = entries
        .map(|entry| entry.map(|entry| entry.file_name()))
        .collect::<Result<_, _>>()
        .map_err(io_error("read", staged))?;
    names.sort_by_key(|name| name == "layout.json");
    let mut moved: Vec<PathBuf> = Vec::new();
    for name in names {
        let to = dir.join(&name);
        if let Err(source) = fs::rename(staged.join(&name), &to) {
            for path in moved {
                let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
            }
            return Err(io_error("move files to", &to)(source));
        }
        moved.push(to);
    }
    // Sync the directory, so that the new names survive a power failure. The CA's key cannot be
    // created again.
    fs::File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error("sync", dir))
}

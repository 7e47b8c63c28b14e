//! Creates the files of a new cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_access::{FirstToken, OPERATOR};
use quorate_node::max_feature_level;
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use quorate_transport::CertificateAuthority;
use rand::Rng;
use serde::Serialize;

use super::addresses::{addresses, assign_machine_address};
use super::files::{
    ClusterFiles, InitError, NodeFiles, VALIDITY, create_staging_dir, first_settings, io_error,
    move_into, register_node, write, write_client, write_json,
};
use super::first_token::{self, TOKEN_FILE};
use crate::feature_levels::feature_levels;
use crate::host::start_marker::StartMarker;

/// The cluster to create.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitOptions {
    /// The number of nodes, at least 1. They are named `node-1` and so on.
    pub nodes: u16,
    /// The regions, assigned to the machines round-robin. Empty for a single region named `local`.
    pub regions: Vec<String>,
    /// The zones, assigned to the machines of each region round-robin. Empty for one per machine.
    pub zones: Vec<String>,
    /// The number of nodes on each machine. `nodes` is a multiple of it.
    pub nodes_per_machine: u16,
    /// The number of partitions. `None` uses [`LayoutSpec::partitions_for`].
    pub partitions: Option<u16>,
    /// The host at which all nodes are reached, or one host for each machine, in order. Hosts are
    /// given without a port.
    pub hosts: Vec<String>,
    /// Node I (counted from 1) uses this port + I for QUIC, and for HTTP if it has a machine of its
    /// own. Other machines use this port for HTTP, or the next lower ones if they share a host.
    pub base_port: u16,
    /// The cluster's certificate lifetime. No certificate outlives the CA.
    pub valid: Duration,
    /// The directory of an existing CA: `ca.pem`, and `ca.key` unless certificates are signed
    /// elsewhere. `None` creates a CA.
    pub ca: Option<PathBuf>,
}

impl Default for InitOptions {
    /// Three nodes in one region on this machine, from port 7401.
    fn default() -> Self {
        InitOptions {
            nodes: 3,
            regions: Vec::new(),
            zones: Vec::new(),
            nodes_per_machine: 1,
            partitions: None,
            hosts: vec!["127.0.0.1".into()],
            base_port: 7400,
            valid: VALIDITY,
            ca: None,
        }
    }
}

/// The files and addresses of a new cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct InitReport {
    /// The cluster's id in hexadecimal.
    pub cluster: String,
    /// The configuration file for clients.
    pub client: PathBuf,
    /// The file with the first token, as an HTTP header.
    pub token_file: PathBuf,
    /// The number of partitions, which can never change.
    pub partitions: u16,
    /// How many nodes per region can share the partitions evenly.
    pub max_nodes_per_region: usize,
    /// The nodes, in order.
    pub nodes: Vec<NodeFiles>,
    /// The HTTP address of each machine that runs several nodes, by machine name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub machine_http: BTreeMap<String, String>,
}

/// Creates a cluster's files in a directory. The directory may exist, but must not contain a
/// cluster.
///
/// # Errors
///
/// [`InitError`]. A failure leaves no files.
pub fn init(dir: &Path, options: &InitOptions) -> Result<InitReport, InitError> {
    create(dir, plan_nodes(dir, options)?, options)
}

/// Like [`init()`], for given nodes. Each machine listens at the HTTP address of its first node.
///
/// # Errors
///
/// The same as for [`init()`].
pub fn init_with_nodes(dir: &Path, nodes: Vec<NodeSpec>) -> Result<InitReport, InitError> {
    create(dir, nodes, &InitOptions::default())
}

fn create(
    dir: &Path,
    nodes: Vec<NodeSpec>,
    options: &InitOptions,
) -> Result<InitReport, InitError> {
    let dir = std::path::absolute(dir).map_err(io_error("use", dir))?;
    for node in &nodes {
        check_name(&node.name)?;
    }
    let mut rng = rand::rng();
    let mut id = [0; 16];
    rng.fill_bytes(&mut id);
    let cluster = ClusterId(u128::from_be_bytes(id));
    let authority = match &options.ca {
        Some(ca) => CertificateAuthority::import(ca, cluster.0)?,
        None => CertificateAuthority::create(cluster.0)?,
    };
    let partitions = options
        .partitions
        .unwrap_or_else(|| LayoutSpec::partitions_for(&nodes));
    let valid = options.valid;
    let (first_token, token) = FirstToken::generate(rand::random());
    let files = ClusterFiles {
        authority: authority.with_lifetime(valid),
        layout: Layout::first(
            cluster,
            LayoutSpec {
                partitions,
                ..LayoutSpec::new(max_feature_level(feature_levels()), nodes)
            },
        )?,
        secret: new_secret(&mut rng),
        settings: first_settings(Some(&first_token)),
        frontends: None,
    };
    // Nodes on the same machine share one configuration file.
    let mut configs: BTreeMap<&str, Vec<&NodeSpec>> = BTreeMap::new();
    for node in files.layout.nodes() {
        configs.entry(node.machine_name()).or_default().push(node);
    }
    check_no_cluster(&dir, &configs)?;

    let parent = dir.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(parent).map_err(io_error("make", parent))?;
    let staging = create_staging_dir(parent)?;
    let staged = staging.path();
    let ca = staged.join("ca");
    files.authority.save(&ca)?;
    write(&ca.join("secret"), &files.secret, 0o600)?;
    for (config, nodes) in &configs {
        files.write_nodes(staged, config, nodes)?;
        for node in nodes {
            register_node(&ca, node)?;
            // Skip the start marker for a configuration in /etc. Its data directory is in /var/lib,
            // which belongs to another user.
            if !dir.starts_with("/etc") {
                let data_dir = NodeFiles::new(staged, config, node).data_dir;
                let marked = StartMarker::Init.write(&data_dir);
                marked.map_err(io_error("create", &data_dir))?;
            }
        }
    }
    write_client(staged, &files.authority, OPERATOR, 0, valid, &files.layout)?;
    first_token::save(staged, &first_token, &token)?;
    write_json(&staged.join("layout.json"), &files.layout)?;
    fs::create_dir_all(&dir).map_err(io_error("make", &dir))?;
    move_into(staged, &dir)?;
    let nodes = files.layout.nodes().iter();
    Ok(InitReport {
        cluster: cluster.to_string(),
        client: dir.join("client.toml"),
        token_file: dir.join(TOKEN_FILE),
        partitions,
        max_nodes_per_region: LayoutSpec::max_nodes_per_region(partitions),
        nodes: nodes
            .map(|node| NodeFiles::new(&dir, node.machine_name(), node))
            .collect(),
        machine_http: configs
            .iter()
            .filter(|(_, nodes)| nodes.len() > 1)
            .map(|(name, nodes)| ((*name).to_owned(), nodes[0].http.clone()))
            .collect(),
    })
}

fn plan_nodes(dir: &Path, options: &InitOptions) -> Result<Vec<NodeSpec>, InitError> {
    if options.nodes == 0 {
        return Err(InitError::Options("node count must be at least 1".into()));
    }
    if options.base_port.checked_add(options.nodes).is_none() {
        return Err(InitError::Options(format!(
            "base port {} too high for {} nodes (maximum port 65535)",
            options.base_port, options.nodes
        )));
    }
    let per_machine = options.nodes_per_machine;
    if per_machine == 0 || !options.nodes.is_multiple_of(per_machine) {
        return Err(InitError::Options(format!(
            "node count ({}) must be a multiple of nodes per machine ({per_machine})",
            options.nodes
        )));
    }
    let hosts = &options.hosts;
    let machines = options.nodes / per_machine;
    if hosts.len() != 1 && hosts.len() != usize::from(machines) {
        return Err(InitError::Options(format!(
            "host count mismatch: {} hosts for {machines} {}; specify one host or a matching \
             number",
            hosts.len(),
            if per_machine == 1 {
                "nodes"
            } else {
                "machines"
            },
        )));
    }
    let mut nodes = Vec::new();
    for number in 1..=options.nodes {
        let machine_index = usize::from((number - 1) / per_machine);
        let name = format!("node-{number}");
        let machine = (per_machine > 1).then(|| format!("machine-{}", machine_index + 1));
        let host = &hosts[machine_index % hosts.len()];
        let (quic, http) = addresses(host, options.base_port + number)?;
        let region = assign_region(&options.regions, machine_index);
        let earlier = (0..machine_index)
            .filter(|index| assign_region(&options.regions, *index) == region)
            .count();
        let zone = options.zones.iter().cycle().nth(earlier);
        nodes.push(NodeSpec {
            id: NodeId(number.into()),
            region,
            zone: zone.or(machine.as_ref()).unwrap_or(&name).clone(),
            name,
            weight: 1,
            quic,
            http,
            machine,
        });
    }
    let size = usize::from(per_machine);
    for first in (0..nodes.len()).step_by(size) {
        let (earlier, rest) = nodes.split_at_mut(first);
        assign_machine_address(&mut rest[..size], earlier, dir, options.base_port)?;
    }
    Ok(nodes)
}

/// Returns the region for the node at `index`. Regions are assigned round-robin.
pub(crate) fn assign_region(regions: &[String], index: usize) -> String {
    match regions.len() {
        0 => "local".to_owned(),
        count => regions[index % count].clone(),
    }
}

/// Checks a node's name. Names become file names, so they must not contain path separators or clash
/// with other files of the cluster.
pub(crate) fn check_name(name: &str) -> Result<(), InitError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_reserved = matches!(name, "ca" | "client" | "layout");
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_allowed) || is_reserved {
        return Err(InitError::Options(format!(
            "invalid node name {name:?}: expected letters, digits, '-', '_' or '.' (\"ca\", \
             \"client\" and \"layout\" are reserved)"
        )));
    }
    Ok(())
}

fn check_no_cluster(dir: &Path, configs: &BTreeMap<&str, Vec<&NodeSpec>>) -> Result<(), InitError> {
    let mut cluster_files: BTreeSet<String> = ["client.toml", "client"].map(String::from).into();
    for (config, nodes) in configs {
        cluster_files.insert(format!("{config}.toml"));
        cluster_files.extend(nodes.iter().map(|node| node.name.clone()));
    }
    // Check the most recognizable files first, because the error names the first match.
    let first = ["layout.json", "ca"].map(String::from);
    let mut all = first.iter().chain(&cluster_files);
    match all.find(|name| dir.join(name).symlink_metadata().is_ok()) {
        Some(found) => Err(InitError::Exists {
            dir: dir.to_owned(),
            found: found.clone(),
        }),
        None => Ok(()),
    }
}

fn new_secret(rng: &mut impl Rng) -> String {
    let mut secret = [0; 32];
    rng.fill_bytes(&mut secret);
    let digits: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    format!(
        "# Cluster secret for authenticating causal contexts. Must be identical on all \
         nodes.\n# Keep it private: anyone who can read it can forge contexts.\n{digits}\n"
    )
}

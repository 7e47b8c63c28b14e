//! Creates the files of new nodes, machines and clients, with the key of the cluster's CA.

use std::fs;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_report::is_loopback;
use quorate_ring::{Layout, MAX_NODES, NodeId, NodeSpec};
use quorate_transport::{CertificateAuthority, Identity};
use serde::Serialize;

use super::addresses::{addresses, assign_machine_address, port_of};
use super::files::{
    ClusterFiles, InitError, NODE_REGISTRY_DIR, NodeFiles, create_staging_dir, io_error, move_into,
    read_json, register_node, write_client, write_identity, write_json,
};
use super::first_token;
use super::inherit::inherit;
use super::init::check_name;
use super::members::Membership;
use crate::config::{missing_explicit_settings, read_shared_settings};

/// The node to enroll.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EnrollOptions {
    /// The node's name, which is also the name of its files. `None` takes the next free `node-I`.
    pub name: Option<String>,
    /// The node's region. `None` takes the region of the cluster's first node.
    pub region: Option<String>,
    /// The node's failure domain. `None` puts its machine in a separate zone.
    pub zone: Option<String>,
    /// The node's machine, if other nodes run on it too.
    pub machine: Option<String>,
    /// The node's capacity relative to the other nodes, at least 1.
    pub weight: u32,
    /// The host at which other nodes reach this node. `None` means this machine, and is allowed
    /// only if all other nodes run on it.
    pub host: Option<String>,
    /// The node's port for QUIC, and for HTTP if it has a process of its own. `None` takes the next
    /// port after those of the known nodes.
    pub port: Option<u16>,
    /// The configuration of a member, whose client addresses and HTTPS files the new one inherits.
    pub template: Option<PathBuf>,
}

/// Creates the files of a new node in the directory of its cluster. The node gets an id that no
/// other node has or had.
///
/// # Errors
///
/// [`InitError`]. Nothing is changed on failure, except that the new node's id and name
/// may be used up.
pub fn enroll(dir: &Path, options: &EnrollOptions) -> Result<NodeFiles, InitError> {
    let dir = std::path::absolute(dir).map_err(io_error("use", dir))?;
    let mut files = ClusterFiles::read(&dir)?;
    let ca = dir.join("ca");
    let nodes = registered_nodes(&ca)?;
    files.settings = inherited_settings(&dir, &nodes)?;
    let membership = Membership::read(&dir)?;
    let mut node = plan_node(&dir, options, &nodes)?;
    if let Some(template) = &options.template {
        let machine = std::slice::from_mut(&mut node);
        files.frontends = Some(inherit(template, &membership.members, machine)?);
    }
    files.layout = membership.layout_for_new_node(files.layout);
    register_node(&ca, &node)?;
    let staging = create_staging_dir(&dir)?;
    files.write_nodes(staging.path(), &node.name, &[&node])?;
    move_into(staging.path(), &dir)?;
    Ok(NodeFiles::new(&dir, &node.name, &node))
}

/// The files of a new machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct NodeConfigBundle {
    /// The machine's name.
    pub name: String,
    /// The configuration of all its nodes.
    pub config: PathBuf,
    /// The file that describes all its nodes.
    pub machine: PathBuf,
    /// The nodes, in order.
    pub nodes: Vec<NodeFiles>,
    /// The HTTP address that the nodes share. `None` if there is only one node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_http: Option<String>,
}

/// Like [`enroll()`], for a new machine whose `count` nodes run in one process. The nodes get the
/// next free names, and consecutive ports. The default name of the machine is `machine-I`.
///
/// # Errors
///
/// The same as for [`enroll()`].
pub fn enroll_machine(
    dir: &Path,
    options: &EnrollOptions,
    count: NonZeroU16,
) -> Result<NodeConfigBundle, InitError> {
    if usize::from(count.get()) > MAX_NODES {
        return Err(InitError::Options(format!(
            "too many nodes: {count} (limit {MAX_NODES}); enroll one node per core"
        )));
    }
    let dir = std::path::absolute(dir).map_err(io_error("use", dir))?;
    let mut files = ClusterFiles::read(&dir)?;
    let ca = dir.join("ca");
    let mut nodes = registered_nodes(&ca)?;
    files.settings = inherited_settings(&dir, &nodes)?;
    let membership = Membership::read(&dir)?;
    let name = unused_name(&dir, &nodes, options.machine.as_deref(), "machine", 1)?;
    let known = nodes.len();
    for offset in 0..count.get() {
        let port = options.port.map(|port| {
            port.checked_add(offset).ok_or_else(|| {
                InitError::Options(format!("port range for {count} nodes exceeds 65535"))
            })
        });
        let options = EnrollOptions {
            name: None,
            machine: Some(name.clone()),
            port: port.transpose()?,
            ..options.clone()
        };
        nodes.push(plan_node(&dir, &options, &nodes)?);
    }
    let base_port = base_port(&nodes);
    let mut new = nodes.split_off(known);
    nodes.retain(|node| !membership.is_removed(node.id));
    assign_machine_address(&mut new, &nodes, &dir, base_port)?;
    if let Some(template) = &options.template {
        files.frontends = Some(inherit(template, &membership.members, &mut new)?);
    }
    let new: Vec<&NodeSpec> = new.iter().collect();
    files.layout = membership.layout_for_new_node(files.layout);
    new.iter().try_for_each(|node| register_node(&ca, node))?;
    let staging = create_staging_dir(&dir)?;
    files.write_nodes(staging.path(), &name, &new)?;
    let description = format!("{name}.json");
    write_json(&staging.path().join(&description), &new)?;
    move_into(staging.path(), &dir)?;
    Ok(NodeConfigBundle {
        config: dir.join(format!("{name}.toml")),
        machine: dir.join(description),
        nodes: new
            .iter()
            .map(|node| NodeFiles::new(&dir, &name, node))
            .collect(),
        name,
        machine_http: (new.len() > 1).then(|| new[0].http.clone()),
    })
}

/// The base port that `init` was given, which is just below the first node's port.
fn base_port(nodes: &[NodeSpec]) -> u16 {
    let first = nodes.first().and_then(|node| port_of(&node.quic));
    first.map_or(7400, |port| port.saturating_sub(1))
}

/// Returns a name that no node, machine or file uses: `wanted` if given, or else the first free
/// `PREFIX-I`, counting from `first`.
pub(super) fn unused_name(
    dir: &Path,
    nodes: &[NodeSpec],
    wanted: Option<&str>,
    prefix: &str,
    first: u64,
) -> Result<String, InitError> {
    let is_taken = |name: &str| {
        nodes
            .iter()
            .any(|node| node.name == name || node.machine_name() == name)
            || ["", ".toml", ".json"].into_iter().any(|suffix| {
                dir.join(format!("{name}{suffix}"))
                    .symlink_metadata()
                    .is_ok()
            })
    };
    let name = match wanted {
        Some(name) => name.to_owned(),
        None => (first..)
            .map(|number| format!("{prefix}-{number}"))
            .find(|name| !is_taken(name))
            .expect("an unused number exists"),
    };
    check_name(&name)?;
    if is_taken(&name) {
        return Err(InitError::Options(format!(
            "node name {name:?} is already taken in {}",
            dir.display()
        )));
    }
    Ok(name)
}

/// Chooses the id, name and addresses of a new node, given the existing `nodes`.
fn plan_node(
    dir: &Path,
    options: &EnrollOptions,
    nodes: &[NodeSpec],
) -> Result<NodeSpec, InitError> {
    let id = nodes.iter().map(|node| node.id.0).max().unwrap_or(0) + 1;
    let name = unused_name(dir, nodes, options.name.as_deref(), "node", id)?;
    let highest_port = nodes
        .iter()
        .filter_map(|node| port_of(&node.quic))
        .max()
        .unwrap_or(7400);
    let port = options
        .port
        .or(highest_port.checked_add(1))
        .ok_or_else(|| {
            InitError::Options(
                "next available port exceeds 65535; specify one with --port".to_owned(),
            )
        })?;
    let host = match &options.host {
        Some(host) => host.as_str(),
        None if nodes.iter().all(|node| is_loopback(&node.quic)) => "127.0.0.1",
        None => {
            return Err(InitError::Options(
                "--host is required for a multi-machine cluster".to_owned(),
            ));
        }
    };
    let (quic, http) = addresses(host, port)?;
    let region = options.region.as_ref().or(nodes.first().map(|n| &n.region));
    let zone = options.zone.as_ref().or(options.machine.as_ref());
    Ok(NodeSpec {
        id: NodeId(id),
        region: region.map_or("local", String::as_str).to_owned(),
        zone: zone.unwrap_or(&name).clone(),
        name,
        weight: options.weight.max(1),
        quic,
        http,
        machine: options.machine.clone(),
    })
}

/// Reads the settings that the nodes of the cluster share from their configuration files.
fn inherited_settings(dir: &Path, nodes: &[NodeSpec]) -> Result<String, InitError> {
    let names = nodes.iter().flat_map(|n| [&*n.name, n.machine_name()]);
    let files: Vec<PathBuf> = names
        .map(|name| dir.join(format!("{name}.toml")))
        .filter(|file| file.exists())
        .collect();
    if files.is_empty() {
        return Err(InitError::Options(format!(
            "no node configuration found in {}; copy an existing node's configuration, such as \
             node-1.toml",
            dir.display()
        )));
    }
    let settings =
        read_shared_settings(&files).map_err(|error| InitError::Options(error.to_string()))?;
    // The new node has no old data, so nothing else would keep it from using other defaults.
    let missing = missing_explicit_settings(&settings);
    if !missing.is_empty() && !first_token::was_created(dir) {
        return Err(InitError::Options(format!(
            "explicit settings required: the cluster is from a version before 0.4.0, which had \
             other defaults; set {} in the node configurations in {}",
            missing.join(" and "),
            dir.display()
        )));
    }
    Ok(format!("# Inherited from the existing nodes.\n{settings}"))
}

/// Creates a new certificate and key for a node that has lost them: `node.pem` and `node.key` in
/// `dir`.
///
/// # Errors
///
/// [`InitError`], also if one of the files already exists.
pub fn issue_node_certificate(
    ca: &Path,
    node: &str,
    generation: u64,
    valid: Duration,
    dir: &Path,
) -> Result<(), InitError> {
    let authority = CertificateAuthority::load(ca)?;
    let identity = enrolled_identity(ca, node)?;
    fs::create_dir_all(dir).map_err(io_error("make", dir))?;
    write_identity(dir, &authority, &identity, generation, valid)
}

/// The identity of the node with this name.
///
/// # Errors
///
/// If the CA's directory has no record of it.
pub fn enrolled_identity(ca: &Path, node: &str) -> Result<Identity, InitError> {
    let nodes = registered_nodes(ca)?;
    let Some(found) = nodes.iter().find(|found| found.name == node) else {
        let names: Vec<&str> = nodes.iter().map(|node| &*node.name).collect();
        return Err(InitError::Options(format!(
            "node {node:?} is not enrolled with this CA (enrolled: {}); use --role for a client \
             certificate",
            names.join(", ")
        )));
    };
    Ok(Identity::Node(found.id.0))
}

/// Creates the configuration of a client, with a new certificate and key: `client.toml` and the
/// directory `client`, as [`init()`](crate::init()) does for the operator.
///
/// # Errors
///
/// [`InitError`], also if they already exist.
pub fn issue_client(
    ca: &Path,
    name: &str,
    generation: u64,
    valid: Duration,
    layout: &Layout,
    dir: &Path,
) -> Result<(), InitError> {
    let authority = CertificateAuthority::load(ca)?;
    fs::create_dir_all(dir).map_err(io_error("make", dir))?;
    write_client(dir, &authority, name, generation, valid, layout)
}

/// All nodes whose files were created in this cluster directory, in the order of their ids. Empty
/// if the CA is kept elsewhere.
///
/// # Errors
///
/// If a description cannot be read.
pub fn enrolled_nodes(dir: &Path) -> Result<Vec<NodeSpec>, InitError> {
    let ca = dir.join("ca");
    if ca.join(NODE_REGISTRY_DIR).exists() {
        registered_nodes(&ca)
    } else {
        Ok(Vec::new())
    }
}

/// Reads all nodes from the CA's node registry, ordered by id.
pub(super) fn registered_nodes(ca: &Path) -> Result<Vec<NodeSpec>, InitError> {
    let dir = ca.join(NODE_REGISTRY_DIR);
    let entries = fs::read_dir(&dir).map_err(|error| {
        InitError::Options(format!(
            "failed to read node registry {}: {error}; copy it from the original cluster \
             directory",
            dir.display()
        ))
    })?;
    let mut nodes = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io_error("read", &dir))?;
        nodes.push(read_json::<NodeSpec>(&entry.path())?);
    }
    nodes.sort_by_key(|node| node.id);
    Ok(nodes)
}

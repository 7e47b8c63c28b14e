//! Adds nodes to the files of existing machines.
//!
//! All machines are planned and checked before anything is written. A machine's configuration is
//! replaced last, and a repeated run takes over the nodes that an interrupted one has recorded.
//!
//! The files are edited rather than generated again, so that settings and comments survive. A
//! machine keeps its name, even if that is also the name of its first node, because the layout and
//! service units refer to it.
//!
//! The command runs where the CA key is, so it relies on the cores, memory and file systems that
//! the nodes report. It cannot see mount points, environment variables or other programs' ports,
//! and it checks file systems that share a pool, such as ZFS datasets, separately.
//!
//! The new nodes join by an ordinary layout change, which copies data within the machine. Splitting
//! a database locally would avoid the copy, but would be a second way to move partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_protocol::NodeLayoutStatus;
use quorate_report::{Warning, group_in_order, host_of, is_same_host, required_machine_warning};
use quorate_ring::{LayoutSpec, NodeId, NodeSpec};
use serde::Serialize;

use super::addresses::{addresses, layout_address, port_of};
use super::enroll::{registered_nodes, unused_name};
use super::files::{
    ClusterFiles, InitError, create_staging_dir, io_error, move_into, read_json, register_node,
};
use super::members::{Membership, replace_file_like};
use crate::config::{ConfigEditor, ConfigError, NodeConfig};

/// The file in the cluster's directory that lists the nodes which [`grow()`] has planned, but not
/// yet added to a configuration. The registry cannot tell them from the nodes of `enroll`.
const UNFINISHED_FILE: &str = ".grow-unfinished.json";

/// The machines to grow.
#[derive(Clone, Debug, Default)]
pub struct GrowOptions {
    /// The names of the machines. Empty for all.
    pub machines: Vec<String>,
    /// The number of nodes that each machine shall run. Larger machines stay as they are.
    pub nodes_per_machine: usize,
    /// The lowest port for new addresses. `None` starts at the port of each machine's first node.
    pub port: Option<u16>,
    /// The memory of each machine, by machine name.
    pub memory_bytes: BTreeMap<String, u64>,
    /// The running cluster's layouts. Without them, the directory's membership record applies.
    pub layouts: Option<NodeLayoutStatus>,
}

/// The result of [`grow()`]. A repeated run has the same result until the nodes have joined.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct GrowReport {
    /// The selected machines.
    pub machines: Vec<GrownMachine>,
    /// The problems of the layout that contains the new nodes.
    pub warnings: Vec<Warning>,
}

/// The files and addresses of a machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct GrownMachine {
    /// The machine's name.
    pub name: String,
    /// The host at which other nodes reach it.
    pub host: String,
    /// Its configuration file.
    pub config: PathBuf,
    /// The number of its nodes, including the new ones.
    pub node_count: usize,
    /// The nodes in the configuration that have not joined yet.
    pub new_nodes: Vec<GrownNode>,
    /// The file for `quorate cluster join`. `None` if there are no new nodes.
    pub join: Option<PathBuf>,
    /// The address for HTTP clients.
    pub http: SocketAddr,
    /// The address for metrics and the admin API.
    pub admin: SocketAddr,
    /// The address for Redis clients, if any.
    pub redis: Option<SocketAddr>,
}

/// A node that was added to a machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct GrownNode {
    /// The node's name.
    pub name: String,
    /// The directory with its files, which belongs beside the machine's configuration.
    pub dir: PathBuf,
    /// Its data directory, if the configuration is used where it is now.
    pub data_dir: PathBuf,
    /// Its QUIC address, `host:port`.
    pub quic: String,
    /// Its HTTP address in the layout, `host:port`.
    pub http: String,
}

/// Adds nodes to the configuration files of existing machines in a cluster's directory, and creates
/// their files. The running cluster is not changed.
///
/// # Errors
///
/// [`InitError`]. Only an I/O error can leave changes, which a repeated call completes.
pub fn grow(dir: &Path, options: &GrowOptions) -> Result<GrowReport, InitError> {
    let dir = std::path::absolute(dir).map_err(io_error("use", dir))?;
    let lock = File::open(&dir).map_err(io_error("open", &dir))?;
    lock.lock().map_err(io_error("lock", &dir))?;
    let mut files = ClusterFiles::read(&dir)?;
    let mut membership = Membership::read(&dir)?;
    membership.merge(options.layouts.as_slice());
    files.layout = membership.clone().layout_for_new_node(files.layout);

    let machines = select_machines(&membership, options)?;
    check_node_count(&membership, &machines, options.nodes_per_machine)?;
    let mut planner = Planner::new(&dir, &membership, options)?;
    let registered = planner.nodes.len();
    let mut plans = Vec::new();
    for members in &machines {
        plans.push(planner.plan_machine(members)?);
    }
    let mut all_nodes = membership.members.clone();
    all_nodes.extend(plans.iter().flat_map(MachinePlan::new_nodes).cloned());
    for plan in plans.iter().filter(|plan| !plan.added.is_empty()) {
        if membership.version > membership.layout().version() {
            return Err(InitError::Options(format!(
                "layout change to version {} is in progress; wait for it with `quorate cluster \
                 progress --follow`",
                membership.version
            )));
        }
        plan.check_memory(&all_nodes, options)?;
    }
    let next = membership.layout().next(all_nodes)?;

    let added = plans.iter().flat_map(|plan| &plan.added);
    write_unfinished(
        &dir,
        &planner.unfinished.iter().chain(added).collect::<Vec<_>>(),
    )?;
    for node in &planner.nodes[registered..] {
        register_node(&dir.join("ca"), node)?;
    }
    for plan in &plans {
        plan.write(&dir, &files)?;
    }
    write_unfinished(&dir, &planner.unfinished.iter().collect::<Vec<_>>())?;
    Ok(GrowReport {
        machines: plans.iter().map(|plan| plan.report(&dir)).collect(),
        warnings: required_machine_warning(&next).into_iter().collect(),
    })
}

/// Replaces the [`UNFINISHED_FILE`], or removes it if there are no such nodes.
fn write_unfinished(dir: &Path, nodes: &[&NodeSpec]) -> Result<(), InitError> {
    let path = dir.join(UNFINISHED_FILE);
    if !nodes.is_empty() {
        let json = serde_json::to_string(nodes).expect("nodes are serializable");
        replace_file_like(&path, &json, &dir.join("layout.json"))?;
    } else if path.exists() {
        fs::remove_file(&path).map_err(io_error("remove", &path))?;
    }
    Ok(())
}

impl From<ConfigError> for InitError {
    fn from(error: ConfigError) -> InitError {
        InitError::Options(error.to_string())
    }
}

/// Returns the members of each selected machine.
fn select_machines<'a>(
    membership: &'a Membership,
    options: &GrowOptions,
) -> Result<Vec<Vec<&'a NodeSpec>>, InitError> {
    let mut machines = group_in_order(&membership.members, |node| node.machine_name());
    let names: Vec<&str> = machines.iter().map(|all| all[0].machine_name()).collect();
    let selected: Vec<&str> = options.machines.iter().map(String::as_str).collect();
    if let Some(unknown) = selected.iter().find(|name| !names.contains(name)) {
        return Err(InitError::Options(format!(
            "machine not found: {unknown} (available: {})",
            names.join(", ")
        )));
    }
    machines.retain(|nodes| selected.is_empty() || selected.contains(&nodes[0].machine_name()));
    Ok(machines)
}

/// Checks that the partitions, whose number is fixed, suffice for the nodes of each growing region.
fn check_node_count(
    membership: &Membership,
    machines: &[Vec<&NodeSpec>],
    nodes_per_machine: usize,
) -> Result<(), InitError> {
    let partitions = membership.layout().partitions();
    let limit = LayoutSpec::max_nodes_per_region(partitions);
    for region in membership.layout().regions() {
        let existing = membership.members.iter().filter(|n| n.region == region);
        let added: usize = machines
            .iter()
            .filter(|nodes| nodes[0].region == region)
            .map(|nodes| nodes_per_machine.saturating_sub(nodes.len()))
            .sum();
        let count = existing.count() + added;
        if added > 0 && count > limit {
            return Err(InitError::Options(format!(
                "too many nodes: region {region} would have {count}, but {partitions} partitions \
                 suffice for {limit}; choose fewer nodes per machine"
            )));
        }
    }
    Ok(())
}

/// Chooses the ids, names and ports of new nodes.
struct Planner<'a> {
    dir: &'a Path,
    membership: &'a Membership,
    options: &'a GrowOptions,
    /// The registered nodes, followed by those that have been planned.
    nodes: Vec<NodeSpec>,
    /// The nodes that an interrupted run has left, and that no plan has taken over yet.
    unfinished: Vec<NodeSpec>,
    /// The ports in use on any host, because two host names may refer to the same host.
    used_ports: BTreeSet<u16>,
}

impl<'a> Planner<'a> {
    fn new(
        dir: &'a Path,
        membership: &'a Membership,
        options: &'a GrowOptions,
    ) -> Result<Planner<'a>, InitError> {
        let nodes = registered_nodes(&dir.join("ca"))?;
        let all = nodes.iter().chain(&membership.members);
        let names: BTreeSet<&str> = all
            .clone()
            .flat_map(|node| [node.name.as_str(), node.machine_name()])
            .collect();
        // An invalid file is an error only if its machine is selected.
        let configs: Vec<NodeConfig> = names
            .iter()
            .map(|name| dir.join(format!("{name}.toml")))
            .filter_map(|file| NodeConfig::load_all(&file, [], BTreeMap::new()).ok())
            .flatten()
            .collect();
        let mut used_ports: BTreeSet<u16> = all.filter_map(|node| port_of(&node.quic)).collect();
        for config in &configs {
            let clients = config
                .frontends
                .addresses
                .iter()
                .chain(config.machine.iter());
            used_ports.extend(clients.map(|address| address.port()));
            used_ports.insert(config.quic_listen.port());
        }
        let path = dir.join(UNFINISHED_FILE);
        let mut unfinished: Vec<NodeSpec> = if path.exists() {
            read_json(&path)?
        } else {
            Vec::new()
        };
        // The run may have stopped before it registered a node, or after it finished a machine.
        unfinished.retain(|node| {
            nodes.contains(node)
                && is_waiting(membership, node)
                && configs.iter().all(|config| config.name != node.name)
        });
        Ok(Planner {
            dir,
            membership,
            options,
            nodes,
            unfinished,
            used_ports,
        })
    }

    fn plan_machine(&mut self, members: &[&NodeSpec]) -> Result<MachinePlan, InitError> {
        let machine = members[0].machine_name();
        let path = self.find_config(members)?;
        let mut editor = ConfigEditor::open(&path)?;
        let before = editor.configs()?;
        let config_of = |node: &NodeSpec| before.iter().find(|config| config.name == node.name);
        let (template, template_config) = members
            .iter()
            .find_map(|node| Some((*node, config_of(node)?)))
            .ok_or_else(|| {
                InitError::Options(format!(
                    "{} contains no member of machine {machine}; copy the file from the machine",
                    path.display()
                ))
            })?;

        let waiting: Vec<NodeSpec> = self
            .nodes
            .iter()
            .filter(|node| node.machine_name() == machine && config_of(node).is_some())
            .filter(|node| is_waiting(self.membership, node))
            .cloned()
            .collect();
        let existing = members.len() + waiting.len();
        let missing = self.options.nodes_per_machine.saturating_sub(existing);
        if missing > 0 {
            editor.share_addresses(template_config);
        }
        let mut added = Vec::new();
        for _ in 0..missing {
            let is_here = |node: &NodeSpec| node.machine_name() == machine;
            let node = match self.unfinished.iter().position(is_here) {
                Some(index) => self.unfinished.remove(index),
                None => self.plan_node(template, http_address(template_config))?,
            };
            let port = port_of(&node.quic).unwrap_or_default();
            editor.add_node(&node.name, &template.name, port);
            added.push(node);
        }
        Ok(MachinePlan {
            members: members.iter().copied().cloned().collect(),
            waiting,
            added,
            configs: editor.configs()?,
            text: editor.text(),
            path,
        })
    }

    /// Finds the machine's file, which is named after the machine or one of its nodes.
    fn find_config(&self, members: &[&NodeSpec]) -> Result<PathBuf, InitError> {
        let machine = members[0].machine_name();
        let file = |name: &str| self.dir.join(format!("{name}.toml"));
        let node_names = members.iter().map(|node| node.name.as_str());
        let mut candidates = [machine].into_iter().chain(node_names).map(file);
        candidates.find(|file| file.exists()).ok_or_else(|| {
            InitError::Options(format!(
                "configuration of machine {machine} not found: {}; copy it from the machine",
                file(machine).display()
            ))
        })
    }

    /// Plans a node beside `template`, on a machine that serves HTTP at `http`.
    fn plan_node(&mut self, template: &NodeSpec, http: SocketAddr) -> Result<NodeSpec, InitError> {
        let known = self.nodes.iter().chain(&self.membership.members);
        let known: Vec<NodeSpec> = known.chain(&self.membership.removed).cloned().collect();
        let id = known.iter().map(|node| node.id.0).max().unwrap_or(0) + 1;
        let (quic, _) = addresses(host_of(&template.quic), self.take_port(template)?)?;
        let node = NodeSpec {
            id: NodeId(id),
            name: unused_name(self.dir, &known, None, "node", id)?,
            quic,
            http: layout_address(http),
            machine: Some(template.machine_name().to_owned()),
            ..template.clone()
        };
        self.nodes.push(node.clone());
        Ok(node)
    }

    /// Reserves the lowest free port for the machine of `node`.
    fn take_port(&mut self, node: &NodeSpec) -> Result<u16, InitError> {
        let first = self.options.port.or(port_of(&node.quic)).unwrap_or(7400);
        (first..=u16::MAX)
            .find(|port| self.used_ports.insert(*port))
            .ok_or_else(|| {
                InitError::Options(format!(
                    "too few free ports from {first} to 65535; choose a lower one with --port"
                ))
            })
    }
}

/// Whether a registered node has never joined the cluster.
fn is_waiting(membership: &Membership, node: &NodeSpec) -> bool {
    !membership.is_member(node.id) && !membership.is_removed(node.id)
}

/// The address at which the machine of this node serves HTTP, before and after it has grown.
fn http_address(config: &NodeConfig) -> SocketAddr {
    let http = config.machine.http.or(config.frontends.addresses.http);
    http.expect("a valid file has an HTTP address")
}

/// The new state of one machine.
struct MachinePlan {
    members: Vec<NodeSpec>,
    /// The nodes of the old configuration that have not joined yet.
    waiting: Vec<NodeSpec>,
    /// The nodes that this run adds to the configuration.
    added: Vec<NodeSpec>,
    path: PathBuf,
    /// The text of the new configuration.
    text: String,
    /// The parsed `text`.
    configs: Vec<NodeConfig>,
}

impl MachinePlan {
    fn name(&self) -> &str {
        self.members[0].machine_name()
    }

    /// The nodes of the new configuration that are not members.
    fn new_nodes(&self) -> impl Iterator<Item = &NodeSpec> {
        self.waiting.iter().chain(&self.added)
    }

    fn description_file(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.json", self.name()))
    }

    fn config_of(&self, node: &NodeSpec) -> Option<&NodeConfig> {
        self.configs.iter().find(|config| config.name == node.name)
    }

    /// Checks that each node fits into an equal share of its host's memory.
    fn check_memory(&self, all_nodes: &[NodeSpec], options: &GrowOptions) -> Result<(), InitError> {
        let machine = self.name();
        let Some(memory) = options.memory_bytes.get(machine) else {
            return Err(InitError::Options(format!(
                "memory of machine {machine} unknown: it is down; start it, or pass --memory"
            )));
        };
        let address = &self.members[0].quic;
        let count = all_nodes
            .iter()
            .filter(|node| node.machine_name() == machine || is_same_host(&node.quic, address))
            .count();
        let share = memory / count as u64;
        for config in &self.configs {
            let (required, keys) = config.required_memory();
            if required <= share {
                continue;
            }
            let hint = match &keys[..] {
                [] => "choose fewer nodes per machine".to_owned(),
                keys => format!(
                    "lower {} in {} (the settings apply per node)",
                    keys.join(" or "),
                    self.path.display()
                ),
            };
            return Err(InitError::Options(format!(
                "not enough memory on machine {machine}: {} MiB for {count} nodes leaves {} MiB \
                 each, but {} needs {} MiB; {hint}",
                memory >> 20,
                share >> 20,
                config.name,
                required >> 20
            )));
        }
        Ok(())
    }

    fn write(&self, dir: &Path, files: &ClusterFiles) -> Result<(), InitError> {
        if self.new_nodes().next().is_none() {
            return Ok(());
        }
        let staging = create_staging_dir(dir)?;
        for node in &self.added {
            if !dir.join(&node.name).exists() {
                files.write_node_dir(staging.path(), node, 0)?;
            }
        }
        move_into(staging.path(), dir)?;
        let nodes: Vec<&NodeSpec> = self.members.iter().chain(self.new_nodes()).collect();
        let json = serde_json::to_string(&nodes).expect("nodes are serializable");
        let path = fs::canonicalize(&self.path).map_err(io_error("read", &self.path))?;
        replace_file_like(&self.description_file(dir), &format!("{json}\n"), &path)?;
        if self.added.is_empty() {
            return Ok(());
        }
        replace_file_like(&path, &self.text, &path)
    }

    fn report(&self, dir: &Path) -> GrownMachine {
        let first = self.members.iter().find_map(|node| self.config_of(node));
        let first = first.expect("the file contains a member");
        let addresses = first.machine.or(first.frontends.addresses);
        let http = http_address(first);
        let new_count = self.new_nodes().count();
        let new_nodes = self.new_nodes().filter_map(|node| {
            let config = self.config_of(node)?;
            Some(GrownNode {
                name: node.name.clone(),
                dir: dir.join(&node.name),
                data_dir: config.data_dir.clone(),
                quic: node.quic.clone(),
                http: node.http.clone(),
            })
        });
        GrownMachine {
            name: self.name().to_owned(),
            host: host_of(&self.members[0].quic).to_owned(),
            config: self.path.clone(),
            node_count: self.members.len() + new_count,
            new_nodes: new_nodes.collect(),
            join: (new_count > 0).then(|| self.description_file(dir)),
            http,
            admin: addresses.admin.unwrap_or(http),
            redis: addresses.redis,
        }
    }
}

#[cfg(test)]
mod tests;

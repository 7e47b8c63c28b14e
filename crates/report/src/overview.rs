//! Cluster status, like `nodetool status`: the topology, the state of each node, and health
//! warnings. `quorate status` prints it, and `GET /v1/cluster` returns it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    ClusterStatus, LiveLayouts, NodeLayoutStatus, NodeStatus, NonMember, RegionLink,
};
use quorate_ring::{Layout, NodeId, NodeSpec, Partition};
use serde::{Deserialize, Serialize};

use crate::addresses::host_of;
use crate::availability::Availability;
use crate::latency::NodeLatency;
use crate::machines::MachineMap;
use crate::nodes::{NodeOverview, NodeState};
use crate::regions::{self, RegionOverview};
use crate::warning::{Warning, WarningCode};
use crate::{health, keyspace_purge};

/// Cluster status as seen by the queried node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Overview {
    /// Cluster id (32 hex digits).
    pub cluster: String,
    /// Layout version used for reads. Lags the latest version during bootstrap.
    pub layout_version: u64,
    /// Cluster feature level, which determines the Quorate versions that can join.
    pub feature_level: u32,
    /// The name of the node that responded.
    pub served_by: String,
    /// Every node of the layout, sorted by id.
    pub nodes: Vec<NodeOverview>,
    /// Every region of the layout, sorted by name.
    pub regions: Vec<RegionOverview>,
    /// Inter-region links, as reported by the nodes.
    pub links: Vec<RegionLink>,
    /// Running nodes that are not in any layout.
    pub non_members: Vec<NonMember>,
    /// Current read and write availability. Null if the node did not return its layouts.
    pub availability: Option<Availability>,
    /// Notices of severity `info`, which do not fail a health check.
    pub notes: Vec<Warning>,
    /// Conditions of severity `warning` or `critical`. Empty if the cluster is healthy.
    pub warnings: Vec<Warning>,
}

impl Overview {
    /// Combines the status of the nodes with the layout. `now_s` is the caller's own clock, in
    /// seconds since the Unix epoch. Pass 0 if the caller has no clock or is one of the nodes.
    ///
    /// The `availability` field is filled in only for a healthy cluster. For any other cluster,
    /// call [`Overview::check_availability`], which needs the live layouts and their history. These
    /// are too large to fetch every time.
    #[must_use]
    pub fn new(status: &ClusterStatus, layout: &Layout, now_s: u64) -> Overview {
        let load = replicas_by_node(layout);
        let replicas: u32 = load.values().sum();
        let links = regions::links(status);
        let local_region = layout
            .node_by_name(&status.node)
            .map_or("", |spec| spec.region.as_str());
        // Whether a node is connected, but may have responded too late because it is behind a
        // saturated link.
        let is_late = |node: &NodeSpec| {
            let mut reporter = status
                .nodes
                .iter()
                .filter(|report| report.name == status.node);
            regions::is_saturated(&links, local_region, &node.region)
                && reporter.all(|report| !report.unreachable.contains(&node.name))
        };
        let mut nodes: Vec<NodeOverview> = layout
            .nodes()
            .iter()
            .map(|spec| {
                let reported = status
                    .nodes
                    .iter()
                    .find(|reported| reported.id == spec.id.0);
                let own = load.get(&spec.id).copied().unwrap_or(0);
                let mut node = NodeOverview::new(spec, reported);
                node.ownership = f64::from(own) / f64::from(replicas.max(1));
                node.latency = reported.and_then(|it| NodeLatency::new(it, &status.nodes, layout));
                if reported.is_none() && (is_cut_off(status, spec) || is_late(spec)) {
                    node.state = NodeState::Partitioned;
                }
                node
            })
            .collect();
        nodes.sort_by_key(|node| node.id);
        let regions = regions::overview(&nodes, &links, local_region);
        let region_backlogs = regions::notes(&links);
        let last_backup = health::backups::latest_backup_note(&nodes);
        let rejections = health::redis::rejection_note(&nodes);
        let offenders = health::overload::client_limit_notes(&nodes);
        let warnings = health::run_checks(&nodes, &regions, &links, status, layout, now_s);
        // Leave the availability unset if replicas may have been removed. The caller then fetches
        // the layout history and calls `check_availability`, which detects the removal.
        let availability = if health::redundancy::may_have_reduced_replicas(layout) {
            None
        } else {
            Availability::full_if_unrestricted(status, layout)
        };
        Overview {
            cluster: layout.cluster().to_string(),
            layout_version: layout.version(),
            feature_level: layout.feature_level(),
            served_by: status.node.clone(),
            availability,
            warnings,
            nodes,
            regions,
            links,
            notes: non_member_notes(status, layout)
                .into_iter()
                .chain(revoked_peer_notes(status))
                .chain(layout_change_note(status, layout))
                .chain(keyspace_purge::notes(status, layout))
                .chain(region_backlogs)
                .chain(last_backup)
                .chain(rejections)
                .chain(offenders)
                .chain(health::cores::unused_cores_note(status, layout))
                .chain(health::expired::notes(status))
                .chain(health::buckets::superseded_notes(status))
                .chain(health::buckets::large_counter_notes(status))
                .chain(upgrade_note(status, layout))
                .collect(),
            non_members: status.non_members.clone(),
        }
    }

    /// Fills in [`Overview::availability`] and adds the related warnings. Outage warnings are
    /// inserted at the front of the list, and warnings about removed replicas are appended.
    ///
    /// Call this if [`Overview::new`] left the field `None`, and pass the same `status`.
    pub fn check_availability(&mut self, status: &ClusterStatus, known: &NodeLayoutStatus) {
        let cut_off: BTreeSet<NodeId> = self
            .nodes
            .iter()
            .filter(|n| n.state == NodeState::Partitioned)
            .map(|node| node.id)
            .collect();
        let availability = Availability::new(status, known, &cut_off);
        let warnings = health::availability::warnings(&availability, status, &known.live);
        self.warnings.splice(0..0, warnings);
        self.warnings
            .extend(health::redundancy::reduced_replica_warnings(known));
        self.availability = Some(availability);
    }

    /// Adds the warnings about the nodes that are only in the other live layouts: joining nodes, or
    /// leaving ones once reads have switched. A write needs a quorum in each live layout.
    ///
    /// Pass the same `status` and `now_s` as to [`Overview::new`].
    pub fn check_other_layouts(&mut self, status: &ClusterStatus, live: &LiveLayouts, now_s: u64) {
        let mut checked: BTreeSet<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for layout in live.all() {
            let names: BTreeSet<&String> = layout
                .nodes()
                .iter()
                .filter(|spec| !live.is_dead(spec.id) && checked.insert(spec.id))
                .map(|spec| &spec.name)
                .collect();
            if names.is_empty() {
                continue;
            }
            for warning in Overview::new(status, layout, now_s).warnings {
                let is_relevant = warning.nodes.iter().any(|name| names.contains(name));
                if is_relevant && !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }
        }
    }

    /// Reports nodes as isolated instead of down if the caller knows that they are running. Call
    /// this after [`Overview::check_availability`], which counts partitioned nodes as available.
    pub fn mark_isolated(&mut self, running: &BTreeSet<String>) {
        let machines = MachineMap::new(self.nodes.iter().map(|n| (&*n.name, &*n.machine)));
        let mut isolated = Vec::new();
        for node in &mut self.nodes {
            if node.state == NodeState::Down && running.contains(&node.name) {
                node.state = NodeState::Partitioned;
                isolated.push(node.name.as_str());
            }
        }
        let (verb, subject) = match isolated.len() {
            0 => return,
            1 => ("is", "it"),
            _ => ("are", "their side of the network partition"),
        };
        self.warnings.retain(|warning| {
            let says_down = matches!(
                warning.code,
                WarningCode::NodeDown | WarningCode::MachineDown
            );
            !says_down || !warning.nodes.iter().all(|name| running.contains(name))
        });
        let message = format!(
            "{} {verb} isolated: {subject} responds to this client, but not to {}, which collected \
             this status. Check the network between the nodes.",
            machines.names(&isolated).join(", "),
            self.served_by
        );
        let warning = Warning::new(WarningCode::NodePartitioned, message);
        self.warnings.push(warning.with_nodes(&isolated));
    }
}

/// Counts the replicas on each node. Preference list entries beyond the default replication factor
/// are ignored, because only altered keyspaces use them.
fn replicas_by_node(layout: &Layout) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    let n = usize::from(layout.replicas());
    for region in layout.regions() {
        for partition in (0..layout.partitions()).map(Partition) {
            for node in layout.replicas_of(partition, region).take(n) {
                *counts.entry(node).or_insert(0) += 1;
            }
        }
    }
    counts
}

/// Whether a node is unreachable from the queried node, but reachable from another node that
/// monitors it.
fn is_cut_off(status: &ClusterStatus, node: &NodeSpec) -> bool {
    let cannot_reach = |observer: &NodeStatus| observer.unreachable.contains(&node.name);
    let monitors = |observer: &NodeStatus| {
        observer
            .monitored
            .as_ref()
            .is_none_or(|ids| ids.contains(&node.id.0))
    };
    let (reporter, others): (Vec<_>, Vec<_>) = status
        .nodes
        .iter()
        .partition(|reported| reported.name == status.node);
    reporter.into_iter().any(cannot_reach)
        && others
            .into_iter()
            .any(|observer| monitors(observer) && !cannot_reach(observer))
}

/// Returns a note if any node knows a newer layout, whose joining nodes the overview omits.
fn layout_change_note(status: &ClusterStatus, layout: &Layout) -> Option<Warning> {
    let latest = status.nodes.iter().map(|node| node.layout_version).max()?;
    let displayed = layout.version();
    (latest > displayed).then(|| {
        Warning::new(
            WarningCode::LayoutChangeInProgress,
            format!(
                "Layout change to version {latest} in progress; showing the nodes of version \
                 {displayed}. Run `quorate cluster progress` to see joining nodes."
            ),
        )
    })
}

/// A note during a rolling upgrade: some nodes support a newer feature level than the cluster.
fn upgrade_note(status: &ClusterStatus, layout: &Layout) -> Option<Warning> {
    let newest = status
        .nodes
        .iter()
        .map(|node| node.max_feature_level)
        .max()?;
    if newest <= layout.feature_level() {
        return None;
    }
    let is_ready = |id: NodeId| {
        let mut nodes = status
            .nodes
            .iter()
            .filter(|node| node.max_feature_level == newest);
        nodes.any(|node| node.id == id.0)
    };
    let remaining: Vec<&str> = layout
        .nodes()
        .iter()
        .filter(|spec| !is_ready(spec.id))
        .map(|spec| spec.name.as_str())
        .collect();
    Some(if remaining.is_empty() {
        Warning::new(
            WarningCode::UpgradeReady,
            format!(
                "Upgrade ready: all nodes support feature level {newest} (current: {}). Run \
                 `quorate cluster upgrade` to finalize (irreversible).",
                layout.feature_level()
            ),
        )
    } else {
        Warning::new(
            WarningCode::UpgradeInProgress,
            format!(
                "Rolling upgrade in progress: {} of {} nodes support feature level {newest}. \
                 Remaining: {}.",
                layout.nodes().len() - remaining.len(),
                layout.nodes().len(),
                MachineMap::from_specs(layout.nodes())
                    .names(&remaining)
                    .join(", ")
            ),
        )
        .with_nodes(&remaining)
    })
}

/// Notes about running nodes that are in no layout. Their machines are unknown, so they are grouped
/// by host.
fn non_member_notes(status: &ClusterStatus, layout: &Layout) -> Vec<Warning> {
    let others = status.non_members.iter().filter(|node| !node.is_duplicate);
    let notes: Vec<Warning> = others.clone().map(non_member_note).collect();
    let hosts = others.map(|node| (&*node.name, host_of(&node.quic)));
    if MachineMap::from_specs(layout.nodes()).has_multi_node_machine() {
        Warning::group_by_machine(&notes, &MachineMap::new(hosts))
    } else {
        notes
    }
}

/// Returns notes about removed nodes that still try to connect to members. A removed node may know
/// only a few of the current members, so this combines the reports of all members.
fn revoked_peer_notes(status: &ClusterStatus) -> Vec<Warning> {
    let peers: BTreeMap<&String, &String> = status
        .nodes
        .iter()
        .flat_map(|node| &node.revoked_peers)
        .collect();
    peers
        .into_iter()
        .map(|(name, address)| {
            let message = format!(
                "{name} was removed from the cluster but is still trying to connect from \
                 {address}. Stop the node."
            );
            Warning::for_node(WarningCode::NodeRemoved, name, message)
        })
        .collect()
}

fn non_member_note(non_member: &NonMember) -> Warning {
    let NonMember { name, quic, .. } = non_member;
    if non_member.has_left {
        Warning::for_node(
            WarningCode::NodeRemoved,
            name,
            format!(
                "{name} has left the cluster but is still running at {quic}. Stop the node \
                 after hinted handoff completes, or run `quorate access revoke` if handoff is \
                 stuck."
            ),
        )
    } else {
        Warning::for_node(
            WarningCode::NodeNotJoined,
            name,
            format!(
                "{name} is running at {quic} but has not joined the cluster. If no join is \
                 staged, run `quorate cluster join` with the JSON file from `quorate enroll` or \
                 `quorate grow`."
            ),
        )
    }
}

//! `quorate cluster plan`: shows the staged changes, and how much data they would move.

use std::collections::BTreeSet;
use std::panic::resume_unwind;

use quorate_client::Client;
use quorate_protocol::{
    ApplyLayoutRequest, ClusterStatus, LiveLayouts, NamedKeyspace, format_seconds,
};
use quorate_report::{
    HostMap, LayoutPlan, MachineMap, NodePlan, Warning, WarningCode, apply_staged, group_in_order,
    is_loopback, required_machine_warning,
};
use quorate_ring::{Layout, LayoutError, MIN_PARTITIONS_PER_NODE, NodeId};
use serde::Serialize;

use super::cleanups::pending_cleanup_warnings;
use super::disk_space::check_disks;
use super::keyspace_plan::{
    KeyspacePlan, LayoutTransition, keyspace_warnings, keyspaces_text, replication_risks,
};
use super::losses::{
    count_partition_losses, find_buckets_losing_last_region, forced_change_warnings,
};
use super::machines::{describe_changes, probe_joining, query_joining};
use super::recovery::is_recovery;
use super::replica_counts::{ACCEPT_FEWER_REPLICAS, fewer_replicas_warnings};
use super::staged::{DirectChangeArgs, StagedChanges};
use super::stranded::revert_stranded_keyspaces;
use crate::commands::bucket::all_buckets;
use crate::commands::generation;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, human_bytes};
use crate::runtime;

/// Show the staged changes, and how much data they would move
///
/// The plan lists each keyspace whose n, regions or home region change, with all its buckets.
/// Warnings are printed as `severity[code]: message`. If machines have several nodes, the warnings
/// come first, and the table has one row per machine. This command changes nothing.
#[derive(clap::Args)]
pub(crate) struct PlanArgs {
    /// Show one row per node instead of per machine
    #[arg(long)]
    nodes: bool,

    #[command(flatten)]
    direct: DirectChangeArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl PlanArgs {
    pub(crate) fn run(mut self, format: Format) -> Result<(), Failure> {
        self.direct.resolve_names(&self.cluster)?;
        let planned = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            build_plan(&client, &self.direct).await
        });
        let (planned, ..) = planned?;
        match format {
            Format::Json => output::json(&planned),
            Format::Table => planned.show(self.nodes),
        }
    }
}

/// The staged changes, and what would happen if they were applied now.
#[derive(Debug, Serialize)]
pub(super) struct StagedPlan {
    #[serde(flatten)]
    pub(super) effect: LayoutPlan,
    /// The keyspaces that are altered, or that gain or lose a region.
    pub(super) keyspaces: Vec<KeyspacePlan>,
    /// A hash of the staged changes and of the affected buckets. `apply` uses it to reject changes
    /// that the user has not seen.
    pub(super) plan: String,
    /// The number of partitions that lose all their replicas to dead nodes.
    partitions_lost: u32,
    /// The number of partitions that lose a majority of their replicas.
    partitions_at_risk: u32,
    /// All warnings about the change.
    warnings: Vec<Warning>,
    /// The keyspace warnings. They come first in `warnings`, and `apply` prints them again.
    #[serde(skip)]
    pub(super) keyspace_warnings: Vec<Warning>,
    /// Warnings about problems that would stall the change. If there are any, `apply` requires
    /// `--force`.
    pub(super) blockers: Vec<Warning>,
    /// The warnings for which `apply` needs an `--accept-*` flag.
    #[serde(skip)]
    pub(super) risks: Vec<Warning>,
    /// The buckets that block the change, because they lose their last region.
    #[serde(skip)]
    pub(super) leaving_buckets: Vec<String>,
    /// Human-readable descriptions of the changes, grouped by machine.
    #[serde(skip)]
    summary: Vec<String>,
    /// The arguments of the command that applies the plan.
    #[serde(skip)]
    apply_args: String,
    /// Whether the changes were passed as arguments instead of being staged.
    #[serde(skip)]
    is_direct: bool,
}

/// Computes the next layout on a blocking thread. This can take seconds, during which the runtime
/// thread must keep serving the client's connections.
pub(super) async fn next_layout(
    current: &Layout,
    apply: &ApplyLayoutRequest,
) -> Result<Layout, LayoutError> {
    let current = current.clone();
    let apply = apply.clone();
    tokio::task::spawn_blocking(move || current.next_altered(apply.nodes, &apply.alterations))
        .await
        .unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Reads the staged changes and calculates their effect.
pub(super) async fn build_plan(
    client: &Client,
    direct: &DirectChangeArgs,
) -> Result<(StagedPlan, StagedChanges, ApplyLayoutRequest), Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let staged = match direct.changes(&known)? {
        Some(staged) => staged,
        None => StagedChanges::read(client).await?,
    };
    let status = client.status().await.map_err(Failure::new)?;
    let mut warnings = Vec::new();
    let mut blockers = Vec::new();
    let current = known.live.newest().clone();
    if !known.live.changes.is_empty() {
        warnings.push(Warning::new(
            WarningCode::LayoutChangeInProgress,
            format!(
                "Layout change to version {} in progress; this change will supersede it. Run \
                 `quorate cluster progress` for details.",
                current.version()
            ),
        ));
    }
    if known.live.throttle.is_paused() {
        warnings.push(Warning::new(
            WarningCode::BootstrapPaused,
            "Rebalancing is paused, which will block this change. Run `quorate cluster resume`.",
        ));
    }
    staged.check_keyspaces_exist(&known.keyspaces)?;
    let mut apply = apply_staged(&staged.changes, &current).map_err(Failure::new)?;
    let is_recovery = is_recovery(current.nodes(), &apply);
    let reverted = revert_stranded_keyspaces(&known, &mut apply);
    let next = next_layout(&current, &apply).await.map_err(|error| {
        Failure::new(format!(
            "staged changes produce an invalid layout: {error}; discard changes with `quorate \
             cluster revert`"
        ))
    })?;
    warnings.extend(node_warnings(&current, &apply));
    warnings.extend(required_machine_warning(&next));
    warnings.extend(region_warnings(&current, &next, &known.keyspaces));
    let effect = LayoutPlan::new(&known, &next, &staged.changes, &status);
    warnings.extend(partition_count_warning(&effect.nodes, next.partitions()));
    let last_regions = find_buckets_losing_last_region(client, &known, &next, &apply).await?;
    warnings.extend(last_regions.warnings);
    let transition = LayoutTransition {
        known: &known,
        next: &next,
        alterations: &apply.alterations,
        status: &status,
    };
    let keyspaces = build_keyspace_plans(client, &transition).await?;
    // Skip the keyspace checks when recovering from node loss: neither newly created buckets nor
    // replication risks may delay the recovery.
    let checked: &[KeyspacePlan] = if is_recovery { &[] } else { &keyspaces };
    let reductions = fewer_replicas_warnings(&known, &next);
    let keyspace_warnings = [
        reverted,
        keyspace_warnings(&keyspaces),
        machine_count_warnings(&next, &known.keyspaces),
        reductions.clone(),
    ]
    .concat();
    let mut warnings = [keyspace_warnings.clone(), warnings].concat();
    blockers.extend(reachability_warnings(&known.live, &apply, &status));
    let joining = next.nodes().iter().filter(|n| current.node(n.id).is_none());
    for node in joining.clone() {
        generation::check_can_join(client, &known, node).await?;
    }
    let unreachable = probe_joining(client, joining.clone()).await;
    // A node that is still leaving is in the status, and an unreachable one is a blocker.
    let unchecked = joining.clone().filter(|node| {
        known.live.node(node.id).is_none()
            && !unreachable
                .iter()
                .any(|warning| warning.nodes.contains(&node.name))
    });
    let joining_reports = query_joining(client, unchecked).await;
    let disks = check_disks(&effect.nodes, &next, &status, &joining_reports);
    warnings.extend(disks.members.iter().chain(&disks.joining).cloned());
    let reports = joining_reports.values().flatten().chain(&status.nodes);
    let hosts = HostMap::new(&next, reports);
    // A cluster on a single host is warned only when it grows, in case `--machine` was forgotten.
    if hosts.has_multiple_hosts() || joining.count() > 0 {
        warnings.extend(hosts.shared_host_warnings());
    }
    blockers.extend(unreachable);
    for spec in next.nodes() {
        let others = next.nodes().iter().filter(|n| n.id != spec.id);
        if current.node(spec.id).is_none()
            && is_loopback(&spec.quic)
            && others.clone().any(|n| !is_loopback(&n.quic))
        {
            blockers.push(Warning::for_node(
                WarningCode::LoopbackAddress,
                &spec.name,
                format!(
                    "{} has a loopback address: other machines cannot reach {}. Re-enroll with \
                     --host.",
                    spec.name, spec.quic
                ),
            ));
        }
    }
    blockers.extend(pending_cleanup_warnings(&known, &next, &status));
    warnings.extend(blockers.iter().cloned());
    let losses = count_partition_losses(&known, &apply);
    let forced = forced_change_warnings(&current, &apply, &status, losses);
    let mut risks = replication_risks(checked, &disks.members);
    if !is_recovery {
        risks.extend(disks.joining);
    }
    let mut required_flag = String::new();
    if !forced.is_empty() {
        // `--accept-loss` implies accepting fewer replicas.
        required_flag = " --accept-loss".to_owned();
    } else if !reductions.is_empty() {
        required_flag = format!(" {ACCEPT_FEWER_REPLICAS}");
        risks.extend(reductions);
    }
    warnings.extend(forced);
    let plan = plan_id(&apply, &last_regions.leaving, checked)?;
    let machines = MachineMap::from_specs(current.nodes().iter().chain(next.nodes()));
    let mut summary = describe_changes(current.nodes(), staged.changes.iter());
    summary.sort_unstable();
    let planned = StagedPlan {
        leaving_buckets: last_regions.leaving,
        summary,
        apply_args: format!(
            "--version {} --plan {plan}{required_flag}{}",
            next.version(),
            direct.to_command_line()
        ),
        is_direct: !direct.to_command_line().is_empty(),
        plan,
        blockers: Warning::group_by_machine(&blockers, &machines),
        risks,
        partitions_lost: losses.gone,
        partitions_at_risk: losses.uncertain,
        warnings: Warning::group_by_machine(&warnings, &machines),
        keyspace_warnings,
        effect,
        keyspaces,
    };
    Ok((planned, staged, apply))
}

async fn build_keyspace_plans(
    client: &Client,
    transition: &LayoutTransition<'_>,
) -> Result<Vec<KeyspacePlan>, Failure> {
    let keyspaces = transition.changed_keyspaces();
    // Do not list buckets if no keyspace changes. An operator whose access is restricted to certain
    // buckets can change the topology, but lacks permission to list buckets.
    if keyspaces.is_empty() {
        return Ok(Vec::new());
    }
    let buckets = all_buckets(client).await?;
    let plans = keyspaces
        .into_iter()
        .map(|named| transition.plan(named, &buckets));
    Ok(plans.collect())
}

fn plan_id(
    apply: &ApplyLayoutRequest,
    leaving_buckets: &[String],
    keyspaces: &[KeyspacePlan],
) -> Result<String, Failure> {
    let parts = (apply.version, &apply.nodes, &apply.dead, &apply.alterations);
    let mut input = serde_json::to_vec(&parts).map_err(Failure::new)?;
    let changed: BTreeSet<_> = keyspaces.iter().flat_map(KeyspacePlan::buckets).collect();
    let leaving: BTreeSet<_> = leaving_buckets.iter().collect();
    for name in leaving.into_iter().chain(changed) {
        input.extend(serde_json::to_vec(name).map_err(Failure::new)?);
    }
    Ok(blake3::hash(&input).to_hex()[..8].to_owned())
}

/// Warns about unreachable nodes that would block the change, and about reachable nodes that are
/// declared dead.
pub(super) fn reachability_warnings(
    live: &LiveLayouts,
    apply: &ApplyLayoutRequest,
    status: &ClusterStatus,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let all: BTreeSet<NodeId> = live
        .all()
        .flat_map(Layout::nodes)
        .map(|spec| spec.id)
        .filter(|id| !live.is_dead(*id))
        .collect();
    for spec in all.into_iter().filter_map(|id| live.node(id)) {
        let is_reachable = status.nodes.iter().any(|node| node.id == spec.id.0);
        if !is_reachable && !apply.dead.contains(&spec.id) {
            warnings.push(Warning::for_node(
                WarningCode::NodeDown,
                &spec.name,
                format!(
                    "{} is not responding and will block the change. If the node is permanently \
                     lost, use --dead.",
                    spec.name
                ),
            ));
        }
        if is_reachable && apply.dead.contains(&spec.id) {
            warnings.push(Warning::for_node(
                WarningCode::DeadNodeReachable,
                &spec.name,
                format!(
                    "{} is staged for removal with --dead but is still reachable. Omit --dead \
                     to preserve unreplicated data.",
                    spec.name
                ),
            ));
        }
    }
    warnings
}

/// Warns if a single partition makes up more than a tenth of some node's data.
fn partition_count_warning(nodes: &[NodePlan], partitions: u16) -> Option<Warning> {
    let holding = nodes.iter().filter(|node| node.partitions_after > 0);
    let regions: BTreeSet<&String> = holding.map(|node| &node.region).collect();
    let node = nodes
        .iter()
        .filter(|node| node.weight > 0 && regions.contains(&node.region))
        .min_by_key(|node| node.partitions_after)?;
    (node.partitions_after < u32::from(partitions.min(MIN_PARTITIONS_PER_NODE))).then(|| {
        Warning::for_node(
            WarningCode::TooFewPartitions,
            &node.name,
            format!(
                "Too few partitions: {} will own {} of {partitions}; imbalance may exceed 10%. \
                 To repartition, restore a backup into a new cluster (`quorate init \
                 --partitions`).",
                node.name, node.partitions_after
            ),
        )
    })
}

fn node_warnings(current: &Layout, apply: &ApplyLayoutRequest) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for spec in &apply.nodes {
        if let Some(old) = current.node(spec.id)
            && old.region != spec.region
        {
            warnings.push(Warning::for_node(
                WarningCode::NodeChangesRegion,
                &spec.name,
                format!(
                    "{} will move to another region with all its data.",
                    spec.name
                ),
            ));
        }
    }
    warnings
}

/// Returns the name and replication factor of each keyspace that replicates to a region.
fn keyspaces_in_region<'a>(
    region: &str,
    layout: &Layout,
    keyspaces: &'a [NamedKeyspace],
) -> Vec<(&'a str, usize)> {
    let mut found = Vec::new();
    for named in keyspaces
        .iter()
        .filter(|named| !named.keyspace.is_system_keyspace())
    {
        let replication = layout.replication(&named.keyspace);
        if replication.covers(region) {
            found.push((named.name.as_str(), usize::from(replication.n)));
        }
    }
    found
}

/// Warns about regions that have fewer machines than a keyspace's replication factor.
fn machine_count_warnings(next: &Layout, keyspaces: &[NamedKeyspace]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for region in next.regions() {
        let count = next.machines(region);
        let in_region = keyspaces_in_region(region, next, keyspaces);
        let under_replicated: Vec<_> = in_region
            .iter()
            .filter(|(_, n)| *n > count)
            .map(|(name, n)| format!("{name} (n={n})"))
            .collect();
        if !under_replicated.is_empty() {
            let (machines, replicas) = if count == 1 {
                ("machine", "replica")
            } else {
                ("machines", "replicas")
            };
            warnings.push(Warning::new(
                WarningCode::TooFewMachines,
                format!(
                    "Too few machines in region {region}: {count} {machines} can hold only \
                     {count} {replicas} of {}.",
                    keyspaces_text(&under_replicated)
                ),
            ));
        }
    }
    warnings
}

/// Warns about regions that will have fewer zones than replicas, no data, or no nodes.
fn region_warnings(current: &Layout, next: &Layout, keyspaces: &[NamedKeyspace]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for region in next.regions() {
        let nodes = next.nodes().iter().filter(|n| n.region == region);
        let zones: BTreeSet<&str> = nodes.map(|n| n.zone.as_str()).collect();
        let in_region = keyspaces_in_region(region, next, keyspaces);
        let Some((name, replicas)) = in_region.into_iter().max_by_key(|(_, n)| *n) else {
            warnings.push(Warning::new(
                WarningCode::RegionUnused,
                format!("Region {region} will store no data: no keyspace replicates to it."),
            ));
            continue;
        };
        if zones.len() < replicas && replicas <= next.machines(region) {
            warnings.push(Warning::new(
                WarningCode::TooFewZones,
                format!(
                    "Too few zones in region {region}: {} for keyspace {name} with n={replicas}. \
                     Some replicas will share a zone.",
                    zones.len()
                ),
            ));
        }
    }
    for region in current.regions() {
        if !next.regions().any(|r| r == region) {
            warnings.push(Warning::new(
                WarningCode::RegionRemoved,
                format!("Region {region} will have no nodes. Move its clients to another region."),
            ));
        }
    }
    warnings
}

/// Renders the plan with one row per node, or with totals per machine.
fn render_table(nodes: &[NodePlan], by_machine: bool) -> String {
    let first = if by_machine { "MACHINE" } else { "NODE" };
    let mut table = output::table(&[
        first,
        "REGION",
        "ZONE",
        "WEIGHT",
        "PARTITIONS",
        "AFTER",
        "ADDED",
        "REMOVED",
        "BYTES",
    ]);
    let name = |node: &NodePlan| {
        if by_machine {
            node.machine.clone()
        } else {
            node.name.clone()
        }
    };
    for group in group_in_order(nodes, |node| name(node)) {
        let sum = |field: fn(&NodePlan) -> u32| -> u64 {
            group.iter().map(|node| u64::from(field(node))).sum()
        };
        let bytes: u64 = group.iter().map(|node| node.bytes_gained).sum();
        table.add_row([
            name(group[0]),
            group[0].region.clone(),
            group[0].zone.clone(),
            match sum(|node| node.weight) {
                0 => "-".to_owned(),
                weight => weight.to_string(),
            },
            sum(|node| node.partitions).to_string(),
            sum(|node| node.partitions_after).to_string(),
            sum(|node| node.partitions_added).to_string(),
            sum(|node| node.partitions_removed).to_string(),
            // A node that gains no partitions may still copy data, if its partitions gain a
            // keyspace.
            match (sum(|node| node.partitions_added), bytes) {
                (0, 0) => "-".to_owned(),
                _ => human_bytes(bytes),
            },
        ]);
    }
    table.trim_fmt()
}

impl StagedPlan {
    /// Whether nothing is staged.
    pub(super) fn is_empty(&self) -> bool {
        self.effect.changes.is_empty()
    }

    /// Prints the changes, and their effect on keyspaces.
    pub(super) fn show_changes(&self) -> Result<(), Failure> {
        for line in &self.summary {
            output::line(line)?;
        }
        for keyspace in &self.keyspaces {
            output::line("")?;
            keyspace
                .lines()
                .iter()
                .try_for_each(|line| output::line(line))?;
        }
        Ok(())
    }

    fn show(&self, each_node: bool) -> Result<(), Failure> {
        if self.is_empty() {
            output::line("No staged changes.")?;
            output::remark(
                "To stage a change, run: quorate cluster join|leave|replace|weight|relocate, or \
                 quorate keyspace alter",
            );
            return Ok(());
        }
        let nodes = &self.effect.nodes;
        let is_grouped =
            MachineMap::new(nodes.iter().map(|n| (&*n.name, &*n.machine))).has_multi_node_machine();
        if is_grouped && !self.warnings.is_empty() {
            output::warnings(&self.warnings)?;
            output::line("")?;
        }
        self.show_changes()?;
        output::line("")?;
        output::lines(&render_table(nodes, is_grouped && !each_node))?;
        if !self.keyspaces.is_empty() {
            output::line("Partitions are counted once per node, across all keyspaces.")?;
        }
        output::lines(&format!(
            "\n{} partition replicas to move, about {} (at least {} at the current rate limits).",
            self.effect.partitions_moved,
            human_bytes(self.effect.bytes_moved),
            format_seconds(self.effect.seconds.max(1))
        ))?;
        if !is_grouped {
            output::warnings(&self.warnings)?;
        }
        output::remark(&format!(
            "\nTo apply, run: quorate cluster apply {}",
            self.apply_args
        ));
        if !self.is_direct {
            output::remark("To discard, run: quorate cluster revert");
        }
        Ok(())
    }
}

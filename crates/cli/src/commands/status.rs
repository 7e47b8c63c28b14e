//! `quorate status`

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_protocol::{
    MaintenanceProgress, MaintenanceTask, NonMember, RegionLink, format_seconds, format_timestamp_s,
};
use quorate_report::{
    MachineMap, NodeOverview, NodeState, Overview, RegionOverview, RegionState, ReportedStatus,
    Warning, WarningCode, group_in_order, growing_region_notice, host_of,
};
use serde_json::json;

use super::status_latency;
use super::status_view::StatusView;
use crate::failure::Failure;
use crate::options::{self, ClusterArgs};
use crate::output::{self, Format};
use crate::runtime;

/// Moves the cursor to the top left corner, and erases the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

/// Show node states, health warnings and latencies
///
/// One node collects the status of all others; select that node with --endpoint. Warnings are
/// printed as `severity[code]: message`, and docs/reference/warnings.md lists the codes. The exit
/// code is 0 if a node responds. With --check, the exit code is 1 if there is a warning above
/// severity `info`. Between the steps of a rolling restart, use --check-restart.
///
/// Without --endpoint, if the first node cannot reach a majority, other nodes are queried too, and
/// the view with the most responding nodes is shown.
///
/// The first warnings report which reads and writes are unavailable at the buckets' default
/// quorums, and whether layout changes are possible. Only replicas eligible to serve or vote count.
///
/// OWNS is the node's share of all replicas, HINTS counts the writes that it holds for other nodes,
/// and REPAIRED is the age of its oldest anti-entropy comparison.
///
/// KEYS counts the live keys replicated on the node. Expired keys, and deleted keys in buckets
/// other than `multi-value`, count until they are garbage collected. A ~ marks an estimate, shown
/// until the node has counted its keys after startup.
///
/// Progress of long-running background tasks is shown below the table.
///
/// With multi-node machines, warnings come first. Nodes with the same machine and state share a
/// row, which shows their totals, shortest uptime and oldest repair.
///
/// An unreachable region is shown as one row. Multi-region clusters have a second table with one
/// row per region pair: round-trip time (RTT), bytes per second (SENT) and replication lag (LAG).
///
/// To find out why requests are slow, use --latency. It shows each node's last 10 seconds: the rate
/// and latency of client requests (REQ/S, P50, P99), the mean disk sync time (SYNC), the lag and
/// CPU usage of the event loop (LOOP-LAG, CPU), and the round-trip time and packet loss within the
/// region (RTT, LOSS). A * marks an outlier of P99, SYNC, LOOP-LAG, RTT or LOSS. A shared row shows
/// the worst figures of its nodes.
#[derive(clap::Args)]
pub(crate) struct StatusArgs {
    /// Exit with code 1 if any warning has a severity above `info`
    #[arg(long)]
    check: bool,

    /// Exit with code 1 while it is unsafe to stop a node, and show only the relevant warnings
    #[arg(long, conflicts_with_all = ["check", "nodes"])]
    check_restart: bool,

    /// With --check-restart, ignore the warnings with these codes, on all nodes
    ///
    /// Use this if stopping a node is the remedy, as for `corrupt_block`, and stop only that node.
    #[arg(
        long,
        value_name = "CODE",
        value_delimiter = ',',
        value_parser = parse_warning_code,
        requires = "check_restart",
        conflicts_with_all = ["check", "nodes"]
    )]
    ignore: Vec<WarningCode>,

    /// Show one row per node instead of per machine
    #[arg(long)]
    nodes: bool,

    /// Show request latency, disk sync time, event loop lag, round-trip time and packet loss
    #[arg(long, conflicts_with = "check_restart")]
    latency: bool,

    /// Refresh until interrupted, every 2 seconds if no interval is given
    #[arg(
        long,
        value_name = "INTERVAL",
        num_args = 0..=1,
        default_missing_value = "2",
        value_parser = parse_watch_interval,
        conflicts_with_all = ["check", "check_restart"]
    )]
    watch: Option<Duration>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl StatusArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        if let Some(interval) = self.watch {
            return self.watch(interval, format);
        }
        let overview = self.collect()?;
        if self.check_restart {
            return check_restart(&restart_blockers(overview, &self.ignore), format);
        }
        self.print(&overview, format)?;
        if self.check && !overview.warnings.is_empty() {
            return Err(Failure::Reported);
        }
        Ok(())
    }

    /// Prints the status repeatedly. Each refresh connects anew, so any node may fail in between.
    fn watch(&self, interval: Duration, format: Format) -> Result<(), Failure> {
        // Fail at once on an invalid configuration, which no retry would fix.
        self.cluster.load()?;
        let is_terminal = io::stdout().is_terminal();
        loop {
            let began = Instant::now();
            let result = self.collect();
            if format == Format::Table {
                if is_terminal {
                    output::bytes(CLEAR_SCREEN)?;
                }
                let now = format_timestamp_s(super::access::now_s());
                output::lines(&format!("Status at {now}\n"))?;
            }
            match (result, format) {
                (Ok(overview), _) => self.print(&overview, format)?,
                (Err(error), Format::Json) => output::json(&json!({ "error": error.to_string() }))?,
                (Err(error), Format::Table) => output::lines(&format!("error: {error}"))?,
            }
            if format == Format::Table && !is_terminal {
                output::line("")?;
            }
            std::thread::sleep(interval.saturating_sub(began.elapsed()));
        }
    }

    fn print(&self, overview: &Overview, format: Format) -> Result<(), Failure> {
        match format {
            Format::Json => output::json(overview),
            Format::Table if self.latency => print_latency(overview, self.nodes),
            Format::Table => print_overview(overview, self.nodes),
        }
    }

    fn collect(&self) -> Result<Overview, Failure> {
        runtime::block_on(async {
            let StatusView {
                client,
                status,
                seen_elsewhere,
            } = StatusView::collect(&self.cluster).await?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            let now_s = now.map_or(0, |since| since.as_secs());
            let mut overview = Overview::new(&status, &client.layout(), now_s);
            if overview.availability.is_none() || self.check_restart {
                match client.layouts().await {
                    Ok(known) => {
                        if overview.availability.is_none() {
                            overview.check_availability(&status, &known);
                        }
                        if self.check_restart {
                            overview.check_other_layouts(&status, &known.live, now_s);
                            overview.warnings.extend(growing_region_notice(&known.live));
                        }
                    }
                    Err(error) => overview.warnings.push(Warning::new(
                        WarningCode::AvailabilityUnknown,
                        format!("Availability unknown: failed to fetch layouts: {error}."),
                    )),
                }
            }
            overview.mark_isolated(&seen_elsewhere);
            let expiry = super::certificates::expiry_warning(&self.cluster);
            overview.warnings.extend(expiry);
            Ok(overview)
        })
    }
}

fn parse_watch_interval(text: &str) -> Result<Duration, String> {
    let interval = options::duration(text)?;
    if interval < Duration::from_secs(1) {
        return Err("interval too short: nodes update their figures once a second".to_owned());
    }
    Ok(interval)
}

fn parse_warning_code(text: &str) -> Result<WarningCode, &'static str> {
    serde_json::from_value(text.into())
        .map_err(|_| "unknown warning code; see docs/reference/warnings.md")
}

/// Returns the warnings that block a rolling restart, except those with an ignored code.
fn restart_blockers(overview: Overview, ignored: &[WarningCode]) -> Vec<Warning> {
    let mut blockers = overview.warnings;
    // A layout change is among the warnings only if `growing_region_notice` has added it.
    blockers.retain(|Warning { code, .. }| {
        (code.blocks_restart() || *code == WarningCode::LayoutChangeInProgress)
            && !ignored.contains(code)
    });
    blockers
}

/// Prints the blockers of a restart, and fails if there are any.
fn check_restart(blockers: &[Warning], format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(&json!({ "warnings": blockers }))?,
        Format::Table if blockers.is_empty() => output::line("Nothing blocks a node restart.")?,
        Format::Table => {
            output::warnings(blockers)?;
            output::remark("It is not safe to stop a node now.");
        }
    }
    if blockers.is_empty() {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

fn machine_map(overview: &Overview) -> MachineMap {
    MachineMap::new(overview.nodes.iter().map(|n| (&*n.name, &*n.machine)))
}

fn print_latency(overview: &Overview, each_node: bool) -> Result<(), Failure> {
    let machines = machine_map(overview);
    output::lines(&status_latency::render(overview, &machines, each_node))?;
    if !overview.links.is_empty() {
        output::lines(&format!("\n{}", region_links_table(&overview.links)))?;
    }
    if !overview.warnings.is_empty() {
        output::line("")?;
    }
    output::warnings(&overview.warnings)
}

fn print_overview(overview: &Overview, each_node: bool) -> Result<(), Failure> {
    let is_grouped = machine_map(overview).has_multi_node_machine();
    if is_grouped && !overview.warnings.is_empty() {
        output::warnings(&overview.warnings)?;
        output::line("")?;
    }
    let all = Columns::new(overview, is_grouped && !each_node);
    let mut hidden = Vec::new();
    let mut text = all.render_without(&hidden);
    // Hide the least important columns until the table fits the terminal.
    for name in ["WEIGHT", "ZONE", "REGION", "VERSION", "ID", "REPAIRED"] {
        let width = text.lines().map(|line| line.chars().count()).max();
        if output::width().is_none_or(|room| width <= Some(room)) {
            break;
        }
        if all.0.iter().any(|(heading, _)| *heading == name) {
            hidden.push(name);
        }
        text = all.render_without(&hidden);
    }
    output::lines(&text)?;
    if !hidden.is_empty() {
        hidden.sort_unstable();
        let names = hidden.join(", ").to_lowercase();
        output::remark(&format!(
            "(Columns hidden to fit the terminal: {names}. Use -o json to see all.)"
        ));
    }
    output::line("")?;
    if !overview.links.is_empty() {
        output::lines(&region_links_table(&overview.links))?;
        output::line("")?;
    }
    for line in background_task_lines(&overview.nodes) {
        output::line(&line)?;
    }
    output::warnings(&overview.notes)?;
    if overview.warnings.is_empty() {
        return output::line("Cluster is healthy.");
    }
    if !is_grouped {
        output::warnings(&overview.warnings)?;
    }
    Ok(())
}

/// Returns one line per kind of running background task, describing the slowest node.
fn background_task_lines(nodes: &[NodeOverview]) -> Vec<String> {
    let mut by_kind: BTreeMap<MaintenanceTask, Vec<(&MaintenanceProgress, &str)>> = BTreeMap::new();
    for node in nodes {
        let report = node.reported.iter();
        let work = report.flat_map(|report| &report.maintenance.work);
        for progress in work {
            let tasks = by_kind.entry(progress.work).or_default();
            tasks.push((progress, &node.name));
        }
    }
    by_kind
        .values()
        .filter_map(|tasks| slowest_task_line(tasks))
        .chain(gc_backlog_line(nodes))
        .collect()
}

/// Describes the least advanced of several tasks of one kind, each paired with its node's name.
fn slowest_task_line(tasks: &[(&MaintenanceProgress, &str)]) -> Option<String> {
    let (slowest, name) = tasks.iter().min_by_key(|(progress, _)| progress.percent)?;
    let activity = match slowest.work {
        MaintenanceTask::Copy => "Copying partitions",
        MaintenanceTask::LoadTrees => "Loading Merkle trees",
        MaintenanceTask::Purge => "Deleting dropped buckets",
        MaintenanceTask::Scrub => "Scrubbing",
    };
    let remaining = match slowest.remaining_seconds {
        Some(seconds) => format!(", about {} left", format_seconds(seconds)),
        None => String::new(),
    };
    let others = match tasks.len() {
        1 => String::new(),
        count => format!(" (slowest of {count} nodes)"),
    };
    Some(format!(
        "{activity}: {name} is at {} %{remaining}{others}.",
        slowest.percent
    ))
}

/// Describes the node with the oldest garbage collection backlog, if it is at least one second old.
fn gc_backlog_line(nodes: &[NodeOverview]) -> Option<String> {
    let ages = nodes.iter().filter_map(|node| {
        let seconds = node.reported.as_ref()?.maintenance.gc_backlog_seconds?;
        (seconds > 0).then_some((seconds, &node.name))
    });
    let (seconds, name) = ages.max()?;
    Some(format!(
        "Tombstone garbage collection: {name} is {} behind (requires all replicas to be \
         reachable).",
        format_seconds(seconds)
    ))
}

/// The status table by column: each entry holds a heading and one cell per row.
struct Columns(Vec<(&'static str, Vec<String>)>);

impl Columns {
    fn new(overview: &Overview, by_machine: bool) -> Columns {
        let (unreachable, reachable): (Vec<_>, Vec<_>) = overview
            .regions
            .iter()
            .partition(|region| region.state == RegionState::Unreachable);
        let machines = machine_map(overview);
        let listed_nodes = overview
            .nodes
            .iter()
            .filter(|node| reachable.iter().any(|region| region.name == node.region));
        let mut members = group_in_order(listed_nodes, |node| &node.machine);
        if machines.has_multi_node_machine() {
            let with_warnings: BTreeSet<&str> = overview
                .warnings
                .iter()
                .flat_map(|w| &w.nodes)
                .map(String::as_str)
                .collect();
            let health =
                |n: &&NodeOverview| (n.state == NodeState::Up, !with_warnings.contains(&*n.name));
            members
                .iter_mut()
                .for_each(|nodes| nodes.sort_by_key(health));
            members.sort_by_key(|nodes| health(&nodes[0]));
        }
        let members = group_in_order(members.concat(), |node| {
            if by_machine {
                (&node.machine, node.state.display_name())
            } else {
                (&node.name, "")
            }
        });
        let members = members.iter().map(|nodes| member_row(nodes));
        let regions = unreachable
            .into_iter()
            .map(|region| unreachable_region_row(region, overview));
        let non_members = group_in_order(&overview.non_members, |node| {
            if by_machine {
                (host_of(&node.quic), node.is_duplicate.then_some(node.id))
            } else {
                (&*node.quic, Some(node.id))
            }
        });
        let non_members = non_members.iter().map(|nodes| non_member_row(nodes));
        let rows: Vec<[String; HEADINGS.len()]> = if machines.has_multi_node_machine() {
            regions.chain(members).chain(non_members).collect()
        } else {
            members.chain(regions).chain(non_members).collect()
        };
        let mut columns: Vec<(&'static str, Vec<String>)> = Vec::new();
        for (index, heading) in HEADINGS.into_iter().enumerate() {
            let cells = rows.iter().map(|row| row[index].clone()).collect();
            columns.push((heading, cells));
        }
        if by_machine {
            columns.retain(|(heading, _)| *heading != "ID");
            columns.sort_by_key(|(heading, _)| *heading != "MACHINE");
            columns[1].0 = "NODES";
        } else if overview.nodes.iter().all(|node| node.machine == node.name) {
            columns.retain(|(heading, _)| *heading != "MACHINE");
        }
        Columns(columns)
    }

    fn render_without(&self, hidden: &[&str]) -> String {
        let visible: Vec<_> = self
            .0
            .iter()
            .filter(|(heading, _)| !hidden.contains(heading))
            .collect();
        let headings: Vec<&str> = visible.iter().map(|(heading, _)| *heading).collect();
        let mut table = output::table(&headings);
        for index in 0..self.0[0].1.len() {
            table.add_row(visible.iter().map(|(_, cells)| &cells[index]));
        }
        table.trim_fmt()
    }
}

/// The column `MACHINE` is shown only if some machine has several nodes.
const HEADINGS: [&str; 14] = [
    "ID", "NAME", "ADDRESS", "REGION", "ZONE", "MACHINE", "STATE", "WEIGHT", "OWNS", "KEYS",
    "DISK", "HINTS", "REPAIRED", "VERSION",
];

/// Returns the NAME and ADDRESS cells: a single node's name and address, or a group's size and
/// host.
fn name_and_address(count: usize, name: &str, address: &str) -> (String, String) {
    match count {
        1 => (name.to_owned(), address.to_owned()),
        _ => (format!("{count} nodes"), host_of(address).to_owned()),
    }
}

/// Returns the row for one or more nodes with the same machine and state.
fn member_row(nodes: &[&NodeOverview]) -> [String; HEADINGS.len()] {
    let first = nodes[0];
    let report: Vec<&ReportedStatus> = nodes.iter().flat_map(|node| &node.reported).collect();
    let sum = |field: fn(&ReportedStatus) -> u64| report.iter().copied().map(field).sum::<u64>();
    let if_reported = |text: String| {
        if report.is_empty() {
            "-".to_owned()
        } else {
            text
        }
    };
    let state = match report.iter().map(|report| report.uptime_s).min() {
        Some(uptime_s) if first.reason.is_none() => {
            format!("up {}", format_seconds(round_to_largest_unit(uptime_s)))
        }
        _ => first.state.display_name().to_owned(),
    };
    let (name, address) = name_and_address(nodes.len(), &first.name, &first.quic);
    let weight: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
    let share: f64 = nodes.iter().map(|node| node.ownership).sum();
    let versions: BTreeSet<&str> = report.iter().map(|report| &*report.version).collect();
    [
        first.id.0.to_string(),
        name,
        address,
        first.region.clone(),
        first.zone.clone(),
        first.machine.clone(),
        state,
        weight.to_string(),
        format!("{:.1}%", share * 100.0),
        if_reported(if report.iter().all(|report| report.keys_counted) {
            sum(|report| report.keys).to_string()
        } else {
            format!("~{}", sum(|report| report.keys))
        }),
        if_reported(output::human_bytes(sum(|report| report.disk_bytes))),
        if_reported(sum(|report| report.hints.iter().map(|hints| hints.count).sum()).to_string()),
        repair_status(&report),
        if_reported(versions.into_iter().collect::<Vec<_>>().join(",")),
    ]
}

/// Returns the single row that represents an unreachable region.
fn unreachable_region_row(
    region: &RegionOverview,
    overview: &Overview,
) -> [String; HEADINGS.len()] {
    let nodes = overview.nodes.iter();
    let share: f64 = nodes
        .filter(|node| node.region == region.name)
        .map(|node| node.ownership)
        .sum();
    HEADINGS.map(|heading| match heading {
        "NAME" if region.nodes == 1 => region.unavailable_nodes.concat(),
        "NAME" => format!("{} nodes in {}", region.nodes, region.name),
        "REGION" => region.name.clone(),
        "STATE" => match region.unreachable_s {
            Some(seconds) => format!("unreachable {}", format_seconds(seconds)),
            None => "unreachable".to_owned(),
        },
        "OWNS" => format!("{:.1}%", share * 100.0),
        _ => "-".to_owned(),
    })
}

/// Renders a table with one row per pair of regions.
fn region_links_table(links: &[RegionLink]) -> String {
    let mut table = output::table(&["FROM", "TO", "RTT", "SENT", "LAG"]);
    for link in links {
        let round_trip = match link.round_trip_us {
            0 => "-".to_owned(),
            us @ 1..10_000 => format!("{:.1}ms", us as f64 / 1e3),
            us => format_millis(us.div_ceil(1_000)),
        };
        table.add_row([
            link.from.clone(),
            link.to.clone(),
            round_trip,
            format!("{}/s", output::human_bytes(link.bytes_per_second)),
            format_millis(link.lag_ms),
        ]);
    }
    table.trim_fmt()
}

/// Formats a duration: in milliseconds below one second, and otherwise in the largest unit and the
/// next smaller one.
fn format_millis(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms}ms"),
        _ => format_seconds(ms / 1_000),
    }
}

/// Returns the row for one or more non-member nodes on the same host. Most columns are unknown.
fn non_member_row(nodes: &[&NonMember]) -> [String; HEADINGS.len()] {
    let node = nodes[0];
    let (name, address) = name_and_address(nodes.len(), &node.name, &node.quic);
    HEADINGS.map(|heading| match heading {
        "ID" => node.id.0.to_string(),
        "NAME" => name.clone(),
        "ADDRESS" => address.clone(),
        "STATE" if node.is_duplicate => "duplicate".to_owned(),
        "STATE" => "not a member".to_owned(),
        _ => "-".to_owned(),
    })
}

/// Returns the REPAIRED cell: the age of the least recent successful anti-entropy exchange over all
/// replica pairs of these nodes, or the number of partitions being recovered after data loss.
fn repair_status(report: &[&ReportedStatus]) -> String {
    let recovering: u64 = report
        .iter()
        .map(|report| report.maintenance.recovering)
        .sum();
    if recovering > 0 {
        return format!("recovering {recovering}");
    }
    let oldest = report.iter().flat_map(|report| &report.maintenance.oldest);
    match oldest.max_by_key(|oldest| (oldest.never, oldest.seconds)) {
        None => "-".to_owned(),
        Some(oldest) if oldest.never => "not yet".to_owned(),
        Some(oldest) => {
            let age = format_seconds(round_to_largest_unit(oldest.seconds));
            format!("{age} ago")
        }
    }
}

/// Rounds seconds down to whole days, hours or minutes, because the column is narrow.
fn round_to_largest_unit(seconds: u64) -> u64 {
    let unit = match seconds {
        0..60 => 1,
        60..3_600 => 60,
        3_600..86_400 => 3_600,
        _ => 86_400,
    };
    seconds / unit * unit
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{ClusterStatus, LatencyStats, NodeStatus};
    use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

    use super::*;

    fn spec(id: u64) -> NodeSpec {
        NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "eu".into(),
            zone: format!("z{}", id.div_ceil(16)),
            weight: 1,
            quic: format!("10.0.0.{}:{}", id.div_ceil(16), 7400 + id),
            http: String::from("127.0.0.1:8080"),
            machine: Some(format!("db{}", id.div_ceil(16))),
        }
    }

    /// Six machines with 16 nodes each. `db5` and `node-40` are down, the disk of `db6` is nearly
    /// full, some links of `db2` are broken, and a seventh machine waits to join.
    fn overview() -> Overview {
        let report = |id: u64| NodeStatus {
            id,
            name: spec(id).name,
            keys: 1_000,
            keys_counted: true,
            disk_bytes: 1 << 30,
            disk_free_bytes: if id > 80 { id } else { 1 << 40 },
            uptime_s: 60 * id,
            release: "0.3.0".into(),
            unreachable: match id {
                17 | 18 => (49..=64).map(|id| spec(id).name).collect(),
                19 | 20 => vec![spec(id - 18).name],
                _ => Vec::new(),
            },
            latency: (id > 16).then(|| LatencyStats {
                sync_us: Some(if id == 50 { 300_000 } else { 100 * id }),
                event_loop_lag_us: 1_000,
                ..LatencyStats::default()
            }),
            ..NodeStatus::default()
        };
        let waiting = |node: NodeSpec| NonMember {
            id: node.id,
            name: node.name,
            quic: node.quic,
            http: node.http,
            has_left: false,
            is_duplicate: false,
        };
        let status = ClusterStatus {
            node: "node-1".into(),
            nodes: (1..40).chain(41..=64).chain(81..=96).map(report).collect(),
            non_members: (97..=112).map(spec).map(waiting).collect(),
            ..ClusterStatus::default()
        };
        let layout = Layout::first(
            ClusterId(7),
            LayoutSpec::new(1, (1..=96).map(spec).collect()),
        );
        Overview::new(&status, &layout.unwrap(), 0)
    }

    #[test]
    fn a_member_of_version_0_2_blocks_restarts() {
        let members = LayoutSpec::new(1, [1, 17, 33].map(spec).into());
        let layout = Layout::first(ClusterId(7), members).unwrap();
        let may_restart = |releases: [&str; 3], ignored: &[WarningCode]| {
            let reports = layout.nodes().iter().zip(releases);
            let reports = reports.map(|(node, release)| NodeStatus {
                id: node.id.0,
                name: node.name.clone(),
                release: release.to_owned(),
                layout_version: layout.version(),
                ..NodeStatus::default()
            });
            let status = ClusterStatus {
                node: "node-1".into(),
                nodes: reports.collect(),
                ..ClusterStatus::default()
            };
            restart_blockers(Overview::new(&status, &layout, 0), ignored).is_empty()
        };
        assert!(may_restart(["0.4.0", "0.3.0", "0.20.0"], &[]));
        assert!(!may_restart(["0.2.0"; 3], &[]));
        let mixed = ["0.4.0", "0.3.0", "0.2.1"];
        assert!(!may_restart(mixed, &[]));
        assert!(may_restart(mixed, &[WarningCode::UnsupportedVersion]));
    }

    #[test]
    fn warnings_are_grouped_by_machine() {
        let Overview {
            warnings, notes, ..
        } = overview();
        let expected = [
            (WarningCode::NodeDown, "node-40", 1),
            (WarningCode::MachineDown, "node-65", 16),
            (WarningCode::PeerUnreachable, "node-17", 2),
            (WarningCode::PeerUnreachable, "node-19", 1),
            (WarningCode::PeerUnreachable, "node-20", 1),
            (WarningCode::DiskSpaceLow, "node-81", 16),
            (WarningCode::NodeNotJoined, "node-97", 16),
        ];
        let all = [warnings, notes].concat();
        let found: Vec<_> = all
            .iter()
            .map(|w| (w.code, &*w.nodes[0], w.nodes.len()))
            .collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn the_latency_view_lists_outliers_apart_from_their_machine() {
        let overview = overview();
        assert_eq!(
            status_latency::render(&overview, &machine_map(&overview), false),
            "MACHINE  NODES     STATE  REQ/S  P50  P99  SYNC    LOOP-LAG  CPU  RTT  LOSS\n\
             db3      node-40   down   -      -    -    -       -         -    -    -\n\
             db4      node-50   up     0      -    -    300ms*  1.0ms     0%   -    -\n\
             db5      16 nodes  down   -      -    -    -       -         -    -    -\n\
             db1      16 nodes  up     0      -    -    -       -         -    -    -\n\
             db2      16 nodes  up     0      -    -    3.2ms   1.0ms     0%   -    -\n\
             db3      15 nodes  up     0      -    -    4.8ms   1.0ms     0%   -    -\n\
             db4      15 nodes  up     0      -    -    6.4ms   1.0ms     0%   -    -\n\
             db6      16 nodes  up     0      -    -    9.6ms   1.0ms     0%   -    -\n\
             \n\
             Figures cover the last 10 s. A * marks an outlier.\n\
             node-50: Likely cause: slow disk syncs (300 ms on average). Check the disk and \
             competing I/O."
        );
    }

    #[test]
    fn machines_with_problems_come_first() {
        let overview = overview();
        let hidden = ["ADDRESS", "REGION", "ZONE", "OWNS", "HINTS", "REPAIRED"];
        assert_eq!(
            Columns::new(&overview, true).render_without(&hidden),
            "MACHINE  NODES     STATE         WEIGHT  KEYS   DISK       VERSION\n\
             db3      node-40   down          1       -      -          -\n\
             db3      15 nodes  up 33m        15      15000  15.00 GiB  0.3.0\n\
             db5      16 nodes  down          16      -      -          -\n\
             db2      16 nodes  up 17m        16      16000  16.00 GiB  0.3.0\n\
             db6      16 nodes  up 1h         16      16000  16.00 GiB  0.3.0\n\
             db1      16 nodes  up 1m         16      16000  16.00 GiB  0.3.0\n\
             db4      16 nodes  up 49m        16      16000  16.00 GiB  0.3.0\n\
             -        16 nodes  not a member  -       -      -          -"
        );
        let each_node = Columns::new(&overview, false).render_without(&[]);
        assert_eq!(each_node.lines().count(), 1 + 96 + 16);
    }
}

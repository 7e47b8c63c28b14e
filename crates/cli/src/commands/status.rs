//! `quorate status`

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_protocol::{
    MaintenanceStatus, NodeOverview, NonMember, Overview, RegionLink, RegionOverview, RegionState,
    Work, WorkProgress, span_text,
};

use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Show the state of the nodes, and any problems
///
/// One node is asked, and it asks all others. Choose that node with --endpoint. Problems are
/// described below the table. The exit code is 0 if a node has answered, even if there are
/// problems. With --check it is 1 if there are any.
///
/// KEYS is the number of keys that have a value on the node. Each replica of a key counts on its
/// node. A key that has expired, or was deleted from a bucket that is not of kind `register`,
/// counts until the node removes its record. A ~ marks an estimate, which a node shows until it has
/// counted its keys after a start.
///
/// Below the table, a line shows the progress of each kind of long background work.
///
/// MACHINE is shown if some machine has several nodes. They follow each other in the table.
///
/// A region of which no node answers is one line. If there are several regions, a second table has
/// a line for each pair. RTT is the round trip. SENT is what the nodes of FROM send per second. LAG
/// is the replication lag: how much older the data in TO is than that in FROM.
#[derive(clap::Args)]
pub(crate) struct Status {
    /// Exit with 1 if there are any problems
    #[arg(long)]
    check: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl Status {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let overview = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let status = client.status().await.map_err(Failure::new)?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            let now_s = now.map_or(0, |since| since.as_secs());
            Ok(Overview::new(&status, &client.layout(), now_s))
        })?;
        match format {
            Format::Json => output::json(&overview)?,
            Format::Table => show(&overview)?,
        }
        if self.check && !overview.concerns.is_empty() {
            return Err(Failure::Reported);
        }
        Ok(())
    }
}

fn show(overview: &Overview) -> Result<(), Failure> {
    let all = Columns::of(overview);
    let mut left_out = Vec::new();
    let mut text = all.without(&left_out);
    // Leave out the least important columns first.
    for name in ["WEIGHT", "ZONE", "REGION", "VERSION", "ID", "REPAIRED"] {
        let width = text.lines().map(|line| line.chars().count()).max();
        if output::width().is_none_or(|room| width <= Some(room)) {
            break;
        }
        left_out.push(name);
        text = all.without(&left_out);
    }
    output::lines(&text)?;
    if !left_out.is_empty() {
        left_out.sort_unstable();
        let names = left_out.join(", ").to_lowercase();
        output::remark(&format!(
            "(The terminal is too narrow for {names}: -o json shows all columns.)"
        ));
    }
    output::line("")?;
    if !overview.links.is_empty() {
        output::lines(&between_regions(&overview.links))?;
        output::line("")?;
    }
    for line in background_work(&overview.nodes) {
        output::line(&line)?;
    }
    for note in &overview.notes {
        output::line(note)?;
    }
    if overview.concerns.is_empty() {
        return output::line("All is well.");
    }
    for concern in &overview.concerns {
        output::line(&format!("! {concern}"))?;
    }
    Ok(())
}

/// A line for each kind of background work that is under way, about the node that is last in it.
fn background_work(nodes: &[NodeOverview]) -> Vec<String> {
    let mut by_kind: BTreeMap<Work, Vec<(&WorkProgress, &str)>> = BTreeMap::new();
    for node in nodes {
        let told = node.reported.iter();
        let work = told.flat_map(|told| told.maintenance.work.iter().flatten());
        for progress in work {
            let alike = by_kind.entry(progress.work).or_default();
            alike.push((progress, &node.name));
        }
    }
    let line = |all: &Vec<(&WorkProgress, &str)>| {
        let (last, name) = all.iter().min_by_key(|(progress, _)| progress.percent)?;
        let what = match last.work {
            Work::Copy => "Copying partitions",
            Work::LoadTrees => "Loading Merkle trees",
            Work::Purge => "Deleting dropped buckets",
            Work::Scrub => "Scrubbing",
        };
        let left = last.seconds_left.map(span_text);
        let left = left.map_or(String::new(), |span| format!(", about {span} left"));
        let others = match all.len() {
            1 => String::new(),
            count => format!(" (the last of {count} nodes)"),
        };
        Some(format!(
            "{what}: {name} is at {} %{left}{others}.",
            last.percent
        ))
    };
    let lines = by_kind.values().filter_map(line);
    lines.chain(gc_backlog(nodes)).collect()
}

/// A line about the node with the oldest backlog of garbage collection, from one second on.
fn gc_backlog(nodes: &[NodeOverview]) -> Option<String> {
    let ages = nodes.iter().filter_map(|node| {
        let seconds = node.reported.as_ref()?.maintenance.gc_backlog_seconds?;
        (seconds > 0).then_some((seconds, &node.name))
    });
    let (seconds, name) = ages.max()?;
    Some(format!(
        "Tombstone garbage collection: {name} is {} behind. It needs all replicas of a partition.",
        span_text(seconds)
    ))
}

/// The table's columns: a heading, and a text for each node.
struct Columns(Vec<(&'static str, Vec<String>)>);

impl Columns {
    fn of(overview: &Overview) -> Columns {
        let (away, here): (Vec<_>, Vec<_>) = overview
            .regions
            .iter()
            .partition(|region| region.state == RegionState::Unreachable);
        let is_here = |node: &&NodeOverview| here.iter().any(|region| region.name == node.region);
        // The nodes of a machine follow each other.
        let first_on = |machine: &str| overview.nodes.iter().position(|n| n.machine == machine);
        let mut members: Vec<&NodeOverview> = overview.nodes.iter().filter(is_here).collect();
        members.sort_by_key(|node| first_on(&node.machine));
        let has_machines = overview.nodes.iter().any(|node| node.machine != node.name);
        let members = members.into_iter().map(row);
        let away = away
            .into_iter()
            .map(|region| away_region_row(region, overview));
        let non_members = overview.non_members.iter().map(non_member_row);
        let rows: Vec<[String; HEADINGS.len()]> = members.chain(away).chain(non_members).collect();
        let column = |(at, heading): (usize, &'static str)| {
            let texts = rows.iter().map(|row| row[at].clone());
            (heading, texts.collect())
        };
        let headings = HEADINGS.into_iter().enumerate();
        let headings = headings.filter(|(_, heading)| has_machines || *heading != "MACHINE");
        Columns(headings.map(column).collect())
    }

    fn without(&self, left_out: &[&str]) -> String {
        let shown = || {
            self.0
                .iter()
                .filter(|(heading, _)| !left_out.contains(heading))
        };
        let headings: Vec<&str> = shown().map(|(heading, _)| *heading).collect();
        let mut table = output::table(&headings);
        for at in 0..self.0[0].1.len() {
            table.add_row(shown().map(|(_, texts)| &texts[at]));
        }
        table.trim_fmt()
    }
}

/// The column `MACHINE` is shown only if some machine has several nodes.
const HEADINGS: [&str; 14] = [
    "ID", "NAME", "ADDRESS", "REGION", "ZONE", "MACHINE", "STATE", "WEIGHT", "SHARE", "KEYS",
    "DISK", "HINTS", "REPAIRED", "VERSION",
];

fn row(node: &NodeOverview) -> [String; HEADINGS.len()] {
    let told = node.reported.as_ref();
    let of = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let state = match told {
        Some(told) if node.reason.is_none() => {
            let since = humantime::format_duration(Duration::from_secs(coarse(told.uptime_s)));
            format!("up {}", since.to_string().replace(' ', ""))
        }
        _ => node.state.word().to_owned(),
    };
    [
        node.id.0.to_string(),
        node.name.clone(),
        node.quic.clone(),
        node.region.clone(),
        node.zone.clone(),
        node.machine.clone(),
        state,
        node.weight.to_string(),
        format!("{:.1}%", node.share * 100.0),
        of(told.map(|told| match told.keys_counted {
            true => told.keys.to_string(),
            false => format!("~{}", told.keys),
        })),
        of(told.map(|told| output::human_bytes(told.disk_bytes))),
        of(told.map(|told| {
            let count: u64 = told.hints.iter().map(|hints| hints.count).sum();
            count.to_string()
        })),
        of(told.map(|told| repaired(&told.maintenance))),
        of(told.map(|told| told.version.clone())),
    ]
}

/// The row for all nodes of a region of which no node answers.
fn away_region_row(region: &RegionOverview, overview: &Overview) -> [String; HEADINGS.len()] {
    let nodes = overview.nodes.iter();
    let share = nodes.filter(|node| node.region == region.name);
    let share: f64 = share.map(|node| node.share).sum();
    HEADINGS.map(|heading| match heading {
        "NAME" if region.nodes == 1 => region.not_up.concat(),
        "NAME" => format!("{} nodes in {}", region.nodes, region.name),
        "REGION" => region.name.clone(),
        "STATE" => match region.unreachable_s {
            Some(seconds) => format!("unreachable {}", span_text(seconds)),
            None => "unreachable".to_owned(),
        },
        "SHARE" => format!("{:.1}%", share * 100.0),
        _ => "-".to_owned(),
    })
}

/// Creates a table with a line for each pair of regions.
fn between_regions(links: &[RegionLink]) -> String {
    let mut table = output::table(&["FROM", "TO", "RTT", "SENT", "LAG"]);
    for link in links {
        let round_trip = match link.round_trip_us {
            0 => "-".to_owned(),
            us @ 1..10_000 => format!("{:.1}ms", us as f64 / 1e3),
            us => time(us.div_ceil(1_000)),
        };
        table.add_row([
            link.from.clone(),
            link.to.clone(),
            round_trip,
            format!("{}/s", output::human_bytes(link.bytes_per_second)),
            time(link.lag_ms),
        ]);
    }
    table.trim_fmt()
}

/// Formats a duration: in milliseconds below one second, and otherwise in the largest unit and the
/// next smaller one.
fn time(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms}ms"),
        _ => span_text(ms / 1_000),
    }
}

/// The row for a node that is in no layout. Little is known about it.
fn non_member_row(node: &NonMember) -> [String; HEADINGS.len()] {
    HEADINGS.map(|heading| match heading {
        "ID" => node.id.0.to_string(),
        "NAME" => node.name.clone(),
        "ADDRESS" => node.quic.clone(),
        "STATE" if node.is_copy => "a copy".to_owned(),
        "STATE" => "in no layout".to_owned(),
        _ => "-".to_owned(),
    })
}

/// The age of the node's least recent successful anti-entropy exchange, over all its replica pairs.
/// Or the number of partitions that the node is recovering after data loss.
fn repaired(maintenance: &MaintenanceStatus) -> String {
    if maintenance.recovering > 0 {
        return format!("recovering {}", maintenance.recovering);
    }
    match &maintenance.oldest {
        None => "-".to_owned(),
        Some(oldest) if oldest.never => "not yet".to_owned(),
        Some(oldest) => {
            let ago = humantime::format_duration(Duration::from_secs(coarse(oldest.seconds)));
            format!("{} ago", ago.to_string().replace(' ', ""))
        }
    }
}

/// Rounds seconds down to whole days, hours or minutes, because the column is narrow.
fn coarse(seconds: u64) -> u64 {
    let unit = match seconds {
        0..60 => 1,
        60..3_600 => 60,
        3_600..86_400 => 3_600,
        _ => 86_400,
    };
    seconds / unit * unit
}

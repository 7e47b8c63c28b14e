//! The view of `quorate status --latency`.

use quorate_report::{
    LatencyFigure, MachineMap, NodeLatency, NodeOverview, NodeState, Overview, group_in_order,
};

use crate::output;

const HEADINGS: [&str; 9] = [
    "STATE", "REQ/S", "P50", "P99", "SYNC", "LOOP-LAG", "CPU", "RTT", "LOSS",
];

/// Renders the table, followed by the likely cause for each row with outliers, unless a warning
/// states it.
pub(super) fn render(overview: &Overview, machines: &MachineMap, each_node: bool) -> String {
    let has_machines = machines.has_multi_node_machine();
    let by_machine = has_machines && !each_node;
    let mut rows = group_in_order(&overview.nodes, |node| {
        let name = if by_machine {
            &node.machine
        } else {
            &node.name
        };
        let outliers = node.latency.as_ref().map(|latency| &latency.outliers);
        (name, node.state.display_name(), outliers)
    });
    if has_machines {
        rows.sort_by_key(|nodes| nodes[0].state == NodeState::Up && !has_outliers(nodes[0]));
    }
    let has_regions = overview.regions.len() > 1;
    let mut headings = Vec::new();
    headings.extend(has_machines.then_some("MACHINE"));
    headings.push(if by_machine { "NODES" } else { "NAME" });
    headings.extend(has_regions.then_some("REGION"));
    headings.extend(HEADINGS);
    let mut table = output::table(&headings);
    let mut causes = String::new();
    for nodes in &rows {
        let first = nodes[0];
        let mut cells = Vec::new();
        cells.extend(has_machines.then(|| first.machine.clone()));
        cells.push(match nodes.len() {
            1 => first.name.clone(),
            count => format!("{count} nodes"),
        });
        cells.extend(has_regions.then(|| first.region.clone()));
        cells.extend(figures(nodes));
        table.add_row(cells);
        if let Some(cause) = worst_latency(nodes).and_then(NodeLatency::likely_cause)
            && !overview
                .warnings
                .iter()
                .any(|it| it.message.contains(&cause))
        {
            let names: Vec<&str> = nodes.iter().map(|node| &*node.name).collect();
            let line = format!("{}: {cause}", machines.names(&names).join(", "));
            causes += &format!("\n{}", output::escape(&line));
        }
    }
    let legend = if overview.nodes.iter().any(has_outliers) {
        "Figures cover the last 10 s. A * marks an outlier."
    } else if overview.nodes.iter().any(|node| node.latency.is_none()) {
        "Figures cover the last 10 s. No outliers among the nodes that have figures."
    } else {
        "Figures cover the last 10 s. No outliers. To look for hot keys, run `quorate top`."
    };
    format!("{}\n\n{legend}{causes}", table.trim_fmt())
}

/// Returns the figures of the node that has the longest delays.
fn worst_latency<'a>(nodes: &[&'a NodeOverview]) -> Option<&'a NodeLatency> {
    let latencies = nodes.iter().flat_map(|node| &node.latency);
    latencies.max_by_key(|latency| {
        latency.event_loop_lag_us
            + latency.sync_us.unwrap_or(0)
            + latency.round_trip_us.unwrap_or(0)
    })
}

fn has_outliers(node: &NodeOverview) -> bool {
    node.latency
        .as_ref()
        .is_some_and(|latency| !latency.outliers.is_empty())
}

/// Returns the cells under [`HEADINGS`] for nodes with the same state and outliers: their total
/// request rate, and the worst value of each other figure.
fn figures(nodes: &[&NodeOverview]) -> [String; HEADINGS.len()] {
    let traffic = || {
        let reports = nodes.iter().flat_map(|node| &node.reported);
        reports.map(|reported| &reported.traffic)
    };
    let latencies = || nodes.iter().flat_map(|node| &node.latency);
    let cell = |text: Option<String>, figure: Option<LatencyFigure>| {
        let is_outlier =
            figure.is_some_and(|figure| latencies().any(|latency| latency.is_outlier(figure)));
        let mark = if is_outlier { "*" } else { "" };
        text.map_or_else(|| "-".to_owned(), |text| text + mark)
    };
    let duration = |us: Option<u64>, figure| cell(us.map(format_micros), figure);
    let rate = traffic()
        .map(|stats| (stats.reads + stats.writes) as f64 / stats.seconds.max(1) as f64)
        .reduce(|sum, rate| sum + rate);
    let p50 = traffic().map(|stats| stats.p50_us).max();
    let p99 = traffic().map(|stats| stats.p99_us).max();
    let sync = latencies().filter_map(|latency| latency.sync_us).max();
    let lag = latencies().map(|latency| latency.event_loop_lag_us).max();
    let cpu = latencies().map(|latency| latency.cpu_percent).max();
    let round_trip = latencies()
        .filter_map(|latency| latency.round_trip_us)
        .max();
    let loss = latencies()
        .filter_map(|latency| latency.packet_loss_percent)
        .reduce(f64::max);
    [
        nodes[0].state.display_name().to_owned(),
        cell(rate.map(|rate| format!("{rate:.0}")), None),
        duration(p50.filter(|us| *us > 0), None),
        duration(p99.filter(|us| *us > 0), Some(LatencyFigure::Requests)),
        duration(sync, Some(LatencyFigure::Sync)),
        duration(lag, Some(LatencyFigure::EventLoopLag)),
        cell(cpu.map(|percent| format!("{percent}%")), None),
        duration(round_trip, Some(LatencyFigure::RoundTrip)),
        cell(
            loss.map(|percent| format!("{percent:.1}%")),
            Some(LatencyFigure::PacketLoss),
        ),
    ]
}

/// Formats a duration in milliseconds, so that the figures of a column are easy to compare.
fn format_micros(us: u64) -> String {
    match us {
        0..10_000 => format!("{:.1}ms", us as f64 / 1e3),
        _ => format!("{}ms", us / 1_000),
    }
}

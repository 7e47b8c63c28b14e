//! Measures the steady cost of a node in clusters of three processes with more and more nodes.
//!
//! ```text
//! cargo build --release && cargo bench -p quorate-benches --bench many_nodes [-- NODES...]
//! ```

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_benches::arguments;
use quorate_tests::{Cluster, quorate, wait_until};
use serde_json::Value as Json;

/// The length of each measurement.
const TIME: Duration = Duration::from_secs(20);
const PUTS_PER_SECOND: u64 = 200;

fn main() {
    let Some(sizes) = arguments("many_nodes") else {
        return;
    };
    let mut sizes: Vec<u16> = sizes
        .iter()
        .map(|size| size.parse().expect("a number"))
        .collect();
    if sizes.is_empty() {
        sizes = vec![3, 12, 48, 96];
    }
    sizes.into_iter().for_each(measure);
}

fn measure(nodes: u16) {
    let per_machine = (nodes / 3).to_string();
    let mut cluster = Cluster::init_as(nodes, 0, &["--nodes-per-machine", &per_machine]);
    let began = Instant::now();
    let pids = [1, 2, 3].map(|machine| {
        let file = if nodes == 3 { "node" } else { "machine" };
        let config = cluster
            .client_config()
            .with_file_name(format!("{file}-{machine}.toml"));
        cluster.start_node_as(
            machine,
            Command::new(quorate())
                .args(["server", "--config"])
                .arg(config),
        );
        cluster.node(machine).id()
    });
    let is_healthy = || {
        std::thread::sleep(Duration::from_secs(1));
        let checked = cluster.command(&["status", "--check"]).output();
        checked.is_ok_and(|checked| checked.status.success())
    };
    assert!(
        wait_until(6 * TIME, is_healthy),
        "{nodes} nodes do not become healthy"
    );
    println!("{nodes} nodes: healthy after {:.0?}", began.elapsed());

    // Gossip still spreads the start.
    std::thread::sleep(TIME / 2);
    let cpu_ms = || 10.0 * (sum_of(&pids, "stat", 13) + sum_of(&pids, "stat", 14));
    let before = cpu_ms();
    std::thread::sleep(TIME);
    println!(
        "  an idle node: {:.1} ms of CPU a second, {:.0} MiB",
        (cpu_ms() - before) / TIME.as_secs_f64() / f64::from(nodes),
        sum_of(&pids, "statm", 1) / 256.0 / f64::from(nodes)
    );

    let syncs = || -> i64 {
        let of = |node| cluster.metric(node, "quorate_storage_syncs_total");
        (1..=nodes).map(|node| of(node).expect("it responds")).sum()
    };
    let before = syncs();
    let seconds = TIME.as_secs();
    let load =
        format!("bench --mix put --rate {PUTS_PER_SECOND} --warmup 0 --seconds {seconds} -o json");
    let done = cluster
        .command(&load.split(' ').collect::<Vec<_>>())
        .output();
    let report: Json = serde_json::from_slice(&done.expect("it runs").stdout).expect("a report");
    let per_put = (syncs() - before) as f64 / (PUTS_PER_SECOND * seconds) as f64;
    println!(
        "  {per_put:.1} syncs for a put: {}",
        report["runs"][0]["total"]
    );
}

/// Adds up one field of a file in `/proc`. Times are in ticks of 10 ms, and sizes in pages of 4
/// KiB.
fn sum_of(pids: &[u32], file: &str, field: usize) -> f64 {
    let of = |pid| -> Option<f64> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        text.split(' ').nth(field)?.parse().ok()
    };
    pids.iter()
        .map(|pid| of(pid).expect("the process runs"))
        .sum()
}

//! Measures how many more requests a machine serves with two nodes on two cores than with one
//! node on one core.
//!
//! ```text
//! cargo build --release && cargo bench -p quorate-benches --bench cores
//! ```
//!
//! Each node has a client of its own, which shares the node's cores. `taskset` chooses the cores.
//! Each load runs for `BENCH_SECONDS` (3), and each pair of measurements is repeated, because other
//! programs use the machine, too.

use std::process::Command;
use std::time::Duration;

use quorate_benches::arguments;
use quorate_tests::{Cluster, Process, quorate};
use serde_json::Value as Json;

const ROUNDS: usize = 5;
const IN_FLIGHT: &str = "256";
const KINDS: [&str; 2] = ["put", "get"];
/// The timeout for one load.
const BOUND: Duration = Duration::from_secs(120);

fn main() {
    if arguments("cores").is_none() {
        return;
    }
    let seconds = std::env::var("BENCH_SECONDS").unwrap_or_else(|_| "3".to_owned());
    for durability in ["fsync", "os"] {
        let mut ratios: [Vec<f64>; 2] = Default::default();
        for _ in 0..ROUNDS {
            let [one, two] = [1, 2].map(|nodes| requests_per_second(nodes, durability, &seconds));
            for (kind, ratios) in ratios.iter_mut().enumerate() {
                println!(
                    "{durability}, {}: {:.0} and {:.0} per second",
                    KINDS[kind], one[kind], two[kind]
                );
                ratios.push(two[kind] / one[kind]);
            }
        }
        for (kind, mut ratios) in KINDS.iter().zip(ratios) {
            ratios.sort_by(f64::total_cmp);
            println!(
                "{durability}, {kind}: {:.2} times as many (median; {:.2} to {:.2})",
                ratios[ROUNDS / 2],
                ratios[0],
                ratios[ROUNDS - 1]
            );
        }
    }
}

/// Starts a machine with this number of nodes and cores. Returns its puts and gets per second.
fn requests_per_second(nodes: u16, durability: &str, seconds: &str) -> [f64; 2] {
    let cores = if nodes == 1 { "0" } else { "0,1" };
    let mut cluster = Cluster::init_as(nodes, 0, &["--nodes-per-machine", &nodes.to_string()]);
    let file = if nodes == 1 { "node-1" } else { "machine-1" };
    let config = cluster
        .client_config()
        .with_file_name(format!("{file}.toml"));
    let mut server = Command::new(quorate());
    server.args(["server", "--config"]).arg(config);
    server.args(["--durability", durability]);
    cluster.start_node_as(1, &mut on_cores(cores, &server));
    cluster.ok(&["ready", "--timeout", "30s"]);
    KINDS.map(|kind| {
        let arguments = ["bench", "--mix", kind, "--in-flight", IN_FLIGHT];
        let mut clients: Vec<Process> = (0..nodes)
            .map(|number| {
                let mut bench = cluster.command(&arguments);
                bench.args(["--seconds", seconds, "-o", "json"]);
                let name = format!("{kind}-{number}");
                Process::start(&mut on_cores(cores, &bench), cluster.dir(), &name)
            })
            .collect();
        let responded = clients.iter_mut().map(|client| {
            let status = client.ended(BOUND);
            assert!(status.success(), "{}", client.log());
            let report: Json = serde_json::from_str(&client.stdout()).expect("a report in JSON");
            let run = &report["runs"][0]["total"];
            assert_eq!(run["failed"], 0, "{run}");
            run["per_second"].as_f64().expect("a number")
        });
        responded.sum()
    })
}

/// The same command, restricted to these cores.
fn on_cores(cores: &str, command: &Command) -> Command {
    let mut pinned = Command::new("taskset");
    pinned.args(["-c", cores]).arg(command.get_program());
    pinned.args(command.get_args());
    let variables = command.get_envs();
    pinned.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    pinned
}

//! Measures how many more requests a machine serves with two nodes on two cores than with one
//! node on one core.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench cores
//! ```
//!
//! Each node has its own client, which shares the node's cores. `taskset` selects the cores. Each
//! load runs for `BENCH_SECONDS` (3), with `BENCH_IN_FLIGHT` (256) requests per client. Any failed
//! request ends the benchmark, so lower that number if a slow machine sheds load. Each pair of
//! measurements runs `BENCH_RUNS` (5) times, because other programs also use the machine.

use std::process::Command;
use std::time::Duration;

use quorate_benches::cluster::{command, start_machines};
use quorate_benches::load::BenchReport;
use quorate_benches::{Distribution, options};
use quorate_tests::Process;

const OPERATIONS: [&str; 2] = ["put", "get"];
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

fn main() {
    if options::arguments("cores").is_none() {
        return;
    }
    for durability in ["fsync", "os"] {
        let mut ratios: [Vec<f64>; 2] = Default::default();
        for _ in 0..options::number("BENCH_RUNS", 5) {
            let one = requests_per_second(1, durability);
            let two = requests_per_second(2, durability);
            for (index, operation) in OPERATIONS.iter().enumerate() {
                println!(
                    "{durability}, {operation}: {:.0} and {:.0} per second",
                    one[index], two[index]
                );
                ratios[index].push(two[index] / one[index]);
            }
        }
        for (operation, ratios) in OPERATIONS.iter().zip(ratios) {
            let ratios: Distribution = ratios.into_iter().collect();
            println!(
                "{durability}, {operation}: {:.2} times as many (median; {:.2} to {:.2})",
                ratios.median(),
                ratios.min(),
                ratios.max()
            );
        }
    }
}

/// Starts a machine with this number of nodes and cores. Returns its puts and gets per second.
fn requests_per_second(nodes: u16, durability: &str) -> [f64; 2] {
    let cores = if nodes == 1 { "0" } else { "0,1" };
    let (cluster, _) = start_machines(1, nodes, |mut server| {
        pin_to_cores(cores, server.args(["--durability", durability]))
    });
    cluster.ok(&["ready", "--timeout", "30s"]);
    let seconds = options::seconds(3).as_secs();
    let in_flight = options::number("BENCH_IN_FLIGHT", 256);
    OPERATIONS.map(|operation| {
        let load =
            format!("bench --mix {operation} --in-flight {in_flight} --seconds {seconds} -o json");
        let mut clients = Vec::new();
        for number in 0..nodes {
            let mut bench = pin_to_cores(cores, &command(&cluster, &load));
            let name = format!("{operation}-{number}");
            clients.push(Process::start(&mut bench, cluster.dir(), &name));
        }
        let mut total = 0.0;
        for mut client in clients {
            assert!(client.ended(LOAD_TIMEOUT).success(), "{}", client.log());
            let report = BenchReport::parse(&client.stdout());
            assert_eq!(report.failed, 0.0, "{report:?}");
            total += report.per_second;
        }
        total
    })
}

/// Returns the same command, restricted to these cores.
fn pin_to_cores(cores: &str, command: &Command) -> Command {
    let mut pinned = Command::new("taskset");
    pinned.args(["-c", cores]).arg(command.get_program());
    pinned.args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => pinned.env(name, value),
            None => pinned.env_remove(name),
        };
    }
    pinned
}

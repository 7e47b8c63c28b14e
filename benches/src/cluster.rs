//! What benchmarks need in addition to [`Cluster`], which starts and stops the server processes.

use std::process::Command;

use quorate_tests::{Cluster, quorate_command};
use serde_json::Value as Json;

/// Creates a cluster with one process per machine, and starts the processes without waiting for
/// them. `configure` gets each server command, and returns the command to run. Also returns the
/// process ids.
pub fn start_machines(
    machines: u16,
    nodes_per_machine: u16,
    configure: impl Fn(Command) -> Command,
) -> (Cluster, Vec<u32>) {
    let options = ["--nodes-per-machine", &nodes_per_machine.to_string()];
    let mut cluster = Cluster::init_as(machines * nodes_per_machine, 0, &options);
    let mut pids = Vec::new();
    for machine in 1..=machines {
        let mut config = cluster.node_config(machine);
        if nodes_per_machine > 1 {
            config.set_file_name(format!("machine-{machine}.toml"));
        }
        let mut server = quorate_command();
        server.args(["server", "--config"]).arg(config);
        cluster.start_node_as(machine, &mut configure(server));
        pids.push(cluster.node(machine).id());
    }
    (cluster, pids)
}

/// Returns a `quorate` command that runs in the cluster's directory. Spaces separate the arguments.
pub fn command(cluster: &Cluster, arguments: &str) -> Command {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let mut command = cluster.command(&arguments);
    command.current_dir(cluster.dir());
    command
}

/// The totals of one run of `quorate bench`. A figure is `NaN` if the report lacks it.
#[derive(Clone, Copy, Debug)]
pub struct BenchReport {
    /// Successful requests per second.
    pub per_second: f64,
    /// The number of failed requests.
    pub failed: f64,
    /// The median latency.
    pub p50_ms: f64,
    /// The 99th percentile latency.
    pub p99_ms: f64,
}

impl BenchReport {
    /// Parses the first run in the output of `quorate bench -o json`.
    pub fn parse(output: &str) -> BenchReport {
        let report: Json = serde_json::from_str(output).expect("a JSON report");
        let total = &report["runs"][0]["total"];
        BenchReport {
            per_second: total["per_second"].as_f64().unwrap_or(f64::NAN),
            failed: total["failed"].as_f64().unwrap_or(f64::NAN),
            p50_ms: total["latency_ms"]["p50"].as_f64().unwrap_or(f64::NAN),
            p99_ms: total["latency_ms"]["p99"].as_f64().unwrap_or(f64::NAN),
        }
    }
}

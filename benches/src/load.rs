//! Runs `quorate bench`, which generates the load of all benchmarks.

use std::process::Command;

use quorate_tests::{Cluster, built_quorate, run};
use serde_json::Value as Json;

/// Returns a `quorate bench` command that runs in the cluster's directory. Spaces separate the
/// options. It uses the build of this checkout, also if `BENCH_BINARY` selects other servers.
pub fn bench_command(cluster: &Cluster, options: &str) -> Command {
    let mut command = Command::new(built_quorate());
    command
        .args(["bench", "--output", "json"])
        .args(options.split(' '))
        .current_dir(cluster.dir())
        .env_clear()
        .env("QUORATE_CONFIG", cluster.client_config());
    command
}

/// Runs [`bench_command`] until it exits.
pub fn bench(cluster: &Cluster, options: &str) -> BenchReport {
    BenchReport::parse(run(&mut bench_command(cluster, options)).expect(0).text())
}

/// Returns the option that selects the servers at these addresses.
pub fn url_option(scheme: &str, addresses: impl IntoIterator<Item = String>) -> String {
    let urls: Vec<String> = addresses
        .into_iter()
        .map(|address| format!("{scheme}://{address}"))
        .collect();
    format!("--url {}", urls.join(","))
}

/// The totals of one run of `quorate bench`. A figure is `NaN` if the report lacks it.
#[derive(Clone, Copy, Debug)]
pub struct BenchReport {
    /// The number of successful requests.
    pub count: f64,
    /// Successful requests per second.
    pub per_second: f64,
    /// The number of failed requests.
    pub failed: f64,
    /// The median latency.
    pub p50_ms: f64,
    /// The 99th percentile latency.
    pub p99_ms: f64,
    /// The CPU time per request of the processes in `--pids`.
    pub servers_us: f64,
}

impl BenchReport {
    /// Parses the first run in the output of `quorate bench -o json`.
    pub fn parse(output: &str) -> BenchReport {
        let report: Json = serde_json::from_str(output).expect("a JSON report");
        let total = &report["runs"][0]["total"];
        let cpu = &report["runs"][0]["cpu"];
        BenchReport {
            count: total["count"].as_f64().unwrap_or(f64::NAN),
            servers_us: cpu["servers_us_per_request"].as_f64().unwrap_or(f64::NAN),
            per_second: total["per_second"].as_f64().unwrap_or(f64::NAN),
            failed: total["failed"].as_f64().unwrap_or(f64::NAN),
            p50_ms: total["latency_ms"]["p50"].as_f64().unwrap_or(f64::NAN),
            p99_ms: total["latency_ms"]["p99"].as_f64().unwrap_or(f64::NAN),
        }
    }
}

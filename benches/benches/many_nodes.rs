//! Measures the steady-state cost per node in a large cluster of three processes.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench many_nodes -- [NODES]...
//! ```
//!
//! The default is 96 nodes. Each measurement runs for `BENCH_SECONDS` (20).

use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_benches::cluster::{command, start_machines};
use quorate_benches::load::BenchReport;
use quorate_benches::options;
use quorate_benches::process::{measure_cores, memory};
use quorate_tests::{Cluster, run, wait_until};

const MACHINES: u16 = 3;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
const PUTS_PER_SECOND: u64 = 200;

fn main() {
    let Some(sizes) = options::arguments("many_nodes") else {
        return;
    };
    if sizes.is_empty() {
        measure(96);
    }
    for size in sizes {
        measure(size.parse().expect("a number of nodes"));
    }
}

fn measure(nodes: u16) {
    assert_eq!(
        nodes % MACHINES,
        0,
        "NODES must be a multiple of {MACHINES}"
    );
    let duration = options::seconds(20);
    let (cluster, pids) = start_machines(MACHINES, nodes / MACHINES, |server| server);
    let began = Instant::now();
    let is_healthy = wait_until(STARTUP_TIMEOUT, || {
        sleep(Duration::from_secs(1));
        cluster.cli(&["status", "--check"]).code == Some(0)
    });
    assert!(is_healthy, "{nodes} nodes did not become healthy");
    println!("{nodes} nodes: healthy after {:.0?}", began.elapsed());

    // Wait for the gossip about the startup to end.
    sleep(duration / 2);
    let cores = measure_cores(&pids, duration);
    let resident_bytes: u64 = pids
        .iter()
        .map(|pid| memory(*pid).expect("the process runs").resident_bytes)
        .sum();
    println!(
        "  an idle node: {:.1} ms of CPU per second, {} MiB",
        cores * 1e3 / f64::from(nodes),
        (resident_bytes / u64::from(nodes)) >> 20
    );

    let syncs_before = total_syncs(&cluster, nodes);
    let seconds = duration.as_secs();
    let load =
        format!("bench --mix put --rate {PUTS_PER_SECOND} --warmup 0 --seconds {seconds} -o json");
    let report = BenchReport::parse(run(&mut command(&cluster, &load)).text());
    let syncs = total_syncs(&cluster, nodes) - syncs_before;
    println!(
        "  {PUTS_PER_SECOND} puts per second: {} failed; {:.1} syncs per put; p50 {:.1} ms, \
         p99 {:.1} ms",
        report.failed,
        syncs as f64 / (PUTS_PER_SECOND * seconds) as f64,
        report.p50_ms,
        report.p99_ms
    );
}

fn total_syncs(cluster: &Cluster, nodes: u16) -> i64 {
    (1..=nodes)
        .map(|node| cluster.metric(node, "quorate_storage_syncs_total"))
        .sum::<Option<i64>>()
        .expect("the nodes respond")
}

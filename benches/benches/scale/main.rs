//! Measures whether work costs more when a node holds more, with three processes on this machine.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench scale -- [PART]...
//! ```
//!
//! - `copy`: a node loses its disk, and gets one partition with `BENCH_KEYS` (4,000,000) keys of
//!   100 bytes from the others. Prints the bytes and the CPU time for each key, and the bytes for a
//!   put before and afterwards.
//! - `rate`: a node loses its disk with `BENCH_KEYS` (1,000,000) keys of 1 KiB. Prints the rate of
//!   copying, alone and beside 1,000 requests a second, and the latency of these requests.
//! - `sizes`: clusters with `BENCH_KEYS` (1000000,10000000,50000000) keys of 100 bytes. Prints a
//!   table of what each operation costs, and draws a plot. The largest size needs 40 GB of disk.
//! - `reads`: `BENCH_KEYS` (400,000) keys of 1 KiB, a cache of 64 MiB, and a disk that takes 1 ms
//!   for each read. Prints rates and latencies with and without this delay.
//!
//! Without a name it runs all of them, which takes hours. Progress goes to standard error.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `BENCH_BINARY` | the release build | the servers' binary |
//! | `BENCH_SECONDS` | 5 | the length of one measurement of requests |
//! | `BENCH_VALUE_BYTES` | 100 | the value size of `sizes` |
//! | `BENCH_WAIT_SECONDS` | 7,200 | a step that takes longer has no figure, or `NaN` |
//! | `BENCH_OUT` | `target/scale` | the directory for the figures and the plot of `sizes` |
//! | `BENCH_CGROUP` | none | a memory cgroup, in which `sizes` may create one for each node |
//! | `BENCH_KVROCKS` | none | the `kvrocks` binary, which `reads` then measures too |
//! | `TMPDIR` | `/tmp` | the directory for the data |
//!
//! The nodes get all settings that begin with `QUORATE_`. `QUORATE_DURABILITY` is `os` by default.
//! They listen only on the loopback interface, and are ended by process id.

mod data;
mod nodes;
mod reads;
mod report;
mod sizes;

use std::thread;
use std::time::Duration;

use quorate_benches::client::working_set;
use quorate_benches::load::BenchReport;
use quorate_benches::process::{average_us, cpu_time};
use quorate_benches::{Distribution, options};

use crate::data::Group;
use crate::nodes::{BenchCluster, MaintenanceInterval, SUBJECT};

/// The number of puts whose bytes `copy` measures.
const PUTS: u64 = 2_000;
const COMMIT_BYTES: &str = "quorate_storage_commit_bytes_total";

/// A part's name, its measurement, and its default key counts.
type Part = (&'static str, fn(u64), &'static [u64]);

fn main() {
    let Some(wanted) = options::arguments("scale") else {
        return;
    };
    let parts: [Part; 4] = [
        ("copy", copy, &[4_000_000]),
        ("rate", rate, &[1_000_000]),
        (
            "sizes",
            sizes::measure,
            &[1_000_000, 10_000_000, 50_000_000],
        ),
        ("reads", reads::measure, &[400_000]),
    ];
    for name in &wanted {
        assert!(parts.iter().any(|part| part.0 == name), "no part {name}");
    }
    for (name, run, default) in parts {
        if wanted.is_empty() || wanted.iter().any(|wanted| wanted == name) {
            for keys in options::numbers("BENCH_KEYS", default) {
                println!("\n{name}, {keys} keys");
                run(keys);
            }
        }
    }
}

/// The length of one measurement of requests.
fn window() -> Duration {
    options::seconds(5)
}

/// Measures how a node gets the only partition with keys, and puts before and afterwards.
fn copy(keys: u64) {
    let data = Group { value_bytes: 100 };
    let mut nodes = BenchCluster::start(MaintenanceInterval::Default);
    data::load(&nodes, data.batches(keys));
    let put_bytes = |nodes: &BenchCluster, first: u64| {
        let before = nodes.fresh_metric(SUBJECT, COMMIT_BYTES);
        data.put_each(nodes, first..first + PUTS);
        (nodes.fresh_metric(SUBJECT, COMMIT_BYTES) - before) / PUTS
    };
    println!("bytes for a put: {}", put_bytes(&nodes, keys));
    let keys = keys + PUTS;
    let sources = [nodes.pid(1), nodes.pid(2)];
    let before = cpu_time(&sources);
    let began = nodes.lose_disk();
    let seconds = nodes.await_recovery(began, keys);
    let receiver_us = average_us(cpu_time(&[nodes.pid(SUBJECT)]), keys as f64);
    let sources_us = average_us(cpu_time(&sources) - before, keys as f64);
    let bytes = nodes.fresh_metric(SUBJECT, COMMIT_BYTES) / keys;
    println!("recovered after {seconds:.1} s");
    println!("bytes for a copied key: {bytes}");
    println!("CPU for a copied key: receiver {receiver_us:.1} µs, sources {sources_us:.1} µs");
    println!(
        "peak memory of the receiver: {:.0} MB",
        nodes.peak_mb(SUBJECT)
    );
    println!("bytes for a later put: {}", put_bytes(&nodes, keys));
}

fn rate(keys: u64) {
    let mut nodes = BenchCluster::start(MaintenanceInterval::Default);
    data::load(&nodes, working_set(keys, 1024));
    let print_rate = |what: &str, seconds: f64| {
        let rate = keys as f64 * 1024.0 / 1e6 / seconds;
        println!("{what}: {rate:.1} MB/s of values, {seconds:.1} s");
    };
    let began = nodes.lose_disk();
    print_rate("no other load", nodes.await_recovery(began, keys));
    nodes.await_quiet();

    // Each run of `quorate bench` first reads all of its keys, so they are few.
    let load = "--rate 1000 --mix 1:1 --keys 500";
    let _warm_up = nodes.bench(load);
    let before = print_latency("before", &[(); 3].map(|()| nodes.bench(load)));
    // The two other nodes are intact, so the requests have their quorum.
    let began = nodes.lose_disk();
    let runs = thread::scope(|scope| {
        let recovery = scope.spawn(|| {
            let seconds = nodes.await_recovery(began, keys);
            print_rate("beside 1,000 requests a second", seconds);
        });
        let mut runs = vec![nodes.bench(load)];
        while !recovery.is_finished() {
            runs.push(nodes.bench(load));
        }
        runs
    });
    let during = print_latency("during the copy", &runs);
    println!("the median p99 is {:.2} times as long", during / before);
}

/// Prints the p99 of these runs, and returns its median.
fn print_latency(what: &str, runs: &[BenchReport]) -> f64 {
    let p99: Distribution = runs.iter().map(|run| run.p99_ms).collect();
    let median = p99.median();
    let worst = p99.max();
    let failed: f64 = runs.iter().map(|run| run.failed).sum();
    println!(
        "{what}: p99 in {} windows: median {median:.1} ms, worst {worst:.1} ms; {failed} failed",
        runs.len()
    );
    median
}

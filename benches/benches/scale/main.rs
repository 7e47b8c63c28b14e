//! Measures whether work costs more when a node holds more, with three processes on this machine.
//!
//! ```text
//! cargo build --release
//! cargo bench -p quorate-benches --bench scale -- [PART]...
//! ```
//!
//! - `copy`: a node loses its disk, and gets one partition with `BENCH_KEYS` (4,000,000) keys of
//!   100 bytes from the others. Prints the bytes and the CPU time for each key, and the bytes for a
//!   put before and afterwards.
//! - `holes`: the same with `BENCH_KEYS` (40,000) keys, of which half were overwritten. Their
//!   tombstones are purged before the copy.
//! - `rate`: a node loses its disk with `BENCH_KEYS` (1,000,000) keys of 1 KiB. Prints the rate of
//!   copying, alone and beside 1,000 requests a second, and the latency of these requests.
//! - `sizes`: clusters with `BENCH_KEYS` (1000000,10000000,50000000) keys of 100 bytes. Prints a
//!   table of what each operation costs, and draws a plot. The largest size needs 40 GB of disk.
//! - `reads`: `BENCH_KEYS` (400,000) keys of 1 KiB, a cache of 64 MiB, and a disk that takes 1 ms
//!   for each read. Prints rates and latencies with and without this delay.
//! - `drop`: a single node drops a bucket with `BENCH_KEYS` (10,000,000) keys of 100 bytes. Prints
//!   the time until 90 % of their space is free, and compares `quorate status` with `du`.
//!   It needs a million keys or more, because fewer fit into the write-ahead log.
//!
//! Without a name it runs all of them, which takes hours. Progress goes to standard error.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `BENCH_BINARY` | the release build | the `quorate` binary |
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

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use quorate_benches::{arguments, cpu_of, setting};
use serde_json::Value as Json;

use crate::data::{BUCKET, Dataset, KeyDistribution};
use crate::nodes::{ALL, BenchCluster, MaintenanceInterval, SUBJECT};

/// The number of puts whose bytes `copy` measures.
const PUTS: u64 = 2_000;
const COMMIT_BYTES: &str = "quorate_storage_commit_bytes_total";
const P99: &str = "/total/latency_ms/p99";

fn main() {
    let Some(wanted) = arguments("scale") else {
        return;
    };
    type Part = (&'static str, fn(u64), &'static str);
    let parts: [Part; 6] = [
        ("copy", copy, "4000000"),
        ("holes", holes, "40000"),
        ("rate", rate, "1000000"),
        ("sizes", sizes::measure, "1000000,10000000,50000000"),
        ("reads", reads::measure, "400000"),
        ("drop", drop_bucket, "10000000"),
    ];
    for name in &wanted {
        assert!(parts.iter().any(|part| part.0 == name), "no part {name}");
    }
    for (name, run, default) in parts {
        if wanted.is_empty() || wanted.iter().any(|wanted| wanted == name) {
            let sizes = std::env::var("BENCH_KEYS").unwrap_or(default.to_owned());
            for keys in sizes.split(',') {
                println!("\n{name}, {keys} keys");
                run(keys.parse().expect("BENCH_KEYS has whole numbers"));
            }
        }
    }
}

/// The length of one measurement of requests.
fn window() -> Duration {
    Duration::from_secs(setting("BENCH_SECONDS", 5))
}

/// A number in the report of a run of `quorate bench`. `NaN` if no request succeeded.
fn figure(run: &Json, pointer: &str) -> f64 {
    let number = run.pointer(pointer).and_then(Json::as_f64);
    number.unwrap_or(f64::NAN)
}

fn copy(keys: u64) {
    let data = Dataset::new(KeyDistribution::One, 100);
    let nodes = BenchCluster::start(MaintenanceInterval::Default);
    data.load(&nodes, 0..keys);
    copy_partition(nodes, data, keys);
}

/// The dots of the overwritten values are holes in the clock of the new replica. Later puts must
/// have the same actor, so the sources are not restarted, and keep their short interval.
fn holes(keys: u64) {
    let data = Dataset::new(KeyDistribution::One, 100);
    let nodes = BenchCluster::start(MaintenanceInterval::Short);
    data.load_and_overwrite_half(&nodes, 0..keys);
    let purged = |node| nodes.metric(node, "quorate_tombstones_purged_total");
    let least = || ALL.map(purged).into_iter().min().unwrap_or(0);
    nodes.count_to("purging tombstones", keys / 2, least);
    copy_partition(nodes, data, keys);
}

/// Measures how a node gets the only partition with keys, and puts before and afterwards.
fn copy_partition(mut nodes: BenchCluster, data: Dataset, keys: u64) {
    let put_bytes = |nodes: &BenchCluster, first: u64| {
        let before = nodes.fresh_metric(SUBJECT, COMMIT_BYTES);
        data.put_each(nodes, first..first + PUTS);
        (nodes.fresh_metric(SUBJECT, COMMIT_BYTES) - before) / PUTS
    };
    println!("bytes for a put: {}", put_bytes(&nodes, keys));
    let keys = keys + PUTS;
    let sources = [nodes.pid(1), nodes.pid(2)];
    let before = cpu_of(&sources);
    let began = nodes.lose_disk();
    let seconds = nodes.await_recovery(began, keys);
    let each_us = |cpu: Duration| cpu.as_secs_f64() * 1e6 / keys as f64;
    let receiver_us = each_us(cpu_of(&[nodes.pid(SUBJECT)]));
    let sources_us = each_us(cpu_of(&sources) - before);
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
    Dataset::new(KeyDistribution::Many, 1024).load(&nodes, 0..keys);
    let print_rate = |what: &str, seconds: f64| {
        let rate = keys as f64 * 1024.0 / 1e6 / seconds;
        println!("{what}: {rate:.1} MB/s of values, {seconds:.1} s");
    };
    let began = nodes.lose_disk();
    print_rate("no other load", nodes.await_recovery(began, keys));
    nodes.await_quiet();

    // Each run of `quorate bench` first reads all of its keys, so they are few.
    let load = format!(
        "--rate 1000 --mix 1:1 --keys 500 --warmup 0 --seconds {}",
        window().as_secs()
    );
    let requests = |nodes: &BenchCluster| nodes.bench(&load).remove(0);
    let _warm_up = requests(&nodes);
    let before = print_latency("before", &[(); 3].map(|()| requests(&nodes)));
    // The two other nodes are intact, so the requests have their quorum.
    let began = nodes.lose_disk();
    let runs = thread::scope(|scope| {
        let recovery = scope.spawn(|| {
            let seconds = nodes.await_recovery(began, keys);
            print_rate("beside 1,000 requests a second", seconds);
        });
        let mut runs = vec![requests(&nodes)];
        while !recovery.is_finished() {
            runs.push(requests(&nodes));
        }
        runs
    });
    let during = print_latency("during the copy", &runs);
    println!("the median p99 is {:.2} times as long", during / before);
}

/// Prints the p99 of these runs, and returns its median.
fn print_latency(what: &str, runs: &[Json]) -> f64 {
    let mut p99: Vec<f64> = runs.iter().map(|run| figure(run, P99)).collect();
    p99.sort_by(f64::total_cmp);
    let median = p99[p99.len() / 2];
    let worst = p99[p99.len() - 1];
    let failed: f64 = runs.iter().map(|run| figure(run, "/total/failed")).sum();
    println!(
        "{what}: p99 in {} windows: median {median:.1} ms, worst {worst:.1} ms; {failed} failed",
        runs.len()
    );
    median
}

fn drop_bucket(keys: u64) {
    let nodes = BenchCluster::start_one();
    let du_mb = || {
        let du = Command::new("du")
            .arg("-sk")
            .arg(nodes.cluster.data_dir(1))
            .output();
        let text = String::from_utf8(du.expect("du runs").stdout).expect("text");
        let kib = text.split_whitespace().next().expect("a size");
        kib.parse::<f64>().expect("a number") * 1024.0 / 1e6
    };
    let print_space = |when: &str| {
        thread::sleep(window());
        let status = nodes.cluster.cli(&["status", "-o", "json"]).json();
        let status = figure(&status, "/nodes/0/disk_bytes") / 1e6;
        let du = du_mb();
        println!("{when}: du {du:.1} MB, status {status:.1} MB");
        du
    };
    let empty = print_space("empty");
    Dataset::new(KeyDistribution::Many, 100).load(&nodes, 0..keys);
    let goal = empty + (print_space("loaded") - empty) / 10.0;
    let began = Instant::now();
    let cpu_before = cpu_of(nodes.pids());
    nodes.run(&format!("bucket drop {BUCKET} --confirm {BUCKET}"));
    let seconds = nodes.wait("freeing space", began, || {
        let used = du_mb();
        (used > goal).then(|| format!("{used:.0} MB"))
    });
    let cpu = (cpu_of(nodes.pids()) - cpu_before).as_secs_f64();
    println!("90 % of the space is free after {seconds:.1} s, and {cpu:.1} s of CPU time");
    nodes.count_to("purging", 1, || {
        nodes.metric(1, "quorate_dropped_buckets_purged_total")
    });
    print_space("purged");
}

//! The part `sizes`: what each operation costs in a cluster with a given number of keys.
//!
//! With `BENCH_CGROUP`, each node gets a quarter as much memory as it has data, once the keys are
//! loaded.

use std::fs;
use std::time::Instant;

use quorate_benches::client::working_set;
use quorate_benches::options;

use crate::data::{self, BUCKET};
use crate::nodes::{ALL, BenchCluster, MaintenanceInterval, PARTITIONS, SUBJECT};
use crate::report::{Report, Unit};

/// The least memory that a node gets.
const MEMORY_BYTES_MIN: u64 = 512 << 20;

pub(crate) fn measure(keys: u64) {
    let report = Report::open(keys);
    let value_bytes = options::number("BENCH_VALUE_BYTES", 100) as usize;
    let mut nodes = BenchCluster::start(MaintenanceInterval::Default);
    data::load(&nodes, working_set(keys, value_bytes));
    let disk_bytes = nodes.fresh_metric(SUBJECT, "quorate_disk_bytes");
    report.add("disk space", Unit::Megabytes, disk_bytes as f64 / 1e6);
    report.add(
        "peak memory, loading",
        Unit::Megabytes,
        nodes.peak_mb(SUBJECT),
    );
    if let Some(parent) = options::path("BENCH_CGROUP") {
        let bytes = (disk_bytes / 4).max(MEMORY_BYTES_MIN);
        nodes.limit_memory(&parent, bytes);
        report.add("limit of memory", Unit::Megabytes, bytes as f64 / 1e6);
    }
    for node in ALL {
        nodes.await_counted(node, Instant::now(), keys);
    }

    let get = format!("--mix get --keys {keys} --preload 0");
    let put = format!("--mix put --size {value_bytes}");
    requests(&nodes, &report, "get", &get);
    requests(&nodes, &report, "put", &put);
    report.add(
        "memory, serving",
        Unit::Megabytes,
        nodes.resident_mb(SUBJECT),
    );

    let place = nodes.cluster.dir().join("backup");
    fs::create_dir(&place).expect("a directory");
    let (_, seconds) = nodes.run("backup create --to backup --bytes-per-second 0");
    report.add("backup", Unit::Seconds, seconds);
    fs::remove_dir_all(&place).expect("the backup");

    nodes.empty_page_cache();
    requests(&nodes, &report, "get, emptied page cache", &get);

    let began = nodes.restart(SUBJECT, MaintenanceInterval::Default);
    report.add(
        "start, until ready",
        Unit::Seconds,
        began.elapsed().as_secs_f64(),
    );
    let seconds = nodes.await_counted(SUBJECT, began, keys);
    report.add("start, until comparable", Unit::Seconds, seconds);
    report.add(
        "memory, started",
        Unit::Megabytes,
        nodes.resident_mb(SUBJECT),
    );

    let began = nodes.restart(SUBJECT, MaintenanceInterval::Short);
    nodes.await_counted(SUBJECT, began, keys);
    let scrubbed = || nodes.metric(SUBJECT, "quorate_partitions_scrubbed_total");
    let before = scrubbed();
    let seconds = nodes.count_to("scrubbing", PARTITIONS, || {
        scrubbed().saturating_sub(before)
    });
    report.add("scrub", Unit::Seconds, seconds);

    let began = nodes.lose_disk();
    let seconds = nodes.await_recovery(began, keys);
    report.add("replacing a node", Unit::Seconds, seconds);
    report.add(
        "peak memory, replaced",
        Unit::Megabytes,
        nodes.peak_mb(SUBJECT),
    );

    let purged = |node| nodes.metric(node, "quorate_dropped_buckets_purged_total");
    let before = ALL.map(|node| (node, purged(node)));
    nodes.run(&format!("bucket drop {BUCKET} --confirm {BUCKET}"));
    let done = || {
        before
            .iter()
            .filter(|(node, before)| purged(*node) > *before)
    };
    let seconds = nodes.count_to("nodes that purged the bucket", 3, || done().count() as u64);
    report.add("dropping the bucket", Unit::Seconds, seconds);
    report.finish();
}

/// Measures latency with one request in flight, and then CPU time with many.
fn requests(nodes: &BenchCluster, report: &Report, name: &str, load: &str) {
    let load = format!("--bucket {BUCKET} --max-errors 0 {load}");
    let alone = nodes.bench(&format!("{load} --in-flight 1"));
    report.add(&format!("{name}: p50"), Unit::Milliseconds, alone.p50_ms);
    report.add(&format!("{name}: p99"), Unit::Milliseconds, alone.p99_ms);
    let pids = ALL.map(|node| nodes.pid(node).to_string()).join(",");
    let many = nodes.bench(&format!("{load} --in-flight 64 --pids {pids}"));
    report.add(name, Unit::CpuMicroseconds, many.servers_us);
    eprintln!("  {:.0} a second", many.per_second);
}

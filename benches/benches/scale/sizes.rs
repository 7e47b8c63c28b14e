//! The part `sizes`: what each operation costs in a cluster with a given number of keys.
//!
//! With `BENCH_CGROUP`, each node gets a quarter as much memory as it has data, once the keys are
//! loaded.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quorate_benches::client::{measure_cost, with_bucket};
use quorate_benches::{Distribution, options};
use quorate_client::Bucket;

use crate::data::{BUCKET, Dataset, KeyDistribution, pick};
use crate::nodes::{ALL, BenchCluster, MaintenanceInterval, PARTITIONS, SUBJECT};
use crate::report::{Report, Unit};
use crate::window;

/// The least memory that a node gets.
const MEMORY_BYTES_MIN: u64 = 512 << 20;

pub(crate) fn measure(keys: u64) {
    let report = Report::open(keys);
    let value_bytes = options::number("BENCH_VALUE_BYTES", 100) as usize;
    let data = Dataset::new(KeyDistribution::Many, value_bytes);
    let mut nodes = BenchCluster::start(MaintenanceInterval::Default);
    data.load(&nodes, 0..keys);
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

    let get = move |bucket: Bucket, number| async move {
        let found = bucket.get(data.key(pick(number, keys))).await;
        assert!(found.expect("it is read").is_some());
    };
    let put = move |bucket: Bucket, number| async move {
        let key = data.key_beside(keys + number, pick(number, keys));
        let put = bucket.put(key, data.value(number));
        put.await.expect("it is stored");
    };
    // The measurements continue each other's numbers, so that none repeats the keys of another.
    let next = Arc::new(AtomicU64::new(0));
    requests(&nodes, &report, "get", &next, get);
    requests(&nodes, &report, "put", &next, put);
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
    requests(&nodes, &report, "get, emptied page cache", &next, get);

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
fn requests<R, F>(
    nodes: &BenchCluster,
    report: &Report,
    name: &str,
    next: &Arc<AtomicU64>,
    request: R,
) where
    R: Fn(Bucket, u64) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send,
{
    let next = next.clone();
    with_bucket(&nodes.cluster, BUCKET, async |bucket| {
        let request = move || request(bucket.clone(), next.fetch_add(1, Ordering::Relaxed));
        let began = Instant::now();
        let mut latencies_ms = Vec::new();
        while began.elapsed() < window() {
            let sent = Instant::now();
            request().await;
            latencies_ms.push(sent.elapsed().as_secs_f64() * 1e3);
        }
        let latencies_ms: Distribution = latencies_ms.into_iter().collect();
        for percent in [50.0, 99.0] {
            let ms = latencies_ms.percentile(percent);
            report.add(&format!("{name}: p{percent}"), Unit::Milliseconds, ms);
        }
        let costs = measure_cost(nodes.pids(), window(), request).await;
        report.add(name, Unit::CpuMicroseconds, costs.servers_us);
        let rate = costs.rate;
        let client_us = costs.client_us;
        eprintln!("  {rate:.0} a second, with {client_us:.0} µs of CPU in the client");
    });
}

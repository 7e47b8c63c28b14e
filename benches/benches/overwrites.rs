//! Measures the write amplification of overwrites and of their garbage collection, with three
//! server processes on this machine.
//!
//! ```text
//! cargo build --release
//! cargo bench -p quorate-benches --bench overwrites -- [outage] [many-keys] [later]
//! ```
//!
//! - `outage`: one node is down, and 1,000 keys of one partition are overwritten 2,000 times in
//!   turn. Prints the bytes that a node commits for a put. Then the node returns, and the benchmark
//!   prints the longest lag of an event loop until all tombstones are purged.
//! - `many-keys`: the same with 100,000 keys and 100 overwrites.
//! - `later`: 60,000 values of 1 KiB are overwritten once. Prints the bytes that a node commits for
//!   a put, and later for its garbage collection.
//!
//! Measured puts are single requests, and all others are sent in batches.

use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_benches::arguments;
use quorate_client::{Bucket, Client, ClientConfig};
use quorate_tests::{Cluster, http};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

const NODES: u16 = 3;
const BATCH: usize = 500;
const IN_FLIGHT: usize = 50;
/// Only a step that hangs takes this long.
const BOUND: Duration = Duration::from_secs(900);

fn main() {
    let Some(wanted) = arguments("overwrites") else {
        return;
    };
    let runs: [(&str, fn()); 3] = [
        ("outage", || outage(1_000, &[3, 100, 500, 2_000])),
        ("many-keys", || outage(100_000, &[3, 100])),
        ("later", || later(60_000)),
    ];
    for (name, run) in runs {
        if wanted.is_empty() || wanted.iter().any(|wanted| wanted == name) {
            println!("\n{name}");
            run();
        }
    }
}

fn outage(keys: usize, measured: &[usize]) {
    let mut cluster = Cluster::init(NODES);
    for node in 1..=NODES {
        let mut server = cluster.server(node);
        cluster.start_node_as(node, server.env("QUORATE_DURABILITY", "os"));
    }
    cluster.await_all();
    let writer = Writer::connect(&cluster, 10);
    let keys: Vec<String> = (0..keys).map(|key| format!("g/{key:06}")).collect();
    writer.put_in_batches(&keys);
    cluster.kill_node(NODES);
    sleep(Duration::from_secs(3));
    for round in 1..=measured[measured.len() - 1] {
        let (single, rest) = keys.split_at(if measured.contains(&round) { 1_000 } else { 0 });
        if !single.is_empty() {
            let before = committed(&cluster, 2);
            writer.put_each(single);
            let bytes = (committed(&cluster, 2) - before) / single.len();
            println!("overwrite {round}: {bytes} bytes for a put");
        }
        writer.put_in_batches(rest);
    }
    cluster.start_node(NODES);
    collect_garbage(&mut cluster);
}

fn later(keys: usize) {
    let mut cluster = Cluster::start(NODES);
    let writer = Writer::connect(&cluster, 1024);
    let keys: Vec<String> = (0..keys).map(|key| format!("{key:06}/k")).collect();
    writer.put_each(&keys);
    let before = committed(&cluster, NODES);
    writer.put_each(&keys);
    let own = (committed(&cluster, NODES) - before) / keys.len();
    collect_garbage(&mut cluster);
    let later = committed(&cluster, NODES) / keys.len();
    let percent = 100.0 * later as f64 / own as f64;
    println!("{own} bytes for a put, and {later} later: {percent:.1} %");
}

/// Restarts the nodes with short intervals, and waits until they have no tombstones.
fn collect_garbage(cluster: &mut Cluster) {
    cluster.await_all();
    (1..=NODES).for_each(|node| cluster.stop_node(node, BOUND));
    cluster.start_all_with(|_, server| {
        server.env("QUORATE_TEST_INTERVAL", "15s");
    });
    let began = Instant::now();
    // No pass is due yet. The lag until now belongs to the start and to anti-entropy.
    sleep(Duration::from_secs(12));
    let before = lag_histograms(cluster);
    let has_some = |node| cluster.metric(node, "quorate_partitions_with_tombstones") != Some(0);
    while (1..=NODES).any(has_some) {
        assert!(began.elapsed() < BOUND, "garbage collection does not end");
        sleep(Duration::from_secs(1));
    }
    println!("tombstones purged after {:.0?}", began.elapsed());
    for (node, (after, before)) in (1..).zip(lag_histograms(cluster).iter().zip(before)) {
        let mut counts = after.iter().zip(before).map(|(a, b)| (&a.0, a.1 - b.1));
        let total = counts.clone().next_back().expect("a histogram").1;
        let (bound, _) = counts
            .find(|(_, count)| *count == total)
            .expect("the last bucket");
        println!("node {node}: the longest lag of the event loop was at most {bound} s");
    }
}

/// For each node, the upper bounds and the cumulative counts of the lag of its event loop.
fn lag_histograms(cluster: &Cluster) -> Vec<Vec<(String, u64)>> {
    let bucket = |line: &str| {
        let line = line.strip_prefix("quorate_event_loop_lag_seconds_bucket{le=\"")?;
        let (bound, count) = line.split_once("\"} ")?;
        Some((bound.to_owned(), count.parse().ok()?))
    };
    let of_node = |node| {
        let response = http()
            .get(format!("{}/metrics", cluster.origin(node)))
            .call();
        let text = response.expect("the node runs").body_mut().read_to_string();
        text.expect("metrics").lines().filter_map(bucket).collect()
    };
    (1..=NODES).map(of_node).collect()
}

/// The bytes that the first `nodes` nodes have committed since their start, on average.
fn committed(cluster: &Cluster, nodes: u16) -> usize {
    // A node updates this metric once a second.
    sleep(Duration::from_secs(2));
    let bytes = (1..=nodes).map(|node| cluster.metric(node, "quorate_storage_commit_bytes_total"));
    bytes.sum::<Option<i64>>().expect("the nodes run") as usize / usize::from(nodes)
}

/// A client that puts values of one size.
struct Writer {
    bucket: Bucket,
    value: Vec<u8>,
    runtime: Runtime,
}

impl Writer {
    fn connect(cluster: &Cluster, value_bytes: usize) -> Writer {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("a runtime");
        let bucket = runtime.block_on(async {
            let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
            let client = Client::connect(config).await.expect("the nodes are ready");
            client.ensure_bucket("carts").group_by("/").await
        });
        Writer {
            bucket: bucket.expect("the bucket is new"),
            value: vec![b'v'; value_bytes],
            runtime,
        }
    }

    fn put_each(&self, keys: &[String]) {
        self.runtime.block_on(async {
            for keys in keys.chunks(IN_FLIGHT) {
                let puts: JoinSet<_> = keys
                    .iter()
                    .map(|key| self.bucket.put(key, self.value.clone()))
                    .map(IntoFuture::into_future)
                    .collect();
                for put in puts.join_all().await {
                    put.expect("the value is stored");
                }
            }
        });
    }

    fn put_in_batches(&self, keys: &[String]) {
        for keys in keys.chunks(BATCH) {
            let puts = keys
                .iter()
                .map(|key| self.bucket.put(key, self.value.clone()));
            let batch = puts.fold(self.bucket.batch(), |batch, put| batch.write(put));
            self.runtime
                .block_on(async { batch.await })
                .expect("the values are stored");
        }
    }
}

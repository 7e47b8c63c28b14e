//! Measures how long replicas take to converge, and what that costs. There are three processes on
//! this machine, and one of them misses writes.
//!
//! ```text
//! cargo build --release
//! cargo bench -p quorate-benches --bench maintenance -- [differences] [return] [join] [deletes]
//! ```
//!
//! - `differences`: one replica of a partition with `BENCH_KEYS` (1,000,000) keys misses 0, 1, 100
//!   or 10,000 of them. Prints the bytes and round trips of `quorate repair`.
//! - `return`: a node misses a tenth of `BENCH_KEYS` writes. Prints the seconds until all replicas
//!   have compared their data, and the latency of other requests meanwhile.
//! - `join`: a fourth node joins three that hold a tenth of `BENCH_KEYS` keys of 1 KiB. Prints how
//!   long that takes, and the latency of other requests meanwhile.
//! - `deletes`: `BENCH_KEYS` keys are written and deleted, and their tombstones are
//!   garbage-collected. Prints the disk space that remains in use.
//!
//! Without a name it runs all of them, which takes about a quarter of an hour. The nodes listen
//! only on the loopback interface, and are ended by process id.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_benches::arguments;
use quorate_client::{Client, ClientConfig};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec, Partition};
use quorate_tests::{Cluster, Process, wait_until};
use rand::SeedableRng;
use rand::distr::{Alphanumeric, Distribution};
use rand_chacha::ChaCha8Rng;
use serde_json::Value as Json;
use tokio::task::JoinSet;

const NODES: u16 = 3;
const BUCKET: &str = "b";
const KEYS: u64 = 1_000_000;
const DIFFERENCES: [usize; 4] = [1, 100, 10_000, 0];
const IN_FLIGHT: u64 = 64;
/// The timeout for every step. Only a step that hangs reaches it.
const BOUND: Duration = Duration::from_secs(900);

/// A measurement with this many keys.
type Run = fn(u64);

fn main() {
    let Some(wanted) = arguments("maintenance") else {
        return;
    };
    let keys = match std::env::var("BENCH_KEYS") {
        Err(_) => KEYS,
        Ok(text) => text.parse().expect("BENCH_KEYS is a whole number"),
    };
    let runs: [(&str, Run); 4] = [
        ("differences", differences),
        ("return", returns),
        ("join", joins),
        ("deletes", deletes),
    ];
    for (name, run) in runs {
        if wanted.is_empty() || wanted.iter().any(|wanted| wanted == name) {
            println!("\n{name}, {keys} keys");
            run(keys);
        }
    }
}

/// The settings of a node that compares its data with the other replicas every 30 seconds.
fn usual(_number: u16, server: &mut Command) {
    server.env("QUORATE_DURABILITY", "os");
}

/// The settings of a node that compares its data only on request.
fn on_request(number: u16, server: &mut Command) {
    usual(number, server);
    server.env("QUORATE_TEST_INTERVAL", "1d");
}

/// Stores keys with `quorate import`.
fn import(cluster: &Cluster, keys: impl Iterator<Item = String>, value: &str) {
    let path = cluster.dir().join("lines.ndjson");
    let mut lines = String::new();
    for key in keys {
        writeln!(
            lines,
            "{{\"bucket\":\"{BUCKET}\",\"key\":\"{key}\",\"value\":\"{value}\"}}"
        )
        .expect("memory");
    }
    fs::write(&path, lines).expect("written");
    let path = path.to_str().expect("a path of letters");
    long(cluster, &["import", path], BOUND);
}

/// Runs a command that may take longer than the commands in tests.
fn long(cluster: &Cluster, arguments: &[&str], bound: Duration) -> String {
    let mut process = Process::start(&mut cluster.command(arguments), cluster.dir(), "long");
    let status = process.ended(bound);
    assert!(status.success(), "{arguments:?}: {}", process.log());
    process.stdout()
}

fn json(cluster: &Cluster, arguments: &[&str]) -> Json {
    serde_json::from_str(&long(cluster, arguments, BOUND)).expect("JSON")
}

/// Keys that lie in the first partition of a cluster.
fn of_one_partition(partitions: u16) -> impl Iterator<Item = String> {
    let node = NodeSpec {
        id: NodeId(1),
        name: "node-1".to_owned(),
        region: "local".to_owned(),
        zone: "zone".to_owned(),
        weight: 1,
        quic: "127.0.0.1:1".to_owned(),
        http: "127.0.0.1:1".to_owned(),
        machine: None,
    };
    let layout = Layout::first(ClusterId(1), LayoutSpec::new(1, vec![node])).expect("a layout");
    assert_eq!(layout.partitions(), partitions);
    (0u64..)
        .map(|number| format!("{number:x}"))
        .filter(move |key| layout.partition_of(BUCKET, key.as_bytes()) == Partition(0))
}

fn differences(keys: u64) {
    // Write new keys. Changed keys would leave tombstones of the old values, and garbage collection
    // would transfer the keys as well.
    let more: usize = DIFFERENCES.iter().sum();
    let all: Vec<String> = of_one_partition(256).take(keys as usize + more).collect();
    let mut cluster = Cluster::start_with(NODES, on_request);
    let mut first = keys as usize;
    import(
        &cluster,
        all[..first].iter().cloned(),
        "twenty bytes of text",
    );
    for differing in DIFFERENCES {
        let before;
        if differing > 0 {
            cluster.stop_node(3, BOUND);
            let new = all[first..].iter().take(differing).cloned();
            import(&cluster, new, "written meanwhile...");
            first += differing;
            before = exchanged(&cluster, 2);
            cluster.start_node_with(3, on_request);
            cluster.await_all();
        } else {
            before = exchanged(&cluster, NODES);
        }
        let began = Instant::now();
        // The nodes also start exchanges themselves when a node has come back. The counters include
        // these.
        let command = [
            "repair",
            "--partition",
            "0",
            "-o",
            "json",
            "--timeout",
            "10m",
        ];
        let output = json(&cluster, &command);
        let took = began.elapsed();
        let now = exchanged(&cluster, NODES);
        let [exchanges, keys, rounds, bytes] = [0, 1, 2, 3].map(|i| now[i] - before[i]);
        println!(
            "{differing} keys written without node 3: {keys} differed in {exchanges} exchanges \
             of {rounds} questions and {bytes} bytes; \
             reported {} bytes after {took:.1?}",
            output["bytes"]
        );
    }
}

/// The exchanges of the first `nodes` nodes since their start: their number, the differing keys,
/// the round trips and the bytes.
fn exchanged(cluster: &Cluster, nodes: u16) -> [i64; 4] {
    // The metrics may be a second old.
    std::thread::sleep(Duration::from_secs(3));
    let sum = |name: &str| {
        let of = |node| cluster.metric(node, name).expect("a metric");
        (1..=nodes).map(of).sum()
    };
    [
        "quorate_exchanges_total",
        "quorate_exchange_differing_keys_total",
        "quorate_exchange_rounds_total",
        "quorate_exchange_bytes_total",
    ]
    .map(sum)
}

fn ages(cluster: &Cluster) -> Option<i64> {
    let age = |node| cluster.metric(node, "quorate_exchange_age_max_seconds");
    (1..=NODES)
        .map(age)
        .try_fold(0, |most, age| Some(most.max(age?)))
}

/// Sends 1,000 requests per second for some seconds, and prints their latency.
fn foreground(cluster: &Cluster, what: &str, seconds: u64) {
    let seconds = seconds.to_string();
    let output = json(
        cluster,
        &[
            "bench",
            "--rate",
            "1000",
            "--mix",
            "1:1",
            "--keys",
            "10000",
            "--bucket",
            "foreground",
            "--seconds",
            &seconds,
            "--warmup",
            "0",
            "-o",
            "json",
        ],
    );
    for kind in ["put", "get"] {
        let of = &output["runs"][0]["operations"][kind]["latency_ms"];
        println!(
            "{what}: {kind} p50 {} p99 {} most {}",
            of["p50"], of["p99"], of["max"]
        );
    }
    println!("{what}: {} failed", output["runs"][0]["total"]["failed"]);
}

fn returns(keys: u64) {
    let missed = keys / 10;
    let mut cluster = Cluster::start_with(NODES, usual);
    let all = || (0..missed).map(|number| format!("user/{number:07}"));
    import(&cluster, all(), "a value of some bytes");
    foreground(&cluster, "warm-up", 5);
    foreground(&cluster, "all three there", 20);
    cluster.stop_node(3, BOUND);
    import(&cluster, all(), "another, written while node 3 was away");
    foreground(&cluster, "one away", 10);
    cluster.start_node_with(3, usual);
    cluster.await_all();
    let began = Instant::now();
    std::thread::scope(|scope| {
        let cluster = &cluster;
        scope.spawn(move || foreground(cluster, "as it comes back", 20));
        // Wait until every pair of replicas has compared all data since the node came back.
        let converged = wait_until(BOUND, || {
            // Each node renders all metrics for this, which would delay the requests.
            std::thread::sleep(Duration::from_secs(1));
            ages(cluster).is_some_and(|age| Duration::from_secs(age as u64 + 1) < began.elapsed())
        });
        assert!(converged);
        let took = began.elapsed();
        let differing: i64 = (1..=NODES)
            .filter_map(|node| cluster.metric(node, "quorate_exchange_differing_keys_total"))
            .sum();
        println!(
            "{missed} writes missed: all compared after {took:.1?}, {differing} keys differed"
        );
    });
    let left = json(&cluster, &["repair", "-o", "json"]);
    println!("and then: {left}");
    foreground(&cluster, "afterwards", 10);
}

/// Text of this length that hardly compresses, different for each seed.
fn text(length: usize, seed: u64) -> String {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let letters = Alphanumeric.sample_iter(&mut rng);
    letters.take(length).map(char::from).collect()
}

fn joins(keys: u64) {
    let held = keys / 10;
    let mut cluster = Cluster::init_with_capacity(NODES, 1);
    cluster.start_all_with(usual);
    let keys = (0..held).map(|number| format!("user/{number:07}"));
    import(&cluster, keys, &text(1024, 1));
    foreground(&cluster, "warm-up", 5);
    foreground(&cluster, "before", 20);
    let file = cluster.enroll(NODES + 1);
    cluster.await_all();
    let _ = long(
        &cluster,
        &["cluster", "join", &file.to_string_lossy()],
        BOUND,
    );
    let version = json(&cluster, &["cluster", "plan", "-o", "json"])["version"].to_string();
    let began = Instant::now();
    let _ = long(
        &cluster,
        &["cluster", "apply", "--version", &version],
        BOUND,
    );
    let is_done = |cluster: &Cluster| {
        json(cluster, &["cluster", "progress", "-o", "json"])["stage"] == "done"
    };
    while !is_done(&cluster) {
        assert!(began.elapsed() < BOUND, "the change does not end");
        foreground(&cluster, "while it joins", 10);
    }
    println!(
        "{held} keys: done after {:.1?} at the most",
        began.elapsed()
    );
    foreground(&cluster, "afterwards", 20);
}

fn bytes_below(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

fn disk(cluster: &Cluster, when: &str) {
    let of = |node| bytes_below(&cluster.data_dir(node));
    let bytes: Vec<u64> = (1..=NODES).map(of).collect();
    println!("{when}: bytes on the disks {bytes:?}");
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

async fn connect(cluster: &Cluster) -> Client {
    let config = ClientConfig::load(cluster.client_config()).expect("init wrote it");
    Client::connect(config).await.expect("the nodes are ready")
}

fn keys_with_tombstones(cluster: &Cluster) -> u64 {
    let output = json(cluster, &["status", "-o", "json"]);
    let nodes = output["nodes"].as_array().expect("nodes");
    let of = |node: &Json| {
        node["maintenance"]["keys_with_tombstones"]
            .as_u64()
            .unwrap_or(u64::MAX)
    };
    nodes.iter().map(of).max().unwrap_or(u64::MAX)
}

fn deletes(keys: u64) {
    let mut cluster = Cluster::start_with(NODES, usual);
    let key = |number: u64| format!("user/{number:07}");
    import(&cluster, (0..keys).map(key), &"x".repeat(100));
    for node in 1..=NODES {
        cluster.stop_node(node, BOUND);
        cluster.start_node_with(node, usual);
        cluster.await_all();
    }
    disk(&cluster, "loaded");
    let began = Instant::now();
    runtime().block_on(async {
        let client = connect(&cluster).await;
        let mut tasks = JoinSet::new();
        for first in 0..IN_FLIGHT {
            let client = client.clone();
            tasks.spawn(async move {
                for number in (first..keys).step_by(IN_FLIGHT as usize) {
                    client
                        .bucket(BUCKET)
                        .delete(key(number))
                        .await
                        .expect("deleted");
                }
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended.expect("no task panics");
        }
    });
    println!("deleted in {:.1?}", began.elapsed());
    let purged = wait_until(BOUND, || keys_with_tombstones(&cluster) == 0);
    println!("tombstones purged: {purged}, after {:.1?}", began.elapsed());
    let began = Instant::now();
    let listed = long(&cluster, &["list", BUCKET], BOUND);
    println!(
        "a list of {} bytes in {:.1?}",
        listed.len(),
        began.elapsed()
    );
    for minutes in 0..3 {
        disk(&cluster, &format!("{minutes} minutes later"));
        std::thread::sleep(Duration::from_secs(60));
    }
    for node in 1..=NODES {
        cluster.stop_node(node, BOUND);
        cluster.start_node_with(node, usual);
        cluster.await_all();
    }
    disk(&cluster, "after a restart of each");
}

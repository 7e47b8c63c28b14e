//! Measures how long a region needs to catch up after a partition, and to bootstrap when it joins.
//!
//! ```text
//! cargo build --release -p quorate-cli
//! cargo bench -p quorate-benches --bench region_catch_up -- cut 60
//! cargo bench -p quorate-benches --bench region_catch_up -- join 100
//! ```
//!
//! There are three regions with three processes each. The links between them have the latency
//! between Europe, the United States and Asia. `cut SECONDS` partitions one region from the others
//! while 4.8 MB are written on both sides. `join MB` adds a region to a cluster that holds this
//! amount of data, with three nodes or as many as are given.

use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::changes::{apply, is_done};
use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, http};
use rand::RngCore;

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const DELAYS: [(&str, &str, u64); 3] = [("eu", "us", 45), ("us", "ap", 75), ("eu", "ap", 110)];
/// While a region catches up, only one of this many values is read.
const SAMPLED: usize = 24;
/// The timeout for all nodes to have all data.
const TIMEOUT: Duration = Duration::from_secs(600);

fn main() {
    let mut arguments = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench");
    let what = arguments.next();
    let mut number = || arguments.next().and_then(|amount| amount.parse().ok());
    match (what.as_deref(), number()) {
        (None, _) => cut(60),
        (Some("cut"), Some(seconds)) => cut(seconds),
        (Some("join"), Some(megabytes)) => join(megabytes, number().unwrap_or(3)),
        _ => panic!("expected `cut SECONDS`, `join MB` or `join MB NODES`"),
    }
}

fn connect(network: &Network) {
    for (one, other, ms) in DELAYS {
        let link = Link {
            delay: Duration::from_millis(ms),
            in_order: true,
            ..Link::default()
        };
        network.set_regions(one, other, link);
    }
}

fn bytes_between(network: &Network) -> u64 {
    let bytes = |(one, other, _)| network.bytes_between(one, other);
    DELAYS.map(bytes).iter().sum()
}

/// Writes a value of `bytes` random bytes under each key through one node.
fn put_all(cluster: &Cluster, node: u16, keys: &[String], bytes: usize) {
    let agent = http();
    let mut value = vec![0; bytes];
    for key in keys {
        rand::rng().fill_bytes(&mut value);
        let response = agent.put(cluster.url(node, "b", key)).send(&value[..]);
        assert_eq!(response.expect("the node responds").status(), 204);
    }
}

/// Waits until a node holds all these keys itself.
fn await_all(cluster: &Cluster, node: u16, keys: &[String]) {
    let agent = http();
    let began = Instant::now();
    for key in keys {
        let url = format!("{}?r=one", cluster.url(node, "b", key));
        while !agent.get(&url).call().is_ok_and(|a| a.status() == 200) {
            assert!(began.elapsed() < TIMEOUT, "node-{node} lacks {key}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

fn cut(seconds: u64) {
    let mut cluster = Cluster::init_as(9, 0, &["--regions", &REGIONS.join(",")]);
    let network = network::between(&cluster, 9, 1);
    connect(&network);
    cluster.start_all();
    thread::sleep(Duration::from_secs(5));

    let cut = Link {
        cut: true,
        ..Link::default()
    };
    network.set_regions("eu", "ap", cut);
    network.set_regions("us", "ap", cut);
    println!("ap is cut off for {seconds} s");
    let until = Instant::now() + Duration::from_secs(seconds);
    let keys = |of: &str| (0..2_400).map(|i| format!("{of}-{i}")).collect();
    let (in_eu, in_ap): (Vec<String>, Vec<String>) = (keys("eu"), keys("ap"));
    put_all(&cluster, 1, &in_eu, 1_000);
    put_all(&cluster, 3, &in_ap, 1_000);
    thread::sleep(until.saturating_duration_since(Instant::now()));

    let healed = Instant::now();
    let before = bytes_between(&network);
    connect(&network);
    thread::scope(|scope| {
        for node in 1..=9 {
            let keys = if node % 3 == 0 { &in_eu } else { &in_ap };
            let cluster = &cluster;
            scope.spawn(move || {
                // Reading all keys would take longer than transferring them.
                let sample: Vec<String> = keys.iter().step_by(SAMPLED).cloned().collect();
                await_all(cluster, node, &sample[..1]);
                let first = healed.elapsed().as_secs_f64();
                await_all(cluster, node, &sample);
                let all = healed.elapsed().as_secs_f64();
                println!("node-{node}: the first value after {first:.1} s, all after {all:.1} s");
            });
        }
    });
    let took = healed.elapsed().as_secs_f64();
    let crossed = (bytes_between(&network) - before) as f64;
    println!("all nodes have the 4.8 MB after {took:.1} s");
    println!(
        "{:.1} MB crossed between regions, {:.1} times the writes",
        crossed / 1e6,
        crossed / 4.8e6
    );
    for node in 1..=9 {
        await_all(&cluster, node, if node % 3 == 0 { &in_eu } else { &in_ap });
    }
}

fn join(megabytes: u64, nodes: u64) {
    const VALUE: usize = 16 * 1024;
    let mut cluster = Cluster::init_as(6, 3, &["--regions", "eu,us"]);
    let enroll = |number| cluster.enroll_as(number, &["--region", "ap"]);
    let files: Vec<_> = (7..=9).take(nodes as usize).map(enroll).collect();
    let regions = ["eu", "us", "eu", "us", "eu", "us", "ap", "ap", "ap"];
    let regions = &regions[..6 + files.len()];
    let network = network::between_regions(&cluster, regions, 1);
    connect(&network);
    (1..=9)
        .take(regions.len())
        .for_each(|node| cluster.start_node(node));
    cluster.await_all();
    let count = megabytes * 1_000_000 / VALUE as u64;
    let keys: Vec<String> = (0..count).map(|i| format!("key-{i}")).collect();
    put_all(&cluster, 1, &keys, VALUE);
    println!("{megabytes} MB are written");

    for file in &files {
        let file = file.to_str().expect("a path in text");
        cluster.ok(&["cluster", "join", file]);
    }
    let before = bytes_between(&network);
    let version = apply(&cluster);
    let began = Instant::now();
    while !is_done(&cluster, version) {
        assert!(
            began.elapsed() < TIMEOUT,
            "the region has not finished its bootstrap"
        );
        thread::sleep(Duration::from_millis(100));
    }
    let took = began.elapsed().as_secs_f64();
    let rate = megabytes as f64 / took;
    println!(
        "the region has joined after {took:.1} s: {rate:.1} MB/s into each of its {nodes} nodes"
    );
    let crossed = (bytes_between(&network) - before) as f64 / 1e6;
    println!("{crossed:.0} MB crossed between regions");
}

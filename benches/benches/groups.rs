//! Compares reading the last ten keys of a large group with a single get, with three server
//! processes on this machine.
//!
//! ```text
//! cargo build --release && cargo bench -p quorate-benches --bench groups
//! ```
//!
//! The group has 100,000 keys with 100 bytes each, and the bucket has as many keys in other groups.
//! `GROUP_KEYS` changes this number. The two kinds of requests are measured in turn, for
//! `BENCH_SECONDS` (4), with 64 requests in flight: while all is well, while a node is down, and
//! after the last 10,000 keys of the group were deleted. At the end, the program reads the whole
//! group in pages, and prints the most memory that each process has used.

use std::fs;
use std::time::{Duration, Instant};

use quorate_benches::{arguments, measure};
use quorate_client::{Bucket, Client, ClientConfig};
use quorate_tests::Cluster;

const NODES: u16 = 3;
const KEYS: usize = 100_000;
const DELETED: usize = 10_000;
const BATCH: usize = 500;
const SECONDS: usize = 4;
/// The time in which the client notices that a node was stopped or started.
const RECONNECTS: Duration = Duration::from_secs(3);

fn main() {
    if arguments("groups").is_none() {
        return;
    }
    let number = |name: &str, default| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
    };
    let time = Duration::from_secs(number("BENCH_SECONDS", SECONDS) as u64);
    let keys = number("GROUP_KEYS", KEYS);
    let mut cluster = Cluster::start(NODES);
    let mut pids: Vec<u32> = (1..=NODES).map(|n| cluster.node(n).id()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let config = ClientConfig::load(cluster.client_config()).expect("it was just made");
        let client = Client::connect(config).await.expect("the nodes are ready");
        let orders = client
            .ensure_bucket("orders")
            .group_by("/")
            .await
            .expect("the bucket is new");
        let began = Instant::now();
        fill(&orders, keys, |number| format!("ada/{number:08}")).await;
        let rate = keys as f64 / began.elapsed().as_secs_f64();
        println!("stored {rate:.0} keys a second in batches of {BATCH}");
        fill(&orders, keys, |number| {
            format!("{:04}/{number:08}", number / BATCH)
        })
        .await;

        compare("all nodes", &orders, keys, &pids, time).await;
        cluster.kill_node(NODES);
        pids.pop();
        tokio::time::sleep(RECONNECTS).await;
        compare("a node is down", &orders, keys, &pids, time).await;
        cluster.start_node(NODES);
        cluster.await_all();
        tokio::time::sleep(RECONNECTS).await;
        pids.push(cluster.node(NODES).id());

        let deleted = DELETED.min(keys / 2);
        let last: Vec<usize> = (keys - deleted..keys).collect();
        for numbers in last.chunks(BATCH) {
            let deletes = numbers.iter().fold(orders.batch(), |batch, number| {
                batch.write(orders.delete(format!("ada/{number:08}")))
            });
            deletes.await.expect("they are deleted");
        }
        let name = format!("the last {deleted} keys deleted");
        compare(&name, &orders, keys - deleted, &pids, time).await;

        let began = Instant::now();
        let mut range = orders.range().prefix("ada/");
        let mut found = 0;
        while range.try_next().await.expect("it is read").is_some() {
            found += 1;
        }
        assert_eq!(found, keys - deleted);
        let seconds = began.elapsed().as_secs_f64();
        println!("read {found} keys with values in {seconds:.1} s");
    });
    for pid in pids.into_iter().chain([std::process::id()]) {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
        let peak = status.lines().find(|line| line.starts_with("VmHWM"));
        println!("process {pid}: {}", peak.unwrap_or("unknown"));
    }
}

/// Stores this many keys.
async fn fill(orders: &Bucket, keys: usize, name: impl Fn(usize) -> String) {
    for first in (0..keys).step_by(BATCH) {
        let numbers = first..keys.min(first + BATCH);
        let puts = numbers.fold(orders.batch(), |batch, number| {
            batch.write(orders.put(name(number), vec![b'v'; 100]))
        });
        puts.await.expect("they are stored");
    }
}

/// Prints what a get of the group's keys costs, and what a listing of its last ten keys costs.
async fn compare(state: &str, orders: &Bucket, keys: usize, pids: &[u32], time: Duration) {
    let bucket = orders.clone();
    let get = move |number: u64| {
        let get = bucket.get(format!("ada/{:08}", number as usize * 7919 % keys));
        async move { assert!(get.await.expect("it is read").is_some()) }
    };
    let get = measure(pids, time, get).await;
    let bucket = orders.clone();
    let last = move |_| {
        let last = bucket.range().prefix("ada/").reverse().limit(10);
        async move { assert_eq!(last.await.expect("it is read").len(), 10) }
    };
    let last = measure(pids, time, last).await;
    println!("{state}: CPU in µs, servers and client");
    for (name, costs) in [("get", get), ("last ten", last)] {
        println!(
            "  {name:9} {:>7.1} {:>7.1}",
            costs.servers_us, costs.client_us
        );
    }
    let ratio = (last.servers_us + last.client_us) / (get.servers_us + get.client_us);
    println!("  ratio     {ratio:.2}");
}

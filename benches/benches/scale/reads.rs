//! The part `reads`: what a slow disk costs, if the data does not fit into the cache.
//!
//! A library delays each read of the servers' files. Redis clients send the requests, so that
//! Kvrocks can be measured in the same way. `BENCH_KVROCKS` names its binary.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use quorate_benches::load::{BenchReport, bench, url_option};
use quorate_benches::options;
use quorate_tests::{Process, RedisClient, disk, free_base_port, wait_until};

use crate::data::{self, Group};
use crate::nodes::{ALL, BenchCluster, MaintenanceInterval};
use crate::window;

const BLOCK_READS: &str = "quorate_storage_block_reads_total";
const CACHE_MIB: usize = 64;
const CONNECTIONS: usize = 96;
const VALUE_BYTES: usize = 1024;
const DELAY: Duration = Duration::from_millis(1);
/// A disk that is much too slow, and still works.
const LONG_DELAY: Duration = Duration::from_millis(20);
/// The keys of the group from which batches are taken.
const GROUP_KEYS: u64 = 100_000;

/// Servers for Redis clients.
struct Store {
    /// The option of `quorate bench` that selects them.
    urls: String,
    keys: u64,
    /// The file that sets the delay of their reads.
    delay_file: PathBuf,
}

pub(crate) fn measure(keys: u64) {
    let port = free_base_port(4);
    let address = move |number: u16| format!("127.0.0.1:{}", port + number);
    let settings = move |node: u16, server: &mut Command, dir: &Path| {
        disk::control(server, dir);
        server.env("SLOW_READS", dir.join("delay"));
        server.env("QUORATE_BLOCK_CACHE_BYTES", (CACHE_MIB << 20).to_string());
        server.args(["--redis-listen", &address(node)]);
    };
    let mut nodes = BenchCluster::start_with(MaintenanceInterval::Default, Box::new(settings));
    let delay_file = nodes.cluster.dir().join("delay");
    let store = |addresses: Vec<String>| Store {
        urls: url_option("redis", addresses),
        keys,
        delay_file: delay_file.clone(),
    };
    let quorate = store(ALL.map(address).into());
    quorate.load(&nodes);
    let data = Group {
        value_bytes: VALUE_BYTES,
    };
    data::load(&nodes, data.batches(GROUP_KEYS));
    // Afterwards, all keys are in files, and none is in the cache.
    for node in ALL {
        nodes.restart(node, MaintenanceInterval::Default);
    }
    nodes.await_quiet();

    quorate.delay(DELAY);
    for batch in 0..3 {
        let numbers = (0..1_000).map(|i| i * (GROUP_KEYS / 1_000) + batch);
        let seconds = data.overwrite(&nodes, numbers).as_secs_f64();
        println!("a batch of 1,000 cold keys: {seconds:.2} s");
    }
    quorate.delay(Duration::ZERO);
    nodes.empty_page_cache();
    println!("without a delay, after the page cache was emptied:");
    quorate.print_rate(&nodes, "get");
    quorate.print_rates(&nodes);
    let blocks_read = || {
        ALL.map(|node| nodes.fresh_metric(node, BLOCK_READS))
            .iter()
            .sum::<u64>()
    };
    for name in ["get", "put"] {
        let before = blocks_read();
        let alone = quorate.measure(&nodes, keys, &format!("--mix {name} --in-flight 1"));
        let blocks = (blocks_read() - before) as f64 / alone.count;
        let median = alone.p50_ms;
        println!(
            "a cold {name}, alone: median {median:.2} ms; all replicas read {blocks:.1} blocks"
        );
    }
    quorate.print_hot_latencies(&nodes);

    let losses = |nodes: &mut BenchCluster| {
        ALL.map(|node| nodes.cluster.node(node).log().matches("down").count())
    };
    let before = losses(&mut nodes);
    quorate.delay(LONG_DELAY);
    println!("with {LONG_DELAY:?} for each read:");
    quorate.print_rate(&nodes, "get");
    quorate.print_rate(&nodes, "put");
    println!(
        "lost connections of each node before: {before:?}, afterwards: {:?}",
        losses(&mut nodes)
    );
    quorate.delay(Duration::ZERO);

    if let Some(binary) = options::path("BENCH_KVROCKS") {
        nodes.cluster.kill_nodes(&ALL);
        let kvrocks = store(vec![address(4)]);
        let _process = start_kvrocks(Command::new(binary), nodes.cluster.dir(), port + 4);
        println!("Kvrocks:");
        kvrocks.load(&nodes);
        compact_kvrocks(&address(4));
        kvrocks.print_rates(&nodes);
    }
}

fn start_kvrocks(mut command: Command, dir: &Path, port: u16) -> Process {
    disk::control(&mut command, dir);
    command.env("SLOW_READS", dir.join("delay"));
    command
        .args(["--port", &port.to_string(), "--dir"])
        .arg(dir.join("kvrocks"));
    command.args(["--rocksdb.block_cache_size", &CACHE_MIB.to_string()]);
    let process = Process::start(&mut command, dir, "kvrocks");
    let listens = || TcpStream::connect(("127.0.0.1", port)).is_ok();
    assert!(
        wait_until(Duration::from_secs(30), listens),
        "{}",
        process.log()
    );
    process
}

/// Lets Kvrocks write all keys to files.
fn compact_kvrocks(address: &str) {
    let mut client = RedisClient::connect(address);
    client.call(&["COMPACT"]);
    // It rejects a second compaction until the first one has ended.
    let is_done = || client.call(&["COMPACT"]) == "+OK";
    assert!(wait_until(Duration::from_secs(600), is_done));
    thread::sleep(window());
}

impl Store {
    fn delay(&self, delay: Duration) {
        disk::delay_reads(&self.delay_file, delay);
        thread::sleep(Duration::from_millis(200));
    }

    /// Stores the keys, by the preload of `quorate bench`.
    fn load(&self, nodes: &BenchCluster) {
        let Store { urls, keys, .. } = self;
        eprintln!("  loading {keys} keys");
        bench(
            &nodes.cluster,
            &format!("{urls} --keys {keys} --mix get --requests 1"),
        );
    }

    /// Runs a load on this number of the stored keys.
    fn measure(&self, nodes: &BenchCluster, keys: u64, load: &str) -> BenchReport {
        let urls = &self.urls;
        nodes.bench(&format!(
            "{urls} --keys {keys} --preload 0 --write blind {load}"
        ))
    }

    /// Prints how many gets or puts succeed in a second, and returns that.
    fn print_rate(&self, nodes: &BenchCluster, name: &str) -> f64 {
        let load = format!("--mix {name} --in-flight {CONNECTIONS}");
        let report = self.measure(nodes, self.keys, &load);
        let rate = report.per_second;
        println!("  {name}: {rate:.0} a second, {} failed", report.failed);
        rate
    }

    /// Compares the rates without and with the delay.
    fn print_rates(&self, nodes: &BenchCluster) {
        for name in ["get", "put"] {
            let [fast, slow] = [Duration::ZERO, DELAY].map(|delay| {
                self.delay(delay);
                println!("with {delay:?} for each read:");
                self.print_rate(nodes, name)
            });
            println!("{name} keeps {:.0} % of its rate", 100.0 * slow / fast);
        }
    }

    fn print_hot_latencies(&self, nodes: &BenchCluster) {
        let print_hot = |beside: &str| {
            let hot = self.measure(nodes, 1, "--mix get --rate 500");
            let median = hot.p50_ms;
            let p99 = hot.p99_ms;
            println!("a hot get, {beside}: median {median:.2} ms, p99 {p99:.2} ms");
        };
        print_hot("alone");
        for (name, keys) in [("hot", 1), ("cold", self.keys)] {
            thread::scope(|scope| {
                scope.spawn(|| self.measure(nodes, keys, "--mix get --rate 2000"));
                print_hot(&format!("beside 2,000 {name} gets a second"));
            });
        }
    }
}

//! The part `reads`: what a slow disk costs, if the data does not fit into the cache.
//!
//! A library delays each read of the servers' files. Redis clients send the requests, so that
//! Kvrocks can be measured in the same way. `BENCH_KVROCKS` names its binary.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_benches::{Distribution, options};
use quorate_tests::{Process, RedisClient, disk, free_base_port, wait_until};

use crate::data::{Dataset, KeyDistribution, pick};
use crate::nodes::{ALL, BenchCluster, MaintenanceInterval};
use crate::window;

const BLOCK_READS: &str = "quorate_storage_block_reads_total";
const CACHE_MIB: usize = 64;
const CONNECTIONS: usize = 96;
const VALUE_BYTES: usize = 1024;
const DELAY: Duration = Duration::from_millis(1);
/// A disk that is much too slow, and still works.
const LONG_DELAY: Duration = Duration::from_millis(20);
const COLD_GETS_PER_SECOND: u32 = 2_000;
/// The keys of the group from which batches are taken.
const GROUP_KEYS: u64 = 100_000;

/// The ports of some servers for Redis clients, and their keys.
struct Store<'a> {
    addresses: Vec<String>,
    keys: u64,
    /// The file that sets the delay of their reads.
    delay_file: &'a Path,
    /// The number of the next request.
    next: AtomicU64,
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
    let store = |addresses| Store {
        addresses,
        keys,
        delay_file: &delay_file,
        next: AtomicU64::new(0),
    };
    let quorate = store(ALL.map(address).into());
    quorate.load();
    let data = Dataset::new(KeyDistribution::One, VALUE_BYTES);
    data.load(&nodes, 0..GROUP_KEYS);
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
    quorate.print_rate("GET");
    quorate.print_rates();
    let blocks_read = || {
        ALL.map(|node| nodes.fresh_metric(node, BLOCK_READS))
            .iter()
            .sum::<u64>()
    };
    for name in ["GET", "SET"] {
        let before = blocks_read();
        let latencies = quorate.latencies_ms(|client| assert!(quorate.call(client, name)));
        let blocks = (blocks_read() - before) as f64 / latencies.count() as f64;
        let median = latencies.median();
        println!(
            "a cold {name}, alone: median {median:.2} ms; all replicas read {blocks:.1} blocks"
        );
    }
    quorate.print_hot_latencies();

    let losses = |nodes: &mut BenchCluster| {
        ALL.map(|node| nodes.cluster.node(node).log().matches("down").count())
    };
    let before = losses(&mut nodes);
    quorate.delay(LONG_DELAY);
    println!("with {LONG_DELAY:?} for each read:");
    quorate.print_rate("GET");
    quorate.print_rate("SET");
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
        kvrocks.load();
        kvrocks.compact();
        kvrocks.print_rates();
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

impl Store<'_> {
    fn connect(&self, connection: usize) -> RedisClient {
        RedisClient::connect(&self.addresses[connection % self.addresses.len()])
    }

    fn delay(&self, delay: Duration) {
        disk::delay_reads(self.delay_file, delay);
        thread::sleep(Duration::from_millis(200));
    }

    /// `GET` or `SET` of the key with this number.
    fn command(name: &str, number: u64) -> Vec<u8> {
        let key = format!("key-{number}").into_bytes();
        match name {
            "GET" => RedisClient::encoded(&[name.into(), key]),
            _ => {
                // Random text, so that it hardly compresses.
                let mut value = Dataset::new(KeyDistribution::One, VALUE_BYTES).value(number);
                value.iter_mut().for_each(|byte| *byte &= 0x7f);
                RedisClient::encoded(&[name.into(), key, value])
            }
        }
    }

    /// Sends a command for a key that is probably cold. Returns whether it has succeeded.
    fn call(&self, client: &mut RedisClient, name: &str) -> bool {
        let number = pick(self.next.fetch_add(1, Ordering::Relaxed), self.keys);
        let reply = client.send(&Store::command(name, number));
        reply == "+OK" || reply.len() == VALUE_BYTES
    }

    /// Runs `work` with each connection, on a thread of its own.
    fn on_connections(&self, work: impl Fn(&mut RedisClient) + Sync) {
        thread::scope(|scope| {
            for connection in 0..CONNECTIONS {
                let mut client = self.connect(connection);
                let work = &work;
                scope.spawn(move || work(&mut client));
            }
        });
    }

    fn load(&self) {
        eprintln!("  loading {} keys", self.keys);
        self.on_connections(|client| {
            let numbers = std::iter::repeat_with(|| self.next.fetch_add(1, Ordering::Relaxed));
            for number in numbers.take_while(|number| *number < self.keys) {
                assert_eq!(client.send(&Store::command("SET", number)), "+OK");
            }
        });
    }

    /// Lets Kvrocks write all keys to files.
    fn compact(&self) {
        let mut client = self.connect(0);
        client.call(&["COMPACT"]);
        // It rejects a second compaction until the first one has ended.
        let is_done = || client.call(&["COMPACT"]) == "+OK";
        assert!(wait_until(Duration::from_secs(600), is_done));
        thread::sleep(window());
    }

    /// Prints how many of these commands succeed in a second, and returns that.
    fn print_rate(&self, name: &str) -> f64 {
        let began = Instant::now();
        let counts = [0, 0].map(AtomicU64::new);
        self.on_connections(|client| {
            while began.elapsed() < window() {
                counts[usize::from(self.call(client, name))].fetch_add(1, Ordering::Relaxed);
            }
        });
        let [failed, succeeded] = counts.map(AtomicU64::into_inner);
        let rate = succeeded as f64 / began.elapsed().as_secs_f64();
        println!("  {name}: {rate:.0} a second, {failed} failed");
        rate
    }

    /// Compares the rates without and with the delay.
    fn print_rates(&self) {
        for name in ["GET", "SET"] {
            let [fast, slow] = [Duration::ZERO, DELAY].map(|delay| {
                self.delay(delay);
                println!("with {delay:?} for each read:");
                self.print_rate(name)
            });
            println!("{name} keeps {:.0} % of its rate", 100.0 * slow / fast);
        }
    }

    /// The latencies of one client that repeats a request for one window.
    fn latencies_ms(&self, mut request: impl FnMut(&mut RedisClient)) -> Distribution {
        let began = Instant::now();
        let mut client = self.connect(0);
        let mut latencies = Vec::new();
        while began.elapsed() < window() {
            thread::sleep(Duration::from_millis(1));
            let sent = Instant::now();
            request(&mut client);
            latencies.push(sent.elapsed().as_secs_f64() * 1e3);
        }
        latencies.into_iter().collect()
    }

    fn print_hot_latencies(&self) {
        let print_hot = |beside: &str| {
            let hot = self.latencies_ms(|client| _ = client.send(&Store::command("GET", 0)));
            let median = hot.median();
            let p99 = hot.percentile(99.0);
            println!("a hot get, {beside}: median {median:.2} ms, p99 {p99:.2} ms");
        };
        print_hot("alone");
        self.with_gets(
            |client| _ = client.send(&Store::command("GET", 0)),
            || print_hot("beside 2,000 hot gets a second"),
        );
        self.with_gets(
            |client| _ = self.call(client, "GET"),
            || print_hot("beside 2,000 cold gets a second"),
        );
    }

    /// Runs `measure` while other connections send `get` at a fixed rate.
    fn with_gets(&self, get: impl Fn(&mut RedisClient) + Sync, measure: impl FnOnce()) {
        let began = Instant::now();
        let sent = AtomicU64::new(0);
        let is_done = AtomicBool::new(false);
        let send_gets = |client: &mut RedisClient| {
            while !is_done.load(Ordering::Relaxed) {
                let due = Duration::from_secs(sent.fetch_add(1, Ordering::Relaxed))
                    / COLD_GETS_PER_SECOND;
                thread::sleep(due.saturating_sub(began.elapsed()));
                get(client);
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| self.on_connections(send_gets));
            measure();
            is_done.store(true, Ordering::Relaxed);
        });
    }
}

//! Many connections of one credential read a large set. The nodes serve all requests of another
//! credential, and do not take each other for down.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, RedisClient, wait_until};

use crate::common::{TokenClient, create_token};

const NODES: u16 = 3;
const READERS: usize = 300;
const MEMBERS: usize = 8_000;
/// The duration of the load.
const LOAD: Duration = Duration::from_secs(6);
const BOUND: Duration = Duration::from_secs(60);

/// A connection with a token.
trait Connection: Send {
    /// Returns whether the node has served the read.
    fn read_set(&mut self) -> bool;

    /// Writes a new key, and reads it. The error has both responses.
    fn write_and_read(&mut self, key: &str) -> Result<(), String>;
}

impl Connection for TokenClient {
    fn read_set(&mut self) -> bool {
        self.get("sets/crdt/large") == Ok(200)
    }

    fn write_and_read(&mut self, key: &str) -> Result<(), String> {
        let path = format!("b/keys/{key}");
        match (self.put(&path), self.get(&path)) {
            (Ok(204), Ok(200)) => Ok(()),
            responses => Err(format!("{key}: {responses:?}")),
        }
    }
}

impl Connection for RedisClient {
    fn read_set(&mut self) -> bool {
        let reply = self.call(&["SMEMBERS", "large"]);
        reply.starts_with(&format!("*{MEMBERS} "))
    }

    fn write_and_read(&mut self, key: &str) -> Result<(), String> {
        let responses = [self.call(&["SET", key, "v"]), self.call(&["GET", key])];
        if responses == ["+OK", "v"] {
            Ok(())
        } else {
            Err(format!("{key}: {responses:?}"))
        }
    }
}

fn members() -> Vec<String> {
    (0..MEMBERS)
        .map(|number| format!("member-{number:05}"))
        .collect()
}

/// The log lines about connections to peers that came up or went down. No metric counts them.
fn peer_changes(cluster: &mut Cluster) -> Vec<String> {
    let logs = String::from_iter((1..=NODES).map(|node| cluster.node(node).log()));
    let is_change = |line: &&str| line.contains(": up ") || line.contains(": down ");
    logs.lines().filter(is_change).map(str::to_owned).collect()
}

/// `connect` gets the number of a node, and a token.
fn assert_readers_harm_no_others<C: Connection>(
    mut cluster: Cluster,
    connect: impl Fn(&Cluster, u16, &str) -> C,
) {
    let [greedy, modest] = ["greedy", "modest"].map(|name| create_token(&cluster, name));
    assert!(wait_until(BOUND, || cluster.is_connected()));
    let mut others: Vec<_> = (1..=NODES)
        .map(|node| connect(&cluster, node, &modest))
        .collect();
    let mut keys = (0_u64..).map(|number| format!("key-{number}"));
    // Each node has to know the tokens and the buckets.
    for (node, other) in (1..=NODES).zip(&mut others) {
        let mut reader = connect(&cluster, node, &greedy);
        assert!(wait_until(BOUND, || reader.read_set()));
        let is_served = || other.write_and_read(&keys.next().unwrap()).is_ok();
        assert!(wait_until(BOUND, is_served));
    }
    let nodes = (1..=NODES).cycle().take(READERS);
    let readers: Vec<_> = nodes.map(|node| connect(&cluster, node, &greedy)).collect();
    let changes_before = peer_changes(&mut cluster);
    assert!(!changes_before.is_empty(), "the log has another format");

    let served = AtomicUsize::new(0);
    let ended = AtomicBool::new(false);
    let mut failures = Vec::new();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for mut reader in readers {
            let served = &served;
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    served.fetch_add(usize::from(reader.read_set()), Ordering::Relaxed);
                }
            });
        }
        let began = Instant::now();
        while began.elapsed() < LOAD {
            for (other, key) in others.iter_mut().zip(&mut keys) {
                failures.extend(other.write_and_read(&key).err());
            }
        }
    });
    assert!(failures.is_empty(), "{failures:?}");
    assert_eq!(peer_changes(&mut cluster), changes_before);
    assert!(served.into_inner() > 0, "the readers starve");
}

#[test]
#[ignore = "measures latency or memory"]
fn http_readers_of_a_large_set_do_not_affect_other_clients() {
    let _serial = super::SERIAL.blocking_lock();
    let cluster = Cluster::start(NODES);
    cluster.ok(&["bucket", "create", "sets", "--kind", "set"]);
    let mut add = vec!["set", "add", "sets", "large"];
    let members = members();
    add.extend(members.iter().map(String::as_str));
    cluster.ok(&add);
    assert_readers_harm_no_others(cluster, TokenClient::new);
}

#[test]
#[ignore = "measures latency or memory"]
fn redis_readers_of_a_large_set_do_not_affect_other_clients() {
    let _serial = super::SERIAL.blocking_lock();
    let (cluster, addresses) = Cluster::start_for_redis(NODES, |_| {});
    let mut client = RedisClient::connect(&addresses[0]);
    for some in members().chunks(1_000) {
        let mut add = vec!["SADD", "large"];
        add.extend(some.iter().map(String::as_str));
        assert_eq!(client.call(&add), ":1000");
    }
    assert_readers_harm_no_others(cluster, |_, node, token| {
        let mut client = RedisClient::connect(&addresses[usize::from(node) - 1]);
        assert!(wait_until(BOUND, || client.call(&["AUTH", token]) == "+OK"));
        client
    });
}

//! Scripts, scans and renames of Redis clients, with several nodes and busy keys.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_tests::checker::StopOnDrop;
use quorate_tests::{Cluster, RedisClient, http};

use crate::common::{allow_non_atomic_multi, start_redis};

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

/// How many requests the first node has responded for its own clients.
fn requests(cluster: &Cluster) -> u64 {
    let metrics = http()
        .get(format!("{}/metrics", cluster.origin(1)))
        .call()
        .unwrap()
        .body_mut()
        .read_to_string()
        .unwrap();
    let lines = metrics
        .lines()
        .filter(|line| line.starts_with("quorate_requests_total"));
    lines
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

fn eval(script: &str, key: &str) -> Vec<u8> {
    RedisClient::encoded(&["EVAL", script, "1", key])
}

/// One lookup of the bucket and one write for each `SET` make 400 requests. A second lookup under
/// the lock would make 600. It would also form a lock convoy, in which the last writes time out.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn writes_that_wait_for_a_new_bucket_do_not_look_it_up_again() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let sets: String = (0..200).map(|key| format!("SET {key} v\r\n")).collect();
    let before = requests(&cluster);
    assert_eq!(client.exchange(sets.as_bytes(), 200), ["+OK"; 200]);
    let count = requests(&cluster) - before;
    assert!(count < 500, "{count} requests for 200 writes");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn scripts_that_wait_for_one_key_share_a_read_and_a_write() {
    let (cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    client.call(&["SET", "n", "0"]);
    let before = requests(&cluster);
    let replies = client.exchange(&eval(INCREMENT, "n").repeat(500), 500);
    assert!(
        replies
            .into_iter()
            .eq((1..=500).map(|number| format!(":{number}")))
    );
    let count = requests(&cluster) - before;
    assert!(
        count < 250,
        "{count} requests, and alone they would take 1,000"
    );

    // A script that exceeds a limit fails alone, and commands keep their place between scripts.
    let endless = eval("redis.call('INCR', KEYS[1]) while true do end", "n");
    let one = eval(INCREMENT, "n");
    let get = b"GET n\r\n".to_vec();
    let replies = client.exchange(&[&one[..], &endless, &one, &get, &one].concat(), 5);
    assert!(replies[1].contains("timed out after 1 s"), "{replies:?}");
    assert_eq!(
        [0, 2, 3, 4].map(|at| &replies[at]),
        [":501", ":502", "502", ":503"]
    );
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn scripts_of_different_keys_on_one_connection_do_not_wait_for_each_other() {
    let (_cluster, addresses) = start_redis(1, &[]);
    let mut client = RedisClient::connect(&addresses[0]);
    let slow = eval("redis.call('GET', KEYS[1]) while true do end", "slow");
    let mut watcher = RedisClient::connect(&addresses[0]);
    std::thread::scope(|scope| {
        let pipeline = [slow.repeat(3), eval(INCREMENT, "fast")].concat();
        let running = scope.spawn(move || client.exchange(&pipeline, 4));
        while watcher.call(&["GET", "fast"]) != "1" {}
        assert!(
            !running.is_finished(),
            "the last script ran after the slow ones"
        );
        assert_eq!(running.join().unwrap()[3], ":1");
    });
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn scripts_succeed_on_a_key_contended_by_all_nodes() {
    let (_cluster, addresses) = start_redis(3, &[]);
    assert_eq!(
        RedisClient::connect(&addresses[0]).call(&["SET", "n", "0"]),
        "+OK"
    );
    let is_over = AtomicBool::new(false);
    let replies: Vec<String> = std::thread::scope(|scope| {
        let addresses = &addresses;
        let is_over = &is_over;
        let increments = [0, 1, 2, 0].map(|node| {
            scope.spawn(move || {
                let mut client = RedisClient::connect(&addresses[node]);
                let next =
                    || (!is_over.load(Ordering::Relaxed)).then(|| client.call(&["INCR", "n"]));
                std::iter::from_fn(next).collect::<Vec<_>>()
            })
        });
        let stop = StopOnDrop(is_over);
        let scripts: Vec<_> = (0..30)
            .map(|number| {
                scope.spawn(move || {
                    let mut client = RedisClient::connect(&addresses[number % 3]);
                    (0..20)
                        .map(|_| client.call(&["EVAL", INCREMENT, "1", "n"]))
                        .collect::<Vec<_>>()
                })
            })
            .collect();
        let mut replies: Vec<String> = scripts
            .into_iter()
            .flat_map(|s| s.join().unwrap())
            .collect();
        drop(stop);
        replies.extend(
            increments
                .into_iter()
                .flat_map(|client| client.join().unwrap()),
        );
        replies
    });
    let number = |reply: &String| reply[1..].parse().unwrap_or_else(|_| panic!("{reply}"));
    let numbers: BTreeSet<usize> = replies.iter().map(number).collect();
    assert!(numbers.into_iter().eq(1..=replies.len()));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_setting_turns_scripts_off() {
    let (_cluster, addresses) = start_redis(1, &["--redis-scripts", "false"]);
    let reply = RedisClient::connect(&addresses[0]).call(&["EVAL", "return 1", "0"]);
    assert!(reply.contains("redis_scripts"), "{reply}");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn concurrent_renames_have_one_winner_and_accurate_replies() {
    let (cluster, addresses) = start_redis(3, &[]);
    allow_non_atomic_multi(&cluster);
    let [mut first, mut second] = [0, 1].map(|node| RedisClient::connect(&addresses[node]));
    for round in 0..30 {
        let [a, b, c] = ["a", "b", "c"].map(|name| format!("{name}{round}"));
        assert_eq!(
            first.call(&["MSET", &a, "moved", &b, "old", &c, "old"]),
            "+OK"
        );
        let replies = std::thread::scope(|scope| {
            let other = scope.spawn(|| second.call(&["RENAME", &a, &c]));
            [first.call(&["RENAME", &a, &b]), other.join().unwrap()]
        });
        assert_eq!(
            replies.iter().filter(|reply| *reply == "+OK").count(),
            1,
            "{replies:?}"
        );
        for (reply, target) in replies.iter().zip([&b, &c]) {
            let is_unchanged = first.call(&["GET", target]) == "old";
            assert_eq!(reply == "-ERR no such key", is_unchanged, "{reply}");
        }
    }
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_scan_lists_each_key_once_and_any_node_continues_it() {
    let (cluster, addresses) = start_redis(2, &[]);
    let mut clients = [0, 1].map(|node| RedisClient::connect(&addresses[node]));
    // All keys are in two of the 256 partitions, so that each of these takes several pages.
    let keys = (0..)
        .map(|number| format!("k{number}"))
        .filter(|key| quorate_ring::key_hash("redis-0", key.as_bytes()) >> 57 == 1);
    let sets: Vec<String> = keys
        .take(5_000)
        .map(|key| format!("SET {key} v\r\n"))
        .collect();
    // On a busy machine, admission control would shed a part of one long pipeline.
    for sets in sets.chunks(100) {
        let replies = clients[0].exchange(sets.concat().as_bytes(), 100);
        assert_eq!(replies, ["+OK"; 100]);
    }
    for nodes in [1, 2] {
        let mut cursor = "0".to_owned();
        let mut keys = Vec::new();
        let before = requests(&cluster);
        for node in (0..nodes).cycle() {
            let reply = clients[node].call(&["SCAN", &cursor]);
            let words: Vec<&str> = reply.split(' ').collect();
            cursor = words[1].to_owned();
            keys.extend(words[3..].iter().map(|key| (*key).to_owned()));
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(
            (keys.len(), BTreeSet::from_iter(&keys).len()),
            (5_000, 5_000)
        );
        let count = requests(&cluster) - before;
        assert!(count <= 256 + 30, "{count} requests");
    }
    assert_eq!(clients[1].call(&["DBSIZE"]), ":5000");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_script_sees_the_expiries_that_are_stored() {
    let (cluster, addresses) = start_redis(1, &[]);
    let create = [
        "bucket", "create", "redis-0", "--kind", "redis", "--ttl", "1h",
    ];
    cluster.ok(&create);
    let mut client = RedisClient::connect(&addresses[0]);
    let script = "redis.call('INCR', KEYS[1]) \
                  return {redis.call('EXPIRE', KEYS[1], 60, 'NX'), redis.call('TTL', KEYS[1])}";
    assert_eq!(client.call(&["EVAL", script, "1", "new"]), "*2 :0 :3600");

    let script = "redis.call('SET', KEYS[1], 5, 'PXAT', 1) return redis.call('INCR', KEYS[1])";
    assert_eq!(client.call(&["EVAL", script, "1", "past"]), ":1");
    assert_eq!(client.call(&["GET", "past"]), "1");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn reads_succeed_while_a_full_disk_rejects_writes() {
    let (cluster, addresses) = start_redis(1, &["--disk-reserve", "9999GiB"]);
    cluster.ok(&["bucket", "create", "redis-0", "--kind", "redis"]);
    let replies = RedisClient::connect(&addresses[0]).exchange(b"GET k\r\nSET k 1\r\nTTL k\r\n", 3);
    assert!(
        replies[1].starts_with("-OOM disk nearly full"),
        "{replies:?}"
    );
    assert_eq!([&replies[0], &replies[2]], ["$-1", ":-2"]);
}

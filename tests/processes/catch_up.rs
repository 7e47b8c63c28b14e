//! A returning node catches up by incremental streams, although it and its senders crash.

use std::collections::BTreeSet;
use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, http, short_intervals, wait_until};
use rustix::process::Signal;
use serde_json::Value;

const SENDERS: [u16; 2] = [1, 2];
const RECEIVER: u16 = 3;
const BUCKET: &str = "catch-up";
const KEYS: usize = 600;
const VALUE_BYTES: usize = 4 << 10;
const CATCH_UP_MAX: Duration = Duration::from_secs(120);
const STREAMS: &str = "quorate_incremental_streams_total";

/// The expected state of a key.
#[derive(Clone, Default, PartialEq, Debug)]
struct KeyState {
    values: BTreeSet<String>,
    has_ttl: bool,
}

/// At this rate, the missed values take about ten seconds, so the kills interrupt their streams.
fn settings(number: u16, server: &mut Command) {
    short_intervals(number, server);
    server.args(["--stream-bytes-per-second", "131072"]);
}

fn url(cluster: &Cluster, node: u16, key: usize) -> String {
    cluster.url(node, BUCKET, &format!("key-{key}"))
}

/// Puts a value, and returns it. It replaces all others, unless it `is_sibling`.
fn put(cluster: &Cluster, key: usize, version: &str, query: &str, is_sibling: bool) -> String {
    let value = format!("{:.<VALUE_BYTES$}", format!("{key} {version}"));
    let url = format!("{}?timeout=15s{query}", url(cluster, SENDERS[0], key));
    let mut request = http().put(&url);
    if is_sibling {
        request = request.header("quorate-context", "none");
    }
    assert_eq!(request.send(&value).unwrap().status(), 204, "{url}");
    value
}

fn delete(cluster: &Cluster, key: usize) {
    let url = format!("{}?timeout=15s", url(cluster, SENDERS[0], key));
    assert_eq!(http().delete(&url).call().unwrap().status(), 204, "{url}");
}

/// Overwrites, deletes, adds siblings to and sets TTLs on these keys.
fn change(cluster: &Cluster, states: &mut [KeyState], keys: Range<usize>, version: &str) {
    for key in keys {
        let state = &mut states[key];
        let action = (key + version.len()) % 6;
        if action != 0 {
            *state = KeyState::default();
        }
        match action {
            // A response with siblings has no header for the TTL.
            0 if state.has_ttl => {}
            0 => _ = state.values.insert(put(cluster, key, version, "", true)),
            1 => delete(cluster, key),
            2 => _ = put(cluster, key, version, "&ttl=1s", false),
            3 => {
                let value = put(cluster, key, version, "&ttl=1h", false);
                state.values.insert(value);
                state.has_ttl = true;
            }
            _ => _ = state.values.insert(put(cluster, key, version, "", false)),
        }
    }
}

/// Reads a key from one replica.
fn read(cluster: &Cluster, node: u16, key: usize) -> KeyState {
    let url = format!("{}?r=1&sloppy=false&timeout=15s", url(cluster, node, key));
    let mut response = http().get(&url).call().unwrap();
    let body = response.body_mut().read_to_string().unwrap();
    let values = match response.status().as_u16() {
        200 => BTreeSet::from([body]),
        300 => {
            let body: Value = serde_json::from_str(&body).unwrap();
            let siblings = body["siblings"].as_array().expect("siblings");
            let text = |sibling: &Value| sibling["value"].as_str().expect("text").to_owned();
            siblings.iter().map(text).collect()
        }
        404 => BTreeSet::new(),
        status => panic!("{url}: {status}: {body:.500}"),
    };
    KeyState {
        values,
        has_ttl: response.headers().contains_key("quorate-expires"),
    }
}

/// Pauses the other nodes, so that neither a quorum nor read repair can supply a key.
fn assert_alone(cluster: &mut Cluster, node: u16, states: &[KeyState]) {
    let others: Vec<u16> = (1..=3).filter(|other| *other != node).collect();
    for other in &others {
        cluster.node(*other).signal(Signal::STOP);
    }
    cluster.await_metric(node, "quorate_peers_up", |peers| peers == 0);
    for (key, expected) in states.iter().enumerate() {
        let found = read(cluster, node, key);
        assert!(found == *expected, "key-{key} is wrong on node-{node}");
    }
    for other in &others {
        cluster.node(*other).signal(Signal::CONT);
    }
    cluster.await_all();
}

/// Starts the receiver, and waits for a stream.
fn start_receiver(cluster: &mut Cluster) {
    cluster.start_node_with(RECEIVER, settings);
    cluster.await_all();
    cluster.await_metric(RECEIVER, STREAMS, |streams| streams >= 1);
}

#[test]
#[ignore = "slow"]
fn every_replica_is_right_after_an_interrupted_catch_up() {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "2"]);
    cluster.start_all_with(settings);
    let mut states = vec![KeyState::default(); KEYS];
    for (key, state) in states.iter_mut().enumerate() {
        let value = put(&cluster, key, "first", "&w=all", false);
        if key % 7 == 0 {
            delete(&cluster, key);
        } else {
            state.values.insert(value);
        }
    }
    for node in 1..=3 {
        cluster.await_metric(node, "quorate_tombstones_purged_total", |purged| {
            purged >= (KEYS / 7) as i64
        });
    }

    cluster.stop_node(RECEIVER, BOUND);
    change(&cluster, &mut states, 0..500, "missed");
    start_receiver(&mut cluster);
    cluster.kill_node(RECEIVER);
    start_receiver(&mut cluster);
    change(&cluster, &mut states, 480..520, "concurrent");
    for sender in SENDERS {
        cluster.kill_node(sender);
        cluster.start_node_with(sender, settings);
        cluster.await_all();
    }
    change(&cluster, &mut states, 0..40, "later");

    let status = || cluster.ok(&["status", "-o", "json"]).json();
    let has_caught_up = wait_until(CATCH_UP_MAX, || {
        status()["warnings"].as_array().is_some_and(Vec::is_empty)
    });
    assert!(has_caught_up, "{:#}", status());
    // Writes that were acknowledged by two nodes may still be on their way to the third.
    cluster.ok(&["repair"]);
    for node in (1..=3).rev() {
        assert_alone(&mut cluster, node, &states);
    }
}

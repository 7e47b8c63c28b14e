//! Watches and mirrors end with what a strict read returns, after faults and a join.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::changes::{apply, is_done};
use quorate_tests::checker::StopOnDrop;
use quorate_tests::nemesis::Nemesis;
use quorate_tests::{Cluster, http, network, wait_until};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::{SEED, from_environment};
use crate::common::start_gateway;
use crate::followers::{Follower, Values, connect, mirror, mirrored, prefix_url, read_strictly};

/// Each kind has a bucket of its name.
const KINDS: [&str; 5] = ["multi-value", "lww", "counter", "set", "map"];
/// The watches follow the first key, or the prefix. Other keys must not appear.
const KEYS: [&str; 5] = ["in-0", "in-1", "in-2", "in-3", "out"];
const PREFIX: &str = "in-";
/// The last of these nodes joins the cluster.
const NODES: u16 = 4;
const FAULTS_TIME: Duration = Duration::from_secs(10);
const THINK: Duration = Duration::from_millis(50);
/// The bound of each wait. A watcher lists its prefix once a minute.
const BOUND: Duration = Duration::from_secs(180);

/// Changes a key at a node. Returns whether that has succeeded.
fn change(origin: &str, kind: &str, key: &str, number: u32, query: &str) -> bool {
    let url = |route| format!("{origin}/v1/buckets/{kind}/{route}/{key}?{query}");
    let text = format!("v{number}");
    let post = |change: serde_json::Value| {
        let request = http().post(url("crdt")).content_type("application/json");
        request.send(change.to_string())
    };
    let response = match kind {
        "counter" => post(json!({"increment": number})),
        "set" => post(json!({"add": [text]})),
        "map" => post(json!({"update": {"name_register": text}})),
        // Every second put to a multi-value bucket adds a sibling.
        "multi-value" if number % 2 == 1 => {
            let put = http().put(url("keys")).header("Quorate-Context", "none");
            put.send(text)
        }
        _ => http().put(url("keys")).send(text),
    };
    response.is_ok_and(|response| response.status().is_success())
}

fn delete(origin: &str, kind: &str, key: &str, query: &str) -> bool {
    let is_crdt = !KINDS[..2].contains(&kind);
    let route = if is_crdt { "crdt" } else { "keys" };
    let response = http().delete(format!("{origin}/v1/buckets/{kind}/{route}/{key}?{query}"));
    response
        .call()
        .is_ok_and(|response| response.status().is_success())
}

/// Changes and deletes keys at all nodes. Some values expire.
fn write_until(ended: &AtomicBool, origins: &[String], mut rng: ChaCha8Rng) {
    while !ended.load(Ordering::Relaxed) {
        let origin = origins.choose(&mut rng).unwrap();
        let kind = KINDS.choose(&mut rng).unwrap();
        let key = KEYS.choose(&mut rng).unwrap();
        match rng.random_range(0..100) {
            0..15 => delete(origin, kind, key, "timeout=1s"),
            number @ 15..30 => change(origin, kind, key, number, "timeout=1s&ttl=2s"),
            number => change(origin, kind, key, number, "timeout=1s"),
        };
        thread::sleep(THINK);
    }
}

/// Runs the test with these lines in the configuration of each node. Returns how many changes the
/// nodes have recorded for watchers since they last started.
fn watches_end_right(settings: &str) -> i64 {
    let seed = from_environment("QUORATE_FAULTS_SEED", SEED);
    eprintln!("QUORATE_FAULTS_SEED={seed}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut cluster = Cluster::init_with_capacity(NODES - 1, 1);
    let joiner = cluster.enroll_as(NODES, &[]);
    for config in (1..=NODES).map(|number| cluster.node_config(number)) {
        let rest = fs::read_to_string(&config).unwrap();
        fs::write(config, format!("{settings}\n{rest}")).unwrap();
    }
    let network = network::between_regions(&cluster, &["here"; NODES as usize], seed);
    let rng_of_nemesis = ChaCha8Rng::from_rng(&mut rng);
    let mut nemesis = Nemesis::new(&mut cluster, &network, NODES, "os", rng_of_nemesis);

    let cluster = nemesis.cluster();
    let origins: Vec<String> = (1..=NODES).map(|number| cluster.origin(number)).collect();
    let (_gateway, gateway) = start_gateway(cluster, &["read"], &[]);
    let (runtime, client) = connect(cluster.client_config());
    // Each follower with its bucket, and the beginning of the keys that it must have.
    let mut followers = Vec::new();
    let mut mirrors = Vec::new();
    for (kind, node) in KINDS.into_iter().zip((1..NODES).cycle()) {
        cluster.ok(&["bucket", "create", kind, "--kind", kind]);
        for address in [&cluster.address(node), &gateway] {
            let key_url = format!("http://{address}/v1/buckets/{kind}/keys/{}", KEYS[0]);
            followers.push((kind, KEYS[0], Follower::over_http(key_url, None)));
            let url = prefix_url(address, kind, PREFIX);
            followers.push((kind, PREFIX, Follower::over_http(url, None)));
        }
        let bucket = client.bucket(kind);
        followers.push((
            kind,
            KEYS[0],
            Follower::of_watch(&runtime, || bucket.watch(KEYS[0])),
        ));
        followers.push((
            kind,
            "",
            Follower::of_watch(&runtime, || bucket.watch_prefix("")),
        ));
        mirrors.push((kind, mirror(&runtime, &client, kind, PREFIX)));
    }
    let are_ready = || followers.iter().all(|(.., one)| one.got().is_ready);
    assert!(wait_until(BOUND, are_ready), "{followers:#?}");

    cluster.ok(&["cluster", "join", joiner.to_str().unwrap()]);
    let version = apply(cluster);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for rng in [(); 2].map(|()| ChaCha8Rng::from_rng(&mut rng)) {
            scope.spawn(|| write_until(&ended, &origins, rng));
        }
        let until = Instant::now() + FAULTS_TIME;
        while Instant::now() < until {
            thread::sleep(nemesis.strike());
            thread::sleep(nemesis.heal());
        }
    });
    let cluster = nemesis.cluster();
    cluster.await_all();
    assert!(
        wait_until(BOUND, || is_done(cluster, version)),
        "the change ends"
    );

    // A client that connects gets the present values. So the last writes come after the last
    // connection. Then only a notification or the timer can find them.
    assert!(wait_until(BOUND, are_ready), "{followers:#?}");
    let ends = || {
        followers
            .iter()
            .map(|(.., one)| one.got().ends)
            .collect::<Vec<_>>()
    };
    let ends_before = ends();
    for kind in KINDS {
        for key in [KEYS[0], KEYS[1], "in-last"] {
            assert!(wait_until(BOUND, || change(
                &origins[0],
                kind,
                key,
                100,
                "w=all"
            )));
        }
        assert!(wait_until(BOUND, || delete(
            &origins[1],
            kind,
            KEYS[1],
            "w=all"
        )));
    }
    for kind in KINDS {
        let followers = followers.iter().filter(|(of, ..)| *of == kind);
        let mirrors = mirrors.iter().filter(|(of, _)| *of == kind);
        let got = || {
            let followed = followers
                .clone()
                .map(|(_, keys, one)| (*keys, one.got().values));
            let mirrored = mirrors
                .clone()
                .map(|(_, mirror)| (PREFIX, mirrored(mirror)));
            followed.chain(mirrored).collect::<Vec<_>>()
        };
        let mut found = None;
        // The read is repeated, because values may still expire.
        let are_equal = wait_until(BOUND, || {
            found = read_strictly(cluster, kind, "").filter(|all| all.contains_key("in-last"));
            let is_equal = |(keys, values): &(&str, Values)| {
                let all = found.iter().flatten();
                found.is_some() && all.filter(|(key, _)| key.starts_with(keys)).eq(values)
            };
            wait_until(Duration::from_secs(1), || got().iter().all(is_equal))
        });
        assert!(
            are_equal,
            "{kind}: a read finds {found:?}, but clients have {:?}",
            got()
        );
    }
    assert_eq!(ends(), ends_before, "no client has connected again");
    let recorded = |number| {
        cluster
            .metric(number, "quorate_notify_changes_total")
            .unwrap()
    };
    // A node updates its metrics once a second, and a restart has reset them.
    let uptimes = || (1..=NODES).map(|number| cluster.metric(number, "quorate_uptime_seconds"));
    let before: Vec<_> = uptimes().collect();
    assert!(wait_until(BOUND, || uptimes()
        .zip(&before)
        .all(|(now, before)| now > *before)));
    (1..=NODES).map(recorded).sum()
}

#[test]
#[ignore = "slow"]
fn watches_and_mirrors_converge_to_a_strict_read() {
    assert_ne!(watches_end_right(""), 0);
}

/// This test waits for a minute, and needs almost no CPU in that time.
#[test]
#[ignore = "slow"]
fn watches_and_mirrors_converge_to_a_strict_read_without_notifications() {
    assert_eq!(watches_end_right("notify_backlog_bytes = 0"), 0);
}

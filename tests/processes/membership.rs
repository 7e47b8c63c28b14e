//! Nodes join, leave, die and are replaced while clients use the cluster.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_sim::history::{Operation, Outcome};
use quorate_tests::changes::{apply, is_done, stage};
use quorate_tests::checker::{BOUND, SaveOnPanic, StopOnDrop, at_rest, check_consistency, count};
use quorate_tests::clients::{Client, Quorums, REPLICAS, Recorder};
use quorate_tests::{Cluster, wait_until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const CLIENTS: usize = 6;
const THINK_MAX: Duration = Duration::from_millis(30);
/// For this long after a process was killed, other nodes may still forward requests to it, because
/// they have not noticed yet.
const UNNOTICED_US: u64 = 1_500_000;
/// The number of keys before the first change. They are enough that the bootstrap takes a moment.
const KEYS_BEFORE: usize = 400;

/// A period in which a node was down, on the time scale of the history.
struct Outage {
    node: usize,
    from: u64,
    to: u64,
}

/// Applies the staged layout, and waits until a partition was bootstrapped. All of them would take
/// minutes at this rate. Returns the version of the layout.
fn begin_slowly(cluster: &Cluster) -> u64 {
    let slowly = ["cluster", "resume", "--bytes-per-second", "2000"];
    cluster.ok(&slowly);
    let version = apply(cluster);
    let bootstrapped = || {
        let progress = cluster.cli(&["cluster", "progress", "-o", "json"]);
        progress.expect(0).json()["bootstrap_partitions_done"].as_u64()
    };
    let before = bootstrapped();
    let has_begun = wait_until(BOUND, || bootstrapped() > before);
    assert!(has_begun, "no partition was bootstrapped");
    assert_eq!(stage(cluster), Some((version, "bootstrapping".to_owned())));
    version
}

/// Returns the version of the layout.
fn begin_paused_join(cluster: &mut Cluster, numbers: &[u16]) -> u64 {
    for number in numbers {
        let file = cluster.enroll(*number);
        cluster.ok(&["cluster", "join", file.to_str().expect("a path in text")]);
    }
    cluster.ok(&["cluster", "pause"]);
    apply(cluster)
}

/// Until the first change ends, requests need the founder, whose layout has no other node. A later
/// join does not block restarts.
#[test]
fn a_restart_waits_while_the_cluster_grows_from_one_node() {
    let mut cluster = Cluster::init_as(1, 3, &["--partitions", "16"]);
    cluster.start_all();
    let version = begin_paused_join(&mut cluster, &[2, 3]);
    let check = cluster.cli(&["status", "--check-restart"]).expect(1);
    let output = check.text();
    assert!(output.contains("[layout_change_in_progress]"), "{output}");

    cluster.ok(&["cluster", "resume"]);
    assert!(wait_until(BOUND, || is_done(&cluster, version)));
    let version = begin_paused_join(&mut cluster, &[4]);
    let is_safe = || cluster.cli(&["status", "--check-restart"]).code == Some(0);
    assert!(wait_until(BOUND, is_safe));
    assert!(!is_done(&cluster, version));
}

/// The cluster grows from three nodes to six. Then the first three leave. During each change one
/// node is killed. No strict read misses an acknowledged write, no write is lost, and only requests
/// to the killed process fail.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_cluster_grows_and_shrinks_under_load() {
    let mut cluster = Cluster::init_with_capacity(3, 3);
    let recorder = Recorder::default();
    let _save = SaveOnPanic {
        logs: cluster.dir().to_owned(),
        to: Path::new(env!("CARGO_TARGET_TMPDIR")).join("membership"),
        recorder: &recorder,
    };
    cluster.start_all();
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let mut last = Client::new(&cluster, 6, CLIENTS, &recorder);
    let usual = Quorums::of_primaries(2, 2);
    for key in 0..KEYS_BEFORE {
        let put = last.create(key % 3 + 1, &format!("before-{key}"), usual);
        assert!(put.is_some(), "key {key} is put");
    }
    let mut outages: Vec<Outage> = (4..=6)
        .map(|node| Outage {
            node,
            from: 0,
            to: u64::MAX,
        })
        .collect();
    let mut clients: Vec<Client<'_>> = (0..CLIENTS)
        .map(|process| Client::with_long_timeout(&cluster, 6, process, &recorder))
        .collect();

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in &mut clients {
            let mut rng = ChaCha8Rng::from_rng(&mut rng);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    client.act_with(&mut rng, usual);
                    thread::sleep(THINK_MAX.mul_f64(rng.random()));
                }
            });
        }
        let mut kill = |cluster: &mut Cluster, node: u16| {
            let from = recorder.at(Instant::now());
            cluster.kill_node(node);
            thread::sleep(Duration::from_millis(700));
            cluster.start_node(node);
            cluster.await_all();
            let to = recorder.at(Instant::now());
            let node = usize::from(node);
            outages.push(Outage { node, from, to });
        };
        thread::sleep(Duration::from_secs(1));
        for number in 4..=6 {
            let file_path = cluster.enroll(number);
            let file = file_path.to_str().expect("a path in text");
            cluster.ok(&["cluster", "join", file]);
        }
        cluster.await_all();
        let up = recorder.at(Instant::now());
        let version = begin_slowly(&cluster);
        kill(&mut cluster, 2);
        cluster.ok(&["cluster", "resume"]);
        assert!(
            wait_until(BOUND, || is_done(&cluster, version)),
            "the change ends"
        );
        thread::sleep(Duration::from_secs(1));

        for name in ["node-1", "node-2", "node-3"] {
            cluster.ok(&["cluster", "leave", name]);
        }
        let version = begin_slowly(&cluster);
        kill(&mut cluster, 5);
        // The nodes that leave reject requests after their grace period.
        let from = recorder.at(Instant::now() + Duration::from_secs(20));
        let to = u64::MAX;
        outages.extend((1..=3).map(|node| Outage { node, from, to }));
        cluster.ok(&["cluster", "resume"]);
        assert!(
            wait_until(BOUND, || is_done(&cluster, version)),
            "the change ends"
        );
        thread::sleep(Duration::from_secs(1));
        outages[..3].iter_mut().for_each(|outage| outage.to = up);
    });

    // The nodes that have left hold no data any more, and the cluster does not need them.
    for number in 1..=3 {
        assert!(
            wait_until(BOUND, || cluster.metric(number, "quorate_records")
                == Some(0)
                || cluster.metric(number, "quorate_partitions_pending_cleanup")
                    == Some(0)),
            "node {number} has dropped what it held"
        );
        cluster.kill_node(number);
    }
    let mut keys: Vec<String> = recorder.history().into_iter().map(|op| op.key).collect();
    keys.sort();
    keys.dedup();
    let shown = at_rest(&mut last, &[4, 5, 6], &keys);
    let history = recorder.history();
    let found = check_consistency(&history, &shown);
    let failed: Vec<&Operation> = history
        .iter()
        .filter(|op| op.outcome != Outcome::Ok && !op.condition_failed)
        .filter(|op| {
            let is_out = |o: &Outage| o.node == op.node && op.start <= o.to && op.end >= o.from;
            !outages.iter().any(is_out)
        })
        .collect();
    eprintln!(
        "{} operations on {} keys: {} ok; {} failed at nodes that were there, of them {} unknown",
        history.len(),
        keys.len(),
        count(&history, |op| op.outcome == Outcome::Ok),
        failed.len(),
        failed
            .iter()
            .filter(|op| op.outcome == Outcome::Unknown)
            .count(),
    );
    assert!(found.is_empty(), "{found:#?}");
    // Requests to the killed process failed. So did requests that other nodes forwarded to it
    // before they noticed.
    for op in failed {
        let is_of = |o: &Outage| op.start <= o.from + UNNOTICED_US && op.end >= o.from;
        let kills = &outages[3..5];
        assert!(
            kills.iter().any(is_of),
            "{op:?} failed, but no node was killed at that time"
        );
    }
}

/// A node is lost with its disk. A new node replaces it, and is bootstrapped from the remaining
/// ones. Then the old node returns with its data. It learns only that it was removed.
#[test]
fn a_dead_node_is_replaced_by_a_new_one() {
    let mut cluster = Cluster::init_with_capacity(3, 1);
    cluster.start_all();
    let recorder = Recorder::default();
    let mut client = Client::new(&cluster, 4, 0, &recorder);
    let usual = Quorums::of_primaries(2, 2);
    let keys: Vec<String> = (0..100).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        assert!(client.create(1, key, usual).is_some());
    }
    cluster.kill_node(2);
    for key in &keys {
        assert!(
            client.create(3, key, usual).is_some(),
            "a put with one node down"
        );
    }
    let file_path = cluster.enroll(4);
    let file = file_path.to_str().expect("a path in text");
    cluster.ok(&["cluster", "replace", "node-2", file]);
    let plan = cluster.ok(&["cluster", "plan"]);
    assert!(
        plan.text().contains("[node_down]: node-2"),
        "{}",
        plan.text()
    );
    cluster.ok(&["cluster", "revert"]);
    cluster.ok(&["cluster", "replace", "node-2", file, "--dead"]);
    let plan = cluster.ok(&["cluster", "plan"]);
    assert!(!plan.text().contains("]: "), "{}", plan.text());
    cluster.ok(&["cluster", "pause"]);
    let plan = cluster.ok(&["cluster", "plan"]);
    assert!(
        plan.text().contains("[bootstrap_paused]"),
        "{}",
        plan.text()
    );
    let version = apply(&cluster);
    thread::sleep(Duration::from_secs(5));
    let progress = cluster.ok(&["cluster", "progress", "-o", "json"]);
    let output = progress.json();
    assert_eq!(
        (&output["stage"], &output["paused"]),
        (&"bootstrapping".into(), &true.into())
    );
    let newcomer = output["nodes"]
        .as_array()
        .expect("nodes")
        .iter()
        .clone()
        .find(|node| node["name"] == "node-4");
    assert_eq!(
        newcomer.expect("it joins")["bootstrap_partitions_done"],
        0,
        "{output}"
    );
    let note = format!("[layout_change_in_progress]: Layout change to version {version}");
    let has_note = || cluster.ok(&["status"]).text().contains(&note);
    assert!(has_note(), "the status names the change");
    cluster.ok(&["cluster", "resume", "--bytes-per-second", "5000000"]);
    assert!(
        wait_until(BOUND, || is_done(&cluster, version)),
        "the change ends"
    );
    assert!(!has_note(), "the status names no finished change");
    let history = cluster.ok(&["cluster", "history"]);
    let entry = "node-4 joined; node-2 was declared dead";
    assert!(history.text().contains(entry), "{}", history.text());
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    for key in &keys {
        let shown = client.read(4, key, all).expect("all three are there");
        assert_eq!(shown.len(), 2, "{key}");
    }
    let again = cluster.cli(&["cluster", "apply", "--version", "2"]);
    assert_eq!(again.code, Some(1), "nothing is staged any more");

    // The dead node returns.
    cluster.start_node(2);
    crate::revocation::assert_removed(&cluster, 2);
    assert_eq!(cluster.metric(2, "quorate_layout_version"), Some(1));
}

/// Changes of weights and zones do not interrupt requests, even requests that need every replica.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn changes_of_weights_and_zones_interrupt_no_request() {
    let cluster = Cluster::start(3);
    let recorder = Recorder::default();
    let all = Quorums::of_primaries(REPLICAS, REPLICAS);
    let mut clients: Vec<Client<'_>> = (0..2)
        .map(|process| Client::with_long_timeout(&cluster, 3, process, &recorder))
        .collect();
    let mut rng = ChaCha8Rng::seed_from_u64(8);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for client in &mut clients {
            let mut rng = ChaCha8Rng::from_rng(&mut rng);
            let ended = &ended;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    client.act_with(&mut rng, all);
                    thread::sleep(THINK_MAX.mul_f64(rng.random()));
                }
            });
        }
        let staged = |arguments: &[&str]| {
            let done = cluster.ok(&[&["cluster"], arguments].concat());
            done.text().to_owned()
        };
        staged(&["weight", "node-1", "3"]);
        // Several changes to one node are combined.
        let output = staged(&["relocate", "node-1", "--zone", "attic"]);
        assert!(output.contains("weight 3, zone attic"), "{output}");
        staged(&["relocate", "node-2", "--zone", "attic"]);
        let rejected = cluster.cli(&["cluster", "join", "/nowhere/node.json"]);
        assert_eq!(rejected.code, Some(1));
        let rejected = cluster.cli(&["cluster", "leave", "node-9"]);
        assert_eq!(rejected.code, Some(3), "there is no such node");
        let rejected = cluster.cli(&["cluster", "apply", "--version", "7"]);
        assert_eq!(rejected.code, Some(1), "the version is not the next one");
        let rejected = cluster.cli(&["cluster", "apply", "--version", "2", "--plan", "12345678"]);
        assert_eq!(rejected.code, Some(1), "there is no such plan");
        let plan = cluster.ok(&["cluster", "plan"]);
        assert!(plan.text().contains("[too_few_zones]"));
        let version = apply(&cluster);
        assert!(
            wait_until(BOUND, || is_done(&cluster, version)),
            "the change ends"
        );
        let history = staged(&["history"]);
        assert!(
            history.contains("node-1: weight 3, zone attic"),
            "{history}"
        );
        assert!(staged(&["revert"]).contains("No staged changes"));
    });
    let history = recorder.history();
    let failed: Vec<&Operation> = history
        .iter()
        .filter(|op| op.outcome != Outcome::Ok && !op.condition_failed)
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(history.len() > 100, "{} operations", history.len());
}

//! Nodes are permanently lost during a change, and an operator continues without them.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::changes::{apply, is_done, stage};
use quorate_tests::checker::{BOUND, SaveOnPanic, StopOnDrop, at_rest, check_consistency};
use quorate_tests::clients::{Client, Quorums, Recorder};
use quorate_tests::{Cluster, wait_until};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const THINK_MAX: Duration = Duration::from_millis(30);

/// A node that is joining is killed, and its disk is lost. The layout change waits for it and
/// reports that. It continues after an operator has declared the node dead. Meanwhile clients read
/// and write, and no strict read misses an acknowledged write. Then another node joins instead.
#[test]
#[ignore = "slow"]
fn a_layout_change_completes_after_a_joining_node_is_lost() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    let recorder = Recorder::default();
    let _save = SaveOnPanic {
        logs: cluster.dir().to_owned(),
        to: Path::new(env!("CARGO_TARGET_TMPDIR")).join("disaster"),
        recorder: &recorder,
    };
    cluster.start_all();
    let usual = Quorums::of_primaries(2, 2);
    let mut last = Client::new(&cluster, 5, 9, &recorder);
    for key in 0..200 {
        assert!(last.create(1, &format!("before-{key}"), usual).is_some());
    }
    let mut clients: Vec<Client<'_>> = (0..3)
        .map(|process| Client::new(&cluster, 3, process, &recorder))
        .collect();
    let mut rng = ChaCha8Rng::seed_from_u64(11);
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
        let file = cluster.enroll(4);
        cluster.await_all();
        let join = ["cluster", "join", file.to_str().expect("a path in text")];
        cluster.ok(&join);
        cluster.ok(&["cluster", "pause"]);
        let version = apply(&cluster);
        assert_eq!(stage(&cluster), Some((version, "bootstrapping".to_owned())));
        let early = cluster.cli(&["cluster", "declare-dead", "node-4"]);
        assert_eq!(early.code, Some(1), "it responds: {}", early.text());
        cluster.kill_node(4);
        fs::remove_dir_all(file.parent().expect("a directory").join("data")).expect("it is lost");
        cluster.ok(&["cluster", "resume"]);
        let waits = "[node_down]: node-4";
        let is_reported = || {
            let progress = cluster.cli(&["cluster", "progress"]);
            progress.text().contains(waits)
        };
        assert!(
            wait_until(BOUND, is_reported),
            "the progress does not name the missing node"
        );
        let unknown = cluster.cli(&["cluster", "declare-dead", "node-7"]);
        assert_eq!(unknown.code, Some(3));
        // The layout without node-4 replaces the change that is in progress.
        cluster.ok(&["cluster", "declare-dead", "node-4"]);
        let version = version + 1;
        assert!(
            wait_until(BOUND, || is_done(&cluster, version)),
            "the change ends"
        );

        let file = cluster.enroll(5);
        cluster.await_all();
        let file = file.to_str().expect("a path in text");
        cluster.ok(&["cluster", "join", file]);
        let version = apply(&cluster);
        assert!(
            wait_until(BOUND, || is_done(&cluster, version)),
            "the change ends"
        );
    });
    let history = recorder.history();
    let mut keys: Vec<String> = history.iter().map(|op| op.key.clone()).collect();
    keys.sort();
    keys.dedup();
    let shown = at_rest(&mut last, &[1, 2, 3, 5], &keys);
    let found = check_consistency(&recorder.history(), &shown);
    assert!(found.is_empty(), "{found:#?}");
    let history = cluster.ok(&["cluster", "history"]);
    let entry = "node-4 was declared dead";
    assert!(history.text().contains(entry), "{}", history.text());
}

/// Two of three nodes are lost with their disks. The last node chooses a new layout alone, but only
/// after an operator has accepted the loss of data. `dead_nodes.rs` in the tests of `quorate-node`
/// checks what happens then.
#[test]
#[ignore = "slow"]
fn the_last_of_three_nodes_continues_only_if_the_loss_is_accepted() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    cluster.start_all();
    cluster.kill_nodes(&[2, 3]);
    let paths = [4, 5].map(|number| cluster.enroll(number));
    let files = paths.each_ref().map(|f| f.to_str().expect("text"));
    let named = [
        "--dead", "node-2", "--dead", "node-3", "--join", files[0], "--join", files[1],
    ];
    let with = |arguments: &[&str]| cluster.cli(&[&["cluster"], arguments, &named].concat());
    let responses = || with(&["plan"]).text().contains("[possible_write_loss]");
    assert!(wait_until(BOUND, responses), "{}", with(&["plan"]).text());
    let plan = with(&["plan", "-o", "json"]).expect(0).json();
    assert_eq!(
        (&plan["partitions_lost"], &plan["partitions_at_risk"]),
        (&0.into(), &256.into())
    );
    let rejected = with(&["apply", "--version", "2"]);
    assert_eq!(rejected.code, Some(1));
    let output = &rejected.stderr;
    assert!(output.contains("--accept-loss"), "{output}");
    let _ = with(&["apply", "--version", "2", "--accept-loss"]).expect(0);
}

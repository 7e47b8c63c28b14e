//! A rolling update of a cluster: to the new version, back, and again, while clients work. Then the
//! level of the cluster rises, and the old version rejects the data.
//!
//! The new version is this build with a next level that exists only in tests. The old version is
//! this build as it is, or the release that `TEST_QUORATE_OLD_BINARY` names.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::checker::{BOUND, SaveOnPanic, StopOnDrop, at_rest, check_consistency};
use quorate_tests::clients::{BUCKET, Client, Quorums, Recorder};
use quorate_tests::release::{NEXT_LEVEL, contents};
use quorate_tests::{Cluster, Process, http, quorate, run, set_first_feature_level, wait_until};
use serde_json::json;

use crate::common::{assert_says, await_log};
use crate::followers::{Follower, connect, read_strictly};

const NODES: u16 = 3;
const CLIENTS: usize = 4;
/// The pause of a client between two operations.
const THINK: Duration = Duration::from_millis(20);
/// How long a node may take to end after SIGTERM.
const END_MAX: Duration = Duration::from_secs(30);

/// The watchers follow some keys of the first client.
const WATCHED: &str = "0-1";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    Old,
    New,
}

fn old_binary() -> Command {
    let release = std::env::var_os("TEST_QUORATE_OLD_BINARY").map(PathBuf::from);
    let mut command = Command::new(release.as_deref().unwrap_or(quorate()));
    command.envs(quorate_tests::OPEN_SETTINGS);
    command
}

/// The command that runs a node with this version.
fn server(cluster: &Cluster, number: u16, version: Version) -> Command {
    let mut new = cluster.server(number);
    match version {
        Version::Old => {
            let mut old = old_binary();
            old.args(new.get_args());
            old
        }
        Version::New => {
            new.env(NEXT_LEVEL, "1");
            new
        }
    }
}

/// Restarts a node with another version, as the guide says. `restarting` tells the clients not to
/// use this node meanwhile.
fn install(cluster: &mut Cluster, number: u16, version: Version, restarting: &AtomicUsize) {
    restarting.store(usize::from(number), Ordering::SeqCst);
    // Earlier requests have completed by then.
    thread::sleep(Duration::from_millis(300));
    cluster.stop_node(number, END_MAX);
    let mut command = server(cluster, number, version);
    cluster.start_node_as(number, &mut command);
    cluster.await_all();
    let is_well = || cluster.cli(&["status", "--check-restart"]).code == Some(0);
    assert!(wait_until(BOUND, is_well), "{:?}", cluster.cli(&["status"]));
    restarting.store(0, Ordering::SeqCst);
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_updated_node_by_node_and_back() {
    let mut cluster = Cluster::init_by(old_binary(), NODES, 1, &[]);
    for number in 1..=NODES {
        let mut command = server(&cluster, number, Version::Old);
        cluster.start_node_as(number, &mut command);
    }
    cluster.await_all();

    // A watch lasts through the update.
    let (runtime, watcher) = connect(cluster.client_config());
    let follower = Follower::of_watch(&runtime, || watcher.bucket(BUCKET).watch_prefix(WATCHED));
    follower.expect(&json!({}));

    let recorder = Recorder::default();
    let _save = SaveOnPanic {
        logs: cluster.dir().to_owned(),
        to: Path::new(env!("CARGO_TARGET_TMPDIR")).join("updates"),
        recorder: &recorder,
    };
    let clients: Vec<Client<'_>> = (0..CLIENTS)
        .map(|process| Client::with_long_timeout(&cluster, NODES, process, &recorder))
        .collect();
    let mut last = Client::with_long_timeout(&cluster, NODES, CLIENTS, &recorder);
    let ended = AtomicBool::new(false);
    let restarting = AtomicUsize::new(0);
    let majority = Quorums {
        all: (2, 2),
        primaries: (0, 0),
        sloppy: true,
    };
    let mut keys = Vec::new();
    thread::scope(|scope| {
        let stop_clients = StopOnDrop(&ended);
        let mut running = Vec::new();
        for (process, mut client) in clients.into_iter().enumerate() {
            let ended = &ended;
            let restarting = &restarting;
            running.push(scope.spawn(move || {
                let mut keys = Vec::new();
                while !ended.load(Ordering::Relaxed) {
                    let number = keys.len();
                    let key = format!("{process}-{number}");
                    let node = serving_node(restarting, number);
                    let put = client.create(node, &key, majority);
                    assert!(put.is_some(), "the put of {key} failed at node {node}");
                    // The next restart may have begun during a slow put.
                    let node = serving_node(restarting, number + 1);
                    let read = client.read(node, &key, majority);
                    assert_eq!(read, put.map(|id| vec![id]), "{key} at node {node}");
                    keys.push(key);
                    thread::sleep(THINK);
                }
                keys
            }));
        }

        for version in [Version::New, Version::Old] {
            for number in 1..=NODES {
                install(&mut cluster, number, version, &restarting);
            }
        }
        install(&mut cluster, 1, Version::New, &restarting);
        let early = cluster.cli(&["cluster", "upgrade"]).expect(1);
        assert!(
            early
                .stderr
                .contains("an older version is still running on"),
            "{early:?}"
        );
        for number in 2..=NODES {
            install(&mut cluster, number, Version::New, &restarting);
        }
        let create = ["bucket", "create", "redis-0", "--kind", "redis"];
        let early = cluster.cli(&create).expect(1);
        assert!(
            early.stderr.contains("quorate cluster upgrade"),
            "{early:?}"
        );
        let status = cluster.ok(&["status"]);
        assert!(status.text().contains("[upgrade_ready]"), "{status:?}");
        cluster.ok(&["cluster", "upgrade"]);
        let status = cluster.ok(&["status"]);
        assert!(!status.text().contains("upgrade"), "{status:?}");
        cluster.ok(&create);
        drop(stop_clients);
        for client in running {
            keys.extend(client.join().expect("no request fails"));
        }
    });

    let mut found = None;
    assert!(wait_until(BOUND, || {
        found = read_strictly(&cluster, BUCKET, WATCHED);
        found.is_some()
    }));
    assert!(found.as_ref().is_some_and(|found| !found.is_empty()));
    follower.expect(&json!(found));
    drop(runtime);

    // The old version cannot read this data, and changes nothing.
    cluster.stop_node(1, END_MAX);
    let data = cluster.data_dir(1);
    let before = contents(&data);
    let rejected = run(&mut server(&cluster, 1, Version::Old)).expect(1);
    assert!(rejected.stderr.contains("install version"), "{rejected:?}");
    assert!(contents(&data) == before, "the data directory has changed");

    // On an empty directory, it hears that it is too old, and gets nothing else.
    let aside = data.with_file_name("aside");
    fs::rename(&data, &aside).expect("a directory that can be moved");
    let rejected = run(&mut server(&cluster, 1, Version::Old)).expect(1);
    let advice = "install the version of the other nodes";
    assert!(rejected.stderr.contains(advice), "{rejected:?}");
    let has_bucket = |file: &Vec<u8>| file.windows(7).any(|bytes| bytes == b"redis-0");
    assert!(!contents(&data).values().any(has_bucket));
    fs::remove_dir_all(&data).expect("a directory that can be removed");
    fs::rename(&aside, &data).expect("a directory that can be moved");
    let mut command = server(&cluster, 1, Version::New);
    cluster.start_node_as(1, &mut command);
    cluster.await_all();

    // A new node of the old version has no data yet. It hears from the others that it is too old.
    let _ = cluster.enroll_as(NODES + 1, &[]);
    let mut command = server(&cluster, NODES + 1, Version::Old);
    cluster.start_node_as(NODES + 1, &mut command);
    let ended = cluster.node(NODES + 1).ended(END_MAX);
    let log = cluster.node(NODES + 1).log();
    assert_eq!(ended.code(), Some(1), "{log}");
    assert!(
        log.contains("install the version of the other nodes"),
        "{log}"
    );
    cluster.forget_node(NODES + 1);

    let sample: Vec<String> = keys.into_iter().step_by(10).collect();
    let shown = at_rest(&mut last, &[1, 2, 3], &sample);
    let history: Vec<_> = recorder
        .history()
        .into_iter()
        .filter(|op| shown.contains_key(&op.key))
        .collect();
    assert_eq!(check_consistency(&history, &shown), Vec::<String>::new());
}

/// Returns the nodes that are not being restarted, in turn.
fn serving_node(restarting: &AtomicUsize, turn: usize) -> usize {
    let away = restarting.load(Ordering::SeqCst);
    let serving: Vec<usize> = (1..=usize::from(NODES))
        .filter(|node| *node != away)
        .collect();
    serving[turn % serving.len()]
}

#[test]
#[ignore = "slow"]
fn the_upgrade_to_level_2_waits_for_hints() {
    let mut cluster = Cluster::init_as(4, 0, &["--partitions", "8"]);
    set_first_feature_level(&cluster.dir().join("cluster"));
    cluster.start_all();
    cluster.ok(&["bucket", "create", "b"]);
    cluster.ok(&["bucket", "create", "redis-0", "--kind", "redis"]);
    // With a full disk, the node is reachable, but accepts neither puts nor their hints.
    cluster.stop_node(4, END_MAX);
    cluster.start_node_with(4, |_, server| {
        server.env("QUORATE_DISK_RESERVE", "1000TiB");
    });
    assert!(wait_until(BOUND, || cluster.is_connected()));
    let mut keys = 0..;
    assert!(wait_until(BOUND, || {
        let key = format!("key-{}", keys.next().unwrap());
        http().put(cluster.url(1, "b", &key)).send("v").unwrap();
        (1..=3).any(|number| cluster.metric(number, "quorate_hints_stored_total") > Some(0))
    }));

    let mut command = cluster.command(&["cluster", "upgrade"]);
    let mut upgrade = Process::start(&mut command, cluster.dir(), "upgrade");
    let log = await_log(&upgrade, "waiting for the delivery of hints", 1);
    assert_says(&log, "for node-4");
    assert_says(&log, "Redis database 'redis-0' will reject");
    upgrade.kill();

    cluster.stop_node(4, END_MAX);
    cluster.start_node(4);
    assert!(wait_until(BOUND, || cluster.is_connected()));
    let output = cluster.ok(&["cluster", "upgrade"]);
    assert_says(output.text(), "feature level 2");
}

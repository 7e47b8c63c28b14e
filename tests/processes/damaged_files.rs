//! Clusters with damaged write-ahead logs and other files. The tests of `quorate-rocks` map every
//! fault to an outcome. These tests follow each outcome through a cluster, on one node and on all.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::changes::await_health;
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, http, quorate_command, wait_until};

use crate::common::{assert_says, await_log, run};

const ALL: [u16; 3] = [1, 2, 3];
const BUCKETS: [&str; 2] = ["strict", "linearizable"];
const KEYS: usize = 20;
const LOSS: &str = "write-ahead log is damaged";

fn start(settings: impl Fn(u16, &mut Command)) -> Cluster {
    let mut cluster = Cluster::init_as(3, 3, &["--partitions", "16"]);
    cluster.start_all_with(&settings);
    run(
        &cluster,
        0,
        "bucket create strict --kind lww --sloppy false",
    );
    run(
        &cluster,
        0,
        "bucket create linearizable --kind lww --consistency linearizable",
    );
    write(&cluster, 0);
    // From now on, a lost WAL brings back the values of round 0.
    stop_all(&mut cluster);
    cluster.start_all_with(&settings);
    await_health(&cluster);
    cluster
}

fn stop_all(cluster: &mut Cluster) {
    for node in ALL {
        cluster.stop_node(node, BOUND);
    }
}

/// Each round deletes a different quarter of the keys, and overwrites the rest.
fn expected(key: usize, round: usize) -> Option<String> {
    (key % 4 != round % 4).then(|| format!("{key} in round {round}").repeat(100))
}

fn write(cluster: &Cluster, round: usize) {
    let agent = http();
    for bucket in BUCKETS {
        for key in 0..KEYS {
            let url = cluster.url(1, bucket, &key.to_string());
            let is_written = wait_until(BOUND, || {
                let response = match expected(key, round) {
                    Some(value) => agent.put(&url).send(value),
                    None => agent.delete(&url).call(),
                };
                response.is_ok_and(|response| response.status().is_success())
            });
            assert!(is_written, "{url}");
        }
    }
}

/// Reads every key through every node. A read may fail for a while, but is never wrong.
fn verify(cluster: &Cluster, round: usize) {
    let agent = http();
    for key in 0..KEYS {
        for bucket in BUCKETS {
            for node in ALL {
                let url = cluster.url(node, bucket, &key.to_string());
                let is_read = wait_until(BOUND, || {
                    let Ok(mut response) = agent.get(&url).call() else {
                        return false;
                    };
                    let found = match response.status().as_u16() {
                        200 => Some(response.body_mut().read_to_string().unwrap()),
                        404 => None,
                        _ => return false,
                    };
                    assert!(found == expected(key, round), "wrong read of {url}");
                    true
                });
                assert!(is_read, "{url}");
            }
        }
    }
}

/// Applies a fault to each of a node's database files whose name contains `pattern`.
fn damage(cluster: &Cluster, node: u16, pattern: &str, fault: fn(&Path)) {
    let files: Vec<PathBuf> = fs::read_dir(cluster.data_dir(node).join("db"))
        .unwrap()
        .map(Result::unwrap)
        .filter(|entry| entry.file_name().to_string_lossy().contains(pattern))
        .map(|entry| entry.path())
        .collect();
    assert!(!files.is_empty(), "{pattern}");
    for file in files {
        fault(&file);
    }
}

fn delete(file: &Path) {
    fs::remove_file(file).unwrap();
}

fn truncate(file: &Path) {
    File::create(file).unwrap();
}

/// Flips a bit in the first record or block.
fn flip(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes[20] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// Simulates a power loss that has kept the length of an append, but not its data.
fn tear(file: &Path) {
    let mut file = File::options().append(true).open(file).unwrap();
    file.write_all(&[0; 4096]).unwrap();
}

#[test]
#[ignore = "slow"]
fn wal_damage_after_a_clean_stop_loses_nothing() {
    let mut cluster = start(|_, _| ());
    for (round, fault) in (1..).zip([delete, truncate, flip]) {
        write(&cluster, round);
        stop_all(&mut cluster);
        for node in ALL {
            damage(&cluster, node, ".log", fault);
        }
        cluster.start_all();
        verify(&cluster, round);
    }
}

#[test]
#[ignore = "slow"]
fn log_cleaner_on_all_running_nodes_loses_nothing() {
    let mut cluster = start(|_, _| ());
    for (round, fault) in (1..).zip([truncate, delete]) {
        write(&cluster, round);
        for node in ALL {
            damage(&cluster, node, ".log", fault);
        }
        for node in ALL {
            await_log(cluster.node(node), "saved from memory", round);
        }
        cluster.kill_nodes(&ALL);
        cluster.start_all();
        verify(&cluster, round);
    }
}

#[test]
#[ignore = "slow"]
fn torn_tails_on_all_nodes_need_no_operator() {
    for durability in ["fsync", "os"] {
        let settings = |_, server: &mut Command| _ = server.args(["--durability", durability]);
        let mut cluster = start(settings);
        write(&cluster, 1);
        cluster.kill_nodes(&ALL);
        for node in ALL {
            damage(&cluster, node, ".log", tear);
        }
        cluster.start_all_with(settings);
        await_log(cluster.node(1), LOSS, 1);
        verify(&cluster, 1);
        await_health(&cluster);
    }
}

/// Node 3 misses the writes, so that nodes 2 and 3 would form a quorum without them. Node 3 cannot
/// reveal the loss either.
#[test]
#[ignore = "slow"]
fn node_with_a_damaged_wal_does_not_count_as_intact() {
    let mut cluster = start(|_, _| ());
    for (round, fault) in (1..).zip([flip, delete]) {
        cluster.stop_node(3, BOUND);
        cluster.stop_node(2, BOUND);
        cluster.start_node(2);
        write(&cluster, round);
        cluster.kill_nodes(&[1, 2]);
        damage(&cluster, 2, ".log", fault);
        cluster.start_node(2);
        cluster.start_node(3);
        cluster.await_node(2);
        cluster.await_node(3);
        for bucket in BUCKETS {
            let response = http().get(cluster.url(3, bucket, "0")).call().unwrap();
            assert!(response.status().is_server_error(), "{response:?}");
        }
        let log = await_log(cluster.node(2), LOSS, round);
        assert_eq!(log.matches(LOSS).count(), round);
        cluster.start_node(1);
        verify(&cluster, round);
        await_health(&cluster);
    }
}

#[test]
#[ignore = "slow"]
fn node_that_refuses_to_start_names_the_steps_that_rebuild_it() {
    let mut cluster = start(|_, _| ());
    let faults = [(".sst", flip as fn(&Path)), ("MANIFEST", truncate)];
    for (round, (pattern, fault)) in (1..).zip(faults) {
        write(&cluster, round);
        cluster.stop_node(2, BOUND);
        damage(&cluster, 2, pattern, fault);
        cluster.start_node(2);
        assert!(!cluster.node(2).ended(BOUND).success());
        let log = cluster.node(2).log();
        assert_says(log.lines().last().unwrap(), "move it aside");
        cluster.forget_node(2);

        fs::rename(
            cluster.data_dir(2),
            cluster.dir().join(format!("damaged-{round}")),
        )
        .unwrap();
        cluster.start_node(2);
        verify(&cluster, round);
        await_health(&cluster);
    }
}

#[test]
#[ignore = "slow"]
fn cluster_without_an_intact_node_waits_for_force_start() {
    let mut cluster = start(|_, _| ());
    write(&cluster, 1);
    cluster.kill_nodes(&ALL);
    for node in ALL {
        damage(&cluster, node, ".log", delete);
        cluster.start_node(node);
    }
    assert!(wait_until(BOUND, || cluster
        .node(1)
        .log()
        .contains("force-start")));
    // The recovery has discarded the evidence, but the loss is still known after a crash.
    cluster.kill_node(1);
    cluster.start_node(1);
    assert!(wait_until(BOUND, || cluster.is_connected()));
    assert_ne!(cluster.cli(&["status", "--check"]).code, Some(0));

    let mut force_start = quorate_command();
    force_start
        .args(["force-start", "--config"])
        .arg(cluster.node_config(1));
    let _ = quorate_tests::run(&mut force_start).expect(0);
    verify(&cluster, 0);
    await_health(&cluster);
}

//! `quorate status --check` passes only if it is safe to lose a node, and `--check-restart` waits
//! only for conditions that make it unsafe to stop one.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use quorate_tests::changes::{await_done, await_health};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, http, wait_until};

use crate::common::{assert_says, run};

const KEYS: u64 = 600;

fn init() -> Cluster {
    Cluster::init_as(3, 0, &["--partitions", "16"])
}

fn await_safe_restart(cluster: &Cluster) {
    let check = || cluster.cli(&["status", "--check-restart"]);
    assert!(
        wait_until(BOUND, || check().code == Some(0)),
        "{:?}",
        check()
    );
}

fn keys_on_node_3(cluster: &Cluster) -> u64 {
    let status = cluster.ok(&["status", "-o", "json"]).json();
    status["nodes"][2]["keys"].as_u64().unwrap()
}

/// Starts a cluster, and writes [`KEYS`] keys while node 3 is down. Returns after its restart.
fn miss_writes(settings: impl Fn(u16, &mut Command)) -> Cluster {
    let mut cluster = init();
    cluster.start_all_with(&settings);
    run(&cluster, 0, "put missed first v");
    cluster.stop_node(3, BOUND);
    let client = http();
    for key in 1..KEYS {
        let url = cluster.url(1, "missed", &key.to_string());
        assert!(client.put(url).send("v").unwrap().status().is_success());
    }
    cluster.start_node_with(3, &settings);
    cluster.await_all();
    cluster
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_node_that_lacks_writes_fails_both_checks() {
    let cluster = miss_writes(|_, server| {
        server.args(["--anti-entropy-bytes-per-second", "1000"]);
        server.args(["--stream-bytes-per-second", "1000"]);
    });
    assert_says(&run(&cluster, 1, "status --check"), "[node_catching_up]");
    assert_says(&run(&cluster, 1, "status --check-restart"), "on node-3");
    assert!(keys_on_node_3(&cluster) < KEYS);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_restarted_node_passes_under_constant_writes_once_it_has_caught_up() {
    let cluster = miss_writes(|_, _| {});
    let url = cluster.url(1, "missed", "first");
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let client = http();
            wait_until(BOUND, || {
                for _ in 0..20 {
                    let _ = client.put(&url).send("v");
                }
                is_done.load(Ordering::Relaxed)
            });
        });
        await_safe_restart(&cluster);
        assert!(keys_on_node_3(&cluster) >= KEYS);
        await_health(&cluster);
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn differing_settings_are_unhealthy_but_do_not_block_restarts() {
    let mut cluster = init();
    cluster.start_all_with(|number, server| {
        if number == 2 {
            server.env("QUORATE_AUTO_CREATE_BUCKETS", "false");
        }
    });
    await_safe_restart(&cluster);
    let status = run(&cluster, 1, "status --check");
    assert_says(&status, "`auto_create_buckets` differs");
    assert_says(&status, "false on node-2");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn removed_replicas_are_unhealthy_until_the_replication_factor_is_lowered() {
    let mut cluster = init();
    cluster.start_all();
    run(
        &cluster,
        0,
        "cluster apply --version 2 --leave node-3 --accept-fewer-replicas",
    );
    await_done(&cluster, 2);
    await_safe_restart(&cluster);
    assert_says(&run(&cluster, 1, "status --check"), "2 of 3 replicas");

    run(&cluster, 0, "keyspace alter default --n 2");
    run(&cluster, 0, "cluster apply --version 3");
    await_done(&cluster, 3);
    await_health(&cluster);
}

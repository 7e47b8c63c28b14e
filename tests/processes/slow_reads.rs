//! One node's disk reads slowly, then hangs, and then works again.

use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, RedisClient, disk, free_address, wait_until};

const KEYS: usize = 300;
/// The timeout for each step, also on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow"]
fn a_node_is_unhealthy_while_its_reads_hang() {
    let mut cluster = Cluster::init(3);
    let address = free_address();
    let delay = cluster.dir().join("delay");
    let dir = cluster.dir().to_owned();
    let settings = |number, server: &mut Command| {
        if number == 1 {
            disk::control(server, &dir);
            server.env("SLOW_READS", &delay);
            server.args(["--redis-listen", &address]);
        }
    };
    cluster.start_all_with(settings);
    // Each value has a block of its own.
    let key = |i: usize| format!("key-{i}");
    let value = "v".repeat(5_000);
    let mut client = RedisClient::connect(&address);
    for i in 0..KEYS {
        assert_eq!(client.call(&["SET", &key(i), &value]), "+OK");
    }
    // Afterwards, the keys are only in files.
    cluster.kill_node(1);
    cluster.start_node_with(1, settings);
    cluster.await_all();

    let mut client = RedisClient::connect(&address);
    let mut cold_keys = (0..KEYS).cycle().map(key);
    let mut get_until = |metric: &str, wanted: fn(i64) -> bool| {
        let has_happened = wait_until(BOUND, || {
            let key = cold_keys.next().expect("they repeat");
            assert_eq!(client.call(&["GET", &key]), "$5000");
            cluster.metric(1, metric).is_some_and(wanted)
        });
        assert!(has_happened, "{metric}");
    };
    disk::delay_reads(&delay, Duration::from_millis(20));
    get_until("quorate_storage_read_wait_seconds_count", |count| {
        count > 10
    });

    disk::delay_reads(&delay, Duration::from_secs(4));
    get_until("quorate_unhealthy", |unhealthy| unhealthy == 1);
    let status = cluster.cli(&["status"]);
    assert!(
        status.text().contains("disk reads are stalled"),
        "{}",
        status.text()
    );
    for i in 0..20 {
        assert_eq!(client.call(&["APPEND", &key(KEYS - 1 - i), "v"]), ":5001");
    }

    // The node is idle now. Only its probes show that the disk still hangs.
    let uptime = || cluster.metric(1, "quorate_uptime_seconds");
    let until = uptime().expect("it runs") + 12;
    assert!(wait_until(BOUND, || {
        assert_ne!(cluster.metric(1, "quorate_unhealthy"), Some(0));
        uptime() > Some(until)
    }));

    disk::delay_reads(&delay, Duration::ZERO);
    let has_come_back = || cluster.metric(1, "quorate_ready") == Some(1);
    assert!(wait_until(BOUND, has_come_back));
}

//! Redis clients, while a node hangs. `scripts/checks/redis` has the other tests of their frontend.

use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_tests::{Cluster, RedisClient};
use rustix::process::Signal;

/// A third of the keys have their first replica on the node that hangs. That node may run their
/// `SET`s when it continues, after later ones. So these must not be acknowledged.
#[test]
#[ignore = "slow"]
fn a_set_at_a_replica_that_hangs_has_an_unknown_outcome() {
    let (mut cluster, addresses) = Cluster::start_for_redis(3, |_| {});
    let mut client = RedisClient::connect(&addresses[0]);
    let mut for_all_keys = |command: &str, value: &str| {
        let lines = (0..30).map(|number| format!("{command} key-{number} {value}\r\n"));
        client.exchange(lines.collect::<String>().as_bytes(), 30)
    };
    for_all_keys("SET", "first");

    cluster.node(3).signal(Signal::STOP);
    let old = for_all_keys("SET", "old");
    let new = for_all_keys("SET", "new");
    cluster.node(3).signal(Signal::CONT);
    let is_unknown = |reply: &String| reply.starts_with("-ERR outcome unknown");
    assert!(old.iter().any(is_unknown), "{old:?}");
    assert_eq!(new, ["+OK"; 30]);

    cluster.await_all();
    for (value, old) in for_all_keys("GET", "").iter().zip(&old) {
        assert!(value == "new" || is_unknown(old), "{value} after {old}");
    }
}

/// A node reads the wall clock once a second. A reading that waits behind requests would make its
/// timestamps too old, and its writes would lose against earlier writes of other nodes.
#[test]
#[ignore = "slow"]
fn the_timestamps_of_a_busy_node_do_not_lag_behind_its_clock() {
    let (_cluster, addresses) = Cluster::start_for_redis(1, |_| {});
    let mut clients = [(); 8].map(|()| RedisClient::connect(&addresses[0]));
    let burst = String::from_iter((0..200).map(|key| format!("SET {key} v\r\n")));
    let until = Instant::now() + Duration::from_secs(6);
    while Instant::now() < until {
        thread::scope(|scope| {
            for client in &mut clients {
                scope.spawn(|| client.exchange(burst.as_bytes(), 200));
            }
        });
        let sent_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
        if clients[0].call(&["SET", "k", "v", "PX", "1000000"]) == "+OK"
            && let Some(expiry) = clients[0].call(&["PEXPIRETIME", "k"]).strip_prefix(':')
        {
            let stamp_ms = expiry.parse::<u128>().unwrap() - 1_000_000;
            assert!(sent_ms <= stamp_ms + 2, "{} ms behind", sent_ms - stamp_ms);
        }
    }
}

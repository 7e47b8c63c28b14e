//! Redis clients, while a node hangs. `scripts/checks/redis` has the other tests of their frontend.

use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_tests::{Cluster, RedisClient, http, wait_until};
use rustix::process::Signal;

use crate::faults::guarantees::consensus::shift_clock;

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
            assert!(sent_ms <= stamp_ms, "{} ms behind", sent_ms - stamp_ms);
        }
    }
}

#[test]
#[ignore = "needs a C compiler"]
fn a_node_with_a_wrong_clock_uses_the_time_of_its_peers() {
    const BOUND: Duration = Duration::from_secs(60);
    let (mut cluster, addresses) = Cluster::start_for_redis(3, |_| {});
    cluster.stop_node(1, BOUND);
    let mut server = cluster.server(1);
    server.args(["--redis-listen", &addresses[0]]);
    shift_clock(&cluster, &mut server, 20 * 60);
    cluster.start_node_as(1, &mut server);
    cluster.await_all();

    let mut client = RedisClient::connect(&addresses[0]);
    let is_corrected = wait_until(BOUND, || {
        let seconds = client.call(&["EVAL", "return redis.call('TIME')[1]", "0"]);
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
        seconds.parse().is_ok_and(|s: u64| s.abs_diff(now_s) < 60)
    });
    assert!(is_corrected);
    let response = http().get(cluster.origin(1) + "/healthz").call().unwrap();
    let date = response.headers()["date"].to_str().unwrap();
    let date = httpdate::parse_http_date(date).unwrap();
    assert!(date < SystemTime::now() + BOUND);
    // Node 1 owns about a third of these keys.
    for key in 0..20 {
        assert_eq!(
            client.call(&["SET", &key.to_string(), "v", "EX", "300"]),
            "+OK"
        );
        let ttl = client.call(&["TTL", &key.to_string()]);
        assert!(
            (200..=300).contains(&ttl[1..].parse::<i64>().unwrap()),
            "{ttl}"
        );
    }
}

//! Redis clients, while a node hangs. `scripts/checks/redis` has the other tests of their frontend.

use quorate_tests::{Cluster, RedisClient};
use rustix::process::Signal;

/// A third of the keys have their first replica on the node that hangs. That node may run their
/// `SET`s when it continues, after later ones. So these must not be acknowledged.
#[test]
fn a_set_at_a_replica_that_hangs_has_an_unknown_outcome() {
    let (mut cluster, addresses) = Cluster::start_for_redis(3, |_| {});
    let mut client = RedisClient::connect(&addresses[0]);
    let mut for_all_keys = |command: &str, value: &str| {
        let lines = (0..30).map(|number| format!("{command} key-{number} {value}\r\n"));
        client.exchange(lines.collect::<String>().as_bytes(), 30)
    };
    for_all_keys("SET", "first");

    cluster.node(3).signal(Signal::STOP);
    let (old, new) = (for_all_keys("SET", "old"), for_all_keys("SET", "new"));
    cluster.node(3).signal(Signal::CONT);
    let is_unknown = |reply: &String| reply.starts_with("-ERR the outcome is unknown");
    assert!(old.iter().any(is_unknown), "{old:?}");
    assert_eq!(new, ["+OK"; 30]);

    cluster.await_all();
    for (value, old) in for_all_keys("GET", "").iter().zip(&old) {
        assert!(value == "new" || is_unknown(old), "{value} after {old}");
    }
}

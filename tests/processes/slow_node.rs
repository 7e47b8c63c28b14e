//! One node's `fdatasync` is slow, but not slow enough to make the node unhealthy.

use std::time::Duration;

use quorate_tests::{Cluster, disk, http, wait_until};

/// The timeout for the warning, also on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow"]
fn status_names_a_node_with_slow_syncs() {
    let mut cluster = Cluster::init(3);
    let dir = cluster.dir().to_owned();
    cluster.start_all_with(|number, server| {
        if number == 3 {
            disk::control(server, &dir);
            server.env("SYNC_DELAY_US", "200000");
        }
    });
    let is_named = || {
        let put = http().put(cluster.url(1, "b", "k")).send("v");
        assert_eq!(put.expect("a response").status(), 204);
        let status = cluster.cli(&["status"]);
        status.text().contains("node-3 is slow: sync time")
    };
    assert!(wait_until(BOUND, is_named));
}

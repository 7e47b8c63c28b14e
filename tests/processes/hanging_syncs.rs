//! `fdatasync` does not return on one node.

use std::time::Duration;

use quorate_tests::{Cluster, disk, http, is_ok, wait_until};

/// The timeout for each step, also on a busy machine.
const BOUND: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow"]
fn a_node_whose_syncs_hang_is_not_ready_and_fails_the_status_check() {
    let mut cluster = Cluster::init(3);
    let dir = cluster.dir().to_owned();
    let hanging = cluster.dir().join("hanging");
    cluster.start_all_with(|number, server| {
        if number == 3 {
            disk::control(server, &dir);
            server.env("HANGING_SYNCS", &hanging);
        }
    });
    let is_ready = |number| is_ok(&format!("{}/readyz", cluster.origin(number)));
    let create = |number, key: &str| {
        let put = http().put(cluster.url(number, "b", key));
        let response = put.header("If-None-Match", "*").send("v");
        assert_eq!(response.expect("a response").status(), 204, "{key}");
    };
    create(1, "before");

    std::fs::write(&hanging, "").expect("a writable directory");
    let put = http().put(cluster.url(1, "b", "stuck")).send("v");
    assert_eq!(put.expect("a response").status(), 204);
    let is_reported = || !is_ready(3) && cluster.metric(3, "quorate_unhealthy") == Some(1);
    assert!(wait_until(BOUND, is_reported));
    let status = cluster.cli(&["status", "--check"]).expect(1);
    let words = status
        .text()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    let warning = "node-3 is not ready: unhealthy: disk syncs are stalled";
    assert!(words.contains(warning), "{words}");
    assert!(is_ready(1) && is_ready(2));
    for i in 0..30 {
        create(1 + i % 3, &format!("key-{i}"));
    }

    std::fs::remove_file(&hanging).expect("it is there");
    let is_named = || cluster.cli(&["status"]).text().contains("unhealthy");
    assert!(wait_until(BOUND, || is_ready(3) && !is_named()));
}

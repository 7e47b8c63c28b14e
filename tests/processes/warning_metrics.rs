//! The warnings of `quorate status` reach the metrics, and disappear with their causes.

use std::fs;
use std::time::UNIX_EPOCH;

use quorate_tests::Cluster;
use quorate_tests::changes::await_done;
use quorate_tests::checker::BOUND;

use crate::common::{assert_says, run};

fn init() -> Cluster {
    Cluster::init_as(3, 0, &["--partitions", "16"])
}

#[test]
fn a_misconfigured_node_shows_in_the_metrics_until_it_is_fixed() {
    const DISK_FULL: &str = r#"quorate_warning{code="disk_full",severity="critical"}"#;
    const MISMATCHES: &str = "quorate_secret_mismatch_peers";
    let setting =
        |value| format!(r#"quorate_cluster_setting{{setting="max_siblings",value="{value}"}}"#);

    let mut cluster = init();
    cluster.start_all();
    cluster.stop_node(3, BOUND);
    let secret_file = cluster.dir().join("cluster/node-3/secret");
    let secret = fs::read_to_string(&secret_file).unwrap();
    fs::write(&secret_file, "ab".repeat(32)).unwrap();
    cluster.start_node_with(3, |_, server| {
        server.env("QUORATE_DISK_RESERVE", "1000TiB");
        server.env("QUORATE_MAX_SIBLINGS", "17");
    });

    cluster.await_metric(3, DISK_FULL, |value| value == 1);
    cluster.await_metric(3, MISMATCHES, |peers| peers == 2);
    cluster.await_metric(1, MISMATCHES, |peers| peers == 1);
    assert_eq!(cluster.metric(1, DISK_FULL), Some(0));
    assert_eq!(cluster.metric(3, &setting(17)), Some(1));
    assert_eq!(cluster.metric(1, &setting(17)), None);

    cluster.stop_node(3, BOUND);
    fs::write(&secret_file, secret).unwrap();
    cluster.start_node(3);
    // A node counts only connected peers, so wait for a sample that includes node 3.
    cluster.await_metric(3, "quorate_ready", |ready| ready == 1);
    cluster.await_metric(1, "quorate_peers_up", |peers| peers == 2);
    let uptime_s = cluster.metric(1, "quorate_uptime_seconds").unwrap();
    cluster.await_metric(1, "quorate_uptime_seconds", |now_s| now_s >= uptime_s + 2);
    assert_eq!(cluster.metric(1, MISMATCHES), Some(0));

    let now_s = || UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let before_s = now_s();
    let clock_s = cluster.metric(1, "quorate_clock_timestamp_seconds");
    assert!((before_s..=now_s()).contains(&clock_s.unwrap()));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_warning_is_exported_while_status_reports_it() {
    const GAUGE: &str = r#"quorate_warning{code="under_replicated",severity="warning"}"#;

    let mut cluster = init();
    cluster.start_all();
    assert_eq!(cluster.metric(1, GAUGE), Some(0));

    let leave = "cluster apply --version 2 --leave node-3 --accept-fewer-replicas";
    run(&cluster, 0, leave);
    await_done(&cluster, 2);
    cluster.await_metric(1, GAUGE, |value| value == 1);
    assert_says(&run(&cluster, 1, "status --check"), "[under_replicated]");

    run(&cluster, 0, "keyspace alter default --n 2");
    run(&cluster, 0, "cluster apply --version 3");
    cluster.await_metric(1, GAUGE, |value| value == 0);
}

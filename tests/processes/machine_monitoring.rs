//! A machine with several nodes is monitored like one server: its log, and its scrape target.

use std::time::Duration;

use quorate_tests::{Cluster, http, quorate_command, wait_until};

const SOON: Duration = Duration::from_secs(60);

/// Starts the process of a machine with two nodes. It is known by the first of them.
fn start_machine(cluster: &mut Cluster, machine: u16) {
    let config = cluster
        .client_config()
        .with_file_name(format!("machine-{machine}.toml"));
    let mut server = quorate_command();
    server.args(["server", "--config"]).arg(config);
    cluster.start_node_as(2 * machine - 1, &mut server);
}

#[test]
#[ignore = "slow"]
fn machine_logs_each_peer_once() {
    let mut cluster = Cluster::init_as(6, 0, &["--nodes-per-machine", "2"]);
    (1..=3).for_each(|machine| start_machine(&mut cluster, machine));
    for node in 1..=2 {
        cluster.await_metric(node, "quorate_peers_up", |peers| peers == 5);
    }
    cluster.node(5).stop(SOON);
    for node in 1..=2 {
        cluster.await_metric(node, "quorate_peers_up", |peers| peers <= 3);
    }
    cluster.node(1).stop(SOON);

    let log = cluster.node(1).log();
    let count = |parts: &[&str]| {
        let has_parts = |line: &&str| parts.iter().all(|part| line.contains(part));
        log.lines().filter(has_parts).count()
    };
    for peer in 1..=6 {
        let peer = format!("peer=\"node-{peer}\"");
        assert!(count(&[": up ", &peer]) >= 1, "{log}");
    }
    for peer in ["peer=\"node-5\"", "peer=\"node-6\""] {
        assert!(count(&[": down ", peer, "reason="]) >= 1, "{log}");
    }
    // On a busy host, another `up` follows each broken connection and each failed dial.
    let reconnections = count(&[": down "]) - 2 + count(&["failed to connect to peer"]);
    assert!(count(&[": up "]) <= 6 + reconnections, "{log}");
    assert!(count(&[": draining "]) >= 1, "{log}");
}

#[test]
#[ignore = "slow"]
fn scrape_of_a_machine_shows_its_failed_node_as_not_ready() {
    let mut cluster = Cluster::init_as(6, 0, &["--nodes-per-machine", "2"]);
    (1..=3).for_each(|machine| start_machine(&mut cluster, machine));
    (1..=6).for_each(|node| cluster.await_node(node));
    cluster.kill_node(1);
    let current = cluster.data_dir(2).join("db/CURRENT");
    std::fs::write(current, "garbage").expect("a writable file");
    start_machine(&mut cluster, 1);
    cluster.await_node(1);

    let scrape = |origin: &str| {
        let mut response = http().get(format!("{origin}/metrics")).call().ok()?;
        response.body_mut().read_to_string().ok()
    };
    let address = cluster.machine_address(1);
    let mut text = String::new();
    let is_ready = || {
        text = scrape(&format!("http://{address}")).unwrap_or_default();
        text.contains("\nquorate_ready{node=\"node-1\"} 1\n")
    };
    assert!(wait_until(SOON, is_ready), "{text}");
    let of_failed_node: Vec<&str> = text
        .lines()
        .filter(|line| line.contains("node=\"node-2\""))
        .collect();
    assert_eq!(of_failed_node, ["quorate_ready{node=\"node-2\"} 0"]);
    assert_eq!(text.matches("# TYPE quorate_ready ").count(), 1);
    // The alerts tell a running node from a failed one by this series.
    assert!(text.contains("\nquorate_uptime_seconds{node=\"node-1\"} "));

    let own = scrape(&cluster.origin(1)).expect("a response");
    assert!(own.contains("\nquorate_ready ") && !own.contains("node=\""));
}

//! Gossip finds nodes that are in no layout and, at feature level 1, nodes whose address differs
//! from the layout.

use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, set_first_feature_level, wait_until};

const SOON: Duration = Duration::from_secs(60);

const DOWN: &str = "quorate_gossip_members{state=\"down\"}";

/// The command that starts a node on the QUIC port of node `to`, on IPv4 and IPv6. Other nodes
/// reach it at `host`.
fn moved(cluster: &Cluster, number: u16, to: u16, host: &str) -> Command {
    let address = cluster.address(to);
    let port = address.rsplit(':').next().expect("a port");
    let mut server = cluster.server(number);
    server.args(["--quic-listen", &format!("[::]:{port}")]);
    server.args(["--advertise", &format!("{host}:{port}")]);
    server
}

/// Writes a value to all replicas, and reads it from all replicas.
fn works(cluster: &Cluster, endpoint: &str, key: &str) {
    let put = [
        "put",
        "cart",
        key,
        "milk",
        "--w",
        "all",
        "--endpoint",
        endpoint,
    ];
    cluster.ok(&put);
    let get = ["get", "cart", key, "--r", "all", "--endpoint", endpoint];
    assert_eq!(cluster.ok(&get).text(), "milk");
}

/// After the move, one node is reached by a host name, and the other over IPv6. The layout contains
/// neither address.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "needs IPv6"]
fn nodes_with_new_addresses_are_found_over_ipv6() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    set_first_feature_level(&cluster.dir().join("cluster"));
    for number in 1..=3 {
        let mut server = moved(&cluster, number, number, "127.0.0.1");
        cluster.start_node_as(number, &mut server);
    }
    cluster.await_all();
    let one = cluster.address(1);
    works(&cluster, &one, "before");
    for (number, to, host) in [(2, 4, "localhost"), (3, 5, "[::1]")] {
        cluster.kill_node(number);
        assert!(
            wait_until(SOON, || cluster.metric(1, DOWN) == Some(1)),
            "node {number} is taken for down"
        );
        let mut server = moved(&cluster, number, to, host);
        cluster.start_node_as(number, &mut server);
        assert!(
            wait_until(SOON, || cluster.is_connected()),
            "node {number} is found at {host}"
        );
        works(&cluster, &one, host);
    }
    let status = cluster
        .cli(&["status", "-o", "json", "--endpoint", &one])
        .expect(0)
        .json();
    let states: Vec<_> = status["nodes"]
        .as_array()
        .expect("nodes")
        .iter()
        .map(|node| node["state"].clone())
        .collect();
    assert_eq!(states, ["up", "up", "up"], "{status}");
    // A node that shuts down normally notifies the others.
    cluster.stop_node(2, SOON);
    assert!(wait_until(SOON, || {
        let status = cluster.cli(&["status", "-o", "json", "--endpoint", &one]);
        status.expect(0).json()["nodes"][1]["state"] == "down"
    }));
}

/// All nodes have moved, so no address in the layout is valid. They find each other through their
/// seeds.
#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn nodes_find_each_other_by_seeds_after_all_have_moved() {
    let mut cluster = Cluster::init_with_capacity(3, 3);
    set_first_feature_level(&cluster.dir().join("cluster"));
    cluster.start_all();
    works(&cluster, &cluster.address(1), "before");
    cluster.kill_nodes(&[1, 2, 3]);
    // Two valid seeds are enough. No node listens at the third.
    let seeds = [4, 5, 1].map(|number| cluster.address(number)).join(",");
    for number in 1..=3 {
        let mut server = moved(&cluster, number, number + 3, "127.0.0.1");
        cluster.start_node_as(number, server.args(["--seeds", &seeds]));
    }
    assert!(wait_until(SOON, || cluster.is_connected()));
    works(&cluster, &cluster.address(4), "after");
}

#[test]
fn status_shows_a_node_that_is_in_no_layout() {
    let mut cluster = Cluster::init_with_capacity(3, 1);
    cluster.start_all();
    let _ = cluster.enroll(4);
    let sees = |cluster: &Cluster, words: &[&str]| {
        let one = cluster.address(1);
        let status = cluster.ok(&["status", "--endpoint", &one]);
        words.iter().all(|word| status.text().contains(word))
    };
    let words = [
        "node-4",
        "not a member",
        "quorate cluster join",
        "Cluster is healthy.",
    ];
    assert!(wait_until(SOON, || sees(&cluster, &words)));
    assert_eq!(cluster.metric(1, "quorate_peers"), Some(2));
    cluster.kill_node(4);
    assert!(wait_until(SOON, || !sees(&cluster, &["node-4"])));
}

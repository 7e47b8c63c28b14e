//! Nodes whose addresses differ from the layout, and two processes that run as one node.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_tests::free_address;

use crate::common::{Cluster, edit, load, node, run, send_request, start_alone, until};

fn listen_elsewhere(config: &Path, key: &str, from: &str) -> String {
    let to = free_address();
    let line = |address: &str| format!("{key} = \"{address}\"");
    edit(&config.to_owned(), &line(from), &line(&to));
    to
}

#[test]
#[ignore = "slow"]
fn at_level_1_a_node_whose_port_was_changed_is_found_where_it_connects_from() {
    let mut cluster = Cluster::start_at_first_level(3);
    cluster.stop_node(2);
    let before = cluster.report.nodes[2].quic.clone();
    listen_elsewhere(cluster.config(2), "quic_listen", &before);
    cluster.start_node(2);
    // Each node can reach all replicas, including the node that moved.
    cluster.settle();
}

/// Restarts each of these nodes at the address of the next one. The layout keeps the old addresses,
/// like host names that DNS has not updated yet.
fn rotate_addresses(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|at| cluster.stop_node(*at));
    for (at, next) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
        let line = |at: &usize| format!("quic_listen = \"{}\"", cluster.report.nodes[*at].quic);
        edit(&cluster.config(*at).to_owned(), &line(at), &line(next));
    }
    nodes.iter().for_each(|at| cluster.start_node(*at));
}

#[test]
#[ignore = "slow"]
fn nodes_find_each_other_after_they_have_swapped_addresses() {
    let mut cluster = Cluster::start(3);
    rotate_addresses(&mut cluster, &[1, 2]);
    cluster.settle();
}

#[test]
#[ignore = "slow"]
fn nodes_and_clients_find_all_nodes_after_all_have_exchanged_addresses() {
    let mut cluster = Cluster::start(3);
    rotate_addresses(&mut cluster, &[0, 1, 2]);
    cluster.settle();
    run(async {
        let bucket = cluster.client().await.bucket("b");
        // Each node coordinates the requests that it gets, because it has all keys.
        let mut coordinators = BTreeSet::new();
        let mut keys = 0..;
        while coordinators.len() < 3 {
            let explained = bucket.get(keys.next().unwrap().to_string()).explain().await;
            assert_eq!(explained.result.unwrap(), None);
            coordinators.insert(explained.explanation.unwrap().coordinator().to_owned());
        }
    });
}

#[test]
#[ignore = "slow"]
fn at_level_1_a_node_is_found_where_it_connects_from_if_a_stranger_has_its_address() {
    let mut cluster = Cluster::start_at_first_level(3);
    cluster.stop_node(2);
    let before = cluster.report.nodes[2].quic.clone();
    listen_elsewhere(cluster.config(2), "quic_listen", &before);
    let _stranger = Cluster::start_as(&[node(9, before, free_address())]);
    cluster.start_node(2);
    cluster.settle();
}

#[test]
#[ignore = "slow"]
fn a_copy_of_a_node_is_rejected_while_the_node_runs() {
    assert_copy_is_rejected(Cluster::start(3));
}

#[test]
#[ignore = "slow"]
fn at_level_1_a_copy_of_a_node_is_rejected_while_the_node_runs() {
    assert_copy_is_rejected(Cluster::start_at_first_level(3));
}

fn assert_copy_is_rejected(mut cluster: Cluster) {
    // Copy the node's data too, as when a virtual machine is cloned.
    cluster.stop_node(2);
    let config = cluster.config(2).to_owned();
    let dir = tempfile::tempdir().unwrap();
    let copied = Command::new("cp")
        .arg("-r")
        .args([&config, &config.with_extension("")])
        .arg(dir.path())
        .status();
    assert!(copied.unwrap().success());
    cluster.start_node(2);
    cluster.settle();

    let copy = dir.path().join(config.file_name().unwrap());
    let node = &cluster.report.nodes[2];
    listen_elsewhere(&copy, "quic_listen", &node.quic);
    let http = listen_elsewhere(&copy, "http_listen", &node.http);
    let copy = start_alone(load(&copy)).unwrap();
    until("the copy to serve HTTP", || {
        send_request("GET", &format!("http://{http}/healthz"), &[], "").status == 200
    });
    // Send requests to both nodes at the same time, so that both send requests to the others. If
    // responses went to the wrong process, they would be lost, and the request would fail after
    // five seconds.
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let over = &is_over;
        let http = &http;
        scope.spawn(move || {
            while !over.load(Ordering::Relaxed) {
                send_request(
                    "PUT",
                    &format!("http://{http}/v1/buckets/b/keys/c"),
                    &[],
                    "v",
                );
            }
        });
        let puts = (0..100).map(|at| cluster.put(2, &format!("b/keys/k{at}?w=all"), "v"));
        let failed: Vec<_> = puts.filter(|put| put.status != 204).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(failed.is_empty(), "{failed:?}");
    });
    let status = format!("http://{}/v1/cluster", cluster.report.nodes[0].http);
    until("the status to name the copy", || {
        let reply = send_request("GET", &status, &[], "");
        reply
            .body
            .contains(r#""duplicate_node","severity":"warning","nodes":["node-3"]"#)
    });
    copy.stop().unwrap();
}

#[test]
fn administrators_can_have_an_address_of_their_own() {
    let mut cluster = Cluster::start(1);
    cluster.stop_node(0);
    let admin = free_address();
    let config = cluster.config(0).to_owned();
    let own = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("admin_listen = \"{admin}\"\n{own}")).unwrap();
    cluster.start_node(0);
    cluster.settle();
    let clients = &cluster.report.nodes[0].http;
    let status = |address: &str, path: &str| {
        send_request("GET", &format!("http://{address}{path}"), &[], "").status
    };
    assert_eq!(status(clients, "/metrics"), 403);
    assert_eq!(status(clients, "/v1/cluster"), 403);
    assert_eq!(status(clients, "/v1/buckets"), 200);
    assert_eq!(status(&admin, "/metrics"), 200);
    assert_eq!(status(&admin, "/v1/cluster"), 200);
    assert_eq!(status(&admin, "/v1/buckets"), 403);
}

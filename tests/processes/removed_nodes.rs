//! A removed node stays removed, and a false revocation can be undone.

use std::fs;
use std::time::Duration;

use quorate_protocol::Revocations;
use quorate_ring::NodeId;
use quorate_tests::changes::{await_done, await_health, complete, stage_joins, wipe};
use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link, Network};
use quorate_tests::{Cluster, http, is_ok, wait_until};
use serde_json::{Value as Json, json};

use crate::common::{assert_says, run};

/// How long to watch for a state that must not occur. Nodes check their state once per second.
const OBSERVATION: Duration = Duration::from_secs(4);

fn init(nodes: u16, spares: u16) -> Cluster {
    Cluster::init_as(nodes, spares, &["--partitions", "16"])
}

fn cut(network: &Network, left: &[u16], right: &[u16]) {
    let link = Link {
        cut: true,
        ..Link::default()
    };
    for &a in left {
        for &b in right {
            network.set(a, b, link);
            network.set(b, a, link);
        }
    }
}

fn readiness(cluster: &Cluster, node: u16) -> String {
    http()
        .get(format!("{}/readyz", cluster.origin(node)))
        .call()
        .and_then(|mut response| response.body_mut().read_to_string())
        .unwrap_or_default()
}

#[track_caller]
fn await_readiness(cluster: &Cluster, node: u16, words: &str) {
    let is_reported = wait_until(BOUND, || readiness(cluster, node).contains(words));
    assert!(is_reported, "{}", readiness(cluster, node));
}

fn accepts_put(cluster: &Cluster, node: u16) -> bool {
    let url = format!("{}?w=1&timeout=500ms", cluster.url(node, "b", "k"));
    http()
        .put(url)
        .send("v")
        .is_ok_and(|response| response.status().is_success())
}

/// Makes a stopped node believe that node 1 is revoked.
fn forge_revocation(cluster: &Cluster, node: u16, below: u64) {
    let mut list = Revocations::default();
    list.revoke_node(NodeId(1), below);
    fs::write(
        cluster.data_dir(node).join("REVOKED"),
        json!(list).to_string(),
    )
    .unwrap();
}

#[test]
#[ignore = "slow"]
fn removed_node_and_wiped_node_do_not_revive_an_old_layout() {
    let mut cluster = init(3, 2);
    let replacement = cluster.enroll_as(4, &[]);
    let _ = cluster.enroll_as(5, &[]);
    let network = network::between_regions(&cluster, &["local"; 5], 1);
    cluster.start_all();
    run(&cluster, 0, "put b k old --w all");
    cluster.kill_node(3);
    cluster.start_node(4);
    cluster.await_node(4);
    stage_joins(&mut cluster, &[(5, "local")]);
    let replace = format!("cluster replace node-3 {} --dead", replacement.display());
    run(&cluster, 0, &replace);
    complete(&cluster);
    for node in [1, 2] {
        let list = cluster.data_dir(node).join("REVOKED");
        assert!(wait_until(BOUND, || list.exists()));
    }
    cluster.start_node(3);
    await_readiness(&cluster, 3, "was removed");

    cut(&network, &[1, 3], &[2, 4, 5]);
    wipe(&mut cluster, 1);
    for restart in [false, true] {
        if restart {
            cluster.kill_node(3);
            cluster.start_node(3);
        }
        assert!(wait_until(BOUND, || cluster.metric(3, "quorate_peers_up") == Some(1)));
        let serves = wait_until(OBSERVATION, || {
            accepts_put(&cluster, 1) || accepts_put(&cluster, 3)
        });
        assert!(!serves, "layout 1 is in use (restart: {restart})");
        assert_says(&readiness(&cluster, 3), "was removed");
        assert!(!is_ok(&format!("{}/readyz", cluster.origin(1))));
    }
    assert!(
        !cluster.data_dir(1).join("REVOKED").exists(),
        "the rejection has spread"
    );

    // Node 5 names the removed node without any contact with it.
    network.heal();
    cut(&network, &[3], &[5]);
    cluster.await_node(1);
    let status = format!("status --endpoint {}", cluster.address(5));
    let note = "[node_removed]: node-3 was removed";
    let is_named = wait_until(BOUND, || run(&cluster, 0, &status).contains(note));
    assert!(is_named, "{}", run(&cluster, 0, &status));

    // A damaged file must not erase the removal.
    cluster.kill_node(3);
    fs::write(cluster.data_dir(3).join("REVOKED"), "{").unwrap();
    cluster.start_node(3);
    assert!(!cluster.node(3).ended(BOUND).success());
    assert_says(&cluster.node(3).log(), "failed to read REVOKED");
}

/// Follows the last resort of `docs/operating/security.md`.
#[test]
#[ignore = "slow"]
fn editing_the_files_undoes_a_false_revocation() {
    let mut cluster = init(3, 0);
    cluster.start_all();
    run(&cluster, 0, "put b k kept --w all");
    cluster.stop_node(3, BOUND);
    forge_revocation(&cluster, 3, 1);
    cluster.start_node(3);
    await_readiness(&cluster, 1, "was removed");
    assert!(wait_until(BOUND, || cluster
        .data_dir(2)
        .join("REVOKED")
        .exists()));

    cluster.kill_node(3);
    for node in [1, 2] {
        cluster.stop_node(node, BOUND);
        let path = cluster.data_dir(node).join("REVOKED");
        let mut file: Json = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        file["nodes"].as_object_mut().unwrap().remove("1");
        let notices = file.as_object_mut().unwrap().remove("rejected_by");
        assert_eq!(notices.is_some(), node == 1);
        fs::write(path, file.to_string()).unwrap();
    }
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.await_node(1);
    cluster.await_node(2);
    run(&cluster, 0, "cluster leave node-3 --dead");
    run(
        &cluster,
        0,
        "cluster apply --version 2 --accept-fewer-replicas",
    );
    await_done(&cluster, 2);
    assert_says(&run(&cluster, 0, "get b k --r all"), "kept");
    assert!(accepts_put(&cluster, 1));
}

#[test]
#[ignore = "slow"]
fn rejection_ends_when_its_sender_is_removed() {
    let mut cluster = init(5, 0);
    cluster.start_all();
    cluster.stop_node(5, BOUND);
    // The other nodes ignore this generation, so only node 5 rejects node 1.
    forge_revocation(&cluster, 5, u64::MAX);
    cluster.start_node(5);
    await_readiness(&cluster, 1, "was removed");
    cluster.kill_node(5);
    cluster.stop_node(1, BOUND);
    cluster.start_node(1);
    await_readiness(&cluster, 1, "was removed");

    let endpoint = cluster.address(2);
    let apply = format!("cluster apply --version 2 --dead node-5 --force --endpoint {endpoint}");
    run(&cluster, 0, &apply);
    cluster.await_node(1);
    await_done(&cluster, 2);
    await_health(&cluster);
    assert!(accepts_put(&cluster, 1));
}

#[test]
#[ignore = "slow"]
fn leaving_node_delivers_its_hints_before_it_is_revoked() {
    const PENDING: &str = r#"quorate_hints_pending{peer="node-1"}"#;
    let mut cluster = init(4, 0);
    // At this rate, handoff outlasts the layout change.
    cluster.start_all_with(|node, server| {
        if node == 4 {
            server.env("QUORATE_BACKGROUND_BYTES_PER_SECOND", "1024");
        }
    });
    cluster.stop_node(1, BOUND);
    for key in 0..100 {
        let url = cluster.url(2, "b", &key.to_string());
        let response = http().put(url).send(&[0; 32_768][..]).unwrap();
        assert_eq!(response.status(), 204);
    }
    cluster.start_node(1);
    cluster.await_all();
    run(&cluster, 0, "cluster leave node-4");
    complete(&cluster);
    await_readiness(&cluster, 4, "has left");
    assert!(cluster.metric(4, PENDING) > Some(1));

    cluster.stop_node(4, BOUND);
    cluster.start_node(4);
    await_readiness(&cluster, 4, "was removed");
    assert!(cluster.metric(4, "quorate_hints_handed_off_total") > Some(0));
    assert!(wait_until(BOUND, || cluster.metric(4, PENDING) == Some(0)));
}

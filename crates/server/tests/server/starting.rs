//! Conditions under which a node refuses to start.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_server::StartError;

use crate::common::{Cluster, edit, load, made, run, send_request, start_alone, until};

fn rejection(file: &std::path::Path) -> String {
    start_alone(load(file))
        .expect_err("the node must not start")
        .to_string()
}

#[test]
fn a_directory_in_use_is_rejected() {
    let (_dir, report) = made(1);
    let node = start_alone(load(&report.nodes[0].config)).unwrap();
    let words = rejection(&report.nodes[0].config);
    assert!(words.contains("is in use by process"), "{words}");
    node.stop().unwrap();
    start_alone(load(&report.nodes[0].config))
        .unwrap()
        .stop()
        .unwrap();
}

#[test]
fn the_data_of_another_node_or_cluster_is_rejected() {
    let (_one, ours) = made(2);
    let (_two, theirs) = made(1);
    start_alone(load(&ours.nodes[0].config))
        .unwrap()
        .stop()
        .unwrap();

    let mut config = load(&ours.nodes[1].config);
    config.data_dir = ours.nodes[0].data_dir.clone();
    let error = start_alone(config).unwrap_err();
    assert!(matches!(error, StartError::NotThisNode { .. }), "{error}");
    assert!(error.to_string().contains("belongs to node-1"), "{error}");

    let mut config = load(&theirs.nodes[0].config);
    config.data_dir = ours.nodes[0].data_dir.clone();
    let error = start_alone(config).unwrap_err();
    assert!(error.to_string().contains(&ours.cluster), "{error}");
    assert!(error.to_string().contains(&theirs.cluster), "{error}");

    // The owner can still start with this directory.
    start_alone(load(&ours.nodes[0].config))
        .unwrap()
        .stop()
        .unwrap();
}

#[test]
fn a_layout_that_was_edited_is_rejected() {
    let (_dir, report) = made(2);
    let config = load(&report.nodes[0].config);
    let layout = config.layout.clone();
    start_alone(config.clone()).unwrap().stop().unwrap();
    edit(&layout, "\"weight\":1", "\"weight\":2");
    let words = rejection(&report.nodes[0].config);
    assert!(words.contains("layout mismatch"), "{words}");
    edit(&layout, "\"weight\":2", "\"weight\":1");
    // A file with another layout version does not change the cluster's layout either, because the
    // other nodes provide that.
    edit(&layout, "\"version\":1", "\"version\":2");
    let node = start_alone(load(&report.nodes[0].config)).unwrap();
    let url = format!("http://{}/v1/cluster/layout", report.nodes[0].http);
    let mut response = ureq::get(&url).call().unwrap();
    let text = response.body_mut().read_to_string().unwrap();
    assert!(text.contains("\"version\":1"), "{text}");
    node.stop().unwrap();
}

#[test]
fn a_layout_file_of_an_unknown_level_is_rejected_and_not_stored() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    let layout = load(file).layout;
    edit(&layout, "\"level\":2", "\"level\":3");
    let words = rejection(file);
    for advice in ["install the version of the other nodes", "quorate init"] {
        assert!(words.contains(advice), "{words}");
    }
    edit(&layout, "\"level\":3", "\"level\":2");
    start_alone(load(file)).unwrap().stop().unwrap();
}

#[test]
fn a_port_in_use_is_named() {
    let (_dir, report) = made(1);
    let taken = TcpListener::bind(&report.nodes[0].http).unwrap();
    let words = rejection(&report.nodes[0].config);
    assert!(
        words.contains(&format!("TCP {} is already in use", report.nodes[0].http)),
        "{words}"
    );
    drop(taken);
    let taken = std::net::UdpSocket::bind(&report.nodes[0].quic).unwrap();
    let words = rejection(&report.nodes[0].config);
    assert!(
        words.contains(&format!("UDP {} is already in use", report.nodes[0].quic)),
        "{words}"
    );
    drop(taken);
    start_alone(load(&report.nodes[0].config))
        .unwrap()
        .stop()
        .unwrap();
}

#[test]
fn a_client_of_another_cluster_is_rejected() {
    let cluster = Cluster::start(3);
    let (_dir, other) = made(1);
    run(async {
        let ours = cluster.client_config();
        let theirs = ClientConfig::load(&other.client).unwrap();
        let stranger = theirs.with(ours.endpoints.clone(), None);
        let error = Client::connect(stranger).await.unwrap_err();
        assert!(!error.is_outcome_unknown());
        assert!(error.to_string().contains("unknown CA"), "{error}");

        let client = Client::connect(ours).await.unwrap();
        client.bucket("b").put("k", "x").await.unwrap();
    });
}

#[test]
fn a_single_node_is_a_cluster() {
    let cluster = Cluster::start(1);
    assert_eq!(cluster.ready(0).status, 200);
    assert_eq!(cluster.put(0, "b/keys/k", "x").status, 204);
    assert_eq!(cluster.get(0, "b/keys/k").body, "x");
}

#[test]
fn a_starting_node_waits_for_all_others_before_it_is_ready() {
    let (_dir, report) = made(3);
    // node-3 never runs, and the others wait a second for it.
    let other = start_alone(load(&report.nodes[1].config)).unwrap();
    let began = Instant::now();
    let node = start_alone(load(&report.nodes[0].config)).unwrap();
    let url = format!("http://{}/readyz", report.nodes[0].http);
    until("node-1 to be ready without node-3", || {
        send_request("GET", &url, &[], "").status == 200
    });
    assert!(began.elapsed() >= Duration::from_secs(1));
    node.stop().unwrap();
    other.stop().unwrap();
}

//! Copies of nodes at other addresses, and `quorate cluster move`.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Cluster, free_base_port, http, is_ok, set_first_feature_level, wait_until};

use crate::common::{assert_says, await_log, run};

const SOON: Duration = Duration::from_secs(60);
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn init(nodes: u16, room: u16) -> Cluster {
    Cluster::init_as(nodes, room, &["--partitions", "8"])
}

/// Starts a cluster, and writes [`KEYS`] to all replicas.
fn start_with_keys(cluster: &mut Cluster) {
    cluster.start_all();
    assert!(wait_until(SOON, || cluster.is_connected()));
    run(cluster, 0, "bucket create b");
    for key in KEYS {
        run(cluster, 0, &format!("put b {key} original --w all"));
    }
}

/// Stops a cluster with keys, and returns it with a copy of all its files. The copy has other
/// ports, and room for one more node.
fn original_and_copy(nodes: u16) -> (Cluster, Cluster) {
    let mut original = init(nodes, 0);
    start_with_keys(&mut original);
    for number in 1..=nodes {
        original.stop_node(number, SOON);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(original.dir().join("cluster"));
    assert!(cp.arg(dir.path()).status().unwrap().success());
    let copy = Cluster::existing(dir, "127.0.0.1", free_base_port(nodes + 1), nodes);
    for number in 1..=nodes {
        change_address(
            &copy,
            number,
            &original.address(number),
            &copy.address(number),
        );
    }
    (original, copy)
}

/// Changes the addresses on which a node listens.
fn change_address(cluster: &Cluster, number: u16, old: &str, new: &str) {
    let path = cluster.node_config(number);
    let text = fs::read_to_string(&path).unwrap();
    assert_says(&text, old);
    fs::write(path, text.replace(old, new)).unwrap();
}

/// Starts a node, and waits until it listens at `address`. It need not become ready.
fn start_at(cluster: &mut Cluster, number: u16, address: &str, arguments: &[&str]) {
    cluster.start_node_as(number, cluster.server(number).args(arguments));
    assert!(wait_until(SOON, || is_ok(&format!(
        "http://{address}/healthz"
    ))));
}

fn start_copy(copy: &mut Cluster, nodes: u16, arguments: &[&str]) {
    for number in 1..=nodes {
        start_at(copy, number, &copy.address(number), arguments);
    }
}

fn move_all_command(copy: &Cluster, nodes: u16) -> String {
    let moves: Vec<String> = (1..=nodes)
        .map(|number| format!("node-{number}={}", copy.address(number)))
        .collect();
    format!("cluster move {}", moves.join(" "))
}

#[track_caller]
fn assert_has_keys(cluster: &Cluster, value: &str) {
    for key in KEYS {
        assert_eq!(cluster.ok(&["get", "b", key, "--r", "all"]).text(), value);
    }
}

/// Waits until a node of the copy was either refused or accepted.
fn await_first_dials(copy: &mut Cluster, number: u16) {
    assert!(wait_until(SOON, || {
        is_ok(&format!("{}/readyz", copy.origin(number)))
            || copy.node(number).log().contains("at its address")
    }));
}

/// Tries to read a key that only the original has, and to delete the common keys.
fn use_copy(original: &Cluster, copy: &Cluster, number: u16) {
    run(original, 0, "put b new secret");
    let read = http().get(copy.url(number, "b", "new")).call().unwrap();
    assert_ne!(read.status(), 200, "the copy has read a new key");
    for key in KEYS {
        let url = format!("{}?w=1&r=1", copy.url(number, "b", key));
        http().delete(url).call().unwrap();
    }
    // A native client would route by the copy's layout, which has the original's addresses.
    let endpoint = copy.address(number);
    let refused = copy.cli(&["delete", "b", "a", "--endpoint", &endpoint]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
    assert_says(&refused.stderr, "quorate cluster move");
}

#[test]
#[ignore = "slow"]
fn a_copy_cannot_read_or_change_the_original_whichever_starts_first() {
    let (mut original, mut copy) = original_and_copy(3);
    // The copy of node 3 starts before node 3, and the copy of node 1 after node 1.
    original.start_node(1);
    original.start_node(2);
    original.await_all();
    let advertised = copy.address(3);
    start_at(&mut copy, 3, &advertised, &["--advertise", &advertised]);
    await_first_dials(&mut copy, 3);
    use_copy(&original, &copy, 3);

    original.start_node(3);
    assert!(wait_until(SOON, || original.is_connected()));
    start_copy(&mut copy, 1, &[]);
    await_first_dials(&mut copy, 1);
    use_copy(&original, &copy, 1);
    use_copy(&original, &copy, 3);

    let refusal = run(&copy, 1, &move_all_command(&copy, 1));
    assert_says(&refusal, "node-1 still responds at its old address");
    assert_has_keys(&original, "original");
    // The warning waits until the copy cannot be mistaken for a node that has restarted.
    assert!(wait_until(SOON, || {
        original.cli(&["status"]).text().contains("Duplicate node")
    }));
}

#[test]
#[ignore = "slow"]
fn a_copy_of_a_single_node_sends_no_client_to_the_original() {
    let (mut original, mut copy) = original_and_copy(1);
    original.start_all();
    start_copy(&mut copy, 1, &[]);
    let status = format!("status --endpoint {}", copy.address(1));
    assert_says(&run(&copy, 1, &status), "duplicate node identity");

    run(&copy, 0, &move_all_command(&copy, 1));
    run(&copy, 0, "delete b a");
    assert_has_keys(&original, "original");

    // Neither configuration can move the node of the other cluster, or be redirected to it.
    for (own, other) in [(&original, &copy), (&copy, &original)] {
        let refusal = run(own, 1, &move_all_command(other, 1));
        assert_says(&refusal, "another copy of this cluster");
    }
    assert_has_keys(&original, "original");
}

#[test]
#[ignore = "slow"]
fn a_copy_of_a_joining_node_is_refused() {
    let mut cluster = init(1, 2);
    start_with_keys(&mut cluster);
    let _ = cluster.enroll_as(2, &[]);
    let elsewhere = cluster.address(3);
    change_address(&cluster, 2, &cluster.address(2), &elsewhere);
    start_at(&mut cluster, 2, &elsewhere, &["--advertise", &elsewhere]);
    await_log(cluster.node(1), "refused peer connection", 1);
    let read = http().get(cluster.url(3, "b", "a")).call().unwrap();
    assert_eq!(read.status(), 503);
}

#[test]
#[ignore = "slow"]
fn a_moved_node_rejoins_through_the_command() {
    let mut cluster = init(3, 1);
    start_with_keys(&mut cluster);
    let old = cluster.address(3);
    let new = cluster.address(4);
    cluster.stop_node(3, SOON);
    let command = format!("cluster move node-3={new}");
    assert_says(&run(&cluster, 1, &command), "no node at the new address");

    change_address(&cluster, 3, &old, &new);
    start_at(&mut cluster, 3, &new, &[]);
    await_log(cluster.node(3), "run `quorate cluster move`", 1);
    assert_says(&run(&cluster, 0, &command), "Layout version 2 is active");
    assert_has_keys(&cluster, "original");
    let client = fs::read_to_string(cluster.client_config()).unwrap();
    assert!(client.contains(&new) && !client.contains(&old), "{client}");
    assert_says(&run(&cluster, 0, &command), "Layout version 2 is active");

    // One process has both of these addresses.
    let by_name = new.replace("127.0.0.1", "localhost");
    let renamed = run(&cluster, 0, &format!("cluster move node-3={by_name}"));
    assert_says(&renamed, "Layout version 3 is active");
    assert_has_keys(&cluster, "original");
}

/// Returns the source ports of the datagrams that these sockets have received since the last call.
fn source_ports(sockets: &[UdpSocket]) -> Vec<u16> {
    let mut ports = Vec::new();
    for socket in sockets {
        while let Ok((_, source)) = socket.recv_from(&mut [0; 2048]) {
            ports.push(source.port());
        }
    }
    ports
}

#[test]
#[ignore = "slow"]
fn moving_all_nodes_separates_a_copy_and_never_contacts_the_old_addresses() {
    let (mut original, mut copy) = original_and_copy(3);
    let old_addresses = [1, 2, 3].map(|number| original.address(number));
    let sockets = old_addresses.clone().map(|address| {
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });
    let seeds = ["--seeds", &old_addresses.join(",")];
    start_copy(&mut copy, 3, &seeds);
    // Discard the dials of the nodes, which cannot know of the move yet.
    source_ports(&sockets);
    run(&copy, 0, &move_all_command(&copy, 3));
    for port in source_ports(&sockets) {
        let source = format!("127.0.0.1:{port}");
        let is_node = (1..=3).any(|number| copy.address(number) == source);
        assert!(is_node, "the command has contacted an old address");
    }

    copy.kill_nodes(&[1, 2, 3]);
    source_ports(&sockets);
    start_copy(&mut copy, 3, &seeds);
    assert!(wait_until(SOON, || copy.is_connected()));
    run(&copy, 0, "cluster refresh");
    assert_has_keys(&copy, "original");
    assert_eq!(source_ports(&sockets), [0; 0]);

    // A new node must find the copy, and not the original.
    let enrolled = copy.enroll_as(4, &[]).with_file_name("layout.json");
    assert_says(&fs::read_to_string(enrolled).unwrap(), &copy.address(1));

    // A node on an empty disk knows only the old addresses, where the original runs again.
    drop(sockets);
    original.start_all();
    copy.stop_node(3, SOON);
    fs::remove_dir_all(copy.data_dir(3)).unwrap();
    copy.start_node(3);
    copy.await_all();
    assert!(wait_until(SOON, || copy.is_connected()));
    for key in KEYS {
        run(&copy, 0, &format!("delete b {key}"));
    }
    assert_has_keys(&original, "original");
}

#[test]
#[ignore = "slow"]
fn the_upgrade_to_level_2_prints_the_move_of_an_advertised_node() {
    let mut cluster = init(3, 1);
    set_first_feature_level(&cluster.dir().join("cluster"));
    start_with_keys(&mut cluster);
    let new = cluster.address(4);
    cluster.stop_node(3, SOON);
    change_address(&cluster, 3, &cluster.address(3), &new);
    start_at(&mut cluster, 3, &new, &["--advertise", &new]);
    for number in [1, 2, 4] {
        cluster.await_metric(number, "quorate_peers_up", |up| up == 2);
    }

    let refusal = run(&cluster, 1, "cluster upgrade");
    assert_says(&refusal, &format!("quorate cluster move 'node-3={new}'"));
    run(&cluster, 0, &format!("cluster move node-3={new}"));
    assert_says(&run(&cluster, 0, "cluster upgrade"), "feature level 2");
    assert_has_keys(&cluster, "original");

    // From now on, `advertise` no longer moves a node.
    let old = cluster.address(3);
    cluster.stop_node(3, SOON);
    change_address(&cluster, 3, &new, &old);
    start_at(&mut cluster, 3, &old, &["--advertise", &old]);
    await_log(cluster.node(3), "ignoring `advertise`", 1);
    await_log(cluster.node(3), "node not found at its address", 1);
}

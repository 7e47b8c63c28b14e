//! The addresses that the nodes of a process share, and the rules that apply to them.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use quorate_rocks::RocksEngine;
use quorate_server::{ConfigError, Machine, NodeConfig, init_with_nodes};
use tempfile::TempDir;

use crate::common::{edit, plans, send_request, until};

/// Creates a cluster of one machine, and returns its file. Both nodes also have their own address.
fn machine() -> (TempDir, PathBuf) {
    let mut nodes = plans(2);
    for node in &mut nodes {
        node.machine = Some("machine-1".to_owned());
        node.zone = "machine-1".to_owned();
    }
    let dir = tempfile::tempdir().unwrap();
    let report = init_with_nodes(&dir.path().join("cluster"), nodes).unwrap();
    quorate_tests::add_node_ports(&dir.path().join("cluster"));
    (dir, report.nodes[0].config.clone())
}

fn load(file: &Path, flags: &[(&str, &str)]) -> Result<Vec<NodeConfig>, ConfigError> {
    let flags = flags
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()));
    NodeConfig::load_all(file, [], flags.collect::<BTreeMap<_, _>>())
}

fn status(address: SocketAddr, path: &str) -> u16 {
    send_request("GET", &format!("http://{address}{path}"), &[], "").status
}

#[test]
fn unsafe_or_ambiguous_addresses_are_rejected() {
    let (_dir, file) = machine();
    let error = |flags: &[(&str, &str)]| load(&file, flags).unwrap_err().to_string();
    for key in [
        "machine_http_listen",
        "machine_admin_listen",
        "machine_redis_listen",
    ] {
        let error = error(&[(key, "0.0.0.0:6000")]);
        assert!(error.contains(key) && error.contains("insecure"), "{error}");
    }
    let taken = load(&file, &[]).unwrap()[1].frontends.addresses.http;
    let taken = taken.unwrap().to_string();
    let in_use = error(&[("machine_redis_listen", &taken)]);
    assert!(in_use.contains("http_listen of node-2"), "{in_use}");

    let shared = [("machine_http_listen", "127.0.0.1:6000")];
    let open = "http_authentication = \"none\"";
    edit(&file, "[nodes.node-2]", &format!("[nodes.node-2]\n{open}"));
    let differs = error(&shared);
    assert!(differs.contains("share a machine address"), "{differs}");
    load(&file, &[("machine_http_listen", "none")]).unwrap();

    edit(&file, open, "machine_redis_listen = \"127.0.0.1:6001\"");
    let misplaced = error(&shared);
    assert!(misplaced.contains("above the [nodes.NAME]"), "{misplaced}");
}

#[test]
fn nodes_of_two_clusters_cannot_share_an_address() {
    let (_first_dir, first) = machine();
    let (_second_dir, second) = machine();
    let flags = [("machine_http_listen", "127.0.0.1:0")];
    let nodes = vec![
        load(&first, &flags).unwrap().remove(0),
        load(&second, &flags).unwrap().remove(1),
    ];
    let error = Machine::start(&RocksEngine, nodes).unwrap_err().to_string();
    assert!(error.contains("different clusters"), "{error}");
}

#[test]
fn a_machine_address_has_its_own_routes_and_is_exclusive() {
    let (_dir, file) = machine();
    let flags = [
        ("machine_http_listen", "127.0.0.1:0"),
        ("machine_admin_listen", &quorate_tests::free_address()),
        ("http_authentication", "none"),
    ];
    let nodes = Machine::start(&RocksEngine, load(&file, &flags).unwrap()).unwrap();
    let own = nodes.nodes()[0].addresses().http.unwrap();
    until("readiness", || status(own, "/readyz?all") == 200);
    let http = nodes.addresses().http.unwrap();
    let admin = nodes.addresses().admin.unwrap();
    assert_eq!(
        [http, admin, own].map(|at| status(at, "/metrics")),
        [403, 200, 200]
    );
    assert_eq!(
        [http, admin, own].map(|at| status(at, "/v1/buckets")),
        [200, 403, 200]
    );

    let (_second_dir, second) = machine();
    let configs = load(&second, &[("machine_http_listen", &http.to_string())]).unwrap();
    let data = configs[0].data_dir.join("db");
    let error = Machine::start(&RocksEngine, configs)
        .unwrap_err()
        .to_string();
    assert!(error.contains("already in use"), "{error}");
    assert!(!data.exists());
}

#[test]
fn an_address_refuses_connections_while_none_of_its_nodes_runs() {
    let (_dir, file) = machine();
    let flags = [("machine_http_listen", "127.0.0.1:0")];
    let mut machine = Machine::start(&RocksEngine, load(&file, &flags).unwrap()).unwrap();
    let shared = machine.addresses().http.unwrap();
    let own = |position: usize| machine.nodes()[position].addresses().http.unwrap();
    let (first, second) = (own(0), own(1));
    let is_refused = |address| TcpStream::connect(address).is_err();

    machine.stop_node("node-1").unwrap();
    until("the node's port to close", || is_refused(first));
    assert_eq!([shared, second].map(|at| status(at, "/healthz")), [200; 2]);
    let url = format!("http://{second}/readyz?all");
    let all = send_request("GET", &url, &[], "");
    assert!(all.body.contains("node-1: not running"), "{all:?}");

    machine.stop_node("node-2").unwrap();
    until("the machine's port to close", || is_refused(shared));
}

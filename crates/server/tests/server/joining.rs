//! The files of nodes that join a cluster, and certificates for nodes that have lost theirs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_ring::{NodeId, NodeSpec};
use quorate_server::{
    Container, EnrollOptions, InitOptions, NodeConfig, enroll, init, init_with_nodes,
    issue_node_certificate,
};
use quorate_transport::Certificate;

use crate::common::{Cluster, edit, load, made, send_request, until};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn enroll_assigns_each_id_and_name_once() {
    let (dir, _) = made(2);
    let cluster = dir.path().join("cluster");
    let named = |name: &str| EnrollOptions {
        name: Some(name.to_owned()),
        ..EnrollOptions::default()
    };
    let rejected = |options: &EnrollOptions| enroll(&cluster, options).unwrap_err().to_string();
    let enrolled = enroll(&cluster, &EnrollOptions::default()).unwrap();
    assert_eq!(enrolled.name, "node-3");
    load(&enrolled.config).check().unwrap();
    // The files of a node may be moved to its host.
    std::fs::remove_dir_all(cluster.join("node-3")).unwrap();
    std::fs::remove_file(&enrolled.config).unwrap();
    let attic = enroll(&cluster, &named("attic")).unwrap();
    let checked = load(&attic.config).check().unwrap().to_string();
    assert!(checked.contains("(id 4)"), "{checked}");
    assert_eq!(
        enroll(&cluster, &EnrollOptions::default()).unwrap().name,
        "node-5"
    );
    for (wrong, says) in [
        ("attic", "is already taken"),
        ("node-3", "is already taken"),
        ("../up", "invalid node name"),
    ] {
        let why = rejected(&named(wrong));
        assert!(why.contains(says), "{why}");
    }
    for (host, says) in [
        ("db1:7401", "without a port"),
        ("0.0.0.0", "wildcard address"),
    ] {
        let why = rejected(&EnrollOptions {
            host: Some(host.to_owned()),
            ..EnrollOptions::default()
        });
        assert!(why.contains(says), "{why}");
    }

    let ca = cluster.join("ca");
    let new = dir.path().join("new");
    issue_node_certificate(&ca, "attic", 0, HOUR, &new).unwrap();
    let why = issue_node_certificate(&ca, "cellar", 0, HOUR, &new)
        .unwrap_err()
        .to_string();
    assert!(why.contains("node-1, node-2, node-3, attic"), "{why}");
    std::fs::remove_dir_all(ca.join("nodes")).unwrap();
    let why = rejected(&EnrollOptions::default());
    assert!(why.contains("failed to read node registry"), "{why}");
}

#[test]
fn the_id_of_a_node_in_a_container_is_the_number_in_its_name() {
    let (dir, report) = made(2);
    let cluster = dir.path().join("cluster");
    let prepare = |name: &str| {
        let to = dir.path().join(format!("volume of {name}"));
        std::fs::create_dir(&to).unwrap();
        let made = Container::new(&cluster, name, &format!("{name}.nodes"), Some("a"));
        made.map(|made| {
            made.write_nodes(&to, &[0]).unwrap();
            (made.nodes[0].clone(), made.is_founder, to)
        })
    };
    for wrong in ["attic", "pod-2", "node-0"] {
        let why = prepare(wrong).unwrap_err().to_string();
        assert!(why.contains("must end with an unused node id"), "{why}");
    }
    let (node, is_first, to) = prepare("node-7").unwrap();
    assert_eq!((node.id, &*node.zone, is_first), (NodeId(7), "a", false));
    load(&to.join("node-7.toml")).check().unwrap();

    // The first layout describes this node.
    let (node, is_first, to) = prepare("node-2").unwrap();
    assert_eq!((&node.quic, is_first), (&report.nodes[1].quic, true));
    load(&to.join("node-2.toml")).check().unwrap();
}

/// Creates the cluster directory for three pods with `count` nodes each.
fn init_pods(dir: &Path, count: u16) -> PathBuf {
    let options = InitOptions {
        nodes: 3 * count,
        nodes_per_machine: count,
        hosts: (1..=3).map(|pod| format!("node-{pod}.nodes")).collect(),
        ..InitOptions::default()
    };
    let cluster = dir.join(format!("cluster-{count}"));
    init(&cluster, &options).unwrap();
    cluster
}

fn pod(cluster: &Path, number: u64) -> Container {
    let name = format!("node-{number}");
    Container::new(cluster, &name, &format!("{name}.nodes"), None).unwrap()
}

#[test]
fn a_container_runs_as_many_nodes_as_a_machine_of_the_layout() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = init_pods(dir.path(), 2);
    for number in 1..=5 {
        let container = pod(&cluster, number);
        assert_eq!(container.is_founder, number <= 3);
        let volume = tempfile::tempdir().unwrap();
        container.write_nodes(volume.path(), &[0, 5]).unwrap();
        let file = volume.path().join(format!("node-{number}.toml"));
        let configs = NodeConfig::load_all(&file, [], BTreeMap::new()).unwrap();
        assert_eq!((configs.len(), container.nodes.len()), (2, 2));
        for (index, (id, generation)) in [(2 * number - 1, 0), (2 * number, 5)].iter().enumerate() {
            let node = &container.nodes[index];
            assert_eq!(node.name, format!("node-{id}"));
            assert_eq!(node.quic, format!("node-{number}.nodes:{}", 7400 + id));
            assert_eq!(node.machine_name(), format!("machine-{number}"));
            assert_eq!(node.zone, node.machine_name());
            let config = configs.iter().find(|c| c.name == node.name).unwrap();
            config.check().unwrap();
            assert_eq!(node.http, "127.0.0.1:7400");
            assert_eq!(config.machine.http, node.http.parse().ok());
            assert!(config.frontends.addresses.is_empty());
            let certificate = Certificate::read(&config.certificate).unwrap();
            assert_eq!(certificate.name.generation, *generation);
        }
    }
    let seeds = [
        "1.nodes:7401",
        "3.nodes:7405",
        "1.nodes:7402",
        "3.nodes:7406",
    ];
    assert_eq!(pod(&cluster, 2).seeds(), seeds.map(|s| format!("node-{s}")));

    for wrong in ["attic", "node-0", "node-18446744073709551615"] {
        let error = Container::new(&cluster, wrong, "h", None).err().unwrap();
        assert!(error.to_string().contains("machine number"), "{error}");
    }
}

#[test]
fn a_container_rejects_unequal_machines() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = init_pods(dir.path(), 2);
    let mut nodes: Vec<NodeSpec> = (1..=3).flat_map(|n| pod(&cluster, n).nodes).collect();
    nodes.pop();
    let unequal = dir.path().join("unequal");
    init_with_nodes(&unequal, nodes).unwrap();
    let error = Container::new(&unequal, "node-1", "h", None).err().unwrap();
    let error = error.to_string();
    assert!(
        error.contains("2 on machine-1, but 1 on machine-3"),
        "{error}"
    );
}

#[test]
fn a_container_updates_all_nodes_of_its_own_volume_or_none() {
    let dir = tempfile::tempdir().unwrap();
    let container = pod(&init_pods(dir.path(), 2), 1);
    let volume = tempfile::tempdir().unwrap();
    let volume = volume.path();
    container.write_nodes(volume, &[0, 0]).unwrap();
    let trusted = ["node-1/ca.pem", "node-2/ca.pem"].map(|file| volume.join(file));
    for file in &trusted {
        std::fs::write(file, "outdated").unwrap();
    }
    let is_outdated = |file: &PathBuf| std::fs::read_to_string(file).unwrap() == "outdated";

    for count in [1, 3] {
        let other = pod(&init_pods(dir.path(), count), 1);
        let error = other.renew(volume).unwrap_err().to_string();
        assert!(error.contains("node count mismatch: 2 in"), "{error}");
    }
    let certificate = volume.join("node-2/node.pem");
    let own = std::fs::read(&certificate).unwrap();
    std::fs::copy(volume.join("node-1/node.pem"), &certificate).unwrap();
    let error = container.renew(volume).unwrap_err().to_string();
    assert!(error.contains("identity mismatch"), "{error}");
    assert!(trusted.iter().all(is_outdated));

    std::fs::write(&certificate, own).unwrap();
    container.renew(volume).unwrap();
    assert!(!trusted.iter().any(is_outdated));
}

#[test]
fn a_new_node_is_not_more_open_than_the_others() {
    let (dir, report) = made(2);
    let cluster = dir.path().join("cluster");
    let add = |node: usize, lines: &str| {
        let file = &report.nodes[node].config;
        let text = std::fs::read_to_string(file).unwrap();
        std::fs::write(file, format!("{lines}\n{text}")).unwrap();
    };
    add(
        0,
        "http_authentication = \"none\"\nhttp_insecure = true\nhttp_hosts = [\"a.lan\", \"b\"]",
    );
    let load = |file: &Path| NodeConfig::load(file, [], BTreeMap::new()).unwrap();
    let enrolled = enroll(&cluster, &EnrollOptions::default()).unwrap();
    assert!(
        load(&enrolled.config).frontends.access.requires_token,
        "one node needs tokens by default"
    );

    add(1, "http_authentication = \"token\"\nmax_siblings = 8");
    let enrolled = enroll(&cluster, &EnrollOptions::default()).unwrap();
    let config = load(&enrolled.config);
    assert!(
        config.frontends.access.requires_token,
        "one node needs tokens"
    );
    assert_eq!(config.frontends.access.hosts, ["a.lan", "b"]);
    assert_eq!(config.max_siblings, 8);
    let text = std::fs::read_to_string(&enrolled.config).unwrap();
    assert!(!text.contains("http_insecure"), "{text}");

    for node in ["node-1", "node-2", "node-3", "node-4"] {
        std::fs::remove_file(cluster.join(format!("{node}.toml"))).unwrap();
    }
    let rejected = enroll(&cluster, &EnrollOptions::default()).unwrap_err();
    assert!(
        rejected.to_string().contains("no node configuration"),
        "{rejected}"
    );
}

#[test]
fn an_invalid_ca_is_rejected_before_the_start() {
    let (dir, report) = made(1);
    let (other, _) = self::made(1);
    let file = &report.nodes[0].config;
    let says = |ca_dir: &Path, words: &str| {
        let key = format!("ca_dir = {ca_dir:?}\nlayout = ");
        edit(file, "layout = ", &key);
        let checked = load(file).check().map(|checked| checked.to_string());
        let said = checked.unwrap_or_else(|error| error.to_string());
        assert!(said.contains(words), "{said}");
        edit(file, &key, "layout = ");
    };
    says(dir.path(), "ca.pem does not exist");
    says(
        &other.path().join("cluster/ca"),
        "CA belongs to a different cluster",
    );
    says(
        &dir.path().join("cluster/ca"),
        "renews all node certificates",
    );
}

#[test]
fn a_running_node_uses_a_certificate_that_replaces_its_own() {
    let cluster = Cluster::start(1);
    let own = cluster.config(0).with_extension("");
    let ca = own.with_file_name("ca");
    let ends = |cluster: &Cluster| {
        let url = format!("http://{}/metrics", cluster.report.nodes[0].http);
        let metrics = send_request("GET", &url, &[], "").body;
        let name = "quorate_certificate_expiration_timestamp_seconds ";
        let line = metrics.lines().find_map(|line| line.strip_prefix(name));
        line.expect("it tells").parse::<u64>().unwrap()
    };
    let before = ends(&cluster);
    for file in ["node.pem", "node.key"] {
        std::fs::remove_file(own.join(file)).unwrap();
    }
    issue_node_certificate(&ca, "node-1", 0, HOUR, &own).unwrap();
    assert!(issue_node_certificate(&ca, "node-1", 0, HOUR, &own).is_err());
    cluster.node(0).reload();
    until("the node to use the new certificate", || {
        ends(&cluster) < before
    });
}

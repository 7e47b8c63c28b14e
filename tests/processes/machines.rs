//! Machines with several nodes: one process runs all nodes of a machine, and its loss is one event.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::Duration;

use quorate_tests::changes::complete;
use quorate_tests::{Cluster, http, quorate_command, wait_until};
use serde_json::Value;

use crate::common::assert_says;

const SOON: Duration = Duration::from_secs(60);

/// Starts the process of a machine: nodes 1 and 2 are on the first, nodes 3 and 4 on the second.
fn start_machine(cluster: &mut Cluster, machine: u16) {
    let config = cluster
        .client_config()
        .with_file_name(format!("machine-{machine}.toml"));
    let mut server = quorate_command();
    server.args(["server", "--config"]).arg(config);
    cluster.start_node_as(2 * machine - 1, &mut server);
}

/// A failed disk or a file error affects one node. Its colocated nodes keep running, and it
/// restarts once its files are repaired.
#[test]
#[ignore = "slow"]
fn a_corrupt_file_does_not_stop_colocated_nodes() {
    let mut cluster = Cluster::init_as(4, 0, &["--nodes-per-machine", "2"]);
    start_machine(&mut cluster, 1);
    start_machine(&mut cluster, 2);
    (1..=4).for_each(|node| cluster.await_node(node));
    let url = cluster.url(2, "b", "k");
    let put = http().put(format!("{url}?w=all")).send("value");
    assert_eq!(put.expect("a response").status(), 204);
    cluster.kill_node(1);

    let data = cluster.data_dir(2);
    std::fs::write(data.join("db/CURRENT"), "garbage").expect("a writable file");
    start_machine(&mut cluster, 1);
    cluster.await_node(1);
    let failed = |cluster: &Cluster| cluster.metric(1, "quorate_failed_colocated_nodes");
    let is_named = || {
        let parts = ["node_failed", r#"["node-2"]"#, "node-2/data is corrupt"];
        let is_it = |warning: &String| parts.iter().all(|part| warning.contains(part));
        warnings(&cluster).iter().any(is_it)
    };
    assert!(wait_until(SOON, is_named), "{:?}", warnings(&cluster));
    assert!(wait_until(SOON, || failed(&cluster) == Some(1)));

    // The others keep running even if its port is in use when the node retries.
    let port = TcpListener::bind(cluster.address(2)).expect("the node does not run");
    std::fs::rename(&data, data.with_extension("corrupt")).expect("moved away");
    let is_in_use = |warning: &String| warning.contains("in use");
    assert!(wait_until(SOON, || warnings(&cluster)
        .iter()
        .any(is_in_use)));
    drop(port);
    cluster.await_node(2);
    let get = || http().get(format!("{url}?r=1&sloppy=false")).call();
    assert!(wait_until(SOON, || get().is_ok_and(|reply| reply.status() == 200)));
    assert!(wait_until(SOON, || warnings(&cluster).is_empty()));
    assert!(wait_until(SOON, || failed(&cluster) == Some(0)));
    assert_eq!(
        cluster.node(1).status(),
        None,
        "it is still the same process"
    );
}

/// The warnings of `quorate status`, each as JSON text.
fn warnings(cluster: &Cluster) -> Vec<String> {
    let status = cluster.ok(&["status", "-o", "json"]).json();
    let warnings = status["warnings"].as_array().expect("a list");
    warnings.iter().map(ToString::to_string).collect()
}

#[test]
#[ignore = "slow"]
fn the_loss_of_a_machine_with_two_nodes_is_one_event() {
    let mut cluster = Cluster::init_as(6, 0, &["--nodes-per-machine", "2"]);
    let layout = cluster.client_config().with_file_name("layout.json");
    let layout = std::fs::read_to_string(layout).expect("the layout");
    let layout: Value = serde_json::from_str(&layout).expect("valid JSON");
    for replicas in layout["replica_lists"]["local"]
        .as_array()
        .expect("partitions")
    {
        let nodes = layout["nodes"].as_array().expect("nodes").iter();
        let replicas = replicas.as_array().expect("a list of ids");
        let machines: BTreeSet<String> = nodes
            .filter(|node| replicas.contains(&node["id"]))
            .map(|n| n["machine"].to_string())
            .collect();
        assert_eq!(machines.len(), 3, "{replicas:?}");
    }

    for machine in 1..=3 {
        start_machine(&mut cluster, machine);
    }
    (1..=6).for_each(|node| cluster.await_node(node));
    assert!(wait_until(SOON, || warnings(&cluster).is_empty()));
    let agent = http();
    let put = |node: u16, key: &str| {
        let url = cluster.url(node, "b", key);
        agent.put(&url).send("value").expect("a response").status()
    };
    for number in 0..60 {
        assert_eq!(put(number % 6 + 1, &format!("before-{number}")), 204);
    }

    // The zone is that of the machine, so all of its nodes move.
    let staged = cluster
        .cli(&["cluster", "relocate", "node-2", "--zone", "rack"])
        .expect(0);
    assert_eq!(
        staged.text(),
        "Staged: machine-1 (2 nodes) changes to zone rack.\n"
    );
    cluster.ok(&["cluster", "revert"]);

    cluster.kill_node(3);
    let put = |node: u16, key: &str| {
        let url = cluster.url(node, "b", key);
        agent.put(&url).send("value").expect("a response").status()
    };
    let get = |node: u16, key: &str| {
        let url = cluster.url(node, "b", key);
        agent.get(&url).call().expect("a response").status()
    };
    for number in 0..60 {
        let node = [1, 2, 5, 6][number % 4];
        assert_eq!(get(node, &format!("before-{number}")), 200);
        assert_eq!(put(node, &format!("after-{number}")), 204);
    }
    let is_one_problem = || matches!(&warnings(&cluster)[..], [one] if one.contains("machine-2"));
    assert!(
        wait_until(Duration::from_secs(20), is_one_problem),
        "{:?}",
        warnings(&cluster)
    );

    start_machine(&mut cluster, 2);
    (3..=4).for_each(|node| cluster.await_node(node));
    let is_well = || warnings(&cluster).is_empty();
    assert!(wait_until(Duration::from_secs(20), is_well));
    cluster.node(1).stop(Duration::from_secs(20));
}

#[test]
#[ignore = "slow"]
fn a_machine_with_most_nodes_is_reported_and_its_loss_leaves_the_others_ready() {
    let mut cluster = Cluster::init_as(3, 4, &["--partitions", "16"]);
    cluster.start_all();
    let dir = cluster.dir().join("cluster").display().to_string();
    cluster.ok(&["enroll", &dir, "--nodes", "4", "--machine", "large"]);
    let mut server = quorate_command();
    server.args(["server", "--config", &format!("{dir}/large.toml")]);
    cluster.start_node_as(4, &mut server);
    (4..=7).for_each(|node| cluster.await_node(node));
    cluster.ok(&["cluster", "join", &format!("{dir}/large.json")]);

    let warning = "warning[machine_required]: Losing machine large would block layout changes";
    assert_says(cluster.ok(&["cluster", "plan"]).text(), warning);
    complete(&cluster);
    assert_says(
        cluster.cli(&["status", "--check"]).expect(1).text(),
        warning,
    );

    cluster.kill_node(4);
    let agent = http();
    for node in 1..=3 {
        cluster.await_metric(node, "quorate_peers_up", |peers| peers == 2);
        let url = cluster.url(node, "b", "k");
        let put = || agent.put(&url).send("value").expect("a response").status();
        assert!(wait_until(SOON, || put() == 204));
        let readyz = format!("{}/readyz", cluster.origin(node));
        let ready = || agent.get(&readyz).call().expect("a response").status();
        assert!(wait_until(SOON, || ready() == 200));
    }
}

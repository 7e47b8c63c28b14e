//! Nodes in containers: `quorate prepare` makes their files, and lets further nodes join.
//!
//! Each node has a directory of its own, as in the volume of its container. The commands are those
//! of `scripts/deploy/kubernetes/quorate.yaml`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::changes::{apply, is_done};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, Process, free_address, http, quorate_command, run, wait_until};

/// The directory with the node's files, which `quorate prepare` creates.
fn files(cluster: &Cluster, node: u16) -> PathBuf {
    cluster.dir().join(format!("volume-{node}/node"))
}

/// The init container of a pod.
fn prepare(cluster: &Cluster, node: u16) -> Command {
    let mut prepare = quorate_command();
    prepare
        .arg("prepare")
        .arg(cluster.dir().join("secret"))
        .arg(files(cluster, node))
        .arg(format!("--name=node-{node}"))
        .arg("--client-dir")
        .arg(cluster.dir().join(format!("memory-{node}")))
        .args(["--host=127.0.0.1", "--zone="]);
    prepare
}

/// The container with the node.
fn start(cluster: &mut Cluster, node: u16) {
    let config = files(cluster, node).join(format!("node-{node}.toml"));
    let mut server = quorate_command();
    server.args(["server", "--config"]).arg(config);
    cluster.start_node_as(node, &mut server);
}

/// Copies the files that the Secret contains, and creates an empty volume per pod.
fn create_secret_and_volumes(cluster: &Cluster, pods: u16) {
    let made = cluster.dir().join("cluster");
    let secret = cluster.dir().join("secret");
    fs::create_dir(&secret).expect("a directory");
    for file in [
        "layout.json",
        "ca/ca.pem",
        "ca/ca.key",
        "ca/ca.conf",
        "ca/secret",
    ] {
        let name = file.rsplit('/').next().expect("a name");
        fs::copy(made.join(file), secret.join(name)).expect("a copy");
    }
    for pod in 1..=pods {
        fs::create_dir(cluster.dir().join(format!("volume-{pod}"))).expect("a directory");
    }
}

/// The names of the nodes in the current layout.
fn members(cluster: &Cluster) -> Vec<String> {
    let plan = cluster
        .ok(&["cluster", "plan", "--nodes", "-o", "json"])
        .json();
    let nodes = plan["nodes"].as_array().expect("a list of nodes");
    let names = nodes.iter().map(|node| node["name"].as_str());
    names.map(|name| name.expect("a name").to_owned()).collect()
}

fn is_at_rest(cluster: &Cluster) -> bool {
    let progress = cluster.cli(&["cluster", "progress", "-o", "json"]);
    progress.code == Some(0) && progress.json()["stage"] == "done"
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn nodes_join_by_themselves_and_can_return_after_they_have_left() {
    let mut cluster = Cluster::init_with_capacity(3, 2);
    create_secret_and_volumes(&cluster, 5);
    for node in 1..=3 {
        let _ = run(&mut prepare(&cluster, node)).expect(0);
        start(&mut cluster, node);
    }
    // Nothing that `prepare` writes lets a node found the cluster.
    let waiting = cluster.cli(&["ready", "--timeout", "3s"]).expect(1);
    assert!(
        waiting.stderr.contains("quorate create-cluster"),
        "{waiting:?}"
    );
    let mut found = quorate_command();
    found
        .args(["create-cluster", "--config"])
        .arg(files(&cluster, 1).join("node-1.toml"));
    let _ = run(&mut found).expect(0);
    cluster.await_all();
    let url = cluster.url(1, "b", "key");
    let _ = http().put(&url).send("value").expect("a response");

    // Two nodes join at the same time. The second one waits until the first one has its data.
    let mut joining = vec![4, 5];
    let mut commands = [4, 5].map(|node| {
        let name = format!("prepare-{node}");
        Process::start(&mut prepare(&cluster, node), cluster.dir(), &name)
    });
    while !joining.is_empty() {
        let mut ended = None;
        assert!(wait_until(BOUND, || {
            let mut ends = |node: &u16| commands[usize::from(*node) - 4].status().is_some();
            ended = joining.iter().position(&mut ends);
            ended.is_some()
        }));
        start(&mut cluster, joining.remove(ended.expect("a position")));
    }
    cluster.await_all();
    assert!(wait_until(BOUND, || is_at_rest(&cluster)));
    let all = ["node-1", "node-2", "node-3", "node-4", "node-5"];
    assert_eq!(members(&cluster), all);

    // A container that starts again changes nothing, even if its node has left.
    cluster.ok(&["cluster", "leave", "node-5"]);
    let version = apply(&cluster);
    assert!(wait_until(BOUND, || is_done(&cluster, version)));
    cluster.kill_node(5);
    let _ = run(&mut prepare(&cluster, 5)).expect(0);
    assert_eq!(members(&cluster), all[..4]);

    // With an empty volume, the node joins again.
    fs::remove_dir_all(files(&cluster, 5)).expect("the files are removed");
    let _ = run(&mut prepare(&cluster, 5)).expect(0);
    start(&mut cluster, 5);
    cluster.await_all();
    assert!(wait_until(BOUND, || is_at_rest(&cluster)));
    assert_eq!(members(&cluster), all);
    let url = cluster.url(5, "b", "key") + "?r=all";
    let found = http().get(&url).call().expect("a response");
    assert_eq!(found.into_body().read_to_string().expect("a text"), "value");
}

/// Starts a pod with several nodes, and returns the address that stands for its port 8080.
fn start_machine(cluster: &mut Cluster, pod: u16) -> String {
    let address = free_address();
    let config = files(cluster, pod).join(format!("node-{pod}.toml"));
    let mut server = quorate_command();
    server.args(["server", "--config"]).arg(config);
    cluster.start_node_as(pod, server.env("QUORATE_HTTP_LISTEN", &address));
    address
}

/// Waits for the readiness probe of a pod.
fn await_pod(address: &str) {
    let probe = format!("http://{address}/readyz?all");
    assert!(wait_until(BOUND, || {
        let response = http().get(&probe).call();
        response.is_ok_and(|response| response.status() == 200)
    }));
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_pod_with_several_nodes_joins_as_one_machine_and_survives_a_lost_volume() {
    let mut cluster = Cluster::init_as(6, 2, &["--nodes-per-machine", "2"]);
    create_secret_and_volumes(&cluster, 4);
    let mut addresses = Vec::new();
    for pod in 1..=3 {
        let _ = run(&mut prepare(&cluster, pod)).expect(0);
        addresses.push(start_machine(&mut cluster, pod));
    }
    let mut found = quorate_command();
    found
        .args(["create-cluster", "--config"])
        .arg(files(&cluster, 1).join("node-1.toml"))
        .env("QUORATE_HTTP_LISTEN", &addresses[0]);
    let _ = run(&mut found).expect(0);
    for address in &addresses {
        await_pod(address);
    }
    cluster.ok(&["put", "b", "key", "value"]);

    let start_with_empty_volume = |cluster: &mut Cluster, pod| {
        let _ = run(&mut prepare(cluster, pod)).expect(0);
        let address = start_machine(cluster, pod);
        await_pod(&address);
        assert!(wait_until(BOUND, || is_at_rest(cluster)));
        let url = format!("http://{address}/v1/buckets/b/keys/key");
        let found = http().get(&url).call().expect("a response");
        assert_eq!(found.into_body().read_to_string().expect("a text"), "value");
    };
    let lose_volume = |cluster: &mut Cluster, pod| {
        cluster.kill_node(pod);
        fs::remove_dir_all(files(cluster, pod)).expect("the files are removed");
    };
    let all: Vec<String> = (1..=8).map(|id| format!("node-{id}")).collect();
    start_with_empty_volume(&mut cluster, 4);
    assert_eq!(members(&cluster), all);

    // A node that has left alone returns with a new certificate, in its machine's current zone.
    cluster.ok(&["cluster", "relocate", "node-7", "--zone", "other"]);
    cluster.ok(&["cluster", "leave", "node-8"]);
    let version = apply(&cluster);
    assert_eq!(version, 3, "the pod joined with one layout change");
    assert!(wait_until(BOUND, || is_done(&cluster, version)));
    lose_volume(&mut cluster, 4);
    start_with_empty_volume(&mut cluster, 4);
    assert_eq!(members(&cluster), all);

    lose_volume(&mut cluster, 2);
    start_with_empty_volume(&mut cluster, 2);
    assert_eq!(members(&cluster), all);
}

/// A copy of the files of `quorate init` contains the founding marker, but it is invalid there.
#[test]
fn only_an_operator_starts_a_single_node_from_a_copy() {
    let mut cluster = Cluster::init(1);
    let data = cluster.data_dir(1);
    let copy = cluster.dir().join("copy");
    let copy_dir = |from: &Path, to: &Path| {
        let _ = run(Command::new("cp").arg("-Rp").args([from, to])).expect(0);
    };
    let config = cluster.node_config(1).display().to_string();
    let start_with = |cluster: &mut Cluster, command: &str| {
        cluster.start_node(1);
        assert!(wait_until(BOUND, || {
            let ready = cluster.cli(&["ready", "--timeout", "1s"]);
            assert_eq!(ready.code, Some(1), "{ready:?}");
            ready.stderr.contains(&format!("quorate {command}"))
        }));
        let _ = run(quorate_command().args([command, "--config", &config])).expect(0);
        cluster.await_all();
        assert!(wait_until(BOUND, || !data.join("START").exists()));
    };
    copy_dir(&data, &copy);
    fs::remove_dir_all(&data).expect("removed");
    fs::rename(&copy, &data).expect("renamed");
    start_with(&mut cluster, "create-cluster");
    cluster.ok(&["put", "b", "k", "v"]);

    cluster.stop_node(1, BOUND);
    fs::write(data.join("RESTORED"), "").expect("written");
    start_with(&mut cluster, "force-start");
    assert_eq!(cluster.ok(&["get", "b", "k"]).text().trim(), "v");
}

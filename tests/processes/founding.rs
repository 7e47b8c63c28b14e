//! `quorate create-cluster` and `quorate force-start` in a cluster that already exists.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, quorate_command, wait_until};

use crate::common::{assert_says, run};

/// Runs a command with the configuration of node 1, and returns its output.
fn at_node(cluster: &Cluster, code: i32, line: &str) -> String {
    let mut command = quorate_command();
    command.args(line.split(' '));
    command.arg("--config").arg(cluster.node_config(1));
    let done = quorate_tests::run(&mut command).expect(code);
    format!("{}{}", done.text(), done.stderr)
}

fn record(cluster: &Cluster) -> PathBuf {
    cluster.data_dir(1).with_file_name("FOUNDED")
}

fn start(nodes: u16) -> Cluster {
    let mut cluster = Cluster::init_as(nodes, 0, &["--partitions", "16"]);
    cluster.start_all();
    let is_recorded = || fs::read(record(&cluster)).is_ok_and(|id| !id.is_empty());
    assert!(wait_until(BOUND, is_recorded));
    cluster
}

fn wipe(cluster: &mut Cluster) {
    cluster.kill_node(1);
    fs::remove_dir_all(cluster.data_dir(1)).expect("the disk is lost");
}

#[test]
#[ignore = "slow"]
fn an_active_node_rejects_force_start_and_create_cluster() {
    let cluster = start(1);
    fs::remove_file(record(&cluster)).expect("removed");
    for command in ["force-start", "force-start", "create-cluster"] {
        let error = at_node(&cluster, 1, command);
        assert_says(&error, "rejected the command: state is active");
    }
}

#[test]
#[ignore = "slow"]
fn a_wiped_founder_cannot_found_the_cluster_again() {
    let mut cluster = start(1);
    wipe(&mut cluster);
    cluster.start_node(1);
    assert_says(&at_node(&cluster, 1, "create-cluster"), "already exists");
    assert_says(&at_node(&cluster, 1, "force-start"), "state is waiting");
    assert_says(&at_node(&cluster, 2, "create-cluster --force"), "--force");
}

#[test]
#[ignore = "slow"]
fn a_recorded_layout_change_prevents_founding() {
    let mut cluster = start(1);
    run(&cluster, 0, "cluster weight node-1 2");
    run(&cluster, 0, "cluster apply --version 2");
    wipe(&mut cluster);
    fs::remove_file(record(&cluster)).expect("removed");
    assert_says(&at_node(&cluster, 1, "create-cluster"), "members.json");
}

/// A record of another cluster is no evidence, so only the peers prevent this founding.
#[test]
#[ignore = "slow"]
fn an_intact_peer_prevents_a_founding_that_was_requested_before_the_start() {
    let mut cluster = start(3);
    wipe(&mut cluster);
    fs::write(record(&cluster), "another cluster").expect("written");
    assert_says(&at_node(&cluster, 0, "create-cluster"), "pending");
    cluster.start_node(1);
    let node = cluster.node(1);
    let is_rejected = wait_until(BOUND, || node.log().contains("start command rejected"));
    assert!(is_rejected, "{}", node.log());
}

#[test]
#[ignore = "slow"]
fn a_pending_founding_expires() {
    let mut cluster = start(1);
    wipe(&mut cluster);
    fs::remove_file(record(&cluster)).expect("removed");
    let create = "create-cluster";
    assert_says(&at_node(&cluster, 0, create), "expires in 10 minutes");
    let path = cluster.data_dir(1).join("START");
    let written = SystemTime::now() - Duration::from_secs(11 * 60);
    let marker = fs::File::open(&path).expect("a marker");
    marker.set_modified(written).expect("backdated");
    cluster.start_node(1);
    let has_expired = || fs::read_to_string(&path).is_ok_and(|text| text.contains("expired"));
    assert!(wait_until(BOUND, has_expired), "{}", cluster.node(1).log());
    assert_says(&at_node(&cluster, 0, create), "created the cluster");
}

/// A pod that loses its volume also loses the evidence that the cluster exists.
#[test]
#[ignore = "slow"]
fn founding_a_cluster_twice_does_not_modify_its_backups() {
    let mut cluster = start(1);
    let location = cluster.dir().join("backups");
    fs::create_dir(&location).expect("created");
    let location = location.to_str().expect("text");
    run(&cluster, 0, "put carts ada milk");
    run(&cluster, 0, &format!("backup create --to {location}"));
    let list = format!("backup list --from {location}");
    let backups = run(&cluster, 0, &list);

    wipe(&mut cluster);
    fs::remove_file(record(&cluster)).expect("removed");
    cluster.start_node_with(1, |_, server| {
        server
            .env("QUORATE_BACKUP_LOCATION", location)
            .env("QUORATE_BACKUP_INTERVAL", "1s")
            .env("QUORATE_BACKUP_RETENTION", "1d");
    });
    at_node(&cluster, 0, "create-cluster");
    cluster.await_all();
    let mismatch = "backup series mismatch";
    assert_says(
        &run(&cluster, 1, &format!("backup create --to {location}")),
        mismatch,
    );
    assert!(wait_until(BOUND, || cluster
        .cli(&["status"])
        .text()
        .contains(mismatch)));
    assert_eq!(run(&cluster, 0, &list), backups);
}

//! CLI and log output during an outage and during recovery after a disk replacement.

use std::fs;
use std::time::Duration;

use quorate_tests::{Cluster, Process, wait_until};

use crate::common::{assert_says, run};

const BOUND: Duration = Duration::from_secs(60);

fn await_healthy(cluster: &Cluster) {
    let is_healthy = || cluster.cli(&["status", "--check"]).code == Some(0);
    assert!(
        wait_until(BOUND, is_healthy),
        "{}",
        run(cluster, 0, "status")
    );
}

/// Waits until the status has these words, and returns it.
fn await_status(cluster: &Cluster, words: &str) -> String {
    await_output(cluster, "status", words)
}

/// Repeats a command until its output has these words, and returns that output.
fn await_output(cluster: &Cluster, command: &str, words: &str) -> String {
    let arguments: Vec<&str> = command.split(' ').collect();
    let mut output = String::new();
    let has_words = wait_until(BOUND, || {
        let done = cluster.cli(&arguments);
        output = format!("{}{}", done.text(), done.stderr);
        output.contains(words)
    });
    assert!(has_words, "{words:?} is not in {output}");
    output
}

/// Three nodes, each with one key of an eventual bucket.
fn start() -> Cluster {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "16"]);
    cluster.start_all();
    await_healthy(&cluster);
    run(&cluster, 0, "put cart ada milk --w all");
    cluster
}

/// With `--nocapture`, the test prints the output for the documentation.
#[test]
#[ignore = "slow"]
fn commands_explain_failures_and_remedies_with_two_of_three_nodes_down() {
    let mut cluster = start();
    run(
        &cluster,
        0,
        "bucket create locks --consistency linearizable",
    );
    cluster.kill_nodes(&[2, 3]);

    let eventual = "bucket 'cart' (keyspace default): reads and writes fail in 16 of 16";
    let status = await_status(&cluster, eventual);
    println!("{status}");
    assert_says(&status, "Reads with r=1 are still available.");
    assert_says(
        &status,
        "[quorum_unavailable]: Quorum unavailable for linearizable bucket 'locks'",
    );
    assert_says(&status, "[layout_quorum_unavailable]");
    let json = cluster.ok(&["status", "-o", "json"]).json();
    assert_eq!(json["availability"]["can_change_layout"], false);
    assert_eq!(json["availability"]["outages"][0]["failing_writes"], 16);
    assert_says(&run(&cluster, 1, "get cart ada"), "`quorate status`");

    let helps = "cluster plan --dead node-2 --dead node-3";
    for command in ["cluster plan", "cluster leave node-2 --dead"] {
        let error = run(&cluster, 1, command);
        println!("{error}");
        assert_says(&error, &format!("`quorate {helps}`"));
        assert!(!error.contains("retry later"), "{error}");
    }
    assert_says(&run(&cluster, 0, helps), "--accept-loss");
}

#[test]
#[ignore = "slow"]
fn a_restarted_sole_survivor_exports_with_r_1_and_explains_blocked_exports() {
    let mut cluster = start();
    cluster.kill_nodes(&[1, 2, 3]);
    cluster.start_node(1);
    let can_get = || cluster.cli(&["get", "cart", "ada", "--r", "1"]).code == Some(0);
    assert!(wait_until(BOUND, can_get));
    assert_says(&run(&cluster, 0, "export cart --r 1"), "milk");

    let mut export = cluster.command(&["export", "cart"]);
    let mut export = Process::start(&mut export, cluster.dir(), "export");
    let says_why = || {
        export
            .log()
            .contains("retrying: quorum unavailable: 2 replicas")
    };
    assert!(wait_until(BOUND, says_why), "{}", export.log());
    cluster.start_node(2);
    assert!(export.ended(BOUND).success(), "{}", export.log());
    assert_says(&export.stdout(), "milk");
}

/// The recovery needs both other nodes, so it cannot end while one of them is down.
#[test]
#[ignore = "slow"]
fn the_status_and_the_log_follow_the_recovery_of_a_replaced_disk() {
    let mut cluster = start();

    let has_key = |cluster: &Cluster| {
        let status = cluster.ok(&["status", "-o", "json"]).json();
        status["nodes"][1]["keys"] == 1
    };
    assert!(wait_until(BOUND, || has_key(&cluster)));
    // A node reports its commits when it connects. Only then can the others detect their loss.
    cluster.stop_node(2, BOUND);
    cluster.start_node(2);
    await_healthy(&cluster);
    cluster.kill_nodes(&[2, 3]);
    fs::remove_dir_all(cluster.data_dir(2)).expect("the disk is lost");
    cluster.start_node(2);

    let status = await_status(&cluster, "reads fail in 16 of 16 partitions");
    assert_says(&status, "[node_recovering]: node-2");
    run(&cluster, 1, "get cart ada");
    let await_log = |cluster: &mut Cluster, words: &str| {
        let node = cluster.node(2);
        let is_logged = wait_until(BOUND, || node.log().contains(words));
        assert!(is_logged, "{words:?} is not in {}", node.log());
    };
    await_log(&mut cluster, "recovery started");
    await_log(&mut cluster, "recovery in progress");

    cluster.start_node(3);
    await_healthy(&cluster);
    let status = cluster.ok(&["status", "-o", "json"]).json();
    assert_eq!(status["nodes"][1]["maintenance"]["recovering"], 0);
    await_log(&mut cluster, "recovery finished");
    assert!(wait_until(BOUND, || has_key(&cluster)));
}

#[test]
#[ignore = "slow"]
fn the_plan_prints_a_working_command_if_a_wiped_node_must_vote() {
    let mut cluster = start();
    let plan = "cluster plan --dead node-3";
    cluster.kill_node(3);
    assert!(!run(&cluster, 0, plan).contains("--accept-loss"));

    cluster.kill_node(2);
    fs::remove_dir_all(cluster.data_dir(2)).expect("the disk is lost");
    cluster.start_node(2);
    // The CLI may ask node-1, which can take a moment longer to reconnect than node-2.
    let plan = await_output(&cluster, plan, "node-2 may have lost state");
    let apply = plan
        .lines()
        .find_map(|line| line.strip_prefix("To apply, run: quorate "));
    run(&cluster, 0, apply.expect("a command"));
}

/// The new node does not run yet, so the first one has no other clock to compare its own with.
#[test]
#[ignore = "slow"]
fn a_single_node_stores_timestamps_while_it_grows() {
    let mut cluster = Cluster::init_as(1, 1, &["--partitions", "16"]);
    cluster.start_all();
    let file_path = cluster.enroll_as(2, &[]);
    let file = file_path.to_str().expect("a path in text");
    cluster.ok(&[
        "cluster",
        "apply",
        "--version",
        "2",
        "--force",
        "--join",
        file,
    ]);
    run(&cluster, 0, "put cart ada milk --ttl 1h --w 1");
}

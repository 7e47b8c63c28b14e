//! Revocation of nodes, of `cli`, and of clients with open connections.

use std::fs;
use std::path::Path;

use quorate_access::ACCESS_KEY;
use quorate_protocol::{CLUSTER_BUCKET, Revocations};
use quorate_ring::NodeId;
use quorate_tests::changes::{complete, stage_joins, wipe};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, CommandOutput, http, quorate_command, wait_until};

use crate::common::{TokenClient, assert_says, create_token, run};
use crate::followers::connect;

fn start(nodes: u16) -> Cluster {
    let mut cluster = Cluster::init_as(nodes, 1, &["--partitions", "16"]);
    cluster.start_all();
    cluster
}

/// Runs a command with the client.toml in this directory.
fn run_as(dir: &Path, line: &str) -> CommandOutput {
    let mut command = quorate_command();
    command.args(line.split(' '));
    quorate_tests::run(command.arg("--config").arg(dir.join("client.toml")))
}

/// Waits until a node knows that it was removed, and checks that it can neither read nor write.
pub(crate) fn assert_removed(cluster: &Cluster, node: u16) {
    let readiness = || {
        let response = http()
            .get(format!("{}/readyz", cluster.origin(node)))
            .call();
        let text = response.and_then(|mut response| response.body_mut().read_to_string());
        text.unwrap_or_default()
    };
    let knows = wait_until(BOUND, || readiness().contains("was removed"));
    assert!(knows, "{}", readiness());
    let key = cluster.url(node, "b", "k");
    assert_eq!(http().get(&key).call().unwrap().status(), 503);
    assert_eq!(http().put(&key).send("stolen").unwrap().status(), 503);
    let get = format!("get b k --endpoint {}", cluster.address(node));
    assert_says(&run(cluster, 1, &get), "was removed");
    let is_disconnected = wait_until(BOUND, || {
        cluster.metric(node, "quorate_peers_up") == Some(0)
    });
    assert!(is_disconnected);
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn a_removed_node_is_rejected_until_it_is_enrolled_again() {
    let mut cluster = start(4);
    run(&cluster, 0, "cluster leave node-4");
    complete(&cluster);
    let file = cluster.data_dir(4).with_file_name("node.json");
    let join = format!("cluster join {}", file.display());
    let plan = format!("cluster plan --join {}", file.display());
    let is_rejected = || {
        cluster
            .cli(&plan.split(' ').collect::<Vec<_>>())
            .stderr
            .contains("was removed")
    };
    assert!(wait_until(BOUND, is_rejected));
    cluster.stop_node(4, BOUND);
    run(&cluster, 0, "put b k newer");
    cluster.start_node(4);
    assert_removed(&cluster, 4);
    assert_says(&run(&cluster, 1, &join), "certificates issue node-4");
    cluster.kill_node(4);

    // A node with a new disk learns of the revocation, and enforces it alone after a restart.
    wipe(&mut cluster, 1);
    cluster.await_node(1);
    let saved = cluster.data_dir(1).join("REVOKED");
    assert!(wait_until(BOUND, || saved.exists()));
    cluster.kill_nodes(&[1, 2, 3]);
    cluster.start_node(1);
    cluster.start_node(4);
    assert_removed(&cluster, 4);
    cluster.kill_node(4);
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.await_all();

    let new = cluster.dir().join("new");
    let data = cluster.data_dir(4);
    let issue = format!("certificates issue node-4 {}", new.display());
    run(&cluster, 2, &format!("{issue} --generation 999999999"));
    run(&cluster, 0, &issue);
    let swap_files = || {
        for name in ["node.pem", "node.key"] {
            let used = data.with_file_name(name);
            let other = new.join(name);
            fs::rename(&used, new.join("swapped")).unwrap();
            fs::rename(&other, &used).unwrap();
            fs::rename(new.join("swapped"), &other).unwrap();
        }
    };
    swap_files();
    stage_joins(&mut cluster, &[(4, "local")]);
    complete(&cluster);
    assert_says(&run(&cluster, 0, "get b k --r all -o json"), "newer");

    // The old certificate stays revoked, although its id belongs to a member again.
    cluster.kill_node(4);
    swap_files();
    cluster.start_node(4);
    assert_removed(&cluster, 4);
}

#[test]
fn an_operator_revokes_a_node_unless_it_is_a_member() {
    let mut cluster = start(1);
    assert_says(&run(&cluster, 1, "access revoke node-1"), "cluster leave");
    let _ = cluster.enroll(2);
    cluster.await_node(2);
    create_token(&cluster, "node-2");
    run(&cluster, 3, "access revoke typo");
    assert_says(&run(&cluster, 2, "access revoke node-2"), "--kind");
    let revoke = |name: &str| format!("access revoke {name} --kind certificate");
    assert_says(&run(&cluster, 2, &revoke("node-2")), "is a token");
    assert_says(
        &run(&cluster, 2, &revoke("../x")),
        "invalid credential name",
    );
    let high = cluster.dir().join("high");
    let issue = format!("certificates issue cli {} --generation", high.display());
    run(&cluster, 2, &format!("{issue} {}", u64::MAX));
    assert_says(
        &run(&cluster, 0, &format!("{issue} 999999")),
        "revokes the client's earlier",
    );
    let _ = run_as(&high, "cluster history").expect(1);
    assert!(!cluster.data_dir(1).join("REVOKED").exists());
    assert_says(&run(&cluster, 0, &revoke("typo")), "certificate not found");
    run(&cluster, 0, "access revoke node-2 --kind node");
    assert_removed(&cluster, 2);

    // The node checks this too, and keeps a later `cli` possible.
    let (runtime, client) = connect(cluster.client_config());
    let mut member = Revocations::default();
    let mut future = Revocations::default();
    member.revoke_node(NodeId(1), 1);
    future.revoke_client("cli", u64::MAX);
    for (revoked, words) in [
        (member, "is a cluster member"),
        (future, "certificate generation out of range"),
    ] {
        let outcomes = runtime.block_on(client.revoke(client.layout().nodes(), &revoked));
        assert_says(outcomes[0].failure.as_ref().unwrap(), words);
    }
}

#[test]
fn the_ca_key_replaces_a_revoked_cli_without_a_quorum() {
    let mut cluster = start(3);
    create_token(&cluster, "shop");
    cluster.kill_nodes(&[2, 3]);
    assert_says(
        &run(&cluster, 0, "access revoke shop"),
        "Quorum unavailable",
    );
    let said = run(&cluster, 0, "access revoke cli");
    assert_says(&said, "Not confirmed by node-2, node-3");
    assert_says(&run(&cluster, 1, "cluster history"), "'cli' was revoked");
    let new = cluster.dir().join("new");
    let issue = format!("certificates issue cli {}", new.display());
    let said = run(&cluster, 0, &issue);
    assert_says(&said, "The certificate expires at 2");
    assert_says(&said, &format!("cp {}/client/*", new.display()));
    let _ = run_as(&new, "cluster history").expect(0);
    assert_says(&run_as(&new, "certificates renew --offline").stderr, "--ca");

    cluster.start_node(2);
    let history = ["cluster", "history", "--endpoint", &cluster.address(2)];
    let is_rejected = || cluster.cli(&history).stderr.contains("'cli' was revoked");
    assert!(wait_until(BOUND, is_rejected));
}

#[test]
fn a_revocation_ends_watches_and_survives_an_overwritten_access_table() {
    let mut cluster = start(1);
    let shop = TokenClient::new(&cluster, 1, &create_token(&cluster, "shop"));
    assert!(wait_until(BOUND, || shop.put("b/keys/k") == Ok(204)));
    let old = cluster.dir().join("old");
    let new = cluster.dir().join("new");
    let issue = |dir: &Path| format!("certificates issue app {} --role read", dir.display());
    run(&cluster, 0, &issue(&old));
    let (app_runtime, app) = connect(old.join("client.toml"));
    let mut watch = app_runtime.block_on(async {
        let mut watch = app.bucket("b").watch("k");
        watch.try_next().await.unwrap();
        watch
    });
    let (runtime, operator) = connect(cluster.client_config());
    let system = operator.for_commands().bucket(CLUSTER_BUCKET);
    let table = runtime
        .block_on(async { system.get(ACCESS_KEY).await })
        .unwrap()
        .unwrap()
        .siblings[0]
        .value
        .data
        .to_vec();

    run(&cluster, 0, "access revoke shop");
    run(&cluster, 0, "access revoke app");
    assert_eq!(shop.get("b/keys/k"), Ok(401));
    let end = async {
        loop {
            if let Err(error) = watch.try_next().await {
                return error.to_string();
            }
        }
    };
    let end = app_runtime.block_on(async { tokio::time::timeout(BOUND, end).await });
    assert_says(&end.unwrap(), "'app' was revoked");

    let overwritten = runtime.block_on(async { system.put(ACCESS_KEY, table).await });
    overwritten.unwrap();
    cluster.kill_node(1);
    cluster.start_all();
    assert!(wait_until(BOUND, || shop.get("b/keys/k") == Ok(401)));
    assert_says(&run_as(&old, "get b k").stderr, "'app' was revoked");
    run(&cluster, 0, &issue(&new));
    let _ = run_as(&new, "get b k").expect(0);
    assert_says(&run_as(&old, "get b k").stderr, "'app' was revoked");
}

//! Removing nodes reduces the number of replicas only with `--accept-fewer-replicas`.

use quorate_tests::changes::{apply, await_done, stage_joins};
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, wait_until};

use crate::common::{assert_says, run};

const FLAG: &str = "--accept-fewer-replicas";

fn start() -> Cluster {
    let mut cluster = Cluster::init_as(3, 1, &["--partitions", "16"]);
    cluster.start_all();
    cluster
}

#[test]
#[ignore = "slow"]
fn shrinking_below_the_replication_factor_requires_the_flag() {
    let cluster = start();
    let plan = run(&cluster, 0, "cluster plan --leave node-3");
    assert_says(&plan, "[fewer_replicas]");
    assert_says(&plan, FLAG);

    let apply = "cluster apply --version 2 --leave node-3";
    let rejected = run(&cluster, 1, &format!("{apply} --force --accept-loss"));
    assert_says(&rejected, "only 2 of the 3 replicas of keyspace default");
    assert_says(&rejected, FLAG);

    // The hint works: a lower replication factor needs no flag.
    run(&cluster, 0, "keyspace alter default --n 2");
    run(&cluster, 0, "cluster leave node-3");
    let plan = run(&cluster, 0, "cluster plan");
    assert!(!plan.contains("fewer"), "{plan}");
    run(&cluster, 0, "cluster revert");

    run(&cluster, 0, &format!("{apply} {FLAG}"));
    await_done(&cluster, 2);
}

#[test]
#[ignore = "slow"]
fn removing_a_dead_node_without_a_replacement_requires_the_flag() {
    let mut cluster = start();
    stage_joins(&mut cluster, &[(4, "local")]);
    run(&cluster, 0, "cluster leave node-3");
    run(&cluster, 0, "cluster pause");
    apply(&cluster);
    cluster.kill_node(4);

    for line in [
        "cluster apply --version 3 --dead node-4",
        "cluster declare-dead node-4",
    ] {
        let error = || run(&cluster, 1, line);
        assert!(wait_until(BOUND, || error().contains(FLAG)), "{}", error());
    }
    run(&cluster, 0, &format!("cluster declare-dead node-4 {FLAG}"));
    run(&cluster, 0, "cluster resume");
    await_done(&cluster, 3);
}

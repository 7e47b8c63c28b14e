//! How the CLI handles typos and first guesses that only a cluster can check.

use quorate_tests::Cluster;

use crate::common::{assert_says, run};

#[test]
fn bucket_mistakes_fail_with_a_safe_hint() {
    let cluster = Cluster::start(1);
    run(&cluster, 0, "put carts ada milk");
    run(&cluster, 0, "bucket show carts");
    for line in ["bucket show crats", "bucket update crats --n 2"] {
        assert_says(&run(&cluster, 3, line), "bucket not found");
    }
    run(&cluster, 3, "bucket drop crats --confirm crats");
    for line in [
        "bucket update carts --n 2",
        "bucket update carts --regions eu",
    ] {
        assert_says(&run(&cluster, 1, line), "keyspace alter default");
    }
    run(&cluster, 0, "bucket drop carts --confirm carts");
    run(&cluster, 3, "bucket show carts");

    run(&cluster, 0, "bucket create tags --kind set");
    run(&cluster, 0, "set add tags k a");
    for line in ["counter delete tags k", "map get tags k"] {
        assert_says(&run(&cluster, 1, line), "wrong bucket kind");
    }
    assert_says(&run(&cluster, 3, "map delete missing k"), "--kind map");
    assert_eq!(run(&cluster, 0, "set get tags k"), "a\n");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn joining_nodes_can_be_given_by_name() {
    let mut cluster = Cluster::init_as(1, 1, &[]);
    cluster.start_all();
    let replace = "cluster replace node-1 node-2";
    assert_says(&run(&cluster, 3, replace), "quorate enroll");
    cluster.enroll(2);
    cluster.await_node(2);
    for line in ["cluster plan --join node-2", "cluster join node-2", replace] {
        assert_says(&run(&cluster, 0, line), "node-2 joins");
    }
}

#[test]
fn flags_take_effect_or_are_rejected() {
    let cluster = Cluster::start(1);
    run(&cluster, 2, "put b k v --r 1");
    run(&cluster, 0, "put b k v --r 1 --ttl-if-new 1h");
    run(&cluster, 1, "repair --partition 65535");

    // An exported variable is meant for other commands too.
    run(
        &cluster,
        2,
        "certificates renew --offline --client-region eu",
    );
    let mut renew = cluster.command(&["certificates", "renew", "--offline"]);
    let _ = quorate_tests::run(renew.env("QUORATE_REGION", "eu")).expect(0);
}

//! `quorate status` when the first endpoint is on the minority side of a network partition.

use quorate_tests::changes::await_health;
use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, wait_until};

use crate::common::{assert_says, run};

#[test]
#[ignore = "slow"]
fn status_asks_another_node_if_the_first_is_isolated() {
    let mut cluster = Cluster::init_as(3, 0, &["--partitions", "16"]);
    let network = network::between(&cluster, 3, 1);
    cluster.start_all();
    await_health(&cluster);
    run(&cluster, 0, "put cart ada milk --w all");

    let cut = Link {
        cut: true,
        ..Link::default()
    };
    for peer in [2, 3] {
        network.set(1, peer, cut);
        network.set(peer, 1, cut);
    }
    let has_noticed = |node, peers| cluster.metric(node, "quorate_peers_up") == Some(peers);
    assert!(wait_until(BOUND, || {
        has_noticed(1, 0) && has_noticed(2, 1) && has_noticed(3, 1)
    }));

    // An explicit endpoint keeps the view of that node.
    let endpoint = cluster.address(1);
    let own_view = run(&cluster, 0, &format!("status --endpoint {endpoint}"));
    assert_says(&own_view, "[quorum_unavailable]");

    // On a busy machine, the command may connect to another node first.
    let mut status = String::new();
    let is_reported = wait_until(BOUND, || {
        status = run(&cluster, 1, "status --check");
        status.contains("[node_partitioned]: node-1 is isolated")
    });
    assert!(is_reported, "{status}");
    println!("{status}");
    assert!(!status.contains("quorum_unavailable"), "{status}");
    assert!(!status.contains("down"), "{status}");

    network.heal();
    await_health(&cluster);
}

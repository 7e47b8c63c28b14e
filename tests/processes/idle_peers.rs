//! Failure detection between nodes that do not monitor each other.

use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, http, wait_until};

/// Each node monitors four of its six peers.
const NODES: u16 = 7;

/// The cut is one-way, and SWIM's indirect probes pass through node 2, so only a node's own
/// connection can detect it.
#[test]
#[ignore = "slow"]
fn both_ends_notice_a_cut_link_and_no_half_open_connection_remains() {
    let mut cluster = Cluster::init(NODES);
    let network = network::between(&cluster, NODES, 1);
    cluster.start_all();
    assert!(wait_until(BOUND, || cluster.is_connected()));
    let cut = Link {
        cut: true,
        ..Link::default()
    };
    (3..=NODES).for_each(|other| network.set(other, 1, cut));
    let peers_up = || {
        (1..=NODES)
            .filter_map(|node| cluster.metric(node, "quorate_peers_up"))
            .collect::<Vec<_>>()
    };
    assert!(
        wait_until(BOUND, || peers_up() == [1, 6, 5, 5, 5, 5, 5]),
        "{:?}",
        peers_up()
    );

    network.heal();
    assert!(wait_until(BOUND, || cluster.is_connected()));
    for (key, node) in (0..70).zip((1..=NODES).cycle()) {
        let url = cluster.url(node, "b", &key.to_string());
        let response = http().put(format!("{url}?pw=all")).send("v").unwrap();
        assert_eq!(response.status(), 204, "{url}");
    }
}

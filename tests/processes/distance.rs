//! Nodes connected by links with WAN latency.

use std::time::Duration;

use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, wait_until};
use rustix::process::Signal;

const NODES: u16 = 3;
/// The one-way latency between Europe and Australia.
const DELAY: Duration = Duration::from_millis(110);

#[test]
#[ignore = "slow"]
fn distant_nodes_connect_and_reconnect() {
    let mut cluster = Cluster::init(NODES);
    let network = network::between(&cluster, NODES, 1);
    for from in 1..=NODES {
        for to in (1..=NODES).filter(|to| *to != from) {
            let link = Link {
                delay: DELAY,
                ..Link::default()
            };
            network.set(from, to, link);
        }
    }
    for number in 1..=NODES {
        cluster.start_node(number);
    }
    assert!(
        wait_until(BOUND, || cluster.is_connected()),
        "{BOUND:?} after the start, some nodes are not connected"
    );

    cluster.node(2).signal(Signal::STOP);
    assert!(wait_until(BOUND, || {
        cluster.metric(1, "quorate_peers_up") == Some(1)
    }));
    cluster.node(2).signal(Signal::CONT);
    assert!(
        wait_until(BOUND, || cluster.is_connected()),
        "{BOUND:?} after node 2 resumed, some nodes are not connected"
    );
}

//! The timeouts between nodes follow the number of regions, without a restart.

use std::time::{Duration, Instant};

use quorate_tests::changes::{apply, is_done};
use quorate_tests::checker::BOUND;
use quorate_tests::network::{self, Link};
use quorate_tests::{Cluster, wait_until};
use rustix::process::Signal;

const LAN: &str = "using lan timeouts";
const WAN: &str = "using wan timeouts";
/// Half of the longest round trip that the documentation allows.
const DELAY: Duration = Duration::from_millis(200);
/// A node gives up a silent peer before this time with `lan`, and after it with `wan`.
const BETWEEN: Duration = Duration::from_millis(1_250);

fn await_log(cluster: &mut Cluster, node: u16, line: &str) {
    let is_logged = wait_until(BOUND, || cluster.node(node).log().contains(line));
    assert!(is_logged, "{}", cluster.node(node).log());
}

fn await_peers(cluster: &Cluster, count: i64) {
    let peers_up = || cluster.metric(1, "quorate_peers_up");
    let is_reached = wait_until(BOUND, || peers_up() == Some(count));
    assert!(is_reached, "{:?} peers are up", peers_up());
}

#[test]
#[ignore = "slow"]
fn timeouts_follow_a_region_that_joins_and_leaves() {
    let mut cluster = Cluster::init_with_capacity(2, 1);
    let file = cluster.enroll_as(3, &["--region", "far"]);
    let network = network::between_regions(&cluster, &["local", "local", "far"], 1);
    let link = Link {
        delay: DELAY,
        ..Link::default()
    };
    network.set_regions("local", "far", link);
    network.place_clients(1);
    cluster.start_all();

    // No layout contains the new node yet. So only that node knows of the second region.
    cluster.start_node(3);
    await_log(&mut cluster, 3, WAN);
    cluster.await_all();
    assert!(!cluster.node(1).log().contains(WAN));

    cluster.ok(&["cluster", "join", file.to_str().expect("a path in text")]);
    let version = apply(&cluster);
    await_log(&mut cluster, 1, WAN);
    await_log(&mut cluster, 2, WAN);
    assert!(wait_until(BOUND, || is_done(&cluster, version)));

    // The connection with node 2 is older than the change, and has the longer timeout, too.
    await_peers(&cluster, 2);
    let stopped_at = Instant::now();
    cluster.node(2).signal(Signal::STOP);
    await_peers(&cluster, 1);
    let took = stopped_at.elapsed();
    cluster.node(2).signal(Signal::CONT);
    assert!(took > BETWEEN, "node 2 was given up after {took:?}");
    await_peers(&cluster, 2);

    assert!(!cluster.node(1).log().contains(LAN));
    cluster.ok(&["cluster", "leave", "node-3"]);
    apply(&cluster);
    await_log(&mut cluster, 1, LAN);
    await_log(&mut cluster, 2, LAN);
}

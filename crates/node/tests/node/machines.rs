//! Machines with several nodes: readiness counts machines, because quorums do.

use quorate_protocol::Rejection;

use crate::harness::*;

/// Nodes 0 to 2 have a machine each, and nodes 3 to 6 share one.
const ONE_LARGE_MACHINE: [&str; 7] = ["a", "b", "c", "large", "large", "large", "large"];

#[test]
fn the_loss_of_a_machine_with_most_nodes_leaves_the_others_ready() {
    let mut c = Cluster::on_machines(&ONE_LARGE_MACHINE);
    for lost in 3..7 {
        c.disconnect(lost);
    }
    for at in 0..3 {
        c.store(at, put(KEY, "v").with(w(2)));
        assert_eq!(c.nodes[at].ready(), Ok(()));
    }
}

#[test]
fn an_isolated_machine_with_most_nodes_is_not_ready() {
    let mut c = Cluster::on_machines(&ONE_LARGE_MACHINE);
    for lost in 0..3 {
        c.disconnect(lost);
    }
    for at in 3..7 {
        let rejected = c.rejected(at, put(KEY, "v").with(w(2)));
        assert_matches!(rejected, Rejection::Unavailable { .. });
        assert_eq!(
            c.nodes[at].ready().unwrap_err(),
            "only 4 of 7 nodes in the local region are reachable, including this one (on 1 of 4 \
             machines)"
        );
    }
}

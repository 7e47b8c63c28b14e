//! Full disks: nodes that start with one answer reads, and answers name them as the cause.

use std::time::Duration;

use quorate_node::Input;
use quorate_protocol::{QuorumCause, Refusal};

use crate::harness::*;

#[test]
fn nodes_that_all_start_on_a_full_disk_answer_strict_reads() {
    let mut c = Cluster::at_rest(3, calm());
    c.store(0, put("k", "v").with(w(3)));
    for at in 0..3 {
        c.disconnect(at);
    }
    for at in 0..3 {
        c.disks[at].crash(usize::MAX);
        c.start(at);
        // A storage engine that was opened read-only reports this first.
        c.input(at, Input::DiskFailed("no space left".to_owned()));
    }
    for at in 0..3 {
        c.reconnect(at);
    }
    c.run_for(2 * SECOND);
    assert!(c.nodes.iter().all(|node| node.is_verified()));
    assert_eq!(c.read(0, get("k").with(r(3))), ["v"]);
    assert_matches!(c.refused(0, put("k", "w")), Refusal::DiskFailed(_));
}

#[test]
fn a_write_that_needs_a_full_disk_is_refused_before_it_is_stored() {
    let mut c = Cluster::at_rest(3, calm());
    c.store(0, put("old", "v").with(w(3)));
    c.free_bytes(1, 99);
    c.free_bytes(2, 99);

    // The coordinator has not heard of the disks yet.
    let missed = c.call(0, put("early", "v")).timeout();
    assert_eq!(missed.cause(), QuorumCause::DisksFull);
    assert!(missed.may_have_written);

    c.pass(Duration::ZERO);
    c.settle();
    for at in 0..3 {
        assert_matches!(c.refused(at, put("k", "v")), Refusal::DiskFull { .. });
    }
    assert!((0..3).all(|at| c.record(at, "k").is_empty()));
    for request in [put("k", "v").with(w(1)), delete("old")] {
        c.store(0, request);
    }

    c.free_bytes(1, 100);
    c.pass(Duration::ZERO);
    c.settle();
    c.store(0, put("new", "v"));
}

//! Full disks: nodes that start with one answer reads, and answers name them as the cause.

use std::time::Duration;

use quorate_node::Input;
use quorate_protocol::{Answer, QuorumCause, Refusal};

use crate::harness::{Cluster, With, delete, get, put, r, refusal, w};
use crate::maintenance::{SECOND, calm};

#[test]
fn nodes_that_all_start_on_a_full_disk_answer_strict_reads() {
    let mut c = Cluster::at_rest(3, calm());
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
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
    let read = c.ask(0, get("k").with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    let refused = c.ask(0, put("k", "w"));
    c.settle();
    assert!(matches!(
        refusal(c.answer_to(refused)),
        Refusal::DiskFailed(_)
    ));
}

#[test]
fn a_write_that_needs_a_full_disk_is_refused_before_it_is_stored() {
    let mut c = Cluster::at_rest(3, calm());
    c.ask(0, put("old", "v").with(w(3)));
    c.settle();
    c.free_bytes(1, 99);
    c.free_bytes(2, 99);

    // The coordinator has not heard of the disks yet.
    let early = c.ask(0, put("early", "v"));
    c.settle();
    let Some(Answer::QuorumTimeout(missed)) = c.answer_to(early) else {
        panic!("{:?}", c.answer_to(early));
    };
    assert_eq!(missed.cause(), QuorumCause::DisksFull);
    assert!(missed.may_have_written);

    c.pass(Duration::ZERO);
    c.settle();
    for at in 0..3 {
        let caller = c.ask(at, put("k", "v"));
        c.settle();
        let refused = refusal(c.answer_to(caller));
        assert!(matches!(refused, Refusal::DiskFull { .. }), "{refused}");
    }
    assert!((0..3).all(|at| c.record(at, "k").is_empty()));
    for request in [put("k", "v").with(w(1)), delete("old")] {
        let caller = c.ask(0, request);
        c.settle();
        assert!(c.is_written(caller));
    }

    c.free_bytes(1, 100);
    c.pass(Duration::ZERO);
    c.settle();
    let caller = c.ask(0, put("new", "v"));
    c.settle();
    assert!(c.is_written(caller));
}

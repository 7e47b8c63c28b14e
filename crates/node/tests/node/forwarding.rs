//! A node forwards a request, and the candidates for its coordinator change meanwhile.

use quorate_node::Input;
use quorate_protocol::{Condition, Message, Rejection, Response};

use crate::harness::*;

/// One of the first five nodes that is no replica of the key.
fn other_node(c: &Cluster) -> usize {
    let replicas = c.replicas(KEY);
    (0..5).find(|at| !replicas.contains(at)).expect("n is 3")
}

/// The third replica is down when the request is forwarded. It comes back, and the others stop.
#[test]
fn a_forwarded_request_goes_to_a_replica_that_has_come_back() {
    let mut c = Cluster::at_rest(5, no_maintenance());
    let [first, second, third] = c.primaries(KEY);
    let at = other_node(&c);
    c.disconnect(third);
    let caller = c.submit(at, put(KEY, "v").on_condition(Condition::Absent));
    c.reconnect(third);
    c.input(first, Input::Drain);
    c.input(second, Input::Drain);
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn a_read_that_has_lost_its_coordinators_goes_to_a_replica_that_was_down_at_first() {
    let mut c = Cluster::at_rest(5, no_maintenance());
    let [first, second, third] = c.primaries(KEY);
    let at = other_node(&c);
    c.disconnect(third);
    let caller = c.submit(at, get(KEY).with(r(1)));
    c.disconnect(first);
    c.disconnect(second);
    c.reconnect(third);
    c.settle();
    assert_eq!(c.response_to(caller), Some(&absent()));
}

/// All replicas of the old layout are stopping, so none of them names the new layout in a
/// rejection.
#[test]
fn a_forwarded_request_goes_to_the_replicas_of_the_new_layout() {
    let mut c = Cluster::at_rest_with_spares(5, 3, no_maintenance());
    let old = c.replicas(KEY);
    let at = other_node(&c);
    let caller = c.submit_within(at, 30_000, put(KEY, "v").with(w(2)));
    c.submit(at, layout_of(2, [at, 5, 6, 7], &[]));
    c.run_without(20 * SECOND, is_forwarded);
    assert_eq!((c.versions(at), c.response_to(caller)), ((2, None), None));
    for replica in old {
        c.input(replica, Input::Drain);
    }
    c.settle();
    assert!(c.is_written(caller));
}

/// All candidates reject the write because of their layouts, and never tell which these are.
#[test]
fn a_write_that_times_out_waiting_for_layouts_stores_nothing() {
    let mut c = Cluster::at_rest_with_spares(5, 0, no_maintenance());
    let at = other_node(&c);
    let caller = c.submit_within(at, 1_000, put(KEY, "v"));
    while let Some(Envelope { from, to, message }) = c.wire.pop() {
        if let Message::Request(id, ..) = message {
            let rejected = Response::Rejected(Rejection::LayoutMismatch { version: 2 });
            c.inject(to, from, Message::Response(id, rejected));
        }
    }
    c.pass(2 * SECOND);
    let timeout = c.timeout(caller);
    assert!(!timeout.may_have_written);
}

//! A node forwards a request, and the candidates for its coordinator change meanwhile.

use quorate_node::Input;
use quorate_protocol::{Answer, Condition, Message, Refusal};

use crate::harness::*;

/// One of the first five nodes that is no replica of the key.
fn other_node(c: &Cluster) -> usize {
    let replicas = c.replicas(KEY);
    (0..5).find(|at| !replicas.contains(at)).expect("n is 3")
}

/// The third replica is down when the request is forwarded. It comes back, and the others stop.
#[test]
fn a_forwarded_request_goes_to_a_replica_that_has_come_back() {
    let mut c = Cluster::at_rest(5, calm());
    let [first, second, third] = c.primaries(KEY);
    let at = other_node(&c);
    c.disconnect(third);
    let caller = c.ask(at, put(KEY, "v").on_condition(Condition::Absent));
    c.reconnect(third);
    c.input(first, Input::Drain);
    c.input(second, Input::Drain);
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn a_read_that_has_lost_its_coordinators_goes_to_a_replica_that_was_down_at_first() {
    let mut c = Cluster::at_rest(5, calm());
    let [first, second, third] = c.primaries(KEY);
    let at = other_node(&c);
    c.disconnect(third);
    let caller = c.ask(at, get(KEY).with(r(1)));
    c.disconnect(first);
    c.disconnect(second);
    c.reconnect(third);
    c.settle();
    assert_eq!(c.answer_to(caller), Some(&absent()));
}

/// All replicas of the old layout are stopping, so none of them names the new layout in a refusal.
#[test]
fn a_forwarded_request_goes_to_the_replicas_of_the_new_layout() {
    let mut c = Cluster::with_room(5, 3, calm());
    let old = c.replicas(KEY);
    let at = other_node(&c);
    let caller = c.ask_within(at, 30_000, put(KEY, "v").with(w(2)));
    c.ask(at, layout_of(2, [at, 5, 6, 7], &[]));
    c.run_without(20 * SECOND, is_forwarded);
    assert_eq!((c.versions(at), c.answer_to(caller)), ((2, None), None));
    for replica in old {
        c.input(replica, Input::Drain);
    }
    c.settle();
    assert!(c.is_written(caller));
}

/// All candidates refuse the write because of their layouts, and never tell which these are.
#[test]
fn a_write_that_waits_for_layouts_in_vain_has_stored_nothing() {
    let mut c = Cluster::with_room(5, 0, calm());
    let at = other_node(&c);
    let caller = c.ask_within(at, 1_000, put(KEY, "v"));
    while let Some(Envelope { from, to, message }) = c.wire.pop() {
        if let Message::Request(id, ..) = message {
            let refused = Answer::Refused(Refusal::WrongLayout { version: 2 });
            c.inject(to, from, Message::Answer(id, refused));
        }
    }
    c.pass(2 * SECOND);
    let timeout = c.timeout(caller);
    assert!(!timeout.may_have_written);
}

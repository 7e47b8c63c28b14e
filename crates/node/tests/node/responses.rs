//! Client responses and stored data while nodes are slow, unreachable or full.

use quorate_causal::Record;
use quorate_node::Input;
use quorate_protocol::{Message, Rejection, ReplicaRequest};

use crate::harness::*;

const KEY: &str = "milk";

/// Three nodes that have a value.
fn stocked() -> Cluster {
    let mut c = Cluster::of(3);
    c.store(0, put(KEY, "one litre").with(w(3)));
    c
}

#[test]
fn a_put_waits_for_its_requested_write_quorum() {
    let mut c = Cluster::of(3);
    c.down(0, 2);
    c.store(0, put(KEY, "one litre").with(w(2)));
    let rejected = c.rejected_immediately(0, put(KEY, "two litres").with(w(3)));
    assert_unavailable(&rejected, 3, 2);
    assert!(c.wire.is_empty());
    assert_eq!(c.live(0, KEY), ["one litre"]);
}

#[test]
fn a_put_that_has_lost_a_replica_ends_at_once() {
    let mut c = Cluster::of(3);
    let caller = c.submit(0, put(KEY, "one litre").with(w(3)));
    c.deliver(0, 1);
    c.sync(0);
    c.sync(1);
    c.deliver(1, 0);
    c.down(0, 2);
    let timeout_error = c.timeout(caller);
    assert_eq!((timeout_error.needed, timeout_error.responded), (3, 2));
    assert!(!timeout_error.timed_out && timeout_error.may_have_written);
}

#[test]
fn a_client_can_lower_its_quorum_if_too_few_replicas_are_reachable() {
    let mut c = stocked();
    c.down(0, 1);
    c.down(0, 2);
    for request in [put(KEY, "two litres"), get(KEY), delete(KEY)] {
        let rejected = c.rejected_immediately(0, request);
        assert_unavailable(&rejected, 2, 1);
    }
    let one = c.submit(0, get(KEY).with(r(1)));
    assert_eq!(c.returned_values(one), ["one litre"]);
}

#[test]
fn a_read_asks_another_replica_if_one_is_slow() {
    let mut c = stocked();
    let read = c.submit(0, get(KEY));
    let slow = c.recipients(|_| true);
    c.wire.clear();
    c.pass(100 * MS);
    c.settle();
    assert_eq!(c.returned_values(read), ["one litre"]);
    // The next read asks the slow one last.
    c.submit(0, get(KEY));
    let next = c.recipients(|_| true);
    assert!(next.len() == 1 && next != slow, "{next:?} after {slow:?}");
}

#[test]
fn a_deadline_ends_reads_and_writes() {
    let mut c = stocked();
    let write = c.submit_within(0, 300, put(KEY, "two litres"));
    let read = c.submit_within(0, 300, get(KEY));
    c.sync(0);
    c.pass(299 * MS);
    assert_eq!((c.response_to(write), c.response_to(read)), (None, None));
    c.pass(MS);
    assert!(c.timeout(write).may_have_written);
    assert!(!c.timeout(read).may_have_written);
    // Late replies do no harm.
    c.settle();
    assert_eq!(c.live(2, KEY), ["two litres"]);
    assert!(c.nodes[0].inspect().is_idle());
}

#[test]
fn a_durable_put_waits_for_syncs() {
    let mut c = Cluster::of(3);
    let durable = w(2).dw(1);
    for (options, waits) in [(w(2), false), (durable, true)] {
        let caller = c.submit(0, put(KEY, "one litre").with(options));
        c.lose(0, 2);
        c.write_disk(0);
        c.deliver(0, 1);
        c.write_disk(1);
        if waits {
            assert!(c.wire.is_empty() && !c.is_written(caller));
            c.sync(1);
        }
        c.deliver(1, 0);
        if waits {
            assert!(!c.is_written(caller), "the own copy is not synced");
            c.sync(0);
        }
        assert!(c.is_written(caller));
    }
}

#[test]
fn a_put_that_would_leave_too_many_siblings_is_rejected() {
    let mut c = Cluster::limited(3, |l| l.max_siblings = 2);
    for value in ["one", "two"] {
        c.store(0, put(KEY, value).with_empty_context());
    }
    let rejected = c.rejected_immediately(0, put(KEY, "three").with_empty_context());
    assert_matches!(rejected, Rejection::TooManySiblings { count: 3, limit: 2 });
    let both = c.call(0, get(KEY)).context();
    c.store(0, put(KEY, "all of it").with_context(&both));
    assert_eq!(c.live(1, KEY), ["all of it"]);
}

#[test]
fn a_delete_with_a_context_keeps_what_its_client_has_not_seen() {
    let mut c = stocked();
    let seen = c.call(0, get(KEY)).context();
    c.store(2, put(KEY, "unseen").with_empty_context().with(w(3)));
    c.change(1, delete(KEY).with_context(&seen));
    c.assert_live(0..3, KEY, &["unseen"]);
}

/// n3 forwards requests for this key, because it is no replica. Also returns the replica that it
/// asks first.
fn forwarding() -> (Cluster, String, usize) {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    let probe = c.submit(3, get(&key));
    let first = c.recipients(|_| true)[0];
    c.settle();
    assert_eq!(c.response_to(probe), Some(&absent()));
    (c, key, first)
}

#[test]
fn a_read_is_forwarded_again_if_its_coordinator_is_lost_and_a_put_is_not() {
    let (mut c, key, first) = forwarding();
    let write = c.submit(3, put(&key, "one litre"));
    assert_eq!(c.recipients(|_| true), [first]);
    c.down(3, first);
    c.lose(3, first);
    assert!(c.timeout(write).may_have_written);
    c.up(3, first);

    let read = c.submit(3, get(&key));
    let first = c.recipients(|_| true)[0];
    c.down(3, first);
    c.lose(3, first);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
}

#[test]
fn a_put_is_forwarded_again_if_its_coordinator_is_closing() {
    let (mut c, key, first) = forwarding();
    c.input(first, Input::Drain);
    c.store(3, put(&key, "one litre"));
    c.assert_live(c.replicas(&key), &key, &["one litre"]);
}

#[test]
fn a_forwarded_read_waits_until_a_coordinator_is_back() {
    let (mut c, key, _) = forwarding();
    let replicas = c.replicas(&key);
    let read = c.submit(3, get(&key));
    for replica in &replicas {
        c.down(3, *replica);
        c.lose(3, *replica);
    }
    assert_eq!(c.response_to(read), None);
    c.up(3, replicas[2]);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
}

/// n0 was suspended. It believes that the others are up, and they have closed its connections.
#[test]
fn a_read_waits_a_moment_for_lost_replicas() {
    let mut c = stocked();
    let lose = |c: &mut Cluster, node| {
        c.lose(0, node);
        c.down(0, node);
    };
    let read = c.submit(0, get(KEY));
    lose(&mut c, 1);
    lose(&mut c, 2);
    c.pass(50 * MS);
    c.up(0, 2);
    c.settle();
    assert_eq!(c.returned_values(read), ["one litre"]);

    let alone = c.submit(0, get(KEY));
    lose(&mut c, 2);
    c.pass(699 * MS);
    assert_eq!(c.response_to(alone), None);
    c.pass(MS);
    assert!(!c.timeout(alone).timed_out);
    // A read does not wait for nodes that are known to be unreachable.
    assert_matches!(
        c.rejected_immediately(0, get(KEY)),
        Rejection::Unavailable { .. }
    );
}

/// Reads of a healthy key transfer the value once.
#[test]
fn a_read_asks_only_one_replica_for_the_value() {
    let mut c = stocked();
    c.submit(1, get(KEY).with(r(3)));
    let digests = c.wire.iter().filter(|e| {
        let Message::Replica(_, _, ReplicaRequest::Read(read)) = &e.message else {
            panic!("not a read: {e:?}");
        };
        read.digest_only
    });
    assert_eq!(digests.count(), 2);
    assert_ne!(c.record(1, KEY), Record::new());
}

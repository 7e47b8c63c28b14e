//! What clients are told while nodes are slow, lost or full, and what is stored then.

use std::time::Duration;

use quorate_causal::Record;
use quorate_node::{BucketDefaults, Caller, Input, Limits};
use quorate_protocol::{Answer, Options, Quorum, QuorumTimeout, Refusal, ReplicaRequest};

use crate::harness::{Cluster, With, absent, changed, delete, get, put, r, refusal, w};

const KEY: &str = "milk";

/// Three nodes that have a value.
fn stocked() -> Cluster {
    let mut c = Cluster::of(3);
    c.ask(0, put(KEY, "one litre").with(w(3)));
    c.settle();
    c
}

fn is_stored(c: &Cluster, caller: Caller) -> bool {
    c.is_written(caller)
}

/// The answer to a request that too few replicas have answered.
fn timeout(c: &Cluster, caller: Caller) -> &QuorumTimeout {
    match c.answer_to(caller) {
        Some(Answer::QuorumTimeout(timeout)) => timeout,
        other => panic!("{other:?}"),
    }
}

/// The nodes to which a request was forwarded, or that were asked for a copy.
fn asked(c: &Cluster) -> Vec<usize> {
    c.wire.iter().map(|e| e.to).collect()
}

#[test]
fn a_put_needs_as_many_replicas_as_it_asks_for() {
    let mut c = Cluster::of(3);
    c.down(0, 2);
    let two = c.ask(0, put(KEY, "one litre").with(w(2)));
    c.settle();
    assert!(is_stored(&c, two));
    let three = c.ask(0, put(KEY, "two litres").with(w(3)));
    assert!(matches!(
        refusal(c.answer_to(three)),
        Refusal::Unavailable {
            needed: 3,
            answered: 2,
            ..
        }
    ));
    assert!(c.wire.is_empty());
    assert_eq!(c.live(0, KEY), ["one litre"]);
}

#[test]
fn a_put_that_has_lost_a_replica_ends_at_once() {
    let mut c = Cluster::of(3);
    let caller = c.ask(0, put(KEY, "one litre").with(w(3)));
    c.deliver(0, 1);
    c.sync(0);
    c.sync(1);
    c.deliver(1, 0);
    c.down(0, 2);
    let told = timeout(&c, caller);
    assert_eq!((told.needed, told.answered), (3, 2));
    assert!(!told.timed_out && told.may_have_written);
}

#[test]
fn a_client_without_a_reachable_quorum_may_ask_for_less() {
    let mut c = stocked();
    c.down(0, 1);
    c.down(0, 2);
    for request in [put(KEY, "two litres"), get(KEY), delete(KEY)] {
        let caller = c.ask(0, request);
        assert!(matches!(
            refusal(c.answer_to(caller)),
            Refusal::Unavailable {
                needed: 2,
                answered: 1,
                ..
            }
        ));
    }
    let one = c.ask(0, get(KEY).with(r(1)));
    assert_eq!(c.shown(one), ["one litre"]);
}

#[test]
fn a_read_asks_another_replica_if_one_is_slow() {
    let mut c = stocked();
    let read = c.ask(0, get(KEY));
    let slow = asked(&c);
    c.wire.clear();
    c.pass(Duration::from_millis(100));
    c.settle();
    assert_eq!(c.shown(read), ["one litre"]);
    // The next read asks the slow one last.
    c.ask(0, get(KEY));
    let next = asked(&c);
    assert!(next.len() == 1 && next != slow, "{next:?} after {slow:?}");
}

#[test]
fn a_deadline_ends_reads_and_writes() {
    let mut c = stocked();
    let write = c.ask_within(0, 300, put(KEY, "two litres"));
    let read = c.ask_within(0, 300, get(KEY));
    c.sync(0);
    c.pass(Duration::from_millis(299));
    assert_eq!((c.answer_to(write), c.answer_to(read)), (None, None));
    c.pass(Duration::from_millis(1));
    assert!(timeout(&c, write).may_have_written);
    assert!(!timeout(&c, read).may_have_written);
    // Late replies do no harm.
    c.settle();
    assert_eq!(c.live(2, KEY), ["two litres"]);
    assert!(c.nodes[0].is_idle());
}

#[test]
fn a_durable_put_waits_for_syncs() {
    let mut c = Cluster::of(3);
    let durable = Options {
        w: Some(Quorum::Count(2)),
        dw: Some(Quorum::Count(1)),
        ..Options::default()
    };
    for (options, waits) in [(w(2), false), (durable, true)] {
        let caller = c.ask(0, put(KEY, "one litre").with(options));
        c.lose(0, 2);
        c.write(0);
        c.deliver(0, 1);
        c.write(1);
        if waits {
            assert!(c.wire.is_empty() && !is_stored(&c, caller));
            c.sync(1);
        }
        c.deliver(1, 0);
        if waits {
            assert!(!is_stored(&c, caller), "the own copy is not synced");
            c.sync(0);
        }
        assert!(is_stored(&c, caller));
    }
}

#[test]
fn a_put_that_would_leave_too_many_siblings_is_refused() {
    let limits = Limits {
        max_siblings: 2,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    for value in ["one", "two"] {
        let caller = c.ask(0, put(KEY, value).keeping_all());
        c.settle();
        assert!(is_stored(&c, caller));
    }
    let third = c.ask(0, put(KEY, "three").keeping_all());
    assert!(matches!(
        refusal(c.answer_to(third)),
        Refusal::TooManySiblings { count: 3, limit: 2 }
    ));
    let read = c.ask(0, get(KEY));
    c.settle();
    let both = c.context_of(read);
    let resolved = c.ask(0, put(KEY, "all of it").having_seen(&both));
    c.settle();
    assert!(is_stored(&c, resolved));
    assert_eq!(c.live(1, KEY), ["all of it"]);
}

#[test]
fn a_delete_with_a_context_keeps_what_its_client_has_not_seen() {
    let mut c = stocked();
    let read = c.ask(0, get(KEY));
    c.settle();
    let seen = c.context_of(read);
    c.ask(2, put(KEY, "unseen").keeping_all().with(w(3)));
    c.settle();
    let deleted = c.ask(1, delete(KEY).having_seen(&seen));
    c.settle();
    assert_eq!(c.answer_to(deleted), Some(&changed()));
    assert!((0..3).all(|at| c.live(at, KEY) == ["unseen"]));
}

/// n3 forwards requests for this key, because it is no replica. Also returns the replica that it
/// asks first.
fn forwarding() -> (Cluster, String, usize) {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    let probe = c.ask(3, get(&key));
    let first = asked(&c)[0];
    c.settle();
    assert_eq!(c.answer_to(probe), Some(&absent()));
    (c, key, first)
}

#[test]
fn a_read_is_forwarded_again_if_its_coordinator_is_lost_and_a_put_is_not() {
    let (mut c, key, first) = forwarding();
    let write = c.ask(3, put(&key, "one litre"));
    assert_eq!(asked(&c), [first]);
    c.down(3, first);
    c.lose(3, first);
    assert!(timeout(&c, write).may_have_written);
    c.up(3, first);

    let read = c.ask(3, get(&key));
    let first = asked(&c)[0];
    c.down(3, first);
    c.lose(3, first);
    c.settle();
    assert_eq!(c.answer_to(read), Some(&absent()));
}

#[test]
fn a_put_is_forwarded_again_if_its_coordinator_is_closing() {
    let (mut c, key, first) = forwarding();
    c.input(first, Input::Drain);
    let write = c.ask(3, put(&key, "one litre"));
    c.settle();
    assert!(is_stored(&c, write));
    assert!(
        c.replicas(&key)
            .iter()
            .all(|at| c.live(*at, &key) == ["one litre"])
    );
}

#[test]
fn a_forwarded_read_waits_until_a_coordinator_is_back() {
    let (mut c, key, _) = forwarding();
    let replicas = c.replicas(&key);
    let read = c.ask(3, get(&key));
    for replica in &replicas {
        c.down(3, *replica);
        c.lose(3, *replica);
    }
    assert_eq!(c.answer_to(read), None);
    c.up(3, replicas[2]);
    c.settle();
    assert_eq!(c.answer_to(read), Some(&absent()));
}

/// n0 was suspended. It believes that the others are up, and they have closed its connections.
#[test]
fn a_read_waits_a_moment_for_lost_replicas() {
    let mut c = stocked();
    let lose = |c: &mut Cluster, node| {
        c.lose(0, node);
        c.down(0, node);
    };
    let read = c.ask(0, get(KEY));
    lose(&mut c, 1);
    lose(&mut c, 2);
    c.pass(Duration::from_millis(50));
    c.up(0, 2);
    c.settle();
    assert_eq!(c.shown(read), ["one litre"]);

    let alone = c.ask(0, get(KEY));
    lose(&mut c, 2);
    c.pass(Duration::from_millis(699));
    assert_eq!(c.answer_to(alone), None);
    c.pass(Duration::from_millis(1));
    assert!(!timeout(&c, alone).timed_out);
    // A read does not wait for nodes that are known to be unreachable.
    let refused = c.ask(0, get(KEY));
    assert!(matches!(
        refusal(c.answer_to(refused)),
        Refusal::Unavailable { .. }
    ));
}

/// Reads of a healthy key transfer the value once.
#[test]
fn a_read_asks_only_one_replica_for_the_value() {
    let mut c = stocked();
    c.ask(1, get(KEY).with(r(3)));
    let digests = c.wire.iter().filter(|e| {
        let quorate_protocol::Message::Replica(_, _, ReplicaRequest::Read(read)) = &e.message
        else {
            panic!("not a read: {e:?}");
        };
        read.digest_only
    });
    assert_eq!(digests.count(), 2);
    assert_ne!(c.record(1, KEY), Record::new());
}

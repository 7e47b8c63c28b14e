//! Puts without a context, which replace the values that their coordinator has (rule R17).

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Answer, Header, Lifetime, Message, ReplicaRequest};

use crate::harness::{Cluster, Envelope, With, changed, delete, get, put, r, w};
use crate::hints::{KEY, disconnect, stage_with};
use crate::maintenance::{SECOND, calm, is_exchange};
use crate::ttl::lasting;
use crate::typed::set_clock;

/// The values that a read of all replicas returns, in ascending order.
fn all_values(c: &mut Cluster) -> Vec<String> {
    let read = c.ask(0, get("k").with(r(3)));
    c.settle();
    let mut shown = c.shown(read);
    shown.sort();
    shown
}

#[test]
fn a_put_replaces_the_value_of_an_earlier_one() {
    let mut c = Cluster::of(3);
    for (at, value) in [(0, "one"), (0, "two"), (1, "three"), (2, "four")] {
        c.ask(at, put("k", value));
        c.settle();
        assert_eq!(all_values(&mut c), [value]);
    }
}

/// Each of the two coordinators has the other value when the second message arrives there.
#[test]
fn concurrent_puts_do_not_remove_each_other() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "old").with(w(3)));
    c.settle();
    c.ask(0, put("k", "a"));
    c.ask(1, put("k", "b"));
    c.settle();
    assert_eq!(all_values(&mut c), ["a", "b"]);
    // The next put replaces both.
    c.ask(2, put("k", "c"));
    c.settle();
    assert_eq!(all_values(&mut c), ["c"]);
}

#[test]
fn an_empty_context_removes_nothing() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "one"));
    c.settle();
    c.ask(0, put("k", "two").keeping_all());
    c.settle();
    assert_eq!(all_values(&mut c), ["one", "two"]);
    let deleted = c.ask(1, delete("k").keeping_all());
    c.settle();
    assert_eq!(c.answer_to(deleted), Some(&changed()));
    assert_eq!(all_values(&mut c), ["one", "two"]);
}

/// Whether a message asks a replica for its data of a key.
fn is_read(e: &Envelope) -> bool {
    matches!(e.message, Message::Replica(_, _, ReplicaRequest::Read(_)))
}

/// Puts a value at n0. Returns whether n0 has asked another replica first.
fn put_reads_first(c: &mut Cluster, value: &str) -> bool {
    let stored = c.ask(0, put("k", value));
    let reads = c.wire.iter().any(is_read);
    c.settle();
    assert!(c.is_written(stored));
    reads
}

#[test]
fn a_replica_that_was_cut_off_reads_a_quorum_before_a_put() {
    let mut c = Cluster::at_rest(3, calm());
    assert!(!put_reads_first(&mut c, "one"));
    c.disconnect(0);
    c.ask(1, put("k", "two"));
    c.settle();
    c.reconnect(0);
    // n0 has not been compared with the others since, so it still has the first value.
    assert_eq!(c.live(0, "k"), ["one"]);
    assert!(put_reads_first(&mut c, "three"));
    assert_eq!(all_values(&mut c), ["three"]);
    c.run_for(SECOND);
    assert!(!put_reads_first(&mut c, "four"));

    c.reboot(0);
    assert!(put_reads_first(&mut c, "five"));
    c.run_for(SECOND);
    assert!(!put_reads_first(&mut c, "six"));
    // Puts do not become slower while another replica is down.
    c.disconnect(2);
    assert!(!put_reads_first(&mut c, "seven"));
}

/// A put with `w=1` succeeds on a replica that reaches no other, although the read before it fails.
#[test]
fn a_put_goes_on_if_its_read_fails() {
    let mut c = Cluster::at_rest(3, calm());
    c.ask(0, put("k", "one").with(w(3)));
    c.settle();
    c.disconnect(0);
    c.reconnect(0);
    let stored = |c: &Cluster, caller| c.is_written(caller);

    // The other replicas do not answer.
    let silent = c.ask(0, put("k", "two").with(w(1)));
    c.run_without(SECOND / 4, |e| is_read(e) || is_exchange(e));
    assert!(!stored(&c, silent));
    c.run_without(SECOND / 2, |e| is_read(e) || is_exchange(e));
    assert!(stored(&c, silent), "{}", c.log);
    assert_eq!(c.live(0, "k"), ["two"]);

    // The connections break during the read.
    let lost = c.ask(0, put("k", "three").with(w(1)));
    c.disconnect(0);
    c.run_for(SECOND);
    assert!(stored(&c, lost), "{}", c.log);
    assert_eq!(c.live(0, "k"), ["three"]);
    // No other replica can be reached.
    let alone = c.ask(0, put("k", "four").with(w(1)));
    c.settle();
    assert!(stored(&c, alone));
    assert_eq!(c.live(0, "k"), ["four"]);
}

#[test]
fn a_fallback_replaces_the_values_in_its_hints() {
    let stage = stage_with(&["here"; 5], quorate_node::Limits::default());
    let (mut c, at) = (stage.c, stage.fallbacks[0]);
    for node in stage.primaries {
        disconnect(&mut c, node);
    }
    for value in ["one", "two"] {
        let caller = c.ask(at, put(KEY, value).with(w(1)));
        c.settle();
        assert!(c.is_written(caller));
    }
    assert_eq!(c.hinted(at, KEY).live().len(), 1);
}

/// A new session is like none. Once a session has read that the key is absent, its put replaces
/// nothing, so a value that another client has created since is not lost.
#[test]
fn a_session_replaces_only_what_it_has_seen() {
    let mut c = Cluster::of(3);
    let in_session = |session: &[Bytes]| Header {
        session: Some(session.to_vec()),
        ..Header::default()
    };
    let read = c.ask_as(0, in_session(&[]), get("k"));
    c.settle();
    let Some(Answer::InSession(told)) = c.answer_to(read) else {
        panic!("{:?}", c.answer_to(read));
    };
    let (_, token) = told.clone().open().expect("it can be opened");

    for value in ["one", "two"] {
        c.ask_as(0, in_session(&[]), put("k", value));
        c.settle();
    }
    assert_eq!(all_values(&mut c), ["two"]);
    c.ask_as(0, in_session(&[token]), put("k", "three"));
    c.settle();
    assert_eq!(all_values(&mut c), ["three", "two"]);
}

#[test]
fn a_put_that_reads_first_ends_at_its_own_deadline() {
    let mut c = Cluster::at_rest(3, calm());
    c.disconnect(0);
    c.reconnect(0);
    let late = c.ask_within(0, 1_000, put("k", "v").with(w(3)));
    c.run_without(Duration::from_millis(990), |e| !is_read(e));
    assert_eq!(c.answer_to(late), None);
    c.run_without(Duration::from_millis(20), |_| true);
    assert!(matches!(
        c.answer_to(late),
        Some(Answer::QuorumTimeout(timeout)) if timeout.may_have_written
    ));
}

/// Such a put reads first, because the new deadline depends on whether there is a value.
#[test]
fn a_put_with_a_context_keeps_a_sibling_that_its_read_has_found() {
    let mut c = Cluster::of(3);
    (0..3).for_each(|at| set_clock(&mut c, at, 0));
    let old = c.ask(0, put("k", "old"));
    c.settle();
    let seen = c.context_of(old);
    c.ask(1, put("k", "theirs").keeping_all());
    c.settle();
    let new = lasting(put("k", "mine"), Lifetime::MsIfNew(60_000)).having_seen(&seen);
    let new = c.ask(2, new);
    c.settle();
    assert!(c.is_written(new));
    assert_eq!(all_values(&mut c), ["mine", "theirs"]);
}

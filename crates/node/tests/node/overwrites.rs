//! Puts without a context, which replace the values that their coordinator has (rule R17).

use quorate_node::Input;
use quorate_protocol::ExpirySpec;

use crate::harness::*;

#[test]
fn a_put_replaces_the_value_of_an_earlier_one() {
    let mut c = Cluster::of(3);
    for (at, value) in [(0, "one"), (0, "two"), (1, "three"), (2, "four")] {
        c.store(at, put("k", value));
        assert_eq!(c.read_all("k"), [value]);
    }
}

/// Each of the two coordinators has the other value when the second message arrives there.
#[test]
fn concurrent_puts_do_not_remove_each_other() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "old").with(w(3)));
    c.submit(0, put("k", "a"));
    c.store(1, put("k", "b"));
    assert_eq!(c.read_all("k"), ["a", "b"]);
    // The next put replaces both.
    c.store(2, put("k", "c"));
    assert_eq!(c.read_all("k"), ["c"]);
}

#[test]
fn an_empty_context_removes_nothing() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "one"));
    c.store(0, put("k", "two").with_empty_context());
    assert_eq!(c.read_all("k"), ["one", "two"]);
    c.change(1, delete("k").with_empty_context());
    assert_eq!(c.read_all("k"), ["one", "two"]);
}

/// Puts a value at n0. Returns whether n0 has asked another replica first.
fn put_reads_first(c: &mut Cluster, value: &str) -> bool {
    let stored = c.submit(0, put("k", value));
    let reads = c.wire.iter().any(is_read);
    c.settle();
    assert!(c.is_written(stored));
    reads
}

#[test]
fn a_replica_that_was_cut_off_reads_a_quorum_before_a_put() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    assert!(!put_reads_first(&mut c, "one"));
    c.disconnect(0);
    c.store(1, put("k", "two"));
    c.reconnect(0);
    // n0 has not been compared with the others since, so it still has the first value.
    assert_eq!(c.live(0, "k"), ["one"]);
    assert!(put_reads_first(&mut c, "three"));
    assert_eq!(c.read_all("k"), ["three"]);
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
fn a_put_proceeds_if_its_pre_read_fails() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put("k", "one").with(w(3)));
    c.disconnect(0);
    c.reconnect(0);

    // The other replicas do not respond.
    let silent = c.submit(0, put("k", "two").with(w(1)));
    c.run_without(SECOND / 4, |e| is_read(e) || is_exchange(e));
    assert!(!c.is_written(silent));
    c.run_without(SECOND / 2, |e| is_read(e) || is_exchange(e));
    assert!(c.is_written(silent));
    assert_eq!(c.live(0, "k"), ["two"]);

    // The connections break during the read.
    let lost = c.submit(0, put("k", "three").with(w(1)));
    c.disconnect(0);
    c.run_for(SECOND);
    assert!(c.is_written(lost));
    assert_eq!(c.live(0, "k"), ["three"]);
    // No other replica can be reached.
    c.store(0, put("k", "four").with(w(1)));
    assert_eq!(c.live(0, "k"), ["four"]);
}

#[test]
fn a_fallback_replaces_the_values_in_its_hints() {
    let (mut c, p, f) = with_roles(Cluster::of(5));
    let at = f[0];
    for node in p {
        c.close_links(node);
    }
    for value in ["one", "two"] {
        c.store(at, put(KEY, value).with(w(1)));
    }
    assert_eq!(c.hinted(at, KEY).live().len(), 1);
}

/// A new session is like none. Once a session has read that the key is absent, its put replaces
/// nothing, so a value that another client has created since is not lost.
#[test]
fn a_session_replaces_only_what_it_has_seen() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    session.call(&mut c, 0, get("k"));
    for value in ["one", "two"] {
        Session::default().call(&mut c, 0, put("k", value));
    }
    assert_eq!(c.read_all("k"), ["two"]);
    session.call(&mut c, 0, put("k", "three"));
    assert_eq!(c.read_all("k"), ["three", "two"]);
}

#[test]
fn a_put_that_reads_first_ends_at_its_own_deadline() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.disconnect(0);
    c.reconnect(0);
    let late = c.submit_within(0, 1_000, put("k", "v").with(w(3)));
    c.run_without(990 * MS, |e| !is_read(e));
    assert_eq!(c.response_to(late), None);
    c.run_without(20 * MS, |_| true);
    assert!(c.timeout(late).may_have_written);
}

/// Such a put reads first, because the new expiry time depends on whether there is a value.
#[test]
fn a_put_with_a_context_keeps_a_sibling_that_its_read_has_found() {
    let mut c = Cluster::of(3).with_clocks();
    let seen = c.call(0, put("k", "old")).context();
    c.store(1, put("k", "theirs").with_empty_context());
    let new = with_expiry(put("k", "mine"), ExpirySpec::MsIfNew(60_000)).with_context(&seen);
    c.store(2, new);
    assert_eq!(c.read_all("k"), ["mine", "theirs"]);
}

/// Otherwise its put would leave the missed value as a sibling.
#[test]
fn a_replica_that_has_dropped_an_overdue_merge_reads_before_it_overwrites() {
    for (is_told, left) in [(true, 1), (false, 2)] {
        let mut c = Cluster::at_rest(3, no_maintenance());
        c.submit(0, put("k", "missed"));
        let overdue = c.take_oldest(0, 2).as_merge().cloned().expect("a merge");
        c.settle();
        if is_told {
            c.input(2, Input::MergeDropped(overdue));
        }
        c.store(2, put("k", "new").with(w(3)));
        assert_eq!(c.live(0, "k").len(), left);
    }
}

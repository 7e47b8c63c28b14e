//! An owner steps aside if most clocks contradict its own by five seconds (L13).

use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Header, PropertyChanges};

use super::{caught_up, current, fenced, stock};
use crate::harness::*;

fn set_skew(c: &mut Cluster, at: usize, skew_ms: i64) {
    c.set_clock_to(at, c.now_ms().saturating_add_signed(skew_ms));
}

/// The node that proposes a put that is sent to `at`.
fn proposer(c: &mut Cluster, at: usize) -> usize {
    let caller = c.submit(at, put(KEY, "new"));
    c.settle_without(is_accept);
    let accept = c.wire.last().expect("a round is in flight");
    let proposer = accept.from;
    c.wait_for(caller).token();
    proposer
}

#[test]
fn a_fast_clock_removes_no_value() {
    let (mut c, [owner, ..]) = caught_up();
    fenced(&mut c, owner, with_test_ttl(put(KEY, "v")));
    for skew_ms in [90_000, 90_000, 0] {
        set_skew(&mut c, owner, skew_ms);
        for at in 0..3 {
            assert_eq!(current(&mut c, at), ["v"]);
        }
        c.run_for(3 * SECOND);
    }
    assert_eq!(proposer(&mut c, owner), owner);
}

#[test]
fn a_client_cannot_make_a_skewed_owner_serve() {
    let (mut c, [owner, second, _]) = caught_up();
    fenced(&mut c, owner, with_test_ttl(put(KEY, "v")));
    set_skew(&mut c, owner, 90_000);
    let header = Header {
        is_last_resort: true,
        ..Header::default()
    };
    let caller = c.submit_as(second, header, get(KEY));
    assert_eq!(c.wait_for(caller).values(), ["v"]);
}

#[test]
fn a_redis_lock_has_one_winner_with_a_fast_or_slow_clock() {
    for skewed in 0..3 {
        let mut c = Cluster::at_rest_with_spares(3, 0, no_maintenance())
            .with_bucket(linearizable(BucketKind::Redis))
            .warmed_up();
        set_skew(&mut c, skewed, -90_000);
        assert_eq!(c.redis(skewed, KEY, "SET a NX EX 60"), Reply::ok());
        for skew_ms in [0, 90_000] {
            set_skew(&mut c, skewed, skew_ms);
            assert_eq!(c.redis(skewed, KEY, "SET b NX EX 60"), Reply::Nil);
        }
    }
}

#[test]
fn a_queued_request_does_not_use_a_clock_that_has_stepped() {
    let (mut c, [owner, second, _]) = caught_up();
    c.submit(owner, with_test_ttl(put(KEY, "v")));
    let queued = c.submit(second, get(KEY));
    c.deliver_all(is_forwarded);
    set_skew(&mut c, owner, 90_000);
    assert_eq!(c.wait_for(queued).values(), ["v"]);
}

#[test]
fn a_node_that_boots_with_a_fast_clock_removes_no_value() {
    let (mut c, [owner, second, third]) = caught_up();
    fenced(&mut c, owner, with_test_ttl(put(KEY, "v")));
    c.close_links(owner);
    c.stop_and_start(owner);
    set_skew(&mut c, owner, 90_000);
    c.link(owner, second);
    c.settle();
    let caller = c.submit(second, get(KEY));
    c.run_for(SECOND / 2);
    c.link(owner, third);
    assert_eq!(c.wait_for(caller).values(), ["v"]);
}

#[test]
fn an_owner_steps_aside_at_five_seconds_of_skew_and_returns_below_four() {
    for sign in [1, -1] {
        let (mut c, [owner, second, third]) = caught_up();
        for (skew_ms, expected) in [
            (4_900, owner),
            (5_100, second),
            (4_100, second),
            (3_900, owner),
        ] {
            set_skew(&mut c, owner, sign * skew_ms);
            assert_eq!(proposer(&mut c, third), expected, "{skew_ms} ms");
        }
    }
}

#[test]
fn the_clock_of_a_down_node_still_counts_in_skew_detection() {
    let (mut c, [owner, second, third]) = caught_up();
    c.disconnect(third);
    set_skew(&mut c, owner, 90_000);
    assert_eq!(proposer(&mut c, owner), second);
}

#[test]
fn a_tied_clock_vote_does_not_move_ownership() {
    let (mut c, [owner, second, third]) =
        stock(Cluster::at_rest_with_spares(4, 0, no_maintenance()));
    for third_skew_ms in [90_000, -90_000] {
        set_skew(&mut c, second, 90_000);
        set_skew(&mut c, third, third_skew_ms);
        c.run_for(2 * SECOND);
        assert_eq!(proposer(&mut c, second), owner);
    }
}

#[test]
fn a_pause_with_reports_in_flight_moves_no_owner() {
    let (mut c, [owner, ..]) = caught_up();
    c.pass(SECOND);
    c.deliver_all(|e| e.from == owner);
    c.now = c.now.after(20 * SECOND);
    c.settle();
    assert_eq!(proposer(&mut c, owner), owner);
}

#[test]
fn a_suspend_that_stops_the_monotonic_clock_is_recognized_in_one_round_trip() {
    let (mut c, [owner, ..]) = caught_up();
    for at in 0..3 {
        set_skew(&mut c, at, 90_000);
    }
    c.settle();
    assert_eq!(proposer(&mut c, owner), owner);
}

#[test]
fn the_only_primary_serves_with_a_skewed_clock() {
    let mut c = Cluster::at_rest_with_spares(3, 0, no_maintenance()).with_bucket(PropertyChanges {
        n: Some(1),
        ..linearizable(BucketKind::MultiValue)
    });
    for at in 0..3 {
        c.run_for(2 * SECOND);
        set_skew(&mut c, at, 90_000);
        fenced(&mut c, 0, put(KEY, "v"));
        set_skew(&mut c, at, 0);
    }
}

#[test]
fn a_skewed_owner_serves_if_the_other_primaries_reject() {
    let (mut c, [owner, second, third]) =
        stock(Cluster::at_rest_with_spares(5, 0, no_maintenance()));
    set_skew(&mut c, owner, 90_000);
    set_skew(&mut c, second, 86_400_000);
    set_skew(&mut c, third, -86_400_000);
    c.run_for(2 * SECOND);
    for at in 0..5 {
        assert_eq!(proposer(&mut c, at), owner);
    }
}

//! A node whose clock is between five seconds and 30 minutes off uses the median time.

use quorate_crdt::Value;
use quorate_protocol::{BucketKind, ExpirySpec, Rejection, Request};

use crate::harness::*;

const MINUTE_MS: i64 = 60_000;

/// A cluster with a bucket of this kind, whose nodes have sampled each other's clocks.
fn synchronized(nodes: usize, kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest(nodes, no_maintenance());
    c.create_with_kind(kind);
    c.advance_clocks(MS);
    c.warmed_up()
}

fn set_skew(c: &mut Cluster, at: usize, skew_ms: i64) {
    c.set_clock_to(at, c.now_ms().saturating_add_signed(skew_ms));
}

/// An increment whose id is a UUIDv7 with the true time.
fn timed_increment(c: &Cluster, number: u64, retry: bool) -> Request {
    let time = format!("{:012x}", c.now_ms());
    let id = format!("{}-{}-7000-8000-{number:012x}", &time[..8], &time[8..]);
    increment_with_id(1, &id, retry)
}

/// Returns how far the time that a node stores is ahead of the true time, in milliseconds.
fn stored_error_ms(c: &mut Cluster, at: usize) -> i64 {
    let request = with_expiry(put(KEY, "v"), ExpirySpec::Ms(ms(HOUR)));
    let caller = c.submit(at, request.with(single_replica()));
    assert!(c.wait_for(caller).is_written());
    expiry_error_ms(c, at)
}

/// Compares the expiry time of the value on a node with an hour after the true time.
fn expiry_error_ms(c: &Cluster, at: usize) -> i64 {
    let record = c.record(at, KEY);
    let expires_ms = record.live()[0].expiry.at_ms().expect("an expiry time");
    expires_ms as i64 - (c.now_ms() + ms(HOUR)) as i64
}

#[track_caller]
fn assert_near(error_ms: i64, expected_ms: i64) {
    assert!(error_ms.abs_diff(expected_ms) < 100, "{error_ms} ms");
}

#[test]
fn a_fast_clock_prunes_no_id_that_a_retry_needs() {
    let mut c = synchronized(3, BucketKind::Counter);
    set_skew(&mut c, 0, 150_000);
    c.change(1, increment_with_id(1, "first", false));
    c.change(0, increment_with_id(1, "second", false));
    c.change(2, increment_with_id(1, "first", true));
    assert_eq!(c.value(2), Some(Value::Counter(2)));
}

#[test]
fn a_fast_clock_rejects_no_new_id() {
    let mut c = synchronized(3, BucketKind::Counter);
    set_skew(&mut c, 0, 90_000);
    for number in 0..3 {
        c.change(0, timed_increment(&c, number, false));
        c.run_for(SECOND);
    }
    assert_eq!(c.value(0), Some(Value::Counter(3)));
}

#[test]
fn a_fast_clock_hides_no_live_value() {
    for skewed in 0..5 {
        let mut c = synchronized(5, BucketKind::MultiValue);
        set_skew(&mut c, skewed, 10 * MINUTE_MS);
        c.store((skewed + 1) % 5, with_test_ttl(put(KEY, "v")));
        for at in 0..5 {
            assert_eq!(c.read(at, get(KEY)), ["v"]);
        }
    }
}

#[test]
fn the_later_lww_write_wins_despite_a_wrong_clock() {
    for (skew_ms, [earlier, later]) in [(MINUTE_MS, [0, 1]), (-MINUTE_MS, [1, 0])] {
        let mut c = synchronized(3, BucketKind::Lww);
        set_skew(&mut c, 0, skew_ms);
        c.settle();
        c.close_links(0);
        c.store(earlier, put(KEY, "earlier").with(single_replica()));
        c.run_for(SECOND);
        c.store(later, put(KEY, "later").with(single_replica()));
        (1..3).for_each(|at| c.link(0, at));
        assert_eq!(c.read(2, get(KEY).with(r(3))), ["later"]);
    }
}

#[test]
fn skew_is_corrected_from_five_seconds_to_thirty_minutes() {
    for sign in [1, -1] {
        let mut c = synchronized(3, BucketKind::Lww);
        for (skew_ms, error_ms) in [
            (4_900, 4_900),
            (5_100, 0),
            (30 * MINUTE_MS - 100, 0),
            (0, 0),
        ] {
            set_skew(&mut c, 0, sign * skew_ms);
            assert_near(stored_error_ms(&mut c, 0), sign * error_ms);
            assert_eq!(c.nodes[0].faults(), [""; 0]);
            c.run_for(HOUR / 300);
        }
    }
}

#[test]
fn a_step_is_corrected_while_a_peer_is_down() {
    let mut c = synchronized(3, BucketKind::Lww);
    c.disconnect(2);
    set_skew(&mut c, 0, 10 * MINUTE_MS);
    assert_near(stored_error_ms(&mut c, 0), 0);
}

#[test]
fn a_step_needs_only_one_reply_however_slow() {
    let mut c = synchronized(3, BucketKind::Lww);
    set_skew(&mut c, 0, 10 * MINUTE_MS);
    let caller = c.submit(0, with_expiry(put(KEY, "v"), ExpirySpec::Ms(ms(HOUR))));
    c.run_without(3 * SECOND / 2, |envelope| envelope.from == 0);
    assert!(c.response_to(caller).is_none());
    c.settle_without(|envelope| envelope.to == 2);
    assert!(c.is_written(caller));
    assert_near(expiry_error_ms(&c, 0), 0);
}

/// n2's sample is from before the suspension, and must not side with n1's wrong clock.
#[test]
fn a_suspension_discards_the_sample_of_a_peer_that_is_down() {
    let mut c = synchronized(3, BucketKind::Lww);
    c.disconnect(2);
    set_skew(&mut c, 0, 10 * MINUTE_MS);
    set_skew(&mut c, 1, 9 * MINUTE_MS);
    assert_near(stored_error_ms(&mut c, 0), 10 * MINUTE_MS);
}

/// Most peers are idle, and their clocks are corrected after n0's.
#[test]
fn the_samples_of_idle_peers_follow_their_steps() {
    let mut c = Cluster::at_rest_in(&["here"; 24], no_maintenance());
    c.create_with_kind(BucketKind::Lww);
    c.advance_clocks(MS);
    c.run_in_steps(2 * SECOND, SECOND / 2);
    for at in 0..24 {
        set_skew(&mut c, at, MINUTE_MS);
        c.settle();
    }
    c.run_in_steps(SECOND, SECOND / 2);
    assert_eq!(c.nodes[0].clock_correction_ms(), 0);
}

#[test]
fn a_node_that_boots_with_a_wrong_clock_waits_for_the_deciding_sample() {
    let mut c = synchronized(3, BucketKind::Lww);
    c.close_links(0);
    c.stop_and_start(0);
    set_skew(&mut c, 0, 10 * MINUTE_MS);
    c.link(0, 1);
    c.settle();
    let caller = c.submit(0, with_expiry(put(KEY, "v"), ExpirySpec::Ms(ms(HOUR))));
    c.settle();
    c.link(0, 2);
    assert!(c.wait_for(caller).is_written());
    assert_near(expiry_error_ms(&c, 0), 0);
}

/// n0 and n1 have the same wrong time.
#[test]
fn a_node_that_boots_waits_for_the_majority_although_one_clock_agrees() {
    let mut c = synchronized(5, BucketKind::Lww);
    c.close_links(0);
    c.stop_and_start(0);
    (0..2).for_each(|at| set_skew(&mut c, at, 10 * MINUTE_MS));
    c.link(0, 1);
    c.settle();
    let caller = c.submit(0, get(KEY).with(single_replica()));
    c.settle();
    assert!(c.response_to(caller).is_none());
    (2..5).for_each(|at| c.link(0, at));
    c.wait_for(caller);
    assert_near(c.nodes[0].clock_correction_ms(), -10 * MINUTE_MS);
}

/// All wall clocks advance while n0's monotonic clock stands still.
#[test]
fn a_resumed_node_stores_no_time_from_before_its_suspension() {
    for is_isolated in [false, true] {
        let mut c = synchronized(3, BucketKind::Lww);
        if is_isolated {
            c.close_links(0);
        }
        for at in 0..3 {
            set_skew(&mut c, at, 10 * MINUTE_MS);
        }
        assert_near(stored_error_ms(&mut c, 0), 10 * MINUTE_MS);
    }
}

/// Seed 179943367500081 of `wrong-clock`. n0 cannot tell its suspension from a step of its clock,
/// so n1's last report seems to be over 30 minutes behind, and n2 is not there to break the tie.
#[test]
fn a_suspension_adds_to_the_skew_of_a_peer_until_its_next_report() {
    const SKEW_MS: i64 = -30 * MINUTE_MS + 10_000;
    const SUSPENSION_MS: i64 = 12_000;
    let mut c = synchronized(3, BucketKind::Lww);
    set_skew(&mut c, 1, SKEW_MS);
    c.run_for(2 * SECOND);
    c.disconnect(2);
    set_skew(&mut c, 0, SUSPENSION_MS);
    set_skew(&mut c, 1, SKEW_MS + SUSPENSION_MS);
    let request = put(KEY, "v").with(single_replica());
    let caller = c.submit(0, request.clone());
    c.run_without(10 * SECOND, |envelope| envelope.from == 1);
    assert_matches!(c.rejection(caller), Rejection::ClockSkew(_));
    assert!(c.has_no_record(0, KEY));

    c.run_for(5 * SECOND);
    c.store(0, request);
}

#[test]
fn a_delay_in_either_direction_does_not_shift_the_corrected_time() {
    for skew_ms in [7_000, -7_000] {
        for delays_requests in [false, true] {
            let mut c = synchronized(3, BucketKind::Lww);
            set_skew(&mut c, 0, skew_ms);
            c.settle();
            c.run_with_delay(8 * SECOND, 3 * SECOND, |envelope| {
                (envelope.from == 0) == delays_requests
            });
            assert_near(c.nodes[0].clock_correction_ms(), -skew_ms);
        }
    }
}

/// Node 3 has not joined yet, and runs on the machine of node 0.
#[test]
fn a_node_outside_the_layout_is_outvoted_together_with_its_sibling() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, no_maintenance());
    c.advance_clocks(MS);
    let mut c = c.warmed_up();
    for at in [0, 3] {
        set_skew(&mut c, at, 2 * MINUTE_MS);
    }
    c.run_for(10 * SECOND);
    for at in [0, 3] {
        assert_near(c.nodes[at].clock_correction_ms(), -2 * MINUTE_MS);
    }
}

/// The peers' clocks go wrong one after the other, and each peer is then stopped.
#[test]
fn stopped_peers_with_large_skew_do_not_move_a_correct_clock() {
    let mut c = synchronized(3, BucketKind::Lww);
    for other in 1..3 {
        set_skew(&mut c, other, 600 * MINUTE_MS);
        c.run_for(2 * SECOND);
        c.disconnect(other);
    }
    assert_near(stored_error_ms(&mut c, 0), 0);
}

#[test]
fn two_nodes_keep_their_own_clocks() {
    let mut c = synchronized(2, BucketKind::Lww);
    set_skew(&mut c, 0, MINUTE_MS);
    c.run_for(2 * SECOND);
    assert_near(stored_error_ms(&mut c, 0), MINUTE_MS);
}

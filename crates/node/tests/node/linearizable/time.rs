//! Wall clocks: expiry and fencing tokens.

use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Request};

use super::{caught_up, current, empty, fenced, is_ahead};
use crate::harness::*;

#[test]
fn l13_a_replica_with_a_wrong_clock_is_not_the_owner() {
    let (mut c, [owner, _, third]) = caught_up();
    c.set_clock_to(owner, c.now_ms() + ms(24 * HOUR));
    c.run_for(3 * SECOND);
    for at in [owner, third] {
        let token = fenced(&mut c, at, put(KEY, "new"));
        assert!(token / 1_000 <= c.now_ms() + ms(SKEW), "n{at}");
    }
}

#[test]
fn l13_an_owner_with_a_slower_clock_shows_no_value_that_has_expired() {
    let (mut c, [owner, second, _]) = empty(BucketKind::MultiValue);
    c.store(owner, with_test_ttl(put(KEY, "lease")));
    c.run_in_steps(TTL - SECOND, SECOND);
    assert_eq!(current(&mut c, owner), ["lease"]);
    c.set_clock_to(owner, c.now_ms() + ms(3 * SECOND));
    assert!(current(&mut c, owner).is_empty());
    c.disconnect(owner);
    assert!(current(&mut c, second).is_empty());
}

#[test]
fn l14_tokens_rise_within_one_millisecond_and_across_deletes() {
    let (mut c, _) = empty(BucketKind::MultiValue);
    let writes = [put(KEY, "a"), delete(KEY), delete(KEY), put(KEY, "a")];
    let tokens = writes.map(|write| c.call(0, write).token());
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert!(tokens[0] / 1_000 >= NOON, "a token begins with the time");
}

#[test]
fn l14_tokens_rise_at_an_owner_with_a_slower_clock() {
    let (mut c, [owner, second, _]) = empty(BucketKind::MultiValue);
    // With a skew of five seconds, the owner would step aside.
    c.set_clock_to(owner, c.now_ms() + ms(4 * SECOND));
    c.store(owner, put(KEY, "a"));
    let earlier = fenced(&mut c, owner, delete(KEY));
    c.run_for(SECOND);
    assert_eq!(c.log_entries(), 0);
    c.disconnect(owner);
    assert!(fenced(&mut c, second, put(KEY, "b")) > earlier);
    assert!(is_ahead(&c, earlier));
}

/// Runs a request while the owner's clock is 20 minutes ahead, and then corrects the clock. The
/// clock of the last other primary is equally wrong, because an outvoted owner would step aside.
fn with_fast_clock(c: &mut Cluster, owner: usize, request: Request) -> quorate_protocol::Response {
    let [_, second, third] = c.primaries(KEY);
    let other = if owner == third { second } else { third };
    c.set_clock_to(other, c.now_ms() + ms(HOUR / 3));
    c.run_for(SECOND);
    c.set_clock_to(owner, c.now_ms() + ms(HOUR / 3));
    let response = c.call_and_wait(owner, request);
    c.run_for(SECOND);
    for at in [owner, other] {
        c.set_clock_to(at, c.now_ms());
    }
    c.run_for(SECOND);
    response
}

#[test]
fn l13_expiry_works_normally_once_a_clock_is_corrected() {
    let (mut c, _) = empty(BucketKind::Redis);
    let token = (0..3)
        .map(|at| with_fast_clock(&mut c, at, run(KEY, "SET early")).token())
        .max();
    assert!(token.is_some_and(|token| is_ahead(&c, token)));
    assert!(Some(fenced(&mut c, 0, run(KEY, "DEL"))) > token);

    assert_eq!(c.redis(0, KEY, "SET a NX PX 1000"), Reply::ok());
    c.run_for(2 * SECOND);
    let absolute = format!("SET b NX EXAT {}", c.now_ms() / 1_000 + 600);
    assert_eq!(c.redis(0, KEY, &absolute), Reply::ok());
    assert_eq!(c.redis(0, KEY, &absolute), Reply::Nil);
}

#[test]
fn l13_operation_ids_work_normally_once_a_clock_is_corrected() {
    let (mut c, [owner, ..]) = empty(BucketKind::Counter);
    let token = with_fast_clock(&mut c, owner, increment(1)).token();
    assert!(is_ahead(&c, token));
    let high = c.now_ms() >> 16;
    let low = c.now_ms() & 0xffff;
    let id = format!("{high:08x}-{low:04x}-7def-8123-456789abcdef");
    for is_retry in [false, true] {
        fenced(&mut c, owner, increment_with_id(1, &id, is_retry));
    }
    assert_eq!(c.value(owner), Some(quorate_crdt::Value::Counter(2)));
}

#[test]
fn l13_a_value_of_any_kind_stays_expired_once_a_clock_is_corrected() {
    for (kind, write) in [
        (BucketKind::MultiValue, with_test_ttl(put(KEY, "v"))),
        (BucketKind::Lww, with_test_ttl(put(KEY, "v"))),
        (BucketKind::Counter, with_test_ttl(increment(1))),
        (BucketKind::Set, with_test_ttl(elements(&["a"], &[]))),
        (BucketKind::Redis, run(KEY, "SET v EX 60")),
        (BucketKind::Redis, run_all(KEY, &["HSET f v", "EXPIRE 60"])),
    ] {
        let (mut c, _) = empty(kind);
        fenced(&mut c, 0, write.clone());
        let owner = (0..3)
            .find(|at| c.event_count(*at, "BallotPrepared") > 0)
            .unwrap();
        assert_eq!(with_fast_clock(&mut c, owner, get(KEY)), absent());
        c.disconnect(owner);
        let next = (owner + 1) % 3;
        assert_eq!(c.call_and_wait(next, get(KEY)), absent(), "{kind}");
        fenced(&mut c, next, write);
        assert_ne!(c.call_and_wait(next, get(KEY)), absent(), "{kind}");
    }
}

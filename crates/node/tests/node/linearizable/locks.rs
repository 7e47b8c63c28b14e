//! Locks: leases by the owner's monotonic clock, and the queue.

use quorate_node::Limits;
use quorate_protocol::LockOutcome::{Acquired, Busy, Done, NotHeld};
use quorate_protocol::{
    Action, BucketKind, Condition, ExpirySpec, LOCK_WAITERS_MAX, LockClient, LockContention,
    LockOperation, LockOutcome, PropertyChanges, Request, Response,
};
use quorate_storage::memory::MemoryDisk;

use super::{current, empty, stocked};
use crate::harness::*;

pub(super) fn acquire(id: &str, lease_ms: u32, waits: bool) -> Request {
    acquire_key(KEY, id, lease_ms, waits)
}

fn acquire_key(key: &str, id: &str, lease_ms: u32, waits: bool) -> Request {
    let client = LockClient {
        id: id.to_owned(),
        name: id.to_uppercase(),
        lease_ms,
    };
    write_key(key, Action::Lock(LockOperation::Acquire { client, waits }))
}

fn try_lock(id: &str) -> Request {
    acquire(id, 3_000, false)
}

fn enqueue(id: &str) -> Request {
    acquire(id, 3_000, true)
}

fn renew(id: &str) -> Request {
    write_key(KEY, Action::Lock(LockOperation::Renew(id.to_owned())))
}

fn release(id: &str) -> Request {
    write_key(KEY, Action::Lock(LockOperation::Release(id.to_owned())))
}

#[track_caller]
fn outcome(c: &mut Cluster, at: usize, request: Request) -> LockOutcome {
    match c.call_and_wait(at, request) {
        Response::Lock(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn token(c: &mut Cluster, at: usize, request: Request) -> u64 {
    match outcome(c, at, request) {
        Acquired { token } => token,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn busy(c: &mut Cluster, at: usize, request: Request) -> LockContention {
    match outcome(c, at, request) {
        Busy(busy) => busy,
        other => panic!("{other:?}"),
    }
}

/// The client `a` holds the lock for three seconds.
fn held() -> (Cluster, [usize; 3]) {
    let (mut c, nodes) = empty(BucketKind::MultiValue);
    token(&mut c, 0, try_lock("a"));
    (c, nodes)
}

#[test]
fn the_first_try_lock_after_a_lease_succeeds() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        let (mut c, _) = empty(kind);
        let first = token(&mut c, 0, try_lock("a"));
        c.run_for(3 * SECOND);
        assert!(token(&mut c, 1, try_lock("b")) > first);
        assert_eq!(outcome(&mut c, 0, renew("a")), NotHeld);
        assert_eq!(outcome(&mut c, 0, release("a")), NotHeld);
        assert_eq!(outcome(&mut c, 0, release("b")), Done);
        assert!(current(&mut c, 0).is_empty());
    }
}

#[test]
fn a_renewal_restarts_the_lease_and_stores_nothing() {
    let (mut c, _) = held();
    busy(&mut c, 0, enqueue("b"));
    c.run_for(2 * SECOND);
    let committed = |c: &Cluster| c.disks.iter().map(MemoryDisk::committed_bytes).sum::<u64>();
    let before = committed(&c);
    assert_eq!(outcome(&mut c, 0, renew("a")), Done);
    c.run_for(2_900 * MS);
    let status = busy(&mut c, 0, enqueue("b"));
    assert_eq!((&*status.holder, status.retry_after_ms), ("A", 100));
    assert_eq!(committed(&c), before);

    // A change of the queue does not restart the lease.
    busy(&mut c, 0, enqueue("c"));
    c.run_for(100 * MS);
    token(&mut c, 0, enqueue("b"));
}

#[test]
fn a_rejected_release_does_not_shorten_the_lease() {
    let (mut c, [owner, ..]) = held();
    c.run_for(4 * SECOND);
    assert_eq!(outcome(&mut c, owner, renew("a")), Done);
    busy(&mut c, owner, enqueue("b"));
    (0..3).for_each(|at| c.set_free_bytes(at, 1));
    c.rejected(owner, release("a"));
    (0..3).for_each(|at| c.set_free_bytes(at, 1 << 30));
    assert_eq!(busy(&mut c, owner, enqueue("b")).holder, "A");
}

#[test]
fn a_failover_keeps_the_queue_and_shortens_no_lease() {
    let (mut c, [owner, second, _]) = held();
    busy(&mut c, owner, enqueue("b"));
    c.run_for(2 * SECOND);
    assert_eq!(outcome(&mut c, owner, renew("a")), Done);
    c.disconnect(owner);
    c.run_for(2 * SECOND);
    assert_eq!(busy(&mut c, second, enqueue("c")).predecessor.unwrap(), "b");
    busy(&mut c, second, enqueue("b"));
    c.run_for(3 * SECOND);
    token(&mut c, second, enqueue("b"));
}

#[test]
fn a_returning_owner_does_not_trust_its_old_ages() {
    let (mut c, [owner, second, _]) = held();
    c.run_for(SECOND);
    c.isolate(owner);
    for _ in 0..3 {
        assert_eq!(outcome(&mut c, second, renew("a")), Done);
        c.run_for(SECOND);
    }
    c.end_isolation(owner);
    // The owner computes a takeover, but the acceptors reject its ballot.
    let stale = c.call_and_wait(owner, try_lock("b"));
    assert!(!matches!(stale, Response::Lock(Acquired { .. })));
    assert_eq!(busy(&mut c, owner, try_lock("b")).holder, "A");
}

#[test]
fn waiters_get_the_lock_in_arrival_order() {
    let (mut c, _) = held();
    let order = ["a", "d", "b", "c"];
    for pair in order.windows(2) {
        assert_eq!(
            busy(&mut c, 0, enqueue(pair[1])).predecessor.unwrap(),
            pair[0]
        );
    }
    for turn in 1..order.len() {
        assert_eq!(outcome(&mut c, 0, release(order[turn - 1])), Done);
        assert_eq!(busy(&mut c, 1, try_lock("x")).predecessor, None);
        for later in &order[turn + 1..] {
            busy(&mut c, 1, enqueue(later));
        }
        token(&mut c, 2, enqueue(order[turn]));
    }
}

#[test]
fn the_queue_is_bounded_and_dead_waiters_expire_together() {
    let (mut c, [owner, ..]) = held();
    for number in 0..=LOCK_WAITERS_MAX {
        let request = acquire(&number.to_string(), 3_600_000, true);
        let predecessor = c.quietly(|c| busy(c, owner, request)).predecessor;
        assert_eq!(predecessor.is_some(), number < LOCK_WAITERS_MAX);
    }
    c.run_in_steps(15 * SECOND, SECOND);
    token(&mut c, owner, try_lock("b"));
    assert_contains(&current(&mut c, owner)[0], r#""waiters":[]"#);
}

#[test]
fn no_wall_clock_or_default_ttl_ends_a_lease() {
    let mut c = Cluster::of(3).with_bucket(PropertyChanges {
        ttl: Some(ExpirySpec::Ms(1_000)),
        ..linearizable(BucketKind::MultiValue)
    });
    token(&mut c, 0, try_lock("a"));
    c.set_clocks(ms(2 * HOUR) as i64);
    c.run_for(2 * SECOND);
    assert_eq!(busy(&mut c, 0, try_lock("b")).holder, "A");
}

#[test]
fn invalid_operations_change_nothing() {
    let (mut c, _) = held();
    for (request, words) in [
        (acquire("b", 999, true), "invalid lease"),
        (try_lock(&"b".repeat(129)), "invalid lock client id"),
        (acquire("a", 1_000, false), "different name or lease"),
        (
            release("a").on_condition(Condition::Present),
            "invalid lock request",
        ),
        (
            batch(&[put("other", "v"), release("a")]),
            "invalid lock request",
        ),
    ] {
        assert_contains(&c.rejected(0, request), words);
    }
    assert_eq!(outcome(&mut c, 0, renew("a")), Done);
    for (mut c, words) in [
        (stocked().0, "is not a lock"),
        (empty(BucketKind::Set).0, "has kind set"),
        (Cluster::of(3), "is not linearizable"),
    ] {
        assert_contains(&c.rejected(0, try_lock("a")), words);
    }
    let request = try_lock("a").in_bucket("missing");
    assert_contains(&c.rejected(0, request), "bucket not found");
}

/// A holder with a 20 s lease dies, while others abandon two locks per second in a table of eight.
/// From `first_try_s` on, a rival tries each second. Returns the second in which it succeeds.
fn takeover_with_full_table(other_lease_ms: u32, first_try_s: u32) -> Option<u32> {
    let limits = Limits {
        leases_max: 8,
        ..no_maintenance()
    };
    let mut c = Cluster::at_rest_with_spares(1, 0, limits).with_bucket(PropertyChanges {
        n: Some(1),
        ..linearizable(BucketKind::MultiValue)
    });
    // The term is older than the lease, so only the table protects the holder.
    current(&mut c, 0);
    c.run_in_steps(30 * SECOND, SECOND);
    token(&mut c, 0, acquire("dead", 20_000, false));
    (1..=60).find(|second| {
        c.run_in_steps(SECOND, SECOND);
        for number in 0..2 {
            let key = format!("{second}-{number}");
            token(&mut c, 0, acquire_key(&key, "other", other_lease_ms, false));
        }
        *second >= first_try_s && matches!(outcome(&mut c, 0, try_lock("b")), Acquired { .. })
    })
}

#[test]
fn expired_leases_in_a_full_table_extend_no_lease() {
    assert_eq!(takeover_with_full_table(1_000, 1), Some(20));
    assert_eq!(takeover_with_full_table(1_000, 19), Some(20));
    assert_eq!(takeover_with_full_table(1_000, 40), Some(40));
}

#[test]
fn an_evicted_lease_ends_within_one_lease_of_its_first_lookup() {
    assert_eq!(takeover_with_full_table(3_600_000, 1), Some(20));
    let second = takeover_with_full_table(3_600_000, 10);
    assert!(matches!(second, Some(20..=30)), "{second:?}");
}

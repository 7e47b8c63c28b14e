//! Nodes with slow disks: they reject writes while too much data waits for the disk.

use quorate_node::Limits;
use quorate_protocol::{Condition, Message, Rejection, ReplicaReply};

use crate::harness::*;

const BACKLOG_MAX: usize = 10_000;
/// More than the largest commit in these tests.
const COMMIT_MAX: u64 = 3_000;
/// The node whose disk is slow.
const SLOW: usize = 2;

fn with_small_backlog(nodes: usize) -> Cluster {
    let limits = Limits {
        disk_backlog_bytes_max: BACKLOG_MAX,
        ..no_maintenance()
    };
    Cluster::at_rest(nodes, limits)
}

/// Keys that have a copy on the slow node and on node 0.
fn keys(c: &Cluster, count: usize) -> Vec<String> {
    let is_on = |key: &str, at| c.replicas(key).contains(&at);
    keys_where(count, |key| is_on(key, SLOW) && is_on(key, 0))
}

/// The disk of the slow node is busy, and other nodes fill its backlog.
fn fill_backlog(c: &mut Cluster) {
    for (i, key) in keys(c, 20).iter().enumerate() {
        let record = record_with(&[(foreign_dot(1 + i as u64), &"v".repeat(1_000))], &[]);
        let merge = c.merge(i as u64, key, &record);
        c.inject(0, SLOW, merge);
    }
    c.wire.clear();
}

#[test]
fn a_replica_with_a_slow_disk_rejects_writes_and_gets_them_later() {
    let mut c = with_small_backlog(4);
    let keys = keys(&c, 50);
    for key in &keys {
        let stored = c.submit(0, put(key, &"v".repeat(1_000)).with(w(2)));
        c.settle_without_disk(SLOW);
        assert!(c.is_written(stored));
        assert!(c.nodes[SLOW].disk_backlog_bytes() <= BACKLOG_MAX as u64 + COMMIT_MAX);
    }
    assert!(c.event_count(SLOW, "DiskBacklogExceeded") > 30);
    // The fallback stores no hints, because they would only move the load.
    assert!((0..4).all(|at| c.hints(at) == 0));

    c.sync(SLOW);
    assert_eq!(c.nodes[SLOW].disk_backlog_bytes(), 0);
    for other in (0..4).filter(|at| *at != SLOW) {
        c.start_exchanges(SLOW, other);
    }
    c.run_for(5 * SECOND);
    for key in &keys {
        assert_eq!(c.record(SLOW, key), c.record(0, key), "{key}");
    }
}

#[test]
fn a_rejected_write_leaves_no_trace() {
    let mut c = with_small_backlog(3);
    c.store(0, put("k", "old").with(w(3)));
    fill_backlog(&mut c);
    let state = |c: &Cluster| {
        let pending = c.disks[SLOW].pending();
        let clock = c.nodes[SLOW].inspect().dot_clock_for_key(BUCKET, "k");
        (clock, c.record(SLOW, "k"), pending.last)
    };
    let before = state(&c);
    let removal = c.merge(99, "k", &record_with(&[], &[foreign_dot(99)]));
    c.inject(0, SLOW, removal);
    let reply = c.wire.pop().expect("a reply").message;
    let overloaded = ReplicaReply::Rejected(Rejection::Overloaded);
    assert_matches!(reply, Message::Reply(_, reply) if reply == overloaded);

    // The node forwards the writes of its clients to other replicas. If it reaches none, it rejects
    // them. Reads continue.
    c.disconnect(SLOW);
    let rejected = c.submit(SLOW, put("k", "new").with(w(1)));
    let read = c.submit(SLOW, get("k").with(r(1)));
    c.settle_without_disk(SLOW);
    assert_eq!(c.rejection(rejected), Rejection::Overloaded);
    assert_eq!(c.returned_values(read), ["old"]);
    assert_eq!(state(&c), before);

    c.reconnect(SLOW);
    c.sync(SLOW);
    c.store(SLOW, put("k", "v").with(w(3)));
}

/// Other nodes still send their exclusive writes to the first replica. If it passed on those of its
/// own clients, two of them could succeed.
#[test]
fn a_slow_first_replica_does_not_forward_exclusive_writes() {
    let mut c = with_small_backlog(3);
    let mut keys = (0..).map(|i| format!("sale-{i}"));
    let key = keys.find(|key| c.replicas(key)[0] == SLOW).expect("a key");
    fill_backlog(&mut c);
    let create = || put(&key, "v").on_condition(Condition::Absent);
    for at in [SLOW, 0] {
        let rejected = c.submit(at, create());
        c.settle_without_disk(SLOW);
        assert_eq!(c.rejection(rejected), Rejection::Overloaded, "n{at}");
    }

    // A nearly full disk rejects puts from all nodes, so another replica becomes the owner,
    // also for deletes.
    c.sync(SLOW);
    c.set_free_bytes(SLOW, 99);
    let created = c.submit(SLOW, create());
    c.settle_without_disk(SLOW);
    assert!(c.is_written(created));
    let read = c.submit(0, get(&key).with(r(2)));
    c.settle_without_disk(SLOW);
    let created = Condition::Dots(c.response(read).dots());
    let deleted = c.submit(SLOW, delete(&key).on_condition(created));
    assert_eq!(c.recipients(is_forwarded), [c.replicas(&key)[1]]);
    c.settle_without_disk(SLOW);
    assert_eq!(*c.response(deleted), changed());
}

/// The replica lacks the writes that it has rejected, until it is compared with the others.
#[test]
fn a_put_after_a_rejected_merge_leaves_no_sibling() {
    let mut c = with_small_backlog(3);
    c.store(0, put("k", "old").with(w(3)));
    c.pass(SECOND / 100);
    fill_backlog(&mut c);
    c.submit(0, put("k", "missed").with(w(2)));
    c.settle_without_disk(SLOW);
    assert_eq!(c.live(SLOW, "k"), ["old"]);

    c.sync(SLOW);
    c.store(SLOW, put("k", "new").with(w(3)));
    assert_eq!(c.read(0, get("k").with(r(3))), ["new"]);
}

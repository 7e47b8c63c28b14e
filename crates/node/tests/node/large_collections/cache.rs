//! The record cache is bounded, and never affects a response.

use quorate_crdt::KeyCommand;
use quorate_protocol::{Action, Change, Message, Rejection, SIBLINGS_BYTES_FACTOR};

use super::Collection::{Hash, Set};
use super::*;

#[test]
fn a_quorum_read_ignores_the_cache_of_a_stale_replica() {
    let mut c = Hash.hot_cluster(3, no_maintenance());
    let [owner, _, stale] = c.primaries(KEY);
    c.submit(owner, Hash.write([0], 1));
    c.settle_without(|e| e.to == stale);
    c.lose(owner, stale);
    // Without a recent merge, the replica coordinates its own reads.
    c.set_clocks(10_000);
    assert_version(&mut c, stale, hget(0).with(r(1)), 0);
    assert_version(&mut c, stale, hget(0).with(r(2)), 1);
}

#[test]
fn a_read_ignores_a_cache_entry_without_its_head() {
    let mut c = Hash.hot_cluster(1, no_maintenance());
    lose_record(&c.disks[0], KEY, true);
    assert_eq!(reply_in(&c.call(0, hget(0))), Reply::Nil);
}

#[test]
fn a_read_waits_until_the_cached_write_is_durable() {
    let mut c = Hash.hot_cluster(3, no_maintenance());
    let owner = c.replicas(KEY)[0];
    c.submit(owner, Hash.write([0], 1));
    let read = c.submit(owner, hget(0).with(r(1)));
    c.settle_without_disk(owner);
    assert_eq!(c.response_to(read), None);
    c.settle();
    assert_eq!(reply_in(c.response(read)), Reply::bulk(value(1)));
}

#[test]
fn a_read_never_returns_a_cached_write_whose_commit_failed() {
    let mut c = Hash.hot_cluster(3, no_maintenance());
    let owner = c.replicas(KEY)[0];
    c.disks[owner].set_full(true);
    c.submit(owner, Hash.write([0], 1));
    c.hold(is_merge);
    let read = c.submit(owner, hget(0).with(r(1)));
    c.sync(owner);
    c.hold(is_merge);
    assert_eq!(reply_in(&c.wait_for(read)), Reply::bulk(value(0)));
    assert_version(&mut c, owner, hget(0).with(r(1)), 0);
}

#[test]
fn reads_and_writes_continue_while_the_owner_is_down() {
    let mut c = Hash.hot_cluster(4, no_maintenance());
    let owner = c.replicas(KEY)[0];
    c.disconnect(owner);
    for (version, at) in (0..4).filter(|at| *at != owner).enumerate() {
        assert_version(&mut c, at, hget(0), version);
        c.write(at, Hash.write([0], version + 1));
    }
    c.reconnect(owner);
    assert_version(&mut c, owner, hget(0), 3);
}

/// The other nodes have not detected the failure yet, and still prefer the owner.
#[test]
fn a_read_succeeds_if_the_owner_is_unresponsive() {
    let mut c = Hash.hot_cluster(4, no_maintenance());
    let owner = c.replicas(KEY)[0];
    c.disconnected.insert(owner);
    for at in (0..4).filter(|at| *at != owner) {
        assert_eq!(
            reply_in(&c.call_and_wait(at, hget(0))),
            Reply::bulk(value(0))
        );
    }
}

#[test]
fn a_replica_stops_forwarding_reads_to_a_stalled_owner_without_a_hedge() {
    let limits = Limits {
        hedge_percent: 0,
        ..no_maintenance()
    };
    let mut c = Hash.hot_cluster(3, limits);
    let [owner, replica, _] = c.primaries(KEY);
    let is_forwarded = |e: &Envelope| matches!(e.message, Message::Request(..));
    let read = c.submit(replica, hget(0));
    assert_eq!(c.recipients(is_forwarded), [owner]);
    c.disconnected.insert(owner);
    assert_eq!(reply_in(&c.wait_for(read)), Reply::bulk(value(0)));

    c.submit(replica, hget(0));
    assert_eq!(c.in_flight(is_forwarded), 0);
}

#[test]
fn a_large_reply_neither_burdens_the_owner_nor_waits_for_a_quorum() {
    let mut c = Hash.hot_cluster(3, no_maintenance());
    let replica = c.replicas(KEY)[1];
    let hits = c.nodes[replica].record_cache_stats().hits;
    let names = vec![name(0); 2_000].join(" ");
    let read = c.submit(replica, query(&format!("HMGET {names}")));
    assert_eq!(
        c.in_flight(|e| matches!(e.message, Message::Request(..))),
        0
    );
    // The replica loads its record, and does not keep the speculative replies.
    assert_eq!(c.nodes[replica].record_cache_stats().hits, hits + 1);
    assert_eq!(
        reply_in(&c.wait_for(read)),
        Reply::Array(vec![Reply::bulk(value(0)); 2_000])
    );
}

#[test]
fn the_cache_evicts_the_least_recently_used_records_to_stay_within_its_limit() {
    let stats = |c: &Cluster| c.nodes[0].record_cache_stats();
    let record_cache_bytes = 3 * stats(&Hash.hot_cluster(1, no_maintenance())).bytes;
    let mut c = Hash.hot_cluster(
        1,
        Limits {
            record_cache_bytes,
            ..no_maintenance()
        },
    );
    let misses = |c: &mut Cluster, key: &str, write: Request| {
        let before = stats(c).misses;
        c.write(0, write.with_keys(|write| write.key = key.into()));
        assert!(stats(c).bytes <= record_cache_bytes);
        stats(c).misses - before
    };
    for key in keys_where(6, |_| true) {
        misses(&mut c, &key, Hash.write(0..ITEMS, 0));
        for item in 0..WARM_UP_OPERATIONS {
            misses(&mut c, &key, Hash.write([item], 1));
        }
        assert_eq!(misses(&mut c, KEY, Hash.write([0], 1)), 0);
    }
    assert_eq!(misses(&mut c, "key-0", Hash.write([0], 2)), 1);

    // A record that exceeds the whole cache evicts nothing.
    misses(&mut c, "oversized", Hash.write(0..20 * ITEMS, 0));
    for version in 1..3 {
        assert_eq!(misses(&mut c, "oversized", Hash.write([0], version)), 1);
    }
    assert_eq!(misses(&mut c, KEY, Hash.write([0], 2)), 0);
}

/// The replica merges the delta in memory before it checks for space.
#[test]
fn a_merge_rejected_by_a_full_disk_leaves_no_trace() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    let before = c.call(2, get(KEY).with(r(1))).crdt().value;
    c.set_free_bytes(2, 99);
    c.write(0, Set.write([ITEMS], 0));
    assert_eq!(c.record(2, KEY).live().len(), ITEMS);
    assert_eq!(c.call(2, get(KEY).with(r(1))).crdt().value, before);
}

#[test]
fn a_command_rejected_by_a_full_disk_leaves_no_trace() {
    let mut c = Hash.hot_cluster(1, no_maintenance());
    c.set_free_bytes(0, 99);
    assert_matches!(
        c.rejected(0, Hash.write([0, ITEMS], 1)),
        Rejection::DiskFull { .. }
    );
    assert_unchanged(&mut c);
}

#[test]
fn a_failed_transaction_leaves_no_trace() {
    let mut c = Hash.hot_cluster(
        1,
        Limits {
            siblings_bytes_max: SIBLINGS_BYTES_FACTOR * 10_000,
            ..no_maintenance()
        },
    );
    let lines = [
        format!("HSET {} changed new 1 newer 2", name(0)),
        format!("HDEL {}", name(1)),
        // The request is within the size limit, but the resulting hash is not.
        format!("HSET large {}", "v".repeat(9_000)),
    ];
    let commands = lines.map(|line| KeyCommand::parse(&line).unwrap().in_transaction(true));
    let transaction = Change {
        operations: commands
            .map(|command| Operation::Redis(command).encode())
            .into(),
        ..Change::default()
    };
    let before = c.nodes[0].record_cache_stats().hits;
    c.rejected(0, write_key(KEY, Action::Change(transaction)));
    assert!(c.nodes[0].record_cache_stats().hits > before);
    assert_unchanged(&mut c);
}

/// Asserts that the index of n0 still has the initial hash.
fn assert_unchanged(c: &mut Cluster) {
    let before = c.nodes[0].record_cache_stats().indexed_operations;
    assert_version(c, 0, hget(0), 0);
    assert_version(c, 0, hget(1), 0);
    assert_eq!(reply_in(&c.call(0, query("HLEN"))), Reply::count(ITEMS));
    assert_eq!(
        c.nodes[0].record_cache_stats().indexed_operations,
        before + 3
    );
}

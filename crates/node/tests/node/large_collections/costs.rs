//! The bytes that point operations commit, read and send.

use quorate_protocol::{Message, ReplicaReply};

use super::*;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum History {
    Fresh,
    /// Every other item was replaced, which leaves a tombstone interval for each.
    Fragmented,
}

/// The mean bytes that one replica commits per point write, over a whole compaction cycle.
fn mean_write_bytes(collection: Collection, items: usize, history: History, limits: Limits) -> u64 {
    let mut c = collection.empty_cluster(1, limits);
    assert!(compacts(&mut c, 0, collection.write(0..items, 0)));
    c.run_for(SECOND);
    if history == History::Fragmented {
        assert!(compacts(
            &mut c,
            0,
            collection.write((0..items).step_by(2), 1)
        ));
        assert!(c.record(0, KEY).tombstones().interval_count() >= items / 2);
    }
    c.log.clear();
    let before = c.disks[0].committed_bytes();
    let writes = (1..items).find(|write| {
        // A prime stride scatters the updates, so that their tombstones do not coalesce.
        let item = if collection == Collection::Set {
            items + write
        } else {
            write * 7_919 % items
        };
        compacts(&mut c, 0, collection.write([item], 1 + write))
    });
    (c.disks[0].committed_bytes() - before) / writes.expect("the head is compacted") as u64
}

fn without_cache() -> Limits {
    Limits {
        record_cache_bytes: 0,
        ..no_maintenance()
    }
}

fn assert_10_kb_per_write(history: History, limits: &Limits) {
    for collection in Collection::ALL {
        let bytes = mean_write_bytes(collection, 9_000, history, limits.clone());
        println!("{history:?} {collection:?}: {bytes} bytes per write");
        assert!(bytes <= 10_000);
    }
}

#[test]
#[ignore = "slow"]
fn a_write_to_9000_items_commits_at_most_10_kb() {
    assert_10_kb_per_write(History::Fresh, &no_maintenance());
}

#[test]
#[ignore = "slow"]
fn a_write_commits_at_most_10_kb_with_thousands_of_tombstone_intervals() {
    assert_10_kb_per_write(History::Fragmented, &no_maintenance());
}

#[test]
#[ignore = "slow"]
fn a_write_commits_at_most_10_kb_without_the_cache() {
    assert_10_kb_per_write(History::Fragmented, &without_cache());
}

#[test]
fn committed_bytes_grow_with_the_square_root_of_the_size() {
    for collection in Collection::ALL {
        let mean = |items, limits| mean_write_bytes(collection, items, History::Fragmented, limits);
        let small = mean(130, no_maintenance());
        let large = mean(4 * 130, no_maintenance());
        assert!(
            large <= 2 * small,
            "{collection:?}: {small} and {large} bytes"
        );
        assert_eq!(mean(130, without_cache()), small, "{collection:?}");
    }
}

/// A point read of a Redis collection, with its reply if item 0 alone has the highest `version`.
fn point_read(collection: Collection, version: usize) -> Option<(Request, Reply)> {
    let top_ten = [0]
        .into_iter()
        .chain((0..ITEMS).rev())
        .take(10)
        .map(|item| Reply::bulk(name(item)));
    match collection {
        Collection::Hash => Some((hget(0), Reply::bulk(value(version)))),
        Collection::SortedSet => Some((query("ZREVRANGE 0 9"), Reply::Array(top_ten.collect()))),
        Collection::Set | Collection::Map => None,
    }
}

#[test]
fn hot_operations_are_indexed_and_read_no_snapshot() {
    for collection in Collection::ALL {
        let mut c = collection.hot_cluster(3, no_maintenance());
        let owner = c.replicas(KEY)[0];
        let mut expected = c.nodes[owner].record_cache_stats().indexed_operations;
        let accesses = c.accesses(KEY, |c| {
            for version in 1..=30 {
                c.write(owner, collection.write([0], version));
                expected += 1;
                if let Some((read, reply)) = point_read(collection, version) {
                    assert_eq!(reply_in(&c.call(owner, read)), reply);
                    expected += 1;
                }
            }
        });
        assert!(
            accesses.contains(&SNAPSHOT_WRITE),
            "{collection:?} was never compacted"
        );
        assert!(!accesses.contains(&SNAPSHOT_READ), "{collection:?}");
        let stats = c.nodes[owner].record_cache_stats();
        assert_eq!(stats.indexed_operations, expected, "{collection:?}");
    }
}

fn has_record(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Reply(_, ReplicaReply::Record(_)))
}

#[test]
fn increments_transfer_no_record_while_the_first_replica_is_down() {
    for nodes in [3, 5] {
        let mut c = Collection::SortedSet.hot_cluster(nodes, no_maintenance());
        let [first, second, third] = c.primaries(KEY);
        c.disconnect(first);
        let increment = run(KEY, &format!("ZINCRBY 1 {}", name(0)));
        let mut callers = Vec::new();
        for _ in 0..10 {
            // Each increment starts while the earlier ones are in flight.
            callers.push(c.submit(second, increment.clone()));
            c.deliver_all(|e| e.to == third);
            c.sync(third);
            assert_eq!(c.in_flight(has_record), 0);
            c.deliver_all(|e| e.to == second);
        }
        c.settle_without(has_record);
        for (caller, score) in callers.into_iter().zip(1..) {
            assert_eq!(
                reply_in(c.response(caller)),
                Reply::Double(f64::from(score))
            );
        }
    }
}

#[test]
fn reads_through_any_node_transfer_no_record_during_writes() {
    for collection in [Collection::Hash, Collection::SortedSet] {
        let mut c = collection.hot_cluster(5, no_maintenance());
        let owner = c.replicas(KEY)[0];
        let mut version = 0;
        for at in 0..5 {
            // The delta reaches one other replica before the read starts, or none.
            for ahead in c.replicas(KEY) {
                version += 1;
                c.submit(owner, collection.write([0], version));
                c.sync(owner);
                assert_eq!(c.in_flight(is_merge), 2);
                c.deliver_all(|e| e.to == ahead);
                let (read, reply) = point_read(collection, version).unwrap();
                let read = c.submit(at, read);
                c.settle_without(|e| e.from == owner || has_record(e));
                c.settle_without(has_record);
                assert_eq!(c.in_flight(has_record), 0, "{collection:?} through n{at}");
                assert_eq!(reply_in(c.response(read)), reply);
            }
        }
    }
}

#[test]
fn requests_on_a_slow_disk_prefetch_the_snapshot() {
    for limits in [no_maintenance(), without_cache()] {
        let mut c = Collection::Hash.empty_cluster(3, limits);
        c.write(0, Collection::Hash.write(0..130, 0));
        c.run_for(SECOND);
        for at in 0..3 {
            for request in [
                Collection::Hash.write([0], at + 1),
                hget(0),
                get(KEY).with(r(3)),
            ] {
                c.make_cold();
                c.call(at, request).into_key_response().unwrap();
                assert_eq!(c.cold_reads_max, 0);
            }
            assert!(c.nodes[at].record_cache_stats().misses > 0);
        }
    }
}

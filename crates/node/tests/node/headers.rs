//! An overwrite reads the header in the Merkle leaf instead of the record. A header has a truncated
//! value, which no client may see and no replica may store.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_causal::Digest;
use quorate_crdt::redis::Reply;
use quorate_node::{Input, Limits};
use quorate_protocol::{BucketKind, Condition, ExpirySpec};
use quorate_storage::memory::Access;
use quorate_storage::{Family, PrefetchTarget, Priority, Row};

use crate::harness::*;

const RECORD_READ: (Access, Family) = (Access::Read, Family::Records);

/// A value of 1 KiB.
fn large(letter: &str) -> String {
    letter.repeat(1 << 10)
}

/// The limits with headers, and without them.
fn both_limits() -> [Limits; 2] {
    let without = Limits {
        header_value_bytes_min: usize::MAX,
        ..no_maintenance()
    };
    [no_maintenance(), without]
}

fn has_header(c: &Cluster, at: usize) -> bool {
    c.nodes[at]
        .storage()
        .scan(Family::Trees, &[], None, 100)
        .unwrap()
        .into_iter()
        .any(|(row, leaf)| row.ends_with(KEY.as_bytes()) && leaf.len() > size_of::<Digest>())
}

/// Three nodes on which [`KEY`] was overwritten with a large value of the letter "b".
fn overwritten(limits: Limits) -> Cluster {
    let mut c = Cluster::at_rest(3, limits);
    for letter in ["a", "b"] {
        c.store(0, put(KEY, &large(letter)));
    }
    assert!((0..3).all(|at| has_header(&c, at)));
    c
}

/// Three nodes on which [`KEY`] has this value. A new owner of Redis keys reads before each write,
/// and uses no header, until it has exchanged with the other replicas. That is over.
fn holding(kind: BucketKind, value: &str, ttl: Option<Duration>, limits: Limits) -> Cluster {
    let mut c = Cluster::expiring_with(3, kind, limits);
    c.write(0, overwrite(kind, KEY, value, ttl));
    c.run_for(2 * SECOND);
    c
}

// ---- Costs ----

#[test]
fn no_replica_reads_the_record_for_an_overwrite() {
    for kind in WHOLE_KINDS {
        for ttl in [None, Some(HOUR)] {
            let counts = both_limits().map(|limits| {
                let mut c = holding(kind, &large("a"), ttl, limits);
                let write = overwrite(kind, KEY, &large("b"), ttl);
                let all = c.accesses(KEY, |c| (0..3).for_each(|at| c.write(at, write.clone())));
                all.iter().filter(|one| **one == RECORD_READ).count()
            });
            assert_eq!(counts, [0, 9], "{kind} with {ttl:?}");
        }
    }
}

#[test]
fn a_get_looks_up_only_the_record() {
    let mut c = overwritten(no_maintenance());
    let all = c.accesses(KEY, |c| assert_eq!(c.read_all(KEY), [large("b")]));
    assert_eq!(all, [RECORD_READ; 3]);
}

/// Replays the reads of a node through an LRU cache for a tenth of its blocks. Returns the misses
/// of the second half. Bloom filters respond to the lookups of absent rows, and there is no
/// memtable.
fn cache_misses(c: &Cluster, at: usize) -> usize {
    const BLOCK_BYTES: usize = 4 << 10;
    let accesses = c.disks[at].take_accesses();
    let mut blocks = BTreeMap::<Row, usize>::new();
    let mut bytes = 0_usize;
    for family in Family::ALL {
        let rows = c.nodes[at].storage().scan(family, &[], None, usize::MAX);
        for (key, value) in rows.unwrap() {
            blocks.insert((family, key.to_vec()), bytes / BLOCK_BYTES);
            bytes += key.len() + value.len();
        }
        bytes = bytes.next_multiple_of(BLOCK_BYTES);
    }
    let mut cache = VecDeque::new();
    let mut misses = 0;
    for (i, (access, row)) in accesses.iter().enumerate() {
        if let (Access::Read, Some(block)) = (access, blocks.get(row)) {
            misses += usize::from(i >= accesses.len() / 2 && !cache.contains(block));
            cache.retain(|other| other != block);
            cache.push_front(*block);
            cache.truncate(bytes / BLOCK_BYTES / 10);
        }
    }
    misses
}

#[test]
#[ignore = "slow"]
fn overwrites_rarely_read_the_disk_if_the_data_is_ten_times_the_cache() {
    const KEYS: usize = 1_000;
    let [with, without] = both_limits().map(|limits| {
        let mut c = Cluster::at_rest(3, limits);
        let write = |c: &mut Cluster, i: usize| {
            c.quietly(|c| c.store(i % 3, put(&format!("key-{i}"), &large("v"))));
        };
        // The headers of keys that were overwritten before have tombstones.
        (0..2 * KEYS).for_each(|i| write(&mut c, i % KEYS));
        for disk in &c.disks {
            disk.take_accesses();
        }
        for i in 0..2 * KEYS {
            let [low, high, ..] = *blake3::hash(&i.to_le_bytes()).as_bytes();
            write(&mut c, usize::from(u16::from_le_bytes([low, high])) % KEYS);
        }
        (0..3).map(|at| cache_misses(&c, at)).sum::<usize>()
    });
    assert!(10 * with <= 15 * KEYS, "{with} for {KEYS} overwrites");
    assert!(
        (25 * KEYS..29 * KEYS).contains(&(10 * without)),
        "{without}"
    );
}

#[test]
fn an_overwrite_prefetches_the_leaf_and_not_the_record() {
    let mut c = overwritten(no_maintenance());
    c.make_cold();
    let caller = c.submit(0, put(KEY, &large("c")).with(w(3)));
    for at in 0..3 {
        c.deliver_all(|e| e.to == at);
        let [ticket] = c.disks[at].pending_tickets()[..] else {
            panic!("n{at} does not wait for one prefetch");
        };
        c.disks[at].finish_ticket(ticket);
        let is_cold = [Family::Trees, Family::Records].map(|family| {
            let wanted = vec![PrefetchTarget::Row((
                family,
                c.row(at, family, KEY).to_vec(),
            ))];
            let storage = c.nodes[at].storage();
            storage.prefetch(wanted, Priority::Request).is_some()
        });
        assert_eq!(is_cold, [false, true], "n{at}");
        c.input(at, Input::Prefetched);
    }
    c.settle();
    assert!(c.is_written(caller));
    assert_eq!(c.cold_reads_max, 0);
}

#[test]
fn an_overwrite_of_a_key_without_a_header_has_no_cold_reads() {
    let sibling = put(KEY, &large("s")).with_empty_context();
    for before in [delete(KEY), sibling, put(KEY, "small")] {
        let mut c = overwritten(no_maintenance());
        c.store(0, before);
        assert!((0..3).all(|at| !has_header(&c, at)));
        c.make_cold();
        c.store(0, put(KEY, &large("c")).with(w(3)));
        assert_eq!(c.cold_reads_max, 0);
        c.assert_live(0..3, KEY, &[&large("c")]);
    }
}

/// Only the records of a batch are prefetched, so no replica may read its leaves.
#[test]
fn a_batch_of_overwrites_has_no_cold_reads() {
    let mut c = Cluster::at_rest(3, no_maintenance()).grouped();
    let keys = ["group/1", "group/2"];
    let overwrites = |letter| batch(&keys.map(|key| put(key, &large(letter)))).with(w(3));
    c.call(0, overwrites("a"));
    c.make_cold();
    c.submit(0, overwrites("b"));
    c.settle_without(is_merge);
    let has_both = |e: &Envelope| e.as_merge().is_some_and(|merge| merge.changes.len() == 2);
    assert_eq!(c.in_flight(has_both), 2);
    c.settle();
    assert_eq!(c.cold_reads_max, 0);
    for key in keys {
        c.assert_live(0..3, key, &[&large("b")]);
    }
}

// ---- The same results as with records ----

#[test]
fn puts_have_the_same_results_with_and_without_headers() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        let [with, without] = both_limits().map(|limits| {
            let mut c = Cluster::expiring_with(3, kind, limits);
            let new = |letter| put(KEY, &large(letter));
            // The first write of a node draws its actor, which must be the same in both runs.
            (0..3).for_each(|at| c.write(at, put(KEY, "small")));
            let stale = c.store(0, new("a")).context();
            // The timestamps of n1 must still follow those of the other nodes.
            c.set_clock_to(1, c.now_ms() - 200);
            let writes = [
                new("b"),
                new("c").with_context(&stale).with(with_body()),
                with_expiry(new("d"), ExpirySpec::Ms(ms(HOUR))),
                with_expiry(new("e"), ExpirySpec::MsIfNew(ms(TTL))),
                with_expiry(new("f"), ExpirySpec::MsAtLeast(ms(TTL))).with(with_body()),
                touch(2 * HOUR),
                with_expiry(new("g"), ExpirySpec::MsIfNew(ms(TTL))),
                new("h").with_empty_context().with(with_body()),
                new("i"),
                new("j").on_condition(Condition::Absent),
                new("k")
                    .on_condition(Condition::Unchanged)
                    .with_context(&stale),
                new("l").on_condition(Condition::Present),
                delete(KEY),
                new("m").with(with_body()),
            ];
            let results = writes.into_iter().enumerate().map(|(i, write)| {
                let response = c.call((i + 1) % 3, write);
                (response, [0, 1, 2].map(|at| c.record(at, KEY)))
            });
            results.collect::<Vec<_>>()
        });
        for (i, (with, without)) in with.iter().zip(&without).enumerate() {
            assert_eq!(with, without, "{kind}, write {i}");
        }
    }
}

#[test]
fn redis_commands_see_and_keep_the_whole_value() {
    let old = large("a");
    let new = large("b");
    let appended = format!("{old}{new}");
    for (line, expected) in [
        (format!("SET {new} EX 0"), &old),
        (format!("SET {new} EX 9223372036854775807"), &old),
        (format!("SET {new} NX"), &old),
        (format!("SET {new} NX GET"), &old),
        (format!("SET {new} XX"), &new),
        (format!("SET {new} GET"), &new),
        (format!("GETSET {new}"), &new),
        (format!("SET {new} KEEPTTL"), &new),
        (format!("SET {new}"), &new),
        (format!("APPEND {new}"), &appended),
    ] {
        let [with, without] = both_limits().map(|limits| {
            let mut c = holding(BucketKind::Redis, &old, Some(HOUR), limits);
            let reply = c.redis(0, KEY, &line);
            for at in 0..3 {
                let record = c.record(at, KEY);
                let bytes: usize = record.live().iter().map(|s| s.payload.len()).sum();
                assert!(bytes > expected.len(), "n{at} after {line}");
            }
            assert_eq!(c.redis(1, KEY, "GET"), Reply::Bulk(expected.clone().into()));
            (reply, c.redis(2, KEY, "PTTL"))
        });
        assert_eq!(with, without, "{line}");
    }
}

#[test]
fn a_concurrent_overwrite_keeps_the_whole_sibling() {
    let mut c = overwritten(no_maintenance());
    c.submit(0, put(KEY, &large("c")));
    c.submit(1, put(KEY, &large("d")));
    c.settle();
    for at in 0..3 {
        assert_eq!(sorted(c.live(at, KEY)), [large("c"), large("d")]);
        assert!(!has_header(&c, at));
    }
}

#[test]
fn a_duplicate_or_late_merge_changes_nothing() {
    let mut c = overwritten(no_maintenance());
    let late = c.record(0, KEY);
    c.store(0, put(KEY, &large("c")));
    let last = c.record(0, KEY);
    for record in [&last, &late] {
        c.store_record(1, KEY, record);
        assert_eq!(c.record(1, KEY), last);
        assert!(has_header(&c, 1));
    }
}

/// The replica has seen the dot of the new value before, so it keeps the old value for now.
#[test]
fn a_rejected_overwrite_keeps_the_whole_old_value() {
    let mut c = overwritten(no_maintenance());
    let other = keys_where(1, |key| c.vnode(key) == c.vnode(KEY)).remove(0);
    c.store_record(1, &other, &record_with(&[(foreign_dot(1), "v")], &[]));
    let rejected = record_with(&[(foreign_dot(1), &large("c"))], &[c.first_dot(1, KEY)]);
    c.store_record(1, KEY, &rejected.into_self_contained());
    assert_eq!(c.live(1, KEY), [large("b")]);
}

// ---- Damage ----

#[test]
fn an_overwrite_reads_the_record_if_the_leaf_is_absent_or_corrupt() {
    for (damaged, is_corrupt) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut c = overwritten(no_maintenance());
        if is_corrupt {
            c.corrupt(damaged, Family::Trees, KEY);
        } else {
            assert!(c.disks[damaged].lose(Family::Trees, &c.row(damaged, Family::Trees, KEY)));
        }
        c.store(0, put(KEY, &large("c")).with(w(3)));
        c.assert_live(0..3, KEY, &[&large("c")]);
        assert!(c.all_have(&[1, 2], KEY, &c.record(0, KEY)) && has_header(&c, damaged));
    }
}

fn damage_record(c: &Cluster, at: usize, is_corrupt: bool) {
    if is_corrupt {
        c.corrupt(at, Family::Records, KEY);
    } else {
        lose_record(&c.disks[at], KEY, false);
    }
}

#[test]
fn a_read_or_the_scrub_finds_a_damaged_record_beside_its_header() {
    let read = get(KEY).with(r(3));
    for is_corrupt in [false, true] {
        for (limits, read) in [
            (no_maintenance(), Some(read.clone())),
            (scrubbing(no_maintenance()), None),
        ] {
            let mut c = overwritten(limits);
            damage_record(&c, 1, is_corrupt);
            if let Some(read) = read {
                c.submit(0, read);
            }
            c.run_for(20 * SECOND);
            assert_eq!(c.live(1, KEY), [large("b")], "corrupt: {is_corrupt}");
            assert_eq!(c.record(1, KEY).tombstones(), c.record(0, KEY).tombstones());
        }
    }
}

#[test]
fn an_overwrite_replaces_a_damaged_record() {
    for (damaged, is_corrupt) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut c = overwritten(no_maintenance());
        damage_record(&c, damaged, is_corrupt);
        c.store(0, put(KEY, &large("c")).with(w(3)));
        c.assert_live(0..3, KEY, &[&large("c")]);
    }
}

/// A later overwrite would otherwise start from the header, and drop the new tombstones.
#[test]
fn the_delete_of_a_lost_record_leaves_no_header() {
    let mut c = overwritten(no_maintenance());
    let seen = c.call(0, get(KEY)).context();
    lose_record(&c.disks[1], KEY, false);
    c.store(0, delete(KEY).with_context(&seen).with(w(3)));
    assert!(!has_header(&c, 1));
    c.store_record(1, KEY, &record_with(&[], &[foreign_dot(1)]));
    c.store(1, put(KEY, &large("c")));
    assert!((0..3).all(|at| c.record(at, KEY).tombstones().contains(foreign_dot(1))));
}

//! Range deletes of dropped buckets, and of vnodes that have moved away.

use quorate_node::Limits;
use quorate_protocol::{BucketAction, Options, Request, Response};
use quorate_storage::Family;
use quorate_storage::memory::Access;

use crate::harness::*;

const KEYS: usize = 300;
const OTHER_KEYS: usize = 80;
const FAMILIES: [Family; 3] = [Family::Records, Family::Trees, Family::Expiries];

fn limits() -> Limits {
    Limits {
        slice_units: 16,
        range_delete_rows_min: 8,
        ..no_maintenance()
    }
}

/// Stores values with expiry times in one partition of nodes 0 to 2.
fn fill(c: &mut Cluster, count: usize) {
    for (counter, key) in (1..).zip(c.keys_of_one_partition(count)) {
        let record = expiring_record(counter, "v", (1 << 42) + counter);
        (0..3).for_each(|at| c.store_record(at, &key, &record));
    }
}

/// Stores keys in all partitions of a bucket with `n` copies.
fn fill_other(c: &mut Cluster, n: u8) {
    c.submit(
        0,
        bucket("other", BucketAction::Create(properties(|p| p.n = Some(n)))),
    );
    c.run_for(SECOND);
    for i in 0..OTHER_KEYS {
        c.store(0, put(&format!("key-{i}"), "v").in_bucket("other"));
    }
}

fn rows(c: &Cluster, at: usize) -> [usize; 3] {
    FAMILIES.map(|family| c.rows(at, family))
}

fn without_node_2() -> Request {
    layout_of(2, [0, 1, 3], &[])
}

/// Runs one slice after the other, until node 2 has deleted its records but not its leaves.
fn run_to_the_middle(c: &mut Cluster) {
    for _ in 0..20_000 {
        c.settle();
        if c.rows(2, Family::Records) == 0 {
            return assert!(c.rows(2, Family::Trees) > 0);
        }
        c.pass(5 * MS);
    }
    panic!("the records were not deleted");
}

#[test]
fn a_drop_keeps_the_rows_and_sums_of_other_buckets() {
    let mut c = Cluster::at_rest_with_spares(3, 0, purging_overwrites(scrubbing(limits())));
    c.set_clocks(0);
    fill_other(&mut c, 3);
    // The other bucket gets expiry times, and both get unconfirmed tombstones.
    for i in 0..OTHER_KEYS {
        c.store(
            0,
            with_test_ttl(put(&format!("key-{i}"), "v")).in_bucket("other"),
        );
    }
    fill(&mut c, KEYS);
    for key in c.keys_of_one_partition(KEYS / 2) {
        c.store(0, put(&key, "v"));
    }
    c.call(0, drop_bucket());
    c.run_for(20 * SECOND);
    for at in 0..3 {
        assert_eq!(rows(&c, at), [OTHER_KEYS; 3]);
        assert_eq!(c.rows(at, Family::Tombstones), OTHER_KEYS);
        assert_eq!(c.nodes[at].inspect().keys_held(), Some(OTHER_KEYS as u64));
    }
    assert_eq!(c.total("CorruptionDetected"), 0);
}

/// A reload of the Merkle sums would read the leaves of the other bucket once more.
#[test]
fn a_drop_reads_no_more_leaves_if_they_have_headers() {
    let [with, without] = [256, usize::MAX].map(|header_value_bytes_min| {
        let limits = Limits {
            header_value_bytes_min,
            ..limits()
        };
        let mut c = Cluster::at_rest_with_spares(3, 0, limits);
        fill_other(&mut c, 3);
        for key in c.keys_of_one_partition(KEYS / 4) {
            c.store(0, put(&key, &"v".repeat(300)));
        }
        let all = c.accesses("", |c| {
            c.call(0, drop_bucket());
            c.run_for(10 * SECOND);
        });
        for at in 0..3 {
            assert_eq!(c.rows(at, Family::Trees), OTHER_KEYS);
            assert_eq!(c.nodes[at].inspect().keys_held(), Some(OTHER_KEYS as u64));
        }
        let leaf_read = (Access::Read, Family::Trees);
        all.iter().filter(|one| **one == leaf_read).count()
    });
    assert!(
        without > 3 * KEYS / 4,
        "the drop has not scanned the leaves"
    );
    assert_eq!(with, without);
}

/// Rule R6. The bucket `other` has a copy on each of the four nodes.
#[test]
fn another_keyspace_in_the_same_partition_survives_the_cleanup() {
    let mut c = Cluster::at_rest_with_spares(4, 1, limits());
    fill_other(&mut c, 4);
    for i in 0..KEYS {
        c.store(0, put(&format!("key-{i}"), "v").with(w(3)));
    }
    c.apply(0, layout_of(2, 0..5, &[]));
    c.run_for(60 * SECOND);
    assert_eq!(c.versions(0), (2, None));
    for family in [Family::Records, Family::Trees] {
        let copies: usize = (0..5).map(|at| c.rows(at, family)).sum();
        assert_eq!(copies, 3 * KEYS + 4 * OTHER_KEYS);
    }
    assert_eq!(c.total("CorruptionDetected"), 0);
}

#[test]
fn a_crash_in_the_middle_leaves_no_rows() {
    for request in [drop_bucket(), without_node_2()] {
        let mut c = Cluster::at_rest_with_spares(3, 1, scrubbing(limits()));
        fill(&mut c, KEYS);
        c.submit(0, request);
        run_to_the_middle(&mut c);
        c.reboot(2);
        c.run_for(20 * SECOND);
        assert_eq!(rows(&c, 2), [0; 3]);
        assert_eq!(c.total("CorruptionDetected"), 0);
    }
}

#[test]
#[ignore = "slow"]
fn a_vnode_that_comes_back_during_its_cleanup_keeps_its_new_rows() {
    for crashes in [false, true] {
        let mut c = Cluster::at_rest_with_spares(3, 1, limits());
        fill(&mut c, KEYS);
        c.submit(0, without_node_2());
        run_to_the_middle(&mut c);
        if crashes {
            c.reboot(2);
        }
        assert_eq!(
            c.call_and_wait(0, layout_of(3, 0..3, &[])),
            Response::Applied(3)
        );
        c.run_for(60 * SECOND);
        assert_eq!(c.versions(2), (3, None));
        assert_eq!(rows(&c, 2), [KEYS; 3]);
    }
}

/// Returns four nodes, of which nodes 1 and 2 accept layout 3 only after their cleanups. Until
/// then, they and the other nodes reject each other's writes.
fn cluster_whose_cleanups_delay_a_layout() -> Cluster {
    let mut c = Cluster::at_rest_with_spares(3, 1, limits());
    for i in 0..KEYS {
        c.store(0, put(&format!("key-{i}"), "v").with(w(3)));
    }
    c.apply(0, layout_of(2, 0..4, &[]));
    for step in 0.. {
        if c.rows(2, Family::Records) < KEYS {
            break;
        }
        assert!(step < 20_000, "the cleanup has not started");
        c.pass(5 * MS);
        c.settle();
    }
    c.submit(3, layout_of(3, 1..4, &[]));
    c.settle();
    assert_eq!((c.versions(0), c.versions(2)), ((2, Some(3)), (2, None)));
    c
}

#[test]
fn writes_wait_while_a_cleanup_delays_the_next_layout() {
    // Hints cannot meet these quorums. The keys have coordinators on both layout versions.
    for options in [Options::default().pw(2), w(3).sloppy(false)] {
        let mut c = cluster_whose_cleanups_delay_a_layout();
        let write = |i| put(&format!("new-{i}"), "v").with(options);
        let callers: Vec<_> = (0..16).map(|i| c.submit(2, write(i))).collect();
        // The cleanups end during the first pause between the retries.
        for _ in 0..250 {
            c.settle();
            c.pass(MS);
        }
        for caller in callers {
            let response = c.response_to(caller);
            assert!(
                response.is_some_and(Response::is_written),
                "{options:?}: {response:?}"
            );
        }
    }
}

#[test]
fn hints_serve_writes_at_once_while_a_cleanup_delays_the_next_layout() {
    let mut c = cluster_whose_cleanups_delay_a_layout();
    for i in 0..16 {
        let caller = c.submit(2, put(&format!("new-{i}"), "v"));
        c.settle();
        let response = c.response_to(caller);
        assert!(
            response.is_some_and(Response::is_written),
            "key {i}: {response:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn the_number_of_deletes_barely_grows_with_the_key_count() {
    for request in [drop_bucket(), without_node_2()] {
        let [few, many] = [1_200, 9_600].map(|count| {
            let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
            fill(&mut c, count);
            let before = c.disks[2].committed_bytes();
            c.submit(0, request.clone());
            c.run_for(30 * SECOND);
            assert_eq!(rows(&c, 2), [0; 3]);
            c.disks[2].committed_bytes() - before
        });
        assert!(2 * many < 3 * few, "{few} and {many} bytes");
    }
}

#[test]
#[ignore = "slow"]
fn the_drop_of_a_small_bucket_does_not_read_the_leaves_of_a_large_one() {
    let [few, many] = [300, 4_800].map(|count| {
        let mut c = Cluster::at_rest_with_spares(3, 0, no_maintenance());
        fill_other(&mut c, 3);
        fill(&mut c, count);
        let before = c.disks[2].read_bytes();
        c.call(0, bucket("other", BucketAction::Drop));
        c.run_for(SECOND);
        let read = c.disks[2].read_bytes() - before;
        assert_eq!(rows(&c, 2), [count; 3]);
        read
    });
    assert!(2 * many < 3 * few, "{few} and {many} bytes");
}

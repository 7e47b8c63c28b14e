//! Nothing costs more because a partition holds more. Each scenario runs with [`FEW`] keys in one
//! partition, and with 16 times as many. It counts the bytes that nodes read, write and send.

use quorate_node::{Input, Limits};
use quorate_protocol::Request;
use quorate_storage::Family;

use crate::harness::*;

/// Enough keys to fill the slices of all jobs.
const FEW: usize = 1_200;
const MANY: usize = 16 * FEW;

/// Runs a scenario at both sizes. No cost may grow by more than a half. Returns the costs at the
/// larger size.
#[track_caller]
fn assert_linear(scenario: impl Fn(usize) -> CostCounters) -> CostCounters {
    let few = scenario(FEW);
    let many = scenario(MANY);
    for ((what, small), (_, large)) in few.iter().zip(&many) {
        assert!(2 * large <= 3 * small, "bytes {what}:\n{few:?}\n{many:?}");
    }
    many
}

/// With the usual limits, a purge deletes the leaves of [`MANY`] keys in ten slices.
fn with_short_slices() -> Limits {
    Limits {
        slice_units: 32,
        range_delete_rows_min: 32,
        ..no_maintenance()
    }
}

#[test]
#[ignore = "slow"]
fn cost_of_copying_a_partition() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::with_holes(count);
        filled.lose_disk();
        filled.measure(count, PopulatedCluster::recover)
    });
}

#[test]
#[ignore = "slow"]
fn cost_of_catching_up_after_an_outage() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::new(count, no_maintenance());
        filled.c.disconnect(2);
        for i in (0..count).step_by(4) {
            filled.put(i, &[0, 1]);
        }
        filled.measure(count / 4, |filled| {
            filled.c.reconnect(2);
            filled.run_until(|c| c.event_count(2, "ExchangeCompleted") >= 16);
            filled.assert_equal();
        })
    });
}

#[test]
#[ignore = "slow"]
fn cost_of_puts_after_a_partition_copy() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::with_holes(count);
        filled.lose_disk();
        filled.recover();
        filled.measure(100, |filled| (0..100).for_each(|i| filled.put(i, &[2])))
    });
}

/// The costs do not count for each key here, because a restart reads no key at all.
#[test]
#[ignore = "slow"]
fn cost_of_a_restart() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::new(count, no_maintenance());
        filled.measure(1, |filled| {
            filled.c.disconnect(2);
            filled.c.stop_and_start(2);
            filled.c.reconnect(2);
            filled.run_until(|c| c.event_count(2, "ExchangeCompleted") >= 16);
        })
    });
}

#[test]
#[ignore = "slow"]
fn cost_of_a_scrub() {
    assert_linear(|count| {
        let limits = Limits {
            scrub_interval: SECOND / 10,
            ..no_maintenance()
        };
        let mut filled = PopulatedCluster::new(count, limits);
        filled.c.disconnect(0);
        filled.c.disconnect(1);
        let scrub = |filled: &mut PopulatedCluster, vnodes: usize| {
            filled.c.log.clear();
            while filled.c.event_count(2, "VnodeScrubbed") < vnodes {
                filled.c.run_for(SECOND / 200);
            }
        };
        scrub(&mut filled, 1);
        let before = filled.c.disks[2].read_bytes();
        let cost = filled.measure(count, |filled| scrub(filled, 8));
        let read = filled.c.disks[2].read_bytes() - before;
        assert!(read > 100 * count as u64, "it has read only {read} bytes");
        cost
    });
}

#[test]
#[ignore = "slow"]
fn cost_of_dropping_a_bucket() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::new(count, with_short_slices());
        filled.measure(count, |filled| {
            filled.c.submit(0, drop_bucket());
            filled.run_until(|c| (0..3).all(|at| c.event_count(at, "BucketPurged") == 1));
        })
    });
}

/// Each exchange listed all keys that only one replica had purged. Its jobs took the turns of the
/// purge, so the slower replica fell further behind.
#[test]
#[ignore = "slow"]
fn exchanges_do_not_list_the_keys_that_only_one_replica_has_purged() {
    let mut filled = PopulatedCluster::new(MANY, with_short_slices());
    filled.c.disconnect(2);
    filled.c.submit(0, drop_bucket());
    filled.run_until(|c| (0..2).all(|at| c.event_count(at, "BucketPurged") == 1));
    filled.c.compares_tables = true;
    filled.sent_bytes = 0;
    filled.c.reconnect(2);
    filled.run_until(|c| c.event_count(2, "BucketPurged") == 1);
    let sent_for_each_key = filled.sent_bytes / MANY as u64;
    assert!(sent_for_each_key < 20, "{sent_for_each_key} bytes");
    filled.run_until(|c| c.event_count(2, "ExchangeCompleted") >= 16);
}

/// With 50 million keys, the purge filled the queue of a disk that was behind with its compactions.
#[test]
fn a_purge_leaves_room_for_the_writes_of_clients() {
    let limits = Limits {
        disk_backlog_bytes_max: 100_000,
        ..no_maintenance()
    };
    let mut filled = PopulatedCluster::new(FEW, limits);
    let c = &mut filled.c;
    c.call(0, drop_bucket());
    // The disks write nothing meanwhile.
    for _ in 0..100 {
        c.pass(SECOND / 200);
    }
    let caller = c.submit(0, put("new", "v"));
    c.deliver_all(|_| true);
    c.settle();
    assert!(c.is_written(caller));
    filled.run_until(|c| c.event_count(0, "BucketPurged") == 1);
}

/// Each slice began at the first leaf, and passed the markers of all leaves that were deleted.
#[test]
#[ignore = "slow"]
fn cost_of_deleting_a_moved_partition() {
    assert_linear(|count| {
        let c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
        let mut filled = PopulatedCluster::of(c, count);
        filled.c.disks[2].keep_delete_markers();
        filled.measure(count, |filled| {
            filled.c.submit(0, layout_of(2, [0, 1, 3], &[]));
            filled.run_until(|c| c.disks[2].keys(Family::Trees).is_empty());
        })
    });
}

/// With ten million needless deletes in the tombstone index, each status stopped the node.
#[test]
#[ignore = "slow"]
fn a_purge_deletes_only_the_index_rows_that_exist() {
    let [without, with] = [0, FEW].map(|overwritten| {
        let mut filled = PopulatedCluster::new(FEW, no_maintenance());
        (0..overwritten).for_each(|i| filled.put(i, &[0, 1, 2]));
        let c = &mut filled.c;
        assert_eq!(c.disks[0].keys(Family::Tombstones).len(), overwritten);
        let before = c.disks[0].committed_bytes();
        c.submit(0, drop_bucket());
        c.run_for(2 * SECOND);
        assert_eq!(c.event_count(0, "BucketPurged"), 1);
        assert!(c.disks[0].keys(Family::Tombstones).is_empty());
        c.disks[0].committed_bytes() - before
    });
    assert!(10 * without < 8 * with, "{without} and {with} bytes");
}

#[test]
#[ignore = "slow"]
fn cost_of_a_status_request() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::new(count, no_maintenance());
        filled.measure(1, |filled| {
            let status = filled.c.call(0, Request::Status).status();
            assert_eq!(status.nodes[2].keys, count as u64);
        })
    });
}

/// The status counts keys with tombstones. It passed the markers of all that were purged.
#[test]
#[ignore = "slow"]
fn cost_of_a_status_request_after_a_tombstone_purge() {
    assert_linear(|count| {
        let mut filled = PopulatedCluster::new(count, with_gc());
        filled.c.disks[0].keep_delete_markers();
        filled.make_holes();
        filled.c.run_for(30 * SECOND);
        filled.measure(1, |filled| {
            filled.c.call(0, Request::Status);
        })
    });
}

/// The purge keeps the sums of the trees right, so no node reads its leaves again.
#[test]
#[ignore = "slow"]
fn replicas_are_compared_while_a_bucket_is_purged() {
    let mut filled = PopulatedCluster::new(MANY, with_short_slices());
    let c = &mut filled.c;
    c.call(0, drop_bucket());
    c.submit(0, put("first", "v"));
    c.run_for(SECOND / 10);
    c.store_record(
        0,
        "key",
        &record_with(&[(foreign_dot(1 << 40), "new")], &[]),
    );
    c.start_exchanges(1, 0);
    filled.run_until(|c| c.live(1, "key") == ["new"]);
    assert_eq!(filled.c.event_count(1, "BucketPurged"), 0);
    filled.run_until(|c| c.event_count(1, "BucketPurged") == 1);
    assert_eq!(filled.c.nodes[1].inspect().keys_held(), Some(2));
}

/// With slices of 8 units, a part of a tree gets detailed sums from 64 keys on. This vnode has 150
/// keys in each part.
#[test]
#[ignore = "slow"]
fn one_missed_write_is_found_without_reading_all_leaves_of_its_subtree() {
    let limits = Limits {
        slice_units: 8,
        ..no_maintenance()
    };
    let mut filled = PopulatedCluster::new(2 * MANY, limits);
    filled.c.run_for(30 * SECOND);
    filled.put(0, &[0]);
    let before = filled.c.disks[1].read_bytes();
    filled.c.start_exchanges(1, 0);
    let key = filled.keys[0].clone();
    filled.run_until(|c| c.record(1, &key).digest() == c.record(0, &key).digest());
    let read = filled.c.disks[1].read_bytes() - before;
    assert!(read < 64 * 16, "{read} bytes");
}

#[test]
fn stored_sums_are_not_used_after_a_later_commit() {
    let mut filled = PopulatedCluster::new(10, no_maintenance());
    let c = &mut filled.c;
    c.disconnect(2);
    c.stop_and_start(2);
    // The old sums equal the sums of the other nodes, and would hide this value.
    c.store_record(2, "key", &record_with(&[(foreign_dot(99), "new")], &[]));
    c.reboot(2);
    c.run_for(SECOND);
    assert_eq!(c.live(0, "key"), ["new"]);
}

#[test]
fn background_work_pauses_as_long_as_its_slices_demand() {
    let mut filled = PopulatedCluster::new(FEW, no_maintenance());
    let c = &mut filled.c;
    c.call(0, drop_bucket());
    c.input(0, Input::Wake);
    c.nodes[0].record_wake_duration(SECOND / 6);
    let before = c.disks[0].keys(Family::Records).len();
    for _ in 0..25 {
        c.call(0, get(KEY));
        c.run_for(10 * MS);
    }
    let paused = c.disks[0].keys(Family::Records).len();
    assert!(before - paused < 100, "{before} and {paused} keys");
    c.run_for(SECOND / 2);
    assert_eq!(c.event_count(0, "BucketPurged"), 1);
}

/// No request arrives between the first slice and the second one. The node is not idle, though.
#[test]
fn background_work_keeps_its_share_between_two_requests() {
    let mut filled = PopulatedCluster::new(FEW, no_maintenance());
    let c = &mut filled.c;
    c.call(0, drop_bucket());
    for _ in 0..2 {
        c.pass(9 * MS);
        c.nodes[0].record_wake_duration(4 * MS);
        assert!(c.nodes[0].wake_at() > Some(c.now), "it does not pause");
    }
}

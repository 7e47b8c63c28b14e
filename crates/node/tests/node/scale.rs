//! Nothing costs more because a partition holds more. Each scenario runs with [`FEW`] keys in one
//! partition, and with 16 times as many. It counts the bytes that nodes read, write and send.

use quorate_node::{Input, Limits};
use quorate_protocol::{Answer, BucketAction, Request};
use quorate_storage::Family;

use crate::bucket_names::bucket;
use crate::harness::{BUCKET, Cluster, foreign, put, record_with};
use crate::layouts::layout_of;
use crate::maintenance::{SECOND, calm, with_gc};

/// Enough keys to fill the slices of all jobs.
const FEW: usize = 1_200;
const MANY: usize = 16 * FEW;

/// Three nodes, and their keys, which are all in one partition.
pub(crate) struct Filled {
    pub(crate) c: Cluster,
    pub(crate) keys: Vec<String>,
    /// The counter of the last dot.
    counter: u64,
    sent_bytes: u64,
}

impl Filled {
    /// The order of the keys on disk is not the order of their dots.
    pub(crate) fn new(count: usize, limits: Limits) -> Filled {
        Filled::of(Cluster::at_rest(3, limits), count)
    }

    pub(crate) fn of(c: Cluster, count: usize) -> Filled {
        let vnode = c.vnode("key");
        let all = (0u32..).map(|i| format!("{:08x}", i.wrapping_mul(0x9e37_79b9)));
        let keys = all.filter(|key| c.vnode(key) == vnode).take(count);
        let mut filled = Filled {
            keys: keys.collect(),
            c,
            counter: 0,
            sent_bytes: 0,
        };
        for i in 0..count {
            filled.put(i, &[0, 1, 2]);
        }
        // The nodes report their commits, so that a loss will be noticed.
        filled.c.run_for(2 * SECOND);
        filled
    }

    /// Replaces the value of a key on these nodes.
    pub(crate) fn put(&mut self, i: usize, nodes: &[usize]) {
        let key = &self.keys[i];
        let old = self.c.record(nodes[0], key);
        let old: Vec<_> = old.live().iter().map(|s| s.range.dot).collect();
        self.counter += 1;
        let record = record_with(&[(foreign(self.counter), &"v".repeat(100))], &old);
        for at in nodes {
            self.c.store_record(*at, key, &record);
        }
    }

    pub(crate) fn with_holes(count: usize) -> Filled {
        let mut filled = Filled::new(count, with_gc());
        filled.make_holes();
        filled
    }

    /// Overwrites every other key, and waits until the tombstones are purged. So a copy of the
    /// partition has a hole in its clock for each of these keys.
    fn make_holes(&mut self) {
        for i in (0..self.keys.len()).step_by(2) {
            self.put(i, &[0, 1, 2]);
        }
        let is_purged = |c: &Cluster, at: usize| c.disks[at].keys(Family::Tombstones).is_empty();
        self.run_until(|c| (0..3).all(|at| is_purged(c, at)));
    }

    pub(crate) fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        for _ in 0..3_000 {
            self.c.run_without(SECOND / 10, |envelope| {
                self.sent_bytes += envelope.message.encode().len() as u64;
                false
            });
            if is_done(&self.c) {
                return;
            }
        }
        panic!("it has not ended within five minutes");
    }

    /// Node 2 starts on an empty disk, and connects.
    pub(crate) fn lose_disk(&mut self) {
        self.c.disconnect(2);
        self.c.replace_disk(2);
        self.c.log.clear();
        self.c.reconnect(2);
    }

    pub(crate) fn recover(&mut self) {
        self.run_until(|c| c.counted(2, "Recovered") == 8);
        self.assert_equal();
    }

    pub(crate) fn assert_equal(&self) {
        for key in &self.keys {
            let (old, new) = (self.c.record(0, key), self.c.record(2, key));
            assert_eq!(old.digest(), new.digest(), "{key}");
        }
    }

    fn bytes(&self) -> [u64; 3] {
        let disks = self.c.disks.iter();
        [
            disks.clone().map(|disk| disk.read_bytes()).sum(),
            disks.map(|disk| disk.committed_bytes()).sum(),
            self.sent_bytes,
        ]
    }

    /// What all nodes need for `work`, which concerns this many keys.
    fn measure(&mut self, keys: usize, work: impl FnOnce(&mut Filled)) -> Cost {
        self.c.log.clear();
        (self.c.read_bytes_max, self.c.committed_bytes_max) = (0, 0);
        let before = self.bytes();
        work(self);
        let after = self.bytes();
        let for_each_key = |i: usize| (after[i] - before[i]) / keys as u64;
        [
            ("read for each key", for_each_key(0)),
            ("written for each key", for_each_key(1)),
            ("sent for each key", for_each_key(2)),
            ("read for one input", self.c.read_bytes_max),
            ("written for one input", self.c.committed_bytes_max),
        ]
    }
}

/// Numbers of bytes, with their meanings.
type Cost = [(&'static str, u64); 5];

/// Runs a scenario at both sizes. No cost may grow by more than a half. Returns the costs at the
/// larger size.
#[track_caller]
fn assert_linear(scenario: impl Fn(usize) -> Cost) -> Cost {
    let (few, many) = (scenario(FEW), scenario(MANY));
    for ((what, small), (_, large)) in few.iter().zip(&many) {
        assert!(2 * large <= 3 * small, "bytes {what}:\n{few:?}\n{many:?}");
    }
    many
}

#[test]
fn copying_a_partition() {
    assert_linear(|count| {
        let mut filled = Filled::with_holes(count);
        filled.lose_disk();
        filled.measure(count, Filled::recover)
    });
}

#[test]
fn returning_after_an_absence() {
    assert_linear(|count| {
        let mut filled = Filled::new(count, calm());
        filled.c.disconnect(2);
        for i in (0..count).step_by(4) {
            filled.put(i, &[0, 1]);
        }
        filled.measure(count / 4, |filled| {
            filled.c.reconnect(2);
            filled.run_until(|c| c.counted(2, "Exchanged") >= 16);
            filled.assert_equal();
        })
    });
}

#[test]
fn puts_after_a_copy() {
    assert_linear(|count| {
        let mut filled = Filled::with_holes(count);
        filled.lose_disk();
        filled.recover();
        filled.measure(100, |filled| (0..100).for_each(|i| filled.put(i, &[2])))
    });
}

/// The costs do not count for each key here, because a restart reads no key at all.
#[test]
fn restarting() {
    assert_linear(|count| {
        let mut filled = Filled::new(count, calm());
        filled.measure(1, |filled| {
            filled.c.disconnect(2);
            filled.c.stop_and_start(2);
            filled.c.reconnect(2);
            filled.run_until(|c| c.counted(2, "Exchanged") >= 16);
        })
    });
}

#[test]
fn scrubbing() {
    assert_linear(|count| {
        let limits = Limits {
            scrub_interval: SECOND / 10,
            ..calm()
        };
        let mut filled = Filled::new(count, limits);
        filled.c.disconnect(0);
        filled.c.disconnect(1);
        let scrub = |filled: &mut Filled, vnodes: usize| {
            filled.c.log.clear();
            while filled.c.counted(2, "VnodeScrubbed") < vnodes {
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
fn dropping_the_bucket() {
    assert_linear(|count| {
        let mut filled = Filled::new(count, calm());
        filled.measure(count, |filled| {
            filled.c.ask(0, bucket(BUCKET, BucketAction::Drop));
            filled.run_until(|c| (0..3).all(|at| c.counted(at, "BucketPurged") == 1));
        })
    });
}

/// Each exchange listed all keys that only one replica had purged. Its jobs took the turns of the
/// purge, so the slower replica fell further behind.
#[test]
fn exchanges_do_not_list_the_keys_that_only_one_replica_has_purged() {
    let mut filled = Filled::new(MANY, calm());
    filled.c.disconnect(2);
    filled.c.ask(0, bucket(BUCKET, BucketAction::Drop));
    filled.run_until(|c| (0..2).all(|at| c.counted(at, "BucketPurged") == 1));
    filled.c.compares_tables = true;
    filled.sent_bytes = 0;
    filled.c.reconnect(2);
    filled.run_until(|c| c.counted(2, "BucketPurged") == 1);
    let sent_for_each_key = filled.sent_bytes / MANY as u64;
    assert!(sent_for_each_key < 20, "{sent_for_each_key} bytes");
    filled.run_until(|c| c.counted(2, "Exchanged") >= 16);
}

/// With 50 million keys, the purge filled the queue of a disk that was behind with its compactions.
#[test]
fn a_purge_leaves_room_for_the_writes_of_clients() {
    let limits = Limits {
        disk_backlog_bytes_max: 100_000,
        ..calm()
    };
    let mut filled = Filled::new(FEW, limits);
    let c = &mut filled.c;
    c.ask(0, bucket(BUCKET, BucketAction::Drop));
    c.settle();
    // The disks write nothing meanwhile.
    for _ in 0..100 {
        c.pass(SECOND / 200);
    }
    let caller = c.ask(0, put("new", "v"));
    while !c.wire.is_empty() {
        c.deliver_nth(0);
    }
    c.settle();
    assert!(c.is_written(caller), "{:?}", c.answer_to(caller));
    filled.run_until(|c| c.counted(0, "BucketPurged") == 1);
}

/// Each slice began at the first leaf, and passed the markers of all leaves that were deleted.
#[test]
fn deleting_a_partition_that_has_moved() {
    assert_linear(|count| {
        let mut c = Cluster::with_spares(&["here"; 4], 3, calm());
        c.compares_tables = true;
        c.quietly(|c| c.run_for(2 * SECOND));
        let mut filled = Filled::of(c, count);
        filled.c.disks[2].keep_delete_markers();
        filled.measure(count, |filled| {
            filled.c.ask(0, layout_of([0, 1, 3], &[]));
            filled.run_until(|c| c.disks[2].keys(Family::Trees).is_empty());
        })
    });
}

/// With ten million needless deletes in the tombstone index, each status stopped the node.
#[test]
fn a_purge_deletes_only_the_index_rows_that_exist() {
    let [without, with] = [0, FEW].map(|overwritten| {
        let mut filled = Filled::new(FEW, calm());
        (0..overwritten).for_each(|i| filled.put(i, &[0, 1, 2]));
        let c = &mut filled.c;
        assert_eq!(c.disks[0].keys(Family::Tombstones).len(), overwritten);
        let before = c.disks[0].committed_bytes();
        c.ask(0, bucket(BUCKET, BucketAction::Drop));
        c.run_for(2 * SECOND);
        assert_eq!(c.counted(0, "BucketPurged"), 1);
        assert!(c.disks[0].keys(Family::Tombstones).is_empty());
        c.disks[0].committed_bytes() - before
    });
    assert!(10 * without < 8 * with, "{without} and {with} bytes");
}

#[test]
fn asking_for_the_status() {
    assert_linear(|count| {
        let mut filled = Filled::new(count, calm());
        filled.measure(1, |filled| {
            let asked = filled.c.ask(0, Request::Status);
            filled.c.settle();
            let Some(Answer::Status(status)) = filled.c.answer_to(asked) else {
                panic!("no status");
            };
            assert_eq!(status.nodes[2].keys, count as u64);
        })
    });
}

/// The status counts keys with tombstones. It passed the markers of all that were purged.
#[test]
fn asking_for_the_status_after_tombstones_were_purged() {
    assert_linear(|count| {
        let mut filled = Filled::new(count, with_gc());
        filled.c.disks[0].keep_delete_markers();
        filled.make_holes();
        filled.c.run_for(30 * SECOND);
        filled.measure(1, |filled| {
            filled.c.ask(0, Request::Status);
            filled.c.settle();
        })
    });
}

/// The purge keeps the sums of the trees right, so no node reads its leaves again.
#[test]
fn replicas_are_compared_while_a_bucket_is_purged() {
    let mut filled = Filled::new(MANY, calm());
    let c = &mut filled.c;
    c.ask(0, bucket(BUCKET, BucketAction::Drop));
    c.settle();
    c.ask(0, put("first", "v"));
    c.run_for(SECOND / 10);
    c.store_record(0, "key", &record_with(&[(foreign(1 << 40), "new")], &[]));
    c.start_exchanges(1, 0);
    filled.run_until(|c| c.live(1, "key") == ["new"]);
    assert_eq!(filled.c.counted(1, "BucketPurged"), 0);
    filled.run_until(|c| c.counted(1, "BucketPurged") == 1);
    assert_eq!(filled.c.nodes[1].keys_held(), Some(2));
}

/// With slices of 8 units, a part of a tree gets detailed sums from 64 keys on. This vnode has 150
/// keys in each part.
#[test]
fn one_missed_write_is_found_without_reading_the_leaves_of_its_part() {
    let limits = Limits {
        slice_units: 8,
        ..calm()
    };
    let mut filled = Filled::new(2 * MANY, limits);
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
    let mut filled = Filled::new(10, calm());
    let c = &mut filled.c;
    c.disconnect(2);
    c.stop_and_start(2);
    // The old sums equal the sums of the other nodes, and would hide this value.
    c.store_record(2, "key", &record_with(&[(foreign(99), "new")], &[]));
    c.reboot(2);
    c.run_for(SECOND);
    assert_eq!(c.live(0, "key"), ["new"]);
}

#[test]
fn background_work_pauses_as_long_as_its_slices_demand() {
    let mut filled = Filled::new(FEW, calm());
    let c = &mut filled.c;
    c.ask(0, bucket(BUCKET, BucketAction::Drop));
    c.settle();
    c.input(0, Input::Wake);
    c.nodes[0].wake_took(SECOND / 6);
    let before = c.disks[0].keys(Family::Records).len();
    c.run_for(SECOND / 4);
    let paused = c.disks[0].keys(Family::Records).len();
    assert!(before - paused < 100, "{before} and {paused} keys");
    c.run_for(SECOND / 2);
    assert_eq!(c.counted(0, "BucketPurged"), 1);
}

/// No request arrives between the first slice and the second one. The node is not idle, though.
#[test]
fn background_work_keeps_its_share_between_two_requests() {
    let mut filled = Filled::new(FEW, calm());
    let c = &mut filled.c;
    c.ask(0, bucket(BUCKET, BucketAction::Drop));
    c.settle();
    for _ in 0..2 {
        c.pass(SECOND / 200);
        assert!(c.nodes[0].wake_at() > Some(c.now), "it does not pause");
    }
}

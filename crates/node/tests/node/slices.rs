//! Background work on large records. For each input, a node reads a bounded number of bytes, so
//! that client requests are not delayed.

use quorate_causal::Record;
use quorate_protocol::{
    MaintenanceRequest, Message, Rejection, ReplicaReply, Request, RequestId, RootRequest,
};
use quorate_storage::Family;

use crate::harness::*;

const KEYS: usize = 40;
const LARGE: usize = 256 << 10;
/// The maximum that one slice reads, including the record that exceeds the limit. All records
/// together have 10 MiB.
const SLICE_BYTES_MAX: u64 = 5 << 19;

fn large(i: usize) -> String {
    let letter = char::from(b'a' + (i % 26) as u8);
    letter.to_string().repeat(LARGE)
}

fn old(i: usize) -> Record {
    record_with(&[(foreign_dot(2 * i as u64 + 1), &large(i))], &[])
}

fn assert_bounded(c: &Cluster) {
    let most = c.read_bytes_max;
    assert!(most > LARGE as u64, "nothing was read");
    assert!(most <= SLICE_BYTES_MAX, "{most} bytes in one slice");
}

#[test]
fn a_listing_reads_large_records_in_slices() {
    let mut c = Cluster::of(3);
    for (i, key) in c.keys_of_one_partition(KEYS).iter().enumerate() {
        c.store_record(0, key, &old(i));
    }
    let all = Request::List(list("", 1_000)).with(r(1));
    assert_eq!(c.call_and_wait(0, all).listing().keys.len(), KEYS);
    assert_bounded(&c);
}

#[test]
fn the_scrub_reads_large_records_in_slices() {
    let mut c = Cluster::at_rest(1, scrubbing(no_maintenance()));
    for (i, key) in c.keys_of_one_partition(KEYS).iter().enumerate() {
        c.store_record(0, key, &old(i));
    }
    c.run_for(8 * SECOND);
    assert!(
        c.event_count(0, "VnodeScrubbed") >= 8,
        "one for each partition"
    );
    assert_bounded(&c);
}

/// The records of the other replica are small, so a single message contains all of them.
#[test]
fn an_exchange_merges_large_records_in_slices() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    for (i, key) in c.keys_of_one_partition(KEYS).iter().enumerate() {
        let small = record_with(&[(foreign_dot(2 * i as u64 + 2), "small")], &[]);
        c.store_record(0, key, &small);
        c.store_record(1, key, &old(i));
    }
    c.start_exchanges(0, 1);
    c.run_for(2 * SECOND);
    for key in c.keys_of_one_partition(KEYS) {
        assert_eq!(c.record(0, &key).live().len(), 2);
        assert_eq!(c.record(0, &key), c.record(1, &key));
    }
    assert_bounded(&c);
}

#[test]
fn tombstones_of_large_records_are_purged_in_small_rounds() {
    let mut c = Cluster::at_rest(3, with_gc());
    for (i, key) in c.keys_of_one_partition(KEYS).iter().enumerate() {
        let before = foreign_dot(2 * i as u64 + 1);
        let now = foreign_dot(2 * i as u64 + 2);
        c.store_record_on(0..3, key, &record_with(&[(now, &large(i))], &[before]));
    }
    c.run_for(20 * SECOND);
    assert!(c.disks[0].keys(Family::Tombstones).is_empty());
    assert_bounded(&c);
}

#[test]
fn large_values_that_have_expired_are_deleted_in_slices() {
    let mut c = Cluster::collecting(1);
    let ends = c.now_ms() + 1_000;
    for (i, key) in c.keys_of_one_partition(KEYS).iter().enumerate() {
        c.store_record(0, key, &expiring_record(i as u64 + 1, &large(i), ends));
    }
    c.advance_clocks(SECOND + SKEW);
    c.run_for(20 * SECOND);
    let keys = c.keys_of_one_partition(KEYS);
    assert!(keys.iter().all(|key| c.has_no_record(0, key)));
    assert_bounded(&c);
}

/// The node could not begin a job within its deadline. The node that waits for it may have a longer
/// timeout, so it is told.
#[test]
fn an_expired_job_is_rejected() {
    let mut c = Cluster::of(3);
    let asked = MaintenanceRequest::Root(RootRequest {
        vnode: c.vnode("key"),
        seen: false,
        acceptor: None,
    });
    c.inject(1, 0, c.maintenance(7, asked));
    c.pass(6 * SECOND);
    let rejected = Message::Reply(RequestId(7), ReplicaReply::Rejected(Rejection::Overloaded));
    assert!(c.wire.iter().any(|e| e.message == rejected));
}

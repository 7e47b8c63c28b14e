//! Background work on large records. For each input, a node reads a bounded number of bytes, so
//! that client requests are not delayed.

use quorate_causal::{DotRange, DotSet, Record, Sibling};
use quorate_node::Limits;
use quorate_protocol::{
    Answer, List, MaintenanceRequest, Message, Refusal, ReplicaReply, ReplicaRequest, Request,
    RequestId, RootRequest,
};
use quorate_storage::Family;

use crate::harness::{BUCKET, Cluster, Envelope, foreign, payload, record_with};
use crate::maintenance::{SECOND, calm, with_gc};
use crate::ttl::{SKEW, collecting, now_ms, pass};

const KEYS: usize = 40;
const LARGE: usize = 256 << 10;
/// The maximum that one slice reads, including the record that exceeds the limit. All records
/// together have 10 MiB.
const SLICE_BYTES_MAX: u64 = 5 << 19;

/// Keys in the same partition.
fn keys(c: &Cluster) -> Vec<String> {
    let first = c.vnode("key-0");
    let all = (0..).map(|i| format!("key-{i}"));
    all.filter(|key| c.vnode(key) == first).take(KEYS).collect()
}

fn large(i: usize) -> String {
    let letter = char::from(b'a' + (i % 26) as u8);
    letter.to_string().repeat(LARGE)
}

fn old(i: usize) -> Record {
    record_with(&[(foreign(2 * i as u64 + 1), &large(i))], &[])
}

fn assert_bounded(c: &Cluster) {
    let most = c.read_bytes_max;
    assert!(most > LARGE as u64, "nothing was read");
    assert!(most <= SLICE_BYTES_MAX, "{most} bytes in one slice");
}

#[test]
fn a_listing_reads_large_records_in_slices() {
    let mut c = Cluster::of(3);
    for (i, key) in keys(&c).iter().enumerate() {
        c.store_record(0, key, &old(i));
    }
    let all = Request::List(List {
        bucket: BUCKET.to_owned(),
        prefix: String::new(),
        after: None,
        limit: 1_000,
        options: crate::harness::r(1),
        ..List::default()
    });
    let caller = c.ask(0, all);
    while c.answer_to(caller).is_none() {
        c.settle();
        c.pass(SECOND / 1_000);
    }
    assert!(matches!(c.answer_to(caller), Some(Answer::Listed(l)) if l.keys.len() == KEYS));
    assert_bounded(&c);
}

#[test]
fn the_scrub_reads_large_records_in_slices() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..calm()
    };
    let mut c = Cluster::at_rest(1, limits);
    for (i, key) in keys(&c).iter().enumerate() {
        c.store_record(0, key, &old(i));
    }
    c.run_for(8 * SECOND);
    assert!(c.counted(0, "VnodeScrubbed") >= 8, "one for each partition");
    assert_bounded(&c);
}

/// The records of the other replica are small, so a single message contains all of them.
#[test]
fn an_exchange_merges_large_records_in_slices() {
    let mut c = Cluster::at_rest(3, calm());
    for (i, key) in keys(&c).iter().enumerate() {
        c.store_record(
            0,
            key,
            &record_with(&[(foreign(2 * i as u64 + 2), "small")], &[]),
        );
        c.store_record(1, key, &old(i));
    }
    c.start_exchanges(0, 1);
    c.run_for(2 * SECOND);
    for key in keys(&c) {
        assert_eq!(c.record(0, &key).live().len(), 2);
        assert_eq!(c.record(0, &key), c.record(1, &key));
    }
    assert_bounded(&c);
}

#[test]
fn tombstones_of_large_records_are_purged_in_small_rounds() {
    let mut c = Cluster::at_rest(3, with_gc());
    for (i, key) in keys(&c).iter().enumerate() {
        let (before, now) = (foreign(2 * i as u64 + 1), foreign(2 * i as u64 + 2));
        for at in 0..3 {
            c.store_record(at, key, &record_with(&[(now, &large(i))], &[before]));
        }
    }
    c.run_for(20 * SECOND);
    assert!(c.disks[0].keys(Family::Tombstones).is_empty());
    assert_bounded(&c);
}

#[test]
fn large_values_that_have_expired_are_deleted_in_slices() {
    let mut c = collecting(1);
    let ends = now_ms(&c) + 1_000;
    for (i, key) in keys(&c).iter().enumerate() {
        let sibling = Sibling {
            range: DotRange::single(foreign(i as u64 + 1)),
            payload: payload(&large(i)),
            expiry: quorate_causal::Expiry::first(Some(ends)),
        };
        c.store_record(0, key, &Record::from_parts(vec![sibling], DotSet::new()));
    }
    pass(&mut c, SECOND + SKEW);
    c.run_for(20 * SECOND);
    assert!(keys(&c).iter().all(|key| c.has_nothing(0, key)));
    assert_bounded(&c);
}

/// The node could not begin a job within its deadline. The node that waits for it may have a longer
/// timeout, so it is told.
#[test]
fn an_expired_job_is_refused() {
    let mut c = Cluster::of(3);
    let asked = MaintenanceRequest::Root(RootRequest {
        vnode: c.vnode("key"),
        seen: false,
    });
    let request = ReplicaRequest::Maintenance(Box::new(asked));
    let message = Message::Replica(RequestId(7), c.header(), request);
    c.arrive(Envelope {
        from: 1,
        to: 0,
        message,
    });
    c.pass(6 * SECOND);
    let refused = Message::Reply(RequestId(7), ReplicaReply::Refused(Refusal::Overloaded));
    assert!(c.wire.iter().any(|e| e.message == refused), "{}", c.log);
}

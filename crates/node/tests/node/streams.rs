//! Streams fill a vnode that lacks most data. `scale` has their costs.

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_node::Limits;
use quorate_protocol::{
    BucketAction, BucketId, MaintenanceReply, MaintenanceRequest, MaintenanceTask, Message,
    ReplicaReply, RequestId, RootRequest, StreamPage, StreamRequest,
};
use quorate_storage::Family;

use crate::harness::*;

/// About six pages.
const KEYS: usize = 3_000;
/// The id of the requests that the tests send themselves.
const ID: RequestId = RequestId(7);

fn page_in(envelope: &Envelope) -> Option<&StreamPage> {
    match envelope.as_maintenance_reply()? {
        MaintenanceReply::Stream(page) => page.as_ref(),
        _ => None,
    }
}

/// Node 2 has lost its disk, and has merged this many pages.
fn after_pages(pages: usize) -> PopulatedCluster {
    let mut filled = PopulatedCluster::new(KEYS, no_maintenance());
    filled.lose_disk();
    while filled.c.event_count(2, "PageStreamed") < pages {
        filled.c.run_for(SECOND / 200);
    }
    filled
}

#[test]
fn an_empty_vnode_gets_each_key_once_and_from_one_replica() {
    let mut filled = after_pages(0);
    filled.recover();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 6);
    assert_eq!(filled.c.total("KeyReconciled"), 0);
}

/// The first page arrives before the node measures its progress for the first time.
#[test]
fn the_status_counts_all_keys_that_were_copied() {
    let c = &mut with_third_page(|_| {}).c;
    c.run_without(2 * SECOND, |envelope| page_in(envelope).is_some());
    let work = c.nodes[2].maintenance_status().work;
    let copy = work
        .iter()
        .find(|progress| progress.work == MaintenanceTask::Copy);
    // Two of six pages.
    assert_eq!(copy.map(|progress| progress.percent), Some(33));
}

#[test]
fn a_stream_continues_after_a_crash() {
    let mut filled = after_pages(4);
    filled.c.reboot(2);
    filled.run_until(|c| c.nodes[2].inspect().incomplete_vnodes() == 0);
    filled.assert_equal();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 6);
    assert_eq!(filled.c.total("KeyReconciled"), 0);
}

/// The remaining pages are several times larger than the disk backlog.
#[test]
fn a_stream_pauses_for_a_slow_disk_and_leaves_room_for_client_writes() {
    let limits = Limits {
        disk_backlog_bytes_max: 200_000,
        ..no_maintenance()
    };
    let mut filled = PopulatedCluster::new(KEYS, limits);
    filled.lose_disk();
    let c = &mut filled.c;
    for _ in 0..1_000 {
        c.run_for(SECOND / 200);
        if c.event_count(2, "PageStreamed") > 0 {
            break;
        }
    }
    assert_eq!(c.event_count(2, "PageStreamed"), 1);
    let interrupted = c.total("ExchangeInterrupted");
    c.run_without_disk(SECOND, 2);
    assert!(c.nodes[2].disk_backlog_bytes() < 100_000);
    assert_eq!(c.total("ExchangeInterrupted"), interrupted);
    c.store(0, put("new", "value").with(w(3)));
    filled.recover();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 6);
}

/// Rule R2: the stream has passed the key, and node 2 misses the write itself.
#[test]
fn the_exchanges_find_what_a_stream_has_missed() {
    let mut filled = after_pages(2);
    let first = (0..KEYS)
        .min_by_key(|i| &filled.keys[*i])
        .expect("there are keys");
    filled.put(first, &[0, 1]);
    filled.recover();
    assert!(filled.c.total("KeyReconciled") > 0);
}

/// The stream skips the lookup of keys that it believes to be absent.
#[test]
fn a_stream_keeps_local_writes_ahead_of_its_cursor() {
    let mut filled = with_third_page(|_| {});
    let mut keys = filled.keys.clone();
    keys.sort();
    let written: Vec<_> = keys[KEYS / 2..].iter().step_by(17).collect();
    let c = &mut filled.c;
    for (counter, key) in (10_000..).zip(&written) {
        c.store_record(
            2,
            key,
            &record_with(&[(foreign_dot(counter), "local")], &[]),
        );
    }
    c.store_record(
        2,
        &keys[KEYS - 1],
        &record_with(&[(foreign_dot(9_999), "last")], &[]),
    );
    while c.event_count(2, "PageStreamed") < 6 {
        c.run_for(SECOND / 200);
    }
    for key in written.into_iter().chain(keys.last()) {
        assert_eq!(c.record(2, key).live().len(), 2, "{key}");
    }
}

/// Rule R3: node 2 never had the replaced values, so only an exchange may tell it of their dots.
#[test]
#[ignore = "slow"]
fn a_stream_adopts_no_dots() {
    let mut filled = PopulatedCluster::with_holes(KEYS);
    filled.lose_disk();
    while filled.c.event_count(2, "PageStreamed") < 6 {
        filled.c.run_for(SECOND / 200);
    }
    let seen = |c: &Cluster| -> DotSet {
        c.nodes[2]
            .inspect()
            .seen_dots(BUCKET, 0, "key")
            .expect("readable")
    };
    assert!(!seen(&filled.c).contains(foreign_dot(1)));
    assert_eq!(filled.c.nodes[2].inspect().incomplete_vnodes(), 1);
    filled.recover();
    assert!(seen(&filled.c).contains(foreign_dot(1)));
}

#[test]
#[ignore = "slow"]
fn a_complete_vnode_that_lacks_most_keys_gets_a_stream() {
    let mut filled = PopulatedCluster::new(0, no_maintenance());
    filled.keys = PopulatedCluster::new(KEYS, no_maintenance()).keys;
    (0..KEYS).for_each(|i| filled.put(i, &[0, 1]));
    filled.c.start_exchanges(2, 0);
    filled.c.run_for(5 * SECOND);
    filled.assert_equal();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 3);
    assert_eq!(filled.c.total("KeyReconciled"), 0);
}

#[test]
fn a_vnode_that_has_lost_a_few_writes_gets_no_stream() {
    let mut filled = PopulatedCluster::new(KEYS, no_maintenance());
    (0..10).for_each(|i| filled.put(i, &[0, 1]));
    filled.c.disconnect(2);
    filled.c.restart_unclean(2);
    filled.c.reconnect(2);
    filled.recover();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 0);
}

/// Node 2 has merged two pages. `change` replaces the third one on its way.
fn with_third_page(change: impl Fn(&mut Option<StreamPage>)) -> PopulatedCluster {
    let mut filled = after_pages(2);
    let c = &mut filled.c;
    c.run_without(SECOND / 10, |envelope| page_in(envelope).is_some());
    for envelope in &mut c.wire {
        if let Message::Reply(_, ReplicaReply::Maintenance(reply)) = &mut envelope.message
            && let MaintenanceReply::Stream(page) = &mut **reply
        {
            change(page);
        }
    }
    filled
}

/// A defective sender could otherwise keep a stream going for ever.
#[test]
#[ignore = "slow"]
fn a_page_that_does_not_advance_interrupts_the_stream() {
    let mut filled = with_third_page(|page| page.as_mut().unwrap().next = Some(Bytes::new()));
    let before = filled.c.event_count(2, "ExchangeInterrupted");
    filled.c.settle();
    assert_eq!(filled.c.event_count(2, "ExchangeInterrupted"), before + 1);
    filled.recover();
}

/// Otherwise a later stream would begin in the middle.
#[test]
#[ignore = "slow"]
fn a_complete_vnode_forgets_the_position_of_an_unfinished_stream() {
    let has_position = |filled: &PopulatedCluster| {
        filled.c.disks[2]
            .keys(Family::Meta)
            .iter()
            .any(|row| row.starts_with(b"stream"))
    };
    let mut filled = with_third_page(|page| *page = None);
    assert!(has_position(&filled));
    // The other sender declines too, because node 2 has all keys by then.
    filled.c.disconnect(1);
    filled.c.run_for(20 * SECOND);
    filled.c.reconnect(1);
    filled.recover();
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 2);
    assert!(!has_position(&filled));
}

/// During a stream, the clock has a hole for most keys. So the reply would be large.
#[test]
fn a_vnode_does_not_send_its_clock_during_its_stream() {
    let c = &mut with_third_page(|_| {}).c;
    let asked = RootRequest {
        vnode: c.vnode("key"),
        seen: true,
        acceptor: None,
    };
    submit(c, 2, MaintenanceRequest::Root(asked));
    let is_rejection =
        |e: &Envelope| matches!(e.message, Message::Reply(ID, ReplicaReply::Rejected(_)));
    assert!(c.wire.iter().any(is_rejection));
}

#[test]
fn a_purge_keeps_the_sums_of_other_keyspaces() {
    let c = &mut with_other_keyspace(KEYS).c;
    c.log.clear();
    c.submit(0, bucket("other", BucketAction::Drop));
    c.run_for(SECOND);
    for at in 0..3 {
        assert_eq!(c.event_count(at, "BucketPurged"), 1);
        assert_eq!(c.nodes[at].inspect().keys_held(), Some(KEYS as u64));
    }
}

/// Sends a request to a node in the name of another one.
fn submit(c: &mut Cluster, to: usize, asked: MaintenanceRequest) {
    c.inject((to + 1) % 3, to, c.maintenance(ID.0, asked));
}

/// The usual bucket has `keys` keys with three copies. The bucket `other` has forty with two.
fn with_other_keyspace(keys: usize) -> PopulatedCluster {
    let mut filled = PopulatedCluster::new(keys, no_maintenance());
    let c = &mut filled.c;
    let changes = properties(|p| p.n = Some(2));
    c.submit(0, bucket("other", BucketAction::Create(changes)));
    c.run_for(SECOND);
    for i in 0..40 {
        c.store(0, put(&format!("key-{i}"), "v").in_bucket("other"));
    }
    filled
}

/// Rules R6 and R11.
#[test]
fn a_stream_has_only_the_present_buckets_of_its_keyspace() {
    let c = &mut with_other_keyspace(10).c;
    c.call(0, drop_bucket());
    c.store(0, put("key", "new"));
    let vnode = c.vnode("key");
    let partition = vnode.partition.0.to_be_bytes();
    let other = BucketId::new("other", 0);
    let is_other = |row: &Bytes| row[..2] == partition && row[2..10] == other.0[..8];
    let has_other = |at: usize| c.disks[at].keys(Family::Records).iter().any(is_other);
    let sender = (0..3)
        .find(|at| has_other(*at))
        .expect("a node has the other bucket");

    let asked = MaintenanceRequest::Stream(StreamRequest {
        vnode,
        from: Bytes::new(),
        keys_min: 0,
        seen: None,
    });
    submit(c, sender, asked);
    c.run_without(SECOND, |envelope| page_in(envelope).is_some());
    let page = c.wire.iter().find_map(page_in).expect("a page was sent");
    let keys: Vec<_> = page
        .records
        .iter()
        .map(|r| (r.bucket, &r.key[..]))
        .collect();
    assert_eq!(keys, [(BucketId::new(BUCKET, 1), &b"key"[..])]);
}

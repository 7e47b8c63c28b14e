//! Writes to other regions: each region receives one copy, also if the relay fails.

use std::collections::BTreeSet;

use quorate_node::{Caller, Limits};
use quorate_protocol::{Message, Quorum, Rejection, ReplicaReply, RequestId};
use quorate_ring::NodeId;

use crate::harness::*;

const REGIONS: [&str; 9] = ["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];

/// Delivers everything and syncs all disks, and returns all messages that went from one region to
/// another.
fn settle(c: &mut Cluster) -> Vec<Envelope> {
    let mut far = Vec::new();
    while !c.wire.is_empty() || c.sync_one() {
        let Some(envelope) = c.wire.first().cloned() else {
            continue;
        };
        if REGIONS[envelope.from] != REGIONS[envelope.to] {
            far.push(envelope);
        }
        c.deliver_nth(0);
    }
    far
}

/// The number of copies on their way from the coordinator to a replica.
fn sent_directly(c: &Cluster, to: usize) -> usize {
    c.in_flight(|e| e.has_endpoints(0, to) && is_merge(e))
}

fn all_have(c: &Cluster) -> bool {
    (0..REGIONS.len()).all(|at| c.record(at, KEY).live().len() == 1)
}

#[test]
fn a_local_write_sends_one_message_to_each_other_region() {
    let mut c = Cluster::in_regions(&REGIONS);
    let mut relays = BTreeSet::new();
    for at in 0..3 {
        // A node measures the latency with one write at a time. All replicas acknowledge that
        // write.
        let timed = c.submit(at, put("timed", "v"));
        let stored = c.submit(at, put(KEY, &at.to_string()));
        let far = settle(&mut c);
        for caller in [timed, stored] {
            assert!(c.is_written(caller));
        }
        let copies: Vec<&Envelope> = far.iter().filter(|e| is_merge(e)).collect();
        let to: Vec<&str> = copies.iter().map(|e| REGIONS[e.to]).collect();
        assert_eq!(to.iter().filter(|region| **region == "us").count(), 2);
        assert_eq!((copies.len(), far.len()), (4, 4 + 6));
        relays.extend(copies.iter().map(|e| e.to));
        for other in 0..REGIONS.len() {
            assert_eq!(c.record(other, KEY), c.record(0, KEY), "n{other}");
        }
    }
    assert_eq!(relays.len(), 6, "{relays:?}");
}

#[test]
fn every_replica_acknowledges_a_write_to_all_regions() {
    let mut c = Cluster::in_regions(&REGIONS);
    for options in [w(Quorum::Each), w(9)] {
        let stored = c.submit(0, put(KEY, "v").with(options));
        let far = settle(&mut c);
        assert!(c.is_written(stored));
        let merges = far.iter().filter(|e| is_merge(e));
        assert_eq!(merges.count(), 2);
        let replies: BTreeSet<usize> = far.iter().filter(|e| e.to == 0).map(|e| e.from).collect();
        assert_eq!(replies.len(), 6);
    }
}

/// A write that waits for all regions and was just sent. Returns the relay of the region `us`, and
/// the other replicas there.
fn sent() -> (Cluster, Caller, usize, Vec<usize>) {
    let mut c = Cluster::in_regions(&REGIONS);
    let caller = c.submit(0, put(KEY, "v").with(w(Quorum::Each)));
    let relayed = c.wire.iter().find(|e| REGIONS[e.to] == "us");
    let relay = relayed.expect("the write was sent there").to;
    let others = (3..6).filter(|at| *at != relay).collect();
    (c, caller, relay, others)
}

/// Disconnects the relay. If `arrives` is true, its messages in flight still arrive.
fn lose(c: &mut Cluster, relay: usize, arrives: bool) {
    c.wire
        .retain(|e| e.to != relay && (arrives || e.from != relay));
    c.disconnected.insert(relay);
    for other in (0..REGIONS.len()).filter(|n| *n != relay) {
        c.down(other, relay);
    }
}

fn is_stored_without(c: &mut Cluster, caller: Caller, relay: usize) {
    settle(c);
    assert!(c.is_written(caller));
    for at in (0..REGIONS.len()).filter(|at| *at != relay) {
        assert_eq!(c.record(at, KEY).live().len(), 1, "n{at}");
    }
}

#[test]
fn the_coordinator_sends_the_write_itself_if_the_relay_is_lost() {
    let (mut c, caller, relay, others) = sent();
    lose(&mut c, relay, false);
    for other in others {
        assert_eq!(sent_directly(&c, other), 1, "to n{other}");
    }
    is_stored_without(&mut c, caller, relay);
}

#[test]
fn a_relay_may_be_lost_after_it_has_forwarded_the_write() {
    for arrives in [false, true] {
        let (mut c, caller, relay, _) = sent();
        c.deliver(0, relay);
        lose(&mut c, relay, arrives);
        is_stored_without(&mut c, caller, relay);
    }
}

/// The relay hangs: its connection stays open, but it sends nothing.
#[test]
fn the_coordinator_sends_the_write_itself_if_the_relay_hangs() {
    let (mut c, caller, relay, others) = sent();
    let is_stuck = |e: &Envelope| e.to == relay;
    c.settle_without(is_stuck);
    assert!(c.response_to(caller).is_none());
    c.pass(150 * MS);

    for other in others {
        assert_eq!(sent_directly(&c, other), 1, "to n{other}");
    }
    c.settle_without(is_stuck);
    assert!(c.is_written(caller));
}

#[test]
fn replicas_that_have_responded_are_not_sent_the_write_again() {
    let (mut c, _, relay, others) = sent();
    c.deliver(0, relay);
    c.deliver(relay, others[0]);
    c.sync(others[0]);
    c.deliver(others[0], 0);
    lose(&mut c, relay, false);

    assert_eq!([0, 1].map(|i| sent_directly(&c, others[i])), [0, 1]);
}

#[test]
fn the_relay_reports_replicas_that_it_cannot_reach() {
    let (mut c, caller, relay, others) = sent();
    c.down(relay, others[0]);
    c.round_trip(0, relay);
    assert_eq!(sent_directly(&c, others[0]), 1);
    settle(&mut c);
    assert!(c.is_written(caller));
    assert!(all_have(&c));
}

/// A replica checks a relayed merge against the layout version of the coordinator, and responds to
/// the coordinator.
#[test]
fn a_relayed_merge_is_served_to_its_coordinator() {
    let mut c = Cluster::in_regions(&REGIONS);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    let mut message = c.merge_as(7, KEY, &record, |merge| {
        merge.route.coordinator = Some(NodeId(0));
        merge.route.quiet = true;
    });
    if let Message::Replica(_, header, _) = &mut message {
        header.layout_version = 0;
    }
    c.inject(3, 4, message);
    let [rejected] = &c.wire[..] else {
        panic!("one response is expected: {:?}", c.wire);
    };
    assert_eq!((rejected.from, rejected.to), (4, 0));
    assert_matches!(
        &rejected.message,
        Message::Reply(
            RequestId(7),
            ReplicaReply::Rejected(Rejection::LayoutMismatch { .. })
        )
    );
}

/// The coordinator responded to the client before the relay failed, so no node sends the write
/// again. An anti-entropy exchange transfers it.
#[test]
fn an_exchange_delivers_a_write_that_a_lost_relay_dropped() {
    let mut c = Cluster::with_spares(&REGIONS, REGIONS.len(), Limits::default());
    c.settle();
    c.pass(SECOND);
    c.settle();
    let caller = c.submit(0, put(KEY, "v").with_empty_context());
    let is_copy = |e: &Envelope| is_merge(e) && REGIONS[e.to] == "us";
    let relay = c.wire.iter().find(|e| is_copy(e)).expect("it was sent").to;
    c.wire.retain(|e| !is_copy(e));
    c.settle();
    assert!(c.is_written(caller));
    let others: Vec<usize> = (3..6).filter(|at| *at != relay).collect();
    let have = |c: &Cluster| {
        let with = others
            .iter()
            .filter(|at| c.record(**at, KEY).live().len() == 1);
        with.count()
    };
    assert_eq!(have(&c), 0);
    lose(&mut c, relay, false);
    let began = c.now;
    while have(&c) < others.len() {
        c.settle();
        c.pass(20 * MS);
        let took = c.now.since(began);
        assert!(took < 5 * SECOND, "{took:?}");
    }
}

//! Reads: which replicas the coordinator asks, when it sends a hedge, and what read repair does.

use std::time::Duration;

use quorate_node::{BucketDefaults, Input, Limits, Time};
use quorate_protocol::{
    Condition, Message, Quorum, Rejection, ReplicaReply, ReplicaRequest, Request,
};

use crate::harness::*;

/// Three nodes that hold a key. The coordinator is n0. n1 has responded to its reads at once, so it
/// prefers n1 to n2.
fn stocked(limits: Limits) -> Cluster {
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    c.quietly(|c| {
        c.store(0, put("k", "v").with(w(3)));
        for _ in 0..3 {
            c.call(0, get("k"));
        }
    });
    c
}

/// The nodes that n0 is asking, in the order of the messages in flight.
fn asked_by_n0(c: &Cluster) -> Vec<usize> {
    c.recipients(|e| e.from == 0 && is_read(e))
}

/// Runs one read to which n1 does not respond. Returns whether the read had to wait.
fn read_without_n1(c: &mut Cluster) -> bool {
    let read = c.submit(0, get("k"));
    c.lose(0, 1);
    c.settle();
    let waits = c.response_to(read).is_none();
    if waits {
        c.pass(5 * MS);
        c.settle();
    }
    assert_eq!(c.returned_values(read), ["v"]);
    waits
}

#[test]
fn a_slow_replica_is_hedged() {
    let mut c = stocked(Limits::default());
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [1]);
    c.pass(4 * MS);
    assert_eq!(asked_by_n0(&c), [1], "it is not overdue yet");
    c.pass(MS);
    assert_eq!(asked_by_n0(&c), [1, 2]);
    assert_eq!(c.total("HedgeSent"), 1);
    c.round_trip(0, 2);
    assert_eq!(c.returned_values(read), ["v"]);
    assert_eq!(c.total("HedgeWon"), 1);
    // The response of the slow replica arrives late and is ignored.
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
    c.pass(SECOND);
    assert_eq!(c.total("ReadEscalated"), 0);
    assert!(c.nodes.iter().all(|node| node.inspect().is_idle()));
}

#[test]
fn the_slow_replica_may_still_respond_before_the_hedge() {
    let mut c = stocked(Limits::default());
    let read = c.submit(0, get("k"));
    c.pass(5 * MS);
    assert_eq!(asked_by_n0(&c), [1, 2]);
    c.round_trip(0, 1);
    assert_eq!(c.returned_values(read), ["v"]);
    assert_eq!(c.total("HedgeSent"), 1);
    assert_eq!(c.total("HedgeWon"), 0);
    c.settle();
}

#[test]
fn a_read_is_hedged_once_and_then_escalated_to_all_replicas() {
    let five = BucketDefaults {
        n: 5,
        ..BucketDefaults::default()
    };
    let mut c = Cluster::with(&["here"; 5], five, Limits::default());
    c.quietly(|c| {
        for _ in 0..3 {
            c.call(0, get("k").with(r(5)));
        }
    });
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [1, 2]);
    for _ in 0..9 {
        c.pass(10 * MS);
    }
    assert_eq!(asked_by_n0(&c), [1, 2, 3]);
    c.pass(10 * MS);
    assert_eq!(asked_by_n0(&c), [1, 2, 3, 4]);
    assert_eq!(c.total("ReadEscalated"), 1);
    assert_eq!(c.total("HedgeSent"), 1);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
}

#[test]
fn the_budget_limits_the_number_of_hedges() {
    let mut c = stocked(Limits {
        hedge_burst: 3,
        ..Limits::default()
    });
    // All reads are sent before the coordinator can know that n1 does not respond.
    let reads: Vec<_> = (0..8).map(|_| c.submit(0, get("k"))).collect();
    c.lose(0, 1);
    c.pass(5 * MS);
    assert_eq!(c.total("HedgeSent"), 3);
    assert_eq!(c.total("HedgeRejected"), 5);
    c.settle();
    let responded = |c: &Cluster| {
        reads
            .iter()
            .filter(|r| c.response_to(**r).is_some())
            .count()
    };
    assert_eq!(responded(&c), 3);
    // The other reads wait as long as they would without hedging.
    c.pass(95 * MS);
    c.settle();
    assert_eq!(c.total("ReadEscalated"), 5);
    assert_eq!(responded(&c), 8);
    // Ten reads allow one more hedge.
    for _ in 0..10 {
        c.call(0, get("k"));
    }
    c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [2], "n1 is silent");
    c.pass(5 * MS);
    assert_eq!(c.total("HedgeSent"), 3, "an unresponsive one is no help");
    c.settle();
    c.down(0, 1);
    c.up(0, 1);
    c.submit(0, get("k"));
    c.lose(0, 1);
    c.pass(5 * MS);
    c.settle();
    assert_eq!(c.total("HedgeSent"), 4);
}

#[test]
fn a_hedge_percentage_of_zero_disables_hedging() {
    let mut c = stocked(Limits {
        hedge_percent: 0,
        ..Limits::default()
    });
    let read = c.submit(0, get("k"));
    c.pass(50 * MS);
    assert_eq!(asked_by_n0(&c), [1]);
    c.pass(50 * MS);
    assert_eq!(asked_by_n0(&c), [1, 2]);
    assert_eq!(c.total("HedgeSent"), 0);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
}

#[test]
fn an_unresponsive_node_is_avoided_at_once_and_probed_later() {
    let mut c = stocked(Limits::default());
    assert!(read_without_n1(&mut c), "the first finds out");
    for _ in 0..20 {
        assert!(!read_without_n1(&mut c));
    }
    assert_eq!(c.total("Probed"), 0, "not before a second has passed");
    c.pass(SECOND);
    for _ in 0..100 {
        assert!(!read_without_n1(&mut c));
    }
    assert_eq!(c.total("Probed"), 1, "once a second");
    c.pass(2 * SECOND);
    c.wire.retain(|e| !is_commit_report(e));
    let mut reads = 0;
    while asked_by_n0(&c).is_empty() {
        let read = c.submit(0, get("k"));
        assert!(asked_by_n0(&c).contains(&2));
        c.round_trip(0, 2);
        assert_eq!(
            c.returned_values(read),
            ["v"],
            "it does not wait for the probe"
        );
        reads += 1;
    }
    assert!(reads <= 32, "{reads}");
    // n1 responds to this time.
    assert_eq!(asked_by_n0(&c), [1]);
    c.settle();
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [1]);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
    assert_eq!(c.total("HedgeSent"), 1);
}

#[test]
fn a_node_that_reports_a_failed_disk_is_avoided_at_once() {
    let mut c = stocked(Limits::default());
    c.input(1, Input::DiskFailed("the disk failed".to_owned()));
    c.store(0, put("k2", "v"));
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [2]);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
}

#[test]
fn a_node_that_does_not_respond_to_writes_is_not_read_first() {
    let mut c = stocked(Limits::default());
    c.submit(0, put("k2", "v"));
    c.lose(0, 1);
    c.settle();
    c.pass(5 * MS);
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [2]);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
}

#[test]
fn a_late_response_still_updates_the_latency_estimate() {
    let mut c = stocked(Limits::default());
    c.submit(0, get("k"));
    c.pass(5 * MS);
    c.round_trip(0, 2);
    c.pass(60 * MS);
    c.settle();
    // n1 counts as responsive again, but as slow.
    c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [2]);
    c.settle();
}

/// The queue for long jobs is full. That says nothing about reads.
#[test]
fn a_node_that_rejects_a_scan_is_still_read_first() {
    let mut c = stocked(Limits::default());
    let list = list("", 10);
    c.submit(0, Request::List(list));
    let scan = c.wire.remove(0);
    let Message::Replica(id, _, ReplicaRequest::Scan(_)) = scan.message else {
        panic!("a scan is sent first: {scan:?}");
    };
    assert_eq!(scan.to, 1);
    let rejected = ReplicaReply::Rejected(Rejection::Overloaded);
    c.inject_reply(1, 0, id, rejected);
    c.settle();
    c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [1]);
}

#[test]
fn strict_reads_are_hedged_only_to_primaries() {
    let mut c = Cluster::of(5);
    c.quietly(|c| c.call(0, get("k").with(r(3))));
    let replicas = c.replicas("k");
    assert!(replicas.contains(&0), "{replicas:?}");
    let pr = |count: u8| r(count).pr(count);
    let read = c.submit(0, get("k").with(pr(2)));
    c.pass(5 * MS);
    assert_eq!(c.total("HedgeSent"), 1);
    let asked = asked_by_n0(&c);
    assert_eq!(asked.len(), 2);
    assert!(asked.iter().all(|node| replicas.contains(node)));
    let hedge = asked[1];
    c.round_trip(0, hedge);
    assert_eq!(c.response_to(read), Some(&absent()));
    c.settle();
    // If all primaries are needed, there is no other node to ask, and fallbacks do not count.
    let read = c.submit(0, get("k").with(pr(3)));
    let asked = asked_by_n0(&c);
    c.pass(100 * MS);
    assert_eq!(asked_by_n0(&c), asked);
    assert_eq!(c.total("HedgeSent"), 1);
    assert_eq!(c.total("HedgeRejected"), 0, "nothing is spent on it");
    assert_eq!(c.total("FallbackRead"), 0);
    assert_eq!(c.response_to(read), None);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
}

#[test]
fn a_hedge_goes_only_to_a_replica_that_can_complete_the_quorum() {
    let mut c = Cluster::in_regions(&["east", "east", "east", "west", "west", "west"]);
    let options = r(3).pr(Quorum::Local);
    c.quietly(|c| {
        c.call(0, get("k").with(r(6)));
        c.down(0, 2);
    });
    // The only other replica of the coordinator's region is late. No replica in the west can
    // replace it.
    let read = c.submit(0, get("k").with(options));
    assert_eq!(asked_by_n0(&c), [1, 3]);
    c.round_trip(0, 3);
    c.pass(5 * MS);
    assert_eq!(asked_by_n0(&c), [1]);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
    assert_eq!(c.total("HedgeSent") + c.total("HedgeRejected"), 0);
    // The replica in the west is late. Another one there can replace it.
    let read = c.submit(0, get("k").with(options));
    c.round_trip(0, 1);
    c.pass(5 * MS);
    assert_eq!(asked_by_n0(&c), [3, 4]);
    c.round_trip(0, 4);
    assert_eq!(c.response_to(read), Some(&absent()));
    c.settle();
}

#[test]
fn the_own_region_is_preferred_unless_it_is_slow() {
    let mut c = Cluster::in_regions(&["east", "east", "west", "west", "west", "west"]);
    // Reads 40 times. The nodes in the west respond at once. The other node in the coordinator's
    // region takes this long.
    let read_often = |c: &mut Cluster, took: Duration| {
        c.quietly(|c| {
            for _ in 0..40 {
                c.submit(0, get("k").with(r(5)));
                for to in 2..6 {
                    if c.wire.iter().any(|e| e.to == to) {
                        c.round_trip(0, to);
                    }
                }
                c.pass(took);
                c.settle();
            }
        });
    };
    read_often(&mut c, 2 * MS);
    c.submit(0, get("k").with(r(2)));
    assert_eq!(asked_by_n0(&c), [1]);
    c.settle();
    read_often(&mut c, 4 * MS);
    c.submit(0, get("k").with(r(2)));
    assert_eq!(asked_by_n0(&c).len(), 1);
    assert_ne!(asked_by_n0(&c), [1]);
    c.settle();
}

#[test]
fn distant_replicas_are_not_hedged_too_early() {
    let mut c = Cluster::of(3);
    c.quietly(|c| {
        // Both other nodes are far away and take 150 ms.
        for _ in 0..20 {
            c.submit(0, get("k").with(r(3)));
            c.pass(150 * MS);
            c.settle();
        }
    });
    let read = c.submit(0, get("k"));
    assert_eq!(asked_by_n0(&c), [1]);
    c.pass(100 * MS);
    c.pass(40 * MS);
    assert_eq!(asked_by_n0(&c), [1], "it is not late");
    c.pass(60 * MS);
    assert_eq!(asked_by_n0(&c), [1, 2]);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));
}

#[test]
fn the_read_of_a_conditional_write_is_hedged_for_the_record() {
    let mut c = stocked(Limits::default());
    let write = c.submit(0, put("k", "w").on_condition(Condition::Present));
    c.pass(5 * MS);
    let hedge = c
        .log
        .lines()
        .rfind(|line| line.contains("n0 -> n2: #"))
        .expect("n2 is asked");
    assert!(hedge.ends_with("your record?"), "{hedge}");
    c.round_trip(0, 2);
    assert_eq!(c.total("HedgeWon"), 1);
    c.settle();
    assert!(c.is_written(write));
}

#[test]
fn a_hedge_with_a_different_digest_is_read_and_merged() {
    let mut c = stocked(Limits::default());
    let newer = record_with(&[(foreign_dot(1), "newer")], &[]);
    c.store_record(2, "k", &newer);
    let read = c.submit(0, get("k"));
    c.pass(5 * MS);
    c.lose(0, 1);
    c.settle();
    assert_eq!(sorted(c.returned_values(read)), ["newer", "v"]);
    assert_eq!(c.total("HedgeWon"), 1);
}

#[test]
fn forwarded_reads_are_hedged_and_forwarded_writes_are_not() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    c.quietly(|c| {
        c.store(0, put(&key, "v").with(w(3)));
        c.call(3, get(&key));
    });

    let read = c.submit(3, get(&key));
    let first = forwarded_by_n3(&c);
    assert_eq!(first.len(), 1);
    c.pass(5 * MS);
    let both = forwarded_by_n3(&c);
    assert_eq!(both.len(), 2);
    assert!(both.iter().all(|node| replicas.contains(node)));
    let held = c.hold(|e| e.to == first[0]);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
    assert_eq!(c.total("HedgeWon"), 1);
    c.wire.extend(held);
    c.settle();

    // If one of the two coordinators rejects the read or goes down, the other one may still
    // respond.
    c.pass(SECOND);
    let read = c.submit(3, get(&key));
    let first = forwarded_by_n3(&c)[0];
    c.pass(100 * MS);
    let second = forwarded_by_n3(&c)[1];
    c.wire.clear();
    c.down(3, second);
    assert_eq!(c.response_to(read), None);
    c.down(3, first);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"], "the third has it then");
    c.up(3, first);
    c.up(3, second);

    let write = c.submit(3, put(&key, "w"));
    assert_eq!(forwarded_by_n3(&c).len(), 1);
    c.pass(500 * MS);
    assert_eq!(forwarded_by_n3(&c).len(), 1, "it would be made twice");
    c.settle();
    assert!(c.is_written(write));
}

#[test]
fn an_unresponsive_coordinator_gets_no_more_requests() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    c.quietly(|c| c.store(3, put(&key, "v")));
    let to = |c: &Cluster| c.wire.iter().find(|e| e.from == 3).map(|e| e.to);
    c.submit(3, put(&key, "w"));
    let silent = to(&c).expect("it is passed on");
    c.wire.clear();
    c.pass(5 * MS);
    let write = c.submit(3, put(&key, "x"));
    assert_ne!(to(&c), Some(silent));
    c.settle();
    assert!(c.is_written(write));
}

/// The nodes to which n3 has forwarded requests that are still in flight.
fn forwarded_by_n3(c: &Cluster) -> Vec<usize> {
    c.recipients(|e| e.from == 3 && is_forwarded(e))
}

/// Reads a key at n3 once per second, and delivers all messages at once. Returns how many requests
/// each node was forwarded.
fn read_at_n3(c: &mut Cluster, key: &str, times: usize) -> Vec<usize> {
    let mut passed = vec![0; c.nodes.len()];
    for _ in 0..times {
        c.pass(SECOND);
        let read = c.submit(3, get(key));
        for node in forwarded_by_n3(c) {
            passed[node] += 1;
        }
        c.settle();
        assert_eq!(c.returned_values(read), ["v"]);
    }
    passed
}

/// A cluster of four nodes, and a key that has no replica on n3. n3 has read the key once.
fn forwarding_cluster() -> (Cluster, String) {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    c.quietly(|c| {
        c.store(3, put(&key, "v").with(w(3)));
        c.call(3, get(&key));
    });
    (c, key)
}

#[test]
fn a_coordinator_that_was_slow_once_is_tried_again() {
    let (mut c, key) = forwarding_cluster();
    let read = c.submit(3, get(&key));
    let slow = forwarded_by_n3(&c)[0];
    let held = c.hold(|e| e.to == slow);
    c.pass(5 * MS);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
    c.pass(900 * MS);
    c.wire.extend(held);
    c.settle();
    assert_eq!(read_at_n3(&mut c, &key, 9)[slow], 0);
    // There are no probes for coordinators. Instead, an occasional request measures their latency.
    assert_eq!(read_at_n3(&mut c, &key, 20)[slow], 2);
}

#[test]
fn a_lost_response_does_not_count_against_a_node_forever() {
    let (mut c, key) = forwarding_cluster();
    let write = c.submit(3, put(&key, "never"));
    let silent = forwarded_by_n3(&c)[0];
    c.wire.clear();
    assert_eq!(read_at_n3(&mut c, &key, 9)[silent], 0);
    assert!(c.response_to(write).is_some(), "its time was up");
    assert!(read_at_n3(&mut c, &key, 10)[silent] > 5);
}

#[test]
fn a_rejection_with_an_explanation_counts_as_a_rejection() {
    let (mut c, key) = forwarding_cluster();
    let write = c.submit(3, put(&key, "w").explained());
    let broken = forwarded_by_n3(&c)[0];
    c.input(broken, Input::DiskFailed("the disk failed".to_owned()));
    c.round_trip(3, broken);
    c.settle();
    let (stored, _) = c.response(write).explained();
    assert!(stored.is_written(), "elsewhere");
    c.submit(3, get(&key));
    let asked = forwarded_by_n3(&c);
    assert!(asked.len() == 1 && asked != [broken], "{asked:?}");
    c.settle();
}

#[test]
fn a_failed_hedge_does_not_fail_the_read() {
    let (mut c, key) = forwarding_cluster();
    let read = c.submit(3, get(&key).with(r(2).pr(2)));
    let first = forwarded_by_n3(&c)[0];
    c.pass(5 * MS);
    let second = forwarded_by_n3(&c)[1];
    let held = c.hold(|e| e.to == first);
    c.deliver(3, second);
    for other in c.replicas(&key) {
        if other != second {
            c.down(second, other);
        }
    }
    c.pass(700 * MS);
    while c.wire.iter().any(|e| e.from == second && e.to == 3) {
        c.deliver(second, 3);
    }
    assert_eq!(c.total("QuorumTimeout"), 1);
    assert_eq!(c.response_to(read), None, "the first has it still");
    c.wire.extend(held);
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
}

#[test]
fn the_hedge_timer_restarts_for_a_record_after_its_digest() {
    let mut c = stocked(Limits::default());
    c.store_record(1, "k", &record_with(&[(foreign_dot(1), "newer")], &[]));
    let read = c.submit(0, get("k"));
    c.pass(4 * MS);
    c.round_trip(0, 1);
    assert_eq!(asked_by_n0(&c), [1], "for its record");
    c.pass(4 * MS);
    assert_eq!(c.total("HedgeSent"), 0, "it was asked 4 ms ago");
    c.pass(MS);
    assert_eq!(c.total("HedgeSent"), 1);
    c.settle();
    assert_eq!(c.returned_values(read).len(), 2);
}

// ---- Repairs ----

/// n0 and n2 hold the keys, and n1 holds none of them. n0 asks n1 first.
fn stale_n1(limits: Limits, keys: &[&str]) -> Cluster {
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    for (counter, key) in (1..).zip(keys) {
        // Every key has its own dot. Otherwise a replica would reject the second key's value as an
        // old copy.
        let record = record_with(&[(foreign_dot(counter), "v")], &[]);
        c.store_record(0, key, &record);
        c.store_record(2, key, &record);
    }
    c
}

/// Reads a key at n0, and delivers the responses of n1 but no repair. Returns the result.
fn read_and_find_stale(c: &mut Cluster, key: &str) -> Vec<String> {
    let read = c.submit(0, get(key));
    // n0 asks n1 for the digest, and then for the record.
    for _ in 0..2 {
        let at = c.wire.iter().position(|e| e.to == 1 && is_read(e));
        let Some(at) = at else {
            break;
        };
        c.deliver_nth(at);
        c.deliver(1, 0);
    }
    c.returned_values(read)
}

fn repairs(c: &Cluster) -> usize {
    c.in_flight(|e| e.to == 1 && is_merge(e))
}

#[test]
fn repairs_beyond_the_limit_are_dropped_and_counted() {
    let limits = Limits {
        repairs_max: 2,
        ..Limits::default()
    };
    let keys = ["a", "b", "c", "d"];
    let mut c = stale_n1(limits, &keys);
    for key in keys {
        assert_eq!(read_and_find_stale(&mut c, key), ["v"], "none waits for it");
    }
    assert_eq!(repairs(&c), 2);
    assert_eq!(c.total("ReadRepair"), 2);
    assert_eq!(c.total("RepairDropped"), 2);
    // After these repairs are done, there is room for others. The next read finds the keys that
    // were left out.
    c.settle();
    assert_eq!(read_and_find_stale(&mut c, "c"), ["v"]);
    assert_eq!(read_and_find_stale(&mut c, "a"), ["v"]);
    c.settle();
    assert_eq!(c.total("ReadRepair"), 3);
    assert_eq!(c.record(1, "c"), c.record(0, "c"));
    assert_eq!(c.record(1, "a"), c.record(0, "a"));
}

#[test]
fn repairs_to_a_lost_node_do_not_count_for_the_limit() {
    let limits = Limits {
        repairs_max: 1,
        ..Limits::default()
    };
    let mut c = stale_n1(limits, &["a", "b"]);
    read_and_find_stale(&mut c, "a");
    c.lose(0, 1);
    c.down(0, 1);
    c.up(0, 1);
    read_and_find_stale(&mut c, "b");
    assert_eq!(c.total("RepairDropped"), 0);
    c.settle();
    assert_eq!(c.record(1, "b"), c.record(0, "b"));
}

#[test]
fn read_repairs_respect_their_rate_limit() {
    let limits = Limits {
        background_bytes_per_second: 100,
        ..Limits::default()
    };
    let keys: Vec<String> = (0..40).map(|i| format!("key-{i}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let mut c = stale_n1(limits, &keys);
    let began: Time = c.now;
    let mut bytes = 0;
    for key in &keys {
        assert_eq!(read_and_find_stale(&mut c, key), ["v"]);
        if repairs(&c) > 0 {
            bytes += c.record(0, key).encode().len();
            c.settle();
        }
        c.pass(100 * MS);
        c.deliver_all(is_commit_report);
    }
    let seconds = c.now.since(began).as_secs() as usize;
    assert!(c.total("RepairDropped") > 0);
    let record = c.record(0, keys[0]).encode().len();
    // The initial budget of one second, and the last record that was started.
    let most = 100 * (seconds + 1) + record;
    assert!(bytes <= most, "{bytes} bytes in {seconds} s");
    assert!(bytes >= 100 * seconds, "{bytes} bytes in {seconds} s");
}

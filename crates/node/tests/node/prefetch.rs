//! A read from the disk delays only its own request. The disks are slow here: a row is cold until
//! the node has prefetched it.

use quorate_crdt::redis::Reply;
use quorate_node::{HostStats, Input, Limits};
use quorate_protocol::{BucketAction, Header, ListRequest, Rejection, Request, Response};
use quorate_storage::Family;

use crate::harness::*;

/// Enough keys to fill the slices of all jobs.
const KEYS: usize = 600;

/// No input has made a node wait for more than a few reads.
#[track_caller]
fn assert_prefetched(c: &Cluster) {
    assert!(c.cold_reads_max <= 3, "{} cold reads", c.cold_reads_max);
}

/// The driver of a node reports whether its reads hang.
fn report_reads(c: &mut Cluster, at: usize, reads_hang: bool) {
    let host_stats = HostStats {
        reads_hang,
        clock_ms: c.now_ms(),
        ..HostStats::default()
    };
    c.report(at, host_stats);
}

/// Three nodes with slow disks. The keys `cold` and `hot` have the value `old`, and only the second
/// one is in memory.
fn with_a_cold_key(limits: Limits) -> Cluster {
    let mut c = Cluster::at_rest(3, limits);
    c.store(0, put("cold", "old").with(w(3)));
    c.make_cold();
    c.store(0, put("hot", "old").with(w(3)));
    c
}

#[test]
fn a_get_of_a_hot_key_does_not_wait_for_a_cold_one() {
    let mut c = with_a_cold_key(no_maintenance());
    c.hanging.extend([0, 1, 2]);
    let cold = c.submit(0, get("cold"));
    let hot = c.submit(0, get("hot"));
    assert_eq!(c.wire.len(), 2, "both gets ask another replica at once");
    c.settle();
    assert_eq!(
        (c.response_to(cold), c.returned_values(hot)),
        (None, vec!["old".to_owned()])
    );
    c.hanging.clear();
    c.settle();
    assert_eq!(
        (c.returned_values(cold), c.cold_reads_max),
        (vec!["old".to_owned()], 0)
    );
}

/// 160 gets of a value of 8 MiB were all accepted while it was cold, and then took over 1 GiB.
#[test]
fn a_parked_get_loads_no_value_while_the_memory_is_used_up() {
    let mut c = with_a_cold_key(Limits {
        requests_bytes_max: 1_000,
        ..no_maintenance()
    });
    let parked = c.submit(0, get("cold").with(r(1)));
    let ticket = c.disks[0].pending_tickets()[0];
    c.submit(0, put("hot", &"x".repeat(1_000)));
    c.prefetch(0, ticket);
    assert_eq!(
        c.response_to(parked),
        Some(&Response::Rejected(Rejection::Overloaded))
    );
}

/// Parked gets of HTTP clients took all memory for requests, nine times their own limit.
#[test]
fn a_parked_get_keeps_the_memory_limit_of_its_frontend() {
    // A `MemoryDisk` reports no bytes in use, so only a limit of 0 is reached.
    let submit = |response_bytes_max, uses_response_memory| {
        let mut c = with_a_cold_key(Limits {
            response_bytes_max,
            ..no_maintenance()
        });
        let header = Header {
            uses_response_memory,
            ..Header::default()
        };
        let caller = c.submit_as(0, header, get("cold").with(r(1)));
        c.settle();
        (c, caller)
    };
    let (c, caller) = submit(0, true);
    assert_eq!(c.rejection(caller), Rejection::Overloaded);
    for (c, caller) in [submit(1_000, true), submit(0, false)] {
        assert_eq!(c.returned_values(caller), ["old"]);
    }
}

#[test]
fn requests_for_one_key_keep_their_order() {
    let mut c = with_a_cold_key(no_maintenance());
    c.submit(0, put("cold", "first"));
    c.submit(0, put("cold", "second"));
    let tickets = c.disks[0].pending_tickets();
    c.prefetch(0, tickets[1]);
    // The row is in memory now, but the get must not overtake the puts.
    let read = c.submit(0, get("cold").with(r(1)));
    assert!(c.wire.is_empty() && c.response_to(read).is_none());
    c.settle();
    assert_eq!(c.returned_values(read), ["second"]);
    c.assert_live(0..3, "cold", &["second"]);
}

/// The put creates the first hints, so the get has no existing hints to look up.
#[test]
fn requests_for_one_key_keep_their_order_on_a_fallback() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    let key = c.key_not_on(3);
    c.disconnect(3);
    c.make_cold();
    c.submit(3, put(&key, "v").with(w(1)));
    let read = c.submit(3, get(&key).with(r(1)));
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
}

/// The delete reads its key first. That read was parked behind the put, and so deleted its value.
#[test]
fn a_parked_delete_does_not_see_a_later_put() {
    let mut c = with_a_cold_key(no_maintenance());
    c.submit(0, delete("cold").with(r(1)));
    c.store(0, put("cold", "later"));
    assert_eq!(c.live(0, "cold"), ["later"]);
}

#[test]
fn an_unhealthy_node_still_serves_hot_keys_if_no_other_replica_can() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    let key = c.key_not_on(3);
    (0..3).for_each(|at| report_reads(&mut c, at, true));
    c.run_for(SECOND / 2);
    c.store(3, put(&key, "v"));
}

#[test]
fn a_write_that_is_parked_until_its_deadline_changes_nothing() {
    let mut c = with_a_cold_key(no_maintenance());
    c.hanging.insert(0);
    let write = c.submit_within(0, 100, put("cold", "new"));
    c.run_for(SECOND / 5);
    assert!(c.response(write).nothing_happened());
    c.hanging.clear();
    c.run_for(SECOND);
    assert!((0..3).all(|at| c.live(at, "cold") == ["old"] && c.nodes[at].inspect().is_idle()));
}

#[test]
fn beyond_the_limit_only_requests_that_would_wait_are_rejected() {
    let mut c = with_a_cold_key(Limits {
        parked_max: 2,
        ..no_maintenance()
    });
    c.hanging.insert(0);
    let callers = ["a", "b", "c", "hot"].map(|key| c.submit(0, put(key, "new")));
    c.settle();
    assert_eq!(c.rejection(callers[2]), Rejection::Overloaded);
    assert!(c.is_written(callers[3]));
    c.hanging.clear();
    c.settle();
    assert!(c.is_written(callers[0]) && c.is_written(callers[1]));
}

/// Rule R17. Otherwise its put would leave a sibling.
#[test]
fn a_replica_that_has_dropped_a_parked_merge_reads_before_it_overwrites() {
    let mut c = with_a_cold_key(no_maintenance());
    c.hanging.insert(2);
    c.store(0, put("cold", "missed"));
    c.run_for(6 * SECOND);
    c.hanging.clear();
    c.settle();
    assert_eq!(
        (c.event_count(2, "ParkedRejected"), c.live(2, "cold")),
        (1, vec!["old".to_owned()])
    );
    c.store(2, put("cold", "new").with(w(3)));
    assert_eq!(c.live(0, "cold"), ["new"]);
}

/// Rule R4: the node is fenced by then, and its data may have been copied.
#[test]
fn a_parked_merge_is_checked_against_the_layout_when_it_continues() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    c.make_cold();
    c.hanging.insert(2);
    c.store(0, put("k", "v"));
    c.submit(0, layout_of(2, [0, 1, 3], &[]));
    c.settle();
    c.hanging.clear();
    c.settle();
    assert!(c.has_no_record(2, "k"));
}

#[test]
fn an_explanation_shows_the_wait_for_the_disk() {
    for request in [get("cold"), put("cold", "new")] {
        let mut c = with_a_cold_key(no_maintenance());
        let caller = c.submit(0, request.explained());
        c.pass(SECOND / 500);
        c.settle();
        let (_, explanation) = c.response(caller).explained();
        let own = explanation
            .replicas
            .iter()
            .find(|replica| replica.node == "n0");
        let mut steps = own.unwrap().steps.iter();
        assert!(
            steps.any(|step| step.description == "disk wait: 2.0 ms"),
            "{explanation:?}"
        );
    }
}

#[test]
fn a_node_whose_reads_hang_is_avoided_and_comes_back() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    assert_eq!(c.redis(0, "n", "INCR"), Reply::Int(1));
    let [first, second, third] = c.primaries("n");
    c.make_cold();
    c.hanging.insert(first);
    let callers = [first, third].map(|at| c.submit(at, run("n", "INCR")));
    c.run_for(SECOND);
    assert!(
        callers
            .iter()
            .all(|caller| c.response_to(*caller).is_none()),
        "it still counts as up"
    );

    report_reads(&mut c, first, true);
    c.run_for(SECOND / 2);
    assert!(
        c.nodes[first]
            .ready()
            .is_err_and(|why| why.contains("disk"))
    );
    assert!(
        callers
            .iter()
            .all(|caller| matches!(c.response_to(*caller), Some(Response::Keys(_))))
    );
    for (at, number) in [(first, 4), (second, 5), (third, 6)] {
        assert_eq!(c.redis(at, "n", "INCR"), Reply::Int(number));
    }

    c.hanging.clear();
    report_reads(&mut c, first, false);
    c.run_for(3 * SECOND);
    c.log.clear();
    assert_eq!(c.redis(third, "n", "INCR"), Reply::Int(7));
    assert_eq!(
        (
            c.event_count(first, "OwnershipAcquired"),
            c.nodes[first].ready()
        ),
        (1, Ok(()))
    );
}

#[test]
fn the_status_does_not_wait_for_the_disk() {
    let mut c = with_a_cold_key(no_maintenance());
    c.store(0, delete("cold"));
    c.run_for(11 * SECOND);
    c.make_cold();
    c.hanging.extend([0, 1, 2]);
    let status = c.call(0, Request::Status).status();
    assert!(
        status
            .nodes
            .iter()
            .all(|node| node.maintenance.keys_with_tombstones == 1)
    );
    assert_eq!(c.cold_reads_max, 0);
}

#[test]
fn batches_and_listings_prefetch_their_rows() {
    let mut c = Cluster::with_partitions(&["here"; 3], 64, no_maintenance());
    c.run_for(2 * SECOND);
    c.call_and_wait(0, group_by("/"));
    let value = "v".repeat(1_000);
    let key = |i: usize| format!("{}/{i}", i.max(KEYS / 2));
    for i in 0..KEYS {
        c.store(0, put(&key(i), &value));
    }
    c.make_cold();
    let deletes: Vec<Request> = (0..KEYS / 4).map(|i| delete(&key(i))).collect();
    assert_matches!(c.call(0, batch(&deletes)), Response::Keys(_));
    for (prefix, reverse) in [("", false), ("", true), ("300/", false), ("300/", true)] {
        c.make_cold();
        let list = ListRequest {
            values: true,
            reverse,
            ..list(prefix, 1_000)
        };
        let caller = c.submit(0, Request::List(list));
        c.run_for(SECOND / 2);
        let response = c.response_to(caller);
        assert_matches!(response, Some(Response::Listed(page)) if !page.keys.is_empty());
    }
    assert_prefetched(&c);
}

#[test]
fn copies_and_exchanges_prefetch_their_rows() {
    let mut filled = PopulatedCluster::new(KEYS, no_maintenance());
    filled.c.disconnect(1);
    (0..KEYS).for_each(|i| filled.put(i, &[0, 2]));
    filled.c.make_cold();
    filled.c.reconnect(1);
    filled.c.run_for(5 * SECOND);
    filled.lose_disk();
    filled.c.make_cold();
    filled.run_until(|c| {
        c.make_cold();
        c.event_count(2, "Recovered") == 8
    });
    filled.assert_equal();
    assert_prefetched(&filled.c);
}

#[test]
fn the_scrub_and_garbage_collection_prefetch_their_rows() {
    let limits = Limits {
        scrub_interval: SECOND,
        ..with_gc()
    };
    let mut filled = PopulatedCluster::new(KEYS, limits);
    (0..KEYS).for_each(|i| filled.put(i, &[0, 1, 2]));
    // The scrub has to look up each record, because it cannot read this one.
    let disk = filled.c.disks[1].clone();
    assert!(disk.corrupt(Family::Records, &disk.keys(Family::Records)[7]));
    filled.c.make_cold();
    filled.run_until(|c| {
        c.make_cold();
        c.event_count(1, "VnodeScrubbed") > 16 && c.disks[0].keys(Family::Tombstones).is_empty()
    });
    assert_prefetched(&filled.c);
}

/// The prefetch ends at the corrupt row. Regression test for seed 179846810108479 of `changes`.
#[test]
fn the_records_after_a_corrupt_row_of_the_tombstone_index_are_prefetched() {
    let mut c = Cluster::at_rest(3, with_gc());
    for key in c.keys_of_one_partition(20) {
        c.store(0, put(&key, "v").with(w(3)));
        c.store(0, delete(&key).with(w(3)));
    }
    for disk in &c.disks {
        assert!(disk.corrupt(Family::Tombstones, &disk.keys(Family::Tombstones)[0]));
    }
    c.make_cold();
    c.run_for(10 * SECOND);
    assert!((0..3).all(|at| c.rows(at, Family::Tombstones) == 0));
    assert_prefetched(&c);
}

#[test]
#[ignore = "slow"]
fn drops_and_layout_changes_prefetch_their_rows() {
    for request in [drop_bucket(), layout_of(2, [0, 1, 3], &[])] {
        let c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
        let mut filled = PopulatedCluster::of(c, KEYS);
        (0..KEYS).for_each(|i| filled.put(i, &[0, 1, 2]));
        filled.c.make_cold();
        filled.c.submit(0, request);
        filled.run_until(|c| {
            c.make_cold();
            c.disks[2].keys(Family::Trees).is_empty()
        });
        assert_prefetched(&filled.c);
    }
}

/// Seed 15 of `regions`: the first comparison of roots loaded the clocks of all new vnodes.
#[test]
fn a_new_keyspace_prefetches_its_clocks() {
    let mut c = Cluster::with_partitions(&["here"; 3], 64, no_maintenance());
    c.run_for(2 * SECOND);
    c.make_cold();
    let properties = properties(|p| p.n = Some(2));
    c.call_and_wait(0, bucket("pairs", BucketAction::Set(properties)));
    c.run_for(10 * SECOND);
    assert_prefetched(&c);
}

/// Seed 179943041100146 of `idle-peers`: while writes were parked on a fallback, a write to another
/// partition added hint targets. The parked writes then looked up their keys for these targets too.
#[test]
fn a_fallback_looks_up_only_the_hints_of_the_same_partition() {
    let mut c = Cluster::with_partitions(&["here"; 6], 16, no_maintenance()).warmed_up();
    let keys = c.keys_of_one_partition(10);
    let primaries = c.primaries(&keys[0]);
    let fallback = c.fallbacks(&keys[0])[0];
    let others = keys_where(1, |key| {
        let replicas = c.replicas(key);
        !replicas.contains(&fallback) && replicas.iter().any(|node| !primaries.contains(node))
    });
    c.disconnect(fallback);
    c.make_cold();
    for key in others.iter().chain(&keys) {
        c.submit(fallback, put(key, "v").with(w(1)));
    }
    for ticket in c.disks[fallback].pending_tickets() {
        c.disks[fallback].finish_ticket(ticket);
    }
    c.input(fallback, Input::Prefetched);
    assert_eq!(c.hints(fallback), 3 * 11);
    assert_prefetched(&c);
}

#[test]
fn handoff_and_expiry_prefetch_their_rows() {
    let mut c = Cluster::collecting(4);
    let value = "v".repeat(1_000);
    c.disconnect(3);
    c.make_cold();
    for i in 0..KEYS / 4 {
        c.store(0, with_test_ttl(put(&format!("key-{i}"), &value)));
    }
    assert!((0..3).map(|at| c.hints(at)).sum::<u64>() > 50);
    c.make_cold();
    c.reconnect(3);
    c.run_for(5 * SECOND);
    assert!((0..3).all(|at| c.hints(at) == 0));
    c.make_cold();
    c.advance_clocks(TTL + SKEW + SECOND);
    c.run_for(10 * SECOND);
    assert!(
        c.disks
            .iter()
            .all(|disk| disk.keys(Family::Records).is_empty())
    );
    assert_prefetched(&c);
}

//! Background work under load: routine anti-entropy does not chase writes in flight, and an
//! overloaded node defers only the work that can wait.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::Limits;
use quorate_protocol::MaintenanceRequest;
use quorate_storage::Family;

use crate::harness::*;

/// The time between two writes, and between two checks of a condition.
const STEP: Duration = Duration::from_millis(10);
/// So many writes are in flight to n2.
const WRITES_IN_FLIGHT: usize = 10;

/// Each of three nodes compares its roots with one of the others every one to three seconds.
fn comparing() -> Limits {
    Limits {
        anti_entropy_interval: 4 * SECOND,
        ..without_catch_up_streams()
    }
}

/// The flag `is_routine` of a request for parts or records. `None` for all other messages.
fn routine_flag(e: &Envelope) -> Option<bool> {
    match e.as_maintenance()? {
        MaintenanceRequest::Parts(asked) => Some(asked.is_routine),
        MaintenanceRequest::Reconcile(asked) => Some(asked.is_routine),
        _ => None,
    }
}

/// Like [`Cluster::run_without`]. Returns the [`routine_flag`] of each request of an exchange.
fn exchange_requests(c: &mut Cluster, time: Duration, stays: fn(&Envelope) -> bool) -> Vec<bool> {
    let mut flags = Vec::new();
    c.run_without(time, |e| {
        flags.extend(routine_flag(e));
        stays(e)
    });
    flags
}

fn is_merge_for_n2(e: &Envelope) -> bool {
    is_merge(e) && e.to == 2
}

/// Overwrites these keys in turn, each for 100 ms. Each write reaches n2 100 ms late. Returns the
/// number of requests of exchanges.
fn write_with_lag(c: &mut Cluster, keys: &[String], time: Duration) -> usize {
    let mut late = VecDeque::new();
    let mut requests = 0;
    for step in 0..(ms(time) / ms(STEP)) as usize {
        c.submit(0, put(&keys[step / WRITES_IN_FLIGHT % keys.len()], "v"));
        requests += exchange_requests(c, STEP, is_merge_for_n2).len();
        late.extend(c.hold(is_merge_for_n2));
        while late.len() > WRITES_IN_FLIGHT {
            c.arrive(late.pop_front().expect("there is one"));
        }
    }
    assert_eq!(late.len(), WRITES_IN_FLIGHT);
    c.wire.extend(late);
    c.settle();
    requests
}

/// Node 2 misses a write, and no node notices.
fn lose_write(c: &mut Cluster, key: &str) {
    c.store_record_on(0..2, key, &record_with(&[(foreign_dot(1), "lost")], &[]));
}

/// At any time, one or two partitions differ. Half a second later, they are equal again.
#[test]
fn writes_in_flight_cause_no_exchange() {
    let mut c = Cluster::at_rest(3, comparing());
    let key_of = |partition: u16| keys_where(1, |key| c.vnode(key).partition.0 == partition);
    let keys: Vec<String> = (0..8).flat_map(key_of).collect();
    assert_eq!(write_with_lag(&mut c, &keys, 10 * SECOND), 0);
    assert!(
        c.event_count(2, "ExchangeCompleted") >= 3 * 8,
        "it has compared"
    );
}

#[test]
fn a_routine_exchange_repairs_a_difference_that_two_comparisons_have_found() {
    let mut c = Cluster::at_rest(3, comparing());
    lose_write(&mut c, KEY);
    let flags = exchange_requests(&mut c, 4 * SECOND, |_| false);
    assert_eq!(c.live(2, KEY), ["lost"]);
    assert!(!flags.contains(&false), "{flags:?}");
}

/// No two comparisons find the same difference, so the exchange begins after the 16th.
#[test]
#[ignore = "slow"]
fn writes_in_flight_do_not_hide_a_lasting_difference_for_long() {
    let mut c = Cluster::at_rest(3, comparing());
    let keys = c.keys_of_one_partition(2);
    lose_write(&mut c, &keys[0]);
    assert_eq!(write_with_lag(&mut c, &keys[1..], 4 * SECOND), 0);
    write_with_lag(&mut c, &keys[1..], 9 * SECOND);
    assert_eq!(c.live(2, &keys[0]), ["lost"]);
}

#[test]
fn the_exchange_with_a_returning_node_begins_at_once_and_is_not_routine() {
    let mut c = Cluster::at_rest(3, comparing());
    c.disconnect(2);
    c.store(0, put(KEY, "missed"));
    c.reconnect(2);
    let flags = exchange_requests(&mut c, 400 * MS, |_| false);
    assert_eq!(c.live(2, KEY), ["missed"]);
    assert!(!flags.contains(&true), "{flags:?}");
}

/// Runs until `is_done` returns true, and returns how long that took. Meanwhile, these nodes are
/// overloaded.
fn time_until(
    c: &mut Cluster,
    overloaded: &[usize],
    is_done: impl Fn(&Cluster) -> bool,
) -> Duration {
    let began = c.now;
    while !is_done(c) {
        assert!(c.now.since(began) < 60 * SECOND, "it takes too long");
        for at in overloaded {
            c.nodes[*at].note_overload();
        }
        c.run_for(STEP);
    }
    c.now.since(began)
}

/// How long n2 needs to get 500 overwrites that it has missed. If it has reconnected, it knows that
/// it may be behind.
fn repair_time(has_reconnected: bool, overloaded: &[usize]) -> Duration {
    let mut filled = PopulatedCluster::new(500, comparing());
    (0..500).for_each(|i| filled.put(i, &[0, 1]));
    let mut c = filled.c;
    let keys = filled.keys;
    if has_reconnected {
        c.disconnect(2);
        c.reconnect(2);
    }
    time_until(&mut c, overloaded, |c| {
        let is_equal = |key: &String| c.first_dot(2, key) == c.first_dot(0, key);
        keys.iter().all(is_equal)
    })
}

#[test]
fn an_overloaded_node_catches_up_at_full_speed() {
    let usual = repair_time(true, &[]);
    let overloaded = repair_time(true, &[2]);
    assert!(
        overloaded <= usual + usual / 4,
        "{usual:?} and {overloaded:?}"
    );
}

#[test]
fn an_overloaded_node_defers_routine_exchanges() {
    let usual = repair_time(false, &[]);
    let overloaded = repair_time(false, &[2]);
    assert!(overloaded > usual + SECOND, "{usual:?} and {overloaded:?}");
}

#[test]
#[ignore = "slow"]
fn overloaded_nodes_defer_garbage_collection() {
    let with_garbage = || {
        let limits = Limits {
            tombstone_gc_interval: 100 * MS,
            ..no_maintenance()
        };
        let mut filled = PopulatedCluster::new(2_000, limits);
        (0..2_000).for_each(|i| filled.put(i, &[0, 1, 2]));
        let [first, ..] = filled.c.primaries(&filled.keys[0]);
        (filled.c, first)
    };
    let (mut c, first) = with_garbage();
    let is_collected = |c: &Cluster| c.rows(first, Family::Tombstones) == 0;
    let usual = time_until(&mut c, &[], is_collected);

    let (mut c, _) = with_garbage();
    let overload_ends = c.now.after(3 * usual);
    time_until(&mut c, &[0, 1, 2], |c| c.now >= overload_ends);
    assert!(
        c.nodes[first].inspect().defers_work() && !is_collected(&c),
        "{usual:?}"
    );
    // The deferral lasts two seconds longer than the overload.
    c.run_for(2 * SECOND + 2 * usual);
    assert!(
        !c.nodes[first].inspect().defers_work() && is_collected(&c),
        "{usual:?}"
    );
}

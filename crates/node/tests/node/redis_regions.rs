//! The home region decides the exclusive Redis commands of all regions, unless the database has
//! `local_conditions`. Each region coordinates its other commands.

use std::ops::Range;

use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketAction, Rejection};

use crate::harness::*;

const HOME: Range<usize> = 0..3;
const REMOTE: Range<usize> = 3..6;

fn crosses_regions(e: &Envelope) -> bool {
    HOME.contains(&e.from) != HOME.contains(&e.to)
}

fn partition(c: &mut Cluster) {
    for home in HOME {
        REMOTE.for_each(|remote| c.unlink(home, remote));
    }
}

/// Sends a command through all nodes at once, and returns the replies in ascending order.
fn race(c: &mut Cluster, key: &str, line: &str) -> Vec<i64> {
    let callers: Vec<_> = (0..6).map(|at| c.submit(at, run(key, line))).collect();
    c.settle_without(crosses_regions);
    c.settle();
    let numbers = callers.iter().map(|it| match reply_in(c.response(*it)) {
        Reply::Int(number) => number,
        other => panic!("{other:?}"),
    });
    sorted(numbers.collect())
}

#[test]
fn a_lock_or_a_number_has_one_winner_in_all_regions() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    assert_eq!(race(&mut c, "lock", "SETNX v"), [0, 0, 0, 0, 0, 1]);
    assert_eq!(race(&mut c, "number", "INCR"), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn each_region_decides_for_itself_at_the_first_feature_level() {
    let mut c = Cluster::for_redis(&EU_AND_US).at_level_1();
    assert_eq!(race(&mut c, "number", "INCR"), [1, 1, 2, 2, 3, 3]);
}

#[test]
fn an_isolated_region_rejects_only_exclusive_commands() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    partition(&mut c);
    for line in ["SADD a", "SREM a", "SET v", "EXPIRE 60", "DEL", "LPUSH a"] {
        assert_eq!(c.redis(3, KEY, line).error(), None);
    }
    let read = get(KEY).with(reserving(7));
    assert!(!c.call(4, read).nothing_happened());
    let Rejection::Unavailable { regions, .. } = c.rejected(3, run("lock", "SETNX v")) else {
        panic!("the home region is unreachable");
    };
    assert_eq!(regions[0].home_of.as_deref(), Some(BUCKET));
    assert_eq!(c.redis(0, "lock", "SETNX v"), Reply::Int(1));
}

#[test]
fn only_errors_in_another_region_suggest_local_conditions() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    (1..3).for_each(|at| c.disconnect(at));
    for (at, home_of) in [(0, None), (3, Some(BUCKET))] {
        let Rejection::Unavailable { regions, .. } = c.rejected(at, run(KEY, "INCR")) else {
            panic!("the home region has no majority");
        };
        assert_eq!(regions[0].home_of.as_deref(), home_of);
    }
}

#[test]
fn local_conditions_can_be_set_while_the_home_is_unreachable() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    partition(&mut c);
    let local = properties(|p| {
        p.local_conditions = Some(true);
        p.skip_unreachable_regions = true;
    });
    assert!(c.manage(3, BucketAction::Update(local)).local_conditions);
    assert_eq!(c.redis(4, KEY, "INCR"), Reply::Int(1));
}

/// The quorum in the caller's region need not include that region's owner.
#[test]
fn an_expire_finds_the_key_that_an_increment_has_created_at_home() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    let remote_owner = c.replicas(KEY)[3];
    c.redis(remote_owner, KEY, "EXPIRE 60");
    c.run_for(SECOND);
    let caller = c.submit(remote_owner, run(KEY, "INCR"));
    c.settle_without(|e| REMOTE.contains(&e.to) && is_merge(e));
    assert_eq!(c.response_to(caller), None);
    c.run_without(SECOND / 2, |e| {
        e.as_merge()
            .is_some_and(|merge| e.to == remote_owner && merge.route.forward_to.is_empty())
    });
    assert_eq!(reply_in(c.response(caller)), Reply::Int(1));
    c.wire.clear();
    assert_eq!(c.redis(remote_owner, KEY, "EXPIRE 60"), Reply::Int(1));
}

#[test]
fn an_increment_at_home_finds_the_value_that_its_region_has_set() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    c.redis(0, KEY, "INCR");
    c.run_for(SECOND);
    c.advance_clocks(SECOND);
    let set = c.submit(3, run(KEY, "SET 10"));
    c.settle_without(crosses_regions);
    assert_eq!(reply_in(c.response(set)), Reply::ok());
    c.wire.clear();
    assert_eq!(c.redis(4, KEY, "INCR"), Reply::Int(11));
}

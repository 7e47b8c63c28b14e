//! A Redis `DEL`, `SET` or deadline ends only what was written before it. The second region is cut
//! off, and keeps adding.

use quorate_causal::Record;
use quorate_crdt::redis::Reply;
use quorate_crdt::{SyncState, ValueKind, deletable_dots, hides_others};

use crate::common::START_MS;
use crate::redis::{Region, bulk, clocks, meet};

const HOUR_MS: u64 = 3_600_000;

/// Two regions that have shared these commands of the second one, and then lost contact.
fn cut_after(commands: &str) -> [Region; 2] {
    let [mut regions, ..] = clocks();
    regions[1].run(0, commands);
    meet(&mut regions);
    for region in &mut regions {
        region.replica.cut_off(START_MS + 1_000);
    }
    regions
}

fn heal(regions: &mut [Region; 2]) {
    meet(regions);
    for region in regions {
        region.replica.sync_state = SyncState::SYNCED;
    }
}

/// Checks a reply in both regions, also after pruning and the deletion of expired items.
fn check(regions: &mut [Region; 2], at_ms: u64, read: &str, expected: &Reply) {
    for _ in 0..3 {
        for region in &mut *regions {
            assert_eq!(region.reply(at_ms, read), *expected, "{read}");
            let replica = &mut region.replica;
            let rules = ValueKind::Redis.rules();
            replica.merge(&rules.pruning_delta(&replica.record, START_MS + at_ms));
            if !hides_others(&replica.record) {
                let expired = deletable_dots(&replica.record, START_MS + at_ms);
                replica.record.drop_values(&expired);
            }
            let record = &replica.record;
            assert_eq!(Record::decode(&record.encode()).as_ref(), Ok(record));
        }
    }
}

fn set_of(elements: &[&str]) -> Reply {
    Reply::Set(elements.iter().map(|element| bulk(element)).collect())
}

#[test]
fn only_the_additions_after_a_delete_survive_it() {
    for (add, read, expected) in [
        ("SADD #", "SMEMBERS", set_of(&["late"])),
        ("HSET # 1", "HKEYS", Reply::Array(vec![bulk("late")])),
        ("ZADD 1 #", "ZRANGE 0 -1", Reply::Array(vec![bulk("late")])),
        ("RPUSH #", "LRANGE 0 -1", Reply::Array(vec![bulk("late")])),
    ] {
        let mut regions = cut_after(&add.replace('#', "old"));
        regions[1].run(10_000, &add.replace('#', "early"));
        regions[0].run(20_000, "DEL");
        regions[1].run(HOUR_MS, &add.replace('#', "late"));
        heal(&mut regions);
        check(&mut regions, 50 * HOUR_MS, read, &expected);
        assert_eq!(regions[0].reply(51 * HOUR_MS, "DEL"), Reply::Int(1));
        assert_eq!(regions[0].value(51 * HOUR_MS), None);
    }
}

#[test]
fn a_removed_total_does_not_return_with_a_later_increment() {
    for (increment, remove, read, expected) in [
        ("INCRBY #", "DEL", "GET", "3"),
        ("INCRBY #", "SET 50", "GET", "53"),
        ("HINCRBY n #", "DEL", "HGET n", "3"),
        ("HINCRBY n #", "HDEL n", "HGET n", "3"),
        ("HINCRBY n #", "HSET n 50", "HGET n", "53"),
    ] {
        // The second region may not have noticed the outage yet.
        for has_noticed in [true, false] {
            let mut regions = cut_after(&increment.replace('#', "100"));
            if !has_noticed {
                regions[1].replica.sync_state = SyncState::SYNCED;
            }
            regions[0].run(20_000, remove);
            regions[1].run(30_000, &increment.replace('#', "1"));
            regions[1].run(40_000, &increment.replace('#', "2"));
            heal(&mut regions);
            check(&mut regions, 50 * HOUR_MS, read, &bulk(expected));
            regions[1].run(51 * HOUR_MS, &increment.replace('#', "-3"));
            meet(&mut regions);
            let rest = (expected.parse::<i64>().unwrap() - 3).to_string();
            check(&mut regions, 52 * HOUR_MS, read, &bulk(&rest));
        }
    }
}

#[test]
fn trimmed_members_do_not_return_with_their_old_scores() {
    let for_all = |command: &str| -> String {
        let commands = (0..300).map(|member| format!("{command} m{member}"));
        commands.collect::<Vec<_>>().join("; ")
    };
    let mut regions = cut_after(&for_all("ZINCRBY 100"));
    regions[1].replica.sync_state = SyncState::SYNCED;
    for member in 0..300 {
        regions[0].run(2_000 + member, &format!("ZREM m{member}"));
    }
    regions[1].run(3_000, &for_all("ZINCRBY 1"));
    heal(&mut regions);
    check(&mut regions, HOUR_MS, "ZCOUNT 1 1", &Reply::Int(300));
}

#[test]
fn a_set_beats_a_later_addition_of_another_type() {
    for set in ["SET text", "SET text EX 7200"] {
        let mut regions = cut_after("SADD old");
        regions[0].run(20_000, set);
        regions[1].run(HOUR_MS, "SADD late");
        heal(&mut regions);
        assert_eq!(regions[0].reply(HOUR_MS, "GET"), bulk("text"));
        let exists = Reply::Int(i64::from(set == "SET text"));
        check(&mut regions, 9 * HOUR_MS, "EXISTS", &exists);
    }
}

#[test]
fn a_surviving_increment_ends_with_the_new_value() {
    let mut regions = cut_after("INCRBY 100");
    regions[0].run(20_000, "SET 5 EX 7200");
    regions[1].run(HOUR_MS, "INCR");
    heal(&mut regions);
    check(&mut regions, HOUR_MS, "GET", &bulk("6"));
    check(&mut regions, 9 * HOUR_MS, "GET", &Reply::Nil);
    assert!(regions[0].replica.record.live().is_empty());
}

#[test]
fn survivors_keep_their_ttl_and_accept_writes() {
    let mut regions = cut_after("SADD old; EXPIRE 7200");
    regions[0].run(20_000, "DEL");
    regions[1].run(HOUR_MS, "SADD late");
    regions[1].run(HOUR_MS, "EXPIRE 36000");
    heal(&mut regions);
    check(&mut regions, 5 * HOUR_MS, "SMEMBERS", &set_of(&["late"]));
    regions[0].run(5 * HOUR_MS, "SADD new");
    regions[0].run(5 * HOUR_MS, "EXPIRE 72000");
    meet(&mut regions);
    check(
        &mut regions,
        24 * HOUR_MS,
        "SMEMBERS",
        &set_of(&["late", "new"]),
    );
    check(&mut regions, 27 * HOUR_MS, "EXISTS", &Reply::Int(0));
}

#[test]
fn an_addition_after_an_unknown_deadline_starts_a_new_value() {
    for (add, read, expected) in [
        ("SADD #", "SMEMBERS", set_of(&["2"])),
        ("INCRBY #", "GET", bulk("2")),
    ] {
        let mut regions = cut_after(&add.replace('#', "100"));
        regions[0].run(20_000, "EXPIRE 60");
        regions[1].run(HOUR_MS, &add.replace('#', "2"));
        heal(&mut regions);
        check(&mut regions, 3 * HOUR_MS, read, &expected);
        regions[0].run(3 * HOUR_MS, "EXPIRE 36000");
        meet(&mut regions);
        check(&mut regions, 12 * HOUR_MS, read, &expected);
        check(&mut regions, 15 * HOUR_MS, "EXISTS", &Reply::Int(0));
    }
}

#[test]
fn a_delete_follows_the_known_items_of_a_fast_clock() {
    let [_, _, mut regions] = clocks();
    regions[1].run(0, "SADD a");
    let unseen = regions[1].run(1, "SADD b").1;
    let seen = regions[1].run(2, "SADD c").1;
    regions[0].replica.merge(&seen);
    regions[0].run(3, "DEL");
    regions[0].replica.merge(&unseen);
    assert_eq!(regions[0].value(4), None);
}

#[test]
fn an_extension_in_an_isolated_region_outlasts_many_newer_values() {
    let mut regions = cut_after("SADD old; EXPIRE 60");
    regions[1].run(2_000, "EXPIRE 900000");
    for minute in 2..500 {
        regions[0].run(minute * 60_000, "SADD new; EXPIRE 30");
    }
    assert!(regions[0].replica.record.live().len() < 10);
    heal(&mut regions);
    check(&mut regions, 20 * HOUR_MS, "SMEMBERS", &set_of(&["old"]));
}

/// Two replicas stay in contact, and a third one is down.
#[test]
fn resets_stay_bounded_through_a_weekend() {
    let mut regions = cut_after("HINCRBY first 1");
    for minute in 1..50 * 60 {
        regions[1].run(minute * 60_000, &format!("HINCRBY {minute} 1"));
        meet(&mut regions);
        regions[0].run(minute * 60_000, &format!("HDEL {minute}"));
    }
    assert!(regions[0].replica.record.live().len() < 15);
}

#[test]
fn too_many_resets_reject_only_increments() {
    let mut regions = cut_after("HINCRBY a 1; HINCRBY b 1; HSET c 1");
    regions[0].replica.limits.totals_bytes_max = 50;
    assert_eq!(regions[0].reply(2_000, "HDEL a b"), Reply::Int(2));
    assert!(matches!(
        regions[0].reply(2_000, "HINCRBY c 1"),
        Reply::Error(_)
    ));
    assert_eq!(regions[0].reply(2_000, "EXPIRE 60"), Reply::Int(1));
    regions[0].replica.sync_state = SyncState::SYNCED;
    assert_eq!(regions[0].reply(3_000, "HINCRBY c 1"), Reply::Int(2));
}

#[test]
fn a_second_outage_gets_its_own_baseline() {
    let mut regions = cut_after("INCRBY 100");
    regions[1].run(HOUR_MS, "INCRBY 50");
    meet(&mut regions);
    regions[1].replica.sync_state = SyncState {
        synced_ms: START_MS + 2 * HOUR_MS,
        lost_contact_ms: Some(START_MS + 3 * HOUR_MS),
    };
    regions[0].run(4 * HOUR_MS, "EXPIRE 60");
    regions[1].run(5 * HOUR_MS, "INCR");
    heal(&mut regions);
    check(&mut regions, 7 * HOUR_MS, "GET", &bulk("1"));
}

#[test]
fn the_expiry_times_of_earlier_runs_are_pruned() {
    let mut regions = cut_after("SADD a; EXPIRE 7200");
    for run in 10..20 {
        regions[1].replica.restart(run.into());
        regions[1].run(run * 1_000, "EXPIRE 7200");
    }
    heal(&mut regions);
    check(&mut regions, 19_000, "TTL", &Reply::Int(7_200));
    assert_eq!(regions[0].replica.record.live().len(), 2);
}

#[test]
fn pruning_keeps_the_deadline_of_a_survivor_that_has_replaced_the_new_value() {
    let mut regions = cut_after("HSET a 1; EXPIRE 60");
    regions[0].run(2_000, "DEL; HSET a 2");
    regions[1].run(3_000, "HSET a 3");
    heal(&mut regions);
    check(&mut regions, 4_000, "TTL", &Reply::Int(-1));
}

#[test]
fn unseen_increments_end_with_a_later_delete_or_deadline() {
    for (increment, end, read, expected) in [
        ("INCRBY #", "DEL", "GET", "1"),
        ("INCRBY #", "SET 7", "GET", "8"),
        ("INCRBY #", "EXPIRE 1200", "GET", "1"),
        ("HINCRBY n #", "HDEL n", "HGET n", "1"),
        ("HINCRBY n #", "HSET n 7", "HGET n", "8"),
    ] {
        let mut regions = cut_after(&increment.replace('#', "100"));
        regions[1].run(10_000, &increment.replace('#', "20"));
        regions[1].run(15_000, &increment.replace('#', "30"));
        regions[0].run(20_000, end);
        regions[1].run(HOUR_MS, &increment.replace('#', "1"));
        heal(&mut regions);
        check(&mut regions, 50 * HOUR_MS, read, &bulk(expected));
        regions[1].run(51 * HOUR_MS, &increment.replace('#', "-1"));
        meet(&mut regions);
        let rest = (expected.parse::<i64>().unwrap() - 1).to_string();
        check(&mut regions, 52 * HOUR_MS, read, &bulk(&rest));
    }
}

#[test]
fn a_total_expires_although_its_actor_has_not_noticed_the_outage() {
    for (increment, read) in [("INCRBY #", "GET"), ("HINCRBY n #", "HGET n")] {
        let mut regions = cut_after(&increment.replace('#', "100"));
        heal(&mut regions);
        regions[0].run(2_000, "EXPIRE 1");
        regions[1].run(4_000, &increment.replace('#', "1"));
        heal(&mut regions);
        check(&mut regions, 5_000, read, &bulk("1"));
        check(&mut regions, 3 * HOUR_MS, read, &bulk("1"));
        regions[1].run(4 * HOUR_MS, &increment.replace('#', "2"));
        meet(&mut regions);
        check(&mut regions, 9 * HOUR_MS, read, &bulk("3"));
    }
}

#[test]
fn a_snapshot_follows_an_extension_and_is_pruned() {
    let mut regions = cut_after("INCRBY 100");
    heal(&mut regions);
    for _ in 0..10 {
        regions[0].run(2_000, "EXPIRE 1");
        regions[0].run(2_000, "EXPIRE 3600");
    }
    assert_eq!(regions[0].replica.record.live().len(), 3);
    meet(&mut regions);
    regions[1].run(4_000, "INCR");
    meet(&mut regions);
    check(&mut regions, 5_000, "GET", &bulk("101"));
    assert_eq!(regions[0].replica.record.live().len(), 2);
}

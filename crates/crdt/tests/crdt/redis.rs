//! Concurrent writes to buckets of kind `redis`. Each region is one replica with its own clock.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_crdt::redis::{KeyCommand, RedisValue, Reply};
use quorate_crdt::{
    Action, CrdtExpiry, Operation, OperationBatch, Value, ValueKind, VisibleValue, Write,
};
use quorate_redis::Error;

use crate::common::{Replica, START_MS};

const MINUTE_MS: u64 = 60_000;

pub(crate) struct Region {
    pub(crate) replica: Replica,
    /// How far the clock is ahead, in milliseconds.
    ahead_ms: u64,
}

/// Two regions. The clock of the first one is 25 minutes ahead, or that of the second one.
pub(crate) fn clocks() -> [[Region; 2]; 3] {
    [[0, 0], [25, 0], [0, 25]].map(|ahead| {
        let region = |at: usize| Region {
            replica: Replica::new(at as u128 + 1),
            ahead_ms: ahead[at] * MINUTE_MS,
        };
        [region(0), region(1)]
    })
}

/// A command without its key.
pub(crate) fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).unwrap())
}

pub(crate) fn bulk(text: &str) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(text.as_bytes()))
}

impl Region {
    /// Runs commands, which are separated by `;`, at this time after the start. Returns the last
    /// reply, and the change for the other region.
    pub(crate) fn run(&mut self, at_ms: u64, commands: &str) -> (Reply, Record) {
        let operations = commands.split("; ").map(command);
        let write = Write {
            action: Action::Change(OperationBatch {
                operations: operations.collect(),
                ..OperationBatch::default()
            }),
            context: None,
        };
        let now_ms = START_MS + self.ahead_ms + at_ms;
        let nothing = Record::new();
        let change = self
            .replica
            .change(ValueKind::Redis, &write, &nothing, now_ms)
            .unwrap();
        (change.replies.last().unwrap().clone(), change.record)
    }

    pub(crate) fn reply(&mut self, at_ms: u64, commands: &str) -> Reply {
        self.run(at_ms, commands).0
    }

    pub(crate) fn value(&self, at_ms: u64) -> Option<(RedisValue, CrdtExpiry)> {
        let now_ms = START_MS + self.ahead_ms + at_ms;
        let shown = ValueKind::Redis
            .rules()
            .show(&self.replica.record, now_ms)
            .unwrap();
        shown.map(|shown| match shown.content {
            VisibleValue::Crdt(Value::Redis(value), end) => (value, end),
            other => panic!("{other:?}"),
        })
    }
}

/// Both regions hear of everything.
pub(crate) fn meet([a, b]: &mut [Region; 2]) {
    let first = a.replica.record.clone();
    let second = b.replica.record.clone();
    a.replica.merge(&second);
    b.replica.merge(&first);
    assert_eq!(a.replica.record.live(), b.replica.record.live());
}

#[test]
fn two_regions_create_a_value_and_everything_counts() {
    for mut regions in clocks() {
        regions[0].run(0, "HSET a 1");
        regions[1].run(1, "HSET b 2; HINCRBY n 5");
        meet(&mut regions);
        assert_eq!(regions[0].reply(2, "HINCRBY n 1"), Reply::Int(6));
        regions[1].run(2, "HINCRBY n 2");
        meet(&mut regions);
        for region in &mut regions {
            assert_eq!(
                region.reply(3, "HMGET a b n"),
                Reply::Array(vec![bulk("1"), bulk("2"), bulk("8"),])
            );
        }
    }
    for mut regions in clocks() {
        regions[0].run(0, "INCR");
        regions[1].run(1, "INCRBY 10");
        meet(&mut regions);
        assert_eq!(regions[0].reply(2, "GET"), bulk("11"));
    }
}

#[test]
fn a_deleted_session_stays_deleted() {
    let [mut regions, ..] = clocks();
    regions[0].run(0, "HSET user ada; EXPIRE 3600");
    meet(&mut regions);
    regions[1].run(5, "HSET seen now");
    assert_eq!(regions[0].reply(10, "DEL"), Reply::Int(1));
    meet(&mut regions);
    assert_eq!(
        regions.each_ref().map(|region| region.value(30)),
        [None, None]
    );
    // A new session does not get the old fields back.
    regions[1].run(40, "HSET user bob");
    meet(&mut regions);
    assert_eq!(
        regions[0].reply(50, "HGETALL"),
        Reply::Map(vec![bulk("user"), bulk("bob")])
    );
    assert_eq!(regions[0].reply(50, "TTL"), Reply::Int(-1));
}

#[test]
fn the_later_one_of_set_and_del_wins() {
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, "SET one");
    meet(&mut regions);
    regions[0].run(10, "DEL");
    regions[1].run(20, "SET two");
    meet(&mut regions);
    assert_eq!(regions[0].reply(30, "GET"), bulk("two"));
    regions[1].run(40, "DEL");
    regions[0].run(50, "SET three; DEL");
    meet(&mut regions);
    assert_eq!(regions[0].reply(60, "GET"), Reply::Nil);
    // A write is later than everything that its node knew, whatever the clocks say.
    for mut regions in clocks() {
        for (region, text) in [(0, "a"), (1, "b"), (0, "c"), (1, "d")] {
            regions[region].run(0, &format!("SET {text}"));
            meet(&mut regions);
            assert_eq!(regions[1 - region].reply(1, "GET"), bulk(text));
        }
    }
}

#[test]
fn a_delete_wins_over_an_earlier_value_that_its_region_has_not_seen() {
    let mut regions = clocks().into_iter().next().unwrap();
    // The second delete finds the delete marker of the first one.
    for at_ms in [0, 100] {
        regions[0].run(at_ms, "SET stale");
        assert_eq!(regions[1].reply(at_ms + 1, "DEL"), Reply::Int(0));
        meet(&mut regions);
        assert_eq!(regions[0].reply(at_ms + 2, "GET"), Reply::Nil);
    }
    regions[1].run(200, "DEL");
    regions[0].run(201, "SET fresh");
    meet(&mut regions);
    assert_eq!(regions[1].reply(202, "GET"), bulk("fresh"));
}

#[test]
fn a_delete_wins_over_many_sets_in_each_millisecond_before_it() {
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, "SET first");
    meet(&mut regions);
    for number in 0..5_000 {
        regions[0].run(number / 50, "SET busy");
    }
    regions[1].run(100, "DEL");
    meet(&mut regions);
    assert_eq!(regions[0].reply(101, "GET"), Reply::Nil);
}

#[test]
fn everything_ends_with_the_expiry() {
    for mut regions in clocks() {
        regions[0].run(0, "INCR");
        meet(&mut regions);
        regions[0].run(1, "EXPIRE 3600");
        assert_eq!(regions[1].reply(2, "INCR"), Reply::Int(2));
        meet(&mut regions);
        assert_eq!(regions[1].reply(3, "GET"), bulk("2"));
        assert_eq!(regions[0].value(86 * MINUTE_MS), None);
        assert_eq!(regions[1].value(86 * MINUTE_MS), None);
    }
}

#[test]
fn two_regions_begin_a_window_of_a_rate_limiter() {
    for ahead in 0..3 {
        let mut regions = clocks().into_iter().nth(ahead).unwrap();
        regions[0].run(0, "INCRBY 7; EXPIRE 1");
        meet(&mut regions);
        let after = 26 * MINUTE_MS;
        assert_eq!(regions[0].reply(after, "INCR; EXPIRE 3600; GET"), bulk("1"));
        assert_eq!(regions[1].reply(after, "INCR; EXPIRE 3600; GET"), bulk("1"));
        meet(&mut regions);
        assert_eq!(regions[0].reply(after + 1, "GET"), bulk("2"));
        assert_eq!(regions[1].reply(after + 1, "INCR"), Reply::Int(3));
    }
}

#[test]
fn an_extended_value_stays_with_both_changes() {
    for extend in ["EXPIRE 9000", "PERSIST"] {
        for mut regions in clocks() {
            regions[0].run(0, "SADD old; EXPIRE 2000");
            meet(&mut regions);
            regions[0].run(1, &format!("{extend}; SADD first"));
            let after = 60 * MINUTE_MS;
            assert_eq!(regions[1].value(after), None);
            regions[1].run(after, "SADD second");
            meet(&mut regions);
            assert_eq!(
                regions[1].reply(after + 1, "SMISMEMBER old first second"),
                Reply::Array(vec![Reply::Int(1); 3])
            );
        }
    }
}

#[test]
fn the_expiry_goes_with_the_last_part() {
    for mut regions in clocks() {
        regions[0].run(0, "SADD a; EXPIRE 60");
        meet(&mut regions);
        assert_eq!(regions[0].reply(1, "SREM a; EXISTS"), Reply::Int(0));
        // This element is not lost, and still ends.
        regions[1].run(1, "SADD b");
        meet(&mut regions);
        assert_eq!(regions[0].reply(2, "SMEMBERS"), Reply::Set(vec![bulk("b")]));
        assert_eq!(regions[0].reply(3, "SREM b; SADD c; TTL"), Reply::Int(-1));
        meet(&mut regions);
        assert_eq!(
            regions[1].reply(3 * 3_600_000, "SMEMBERS"),
            Reply::Set(vec![bulk("c")])
        );
    }
}

#[test]
fn a_late_hint_changes_nothing() {
    for mut regions in clocks().into_iter().take(2) {
        regions[0].run(0, "HSET a 1");
        meet(&mut regions);
        let (_, late) = regions[1].run(1, "HSET b 2; HINCRBY n 1");
        regions[0].run(2, "DEL");
        regions[0].run(3, "HSET c 3");
        regions[0].replica.merge(&late);
        assert_eq!(regions[0].reply(4, "HKEYS"), Reply::Array(vec![bulk("c")]));
        regions[0].run(5, "HDEL c");
        assert_eq!(regions[0].value(6), None);
        regions[0].run(7, "HSET d 4");
        regions[0].replica.merge(&late);
        assert_eq!(regions[0].reply(8, "HKEYS"), Reply::Array(vec![bulk("d")]));
    }
}

#[test]
fn an_increment_ends_even_if_it_arrives_after_everything_else_was_deleted() {
    for mut regions in clocks() {
        regions[0].run(0, "INCR; EXPIRE 3000");
        meet(&mut regions);
        let (_, late) = regions[1].run(1, "INCR");
        regions[0].replica.record = Record::new();
        regions[0].replica.merge(&late);
        assert_eq!(regions[0].value(80 * MINUTE_MS), None);
    }
}

#[test]
fn a_value_says_when_its_late_element_expires() {
    let [mut regions, ..] = clocks();
    regions[0].run(0, "SADD a; EXPIRE 3000");
    meet(&mut regions);
    let (_, late) = regions[1].run(1, "SADD late");
    regions[0].replica.record = Record::new();
    regions[0].run(2, "SADD lasting");
    regions[0].replica.merge(&late);
    assert_eq!(regions[0].reply(3, "SCARD"), Reply::Int(2));
    let expiry = CrdtExpiry {
        at_ms: None,
        partial_ms: Some(START_MS + 3_000_000),
    };
    assert_eq!(regions[0].value(3).unwrap().1, expiry);
    assert_eq!(regions[0].reply(3_000_000, "SCARD"), Reply::Int(1));
}

#[test]
fn a_fixed_order_of_types_decides() {
    for mut regions in clocks() {
        regions[0].run(0, "SADD a");
        regions[1].run(0, "HSET f 1");
        meet(&mut regions);
        assert_eq!(
            regions[0].reply(1, "TYPE"),
            Reply::Simple("hash".to_owned())
        );
        assert_eq!(
            regions[1].reply(1, "TYPE"),
            Reply::Simple("hash".to_owned())
        );
    }
}

#[test]
fn a_value_in_use_outlives_the_expiries_of_another_region() {
    for mut regions in clocks() {
        regions[0].run(0, "HSET a 1; EXPIRE 100000");
        for hour in 0..4 {
            regions[1].run(hour * 3_600_000, "HSET b 1; EXPIRE 1800");
        }
        meet(&mut regions);
        let after = 3 * 3_600_000 + 1;
        assert_eq!(regions[1].reply(after, "HGET a"), bulk("1"));
        // A new field ends with the whole value.
        regions[1].run(after, "HSET c 1");
        assert_eq!(regions[1].reply(6 * 3_600_000, "HGET c"), bulk("1"));
    }
}

#[test]
fn a_delete_reaches_a_value_that_has_expired_here_alone() {
    for mut regions in clocks() {
        regions[0].run(0, "HSET user ada; EXPIRE 2000");
        meet(&mut regions);
        regions[0].run(1, "EXPIRE 90000");
        let after = 60 * MINUTE_MS;
        assert_eq!(regions[1].reply(after, "DEL"), Reply::Int(0));
        meet(&mut regions);
        assert_eq!(regions[0].value(after), None);
    }
}

/// The client repeats a delete, because its outcome was unknown. The second one must also reach the
/// other replicas.
#[test]
fn a_repeated_delete_is_stored_again() {
    for delete in ["DEL", "HDEL f", "GETDEL"] {
        let mut region = clocks()
            .into_iter()
            .next()
            .unwrap()
            .into_iter()
            .next()
            .unwrap();
        region.run(
            0,
            if delete == "GETDEL" {
                "SET v"
            } else {
                "HSET f v"
            },
        );
        let (_, first) = region.run(1, delete);
        let (_, again) = region.run(2, delete);
        assert!(!again.is_empty(), "{delete}");
        assert!(again.tombstones().covers(first.tombstones()), "{delete}");
    }
}

#[test]
fn a_removed_field_does_not_return_with_an_increment() {
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, "HINCRBY n 5; HSET other 1");
    meet(&mut regions);
    regions[0].run(1, "HINCRBY n 1");
    regions[1].run(2, "HDEL n");
    meet(&mut regions);
    assert_eq!(regions[0].reply(3, "HGET n"), Reply::Nil);
    assert_eq!(regions[0].reply(4, "HINCRBY n 1"), Reply::Int(1));
    meet(&mut regions);
    assert_eq!(regions[1].reply(5, "HINCRBY n 1"), Reply::Int(2));
}

/// The second region is cut off, and adds to two fields that the first one has removed.
#[test]
fn a_hash_without_write_times_remembers_its_latest_removed_fields() {
    let mut regions = clocks().into_iter().next().unwrap();
    for region in &mut regions {
        region.replica.stores_write_times = false;
    }
    regions[1].run(0, "HSET stays 1; HINCRBY early 5; HINCRBY late 5");
    meet(&mut regions);
    regions[0].run(1, "HDEL early");
    regions[0].run(2, "HDEL late");
    for round in 0..99 {
        regions[0].run(3, &format!("HINCRBY {round} 1"));
        regions[0].run(3, &format!("HDEL {round}"));
    }
    regions[1].run(4, "HINCRBY early 1; HINCRBY late 1");
    meet(&mut regions);
    assert_eq!(regions[0].reply(5, "HGET early"), bulk("6"));
    assert_eq!(regions[0].reply(5, "HGET late"), Reply::Nil);
    // The increment has arrived, and stays hidden when the hash forgets the removal.
    regions[0].run(6, "HINCRBY next 1");
    regions[0].run(6, "HDEL next");
    assert_eq!(regions[0].reply(7, "HGET late"), Reply::Nil);
}

#[test]
fn a_rate_limiter_in_use_for_long_stays_small() {
    let mut regions = clocks().into_iter().next().unwrap();
    for window in 0..1_000 {
        let at_ms = window * 2_000;
        assert_eq!(regions[0].reply(at_ms, "INCR; EXPIRE 1; GET"), bulk("1"));
        assert_eq!(regions[0].reply(at_ms + 1, "INCR"), Reply::Int(2));
    }
    assert!(regions[0].replica.record.live().len() < 8);
}

/// Runs `before` in the first region and replicates it to the second. Then both run their commands
/// concurrently, the second a moment later. Both must then return `reply` to `read`.
fn check_merge(before: &str, at_once: [&str; 2], read: &str, reply: &str) {
    fn words(reply: Reply) -> Vec<String> {
        match reply {
            Reply::Array(all) | Reply::Pairs(all) => all.into_iter().flat_map(words).collect(),
            Reply::Bulk(text) => vec![String::from_utf8_lossy(&text).into_owned()],
            Reply::Double(number) => vec![number.to_string()],
            Reply::Simple(text) => vec![text],
            other => panic!("{other:?}"),
        }
    }
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, before);
    meet(&mut regions);
    regions[0].run(1, at_once[0]);
    regions[1].run(2, at_once[1]);
    meet(&mut regions);
    for region in &mut regions {
        assert_eq!(words(region.reply(3, read)).join(" "), reply, "{at_once:?}");
    }
}

#[test]
fn members_merge_like_fields() {
    for (at_once, reply) in [
        (["ZADD 5 a", "ZADD 3 a"], "a 3"),
        (["ZADD 5 a", "ZADD 1 a"], "a 1"),
        (["ZADD 2 b", "ZADD 0 c"], "c 0 a 1 b 2"),
        (["ZINCRBY 0.5 a", "ZADD INCR 2 a"], "a 3.5"),
        (["ZINCRBY 2 b", "ZINCRBY 3 b"], "a 1 b 5"),
        (["ZINCRBY 2 a", "ZADD 7 a"], "a 7"),
        (["ZINCRBY inf a", "ZINCRBY -inf a"], "a 0"),
        (["ZADD 5 a", "ZREM a"], "a 5"),
        (["ZINCRBY 5 a", "ZREM a"], "a 5"),
        (["ZPOPMIN", "ZPOPMIN; ZADD 2 b"], "b 2"),
        (["DEL", "ZADD 2 b"], "b 2"),
        (["ZADD 2 b", "DEL"], ""),
    ] {
        check_merge("ZADD 1 a", at_once, "ZRANGE 0 -1 WITHSCORES", reply);
    }
    // A removed member does not return with all that was added to it.
    let at_once = ["ZINCRBY 1 a", "ZREM a"];
    check_merge("ZINCRBY 5 a; ZADD 1 b", at_once, "ZRANGE 0 -1", "b");
    // The reset that prevents this does not remove a score that it has not seen.
    for at_once in [["ZADD 7 a", "ZREM a"], ["ZREM a", "ZADD 7 a"]] {
        check_merge("ZINCRBY 5 a; ZADD 1 b", at_once, "ZSCORE a", "7");
    }
}

/// In the other order, the same numbers are rounded differently.
#[test]
fn the_totals_of_a_score_are_added_in_the_order_of_the_actors() {
    let at_once = ["ZINCRBY 0.2 a", "ZINCRBY 0.1 a"];
    check_merge("ZADD 0.3 a", at_once, "ZSCORE a", "0.6");
    let at_once = ["ZINCRBY 0.1 a", "ZINCRBY 0.2 a"];
    check_merge("ZADD 0.3 a", at_once, "ZSCORE a", "0.6000000000000001");
}

#[test]
fn fractions_add_up_exactly() {
    let at_once = ["INCRBYFLOAT 0.1", "INCRBYFLOAT 0.2"];
    check_merge("EXISTS", at_once, "GET", "0.3");
    check_merge("SET 5", ["INCR", "INCRBYFLOAT -6.5"], "GET", "-0.5");
    let at_once = ["HINCRBYFLOAT n 0.25", "HINCRBYFLOAT n 0.25"];
    check_merge("HSET n 1.5e0", at_once, "HINCRBY n 1; HGET n", "3");
}

/// The total of each region leaves 128 bits, but their sum stays small.
#[test]
fn one_region_may_add_for_ever_what_another_one_subtracts() {
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, "SET 0.5");
    for at_ms in 1..100 {
        regions[0].run(at_ms, "INCRBYFLOAT 9e19");
        meet(&mut regions);
        regions[1].run(at_ms, "INCRBYFLOAT -9e19");
        meet(&mut regions);
        assert_eq!(regions[0].reply(at_ms, "GET"), bulk("0.5"));
    }
}

#[test]
fn all_pushed_elements_stay_in_the_same_order() {
    for (at_once, reply) in [
        (["RPUSH c d", "RPUSH x y"], "a b c x d y"),
        (["LPUSH c", "LPUSH x; RPUSH y"], "c x a b y"),
        (["RPUSH b", "RPUSH b"], "a b b b"),
        (["LPOP", "LPOP"], "b"),
        (["LPOP 2", "RPUSH x"], "x"),
        (["LPUSH c; LTRIM 0 1", "LPUSH x; LTRIM 0 1"], "c x a"),
        (["LREM 0 a", "LPUSH a"], "a b"),
        (["DEL", "RPUSH x"], "x"),
        (["RPUSH x", "DEL"], ""),
    ] {
        check_merge("RPUSH a b", at_once, "LRANGE 0 -1", reply);
    }
    check_merge("EXISTS", ["RPUSH a", "RPUSH x"], "LRANGE 0 -1", "a x");
}

#[test]
fn of_two_new_types_the_same_one_counts_everywhere() {
    let types = [
        ("INCR", "string"),
        ("HSET a 1", "hash"),
        ("SADD a", "set"),
        ("ZADD 1 a", "zset"),
        ("RPUSH a", "list"),
    ];
    for (at, (first, name)) in types.into_iter().enumerate() {
        for (second, _) in &types[at + 1..] {
            check_merge("EXISTS", [first, second], "TYPE", name);
            check_merge("EXISTS", [second, first], "TYPE", name);
        }
    }
    // The other value does not appear when the first one becomes empty.
    let mut regions = clocks().into_iter().next().unwrap();
    regions[0].run(0, "HSET a 1");
    regions[1].run(0, "ZADD 5 a 6 b");
    meet(&mut regions);
    regions[0].run(1, "HDEL a; ZINCRBY 1 b");
    let pairs = Reply::Pairs(vec![bulk("b"), Reply::Double(1.0)]);
    assert_eq!(regions[0].reply(2, "ZRANGE 0 -1 WITHSCORES"), pairs);
}

/// Two regions take turns on one key. `{now}` stands for the time, and `{old}` for a second before.
#[test]
#[ignore = "slow"]
fn windows_and_queues_do_not_grow_with_age() {
    for (first, habit) in [
        (
            "EXISTS",
            "ZREMRANGEBYSCORE -inf {old}; ZADD {now} {now}; EXPIRE 60",
        ),
        (
            "EXISTS",
            "ZREMRANGEBYSCORE -inf +inf; ZADD {now} {now}; EXPIRE 60",
        ),
        ("EXISTS", "LPUSH {now}; LTRIM 0 9; EXPIRE 60"),
        ("RPUSH a b c", "RPUSH {now}; LPOP"),
        ("RPUSH a", "LPOP; RPUSH {now}"),
    ] {
        let mut regions = clocks().into_iter().next().unwrap();
        regions[0].run(0, first);
        let mut sizes = Vec::new();
        for round in 1..=4_000 {
            meet(&mut regions);
            let now = 1_000_000 + 100 * round;
            let habit = habit
                .replace("{now}", &now.to_string())
                .replace("{old}", &(now - 1_000).to_string());
            let region = &mut regions[round as usize % 2];
            assert_eq!(region.reply(now, &habit).error(), None);
            if [250, 4_000].contains(&round) {
                let record = &region.replica.record;
                sizes.push((record.live().len(), record.encode().len()));
            }
        }
        let ((young_items, young_bytes), (items, bytes)) = (sizes[0], sizes[1]);
        assert_eq!(items, young_items, "{habit}");
        // Positions, dots and times take a byte more now and then.
        assert!(bytes <= young_bytes + items, "{habit}: {sizes:?}");
    }
}

#[test]
fn commands_reply_as_redis_does() {
    let mut region = clocks()
        .into_iter()
        .next()
        .unwrap()
        .into_iter()
        .next()
        .unwrap();
    let error = |text| Reply::Error(Error::invalid(text));
    for (commands, reply) in [
        ("GET", Reply::Nil),
        ("SET v NX", Reply::ok()),
        ("SET w NX", Reply::Nil),
        ("SET w XX GET", bulk("v")),
        ("SET x EX 100", Reply::ok()),
        ("SET y KEEPTTL; TTL", Reply::Int(100)),
        ("SET z; TTL", Reply::Int(-1)),
        ("INCR", error("value is not an integer or out of range")),
        ("HGET f", Reply::Error(Error::WrongType)),
        ("APPEND 12", Reply::Int(3)),
        ("GETRANGE -2 -1", bulk("12")),
        ("GETRANGE 5 9", bulk("")),
        (
            "SET 9223372036854775807; INCR",
            error("increment or decrement would overflow"),
        ),
        ("DEL; TTL", Reply::Int(-2)),
        ("DEL", Reply::Int(0)),
        ("SET 5; DECRBY 7", Reply::Int(-2)),
        ("EXPIRE 100 GT", Reply::Int(0)),
        ("EXPIRE 100 LT", Reply::Int(1)),
        ("EXPIRE 50 NX", Reply::Int(0)),
        ("EXPIRE -1; EXISTS", Reply::Int(0)),
        ("HSET a 1 b 2 a 3", Reply::Int(2)),
        ("HSETNX a 9", Reply::Int(0)),
        ("HDEL a x b; EXISTS", Reply::Int(0)),
        ("GETDEL", Reply::Nil),
    ] {
        assert_eq!(region.reply(0, commands), reply, "{commands}");
    }
}

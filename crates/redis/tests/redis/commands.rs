//! Runs the commands of the table on values in memory. `scripts/checks/valkey-suite` compares their
//! replies with those of Valkey.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_redis::{
    Budget, Command, Decimal, Error, ExecutionMode, FieldChange, KeyCommand, RedisValue, Reply,
    ValueBuffer, ValueLimits,
};

const NOW_MS: u64 = 1_800_000_000_000;
const LIMITS: ValueLimits = ValueLimits {
    items_max: 100,
    bytes_max: 1 << 20,
    ttl_ms: None,
};

fn split(line: &str) -> Vec<Bytes> {
    let argv = line.split(' ').map(str::as_bytes);
    argv.map(Bytes::copy_from_slice).collect()
}

fn empty() -> ValueBuffer {
    ValueBuffer::new(None, None, NOW_MS).with_limits(LIMITS)
}

fn budget() -> Budget {
    Budget::for_values(LIMITS.bytes_max)
}

fn run(draft: &mut ValueBuffer, line: &str) -> Reply {
    draft.run(&KeyCommand::parse(line).unwrap(), &mut budget())
}

#[test]
fn each_command_has_one_row() {
    let mut names = std::collections::BTreeSet::new();
    for row in Command::all() {
        assert!(names.insert(row.name), "{}", row.name);
        let found = Command::find_by_name(row.name.to_uppercase().as_bytes());
        assert_eq!(found.unwrap().name, row.name);
    }
}

#[test]
fn what_is_rejected_has_a_reason() {
    for (line, expected) in [
        (
            "BLPOP k 0",
            "ERR unknown command 'BLPOP': blocking commands are not supported",
        ),
        (
            "NONSENSE a b",
            "ERR unknown command 'NONSENSE', with args beginning with: 'a' 'b' ",
        ),
        (
            "restore k v",
            "ERR unknown command 'restore': use `quorate export`",
        ),
        (
            "MEMORY USAGE k",
            "ERR unknown command 'MEMORY': use `quorate get BUCKET KEY --explain`",
        ),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        (
            "MSET a 1 b",
            "ERR wrong number of arguments for 'mset' command",
        ),
    ] {
        let error = Command::from_argv(&split(line)).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn malformed_arguments_are_rejected_as_in_redis() {
    for (line, expected) in [
        ("SET a EX 0", "ERR invalid expire time in 'set' command"),
        ("SET a EX x", "ERR value is not an integer or out of range"),
        ("SET a NX XX", "ERR syntax error"),
        (
            "HSET a 1 b",
            "ERR wrong number of arguments for 'hset' command",
        ),
        ("EXPIRE 5 AB", "ERR Unsupported option AB"),
    ] {
        let reply = run(&mut empty(), line);
        assert_eq!(reply.error().unwrap().to_string(), expected);
    }
    for line in ["GET a", "HSET a", "BLPOP 0", "SCAN 0"] {
        assert_eq!(KeyCommand::parse(line), None);
    }
}

#[test]
fn only_a_set_without_conditions_is_blind() {
    let is_blind = |line| KeyCommand::parse(line).unwrap().is_blind();
    for line in ["SET v", "SET NX", "SET v EX 5", "SETEX 5 v", "MSET v"] {
        assert!(is_blind(line), "{line}");
    }
    for line in [
        "SET v NX",
        "SET v NX GET",
        "SET v KEEPTTL",
        "SET v EX 5 XX",
        "DEL",
        "LPOP",
        "RPOP 2",
        "SPOP",
        "ZPOPMIN",
        "ZPOPMAX",
    ] {
        assert!(!is_blind(line), "{line}");
    }
}

#[test]
fn the_sum_of_increments_may_exceed_64_bits() {
    let min = Bytes::from(i64::MIN.to_string());
    let max = i64::MAX;
    let mut string = ValueBuffer::new(Some(RedisValue::String(min.clone())), None, NOW_MS);
    let hash = RedisValue::Hash([("f".into(), min)].into());
    let mut hash = ValueBuffer::new(Some(hash), None, NOW_MS);
    for _ in 0..2 {
        run(&mut string, &format!("INCRBY {max}"));
        run(&mut hash, &format!("HINCRBY f {max}"));
    }
    let sum = Decimal::from(max).plus(max.into());
    assert_eq!(string.changes().added, Some(sum));
    assert_eq!(hash.changes().fields[&b"f"[..]], FieldChange::Added(sum));
}

/// JavaScript programs write "for ever" like this.
#[test]
fn an_expiry_may_be_very_far_away() {
    let mut draft = empty();
    run(&mut draft, "SET v");
    assert_eq!(run(&mut draft, "EXPIRE 9007199254740992"), Reply::Int(1));
    assert_eq!(run(&mut draft, "TTL"), Reply::Int(9_007_199_254_740_992));
    assert!(run(&mut draft, "EXPIRE 9223372036854775").error().is_some());
}

/// Otherwise the `INCR` would begin a new value, which never ends.
#[test]
fn an_expiry_that_has_passed_since_a_script_ran_ends_all_of_its_writes() {
    let lines = [format!("SET 5 PXAT {}", NOW_MS - 1), "INCR".to_owned()];
    let commands = lines.map(|line| KeyCommand::parse(&line).unwrap());
    let mut draft = empty();
    assert_eq!(draft.repeat(&commands, &mut budget()), Ok(()));
    assert_eq!(draft.value(), None);
}

#[test]
fn a_restored_value_has_a_limit() {
    let set = |count: usize| {
        let elements = (0..count).map(|number| Bytes::from(number.to_string()));
        KeyCommand::restore(&RedisValue::Set(elements.collect()))
    };
    assert_eq!(empty().run(&set(400), &mut budget()), Reply::ok());
    let reply = empty().run(&set(401), &mut budget());
    assert!(matches!(reply, Reply::Error(Error::TooLarge(_))));
}

#[test]
fn restored_parts_share_one_type_and_limit() {
    let list = |count| RedisValue::List(vec![Bytes::new(); count].into());
    let mut draft = empty();
    let mut succeeds = |command| draft.run(&command, &mut budget()) == Reply::ok();
    assert!(!succeeds(KeyCommand::restore_more(&list(1))));
    assert!(succeeds(KeyCommand::restore(&list(300))));
    let set = RedisValue::Set([Bytes::new()].into());
    assert!(!succeeds(KeyCommand::restore_more(&set)));
    assert!(!succeeds(KeyCommand::restore_more(&list(101))));
    assert!(succeeds(KeyCommand::restore_more(&list(100))));
    assert_eq!(draft.value(), Some(&list(400)));
}

#[test]
fn a_list_has_at_most_one_mebibyte() {
    let mut draft = ValueBuffer::new(None, None, NOW_MS);
    let push = format!("RPUSH {}", "x".repeat(1 << 19));
    run(&mut draft, &push);
    assert_eq!(run(&mut draft, &push), Reply::Int(2));
    let reply = run(&mut draft, "LPUSH x");
    assert!(matches!(reply, Reply::Error(Error::TooLarge(_))));
    run(&mut draft, "LPOP");
    assert_eq!(run(&mut draft, &push), Reply::Int(2));
}

#[test]
fn a_random_choice_depends_on_the_seed_that_travels_with_the_command() {
    for (fill, choose) in [
        ("SADD a b c", "SPOP"),
        ("SADD a b c", "SRANDMEMBER"),
        ("HSET a 1 b 1 c 1", "HRANDFIELD"),
        ("ZADD 1 a 1 b 1 c", "ZRANDMEMBER"),
    ] {
        let mut draft = empty();
        run(&mut draft, fill);
        let mut chosen = BTreeSet::new();
        for seed in 0..30 {
            let command = KeyCommand::parse(choose).unwrap().with_seed(seed);
            let mut encoded = BytesMut::new();
            command.encode(&mut encoded);
            assert_eq!(encoded.len(), command.encoded_len());
            let decoded = KeyCommand::decode(encoded.freeze(), 0).unwrap();
            let [here, there] =
                [command, decoded].map(|one| draft.clone().run(&one, &mut budget()));
            assert_eq!(here, there);
            chosen.insert(format!("{here:?}"));
        }
        assert_eq!(chosen.len(), 3, "{choose}");
    }
}

#[test]
fn a_small_command_cannot_ask_for_a_huge_reply_or_value() {
    let mut draft = empty();
    run(&mut draft, "SADD a");
    let reply = run(&mut draft, "SRANDMEMBER -9223372036854775807");
    assert_eq!(reply, Reply::Error(Error::OverBudget));
    let reply = run(&mut empty(), "SETRANGE 500000000 x");
    assert!(matches!(reply, Reply::Error(Error::TooLarge(_))));
}

#[test]
fn a_field_cannot_be_read_a_thousand_times_in_one_request() {
    let mut draft = empty();
    run(&mut draft, &format!("HSET f {}", "x".repeat(500_000)));
    let reply = run(&mut draft, &format!("HMGET{}", " f".repeat(1_000)));
    assert_eq!(reply, Reply::Error(Error::OverBudget));
    let gets = vec![KeyCommand::parse("HGET f").unwrap(); 1_000];
    assert_eq!(draft.run_within_budget(&gets, &mut budget()).len(), 6);
}

/// Otherwise a request could repeat the command 20,000 times on 10,000 items.
#[test]
fn commands_that_visit_every_item_spend_steps_for_each() {
    let commands_by_type = [
        ("HSET # 1", "HGETALL,HKEYS,HVALS,HSCAN 0,HRANDFIELD"),
        ("SADD #", "SMEMBERS,SSCAN 0,SRANDMEMBER,SPOP"),
        ("RPUSH #", "LRANGE 0 -1,LPOS x,LREM 0 x"),
        (
            "ZADD 1 #",
            "ZCOUNT 5 6,ZLEXCOUNT - +,ZRANK 0,ZREVRANK 0,ZRANGE 0 0,ZREVRANGE 0 0,ZSCAN 0,\
             ZRANGEBYSCORE 5 6,ZREVRANGEBYSCORE 6 5,ZRANGEBYLEX [x +,ZREVRANGEBYLEX + [x,\
             ZRANDMEMBER,ZREMRANGEBYRANK 0 0,ZREMRANGEBYSCORE 5 6,ZREMRANGEBYLEX [x +,ZPOPMIN,\
             ZPOPMAX",
        ),
    ];
    for (insert, lines) in commands_by_type {
        for items in [2_500, 10_000] {
            let mut buffer = ValueBuffer::new(None, None, NOW_MS);
            for item in 0..items {
                run(&mut buffer, &insert.replace('#', &item.to_string()));
            }
            for line in lines.split(',') {
                let mut budget = budget();
                let command = KeyCommand::parse(line).unwrap();
                buffer.repeat([&command], &mut budget).unwrap();
                let steps = budget.steps_spent();
                assert!(
                    (items..100 * items).contains(&steps),
                    "{line}: {steps} steps for {items} items"
                );
            }
        }
    }
}

#[test]
fn a_command_on_several_keys_says_if_some_were_written() {
    let lost = || Reply::Error(Error::NoReplicas("nothing was done".into()));
    let join = |name: &[u8], replies| Command::find_by_name(name).unwrap().join(replies);
    assert_eq!(join(b"del", vec![lost(), lost()]), lost());
    assert_eq!(join(b"exists", vec![Reply::Int(1), lost()]), lost());
    for name in [&b"del"[..], b"mset"] {
        let reply = join(name, vec![Reply::Int(1), lost()]);
        let says = |why: &str| why.starts_with("partial write: 1 of 2 keys were written");
        assert!(matches!(reply, Reply::Error(Error::Unconfirmed(why)) if says(&why)));
    }
}

/// Any command on a key, with arguments that are often valid and sometimes large.
fn any_command() -> impl Strategy<Value = Vec<Bytes>> {
    let rows = Command::all().filter(|row| {
        matches!(
            row.run,
            ExecutionMode::OneKey(_) | ExecutionMode::EachKey(..)
        )
    });
    let names: Vec<Bytes> = rows.map(|row| Bytes::from(row.name)).collect();
    let mut arguments = split("a b 0 1 -1 60 9223372036854775807 -9223372036854775808 * NX XX");
    arguments.extend(split("GET EX PXAT KEEPTTL PERSIST GT MATCH COUNT NOVALUES"));
    arguments.extend(split(
        "0.5 inf -inf (1 [a - + INCR REV BYSCORE LIMIT WITHSCORES RANK",
    ));
    arguments.push("a".repeat(400_000).into());
    arguments.push(format!("*{}b", "a".repeat(2_000)).into());
    let arguments = (vec(select(arguments), 0..5), select(&[1, 1, 1, 300]));
    (select(names), arguments).prop_map(|(name, (arguments, times))| {
        let repeated = arguments.iter().cycle().take(arguments.len() * times);
        [name, Bytes::from("key")]
            .into_iter()
            .chain(repeated.cloned())
            .collect()
    })
}

proptest! {
    #[test]
    fn every_command_keeps_the_promises_of_its_row(lines in vec(any_command(), 1..40)) {
        let mut draft = empty();
        for argv in &lines {
            let Ok(row) = Command::from_argv(argv) else { continue };
            let (_, command) = row.split_by_key(&argv[1..]).next().unwrap();
            let before = draft.clone();
            let mut left = budget();
            let reply = draft.run(&command, &mut left);
            let state = |d: &ValueBuffer|
                (d.value().cloned(), d.expires_ms(), d.changes().clone());
            let bytes = |d: &ValueBuffer| d.value().map_or(0, RedisValue::bytes);
            // The budget has covered all of the reply but its frame.
            prop_assert!(reply.size() <= budget().bytes() - left.bytes() + 400, "{}", row.name);
            prop_assert!(bytes(&draft) <= LIMITS.bytes_max, "{}", row.name);
            prop_assert!(command.adds() || bytes(&draft) <= bytes(&before), "{}", row.name);
            if command.only_reads() || reply.error().is_some() {
                prop_assert!(state(&draft) == state(&before), "{}", row.name);
            }
            if command.is_blind() {
                prop_assert!(empty().run(&command, &mut budget()) == reply, "{}", row.name);
            }
            if let Some(names) = command.referenced_names() {
                let names: BTreeSet<&Bytes> = names.iter().collect();
                let mut part = before.value().cloned();
                match &mut part {
                    Some(RedisValue::Hash(fields)) => fields.retain(|f, _| names.contains(f)),
                    Some(RedisValue::Set(elements)) => elements.retain(|e| names.contains(e)),
                    Some(RedisValue::SortedSet(all)) => all.retain(|m, _| names.contains(m)),
                    Some(RedisValue::List(elements)) => elements.clear(),
                    _ => {}
                }
                let mut part = ValueBuffer::new(part, before.expires_ms(), NOW_MS);
                prop_assert!(part.run(&command, &mut budget()) == reply, "{}", row.name);
            }
        }
    }
}

/// Rank ranges near an end sort only part of the members.
#[test]
fn a_partial_sort_orders_ties_like_a_full_sort() {
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(scores in vec(-3..4i8, 1..60), start in 0..8usize, count in 1..20usize)| {
        let names = (0..).map(|i| format!("m{i}"));
        let mut sorted: Vec<_> = scores.into_iter().zip(names).collect();
        let mut full = empty();
        for (score, name) in &sorted {
            run(&mut full, &format!("ZADD {score} {name}"));
        }
        sorted.sort();
        for (range, pop) in [("ZRANGE", "ZPOPMIN"), ("ZREVRANGE", "ZPOPMAX")] {
            let names = sorted.iter().map(|(_, name)| Reply::Bulk(name.clone().into()));
            let mut draft = full.clone();
            let found = run(&mut draft, &format!("{range} {start} {}", start + count - 1));
            prop_assert_eq!(found, Reply::Array(names.clone().skip(start).take(count).collect()));
            run(&mut draft, &format!("{pop} {}", count - 1));
            let rest = run(&mut draft, &format!("{range} 0 -1"));
            prop_assert_eq!(rest, Reply::Array(names.skip(count - 1).collect()));
            sorted.reverse();
        }
    });
}

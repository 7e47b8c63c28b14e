//! Model-based tests: a stored Redis CRDT must behave like an in-memory value. Garbage collection
//! must never be visible to clients.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_causal::{Actor, DotRange};

use super::*;
use crate::base::write::Limits;

const HOUR_MS: u64 = 3_600_000;

const COMMANDS: &[&str] = &[
    "SET 7",
    "SET 8 EX 60",
    "INCR",
    "INCRBY 5",
    "APPEND 1",
    "GETDEL",
    "DEL",
    "DEL",
    "EXPIRE 60",
    "EXPIRE 9000",
    "PERSIST",
    "HSET a 1",
    "HSET a 2 b 3",
    "HINCRBY a 1",
    "HINCRBY n 2",
    "HDEL a",
    "HDEL n",
    "HDEL a b n",
    "SADD x",
    "SADD x y",
    "SREM x",
    "SREM x y",
    "SPOP",
    "INCRBYFLOAT 0.1",
    "HINCRBYFLOAT n -0.25",
    "ZADD 0.1 a",
    "ZADD 1e20 a inf n",
    "ZINCRBY 0.2 a",
    "ZINCRBY 0.3 a",
    "ZINCRBY -1e20 a",
    "ZINCRBY -inf n",
    "ZREM a",
    "ZPOPMAX 2",
    "LPUSH a b",
    "RPUSH a c",
    "LPOP",
    "RPOP 2",
    "LREM 1 a",
    "LTRIM 1 -2",
];

const READS: &[&str] = &[
    "TYPE",
    "PTTL",
    "GET",
    "HMGET a z",
    "HLEN",
    "SISMEMBER y",
    "SMEMBERS",
    "ZMSCORE a z",
    "ZRANK n",
    "LINDEX -1",
];

/// Generates requests of up to three commands. Typed commands need a value of their type, so most
/// histories draw from adjacent entries in `COMMANDS`. One history in five draws from all of them.
fn requests() -> impl Strategy<Value = Vec<Vec<&'static str>>> {
    let neighbours = COMMANDS.windows(9).chain([COMMANDS; 8]);
    select(neighbours.collect::<Vec<_>>()).prop_flat_map(|subset| {
        let command = prop_oneof![4 => select(subset), 1 => select(COMMANDS)];
        vec(vec(command, 1..4), 24)
    })
}

fn command(line: &str) -> KeyCommand {
    KeyCommand::parse(line).unwrap()
}

/// A test replica, initially empty.
#[derive(Default)]
struct Replica {
    record: Record,
    actor: u128,
    last_counter: u64,
}

impl Replica {
    fn run(&mut self, commands: &[&KeyCommand], now_ms: u64) -> Vec<Reply> {
        let actor = Actor(self.actor);
        let mut next_dot = || {
            self.last_counter += 1;
            DotRange::single(Dot {
                actor,
                counter: self.last_counter,
            })
        };
        let inputs = WriteContext {
            own: &self.record,
            read: &Record::new(),
            must_carry_read: false,
            is_conditional: false,
            clock: &DotSet::new(),
            marks_absent: false,
            sync_state: crate::SyncState::SYNCED,
            stores_write_times: true,
            actor: Some(actor),
            now_ms,
            random: self.actor as u16,
            not_before_ms: 0,
            limits: Limits::default(),
        };
        let change = run(commands, None, inputs, &mut next_dot).unwrap();
        self.record.merge(&change.record);
        change.replies
    }

    /// Removes obsolete items, as pruning and garbage collection do.
    fn collect_garbage(&mut self, now_ms: u64) {
        let dots = prunable_dots(&self.record, now_ms).unwrap();
        self.record.merge(&Record::from_parts(Vec::new(), dots));
        let tombstones = self.record.tombstones().clone();
        self.record.purge(&tombstones);
        if !Redis.hides_others(&self.record) {
            self.record.hide_expired(now_ms - HOUR_MS);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    #[ignore = "slow"]
    fn a_record_behaves_like_a_value_in_memory(
        steps in vec(
            (
                select(&[0, 1, 500, 70_000, 2 * HOUR_MS, 50 * HOUR_MS]),
                select(&[1, 1, 2]),
                any::<bool>(),
            ),
            1..25,
        ),
        requests in requests(),
    ) {
        let mut replica = Replica::default();
        let mut now_ms = 1_800_000_000_000;
        let mut value = None;
        let mut end_ms = None;
        for ((pause_ms, actor, should_collect), lines) in steps.into_iter().zip(requests) {
            replica.actor = actor;
            now_ms += pause_ms;
            if should_collect {
                replica.collect_garbage(now_ms);
            }
            if end_ms.is_some_and(|end_ms| end_ms <= now_ms) {
                value = None;
                end_ms = None;
            }
            let commands: Vec<KeyCommand> = lines.iter().map(|line| command(line)).collect();
            let mut memory = ValueBuffer::new(value, end_ms, now_ms);
            let expected: Vec<Reply> =
                memory.run_within_budget(&commands, &mut Budget::for_values(0));
            value = memory.value().cloned();
            end_ms = memory.expires_ms();
            let commands: Vec<&KeyCommand> = commands.iter().collect();
            prop_assert_eq!(replica.run(&commands, now_ms), expected, "{:?}", lines);
            let state = State::decode(&replica.record, now_ms).unwrap();
            let visible = (state.value(), state.end_ms());
            prop_assert_eq!(visible, (value.clone(), end_ms), "{:?}", lines);
            for line in READS {
                let command = [command(line)];
                let expected = memory.run_within_budget(&command, &mut Budget::for_values(0));
                let replies = Redis.run_reads(&replica.record, &command, now_ms, 0).unwrap();
                prop_assert_eq!(replies, expected, "{}", line);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn pruning_changes_no_value(
        steps in vec(
            (
                select(&[0, 1, 500, 70_000, 2 * HOUR_MS, 50 * HOUR_MS]),
                select(&[0, 1]),
                any::<bool>(),
            ),
            1..25,
        ),
        requests in requests(),
    ) {
        let mut replicas = [1, 2].map(|actor| Replica { actor, ..Replica::default() });
        let mut now_ms = 1_800_000_000_000;
        for ((pause_ms, index, should_sync), lines) in steps.into_iter().zip(requests) {
            now_ms += pause_ms;
            let commands: Vec<KeyCommand> = lines.iter().map(|line| command(line)).collect();
            replicas[index].run(&commands.iter().collect::<Vec<_>>(), now_ms);
            if !should_sync {
                continue;
            }
            let mut all = replicas[0].record.clone();
            all.merge(&replicas[1].record);
            let removal = Record::from_parts(Vec::new(), prunable_dots(&all, now_ms).unwrap());
            let mut pruned = all.clone();
            pruned.merge(&removal);
            for later_ms in [0, 1, 30_000, 100_000, HOUR_MS, 3 * HOUR_MS, 60 * HOUR_MS] {
                let visible = |record: &Record| {
                    let state = State::decode(record, now_ms + later_ms).unwrap();
                    (state.value(), state.end_ms())
                };
                prop_assert_eq!(visible(&pruned), visible(&all), "{} ms later", later_ms);
            }
            for replica in &mut replicas {
                replica.record = pruned.clone();
            }
        }
    }
}

#[test]
fn a_version_detects_an_expiry_time_that_was_changed_and_set_back() {
    let now_ms = 1_800_000_000_000;
    let original = format!("PEXPIREAT {}", now_ms + HOUR_MS);
    for other in ["EXPIRE 60", "EXPIRE 9000", "PERSIST"] {
        let mut replica = Replica::default();
        replica.run(&[&command("SADD x"), &command(&original)], now_ms);
        let Some(Reply::Bulk(watched)) = replica.run(&[&KeyCommand::version()], now_ms).pop()
        else {
            panic!("no version");
        };
        let condition = KeyCommand::if_version(watched, 0, 0);
        let holds = |record: &Record| version::check(&[&condition], record, HOUR_MS).is_ok();
        assert!(holds(&replica.record));
        assert!(holds(&Record::new()), "garbage collection is no change");
        replica.run(&[&command(other)], now_ms);
        replica.run(&[&command(&original)], now_ms);
        assert!(!holds(&replica.record), "{other}");
    }
}

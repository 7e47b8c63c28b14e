//! Four laws that hold for every kind of value:
//!
//! - Replicas converge, in whatever order they get the changes.
//! - Pruning changes no response, now or later.
//! - What clients do not see takes a bounded number of bytes, at every moment while all replicas
//!   are up.
//! - Tombstones do not grow with overwrites while a replica is away, also with many keys in a
//!   vnode.
//!
//! A new kind of value needs its writes in [`writes_of`], and its habits in [`habits_of`].

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use quorate_causal::Record;
use quorate_crdt::{
    Action, ExpiryRule, ExpiryUpdate, NewValue, Operation, OperationBatch, ValueKind, VisibleValue,
    Write,
};

use crate::common::{Replica, START_MS, at};
use crate::redis::command;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The time between two scrubs, which find what can be pruned.
const SCRUB_MS: u64 = 6 * HOUR_MS;

/// The maximum encoding overhead per visible item.
const HEAD_BYTES: usize = 48;

/// Writes for random histories. There are few of them, so that they interact.
fn writes_of(kind: ValueKind) -> Vec<&'static str> {
    let own: &[&str] = match kind {
        ValueKind::MultiValue | ValueKind::Lww => &["put a", "put b", "ttl 60 put c"],
        ValueKind::Counter => &["count", "count", "ttl 60 count"],
        ValueKind::Set => &["add a", "add b", "remove a", "ttl 60 add c"],
        ValueKind::Map => &[
            "count a_counter",
            "ttl 60 count b_counter",
            "assign c_register",
            "remove a_counter",
            "remove c_register",
        ],
        ValueKind::Redis => &[
            "SET 7",
            "SET 8 EX 60",
            "INCR",
            "PERSIST",
            "HSET a 1",
            "HINCRBY a 1",
            "ttl 60 HINCRBY b 2",
            "HDEL a",
            "HDEL a b",
            "SADD a",
            "SREM a",
            "INCRBYFLOAT 0.1",
            "HINCRBYFLOAT a 0.1",
            "ZADD 0.1 a",
            "ZINCRBY 0.2 a",
            "ttl 60 ZINCRBY inf a",
            "ZINCRBY -inf a",
            "ZPOPMIN",
            "LPUSH a b",
            "ttl 60 RPUSH c",
            "LPOP",
        ],
    };
    [own, &["delete", "expire 60", "expire 90000"]].concat()
}

/// Writes that an application repeats on one key. `{}` stands for a new name in each round.
struct WritePattern {
    writes: &'static [&'static str],
    rounds: usize,
    name_bytes: usize,
    pause_ms: u64,
}

fn habits_of(kind: ValueKind) -> Vec<WritePattern> {
    let habit = |writes| WritePattern {
        writes,
        rounds: 600,
        name_bytes: 10,
        pause_ms: 1_000,
    };
    match kind {
        ValueKind::MultiValue | ValueKind::Lww => vec![
            habit(&["put {}", "delete"]),
            habit(&["ttl 1 put {}"]),
            habit(&["put {}", "expire 86400"]),
        ],
        ValueKind::Counter => vec![
            habit(&["ttl 1 count"]),
            habit(&["ttl 86400 count", "expire 1"]),
            WritePattern {
                rounds: 3_000,
                pause_ms: 30 * MINUTE_MS,
                ..habit(&["count", "delete"])
            },
        ],
        ValueKind::Set => vec![
            habit(&["add {}", "remove {}"]),
            habit(&["add a", "expire 86400", "remove a"]),
            habit(&["ttl 86400 add a", "remove a"]),
            habit(&["ttl 1 add {}"]),
        ],
        ValueKind::Map => vec![
            habit(&["assign {}_register", "remove {}_register"]),
            WritePattern {
                rounds: 1_200,
                name_bytes: 240,
                ..habit(&["count {}_counter", "remove {}_counter"])
            },
        ],
        ValueKind::Redis => vec![
            habit(&["SET {}", "DEL"]),
            habit(&["INCR", "PEXPIRE 500"]),
            habit(&["HINCRBY {} 1", "HDEL {}"]),
            habit(&["HSET stays 1", "HINCRBY {} 1", "HDEL {}"]),
            habit(&["ttl 86400 HINCRBY {} 1", "HDEL {}"]),
            habit(&["SADD a", "EXPIRE 86400", "SREM a"]),
            habit(&["ttl 86400 SADD a", "SREM a"]),
            habit(&["DEL", "SADD {}", "SREM {}"]),
            habit(&["INCRBYFLOAT 0.1"]),
            habit(&["ZADD 1 {}", "EXPIRE 86400", "ZREMRANGEBYSCORE 0 1"]),
            habit(&["ZADD 1 {}", "ZREMRANGEBYRANK 0 -11", "EXPIRE 60"]),
            habit(&["ZADD 1 stays", "ZINCRBY 0.5 {}", "ZPOPMIN"]),
            habit(&["LPUSH {}", "LTRIM 0 9", "EXPIRE 60"]),
            habit(&["ttl 86400 RPUSH {}", "LPOP"]),
            WritePattern {
                name_bytes: 1_000,
                ..habit(&["HINCRBY {} 1", "HDEL {}"])
            },
            WritePattern {
                rounds: 16,
                name_bytes: 4_000_000,
                ..habit(&["HINCRBY {} 1", "HDEL {}"])
            },
        ],
    }
}

/// The most bytes that a record of small values may take for what clients do not see.
fn hidden_bytes_max(kind: ValueKind) -> usize {
    match kind {
        ValueKind::MultiValue | ValueKind::Lww => 1 << 10,
        ValueKind::Counter | ValueKind::Set | ValueKind::Map => 192 << 10,
        ValueKind::Redis => 40 << 10,
    }
}

/// The write that a line describes. `ttl` stands for the time to live of the bucket, in seconds.
fn write_of(line: &str, now_ms: u64) -> Write {
    let after = |seconds: &str, rule| ExpiryUpdate {
        at_ms: Some(now_ms + seconds.parse::<u64>().unwrap() * 1_000),
        rule,
    };
    let (expiry, line) = match line.strip_prefix("ttl ").and_then(|l| l.split_once(' ')) {
        Some((seconds, line)) => (Some(after(seconds, ExpiryRule::IfNew)), line),
        None => (None, line),
    };
    let change = |operation| {
        Action::Change(OperationBatch {
            operations: vec![operation],
            expiry,
            ..OperationBatch::default()
        })
    };
    let elements = |add, remove| change(Operation::Change { add, remove });
    let action = match line.split_once(' ').unwrap_or((line, "")) {
        ("put", text) => Action::Put(vec![NewValue {
            payload: Bytes::from(format!("text {text}")),
            expiry: expiry.unwrap_or_default(),
        }]),
        ("delete", _) => Action::Delete,
        ("expire", seconds) => Action::Expire(after(seconds, ExpiryRule::Set)),
        ("count", "") => change(Operation::Increment(1)),
        ("count", field) => change(at(&[field], Operation::Increment(1))),
        ("assign", field) => change(at(&[field], Operation::Assign(now_ms.to_string()))),
        ("add", name) => elements(vec![name.to_owned()], vec![]),
        ("remove", name) => elements(vec![], vec![name.to_owned()]),
        _ => change(command(line)),
    };
    Write {
        action,
        context: None,
    }
}

/// Three replicas of one key. Each step checks the laws.
struct ReplicatedKey {
    kind: ValueKind,
    replicas: [Replica; 3],
    /// The changes that have not reached all replicas yet.
    under_way: Vec<Record>,
    now_ms: u64,
    scrubbed_ms: u64,
}

impl ReplicatedKey {
    fn new(kind: ValueKind) -> ReplicatedKey {
        let mut replicas = [1, 2, 3].map(Replica::new);
        for replica in &mut replicas {
            replica.limits.bytes_max = 8 << 20;
            replica.limits.value_bytes_max = 8 << 20;
        }
        ReplicatedKey {
            kind,
            replicas,
            under_way: Vec::new(),
            now_ms: START_MS,
            scrubbed_ms: START_MS,
        }
    }

    /// Makes a write at one replica. Returns how many bytes are hidden there afterwards.
    fn write(&mut self, at: usize, line: &str) -> usize {
        let replica = &mut self.replicas[at];
        let write = write_of(line, self.now_ms);
        let read = if write.needs_read() {
            replica.record.clone()
        } else {
            Record::new()
        };
        let change = replica.change(self.kind, &write, &read, self.now_ms);
        self.under_way.push(change.unwrap().record);
        let record = &replica.record;
        let shown = self.kind.rules().visible_dots(record, self.now_ms).unwrap();
        let size = |dot| record.find(dot).unwrap().payload.len() + HEAD_BYTES;
        let shown_bytes: usize = shown.into_iter().map(size).sum();
        let hidden = record.encode().len().saturating_sub(shown_bytes);
        let kind = self.kind;
        assert!(hidden <= hidden_bytes_max(kind), "{kind:?}: {hidden} bytes");
        hidden
    }

    /// Delivers all changes, to each replica in another order. Prunes if a scrub is due.
    fn meet(&mut self) {
        for replica in &mut self.replicas {
            self.under_way.iter().for_each(|one| replica.merge(one));
            self.under_way.reverse();
            let half = self.under_way.len() / 2;
            self.under_way.rotate_left(half);
        }
        self.under_way.clear();
        for replica in &self.replicas[1..] {
            assert_eq!(replica.record.live(), self.replicas[0].record.live());
        }
        if self.now_ms >= self.scrubbed_ms + SCRUB_MS {
            self.prune();
        }
    }

    fn prune(&mut self) {
        self.scrubbed_ms = self.now_ms;
        let before = self.replicas[0].record.clone();
        let removal = self.kind.rules().pruning_delta(&before, self.now_ms);
        for replica in &mut self.replicas {
            replica.merge(&removal);
        }
        for later_ms in [0, 1, MINUTE_MS, HOUR_MS, 60 * HOUR_MS] {
            let shown = |record: &Record| -> Option<VisibleValue> {
                let shown = self
                    .kind
                    .rules()
                    .show(record, self.now_ms + later_ms)
                    .unwrap();
                let mut content = shown?.content;
                // Pruning may remove an invisible item that expires first.
                if let VisibleValue::Crdt(_, expiry) = &mut content {
                    expiry.partial_ms = None;
                }
                Some(content)
            };
            let after = &self.replicas[0].record;
            assert_eq!(shown(after), shown(&before), "{later_ms} ms later");
        }
    }
}

fn check_random_histories(kind: ValueKind) {
    let pauses = select(&[0, 0, 1, 70_000, 7 * HOUR_MS, 50 * HOUR_MS]);
    let steps = vec((pauses, 0..3_usize, any::<Index>(), any::<bool>()), 1..25);
    let config = ProptestConfig {
        cases: 1_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let writes = writes_of(kind);
    proptest!(config, |(steps in steps)| {
        let mut key = ReplicatedKey::new(kind);
        for (pause_ms, at, write, meets) in steps {
            key.now_ms += pause_ms;
            key.write(at, write.get::<&str>(&writes));
            if meets {
                key.meet();
            }
        }
        key.meet();
        key.prune();
    });
}

/// The record must be no larger in the second half of the rounds than in the first one.
fn check_habit(kind: ValueKind, habit: &WritePattern) {
    let mut key = ReplicatedKey::new(kind);
    let mut most = [0, 0];
    let padding = "x".repeat(habit.name_bytes - 5);
    for round in 0..habit.rounds {
        key.now_ms += habit.pause_ms;
        let name = format!("{padding}{round:05}");
        for line in habit.writes {
            let hidden = key.write(round % 3, &line.replace("{}", &name));
            let half = 2 * round / habit.rounds;
            most[half] = most[half].max(hidden);
            key.meet();
        }
    }
    key.prune();
    // Numbers get longer with time.
    let allowed = most[0] + most[0] / 4 + 16;
    assert!(most[1] <= allowed, "{kind:?} {:?}: {most:?}", habit.writes);
}

/// A replica is away, so nothing is purged or pruned. Only a live item may separate two tombstone
/// intervals of an actor.
fn check_habit_during_an_outage(kind: ValueKind, habit: &WritePattern) {
    let mut key = ReplicatedKey::new(kind);
    for round in 0..60 {
        key.now_ms += habit.pause_ms;
        key.scrubbed_ms = key.now_ms;
        for line in habit.writes {
            key.replicas[round % 2].write_other_keys(1_000);
            key.write(round % 2, &line.replace("{}", &round.to_string()));
            key.meet();
            let record = &key.replicas[0].record;
            let tombstones = record.tombstones();
            let allowed = tombstones.actors() + record.live().len();
            assert!(
                tombstones.interval_count() <= allowed,
                "{kind:?} {:?}: {tombstones:?}",
                habit.writes
            );
        }
    }
}

macro_rules! laws_hold {
    ($($(#[$attribute:meta])* $name:ident: $kind:expr,)*) => {$(
        #[test]
        $(#[$attribute])*
        fn $name() {
            check_random_histories($kind);
            for habit in habits_of($kind) {
                check_habit($kind, &habit);
                check_habit_during_an_outage($kind, &habit);
            }
        }
    )*};
}

laws_hold! {
    for_multi_value: ValueKind::MultiValue,
    for_lww_values: ValueKind::Lww,
    #[ignore = "slow"]
    for_counters: ValueKind::Counter,
    #[ignore = "slow"]
    for_sets: ValueKind::Set,
    #[ignore = "slow"]
    for_maps: ValueKind::Map,
    #[ignore = "slow"]
    for_redis_values: ValueKind::Redis,
}

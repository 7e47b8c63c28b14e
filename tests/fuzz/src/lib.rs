//! Shared by the targets for binary formats: a heap limit, a mutator, seeds and sample records.

use std::alloc::System;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::LazyLock;

use bytes::Bytes;
use cap::Cap;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
use quorate_crdt::{
    Action, CausalContext, ExpiryUpdate, KeyCommand, Limits, NewValue, Operation, OperationBatch,
    SyncState, ValueKind, Write, WriteContext, json,
};
use quorate_protocol::{Value, encode_value};

/// Aborts a target that allocates more than 64 MiB for its few KiB of input. libFuzzer's
/// `-malloc_limit_mb` has no effect without a sanitizer, and its `-rss_limit_mb` misses memory that
/// is reserved but never written.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, 64 << 20);

/// The wall-clock time of all reads and writes.
pub const NOW_MS: u64 = 1_800_000_000_000;

/// Adds valid inputs to the corpus in `FUZZ_CORPUS`, if that is set. Call it in a target's `init`,
/// which runs before libFuzzer reads the corpus.
pub fn write_seeds(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let Some(corpus) = std::env::var_os("FUZZ_CORPUS").map(PathBuf::from) else {
        return;
    };
    for (number, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).unwrap();
    }
}

/// Extreme numbers and lengths, as LEB128 and as MessagePack.
const EXTREMES: [&[u8]; 8] = [
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\x0f",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xce\xff\xff\xff\xff",
    b"\xcd\xff\xff",
    b"\xdd\x0f\xff\xff\xff",
    b"\xc6\x0f\xff\xff\xff",
];

/// Mutates the first `size` bytes of `data`, and returns the new size. One in eight mutations
/// replaces up to three bytes by an extreme number. libFuzzer's own mutations rarely widen a
/// variable-length number without corrupting the field after it.
pub fn mutate(data: &mut [u8], size: usize, size_max: usize, seed: u32) -> usize {
    let mut choices = seed as usize;
    let mut choose = |count: usize| {
        let choice = choices % count;
        choices /= count;
        choice
    };
    if size > 0 && choose(8) == 0 {
        let extreme = EXTREMES[choose(EXTREMES.len())];
        let start = choose(size);
        let end = size.min(start + 1 + choose(3));
        let mutated = [&data[..start], extreme, &data[end..size]].concat();
        if mutated.len() <= size_max {
            data[..mutated.len()].copy_from_slice(&mutated);
            return mutated.len();
        }
    }
    libfuzzer_sys::fuzzer_mutate(data, size, size_max)
}

/// Decodes `bytes`. If they are valid, checks that the value survives a round trip, and returns it.
pub fn round_trip<T: PartialEq + Debug, E: Debug>(
    bytes: &Bytes,
    decode: impl Fn(&Bytes) -> Result<T, E>,
    encode: impl Fn(&T) -> Bytes,
) -> Option<T> {
    let value = decode(bytes).ok()?;
    assert_eq!(decode(&encode(&value)).unwrap(), value);
    Some(value)
}

/// A valid record of one value kind.
pub struct Sample {
    pub kind: ValueKind,
    pub record: Record,
    /// The actions that created the record.
    pub actions: Vec<Action>,
}

/// Records of every value kind and every record format.
pub static SAMPLES: LazyLock<Vec<Sample>> = LazyLock::new(|| {
    let expire = Action::Expire(ExpiryUpdate {
        at_ms: Some(NOW_MS + 60_000),
        ..ExpiryUpdate::default()
    });
    let many = Operation::Change {
        add: ('a'..='t').map(String::from).collect(),
        remove: Vec::new(),
    };
    let set = vec![change(many), update(r#"{"remove": ["b"]}"#)];
    let expiring_set = [set.clone(), vec![expire.clone()]].concat();
    let bounded = Operation::BoundedIncrement {
        by: -2,
        bound: quorate_crdt::Bound::Min(0),
    };
    let counter = vec![change(Operation::Increment(5)), change(bounded)];
    let map = vec![
        update(r#"{"update": {"a_counter": {"increment": 3}, "b_set": {"add": ["x", "y"]}}}"#),
        update(r#"{"update": {"c_map": {"update": {"d_counter": {"increment": 1}}}}}"#),
        update(r#"{"remove": ["a_counter"]}"#),
    ];
    let redis = |lines: &[&str]| {
        let actions = lines.iter().map(|line| command(line)).collect();
        Sample::new(ValueKind::Redis, actions)
    };
    vec![
        Sample::new(ValueKind::MultiValue, vec![put("milk"), put("eggs")]),
        Sample::new(ValueKind::Lww, vec![put("milk"), expire]),
        Sample::new(ValueKind::Counter, counter),
        Sample::new(ValueKind::Set, set),
        Sample::new(ValueKind::Set, expiring_set),
        Sample::new(ValueKind::Map, map),
        redis(&["SET 1", "INCRBY 2", "EXPIRE 60"]),
        redis(&["HSET a 1 b 2", "HINCRBY a 1"]),
        redis(&["SADD a b", "SREM a"]),
        redis(&["ZADD 1 a 2.5 b"]),
        redis(&["RPUSH a b c", "LPOP"]),
    ]
});

impl Sample {
    fn new(kind: ValueKind, actions: Vec<Action>) -> Sample {
        let mut sample = Sample {
            kind,
            record: Record::new(),
            actions: actions.clone(),
        };
        for action in actions {
            sample.record = sample.write(action, None).expect("a valid write");
        }
        sample
    }

    /// Returns the record after a client's write, or `None` if the write is rejected. Checks that
    /// the new record can be stored and read.
    pub fn write(&self, action: Action, context: Option<CausalContext>) -> Option<Record> {
        let rules = self.kind.rules();
        if !rules.supports(&action) {
            return None;
        }
        let mut clock = self.record.context().removed();
        clock.join(self.record.tombstones());
        let inputs = WriteContext {
            own: &self.record,
            read: &self.record,
            must_carry_read: false,
            is_conditional: false,
            clock: &clock,
            marks_absent: false,
            sync_state: SyncState::SYNCED,
            stores_write_times: true,
            actor: None,
            now_ms: NOW_MS,
            random: 0,
            not_before_ms: 0,
            limits: Limits::default(),
        };
        let mut next_dot = dots_after(&clock);
        let change = rules.change(&Write { action, context }, inputs, &mut next_dot);
        let mut record = self.record.clone();
        record.merge(&change.ok()?.record);
        assert_eq!(Record::decode(&record.encode()).unwrap(), record);
        rules.show(&record, NOW_MS).unwrap();
        Some(record)
    }
}

/// Returns a generator of the dots that follow those in `clock`.
fn dots_after(clock: &DotSet) -> impl FnMut() -> DotRange {
    let actor = Actor(7);
    let used = clock.intervals(actor).and_then(|intervals| intervals.max());
    let mut counter = used.unwrap_or(0);
    move || {
        counter += 1;
        DotRange::single(Dot { actor, counter })
    }
}

/// Returns the action that applies one operation.
pub fn change(operation: Operation) -> Action {
    Action::Change(OperationBatch {
        operations: vec![operation],
        ..OperationBatch::default()
    })
}

fn put(text: &'static str) -> Action {
    Action::Put(vec![NewValue {
        payload: encode_value(&Value::new(text)),
        expiry: ExpiryUpdate::default(),
    }])
}

fn update(body: &str) -> Action {
    let body = serde_json::from_str(body).unwrap();
    change(json::Request::from_json(&body).unwrap().operation)
}

fn command(line: &str) -> Action {
    change(Operation::Redis(KeyCommand::parse(line).unwrap()))
}

//! A fuzzing client that combines request options and bucket properties at random.
//!
//! Runs in a quarter of the seeds. The client is open-loop and has no model of the expected values,
//! so only general invariants are checked: those in `checkers/responses.rs`, and replica
//! convergence.

use quorate_crdt::{Bound, Operation};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, ExpirySpec, Get, KeyWrite, ListRequest, NewValue,
    Options, PropertyChanges, Quorum, Request, Value, Write,
};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use crate::random::stream;
use crate::requests::{draw_timeout_ms, header_with_timeout, set_bucket};
use crate::types::KINDS;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;

/// The first caller id of this workload.
const CALLERS: u64 = 1 << 45;
/// The number of keys per bucket. If the buckets set `group_by`, all keys form one group.
const KEYS: u32 = 6;

/// The fuzzing client.
pub(crate) struct Fuzzer {
    rng: ChaCha12Rng,
    /// The mean time between two requests, in microseconds.
    gap_us: u64,
    /// The properties of each bucket.
    buckets: Vec<PropertyChanges>,
    sent: u64,
}

fn bucket_name(kind: BucketKind) -> String {
    format!("any-{kind}")
}

fn key(number: u32) -> String {
    format!("any-{number}")
}

fn draw_quorum(rng: &mut ChaCha12Rng) -> Option<Quorum> {
    let all = [
        Quorum::Count(1),
        Quorum::Count(2),
        Quorum::Majority,
        Quorum::All,
        Quorum::Local,
        Quorum::Each,
    ];
    rng.random_bool(0.2)
        .then(|| *all.choose(rng).expect("some"))
}

fn draw_expiry(rng: &mut ChaCha12Rng) -> Option<ExpirySpec> {
    let ms = rng.random_range(1_000..5_000);
    let all = [
        ExpirySpec::Ms(ms),
        ExpirySpec::MsIfNew(ms),
        ExpirySpec::MsAtLeast(ms),
        ExpirySpec::Unlimited,
    ];
    rng.random_bool(0.4)
        .then(|| *all.choose(rng).expect("some"))
}

fn draw_options(rng: &mut ChaCha12Rng) -> Options {
    Options {
        r: draw_quorum(rng),
        w: draw_quorum(rng),
        pr: draw_quorum(rng),
        pw: draw_quorum(rng),
        dw: draw_quorum(rng),
        sloppy: [None, Some(true), Some(false)][rng.random_range(0..3)],
        return_body: rng.random_bool(0.5),
        explain: rng.random_bool(0.1),
        before_write: rng.random_bool(0.1),
        allow_oversized: rng.random_bool(0.1),
        ..Options::default()
    }
}

impl Fuzzer {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64, copies: u8) -> Option<Self> {
        let mut rng = stream(seed, 3);
        if !rng.random_bool(0.25) {
            return None;
        }
        // Use one `n` for all buckets, because a write can span buckets only if they have the same
        // `n` and `group_by`. Never go below the default, where one disk failure could lose a value
        // permanently.
        let n = [None, Some(copies), Some(copies + 1)][rng.random_range(0..3)];
        let group_by = rng.random_bool(0.7).then(|| "-".to_owned());
        let properties = |kind| PropertyChanges {
            kind: Some(kind),
            n,
            w: draw_quorum(&mut rng),
            max_siblings: [None, Some(2)][rng.random_range(0..2)],
            ttl: draw_expiry(&mut rng)
                .filter(|ttl| matches!(ttl, ExpirySpec::Ms(_) | ExpirySpec::Unlimited)),
            local_conditions: rng.random_bool(0.2).then_some(true),
            group_by: group_by.clone(),
            ..PropertyChanges::default()
        };
        Some(Fuzzer {
            buckets: KINDS.into_iter().map(properties).collect(),
            gap_us: [50_000, 300_000][rng.random_range(0..2)],
            sent: 0,
            rng,
        })
    }

    /// Draws an operation on a counter, set or map.
    fn draw_crdt_operation(&mut self, kind: BucketKind) -> Operation {
        let rng = &mut self.rng;
        let text = format!("v{}", rng.random_range(0..20));
        let increment = match rng.random_range(0..3) {
            0 => Operation::BoundedIncrement {
                by: -1,
                bound: Bound::Min(0),
            },
            _ => Operation::Increment(rng.random_range(-1..5)),
        };
        let (add, remove) = if rng.random_bool(0.7) {
            (vec![text.clone()], Vec::new())
        } else {
            (Vec::new(), vec![text.clone()])
        };
        match kind {
            BucketKind::Counter => increment,
            BucketKind::Set => Operation::Change { add, remove },
            _ => {
                let (field, change) = match rng.random_range(0..4) {
                    0 => ("hits_counter", increment),
                    1 => ("tags_set", Operation::Change { add, remove }),
                    2 => ("on_flag", Operation::Flag(rng.random_bool(0.7))),
                    _ => ("name_register", Operation::Assign(text)),
                };
                Operation::Update {
                    update: [(field.parse().expect("a field"), change)].into(),
                    remove: Vec::new(),
                }
            }
        }
    }

    fn draw_action(&mut self, kind: BucketKind) -> Action {
        let expiry = draw_expiry(&mut self.rng);
        match self.rng.random_range(0..10) {
            0 => Action::Delete,
            1 => Action::Expire(expiry.unwrap_or(ExpirySpec::Ms(2_000))),
            _ if kind.is_crdt() => {
                let count = [1, 1, 2, 3][self.rng.random_range(0..4)];
                Action::Change(Change {
                    operations: (0..count)
                        .map(|_| self.draw_crdt_operation(kind).encode())
                        .collect(),
                    op_id: None,
                    retry: false,
                    lifetime: expiry,
                })
            }
            _ => {
                let value = Value::new(vec![b'v'; self.rng.random_range(1..1_000)]);
                let has_two = kind == BucketKind::MultiValue && self.rng.random_bool(0.1);
                Action::Put(vec![
                    NewValue {
                        value,
                        lifetime: expiry
                    };
                    if has_two { 2 } else { 1 }
                ])
            }
        }
    }

    fn draw_write(&mut self, kind: BucketKind, key: String) -> KeyWrite {
        let conditions = [Condition::Absent, Condition::Present, Condition::Unchanged];
        let is_conditional = self.rng.random_bool(0.2);
        let condition = conditions.choose(&mut self.rng).cloned();
        KeyWrite {
            condition: if is_conditional { condition } else { None },
            ..KeyWrite::new(bucket_name(kind), key, self.draw_action(kind))
        }
    }

    fn draw_request(&mut self) -> Request {
        let options = draw_options(&mut self.rng);
        let kind = *KINDS.choose(&mut self.rng).expect("some");
        let bucket = bucket_name(kind);
        let number = self.rng.random_range(0..KEYS);
        let name = key(number);
        let other = key(self.rng.random_range(0..KEYS));
        match self.rng.random_range(0..20) {
            // The first requests create the buckets.
            choice if choice == 0 || self.sent < 10 => {
                let index = self.sent as usize % self.buckets.len();
                let properties = self.buckets[index].clone();
                set_bucket(bucket_name(properties.kind.expect("a kind")), properties)
            }
            1 => Request::List(ListRequest {
                bucket,
                start: self.rng.random_bool(0.5).then_some(name),
                end: self.rng.random_bool(0.5).then_some(other),
                reverse: self.rng.random_bool(0.5),
                limit: self.rng.random_range(1..=KEYS),
                bytes_max: [0, 500][self.rng.random_range(0..2)],
                values: self.rng.random_bool(0.5),
                options,
                ..ListRequest::default()
            }),
            2..5 => Request::Get(Get::new(bucket, name, options)),
            choice => {
                // Some writes change several keys, and some of those are in two buckets.
                let count_max = if choice < 10 { KEYS } else { 1 };
                let count = self.rng.random_range(1..=count_max);
                let mut kinds = [kind; 2];
                if choice < 8 {
                    kinds[1] = *KINDS.choose(&mut self.rng).expect("some");
                }
                let keys = (0..count).map(|i| {
                    let kind = kinds[i as usize % 2];
                    self.draw_write(kind, key((number + i) % KEYS))
                });
                Request::Write(Write {
                    keys: keys.collect(),
                    options,
                })
            }
        }
    }
}

impl Workload for Fuzzer {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing {
            return;
        }
        let request = self.draw_request();
        self.sent += 1;
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let header = header_with_timeout(draw_timeout_ms(&mut self.rng));
        let gap = self.rng.random_range(0..2 * self.gap_us);
        world.schedule(gap, Event::Begin(CALLERS, client));
        world.submit(node, CALLERS + self.sent, header, request);
    }

    fn keys(&self) -> Vec<(String, String)> {
        KINDS
            .into_iter()
            .flat_map(|kind| (0..KEYS).map(move |i| (bucket_name(kind), key(i))))
            .collect()
    }
}

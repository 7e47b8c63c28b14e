//! A fuzzing client, which combines the options of requests and of buckets at random.
//!
//! A quarter of the seeds have this client. It sends requests without waiting for the responses. It
//! does not know which values the responses must show. So only general rules are checked: the rules
//! in `checkers/responses.rs`, and that replicas converge.

use quorate_crdt::{Bound, Operation};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, ExpirySpec, Get, KeyWrite, ListRequest, NewValue,
    Options, PropertyChanges, Quorum, Request, Value, Write,
};
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use crate::random::stream;
use crate::requests::{draw_timeout_ms, set_bucket, within};
use crate::types::KINDS;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;

/// The lowest caller id of these requests.
const CALLERS: u64 = 1 << 45;
/// The number of keys in each bucket. All keys of all buckets are one group, if the buckets have
/// groups.
const KEYS: u32 = 6;

/// The client of all combinations.
pub(crate) struct Fuzzer {
    rng: ChaCha12Rng,
    /// The mean time between two requests, in microseconds.
    gap_us: u64,
    /// The properties of each bucket.
    buckets: Vec<PropertyChanges>,
    sent: u64,
}

fn bucket_of(kind: BucketKind) -> String {
    format!("any-{kind}")
}

fn key(number: u32) -> String {
    format!("any-{number}")
}

fn quorum(rng: &mut ChaCha12Rng) -> Option<Quorum> {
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

fn lifetime(rng: &mut ChaCha12Rng) -> Option<ExpirySpec> {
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

fn options(rng: &mut ChaCha12Rng) -> Options {
    Options {
        r: quorum(rng),
        w: quorum(rng),
        pr: quorum(rng),
        pw: quorum(rng),
        dw: quorum(rng),
        sloppy: [None, Some(true), Some(false)][rng.random_range(0..3)],
        return_body: rng.random_bool(0.5),
        explain: rng.random_bool(0.1),
        before_write: rng.random_bool(0.1),
        allow_oversized: rng.random_bool(0.1),
        ..Options::default()
    }
}

impl Fuzzer {
    /// Creates the client, if the seed has it.
    pub(crate) fn draw(seed: u64, copies: u8) -> Option<Self> {
        let mut rng = stream(seed, 3);
        if !rng.random_bool(0.25) {
            return None;
        }
        // One write can change keys in several buckets only if these two are equal.
        // With fewer copies, a disk that loses data could lose a value permanently.
        let n = [None, Some(copies), Some(copies + 1)][rng.random_range(0..3)];
        let group_by = rng.random_bool(0.7).then(|| "-".to_owned());
        let properties = |kind| PropertyChanges {
            kind: Some(kind),
            n,
            w: quorum(&mut rng),
            max_siblings: [None, Some(2)][rng.random_range(0..2)],
            ttl: lifetime(&mut rng)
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

    /// An operation on a counter, a set or a map.
    fn operation(&mut self, kind: BucketKind) -> Operation {
        let rng = &mut self.rng;
        let text = format!("v{}", rng.random_range(0..20));
        let increment = match rng.random_range(0..3) {
            0 => Operation::BoundedIncrement {
                by: -1,
                bound: Bound::Min(0),
            },
            _ => Operation::Increment(rng.random_range(-1..5)),
        };
        let elements = if rng.random_bool(0.7) {
            (vec![text.clone()], Vec::new())
        } else {
            (Vec::new(), vec![text.clone()])
        };
        let (add, remove) = elements;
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

    fn action(&mut self, kind: BucketKind) -> Action {
        let lifetime = lifetime(&mut self.rng);
        match self.rng.random_range(0..10) {
            0 => Action::Delete,
            1 => Action::Expire(lifetime.unwrap_or(ExpirySpec::Ms(2_000))),
            _ if kind.is_crdt() => {
                let many = [1, 1, 2, 3][self.rng.random_range(0..4)];
                Action::Change(Change {
                    operations: (0..many).map(|_| self.operation(kind).encode()).collect(),
                    op_id: None,
                    retry: false,
                    lifetime,
                })
            }
            _ => {
                let value = Value::new(vec![b'v'; self.rng.random_range(1..1_000)]);
                let has_two = kind == BucketKind::MultiValue && self.rng.random_bool(0.1);
                Action::Put(vec![
                    NewValue { value, lifetime };
                    if has_two { 2 } else { 1 }
                ])
            }
        }
    }

    fn write(&mut self, kind: BucketKind, key: String) -> KeyWrite {
        let conditions = [Condition::Absent, Condition::Present, Condition::Unchanged];
        let is_conditional = self.rng.random_bool(0.2);
        let condition = conditions.choose(&mut self.rng).cloned();
        KeyWrite {
            condition: condition.filter(|_| is_conditional),
            ..KeyWrite::new(bucket_of(kind), key, self.action(kind))
        }
    }

    /// Draws the next request.
    fn next(&mut self) -> Request {
        let options = options(&mut self.rng);
        let kind = *KINDS.choose(&mut self.rng).expect("some");
        let (bucket, number) = (bucket_of(kind), self.rng.random_range(0..KEYS));
        let name = key(number);
        let other = key(self.rng.random_range(0..KEYS));
        match self.rng.random_range(0..20) {
            // The first requests create the buckets.
            action if action == 0 || self.sent < 10 => {
                let at = self.sent as usize % self.buckets.len();
                let properties = self.buckets[at].clone();
                set_bucket(bucket_of(properties.kind.expect("a kind")), properties)
            }
            1 => Request::List(ListRequest {
                bucket,
                start: Some(name).filter(|_| self.rng.random_bool(0.5)),
                end: Some(other).filter(|_| self.rng.random_bool(0.5)),
                reverse: self.rng.random_bool(0.5),
                limit: self.rng.random_range(1..=KEYS),
                bytes_max: [0, 500][self.rng.random_range(0..2)],
                values: self.rng.random_bool(0.5),
                options,
                ..ListRequest::default()
            }),
            2..5 => Request::Get(Get::new(bucket, name, options)),
            action => {
                // Some writes change several keys, and some of those are in two buckets.
                let many = if action < 10 { KEYS } else { 1 };
                let many = self.rng.random_range(1..=many);
                let mut kinds = [kind; 2];
                if action < 8 {
                    kinds[1] = *KINDS.choose(&mut self.rng).expect("some");
                }
                let keys = (0..many).map(|i| {
                    let kind = kinds[i as usize % 2];
                    self.write(kind, key((number + i) % KEYS))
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
        let request = self.next();
        self.sent += 1;
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let header = within(draw_timeout_ms(&mut self.rng));
        let gap = self.rng.random_range(0..2 * self.gap_us);
        world.schedule(gap, Event::Begin(CALLERS, client));
        world.submit(node, CALLERS + self.sent, header, request);
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys = |kind| (0..KEYS).map(move |i| (bucket_of(kind), key(i)));
        KINDS.into_iter().flat_map(keys).collect()
    }
}

//! Values that expire in buckets of the kinds `counter`, `set` and `lww`.
//!
//! A third of the seeds have this workload. A single client sends requests without waiting for the
//! responses:
//!
//! - It increments counters that live for a second, like rate limiters. A counter must never show
//!   an increment that is older than that.
//! - It changes and deletes sets, other counters and `lww` values, and changes their expiry times.
//!   What was written to stay, or was extended to years, must still be there at the end. Everything
//!   else must be gone.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_crdt::{Operation, Timestamp, Value, lww};
use quorate_protocol::{
    Action, BucketId, BucketKind, Change, ExpirySpec, KeyContent, KeyResponse, KeyWrite, Message,
    NewValue, Options, Quorum, ReplicaRequest, Request, Response, decode_value,
};
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use super::{CREATE_US, age_ms, is_long_over};
use crate::clients::{SKEW_US, YEARS_MS};
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, of_kind, set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Observation, Workload};
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The lowest caller id of these requests.
const CALLERS: u64 = 1 << 46;
const KINDS: [BucketKind; 3] = [BucketKind::Counter, BucketKind::Set, BucketKind::Lww];
/// The beginning of the keys of the counters that limit a rate.
const LIMITER: &str = "limiter-";
/// The time to live of a value that expires while the seed runs, in milliseconds.
const TTL_MS: u64 = 1_000;
/// How long the client uses a key, in microseconds.
const KEY_US: u64 = 8_000_000;
/// How long the client continues after the faults, in microseconds.
const AFTER_FAULTS_US: u64 = 10_000_000;
/// The same two times in a long seed. Nodes also keep expired values for so long in such a seed.
pub(crate) const LONG_US: u64 = 3_600_000_000;

/// Whether the client uses the same keys for an hour in this seed. So records that grow with each
/// value that has expired become large.
pub(crate) fn is_long(seed: u64) -> bool {
    seed % 200 == 17
}

/// An operation and its observed result.
#[derive(Debug, Default)]
struct Op {
    kind: BucketKind,
    /// The element or the text that it writes, or the id of an increment. `None` if it changes the
    /// expiry time or deletes the value.
    adds: Option<String>,
    /// Whether it deletes the value.
    deletes: bool,
    /// Whether the value may live for years because of this request.
    lasts: bool,
    shown: Option<Value>,
}

/// The client of values that expire.
pub(crate) struct ExpiryWorkload {
    rng: ChaCha12Rng,
    sloppy: bool,
    /// The mean time between two requests, in microseconds.
    gap_us: u64,
    /// How long the client uses a key, in microseconds.
    key_us: u64,
    /// How long the client continues after the faults, in microseconds.
    after_faults_us: u64,
    log: Log<Op>,
    /// The highest timestamp that nodes have replicated for each `lww` key. The dot breaks ties.
    highest: BTreeMap<(BucketId, Bytes), (Timestamp, Dot)>,
    /// The `lww` values that were replicated after a write with a higher timestamp.
    outranked: BTreeSet<Bytes>,
}

fn bucket_of(kind: BucketKind) -> String {
    format!("expiring-{kind}")
}

/// The value in a response, and when it expires. `None` if there is no value.
fn shown(response: &Response) -> Option<(Value, Option<u64>)> {
    let Ok(KeyResponse::Found(content)) = response.clone().of_key() else {
        return None;
    };
    match content {
        KeyContent::Crdt(crdt) => Some((Value::decode(&crdt.value).ok()?, crdt.expires_ms)),
        KeyContent::Values { siblings, .. } => {
            let found = siblings.first()?;
            let text = String::from_utf8_lossy(&found.value.data).into_owned();
            Some((Value::Register(text), found.expires_ms))
        }
    }
}

impl ExpiryWorkload {
    /// Creates the client, if the seed has this workload.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, 2);
        let is_long = is_long(seed);
        (rng.random_bool(1.0 / 3.0) || is_long).then(|| ExpiryWorkload {
            sloppy: rng.random_bool(0.3),
            gap_us: if is_long {
                400_000
            } else {
                [30_000, 200_000][rng.random_range(0..2)]
            },
            key_us: if is_long { 2 * LONG_US } else { KEY_US },
            after_faults_us: if is_long { LONG_US } else { AFTER_FAULTS_US },
            log: Log::new(CALLERS),
            highest: BTreeMap::new(),
            outranked: BTreeSet::new(),
            rng,
        })
    }

    /// The keys that were written, with the kinds of their buckets.
    fn written(&self) -> BTreeSet<(BucketKind, String)> {
        let sent = self.log.sent.iter().filter(|sent| !sent.key.is_empty());
        sent.map(|sent| (sent.op.kind, sent.key.clone())).collect()
    }

    /// A request that creates a bucket, if one is missing.
    fn create(&self) -> Option<(String, Op, Request)> {
        let is_created = |kind| {
            self.log
                .on("")
                .any(|sent| sent.op.kind == kind && sent.is_done())
        };
        let kind = KINDS.into_iter().find(|kind| !is_created(*kind))?;
        let request = set_bucket(bucket_of(kind), of_kind(kind));
        Some((String::new(), Op::new(kind), request))
    }

    /// Draws the next request.
    fn next(&mut self, now: u64) -> (String, Op, Request) {
        let rng = &mut self.rng;
        let (number, id) = (now / self.key_us, self.log.sent.len());
        let may_last = number % 2 == 1;
        let kind = KINDS[rng.random_range(0..3)];
        let mut options = Options {
            sloppy: Some(self.sloppy),
            return_body: true,
            ..Options::default()
        };
        let (key, mut op) = (format!("{kind}-{number}"), Op::new(kind));
        let text = format!("v{id}");
        if kind == BucketKind::Counter && !may_last {
            op.adds = Some(text);
            let action = add(&op, ExpirySpec::MsIfNew(TTL_MS));
            return write(format!("{LIMITER}{number}"), op, action, options);
        }
        // Most deletes come early, so that much happens to the next value of the key.
        let is_early = now % self.key_us < KEY_US / 4;
        op.deletes = rng.random_bool(if is_early { 0.1 } else { 0.005 });
        if op.deletes {
            return write(key, op, Action::Delete, options);
        }
        op.lasts = may_last && rng.random_bool(0.1);
        // An extension may be lost after two newer values. So if a value may last, there is time
        // for one newer value, and not for two.
        let ttl_ms = if may_last {
            rng.random_range(7 * TTL_MS..9 * TTL_MS)
        } else {
            rng.random_range(TTL_MS..3 * TTL_MS)
        };
        if rng.random_bool(0.5) {
            // A node that is cut off can do this alone.
            let alone = rng.random_bool(0.5).then_some(Quorum::Count(1));
            (options.r, options.w) = (alone, alone);
            let ms = if op.lasts { YEARS_MS } else { ttl_ms };
            let lifetime = if may_last || rng.random_bool(0.5) {
                ExpirySpec::MsAtLeast(ms)
            } else {
                ExpirySpec::Ms(ms)
            };
            return write(key, op, Action::Expire(lifetime), options);
        }
        op.adds = Some(text);
        let lifetime = match (op.lasts, rng.random_bool(0.5)) {
            (true, _) => ExpirySpec::Unlimited,
            (false, true) => ExpirySpec::MsIfNew(ttl_ms),
            (false, false) => ExpirySpec::MsAtLeast(ttl_ms),
        };
        let action = add(&op, lifetime);
        write(key, op, action, options)
    }

    /// Checks the responses to the increments of a limiter. When the first increment sets the
    /// expiry time, and when a node compares it with its own clock, the clock may be wrong.
    fn check_limiter(&self, key: &str, found: &mut Vec<String>) {
        for sent in self.log.on(key) {
            let Some(Value::Counter(count)) = sent.op.shown else {
                continue;
            };
            let counts = |other: &&LoggedRequest<Op>| {
                other.start <= sent.end && other.end + TTL_MS * 1_000 + 2 * SKEW_US >= sent.start
            };
            let possible = self.log.on(key).filter(counts).count();
            if count > possible as i128 {
                found.push(format!(
                    "{key} shows {count} at {}, but there were only {possible} increments since it \
                     must have expired",
                    sent.end
                ));
            }
        }
    }

    /// Checks the value that a key has at rest. `is_kept` says whether no disk lost data.
    fn check_value(&self, key: &str, value: Option<&Value>, is_kept: bool) -> Option<String> {
        let sent = || self.log.on(key);
        if value.is_some() && !sent().any(|sent| sent.op.lasts) {
            return Some(format!(
                "key {key}: at rest it shows {value:?}, which has expired"
            ));
        }
        if !is_kept {
            return None;
        }
        let done = || sent().filter(|sent| sent.is_done());
        let touches: Vec<_> = done()
            .filter(|s| s.op.lasts && s.op.adds.is_none())
            .collect();
        let mut increments = 0;
        for write in done() {
            let Some(text) = &write.op.adds else { continue };
            // An earlier write can win within the clock skew, but only with a higher timestamp.
            let skew_us = if self.outranked.contains(text.as_bytes()) {
                SKEW_US
            } else {
                0
            };
            let is_later = |other: &LoggedRequest<Op>| {
                other.end + skew_us >= write.start && other.start != write.start
            };
            let may_be_replaced = sent().any(|other| match write.op.kind {
                BucketKind::Lww => is_later(other) && (other.op.deletes || other.op.adds.is_some()),
                _ => is_later(other) && other.op.deletes,
            });
            let was_extended = |touch: &&LoggedRequest<Op>| {
                write.end < touch.start && has(touch.op.shown.as_ref(), text)
            };
            let must_be_there = write.op.lasts || touches.iter().any(was_extended);
            if !must_be_there || may_be_replaced {
                continue;
            }
            increments += i128::from(write.op.kind == BucketKind::Counter);
            let is_there = match value {
                Some(Value::Counter(count)) => *count >= increments,
                value => has(value, text),
            };
            if !is_there {
                return Some(format!(
                    "key {key}: at rest it shows {value:?}. But {text} was written from {} to {}, \
                     and to stay for years",
                    write.start, write.end
                ));
            }
        }
        None
    }
}

/// Whether a value contains this element or text.
fn has(value: Option<&Value>, text: &str) -> bool {
    match value {
        Some(Value::Set(elements)) => elements.contains(text),
        Some(Value::Register(register)) => register == text,
        _ => false,
    }
}

impl Op {
    fn new(kind: BucketKind) -> Self {
        Op {
            kind,
            ..Op::default()
        }
    }
}

/// Adds an element or one to a set or counter, or puts a text.
fn add(op: &Op, lifetime: ExpirySpec) -> Action {
    let (text, lifetime) = (op.adds.clone().unwrap_or_default(), Some(lifetime));
    let operation = match op.kind {
        BucketKind::Lww => {
            let value = quorate_protocol::Value::new(text);
            return Action::Put(vec![NewValue { value, lifetime }]);
        }
        BucketKind::Counter => Operation::Increment(1),
        _ => Operation::Change {
            add: vec![text],
            remove: Vec::new(),
        },
    };
    Action::Change(Change {
        operations: vec![operation.encode()],
        op_id: op.adds.clone(),
        retry: false,
        lifetime,
    })
}

fn write(key: String, op: Op, action: Action, options: Options) -> (String, Op, Request) {
    let request = write_one(KeyWrite::new(bucket_of(op.kind), &key, action), options);
    (key, op, request)
}

impl Workload for ExpiryWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        let end = world
            .fault_log
            .clocks_right_from
            .saturating_add(self.after_faults_us);
        if world.now > end || world.stats.has_read_too_much() {
            return;
        }
        let (key, op, request) = self.create().unwrap_or_else(|| self.next(world.now));
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        let gap = self.rng.random_range(0..2 * self.gap_us);
        let gap = if key.is_empty() { CREATE_US } else { gap };
        world.schedule(gap, Event::Begin(CALLERS, client));
        self.log.send(world, node, timeout_ms, key, op, request);
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let found = shown(&responded.response);
        let expires_ms = found.as_ref().and_then(|(_, expires_ms)| *expires_ms);
        let late_ms = world.scope.late_us / 1_000 + age_ms(world, responded.written_at);
        if is_long_over(world, expires_ms, late_ms) {
            world.violations.push(format!(
                "node {} showed {found:?} at {}, when it had expired",
                responded.node, world.now
            ));
        }
        let sent = self
            .log
            .responded(world.now, responded.caller, &responded.response);
        sent.op.shown = found.map(|(value, _)| value);
    }

    fn observe(&mut self, _: &mut World, observation: Observation<'_>) {
        let Observation::Sent { message, .. } = observation else {
            return;
        };
        let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message else {
            return;
        };
        for change in merge.changes.iter().filter(|c| c.key.starts_with(b"lww-")) {
            let record = Record::decode(&change.record);
            let Ok(Some(write)) = record.and_then(|record| lww::latest(&record)) else {
                continue;
            };
            let (key, rank) = (
                (change.bucket, change.key.clone()),
                (write.timestamp, write.dot),
            );
            let highest = self.highest.entry(key).or_insert(rank);
            if rank >= *highest {
                *highest = rank;
            } else if let Some(Ok(value)) = write.value.as_ref().map(decode_value) {
                self.outranked.insert(value.data);
            }
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToExpire
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.written().into_iter();
        keys.map(|(kind, key)| (bucket_of(kind), key)).collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_lost_track() {
            return;
        }
        for (bucket, key) in self.keys() {
            let response = world.read_at_rest(&bucket, &key);
            let value = response.as_ref().and_then(shown).map(|(value, _)| value);
            let (is_kept, found) = (world.keeps_all_data(), &mut world.violations);
            if value.is_none() && response != Some(KeyResponse::Absent.into()) {
                found.push(format!("key {key}: at rest, a read gave {response:?}"));
            }
            found.extend(self.check_value(&key, value.as_ref(), is_kept));
            if key.starts_with(LIMITER) {
                self.check_limiter(&key, found);
            }
        }
        let counts = &mut world.stats.counts;
        counts.insert("expiring: done", self.log.count(Outcome::Ok));
        counts.insert("expiring: unknown", self.log.count(Outcome::Unknown));
    }
}

//! Expiring values in `counter`, `set` and `lww` buckets.
//!
//! Runs in a third of the seeds, with a single open-loop client:
//!
//! - It increments counters with a one-second TTL, like rate limiters. A counter must never include
//!   an older increment.
//! - It updates and deletes sets, other counters and `lww` values, and changes their expiry times.
//!   Values written without a TTL, or extended to years, must still exist at the end. All others
//!   must have expired.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_crdt::{Operation, Timestamp, Value, lww};
use quorate_protocol::{
    Action, BucketId, BucketKind, Change, ExpirySpec, KeyContent, KeyResponse, KeyWrite, Message,
    NewValue, Options, Quorum, ReplicaRequest, Request, Response, decode_value,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use super::{CREATE_US, has_definitely_expired, response_age_ms};
use crate::clients::{SKEW_US, YEARS_MS};
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Observation, Workload};
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The first caller id of this workload.
const CALLERS: u64 = 1 << 46;
const KINDS: [BucketKind; 3] = [BucketKind::Counter, BucketKind::Set, BucketKind::Lww];
/// The key prefix of the rate limiter counters.
const LIMITER: &str = "limiter-";
/// The TTL of values that expire during the run, in milliseconds.
const TTL_MS: u64 = 1_000;
/// How long the client uses a key before moving to the next, in microseconds.
const KEY_US: u64 = 8_000_000;
/// How long the client keeps running after the faults end, in microseconds.
const AFTER_FAULTS_US: u64 = 10_000_000;
/// How long the client keeps running after the faults in a long run, in microseconds. In such a
/// run, it uses each key for twice this time, and nodes retain expired values for this time.
pub(crate) const LONG_US: u64 = 3_600_000_000;

/// Whether this seed selects a long run, in which the client uses the same keys for an hour. This
/// exposes records that grow with every expired value.
pub(crate) fn is_long_run(seed: u64) -> bool {
    seed % 200 == 17
}

/// An operation and its observed result.
#[derive(Debug, Default)]
struct Op {
    kind: BucketKind,
    /// The element or text written, or the id of an increment. `None` for an expiry change or a
    /// delete.
    adds: Option<String>,
    /// Whether the operation deletes the value.
    deletes: bool,
    /// Whether the value may live for years because of this request.
    lasts: bool,
    shown: Option<Value>,
}

/// The client that writes expiring values.
pub(crate) struct ExpiryWorkload {
    rng: ChaCha12Rng,
    sloppy: bool,
    /// The mean time between two requests, in microseconds.
    gap_us: u64,
    /// How long the client uses a key before moving to the next, in microseconds.
    key_us: u64,
    /// How long the client keeps running after the faults end, in microseconds.
    after_faults_us: u64,
    log: Log<Op>,
    /// The highest timestamp that nodes have replicated for each `lww` key. The dot breaks ties.
    highest: BTreeMap<(BucketId, Bytes), (Timestamp, Dot)>,
    /// The `lww` values that were replicated after a write with a higher timestamp.
    outranked: BTreeSet<Bytes>,
}

fn bucket_name(kind: BucketKind) -> String {
    format!("expiring-{kind}")
}

/// Returns the value in a response and its expiry time, or `None` if there is no value.
fn parse_value_and_expiry(response: &Response) -> Option<(Value, Option<u64>)> {
    let Ok(KeyResponse::Found(content)) = response.clone().into_key_response() else {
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
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, 2);
        let is_long = is_long_run(seed);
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

    /// Returns the written keys, each with its bucket kind.
    fn written_keys(&self) -> BTreeSet<(BucketKind, String)> {
        self.log
            .sent
            .iter()
            .filter(|sent| !sent.key.is_empty())
            .map(|sent| (sent.op.kind, sent.key.clone()))
            .collect()
    }

    /// Returns a request that creates the first missing bucket, if any.
    fn build_bucket_creation(&self) -> Option<(String, Op, Request)> {
        let is_created = |kind| {
            self.log
                .requests_for_key("")
                .any(|sent| sent.op.kind == kind && sent.is_acknowledged())
        };
        let kind = KINDS.into_iter().find(|kind| !is_created(*kind))?;
        let request = set_bucket(bucket_name(kind), properties_with_kind(kind));
        Some((String::new(), Op::new(kind), request))
    }

    fn draw_request(&mut self, now: u64) -> (String, Op, Request) {
        let rng = &mut self.rng;
        let number = now / self.key_us;
        let id = self.log.sent.len();
        let may_last = number % 2 == 1;
        let kind = KINDS[rng.random_range(0..3)];
        let mut options = Options {
            sloppy: Some(self.sloppy),
            return_body: true,
            ..Options::default()
        };
        let key = format!("{kind}-{number}");
        let mut op = Op::new(kind);
        let text = format!("v{id}");
        if kind == BucketKind::Counter && !may_last {
            op.adds = Some(text);
            let action = build_add_action(&op, ExpirySpec::MsIfNew(TTL_MS));
            return build_write_request(format!("{LIMITER}{number}"), op, action, options);
        }
        // Most deletes happen early, so that the key's next value receives many operations.
        let is_early = now % self.key_us < KEY_US / 4;
        op.deletes = rng.random_bool(if is_early { 0.1 } else { 0.005 });
        if op.deletes {
            return build_write_request(key, op, Action::Delete, options);
        }
        op.lasts = may_last && rng.random_bool(0.1);
        // For keys whose TTL may be extended, use a longer TTL that leaves time for one newer value
        // but not two. A node keeps older values only while it knows of an outage, and these runs
        // also lose messages on working connections.
        let ttl_ms = if may_last {
            rng.random_range(7 * TTL_MS..9 * TTL_MS)
        } else {
            rng.random_range(TTL_MS..3 * TTL_MS)
        };
        if rng.random_bool(0.5) {
            // Sometimes use a quorum of one, so that an isolated node can apply the change.
            let quorum = rng.random_bool(0.5).then_some(Quorum::Count(1));
            options.r = quorum;
            options.w = quorum;
            let ms = if op.lasts { YEARS_MS } else { ttl_ms };
            let expiry = if may_last || rng.random_bool(0.5) {
                ExpirySpec::MsAtLeast(ms)
            } else {
                ExpirySpec::Ms(ms)
            };
            return build_write_request(key, op, Action::Expire(expiry), options);
        }
        op.adds = Some(text);
        let expiry = match (op.lasts, rng.random_bool(0.5)) {
            (true, _) => ExpirySpec::Unlimited,
            (false, true) => ExpirySpec::MsIfNew(ttl_ms),
            (false, false) => ExpirySpec::MsAtLeast(ttl_ms),
        };
        let action = build_add_action(&op, expiry);
        build_write_request(key, op, action, options)
    }

    /// Checks that a rate limiter never counts expired increments. Clock skew applies twice: when
    /// the first increment sets the expiry time, and when a node compares it with its own clock.
    fn check_limiter(&self, key: &str, violations: &mut Vec<String>) {
        for sent in self.log.requests_for_key(key) {
            let Some(Value::Counter(count)) = sent.op.shown else {
                continue;
            };
            let may_be_counted = |other: &&LoggedRequest<Op>| {
                other.start <= sent.end && other.end + TTL_MS * 1_000 + 2 * SKEW_US >= sent.start
            };
            let possible = self
                .log
                .requests_for_key(key)
                .filter(may_be_counted)
                .count();
            if count > possible as i128 {
                violations.push(format!(
                    "{key} shows {count} at {}, but there were only {possible} increments since it \
                     must have expired",
                    sent.end
                ));
            }
        }
    }

    /// Checks a key's value after convergence. `no_data_loss` is true if no disk lost data.
    fn check_value(&self, key: &str, value: Option<&Value>, no_data_loss: bool) -> Option<String> {
        let sent = || self.log.requests_for_key(key);
        if value.is_some() && !sent().any(|sent| sent.op.lasts) {
            return Some(format!(
                "key {key}: at rest it shows {value:?}, which has expired"
            ));
        }
        if !no_data_loss {
            return None;
        }
        let done = || sent().filter(|sent| sent.is_acknowledged());
        let extensions: Vec<_> = done()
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
            let was_extended = |extension: &&LoggedRequest<Op>| {
                write.end < extension.start && contains_text(extension.op.shown.as_ref(), text)
            };
            let must_exist = write.op.lasts || extensions.iter().any(was_extended);
            if !must_exist || may_be_replaced {
                continue;
            }
            increments += i128::from(write.op.kind == BucketKind::Counter);
            let exists = match value {
                Some(Value::Counter(count)) => *count >= increments,
                value => contains_text(value, text),
            };
            if !exists {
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
fn contains_text(value: Option<&Value>, text: &str) -> bool {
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

/// Builds the action for `op`: a set addition, an increment by one, or an `lww` put.
fn build_add_action(op: &Op, expiry: ExpirySpec) -> Action {
    let text = op.adds.clone().unwrap_or_default();
    let expiry = Some(expiry);
    let operation = match op.kind {
        BucketKind::Lww => {
            let value = quorate_protocol::Value::new(text);
            return Action::Put(vec![NewValue {
                value,
                lifetime: expiry,
            }]);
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
        lifetime: expiry,
    })
}

fn build_write_request(
    key: String,
    op: Op,
    action: Action,
    options: Options,
) -> (String, Op, Request) {
    let request = write_one(KeyWrite::new(bucket_name(op.kind), &key, action), options);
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
        if world.now > end || world.stats.exceeds_read_limit() {
            return;
        }
        let (key, op, request) = self
            .build_bucket_creation()
            .unwrap_or_else(|| self.draw_request(world.now));
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        let gap = self.rng.random_range(0..2 * self.gap_us);
        let gap = if key.is_empty() { CREATE_US } else { gap };
        world.schedule(gap, Event::Begin(CALLERS, client));
        self.log.send(world, node, timeout_ms, key, op, request);
    }

    fn on_response(&mut self, world: &mut World, responded: NodeResponse) {
        let found = parse_value_and_expiry(&responded.response);
        let expires_ms = found.as_ref().and_then(|(_, expires_ms)| *expires_ms);
        let late_ms = world.scope.late_us / 1_000 + response_age_ms(world, responded.written_at);
        if has_definitely_expired(world, expires_ms, late_ms) {
            world.violations.push(format!(
                "node {} showed {found:?} at {}, when it had expired",
                responded.node, world.now
            ));
        }
        let sent = self
            .log
            .record_response(world.now, responded.caller, &responded.response);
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
            let key = (change.bucket, change.key.clone());
            let rank = (write.timestamp, write.dot);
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
        self.written_keys()
            .into_iter()
            .map(|(kind, key)| (bucket_name(kind), key))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_unpredictable_values() {
            return;
        }
        for (bucket, key) in self.keys() {
            let response = world.read_at_rest(&bucket, &key);
            let value = response
                .as_ref()
                .and_then(parse_value_and_expiry)
                .map(|(value, _)| value);
            let no_data_loss = world.has_kept_all_data();
            let violations = &mut world.violations;
            if value.is_none() && response != Some(KeyResponse::Absent.into()) {
                violations.push(format!("key {key}: at rest, a read gave {response:?}"));
            }
            violations.extend(self.check_value(&key, value.as_ref(), no_data_loss));
            if key.starts_with(LIMITER) {
                self.check_limiter(&key, violations);
            }
        }
        let counts = &mut world.stats.counts;
        counts.insert("expiring: done", self.log.count(Outcome::Ok));
        counts.insert("expiring: unknown", self.log.count(Outcome::Unknown));
    }
}

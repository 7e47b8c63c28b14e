//! The objects under test: builds their requests, and decodes their state from responses.
//!
//! An object is one key, or two keys of a group that all writes change together. Each write stores
//! its [`bit`] as a number, so that the sum of the numbers in a value is the state.

use bytes::Bytes;
use quorate_crdt::redis::{RedisValue, Reply};
use quorate_crdt::{Bound, Operation, Value};
use quorate_protocol::{
    Action, Change, Condition, ExpirySpec, Get, KeyContent, KeyResponse, KeyWrite, NewValue,
    Options, Quorum, Rejection, Write,
};

use super::checker::{self, Effect, Op, Precondition, Status, bit};
use super::*;
use crate::workloads::redis::{build_key_write, command};

/// The number of requests after which clients switch to a new object, excluding the final reads.
const REQUESTS_MAX: usize = 56;
/// The limit on writes with unknown outcomes per object. Each one can double the checker's run
/// time.
const PENDING_MAX: usize = 12;
/// The TTL of a lease in milliseconds, which is the minimum that nodes accept.
const LEASE_MS: u64 = 1_000;
/// The maximum number of attempts for the final read after convergence.
const READS_AT_REST_MAX: usize = 3;

/// The access pattern of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ObjectKind {
    /// Blind puts, compare-and-set, create-if-absent and deletes.
    Register,
    Lww,
    /// Like `Register`, but with expiring values.
    Lease,
    /// Increments, some with a bound or an operation id.
    Counter,
    Set,
    /// Each write changes two fields.
    Map,
    /// Each write changes a set and a counter.
    Batch,
    /// `INCRBY`, directly or from scripts.
    RedisNumber,
    /// `APPEND` to two keys with the same hash tag, directly or from scripts.
    RedisLog,
    /// `SETNX`, `SET` and `DEL`.
    RedisLock,
}

impl ObjectKind {
    pub(super) const ALL: [ObjectKind; 10] = [
        ObjectKind::Register,
        ObjectKind::Lww,
        ObjectKind::Lease,
        ObjectKind::Counter,
        ObjectKind::Set,
        ObjectKind::Map,
        ObjectKind::Batch,
        ObjectKind::RedisNumber,
        ObjectKind::RedisLog,
        ObjectKind::RedisLock,
    ];

    /// Returns the bucket kind of each of the object's keys.
    pub(super) fn bucket_kinds(self) -> &'static [BucketKind] {
        match self {
            ObjectKind::Register | ObjectKind::Lease => &[BucketKind::MultiValue],
            ObjectKind::Lww => &[BucketKind::Lww],
            ObjectKind::Counter => &[BucketKind::Counter],
            ObjectKind::Set => &[BucketKind::Set],
            ObjectKind::Map => &[BucketKind::Map],
            ObjectKind::Batch => &[BucketKind::Set, BucketKind::Counter],
            ObjectKind::RedisNumber | ObjectKind::RedisLock => &[BucketKind::Redis],
            ObjectKind::RedisLog => &[BucketKind::Redis, BucketKind::Redis],
        }
    }

    /// Whether clients run scripts, which are a read followed by a conditional write.
    pub(super) fn has_scripts(self) -> bool {
        matches!(self, ObjectKind::RedisNumber | ObjectKind::RedisLog)
    }

    fn is_redis(self) -> bool {
        self.bucket_kinds()[0] == BucketKind::Redis
    }
}

/// Returns the bucket name for a kind. Other checks expect the name to end with the kind.
pub(super) fn bucket_name(kind: BucketKind) -> String {
    match kind {
        // The name determines key placement, on which the pinned seeds depend.
        BucketKind::MultiValue => "linearizable-register".to_owned(),
        _ => format!("linearizable-{}", kind.name()),
    }
}

/// A state that some client has seen, with the context of the object's first key.
#[derive(Clone, Default)]
struct ObservedState {
    state: u64,
    context: Bytes,
}

/// An object and its history.
pub(super) struct Object {
    pub(super) purpose: ObjectKind,
    /// The bucket and name of each key.
    pub(super) keys: Vec<(String, String)>,
    pub(super) history: Vec<Op>,
    /// Whether a forced layout change has voided the guarantees. The object then only has to become
    /// readable again.
    pub(super) is_voided: bool,
    /// The observed states, oldest first. All clients share them, so that their conditional writes
    /// conflict.
    seen: Vec<ObservedState>,
}

/// Returns the sum of a comma-separated list of numbers.
fn parse_text_state(text: &[u8]) -> Option<u64> {
    let parts = str::from_utf8(text).ok()?.split(',');
    let numbers = parts.filter(|part| !part.is_empty());
    numbers.map(|part| part.parse::<u64>().ok()).sum()
}

/// Returns the state on which all parts of an object agree, or `None` if they differ or one is
/// invalid.
fn common_state(mut states: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    let first = states.next()??;
    states.all(|state| state == Some(first)).then_some(first)
}

fn decode_value_state(value: &Value) -> Option<u64> {
    match value {
        Value::Counter(total) => u64::try_from(*total).ok(),
        Value::Set(elements) => elements
            .iter()
            .map(|e| parse_text_state(e.as_bytes()))
            .sum(),
        Value::Map(fields) if fields.len() == 2 => {
            common_state(fields.values().map(decode_value_state))
        }
        Value::Redis(RedisValue::String(text)) => parse_text_state(text),
        _ => None,
    }
}

/// Returns the state in a response, or `None` if it has siblings or a value that no client wrote.
fn decode_response_state(response: &KeyResponse) -> Option<u64> {
    match response {
        KeyResponse::Absent => Some(0),
        KeyResponse::Found(KeyContent::Values { siblings, .. }) => match &siblings[..] {
            [only] => parse_text_state(&only.value.data),
            _ => None,
        },
        KeyResponse::Found(KeyContent::Crdt(crdt)) => {
            decode_value_state(&Value::decode(&crdt.value).ok()?)
        }
        // The last command is always `GET`.
        KeyResponse::Replies(replies) => match Reply::decode(replies).ok()?.last()? {
            Reply::Nil => Some(0),
            Reply::Bulk(text) => parse_text_state(text),
            _ => None,
        },
        KeyResponse::Written { .. } => None,
    }
}

fn add_to_set(number: u64) -> Operation {
    Operation::Change {
        add: vec![number.to_string()],
        remove: Vec::new(),
    }
}

impl Object {
    pub(super) fn new(purpose: ObjectKind, number: usize) -> Self {
        let keys = purpose
            .bucket_kinds()
            .iter()
            .enumerate()
            .map(|(index, kind)| {
                let key = if purpose.is_redis() {
                    format!("{{{purpose:?}-{number}}}:{index}")
                } else {
                    format!("{purpose:?}-{number}{GROUP_BY}{index}")
                };
                (bucket_name(*kind), key)
            });
        Object {
            purpose,
            keys: keys.collect(),
            history: Vec::new(),
            is_voided: false,
            seen: vec![ObservedState::default()],
        }
    }

    /// Whether clients must continue with a new object.
    pub(super) fn is_full(&self) -> bool {
        let pending = self.history.iter().filter(|op| op.is_pending_write());
        self.history.len() >= REQUESTS_MAX || pending.count() >= PENDING_MAX
    }

    /// Draws a read. With a reservation, it is the first request of a script.
    pub(super) fn draw_read(&self, rng: &mut SharedRng, reservation: Option<u32>) -> Request {
        let mut index = rng.random_range(0..self.keys.len());
        let mut commands = None;
        if reservation.is_some() {
            index = 0;
        } else if self.purpose.is_redis() && rng.random_bool(0.3) {
            // The Redis frontend reads several keys with a write request that has only read
            // commands.
            let keys = self
                .keys
                .iter()
                .map(|(bucket, key)| build_key_write(bucket, key, &[command("GET")]));
            return Request::Write(Write {
                keys: keys.collect(),
                options: Options::default(),
            });
        } else if self.purpose.is_redis() && rng.random_bool(0.5) {
            commands = Some(vec![command("GET").encode()]);
        }
        let options = Options {
            before_write: reservation.is_some(),
            reservation,
            // Sometimes request `r` = 1, which a linearizable bucket must ignore.
            r: rng.random_bool(0.2).then_some(Quorum::Count(1)),
            ..Options::default()
        };
        let (bucket, key) = &self.keys[index];
        Request::Get(Get {
            commands,
            ..Get::new(bucket, key, options)
        })
    }

    /// Draws the next request of the history as a write, and describes it in `op`. With a
    /// reservation, it is the last request of a script.
    pub(super) fn draw_write(
        &self,
        rng: &mut SharedRng,
        reservation: Option<u32>,
        op: &mut Op,
    ) -> Request {
        let age = usize::from(rng.random_bool(0.15));
        let seen = &self.seen[self.seen.len().saturating_sub(1 + age)];
        let is_conditional = reservation.is_some() || rng.random_bool(0.5);
        let seen = is_conditional.then_some(seen);
        let keys = match self.purpose {
            // Most clients wait until the lease has expired.
            ObjectKind::Lease if rng.random_bool(0.9) => {
                vec![self.put(rng, Some(&ObservedState::default()), op)]
            }
            ObjectKind::Register | ObjectKind::Lww | ObjectKind::Lease => {
                vec![self.put(rng, seen, op)]
            }
            ObjectKind::RedisLock => vec![self.draw_lock_write(rng, op)],
            ObjectKind::Counter => vec![self.increment(rng, seen, op)],
            ObjectKind::Map => self.add(None, op),
            _ => self.add(seen, op),
        };
        let may_show = matches!(op.effect, Effect::Add | Effect::Put) && !self.purpose.is_redis();
        let options = Options {
            return_body: may_show && rng.random_bool(0.7),
            reservation,
            // Sometimes request `w` = 1, which a linearizable bucket must ignore.
            w: rng.random_bool(0.2).then_some(Quorum::Count(1)),
            ..Options::default()
        };
        Request::Write(Write { keys, options })
    }

    /// Returns the number that the next request writes.
    fn next_bit(&self) -> u64 {
        bit(self.history.len())
    }

    fn write_to_first_key(&self, action: Action) -> KeyWrite {
        let (bucket, key) = &self.keys[0];
        KeyWrite::new(bucket, key, action)
    }

    /// Draws a put or delete of a whole value. If `seen` is given, the write is conditional on that
    /// state.
    fn put(&self, rng: &mut SharedRng, seen: Option<&ObservedState>, op: &mut Op) -> KeyWrite {
        // The comma makes the expiry checker skip this value, because that checker does not allow
        // for Paxos latency.
        let value = quorate_protocol::Value::new(format!(",{}", self.next_bit()));
        let creates = seen.is_some_and(|seen| seen.state == 0);
        let (effect, action) = if !creates && rng.random_bool(0.2) {
            (Effect::Delete, Action::Delete)
        } else if self.purpose == ObjectKind::Lease {
            let values = vec![NewValue {
                value,
                lifetime: Some(ExpirySpec::Ms(LEASE_MS)),
            }];
            (Effect::PutWithTtl, Action::Put(values))
        } else {
            (Effect::Put, Action::put(value))
        };
        op.effect = effect;
        let mut write = self.write_to_first_key(action);
        if let Some(seen) = seen {
            op.precondition = Precondition::Is(seen.state);
            if creates {
                write.condition = Some(Condition::Absent);
            } else {
                // A context alone also acts as a condition (rule L6).
                write.context = Some(seen.context.clone());
                write.condition = rng.random_bool(0.5).then_some(Condition::Unchanged);
            }
        }
        write
    }

    fn draw_lock_write(&self, rng: &mut SharedRng, op: &mut Op) -> KeyWrite {
        let number = self.next_bit();
        op.effect = Effect::Put;
        let line = match rng.random_range(0..6) {
            0 => format!("SET {number}"),
            1 | 2 => {
                op.effect = Effect::Delete;
                "DEL".to_owned()
            }
            _ => {
                op.precondition = Precondition::Is(0);
                format!("SETNX {number}")
            }
        };
        let (bucket, key) = &self.keys[0];
        build_key_write(bucket, key, &[command(&line), command("GET")])
    }

    /// Draws an increment. If `seen` is given, the increment has an upper bound, so that it fails
    /// if the total has grown since that state.
    fn increment(
        &self,
        rng: &mut SharedRng,
        seen: Option<&ObservedState>,
        op: &mut Op,
    ) -> KeyWrite {
        let by = self.next_bit() as i64;
        op.effect = Effect::Add;
        let operation = match seen {
            Some(seen) => {
                op.precondition = Precondition::AtMost(seen.state);
                let bound = Bound::Max(seen.state as i64 + by);
                Operation::BoundedIncrement { by, bound }
            }
            None => Operation::Increment(by),
        };
        self.write_to_first_key(Action::Change(Change {
            operations: vec![operation.encode()],
            op_id: rng.random_bool(0.5).then(|| format!("operation {by}")),
            ..Change::default()
        }))
    }

    /// Builds an addition to all keys. If `seen` is given, it is conditional on the first key being
    /// unchanged.
    fn add(&self, seen: Option<&ObservedState>, op: &mut Op) -> Vec<KeyWrite> {
        let number = self.next_bit();
        let increment = || Operation::Increment(number as i64);
        let operations = |kind: BucketKind| match kind {
            BucketKind::Set => vec![add_to_set(number)],
            BucketKind::Map => {
                let fields = [
                    ("all_set", add_to_set(number)),
                    ("sum_counter", increment()),
                ]
                .map(|(name, change)| (name.parse().expect("a field"), change));
                vec![Operation::Update {
                    update: fields.into(),
                    remove: Vec::new(),
                }]
            }
            BucketKind::Redis if self.purpose == ObjectKind::RedisLog => {
                vec![command(&format!("APPEND ,{number}")), command("GET")]
            }
            BucketKind::Redis => vec![command(&format!("INCRBY {number}")), command("GET")],
            _ => vec![increment()],
        };
        let mut keys: Vec<KeyWrite> = self
            .keys
            .iter()
            .zip(self.purpose.bucket_kinds())
            .map(|((bucket, key), kind)| build_key_write(bucket, key, &operations(*kind)))
            .collect();
        op.effect = Effect::Add;
        if let Some(seen) = seen {
            op.precondition = Precondition::Is(seen.state);
            keys[0].condition = Some(Condition::Unchanged);
            keys[0].context = Some(seen.context.clone());
        }
        keys
    }

    /// Records the response to the first attempt of a request.
    ///
    /// # Errors
    /// Returns a description if no state of the object can explain the response.
    pub(super) fn record(
        &mut self,
        id: usize,
        request: &Request,
        response: Response,
    ) -> Result<(), String> {
        let op = &mut self.history[id];
        let (keys, token) = match response.split_token() {
            (Response::Keys(keys), token) => (keys, token),
            (Response::Rejected(Rejection::ConditionFailed(_)), _) => {
                op.status = Status::ConditionFailed;
                return Ok(());
            }
            (Response::Rejected(Rejection::Malformed(reason)), _) => {
                return Err(format!("{id} is malformed: {reason}"));
            }
            (error, _) => {
                if Outcome::from(&error) == Outcome::Fail {
                    op.status = Status::Rejected;
                }
                op.errors = format!(", {error:?}");
                return Ok(());
            }
        };
        op.status = Status::Succeeded;
        // The commands of a conditional write only reply with OK.
        let only_ok = KeyResponse::Replies(Reply::encode(&[Reply::ok()]));
        let has_body =
            |key: &&KeyResponse| !matches!(key, KeyResponse::Written { .. }) && **key != only_ok;
        if keys.iter().any(|key| has_body(&key)) {
            op.shown = common_state(keys.iter().filter(has_body).map(decode_response_state));
            if op.shown.is_none() {
                return Err(format!(
                    "{id} shows siblings, or parts of a write: {keys:?}"
                ));
            }
        }
        let is_setnx =
            self.purpose == ObjectKind::RedisLock && op.precondition != Precondition::Any;
        if is_setnx && op.shown != Some(bit(id)) {
            op.status = Status::ConditionFailed;
            return Ok(());
        }
        // A blind delete may have found nothing to remove.
        let may_do_nothing = op.effect == Effect::Delete && op.is_blind();
        if op.effect != Effect::Read && !may_do_nothing {
            op.token = Some(token.ok_or_else(|| format!("{id} has no fencing token"))?);
        }
        let state = match op.effect {
            Effect::Put | Effect::PutWithTtl => Some(bit(id)),
            Effect::Delete => Some(0),
            Effect::Read | Effect::Add => op.shown,
        };
        let is_first_key = request.target().map(|(_, key)| key) == Some(self.keys[0].1.as_str());
        if let (Some(state), Some(first)) = (state, keys.first())
            && is_first_key
            && (state == 0 || !first.context().is_empty())
        {
            let context = first.context().clone();
            self.seen.push(ObservedState { state, context });
        }
        Ok(())
    }

    /// Reads each key once more, and checks the whole history.
    ///
    /// # Errors
    /// Returns a description of the first violation.
    pub(super) fn check_at_rest(&mut self, world: &mut World) -> Result<(), String> {
        for (bucket, key) in self.keys.clone() {
            let request = Request::Get(Get::new(bucket, key, Options::default()));
            let id = self.history.len();
            let start = world.now;
            let mut responses =
                (0..READS_AT_REST_MAX).map(|_| world.submit_and_wait(request.clone()));
            let response = responses
                .find(|response| matches!(response, Some(Response::Keys(_))))
                .flatten()
                .ok_or("at rest, all reads fail")?;
            if self.is_voided {
                return Ok(());
            }
            self.history.push(Op {
                start,
                end: world.now,
                ..Op::default()
            });
            self.record(id, &request, response)?;
            if self.purpose == ObjectKind::Lease && self.history[id].shown != Some(0) {
                return Err("at rest, it has not expired".to_owned());
            }
        }
        checker::check(&self.history)
    }

    /// Formats a violation message that includes the object's history.
    pub(super) fn format_violation(&self, reason: &str) -> String {
        let (bucket, key) = &self.keys[0];
        let history = checker::describe(&self.history);
        format!("key {bucket}/{key}: {reason}{history}")
    }
}

//! Values that expire in buckets of the kinds `counter`, `set` and `lww`.
//!
//! A third of the seeds have this workload. It uses a separate random stream, so the other seeds
//! run as if this module did not exist. A single client sends requests without waiting for the
//! answers:
//!
//! - It increments counters that live for a second, like rate limiters. A counter must never show
//!   an increment that is older than that.
//! - It changes and deletes sets, other counters and `lww` values, and changes their deadlines.
//!   What was written to stay, or was extended to years, must still be there at the end. Everything
//!   else must be gone.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketRequest, Change, KeyWrite, Lifetime, NewValue,
    PropertyChanges, Write,
};

use super::*;
use crate::clients::YEARS_MS;
use crate::history::Outcome;

/// The lowest caller id of these requests.
const CALLERS: u64 = 1 << 46;
const KINDS: [BucketKind; 3] = [BucketKind::Counter, BucketKind::Set, BucketKind::Lww];
/// The beginning of the keys of the counters that limit a rate.
const LIMITER: &str = "limiter-";
/// The time to live of a value that expires while the seed runs, in milliseconds.
const TTL_MS: u64 = 1_000;
/// How long the client uses a key, in microseconds.
const KEY_US: u64 = 8_000_000;
/// How long the client goes on after the faults, in microseconds.
const AFTER_FAULTS_US: u64 = 10_000_000;
/// The same two times in a long seed. Nodes also keep expired values for so long in such a seed.
pub(super) const LONG_US: u64 = 3_600_000_000;

/// Whether the client uses the same keys for an hour in this seed. So records that grow with each
/// value that has expired become large.
pub(super) fn is_long(seed: u64) -> bool {
    seed % 200 == 17
}

/// A request, and what its answer showed.
#[derive(Debug)]
struct Sent {
    kind: BucketKind,
    /// Empty if the request creates the bucket.
    key: String,
    /// The element or the text that it writes, or the id of an increment. `None` if it changes the
    /// deadline or deletes the value.
    adds: Option<String>,
    /// Whether it deletes the value.
    deletes: bool,
    /// Whether the value may live for years because of this request.
    lasts: bool,
    start: u64,
    /// The latest time at which a node may have accepted it.
    end: u64,
    outcome: Outcome,
    shown: Option<Value>,
}

/// The client of values that expire.
pub(super) struct Expiring {
    rng: ChaCha12Rng,
    sloppy: bool,
    /// The mean time between two requests, in microseconds.
    gap_us: u64,
    /// How long the client uses a key, in microseconds.
    key_us: u64,
    /// How long the client goes on after the faults, in microseconds.
    after_faults_us: u64,
    sent: Vec<Sent>,
}

fn bucket_of(kind: BucketKind) -> String {
    format!("expiring-{kind}")
}

/// The value in an answer, and when it expires. `None` if there is no value.
fn shown(answer: &Answer) -> Option<(Value, Option<u64>)> {
    let Ok(KeyAnswer::Found(content)) = answer.clone().of_key() else {
        return None;
    };
    match content {
        KeyContent::Typed(typed) => Some((Value::decode(&typed.value).ok()?, typed.expires_ms)),
        KeyContent::Values { siblings, .. } => {
            let found = siblings.first()?;
            let text = String::from_utf8_lossy(&found.value.data).into_owned();
            Some((Value::Register(text), found.expires_ms))
        }
    }
}

impl Expiring {
    /// Creates the client, if the seed has this workload.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(2);
        let is_long = is_long(seed);
        (rng.random_bool(1.0 / 3.0) || is_long).then(|| Expiring {
            sloppy: rng.random_bool(0.3),
            gap_us: match is_long {
                true => 400_000,
                false => [30_000, 200_000][rng.random_range(0..2)],
            },
            key_us: if is_long { 2 * LONG_US } else { KEY_US },
            after_faults_us: if is_long { LONG_US } else { AFTER_FAULTS_US },
            sent: Vec::new(),
            rng,
        })
    }

    /// All keys, with their buckets.
    pub(super) fn keys(&self) -> BTreeSet<(BucketKind, String)> {
        let sent = self.sent.iter().filter(|sent| !sent.key.is_empty());
        sent.map(|sent| (sent.kind, sent.key.clone())).collect()
    }

    /// A request that creates a bucket, if one is missing.
    fn create(&mut self) -> Option<(Request, Sent)> {
        let is_created = |kind: &BucketKind| {
            let mut sent = self.sent.iter();
            sent.any(|sent| sent.kind == *kind && sent.outcome == Outcome::Ok)
        };
        let kind = KINDS.into_iter().find(|kind| !is_created(kind))?;
        let request = Request::Bucket(BucketRequest {
            bucket: bucket_of(kind),
            action: BucketAction::Set(PropertyChanges {
                kind: Some(kind),
                ..PropertyChanges::default()
            }),
        });
        Some((request, Sent::new(kind, String::new())))
    }

    /// Draws the next request.
    fn next(&mut self, now: u64) -> (Request, Sent) {
        let rng = &mut self.rng;
        let (number, id) = (now / self.key_us, self.sent.len());
        let may_last = number % 2 == 1;
        let kind = KINDS[rng.random_range(0..3)];
        let mut options = Options {
            sloppy: Some(self.sloppy),
            return_body: true,
            ..Options::default()
        };
        let mut sent = Sent::new(kind, format!("{kind}-{number}"));
        let text = format!("v{id}");
        if kind == BucketKind::Counter && !may_last {
            sent.key = format!("{LIMITER}{number}");
            sent.adds = Some(text);
            let action = add(&sent, Lifetime::MsIfNew(TTL_MS));
            return (write(&sent, action, options), sent);
        }
        // Most deletes come early, so that much happens to the next value of the key.
        let is_early = now % self.key_us < KEY_US / 4;
        sent.deletes = rng.random_bool(if is_early { 0.1 } else { 0.005 });
        if sent.deletes {
            return (write(&sent, Action::Delete, options), sent);
        }
        sent.lasts = may_last && rng.random_bool(0.1);
        // An extension may be lost after two newer values. So if a value may last, there is time
        // for one newer value, and not for two.
        let ttl_ms = match may_last {
            true => rng.random_range(7 * TTL_MS..9 * TTL_MS),
            false => rng.random_range(TTL_MS..3 * TTL_MS),
        };
        if rng.random_bool(0.5) {
            // A node that is cut off can do this alone.
            let alone = rng.random_bool(0.5).then_some(Quorum::Count(1));
            (options.r, options.w) = (alone, alone);
            let ms = if sent.lasts { YEARS_MS } else { ttl_ms };
            let lifetime = match may_last || rng.random_bool(0.5) {
                true => Lifetime::MsAtLeast(ms),
                false => Lifetime::Ms(ms),
            };
            return (write(&sent, Action::Expire(lifetime), options), sent);
        }
        sent.adds = Some(text);
        let lifetime = match (sent.lasts, rng.random_bool(0.5)) {
            (true, _) => Lifetime::Unlimited,
            (false, true) => Lifetime::MsIfNew(ttl_ms),
            (false, false) => Lifetime::MsAtLeast(ttl_ms),
        };
        let action = add(&sent, lifetime);
        (write(&sent, action, options), sent)
    }

    /// Checks the answers to the increments of a limiter. When the first increment sets the
    /// deadline, and when a node compares it with its own clock, the clock may be wrong.
    fn check_limiter(&self, key: &str, found: &mut Vec<String>) {
        let all = self.sent.iter().filter(|sent| sent.key == key);
        let all: Vec<&Sent> = all.filter(|sent| sent.outcome != Outcome::Fail).collect();
        for sent in &all {
            let Some(Value::Counter(count)) = sent.shown else {
                continue;
            };
            let counts = |other: &&&Sent| {
                other.start <= sent.end && other.end + TTL_MS * 1_000 + 2 * SKEW_US >= sent.start
            };
            let possible = all.iter().filter(counts).count();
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
        let sent = || {
            let all = self.sent.iter().filter(|sent| sent.key == key);
            all.filter(|sent| sent.outcome != Outcome::Fail)
        };
        if value.is_some() && !sent().any(|sent| sent.lasts) {
            return Some(format!(
                "key {key}: at rest it shows {value:?}, which has expired"
            ));
        }
        if !is_kept {
            return None;
        }
        let is_done = |sent: &&Sent| sent.outcome == Outcome::Ok;
        let touches: Vec<&Sent> = sent()
            .filter(is_done)
            .filter(|s| s.lasts && s.adds.is_none())
            .collect();
        let mut increments = 0;
        for write in sent().filter(is_done) {
            let Some(text) = &write.adds else { continue };
            let is_later = |other: &Sent| other.end >= write.start && other.start != write.start;
            let may_be_replaced = sent().any(|other| match write.kind {
                BucketKind::Lww => is_later(other) && (other.deletes || other.adds.is_some()),
                _ => is_later(other) && other.deletes,
            });
            let was_extended =
                |touch: &&Sent| write.end < touch.start && has(touch.shown.as_ref(), text);
            let must_be_there = write.lasts || touches.iter().any(was_extended);
            if !must_be_there || may_be_replaced {
                continue;
            }
            increments += i128::from(write.kind == BucketKind::Counter);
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

impl Sent {
    fn new(kind: BucketKind, key: String) -> Self {
        Sent {
            kind,
            key,
            adds: None,
            deletes: false,
            lasts: false,
            start: 0,
            end: 0,
            outcome: Outcome::Unknown,
            shown: None,
        }
    }
}

/// Adds an element or one to a set or counter, or puts a text.
fn add(sent: &Sent, lifetime: Lifetime) -> Action {
    let (text, lifetime) = (sent.adds.clone().unwrap_or_default(), Some(lifetime));
    let operation = match sent.kind {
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
        op_id: sent.adds.clone(),
        again: false,
        lifetime,
    })
}

fn write(sent: &Sent, action: Action, options: Options) -> Request {
    let key = KeyWrite::new(bucket_of(sent.kind), &sent.key, action);
    let keys = vec![key];
    Request::Write(Write { keys, options })
}

impl World {
    /// Sends the next request about a value that expires.
    pub(super) fn expiring_step(&mut self) {
        let (now, nodes) = (self.now, self.slots.len());
        let has_failed = self.has_read_too_much();
        let Some(expiring) = self.expiring.as_mut().filter(|_| !has_failed) else {
            return;
        };
        if now
            > self
                .clocks_right_from
                .saturating_add(expiring.after_faults_us)
        {
            return;
        }
        let (request, mut sent) = expiring.create().unwrap_or_else(|| expiring.next(now));
        let node = expiring.rng.random_range(0..nodes);
        let timeout_ms = expiring.rng.random_range(200..TIMEOUT_MS_MAX);
        let gap = expiring.rng.random_range(0..2 * expiring.gap_us);
        let caller = Caller(CALLERS + expiring.sent.len() as u64);
        sent.start = now;
        sent.end = now + u64::from(timeout_ms) * 1_000 + CLIENT_SLACK_US + 2 * self.late_us;
        let is_creation = sent.key.is_empty();
        if self.slots[node].node.is_none() {
            sent.outcome = Outcome::Fail;
        }
        expiring.sent.push(sent);
        self.plan(if is_creation { 500_000 } else { gap }, Happening::Expiring);
        let header = Header {
            timeout_ms,
            ..Header::default()
        };
        let delay = self.delay();
        self.send_request(delay, node, caller, header, request);
    }

    /// Takes an answer if it is for the client of values that expire. Returns whether it is.
    /// `written_at` is when the node got the request, if that was a write.
    pub(super) fn expiring_answered(
        &mut self,
        i: usize,
        caller: u64,
        answer: &Answer,
        written_at: Option<u64>,
    ) -> bool {
        if !(CALLERS..2 * CALLERS).contains(&caller) {
            return false;
        }
        let found = shown(answer);
        let expires_ms = found.as_ref().and_then(|(_, expires_ms)| *expires_ms);
        if self.is_long_over(expires_ms, self.late_us / 1_000 + self.age_ms(written_at)) {
            self.violations.push(format!(
                "node {i} showed {found:?} at {}, when it had expired",
                self.now
            ));
        }
        let now = self.now;
        let expiring = self.expiring.as_mut();
        let sent = expiring.and_then(|e| e.sent.get_mut((caller - CALLERS) as usize));
        if let Some(sent) = sent {
            sent.outcome = answer.into();
            if sent.outcome != Outcome::Unknown {
                sent.end = now;
            }
            sent.shown = found.map(|(value, _)| value);
        }
        true
    }

    /// Checks the values that expire after the replicas have converged.
    pub(super) fn check_expiring(&mut self) {
        let Some(keys) = self.expiring.as_ref().map(Expiring::keys) else {
            return;
        };
        if self.typed_clients.is_none() {
            let found = self.typed_differences();
            self.violations.extend(found);
        }
        if self.disaster.is_some() || !self.clocks_jumped.is_empty() {
            return;
        }
        let options = Options {
            r: Some(Quorum::All),
            ..Options::default()
        };
        let mut found = Vec::new();
        for (kind, key) in keys {
            let answer = self.ask_and_wait(Request::Get(Get::new(
                bucket_of(kind),
                key.clone(),
                options,
            )));
            let value = answer.as_ref().and_then(shown).map(|(value, _)| value);
            if value.is_none() && answer != Some(KeyAnswer::Absent.into()) {
                found.push(format!("key {key}: at rest, a read gave {answer:?}"));
            }
            let is_kept = self.keeps_all_data();
            let expiring = self.expiring.as_ref();
            found.extend(expiring.and_then(|e| e.check_value(&key, value.as_ref(), is_kept)));
            if let Some(expiring) = expiring.filter(|_| key.starts_with(LIMITER)) {
                expiring.check_limiter(&key, &mut found);
            }
        }
        if let Some(expiring) = &self.expiring {
            let count = |outcome| {
                expiring
                    .sent
                    .iter()
                    .filter(|s| s.outcome == outcome)
                    .count()
            };
            let (done, unknown) = (count(Outcome::Ok) as u64, count(Outcome::Unknown) as u64);
            *self.accidents.entry("expiring: done").or_default() += done;
            *self.accidents.entry("expiring: unknown").or_default() += unknown;
        }
        self.violations.extend(found);
    }

    /// The buckets and keys of the values that expire.
    pub(super) fn expiring_keys(&self) -> Vec<(String, String)> {
        let keys = self.expiring.as_ref().map(Expiring::keys);
        let keys = keys.into_iter().flatten();
        keys.map(|(kind, key)| (bucket_of(kind), key)).collect()
    }
}

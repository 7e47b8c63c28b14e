//! Clients of kind `redis`.
//!
//! A third of the seeds have this workload. Each key has one purpose, which its name begins with:
//!
//! - `sum`: everything that is added to a number counts once. Some clients add by a script. Most
//!   scripts take a reservation, and some never end it.
//! - `session`: a hash whose fields are written once. What was added before the session was deleted
//!   must be gone, and what was added after it must be there. With several regions, one of them
//!   deletes the session and no longer writes to it, so the others hear only of the delete. If they
//!   are cut off, they may add to the deleted session. This is gone, too. So is what a
//!   node adds that has missed the delete, because fallbacks took part in either request.
//! - `text`: the last `SET` or `DEL` wins.
//! - `limit`: a rate limiter. Everything in it ends with its expiry time.
//! - `script`: the same by scripts. Each reads the value, and writes on condition that it is
//!   unchanged. There is only one at a time.
//! - `cache`: a large hash that is written once, and expires soon. A client may extend it to years,
//!   through one replica alone. The others may delete its data meanwhile, and must get it back.
//!
//! Without faults, each number of a `sum` is returned once in each region, and each script succeeds
//! at once, although the clocks of the nodes differ. Numbers are also returned once while the
//! layout changes, and while operators restart nodes. No command at another node may fail then.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_crdt::redis::{KeyCommand, RedisValue, Reply};
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, Get, KeyContent, KeyResponse, KeyWrite, Message,
    Options, Quorum, Rejection, ReplicaRequest, Request, Response,
};
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use super::{CREATE_US, is_failure_of_restart};
use crate::clients::{SKEW_US, TIMEOUT_MS_MAX, YEARS_MS};
use crate::history::Outcome;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, of_kind, reading, set_bucket, write_one};
use crate::topology::region_of;
use crate::world::World;
use crate::world::actors::{Observation, Workload};
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The lowest caller id of these requests.
const CALLERS: u64 = 1 << 44;
const BUCKET_NAME: &str = "clients-redis";
/// The time to live of a rate limiter, in milliseconds.
const TTL_MS: u64 = 1_000;
/// The time to live of a cached hash, in milliseconds.
const CACHE_MS: u64 = 1_500;
/// The size of each of its two fields, in bytes.
const CACHE_FIELD_BYTES: usize = 200;
/// How long the clients use a key, in microseconds.
const KEY_US: u64 = 6_000_000;
/// How long the clients continue after the faults, in microseconds.
const AFTER_FAULTS_US: u64 = 5_000_000;

/// An operation on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    CreateBucket,
    /// Reads the value. The script then writes.
    Read,
    /// Adds this number.
    Add(i64),
    /// Sets the text or the field that has the number of the request.
    Set,
    /// Extends the value to years.
    Extend,
    Delete,
}

/// An operation, its destination and its observed result.
#[derive(Debug)]
struct Op {
    /// The number of the request.
    id: usize,
    effect: Effect,
    /// The node that was asked, and its region.
    node: usize,
    region: &'static str,
    /// Whether it must not fail because of a restart.
    must_succeed: bool,
    /// The first number in the replies.
    number: Option<i64>,
    /// Whether a read or a write of its key went to a fallback while it was under way.
    read_fallback: bool,
    wrote_fallback: bool,
}

/// The script that runs, or the last one. All times are in microseconds.
#[derive(Default)]
struct Script {
    /// When it has certainly ended.
    end: u64,
    /// When its value may expire, if it does.
    value_end: Option<u64>,
}

/// The clients of kind `redis`.
pub(crate) struct RedisWorkload {
    rng: ChaCha12Rng,
    /// Whether there are no faults.
    is_calm: bool,
    /// Whether each `DEL` hides earlier values, even if it has found none. That is so with several
    /// regions, unless a disk was full. It is known at the end of the run.
    all_deletes_hide: bool,
    /// Whether most commands add to a `sum`, so that several are under way at any time.
    counts_fast: bool,
    gap_us: u64,
    log: Log<Op>,
    script: Script,
}

fn write(key: &str, operations: &[Operation]) -> KeyWrite {
    write_to(BUCKET_NAME, key, operations)
}

pub(crate) fn write_to(bucket: &str, key: &str, operations: &[Operation]) -> KeyWrite {
    let change = Action::Change(Change {
        operations: operations.iter().map(Operation::encode).collect(),
        ..Change::default()
    });
    KeyWrite::new(bucket, key, change)
}

pub(crate) fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).expect("a known command"))
}

/// The commands of a rate limiter.
fn count() -> Vec<Operation> {
    let expire = format!("PEXPIRE {TTL_MS} NX");
    vec![command("INCR"), command(&expire)]
}

impl LoggedRequest<Op> {
    /// Whether it happened after the other one, by every clock.
    fn is_after(&self, other: &LoggedRequest<Op>) -> bool {
        self.start > other.end + SKEW_US
    }

    /// Whether it may have happened before the other one.
    fn may_precede(&self, other: &LoggedRequest<Op>) -> bool {
        !self.is_after(other)
    }
}

impl RedisWorkload {
    /// Creates the clients, if the seed has this workload. Every seed has it if `counts_fast`.
    pub(crate) fn draw(seed: u64, is_calm: bool, counts_fast: bool) -> Option<Self> {
        let mut rng = stream(seed, 7);
        (rng.random_bool(1.0 / 3.0) || counts_fast).then(|| RedisWorkload {
            gap_us: if counts_fast {
                10_000
            } else {
                [20_000, 150_000][rng.random_range(0..2)]
            },
            counts_fast,
            log: Log::new(CALLERS),
            is_calm,
            all_deletes_hide: false,
            script: Script::default(),
            rng,
        })
    }

    /// Draws the next request of a client in this region. `None` if there is only one.
    fn next(&mut self, now: u64, region: Option<&str>) -> (String, Effect, Vec<Operation>) {
        let (number, id) = (now / KEY_US, self.log.sent.len());
        if let Some(request) = self.next_for_cache(now) {
            return request;
        }
        let rng = &mut self.rng;
        let mut purpose = ["sum", "session", "text", "limit", "script"][rng.random_range(0..5)];
        if self.counts_fast && rng.random_bool(0.8) {
            purpose = "sum";
        }
        if purpose == "script" && now <= self.script.end {
            purpose = "limit";
        }
        let session = format!("session-{number}");
        let mut sent = self.log.sent.iter();
        let deleted = sent.find(|sent| sent.key == session && sent.op.effect == Effect::Delete);
        if purpose == "session" && deleted.is_some_and(|sent| Some(sent.op.region) == region) {
            purpose = "sum";
        }
        let key = format!("{purpose}-{number}");
        // Few keys are deleted, so that most values become large enough to lose something.
        let may_delete = purpose != "session" || region.is_none() || deleted.is_none();
        let deletes = rng.random_bool(0.1) && may_delete;
        let by = rng.random_range(1..=9);
        let (effect, lines) = match purpose {
            "sum" if by == 1 => (Effect::Read, Vec::new()),
            "sum" => (Effect::Add(by), vec![format!("INCRBY {by}")]),
            "limit" => return (key, Effect::Add(1), count()),
            "script" => (Effect::Read, Vec::new()),
            _ if deletes => (Effect::Delete, vec!["DEL".to_owned()]),
            "session" => (Effect::Set, vec![format!("HSET f{id} {id}")]),
            _ => (Effect::Set, vec![format!("SET v{id}")]),
        };
        (
            key,
            effect,
            lines.iter().map(|line| command(line)).collect(),
        )
    }

    /// Draws whether the next request is for a cached hash, and returns it.
    fn next_for_cache(&mut self, now: u64) -> Option<(String, Effect, Vec<Operation>)> {
        let key = format!("cache-{}", now / (CACHE_MS * 1_000));
        let (effect, lines) = match self.log.sent.iter().filter(|sent| sent.key == key).count() {
            0 => {
                let text = "x".repeat(CACHE_FIELD_BYTES);
                let set = format!("HSET a {text} b {text}");
                (Effect::Set, vec![set, format!("PEXPIRE {CACHE_MS}")])
            }
            1 if self.rng.random_bool(0.1) => (Effect::Extend, vec![format!("PEXPIRE {YEARS_MS}")]),
            _ => return None,
        };
        Some((
            key,
            effect,
            lines.iter().map(|line| command(line)).collect(),
        ))
    }

    /// Checks the value that a key has at rest. `is_kept` says whether no disk lost data.
    fn check_value(&self, key: &str, value: Option<&RedisValue>, is_kept: bool) -> Vec<String> {
        let mut found = Vec::new();
        let mut wrong = |why: String| found.push(format!("key {key}: at rest {value:?}: {why}"));
        let purpose = key.split('-').next().unwrap_or_default();
        // A delete that has found a value hides everything before it.
        let is_stored = |delete: &LoggedRequest<Op>| {
            delete.is_done() && (delete.op.number == Some(1) || self.all_deletes_hide)
        };
        match purpose {
            "limit" | "script" if value.is_some() => wrong("it must have expired".to_owned()),
            "cache" => {
                let mut extensions = self
                    .log
                    .on(key)
                    .filter(|sent| sent.op.effect == Effect::Extend);
                match (value, extensions.next()) {
                    (Some(_), None) => wrong("it must have expired".to_owned()),
                    (Some(RedisValue::Hash(fields)), _) if fields.len() == 2 => {}
                    (Some(_), _) => wrong("a part of it is missing".to_owned()),
                    (None, Some(sent)) if is_kept && sent.op.number == Some(1) => {
                        wrong("it was extended".to_owned());
                    }
                    (None, _) => {}
                }
            }
            "sum" => {
                let sum = match value {
                    Some(RedisValue::String(text)) => String::from_utf8_lossy(text).parse().ok(),
                    _ => Some(0),
                };
                let added = |is_certain: bool| -> i64 {
                    let sent = self
                        .log
                        .on(key)
                        .filter(|sent| !is_certain || sent.is_done());
                    let added = sent.map(|sent| match sent.op.effect {
                        Effect::Add(by) => by,
                        _ => 0,
                    });
                    added.sum()
                };
                let (least, most) = (if is_kept { added(true) } else { 0 }, added(false));
                if sum.is_none_or(|sum| sum < least || sum > most) {
                    wrong(format!("from {least} to {most} was added"));
                }
            }
            "session" => {
                let fields = match value {
                    Some(RedisValue::Hash(fields)) => fields.clone(),
                    _ => BTreeMap::new(),
                };
                let sets = || {
                    self.log
                        .on(key)
                        .filter(|sent| sent.op.effect == Effect::Set)
                };
                let deletes = || {
                    self.log
                        .on(key)
                        .filter(|sent| sent.op.effect == Effect::Delete)
                };
                for set in sets() {
                    let id = set.op.id;
                    let is_there = fields.contains_key(format!("f{id}").as_bytes());
                    let hides =
                        |delete: &LoggedRequest<Op>| is_stored(delete) && delete.is_after(set);
                    if is_there && deletes().any(hides) {
                        wrong(format!("f{id} was deleted"));
                    }
                    // Without faults, each region hears of a delete at once.
                    let may_be_gone = deletes().any(|delete| {
                        set.may_precede(delete)
                            || (set.op.region != delete.op.region && !self.is_calm)
                            // Sloppy quorums need not overlap.
                            || set.op.read_fallback
                            || delete.op.wrote_fallback
                    });
                    if !is_there && is_kept && set.is_done() && !may_be_gone {
                        wrong(format!("f{id} is missing"));
                    }
                }
            }
            "text" => {
                // An unconfirmed write may have happened, and may not.
                let replaced = |sent: &LoggedRequest<Op>| {
                    self.log.on(key).any(|later| {
                        let replaces = later.op.effect == Effect::Set || is_stored(later);
                        later.is_done() && replaces && later.is_after(sent)
                    })
                };
                let possible: Vec<_> = self.log.on(key).filter(|sent| !replaced(sent)).collect();
                let text = |id: usize| Some(RedisValue::String(format!("v{id}").into()));
                let is_possible = match value {
                    None => {
                        !is_kept
                            || possible.iter().any(|sent| sent.op.effect == Effect::Delete)
                            || !possible.iter().any(|sent| sent.is_done())
                    }
                    some => possible.iter().any(|sent| {
                        sent.op.effect == Effect::Set && text(sent.op.id).as_ref() == some
                    }),
                };
                if !is_possible && (is_kept || value.is_some()) {
                    wrong(format!("possible are {possible:?}"));
                }
            }
            _ => {}
        }
        found
    }

    /// Checks that each number was returned once in each region.
    fn check_numbers(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let sums = self
            .log
            .sent
            .iter()
            .filter(|sent| sent.key.starts_with("sum"));
        let numbers = sums.filter_map(|sent| Some((&sent.key, sent.op.region, sent.op.number?)));
        let again = numbers.filter(|number| !seen.insert(*number));
        again
            .map(|(key, _, number)| format!("key {key}: {number} was returned twice"))
            .collect()
    }

    /// Draws the next request of a client in this region, and applies mutants to it.
    fn next_request(&mut self, world: &World, region: Option<&str>) -> (String, Effect, Request) {
        let (key, effect, mut operations) = self.next(world.now, region);
        let mut options = Options::default();
        if effect == Effect::Read {
            let reservation = self.log.sent.len() as u32;
            options.reservation = self.rng.random_bool(0.7).then_some(reservation);
            options.before_write = true;
            let get = Get::new(BUCKET_NAME, key.clone(), options);
            return (key, effect, Request::Get(get));
        }
        match world.profile.mutant {
            Some(Mutant::RunTwice) => operations.extend(operations.clone()),
            Some(Mutant::LoseEnds) => operations.truncate(1),
            _ => {}
        }
        if effect == Effect::Extend {
            // The primaries may delete a value before a hint with its expiry time arrives.
            options.sloppy = Some(false);
            let alone = Some(Quorum::Count(1));
            (options.r, options.w) = (alone, alone);
        }
        let request = write_one(write(&key, &operations), options);
        (key, effect, request)
    }

    fn send(
        &mut self,
        world: &mut World,
        node: usize,
        key: String,
        effect: Effect,
        request: Request,
    ) {
        let op = Op {
            id: self.log.sent.len(),
            effect,
            node,
            region: region_of(node, world.profile.regions),
            must_succeed: world.fault_log.must_serve(node) && effect != Effect::CreateBucket,
            number: None,
            read_fallback: false,
            wrote_fallback: false,
        };
        let timeout_ms = if op.must_succeed {
            TIMEOUT_MS_MAX
        } else {
            draw_timeout_ms(&mut self.rng)
        };
        let is_script = key.starts_with("script");
        let end = self.log.send(world, node, timeout_ms, key, op, request);
        if is_script {
            self.script.end = end;
        }
    }

    /// A script has read its value, and now writes on condition that it is unchanged. `read` is the
    /// number of its read.
    fn continue_script(&mut self, world: &mut World, read: usize, found: KeyResponse) {
        let LoggedRequest { key, op, start, .. } = &self.log.sent[read];
        let (value_end, context) = match found {
            KeyResponse::Found(KeyContent::Crdt(crdt)) => {
                let left = crdt.expires_ms.zip(crdt.read_ms);
                let left = left.map(|(end, read)| end.saturating_sub(read) * 1_000);
                (left.map(|left| start + left), crdt.context)
            }
            _ => (None, Bytes::new()),
        };
        let operations = if key.starts_with("script") {
            self.script.value_end = value_end;
            count()
        } else if self.rng.random_bool(0.1) {
            return;
        } else {
            vec![command("INCR")]
        };
        let write = KeyWrite {
            condition: Some(Condition::Unchanged),
            context: Some(context),
            ..write(key, &operations)
        };
        let options = Options {
            reservation: Some(read as u32),
            ..Options::default()
        };
        let request = write_one(write, options);
        self.send(world, op.node, key.clone(), Effect::Add(1), request);
    }
}

/// Whether the run had no faults. Nodes that are declared dead count as a fault.
pub(crate) fn is_healthy(world: &World) -> bool {
    !world.profile.faults && world.fault_log.losses.is_empty() && world.cluster.gone.is_empty()
}

/// Reads a value at rest. Fails with a sentence if the response is not a value of kind `redis`.
fn value_at_rest(world: &mut World, key: &str) -> Result<Option<RedisValue>, String> {
    match world.read_at_rest(BUCKET_NAME, key).map(Response::of_key) {
        Some(Ok(KeyResponse::Absent)) => Ok(None),
        Some(Ok(KeyResponse::Found(KeyContent::Crdt(crdt)))) => match Value::decode(&crdt.value) {
            Ok(Value::Redis(value)) => Ok(Some(value)),
            other => Err(format!("key {key}: at rest it has {other:?}")),
        },
        other => Err(format!("key {key}: at rest, a read gave {other:?}")),
    }
}

/// Checks that a command sees the same type as a read of the whole value.
fn check_type(world: &mut World, key: &str, value: Option<&RedisValue>) {
    let name = value.map_or("none", RedisValue::type_name);
    let expected = KeyResponse::Replies(Reply::encode(&[Reply::Simple(name.to_owned())]));
    let response = world.submit_and_wait(Request::Get(Get {
        commands: Some(vec![command("TYPE").encode()]),
        ..Get::new(BUCKET_NAME, key, reading(Quorum::All))
    }));
    if response != Some(expected.into()) {
        let why = format!("key {key}: at rest {value:?}, but TYPE gave {response:?}");
        world.violations.push(why);
    }
}

impl Workload for RedisWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.now
            > world
                .fault_log
                .clocks_right_from
                .saturating_add(AFTER_FAULTS_US)
        {
            return;
        }
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let regions = world.profile.regions;
        let region = (regions > 1).then(|| region_of(node, regions));
        let is_created = self.log.sent.iter().any(LoggedRequest::is_done);
        let (key, effect, request) = if is_created {
            self.next_request(world, region)
        } else {
            let create = set_bucket(BUCKET_NAME, of_kind(BucketKind::Redis));
            (String::new(), Effect::CreateBucket, create)
        };
        let gap = self.rng.random_range(0..2 * self.gap_us);
        let gap = if is_created { gap } else { CREATE_US };
        world.schedule(gap, Event::Begin(CALLERS, client));
        self.send(world, node, key, effect, request);
    }

    fn on_response(
        &mut self,
        world: &mut World,
        NodeResponse {
            caller, response, ..
        }: NodeResponse,
    ) {
        let (now, found) = (world.now, &mut world.violations);
        let sent = self.log.responded(now, caller, &response);
        let is_elsewhere = sent.op.must_succeed && world.fault_log.restarted != Some(sent.op.node);
        if is_elsewhere && is_failure_of_restart(&response) {
            found.push(format!(
                "{sent:?} failed during a restart, at {now}: {response:?}"
            ));
        }
        let has_changed = matches!(response, Response::Rejected(Rejection::ConditionFailed(_)));
        match (sent.op.effect, sent.op.id, response.of_key()) {
            (Effect::Read, id, Ok(value)) => self.continue_script(world, id, value),
            (Effect::Read, ..) => {}
            (_, _, Ok(KeyResponse::Replies(replies))) => {
                match Reply::decode(&replies).unwrap_or_default().first() {
                    Some(Reply::Int(number)) => sent.op.number = Some(*number),
                    Some(Reply::Simple(_)) => {}
                    other => found.push(format!("{sent:?} has the reply {other:?}")),
                }
            }
            _ => {
                let key = &sent.key;
                let may_have_ended = self.script.value_end.is_some_and(|end| end <= now);
                if self.is_calm && has_changed && !may_have_ended && key.starts_with("script") {
                    found.push(format!(
                        "the value of script {key} has changed, but only it writes"
                    ));
                }
            }
        }
    }

    /// Notes if a node asks a fallback about a session, in place of a primary.
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        let Observation::Sent { message, .. } = observation else {
            return;
        };
        let (key, is_read) = match message {
            Message::Replica(_, _, ReplicaRequest::Read(read)) if read.hinted => (&read.key, true),
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) if merge.hint_for.is_some() => {
                (&merge.changes[0].key, false)
            }
            _ => return,
        };
        if !key.starts_with(b"session-") {
            return;
        }
        for sent in &mut self.log.sent {
            if world.now <= sent.end && sent.key.as_bytes() == key {
                sent.op.read_fallback |= is_read;
                sent.op.wrote_fallback |= !is_read;
            }
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let is_write = |sent: &&LoggedRequest<Op>| {
            !matches!(sent.op.effect, Effect::CreateBucket | Effect::Read)
        };
        let keys: BTreeSet<_> = self
            .log
            .sent
            .iter()
            .filter(is_write)
            .map(|s| &s.key)
            .collect();
        keys.into_iter()
            .map(|key| (BUCKET_NAME.to_owned(), key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let was_full = world.stats.counts.contains_key("full disk");
        self.all_deletes_hide = world.profile.regions > 1 && !was_full;
        if self.is_calm || is_healthy(world) {
            world.violations.extend(self.check_numbers());
        }
        if world.fault_log.has_lost_track() {
            return;
        }
        for (_, key) in self.keys() {
            let found = match value_at_rest(world, &key) {
                Ok(value) => {
                    check_type(world, &key, value.as_ref());
                    self.check_value(&key, value.as_ref(), world.keeps_all_data())
                }
                Err(why) => vec![why],
            };
            world.violations.extend(found);
        }
        let done = self.log.count(Outcome::Ok);
        world.stats.counts.insert("redis: done", done);
    }
}

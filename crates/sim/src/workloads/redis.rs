//! Clients of `redis` buckets.
//!
//! Runs in a third of the seeds. A key's prefix determines how it is used:
//!
//! - `sum`: each increment counts once. Some clients increment from a script. Most scripts take a
//!   reservation, and some never release it.
//! - `session`: a hash whose fields are written once. Fields added before the session was deleted
//!   must be gone, and fields added afterwards must exist. With several regions, one of them
//!   deletes the session and stops writing to it, so the others only receive the delete. Later
//!   fields must exist even if their node has missed the delete.
//! - `text`: the last `SET` or `DEL` wins.
//! - `limit`: a rate limiter, which must disappear completely when it expires.
//! - `script`: a rate limiter implemented with scripts, one at a time. Each reads the value, then
//!   writes on condition that it is unchanged.
//! - `cache`: a large hash that is written once and expires soon. A client may extend its TTL to
//!   years through a single replica. The other replicas may delete the data meanwhile, and must
//!   recover it.
//!
//! Each value of a `sum` is returned only once, unless a disk has lost data. Without faults, every
//! script succeeds on its first attempt despite clock skew. During rolling restarts, commands sent
//! to nodes other than the restarting one must not fail.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_crdt::redis::{KeyCommand, RedisValue, Reply};
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, Get, KeyContent, KeyResponse, KeyWrite, Options, Quorum,
    Rejection, Request, Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::{Log, LoggedRequest};
use super::{CREATE_US, is_restart_failure};
use crate::clients::{SKEW_US, TIMEOUT_MS_MAX, YEARS_MS};
use crate::history::Outcome;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, read_options, set_bucket, write_one};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::NodeResponse;

/// The first caller id of this workload.
const CALLERS: u64 = 1 << 44;
const BUCKET_NAME: &str = "clients-redis";
/// The TTL of a rate limiter, in milliseconds.
const TTL_MS: u64 = 1_000;
/// The TTL of a cached hash, in milliseconds.
const CACHE_MS: u64 = 1_500;
/// The size of each of the cached hash's two fields, in bytes.
const CACHE_FIELD_BYTES: usize = 200;
/// How long the clients use a key before moving to the next, in microseconds.
const KEY_US: u64 = 6_000_000;
/// How long the clients keep running after the faults end, in microseconds.
const AFTER_FAULTS_US: u64 = 5_000_000;

/// An operation on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    CreateBucket,
    /// The read with which a script starts.
    Read,
    /// Increments the value by this number.
    Add(i64),
    /// Sets a string or hash field derived from the request id.
    Set,
    /// Extends the TTL to years.
    Extend,
    Delete,
}

/// An operation, its destination and its observed result.
#[derive(Debug)]
struct Op {
    /// The request's index in the log.
    id: usize,
    effect: Effect,
    /// The node that received the request.
    node: usize,
    /// The region of `node`.
    region: &'static str,
    /// Whether the request must succeed despite a restart.
    must_succeed: bool,
    /// The first number in the replies.
    number: Option<i64>,
}

/// The running or most recent script. All times are in microseconds.
#[derive(Default)]
struct Script {
    /// The time by which the script has definitely finished.
    end: u64,
    /// The earliest expiry time of the value that the script read, if it has a TTL.
    value_end: Option<u64>,
}

/// The clients of `redis` buckets.
pub(crate) struct RedisWorkload {
    rng: ChaCha12Rng,
    /// Whether the run is free of faults.
    is_calm: bool,
    /// Whether every `DEL` hides earlier values, even if it found none. This holds with several
    /// regions, unless a disk was full. Set at the end of the run.
    all_deletes_hide: bool,
    /// Whether most commands increment a `sum` key, so that several increments are always in
    /// flight.
    counts_fast: bool,
    gap_us: u64,
    log: Log<Op>,
    script: Script,
}

fn write(key: &str, operations: &[Operation]) -> KeyWrite {
    build_key_write(BUCKET_NAME, key, operations)
}

pub(crate) fn build_key_write(bucket: &str, key: &str, operations: &[Operation]) -> KeyWrite {
    let change = Action::Change(Change {
        operations: operations.iter().map(Operation::encode).collect(),
        ..Change::default()
    });
    KeyWrite::new(bucket, key, change)
}

pub(crate) fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).expect("a known command"))
}

/// Returns the commands that count one request against a rate limiter.
fn rate_limit_commands() -> Vec<Operation> {
    let expire = format!("PEXPIRE {TTL_MS} NX");
    vec![command("INCR"), command(&expire)]
}

impl LoggedRequest<Op> {
    /// Whether this request happened after `other` according to every clock.
    fn is_after(&self, other: &LoggedRequest<Op>) -> bool {
        self.start > other.end + SKEW_US
    }

    /// Whether this request may have happened before `other`.
    fn may_precede(&self, other: &LoggedRequest<Op>) -> bool {
        !self.is_after(other)
    }
}

impl RedisWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it. Always runs if
    /// `counts_fast` is set.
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

    /// Draws the next commands for a client in `region`, which is `None` in a single-region
    /// cluster.
    fn draw_commands(
        &mut self,
        now: u64,
        region: Option<&str>,
    ) -> (String, Effect, Vec<Operation>) {
        let number = now / KEY_US;
        let id = self.log.sent.len();
        if let Some(request) = self.draw_cache_commands(now) {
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
        // Deletes are rare, so that most values grow large enough to reveal lost updates.
        let may_delete = purpose != "session" || region.is_none() || deleted.is_none();
        let deletes = rng.random_bool(0.1) && may_delete;
        let by = rng.random_range(1..=9);
        let (effect, lines) = match purpose {
            "sum" if by == 1 => (Effect::Read, Vec::new()),
            "sum" => (Effect::Add(by), vec![format!("INCRBY {by}")]),
            "limit" => return (key, Effect::Add(1), rate_limit_commands()),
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

    /// Returns commands for the cached hash, or `None` if the next request is for another key.
    fn draw_cache_commands(&mut self, now: u64) -> Option<(String, Effect, Vec<Operation>)> {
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

    /// Checks a key's value after convergence. `no_data_loss` is true if no disk lost data.
    fn check_value(
        &self,
        key: &str,
        value: Option<&RedisValue>,
        no_data_loss: bool,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        let mut report =
            |reason: String| violations.push(format!("key {key}: at rest {value:?}: {reason}"));
        let purpose = key.split('-').next().unwrap_or_default();
        // A delete that has found a value hides everything before it.
        let is_stored = |delete: &LoggedRequest<Op>| {
            delete.is_acknowledged() && (delete.op.number == Some(1) || self.all_deletes_hide)
        };
        match purpose {
            "limit" | "script" if value.is_some() => report("it must have expired".to_owned()),
            "cache" => {
                let mut extensions = self
                    .log
                    .requests_for_key(key)
                    .filter(|sent| sent.op.effect == Effect::Extend);
                match (value, extensions.next()) {
                    (Some(_), None) => report("it must have expired".to_owned()),
                    (Some(RedisValue::Hash(fields)), _) if fields.len() == 2 => {}
                    (Some(_), _) => report("a part of it is missing".to_owned()),
                    (None, Some(sent)) if no_data_loss && sent.op.number == Some(1) => {
                        report("it was extended".to_owned());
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
                    self.log
                        .requests_for_key(key)
                        .filter(|sent| !is_certain || sent.is_acknowledged())
                        .map(|sent| match sent.op.effect {
                            Effect::Add(by) => by,
                            _ => 0,
                        })
                        .sum()
                };
                let least = if no_data_loss { added(true) } else { 0 };
                let most = added(false);
                if sum.is_none_or(|sum| sum < least || sum > most) {
                    report(format!("from {least} to {most} was added"));
                }
            }
            "session" => {
                let fields = match value {
                    Some(RedisValue::Hash(fields)) => fields.clone(),
                    _ => BTreeMap::new(),
                };
                let sets = || {
                    self.log
                        .requests_for_key(key)
                        .filter(|sent| sent.op.effect == Effect::Set)
                };
                let deletes = || {
                    self.log
                        .requests_for_key(key)
                        .filter(|sent| sent.op.effect == Effect::Delete)
                };
                for set in sets() {
                    let id = set.op.id;
                    let exists = fields.contains_key(format!("f{id}").as_bytes());
                    let hides =
                        |delete: &LoggedRequest<Op>| is_stored(delete) && delete.is_after(set);
                    if exists && deletes().any(hides) {
                        report(format!("f{id} was deleted"));
                    }
                    let may_be_gone = deletes().any(|delete| set.may_precede(delete));
                    if !exists && no_data_loss && set.is_acknowledged() && !may_be_gone {
                        report(format!("f{id} is missing"));
                    }
                }
            }
            "text" => {
                // An unacknowledged write may or may not have been applied.
                let replaced = |sent: &LoggedRequest<Op>| {
                    self.log.requests_for_key(key).any(|later| {
                        let replaces = later.op.effect == Effect::Set || is_stored(later);
                        later.is_acknowledged() && replaces && later.is_after(sent)
                    })
                };
                let possible: Vec<_> = self
                    .log
                    .requests_for_key(key)
                    .filter(|sent| !replaced(sent))
                    .collect();
                let text = |id: usize| Some(RedisValue::String(format!("v{id}").into()));
                let is_possible = match value {
                    None => {
                        !no_data_loss
                            || possible.iter().any(|sent| sent.op.effect == Effect::Delete)
                            || !possible.iter().any(|sent| sent.is_acknowledged())
                    }
                    some => possible.iter().any(|sent| {
                        sent.op.effect == Effect::Set && text(sent.op.id).as_ref() == some
                    }),
                };
                if !is_possible && (no_data_loss || value.is_some()) {
                    report(format!("possible are {possible:?}"));
                }
            }
            _ => {}
        }
        violations
    }

    /// Checks that each number was returned once.
    fn check_numbers(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let sums = self
            .log
            .sent
            .iter()
            .filter(|sent| sent.key.starts_with("sum"));
        let numbers = sums.filter_map(|sent| Some((&sent.key, sent.op.number?)));
        let duplicates = numbers.filter(|number| !seen.insert(*number));
        duplicates
            .map(|(key, number)| format!("key {key}: {number} was returned twice"))
            .collect()
    }

    /// Draws the next request of a client in this region, and applies mutants to it.
    fn next_request(&mut self, world: &World, region: Option<&str>) -> (String, Effect, Request) {
        let (key, effect, mut operations) = self.draw_commands(world.now, region);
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
            // Disable sloppy quorums. Otherwise, the primaries could delete the value before a hint
            // with its new expiry time arrives.
            options.sloppy = Some(false);
            options.r = Some(Quorum::Count(1));
            options.w = Some(Quorum::Count(1));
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
            region: node_region(node, world.profile.regions),
            must_succeed: world.fault_log.must_serve(node) && effect != Effect::CreateBucket,
            number: None,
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

    /// Sends a script's write, which is conditional on the value being unchanged since the script's
    /// read. `read` is the log index of that read.
    fn continue_script(&mut self, world: &mut World, read: usize, found: KeyResponse) {
        let LoggedRequest { key, op, start, .. } = &self.log.sent[read];
        let (value_end, context) = match found {
            KeyResponse::Found(KeyContent::Crdt(crdt)) => {
                let remaining_us = crdt
                    .expires_ms
                    .zip(crdt.read_ms)
                    .map(|(end, read)| end.saturating_sub(read) * 1_000);
                (
                    remaining_us.map(|remaining_us| start + remaining_us),
                    crdt.context,
                )
            }
            _ => (None, Bytes::new()),
        };
        let operations = if key.starts_with("script") {
            // Outside the home region, the read and the write use different clocks.
            let skew_us = if world.profile.regions > 1 {
                SKEW_US
            } else {
                0
            };
            self.script.value_end = value_end.map(|end| end.saturating_sub(skew_us));
            rate_limit_commands()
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
pub(crate) fn had_no_faults(world: &World) -> bool {
    !world.profile.faults && world.fault_log.losses.is_empty() && world.cluster.gone.is_empty()
}

/// Reads a value after convergence. Returns an error message if the response is not a Redis value.
fn read_final_value(world: &mut World, key: &str) -> Result<Option<RedisValue>, String> {
    match world
        .read_at_rest(BUCKET_NAME, key)
        .map(Response::into_key_response)
    {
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
        ..Get::new(BUCKET_NAME, key, read_options(Quorum::All))
    }));
    if response != Some(expected.into()) {
        let violation = format!("key {key}: at rest {value:?}, but TYPE gave {response:?}");
        world.violations.push(violation);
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
        let region = (regions > 1).then(|| node_region(node, regions));
        let is_created = self.log.sent.iter().any(LoggedRequest::is_acknowledged);
        let (key, effect, request) = if is_created {
            self.next_request(world, region)
        } else {
            let create = set_bucket(BUCKET_NAME, properties_with_kind(BucketKind::Redis));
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
        let now = world.now;
        let violations = &mut world.violations;
        let sent = self.log.record_response(now, caller, &response);
        let is_elsewhere = sent.op.must_succeed && world.fault_log.restarted != Some(sent.op.node);
        if is_elsewhere && is_restart_failure(&response) {
            violations.push(format!(
                "{sent:?} failed during a restart, at {now}: {response:?}"
            ));
        }
        let has_changed = matches!(response, Response::Rejected(Rejection::ConditionFailed(_)));
        match (sent.op.effect, sent.op.id, response.into_key_response()) {
            (Effect::Read, id, Ok(value)) => self.continue_script(world, id, value),
            (Effect::Read, ..) => {}
            (_, _, Ok(KeyResponse::Replies(replies))) => {
                match Reply::decode(&replies).unwrap_or_default().first() {
                    Some(Reply::Int(number)) => sent.op.number = Some(*number),
                    Some(Reply::Simple(_)) => {}
                    other => violations.push(format!("{sent:?} has the reply {other:?}")),
                }
            }
            _ => {
                let key = &sent.key;
                let may_have_ended = self.script.value_end.is_some_and(|end| end <= now);
                if self.is_calm && has_changed && !may_have_ended && key.starts_with("script") {
                    violations.push(format!(
                        "the value of script {key} has changed, but only it writes"
                    ));
                }
            }
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys: BTreeSet<_> = self
            .log
            .sent
            .iter()
            .filter(|sent| !matches!(sent.op.effect, Effect::CreateBucket | Effect::Read))
            .map(|s| &s.key)
            .collect();
        keys.into_iter()
            .map(|key| (BUCKET_NAME.to_owned(), key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let was_full = world.stats.counts.contains_key("full disk");
        self.all_deletes_hide = world.profile.regions > 1 && !was_full;
        if world.fault_log.has_unpredictable_values() {
            return;
        }
        if world.has_kept_all_data() || self.is_calm {
            world.violations.extend(self.check_numbers());
        }
        for (_, key) in self.keys() {
            let violations = match read_final_value(world, &key) {
                Ok(value) => {
                    check_type(world, &key, value.as_ref());
                    self.check_value(&key, value.as_ref(), world.has_kept_all_data())
                }
                Err(violation) => vec![violation],
            };
            world.violations.extend(violations);
        }
        let done = self.log.count(Outcome::Ok);
        world.stats.counts.insert("redis: done", done);
    }
}

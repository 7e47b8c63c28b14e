//! Clients of kind `redis`.
//!
//! A third of the seeds have this workload. It has a random stream of its own, so the other seeds
//! run as if this module did not exist. Each key has one purpose, which its name begins with:
//!
//! - `sum`: everything that is added to a number counts once. Some clients add by a script. Most
//!   scripts take a turn, and some never end it.
//! - `session`: a hash whose fields are written once. What was added before the session was deleted
//!   must be gone, and what was added after it must be there. With several regions, one of them
//!   deletes the session and no longer writes to it, so the others hear only of the delete. If they
//!   are cut off, they may add to the deleted session. This is gone, too. So is what a
//!   node adds that has missed the delete, because fallbacks took part in either request.
//! - `text`: the last `SET` or `DEL` wins.
//! - `limit`: a rate limiter. Everything in it ends with its deadline.
//! - `script`: the same by scripts. Each reads the value, and writes on condition that it is
//!   unchanged. There is only one at a time.
//! - `cache`: a large hash that is written once, and expires soon. A client may extend it to years,
//!   through one replica alone. The others may delete its data meanwhile, and must get it back.
//!
//! Without faults, each number of a `sum` is returned once in each region, and each script succeeds
//! at once, although the clocks of the nodes differ. Numbers are also returned once while the
//! layout changes, and while operators restart nodes. No command at another node may fail then.

use quorate_crdt::redis::{KeyCommand, RedisValue, Reply};
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketRequest, Change, Condition, KeyWrite, PropertyChanges,
    Write,
};

use super::*;
use crate::clients::YEARS_MS;
use crate::history::Outcome;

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
/// How long the clients go on after the faults, in microseconds.
const AFTER_FAULTS_US: u64 = 5_000_000;

/// What a request does to its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum What {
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

#[derive(Debug)]
struct Sent {
    key: String,
    what: What,
    start: u64,
    /// The latest time at which a node may have made the write.
    end: u64,
    outcome: Outcome,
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
pub(super) struct RedisClients {
    rng: ChaCha12Rng,
    /// Whether there are no faults.
    is_calm: bool,
    /// Whether each `DEL` hides earlier values, even if it has found none. That is so with several
    /// regions, unless a disk was full. It is known at the end of the run.
    all_deletes_hide: bool,
    /// Whether most commands add to a `sum`, so that several are under way at any time.
    counts_fast: bool,
    gap_us: u64,
    sent: Vec<Sent>,
    script: Script,
}

fn write(key: &str, operations: &[Operation]) -> KeyWrite {
    let change = Action::Change(Change {
        operations: operations.iter().map(Operation::encode).collect(),
        ..Change::default()
    });
    KeyWrite::new(BUCKET_NAME, key, change)
}

fn command(line: &str) -> Operation {
    Operation::Redis(KeyCommand::parse(line).expect("a known command"))
}

/// The commands of a rate limiter.
fn count() -> Vec<Operation> {
    let expire = format!("PEXPIRE {TTL_MS} NX");
    vec![command("INCR"), command(&expire)]
}

impl Sent {
    /// Whether it happened after the other one, by every clock.
    fn is_after(&self, other: &Sent) -> bool {
        self.start > other.end + SKEW_US
    }

    /// Whether it may have happened before the other one.
    fn may_precede(&self, other: &Sent) -> bool {
        !self.is_after(other)
    }
}

impl RedisClients {
    /// Creates the clients, if the seed has this workload. Every seed has it if `counts_fast`.
    pub(super) fn draw(seed: u64, is_calm: bool, counts_fast: bool) -> Option<Self> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(7);
        (rng.random_bool(1.0 / 3.0) || counts_fast).then(|| RedisClients {
            gap_us: match counts_fast {
                true => 10_000,
                false => [20_000, 150_000][rng.random_range(0..2)],
            },
            counts_fast,
            sent: Vec::new(),
            is_calm,
            all_deletes_hide: false,
            script: Script::default(),
            rng,
        })
    }

    /// The keys that were written.
    fn keys(&self) -> BTreeSet<String> {
        let sent = self
            .sent
            .iter()
            .filter(|sent| !matches!(sent.what, What::CreateBucket | What::Read));
        sent.map(|sent| sent.key.clone()).collect()
    }

    /// Draws the next request of a client in this region. `None` if there is only one.
    fn next(&mut self, now: u64, region: Option<&str>) -> (String, What, Vec<Operation>) {
        let (number, id) = (now / KEY_US, self.sent.len());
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
        let mut sent = self.sent.iter();
        let deleted = sent.find(|sent| sent.key == session && sent.what == What::Delete);
        if purpose == "session" && deleted.is_some_and(|sent| Some(sent.region) == region) {
            purpose = "sum";
        }
        let key = format!("{purpose}-{number}");
        // Few keys are deleted, so that most values become large enough to lose something.
        let may_delete = purpose != "session" || region.is_none() || deleted.is_none();
        let deletes = rng.random_bool(0.1) && may_delete;
        let by = rng.random_range(1..=9);
        let (what, lines) = match purpose {
            "sum" if by == 1 => (What::Read, Vec::new()),
            "sum" => (What::Add(by), vec![format!("INCRBY {by}")]),
            "limit" => return (key, What::Add(1), count()),
            "script" => (What::Read, Vec::new()),
            _ if deletes => (What::Delete, vec!["DEL".to_owned()]),
            "session" => (What::Set, vec![format!("HSET f{id} {id}")]),
            _ => (What::Set, vec![format!("SET v{id}")]),
        };
        (key, what, lines.iter().map(|line| command(line)).collect())
    }

    /// Draws whether the next request is for a cached hash, and returns it.
    fn next_for_cache(&mut self, now: u64) -> Option<(String, What, Vec<Operation>)> {
        let key = format!("cache-{}", now / (CACHE_MS * 1_000));
        let (what, lines) = match self.sent.iter().filter(|sent| sent.key == key).count() {
            0 => {
                let text = "x".repeat(CACHE_FIELD_BYTES);
                let set = format!("HSET a {text} b {text}");
                (What::Set, vec![set, format!("PEXPIRE {CACHE_MS}")])
            }
            1 if self.rng.random_bool(0.1) => (What::Extend, vec![format!("PEXPIRE {YEARS_MS}")]),
            _ => return None,
        };
        Some((key, what, lines.iter().map(|line| command(line)).collect()))
    }

    /// The requests on a key that may have changed it.
    fn on<'a>(&'a self, key: &'a str) -> impl Iterator<Item = (usize, &'a Sent)> {
        let sent = self.sent.iter().enumerate();
        sent.filter(move |(_, sent)| sent.key == key && sent.outcome != Outcome::Fail)
    }

    /// Checks the value that a key has at rest. `is_kept` says whether no disk lost data.
    fn check(&self, key: &str, value: Option<&RedisValue>, is_kept: bool) -> Vec<String> {
        let mut found = Vec::new();
        let mut wrong = |why: String| found.push(format!("key {key}: at rest {value:?}: {why}"));
        let purpose = key.split('-').next().unwrap_or_default();
        let is_done = |sent: &Sent| sent.outcome == Outcome::Ok;
        // A delete that has found a value hides everything before it.
        let is_stored =
            |delete: &Sent| is_done(delete) && (delete.number == Some(1) || self.all_deletes_hide);
        match purpose {
            "limit" | "script" if value.is_some() => wrong("it must have expired".to_owned()),
            "cache" => {
                let mut extensions = self.on(key).filter(|(_, sent)| sent.what == What::Extend);
                match (value, extensions.next()) {
                    (Some(_), None) => wrong("it must have expired".to_owned()),
                    (Some(RedisValue::Hash(fields)), _) if fields.len() == 2 => {}
                    (Some(_), _) => wrong("a part of it is missing".to_owned()),
                    (None, Some((_, sent))) if is_kept && sent.number == Some(1) => {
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
                        .on(key)
                        .filter(|(_, sent)| !is_certain || is_done(sent));
                    let added = sent.map(|(_, sent)| match sent.what {
                        What::Add(by) => by,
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
                let sets = || self.on(key).filter(|(_, sent)| sent.what == What::Set);
                let deletes = || self.on(key).filter(|(_, sent)| sent.what == What::Delete);
                for (id, set) in sets() {
                    let is_there = fields.contains_key(format!("f{id}").as_bytes());
                    let hides = |delete: &Sent| is_stored(delete) && delete.is_after(set);
                    if is_there && deletes().any(|(_, delete)| hides(delete)) {
                        wrong(format!("f{id} was deleted"));
                    }
                    // Without faults, each region hears of a delete at once.
                    let may_be_gone = deletes().any(|(_, delete)| {
                        set.may_precede(delete)
                            || (set.region != delete.region && !self.is_calm)
                            // Sloppy quorums need not overlap.
                            || set.read_fallback
                            || delete.wrote_fallback
                    });
                    if !is_there && is_kept && is_done(set) && !may_be_gone {
                        wrong(format!("f{id} is missing"));
                    }
                }
            }
            "text" => {
                // An unconfirmed write may have happened, and may not.
                let replaced = |sent: &Sent| {
                    self.on(key).any(|(_, later)| {
                        let replaces = later.what == What::Set || is_stored(later);
                        is_done(later) && replaces && later.is_after(sent)
                    })
                };
                let possible: Vec<(usize, &Sent)> =
                    self.on(key).filter(|(_, sent)| !replaced(sent)).collect();
                let text = |id: usize| Some(RedisValue::String(format!("v{id}").into()));
                let is_possible = match value {
                    None => {
                        !is_kept
                            || possible.iter().any(|(_, sent)| sent.what == What::Delete)
                            || !possible.iter().any(|(_, sent)| is_done(sent))
                    }
                    some => possible
                        .iter()
                        .any(|(id, sent)| sent.what == What::Set && text(*id).as_ref() == some),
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
        let sums = self.sent.iter().filter(|sent| sent.key.starts_with("sum"));
        let numbers = sums.filter_map(|sent| Some((&sent.key, sent.region, sent.number?)));
        let again = numbers.filter(|number| !seen.insert(*number));
        again
            .map(|(key, _, number)| format!("key {key}: {number} was returned twice"))
            .collect()
    }
}

impl World {
    /// Sends the next request of kind `redis`.
    pub(super) fn redis_step(&mut self) {
        let (now, nodes) = (self.now, self.slots.len());
        let end = self.clocks_right_from.saturating_add(AFTER_FAULTS_US);
        let Some(clients) = self.redis_clients.as_mut().filter(|_| now <= end) else {
            return;
        };
        let node = clients.rng.random_range(0..nodes);
        let region = regions::region_of(node, self.profile.regions);
        let region = Some(region).filter(|_| self.profile.regions > 1);
        let is_created = clients.sent.iter().any(|sent| sent.outcome == Outcome::Ok);
        let (key, what, request) = match is_created {
            false => {
                let action = BucketAction::Set(PropertyChanges {
                    kind: Some(BucketKind::Redis),
                    ..PropertyChanges::default()
                });
                let bucket = BUCKET_NAME.to_owned();
                let create = Request::Bucket(BucketRequest { bucket, action });
                (String::new(), What::CreateBucket, create)
            }
            true => match clients.next(now, region) {
                (key, What::Read, _) => {
                    let get = Get::new(
                        BUCKET_NAME,
                        key.clone(),
                        Options {
                            before_write: Some(true),
                            turn: clients
                                .rng
                                .random_bool(0.7)
                                .then_some(clients.sent.len() as u32),
                            ..Options::default()
                        },
                    );
                    (key, What::Read, Request::Get(get))
                }
                (key, what, mut operations) => {
                    match self.profile.mutant {
                        Some(Mutant::RunTwice) => operations.extend(operations.clone()),
                        Some(Mutant::LoseEnds) => operations.truncate(1),
                        _ => {}
                    }
                    let mut write = Write::one(write(&key, &operations));
                    if what == What::Extend {
                        // The primaries may delete a value before a hint with its deadline arrives.
                        write.options.sloppy = Some(false);
                        let alone = Some(Quorum::Count(1));
                        (write.options.r, write.options.w) = (alone, alone);
                    }
                    (key, what, Request::Write(write))
                }
            },
        };
        let gap = clients.rng.random_range(0..2 * clients.gap_us);
        self.plan(if is_created { gap } else { 500_000 }, Happening::Redis);
        self.send_redis(node, key, what, request);
    }

    fn send_redis(&mut self, node: usize, key: String, what: What, request: Request) {
        let (now, is_asked) = (self.now, self.slots[node].node.is_some());
        let must_succeed = self.must_serve(node) && what != What::CreateBucket;
        let Some(clients) = &mut self.redis_clients else {
            return;
        };
        let timeout_ms = match must_succeed {
            true => TIMEOUT_MS_MAX,
            false => clients.rng.random_range(200..TIMEOUT_MS_MAX),
        };
        let caller = Caller(CALLERS + clients.sent.len() as u64);
        let end = now + u64::from(timeout_ms) * 1_000 + CLIENT_SLACK_US + 2 * self.late_us;
        if key.starts_with("script") {
            clients.script.end = end;
        }
        clients.sent.push(Sent {
            key,
            what,
            start: now,
            end,
            outcome: if is_asked {
                Outcome::Unknown
            } else {
                Outcome::Fail
            },
            node,
            region: regions::region_of(node, self.profile.regions),
            must_succeed,
            number: None,
            read_fallback: false,
            wrote_fallback: false,
        });
        let header = Header {
            timeout_ms,
            ..Header::default()
        };
        let delay = self.delay();
        self.send_request(delay, node, caller, header, request);
    }

    /// Notes if a node asks a fallback about a session, in place of a primary.
    pub(super) fn note_redis_fallback(&mut self, message: &Message) {
        let (key, is_read) = match message {
            Message::Replica(_, _, ReplicaRequest::Read(read)) if read.hinted => (&read.key, true),
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) if merge.hint_for.is_some() => {
                (&merge.changes[0].key, false)
            }
            _ => return,
        };
        let clients = self.redis_clients.as_mut();
        let Some(clients) = clients.filter(|_| key.starts_with(b"session-")) else {
            return;
        };
        for sent in &mut clients.sent {
            if self.now <= sent.end && sent.key.as_bytes() == key {
                sent.read_fallback |= is_read;
                sent.wrote_fallback |= !is_read;
            }
        }
    }

    /// A script has read its value, and now writes on condition that it is unchanged.
    /// `start` and `turn` are the time and the number of its read.
    fn go_on_with_script(
        &mut self,
        node: usize,
        key: String,
        (start, turn): (u64, u32),
        found: KeyAnswer,
    ) {
        let (value_end, context) = match found {
            KeyAnswer::Found(KeyContent::Typed(typed)) => {
                let left = typed.expires_ms.zip(typed.read_ms);
                let left = left.map(|(end, read)| end.saturating_sub(read) * 1_000);
                (left.map(|left| start + left), typed.context)
            }
            _ => (None, Bytes::new()),
        };
        let Some(clients) = &mut self.redis_clients else {
            return;
        };
        let operations = match key.starts_with("script") {
            true => {
                clients.script.value_end = value_end;
                count()
            }
            false if clients.rng.random_bool(0.1) => return,
            false => vec![command("INCR")],
        };
        let write = KeyWrite {
            condition: Some(Condition::Unchanged),
            context: Some(context),
            ..write(&key, &operations)
        };
        let mut write = Write::one(write);
        write.options.turn = Some(turn);
        self.send_redis(node, key, What::Add(1), Request::Write(write));
    }

    /// Takes an answer if it is for the clients of kind `redis`. Returns whether it is.
    pub(super) fn redis_answered(&mut self, caller: u64, answer: &Answer) -> bool {
        if !(CALLERS..2 * CALLERS).contains(&caller) {
            return false;
        }
        let (now, clients) = (self.now, self.redis_clients.as_mut());
        let sent = clients.and_then(|c| c.sent.get_mut((caller - CALLERS) as usize));
        let Some(sent) = sent else {
            return true;
        };
        sent.outcome = answer.into();
        let is_elsewhere = sent.must_succeed && self.restarted != Some(sent.node);
        if is_elsewhere && restarts::is_failure_of_restart(answer) {
            let failure = format!("{sent:?} failed during a restart, at {now}: {answer:?}");
            self.violations.push(failure);
        }
        if sent.outcome != Outcome::Unknown {
            sent.end = now;
        }
        let (key, node, start) = (sent.key.clone(), sent.node, sent.start);
        if sent.what == What::Read {
            if let Ok(found) = answer.clone().of_key() {
                self.go_on_with_script(node, key, (start, (caller - CALLERS) as u32), found);
            }
            return true;
        }
        if let Ok(KeyAnswer::Replies(replies)) = answer.clone().of_key() {
            match Reply::decode(&replies).unwrap_or_default().first() {
                Some(Reply::Int(number)) => sent.number = Some(*number),
                Some(Reply::Simple(_)) => {}
                other => self
                    .violations
                    .push(format!("{sent:?} has the reply {other:?}")),
            }
        }
        let script = self.redis_clients.as_ref().map(|clients| &clients.script);
        let may_have_ended = script.is_some_and(|s| s.value_end.is_some_and(|end| end <= now));
        let has_changed = matches!(answer, Answer::Refused(Refusal::ConditionFailed(_)));
        if self.is_calm && has_changed && !may_have_ended && key.starts_with("script") {
            self.violations.push(format!(
                "the value of script {key} has changed, but only it writes"
            ));
        }
        true
    }

    /// Checks the values after the replicas have converged.
    pub(super) fn check_redis(&mut self) {
        let Some(clients) = &mut self.redis_clients else {
            return;
        };
        let was_full = self.accidents.contains_key("full disk");
        clients.all_deletes_hide = self.profile.regions > 1 && !was_full;
        let mut found = Vec::new();
        // Nodes that are declared dead count as a fault.
        let are_healthy = !self.profile.faults && self.losses.is_empty() && self.gone.is_empty();
        if self.is_calm || are_healthy {
            found.extend(clients.check_numbers());
        }
        if self.disaster.is_some() || !self.clocks_jumped.is_empty() {
            self.violations.extend(found);
            return;
        }
        let options = Options {
            r: Some(Quorum::All),
            ..Options::default()
        };
        for key in clients.keys() {
            let answer =
                self.ask_and_wait(Request::Get(Get::new(BUCKET_NAME, key.clone(), options)));
            let value = match answer.map(Answer::of_key) {
                Some(Ok(KeyAnswer::Absent)) => None,
                Some(Ok(KeyAnswer::Found(KeyContent::Typed(typed)))) => {
                    match Value::decode(&typed.value) {
                        Ok(Value::Redis(value)) => Some(value),
                        other => {
                            found.push(format!("key {key}: at rest it has {other:?}"));
                            continue;
                        }
                    }
                }
                other => {
                    found.push(format!("key {key}: at rest, a read gave {other:?}"));
                    continue;
                }
            };
            let name = value.as_ref().map_or("none", RedisValue::type_name);
            let expected = KeyAnswer::Replies(Reply::encode(&[Reply::Simple(name.to_owned())]));
            let answer = self.ask_and_wait(Request::Get(Get {
                commands: Some(vec![command("TYPE").encode()]),
                ..Get::new(BUCKET_NAME, key.clone(), options)
            }));
            if answer != Some(expected.into()) {
                found.push(format!(
                    "key {key}: at rest {value:?}, but TYPE gave {answer:?}"
                ));
            }
            let is_kept = self.keeps_all_data();
            let clients = self.redis_clients.as_ref();
            found.extend(
                clients
                    .into_iter()
                    .flat_map(|c| c.check(&key, value.as_ref(), is_kept)),
            );
        }
        if let Some(clients) = &self.redis_clients {
            let done = clients
                .sent
                .iter()
                .filter(|sent| sent.outcome == Outcome::Ok);
            *self.accidents.entry("redis: done").or_default() += done.count() as u64;
        }
        self.violations.extend(found);
    }

    /// The keys of kind `redis`, with their bucket.
    pub(super) fn redis_keys(&self) -> Vec<(String, String)> {
        let keys = self.redis_clients.as_ref().map(RedisClients::keys);
        let keys = keys.into_iter().flatten();
        keys.map(|key| (BUCKET_NAME.to_owned(), key)).collect()
    }
}

//! Redis clients that use lists, sorted sets and floats.
//!
//! A quarter of the seeds have this workload. Each key has one purpose, which its name begins with:
//!
//! - `list`, `zset`: clients add two new elements at a time, pop one, or read all from one replica.
//!   An element stays until it is popped, and never returns. All reads show it in the same order.
//! - `fraction`, `score`: everything that is added to a number counts once, and the sum is exact.
//!
//! While the nodes are healthy, each region returns an element or a number only once. A push then
//! also puts its elements beyond all earlier ones of its region.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Get, KeyResponse, Options, Quorum, Request, Response};
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::CREATE_US;
use super::log::{Log, LoggedRequest};
use super::redis::{command, is_healthy, write_to};
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, of_kind, reading, set_bucket, write_one};
use crate::topology::region_of;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of these requests.
const CALLERS: u64 = 7 << CALLER_BITS;
const BUCKET_NAME: &str = "clients-collections";
/// How long the clients use a key, in microseconds.
const KEY_US: u64 = 6_000_000;
/// How long the clients continue after the faults, in microseconds.
const AFTER_FAULTS_US: u64 = 3_000_000;
/// The longest pause between two requests, in microseconds.
const GAP_US_MAX: u64 = 100_000;

/// An operation on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    CreateBucket,
    Read,
    /// Puts its [elements](elements_of) at this end.
    PushLeft,
    PushRight,
    Pop,
    /// Adds so many tenths.
    Add(i64),
}

#[derive(Debug)]
struct Op {
    /// The number of the request.
    id: usize,
    effect: Effect,
    region: &'static str,
    /// The elements or the number in the reply.
    shown: Vec<String>,
}

/// The clients of lists, sorted sets and fractions.
pub(crate) struct CollectionWorkload {
    rng: ChaCha12Rng,
    /// Whether there are no faults.
    is_calm: bool,
    log: Log<Op>,
}

/// The elements that the request with this number pushes.
fn elements_of(id: usize) -> [String; 2] {
    [format!("{id}a"), format!("{id}b")]
}

fn purpose_of(key: &str) -> &str {
    key.split('-').next().unwrap_or_default()
}

/// The request that reads all of a key.
fn read(key: &str, r: Quorum) -> Request {
    let line = match purpose_of(key) {
        "list" => "LRANGE 0 -1",
        "zset" => "ZRANGE 0 -1",
        "score" => "ZSCORE m",
        _ => "GET",
    };
    Request::Get(Get {
        commands: Some(vec![command(line).encode()]),
        ..Get::new(BUCKET_NAME, key, reading(r))
    })
}

/// The elements or the number in a response. `None` if it has no reply, or an error.
fn shown_in(response: Response) -> Option<Vec<String>> {
    let replies = match response.of_key().ok()? {
        KeyResponse::Replies(replies) => replies,
        // The node has not heard of the bucket yet.
        KeyResponse::Absent => return Some(Vec::new()),
        _ => return None,
    };
    let text = |reply: &Reply| match reply {
        Reply::Bulk(text) => Some(String::from_utf8_lossy(text).into_owned()),
        _ => None,
    };
    match Reply::decode(&replies).ok()?.first()? {
        Reply::Error(_) => None,
        Reply::Double(number) => Some(vec![number.to_string()]),
        Reply::Array(all) => Some(all.iter().filter_map(text).collect()),
        one => Some(Vec::from_iter(text(one))),
    }
}

impl CollectionWorkload {
    /// Creates the clients, if the seed has this workload.
    pub(crate) fn draw(seed: u64, is_calm: bool) -> Option<Self> {
        let mut rng = stream(seed, 12);
        rng.random_bool(0.25).then(|| CollectionWorkload {
            rng,
            is_calm,
            log: Log::new(CALLERS),
        })
    }

    fn next(&mut self, now: u64) -> (String, Effect, Request) {
        let purposes = ["list", "list", "zset", "fraction", "score"];
        let purpose = purposes[self.rng.random_range(0..purposes.len())];
        let key = format!("{purpose}-{}", now / KEY_US);
        let id = self.log.sent.len();
        let ([a, b], by) = (elements_of(id), self.rng.random_range(1..=9));
        let (effect, line) = match (purpose, by) {
            ("fraction", _) => (Effect::Add(by), format!("INCRBYFLOAT 0.{by}")),
            // Doubles hold halves exactly.
            ("score", _) => (Effect::Add(5 * by), format!("ZINCRBY {}e-1 m", 5 * by)),
            (_, 1 | 2) => return (key.clone(), Effect::Read, read(&key, Quorum::Count(1))),
            ("list", 3) => (Effect::PushLeft, format!("LPUSH {b} {a}")),
            ("list", 4 | 5) => (Effect::PushRight, format!("RPUSH {a} {b}")),
            ("list", 6) => (Effect::Pop, "RPOP".to_owned()),
            ("list", _) => (Effect::Pop, "LPOP".to_owned()),
            (_, 3..=5) => (Effect::PushRight, format!("ZADD {id} {a} {id} {b}")),
            _ => (Effect::Pop, "ZPOPMIN".to_owned()),
        };
        let write = write_to(BUCKET_NAME, &key, &[command(&line)]);
        (key, effect, write_one(write, Options::default()))
    }

    fn with<'a>(
        &'a self,
        key: &'a str,
        effect: Effect,
    ) -> impl Iterator<Item = &'a LoggedRequest<Op>> {
        self.log
            .on(key)
            .filter(move |sent| sent.op.effect == effect)
    }

    /// Checks the number that a key has at rest. `is_kept` says whether no disk lost data.
    fn check_sum(&self, key: &str, rest: &[String], is_kept: bool) -> Result<(), String> {
        let (mut least, mut most) = (0, 0);
        for sent in self.log.on(key) {
            if let Effect::Add(by) = sent.op.effect {
                least += if is_kept && sent.is_done() { by } else { 0 };
                most += by;
            }
        }
        let sum = rest.first().map_or("0", String::as_str);
        if (least..=most).any(|tenths| (tenths as f64 / 10.0).to_string() == sum) {
            Ok(())
        } else {
            Err(format!("from {least} to {most} tenths were added"))
        }
    }

    /// Checks which elements a key has at rest.
    fn check_elements(&self, key: &str, rest: &[String], is_kept: bool) -> Result<(), String> {
        let pushes = self.with(key, Effect::PushLeft);
        let pushes = pushes.chain(self.with(key, Effect::PushRight));
        let pushed = pushes.flat_map(|sent| elements_of(sent.op.id).map(|one| (one, sent)));
        let mut missing: BTreeMap<_, _> = pushed.collect();
        if let Some(one) = rest.iter().find(|one| missing.remove(*one).is_none()) {
            return Err(format!("{one} was not pushed as often"));
        }
        if !is_kept {
            return Ok(());
        }
        let mut unknown = 0;
        for pop in self.with(key, Effect::Pop) {
            unknown += usize::from(!pop.is_done());
            if let Some(one) = pop.op.shown.first() {
                if rest.contains(one) {
                    return Err(format!("{one} was popped"));
                }
                missing.remove(one);
            }
        }
        missing.retain(|_, push| push.is_done());
        if missing.len() <= unknown {
            Ok(())
        } else {
            Err(format!("{unknown} pops cannot have taken {missing:?}"))
        }
    }

    /// Checks that no two reads disagree about the order of two elements.
    fn check_same_order(&self, key: &str, rest: &[String]) -> Result<(), String> {
        let reads = self.with(key, Effect::Read).map(|sent| &sent.op.shown[..]);
        let mut pairs = BTreeSet::new();
        for shown in reads.chain([rest]) {
            for (left, right) in pairs_in(shown) {
                if pairs.contains(&(right, left)) {
                    return Err(format!("reads disagree on the order of {left} and {right}"));
                }
                pairs.insert((left, right));
            }
        }
        Ok(())
    }

    /// Checks what holds in each region while its nodes are healthy.
    fn check_regions(&self, key: &str, rest: &[String]) -> Result<(), String> {
        let mut returned = BTreeSet::new();
        for sent in self.log.on(key) {
            if let (Effect::Pop | Effect::Add(_), Some(one)) =
                (sent.op.effect, sent.op.shown.first())
                && !returned.insert((sent.op.region, one))
            {
                return Err(format!("{one} was returned twice"));
            }
        }
        if purpose_of(key) != "list" {
            return Ok(());
        }
        let push_of = |one: &str| {
            let id: usize = one.trim_end_matches(['a', 'b']).parse().ok()?;
            self.log.sent.get(id)
        };
        let follows = |later: &LoggedRequest<Op>, effect, earlier: &LoggedRequest<Op>| {
            (later.op.effect, later.op.region) == (effect, earlier.op.region)
                && earlier.is_done()
                && earlier.end < later.start
        };
        for (left, right) in pairs_in(rest) {
            if let (Some(a), Some(b)) = (push_of(left), push_of(right))
                && (follows(a, Effect::PushRight, b) || follows(b, Effect::PushLeft, a))
            {
                return Err(format!("{left} must follow {right}"));
            }
        }
        Ok(())
    }

    fn check_key(&self, world: &World, key: &str, rest: &[String]) -> Result<(), String> {
        if let "list" | "zset" = purpose_of(key) {
            self.check_same_order(key, rest)?;
            self.check_elements(key, rest, world.keeps_all_data())?;
        } else {
            self.check_sum(key, rest, world.keeps_all_data())?;
        }
        if self.is_calm || is_healthy(world) {
            self.check_regions(key, rest)
        } else {
            Ok(())
        }
    }
}

/// Each element with each one that follows it.
fn pairs_in(all: &[String]) -> impl Iterator<Item = (&String, &String)> {
    let lefts = all.iter().enumerate();
    lefts.flat_map(|(at, left)| all[at + 1..].iter().map(move |right| (left, right)))
}

impl Workload for CollectionWorkload {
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
        let (gap, (key, effect, request)) = if self.log.sent.iter().any(LoggedRequest::is_done) {
            (self.rng.random_range(0..GAP_US_MAX), self.next(world.now))
        } else {
            let create = set_bucket(BUCKET_NAME, of_kind(BucketKind::Redis));
            (CREATE_US, (String::new(), Effect::CreateBucket, create))
        };
        world.schedule(gap, Event::Begin(CALLERS, client));
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let op = Op {
            id: self.log.sent.len(),
            effect,
            region: region_of(node, world.profile.regions),
            shown: Vec::new(),
        };
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        self.log.send(world, node, timeout_ms, key, op, request);
    }

    fn on_response(
        &mut self,
        world: &mut World,
        NodeResponse {
            caller, response, ..
        }: NodeResponse,
    ) {
        let sent = self.log.responded(world.now, caller, &response);
        if sent.is_done() && sent.op.effect != Effect::CreateBucket {
            match shown_in(response.clone()) {
                Some(shown) => sent.op.shown = shown,
                None => world.violations.push(format!("{sent:?} got {response:?}")),
            }
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let writes = self.log.sent.iter();
        let writes =
            writes.filter(|sent| !matches!(sent.op.effect, Effect::CreateBucket | Effect::Read));
        let keys: BTreeSet<_> = writes
            .map(|sent| (BUCKET_NAME.to_owned(), sent.key.clone()))
            .collect();
        keys.into_iter().collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_lost_track() {
            return;
        }
        for (_, key) in self.keys() {
            let rest = world
                .submit_and_wait(read(&key, Quorum::All))
                .and_then(shown_in);
            let checked = match &rest {
                Some(rest) => self.check_key(world, &key, rest),
                None => Err("the read has failed".to_owned()),
            };
            if let Err(why) = checked {
                world
                    .violations
                    .push(format!("key {key}: at rest {rest:?}: {why}"));
            }
        }
        let done = self.log.count(Outcome::Ok);
        world.stats.counts.insert("collections: done", done);
    }
}

//! Redis clients that use lists, sorted sets and floats.
//!
//! Runs in a quarter of the seeds. A key's prefix determines how it is used:
//!
//! - `list`, `zset`: clients push two new elements at a time, pop one, or read all from one
//!   replica. An element remains until it is popped, and never reappears. All reads agree on the
//!   order of elements.
//! - `fraction`, `score`: each increment counts once, and the sum is exact.
//!
//! In a healthy cluster, each region returns a popped element or an incremented number only once,
//! and a push places its elements beyond all those pushed earlier in its region.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Get, KeyResponse, Options, Quorum, Request, Response};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::CREATE_US;
use super::log::{Log, LoggedRequest};
use super::redis::{build_key_write, command, had_no_faults};
use crate::history::Outcome;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, read_options, set_bucket, write_one};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 7 << CALLER_BITS;
const BUCKET_NAME: &str = "clients-collections";
/// How long the clients use a key before moving to the next, in microseconds.
const KEY_US: u64 = 6_000_000;
/// How long the clients keep running after the faults end, in microseconds.
const AFTER_FAULTS_US: u64 = 3_000_000;
/// The longest pause between two requests, in microseconds.
const GAP_US_MAX: u64 = 100_000;

/// An operation on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    CreateBucket,
    Read,
    /// Pushes the request's [elements](pushed_elements) onto the left end of the list.
    PushLeft,
    PushRight,
    Pop,
    /// Increments a float or a score by this many tenths.
    Add(i64),
}

#[derive(Debug)]
struct Op {
    /// The request's index in the log.
    id: usize,
    effect: Effect,
    region: &'static str,
    /// The elements or the number in the reply.
    shown: Vec<String>,
}

/// The Redis clients of lists, sorted sets and floats.
pub(crate) struct CollectionWorkload {
    rng: ChaCha12Rng,
    /// Whether the run is free of faults.
    is_calm: bool,
    log: Log<Op>,
}

/// Returns the two elements that request `id` pushes.
fn pushed_elements(id: usize) -> [String; 2] {
    [format!("{id}a"), format!("{id}b")]
}

fn key_purpose(key: &str) -> &str {
    key.split('-').next().unwrap_or_default()
}

/// Builds a request that reads a key's entire value.
fn build_read_request(key: &str, r: Quorum) -> Request {
    let line = match key_purpose(key) {
        "list" => "LRANGE 0 -1",
        "zset" => "ZRANGE 0 -1",
        "score" => "ZSCORE m",
        _ => "GET",
    };
    Request::Get(Get {
        commands: Some(vec![command(line).encode()]),
        ..Get::new(BUCKET_NAME, key, read_options(r))
    })
}

/// Returns the elements or the number in a response, or `None` if it has no reply or an error.
fn parse_elements(response: Response) -> Option<Vec<String>> {
    let replies = match response.into_key_response().ok()? {
        KeyResponse::Replies(replies) => replies,
        // Treat this as empty: a node that does not know the bucket reports the key as absent.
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
        single => Some(text(single).into_iter().collect()),
    }
}

impl CollectionWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64, is_calm: bool) -> Option<Self> {
        let mut rng = stream(seed, 12);
        rng.random_bool(0.25).then(|| CollectionWorkload {
            rng,
            is_calm,
            log: Log::new(CALLERS),
        })
    }

    fn draw_request(&mut self, now: u64) -> (String, Effect, Request) {
        let purposes = ["list", "list", "zset", "fraction", "score"];
        let purpose = purposes[self.rng.random_range(0..purposes.len())];
        let key = format!("{purpose}-{}", now / KEY_US);
        let id = self.log.sent.len();
        let [a, b] = pushed_elements(id);
        let by = self.rng.random_range(1..=9);
        let (effect, line) = match (purpose, by) {
            ("fraction", _) => (Effect::Add(by), format!("INCRBYFLOAT 0.{by}")),
            // Multiples of 0.5 are exact in floating point.
            ("score", _) => (Effect::Add(5 * by), format!("ZINCRBY {}e-1 m", 5 * by)),
            (_, 1 | 2) => {
                return (
                    key.clone(),
                    Effect::Read,
                    build_read_request(&key, Quorum::Count(1)),
                );
            }
            ("list", 3) => (Effect::PushLeft, format!("LPUSH {b} {a}")),
            ("list", 4 | 5) => (Effect::PushRight, format!("RPUSH {a} {b}")),
            ("list", 6) => (Effect::Pop, "RPOP".to_owned()),
            ("list", _) => (Effect::Pop, "LPOP".to_owned()),
            (_, 3..=5) => (Effect::PushRight, format!("ZADD {id} {a} {id} {b}")),
            _ => (Effect::Pop, "ZPOPMIN".to_owned()),
        };
        let write = build_key_write(BUCKET_NAME, &key, &[command(&line)]);
        (key, effect, write_one(write, Options::default()))
    }

    fn requests_with_effect<'a>(
        &'a self,
        key: &'a str,
        effect: Effect,
    ) -> impl Iterator<Item = &'a LoggedRequest<Op>> {
        self.log
            .requests_for_key(key)
            .filter(move |sent| sent.op.effect == effect)
    }

    /// Checks a key's number after convergence. `no_data_loss` is true if no disk lost data.
    fn check_sum(&self, key: &str, converged: &[String], no_data_loss: bool) -> Result<(), String> {
        let mut least = 0;
        let mut most = 0;
        for sent in self.log.requests_for_key(key) {
            if let Effect::Add(by) = sent.op.effect {
                least += if no_data_loss && sent.is_acknowledged() {
                    by
                } else {
                    0
                };
                most += by;
            }
        }
        let sum = converged.first().map_or("0", String::as_str);
        if (least..=most).any(|tenths| (tenths as f64 / 10.0).to_string() == sum) {
            Ok(())
        } else {
            Err(format!("from {least} to {most} tenths were added"))
        }
    }

    /// Checks a key's elements after convergence.
    fn check_elements(
        &self,
        key: &str,
        converged: &[String],
        no_data_loss: bool,
    ) -> Result<(), String> {
        let pushes = self
            .requests_with_effect(key, Effect::PushLeft)
            .chain(self.requests_with_effect(key, Effect::PushRight));
        let pushed =
            pushes.flat_map(|sent| pushed_elements(sent.op.id).map(|element| (element, sent)));
        let mut missing: BTreeMap<_, _> = pushed.collect();
        if let Some(element) = converged
            .iter()
            .find(|element| missing.remove(*element).is_none())
        {
            return Err(format!("{element} was not pushed as often"));
        }
        if !no_data_loss {
            return Ok(());
        }
        let mut unknown = 0;
        for pop in self.requests_with_effect(key, Effect::Pop) {
            unknown += usize::from(!pop.is_acknowledged());
            if let Some(element) = pop.op.shown.first() {
                if converged.contains(element) {
                    return Err(format!("{element} was popped"));
                }
                missing.remove(element);
            }
        }
        missing.retain(|_, push| push.is_acknowledged());
        if missing.len() <= unknown {
            Ok(())
        } else {
            Err(format!("{unknown} pops cannot have taken {missing:?}"))
        }
    }

    /// Checks that no two reads disagree about the order of two elements.
    fn check_same_order(&self, key: &str, converged: &[String]) -> Result<(), String> {
        let reads = self
            .requests_with_effect(key, Effect::Read)
            .map(|sent| &sent.op.shown[..]);
        let mut pairs = BTreeSet::new();
        for shown in reads.chain([converged]) {
            for (left, right) in ordered_pairs(shown) {
                if pairs.contains(&(right, left)) {
                    return Err(format!("reads disagree on the order of {left} and {right}"));
                }
                pairs.insert((left, right));
            }
        }
        Ok(())
    }

    /// Checks the per-region guarantees, which hold only in a healthy cluster.
    fn check_regions(&self, key: &str, converged: &[String]) -> Result<(), String> {
        let mut returned = BTreeSet::new();
        for sent in self.log.requests_for_key(key) {
            if let (Effect::Pop | Effect::Add(_), Some(element)) =
                (sent.op.effect, sent.op.shown.first())
                && !returned.insert((sent.op.region, element))
            {
                return Err(format!("{element} was returned twice"));
            }
        }
        if key_purpose(key) != "list" {
            return Ok(());
        }
        let push_of = |element: &str| {
            let id: usize = element.trim_end_matches(['a', 'b']).parse().ok()?;
            self.log.sent.get(id)
        };
        let follows = |later: &LoggedRequest<Op>, effect, earlier: &LoggedRequest<Op>| {
            (later.op.effect, later.op.region) == (effect, earlier.op.region)
                && earlier.is_acknowledged()
                && earlier.end < later.start
        };
        for (left, right) in ordered_pairs(converged) {
            if let (Some(a), Some(b)) = (push_of(left), push_of(right))
                && (follows(a, Effect::PushRight, b) || follows(b, Effect::PushLeft, a))
            {
                return Err(format!("{left} must follow {right}"));
            }
        }
        Ok(())
    }

    fn check_key(&self, world: &World, key: &str, converged: &[String]) -> Result<(), String> {
        if let "list" | "zset" = key_purpose(key) {
            self.check_same_order(key, converged)?;
            self.check_elements(key, converged, world.has_kept_all_data())?;
        } else {
            self.check_sum(key, converged, world.has_kept_all_data())?;
        }
        if self.is_calm || had_no_faults(world) {
            self.check_regions(key, converged)
        } else {
            Ok(())
        }
    }
}

/// Returns all pairs of elements in which the first precedes the second.
fn ordered_pairs(elements: &[String]) -> impl Iterator<Item = (&String, &String)> {
    elements
        .iter()
        .enumerate()
        .flat_map(|(index, left)| elements[index + 1..].iter().map(move |right| (left, right)))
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
        let (gap, (key, effect, request)) =
            if self.log.sent.iter().any(LoggedRequest::is_acknowledged) {
                (
                    self.rng.random_range(0..GAP_US_MAX),
                    self.draw_request(world.now),
                )
            } else {
                let create = set_bucket(BUCKET_NAME, properties_with_kind(BucketKind::Redis));
                (CREATE_US, (String::new(), Effect::CreateBucket, create))
            };
        world.schedule(gap, Event::Begin(CALLERS, client));
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let op = Op {
            id: self.log.sent.len(),
            effect,
            region: node_region(node, world.profile.regions),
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
        let sent = self.log.record_response(world.now, caller, &response);
        if sent.is_acknowledged() && sent.op.effect != Effect::CreateBucket {
            match parse_elements(response.clone()) {
                Some(shown) => sent.op.shown = shown,
                None => world.violations.push(format!("{sent:?} got {response:?}")),
            }
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let writes = self
            .log
            .sent
            .iter()
            .filter(|sent| !matches!(sent.op.effect, Effect::CreateBucket | Effect::Read));
        let keys: BTreeSet<_> = writes
            .map(|sent| (BUCKET_NAME.to_owned(), sent.key.clone()))
            .collect();
        keys.into_iter().collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_unpredictable_values() {
            return;
        }
        for (_, key) in self.keys() {
            let converged = world
                .submit_and_wait(build_read_request(&key, Quorum::All))
                .and_then(parse_elements);
            let checked = match &converged {
                Some(converged) => self.check_key(world, &key, converged),
                None => Err("the read has failed".to_owned()),
            };
            if let Err(reason) = checked {
                world
                    .violations
                    .push(format!("key {key}: at rest {converged:?}: {reason}"));
            }
        }
        let done = self.log.count(Outcome::Ok);
        world.stats.counts.insert("collections: done", done);
    }
}

//! A client of a bucket that is explicitly created, used, dropped and created again. Each
//! incarnation is either linearizable or of kind `lww`, so that it differs from an implicit bucket.
//!
//! The client puts each key once, and uses strict majorities. Until the next drop:
//!
//! - A get finds each key whose put was acknowledged, and so does an export at rest.
//! - The bucket keeps its properties, and no key of an earlier incarnation returns.
//!
//! The documentation allows a request that races with a creation or a drop to be lost. So the
//! client waits until its requests have ended, and all members have the same entry.

use quorate_node::Node;
use quorate_protocol::{
    Action, BucketAction, BucketEntry, BucketKind, BucketRequest, Consistency, Get, KeyResponse,
    KeyWrite, Options, PropertyChanges, Quorum, Request, Response, Value,
};
use quorate_ring::Layout;
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::creations::export;
use super::log::{Log, LoggedRequest};
use crate::clients::TIMEOUT_MS_MAX;
use crate::losses::DataLossEvent;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, of_kind, write_one};
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of these requests.
const CALLERS: u64 = 10 << CALLER_BITS;
const LEDGER: &str = "ledger";
/// The longest pause between two requests, in microseconds.
const GAP_US_MAX: u64 = 200_000;
/// The longest use of an incarnation, in microseconds. Many outlast the run.
const USE_US_MAX: u64 = 40_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Create,
    Drop,
    Put,
    Get,
}

enum State {
    /// The bucket is to be dropped, if it exists, and then created.
    Resetting,
    /// A creation was acknowledged, but some members may not have stored it.
    Created,
    InUse(Box<Incarnation>),
}

struct Incarnation {
    entry: BucketEntry,
    /// The position of its first request in the log.
    first: usize,
    ends_at: u64,
}

pub(crate) struct LedgerWorkload {
    rng: ChaCha12Rng,
    log: Log<Op>,
    state: State,
}

fn entry_at(node: &Node) -> Option<BucketEntry> {
    let mut entries = node.inspect().buckets().into_iter();
    entries.find(|entry| entry.name == LEDGER)
}

/// The nodes of all live layouts.
fn members(world: &World) -> Vec<usize> {
    let mut nodes = world.cluster.installed();
    nodes.retain(|i| world.cluster.is_in_a_live_layout(*i));
    nodes
}

/// Whether all members run, and have stored this entry.
fn all_have(world: &World, entry: Option<&BucketEntry>) -> bool {
    let has = |node: &Node| entry_at(node).as_ref() == entry;
    let members = members(world);
    let hosts = || members.iter().map(|i| (*i, &world.cluster.hosts[*i]));
    world.cluster.all_installed_run()
        && hosts().all(|(_, host)| host.node.as_ref().is_some_and(has))
        && (world.faults.os_durability
            || hosts().all(|(i, s)| has(&world.cluster.peek(i, &s.disk))))
}

impl LedgerWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        LedgerWorkload {
            rng: stream(seed, 75),
            log: Log::new(CALLERS),
            state: State::Resetting,
        }
    }

    /// The keys of the present incarnation that must exist. A put that was under way when a disk
    /// was lost may have counted that disk, unless the bucket is linearizable.
    fn acknowledged(&self, world: &World) -> Vec<String> {
        let State::InUse(incarnation) = &self.state else {
            return Vec::new();
        };
        let properties = incarnation.entry.properties.as_ref();
        let is_linearizable = properties.is_some_and(|p| p.consistency.is_linearizable());
        let is_safe = |put: &&LoggedRequest<Op>| {
            let is_during_put = |loss: &DataLossEvent| (put.start..=put.end).contains(&loss.at);
            let disaster = world.fault_log.disaster.as_ref();
            disaster.is_none_or(|disaster| disaster.is_before(put.start))
                && (is_linearizable || !world.fault_log.losses.iter().any(is_during_put))
        };
        let puts = self
            .puts_from(incarnation.first)
            .filter(|put| put.is_done());
        puts.filter(is_safe).map(|put| put.key.clone()).collect()
    }

    fn puts_from(&self, first: usize) -> impl Iterator<Item = &LoggedRequest<Op>> {
        let sent = self.log.sent[first..].iter();
        sent.filter(|sent| sent.op == Op::Put)
    }

    fn put_or_get(&mut self, world: &mut World) {
        let options = Options {
            sloppy: Some(false),
            ..Options::default()
        };
        let known = self.acknowledged(world);
        let (op, key, request) = match known.choose(&mut self.rng) {
            Some(key) if self.rng.random_bool(0.5) => {
                let r = Some(Quorum::Majority);
                let get = Get::new(LEDGER, key, Options { r, ..options });
                (Op::Get, key.clone(), Request::Get(get))
            }
            _ => {
                let (key, w) = (
                    format!("entry-{}", self.log.sent.len()),
                    Some(Quorum::Majority),
                );
                let put = KeyWrite::new(LEDGER, &key, Action::put(Value::new("v")));
                (Op::Put, key, write_one(put, Options { w, ..options }))
            }
        };
        let node = *world.client_nodes().choose(&mut self.rng).expect("a node");
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        self.log.send(world, node, timeout_ms, key, op, request);
    }

    fn draw_properties(&mut self, layout: &Layout) -> PropertyChanges {
        if self.rng.random_bool(0.5) {
            return of_kind(BucketKind::Lww);
        }
        let regions = Vec::from_iter(layout.regions().map(str::to_owned));
        PropertyChanges {
            consistency: Some(Consistency::Linearizable),
            n: (regions.len() > 1 && self.rng.random_bool(0.5)).then_some(1),
            regions: Some(regions),
            ..PropertyChanges::default()
        }
    }

    /// Drops the bucket, creates it, or begins to use it.
    fn administer(&mut self, world: &mut World) {
        let is_quiet = self.log.sent.iter().all(|sent| sent.end < world.now);
        let Some(&coordinator) = members(world).choose(&mut self.rng) else {
            return;
        };
        let Some(node) = &world.cluster.hosts[coordinator].node else {
            return;
        };
        let entry = entry_at(node);
        if !is_quiet || !all_have(world, entry.as_ref()) {
            return;
        }
        let (op, action) = match entry.filter(BucketEntry::is_in_use) {
            Some(entry) if matches!(self.state, State::Created) => {
                self.state = State::InUse(Box::new(Incarnation {
                    entry,
                    first: self.log.sent.len(),
                    ends_at: world.now + self.rng.random_range(0..USE_US_MAX),
                }));
                return;
            }
            Some(_) => (Op::Drop, BucketAction::Drop),
            None => {
                let properties = self.draw_properties(node.layouts().newest());
                (Op::Create, BucketAction::Create(properties))
            }
        };
        self.state = State::Resetting;
        let bucket = LEDGER.to_owned();
        let request = Request::Bucket(BucketRequest { bucket, action });
        let key = String::new();
        self.log
            .send(world, coordinator, TIMEOUT_MS_MAX, key, op, request);
    }
}

impl Workload for LedgerWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing {
            return;
        }
        let gap_us = self.rng.random_range(0..GAP_US_MAX);
        world.schedule(gap_us, Event::Begin(CALLERS, client));
        match &self.state {
            State::InUse(incarnation) if world.now < incarnation.ends_at => self.put_or_get(world),
            _ => self.administer(world),
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let is_last = reply.caller + 1 == CALLERS + self.log.sent.len() as u64;
        let sent = self.log.responded(world.now, reply.caller, &reply.response);
        match (sent.op, reply.response) {
            (Op::Create, Response::Bucket(_)) if is_last => self.state = State::Created,
            (Op::Drop, Response::Bucket(_)) => world.count("bucket dropped"),
            (Op::Get, response) => {
                let disaster = world.fault_log.disaster.as_ref();
                let must_exist = disaster.is_none_or(|disaster| disaster.is_before(sent.start));
                if must_exist && matches!(response.of_key(), Ok(KeyResponse::Absent)) {
                    world.violations.push(format!(
                        "key {LEDGER}/{}: its put was acknowledged, but node {} finds no value at \
                         {}",
                        sent.key, reply.node, world.now
                    ));
                }
            }
            _ => {}
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let State::InUse(incarnation) = &self.state else {
            return Vec::new();
        };
        let puts = self.puts_from(incarnation.first);
        puts.map(|put| (LEDGER.to_owned(), put.key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let State::InUse(incarnation) = &self.state else {
            return;
        };
        for i in members(world) {
            let entry = world.cluster.hosts[i].node.as_ref().and_then(entry_at);
            let properties = entry.and_then(|entry| entry.current_properties());
            if properties != incarnation.entry.current_properties() {
                let why = format!("at rest, node {i} has other properties of {LEDGER}");
                world.violations.push(format!("{why}: {properties:?}"));
            }
        }
        let found = export(world, LEDGER);
        let mut lost = self.acknowledged(world);
        lost.retain(|key| !found.contains(key));
        if !lost.is_empty() {
            let why = format!("acknowledged puts to {LEDGER} are lost: {lost:?}");
            world.violations.push(why);
        }
        let is_new = |key: &String| self.puts_from(incarnation.first).any(|put| put.key == *key);
        if let Some(key) = found.iter().find(|key| !is_new(key)) {
            let why = format!("key {LEDGER}/{key}: it was dropped, and is there at rest");
            world.violations.push(why);
        }
    }
}

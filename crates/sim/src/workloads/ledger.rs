//! A client of a bucket that is explicitly created, used, dropped and created again. Each
//! incarnation is either linearizable or of kind `lww`, so that it differs from an implicit bucket.
//!
//! The client puts each key once, and uses strict majorities. Until the next drop:
//!
//! - Gets, and an export after convergence, find every key whose put was acknowledged.
//! - The bucket keeps its properties, and no key of an earlier incarnation reappears.
//!
//! A request that races with a creation or drop may be lost, as documented. Before each creation or
//! drop, the client therefore waits until its requests have completed and all members have the same
//! bucket entry.

use quorate_node::Node;
use quorate_protocol::{
    Action, BucketAction, BucketEntry, BucketKind, BucketRequest, Consistency, Get, KeyResponse,
    KeyWrite, Options, PropertyChanges, Quorum, Request, Response, Value,
};
use quorate_ring::Layout;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::creations::list_all_keys;
use super::log::{Log, LoggedRequest};
use crate::clients::TIMEOUT_MS_MAX;
use crate::losses::DataLossEvent;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, properties_with_kind, write_one};
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 10 << CALLER_BITS;
const LEDGER: &str = "ledger";
/// The longest pause between two requests, in microseconds.
const GAP_US_MAX: u64 = 200_000;
/// How long the client uses the bucket before dropping it, at most, in microseconds. This often
/// exceeds the length of the run.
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
    /// The log index of the first request since the bucket was last created.
    first: usize,
    ends_at: u64,
}

pub(crate) struct LedgerWorkload {
    rng: ChaCha12Rng,
    log: Log<Op>,
    state: State,
}

fn bucket_entry(node: &Node) -> Option<BucketEntry> {
    node.inspect()
        .buckets()
        .into_iter()
        .find(|entry| entry.name == LEDGER)
}

/// The nodes of all live layouts.
fn members(world: &World) -> Vec<usize> {
    let mut nodes = world.cluster.installed_nodes();
    nodes.retain(|i| world.cluster.is_in_a_live_layout(*i));
    nodes
}

/// Whether all members are running and have stored this bucket entry.
fn all_members_have(world: &World, entry: Option<&BucketEntry>) -> bool {
    let has_entry = |node: &Node| bucket_entry(node).as_ref() == entry;
    let members = members(world);
    let hosts = || members.iter().map(|i| (*i, &world.cluster.hosts[*i]));
    world.cluster.all_installed_are_running()
        && hosts().all(|(_, host)| host.node.as_ref().is_some_and(has_entry))
        && (world.faults.os_durability
            || hosts().all(|(i, host)| has_entry(&world.cluster.peek(i, &host.disk))))
}

impl LedgerWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        LedgerWorkload {
            rng: stream(seed, 75),
            log: Log::new(CALLERS),
            state: State::Resetting,
        }
    }

    /// Returns the keys of the current incarnation that must exist. Unless the bucket is
    /// linearizable, this excludes puts that were in flight when a disk was lost, because their
    /// quorum may have included that disk.
    fn required_keys(&self, world: &World) -> Vec<String> {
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
        self.puts_since_index(incarnation.first)
            .filter(|put| put.is_acknowledged())
            .filter(is_safe)
            .map(|put| put.key.clone())
            .collect()
    }

    fn puts_since_index(&self, first: usize) -> impl Iterator<Item = &LoggedRequest<Op>> {
        self.log.sent[first..]
            .iter()
            .filter(|sent| sent.op == Op::Put)
    }

    fn put_or_get(&mut self, world: &mut World) {
        let options = Options {
            sloppy: Some(false),
            ..Options::default()
        };
        let known = self.required_keys(world);
        let (op, key, request) = match known.choose(&mut self.rng) {
            Some(key) if self.rng.random_bool(0.5) => {
                let r = Some(Quorum::Majority);
                let get = Get::new(LEDGER, key, Options { r, ..options });
                (Op::Get, key.clone(), Request::Get(get))
            }
            _ => {
                let key = format!("entry-{}", self.log.sent.len());
                let w = Some(Quorum::Majority);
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
            return properties_with_kind(BucketKind::Lww);
        }
        let regions: Vec<_> = layout.regions().map(str::to_owned).collect();
        PropertyChanges {
            consistency: Some(Consistency::Linearizable),
            n: (regions.len() > 1 && self.rng.random_bool(0.5)).then_some(1),
            regions: Some(regions),
            ..PropertyChanges::default()
        }
    }

    /// Takes the next lifecycle step: drops the bucket, creates it, or starts using it.
    fn advance_lifecycle(&mut self, world: &mut World) {
        let is_quiet = self.log.sent.iter().all(|sent| sent.end < world.now);
        let Some(&coordinator) = members(world).choose(&mut self.rng) else {
            return;
        };
        let Some(node) = &world.cluster.hosts[coordinator].node else {
            return;
        };
        let entry = bucket_entry(node);
        if !is_quiet || !all_members_have(world, entry.as_ref()) {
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
            _ => self.advance_lifecycle(world),
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let is_last = reply.caller + 1 == CALLERS + self.log.sent.len() as u64;
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        match (sent.op, reply.response) {
            (Op::Create, Response::Bucket(_)) if is_last => self.state = State::Created,
            (Op::Drop, Response::Bucket(_)) => world.count("bucket dropped"),
            (Op::Get, response) => {
                let disaster = world.fault_log.disaster.as_ref();
                let must_exist = disaster.is_none_or(|disaster| disaster.is_before(sent.start));
                let is_absent = match response.into_key_response() {
                    Ok(found) => found == KeyResponse::Absent,
                    Err(Response::Rejected(rejection)) => rejection.is_bucket_not_found(),
                    Err(_) => false,
                };
                if must_exist && is_absent {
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
        let puts = self.puts_since_index(incarnation.first);
        puts.map(|put| (LEDGER.to_owned(), put.key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let State::InUse(incarnation) = &self.state else {
            return;
        };
        for i in members(world) {
            let entry = world.cluster.hosts[i].node.as_ref().and_then(bucket_entry);
            let properties = entry.and_then(|entry| entry.current_properties());
            if properties != incarnation.entry.current_properties() {
                let violation = format!("at rest, node {i} has other properties of {LEDGER}");
                world
                    .violations
                    .push(format!("{violation}: {properties:?}"));
            }
        }
        let found = list_all_keys(world, LEDGER);
        let mut lost = self.required_keys(world);
        lost.retain(|key| !found.contains(key));
        if !lost.is_empty() {
            let violation = format!("acknowledged puts to {LEDGER} are lost: {lost:?}");
            world.violations.push(violation);
        }
        let is_new = |key: &String| {
            self.puts_since_index(incarnation.first)
                .any(|put| put.key == *key)
        };
        if let Some(key) = found.iter().find(|key| !is_new(key)) {
            let violation = format!("key {LEDGER}/{key}: it was dropped, and is there at rest");
            world.violations.push(violation);
        }
    }
}

//! The workload of the `exclusive` profiles. Clients at all nodes race for names, last items, locks
//! and numbers, while nodes stall, restart and lose links.
//!
//! Any request may fail, but nothing may have two acknowledged winners (rule R19). A number that
//! the home region has given to a client must be visible in that client's region.

use std::collections::{BTreeMap, BTreeSet};

use quorate_crdt::redis::Reply;
use quorate_crdt::{Bound, Operation};
use quorate_protocol::{
    Action, BucketKind, Change, Condition, KeyResponse, KeyWrite, Options, Request, Response, Value,
};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::CREATE_US;
use super::log::Log;
use super::redis::{build_key_write, command};
use crate::clients::TIMEOUT_MS_MAX;
use crate::history::Outcome;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{properties_with_kind, set_bucket, write_one};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 12 << CALLER_BITS;
const NAMES: &str = "names";
const STOCK: &str = "stock";
const DATABASE: &str = "database";
/// The mean time between two requests, in microseconds.
const GAP_US: u64 = 20_000;
const REQUESTS: usize = 600;
/// The number of consecutive requests that use the same keys.
const REQUESTS_PER_ROUND: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Op {
    CreateBucket(&'static str),
    /// A put if the key is absent.
    ReserveName,
    /// A compare-and-set that expects no value. An owner that has caught up does not read first.
    SwapName,
    /// A decrement with a bound that allows only one. The number is its operation id.
    TakeLastItem(usize),
    Lock,
    TakeNumber,
    /// An `EXPIRE` after the acknowledged `INCR` of a client in the same region.
    ExpireNumber,
}

/// Clients that race for things of which there is only one.
pub(crate) struct ExclusiveWorkload {
    rng: ChaCha12Rng,
    log: Log<Op>,
    /// The buckets whose creation has not been acknowledged.
    missing: BTreeMap<&'static str, BucketKind>,
    /// The keys that have a winner, each with the number that it has won.
    won: BTreeSet<(String, i64)>,
    /// The numbers that were created through a node outside the layout, which has no region.
    without_region: BTreeSet<String>,
}

impl ExclusiveWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        ExclusiveWorkload {
            rng: stream(seed, 93),
            log: Log::new(CALLERS),
            missing: BTreeMap::from([
                (NAMES, BucketKind::Lww),
                (STOCK, BucketKind::Counter),
                (DATABASE, BucketKind::Redis),
            ]),
            won: BTreeSet::new(),
            without_region: BTreeSet::new(),
        }
    }

    fn send(&mut self, world: &mut World, node: usize, key: String, op: Op, request: Request) {
        self.log.send(world, node, TIMEOUT_MS_MAX, key, op, request);
        world.count(REQUESTS_SENT);
    }

    fn create_buckets(&mut self, world: &mut World, node: usize) {
        for (bucket, kind) in self.missing.clone() {
            let mut properties = properties_with_kind(kind);
            if world.profile.mutant == Some(Mutant::DecideInEachRegion) {
                properties.local_conditions = Some(true);
            }
            let request = set_bucket(bucket, properties);
            self.send(
                world,
                node,
                String::new(),
                Op::CreateBucket(bucket),
                request,
            );
        }
    }

    fn race(&mut self, world: &mut World, node: usize) {
        use Op::{Lock, ReserveName, SwapName, TakeLastItem, TakeNumber};
        let id = self.log.sent.len();
        let race = self.rng.random_range(0..5);
        let op = [ReserveName, SwapName, TakeLastItem(id), Lock, TakeNumber][race];
        let key = format!("race-{race}-{}", id / REQUESTS_PER_ROUND);
        let put = |bucket, condition| KeyWrite {
            condition: Some(condition),
            ..KeyWrite::new(bucket, &key, Action::put(Value::new("v")))
        };
        let write = match op {
            ReserveName => put(NAMES, Condition::Absent),
            // This bucket is created automatically, as a multi-value bucket.
            SwapName => put("versions", Condition::Unchanged),
            TakeLastItem(buyer) => take_last_item(&key, buyer, false),
            Lock => build_key_write(DATABASE, &key, &[command("SETNX v")]),
            _ => build_key_write(DATABASE, &key, &[command("INCR")]),
        };
        let options = if op == TakeNumber {
            strict()
        } else {
            Options::default()
        };
        self.send(world, node, key, op, write_one(write, options));
    }

    /// Sends an `EXPIRE` through any node of the region in which `caller` is.
    fn expire_number(&mut self, world: &mut World, caller: usize, key: String) {
        let region = |node| node_region(node, world.profile.regions);
        let nodes: Vec<usize> = (0..world.cluster.hosts.len())
            .filter(|node| region(*node) == region(caller))
            .collect();
        let node = *nodes.choose(&mut self.rng).expect("it has the caller");
        let write = build_key_write(DATABASE, &key, &[command("EXPIRE 1000000")]);
        self.send(
            world,
            node,
            key,
            Op::ExpireNumber,
            write_one(write, strict()),
        );
    }
}

fn take_last_item(key: &str, buyer: usize, retry: bool) -> KeyWrite {
    let operation = Operation::BoundedIncrement {
        by: -1,
        bound: Bound::Min(-1),
    };
    let change = Change {
        operations: vec![operation.encode()],
        op_id: Some(format!("order {buyer}")),
        retry,
        ..Change::default()
    };
    KeyWrite::new(STOCK, key, Action::Change(change))
}

/// Options without fallbacks, so that the quorums of a region overlap.
fn strict() -> Options {
    Options {
        sloppy: Some(false),
        ..Options::default()
    }
}

/// Returns the reply to a Redis command, or 1 for any other acknowledged write.
fn acknowledged_number(response: &Response) -> Option<i64> {
    let Response::Keys(keys) = response else {
        return None;
    };
    let KeyResponse::Replies(replies) = &keys[0] else {
        return Some(1);
    };
    match Reply::decode(replies).ok()?.first()? {
        Reply::Int(number) => Some(*number),
        _ => None,
    }
}

impl Workload for ExclusiveWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(CREATE_US, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if self.log.sent.len() >= REQUESTS {
            return;
        }
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let gap_us = if self.missing.is_empty() {
            self.race(world, node);
            self.rng.random_range(0..2 * GAP_US)
        } else {
            self.create_buckets(world, node);
            CREATE_US
        };
        world.schedule(gap_us, Event::Begin(CALLERS, client));
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        if let (Op::CreateBucket(bucket), Response::Bucket(_)) = (sent.op, &reply.response) {
            self.missing.remove(bucket);
        }
        if let Op::TakeLastItem(buyer) = sent.op
            && sent.outcome == Outcome::Unknown
            && !world.healing
        {
            let key = sent.key.clone();
            let retry = write_one(take_last_item(&key, buyer, true), Options::default());
            return self.send(world, reply.node, key, Op::TakeLastItem(buyer), retry);
        }
        let Some(number) = acknowledged_number(&reply.response) else {
            return;
        };
        world.count(REQUESTS_SUCCEEDED);
        let problem = match (sent.op, number) {
            (Op::ExpireNumber, 0) if !self.without_region.contains(&sent.key) => {
                Some("does not find the key")
            }
            (Op::ExpireNumber, _) | (Op::Lock, 0) => None,
            _ if self.won.insert((sent.key.clone(), number)) => None,
            _ => Some("is a second winner"),
        };
        // A node that is declared dead takes its acknowledgements with it.
        if let Some(problem) = problem
            && world.has_kept_all_data()
        {
            let violation = format!("{sent:?} at node {} with {number} {problem}", reply.node);
            world.violations.push(violation);
        }
        if sent.op == Op::TakeNumber && number == 1 && !world.healing {
            let key = sent.key.clone();
            if !world.cluster.is_in_a_live_layout(reply.node) {
                self.without_region.insert(key.clone());
            }
            self.expire_number(world, reply.node, key);
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToWork && self.log.sent.len() < REQUESTS
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    fn check(&mut self, world: &mut World) {
        world.stats.counts.insert("winner", self.won.len() as u64);
    }
}

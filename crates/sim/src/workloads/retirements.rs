//! An operator who retires a region, and a client that creates a bucket only in this region at the
//! same moment.
//!
//! The client puts new keys through the nodes that know the bucket, even if its creation has
//! failed. The operator ends a stalled change: it drops the bucket, or brings the region back.
//! Until a bucket with acknowledged puts is dropped, these rules hold:
//!
//! - Every node has a live layout with the region.
//! - A listing from all replicas has all puts that were acknowledged before it, or it fails.

use quorate_node::Node;
use quorate_protocol::{
    Action, BucketAction, BucketRequest, KeyWrite, ListRequest, Options, PropertyChanges, Quorum,
    Request, Response, Value,
};
use quorate_ring::Layout;
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::creations::export;
use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::random::stream;
use crate::requests::{reading, set_bucket, write_one};
use crate::topology::region_of;
use crate::world::World;
use crate::world::actors::{ActorRequirement, START_US, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of these requests.
const CALLERS: u64 = 11 << CALLER_BITS;
const STEP_US: u64 = 200_000;
/// The number of steps for each race. Its two requests are sent in the first [`RACE_STEPS`].
const STEPS: u64 = 120;
const RACE_STEPS: u64 = 3;
/// The client puts and lists until this step. A change that does not stall is over by then.
const PUT_STEPS: u64 = 40;
/// From this step on, the operator brings the region back.
const RETURN_STEP: u64 = 80;
const RACES: u64 = 3;
/// How long the races take together, in microseconds.
pub(crate) const DURATION_US: u64 = START_US + RACES * STEPS * STEP_US;

/// One race, and its bucket.
#[derive(Debug, Default)]
struct RaceScenario {
    /// The keys whose puts were acknowledged, in this order.
    acknowledged: Vec<String>,
    /// Whether the operator has begun to drop the bucket.
    is_dropped: bool,
}

/// A client operation.
#[derive(Clone, Copy, Debug)]
enum Op {
    Put {
        race: usize,
        generation: u32,
    },
    /// It must find the first `keys` acknowledged keys.
    List {
        race: usize,
        keys: usize,
    },
    Other,
}

/// The operator and the client.
pub(crate) struct RetirementWorkload {
    rng: ChaCha12Rng,
    steps: u64,
    /// The steps in which the operator and the client begin the current race.
    starts: [u64; 2],
    races: Vec<RaceScenario>,
    log: Log<Op>,
}

fn bucket_of(race: usize) -> String {
    format!("retiring-{race}")
}

impl RetirementWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        RetirementWorkload {
            rng: stream(seed, 41),
            steps: 0,
            starts: [0; 2],
            races: Vec::new(),
            log: Log::new(CALLERS),
        }
    }

    fn send(
        &mut self,
        world: &mut World,
        key: String,
        op: Op,
        request: impl FnOnce(&World, usize) -> Option<Request>,
    ) {
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        if let Some(request) = request(world, node) {
            self.log.send(world, node, TIMEOUT_MS_MAX, key, op, request);
        }
    }

    /// Puts a new key or lists the bucket, at each node that knows the bucket.
    fn use_bucket(&mut self, world: &mut World, race: usize) {
        let bucket = bucket_of(race);
        for node in 0..world.cluster.hosts.len() {
            let known = world.cluster.hosts[node].node.as_ref();
            let generation = known.map_or(0, |node| node.generation_of(&bucket));
            if generation == 0 || self.rng.random_bool(0.5) {
                continue;
            }
            let key = format!("key-{}", self.log.sent.len());
            let (op, request) = if self.rng.random_bool(0.7) {
                let put = KeyWrite::new(&bucket, &key, Action::put(Value::new("v")));
                let options = Options {
                    w: self.rng.random_bool(0.5).then_some(Quorum::Count(1)),
                    sloppy: Some(false),
                    ..Options::default()
                };
                (Op::Put { race, generation }, write_one(put, options))
            } else {
                let keys = self.races[race].acknowledged.len();
                let list = ListRequest {
                    bucket: bucket.clone(),
                    limit: 1_000,
                    options: reading(Quorum::All),
                    ..ListRequest::default()
                };
                (Op::List { race, keys }, Request::List(list))
            };
            self.log.send(world, node, TIMEOUT_MS_MAX, key, op, request);
        }
    }

    /// Drops the bucket through a node that has it.
    fn drop_bucket(&mut self, world: &mut World, race: usize) {
        self.races[race].is_dropped = true;
        self.send(world, String::new(), Op::Other, |world, node| {
            let (bucket, action) = (bucket_of(race), BucketAction::Drop);
            let table = world.cluster.hosts[node].node.as_ref()?.inspect().buckets();
            let exists = table.iter().any(|e| e.name == bucket && e.is_in_use());
            exists.then_some(Request::Bucket(BucketRequest { bucket, action }))
        });
    }

    /// The buckets that must keep their puts, with their keys.
    fn kept(&self) -> impl Iterator<Item = (String, &[String])> {
        let races = self.races.iter().enumerate();
        let kept = races.filter(|(_, race)| !race.is_dropped && !race.acknowledged.is_empty());
        kept.map(|(at, race)| (bucket_of(at), &race.acknowledged[..]))
    }

    /// Checks that no node has retired the only layouts that store acknowledged puts.
    fn check_layouts(&self, world: &mut World) {
        let region = retiring_region(world);
        let has_region = |layout: &Layout| layout.regions().any(|name| name == region);
        let nodes = || {
            world
                .cluster
                .hosts
                .iter()
                .filter_map(|host| host.node.as_ref())
        };
        // A node that is behind may still use the layout of an earlier retirement.
        let latest = nodes()
            .map(Node::layouts)
            .max_by_key(|l| l.current.version());
        let Some(latest) = latest else { return };
        let is_retired = !latest.all().any(has_region)
            && nodes().all(|node| node.layouts().newest().version() <= latest.newest().version());
        let is_stalled = nodes().any(|node| !has_region(node.layouts().newest()));
        let kept = self
            .kept()
            .next()
            .filter(|_| !world.fault_log.has_lost_data());
        let what = match kept {
            Some((bucket, _)) if is_retired => {
                let why = format!("region '{region}' has retired with the only copies of {bucket}");
                return world.violations.push(why);
            }
            Some(_) if is_stalled => "retirement stalled",
            None if is_retired => "region retired",
            _ => return,
        };
        world.count(what);
    }
}

impl Workload for RetirementWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing || self.steps == RACES * STEPS {
            return;
        }
        world.schedule(STEP_US, Event::Begin(CALLERS, client));
        let (race, step) = ((self.steps / STEPS) as usize, self.steps % STEPS);
        self.steps += 1;
        self.check_layouts(world);
        if step == 0 {
            self.races.push(RaceScenario::default());
            self.starts = [0, 1].map(|_| self.rng.random_range(0..RACE_STEPS));
        }
        if step == self.starts[0] {
            self.send(world, String::new(), Op::Other, |world, node| {
                world.cluster.layout_request(node, false)
            });
        }
        if step == self.starts[1] {
            let changes = PropertyChanges {
                regions: Some(vec![retiring_region(world).to_owned()]),
                ..PropertyChanges::default()
            };
            self.send(world, String::new(), Op::Other, |_, _| {
                Some(set_bucket(bucket_of(race), changes))
            });
        }
        if step < PUT_STEPS {
            return self.use_bucket(world, race);
        }
        // A bucket that stays would make the next retirement fail at once.
        let drops = step == PUT_STEPS && self.rng.random_bool(0.5)
            || step == STEPS - 20 && race as u64 + 1 < RACES;
        if drops || self.races[race].is_dropped && step % 5 == 0 {
            self.drop_bucket(world, race);
        }
        if step >= RETURN_STEP && step % 5 == 0 {
            self.send(world, String::new(), Op::Other, |world, node| {
                world.cluster.layout_request(node, true)
            });
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self.log.responded(world.now, reply.caller, &reply.response);
        match (sent.op, &reply.response) {
            (Op::Put { race, generation }, Response::Keys(_)) => {
                // After a crash, the node may have forgotten the bucket, and used the defaults.
                let mut nodes = world
                    .cluster
                    .hosts
                    .iter()
                    .filter_map(|host| host.node.as_ref());
                let bucket = bucket_of(race);
                if nodes.any(|node| {
                    node.inspect()
                        .stored_in(&bucket, generation, &sent.key)
                        .is_some()
                }) {
                    self.races[race].acknowledged.push(sent.key.clone());
                }
            }
            (Op::List { race, keys }, Response::Listed(page))
                if page.next.is_none()
                    && !self.races[race].is_dropped
                    && !world.fault_log.has_lost_data() =>
            {
                let mut expected = self.races[race].acknowledged[..keys].iter();
                if let Some(key) = expected.find(|key| !page.keys.contains(key)) {
                    let why = format!("a listing of {} lacks {key}", bucket_of(race));
                    world.violations.push(why);
                }
            }
            _ => {}
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToCompareTables
    }

    fn keys(&self) -> Vec<(String, String)> {
        let mut all = Vec::new();
        for (bucket, keys) in self.kept() {
            all.extend(keys.iter().map(|key| (bucket.clone(), key.clone())));
        }
        all
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_lost_data() {
            return;
        }
        for (bucket, keys) in self.kept() {
            let found = export(world, &bucket);
            if let Some(key) = keys.iter().find(|key| !found.contains(key)) {
                let why = format!("the put of {key} in {bucket} was acknowledged, and is lost");
                world.violations.push(why);
            }
        }
    }
}

/// The region that retires.
fn retiring_region(world: &World) -> &'static str {
    region_of(1, world.profile.regions)
}

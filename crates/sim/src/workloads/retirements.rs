//! An operator removes a region while a client concurrently creates a bucket that is replicated
//! only in that region.
//!
//! The client puts new keys through the nodes that know the bucket, even if its creation failed.
//! The operator resolves a stalled layout change by dropping the bucket or restoring the region.
//! Until a bucket with acknowledged puts is dropped, these rules hold:
//!
//! - Every node has a live layout with the region.
//! - A listing from all replicas either fails or includes all previously acknowledged puts.

use quorate_node::Node;
use quorate_protocol::{
    Action, BucketAction, BucketRequest, KeyWrite, ListRequest, Options, PropertyChanges, Quorum,
    Request, Response, Value,
};
use quorate_ring::Layout;
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::creations::list_all_keys;
use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::random::stream;
use crate::requests::{read_options, set_bucket, write_one};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::{ActorRequirement, START_US, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 11 << CALLER_BITS;
const STEP_US: u64 = 200_000;
/// The number of script steps per race. The region removal and the bucket creation are both
/// requested in the first [`RACE_STEPS`].
const STEPS: u64 = 120;
const RACE_STEPS: u64 = 3;
/// The script step until which the client puts and lists keys. A layout change that does not stall
/// has finished by then.
const PUT_STEPS: u64 = 40;
/// The script step from which the operator brings the region back.
const RETURN_STEP: u64 = 80;
const RACES: u64 = 3;
/// The total duration of all races, in microseconds.
pub(crate) const DURATION_US: u64 = START_US + RACES * STEPS * STEP_US;

/// The state of one race and its bucket.
#[derive(Debug, Default)]
struct RaceScenario {
    /// The keys of the acknowledged puts, in acknowledgement order.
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
    /// A listing, which must include the first `keys` acknowledged keys.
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
    /// The script steps at which the operator and the client send their requests in the current
    /// race.
    starts: [u64; 2],
    races: Vec<RaceScenario>,
    log: Log<Op>,
}

fn bucket_name(race: usize) -> String {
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
    fn put_or_list(&mut self, world: &mut World, race: usize) {
        let bucket = bucket_name(race);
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
                    options: read_options(Quorum::All),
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
            let bucket = bucket_name(race);
            let action = BucketAction::Drop;
            let table = world.cluster.hosts[node].node.as_ref()?.inspect().buckets();
            let exists = table.iter().any(|e| e.name == bucket && e.is_in_use());
            exists.then_some(Request::Bucket(BucketRequest { bucket, action }))
        });
    }

    /// Returns the buckets that have acknowledged puts and were not dropped, each with its keys.
    fn retained_buckets(&self) -> impl Iterator<Item = (String, &[String])> {
        self.races
            .iter()
            .enumerate()
            .filter(|(_, race)| !race.is_dropped && !race.acknowledged.is_empty())
            .map(|(index, race)| (bucket_name(index), &race.acknowledged[..]))
    }

    /// Checks that no node has retired the only layouts that store acknowledged puts.
    fn check_layouts(&self, world: &mut World) {
        let region = retiring_region(world);
        let has_region = |layout: &Layout| layout.regions().any(|name| name == region);
        let nodes = || world.cluster.running_nodes();
        // Use the most up-to-date node's layouts. A lagging node may still use the layout of an
        // earlier retirement.
        let latest = nodes()
            .map(Node::layouts)
            .max_by_key(|l| l.current.version());
        let Some(latest) = latest else { return };
        let is_retired = !latest.all().any(has_region)
            && nodes().all(|node| node.layouts().newest().version() <= latest.newest().version());
        let is_stalled = nodes().any(|node| !has_region(node.layouts().newest()));
        let retained = if world.fault_log.has_lost_data() {
            None
        } else {
            self.retained_buckets().next()
        };
        let counter = match retained {
            Some((bucket, _)) if is_retired => {
                let violation =
                    format!("region '{region}' has retired with the only copies of {bucket}");
                return world.violations.push(violation);
            }
            Some(_) if is_stalled => "retirement stalled",
            None if is_retired => "region retired",
            _ => return,
        };
        world.count(counter);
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
        let race = (self.steps / STEPS) as usize;
        let step = self.steps % STEPS;
        self.steps += 1;
        self.check_layouts(world);
        if step == 0 {
            self.races.push(RaceScenario::default());
            self.starts = [0, 1].map(|_| self.rng.random_range(0..RACE_STEPS));
        }
        if step == self.starts[0] {
            self.send(world, String::new(), Op::Other, |world, node| {
                world.cluster.build_region_change_request(node, false)
            });
        }
        if step == self.starts[1] {
            let changes = PropertyChanges {
                regions: Some(vec![retiring_region(world).to_owned()]),
                ..PropertyChanges::default()
            };
            self.send(world, String::new(), Op::Other, |_, _| {
                Some(set_bucket(bucket_name(race), changes))
            });
        }
        if step < PUT_STEPS {
            return self.put_or_list(world, race);
        }
        // Drop the bucket, because a leftover bucket would make the next retirement fail
        // immediately.
        let drops = step == PUT_STEPS && self.rng.random_bool(0.5)
            || step == STEPS - 20 && race as u64 + 1 < RACES;
        if drops || self.races[race].is_dropped && step.is_multiple_of(5) {
            self.drop_bucket(world, race);
        }
        if step >= RETURN_STEP && step.is_multiple_of(5) {
            self.send(world, String::new(), Op::Other, |world, node| {
                world.cluster.build_region_change_request(node, true)
            });
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        match (sent.op, &reply.response) {
            (Op::Put { race, generation }, Response::Keys(_)) => {
                // Track the put only if it reached this generation. After a crash, the node may
                // have forgotten the bucket and used the defaults.
                let mut nodes = world.cluster.running_nodes();
                let bucket = bucket_name(race);
                if nodes.any(|node| {
                    node.inspect()
                        .stored_in_generation(&bucket, generation, &sent.key)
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
                    let violation = format!("a listing of {} lacks {key}", bucket_name(race));
                    world.violations.push(violation);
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
        for (bucket, keys) in self.retained_buckets() {
            all.extend(keys.iter().map(|key| (bucket.clone(), key.clone())));
        }
        all
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.has_lost_data() {
            return;
        }
        for (bucket, keys) in self.retained_buckets() {
            let found = list_all_keys(world, &bucket);
            if let Some(key) = keys.iter().find(|key| !found.contains(key)) {
                let violation =
                    format!("the put of {key} in {bucket} was acknowledged, and is lost");
                world.violations.push(violation);
            }
        }
    }
}

/// Returns the region that the operator removes.
fn retiring_region(world: &World) -> &'static str {
    node_region(1, world.profile.regions)
}

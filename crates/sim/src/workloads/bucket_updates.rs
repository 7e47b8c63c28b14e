//! A client that updates two properties of a bucket at the same time, through different regions.
//!
//! If both updates are acknowledged, the bucket must have both properties after convergence.

use quorate_protocol::{BucketAction, BucketRequest, PropertyChanges, Request};
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::random::stream;
use crate::requests::draw_timeout_ms;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of these requests.
const CALLERS: u64 = 11 << CALLER_BITS;
/// All buckets are created at the start. A later round updates at most one of them.
const BUCKETS: usize = 12;
/// This many are updated in the first rounds. The others are saved for network partitions.
const EARLY_BUCKETS: usize = 3;
const ROUND_GAP_US_MAX: u64 = 1_000_000;

/// The client. Its log has the bucket number of each request.
pub(crate) struct BucketUpdateWorkload {
    rng: ChaCha12Rng,
    log: Log<usize>,
    next_bucket: usize,
}

fn bucket_name(number: usize) -> String {
    format!("updated-{number}")
}

impl BucketUpdateWorkload {
    /// Creates the client, if the seed has it.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, 24);
        rng.random_bool(0.3).then_some(BucketUpdateWorkload {
            rng,
            log: Log::new(CALLERS),
            next_bucket: 0,
        })
    }

    fn send(&mut self, world: &mut World, node: usize, number: usize, action: BucketAction) {
        let bucket = bucket_name(number);
        let request = Request::Bucket(BucketRequest { bucket, action });
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        self.log
            .send(world, node, timeout_ms, String::new(), number, request);
    }
}

impl Workload for BucketUpdateWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.healing || self.next_bucket == BUCKETS {
            return;
        }
        // Consecutive nodes are in different regions.
        let node = self.rng.random_range(0..world.cluster.hosts.len() - 1);
        if self.log.sent.is_empty() {
            for number in 0..BUCKETS {
                let create = BucketAction::Create(PropertyChanges::default());
                self.send(world, node, number, create);
            }
        } else if self.next_bucket < EARLY_BUCKETS || !world.network.carries(node, node + 1) {
            let strict = PropertyChanges {
                sloppy: Some(false),
                ..PropertyChanges::default()
            };
            let limited = PropertyChanges {
                max_siblings: Some(8),
                ..PropertyChanges::default()
            };
            let number = self.next_bucket;
            self.next_bucket += 1;
            self.send(world, node, number, BucketAction::Update(strict));
            self.send(world, node + 1, number, BucketAction::Update(limited));
        }
        let gap_us = self.rng.random_range(0..ROUND_GAP_US_MAX);
        world.schedule(gap_us, Event::Begin(CALLERS, client));
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        self.log.responded(world.now, reply.caller, &reply.response);
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToCompareTables
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    fn check(&mut self, world: &mut World) {
        let faults = &world.fault_log;
        if faults.disaster.is_some() || !faults.losses.is_empty() || !faults.lost_disks.is_empty() {
            return;
        }
        let entries: Vec<_> = world
            .cluster
            .hosts
            .iter()
            .filter_map(|host| host.node.as_ref())
            .flat_map(|node| node.inspect().buckets())
            .collect();
        for number in 0..self.next_bucket {
            let mut updates = self.log.sent[BUCKETS..]
                .iter()
                .filter(|sent| sent.op == number);
            if updates.any(|update| !update.is_done()) {
                continue;
            }
            world.count("concurrent bucket updates");
            let name = bucket_name(number);
            let latest = entries.iter().filter(|entry| entry.name == name).max();
            let has_both = latest
                .and_then(|entry| entry.properties.as_ref())
                .is_some_and(|given| given.sloppy.is_some() && given.max_siblings.is_some());
            if !has_both {
                world.violations.push(format!(
                    "an acknowledged update of {name} is undone: {latest:?}"
                ));
            }
        }
    }
}

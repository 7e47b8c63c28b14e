//! A client whose puts race with bucket creations of different kinds and placements.
//!
//! The client never drops a bucket, and puts each key once. After convergence, every acknowledged
//! put must be in its bucket, or in a superseded generation listed in the cluster status.
//!
//! It also races explicit and automatic creations of Redis databases. The explicit one must win.

use std::collections::BTreeSet;

use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketRequest, KeyWrite, ListRequest, NewValue, Options,
    PropertyChanges, Quorum, Request, Response, SupersededGenerations, Value, is_redis_database,
};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::random::stream;
use crate::requests::{draw_timeout_ms, read_options, set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 13 << CALLER_BITS;
const BUCKETS: usize = 3;
/// The number of requests per bucket. The first few try to create the bucket.
const REQUESTS: usize = 12;

/// The bucket creation client. Its log records the bucket of each request.
pub(crate) struct BucketCreationWorkload {
    rng: ChaCha12Rng,
    copies: u8,
    log: Log<String>,
    /// The number of requests sent, excluding those for Redis databases.
    steps: usize,
    /// The log indexes of the explicit Redis database creations.
    explicit: Vec<usize>,
}

impl BucketCreationWorkload {
    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64, copies: u8) -> Option<Self> {
        let mut rng = stream(seed, 23);
        let log = Log::new(CALLERS);
        rng.random_bool(0.2).then_some(BucketCreationWorkload {
            rng,
            copies,
            log,
            steps: 0,
            explicit: Vec::new(),
        })
    }

    fn draw_properties(&mut self) -> PropertyChanges {
        PropertyChanges {
            kind: self.rng.random_bool(0.5).then_some(BucketKind::Lww),
            n: self.rng.random_bool(0.2).then_some(self.copies + 1),
            group_by: self.rng.random_bool(0.5).then(|| "-".to_owned()),
            ..PropertyChanges::default()
        }
    }

    /// Creates a new Redis database explicitly and automatically, through two random nodes.
    fn race_for_database(&mut self, world: &mut World) {
        let bucket = format!("redis-{}", self.explicit.len());
        let kind = BucketKind::ALL.choose(&mut self.rng).copied();
        let changes = PropertyChanges {
            kind,
            w: Some(Quorum::All),
            ..PropertyChanges::default()
        };
        let automatic = Request::Bucket(BucketRequest {
            bucket: bucket.clone(),
            action: BucketAction::AutoCreateDatabase,
        });
        self.explicit.push(self.log.sent.len());
        for request in [set_bucket(&bucket, changes), automatic] {
            let node = self.rng.random_range(0..world.cluster.hosts.len());
            let timeout_ms = draw_timeout_ms(&mut self.rng);
            self.log.send(
                world,
                node,
                timeout_ms,
                String::new(),
                bucket.clone(),
                request,
            );
        }
    }

    /// Checks that no automatic creation has overridden an explicit one, which sets `w`.
    fn check_databases(&self, world: &mut World) {
        let nodes = world.cluster.running_nodes();
        let entries: Vec<_> = nodes.flat_map(|node| node.inspect().buckets()).collect();
        for creation in self.explicit.iter().map(|index| &self.log.sent[*index]) {
            let latest = entries.iter().filter(|e| e.name == creation.op).max();
            let properties = latest.and_then(|entry| entry.current_properties());
            let has_won = properties.is_some_and(|properties| properties.w.is_some());
            let mut superseded = latest.iter().flat_map(|entry| entry.superseded_in_use());
            if !has_won
                && (creation.is_acknowledged() || superseded.any(|(_, used)| used.is_some()))
            {
                world.violations.push(format!(
                    "the explicit creation of {} is overridden: {latest:?}",
                    creation.op
                ));
            }
        }
    }
}

/// Lists all keys of a bucket or superseded generation, the way an export does.
pub(crate) fn list_all_keys(world: &mut World, name: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut after = None;
    loop {
        let response = world.submit_and_wait(Request::List(ListRequest {
            bucket: name.to_owned(),
            after,
            limit: 100,
            values: true,
            options: read_options(Quorum::Majority),
            ..ListRequest::default()
        }));
        let Some(Response::Listed(page)) = response else {
            world
                .violations
                .push(format!("at rest, a listing of {name} gave {response:?}"));
            return keys;
        };
        keys.extend(page.keys);
        after = page.next;
        if after.is_none() {
            return keys;
        }
    }
}

impl Workload for BucketCreationWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        let sent = self.steps;
        if world.healing || sent == BUCKETS * REQUESTS {
            return;
        }
        let bucket = format!("race-{}", sent / REQUESTS);
        let step = sent % REQUESTS;
        self.steps += 1;
        // In `updates`, only the operator may create a Redis bucket.
        if step.is_multiple_of(REQUESTS / 2) && !world.profile.updates {
            self.race_for_database(world);
        }
        let (key, request) = if step < 2 || step == REQUESTS / 2 {
            (String::new(), set_bucket(&bucket, self.draw_properties()))
        } else {
            let key = format!("key-{sent}");
            let put = KeyWrite::new(
                &bucket,
                &key,
                Action::Put(vec![NewValue {
                    value: Value::new(vec![b'v']),
                    lifetime: None,
                }]),
            );
            (key, write_one(put, Options::default()))
        };
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        self.log.send(world, node, timeout_ms, key, bucket, request);
        let gap_us = match step + 1 {
            1 => 0,
            REQUESTS => self.rng.random_range(0..3_000_000),
            _ => world.draw_latency_us() * self.rng.random_range(0..3),
        };
        world.schedule(gap_us, Event::Begin(CALLERS, client));
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        self.log
            .record_response(world.now, reply.caller, &reply.response);
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToCompareTables
    }

    fn keys(&self) -> Vec<(String, String)> {
        let puts = self.log.sent.iter().filter(|sent| !sent.key.is_empty());
        puts.map(|put| (put.op.clone(), put.key.clone())).collect()
    }

    fn check(&mut self, world: &mut World) {
        if world.fault_log.disaster.is_some()
            || !world.fault_log.losses.is_empty()
            || !world.fault_log.lost_disks.is_empty()
        {
            return;
        }
        self.check_databases(world);
        let Some(Response::Status(status)) = world.submit_and_wait(Request::Status) else {
            return world
                .violations
                .push("at rest, there is no status".to_owned());
        };
        let mut buckets: BTreeSet<_> = self.log.sent.iter().map(|sent| sent.op.as_str()).collect();
        buckets.retain(|bucket| !is_redis_database(bucket));
        let generations: BTreeSet<_> = status
            .nodes
            .iter()
            .flat_map(|node| &node.superseded)
            .filter(|name| buckets.contains(SupersededGenerations::bucket_of(name)))
            .collect();
        let superseded: Vec<_> = generations
            .iter()
            .flat_map(|name| list_all_keys(world, name))
            .collect();
        let current: Vec<_> = buckets
            .iter()
            .flat_map(|name| list_all_keys(world, name))
            .collect();
        for put in self
            .log
            .sent
            .iter()
            .filter(|s| s.is_acknowledged() && !s.key.is_empty())
        {
            if superseded.contains(&put.key) {
                world.count("put in a superseded generation");
            } else if !current.contains(&put.key) {
                world.violations.push(format!(
                    "the put of {} in {} was acknowledged, and is in no generation",
                    put.key, put.op
                ));
            }
        }
    }
}

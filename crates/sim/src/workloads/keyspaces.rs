//! A client that creates buckets in several keyspaces and puts new keys into them, while operators
//! alter the keyspaces. It runs only in seeds that lose no disk, because a keyspace may have a
//! single replica.
//!
//! - A new bucket has the requested replication (rule A4).
//! - No node applies an alteration that makes the quorum of a bucket impossible (rule A6).
//! - After convergence, bucket descriptions show the current replication (rule A3), and no
//!   acknowledged put is lost.

use std::collections::BTreeSet;

use quorate_protocol::{
    Action, ApplyLayoutRequest, BucketAction, BucketDescription, BucketRequest, KeyWrite, Options,
    Principal, PropertyChanges, Quorum, Request, Response, Value,
};
use quorate_ring::{Replication, ReplicationChange};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{header_with_timeout, write_one};
use crate::topology::{HOME, node_region};
use crate::world::World;
use crate::world::actors::Workload;
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 10 << CALLER_BITS;
/// The time between two requests, in microseconds.
const STEP_US: u64 = 250_000;
const STEPS_MAX: usize = 80;
const CREATIONS_MAX: usize = 8;
/// The numeric `w` of some buckets.
const W: Quorum = Quorum::Count(2);

/// A bucket whose creation was acknowledged.
#[derive(Clone, Debug)]
struct Bucket {
    name: String,
    generation: u32,
    /// Whether the bucket has the write quorum [`W`].
    has_w: bool,
}

/// A client operation.
#[derive(Debug)]
enum Op {
    /// A bucket creation. `version` is the latest layout version that the contacted node knew.
    Create {
        requested: Box<PropertyChanges>,
        version: u64,
    },
    Put(Bucket),
    /// A replication change that would leave this bucket with a single replica.
    Shrink(Bucket),
}

/// The client that creates buckets in several keyspaces.
pub(crate) struct KeyspaceWorkload {
    rng: ChaCha12Rng,
    log: Log<Op>,
    creations: usize,
    buckets: Vec<Bucket>,
    /// The acknowledged puts.
    puts: Vec<(Bucket, String)>,
}

/// Returns the latest layout version that a node knows, or 0 if it is down.
fn layout_version_at(world: &World, node: usize) -> u64 {
    let node = world.cluster.hosts[node].node.as_ref();
    node.map_or(0, |node| node.layouts().newest().version())
}

impl Bucket {
    fn is_stored(&self, world: &World, key: &str) -> bool {
        let mut nodes = world.cluster.running_nodes();
        nodes.any(|node| {
            let stored = node
                .inspect()
                .stored_in_generation(&self.name, self.generation, key);
            stored.is_some()
        })
    }

    /// Builds a layout request that leaves this bucket one replica. Returns `None` if the node does
    /// not know the bucket.
    fn build_shrink_request(&self, world: &World, node: usize) -> Option<Request> {
        let node = world.cluster.hosts[node].node.as_ref()?;
        let entry = node
            .inspect()
            .buckets()
            .into_iter()
            .find(|entry| entry.name == self.name && entry.generation == self.generation)?;
        let keyspace = entry.properties?.keyspace(world.profile.copies).ok()?;
        let to = Replication {
            n: 1,
            regions: Some(vec![HOME.to_owned()]),
            home: None,
        };
        let newest = node.layouts().newest();
        Some(Request::Apply(Box::new(ApplyLayoutRequest {
            version: newest.version() + 1,
            nodes: newest.nodes().to_vec(),
            dead: BTreeSet::new(),
            accept_loss: false,
            override_buckets: false,
            feature_level: None,
            alterations: vec![ReplicationChange { keyspace, to }],
        })))
    }
}

fn has_requested_replication(bucket: &BucketDescription, requested: &PropertyChanges) -> bool {
    requested.n == Some(bucket.n)
        && (requested.regions.is_none() || requested.regions == bucket.regions)
}

impl KeyspaceWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        KeyspaceWorkload {
            rng: stream(seed, 63),
            log: Log::new(CALLERS),
            creations: 0,
            buckets: Vec::new(),
            puts: Vec::new(),
        }
    }

    /// Draws bucket properties from only a few replication settings, so that the client often
    /// requests the original settings of a keyspace that has since been altered.
    fn draw_properties(&mut self, world: &World) -> PropertyChanges {
        let region_count = self.rng.random_range(1..=2);
        let regions =
            (0..region_count).map(|node| node_region(node, world.profile.regions).to_owned());
        PropertyChanges {
            n: Some(self.rng.random_range(1..=2)),
            regions: self.rng.random_bool(0.5).then(|| regions.collect()),
            keyspace: self.rng.random_bool(0.2).then(|| "shop".to_owned()),
            w: self.rng.random_bool(0.3).then_some(W),
            ..PropertyChanges::default()
        }
    }

    /// Draws a request for `node`. `name` is used for a new bucket or key.
    fn draw_request(&mut self, world: &World, node: usize, name: &str) -> Option<(Op, Request)> {
        if self.creations < CREATIONS_MAX && self.rng.random_bool(0.15) {
            self.creations += 1;
            let requested = self.draw_properties(world);
            let version = layout_version_at(world, node);
            let bucket = name.to_owned();
            let action = BucketAction::Create(requested.clone());
            let requested = Box::new(requested);
            let request = BucketRequest { bucket, action };
            return Some((Op::Create { requested, version }, Request::Bucket(request)));
        }
        let bucket = self.buckets.choose(&mut self.rng)?.clone();
        if bucket.has_w && self.rng.random_bool(0.2) {
            let request = bucket.build_shrink_request(world, node)?;
            return Some((Op::Shrink(bucket), request));
        }
        let put = KeyWrite::new(&bucket.name, name, Action::put(Value::new("v")));
        Some((Op::Put(bucket), write_one(put, Options::default())))
    }

    fn check_descriptions(world: &mut World) {
        let Some(Response::Buckets(mut buckets)) = world.submit_and_wait(Request::Buckets) else {
            let violation = "at rest, there is no list of the buckets".to_owned();
            return world.violations.push(violation);
        };
        for keyspace in world.cluster.keyspaces() {
            let present = world.cluster.settled_layout.replication(&keyspace);
            for bucket in buckets
                .iter_mut()
                .filter(|b| b.keyspace_id == keyspace.id())
            {
                if world.profile.mutant == Some(Mutant::DescribeInitialSet) {
                    bucket.n = keyspace.n;
                    bucket.regions.clone_from(&keyspace.regions);
                }
                let n = bucket.n;
                let regions = bucket.regions.clone();
                let home = bucket.home.clone();
                if (Replication { n, regions, home }) != present {
                    let violation = format!("at rest, {bucket:?} does not show {present:?}");
                    world.violations.push(violation);
                }
            }
        }
    }
}

impl Workload for KeyspaceWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        let sent = self.log.sent.len();
        if world.healing || world.cluster.n > 1 || sent == STEPS_MAX {
            return;
        }
        world.schedule(STEP_US, Event::Begin(CALLERS, client));
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let name = format!("new-{sent}");
        if let Some((op, request)) = self.draw_request(world, node, &name) {
            // The client is a tenant with quotas, except when it names a keyspace.
            let mut header = header_with_timeout(TIMEOUT_MS_MAX);
            if !matches!(&op, Op::Create { requested, .. } if requested.keyspace.is_some()) {
                header.principals.push(Principal {
                    name: "tenant".to_owned(),
                    buckets: vec!["new-*".to_owned()],
                    is_operator: false,
                });
            }
            self.log
                .send_with_header(world, node, header, name, op, request);
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        match (&sent.op, &reply.response) {
            (Op::Create { requested, version }, Response::Bucket(bucket)) => {
                // Compare the replication only if the layout is unchanged. A later layout may have
                // altered the bucket's keyspace.
                if *version == layout_version_at(world, reply.node)
                    && !has_requested_replication(bucket, requested)
                {
                    let violation = format!("a client asked for {requested:?}, and got {bucket:?}");
                    world.violations.push(violation);
                }
                world.count("set chosen");
                self.buckets.push(Bucket {
                    name: bucket.name.clone(),
                    generation: bucket.generation,
                    has_w: requested.w.is_some(),
                });
            }
            // Track the put only if it reached this generation. A node with stale metadata may have
            // written it to an earlier one.
            (Op::Put(bucket), Response::Keys(_)) if bucket.is_stored(world, &sent.key) => {
                self.puts.push((bucket.clone(), sent.key.clone()));
            }
            (Op::Shrink(bucket), Response::Applied(version)) => world.violations.push(format!(
                "bucket {} has w={W}, but layout {version} leaves it one replica",
                bucket.name
            )),
            _ => {}
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.puts
            .iter()
            .map(|(bucket, key)| (bucket.name.clone(), key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        Self::check_descriptions(world);
        for (bucket, key) in &self.puts {
            if !bucket.is_stored(world, key) {
                let name = &bucket.name;
                let violation = format!("the put of {key} in {name} was acknowledged, and is lost");
                world.violations.push(violation);
            }
        }
    }
}

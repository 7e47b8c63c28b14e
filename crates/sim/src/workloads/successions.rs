//! Counters under load while the nodes restart cleanly, one after another (rule R1).
//!
//! The restarts must add no totals. Then a node starts twice from the same sealed disk, and must
//! not create any dot twice.

use quorate_crdt::redis::RedisValue;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, Consistency, PropertyChanges, Request};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::script::{ScriptKey, create_bucket, write_all};
use crate::random::stream;
use crate::requests::{properties_with_kind, set_bucket};
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
const NODES: usize = 3;
const ROLLING_RESTARTS: usize = 60;
const POLL_US: u64 = 1_000;

/// The clients and the operator. Their entire script runs in [`Workload::start`].
pub(crate) struct SuccessionWorkload {
    rng: ChaCha12Rng,
    counter: ScriptKey,
    linearizable: ScriptKey,
    redis: ScriptKey,
    /// The number of increments of each key.
    counted: i128,
}

fn wait_until_ready(world: &mut World, node: usize) {
    world.run_until(SETTLE_US, POLL_US, |world| {
        let node = world.cluster.hosts[node].node.as_ref();
        node.is_some_and(|node| node.ready().is_ok() && node.inspect().is_verified())
    });
}

impl SuccessionWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        SuccessionWorkload {
            rng: stream(seed, 29),
            counter: ScriptKey::new(BucketKind::Counter, "hits"),
            linearizable: ScriptKey {
                bucket: "linearizable-counter".to_owned(),
                name: "hits".to_owned(),
            },
            redis: ScriptKey::new(BucketKind::Redis, "hits"),
            counted: 0,
        }
    }

    fn all_keys(&self) -> [&ScriptKey; 3] {
        [&self.counter, &self.linearizable, &self.redis]
    }

    /// Returns one increment for each key, and expects them in the final values.
    fn next_increments(&mut self) -> [Request; 3] {
        self.counted += 1;
        let increment = |key: &ScriptKey| key.change(&Operation::Increment(1), None);
        [
            increment(&self.counter),
            increment(&self.linearizable),
            self.redis.run("INCR"),
        ]
    }

    /// Increments all keys through a node.
    fn count(&mut self, world: &mut World, node: usize) {
        write_all(world, node, self.next_increments().into());
    }

    /// Stops a node cleanly, while the others keep counting. It starts again after `down_us`.
    fn stop(&mut self, world: &mut World, node: usize, down_us: u64) {
        world.request_shutdown(node, down_us);
        self.count(world, (node + 1) % NODES);
        world.run_until(SETTLE_US, POLL_US, |world| {
            world.cluster.hosts[node].node.is_none()
        });
    }

    fn restart(&mut self, world: &mut World, node: usize) {
        let down_us = self.rng.random_range(500_000..1_000_000);
        self.stop(world, node, down_us);
        self.count(world, (node + 2) % NODES);
        wait_until_ready(world, node);
        self.count(world, node);
        world.run_for(self.rng.random_range(100_000..500_000));
    }

    fn check_totals(&self, world: &mut World) {
        for key in self.all_keys() {
            let record = key.record(world, 0);
            let mut actors: Vec<_> = record.live().iter().map(|it| it.range.dot.actor).collect();
            actors.dedup();
            if actors.len() > NODES {
                let count = actors.len();
                world
                    .violations
                    .push(format!("{key:?} has the totals of {count} actors"));
            }
        }
    }

    /// Runs a node from a sealed disk, and then from a copy of it. The first run is so short that
    /// its peers do not notice the rollback.
    fn start_twice(&mut self, world: &mut World, node: usize) {
        self.stop(world, node, 1_000_000);
        let sealed = world.cluster.hosts[node].disk.copy();
        wait_until_ready(world, node);
        self.count(world, node);
        world.crash(node, false);
        world.cluster.hosts[node].disk = sealed;
        world.start(node);
        wait_until_ready(world, node);
        let [counter, linearizable, redis] = self.next_increments();
        write_all(world, node, vec![counter, redis]);
        // A node that has detected the rollback rejects linearizable writes while it recovers.
        world.run_for(SETTLE_US);
        write_all(world, node, vec![linearizable]);
        world.count("sealed disk started twice");
    }
}

impl Workload for SuccessionWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        create_bucket(world, BucketKind::Counter);
        create_bucket(world, BucketKind::Redis);
        let properties = PropertyChanges {
            consistency: Some(Consistency::Linearizable),
            ..properties_with_kind(BucketKind::Counter)
        };
        world.submit_and_wait(set_bucket(&self.linearizable.bucket, properties));
        world.run_for(SETTLE_US);
        for node in (0..NODES).cycle().take(ROLLING_RESTARTS * NODES) {
            if world.violations.is_empty() {
                self.restart(world, node);
                self.check_totals(world);
            }
        }
        let node = self.rng.random_range(0..NODES);
        self.start_twice(world, node);
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.all_keys();
        keys.map(|key| (key.bucket.clone(), key.name.clone()))
            .into()
    }

    fn check(&mut self, world: &mut World) {
        let count = Value::Counter(self.counted);
        self.counter.expect(world, Some(&count));
        self.linearizable.expect(world, Some(&count));
        let text = RedisValue::String(self.counted.to_string().into());
        self.redis.expect(world, Some(&Value::Redis(text)));
    }
}

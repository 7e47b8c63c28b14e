//! Busy counters and rate limiters, while one node is cut off for 50 hours (rule R7).
//!
//! No request may fail, and the records must stay bounded. Operations that the lost node has
//! counted too must count once, and the totals that were removed meanwhile must not return.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{Action, BucketKind, ExpirySpec, Quorum, Request};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::script::{ScriptKey, create_bucket, uuid_v7, write_all};
use crate::profile::Mutant;
use crate::random::stream;
use crate::world::actors::Workload;
use crate::world::rpc::CALLER_BITS;
use crate::world::{SETTLE_US, World};

const CALLERS: u64 = 1 << CALLER_BITS;
/// The clients work in bursts, between which the simulator skips the time.
const BURSTS: u64 = 100;
const PAUSE_US: u64 = 30 * 60_000_000;
const INCREMENTS_PER_BURST: u64 = 12;
const WINDOWS_PER_BURST: usize = 2;
const WINDOW_MS: u64 = 1_000;
/// The number of operations that a client sends to both sides at one time.
const DUPLICATES: u64 = 10;
/// The budget for operation ids. It holds those of a few bursts.
pub(crate) const ID_BYTES_MAX: usize = 8_000;

/// The clients. Their entire script runs in [`Workload::start`].
pub(crate) struct WeekendWorkload {
    rng: ChaCha12Rng,
    hits: ScriptKey,
    orders: ScriptKey,
    reset: ScriptKey,
    limiter: ScriptKey,
    redis_limiter: ScriptKey,
    /// The number of distinct increments of `hits`.
    counted: u64,
}

/// Lets an isolated replica accept a write.
fn alone(mut request: Request) -> Request {
    if let Request::Write(write) = &mut request {
        write.options.r = Some(Quorum::Count(1));
        write.options.w = Some(Quorum::Count(1));
    }
    request
}

impl WeekendWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        WeekendWorkload {
            rng: stream(seed, 28),
            hits: ScriptKey::new(BucketKind::Counter, "hits"),
            orders: ScriptKey::new(BucketKind::Counter, "orders"),
            reset: ScriptKey::new(BucketKind::Counter, "reset"),
            limiter: ScriptKey::new(BucketKind::Counter, "limiter"),
            redis_limiter: ScriptKey::new(BucketKind::Redis, "limiter"),
            counted: 0,
        }
    }

    fn all_keys(&self) -> [&ScriptKey; 5] {
        [
            &self.hits,
            &self.orders,
            &self.reset,
            &self.limiter,
            &self.redis_limiter,
        ]
    }

    /// Sends the same new operations to the lost node and to another one.
    fn count_twice(&mut self, world: &mut World, lost: usize, other: usize, is_marked: bool) {
        let ids = self.counted..self.counted + DUPLICATES;
        self.counted = ids.end;
        let first = ids
            .clone()
            .map(|id| alone(self.hits.count(uuid_v7(id), false)));
        write_all(world, lost, first.collect());
        let is_forgotten = !is_marked && world.profile.mutant == Some(Mutant::EvictOldestIds);
        let known_as = |id: u64| uuid_v7(id | (u64::from(is_forgotten) << 40));
        let second = ids.map(|id| self.hits.count(known_as(id), is_marked));
        write_all(world, other, second.collect());
    }

    /// Delivers an event again, minutes after other operations have pruned the expired ids.
    fn redeliver_order(&self, world: &mut World, node: usize) {
        let id = match world.profile.mutant {
            Some(Mutant::ForgetPlainIds) => uuid_v7(1 << 40),
            _ => "order 17".to_owned(),
        };
        write_all(world, node, vec![self.orders.count(id.clone(), false)]);
        world.skip_time(PAUSE_US);
        world.run_for(SETTLE_US);
        let others = (0..DUPLICATES).map(|id| self.orders.count(uuid_v7(id), false));
        write_all(world, node, others.collect());
        write_all(world, node, vec![self.orders.count(id, false)]);
    }

    fn run_burst(&mut self, world: &mut World, node: usize) {
        let ids = self.counted..self.counted + INCREMENTS_PER_BURST;
        self.counted = ids.end;
        let hits = ids.map(|id| self.hits.count(uuid_v7(id), false));
        write_all(world, node, hits.collect());
        for _ in 0..WINDOWS_PER_BURST {
            let window = Some(ExpirySpec::MsIfNew(WINDOW_MS));
            let requests = vec![
                self.limiter.change(&Operation::Increment(1), window),
                self.redis_limiter
                    .run(&format!("INCR; PEXPIRE {WINDOW_MS} NX")),
            ];
            write_all(world, node, requests);
            world.run_for(WINDOW_MS * 1_100);
        }
        for key in self.all_keys() {
            let record = key.record(world, node);
            let size: usize = record.live().iter().map(|it| it.payload.len() + 32).sum();
            let limit = if key.name == "hits" {
                2 * ID_BYTES_MAX
            } else {
                1_000
            };
            if size > limit {
                world
                    .violations
                    .push(format!("{key:?} has grown to {size} bytes"));
            }
        }
    }
}

impl Workload for WeekendWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.run_for(SETTLE_US);
        create_bucket(world, BucketKind::Counter);
        create_bucket(world, BucketKind::Redis);
        world.run_for(SETTLE_US);
        let lost = self.rng.random_range(0..3);
        let others = [(lost + 1) % 3, (lost + 2) % 3];
        self.redeliver_order(world, others[0]);
        let by = |amount| self.reset.change(&Operation::Increment(amount), None);
        let late_increment = alone(by(1));
        write_all(world, lost, vec![by(100)]);
        write_all(
            world,
            lost,
            vec![self.redis_limiter.run("INCR; PEXPIRE 60000")],
        );

        world.network.split(&[0, 1, 2].map(|node| node == lost));
        world.run_for(SETTLE_US);
        self.count_twice(world, lost, others[0], false);
        write_all(world, others[1], vec![self.reset.write(Action::Delete)]);
        for burst in 0..BURSTS {
            world.skip_time(PAUSE_US);
            world.run_for(self.rng.random_range(1_000_000..3_000_000));
            let node = others[self.rng.random_range(0..2)];
            self.run_burst(world, node);
            if burst == BURSTS / 3 {
                self.count_twice(world, lost, node, true);
                write_all(world, lost, vec![late_increment.clone()]);
            }
            if !world.violations.is_empty() {
                break;
            }
        }
        world.count("weekend with a lost node");
        world.network.heal();
    }

    fn begin(&mut self, _: &mut World, _: usize) {}

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.all_keys();
        keys.map(|key| (key.bucket.clone(), key.name.clone()))
            .into()
    }

    fn check(&mut self, world: &mut World) {
        let counter = |count: u64| Value::Counter(count.into());
        self.hits.expect(world, Some(&counter(self.counted)));
        self.orders.expect(world, Some(&counter(1 + DUPLICATES)));
        self.reset.expect(world, Some(&counter(1)));
        self.limiter.expect(world, None);
        self.redis_limiter.expect(world, None);
    }
}

//! Checks that the cluster routes around a degraded node. The workload triggers the fault.
//!
//! Clients of the other nodes create keys with a condition and an absolute expiry time, in a
//! linearizable bucket and in an eventually consistent one. From ten seconds after the start of the
//! fault, each of these puts must succeed, and its value must not count as expired.

use quorate_protocol::{
    Action, Condition, Consistency, ExpirySpec, KeyResponse, KeyWrite, NewValue, Options,
    PropertyChanges, Value,
};
use rand::Rng;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::requests::{set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Observation, SyncPoint, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The lowest caller id of these requests.
const CALLERS: u64 = 12 << CALLER_BITS;
const BUCKETS: [&str; 2] = ["eventual", "linearizable"];
/// The time between two steps of the script, in microseconds.
const STEP_US: u64 = 100_000;
/// The steps in which the bucket is created, the clients begin, the fault begins, a wrong clock is
/// corrected, requests must begin to succeed, and the clients end.
const CREATE: usize = 10;
const BEGIN: usize = 20;
const FAULT: usize = 40;
const CORRECTION: usize = FAULT + 30;
const RECOVERED: usize = FAULT + 100;
const END: usize = RECOVERED + 40;
/// The lifetime of the values. It is half of the error of a fast clock.
const TTL_MS: u64 = 600_000;

pub(crate) struct RecoveryWorkload {
    rng: ChaCha12Rng,
    /// Whether each request must succeed.
    log: Log<bool>,
    /// The node that the clients avoid.
    victim: usize,
    has_ended: bool,
}

impl RecoveryWorkload {
    pub(crate) fn new(rng: ChaCha12Rng, victim: usize) -> Self {
        RecoveryWorkload {
            victim,
            log: Log::new(CALLERS),
            has_ended: false,
            rng,
        }
    }

    fn create_bucket(&mut self, world: &mut World) {
        let changes = PropertyChanges {
            consistency: Some(Consistency::Linearizable),
            regions: Some(
                world
                    .cluster
                    .first_layout
                    .regions()
                    .map(str::to_owned)
                    .collect(),
            ),
            ..PropertyChanges::default()
        };
        world.send_own_request(0, 0, set_bucket(BUCKETS[1], changes));
    }

    fn put(&mut self, world: &mut World, step: usize) {
        let nodes = world.cluster.hosts.len();
        let node = (self.victim + self.rng.random_range(1..nodes)) % nodes;
        let (bucket, key) = (BUCKETS[step % 2], format!("key-{step}"));
        let value = NewValue {
            value: Value::new("v"),
            lifetime: (step >= RECOVERED).then(|| ExpirySpec::Until(world.clock_ms(node) + TTL_MS)),
        };
        let put = KeyWrite {
            condition: Some(Condition::Absent),
            ..KeyWrite::new(bucket, &key, Action::Put(vec![value]))
        };
        let options = Options {
            return_body: true,
            ..Options::default()
        };
        let (key, request) = (format!("{bucket}/{key}"), write_one(put, options));
        self.log
            .send(world, node, TIMEOUT_MS_MAX, key, step >= RECOVERED, request);
        world.count(REQUESTS_SENT);
    }
}

impl Workload for RecoveryWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(0, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, step: usize) {
        match step {
            CREATE => self.create_bucket(world),
            FAULT => world.publish(Observation::SyncPoint(SyncPoint::Inject {
                ends_at: u64::MAX,
            })),
            CORRECTION => world.publish(Observation::SyncPoint(SyncPoint::Revert)),
            BEGIN..END => self.put(world, step),
            _ => {}
        }
        self.has_ended = step >= END && self.log.sent.iter().all(|sent| sent.end < world.now);
        if !self.has_ended {
            world.schedule(STEP_US, Event::Begin(CALLERS, step + 1));
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        NodeResponse {
            node,
            caller,
            response,
            ..
        }: NodeResponse,
    ) {
        let sent = self.log.responded(world.now, caller, &response);
        match response.of_key() {
            Ok(KeyResponse::Found(_)) => world.count(REQUESTS_SUCCEEDED),
            other if sent.op => world.violations.push(format!(
                "key {}: 10 s after the fault at node {}, a put at node {node} gives {other:?}",
                sent.key, self.victim
            )),
            _ => {}
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::FaultCues
            || (need == ActorRequirement::TimeToWork && !self.has_ended)
    }

    fn keys(&self) -> Vec<(String, String)> {
        let names = self
            .log
            .sent
            .iter()
            .filter_map(|sent| sent.key.split_once('/'));
        names
            .map(|(bucket, key)| (bucket.to_owned(), key.to_owned()))
            .collect()
    }
}

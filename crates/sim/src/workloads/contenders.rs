//! The workload of the `home-moves` profile. Clients race to create the same key with put-if-absent
//! through nodes in all regions, while operators move the home region and change `n`.
//!
//! No key may have a second winner (rule A9), no request may fail, and no winner may be lost.

use std::collections::BTreeSet;

use quorate_protocol::{Action, Condition, KeyWrite, Options, Rejection, Response, Value};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::creations::list_all_keys;
use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::random::stream;
use crate::requests::write_one;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 12 << CALLER_BITS;
const BUCKET_NAME: &str = "locks";
/// The clients' start time in microseconds. All nodes are connected by then.
const BEGIN_US: u64 = 1_000_000;
/// The mean time between two requests, in microseconds.
const GAP_US: u64 = 30_000;
const REQUESTS: usize = 300;
/// The mean number of requests for a key.
const CONTENDERS: usize = 4;
/// The number of keys for which clients contend at the same time.
const KEYS_AT_ONCE: usize = 3;

/// Clients that race to create the same keys.
pub(crate) struct ContentionWorkload {
    rng: ChaCha12Rng,
    log: Log<()>,
    /// The keys for which a put has succeeded.
    won: BTreeSet<String>,
}

impl ContentionWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        ContentionWorkload {
            rng: stream(seed, 62),
            log: Log::new(CALLERS),
            won: BTreeSet::new(),
        }
    }
}

impl Workload for ContentionWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        world.schedule(BEGIN_US, Event::Begin(CALLERS, 0));
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        let sent = self.log.sent.len();
        if sent == REQUESTS {
            return;
        }
        let number = sent / CONTENDERS + self.rng.random_range(0..KEYS_AT_ONCE);
        let key = format!("lock-{number}");
        let put = KeyWrite {
            condition: Some(Condition::Absent),
            ..KeyWrite::new(BUCKET_NAME, &key, Action::put(Value::new("v")))
        };
        let node = self.rng.random_range(0..world.cluster.hosts.len());
        let request = write_one(put, Options::default());
        self.log.send(world, node, TIMEOUT_MS_MAX, key, (), request);
        world.count(REQUESTS_SENT);
        let gap_us = self.rng.random_range(0..2 * GAP_US);
        world.schedule(gap_us, Event::Begin(CALLERS, client));
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        let problem = match reply.response {
            Response::Keys(_) if self.won.insert(sent.key.clone()) => {
                world.count(REQUESTS_SUCCEEDED);
                return;
            }
            Response::Keys(_) => "is a second winner".to_owned(),
            Response::Rejected(Rejection::ConditionFailed(_) | Rejection::BucketChanged(_)) => {
                return;
            }
            other => format!("has failed: {other:?}"),
        };
        world.violations.push(format!(
            "key {}: the put at node {} from {} to {} {problem}",
            sent.key, reply.node, sent.start, world.now
        ));
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToWork && self.log.sent.len() < REQUESTS
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.won
            .iter()
            .map(|key| (BUCKET_NAME.to_owned(), key.clone()))
            .collect()
    }

    fn check(&mut self, world: &mut World) {
        let found: BTreeSet<_> = list_all_keys(world, BUCKET_NAME).into_iter().collect();
        for key in found.symmetric_difference(&self.won) {
            let violation = format!("key {key}: it has a winner or a value at rest, but not both");
            world.violations.push(violation);
        }
    }
}

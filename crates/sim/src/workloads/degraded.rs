//! Checks that the cluster routes around a degraded node. The workload triggers the fault.
//!
//! Clients of the other nodes create keys with a condition and an absolute expiry time, in a
//! linearizable bucket and in an eventually consistent one. From ten seconds after the start of the
//! fault, each of these puts must succeed if its majority does not need that node, and its value
//! must not count as expired. If the node is a latency outlier, linearizable puts must not wait for
//! it.
//!
//! Before the fault, a client stores a linearizable value with a TTL, takes a lock, and dies. The
//! value must not expire early, and a rival must get the lock while the fault lasts.

use std::collections::BTreeMap;

use quorate_node::Event as NodeEvent;
use quorate_protocol::{
    Action, Condition, Consistency, ExpirySpec, Get, KeyResponse, KeyWrite, LockClient,
    LockOperation, LockOutcome, NewValue, Options, PropertyChanges, Rejection, Request, Response,
    Value,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::clients::TIMEOUT_MS_MAX;
use crate::fault_model::OUTLIER_US;
use crate::requests::{set_bucket, write_one};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Observation, SyncPoint, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 12 << CALLER_BITS;
const BUCKETS: [&str; 2] = ["eventual", "linearizable"];
/// The time between two steps of the script, in microseconds.
const STEP_US: u64 = 100_000;
/// The script step at which the buckets are created.
const CREATE: usize = 10;
/// The script step at which the clients start.
const BEGIN: usize = 20;
/// The script step at which the fault is injected.
const FAULT: usize = 40;
/// The script step at which a wrong clock is corrected.
const CORRECTION: usize = FAULT + 30;
/// The script step from which puts must succeed again.
const RECOVERED: usize = FAULT + 100;
/// The script step from which linearizable puts must not wait for a latency outlier.
const FAST: usize = RECOVERED + 25;
/// The script step at which the clients stop.
const END: usize = RECOVERED + 40;
/// The TTL of the values. It is half the error of the fast clock, so they look expired to that
/// clock.
const TTL_MS: u64 = 600_000;
const LEASE_MS: u32 = 4_000;
/// How many of the 20 checked linearizable puts may fail while a link is cut. Duelling proposers
/// stop after a number of terms, not after a timeout, so on an idle vnode a duel can outlast any
/// fixed deadline.
const DUEL_FAILURES_MAX: u32 = 4;
const LOCK_KEY: &str = "lock";
const TTL_KEY: &str = "ttl";

#[derive(Clone, Copy, Debug)]
enum Op {
    Put { must_succeed: bool },
    Get,
    Lock { is_rival: bool },
}

pub(crate) struct RecoveryWorkload {
    rng: ChaCha12Rng,
    log: Log<Op>,
    /// The degraded node, which the clients do not contact.
    victim: usize,
    duel_failures: u32,
    /// The number of proposer backoffs when each request was sent, by its key.
    backoffs_before: BTreeMap<String, u64>,
    rival_has_lock: bool,
    has_ended: bool,
}

impl RecoveryWorkload {
    pub(crate) fn new(rng: ChaCha12Rng, victim: usize) -> Self {
        RecoveryWorkload {
            victim,
            log: Log::new(CALLERS),
            duel_failures: 0,
            backoffs_before: BTreeMap::new(),
            rival_has_lock: false,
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

    fn draw_node(&mut self, world: &World) -> usize {
        let nodes = world.cluster.hosts.len();
        (self.victim + self.rng.random_range(1..nodes)) % nodes
    }

    fn send(&mut self, world: &mut World, op: Op, request: Request) {
        let node = self.draw_node(world);
        let (bucket, key) = request.target().expect("a key request");
        let key = format!("{bucket}/{key}");
        self.backoffs_before.insert(key.clone(), backoffs(world));
        self.log.send(world, node, TIMEOUT_MS_MAX, key, op, request);
        world.count(REQUESTS_SENT);
    }

    fn try_lock(&mut self, world: &mut World, is_rival: bool) {
        let id = if is_rival { "rival" } else { "dead" };
        let client = LockClient {
            id: id.to_owned(),
            name: id.to_owned(),
            lease_ms: LEASE_MS,
        };
        let action = Action::Lock(LockOperation::Acquire {
            client,
            waits: false,
        });
        let write = KeyWrite::new(BUCKETS[1], LOCK_KEY, action);
        self.send(
            world,
            Op::Lock { is_rival },
            write_one(write, Options::default()),
        );
    }

    fn send_requests(&mut self, world: &mut World, step: usize) {
        let bucket = BUCKETS[step % 2];
        let has_majority = bucket == BUCKETS[1] || home_tolerates_fault(world);
        let must_succeed = step >= RECOVERED && has_majority;
        self.put(world, bucket, &format!("key-{step}"), must_succeed);
        if step < FAULT {
            return;
        }
        if step.is_multiple_of(2) {
            let get = Get::new(BUCKETS[1], TTL_KEY, Options::default());
            self.send(world, Op::Get, Request::Get(get));
        } else if !self.rival_has_lock {
            self.try_lock(world, true);
        }
    }

    fn put(&mut self, world: &mut World, bucket: &str, key: &str, must_succeed: bool) {
        let expires_ms = world.clock_ms(self.draw_node(world)) + TTL_MS;
        let value = NewValue {
            value: Value::new("v"),
            lifetime: must_succeed.then_some(ExpirySpec::Until(expires_ms)),
        };
        let put = KeyWrite {
            condition: Some(Condition::Absent),
            ..KeyWrite::new(bucket, key, Action::Put(vec![value]))
        };
        let options = Options {
            return_body: true,
            ..Options::default()
        };
        self.send(world, Op::Put { must_succeed }, write_one(put, options));
    }
}

/// Returns the number of proposer backoffs in the cluster.
fn backoffs(world: &World) -> u64 {
    let count = world.stats.events.get(&NodeEvent::ProposerBackedOff);
    count.copied().unwrap_or(0)
}

/// Whether the home region keeps a majority of a key's primaries without any one node or link.
fn home_tolerates_fault(world: &World) -> bool {
    let layout = &world.cluster.first_layout;
    let machines = layout.regions().map(|region| layout.machines(region)).min();
    world.profile.copies >= 3 && machines >= Some(3)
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
            BEGIN => {
                self.put(world, BUCKETS[1], TTL_KEY, true);
                self.try_lock(world, false);
            }
            _ if (BEGIN..END).contains(&step) => self.send_requests(world, step),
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
        let sent = self.log.record_response(world.now, caller, &response);
        if let (Op::Lock { is_rival }, Response::Lock(outcome)) = (sent.op, &response) {
            self.rival_has_lock |= is_rival && matches!(outcome, LockOutcome::Acquired { .. });
            return world.count(REQUESTS_SUCCEEDED);
        }
        if !world.network.is_fully_connected() && matches!(sent.op, Op::Put { must_succeed: true })
        {
            let is_linearizable = sent.key.starts_with(BUCKETS[1]);
            // A proposer that loses a duel fails the writes in its log. If it backs off, it also
            // rejects those that it had queued.
            let has_lost_duel = match &response {
                Response::QuorumTimeout(_) => true,
                Response::Rejected(Rejection::Recovering(reason)) => {
                    reason == "key owner is unreachable"
                        && backoffs(world) > self.backoffs_before[&sent.key]
                }
                _ => false,
            };
            if is_linearizable && has_lost_duel && self.duel_failures < DUEL_FAILURES_MAX {
                self.duel_failures += 1;
                return;
            }
        }
        if world.faults.outlier.is_some()
            && !world.healing
            && matches!(sent.op, Op::Put { .. })
            && sent.key.starts_with(BUCKETS[1])
            && sent.start >= FAST as u64 * STEP_US
            && world.now - sent.start >= OUTLIER_US
        {
            world.violations.push(format!(
                "{sent:?} at node {node} waits for the slow node {}",
                self.victim
            ));
        }
        match (sent.op, response.into_key_response()) {
            (_, Ok(KeyResponse::Found(_))) => world.count(REQUESTS_SUCCEEDED),
            (Op::Put { must_succeed: true }, result) | (Op::Get, result @ Ok(_)) => {
                world.violations.push(format!(
                    "with a fault at node {}, {sent:?} at node {node} gives {result:?}",
                    self.victim
                ));
            }
            _ => {}
        }
    }

    fn check(&mut self, world: &mut World) {
        if !self.rival_has_lock {
            world.violations.push(format!(
                "lock: with a fault at node {}, a dead holder's lease does not end",
                self.victim
            ));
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

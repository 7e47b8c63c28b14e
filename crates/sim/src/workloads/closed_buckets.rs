//! Restores into closed buckets, while one node, the *victim*, misses the closing or the opening.
//!
//! Each round restores one key into a new bucket. Its requests run one after the other, and those
//! of clients go to the victim as soon as its links are back. The checks are:
//!
//! - No client's get, listing or write succeeds in a closed bucket.
//! - An open bucket's restore cannot be resumed, and the node that opened it rejects its writes.
//! - After the opening, clients read exactly the restored value.

use quorate_protocol::{
    Action, BucketAction, BucketEntry, BucketRequest, Get, KeyContent, KeyResponse, KeyWrite,
    ListRequest, Message, Options, PropertyChanges, Quorum, Rejection, ReplicaReply, Request,
    Response, RestorePhase, RestoreSource, Value,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::profile::Mutant;
use crate::random::stream;
use crate::requests::{set_bucket, write_one};
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::world::{CONNECTION_CHECK_US, World};

/// The first caller id of this workload.
const CALLERS: u64 = 11 << CALLER_BITS;
/// The number of restores in a run.
const ROUNDS: usize = 8;
/// The client gives up after this time, so that a run ends even if a step never succeeds.
const RUN_US_MAX: u64 = 300_000_000;
const KEY: &str = "key";
const RESTORED: &str = "restored";

/// The steps of a round, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Creates the bucket in some rounds, so that the restore replaces an existing one.
    Create,
    /// Isolates the victim, and closes the bucket.
    Close,
    /// Reconnects the victim, and writes the key.
    RestoreKey,
    /// Sends the victim a request of a client, and then this many more.
    UseClosed(u8),
    /// Isolates the victim, and opens the bucket.
    Open,
    /// Reconnects the victim, and asks it to resume the restore.
    Resume,
    RestoreLate,
    ReadOpen,
}

pub(crate) struct ClosedBucketWorkload {
    rng: ChaCha12Rng,
    log: Log<()>,
    round: usize,
    step: Step,
    coordinator: usize,
    victim: usize,
    /// The generation of the round's bucket, according to the latest response.
    generation: u32,
}

impl ClosedBucketWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        ClosedBucketWorkload {
            rng: stream(seed, 27),
            log: Log::new(CALLERS),
            round: 0,
            step: Step::Create,
            coordinator: 0,
            victim: 1,
            generation: 0,
        }
    }

    fn bucket(&self) -> String {
        format!("restored-{}", self.round)
    }

    fn manage(&self, action: BucketAction) -> Request {
        let bucket = self.bucket();
        Request::Bucket(BucketRequest { bucket, action })
    }

    fn set_phase(&self, phase: RestorePhase) -> Request {
        let generation = self.generation;
        self.manage(BucketAction::SetRestorePhase { generation, phase })
    }

    fn put(&self, text: &'static str, closed_generation: Option<u32>) -> Request {
        let key = KeyWrite::new(self.bucket(), KEY, Action::put(Value::new(text)));
        let options = Options {
            closed_generation,
            ..strict_majority()
        };
        write_one(key, options)
    }

    fn get(&self) -> Request {
        Request::Get(Get::new(self.bucket(), KEY, strict_majority()))
    }

    fn draw_client_request(&mut self) -> Request {
        match self.rng.random_range(0..4) {
            0 => self.get(),
            1 => self.put("client", None),
            2 => {
                let key = KeyWrite::new(self.bucket(), KEY, Action::Delete);
                write_one(key, strict_majority())
            }
            _ => Request::List(ListRequest {
                bucket: self.bucket(),
                limit: 10,
                options: strict_majority(),
                ..ListRequest::default()
            }),
        }
    }

    fn isolate_victim(&self, world: &mut World) {
        let nodes = 0..world.cluster.hosts.len();
        let side: Vec<bool> = nodes.map(|node| node == self.victim).collect();
        world.network.split(&side);
    }

    fn victim_has_closed_bucket(&self, world: &World) -> bool {
        let node = world.cluster.hosts[self.victim].node.as_ref();
        let table = node.expect("no node crashes").inspect().buckets();
        let name = self.bucket();
        table
            .iter()
            .any(|entry| entry.name == name && entry.is_closed())
    }

    /// Returns the node and the request of the current step, and cuts or restores links for it.
    fn prepare_step(&mut self, world: &mut World) -> (usize, Request) {
        match self.step {
            Step::Create => {
                let nodes = world.cluster.hosts.len();
                self.coordinator = self.rng.random_range(0..nodes);
                self.victim = (self.coordinator + self.rng.random_range(1..nodes)) % nodes;
                let request = if self.rng.random() {
                    set_bucket(self.bucket(), PropertyChanges::default())
                } else {
                    self.manage(BucketAction::Show)
                };
                (self.coordinator, request)
            }
            Step::Close => {
                self.isolate_victim(world);
                let source = RestoreSource {
                    cluster: "backed-up".to_owned(),
                    started_ms: 1,
                    bucket: self.bucket(),
                };
                let close = BucketAction::Close {
                    generation: self.generation,
                    source: Box::new(source),
                    changes: PropertyChanges::default(),
                };
                (self.coordinator, self.manage(close))
            }
            Step::RestoreKey => {
                world.network.heal();
                (self.coordinator, self.put(RESTORED, Some(self.generation)))
            }
            Step::UseClosed(_) => {
                if !self.victim_has_closed_bucket(world) {
                    world.count("closed bucket learned late");
                }
                (self.victim, self.draw_client_request())
            }
            Step::Open => {
                self.isolate_victim(world);
                (self.coordinator, self.set_phase(RestorePhase::Abandoned))
            }
            Step::Resume => {
                world.network.heal();
                let mut request = self.set_phase(RestorePhase::Closed);
                if self.victim_has_closed_bucket(world) {
                    world.count("resumption at a stale node");
                }
                if world.profile.mutant == Some(Mutant::ResumeWithoutQuorum) {
                    request = self.manage(BucketAction::Show);
                }
                (self.victim, request)
            }
            Step::RestoreLate => (self.coordinator, self.put("late", Some(self.generation))),
            Step::ReadOpen => (self.coordinator, self.get()),
        }
    }

    /// Returns the step that follows this response, or `None` if the response is a violation.
    fn next_step(&mut self, response: &Response) -> Option<Step> {
        let has_failed = matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_));
        Some(match (self.step, response) {
            (Step::Create, Response::Bucket(bucket)) => {
                self.generation = bucket.generation;
                Step::Close
            }
            (Step::Close, Response::Bucket(bucket)) if bucket.is_closed() => {
                self.generation = bucket.generation;
                Step::RestoreKey
            }
            // The nodes may still be starting, so try again with another bucket.
            (Step::Create | Step::Close, _) if has_failed && self.round == 0 => self.next_round(),
            (Step::RestoreKey, Response::Keys(_)) => Step::UseClosed(3),
            (Step::UseClosed(0), _) if has_failed => Step::Open,
            (Step::UseClosed(more), _) if has_failed => Step::UseClosed(more - 1),
            (Step::Open, Response::Bucket(bucket)) if !bucket.is_closed() => Step::Resume,
            (Step::Resume, Response::Bucket(bucket)) if bucket.is_closed() => return None,
            (Step::Resume, _) => Step::RestoreLate,
            (Step::RestoreLate, Response::Rejected(Rejection::NotFound(_))) => Step::ReadOpen,
            (Step::ReadOpen, Response::Keys(keys)) if has_only_restored_value(keys) => {
                self.next_round()
            }
            _ => return None,
        })
    }

    fn next_round(&mut self) -> Step {
        self.round += 1;
        Step::Create
    }
}

/// A smaller quorum need not include a replica that knows of the restore (rule R11).
fn strict_majority() -> Options {
    Options {
        r: Some(Quorum::Majority),
        w: Some(Quorum::Majority),
        sloppy: Some(false),
        ..Options::default()
    }
}

fn has_only_restored_value(keys: &[KeyResponse]) -> bool {
    let [KeyResponse::Found(KeyContent::Values { siblings, .. })] = keys else {
        return false;
    };
    matches!(&siblings[..], [only] if only.value.data == RESTORED)
}

/// Returns the bucket entries from which a node can learn of a proposal that it has missed.
fn relayed_entries(message: &mut Message) -> &mut [BucketEntry] {
    match message {
        Message::Reply(_, ReplicaReply::Buckets(Some(table))) => table,
        Message::Reply(_, ReplicaReply::Rejected(Rejection::BucketChanged(entry))) => {
            std::slice::from_mut(entry)
        }
        _ => &mut [],
    }
}

impl Workload for ClosedBucketWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, _: usize) {
        if world.healing || self.round == ROUNDS {
            return;
        }
        if world.now > RUN_US_MAX {
            let violation = format!("only {} restores have completed", self.round);
            world.violations.push(violation);
            self.round = ROUNDS;
            return;
        }
        if matches!(self.step, Step::Create | Step::Open) && !world.network.is_fully_connected() {
            return world.schedule(CONNECTION_CHECK_US, Event::Begin(CALLERS, 0));
        }
        let (node, request) = self.prepare_step(world);
        self.log.send(world, node, 0, String::new(), (), request);
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let Some(next) = self.next_step(&reply.response) else {
            world.violations.push(format!(
                "{:?} in {} with the victim {} got {:?}",
                self.step,
                self.bucket(),
                self.victim,
                reply.response
            ));
            self.round = ROUNDS;
            return;
        };
        self.step = next;
        let mut delay_us = 0;
        if matches!(next, Step::Create | Step::Open) {
            // Before the next isolation, let the transports notice that all links are back.
            world.network.heal();
            delay_us = 2 * CONNECTION_CHECK_US;
        }
        world.schedule(delay_us, Event::Begin(CALLERS, 0));
    }

    fn on_delivery(&mut self, world: &mut World, _: usize, _: usize, message: &mut Message) {
        if world.profile.mutant == Some(Mutant::LearnBucketAsOpen) {
            for entry in relayed_entries(message) {
                entry.restore = None;
            }
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        match need {
            ActorRequirement::MoreOperations => self.round < ROUNDS,
            ActorRequirement::TimeToCompareTables => true,
            _ => false,
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

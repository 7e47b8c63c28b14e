//! A client that changes buckets while links are cut, and then lists them as a backup does.
//!
//! Each round cuts one node, the *victim*, off from the coordinator or from all nodes. No other
//! fault is active, so the checks are exact:
//!
//! - If one link is cut, every node has an acknowledged change after a few round trips.
//! - A drop begins one generation, because no forwarded entry overtakes its proposal.
//! - A listing through the victim succeeds, and shows the change unless it warns. It does not warn
//!   if only one link is cut.

use quorate_protocol::{
    BucketAction, BucketDescription, BucketEntry, BucketRequest, Header, Message, PropertyChanges,
    ReplicaReply, ReplicaRequest, Request, RequestId, Response,
};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::profile::Mutant;
use crate::random::stream;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::world::{CONNECTION_CHECK_US, World};

/// The first caller id of this workload.
const CALLERS: u64 = 11 << CALLER_BITS;
/// The number of acknowledged changes in a run.
const CHANGES: usize = 24;
/// The time for forwarding a change. A message takes at most one millisecond.
const FORWARDING_US: u64 = 10_000;
/// The maximum time between a cut and the change. Nodes detect a cut after about a second.
const CUT_AGE_US_MAX: u64 = 1_500_000;

/// The client gives up after this time, so that a run ends even if the tables never converge.
const RUN_US_MAX: u64 = 120_000_000;

/// What the client does next in a round.
#[derive(Clone, Debug)]
enum Step {
    Cut,
    Change,
    /// Checks the tables for this acknowledged change, and lists the buckets.
    List(Box<BucketDescription>),
}

#[derive(Clone, Copy, Debug, Default)]
struct Round {
    coordinator: usize,
    victim: usize,
    /// Whether all links of the victim are cut, and not only that to the coordinator.
    is_isolated: bool,
    /// The generation that the change must begin. `None` if it is no drop, or if a table comparison
    /// may have overtaken its proposal.
    expected_generation: Option<u32>,
}

pub(crate) struct BucketCutWorkload {
    rng: ChaCha12Rng,
    log: Log<()>,
    /// The number of acknowledged changes.
    changes: usize,
    has_failed: bool,
    step: Step,
    round: Round,
}

impl BucketCutWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        BucketCutWorkload {
            rng: stream(seed, 25),
            log: Log::new(CALLERS),
            changes: 0,
            has_failed: false,
            step: Step::Cut,
            round: Round::default(),
        }
    }

    /// Returns the next change. Two buckets take turns, so that a whole table is never a single
    /// entry during a drop.
    fn next_change(&self) -> BucketRequest {
        let mut changes = PropertyChanges::default();
        let action = match self.changes / 2 % 4 {
            0 => BucketAction::Set(changes),
            1 => {
                changes.max_siblings = Some(8);
                BucketAction::Update(changes)
            }
            2 => BucketAction::Clear,
            _ => BucketAction::Drop,
        };
        let bucket = format!("cut-{}", self.changes % 2);
        BucketRequest { bucket, action }
    }

    fn continue_with(&mut self, world: &mut World, step: Step, delay_us: u64) {
        self.step = step;
        world.schedule(delay_us, Event::Begin(CALLERS, 0));
    }

    /// Restores all links. The next round waits until the transports have noticed that.
    fn end_round(&mut self, world: &mut World) {
        world.network.heal();
        self.continue_with(world, Step::Cut, 2 * CONNECTION_CHECK_US);
    }

    fn cut_links(&mut self, world: &mut World) {
        let nodes = world.cluster.hosts.len();
        let has_equal_tables = (1..nodes).all(|node| table(world, node) == table(world, 0));
        if !has_equal_tables || !world.network.is_fully_connected() {
            return self.end_round(world);
        }
        let coordinator = self.rng.random_range(0..nodes);
        let victim = (coordinator + self.rng.random_range(1..nodes)) % nodes;
        let is_isolated = self.rng.random_bool(0.4);
        self.round = Round {
            coordinator,
            victim,
            is_isolated,
            expected_generation: None,
        };
        if is_isolated {
            let side: Vec<bool> = (0..nodes).map(|node| node == victim).collect();
            world.network.split(&side);
            self.continue_with(world, Step::Change, 0);
        } else {
            world.network.cut(coordinator, victim);
            world.network.cut(victim, coordinator);
            world.count("cut link");
            let age_us = self.rng.random_range(0..CUT_AGE_US_MAX);
            self.continue_with(world, Step::Change, age_us);
        }
    }

    fn send_change(&mut self, world: &mut World) {
        let change = self.next_change();
        let node = self.round.coordinator;
        if change.action.drops_data() {
            self.round.expected_generation =
                Some(entry(world, node, &change.bucket).generation + 1);
        }
        let request = Request::Bucket(change);
        self.log.send(world, node, 0, String::new(), (), request);
    }

    fn on_changed(&mut self, world: &mut World, changed: Box<BucketDescription>) {
        let expected = self.round.expected_generation;
        if expected.is_some_and(|generation| generation != changed.generation) {
            world.violations.push(format!(
                "a drop without contention was retried: {changed:?}"
            ));
        }
        self.changes += 1;
        self.continue_with(world, Step::List(changed), FORWARDING_US);
    }

    fn send_listing(&mut self, world: &mut World, changed: &BucketDescription) {
        if !self.round.is_isolated {
            check_forwarded(world, changed);
        } else if self.rng.random_bool(0.7) {
            // The victim has missed the change, and no node has noticed the cut.
            world.network.heal();
        }
        let header = Header {
            merges_tables: Some(true),
            ..Header::default()
        };
        let node = self.round.victim;
        self.log
            .send_with_header(world, node, header, String::new(), (), Request::Buckets);
    }

    fn check_listing(&self, world: &mut World, changed: &BucketDescription, response: &Response) {
        let is_valid = match response {
            Response::MergedBuckets {
                may_lack_buckets: true,
                ..
            } if world.profile.mutant != Some(Mutant::HideMissingTables) => {
                world.count("bucket listing warned");
                self.round.is_isolated
            }
            Response::MergedBuckets { buckets, .. } => {
                let listed = buckets.iter().find(|bucket| bucket.name == changed.name);
                listed == changed.created.then_some(changed)
            }
            _ => false,
        };
        if !is_valid {
            world.violations.push(format!(
                "after {changed:?} in {:?}, a backup lists {response:?}",
                self.round
            ));
        }
    }
}

fn table(world: &World, node: usize) -> Vec<BucketEntry> {
    let node = world.cluster.hosts[node].node.as_ref();
    node.expect("no node crashes").inspect().buckets()
}

fn entry(world: &World, node: usize, name: &str) -> BucketEntry {
    table(world, node)
        .into_iter()
        .find(|entry| entry.name == name)
        .unwrap_or_else(|| BucketEntry::implicit(name))
}

fn check_forwarded(world: &mut World, changed: &BucketDescription) {
    world.count("bucket forwarding checked");
    for node in 0..world.cluster.hosts.len() {
        let entry = entry(world, node, &changed.name);
        if (entry.generation, entry.version) < (changed.generation, changed.version) {
            world.violations.push(format!(
                "node {node} is connected through other nodes, but has missed {changed:?}"
            ));
        }
    }
}

/// Sends an entry to all other nodes, for [`Mutant::ForwardProposedDrops`].
fn forward(world: &mut World, from: usize, entry: &BucketEntry) {
    for to in (0..world.cluster.hosts.len()).filter(|to| *to != from) {
        let reply = ReplicaReply::Buckets(Some(vec![entry.clone()]));
        let event = Event::Deliver {
            from,
            to,
            epoch: world.cluster.hosts[to].epoch,
            message: Message::Reply(RequestId(0), reply),
        };
        let delay_us = world.draw_latency_us();
        world.schedule(delay_us, event);
    }
}

impl Workload for BucketCutWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn begin(&mut self, world: &mut World, _: usize) {
        match self.step.clone() {
            Step::Cut if world.healing => {}
            Step::Cut if !world.violations.is_empty() => self.has_failed = true,
            Step::Cut if world.now > RUN_US_MAX => {
                let violation = format!("only {} bucket changes have completed", self.changes);
                world.violations.push(violation);
                self.has_failed = true;
            }
            Step::Cut => self.cut_links(world),
            Step::Change => self.send_change(world),
            Step::List(changed) => self.send_listing(world, &changed),
        }
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        match (&self.step, reply.response) {
            (Step::List(changed), response) => {
                self.check_listing(world, changed, &response);
                self.end_round(world);
            }
            (_, Response::Bucket(changed)) => self.on_changed(world, changed),
            // The nodes may still be starting.
            _ if self.changes == 0 => self.end_round(world),
            (_, response) => {
                world.violations.push(format!(
                    "a bucket change failed in {:?}: {response:?}",
                    self.round
                ));
                self.end_round(world);
            }
        }
    }

    fn on_delivery(&mut self, world: &mut World, _: usize, to: usize, message: &mut Message) {
        match message {
            Message::Reply(_, ReplicaReply::Buckets(Some(table))) if table.len() > 1 => {
                self.round.expected_generation = None;
            }
            Message::Replica(_, _, ReplicaRequest::Bucket(entry))
                if world.profile.mutant == Some(Mutant::ForwardProposedDrops) =>
            {
                forward(world, to, entry);
            }
            _ => {}
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::MoreOperations && self.changes < CHANGES && !self.has_failed
    }

    fn keys(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

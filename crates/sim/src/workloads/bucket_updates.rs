//! A client that updates each bucket twice, through different regions: either two properties at
//! the same time, or one property twice in a row. It also clears some buckets, as `FLUSHDB` does.
//!
//! If the last update of a property is acknowledged, it must be in effect after convergence.

use quorate_protocol::{BucketAction, BucketEntry, BucketRequest, PropertyChanges, Request};
use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use super::log::Log;
use crate::random::stream;
use crate::requests::draw_timeout_ms;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The first caller id of this workload.
const CALLERS: u64 = 11 << CALLER_BITS;
/// The number of buckets. The first round creates all of them, and each later round updates at most
/// one.
const BUCKETS: usize = 12;
/// The number of buckets updated in the first rounds. The other buckets are updated only during
/// network partitions.
const EARLY_BUCKETS: usize = 3;
const ROUND_GAP_US_MAX: u64 = 1_000_000;

/// The limit that the client sets first, before it lowers it. In this order, a version collision is
/// visible, because the greater value wins if two updates get the same version.
const HIGH_LIMIT: u32 = 16;
const LOW_LIMIT: u32 = 8;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Create,
    DisableSloppy,
    /// Sets the high limit. Once that is acknowledged, the client lowers it through `next_node`.
    SetHighLimit {
        next_node: usize,
    },
    SetLowLimit,
    Clear,
}

impl Operation {
    fn action(self) -> BucketAction {
        let mut changes = PropertyChanges::default();
        match self {
            Operation::Create => return BucketAction::Create(changes),
            Operation::Clear => return BucketAction::Clear,
            Operation::DisableSloppy => changes.sloppy = Some(false),
            Operation::SetHighLimit { .. } => changes.max_siblings = Some(HIGH_LIMIT),
            Operation::SetLowLimit => changes.max_siblings = Some(LOW_LIMIT),
        }
        BucketAction::Update(changes)
    }
}

/// The bucket update client. Its log records the bucket number and operation of each request.
pub(crate) struct BucketUpdateWorkload {
    rng: ChaCha12Rng,
    log: Log<(usize, Operation)>,
    next_bucket: usize,
}

fn bucket_name(number: usize) -> String {
    format!("updated-{number}")
}

impl BucketUpdateWorkload {
    pub(crate) fn new(seed: u64) -> Self {
        BucketUpdateWorkload {
            rng: stream(seed, 24),
            log: Log::new(CALLERS),
            next_bucket: 0,
        }
    }

    /// Creates the workload, or returns `None` if this seed does not run it.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut workload = BucketUpdateWorkload::new(seed);
        workload.rng.random_bool(0.3).then_some(workload)
    }

    fn send(&mut self, world: &mut World, node: usize, number: usize, operation: Operation) {
        let bucket = bucket_name(number);
        let action = operation.action();
        let request = Request::Bucket(BucketRequest { bucket, action });
        let timeout_ms = draw_timeout_ms(&mut self.rng);
        self.log.send(
            world,
            node,
            timeout_ms,
            String::new(),
            (number, operation),
            request,
        );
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
                self.send(world, node, number, Operation::Create);
            }
        } else if self.next_bucket < EARLY_BUCKETS || !world.network.is_link_up(node, node + 1) {
            let number = self.next_bucket;
            self.next_bucket += 1;
            let next_node = node + 1;
            if number.is_multiple_of(2) {
                self.send(world, node, number, Operation::DisableSloppy);
                self.send(world, next_node, number, Operation::SetLowLimit);
                if number.is_multiple_of(4) {
                    self.send(world, next_node, number, Operation::Clear);
                }
            } else {
                self.send(world, node, number, Operation::SetHighLimit { next_node });
            }
        }
        let gap_us = self.rng.random_range(0..ROUND_GAP_US_MAX);
        world.schedule(gap_us, Event::Begin(CALLERS, client));
    }

    fn on_response(&mut self, world: &mut World, reply: NodeResponse) {
        let sent = self
            .log
            .record_response(world.now, reply.caller, &reply.response);
        if let (number, Operation::SetHighLimit { next_node }) = sent.op
            && sent.is_acknowledged()
            && !world.healing
        {
            self.send(world, next_node, number, Operation::SetLowLimit);
        }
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
            .running_nodes()
            .flat_map(|node| node.inspect().buckets())
            .collect();
        for sent in self.log.sent.iter().filter(|sent| sent.is_acknowledged()) {
            let (number, operation) = sent.op;
            let name = bucket_name(number);
            let latest = entries.iter().filter(|entry| entry.name == name).max();
            let properties = latest
                .and_then(BucketEntry::current_properties)
                .unwrap_or_default();
            let is_in_effect = match operation {
                Operation::Create | Operation::SetHighLimit { .. } | Operation::Clear => continue,
                Operation::DisableSloppy => properties.sloppy == Some(false),
                Operation::SetLowLimit => properties.max_siblings == Some(LOW_LIMIT),
            };
            world.count("bucket update checked");
            if !is_in_effect {
                world.violations.push(format!(
                    "acknowledged update {operation:?} of {name} is undone: {latest:?}"
                ));
            }
        }
    }
}

//! Slow disks: rows are cold until prefetched, and prefetches complete late and out of order. No
//! input may read more than a few cold rows, because a real node would block on each one.

use quorate_node::Input;
use quorate_protocol::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use crate::fault_model::FAULT_US_MAX;
use crate::profile::Profile;
use crate::world::World;
use crate::world::actors::{Fault, Observation};
use crate::world::events::Event;

/// The maximum number of rows that a node may read per input without prefetching them. It is not
/// zero, because the node cannot predict all rows that it needs.
const COLD_READS_MAX: u64 = 8;

/// How long a node may reread a row without a prefetch when it resumes work, in microseconds.
const RECENT_US: u64 = 10_000_000;

/// Simulates slow disks, whose rows must be prefetched.
pub(crate) struct ColdReadFault {
    /// A separate random stream, so that runs without slow disks are unaffected.
    rng: ChaCha12Rng,
    /// The maximum prefetch latency in microseconds, unless the disk hangs.
    read_us_max: u64,
    /// The chance that a node's cache is emptied before an input.
    eviction: f64,
    /// The chance that the disk begins to hang at a read.
    hang: f64,
    /// The only node whose disk may hang. `None` if all may.
    hanging_node: Option<usize>,
    /// The disk's cold read count before the current input.
    reads_before: u64,
    /// The disk's last pending prefetch ticket before the current input.
    last_ticket: Option<u64>,
    /// When the cached rows of all disks were last aged, which happens every [`RECENT_US`].
    aged_at: u64,
    /// The highest number of cold reads for one input, with the node and the time.
    most: (u64, usize, u64),
}

impl ColdReadFault {
    /// Draws the fault. Three runs in ten have slow disks. If there are no other faults, only one
    /// disk may hang.
    pub(crate) fn draw(seed: u64, profile: &Profile, has_no_faults: bool) -> Option<Self> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(9);
        rng.random_bool(0.3).then(|| ColdReadFault {
            read_us_max: [200, 2_000, 20_000][rng.random_range(0..3)],
            eviction: [0.02, 0.2][rng.random_range(0..2)],
            hang: if profile.faults {
                [0.0, 0.0005][rng.random_range(0..2)]
            } else {
                0.0
            },
            hanging_node: has_no_faults.then(|| rng.random_range(0..profile.nodes.0)),
            reads_before: 0,
            last_ticket: None,
            aged_at: 0,
            most: (0, 0, 0),
            rng,
        })
    }

    /// Whether a scrub of all vnodes may take more than two seconds.
    pub(crate) fn slows_down_scrubs(&self) -> bool {
        self.read_us_max > 10_000
    }

    /// Returns the maximum time that a request waits for disk reads, in microseconds.
    pub(crate) fn wait_us_max(&self) -> u64 {
        self.read_us_max + if self.hang > 0.0 { FAULT_US_MAX } else { 0 }
    }

    /// Prepares a node's disk for an input.
    fn begin_cold_reads(&mut self, world: &mut World, i: usize, input: &Input) {
        let disk = &world.cluster.hosts[i].disk;
        disk.simulate_cold_reads();
        // New work, which begins with a request or a timer, must prefetch all its rows.
        let is_new_work = matches!(
            input,
            Input::Request(..)
                | Input::Message(_, Message::Request(..) | Message::Replica(..))
                | Input::HostStats(_)
                | Input::Wake
        );
        // Allow rereads while requests are in flight, because any input may fire a timer that
        // resumes one.
        let has_requests = world.cluster.hosts[i]
            .node
            .as_ref()
            .is_some_and(|node| node.in_flight() > 0);
        // Also allow rereads if a background task is waiting with prefetched tombstone rows. Other
        // work may have read those rows meanwhile, so they may have been evicted.
        let resumes = matches!(input, Input::Wake)
            && world.cluster.hosts[i]
                .node
                .as_ref()
                .is_some_and(|node| node.inspect().has_prefetched_tombstones());
        disk.allow_rereads(!is_new_work || has_requests || resumes);
        if world.now >= self.aged_at + RECENT_US {
            self.aged_at = world.now;
            world.cluster.hosts.iter().for_each(|host| host.disk.age());
        }
        if self.rng.random_bool(self.eviction) {
            disk.evict();
        }
        self.reads_before = disk.cold_reads();
        self.last_ticket = disk.pending_tickets().last().copied();
    }

    /// Counts the cold reads of an input, and schedules the completion of the prefetches that it
    /// started.
    fn end_cold_reads(&mut self, world: &mut World, node: usize) {
        let host = &world.cluster.hosts[node];
        let now = world.now;
        self.most = self
            .most
            .max((host.disk.cold_reads() - self.reads_before, node, now));
        let epoch = host.epoch;
        let mut hangs_until = host.reads_hang_until;
        let may_hang = !world.healing && self.hanging_node.is_none_or(|only| only == node);
        for ticket in host.disk.pending_tickets() {
            if Some(ticket) <= self.last_ticket {
                continue;
            }
            if may_hang && hangs_until <= now && self.rng.random_bool(self.hang) {
                hangs_until = now + self.rng.random_range(0..FAULT_US_MAX);
                world.count("hanging disk");
            }
            let read_us = self.rng.random_range(0..self.read_us_max);
            let event = Event::Prefetched {
                node,
                epoch,
                ticket,
            };
            world.schedule(hangs_until.saturating_sub(now) + read_us, event);
        }
        world.cluster.hosts[node].reads_hang_until = hangs_until;
    }

    /// Checks that no input has read many rows without prefetching them.
    fn check_cold_reads(&self, world: &mut World) {
        let (count, node, at) = self.most;
        if count > COLD_READS_MAX {
            world.violations.push(format!(
                "node {node} read {count} cold rows for one input at {at}"
            ));
        }
    }
}

impl Fault for ColdReadFault {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::BeforeInput(node, input) => self.begin_cold_reads(world, node, input),
            Observation::AfterInput(node) => self.end_cold_reads(world, node),
            Observation::Finished => self.check_cold_reads(world),
            _ => {}
        }
    }
}

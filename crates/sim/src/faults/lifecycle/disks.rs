//! Wipes, restores and corrupts disks, within the limits of `docs/operating/failures.md`:
//!
//! - Only one node at a time loses data. The next loss waits until it has recovered or left.
//! - All other nodes are running at that moment, but may be partitioned or crash right afterwards.
//! - The node has no hints, and is not the only replica of a partition in any live layout.
//! - Only wipes hit several nodes in one run, because deleted values could otherwise reappear.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_node::{DataLossCause, Node};
use quorate_protocol::LifecycleState;
use quorate_ring::Partition;
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use super::plans::reweight;
use super::*;
use crate::faults::data_loss::{Corruptor, corrupt_merkle_leaf, crash_and_corrupt};
use crate::world::events::Event;
use crate::world::fault_log::{DiskReplacement, STARTING_US};

/// The maximum interval between two data losses, in microseconds.
const LOSS_GAP_US_MAX: u64 = 8_000_000;
/// The maximum downtime of a node during a disk replacement, in microseconds.
const DOWN_US_MAX: u64 = 2_000_000;
/// The time window of the first data loss, in microseconds. The cluster grows before then.
const FIRST_LOSS_US: Range<u64> = 2_000_000..20_000_000;
/// The duration of each stage of a [`LayoutRace`], in microseconds.
const STAGE_US: u64 = 1_500_000;

/// The kind of disk fault that a run injects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Intact,
    Wiped,
    Restored,
    /// Rows become unreadable.
    Corrupted,
    /// A machine loses power under `durability = "os"`.
    Unsynced,
}

/// Two operators apply different layouts with the same version, on opposite sides of a network
/// partition. One node votes on the first side, loses its disk, and then reaches only the second
/// side.
struct LayoutRace {
    /// The layout from which both operators start.
    base: Layout,
    voter: usize,
    /// The other members on each side.
    sides: [Vec<usize>; 2],
    stage: Stage,
    stage_ends_at: u64,
}

#[derive(Clone, Copy)]
enum Stage {
    FirstVote,
    Restart,
    SecondVote,
}

impl LayoutRace {
    fn begin(world: &mut World, base: &Layout, voter: usize) -> Self {
        let mut first = layout_members(base);
        first.retain(|i| *i != voter);
        let second = first.split_off(first.len().div_ceil(2));
        let race = LayoutRace {
            base: base.clone(),
            voter,
            sides: [first, second],
            stage: Stage::FirstVote,
            stage_ends_at: world.now + STAGE_US,
        };
        race.split(world, false);
        race.propose_through_node(world, race.sides[0][0]);
        race
    }

    /// Partitions the second side's nodes from the rest. `with_voter` puts the voting node on that
    /// side.
    fn split(&self, world: &mut World, with_voter: bool) {
        let is_cut_off = |i: usize| self.sides[1].contains(&i) || (with_voter && i == self.voter);
        world.network.heal();
        let side: Vec<_> = (0..NODES_MAX).map(is_cut_off).collect();
        world.network.split(&side);
    }

    fn propose_through_node(&self, world: &mut World, node: usize) {
        let apply = reweight(&self.base, node);
        world.send_own_request(0, node, Request::Apply(Box::new(apply)));
    }
}

pub(super) struct DiskFaults {
    rng: ChaCha12Rng,
    mode: Mode,
    /// An earlier copy of each node's disk.
    copies: BTreeMap<usize, MemoryDisk>,
    corruptor: Corruptor,
    /// The node that most recently lost data, until it has recovered or left.
    recovering: Option<usize>,
    race: Option<LayoutRace>,
    loss_at: u64,
}

/// Whether a node has recovered, and would still have its data after a crash.
fn has_recovered(world: &World, i: usize, newest: &Layout) -> bool {
    let Some(node) = &world.cluster.hosts[i].node else {
        return false;
    };
    let is_complete = |node: &Node| {
        node.layouts().newest().version() == newest.version()
            && node.inspect().incomplete_vnodes() == 0
    };
    node.ready().is_ok()
        && node.state() == LifecycleState::Active
        && is_complete(node)
        && (world.faults.os_durability
            || is_complete(&world.cluster.peek(i, &world.cluster.hosts[i].disk)))
}

/// Whether a node is the only replica of some partition in a live layout.
fn is_sole_replica(world: &World, i: usize) -> bool {
    let keyspaces = world.cluster.keyspaces();
    world.cluster.layouts().iter().any(|layout| {
        keyspaces.iter().any(|keyspace| {
            (0..layout.partitions()).any(|partition| {
                layout.primaries(Partition(partition), keyspace) == [NodeId(i as u64)]
            })
        })
    })
}

impl DiskFaults {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, 74);
        let mode = match rng.random_range(0..8) {
            _ if seed % 16 == 2 => Mode::Corrupted,
            _ if seed % 16 == 10 => Mode::Unsynced,
            0 => Mode::Intact,
            1 => Mode::Restored,
            _ => Mode::Wiped,
        };
        DiskFaults {
            mode,
            copies: BTreeMap::new(),
            corruptor: Corruptor::default(),
            recovering: None,
            race: None,
            loss_at: rng.random_range(FIRST_LOSS_US),
            rng,
        }
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    /// The node that has lost its data and has not recovered yet.
    pub(super) fn recovering(&self) -> Option<usize> {
        self.recovering
    }

    /// Whether a node is still recovering from data loss, or a [`LayoutRace`] has split the
    /// network.
    pub(super) fn is_busy(&self) -> bool {
        self.recovering.is_some() || self.race.is_some()
    }

    /// Returns the layout version for which a [`LayoutRace`] is in progress, if any.
    pub(super) fn contested_version(&self) -> Option<u64> {
        self.race.as_ref().map(|race| race.base.version() + 1)
    }

    /// Whether the simulator can inject data loss on node `i` now.
    pub(super) fn can_inject_data_loss(&self, world: &World, i: usize) -> bool {
        let node = world.cluster.hosts[i].node.as_ref();
        let may_be_any = matches!(self.mode, Mode::Intact | Mode::Wiped);
        self.recovering.is_none()
            && (may_be_any || world.fault_log.lost_disks.iter().all(|lost| *lost == i))
            && world.cluster.all_installed_are_running()
            && node.is_some_and(|node| node.pending_hints().is_empty())
            && !is_sole_replica(world, i)
    }

    fn crash_and_record_loss(&mut self, world: &mut World, i: usize) {
        world.crash(i, true);
        world.fault_log.record_loss(world.now, i);
        self.recovering = Some(i);
    }

    /// Stops a node permanently.
    pub(super) fn lose_node(&mut self, world: &mut World, i: usize) {
        self.crash_and_record_loss(world, i);
        world.cluster.gone.insert(i);
        world.count("declared dead");
    }

    /// Replaces a node's disk with an empty one, or with an earlier copy that has the `RESTORED`
    /// marker file.
    fn replace(&mut self, world: &mut World, i: usize, down_us: u64) {
        if !world.cluster.is_layout_settled() {
            world.count("disk lost during a change");
        }
        if world.cluster.first_layout.node(NodeId(i as u64)).is_some() {
            world.count("disk of a founder lost");
        }
        self.crash_and_record_loss(world, i);
        let host = &mut world.cluster.hosts[i];
        let copy = self.copies.remove(&i);
        let name = if copy.is_some() {
            "restored disk"
        } else {
            "empty disk"
        };
        // Report a data loss cause only for a restored disk. A real server reports none for a wiped
        // one.
        host.loss = copy.is_some().then_some(DataLossCause::Restored);
        host.is_replaced = true;
        host.disk = copy.unwrap_or_default();
        world.count(name);
        world.fault_log.replaced = Some(DiskReplacement {
            node: i,
            starts_at: world.now + down_us,
            has_late_layouts: down_us > 0 && self.rng.random_bool(0.5),
        });
        world.schedule(down_us, Event::Start(i));
    }

    fn lose_unsynced_data(&mut self, world: &mut World, i: usize, down_us: u64) {
        self.crash_and_record_loss(world, i);
        world.cluster.hosts[i].loss = Some(DataLossCause::Unsynced);
        world.schedule(down_us, Event::Start(i));
        world.count("unsynced data lost");
    }

    /// Corrupts a record, a Merkle leaf, and a dot clock or an acceptor row, each with some chance.
    fn corrupt(&mut self, world: &mut World, i: usize, down_us: u64) {
        world.fault_log.lost_disks.insert(i);
        if self.rng.random_bool(0.7)
            && self
                .corruptor
                .corrupt_or_lose_record(world, i, FaultKind::Corruption)
        {
            world.count("corrupt record");
        }
        if self.rng.random_bool(0.3) && corrupt_merkle_leaf(world, i) {
            world.count("corrupt entry of a tree");
        }
        let (family, prefix, name) = match self.rng.random_range(0..4) {
            0 => (Family::Vnodes, "", "corrupt clock"),
            1 => (Family::Meta, "acceptor/", "corrupt acceptor row"),
            _ => return,
        };
        if crash_and_corrupt(world, i, family, prefix.as_bytes()) {
            self.recovering = Some(i);
            world.schedule(down_us, Event::Start(i));
            world.count(name);
        }
    }

    fn continue_race(&mut self, world: &mut World, mut race: LayoutRace) {
        race.stage = match race.stage {
            Stage::FirstVote if self.can_inject_data_loss(world, race.voter) => {
                self.replace(world, race.voter, 0);
                race.split(world, true);
                Stage::Restart
            }
            Stage::Restart => {
                race.propose_through_node(world, race.sides[1][0]);
                world.count("rival layout after a loss");
                Stage::SecondVote
            }
            Stage::FirstVote | Stage::SecondVote => return world.network.heal(),
        };
        race.stage_ends_at = world.now + STAGE_US;
        self.race = Some(race);
    }

    /// Checks whether the last victim has recovered, and injects the next disk fault if it is due.
    pub(super) fn advance(&mut self, world: &mut World, newest: &Layout) {
        self.recovering.take_if(|i| {
            let has_left =
                world.cluster.all_installed_are_running() && !world.cluster.is_in_a_live_layout(*i);
            has_left || has_recovered(world, *i, newest)
        });
        if let Some(race) = self.race.take_if(|c| c.stage_ends_at <= world.now) {
            return self.continue_race(world, race);
        }
        if self.mode == Mode::Restored {
            for (i, host) in world.cluster.hosts.iter().enumerate() {
                let lacks_copy = host.node.is_some() && !self.copies.contains_key(&i);
                if lacks_copy && self.rng.random_bool(0.1) {
                    self.copies.insert(i, host.disk.copy());
                }
            }
        }
        if self.mode == Mode::Intact || self.is_busy() || world.now < self.loss_at {
            return;
        }
        // Pick the victim from any live layout, so that joining and leaving nodes are included.
        let layouts = world.cluster.layouts();
        let layout = layouts.choose(&mut self.rng).expect("there is a layout");
        let members = layout_members(layout);
        // Founding nodes are the riskiest victims, because the initial layout assigns them
        // replicas.
        let is_founder = |i: &usize| world.cluster.first_layout.node(NodeId(*i as u64)).is_some();
        let weight = |i: &usize| if is_founder(i) { 4 } else { 1 };
        let victim = members.choose_weighted(&mut self.rng, weight);
        let victim = *victim.expect("a layout has nodes");
        let lacks_copy = self.mode == Mode::Restored && !self.copies.contains_key(&victim);
        if lacks_copy || !self.can_inject_data_loss(world, victim) {
            self.loss_at = world.now + self.rng.random_range(0..10 * POLL_US);
            return;
        }
        self.loss_at = world.now + self.rng.random_range(0..LOSS_GAP_US_MAX);
        let down_us = self.rng.random_range(0..DOWN_US_MAX);
        match self.mode {
            Mode::Corrupted => self.corrupt(world, victim, down_us),
            Mode::Unsynced => self.lose_unsynced_data(world, victim, down_us),
            _ => self.replace(world, victim, down_us),
        }
        if self.rng.random_bool(0.25) {
            let side: Vec<_> = (0..NODES_MAX).map(|i| i == victim).collect();
            world.network.split(&side);
            world.schedule(down_us + STARTING_US, Event::Heal);
        }
    }

    /// Begins a [`LayoutRace`] for the next layout, if possible. Returns whether a race is in
    /// progress.
    pub(super) fn begin_race(&mut self, world: &mut World, newest: &Layout) -> bool {
        let members = layout_members(newest);
        let voter = *members.choose(&mut self.rng).expect("a layout has nodes");
        if self.mode == Mode::Wiped && members.len() >= 3 && self.can_inject_data_loss(world, voter)
        {
            self.race = Some(LayoutRace::begin(world, newest, voter));
        }
        self.race.is_some()
    }
}

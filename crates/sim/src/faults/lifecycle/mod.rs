//! The operator of the `lifecycle` profile. A cluster starts with one to three nodes, then grows,
//! shrinks, replaces nodes and loses disks under client load.
//!
//! Every node starts from layout 1, as from the files of `quorate init` and `quorate enroll`. The
//! operator follows the documented procedures, so the checks of all workloads apply. In addition:
//!
//! - After the faults, the operator's last change is chosen and completes.
//! - Before the faults, no planned change makes a linearizable bucket unavailable.
//! - If a run ends with the permanent loss of several nodes, a forced change restores service.

mod disks;
mod plans;

use quorate_protocol::{ApplyLayoutRequest, Rejection, Request, Response};
use quorate_ring::{Layout, NodeId};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use self::disks::{DiskFaults, Mode};
use self::plans::Planner;
use super::disaster::{FORCE_EVERY_US, force_layout};
use super::random::schedule_fault;
use super::set_throttle;
use crate::clients::TIMEOUT_MS_MAX;
use crate::fault_model::{FaultKind, FaultModel};
use crate::profile::Profile;
use crate::random::stream;
use crate::requests::{client_timeout_us, header_with_timeout};
use crate::world::World;
use crate::world::actors::{ActorRequirement, Fault, Observation};
use crate::world::host::Host;
use crate::world::rpc::{CALLER_BITS, NodeResponse};

/// The lowest caller id of the operator's requests, unless a workload uses this range.
const CALLERS: u64 = 9 << CALLER_BITS;
/// The maximum number of nodes over a cluster's lifetime. Node ids are never reused.
const NODES_MAX: usize = 15;
/// The latest start of the faults, in microseconds after the operator's start.
const CALM_US_MAX: u64 = 30_000_000;
/// How long after a recovery the cluster must be available again, in microseconds.
const CALM_AFTER_US: u64 = 3_000_000;
/// The operator's polling interval, in microseconds.
const POLL_US: u64 = 100_000;
/// The maximum interval between two layout changes, in microseconds.
const CHANGE_GAP_US_MAX: u64 = 700_000;
/// How long the operator pauses a layout change, in microseconds. Long enough to reveal an outage.
const PAUSE_US: u64 = 5_000_000;
/// The earliest time at which several nodes are permanently lost, in microseconds after the
/// operator's start.
const DISASTER_US_MIN: u64 = 20_000_000;

/// Draws the number of founding nodes. All other nodes are spares, which may join later.
pub(crate) fn draw_cluster(seed: u64, profile: &Profile) -> Profile {
    let founders = stream(seed, 71).random_range(profile.nodes.0..=profile.nodes.1);
    Profile {
        nodes: (founders, founders),
        spares: NODES_MAX - founders,
        ..profile.clone()
    }
}

/// Returns the id of the node at `position` in layout 1. In `lifecycle`, most clusters start in a
/// single region.
pub(crate) fn founder_id(seed: u64, profile: &Profile, position: usize) -> usize {
    if profile.lifecycle && !seed.is_multiple_of(7) {
        position * profile.regions
    } else {
        position
    }
}

fn layout_members(layout: &Layout) -> Vec<usize> {
    layout
        .nodes()
        .iter()
        .map(|node| node.id.0 as usize)
        .collect()
}

/// A layout change that the operator retries until a layout with its version is chosen.
struct PendingChange {
    apply: ApplyLayoutRequest,
    send_at: u64,
    /// The caller id of the latest attempt.
    caller: Option<u64>,
    last_response: Option<Response>,
}

/// Changes the layout and injects disk faults throughout a cluster's lifetime.
pub(crate) struct LifecycleOperator {
    rng: ChaCha12Rng,
    planner: Planner,
    disks: DiskFaults,
    /// The latest layout that any node has used.
    newest: Layout,
    pending: Option<PendingChange>,
    /// The latest layout version whose proposal was sent and then abandoned. Paxos may still choose
    /// it.
    abandoned_version: u64,
    next_caller: u64,
    /// The run's fault model, which is held back until the faults begin.
    faults: Option<FaultModel>,
    /// When the operator began. `None` while it waits for the first buckets.
    began_at: Option<u64>,
    /// How long the operator works before the faults begin, in microseconds.
    calm_us: u64,
    has_disaster: bool,
    change_at: u64,
    resume_at: u64,
}

impl LifecycleOperator {
    pub(crate) fn new(seed: u64, first: &Layout) -> Self {
        let mut rng = stream(seed, 72);
        LifecycleOperator {
            planner: Planner::new(seed, first),
            disks: DiskFaults::new(seed),
            newest: first.clone(),
            pending: None,
            abandoned_version: 0,
            next_caller: CALLERS,
            faults: None,
            began_at: None,
            calm_us: rng.random_range(0..CALM_US_MAX),
            has_disaster: seed % 8 == 5,
            change_at: 0,
            resume_at: 0,
            rng,
        }
    }

    fn update_newest_layout(&mut self, world: &mut World) {
        let layouts = world
            .cluster
            .running_nodes()
            .map(|node| node.layouts().newest());
        let newest = layouts.max_by_key(|layout| layout.version());
        match newest {
            Some(newest) if newest.version() > self.newest.version() => {
                self.newest = newest.clone();
                self.planner.record_chosen_layout(&self.newest);
            }
            // The newest version has gone backwards, because the only node that knew it lost its
            // disk. Propose that version again: Paxos must choose the same layout as before.
            Some(newest)
                if newest.version() < self.newest.version()
                    && world.cluster.all_installed_are_running() =>
            {
                self.newest = newest.clone();
                self.propose(
                    world.now,
                    plans::reweight(newest, layout_members(newest)[0]),
                );
                world.count("chosen layout forgotten");
            }
            _ => {}
        }
        let version = self.newest.version();
        self.pending
            .take_if(|pending| pending.apply.version <= version);
    }

    fn propose(&mut self, send_at: u64, apply: ApplyLayoutRequest) {
        self.pending = Some(PendingChange {
            apply,
            send_at,
            caller: None,
            last_response: None,
        });
    }

    fn send_pending(&mut self, world: &mut World) {
        let Some(pending) = self.pending.as_mut().filter(|p| p.send_at <= world.now) else {
            return;
        };
        let mut members = layout_members(&self.newest);
        members.retain(|i| world.cluster.running_epoch(*i).is_some());
        if let Some(coordinator) = members.choose(&mut self.rng) {
            self.next_caller += 1;
            pending.caller = Some(self.next_caller);
            pending.send_at = world.now + client_timeout_us(TIMEOUT_MS_MAX);
            let request = Request::Apply(Box::new(pending.apply.clone()));
            world.submit(
                *coordinator,
                self.next_caller,
                header_with_timeout(TIMEOUT_MS_MAX),
                request,
            );
        }
    }

    /// Plans the next layout change, occasionally while another is still in progress.
    fn change_layout(&mut self, world: &mut World) {
        let in_progress = world
            .cluster
            .running_nodes()
            .map(|node| node.layouts().changes.len())
            .max()
            .unwrap_or(0);
        if in_progress > 1 || (in_progress == 1 && !self.rng.random_bool(0.01)) {
            return;
        }
        let is_settled =
            self.abandoned_version <= self.newest.version() && world.cluster.is_layout_settled();
        if is_settled && self.rng.random_bool(0.1) && self.disks.begin_race(world, &self.newest) {
            return;
        }
        if is_settled
            && self.rng.random_bool(0.15)
            && let Some((lost, apply)) = self.planner.replace_dead(world, &self.newest, &self.disks)
        {
            self.disks.lose_node(world, lost);
            return self.propose(world.now, apply);
        }
        let Some(apply) = self.planner.draw(world, &self.newest) else {
            return;
        };
        // Pause the change more often if it doubles the cluster, because a majority then needs
        // votes from nodes that are still bootstrapping.
        let doubles = apply.nodes.len() >= 2 * self.newest.nodes().len();
        let send_at = world.now + self.rng.random_range(0..CHANGE_GAP_US_MAX);
        if self.rng.random_bool(if doubles { 0.5 } else { 0.1 }) {
            self.resume_at = send_at + PAUSE_US;
            set_throttle(world, layout_members(&self.newest)[0], Some(0));
        }
        self.propose(send_at, apply);
    }

    fn resume_change(&mut self, world: &mut World) {
        let is_paused = |host: &Host| {
            let node = host.node.as_ref();
            node.is_some_and(|node| node.layouts().throttle.is_paused())
        };
        if self.resume_at <= world.now
            && let Some(node) = world.cluster.hosts.iter().position(is_paused)
        {
            self.resume_at = world.now + 5 * POLL_US;
            set_throttle(world, node, None);
        }
    }

    /// Stops the nodes that have left the cluster and delivered their hints.
    fn stop_removed_nodes(&self, world: &mut World) {
        for i in world.cluster.installed_nodes() {
            let node = world.cluster.hosts[i].node.as_ref();
            if self.planner.has_been_member(i)
                && !world.cluster.is_in_a_live_layout(i)
                && world.cluster.all_installed_are_running()
                && node.is_some_and(|node| node.pending_hints().is_empty())
            {
                world.crash(i, false);
                world.cluster.gone.insert(i);
                let is_founder = world.cluster.first_layout.node(NodeId(i as u64)).is_some();
                let name = if is_founder {
                    "founder removed"
                } else {
                    "node removed"
                };
                world.count(name);
            }
        }
    }

    fn advance(&mut self, world: &mut World, elapsed_us: u64) {
        if let Some(faults) = self.faults.take_if(|_| elapsed_us >= self.calm_us) {
            world.faults = faults;
            schedule_fault(world);
        }
        self.stop_removed_nodes(world);
        self.resume_change(world);
        self.disks.advance(world, &self.newest);
        let is_corrupt = world.scope.may_corrupt() && !world.fault_log.lost_disks.is_empty();
        if self.faults.is_none() || self.disks.is_busy() || is_corrupt {
            world.fault_log.calm_from = world.now + CALM_AFTER_US;
        }
        if let Some(version) = self.disks.contested_version() {
            self.abandoned_version = version;
        } else if self.has_disaster && elapsed_us >= DISASTER_US_MIN && self.rng.random_bool(0.05) {
            self.planner.draw_disaster(world, &self.newest, &self.disks);
        } else if self.pending.is_some() {
            self.change_at = world.now + self.rng.random_range(0..CHANGE_GAP_US_MAX);
        } else if self.change_at <= world.now {
            self.change_layout(world);
        }
    }

    fn on_response(&mut self, world: &mut World, reply: &NodeResponse) {
        let Some(pending) = self
            .pending
            .as_mut()
            .filter(|p| p.caller == Some(reply.caller))
        else {
            return;
        };
        // `NotFound` also makes the change impossible. It means that the keyspace to alter is gone,
        // because its bucket was dropped.
        let is_impossible = matches!(
            &reply.response,
            Response::Rejected(rejection)
                if rejection.is_invalid_argument() || matches!(rejection, Rejection::NotFound(_))
        );
        pending.send_at = world.now + 2 * POLL_US;
        pending.last_response = Some(reply.response.clone());
        if is_impossible && pending.apply.dead.is_empty() {
            self.abandoned_version = pending.apply.version;
            self.pending = None;
            world.count("change rejected");
        } else if is_impossible {
            // A bucket was created after the change was planned. That bucket has no data yet, so
            // accept its loss.
            pending.apply.accept_loss = true;
        }
    }

    fn check(&mut self, world: &mut World) {
        if let Some(pending) = &self.pending {
            world.violations.push(format!(
                "the healed cluster chooses no layout of version {}: {:?}",
                pending.apply.version, pending.last_response
            ));
        }
    }
}

impl Fault for LifecycleOperator {
    /// Defers the faults, so that the cluster evolves even if they would block every layout change.
    fn prepare(&mut self, world: &mut World) {
        self.next_caller = world.actors.first_unused_caller_id(CALLERS);
        let healthy = FaultModel {
            os_durability: world.faults.os_durability,
            parked_us_max: world.faults.parked_us_max,
            region_delay_us: world.faults.region_delay_us,
            ..FaultModel::none()
        };
        self.faults = Some(std::mem::replace(&mut world.faults, healthy));
        world.set_timer::<Self>(POLL_US);
    }

    fn on_timer(&mut self, world: &mut World) {
        if world.fault_log.disaster.is_some() {
            self.pending = None;
            world.fault_log.calm_from = u64::MAX;
            if !world.healing {
                self.resume_change(world);
                force_layout(world);
                world.set_timer::<Self>(FORCE_EVERY_US);
            }
            return;
        }
        self.update_newest_layout(world);
        if !world.healing && !world.actors.needs(ActorRequirement::TimeToCreate) {
            let began_at = *self.began_at.get_or_insert(world.now);
            self.advance(world, world.now - began_at);
        }
        self.send_pending(world);
        if !world.healing || self.pending.is_some() {
            world.set_timer::<Self>(POLL_US);
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::TimeToApply && self.pending.is_some()
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Responded(responded, _) => self.on_response(world, responded),
            Observation::Finished => self.check(world),
            _ => {}
        }
    }
}

/// Sets the node limits for a `lifecycle` run, and removes the nodes that are not enrolled yet.
pub(crate) fn prepare_lifecycle(world: &mut World, seed: u64) {
    match DiskFaults::new(seed).mode() {
        Mode::Corrupted => world.scope.kinds.push(FaultKind::Corruption),
        Mode::Unsynced => world.faults.os_durability = true,
        _ => {}
    }
    let founders = layout_members(&world.cluster.first_layout);
    world.cluster.gone = (0..NODES_MAX).filter(|i| !founders.contains(i)).collect();
    // Assume a single replica, because a keyspace may have only one.
    world.cluster.n = 1;
    // Disable the bootstrap throttle. This operator pauses layout changes instead.
    world.cluster.limits.bootstrap_bytes_per_second = 1 << 30;
}

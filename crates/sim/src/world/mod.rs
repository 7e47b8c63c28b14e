//! The simulated environment: an event loop around production nodes, their hosts and the network.
//!
//! The world provides mechanisms, such as sending a request or crashing a node. Its [`actors`]
//! decide when to use them, and it knows them only through their traits.

pub(crate) mod actors;
mod capacity;
pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod fault_log;
pub(crate) mod host;
mod item_mutants;
pub(crate) mod mutants;
mod nodes;
mod reverts;
pub(crate) mod rpc;
mod sent_values;
mod snapshot_mutants;
mod stats;
mod trace;
mod wire;

use std::any::TypeId;
use std::time::Duration;

use quorate_node::{Input, Time};
use quorate_protocol::{Message, ReplicaRequest};
use quorate_storage::Family;
use rand_chacha::ChaCha12Rng;

use self::actors::{ActorRegistry, Fault, Observation};
use self::capacity::{EVENT_US, deduct_queue_time};
use self::cluster::Cluster;
use self::events::{Event, EventQueue, PendingShutdown};
use self::fault_log::{FaultLog, FaultScope};
use self::host::Host;
use self::mutants::Mutator;
use self::reverts::RevertedNodes;
use self::rpc::RequestTable;
use self::sent_values::SentValueTracker;
use self::stats::Stats;
use crate::fault_model::FaultModel;
use crate::network::Network;
use crate::profile::{Mutant, Profile};

/// How often each node's transport checks its connections.
pub(crate) const CONNECTION_CHECK_US: u64 = 50_000;
/// The interval of [`Observation::Poll`].
pub(crate) const STATUS_US: u64 = 700_000;
/// How long the cluster is left to settle in each stage after healing. Within this time, every
/// message in flight arrives or expires.
pub(crate) const SETTLE_US: u64 = 6_000_000;
/// How often each node receives its host statistics and the wall-clock time.
pub(crate) const HOST_STATS_US: u64 = 1_000_000;
/// Maximum number of events in a run. No regular run comes close, so reaching it indicates an
/// endless loop.
const STEPS_MAX: u64 = 20_000_000;
/// The maximum number of sequential record pages that a bootstrap or recovery may need.
const SLOW_PAGES_MAX: u64 = 60;

/// A run in progress.
pub(crate) struct World {
    pub(crate) profile: Profile,
    pub(crate) rng: ChaCha12Rng,
    /// The virtual time in microseconds.
    pub(crate) now: u64,
    pub(crate) queue: EventQueue,
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
    pub(crate) requests: RequestTable,
    pub(crate) sent_values: SentValueTracker,
    /// The fault rates that apply now.
    pub(crate) faults: FaultModel,
    pub(crate) scope: FaultScope,
    pub(crate) fault_log: FaultLog,
    pub(crate) reverted: RevertedNodes,
    /// Whether the fault phase has ended.
    pub(crate) healing: bool,
    pub(crate) actors: ActorRegistry,
    mutator: Mutator,
    pub(crate) stats: Stats,
    pub(crate) violations: Vec<String>,
}

impl World {
    /// Creates a world without workloads, faults or checkers. No node runs before [`World::boot`].
    pub(crate) fn new(
        profile: &Profile,
        rng: ChaCha12Rng,
        cluster: Cluster,
        faults: FaultModel,
    ) -> Self {
        World {
            profile: profile.clone(),
            rng,
            now: 0,
            queue: EventQueue::default(),
            network: Network::new(cluster.size()),
            cluster,
            requests: RequestTable::default(),
            sent_values: SentValueTracker::default(),
            scope: FaultScope::new(profile, &faults),
            faults,
            fault_log: FaultLog::new(),
            reverted: RevertedNodes::default(),
            healing: false,
            actors: ActorRegistry::default(),
            mutator: Mutator::default(),
            stats: Stats::default(),
            violations: Vec::new(),
        }
    }

    /// Starts the nodes, then the workloads, then the faults.
    pub(crate) fn boot(&mut self) {
        for i in 0..self.cluster.size() {
            self.cluster.hosts.push(Host::draw(i, &mut self.rng));
            let first = self.cluster.nodes_on_same_machine(i)[0];
            self.cluster.hosts[i].offset_ms = self.cluster.hosts[first].offset_ms;
            self.start(i);
        }
        self.schedule(CONNECTION_CHECK_US, Event::CheckConnections);
        self.schedule(STATUS_US, Event::Poll);
        self.schedule(HOST_STATS_US, Event::HostStats);
        ActorRegistry::each_fault(self, |fault, world| fault.prepare(world));
        ActorRegistry::each_workload(self, |workload, world| workload.start(world));
        ActorRegistry::each_fault(self, |fault, world| fault.start(world));
    }

    /// Ends the fault phase and repairs all faults, except that cross-region links may remain slow.
    pub(crate) fn heal(&mut self) {
        self.healing = true;
        self.fault_log.clocks_right_from = self.now + 1_000 * self.faults.message_delay_ms_max();
        self.faults = FaultModel {
            os_durability: self.faults.os_durability,
            slow_link_delay_us: self.faults.slow_link_delay_us,
            parked_us_max: self.faults.parked_us_max,
            ..FaultModel::none()
        };
        self.network.heal();
        for node in 0..self.cluster.hosts.len() {
            if self.cluster.hosts[node].paused {
                self.resume(node);
            }
            // If a node's disk has failed, restart the node on a working disk with the surviving
            // data, as an operator would.
            if self.cluster.hosts[node].disk_failed && self.cluster.hosts[node].node.is_some() {
                self.crash(node, !self.faults.os_durability);
            }
            if self.cluster.hosts[node].node.is_none() {
                self.start(node);
            }
            self.cluster.hosts[node].jump_ms = 0;
            self.cluster.hosts[node].reads_fail = 0.0;
            self.cluster.hosts[node].disk.heal(Family::Hints);
            self.fill_disk(node, false);
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now)
    }

    /// Whether no disk has lost acknowledged data.
    pub(crate) fn has_kept_all_data(&self) -> bool {
        !self.faults.os_durability
            && self.fault_log.lost_disks.is_empty()
            && self.fault_log.losses.is_empty()
            && self.fault_log.disaster.is_none()
    }

    /// Extends a time limit if whole vnodes may have to cross a slow link. Pages are tiny in the
    /// simulator, and each takes the full delay of the link.
    pub(crate) fn extend_for_slow_links(&self, limit_us: u64) -> u64 {
        let pages = if self.profile.mixed {
            SLOW_PAGES_MAX
        } else {
            0
        };
        limit_us + pages * self.faults.slow_link_delay_us
    }

    /// Counts an event for the report.
    pub(crate) fn count(&mut self, name: &'static str) {
        self.stats.count(name);
    }

    pub(crate) fn schedule(&mut self, delay_us: u64, event: Event) {
        self.queue.push(self.now.saturating_add(delay_us), event);
    }

    /// Schedules a call of [`Fault::on_timer`] for the fault of type `F`.
    pub(crate) fn set_timer<F: Fault>(&mut self, delay_us: u64) {
        self.schedule(delay_us, Event::Timer(TypeId::of::<F>()));
    }

    /// Passes an observation to all workloads, faults and checkers, except those that are running.
    pub(crate) fn publish(&mut self, observation: Observation<'_>) {
        ActorRegistry::each_checker(self, |checker, world| checker.observe(world, observation));
        ActorRegistry::each_workload(self, |workload, world| workload.observe(world, observation));
        ActorRegistry::each_fault(self, |fault, world| fault.observe(world, observation));
    }

    pub(crate) fn run_for(&mut self, duration: u64) {
        let until = self.now + duration;
        while self.queue.next_at().is_some_and(|at| at <= until) {
            if !self.step() {
                break;
            }
        }
        self.now = until;
    }

    /// Runs in steps of `step_us` until `is_done`, but for at most `limit_us`.
    pub(crate) fn run_until(
        &mut self,
        limit_us: u64,
        step_us: u64,
        is_done: impl Fn(&mut World) -> bool,
    ) {
        let until = self.now + limit_us;
        while self.now < until && !is_done(self) {
            self.run_for(step_us);
        }
    }

    /// Executes the next event. Returns `false` if the run cannot continue.
    pub(crate) fn step(&mut self) -> bool {
        self.stats.steps += 1;
        if self.stats.steps > STEPS_MAX {
            if self.stats.steps == STEPS_MAX + 1 {
                let violation = format!("the run does not end after {STEPS_MAX} steps");
                self.violations.push(violation);
            }
            return false;
        }
        let Some((at, event)) = self.queue.pop() else {
            return false;
        };
        self.now = at;
        self.dispatch(event);
        true
    }

    fn dispatch(&mut self, event: Event) {
        // Events for a paused node are deferred until it resumes.
        let target_node = match &event {
            Event::Deliver { to, .. } => Some(*to),
            Event::ClientRequest { node, .. } | Event::Leave(node, ..) | Event::CpuFree(node) => {
                Some(*node)
            }
            Event::DiskDone { node, .. }
            | Event::Prefetched { node, .. }
            | Event::Wake { node, .. }
            | Event::Drained(PendingShutdown { node, .. })
            | Event::DiskSpaceFreed { node, .. } => Some(*node),
            _ => None,
        };
        match target_node {
            Some(node) if self.cluster.hosts[node].paused => {
                self.cluster.hosts[node].missed.push(event)
            }
            Some(node) => self.wait_for_cpu(node, event),
            None => self.execute(event),
        }
    }

    /// Queues an event for a node's CPU. Without the cost model, executes it immediately.
    fn wait_for_cpu(&mut self, i: usize, event: Event) {
        let Some(capacity) = self.cluster.capacities.get_mut(i) else {
            return self.execute(event);
        };
        match event {
            Event::CpuFree(_) => return self.execute(event),
            // A server checks its timers in each iteration of its event loop.
            Event::Wake { .. } => capacity.events.push_front((self.now, event)),
            _ => capacity.events.push_back((self.now, event)),
        }
        if !capacity.is_running {
            self.on_cpu_free(i);
        }
    }

    /// Handles a node's next queued event, and keeps its CPU busy for that event's cost.
    fn on_cpu_free(&mut self, i: usize) {
        let next = self.cluster.capacities[i].events.pop_front();
        self.cluster.capacities[i].is_running = next.is_some();
        let Some((arrived, mut event)) = next else {
            return;
        };
        if self.profile.faults
            && let Event::Deliver { message, .. } = &mut event
            && !deduct_queue_time(message, self.now - arrived)
        {
            if let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message {
                self.handle_input(i, Input::MergeDropped(merge.clone()));
            }
        } else {
            self.execute(event);
        }
        self.poll_admission(i, self.has_backlog(i));
        let cost_us = EVENT_US + std::mem::take(&mut self.cluster.capacities[i].cost_us);
        if let Some(node) = &mut self.cluster.hosts[i].node {
            node.note_queueing_delay(Duration::from_micros(self.now + cost_us - arrived));
            if self.cluster.capacities[i]
                .admission
                .is_overloaded(Time(self.now))
            {
                node.note_overload();
            }
        }
        self.schedule(cost_us, Event::CpuFree(i));
    }

    fn execute(&mut self, event: Event) {
        match event {
            Event::CpuFree(node) => self.on_cpu_free(node),
            Event::Deliver {
                from,
                to,
                epoch,
                message,
            } => self.deliver(from, to, epoch, message),
            Event::ClientRequest {
                node,
                epoch,
                caller,
                mut header,
                request,
            } => {
                if self.cluster.running_epoch(node) == Some(epoch) {
                    if self.profile.mutant == Some(Mutant::ForgetSessions) {
                        header.session = header.session.map(|_| Vec::new());
                    }
                    if self.profile.mutant == Some(Mutant::CoordinateAnywhere) {
                        header.forwarded |= request.is_write();
                    }
                    let request = self.mutator.mutate_request(self, *request);
                    self.record_trace_event(b"ask", node, caller.0);
                    self.deliver_request(node, caller, header, request);
                }
            }
            Event::Leave(node, epoch, caller) => self.on_client_disconnect(node, epoch, caller),
            Event::Begin(callers, client) => {
                ActorRegistry::with_workload(self, callers, |workload, world| {
                    workload.begin(world, client)
                });
            }
            Event::Return(caller, response) => {
                ActorRegistry::with_workload(self, caller, |workload, world| {
                    workload.on_return(world, caller, response)
                });
            }
            Event::DiskDone { node, epoch, seq } => self.on_disk_done(node, epoch, seq),
            Event::Prefetched {
                node,
                epoch,
                ticket,
            } => self.on_prefetch_done(node, epoch, ticket),
            Event::Wake { node, epoch } => {
                if self.cluster.running_epoch(node) == Some(epoch) {
                    let host = &mut self.cluster.hosts[node];
                    host.wakes = host.wakes.split_off(&(self.now + 1));
                    // Wake the node only if its timer is still due, because it may have moved the
                    // deadline.
                    if host.wake_at().is_some_and(|at| at <= self.now) {
                        self.handle_input(node, Input::Wake);
                    } else {
                        self.schedule_follow_up_events(node);
                    }
                }
            }
            Event::CheckConnections => self.check_connections(),
            Event::Timer(fault) => ActorRegistry::fire_timer(self, fault),
            Event::Start(node) => {
                if self.cluster.hosts[node].node.is_none() {
                    self.start(node);
                }
            }
            Event::ReplaceDisk { node, epoch } => {
                if self.cluster.running_epoch(node) == Some(epoch) {
                    self.crash(node, !self.faults.os_durability);
                    self.start(node);
                }
            }
            Event::Resume(node) => self.resume(node),
            Event::Heal => self.network.heal(),
            Event::DiskSpaceFreed { node, epoch } => {
                if self.cluster.running_epoch(node) == Some(epoch) {
                    self.fill_disk(node, false);
                }
            }
            Event::Readable(node) => self.cluster.hosts[node].reads_fail = 0.0,
            Event::Drained(stop) => self.stop_if_drained(stop),
            Event::Poll => {
                if !self.healing {
                    self.schedule(STATUS_US, Event::Poll);
                    self.publish(Observation::Poll);
                }
            }
            Event::HostStats => self.send_host_stats_to_all(),
            Event::SetClock(node) => self.set_clock_jump(node, 0),
        }
    }
}

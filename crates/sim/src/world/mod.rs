//! A cluster of production nodes, its network, its disks and its clients, all driven from one seed.

mod alterations;
mod capacity;
mod changes;
mod checks;
mod clocks;
mod cold_reads;
mod convergence;
mod disaster;
mod disks;
pub(crate) mod growth;
mod injection;
mod mixed;
mod mutants;
mod nodes;
mod notify;
mod overwrites;
mod regions;
mod requests;
mod restarts;
mod sales;
mod status;
mod updates;
mod wire;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::{ContextKey, Dot, DotSet, Expiry, Record};
use quorate_node::{
    BucketDefaults, Caller, Config, Event as NodeEvent, HostStats, Input, LEVELS, Levels, Limits,
    LossCause, Node, Output, Overwrite, RequestLogConfig, Time, newest_level,
};
use quorate_notify::Backlogs;
use quorate_protocol::{
    Answer, ApplyLayout, BucketId, DotStatus, Get, Header, InSession, KeyAnswer, KeyContent, List,
    MaintenanceReply, MaintenanceRequest, Message, Options, Quorum, Refusal, Repair, ReplicaReply,
    ReplicaRequest, Request, RequestId, decode_value,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{CommitEvent, CommitSeq, DurableUpTo, Family};
use rand::seq::IndexedRandom;
use rand::{Rng, RngCore, SeedableRng};
use rand_chacha::ChaCha12Rng;

use self::workloads::{
    Need, NodeAnswer, Workload, crdt, expiring, lifecycle, of_kind, reading, set_bucket,
};
use crate::clients::{BUCKET, Client, Mix, SKEW_US, TIMEOUT_MS_MAX, TTL_MS_MAX};
use crate::faults::{FaultKind, FaultModel, LATE_MERGE_US_MAX, REGION_PAUSE_US_MAX};
use crate::focus::Focus;
use crate::history::{Kind, Operation};
use crate::losses::Loss;
use crate::network::{ConnectionChange, Network};
use crate::profile::{Mutant, Profile};

/// How often each node's transport checks its connections.
const CONNECTION_CHECK_US: u64 = 50_000;
/// How often a node is asked for the cluster status.
const STATUS_US: u64 = 700_000;
/// How long a client waits after its request's deadline before it gives up.
const CLIENT_SLACK_US: u64 = 500_000;
/// An impatient client waits for this fraction of its request's timeout.
const IMPATIENCE: u64 = 20;
/// How long each step after healing lasts. Within this time, every message in flight arrives or
/// expires.
const SETTLE_US: u64 = 6_000_000;
/// Maximum time after healing until the replicas have converged. It is enough for anti-entropy to
/// compare everything twice. It is also enough to garbage-collect all tombstones, including those
/// that the first primary of a partition does not have. The idempotency records of a counter expire
/// one after the other, and each of them leaves a tombstone.
const CONVERGE_US: u64 = 90_000_000;
/// How long the cluster runs after that, to check that the replicas stay equal. This covers two
/// anti-entropy intervals and some garbage collection of tombstones.
const STABLE_US: u64 = 12_000_000;
/// Maximum time until every node has compared its bucket table with every other node.
const COMPARE_ALL_TABLES_US: u64 = 60_000_000;
/// How much longer a run with watchers rests. A watcher lists its prefix once a minute, and may
/// then take five seconds to give up a session. The checks before have taken 18 s of this time.
const WATCH_US: u64 = 50_000_000;
/// How often each node gets its host statistics and the time of day.
const HOST_STATS_US: u64 = 1_000_000;
/// Maximum time until a node has dropped expired values.
const SWEEP_US: u64 = 3_000_000;
/// The secret that signs the cluster's contexts.
const SECRET: [u8; 32] = [7; 32];
/// Maximum number of events in a run. No regular seed reaches it, so a run that does is in an
/// endless loop.
const STEPS_MAX: u64 = 20_000_000;

/// An event of the simulation. Events with an epoch concern only that run of the node. They are
/// dropped if the node has restarted since.
enum Event {
    Deliver {
        from: usize,
        to: usize,
        /// The receiver's epoch when the message was sent. If the receiver has restarted since, the
        /// message is lost, because its connection broke.
        epoch: u64,
        message: Message,
    },
    /// A client's request arrives at a node.
    Ask {
        node: usize,
        epoch: u64,
        caller: Caller,
        header: Header,
        request: Box<Request>,
    },
    /// A node, in this epoch, learns that the client of a request is gone.
    Leave(usize, u64, Caller),
    /// A client begins its next operation. The first number identifies its workload.
    Begin(u64, usize),
    /// The client with this caller id gets its answer, or gives up waiting if there is none.
    Return(u64, Option<Answer>),
    /// A node's disk has finished writing or syncing all commits up to `seq`.
    DiskDone {
        node: usize,
        epoch: u64,
        seq: CommitSeq,
    },
    /// A node's disk has read the rows of a ticket.
    Prefetched {
        node: usize,
        epoch: u64,
        ticket: u64,
    },
    Wake {
        node: usize,
        epoch: u64,
    },
    /// The CPU of a node has finished an event.
    CpuFree(usize),
    CheckConnections,
    Fault,
    /// A crashed node starts.
    Start(usize),
    /// An operator replaces the disk of a node that stopped acknowledging writes after a disk
    /// failure, and restarts the node.
    ReplaceDisk {
        node: usize,
        epoch: u64,
    },
    /// A paused node continues.
    Resume(usize),
    /// All links work again.
    Heal,
    DiskHasRoom {
        node: usize,
        epoch: u64,
    },
    /// Reads from the disk of a node succeed again.
    Readable(usize),
    AskStatus,
    /// Every node gets its host statistics and the time of day.
    HostStats,
    /// A node's clock is corrected.
    SetClock(usize),
    /// An operator changes the layout.
    Change,
    /// An operator updates a node, or uses what is new.
    Update,
    /// A node was asked to stop. It does so if it has answered all requests.
    Drained(restarts::Stop),
    /// An operator restarts the next node.
    Restart,
}

/// A node of the cluster: its process, its disk and its clock.
struct Host {
    /// The running process, if there is one.
    node: Option<Node>,
    /// The notifications of this process. Answers go to caller ids.
    backlogs: Backlogs<u64>,
    disk: MemoryDisk,
    /// The levels that its version of Quorate knows.
    levels: Levels,
    /// How often the node has started.
    epoch: u64,
    paused: bool,
    /// The events that arrived during the pause.
    missed: Vec<Event>,
    /// Whether the disk is busy.
    syncing: bool,
    /// Whether the disk has failed since the node started.
    disk_failed: bool,
    /// The times at which wake-ups are planned. A new one is planned only if the node wants to be
    /// woken earlier than at all of these times.
    wakes: BTreeSet<u64>,
    /// Whether its disk is nearly full.
    full: bool,
    /// The rows of the first sums that it has stored, for [`Mutant::TrustOldSums`].
    first_sums: Vec<(Bytes, Bytes)>,
    /// The chance that reads from its disk fail while the node handles one input.
    reads_fail: f64,
    /// The permanent error of its clock, in milliseconds.
    offset_ms: i64,
    /// The additional error while its clock is wrong by much more, in milliseconds.
    jump_ms: i64,
    /// The random seed for all starts of this node. Only the mutant `ReuseCounter` uses it.
    seed: [u8; 32],
    /// An older copy of its disk, and when it was taken.
    copy: Option<(u64, MemoryDisk)>,
    /// The loss that the next start reports.
    loss: Option<LossCause>,
    /// Whether its disk is no longer the one with which it first started.
    is_replaced: bool,
}

/// A run in progress.
pub(crate) struct World {
    rng: ChaCha12Rng,
    /// The virtual time in microseconds.
    now: u64,
    /// The number of events that were planned so far.
    sequence: u64,
    /// The planned events, by time, and by the order of planning within the same moment. They are
    /// boxed, because the map moves its entries.
    queue: BTreeMap<(u64, u64), Box<Event>>,
    hosts: Vec<Host>,
    /// One for each node, if work has a cost.
    capacities: Vec<capacity::Capacity>,
    network: Network,
    faults: FaultModel,
    /// Whether this seed has no faults, so that every message arrives soon.
    is_calm: bool,
    /// Whether a read before a write may fail, or take so long that the write goes on without it.
    reads_may_fail: bool,
    /// The node that the last region pause has spared, and when the others have recovered from it.
    region_pause: Option<(usize, u64)>,
    /// The faults that may happen in this seed. After healing, `faults` has none.
    possible_faults: Vec<FaultKind>,
    profile: Profile,
    /// The layout with which the cluster was founded.
    first_layout: Layout,
    /// A layout whose change is complete: the first one while faults happen, the last one after
    /// healing.
    settled_layout: Layout,
    /// The digest of the layout of each version that any node has used.
    layout_digests: BTreeMap<u64, [u8; 32]>,
    /// The mean time between two changes of the layout, in microseconds.
    change_gap_us: u64,
    bootstrap_bytes_per_second: u64,
    /// Whether operators may declare nodes dead.
    may_declare_dead: bool,
    /// Nodes that were declared dead, may still run, and do not know it yet.
    unaware_dead: BTreeSet<usize>,
    /// When such a node last heard of it. 0 if none has.
    heard_dead_at: u64,
    /// The node that the operator has restarted last, in the profile `restarts`.
    restarted: Option<usize>,
    /// When an operator last tried to change the layout.
    applied_at: u64,
    /// The nodes that do not start: they are permanently lost, removed, or not admitted yet.
    gone: BTreeSet<usize>,
    /// The node whose disk was replaced last.
    replaced: Option<lifecycle::DiskReplacement>,
    /// In the profile `lifecycle`, requests that begin from this time on meet only planned changes.
    calm_from: u64,
    /// The time at which these nodes were lost, and the keys that were lost with them.
    disaster: Option<disaster::Disaster>,
    /// The number of replicas of each key. With alterations, it is the fewest that a layout has.
    n: usize,
    /// The number of machines in each region. Several nodes may share a machine.
    machines: usize,
    /// These limits are the same for all nodes.
    hint_bytes_max: u64,
    background_bytes_per_second: u64,
    hedge_percent: u32,
    repairs_max: usize,
    disk_backlog_bytes_max: usize,
    pub(crate) mix: Mix,
    clients: Vec<Client>,
    /// Whether the phase of faults is over.
    healing: bool,
    pub(crate) history: Vec<Operation>,
    /// The write that each dot names, to check that no dot names two writes.
    dots: BTreeMap<Dot, (Bytes, Bytes, Option<u64>)>,
    /// The payload of each put to a register, also if it was never sent.
    payloads: BTreeMap<Dot, Bytes>,
    /// The puts that have replaced values without a context.
    overwriting: BTreeSet<u64>,
    /// The expiry times with which each value was shown.
    expiries: BTreeMap<u64, BTreeSet<Option<u64>>>,
    /// The nodes whose clocks were ever wrong by more than the allowed skew. If there are any, the
    /// expiry times of values are checked only after healing. The values of `lww` buckets are still
    /// checked if there is only one such node, because that node notices that its clock is wrong.
    clocks_jumped: BTreeSet<usize>,
    /// From this time on, no answer of a node with a wrong clock is under way any more.
    clocks_right_from: u64,
    /// Maximum time until a message is handled while faults happen, in microseconds.
    late_us: u64,
    losses: Vec<Loss>,
    /// The rows of the hints that were corrupted.
    corrupt_hints: Vec<Bytes>,
    /// The nodes that have ever lost data from their disks.
    lost_disks: BTreeSet<usize>,
    pub(crate) violations: Vec<String>,
    pub(crate) events: BTreeMap<NodeEvent, u64>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) trace: blake3::Hasher,
    steps: u64,
    /// The number of messages that nodes have sent, including those to themselves.
    pub(crate) messages: u64,
    /// The number of bytes that nodes have received.
    pub(crate) bytes: u64,
    /// The number of syncs of all disks.
    syncs: u64,
    /// The answers to requests that the simulator itself makes.
    own_answers: BTreeMap<u64, Answer>,
    /// The requests that nodes have not answered yet, by node and caller.
    asked: BTreeMap<(usize, u64), requests::OpenRequest>,
    /// When writes were forwarded, by the nodes that did so and the numbers of their requests.
    forwarded_writes: BTreeMap<(usize, RequestId), u64>,
    /// The most bytes that a node has read from its disk for one input, with the node and the time.
    most_read: (u64, usize, u64),
    /// The slow disks, if the seed has them.
    cold_reads: Option<cold_reads::ColdReads>,
    workloads: Vec<Box<dyn Workload>>,
    /// The difference between two clocks for which nodes allow when they delete expired values, in
    /// microseconds. The clocks differ by [`SKEW_US`] at most, in all seeds.
    ttl_skew_us: u64,
}

/// The lower bits of a caller id count requests. The higher bits identify the workload.
const CALLER_BITS: u32 = 44;
/// The lowest caller id of the simulator's own requests.
const OWN_CALLERS: u64 = 1 << 48;

impl World {
    pub(crate) fn new(seed: u64, profile: &Profile) -> Self {
        let profile = &alterations::draw_cluster(seed, profile);
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let nodes = rng.random_range(profile.nodes.0..=profile.nodes.1);
        let copies = usize::from(profile.copies);
        let of_region = |region| (region..nodes).step_by(profile.regions).count();
        let n = (0..profile.regions).map(|r| of_region(r).min(copies)).sum();
        let machines = regions::draw_machines(seed, profile, nodes);
        let id = |position| lifecycle::founder_id(seed, profile, position);
        let spec = |position| World::spec(id(position), 1, profile.regions, machines);
        let spec = LayoutSpec {
            partitions: profile.partitions,
            replicas: profile.copies,
            ..LayoutSpec::new(newest_level(LEVELS), (0..nodes).map(spec).collect())
        };
        let layout = Layout::first(ClusterId(1), spec).expect("a valid layout");
        let mut faults = FaultModel::draw(profile, &mut rng);
        if profile.mixed {
            mixed::add_faults(seed, profile, &mut faults);
        }
        faults.gray_node = (seed % 5 == 4 && profile.focus.is_none()).then_some(nodes - 1);
        let is_calm =
            faults.is_none() && !profile.changes && !profile.restarts && !profile.overload;
        let is_calm = is_calm && profile.focus.is_none();
        let cold_reads = cold_reads::ColdReads::draw(seed, profile, faults.is_none());
        // A slow disk is a fault: its replica refuses reads, and fallbacks take its place.
        let has_fixed_faults =
            profile.focus.is_some() || profile.overload || profile.pauses || profile.home_moves;
        let cold_reads = cold_reads.filter(|_| !has_fixed_faults && !profile.degraded);
        faults.parked_us_max = cold_reads.as_ref().map_or(0, |cold| cold.wait_us_max());
        if profile.overload {
            // A request may wait for a stalled node, and then in its queues.
            faults.parked_us_max = 4_000_000;
        }
        let reads_may_fail = !faults.spares_reads() || profile.restarts || profile.changes;
        let late_us = faults.late_ms() * 1_000;
        let mut mix = match profile.focus {
            Some(focus) => focus.mix(),
            None if profile.linearizable || profile.home_moves => Mix::default(),
            None => Mix::draw(profile, seed, &layout, &mut rng),
        };
        if profile.pauses {
            mix.use_local_quorums();
        }
        if is_calm && mix.has_groups {
            mix.meet_batches();
        }
        // In some seeds, nodes have room for only a few hints, and in some the background work is
        // very slow.
        let hint_bytes_max = [300, u64::MAX, u64::MAX][rng.random_range(0..3)];
        let background_bytes_per_second = [20_000, 10 << 20][rng.random_range(0..2)];
        // Most seeds use the default. Some hedge every late read, and some have room for only one
        // repair.
        let hedge_percent = [0, 10, 10, 100][rng.random_range(0..4)];
        let repairs_max = [1, 64][rng.random_range(0..2)];
        // In some seeds, a few writes are already too many for a disk that is busy.
        let disk_backlog_bytes_max = [4_000, 20_000, usize::MAX][rng.random_range(0..3)];
        // Ownership transfers and sloppy quorums are exact only while replicas accept all writes.
        let disk_backlog_bytes_max =
            if profile.restarts || profile.pauses || profile.cuts || profile.degraded {
                usize::MAX
            } else {
                disk_backlog_bytes_max
            };
        let nodes = nodes + profile.spares;
        // This is slow in most seeds, so that much happens while a layout changes.
        let bootstrap_bytes_per_second = if profile.changes {
            [300, 1_000, 5_000, 1 << 30][rng.random_range(0..4)]
        } else {
            1 << 30
        };
        let loses = |fault: &FaultKind| {
            use FaultKind::{Corruption, LoseUnsyncedData, RecordLoss, Rollback};
            matches!(fault, Corruption | LoseUnsyncedData | RecordLoss | Rollback)
        };
        let may_declare_dead =
            profile.changes && !profile.restarts && !faults.kinds.iter().any(loses);
        let change_gap_us = if profile.changes {
            rng.random_range(1_000_000..10_000_000)
        } else {
            0
        };
        let mut world = World {
            now: 0,
            sequence: 0,
            queue: BTreeMap::new(),
            hosts: Vec::new(),
            capacities: (0..nodes)
                .filter(|_| profile.overload)
                .map(|_| Default::default())
                .collect(),
            network: Network::new(nodes),
            is_calm,
            reads_may_fail,
            region_pause: None,
            possible_faults: faults.kinds.clone(),
            faults,
            profile: profile.clone(),
            first_layout: layout.clone(),
            settled_layout: layout.clone(),
            layout_digests: BTreeMap::new(),
            change_gap_us,
            bootstrap_bytes_per_second,
            may_declare_dead,
            unaware_dead: BTreeSet::new(),
            heard_dead_at: 0,
            restarted: None,
            applied_at: 0,
            gone: BTreeSet::new(),
            replaced: None,
            calm_from: 0,
            disaster: None,
            n,
            machines,
            hint_bytes_max,
            background_bytes_per_second,
            hedge_percent,
            repairs_max,
            disk_backlog_bytes_max,
            clients: (0..mix.clients)
                .map(|process| Client::new(process, &mix))
                .collect(),
            workloads: workloads::draw(seed, profile, &layout, &mix, is_calm),
            mix,
            healing: false,
            history: Vec::new(),
            dots: BTreeMap::new(),
            payloads: BTreeMap::new(),
            overwriting: BTreeSet::new(),
            expiries: BTreeMap::new(),
            clocks_jumped: BTreeSet::new(),
            clocks_right_from: u64::MAX,
            late_us,
            losses: Vec::new(),
            corrupt_hints: Vec::new(),
            lost_disks: BTreeSet::new(),
            violations: Vec::new(),
            events: BTreeMap::new(),
            counts: BTreeMap::new(),
            trace: blake3::Hasher::new(),
            steps: 0,
            messages: 0,
            bytes: 0,
            syncs: 0,
            own_answers: BTreeMap::new(),
            asked: BTreeMap::new(),
            forwarded_writes: BTreeMap::new(),
            most_read: (0, 0, 0),
            cold_reads,
            ttl_skew_us: if expiring::is_long(seed) {
                expiring::LONG_US
            } else {
                SKEW_US
            },
            rng,
        };
        if profile.focus.is_some() || profile.linearizable {
            // Tight limits would only keep the seed from its focus.
            world.hint_bytes_max = u64::MAX;
            world.bootstrap_bytes_per_second = 1 << 30;
            world.ttl_skew_us = SKEW_US;
        }
        if profile.alterations {
            world.prepare_alterations(seed);
        }
        if profile.lifecycle {
            world.prepare_lifecycle(seed);
        }
        if profile.retirements {
            world.bootstrap_bytes_per_second = 1 << 30;
        }
        if profile.overload {
            world.disk_backlog_bytes_max = usize::MAX;
            world.background_bytes_per_second = 10 << 20;
            world.ttl_skew_us = SKEW_US;
        }
        for i in 0..nodes {
            let mut seed = [0; 32];
            world.rng.fill_bytes(&mut seed);
            let most = (SKEW_US / 2_000) as i64;
            let offset_ms = world.rng.random_range(-most..=most);
            world.hosts.push(Host {
                node: None,
                backlogs: notify::new_backlogs(i, 0),
                disk: MemoryDisk::new(),
                levels: LEVELS,
                epoch: 0,
                paused: false,
                missed: Vec::new(),
                syncing: false,
                disk_failed: false,
                wakes: BTreeSet::new(),
                full: false,
                first_sums: Vec::new(),
                reads_fail: 0.0,
                offset_ms,
                jump_ms: 0,
                seed,
                copy: None,
                loss: None,
                is_replaced: false,
            });
            world.start(i);
        }
        world.schedule(CONNECTION_CHECK_US, Event::CheckConnections);
        world.schedule(STATUS_US, Event::AskStatus);
        world.schedule(HOST_STATS_US, Event::HostStats);
        world.with_each_workload(|workload, world| workload.start(world));
        world.schedule_fault();
        world.plan_change();
        world.plan_update();
        if profile.restarts {
            world.schedule(1_000_000, Event::Restart);
        }
        world
    }

    /// The first phase: clients work, and faults happen.
    pub(crate) fn run_faults(&mut self) {
        if self.profile.overload {
            return self.run_for(workloads::flood::faults_us(&self.profile));
        }
        if self.profile.linearizable || self.profile.home_moves || self.profile.lifecycle {
            let has_ended = |world: &mut World| !world.needs(Need::TimeToWork);
            return self.run_until(workloads::linearizable::RUN_US_MAX, STATUS_US, has_ended);
        }
        if self.profile.retirements {
            return self.run_for(workloads::retirements::DURATION_US);
        }
        if self.profile.focus == Some(Focus::WrongRegion) {
            (0..3).for_each(|_| self.run_wrong_region());
        }
        while self.history.len() < self.mix.operations as usize && self.step() {}
    }

    /// The number of bucket drops that clients have begun.
    fn drops(&self) -> u32 {
        let busy = self.clients.iter().filter_map(|c| c.busy.as_ref());
        let all = self.history.iter().chain(busy);
        all.filter(|op| op.kind == Kind::Drop).count() as u32
    }

    /// The number of replicas among which the clients of registers count their quorums.
    pub(crate) fn n(&self) -> usize {
        if self.mix.is_local {
            self.profile.copies.into()
        } else if self.mix.has_named_quorums {
            alterations::NOMINAL_N
        } else {
            self.n
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now)
    }

    /// Counts an event for the report.
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    // ---- The event queue ----

    fn schedule(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        let at = self.now.saturating_add(delay);
        self.queue.insert((at, self.sequence), Box::new(event));
    }

    fn run_for(&mut self, duration: u64) {
        let until = self.now + duration;
        while self
            .queue
            .first_key_value()
            .is_some_and(|((at, _), _)| *at <= until)
        {
            if !self.step() {
                break;
            }
        }
        self.now = until;
    }

    /// Runs in steps of `step_us` until `is_done`, but for at most `limit_us`.
    fn run_until(&mut self, limit_us: u64, step_us: u64, is_done: impl Fn(&mut World) -> bool) {
        let until = self.now + limit_us;
        while self.now < until && !is_done(self) {
            self.run_for(step_us);
        }
    }

    fn step(&mut self) -> bool {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            if self.steps == STEPS_MAX + 1 {
                let why = format!("the run does not end after {STEPS_MAX} steps");
                self.violations.push(why);
            }
            return false;
        }
        let Some(((at, _), event)) = self.queue.pop_first() else {
            return false;
        };
        self.now = at;
        self.dispatch(*event);
        true
    }

    fn dispatch(&mut self, event: Event) {
        // Events for a paused node wait until it continues.
        let concerns = match &event {
            Event::Deliver { to, .. } => Some(*to),
            Event::Ask { node, .. } | Event::Leave(node, ..) | Event::CpuFree(node) => Some(*node),
            Event::DiskDone { node, .. }
            | Event::Prefetched { node, .. }
            | Event::Wake { node, .. }
            | Event::Drained(restarts::Stop { node, .. })
            | Event::DiskHasRoom { node, .. } => Some(*node),
            _ => None,
        };
        match concerns {
            Some(node) if self.hosts[node].paused => self.hosts[node].missed.push(event),
            Some(node) => self.wait_for_cpu(node, event),
            None => self.execute(event),
        }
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
            Event::Ask {
                node,
                epoch,
                caller,
                mut header,
                request,
            } => {
                if self.running_epoch(node) == Some(epoch) {
                    if self.profile.mutant == Some(Mutant::ForgetSessions) {
                        header.session = header.session.map(|_| Vec::new());
                    }
                    if self.profile.mutant == Some(Mutant::CoordinateAnywhere) {
                        header.forwarded |= request.is_write();
                    }
                    let request = self.mutate_request(*request);
                    self.note(b"ask", node, caller.0);
                    self.ask_node(node, caller, header, request);
                }
            }
            Event::Leave(node, epoch, caller) => self.leave(node, epoch, caller),
            Event::Begin(callers, client) => {
                self.with_workload(callers, |workload, world| workload.begin(world, client));
            }
            Event::Return(caller, answer) => {
                self.with_workload(caller, |of, world| of.on_return(world, caller, answer));
            }
            Event::DiskDone { node, epoch, seq } => self.disk_done(node, epoch, seq),
            Event::Prefetched {
                node,
                epoch,
                ticket,
            } => self.prefetched(node, epoch, ticket),
            Event::Wake { node, epoch } => {
                if self.running_epoch(node) == Some(epoch) {
                    let host = &mut self.hosts[node];
                    host.wakes = host.wakes.split_off(&(self.now + 1));
                    // Wake the node only if it still wants to be woken now. It may have changed
                    // that time since.
                    let wake_at = host.node.as_ref().and_then(Node::wake_at);
                    if wake_at.is_some_and(|at| at.0 <= self.now) {
                        self.input(node, Input::Wake);
                    } else {
                        self.after_input(node);
                    }
                }
            }
            Event::CheckConnections => self.check_connections(),
            Event::Fault => {
                if !self.healing {
                    self.inject_fault();
                    self.schedule_fault();
                }
            }
            Event::Change => {
                if !self.healing {
                    self.change();
                }
            }
            Event::Update => {
                if !self.healing {
                    self.update();
                }
            }
            Event::Start(node) => {
                if self.hosts[node].node.is_none() {
                    self.start(node);
                }
            }
            Event::ReplaceDisk { node, epoch } => {
                if self.running_epoch(node) == Some(epoch) {
                    self.crash(node, !self.faults.os_durability);
                    self.start(node);
                }
            }
            Event::Resume(node) => self.resume(node),
            Event::Heal => self.network.heal(),
            Event::DiskHasRoom { node, epoch } => {
                if self.running_epoch(node) == Some(epoch) {
                    self.fill_disk(node, false);
                }
            }
            Event::Readable(node) => self.hosts[node].reads_fail = 0.0,
            Event::Drained(stop) => self.stop_if_drained(stop),
            Event::Restart => self.restart_next(),
            Event::AskStatus => {
                self.check_overwrites();
                self.ask_status();
            }
            Event::HostStats => self.send_host_stats_to_all(),
            Event::SetClock(node) => self.set_jump(node, 0),
        }
    }

    fn note(&mut self, what: &[u8], which: usize, number: u64) {
        self.trace.update(what);
        self.trace.update(&self.now.to_be_bytes());
        self.trace.update(&(which as u64).to_be_bytes());
        self.trace.update(&number.to_be_bytes());
    }
}

//! Clients of linearizable buckets. The `linearizable` profiles run only this workload and `locks`.
//! The `lifecycle` profile runs it alongside other workloads, and controls faults and layouts
//! itself.
//!
//! The faults begin once the buckets exist. A few clients then work on two objects. They send their
//! requests in bursts, and each fault happens during a burst, so that it interrupts a round.
//!
//! - The history of each object is linearizable, and its fencing tokens increase (`checker`).
//! - No replica merges an entry that is not chosen (`proposals`).
//! - No node sends a hint. After convergence, all Paxos logs are empty.
//! - While operators only restart nodes and change the layout, no request fails.
//! - While one link is cut or a minority is down, a client that repeats its request at a running
//!   node succeeds within three seconds.

mod checker;
mod locks;
mod objects;
mod outage;
mod proposals;

use std::collections::BTreeMap;

use quorate_protocol::{
    BucketId, BucketKind, Consistency, Message, PropertyChanges, Quorum, ReplicaRequest, Request,
    Response,
};
use rand::RngExt;

use self::checker::{Op, Status};
pub(crate) use self::locks::LockWorkload;
use self::objects::{Object, ObjectKind, bucket_name};
use self::outage::Outage;
use self::proposals::ProposalTracker;
use super::{CREATE_US, is_restart_failure};
use crate::clients::TIMEOUT_MS_MAX;
use crate::history::Outcome;
use crate::random::SharedRng;
use crate::requests::{
    client_timeout_us, draw_timeout_ms, header_with_timeout, properties_with_kind, set_bucket,
};
use crate::topology::node_region;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Observation, SyncPoint, Workload};
use crate::world::events::Event;
use crate::world::rpc::{CALLER_BITS, NodeResponse};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED};

/// The first caller id of this workload.
const CALLERS: u64 = 14 << CALLER_BITS;
/// How long the clients run, in microseconds.
const WORK_US: u64 = 10_000_000;
/// How long the clients run in the `lifecycle` profile, in microseconds.
const LIFECYCLE_WORK_US: u64 = 40_000_000;
/// How often a paused client checks whether it can continue, in microseconds.
const POLL_US: u64 = 10_000;
/// The time between two bursts, in microseconds.
const BURST_GAP_US: u64 = 250_000;
/// The deadline for a client to succeed in the `linearizable-cuts` profile.
const RECOVERY_US_MAX: u64 = 3_000_000;
/// The request timeout in the `linearizable-cuts` profile. On the slowest network, a request that
/// transfers ownership takes more than half of it.
const CUT_TIMEOUT_MS: u32 = 1_400;
/// The request timeout in the `linearizable-moves` profile.
const MOVE_TIMEOUT_MS: u32 = 700;
/// The maximum number of attempts for an increment with an operation id.
const ATTEMPTS_MAX: u32 = 3;
const CLIENTS: usize = 4;
/// The client number of the operator, who creates the buckets and triggers the faults.
const OPERATOR: usize = CLIENTS;
const GROUP_BY: &str = "/";

/// A client's task. In the `linearizable-cuts` profile, it is retried until it succeeds.
#[derive(Clone, Copy)]
struct Task {
    /// The index of the task's object in [`LinearizableWorkload::current`].
    slot: usize,
    writes: bool,
    /// The reservation id, if the task is a script.
    reservation: Option<u32>,
    node: usize,
    /// The epoch of the node when the task began. `None` if the node was down.
    epoch: Option<u64>,
    since: u64,
}

/// An in-flight request.
struct PendingRequest {
    client: usize,
    task: Task,
    object: usize,
    /// The request's index in the object's history.
    id: usize,
    request: Request,
    attempts: u32,
    /// Whether the target node was restarting when the request was sent.
    met_restart: bool,
}

fn needs_one_replica(pending: &PendingRequest) -> bool {
    let one = Some(Quorum::Count(1));
    let options = pending.request.options();
    options.is_some_and(|options| options.r == one || options.w == one)
}

/// The clients and the operator.
pub(crate) struct LinearizableWorkload {
    rng: SharedRng,
    objects: Vec<Object>,
    /// The indexes of the objects currently in use.
    current: [usize; 2],
    /// The task that each client resumes next. If `None`, the client draws a new one.
    tasks: [Option<Task>; CLIENTS],
    pending: BTreeMap<u64, PendingRequest>,
    next_caller: u64,
    /// The buckets that do not exist yet, with the last response to their creation.
    missing: BTreeMap<String, Option<Response>>,
    /// The bucket of each creation, by caller id.
    creations: BTreeMap<u64, String>,
    /// When the clients stop. `None` until they have started.
    ends_at: Option<u64>,
    has_ended: bool,
    has_sent_hint: bool,
    /// The replication factor of the buckets, or `None` for the default.
    copies: Option<u8>,
    /// An outage tracker for each current object.
    outages: [Outage; 2],
    proposals: ProposalTracker,
}

/// The time until the next burst, in microseconds.
fn time_to_next_burst_us(world: &World) -> u64 {
    BURST_GAP_US - world.now % BURST_GAP_US
}

fn build_bucket_creation(world: &World, kind: BucketKind, n: Option<u8>) -> Request {
    let region_count = world.profile.regions;
    let names = (0..region_count)
        .map(|node| node_region(node, region_count))
        .filter(|name| {
            world
                .cluster
                .first_layout
                .regions()
                .any(|first| first == *name)
        });
    let changes = PropertyChanges {
        n,
        consistency: Some(Consistency::Linearizable),
        regions: (region_count > 1).then(|| names.map(str::to_owned).collect()),
        group_by: (kind != BucketKind::Redis).then(|| GROUP_BY.to_owned()),
        ..properties_with_kind(kind)
    };
    set_bucket(bucket_name(kind), changes)
}

impl LinearizableWorkload {
    pub(crate) fn new(mut rng: SharedRng) -> Self {
        let objects: Vec<_> = (0..2)
            .map(|number| {
                let purpose = ObjectKind::ALL[rng.random_range(0..ObjectKind::ALL.len())];
                Object::new(purpose, number)
            })
            .collect();
        let keys = objects.iter().flat_map(|object| &object.keys);
        let missing = keys.map(|(bucket, _)| (bucket.clone(), None)).collect();
        LinearizableWorkload {
            rng,
            objects,
            current: [0, 1],
            tasks: [None; CLIENTS],
            pending: BTreeMap::new(),
            next_caller: CALLERS,
            missing,
            creations: BTreeMap::new(),
            ends_at: None,
            has_ended: false,
            has_sent_hint: false,
            copies: None,
            outages: Default::default(),
            proposals: ProposalTracker::default(),
        }
    }

    fn new_caller(&mut self) -> u64 {
        self.next_caller += 1;
        self.next_caller
    }

    fn create_buckets(&mut self, world: &mut World) {
        world.schedule(CREATE_US, Event::Begin(CALLERS, OPERATOR));
        for kind in BucketKind::ALL {
            if self.missing.contains_key(&bucket_name(kind)) {
                let caller = self.new_caller();
                let request = build_bucket_creation(world, kind, self.copies);
                self.creations.insert(caller, bucket_name(kind));
                world.submit(0, caller, header_with_timeout(TIMEOUT_MS_MAX), request);
            }
        }
    }

    /// Starts the clients, and publishes their burst schedule for the faults.
    fn begin_work(&mut self, world: &mut World) {
        let first_us = time_to_next_burst_us(world);
        let work_us = if world.profile.lifecycle {
            LIFECYCLE_WORK_US
        } else {
            WORK_US
        };
        self.ends_at = Some(world.now + work_us);
        for client in 0..=OPERATOR {
            world.schedule(first_us, Event::Begin(CALLERS, client));
        }
        world.publish(Observation::SyncPoint(SyncPoint::Ready {
            delay_us: first_us,
            gap_us: BURST_GAP_US,
            bursts: work_us / BURST_GAP_US,
        }));
    }

    fn draw_node(&mut self, world: &World) -> usize {
        let nodes = world.client_nodes();
        nodes[self.rng.random_range(0..nodes.len())]
    }

    fn draw_task(&mut self, world: &World) -> Task {
        let slot = usize::from(self.rng.random_bool(0.3));
        let purpose = self.objects[self.current[slot]].purpose;
        let is_script = purpose.has_scripts() && self.rng.random_bool(0.25);
        let node = self.draw_node(world);
        Task {
            slot,
            writes: !is_script && self.rng.random_bool(0.6),
            reservation: is_script.then(|| self.rng.random()),
            node,
            epoch: world.cluster.running_epoch(node),
            since: world.now,
        }
    }

    fn begin_request(&mut self, world: &mut World, client: usize) {
        let task = self.tasks[client]
            .take()
            .unwrap_or_else(|| self.draw_task(world));
        let last = &self.objects[self.current[task.slot]];
        if last.is_full() || (last.is_voided && !world.cluster.has_lost_members()) {
            let next = Object::new(last.purpose, self.objects.len());
            self.current[task.slot] = self.objects.len();
            self.objects.push(next);
        }
        let index = self.current[task.slot];
        let object = &mut self.objects[index];
        let mut op = Op {
            node: task.node,
            start: world.now,
            ..Op::default()
        };
        let request = if task.writes {
            object.draw_write(&mut self.rng, task.reservation, &mut op)
        } else {
            object.draw_read(&mut self.rng, task.reservation)
        };
        let pending = PendingRequest {
            client,
            task,
            object: index,
            id: object.history.len(),
            request,
            attempts: 1,
            met_restart: world.fault_log.restarted == Some(task.node),
        };
        object.history.push(op);
        world.count(REQUESTS_SENT);
        self.send(world, pending);
    }

    fn send(&mut self, world: &mut World, pending: PendingRequest) {
        let timeout_ms = if world.profile.restarts {
            TIMEOUT_MS_MAX
        } else if world.profile.cuts
            || (world.profile.lifecycle && world.fault_log.calm_from <= world.now)
        {
            CUT_TIMEOUT_MS
        } else if world.profile.moves {
            MOVE_TIMEOUT_MS
        } else {
            draw_timeout_ms(&mut self.rng)
        };
        let node = pending.task.node;
        let request = pending.request.clone();
        let caller = self.new_caller();
        let header = header_with_timeout(timeout_ms);
        world.call(node, client_timeout_us(timeout_ms), caller, header, request);
        self.pending.insert(caller, pending);
    }

    /// Checks that a request has not failed or taken too long, if the profile promises that.
    fn check_liveness(
        &self,
        world: &mut World,
        pending: &PendingRequest,
        response: Option<&Response>,
    ) {
        let Task { node, epoch, .. } = pending.task;
        if epoch.is_none() || world.cluster.running_epoch(node) != epoch || world.healing {
            return;
        }
        let is_restarted = pending.met_restart || world.fault_log.restarted == Some(node);
        let has_failed = response.is_none_or(is_restart_failure);
        let since = pending.task.since.max(world.fault_log.cut_changed_at);
        let problem = if world.profile.restarts && !is_restarted && has_failed {
            "has failed during an ownership transfer".to_owned()
        } else if world.profile.cuts && world.now > since + RECOVERY_US_MAX {
            format!("ends too late, because its client has tried since {since}")
        } else {
            return;
        };
        let reason = format!("{} {problem}, at {}: {response:?}", pending.id, world.now);
        let object = &self.objects[pending.object];
        world.violations.push(object.format_violation(&reason));
    }

    /// Completes a request. `response` is `None` if the client timed out.
    fn end_request(
        &mut self,
        world: &mut World,
        mut pending: PendingRequest,
        response: Option<Response>,
    ) {
        self.check_liveness(world, &pending, response.as_ref());
        let object = &mut self.objects[pending.object];
        let id = pending.id;
        object.history[id].end = world.now;
        match response {
            Some(response) if pending.attempts == 1 => {
                if let Err(reason) = object.record(id, &pending.request, response)
                    && !object.is_voided
                {
                    world.violations.push(object.format_violation(&reason));
                }
            }
            // Any attempt may have applied the write, so a rejection proves nothing, and the
            // returned token and value may reflect a later state.
            Some(response) if Outcome::from(&response) == Outcome::Ok => {
                object.history[id].status = Status::Succeeded;
                world.count("linearizable: retry");
            }
            _ => {}
        }
        let status = object.history[id].status;
        if world.profile.lifecycle {
            let has_failed = matches!(status, Status::Rejected | Status::Unknown);
            let error = has_failed.then_some(object.history[id].errors.as_str());
            self.outages[pending.task.slot].record(world, pending.task.since, error);
        }
        let may_retry = world.profile.faults && !world.healing && pending.attempts < ATTEMPTS_MAX;
        if may_retry
            && object.history[id].is_pending_write()
            && let Request::Write(write) = &pending.request
            && let Some(retry) = write.retry(quorate_crdt::Operation::tolerates_duplicate)
        {
            object.history[id].errors.push_str(", sent again");
            pending.request = Request::Write(retry);
            pending.attempts += 1;
            pending.task.node = self.draw_node(world);
            return self.send(world, pending);
        }
        let name = match status {
            Status::Succeeded => REQUESTS_SUCCEEDED,
            Status::ConditionFailed => "linearizable: condition failed",
            Status::Rejected => "linearizable: rejected",
            Status::Unknown => "linearizable: unknown",
        };
        world.count(name);
        self.schedule_next(world, &pending, status);
    }

    /// Schedules a client's next request.
    fn schedule_next(&mut self, world: &mut World, last: &PendingRequest, status: Status) {
        let task = last.task;
        let has_failed = matches!(status, Status::Rejected | Status::Unknown);
        let is_running =
            task.epoch.is_some() && world.cluster.running_epoch(task.node) == task.epoch;
        let mut waits = has_failed || self.rng.random_bool(0.5);
        if has_failed && world.profile.cuts && is_running {
            self.tasks[last.client] = Some(task);
        } else if !has_failed && !task.writes && task.reservation.is_some() {
            waits = false;
            self.tasks[last.client] = Some(Task {
                writes: true,
                since: world.now,
                ..task
            });
        }
        let pause_us = if waits {
            time_to_next_burst_us(world)
        } else {
            0
        };
        let pause_us = pause_us + self.rng.random_range(1..1_000);
        world.schedule(pause_us, Event::Begin(CALLERS, last.client));
    }
}

impl Workload for LinearizableWorkload {
    fn callers(&self) -> u64 {
        CALLERS
    }

    fn start(&mut self, world: &mut World) {
        if world.profile.lifecycle {
            self.copies = self.rng.random_bool(0.4).then_some(1);
        }
        world.schedule(CREATE_US, Event::Begin(CALLERS, OPERATOR));
    }

    fn begin(&mut self, world: &mut World, client: usize) {
        if world.fault_log.disaster.is_some() && world.cluster.has_lost_members() {
            for object in &mut self.objects {
                object.is_voided = true;
            }
        }
        self.has_ended |= world.healing || self.ends_at.is_some_and(|at| at <= world.now);
        if self.has_ended {
            return;
        }
        if client != OPERATOR && world.actors.needs(ActorRequirement::IdleClients) {
            world.schedule(POLL_US, Event::Begin(CALLERS, client));
        } else if client != OPERATOR {
            self.begin_request(world, client);
        } else if !self.missing.is_empty() {
            self.create_buckets(world);
        } else if let Some(ends_at) = self.ends_at {
            world.publish(Observation::SyncPoint(SyncPoint::Inject { ends_at }));
        } else {
            self.begin_work(world);
        }
    }

    /// Delivers the response without delay, because shorter intervals make the linearizability
    /// check stricter.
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
        let Some(bucket) = self.creations.remove(&caller) else {
            // A node that was reverted to before the bucket's creation does not know that it must
            // ignore `r=1` and `w=1`. Such requests need no other machine, so R20 excludes them.
            let is_excluded = world.reverted.is_running(node)
                && self.pending.get(&caller).is_some_and(needs_one_replica);
            return self.on_return(world, caller, (!is_excluded).then_some(response));
        };
        if matches!(response, Response::Bucket(_)) {
            self.missing.remove(&bucket);
        } else if let Some(last) = self.missing.get_mut(&bucket) {
            *last = Some(response);
        }
    }

    fn on_return(&mut self, world: &mut World, caller: u64, response: Option<Response>) {
        if let Some(pending) = self.pending.remove(&caller) {
            self.end_request(world, pending, response);
        }
    }

    fn observe(&mut self, _: &mut World, observation: Observation<'_>) {
        self.has_ended |= matches!(observation, Observation::SyncPoint(SyncPoint::Deadline));
        if let Observation::Sent { message, .. } = observation
            && let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message
        {
            // Ignore hints for generation 0. A node that has not learned of the bucket's creation
            // may still write to that generation.
            let mut buckets = merge.changes.iter().map(|change| change.bucket);
            let is_linearizable = |id: BucketId| {
                let mut names = BucketKind::ALL.into_iter().map(bucket_name);
                let first = id.with_generation(0);
                id != first && names.any(|name| BucketId::new(&name, 0) == first)
            };
            self.has_sent_hint |= merge.hint_for.is_some() && buckets.any(is_linearizable);
        }
    }

    fn on_delivery(&mut self, world: &mut World, from: usize, to: usize, message: &mut Message) {
        if world.fault_log.disaster.is_none() {
            self.proposals.check(world, from, to, message);
        }
        self.proposals.mutate(world, from, to, message);
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        match need {
            ActorRequirement::OneWrongClock | ActorRequirement::FaultCues => true,
            ActorRequirement::TimeToDrain => !self.pending.is_empty(),
            ActorRequirement::TimeToCreate => self.ends_at.is_none(),
            ActorRequirement::TimeToWork => !self.has_ended,
            _ => false,
        }
    }

    fn keys(&self) -> Vec<(String, String)> {
        let keys = self.objects.iter().flat_map(|object| &object.keys);
        keys.cloned().collect()
    }

    fn check(&mut self, world: &mut World) {
        if !self.missing.is_empty() {
            let reason = format!("buckets cannot be created: {:?}", self.missing);
            return world.violations.push(reason);
        }
        if self.has_sent_hint {
            let reason = "a node has sent a hint for a linearizable bucket".to_owned();
            world.violations.push(reason);
        }
        for object in &mut self.objects {
            if let Err(reason) = object.check_at_rest(world) {
                world.violations.push(object.format_violation(&reason));
            }
        }
    }
}

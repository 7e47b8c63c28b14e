//! The traits of workloads, faults and checkers, and the registry that runs them.
//!
//! Each actor owns its state. Actors interact only through the [`World`], [`Observation`]s and
//! [`ActorRequirement`]s, so any workload can run with any fault.
//!
//! An actor is taken out of the registry while it runs, and misses its timers, responses and
//! observations during that time. It may therefore advance the clock only if it expects none.

use std::any::{Any, TypeId};

use quorate_node::{Input, Node, Overwrite};
use quorate_protocol::{Message, Response};

use super::World;
use super::events::Event;
use super::rpc::{CALLER_BITS, InFlightRequest, NodeResponse};
use crate::history::{Kind, Operation};

/// A group of clients, with its own buckets and checks.
pub(crate) trait Workload {
    /// Returns the lowest caller id of the workload's requests, which also identifies the workload.
    fn callers(&self) -> u64;

    /// Schedules the first requests.
    fn start(&mut self, world: &mut World) {
        world.schedule(START_US, Event::Begin(self.callers(), 0));
    }

    /// Starts a client's next operation.
    fn begin(&mut self, world: &mut World, client: usize);

    /// Handles a response at the moment when a node emits it.
    fn on_response(&mut self, _: &mut World, _: NodeResponse) {}

    /// Completes a [`World::call`], with `None` if the client timed out.
    fn on_return(&mut self, _: &mut World, _caller: u64, _: Option<Response>) {}

    /// Reacts to an event in the world.
    fn observe(&mut self, _: &mut World, _: Observation<'_>) {}

    /// Inspects a message before its delivery. A mutant may modify it.
    fn on_delivery(&mut self, _: &mut World, _from: usize, _to: usize, _: &mut Message) {}

    /// Whether the workload currently has this requirement.
    fn needs(&self, _: ActorRequirement) -> bool {
        false
    }

    /// Returns the buckets and keys whose replicas must be equal after convergence.
    fn keys(&self) -> Vec<(String, String)>;

    /// The operations for the [`oracle`](crate::oracle), including those in flight.
    fn history(&self) -> Box<dyn Iterator<Item = &Operation> + '_> {
        Box::new(std::iter::empty())
    }

    /// Checks the values after convergence. All clients have finished by then.
    fn check(&mut self, _: &mut World) {}
}

/// A source of failures or operator actions. A run has at most one fault of each type.
pub(crate) trait Fault: Any {
    /// Runs before the workloads start.
    fn prepare(&mut self, _: &mut World) {}

    /// Runs after the workloads have started.
    fn start(&mut self, _: &mut World) {}

    /// Handles a timer from [`World::set_timer`]. Timers also fire after the fault phase.
    fn on_timer(&mut self, _: &mut World) {}

    /// Reacts to an event in the world.
    fn observe(&mut self, _: &mut World, _: Observation<'_>) {}

    /// Whether the fault currently has this requirement.
    fn needs(&self, _: ActorRequirement) -> bool {
        false
    }

    /// Completes or reverts the fault after [`World::heal`]. May advance the clock.
    fn heal(&mut self, _: &mut World) {}
}

/// An invariant that must hold under all workloads and faults.
pub(crate) trait Checker {
    /// Checks an event, and reports violations to the world.
    fn observe(&mut self, world: &mut World, observation: Observation<'_>);
}

/// An event that is published to all workloads, faults and checkers. Each `usize` is a node index.
#[derive(Clone, Copy)]
pub(crate) enum Observation<'a> {
    /// A node is about to start.
    Starting(usize),
    /// A node has opened its disk, and has not handled any input yet.
    Started(usize, &'a Node),
    /// A node is about to complete a graceful shutdown.
    Drained(usize),
    /// Several nodes were permanently lost.
    NodesDestroyed,
    BeforeInput(usize, &'a Input),
    /// A node has handled an input. Its outputs are not executed yet.
    AfterInput(usize),
    Sent {
        from: usize,
        to: usize,
        message: &'a Message,
    },
    BeforeDelivery(usize),
    AfterDelivery(usize),
    /// A node has responded to a client. The request is `None` for a duplicate response.
    Responded(&'a NodeResponse, Option<&'a InFlightRequest>),
    /// A coordinator reports which values a put has replaced.
    Overwritten(&'a Overwrite),
    /// Published before each connection check, during the whole run.
    Tick,
    /// Published less often than a tick, and only during the fault phase.
    Poll,
    SyncPoint(SyncPoint),
    /// The cluster has healed, and the final checks begin.
    Healed,
    /// All replicas have converged.
    Converged,
    /// All clients have finished, and no request may be pending.
    Quiescent,
    /// The run has finished.
    Finished,
}

/// Synchronizes faults with a workload, so that they strike while its requests are in flight.
#[derive(Clone, Copy)]
pub(crate) enum SyncPoint {
    /// The buckets exist. Clients will send `bursts` bursts, the first one after `delay_us`.
    Ready {
        delay_us: u64,
        gap_us: u64,
        bursts: u64,
    },
    /// Scripted faults begin now, and stop acting at `ends_at`.
    Inject { ends_at: u64 },
    /// Transient faults end now.
    Revert,
    /// A scripted fault has reached the end time that [`SyncPoint::Inject`] gave it.
    Deadline,
}

/// A requirement that a workload or fault places on the run, or on other workloads and faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ActorRequirement {
    /// At most one node's clock may jump.
    OneWrongClock,
    /// The fault phase must continue, because the clients have not finished.
    TimeToWork,
    /// The fault phase must continue, because the history is too short.
    MoreOperations,
    /// Scripted faults wait for [`SyncPoint::Inject`] instead of starting by themselves.
    FaultCues,
    /// Pausable clients must not start new requests.
    IdleClients,
    /// Pausable clients still have requests in flight.
    TimeToDrain,
    /// Operators must wait, because the first buckets do not exist yet.
    TimeToCreate,
    /// After the faults, the operator needs time to apply its last layout.
    TimeToApply,
    /// After the faults, nodes need time to remove expired values.
    TimeToExpire,
    /// After the faults, nodes need time to compare their bucket tables.
    TimeToCompareTables,
    /// After convergence, watchers need time to catch up without a notification.
    TimeToWatch,
}

/// When clients create their buckets, in microseconds.
pub(crate) const START_US: u64 = 300_000;

/// The workloads, faults and checkers of a run, in the order in which they are called. An entry is
/// `None` while it is running.
#[derive(Default)]
pub(crate) struct ActorRegistry {
    workloads: Vec<Option<Box<dyn Workload>>>,
    faults: Vec<Option<Box<dyn Fault>>>,
    checkers: Vec<Option<Box<dyn Checker>>>,
}

fn owns_caller(workload: &dyn Workload, caller: u64) -> bool {
    workload.callers() >> CALLER_BITS == caller >> CALLER_BITS
}

impl ActorRegistry {
    pub(crate) fn add_workload(&mut self, workload: impl Workload + 'static) {
        let callers = workload.callers();
        assert_eq!(
            self.first_unused_caller_id(callers),
            callers,
            "caller ids overlap"
        );
        self.workloads.push(Some(Box::new(workload)));
    }

    pub(crate) fn add_fault(&mut self, fault: impl Fault) {
        self.faults.push(Some(Box::new(fault)));
    }

    pub(crate) fn add_checker(&mut self, checker: impl Checker + 'static) {
        self.checkers.push(Some(Box::new(checker)));
    }

    /// Returns the first caller id range, starting at `callers`, that no workload uses.
    pub(crate) fn first_unused_caller_id(&self, mut callers: u64) -> u64 {
        while self
            .workloads()
            .any(|workload| owns_caller(workload, callers))
        {
            callers += 1 << CALLER_BITS;
        }
        callers
    }

    pub(crate) fn workloads(&self) -> impl Iterator<Item = &dyn Workload> {
        self.workloads
            .iter()
            .flatten()
            .map(|workload| &**workload as _)
    }

    pub(crate) fn needs(&self, need: ActorRequirement) -> bool {
        self.workloads().any(|workload| workload.needs(need))
            || self.faults.iter().flatten().any(|fault| fault.needs(need))
    }

    /// The keys that workloads use in a bucket.
    pub(crate) fn keys_in_bucket(&self, bucket: &str) -> Vec<String> {
        let keys = self.workloads().flat_map(|workload| workload.keys());
        keys.filter_map(|(name, key)| (name == bucket).then_some(key))
            .collect()
    }

    /// See [`Workload::history`].
    pub(crate) fn history(&self) -> impl Iterator<Item = &Operation> {
        self.workloads().flat_map(|workload| workload.history())
    }

    /// Whether the history contains a bucket drop.
    pub(crate) fn has_drops(&self) -> bool {
        self.history().any(|op| op.kind == Kind::Drop)
    }

    /// Runs the workload that owns this caller id, if any.
    pub(super) fn with_workload(
        world: &mut World,
        caller: u64,
        act: impl FnOnce(&mut dyn Workload, &mut World),
    ) {
        for index in 0..world.actors.workloads.len() {
            let entry = &mut world.actors.workloads[index];
            if let Some(mut workload) = entry.take_if(|workload| owns_caller(&**workload, caller)) {
                act(&mut *workload, world);
                world.actors.workloads[index] = Some(workload);
                return;
            }
        }
    }

    pub(super) fn fire_timer(world: &mut World, owner: TypeId) {
        Self::each_fault(world, |fault, world| {
            if (&*fault as &dyn Any).type_id() == owner {
                fault.on_timer(world);
            }
        });
    }

    pub(crate) fn each_workload(
        world: &mut World,
        act: impl FnMut(&mut (dyn Workload + 'static), &mut World),
    ) {
        Self::each(world, |actors| &mut actors.workloads, act);
    }

    pub(crate) fn each_fault(world: &mut World, act: impl FnMut(&mut dyn Fault, &mut World)) {
        Self::each(world, |actors| &mut actors.faults, act);
    }

    pub(super) fn each_checker(
        world: &mut World,
        act: impl FnMut(&mut (dyn Checker + 'static), &mut World),
    ) {
        Self::each(world, |actors| &mut actors.checkers, act);
    }

    fn each<T: ?Sized>(
        world: &mut World,
        list: impl Fn(&mut ActorRegistry) -> &mut Vec<Option<Box<T>>>,
        mut act: impl FnMut(&mut T, &mut World),
    ) {
        for index in 0..list(&mut world.actors).len() {
            if let Some(mut actor) = list(&mut world.actors)[index].take() {
                act(&mut actor, world);
                list(&mut world.actors)[index] = Some(actor);
            }
        }
    }
}

//! The replicas and their environment: the steps that the checker may take, and the claims.

use stateright::{Model, Property};

use super::node::{InFlightMessages, LifecycleState, Link, Node, Peer, RequestState};
use super::{Bounds, CheckedProperty, Defect, Exception, NODES_MAX};

/// A run without new writes and faults that is longer than this counts as a livelock.
const SETTLING_STEPS_MAX: usize = 200;

/// The state of all nodes and connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    pub(super) nodes: [Node; NODES_MAX],
    /// The node that has left a write with an unknown outcome. It may arrive at any later time.
    pub(super) unknown_write_at: Option<usize>,
    /// Whether a write has broken the claim when it began.
    pub(super) is_violated: bool,
    /// For each node and idle peer: whether the peer has not had a report since the node's restart.
    has_restarted: [[bool; NODES_MAX]; NODES_MAX],
    writes: u8,
    stops: u8,
    glitches: u8,
    faults: u8,
}

/// A step. The first number is the node that acts, and the second one is its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// An exclusive write arrives.
    Write(usize),
    /// The running writes end.
    EndWrites(usize),
    /// The running writes end with an unknown outcome.
    AbandonWrites(usize),
    /// The waiting writes time out.
    CancelWaiting(usize),
    /// A request for the node's permission arrives.
    GetRequest(usize, usize),
    /// A copy of an earlier request arrives.
    GetStaleRequest(usize, usize),
    /// The peer's permission arrives.
    GetGrant(usize, usize),
    /// The reply to an earlier request arrives.
    GetStaleGrant(usize, usize),
    /// The peer rejects the node's request, and the rejection arrives.
    GetRejection(usize, usize),
    /// The node's request, or the reply to it, is lost.
    LoseMessage(usize, usize),
    /// The node repeats a request that was lost.
    Retry(usize, usize),
    /// The node repeats a request that was not lost.
    Duplicate(usize, usize),
    /// The node has waited two seconds for a permission.
    TimeOutPermission(usize, usize),
    /// The node has waited a second for its connection to a peer that has asked.
    TimeOutAsker(usize, usize),
    /// The node has waited a second for its connections after its start.
    TimeOutStart(usize),
    /// The node's connection to the peer breaks.
    Break(usize, usize),
    /// The node notices that its connection is broken, and takes the peer for down.
    Disconnect(usize, usize),
    /// The node connects to the peer.
    Connect(usize, usize),
    /// The commit report of an idle peer arrives, and shows a disconnect or a restart.
    GetReport(usize, usize),
    /// The node loses a monitored peer that is no replica.
    LoseMonitoredPeer(usize),
    /// The node announces its stop.
    Drain(usize),
    /// The node completes its planned stop.
    Exit(usize),
    /// The node crashes.
    Crash(usize),
    /// The node starts again.
    Start(usize),
    /// The node learns the next event of a layout change.
    LearnLayouts(usize),
}

impl Bounds {
    /// The steps that happen sooner or later while all assumptions hold.
    fn fair_steps(&self, world: &World, steps: &mut Vec<Step>) {
        for me in self.active_nodes(world) {
            let node = &world.nodes[me];
            let is_stopped = |other: usize| world.nodes[other].life == LifecycleState::Stopped;
            let mut add = |is_enabled: bool, step| steps.extend(is_enabled.then_some(step));
            add(node.has_running, Step::EndWrites(me));
            for other in self.others(me) {
                let ours = &node.peers[other];
                let theirs = &world.nodes[other].peers[me];
                add(theirs.in_flight.request, Step::GetRequest(me, other));
                let step = Step::GetStaleRequest(me, other);
                add(theirs.in_flight.stale_request, step);
                add(ours.in_flight.grant, Step::GetGrant(me, other));
                add(ours.in_flight.stale_grant, Step::GetStaleGrant(me, other));
                let may_retry = world.is_request_lost(me, other) && !self.has(Defect::NoRetry);
                add(may_retry, Step::Retry(me, other));
                add(ours.link == Link::Broken, Step::Disconnect(me, other));
                let may_connect = ours.link == Link::Down && !is_stopped(other);
                add(may_connect, Step::Connect(me, other));
                let has_report = theirs.is_report_due && theirs.link == Link::Up;
                add(has_report, Step::GetReport(me, other));
                let is_hung = self.hung == Some(other) && !self.has(Defect::NoTimeout);
                let step = Step::TimeOutPermission(me, other);
                add(is_hung && ours.asked == Some(RequestState::Recently), step);
                let step = Step::TimeOutAsker(me, other);
                add(ours.has_asked_unconnected && is_stopped(other), step);
            }
            let mut awaited = self.nodes().filter(|at| node.peers[*at].may_connect_soon);
            let are_stopped = awaited.next().is_some_and(is_stopped) && awaited.all(is_stopped);
            add(are_stopped, Step::TimeOutStart(me));
            let is_drained = !node.has_waiting && !node.has_running;
            let may_exit = is_drained || self.has(Defect::ExitsUndrained);
            add(
                node.life == LifecycleState::Draining && may_exit,
                Step::Exit(me),
            );
            add(self.may_learn(world, me), Step::LearnLayouts(me));
        }
    }

    /// The steps that may never happen: writes, stops, starts, glitches and exceptions.
    fn optional_steps(&self, world: &World, steps: &mut Vec<Step>) {
        let mut add = |is_enabled: bool, step| steps.extend(is_enabled.then_some(step));
        let may_glitch = world.glitches < self.glitches;
        let may_fail = |exception| world.faults < self.faults && self.allows(exception);
        let is_slow = self.allows(Exception::SlowConnection);
        for me in self.nodes() {
            let is_noticed = |other: usize| world.nodes[other].peers[me].link == Link::Down;
            let may_start =
                self.others(me).all(is_noticed) || self.allows(Exception::UnnoticedRestart);
            let is_stopped = world.nodes[me].life == LifecycleState::Stopped;
            add(is_stopped && may_start, Step::Start(me));
        }
        for me in self.active_nodes(world) {
            let node = &world.nodes[me];
            let is_running = node.life == LifecycleState::Running;
            let may_coordinate = is_running && self.is_reader(node.stage, me);
            let has_write = world.writes < self.writes;
            add(may_coordinate && has_write, Step::Write(me));
            add(is_running && world.stops < self.stops, Step::Drain(me));
            add(may_glitch && node.has_waiting, Step::CancelWaiting(me));
            add(may_glitch && self.are_idle, Step::LoseMonitoredPeer(me));
            add(may_fail(Exception::Crash), Step::Crash(me));
            let may_abandon = node.has_running && may_fail(Exception::UnknownOutcome);
            add(may_abandon, Step::AbandonWrites(me));
            let is_starting = node.peers.iter().any(|peer| peer.may_connect_soon);
            add(is_slow && is_starting, Step::TimeOutStart(me));
            for other in self.others(me) {
                let peer = &node.peers[other];
                let (is_up, InFlightMessages { request, grant, .. }) =
                    (peer.link == Link::Up, peer.in_flight);
                if may_glitch {
                    add(request || grant, Step::LoseMessage(me, other));
                    add(request, Step::GetRejection(me, other));
                    let may_repeat = is_up && peer.asked.is_some() && !request;
                    let is_lost = world.is_request_lost(me, other);
                    add(may_repeat && !is_lost, Step::Duplicate(me, other));
                }
                let may_time_out = self.allows(Exception::PermissionTimeout);
                let step = Step::TimeOutPermission(me, other);
                add(
                    may_time_out && peer.asked == Some(RequestState::Recently),
                    step,
                );
                let step = Step::TimeOutAsker(me, other);
                add(is_slow && peer.has_asked_unconnected, step);
                let may_break = is_up && may_fail(Exception::LostConnection);
                add(may_break, Step::Break(me, other));
            }
        }
    }

    fn active_nodes(&self, world: &World) -> impl Iterator<Item = usize> {
        let is_active = |me: &usize| world.nodes[*me].life != LifecycleState::Stopped;
        let nodes = self.nodes().filter(is_active);
        nodes.filter(|me| self.hung != Some(*me))
    }

    /// Whether the next event that a node does not know has happened, or may happen now (R4, R12).
    fn may_learn(&self, world: &World, me: usize) -> bool {
        let stage = world.nodes[me].stage;
        if usize::from(stage) == 3 * (self.layouts.len() - 1) {
            return false;
        }
        if stage.is_multiple_of(3) || world.nodes.iter().any(|node| node.stage > stage) {
            return true;
        }
        self.nodes().all(|at| {
            let node = &world.nodes[at];
            let is_leaving = !self.is_reader(stage + 1, at);
            if stage % 3 == 1 {
                // A joining replica has copied from all others, after they had learned the layout.
                let is_joining = !self.is_reader(stage, at);
                let is_connected = node.peers.iter().all(|peer| peer.link == Link::Up);
                let is_ready = node.stage == stage && (is_connected || !is_joining);
                is_ready || (is_leaving && self.allows(Exception::DeclaredDead))
            } else {
                let has_old_write = is_leaving && node.has_running;
                node.stage == stage
                    && (!has_old_write || self.allows(Exception::WriteOutlastsLayout))
            }
        })
    }

    fn apply(&self, world: &mut World, step: Step) {
        let me = match step {
            Step::Write(me) => {
                world.writes += 1;
                world.on_write(self, me);
                me
            }
            Step::EndWrites(me) => {
                world.nodes[me].has_running = false;
                me
            }
            Step::AbandonWrites(me) => {
                world.faults += 1;
                world.abandon_writes(me);
                me
            }
            Step::CancelWaiting(me) => {
                world.glitches += 1;
                world.nodes[me].has_waiting = false;
                me
            }
            Step::GetRequest(me, other) => {
                world.peer(other, me).in_flight.request = false;
                world.on_request(me, other, true);
                me
            }
            Step::GetStaleRequest(me, other) => {
                world.peer(other, me).in_flight.stale_request = false;
                world.on_request(me, other, false);
                me
            }
            Step::GetGrant(me, other) => {
                world.peer(me, other).in_flight.grant = false;
                world.on_reply(self, me, other);
                me
            }
            Step::GetStaleGrant(me, other) => {
                world.peer(me, other).in_flight.stale_grant = false;
                world.on_reply(self, me, other);
                me
            }
            Step::GetRejection(me, other) => {
                world.glitches += 1;
                world.peer(me, other).in_flight.request = false;
                if self.has(Defect::RejectionGrants) {
                    world.on_reply(self, me, other);
                }
                me
            }
            Step::LoseMessage(me, other) => {
                world.glitches += 1;
                let in_flight = &mut world.peer(me, other).in_flight;
                (in_flight.request, in_flight.grant) = (false, false);
                me
            }
            Step::Retry(me, other) => {
                world.peer(me, other).in_flight.request = true;
                me
            }
            Step::Duplicate(me, other) => {
                world.glitches += 1;
                world.peer(me, other).in_flight.request = true;
                me
            }
            Step::TimeOutPermission(me, other) => {
                world.peer(me, other).asked = Some(RequestState::Overdue);
                me
            }
            Step::TimeOutAsker(me, other) => {
                world.peer(me, other).has_asked_unconnected = false;
                me
            }
            Step::TimeOutStart(me) => {
                for peer in &mut world.nodes[me].peers {
                    peer.may_connect_soon = false;
                }
                me
            }
            Step::Break(me, other) => {
                world.faults += 1;
                world.break_link(me, other);
                me
            }
            Step::Disconnect(me, other) => {
                let peer = world.peer(me, other);
                (peer.link, peer.is_report_due) = (Link::Down, self.are_idle);
                world.on_connection_changed(self, me, other);
                me
            }
            Step::Connect(me, other) => {
                world.peer(me, other).link = Link::Up;
                world.on_connection_changed(self, me, other);
                me
            }
            Step::GetReport(me, other) => {
                world.peer(other, me).is_report_due = false;
                let defect = if std::mem::take(&mut world.has_restarted[other][me]) {
                    Defect::IgnoresReportedRestart
                } else {
                    Defect::IgnoresReportedDisconnect
                };
                world.forget_permission(self, me, other, defect);
                me
            }
            Step::LoseMonitoredPeer(me) => {
                world.glitches += 1;
                for other in self.others(me) {
                    if world.peer(me, other).link != Link::Down {
                        world.forget_permission(self, me, other, Defect::IgnoresLostMonitoredPeer);
                    }
                }
                me
            }
            Step::Drain(me) => {
                world.stops += 1;
                world.nodes[me].life = LifecycleState::Draining;
                me
            }
            Step::Exit(me) => {
                world.stop(self, me);
                me
            }
            Step::Crash(me) => {
                world.faults += 1;
                world.stop(self, me);
                me
            }
            Step::Start(me) => {
                world.nodes[me].life = LifecycleState::Running;
                for other in self.others(me) {
                    let peer = world.peer(me, other);
                    (peer.may_connect_soon, peer.is_report_due) = (true, self.are_idle);
                    world.has_restarted[me][other] = self.are_idle;
                }
                me
            }
            Step::LearnLayouts(me) => {
                world.nodes[me].stage += 1;
                world.on_layouts_changed(self, me);
                me
            }
        };
        world.advance(self, me);
    }

    /// Whether fair steps alone lead to a state in which no write waits.
    fn can_settle(&self, world: &World) -> bool {
        let mut world = world.clone();
        let mut steps = Vec::new();
        for _ in 0..SETTLING_STEPS_MAX {
            if world.nodes.iter().all(|node| !node.has_waiting) {
                return true;
            }
            steps.clear();
            self.fair_steps(&world, &mut steps);
            let Some(step) = steps.first() else {
                return false;
            };
            self.apply(&mut world, *step);
        }
        false
    }

    fn holds(&self, world: &World) -> bool {
        match self.claim {
            CheckedProperty::OneOwner | CheckedProperty::KnownCauses => !world.is_violated,
            CheckedProperty::Progress => !world.is_violated && self.can_settle(world),
            CheckedProperty::Recovery => {
                let mut steps = Vec::new();
                self.fair_steps(world, &mut steps);
                let mut nodes = world.nodes.iter();
                let is_settled =
                    steps.is_empty() && nodes.all(|node| node.life == LifecycleState::Running);
                !is_settled || !world.nodes.iter().any(Node::is_stale_owner)
            }
        }
    }
}

impl World {
    fn peer(&mut self, me: usize, other: usize) -> &mut Peer {
        &mut self.nodes[me].peers[other]
    }

    /// Whether a node waits for a reply that will not come, although its connection works.
    fn is_request_lost(&self, me: usize, other: usize) -> bool {
        let ours = &self.nodes[me].peers[other];
        let requester = self.nodes[other].peers[me].requester;
        let is_pending = ours.in_flight.request
            || ours.in_flight.grant
            || requester.is_some_and(|requester| requester.is_current);
        ours.asked.is_some() && ours.link == Link::Up && !is_pending
    }

    fn abandon_writes(&mut self, me: usize) {
        if std::mem::take(&mut self.nodes[me].has_running) {
            self.unknown_write_at = Some(me);
        }
    }

    fn break_link(&mut self, me: usize, other: usize) {
        let peer = self.peer(me, other);
        if peer.link == Link::Up {
            (peer.link, peer.in_flight) = (Link::Broken, InFlightMessages::default());
        }
    }

    /// Ends the process of a node. Only its layouts are on disk.
    fn stop(&mut self, bounds: &Bounds, me: usize) {
        self.abandon_writes(me);
        for other in bounds.others(me) {
            self.end_request(bounds, me, other);
            self.break_link(other, me);
            *self.peer(me, other) = Peer {
                link: Link::Down,
                ..Peer::default()
            };
        }
        let node = &mut self.nodes[me];
        (node.life, node.is_held, node.has_waiting) = (LifecycleState::Stopped, false, false);
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        self.fair_steps(world, steps);
        self.optional_steps(world, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut world = world.clone();
        self.apply(&mut world, step);
        // A node without the ownership catches up before its next write. So the writes that it has
        // missed do not matter, and forgetting them saves states.
        if !self.has(Defect::NoCatchUp) && !self.allows(Exception::WeakQuorum) {
            for node in world.nodes.iter_mut().filter(|node| !node.is_held) {
                for peer in &mut node.peers {
                    peer.has_missed_write = false;
                }
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("judged", Bounds::holds)]
    }
}

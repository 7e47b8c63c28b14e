//! The choice of the next layout while nodes lose their disks: single-decree Paxos with recovery
//! (compare Michael, Ports, Sharma and Szekeres, 2017).
//!
//! Unlike in [`super::agreement`], each proposer is a node, and a layout is chosen only when a
//! running proposer has counted the votes. The rules are:
//!
//! 1. After a wipe or a crash, a node is *unrecovered*. It still votes, but marks its responses. An
//!    ordinary proposer adopts the values in marked responses, and does not count them.
//! 2. A node recovers by merging the promise, the accepted value and the chosen layout of all other
//!    nodes. They respond even if they are unrecovered.
//! 3. A proposer stores each of its requests before it sends it, even if it is not an acceptor. So
//!    a recovery finds every forgotten vote at the proposer that may count it.
//! 4. A forced proposer needs a majority of unmarked responses, or responses from all remaining
//!    acceptors.
//!
//! Waiting for running proposals is no substitute for rule 3. The `Accept` of an ended proposal can
//! still arrive, and may rest on a promise that its acceptor has forgotten.
//!
//! Assumptions:
//!
//! - A node stores and syncs a vote in one step, and merges a recovery response as soon as it is
//!   sent.
//! - Ballots are unique, also across wipes. The nodes ensure this with a random attempt number.
//! - A recovery asks every possible proposer. So a node that is declared dead must not propose.
//! - The requests of a failed node no longer arrive once a forced change has begun. Otherwise, two
//!   concurrent forced changes can disagree after a wipe (`LateAcceptFromDead`).

use stateright::{Model, Property};

const NODES_MAX: usize = 5;
const BALLOTS_MAX: usize = 3;

/// A set of nodes, one bit for each.
type Nodes = u8;

/// Ballots are numbered from 1, and 0 means none.
type Ballot = u8;

/// A rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// An ordinary proposer counts the votes of unrecovered nodes.
    AmnesiacVotes,
    /// A node recovers from one peer.
    RecoversFromOne,
    /// A recovery skips a proposer that is not an acceptor.
    SkipsProposer,
    /// A proposer need not store its own `Prepare`.
    NoOwnPromise,
    /// A proposer need not store its own `Accept`.
    NoOwnAccept,
    /// A proposer need not store either. Instead, it responds to a recovery only after its
    /// proposals have ended.
    WaitsInsteadOfOwnVote,
    /// An unrecovered node does not respond to a recovery.
    OnlyRecoveredRespond,
    /// A forced proposer does not count the votes of unrecovered nodes.
    ForcedNeedsRecovered,
    /// One of the remaining nodes is enough to force a layout.
    ForcedByOne,
    /// The `Accept` of a permanently failed node arrives after a forced change has begun.
    LateAcceptFromDead,
}

/// The property that must hold in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckedProperty {
    /// All chosen layouts are equal. A forced change may replace a layout, unless one remaining
    /// node remembers it throughout.
    Agreement,
    /// All nodes can recover without an operator.
    Recovery,
    /// Once the mortal nodes have failed, the last ballot can finish if it begins now.
    ForcedChange,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The number of acceptors. A proposer with a higher index is only in an older live layout.
    pub acceptors: usize,
    /// The node that proposes in each ballot, in ascending order. At most three ballots.
    pub proposers: Vec<usize>,
    /// The nodes that may be wiped, as a bit set.
    pub wipeable: u8,
    /// The number of wipes. The next one waits until the previous node has recovered.
    pub wipes: u8,
    /// The number of crashes with power loss.
    pub crashes: u8,
    /// The nodes that fail permanently at some moment, as a bit set.
    pub mortal: u8,
    /// The ballots in which a layout is forced after that moment, as a bit set.
    pub forced: u8,
    /// The property to check.
    pub claim: CheckedProperty,
    /// The rule that is left out.
    pub without: Option<Defect>,
}

/// A step. A `u8` is a ballot, and a `usize` is a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The proposer of a ballot sends `Prepare`.
    Begin(u8),
    /// An acceptor promises.
    Promise(u8, usize),
    /// The proposer has received enough promises, and sends `Accept`.
    Propose(u8),
    /// An acceptor accepts, possibly after the proposal has ended.
    Accept(u8, usize),
    /// The proposer has received enough votes, and announces the layout.
    Choose(u8),
    /// The first node merges the response of the second one to its recovery.
    Recover(usize, usize),
    /// A node restarts with an empty disk.
    Wipe(usize),
    /// A node loses power. It keeps its votes, but has not synced the chosen layout.
    Crash(usize),
    /// The mortal nodes fail permanently.
    Lose,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    promised: Ballot,
    accepted: Ballot,
    /// Whether it knows a chosen layout. It then neither votes nor proposes.
    knows_chosen: bool,
    /// While it is unrecovered: the nodes that have responded.
    recovery: Option<Nodes>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Prepare,
    Accept,
    Ended,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Round {
    phase: Phase,
    /// The highest ballot that a promise has reported as accepted.
    highest: Ballot,
    /// The layout in the `Accept`, once that is sent: the ballot that first proposed it.
    value: Option<Ballot>,
    /// The acceptors with an unmarked response in this phase.
    unmarked: Nodes,
    /// In a forced ballot: the acceptors with any response in this phase.
    responded: Nodes,
    /// Once its layout is chosen: the nodes that have not lacked it during a forced change. All
    /// choices must agree with it while there is one.
    keepers: Nodes,
}

/// The state of all nodes and ballots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    nodes: [Node; NODES_MAX],
    rounds: [Round; BALLOTS_MAX],
    /// The wiped node that has not recovered yet.
    wiped: Option<usize>,
    wipes: u8,
    crashes: u8,
    /// The nodes that have failed permanently.
    lost: Nodes,
}

fn index(ballot: Ballot) -> usize {
    usize::from(ballot) - 1
}

fn contains(set: u8, member: usize) -> bool {
    set & 1 << member != 0
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn node_count(&self) -> usize {
        self.proposers
            .iter()
            .fold(self.acceptors, |count, node| count.max(node + 1))
    }

    fn all_acceptors(&self) -> Nodes {
        (1 << self.acceptors) - 1
    }

    fn stores_own(&self, unless: Defect) -> bool {
        !self.has(unless) && !self.has(Defect::WaitsInsteadOfOwnVote)
    }

    fn has_quorum(&self, round: Round) -> bool {
        let remaining = self.all_acceptors() & !self.mortal;
        2 * round.unmarked.count_ones() as usize > self.acceptors
            || round.responded & remaining == remaining
            || round.responded != 0 && self.has(Defect::ForcedByOne)
    }

    /// Whether a forced ballot has begun.
    fn is_forcing(&self, world: &World) -> bool {
        (0..BALLOTS_MAX)
            .any(|at| contains(self.forced, at) && world.rounds[at].phase != Phase::Idle)
    }

    fn ballot_steps(&self, world: &World, ballot: Ballot, steps: &mut Vec<Step>) {
        let round = world.rounds[index(ballot)];
        let me = self.proposers[index(ballot)];
        let may_vote = |node: usize| {
            let state = world.nodes[node];
            !contains(world.lost, node) && !state.knows_chosen && state.promised <= ballot
        };
        let may_begin = world.lost != 0 || !contains(self.forced, index(ballot));
        let may_ask = may_vote(me) || !self.stores_own(Defect::NoOwnAccept);
        match round.phase {
            Phase::Idle if may_begin && may_vote(me) => steps.push(Step::Begin(ballot)),
            Phase::Prepare if may_ask && self.has_quorum(round) => {
                steps.push(Step::Propose(ballot))
            }
            Phase::Accept if self.has_quorum(round) => steps.push(Step::Choose(ballot)),
            _ => {}
        }
        let has_expired = contains(world.lost, me) && self.is_forcing(world);
        if has_expired && !self.has(Defect::LateAcceptFromDead) {
            return;
        }
        for node in 0..self.acceptors {
            if round.phase == Phase::Prepare && may_vote(node) {
                steps.push(Step::Promise(ballot, node));
            } else if round.value.is_some() && may_vote(node) {
                steps.push(Step::Accept(ballot, node));
            }
        }
    }

    /// The nodes that must respond to a recovery.
    fn sources(&self, me: usize) -> Nodes {
        let nodes = if self.has(Defect::SkipsProposer) {
            self.all_acceptors()
        } else {
            (1 << self.node_count()) - 1
        };
        nodes & !(1 << me)
    }

    fn node_steps(&self, world: &World, me: usize, steps: &mut Vec<Step>) {
        if world.wipes < self.wipes && world.wiped.is_none() && contains(self.wipeable, me) {
            steps.push(Step::Wipe(me));
        }
        if world.crashes < self.crashes {
            steps.push(Step::Crash(me));
        }
        let Some(responded) = world.nodes[me].recovery else {
            return;
        };
        let awaited = self.sources(me) & !responded & !world.lost;
        for (peer, state) in world.nodes.iter().enumerate() {
            let is_silent = state.recovery.is_some() && self.has(Defect::OnlyRecoveredRespond);
            if contains(awaited, peer) && !is_silent {
                steps.push(Step::Recover(me, peer));
            }
        }
    }

    fn apply(&self, world: &mut World, step: Step) {
        match step {
            Step::Begin(ballot) => {
                world.rounds[index(ballot)].phase = Phase::Prepare;
                if self.stores_own(Defect::NoOwnPromise) {
                    self.promise(world, ballot, self.proposers[index(ballot)]);
                }
            }
            Step::Promise(ballot, node) => self.promise(world, ballot, node),
            Step::Propose(ballot) => {
                let value = match world.rounds[index(ballot)].highest {
                    0 => Some(ballot),
                    highest => world.rounds[index(highest)].value,
                };
                world.rounds[index(ballot)] = Round {
                    phase: Phase::Accept,
                    value,
                    ..Round::default()
                };
                if self.stores_own(Defect::NoOwnAccept) {
                    self.accept(world, ballot, self.proposers[index(ballot)]);
                }
            }
            Step::Accept(ballot, node) => self.accept(world, ballot, node),
            Step::Choose(ballot) => {
                let me = self.proposers[index(ballot)];
                world.rounds[index(ballot)].keepers = (1 << NODES_MAX) - 1;
                world.nodes[me].knows_chosen = true;
                self.end_proposals(world, 1 << me);
            }
            Step::Recover(me, peer) => self.recover(world, me, peer),
            Step::Wipe(me) => {
                world.wipes += 1;
                world.wiped = Some(me);
                world.nodes[me] = Node::default();
                self.restart(world, me);
            }
            Step::Crash(me) => {
                world.crashes += 1;
                self.restart(world, me);
            }
            Step::Lose => {
                world.lost = self.mortal;
                self.end_proposals(world, self.mortal);
                for (node, state) in world.nodes.iter_mut().enumerate() {
                    if contains(self.mortal, node) {
                        *state = Node::default();
                    }
                }
            }
        }
        if self.is_forcing(world) {
            Self::release_forgotten(world);
        }
    }

    fn promise(&self, world: &mut World, ballot: Ballot, node: usize) {
        world.nodes[node].promised = ballot;
        let round = &mut world.rounds[index(ballot)];
        round.highest = round.highest.max(world.nodes[node].accepted);
        self.count(world, ballot, node);
    }

    fn accept(&self, world: &mut World, ballot: Ballot, node: usize) {
        world.nodes[node].promised = ballot;
        world.nodes[node].accepted = ballot;
        self.count(world, ballot, node);
    }

    fn count(&self, world: &mut World, ballot: Ballot, node: usize) {
        let round = &mut world.rounds[index(ballot)];
        if round.phase == Phase::Ended || node >= self.acceptors {
            return;
        }
        let is_marked = world.nodes[node].recovery.is_some();
        if !is_marked || self.has(Defect::AmnesiacVotes) {
            round.unmarked |= 1 << node;
        }
        let is_ignored = is_marked && self.has(Defect::ForcedNeedsRecovered);
        if contains(self.forced, index(ballot)) && !is_ignored {
            round.responded |= 1 << node;
        }
        // All quorums are equivalent, so one state represents them.
        if self.has_quorum(*round) {
            round.unmarked = self.all_acceptors();
            round.responded = 0;
        }
    }

    fn recover(&self, world: &mut World, me: usize, peer: usize) {
        if self.has(Defect::WaitsInsteadOfOwnVote) {
            self.end_proposals(world, 1 << peer);
        }
        let response = world.nodes[peer];
        let node = &mut world.nodes[me];
        node.promised = node.promised.max(response.promised);
        node.accepted = node.accepted.max(response.accepted);
        node.knows_chosen |= response.knows_chosen;
        node.recovery = node.recovery.map(|responded| responded | 1 << peer);
        if node.recovery == Some(self.sources(me)) || self.has(Defect::RecoversFromOne) {
            node.recovery = None;
            world.wiped.take_if(|wiped| *wiped == me);
        }
        if response.knows_chosen {
            self.end_proposals(world, 1 << me);
        }
    }

    fn restart(&self, world: &mut World, me: usize) {
        world.nodes[me].knows_chosen = false;
        world.nodes[me].recovery = Some(0);
        self.end_proposals(world, 1 << me);
    }

    /// Ends the running proposals of these nodes. Their `Accept` requests may still arrive.
    fn end_proposals(&self, world: &mut World, nodes: Nodes) {
        for (round, proposer) in world.rounds.iter_mut().zip(&self.proposers) {
            if contains(nodes, *proposer) && round.phase != Phase::Idle {
                *round = Round {
                    phase: Phase::Ended,
                    value: round.value,
                    keepers: round.keepers,
                    ..Round::default()
                };
            }
        }
    }

    /// During a forced change, a chosen layout is binding only while one node keeps remembering it.
    fn release_forgotten(world: &mut World) {
        for (at, round) in world.rounds.iter_mut().enumerate() {
            for (node, state) in world.nodes.iter().enumerate() {
                if usize::from(state.accepted) <= at && !state.knows_chosen {
                    round.keepers &= !(1 << node);
                }
            }
        }
    }

    /// Takes the selected steps until none of them changes the state.
    fn run(&self, world: &World, is_selected: impl Fn(Step) -> bool) -> World {
        let mut world = world.clone();
        loop {
            let mut steps = Vec::new();
            self.actions(&world, &mut steps);
            steps.retain(|step| is_selected(*step));
            match steps.iter().find_map(|step| self.next_state(&world, *step)) {
                Some(next) => world = next,
                None => return world,
            }
        }
    }

    fn holds(&self, world: &World) -> bool {
        match self.claim {
            CheckedProperty::Agreement => {
                let mut chosen = world.rounds.iter().filter(|round| round.keepers != 0);
                let first = chosen.next().and_then(|round| round.value);
                chosen.all(|round| round.value == first)
            }
            CheckedProperty::Recovery => {
                let end = self.run(world, |step| matches!(step, Step::Recover(..)));
                end.nodes.iter().all(|node| node.recovery.is_none())
            }
            CheckedProperty::ForcedChange => {
                let last = self.proposers.len() as Ballot;
                if world.lost == 0 || world.rounds[index(last)].phase != Phase::Idle {
                    return true;
                }
                let end = self.run(world, |step| match step {
                    Step::Begin(ballot) | Step::Propose(ballot) | Step::Choose(ballot) => {
                        ballot == last
                    }
                    Step::Promise(ballot, _) | Step::Accept(ballot, _) => ballot == last,
                    _ => false,
                });
                end.nodes.iter().any(|node| node.knows_chosen)
            }
        }
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        if world.lost != self.mortal {
            steps.push(Step::Lose);
        }
        for ballot in 1..=self.proposers.len() as Ballot {
            self.ballot_steps(world, ballot, steps);
        }
        for me in (0..self.node_count()).filter(|node| !contains(world.lost, *node)) {
            self.node_steps(world, me, steps);
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        self.apply(&mut next, step);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("judged", Bounds::holds)]
    }
}

//! The replicas, the steps that the model checker may take, and their effects.

use stateright::{Model, Property};

use super::acceptor::{Acceptor, Ballot, Proposal, Request};
use super::history::{History, Violation};
use super::joiner::PeerRecords;
use super::proposer::{Batch, Proposer, Round};
use super::{Bounds, Budget, Defect, NODES_MAX, Nodes, Stage, contains, is_subset};

/// The name of the invariant: there is no [`Violation`].
pub const LINEARIZABLE: &str = "linearizable";

/// The name of the property that the second proposer responds to a client in some run. It shows
/// that the bounds leave room for a takeover.
pub const RESPONSES: &str = "the second proposer answers";

/// A step. Its numbers are nodes, and the first one is the node that acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A proposer prepares its lowest ballot above its own promise.
    Prepare(usize),
    /// A proposer prepares a ballot above all promises, as after a rejection.
    Outbid(usize),
    /// An owner computes a batch, and begins an `Accept` round.
    Propose(usize, Batch),
    /// An acceptor votes in the round of a proposer. The round ends once it has its quorum.
    Vote(usize, usize),
    /// An owner reads the record of another replica, to catch up.
    Read(usize, usize),
    /// A node syncs its disk.
    Sync(usize),
    /// The network keeps a copy of a proposer's request.
    Delay(usize),
    /// This copy reaches an acceptor.
    Deliver(usize),
    /// A replica merges the row and the record of another one.
    Exchange(usize, usize),
    /// A replica merges only the record of another one.
    Repair(usize, usize),
    /// A node crashes, and starts again.
    Crash(usize),
    /// A node starts with an empty disk, and notices the loss.
    LoseDisk(usize),
    /// A node learns of the next stage of the layout change.
    Learn(usize),
    /// The joiner gets a response from a peer, which records its data directory.
    Introduce(usize, usize),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    memory: Acceptor,
    disk: Acceptor,
    stage: Stage,
    /// The replicas of the old layout that it still has to copy for its bootstrap.
    to_copy: Nodes,
    /// While it recovers from a loss of state: the replicas with which it has exchanged since.
    recovery: Option<Nodes>,
    has_lost_state: bool,
}

/// The state of the whole model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    nodes: [Node; NODES_MAX],
    proposers: [Proposer; 2],
    /// The delayed request, and its layout version.
    late: Option<(Request, u8)>,
    directories: PeerRecords,
    budget: Budget,
    history: History,
    has_second_responded: bool,
}

impl World {
    /// The first violation on the way to this state.
    pub fn breach(&self) -> Option<Violation> {
        self.history.breach
    }

    fn new(bounds: &Bounds) -> Self {
        let mut nodes = [Node::default(); NODES_MAX];
        for (me, node) in nodes.iter_mut().enumerate() {
            node.to_copy = bounds.bootstrap_sources(me);
            node.has_lost_state = bounds.joiner == Some(me);
            node.recovery = node.has_lost_state.then_some(0);
        }
        World {
            nodes,
            proposers: Default::default(),
            late: None,
            directories: PeerRecords::default(),
            budget: bounds.budget,
            history: History::default(),
            has_second_responded: false,
        }
    }

    fn may_vote(&self, bounds: &Bounds, me: usize, version: u8) -> bool {
        let node = &self.nodes[me];
        let is_bootstrapping = node.to_copy != 0 && !contains(bounds.old, me);
        let has_amnesia = node.recovery.is_some() || node.has_lost_state && is_bootstrapping;
        let is_cleared = bounds.joiner == Some(me) && !node.has_lost_state;
        contains(bounds.primaries(node.stage), me)
            && (node.stage.version() == version || bounds.has(Defect::UnfencedVote))
            && (!has_amnesia || is_cleared || bounds.has(Defect::AmnesiacVotes))
    }

    fn may_own(&self, bounds: &Bounds, me: usize) -> bool {
        let stage = self.nodes[me].stage;
        contains(bounds.readers(stage), me)
            && self.may_vote(bounds, me, stage.version())
            && (!contains(bounds.known_dead(stage), me) || bounds.has(Defect::DeadNodeProposes))
    }

    /// The lowest ballot of a proposer above its own promise, and above all promises.
    fn next_ballots(&self, bounds: &Bounds, me: usize) -> [Ballot; 2] {
        let promises = self.nodes.iter().map(|node| node.memory.promised);
        let parity = u8::from(bounds.index(me) == 1);
        [self.nodes[me].memory.promised, promises.max().unwrap_or(0)]
            .map(|promised| promised + 1 + (promised + 1 + parity) % 2)
    }

    fn proposer_steps(&self, bounds: &Bounds, me: usize, steps: &mut Vec<Step>) {
        let node = &self.nodes[me];
        let proposer = &self.proposers[bounds.index(me)];
        if self.budget.prepares[bounds.index(me)] > 0 {
            steps.push(Step::Prepare(me));
            let [own, highest] = self.next_ballots(bounds, me);
            steps.extend((highest > own).then_some(Step::Outbid(me)));
        }
        for batch in Batch::ALL {
            if batch.writes() <= self.budget.writes
                && batch.reads() <= self.budget.reads
                && node.memory.promised <= proposer.proposal.ballot
                && proposer.may_propose(bounds, batch, node.memory.accepted)
            {
                steps.push(Step::Propose(me, batch));
            }
        }
        if proposer.round.is_some() && self.budget.late_requests > 0 && self.late.is_none() {
            steps.push(Step::Delay(me));
        }
        let has_term = proposer.proposal.ballot != 0 || bounds.has(Defect::ReadsBeforePromise);
        for other in bounds.nodes().filter(|other| *other != me) {
            let peer = &self.nodes[other];
            if let Some(round) = proposer.round
                && !contains(round.votes, other)
                && round.request.ballot() >= peer.memory.promised
                && self.may_vote(bounds, other, node.stage.version())
            {
                steps.push(Step::Vote(other, me));
            }
            // A replica that knows that the change is complete rejects reads by the old layout.
            if has_term
                && !proposer.is_caught_up
                && contains(bounds.readers(node.stage) & !proposer.sources, other)
                && peer.recovery.is_none()
                && (peer.stage < Stage::Complete || node.stage >= Stage::Complete)
            {
                steps.push(Step::Read(me, other));
            }
        }
    }

    fn replica_steps(&self, bounds: &Bounds, me: usize, steps: &mut Vec<Step>) {
        let node = &self.nodes[me];
        steps.extend(self.may_learn(bounds, me).then_some(Step::Learn(me)));
        let primaries = bounds.primaries(node.stage);
        let may_lose = bounds.joiner.map_or(contains(primaries, me), |j| j == me);
        if bounds.joiner == Some(me) && node.has_lost_state {
            // The joiner first learns the layout in the response.
            let peers = bounds.nodes().filter(|peer| {
                !contains(self.directories.current | 1 << me, *peer)
                    && self.nodes[*peer].stage.version() <= node.stage.version()
            });
            steps.extend(peers.map(|peer| Step::Introduce(me, peer)));
        }
        steps.extend((may_lose && self.budget.losses > 0).then_some(Step::LoseDisk(me)));
        if !contains(primaries, me) {
            return;
        }
        steps.extend((node.memory != node.disk).then_some(Step::Sync(me)));
        steps.extend((self.budget.crashes > 0).then_some(Step::Crash(me)));
        if let Some((_, version)) = self.late
            && self.may_vote(bounds, me, version)
        {
            steps.push(Step::Deliver(me));
        }
        for other in bounds.nodes() {
            if other == me || !contains(primaries, other) {
                continue;
            }
            let has_budget = self.budget.exchanges > 0;
            if has_budget
                || self.bootstraps_from(me, other)
                || self.recovers_from(bounds, me, other)
            {
                steps.push(Step::Exchange(me, other));
            }
            if has_budget && !is_subset(self.nodes[other].memory.record, node.memory.record) {
                steps.push(Step::Repair(me, other));
            }
        }
    }

    /// After the stage `New`, a mere acceptor only rejects more. So it learns as late as possible.
    fn may_learn(&self, bounds: &Bounds, me: usize) -> bool {
        let node = &self.nodes[me];
        let is_affected = bounds.proposers.contains(&me) || node.recovery.is_some();
        let knows = |owner: &usize| {
            contains(bounds.dead, *owner) || self.nodes[*owner].stage >= Stage::Complete
        };
        match node.stage {
            Stage::Old => bounds.new.is_some(),
            Stage::New => is_affected && self.nodes.iter().all(|node| node.to_copy == 0),
            Stage::Complete => is_affected && bounds.proposers.iter().all(knows),
            Stage::Retired => false,
        }
    }

    fn bootstraps_from(&self, me: usize, source: usize) -> bool {
        contains(self.nodes[me].to_copy, source)
            && self.nodes[me].stage.min(self.nodes[source].stage) >= Stage::New
    }

    fn recovers_from(&self, bounds: &Bounds, me: usize, source: usize) -> bool {
        let node = &self.nodes[me];
        let is_fenced = self.nodes[source].stage.version() >= node.stage.version();
        node.recovery.is_some_and(|done| !contains(done, source))
            && (is_fenced || bounds.has(Defect::RecoversUnfenced))
    }

    fn apply(&mut self, bounds: &Bounds, step: Step) {
        match step {
            Step::Prepare(me) | Step::Outbid(me) => {
                let outbids = matches!(step, Step::Outbid(_));
                let ballot = self.next_ballots(bounds, me)[usize::from(outbids)];
                self.budget.prepares[bounds.index(me)] -= 1;
                self.proposers[bounds.index(me)].has_ballot = false;
                self.begin_round(bounds, me, Request::Prepare(ballot));
            }
            Step::Propose(me, batch) => {
                self.budget.writes -= batch.writes();
                self.budget.reads -= batch.reads();
                let record = &mut self.nodes[me].memory.record;
                let proposer = &mut self.proposers[bounds.index(me)];
                let request = proposer.propose(bounds, batch, record, &mut self.history);
                self.begin_round(bounds, me, request);
            }
            Step::Vote(me, owner) => self.vote(bounds, me, owner),
            Step::Read(me, source) => {
                self.repair(me, source);
                self.proposers[bounds.index(me)].sources |= 1 << source;
            }
            Step::Sync(me) => self.sync(bounds, me),
            Step::Delay(me) => {
                self.budget.late_requests -= 1;
                let round = self.proposers[bounds.index(me)].round;
                let stage = self.nodes[me].stage;
                self.late = round.map(|round| (round.request, stage.version()));
            }
            Step::Deliver(me) => {
                let (request, _) = self.late.take().expect("a request is delayed");
                self.nodes[me].memory.handle(bounds, request);
                self.sync(bounds, me);
            }
            Step::Exchange(me, source) => self.exchange(bounds, me, source),
            Step::Repair(me, source) => {
                self.budget.exchanges -= 1;
                self.repair(me, source);
            }
            Step::Crash(me) => {
                self.budget.crashes -= 1;
                self.restart(bounds, me);
            }
            Step::LoseDisk(me) => {
                self.budget.losses -= 1;
                let node = &mut self.nodes[me];
                node.disk = Acceptor::default();
                node.recovery = Some(0);
                node.has_lost_state = bounds.new.is_some();
                // The other nodes remember a finished bootstrap.
                if node.to_copy != 0 {
                    node.to_copy = bounds.bootstrap_sources(me);
                }
                if bounds.joiner == Some(me) {
                    node.stage = Stage::Old;
                    self.directories.replace();
                }
                self.restart(bounds, me);
            }
            Step::Learn(me) => self.learn(bounds, me),
            Step::Introduce(_, peer) => self.directories.current |= 1 << peer,
        }
        for me in bounds.nodes() {
            self.end_recovery(bounds, me);
        }
        for owner in bounds.proposers {
            self.end_round(bounds, owner);
            self.end_catch_up(bounds, owner);
        }
    }

    /// The owner stores its request before it sends it. Its vote counts after its sync.
    fn begin_round(&mut self, bounds: &Bounds, me: usize, request: Request) {
        let node = &mut self.nodes[me];
        assert!(node.memory.handle(bounds, request));
        let is_prepare = matches!(request, Request::Prepare(_));
        self.proposers[bounds.index(me)].round = Some(Round {
            request,
            votes: 0,
            greatest: if is_prepare {
                node.memory.accepted
            } else {
                Proposal::default()
            },
        });
        if !bounds.delays_syncs || node.memory == node.disk {
            self.sync(bounds, me);
        }
    }

    fn vote(&mut self, bounds: &Bounds, me: usize, owner: usize) {
        let round = self.proposers[bounds.index(owner)]
            .round
            .as_mut()
            .expect("a round is in flight");
        let acceptor = &mut self.nodes[me].memory;
        assert!(acceptor.handle(bounds, round.request));
        round.votes |= 1 << me;
        if matches!(round.request, Request::Prepare(_)) && !bounds.has(Defect::IgnoresAccepted) {
            round.greatest.merge(acceptor.accepted);
        }
        if !bounds.has(Defect::VotesBeforeSync) {
            self.sync(bounds, me);
        }
    }

    fn sync(&mut self, bounds: &Bounds, me: usize) {
        self.nodes[me].disk = self.nodes[me].memory;
        if bounds.proposers.contains(&me)
            && let Some(round) = &mut self.proposers[bounds.index(me)].round
        {
            round.votes |= 1 << me;
        }
    }

    fn end_round(&mut self, bounds: &Bounds, me: usize) {
        let index = bounds.index(me);
        let proposer = &mut self.proposers[index];
        let Some(round) = proposer.round else { return };
        if !contains(round.votes, me) || !bounds.is_quorum(self.nodes[me].stage, round.votes) {
            return;
        }
        if let Request::Prepare(ballot) = round.request {
            proposer.adopt(bounds, ballot, round.greatest);
        } else {
            self.has_second_responded |= proposer.commit(&mut self.history) && index == 1;
        }
    }

    fn end_catch_up(&mut self, bounds: &Bounds, me: usize) {
        let proposer = &mut self.proposers[bounds.index(me)];
        let readers = bounds.readers(self.nodes[me].stage);
        if proposer.sources != 0 && bounds.is_majority(proposer.sources | 1 << me, readers) {
            proposer.is_caught_up = true;
            proposer.sources = 0;
        }
    }

    fn repair(&mut self, me: usize, source: usize) {
        let record = self.nodes[source].memory.record;
        self.nodes[me].memory.record |= record;
        self.nodes[me].disk.record |= record;
    }

    fn exchange(&mut self, bounds: &Bounds, me: usize, source: usize) {
        let bootstraps = self.bootstraps_from(me, source);
        let recovers = self.recovers_from(bounds, me, source);
        self.budget.exchanges -= u8::from(!bootstraps && !recovers);
        let row = match bounds.without {
            Some(Defect::RowNotCopied) => Acceptor::default(),
            Some(Defect::ReportsOnlySyncedRow) => self.nodes[source].disk,
            _ => self.nodes[source].memory,
        };
        self.directories.current |= u8::from(bounds.joiner == Some(me)) << source;
        let node = &mut self.nodes[me];
        node.memory.merge_row(row);
        node.to_copy &= !(u8::from(bootstraps) << source);
        if let Some(done) = &mut node.recovery {
            *done |= u8::from(recovers) << source;
        }
        self.repair(me, source);
        self.sync(bounds, me);
    }

    fn end_recovery(&mut self, bounds: &Bounds, me: usize) {
        let node = &mut self.nodes[me];
        if bounds.joiner == Some(me) && self.directories.exclude_amnesia(bounds, me, node.stage) {
            node.has_lost_state = false;
        }
        let others = bounds.primaries(node.stage) & !bounds.known_dead(node.stage) & !(1 << me);
        node.recovery.take_if(|done| {
            is_subset(others, *done)
                || bounds.has(Defect::RecoversFromMajority) && bounds.is_quorum(node.stage, *done)
        });
    }

    fn restart(&mut self, bounds: &Bounds, me: usize) {
        self.nodes[me].memory = self.nodes[me].disk;
        if bounds.proposers.contains(&me) {
            self.proposers[bounds.index(me)] = Proposer::default();
        }
    }

    fn learn(&mut self, bounds: &Bounds, me: usize) {
        let node = &mut self.nodes[me];
        node.stage = match node.stage {
            Stage::Old => Stage::New,
            Stage::New => Stage::Complete,
            Stage::Complete | Stage::Retired => Stage::Retired,
        };
        let stage = node.stage;
        // A recovery may now skip an owner, whose round can have ended after the earlier exchanges.
        if stage == Stage::New && !bounds.has(Defect::RecoversUnfenced)
            || stage == Stage::Retired && !bounds.has(Defect::RecoveryOutlastsLayout)
        {
            node.recovery = node.recovery.map(|_| 0);
        }
        if stage == Stage::Retired {
            for other in bounds.nodes().filter(|node| !contains(bounds.dead, *node)) {
                self.nodes[other].stage = self.nodes[other].stage.max(Stage::Complete);
            }
        }
        if !bounds.proposers.contains(&me) {
            return;
        }
        let may_own = self.may_own(bounds, me);
        let proposer = &mut self.proposers[bounds.index(me)];
        proposer.sources = 0;
        if !may_own {
            *proposer = Proposer::default();
        } else if stage == Stage::New || !bounds.has(Defect::KeepsVotes) {
            proposer.round = None;
            proposer.has_ballot = false;
        }
    }
}

impl Bounds {
    /// The index of a proposer.
    fn index(&self, proposer: usize) -> usize {
        usize::from(proposer == self.proposers[1])
    }

    /// Each replica of the new layout copies from all others of the old one that are not dead.
    fn bootstrap_sources(&self, me: usize) -> Nodes {
        if contains(self.new.unwrap_or(0), me) {
            self.old & !self.dead & !(1 << me)
        } else {
            0
        }
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::new(self);
        for step in &self.script {
            let mut allowed = Vec::new();
            self.actions(&world, &mut allowed);
            if allowed.contains(step) {
                world.apply(self, *step);
            }
        }
        vec![world]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for me in self.proposers {
            if world.may_own(self, me) {
                world.proposer_steps(self, me, steps);
            }
        }
        for me in self.nodes() {
            world.replica_steps(self, me, steps);
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        next.apply(self, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(LINEARIZABLE, |_, world: &World| world.breach().is_none()),
            Property::sometimes(RESPONSES, |_, world: &World| world.has_second_responded),
        ]
    }
}

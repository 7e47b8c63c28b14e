//! Checks that of two acknowledged exclusive writes to one key, one has seen the other.
//!
//! Two owners run one write each. Any other write can only revoke permissions or spread data, and
//! two writes of the same owner are ordered by its local replica.
//!
//! There are no claims, recalls or timers. A replica may grant, revoke and restart at any time and
//! any number of times, which covers every timeout and every error of the failure detector. A
//! request may take effect at any time, repeatedly, or never. A write that stops making progress
//! has an unknown outcome.
//!
//! During a layout change, a write follows these rules:
//!
//! - It needs a permitted majority in each layout that was live at its start, even if that layout
//!   retires. In a layout that begins afterwards, any majority suffices.
//! - A former replica, which knows that its layout has retired, confirms a valid token without
//!   storing the write, if the owner knows the new layout. This counts only in the old layout.
//! - The write starts again if its pre-read ends under other live layouts than it began with.
//! - An owner that knows that it is declared dead acknowledges nothing.
//!
//! Reads use only one layout, so without the first rule, an owner that has read the old layout
//! could miss the write. The confirmation keeps a planned change from failing such a write. It
//! checks the token, because an owner that wrote before the change has revoked permissions only in
//! the old layout.

use stateright::{Model, Property};

/// The property that some write reaches its majorities only because a former replica confirms it.
pub const NEEDS_CONFIRMATION: &str = "needs confirmation";

/// The maximum number of nodes.
const NODES: usize = 5;

/// A set of nodes, one bit for each.
pub type Nodes = u8;

fn contains(nodes: Nodes, node: usize) -> bool {
    nodes & 1 << node != 0
}

fn each(nodes: Nodes) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| contains(nodes, *node))
}

fn is_majority(nodes: Nodes, layout: Nodes) -> bool {
    (nodes & layout).count_ones() > layout.count_ones() / 2
}

/// A rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A replica accepts a merge with a revoked token.
    UnfencedMerges,
    /// A replica responds to a pre-read with a revoked token.
    UnfencedReads,
    /// The requester chooses the token, so a late request makes a revoked token valid again.
    RequesterChoosesToken,
    /// A replica keeps its token when it grants its permission to another node.
    TokenSurvivesHolder,
    /// A restarted replica issues its earlier tokens again.
    TokensRepeatAfterRestart,
    /// A write also uses the permissions that arrive after its start.
    NoSnapshot,
    /// A pre-read counts replicas whose permission the write lacks.
    ReadCountsUnpermitted,
    /// A write counts replicas whose permission it lacks.
    WriteCountsUnpermitted,
    /// An owner grants its permission while its write is in flight.
    GrantsWhileWriting,
    /// A node that becomes the owner does not revoke its own permission.
    OwnerKeepsGrant,
    /// An owner skips the pre-read without any exchange.
    NoCatchUp,
    /// An exchange counts although it began before the latest permission.
    EarlyExchangeCounts,
    /// An owner keeps the permission of a replica that is down, and so needs no exchange with it.
    KeepsDownPeer,
    /// A write needs a majority only in the oldest live layout.
    WritesOldOnly,
    /// A write needs a majority only in the latest layout.
    WritesNewOnly,
    /// A write does not start again, and so needs no permissions in a layout that began during its
    /// pre-read.
    ExemptsUnappliedWrite,
    /// An owner acknowledges a write although it knows that it is declared dead.
    DeadOwnerAcknowledges,
    /// A write in flight stops needing a majority in a layout when that layout retires.
    RetirementShrinksQuorum,
    /// A former replica confirms a write without checking its token.
    UnfencedConfirmations,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The replicas in the first layout.
    pub old: Nodes,
    /// The replicas in the second layout. The layout changes only if they differ from `old`.
    pub new: Nodes,
    /// The nodes that the second layout declares dead. They continue to run.
    pub dead: Nodes,
    /// The coordinator of each write.
    pub owners: [usize; 2],
    /// The rule that is left out.
    pub without: Option<Defect>,
}

/// What a node knows about the layout change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Old,
    New,
    Complete,
    Retired,
}

/// The layouts that a node considers live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum LiveLayouts {
    #[default]
    Old,
    Both,
    New,
}

impl Stage {
    fn live_layouts(self) -> LiveLayouts {
        match self {
            Stage::Old => LiveLayouts::Old,
            Stage::New | Stage::Complete => LiveLayouts::Both,
            Stage::Retired => LiveLayouts::New,
        }
    }
}

/// An owner's token for one replica, compared with the current token of that replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Token {
    #[default]
    Missing,
    Current,
    Revoked,
    /// Invalid until the replica's next grant. Only for [`Defect::TokensRepeatAfterRestart`].
    Reusable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Waiting,
    Reading,
    /// The pre-read is complete or was skipped.
    Ready,
    Replicating,
    Acknowledged,
}

/// A write and the state of its owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Write {
    phase: Phase,
    /// The permissions of the owner. They become the write's snapshot when it starts.
    tokens: [Token; NODES],
    /// The replicas with which the owner has had an exchange since its latest permission.
    caught_up: Nodes,
    /// The replicas that have responded to the pre-read, or later to the merge.
    responded: Nodes,
    /// The replicas that store the write.
    stored_on: Nodes,
    has_seen_other: bool,
    /// The layouts that were live when the write started.
    layouts: LiveLayouts,
    /// Whether the bootstrap must copy the write, because a source had it when it was fenced.
    is_bootstrapped: bool,
}

impl Write {
    fn is_in_flight(&self) -> bool {
        !matches!(self.phase, Phase::Waiting | Phase::Acknowledged)
    }

    fn permitted_peers(&self) -> Nodes {
        (0..NODES)
            .filter(|node| self.tokens[*node] != Token::Missing)
            .fold(0, |all, node| all | 1 << node)
    }

    fn count_acknowledgement(&mut self, replica: usize) {
        self.responded |= 1 << replica;
        // Discarding a token that the write no longer needs saves states.
        if self.tokens[replica] == Token::Current {
            self.tokens[replica] = Token::Revoked;
        }
    }
}

/// The state of all nodes and writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    stages: [Stage; NODES],
    writes: [Write; 2],
}

impl World {
    /// Changes the state of all tokens of `replica` that are in the state `from`.
    fn replace_tokens(&mut self, replica: usize, from: Token, to: Token) {
        for write in &mut self.writes {
            if write.tokens[replica] == from {
                write.tokens[replica] = to;
            }
        }
    }

    fn revoke(&mut self, replica: usize) {
        self.replace_tokens(replica, Token::Current, Token::Revoked);
    }
}

/// A step. `write` is an index into [`Bounds::owners`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "all variants use the same two fields")]
pub enum Step {
    /// A replica grants its permission to the owner of a write.
    Grant { write: usize, replica: usize },
    /// A replica revokes its permission, or grants it to a third node.
    Revoke { replica: usize },
    /// A replica restarts with its disk.
    Restart { replica: usize },
    /// An owner considers a replica down, or returns its permission.
    Forget { write: usize, replica: usize },
    /// An owner runs an anti-entropy exchange with a replica.
    Exchange { write: usize, replica: usize },
    /// A write starts with a pre-read.
    Start { write: usize },
    /// A write starts without a pre-read.
    StartWithoutRead { write: usize },
    /// A replica responds to a pre-read.
    Read { write: usize, replica: usize },
    /// An owner discards a pre-read that began under other layouts, and all its permissions.
    StartAgain { write: usize },
    /// An owner applies its write to its local replica.
    Apply { write: usize },
    /// A replica stores a write.
    Merge { write: usize, replica: usize },
    /// A former replica acknowledges a write without storing it.
    Confirm { write: usize, replica: usize },
    /// An owner acknowledges its write to the client.
    Acknowledge { write: usize },
    /// A replica enters the next stage of the layout change.
    NextStage { replica: usize },
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn readers(&self, stage: Stage) -> Nodes {
        if stage < Stage::Complete {
            self.old
        } else {
            self.new
        }
    }

    /// The replicas in all live layouts.
    fn primaries(&self, stage: Stage) -> Nodes {
        match stage {
            Stage::Old => self.old,
            Stage::New | Stage::Complete => self.old | self.new,
            Stage::Retired => self.new,
        }
    }

    /// The replicas that are only in the old layout.
    fn leaving(&self) -> Nodes {
        self.old & !self.new
    }

    /// Whether a node in this stage sends requests to `replica`.
    fn contacts(&self, stage: Stage, replica: usize) -> bool {
        let dead = if stage == Stage::Old { 0 } else { self.dead };
        contains(self.primaries(stage) & !dead, replica)
    }

    fn is_writing(&self, world: &World, node: usize) -> bool {
        (0..2).any(|write| self.owners[write] == node && world.writes[write].is_in_flight())
    }

    /// Adds the steps that involve the owner of a write and another replica.
    fn peer_steps(&self, world: &World, write: usize, replica: usize, steps: &mut Vec<Step>) {
        let state = &world.writes[write];
        let owner_stage = world.stages[self.owners[write]];
        let stage = world.stages[replica];
        let token = state.tokens[replica];
        // An owner counts its own replica without a token, so it must not grant during a write.
        if !self.is_writing(world, replica) || self.has(Defect::GrantsWhileWriting) {
            steps.push(Step::Grant { write, replica });
        }
        let is_replica = contains(self.primaries(stage), replica);
        let is_fenced = owner_stage == Stage::Old && stage > Stage::Old;
        match state.phase {
            Phase::Waiting if token != Token::Missing => {
                steps.push(Step::Forget { write, replica });
                if is_replica && (owner_stage == Stage::Old) == (stage == Stage::Old) {
                    steps.push(Step::Exchange { write, replica });
                }
            }
            Phase::Reading => {
                let is_counted = match token {
                    Token::Missing => self.has(Defect::ReadCountsUnpermitted),
                    Token::Current => true,
                    Token::Revoked | Token::Reusable => self.has(Defect::UnfencedReads),
                };
                let is_served = owner_stage >= Stage::Complete || stage < Stage::Complete;
                if is_counted && is_served && contains(self.readers(owner_stage), replica) {
                    steps.push(Step::Read { write, replica });
                }
            }
            Phase::Replicating => {
                // A replica accepts a merge without a token like any plain write.
                let is_accepted = matches!(token, Token::Missing | Token::Current)
                    || self.has(Defect::UnfencedMerges);
                if is_accepted && is_replica && !is_fenced {
                    steps.push(Step::Merge { write, replica });
                }
            }
            _ => {}
        }
    }

    /// Whether a leaving replica confirms a write. The request may be late, so it does not matter
    /// whether the owner still contacts that replica.
    fn may_confirm(&self, world: &World, write: usize, replica: usize) -> bool {
        let state = &world.writes[write];
        let is_accepted =
            state.tokens[replica] == Token::Current || self.has(Defect::UnfencedConfirmations);
        state.phase == Phase::Replicating
            && is_accepted
            && world.stages[replica] == Stage::Retired
            && world.stages[self.owners[write]] > Stage::Old
    }

    /// Adds the steps that the owner of a write takes alone.
    fn owner_steps(&self, world: &World, write: usize, steps: &mut Vec<Step>) {
        let state = &world.writes[write];
        let owner = self.owners[write];
        let stage = world.stages[owner];
        match state.phase {
            Phase::Waiting if contains(self.readers(stage), owner) => {
                steps.push(Step::Start { write });
                if self.is_caught_up(state, stage) {
                    steps.push(Step::StartWithoutRead { write });
                }
            }
            Phase::Ready
                if state.layouts != stage.live_layouts()
                    && !self.has(Defect::ExemptsUnappliedWrite) =>
            {
                steps.push(Step::StartAgain { write });
            }
            Phase::Ready if contains(self.primaries(stage), owner) => {
                steps.push(Step::Apply { write });
            }
            Phase::Replicating if self.has_write_majorities(state, owner, stage) => {
                steps.push(Step::Acknowledge { write });
            }
            _ => {}
        }
    }

    /// Whether an owner may skip the pre-read. In the worst case, it considers every replica down
    /// whose permission it lacks. It needs no exchange with bootstrapping replicas.
    fn is_caught_up(&self, write: &Write, stage: Stage) -> bool {
        let mut required = write.permitted_peers();
        if stage == Stage::New {
            required &= self.old;
        }
        required & !write.caught_up == 0 || self.has(Defect::NoCatchUp)
    }

    fn has_write_majorities(&self, write: &Write, owner: usize, stage: Stage) -> bool {
        let knows_it_is_dead = contains(self.dead, owner) && stage > Stage::Old;
        if knows_it_is_dead && !self.has(Defect::DeadOwnerAcknowledges) {
            return false;
        }
        let mut permitted = write.responded;
        if !self.has(Defect::WriteCountsUnpermitted) {
            permitted &= write.permitted_peers() | 1 << owner;
        }
        let has_old = is_majority(permitted, self.old);
        let has_new = is_majority(permitted, self.new);
        match stage {
            Stage::Old => has_old,
            Stage::Retired if self.has(Defect::RetirementShrinksQuorum) => has_new,
            _ if write.layouts == LiveLayouts::New => has_new,
            _ if self.has(Defect::WritesOldOnly) => has_old,
            _ if self.has(Defect::WritesNewOnly) => has_new,
            // The new replicas copy the write from its owner, so it needs no permissions there.
            _ if write.layouts == LiveLayouts::Old => {
                has_old && is_majority(write.responded, self.new)
            }
            _ => has_old && has_new,
        }
    }

    /// Whether a write has its majorities, but not among the replicas that store it.
    fn needs_confirmation(&self, world: &World, write: usize) -> bool {
        let state = &world.writes[write];
        let owner = self.owners[write];
        let stage = world.stages[owner];
        let unconfirmed = Write {
            responded: state.responded & state.stored_on,
            ..*state
        };
        state.phase == Phase::Replicating
            && self.has_write_majorities(state, owner, stage)
            && !self.has_write_majorities(&unconfirmed, owner, stage)
    }

    fn will_see_other(&self, world: &World, write: usize) -> bool {
        let state = &world.writes[write];
        let has_local_copy = contains(world.writes[1 - write].stored_on, self.owners[write]);
        match state.phase {
            // The pre-read may still restart in the new layout.
            Phase::Waiting | Phase::Reading => has_local_copy,
            Phase::Ready => has_local_copy || state.has_seen_other,
            Phase::Replicating | Phase::Acknowledged => state.has_seen_other,
        }
    }

    /// Whether a write would be acknowledged if it reached all replicas that still accept it.
    fn can_succeed(&self, world: &World, write: usize) -> bool {
        let mut best = world.writes[write];
        let ignores_revocations = matches!(
            self.without,
            Some(Defect::UnfencedMerges | Defect::RequesterChoosesToken | Defect::NoSnapshot)
        );
        if !best.is_in_flight() || ignores_revocations {
            return true;
        }
        let owner = self.owners[write];
        let stage = world.stages[owner];
        if best.phase != Phase::Replicating {
            best.responded = 0;
        }
        for node in 0..NODES {
            if best.tokens[node] != Token::Revoked {
                best.responded |= 1 << node;
            }
        }
        if self.has(Defect::UnfencedConfirmations) {
            best.responded |= self.leaving();
        }
        self.has_write_majorities(&best, owner, stage)
            || self.has_write_majorities(&best, owner, Stage::Retired)
    }

    fn grant(&self, world: &mut World, write: usize, replica: usize) {
        let is_holder = world.writes[write].tokens[replica] == Token::Current;
        if !is_holder && !self.has(Defect::TokenSurvivesHolder) {
            world.revoke(replica);
        }
        world.replace_tokens(replica, Token::Reusable, Token::Current);
        let state = &mut world.writes[write];
        let is_repeated = state.tokens[replica] == Token::Revoked;
        if state.phase == Phase::Waiting
            || self.has(Defect::NoSnapshot)
            || (is_repeated && self.has(Defect::RequesterChoosesToken))
        {
            state.tokens[replica] = Token::Current;
        }
        if !self.has(Defect::EarlyExchangeCounts) {
            state.caught_up = 0;
        }
    }

    fn restart(&self, world: &mut World, replica: usize) {
        if self.has(Defect::TokensRepeatAfterRestart) {
            world.replace_tokens(replica, Token::Current, Token::Reusable);
        }
        world.revoke(replica);
        for (write, owner) in world.writes.iter_mut().zip(self.owners) {
            if owner == replica && write.phase == Phase::Waiting {
                *write = Write::default();
            }
        }
    }

    fn start(&self, world: &mut World, write: usize, phase: Phase) {
        let owner = self.owners[write];
        if !self.has(Defect::OwnerKeepsGrant) {
            world.revoke(owner);
        }
        let state = &mut world.writes[write];
        state.phase = phase;
        state.caught_up = 0;
        state.layouts = world.stages[owner].live_layouts();
        if phase == Phase::Reading {
            self.read(world, write, owner);
        }
    }

    fn read(&self, world: &mut World, write: usize, replica: usize) {
        let readers = self.readers(world.stages[self.owners[write]]);
        let has_other = contains(world.writes[1 - write].stored_on, replica);
        let state = &mut world.writes[write];
        state.has_seen_other |= has_other;
        state.responded |= 1 << replica;
        if is_majority(state.responded, readers) {
            state.phase = Phase::Ready;
            state.responded = 0;
        }
    }

    fn apply(&self, world: &mut World, write: usize) {
        let owner = self.owners[write];
        let has_other = contains(world.writes[1 - write].stored_on, owner);
        let state = &mut world.writes[write];
        state.has_seen_other |= has_other;
        state.phase = Phase::Replicating;
        state.stored_on = 1 << owner;
        state.responded = 1 << owner;
    }

    /// Whether a replica may enter the next stage. It waits for all nodes except dead ones.
    fn may_advance(&self, world: &World, replica: usize) -> bool {
        let stage = world.stages[replica];
        let mut living = each((self.old | self.new) & !self.dead);
        self.old != self.new
            && stage < Stage::Retired
            && living.all(|node| world.stages[node] >= stage)
    }

    fn advance(&self, world: &mut World, replica: usize) {
        let stage = match world.stages[replica] {
            Stage::Old => Stage::New,
            Stage::New => Stage::Complete,
            Stage::Complete | Stage::Retired => Stage::Retired,
        };
        world.stages[replica] = stage;
        let is_source = contains(self.old & !self.dead, replica);
        for (index, owner) in self.owners.into_iter().enumerate() {
            let write = &mut world.writes[index];
            if stage == Stage::New && is_source {
                write.is_bootstrapped |= contains(write.stored_on, replica);
            }
            if stage == Stage::Complete && write.is_bootstrapped {
                write.stored_on |= self.new;
            }
            // A pre-read restarts when its coordinator switches to the new layout.
            if stage == Stage::Complete && owner == replica && write.phase == Phase::Reading {
                write.responded = 0;
                write.has_seen_other = false;
                self.read(world, index, owner);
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
        for (write, owner) in self.owners.into_iter().enumerate() {
            if world.writes[write].phase == Phase::Acknowledged {
                continue;
            }
            self.owner_steps(world, write, steps);
            for replica in 0..NODES {
                if replica != owner && self.contacts(world.stages[owner], replica) {
                    self.peer_steps(world, write, replica, steps);
                }
            }
            for replica in each(self.leaving()) {
                if self.may_confirm(world, write, replica) {
                    steps.push(Step::Confirm { write, replica });
                }
            }
        }
        for replica in each(self.old | self.new) {
            steps.push(Step::Revoke { replica });
            // A restart during a write leaves its outcome unknown, which exempts it from the claim.
            if !self.is_writing(world, replica) {
                steps.push(Step::Restart { replica });
            }
            if self.may_advance(world, replica) {
                steps.push(Step::NextStage { replica });
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        match step {
            Step::Grant { write, replica } => self.grant(&mut next, write, replica),
            Step::Revoke { replica } => next.revoke(replica),
            Step::Restart { replica } => self.restart(&mut next, replica),
            Step::Forget { write, replica } if self.has(Defect::KeepsDownPeer) => {
                next.writes[write].caught_up |= 1 << replica;
            }
            Step::Forget { write, replica } => {
                next.writes[write].tokens[replica] = Token::Missing;
                next.writes[write].caught_up &= !(1 << replica);
            }
            Step::Exchange { write, replica } => {
                next.writes[write].caught_up |= 1 << replica;
                let other = &mut next.writes[1 - write];
                if contains(other.stored_on, replica) {
                    other.stored_on |= 1 << self.owners[write];
                }
            }
            Step::Start { write } => self.start(&mut next, write, Phase::Reading),
            Step::StartWithoutRead { write } => self.start(&mut next, write, Phase::Ready),
            Step::Read { write, replica } => self.read(&mut next, write, replica),
            Step::StartAgain { write } => next.writes[write] = Write::default(),
            Step::Apply { write } => self.apply(&mut next, write),
            Step::Merge { write, replica } => {
                next.writes[write].stored_on |= 1 << replica;
                next.writes[write].count_acknowledgement(replica);
            }
            Step::Confirm { write, replica } => next.writes[write].count_acknowledgement(replica),
            Step::Acknowledge { write } => {
                let state = &mut next.writes[write];
                state.phase = Phase::Acknowledged;
                state.tokens = Default::default();
                state.responded = 0;
                state.layouts = LiveLayouts::default();
            }
            Step::NextStage { replica } => self.advance(&mut next, replica),
        }
        (next != *world).then_some(next)
    }

    /// Leaves out the states from which the claim can no longer fail. A write that would start
    /// again is no exception, because the same run is possible without its first attempt.
    fn within_boundary(&self, world: &World) -> bool {
        (0..2).all(|write| !self.will_see_other(world, write) && self.can_succeed(world, write))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::always("judged", |_, world: &World| {
            let is_harmless =
                |write: &Write| write.phase != Phase::Acknowledged || write.has_seen_other;
            world.writes.iter().any(is_harmless)
        })];
        // The checker stops at a counter-example only if no other property is still open.
        if self.without.is_none() {
            properties.push(Property::sometimes(
                NEEDS_CONFIRMATION,
                |bounds: &Bounds, world| {
                    (0..2).any(|write| bounds.needs_confirmation(world, write))
                },
            ));
        }
        properties
    }
}

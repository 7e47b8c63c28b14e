//! The bounds of an exploration, and the steps that the model checker may take within them.

use stateright::{Model, Property};

use crate::invariants::{Violation, check_invariants};
use crate::replica::{Dots, Peers, Replica};
use crate::rules::Rules;
use crate::world::{
    Fault, MAX_WRITES, MissingValueCheck, PendingExchange, REPLICAS, Round, World, WriteKind,
};

/// The contexts that clients send with their writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContextPolicy {
    /// The live dots that an intact replica has now.
    Fresh,
    /// Any set of dots, however old.
    Any,
}

/// The operations that take several steps, so that other steps can happen in between. All other
/// operations happen in one step, with the replicas that can be reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterleavingOptions {
    /// Exchanges.
    pub exchanges: bool,
    /// Missing-value checks.
    pub checks: bool,
    /// The first phase of tombstone garbage collection. The second phase always takes several
    /// steps.
    pub rounds: bool,
}

/// The bounds of one exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The maximum number of client writes, up to [`MAX_WRITES`].
    pub writes: usize,
    /// The maximum number of puts among them.
    pub puts: u32,
    /// The faults that may happen.
    pub faults: Vec<Fault>,
    /// The maximum number of faults in one run.
    pub faults_max: u32,
    /// How often replicas may be moved to another node in one run.
    pub moves: u8,
    /// The contexts that clients send.
    pub contexts: ContextPolicy,
    /// The operations that take several steps.
    pub interleaved: InterleavingOptions,
    /// Whether any put may find its tombstones too large for a self-contained record.
    pub large_tombstones: bool,
    /// The maximum number of read repairs in one run.
    pub repairs: u8,
    /// The rules of the protocol.
    pub rules: Rules,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A client sends a put or a delete with `context` to a coordinator.
    Write {
        /// The coordinator.
        at: usize,
        /// The kind of the write.
        kind: WriteKind,
        /// The dots that the write removes.
        context: Dots,
    },
    /// The message of a write arrives at a replica.
    Deliver {
        /// The write.
        write: usize,
        /// The replica.
        at: usize,
    },
    /// A hint with this write arrives at a replica.
    Hint {
        /// The write.
        write: usize,
        /// The replica.
        at: usize,
    },
    /// A whole anti-entropy exchange.
    Exchange {
        /// The replica that starts the exchange.
        by: usize,
        /// Its peer.
        with: usize,
    },
    /// An exchange starts.
    Begin {
        /// The replica that starts the exchange.
        by: usize,
        /// Its peer.
        with: usize,
    },
    /// The exchange ends.
    Finish,
    /// A whole missing-value check.
    Check {
        /// The replica that lacks the dot and runs the check.
        by: usize,
        /// The dot.
        dot: Dots,
        /// The responding replicas.
        heard: Peers,
    },
    /// A missing-value check starts.
    BeginCheck {
        /// The replica that lacks the dot and runs the check.
        by: usize,
        /// The dot.
        dot: Dots,
    },
    /// A replica responds to the check.
    Respond {
        /// The replica.
        at: usize,
    },
    /// The check ends.
    Conclude,
    /// The whole first phase of tombstone garbage collection.
    Round {
        /// The collector.
        at: usize,
    },
    /// The first phase of tombstone garbage collection starts.
    BeginRound {
        /// The collector.
        at: usize,
    },
    /// The collector asks a replica to confirm.
    RequestConfirmation {
        /// The replica.
        at: usize,
    },
    /// Second phase: a replica purges the tombstones.
    Purge {
        /// The replica.
        at: usize,
    },
    /// A read sends a repair.
    Read {
        /// The replica that the read repairs.
        target: usize,
        /// The replicas that respond to the read.
        heard: Peers,
    },
    /// The read repair arrives.
    Repair,
    /// The directory of a replica is copied.
    Copy {
        /// The replica.
        at: usize,
    },
    /// The copy replaces the directory.
    Rollback,
    /// From now on, this replica's changes are not synced until it acknowledges something.
    Unsynced {
        /// The replica.
        at: usize,
    },
    /// A replica crashes and restarts.
    Crash {
        /// The replica.
        at: usize,
    },
    /// A replica loses its record.
    LoseRecord {
        /// The replica.
        at: usize,
    },
    /// A replica is opened with an empty directory.
    Replace {
        /// The replica.
        at: usize,
    },
    /// A replica moves to another node.
    Move {
        /// The replica.
        at: usize,
    },
}

/// All pairs of replicas, in both orders.
const PAIRS: [(usize, usize); 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];

impl Bounds {
    /// Two writes, any one fault, up-to-date contexts, and every operation in one step.
    #[must_use]
    pub fn small() -> Self {
        Bounds {
            writes: 2,
            puts: 2,
            faults: Fault::ALL.to_vec(),
            faults_max: 1,
            moves: 0,
            contexts: ContextPolicy::Fresh,
            interleaved: InterleavingOptions::default(),
            large_tombstones: false,
            repairs: 0,
            rules: Rules::default(),
        }
    }

    /// Whether this fault may still happen.
    fn may(&self, world: &World, fault: Fault) -> bool {
        let is_left = world.past_faults.count_ones() < self.faults_max;
        is_left && self.faults.contains(&fault) && world.past_faults & fault.bit() == 0
    }

    fn contexts(&self, world: &World) -> Vec<Dots> {
        let generated = world.generated();
        let shown = |c: &Dots| match self.contexts {
            ContextPolicy::Any => c & !generated == 0,
            ContextPolicy::Fresh => world
                .replicas
                .iter()
                .any(|r| r.intact() && r.record.live == *c),
        };
        (1..1 << MAX_WRITES).filter(shown).collect()
    }

    /// Checks a state, as [`check_invariants`] does.
    ///
    /// # Errors
    /// The invariant that the state violates.
    pub fn check_invariants(&self, world: &World) -> Result<(), Violation> {
        check_invariants(world, self.rules)
    }

    /// Applies a step to `world`. Returns false if the step is not possible.
    #[must_use]
    pub fn take(&self, world: &mut World, step: Step) -> bool {
        let rules = self.rules;
        match step {
            Step::Move { at } => {
                if !world.move_replica(at, rules) {
                    return false;
                }
            }
            Step::Write { at, kind, context } => world.write(at, kind, context, rules),
            Step::Deliver { write, at } => world.deliver(write, at, rules),
            Step::Hint { write, at } => world.hint(write, at, rules),
            Step::Exchange { by, with } => {
                let begun = world.begin(by, with);
                world.finish(begun, rules);
            }
            Step::Begin { by, with } => world.begun = Some(world.begin(by, with)),
            Step::Finish => {
                if let Some(begun) = world.begun.take() {
                    world.finish(begun, rules);
                }
            }
            Step::Check { by, dot, heard } => {
                world.begin_check(by, dot);
                for at in (0..REPLICAS).filter(|r| heard & 1 << r != 0) {
                    world.respond(at, rules);
                }
                world.conclude(rules);
            }
            Step::BeginCheck { by, dot } => world.begin_check(by, dot),
            Step::Respond { at } => world.respond(at, rules),
            Step::Conclude => world.conclude(rules),
            Step::Round { at } => {
                world.begin_round(at, rules);
                while let Some(next) = world.to_ask(rules).first() {
                    world.request_confirmation(*next, rules);
                }
            }
            Step::BeginRound { at } => world.begin_round(at, rules),
            Step::RequestConfirmation { at } => world.request_confirmation(at, rules),
            Step::Purge { at } => world.purge(at),
            Step::Read { target, heard } => {
                if !world.read(target, heard, rules) {
                    return false;
                }
            }
            Step::Repair => world.deliver_repair(rules),
            Step::Copy { at } => world.copy = Some((at as u8, world.replicas[at])),
            Step::Rollback => {
                if let Some((at, replica)) = world.copy.take() {
                    world.set_back(usize::from(at), replica, Fault::Rollback, rules);
                }
            }
            Step::Unsynced { at } => world.synced = Some((at as u8, world.replicas[at])),
            Step::Crash { at } => world.crash(at, rules),
            Step::LoseRecord { at } => world.lose_record(at),
            Step::Replace { at } => {
                world.set_back(at, Replica::default(), Fault::Replacement, rules);
            }
        }
        world.normalize();
        if !self.may(world, Fault::LateHint) {
            world.clear_delivered_messages();
        }
        if self.faults.iter().filter(|f| f.destroys_data()).count() < 2 || self.faults_max < 2 {
            world.clear_recorded_removals();
        }
        true
    }

    fn interactions(&self, world: &World, steps: &mut Vec<Step>) {
        match (self.interleaved.exchanges, world.begun) {
            (true, None) => steps.extend(PAIRS.map(|(by, with)| Step::Begin { by, with })),
            (true, Some(_)) => steps.push(Step::Finish),
            (false, _) => steps.extend(PAIRS.map(|(by, with)| Step::Exchange { by, with })),
        }
        match (self.interleaved.checks, world.check) {
            (true, None) => {
                let all = world.missing_values().into_iter();
                steps.extend(all.map(|(by, dot)| Step::BeginCheck { by, dot }));
            }
            (true, Some(check)) => {
                let silent = (0..REPLICAS).filter(|r| check.responses[*r].is_none());
                steps.extend(silent.map(|at| Step::Respond { at }));
                steps.push(Step::Conclude);
            }
            (false, _) => {
                for (by, dot) in world.missing_values() {
                    let polls = (0..1 << REPLICAS).filter(|heard| heard & 1 << by != 0);
                    steps.extend(polls.map(|heard| Step::Check { by, dot, heard }));
                }
            }
        }
        for at in 0..REPLICAS {
            if world.round.is_none() && world.replicas[at].record.indexed_tombstones() != 0 {
                steps.push(if self.interleaved.rounds {
                    Step::BeginRound { at }
                } else {
                    Step::Round { at }
                });
            }
            if world.purging.1 & 1 << at != 0 {
                steps.push(Step::Purge { at });
            }
        }
        steps.extend(
            world
                .to_ask(self.rules)
                .into_iter()
                .map(|at| Step::RequestConfirmation { at }),
        );
    }

    fn writes(&self, world: &World, steps: &mut Vec<Step>) {
        if usize::from(world.issued) >= self.writes {
            return;
        }
        let contexts = self.contexts(world);
        let may_put = world.generated().count_ones() < self.puts;
        for at in 0..REPLICAS {
            for &context in [0].iter().chain(&contexts) {
                let write = |kind| Step::Write { at, kind, context };
                if may_put {
                    steps.push(write(WriteKind::Put));
                    steps.extend(self.large_tombstones.then(|| write(WriteKind::LargePut)));
                }
                if context != 0 {
                    steps.push(write(WriteKind::Delete));
                }
            }
        }
    }

    fn read_repairs(&self, world: &World, steps: &mut Vec<Step>) {
        if world.repair.is_some() {
            steps.push(Step::Repair);
        } else if world.repairs < self.repairs {
            for target in 0..REPLICAS {
                let quorums = (0..1 << REPLICAS).filter(|heard| heard & 1 << target != 0);
                steps.extend(quorums.map(|heard| Step::Read { target, heard }));
            }
        }
    }

    fn faults(&self, world: &World, steps: &mut Vec<Step>) {
        if world.issued == 0 {
            return;
        }
        for at in 0..REPLICAS {
            if self.may(world, Fault::Rollback) && world.copy.is_none() {
                steps.push(Step::Copy { at });
            }
            if self.may(world, Fault::Crash) {
                steps.push(Step::Crash { at });
                if world.synced.is_none() {
                    steps.push(Step::Unsynced { at });
                }
            }
            if self.may(world, Fault::RecordLoss) {
                steps.push(Step::LoseRecord { at });
            }
            if self.may(world, Fault::Replacement) {
                steps.push(Step::Replace { at });
            }
        }
        if world.moves < self.moves {
            steps.extend((0..REPLICAS).map(|at| Step::Move { at }));
        }
        if world.copy.is_some() && self.may(world, Fault::Rollback) {
            steps.push(Step::Rollback);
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
        self.writes(world, steps);
        for write in 0..usize::from(world.issued) {
            for at in 0..REPLICAS {
                if world.writes[write].pending & 1 << at != 0 {
                    steps.push(Step::Deliver { write, at });
                } else if self.may(world, Fault::LateHint) {
                    steps.push(Step::Hint { write, at });
                }
            }
        }
        self.interactions(world, steps);
        self.read_repairs(world, steps);
        self.faults(world, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        if !self.take(&mut next, step) {
            return None;
        }
        // Replicas are renumbered after each step. So print a trace together with the states
        // between its steps.
        Some(representative(&next)).filter(|next| next != world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(
            "judged",
            |bounds: &Bounds, world: &World| bounds.check_invariants(world).is_ok(),
        )]
    }
}

/// The canonical form of a world. Worlds that differ only in the numbers of their replicas have the
/// same one. It is the least of those worlds whose replicas are sorted.
#[must_use]
pub fn representative(world: &World) -> World {
    const NAMINGS: [[usize; 3]; 6] = [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ];
    // The replica's own state, without the numbers of other replicas.
    let key = |r: &Replica| {
        let met = r.recovering.map(u8::count_ones);
        (r.record, r.own, r.adopted, met, r.recorded_removals)
    };
    let keys = world.replicas.each_ref().map(key);
    let ascends = |to: &[usize; 3]| {
        (0..REPLICAS).all(|x| (0..REPLICAS).all(|y| to[x] > to[y] || keys[x] <= keys[y]))
    };
    let named = NAMINGS
        .iter()
        .filter(|to| ascends(to))
        .map(|to| renamed(world, *to));
    named.min().unwrap_or_else(|| world.clone())
}

/// The same world, in which replica *i* has the number `to[i]`.
fn renamed(world: &World, to: [usize; 3]) -> World {
    let name = |r: u8| to[usize::from(r)] as u8;
    let peers = |set: Peers| {
        let members = (0..REPLICAS).filter(|r| set & 1 << r != 0);
        members.fold(0, |all, r| all | 1 << to[r])
    };
    let replica = |r: &Replica| Replica {
        recovering: r.recovering.map(peers),
        ..*r
    };
    let mut next = world.clone();
    for (r, old) in world.replicas.iter().enumerate() {
        next.replicas[to[r]] = replica(old);
    }
    for (r, generated) in world.generated_by.iter().enumerate() {
        next.generated_by[to[r]] = *generated;
    }
    for write in &mut next.writes {
        write.pending = peers(write.pending);
        if write.open {
            write.coordinator = name(write.coordinator);
        }
    }
    next.copy = world.copy.map(|(at, old)| (name(at), replica(&old)));
    next.synced = world.synced.map(|(at, old)| (name(at), replica(&old)));
    next.repair = world.repair.map(|(at, record)| (name(at), record));
    next.purging.1 = peers(world.purging.1);
    next.round = world.round.map(|round| Round {
        collector: name(round.collector),
        confirmed: peers(round.confirmed),
        ..round
    });
    next.begun = world.begun.map(|begun| PendingExchange {
        by: name(begun.by),
        with: name(begun.with),
        ..begun
    });
    next.check = world.check.map(|check| {
        let mut responses = [None; REPLICAS];
        for (r, status) in check.responses.iter().enumerate() {
            responses[to[r]] = *status;
        }
        MissingValueCheck {
            by: name(check.by),
            responses,
            ..check
        }
    });
    next
}

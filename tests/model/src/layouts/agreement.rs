//! How the next layout is chosen: a write-once register, decided by a majority of the current
//! layout's nodes (Paxos).
//!
//! Two operators each propose a layout, and never use a ballot twice. A ballot has two phases. In
//! the first, a majority of the nodes promises to ignore lower ballots, and reports the value that
//! each has accepted in its highest ballot. In the second, a majority accepts the reported value
//! with the highest ballot. If no node has reported one, the majority accepts the operator's own
//! value. Messages can be lost, delayed and duplicated: any node may take a step at any time, or
//! never.
//!
//! Some nodes may fail permanently at some moment. If no majority is left then, an operator may
//! force a layout. In both phases of a forced ballot all remaining nodes take part. If only failed
//! nodes know that a value was chosen, the others cannot learn it.

use stateright::{Model, Property};

/// The maximum number of nodes in the current layout.
pub const NODES_MAX: usize = 4;

/// A rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// An operator proposes its own layout even if nodes have accepted another one.
    OwnProposal,
    /// The operator takes an accepted value of any ballot, not that of the highest one.
    AnyAccepted,
    /// A node accepts in a ballot below its promise.
    PromiseIgnored,
    /// One node is enough instead of a majority.
    NoMajority,
    /// One of the remaining nodes is enough to force a layout.
    ForcedByOne,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The number of nodes.
    pub nodes: usize,
    /// The ballots in ascending order: which operator, 0 or 1, proposes in each.
    pub rounds: Vec<u8>,
    /// The nodes that fail permanently at some moment, as a bit set.
    pub mortal: u8,
    /// The ballots in which a layout is forced after that moment, as a bit set.
    pub forced: u8,
    /// The rule that is left out.
    pub without: Option<Defect>,
}

/// A node's durable state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Acceptor {
    /// The highest ballot that the node has promised or accepted; 0 if there is none.
    promised: u8,
    /// The highest ballot in which the node has accepted a value, and the value.
    accepted: Option<(u8, u8)>,
}

/// The state of an operator's ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Round {
    /// The nodes that have promised, as a bit set.
    promises: u8,
    /// The reported value that the operator has to propose, with its ballot.
    highest: Option<(u8, u8)>,
    /// The proposed value, once the second phase has started.
    asks: Option<u8>,
    /// The nodes that have accepted, as a bit set.
    accepts: u8,
}

/// The state of all nodes and ballots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    nodes: [Acceptor; NODES_MAX],
    rounds: Vec<Round>,
    /// Whether the mortal nodes have failed.
    has_lost: bool,
}

/// A step. Ballots are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The mortal nodes fail permanently.
    Lose,
    /// A node promises.
    Promise {
        /// The ballot.
        round: u8,
        /// The node.
        node: usize,
    },
    /// The operator has enough promises, and asks the nodes to accept a value.
    Propose {
        /// The ballot.
        round: u8,
    },
    /// A node accepts.
    Accept {
        /// The ballot.
        round: u8,
        /// The node.
        node: usize,
    },
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn is_forced(&self, round: usize) -> bool {
        self.forced & 1 << round != 0
    }

    /// Whether enough nodes take part in a phase of a ballot.
    fn are_enough(&self, round: usize, nodes: u8) -> bool {
        let left = ((1 << self.nodes) - 1) & !self.mortal;
        let needed = match (self.is_forced(round), self.without) {
            (true, Some(Defect::ForcedByOne)) | (false, Some(Defect::NoMajority)) => 1,
            (true, _) => return nodes & left == left,
            (false, _) => self.nodes as u32 / 2 + 1,
        };
        nodes.count_ones() >= needed
    }

    /// The layouts that enough nodes have accepted in a ballot, if at least one remaining node is
    /// among them.
    fn chosen(&self, world: &World) -> Vec<u8> {
        let rounds = world.rounds.iter().enumerate();
        let chosen = rounds.filter(|(at, round)| {
            round.accepts & !self.mortal != 0 && self.are_enough(*at, round.accepts)
        });
        chosen.filter_map(|(_, round)| round.asks).collect()
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            nodes: Default::default(),
            rounds: vec![Round::default(); self.rounds.len()],
            has_lost: false,
        }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        if self.mortal != 0 && !world.has_lost {
            steps.push(Step::Lose);
        }
        for (at, round) in world.rounds.iter().enumerate() {
            if self.is_forced(at) && !world.has_lost {
                continue;
            }
            let number = at as u8 + 1;
            for (node, acceptor) in world.nodes.iter().enumerate().take(self.nodes) {
                let bit = 1 << node;
                if world.has_lost && self.mortal & bit != 0 {
                    continue;
                }
                if round.asks.is_none() && round.promises & bit == 0 && acceptor.promised < number {
                    steps.push(Step::Promise {
                        round: number,
                        node,
                    });
                }
                let may = acceptor.promised <= number || self.has(Defect::PromiseIgnored);
                if round.asks.is_some() && round.accepts & bit == 0 && may {
                    steps.push(Step::Accept {
                        round: number,
                        node,
                    });
                }
            }
            if round.asks.is_none() && self.are_enough(at, round.promises) {
                steps.push(Step::Propose { round: number });
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut world = world.clone();
        match step {
            Step::Lose => world.has_lost = true,
            Step::Promise { round, node } => {
                let acceptor = &mut world.nodes[node];
                acceptor.promised = round;
                let known = acceptor.accepted;
                let at = &mut world.rounds[usize::from(round) - 1];
                at.promises |= 1 << node;
                let takes = match (at.highest, known) {
                    (Some((highest, _)), Some((other, _))) => {
                        if self.has(Defect::AnyAccepted) {
                            other < highest
                        } else {
                            other > highest
                        }
                    }
                    (None, Some(_)) => true,
                    (_, None) => false,
                };
                if takes {
                    at.highest = known;
                }
            }
            Step::Propose { round } => {
                let own = self.rounds[usize::from(round) - 1];
                let at = &mut world.rounds[usize::from(round) - 1];
                at.asks = Some(match at.highest {
                    Some((_, value)) if !self.has(Defect::OwnProposal) => value,
                    _ => own,
                });
            }
            Step::Accept { round, node } => {
                let at = &mut world.rounds[usize::from(round) - 1];
                at.accepts |= 1 << node;
                let value = at.asks?;
                let acceptor = &mut world.nodes[node];
                acceptor.promised = acceptor.promised.max(round);
                if acceptor.accepted.is_none_or(|(known, _)| known <= round) {
                    acceptor.accepted = Some((round, value));
                }
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(
            "judged",
            |bounds: &Bounds, world: &World| {
                let chosen = bounds.chosen(world);
                chosen.iter().all(|layout| *layout == chosen[0])
            },
        )]
    }
}

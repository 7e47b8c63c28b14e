//! The change from one layout to the next: which replicas take writes, which respond to reads, and
//! when the old layout is retired. Another change may start before that.
//!
//! There are at most five nodes, and each layout assigns the key to some of them. Quorums are
//! majorities. The sequence of layouts is given. The model checker tries every time at which a
//! layout may be chosen, and at which a node may learn of it. A node may learn a fact about another
//! node as soon as it is true, which is more than any gossip protocol can do.
//!
//! A layout may declare nodes dead. Such nodes may in fact continue to run, and may or may not
//! learn of the layout. In other runs, so many nodes really fail that no majority is left, and the
//! next layout is forced. Then neither the data on the remaining nodes nor any later write may be
//! lost.
//!
//! The model has no regions: its quorums are majorities of all replicas.

use stateright::{Model, Property};

/// The number of nodes.
pub const NODES: usize = 5;
/// The maximum number of layouts.
pub const LAYOUTS: usize = 3;
/// A set of nodes, one bit for each.
pub type Nodes = u8;

fn has(nodes: Nodes, node: usize) -> bool {
    nodes & 1 << node != 0
}

/// How many of a layout's replicas a write or a strict read needs.
fn quorum(layout: Nodes) -> u32 {
    layout.count_ones() / 2 + 1
}

fn each(nodes: Nodes) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| has(nodes, *node))
}

/// A rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A replica that knows a newer layout accepts writes from coordinators that do not know it.
    ///
    /// Failure: The new replicas have copied their data. Then a write that uses only the old layout
    /// reaches two of the old replicas.
    UnfencedWrites,
    /// An exchange counts although its source does not know the new layout.
    UnfencedSources,
    /// One source is enough to bootstrap a replica.
    ///
    /// Failure: It is copied from only one node, which lacks the write.
    OneSource,
    /// A node that was in the previous layout counts as bootstrapped.
    ///
    /// Failure: Five replicas become three. Of these, only one has a write that three of the five
    /// had acknowledged.
    KeptCountsAsBootstrapped,
    /// Reads use the new layout at once.
    ReadsNewAtOnce,
    /// A write uses only the new layout as soon as its coordinator knows it.
    ///
    /// Failure: Coordinators that still read by the old layout miss the write.
    WritesNewAtOnce,
    /// A write uses only the old layout until that is retired.
    ///
    /// Failure: After the data was copied, a write reaches only two of the old replicas.
    WritesOldOnly,
    /// The old layout is retired once all nodes are bootstrapped, even if other nodes do not know
    /// that.
    ///
    /// Failure: A node that does not know that the change is complete reads by the old layout.
    RetiredWhenBootstrapped,
    /// The old layout is retired once all nodes of the new layout know that they are bootstrapped.
    RetiredWhenNewKnow,
    /// A node that knows that all are bootstrapped still responds to reads of the old layout until
    /// it knows that the old layout is retired.
    ///
    /// Failure: A node is declared dead and hears nothing of the change. It reads by the old
    /// layout, together with a node that does not know yet that this layout is retired.
    OldReadsUntilRetired,
    /// If no majority is left, one replica is enough.
    ///
    /// Failure: Three of five replicas are lost. One of them had accepted a write together with a
    /// remaining one. A read asks only the other remaining one.
    OneLeftIsEnough,
    /// If no majority is left, nodes that were declared dead count as well.
    ///
    /// Failure: One of two replicas is declared dead, but still runs. Only this one acknowledges a
    /// write.
    DeadResponse,
    /// Reads use the old layout even if none of its nodes is left.
    NobodyIsRead,
    /// A write needs no quorum in a layout that was superseded before it was complete.
    ///
    /// Failure: A node knows that this layout is complete, reads by it, and misses later writes.
    OvertakenTakesNothing,
    /// A replica that leaves accepts writes that name a layout which it does not know.
    ///
    /// Failure: It accepts a write and deletes it. Then it becomes a replica again, without the
    /// write.
    LeaversTakeAll,
    /// A2: all layouts have the quorum size of the first one.
    OldQuorumSize,
    /// A2: all layouts have the quorum size of the last one.
    NewQuorumSize,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The replicas of the key in each layout.
    pub layouts: Vec<Nodes>,
    /// The nodes that each layout declares dead. They may be alive, and may or may not learn of it.
    pub dead: Vec<Nodes>,
    /// The nodes that fail at some moment before the last layout is chosen. The last layout is
    /// forced and declares them dead.
    pub gone: Nodes,
    /// The maximum number of writes.
    pub writes: usize,
    /// The rule that is left out.
    pub without: Option<Defect>,
}

/// The layouts that a node knows, by their numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayoutView {
    /// The oldest live layout: all earlier ones are retired.
    current: u8,
    /// The latest layout whose nodes are all bootstrapped.
    complete: u8,
    /// The latest layout. The node is fenced against writes that name only earlier ones.
    newest: u8,
}

/// A write, and the range of layouts that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    current: u8,
    newest: u8,
    /// The replicas that have acknowledged it.
    acks: Nodes,
}

/// The state of all nodes and writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    knows: [LayoutView; NODES],
    /// The nodes with which each node has exchanged completely for the latest layout that it knows.
    sources: [Nodes; NODES],
    /// For each layout, the nodes that have reported that they are bootstrapped, and the nodes that
    /// know that all are.
    bootstrapped: [Nodes; LAYOUTS],
    complete: [Nodes; LAYOUTS],
    writes: Vec<Write>,
    /// The nodes that hold each write.
    holders: Vec<Nodes>,
    /// The nodes that have failed.
    gone: Nodes,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Some nodes fail permanently.
    Lose,
    /// A node learns of the next layout.
    Begin {
        /// The node.
        node: usize,
    },
    /// A node reports that it is bootstrapped for a layout.
    Bootstrapped {
        /// The node.
        node: usize,
        /// The layout.
        layout: usize,
    },
    /// A node learns that all nodes of a layout are bootstrapped.
    Complete {
        /// The node.
        node: usize,
        /// The layout.
        layout: usize,
    },
    /// A node learns that all layouts before this one are retired.
    Retired {
        /// The node.
        node: usize,
        /// The layout.
        layout: usize,
    },
    /// A node exchanges completely with another node that knows the same layouts.
    Exchange {
        /// The node that is bootstrapped.
        node: usize,
        /// The source.
        from: usize,
    },
    /// A client sends a write to a coordinator.
    Write {
        /// The coordinator.
        at: usize,
    },
    /// A write arrives at a replica.
    Deliver {
        /// The write.
        write: usize,
        /// The replica.
        at: usize,
    },
}

impl LayoutView {
    /// The layout that reads use.
    fn reading(self) -> usize {
        usize::from(self.complete.max(self.current))
    }

    fn live(self) -> std::ops::RangeInclusive<usize> {
        usize::from(self.current)..=usize::from(self.newest)
    }
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn last(&self) -> usize {
        self.layouts.len() - 1
    }

    /// The nodes that were declared dead, as far as a node with this knowledge knows.
    fn dead(&self, knows: LayoutView) -> Nodes {
        let all = (usize::from(knows.current) + 1..=usize::from(knows.newest)).map(|at| {
            let gone = if at == self.last() { self.gone } else { 0 };
            self.dead[at] | gone
        });
        all.fold(0, |dead, more| dead | more)
    }

    fn members(&self, knows: LayoutView) -> Nodes {
        knows.live().fold(0, |all, at| all | self.layouts[at])
    }

    /// The sources from which a node has to bootstrap for the latest layout that it knows. The node
    /// itself is no source.
    fn bootstrap_sources(&self, knows: LayoutView, node: usize) -> Nodes {
        let older = usize::from(knows.current)..usize::from(knows.newest);
        let source = knows.reading().min(usize::from(knows.newest) - 1);
        let left = |at: usize| self.layouts[at] & !self.dead(knows);
        let mut all = std::iter::once(source).chain(older.rev()).map(left);
        all.find(|left| *left != 0).unwrap_or(0) & !(1 << node)
    }

    /// Whether a node has all data that the previous layouts had for its partitions.
    fn is_bootstrapped(&self, world: &World, node: usize) -> bool {
        let knows = world.knows[node];
        let newest = usize::from(knows.newest);
        if self.has(Defect::KeptCountsAsBootstrapped) && has(self.layouts[newest - 1], node) {
            return true;
        }
        // The node has compared bucket tables with each node of those layouts. It has also learned
        // what each had reported before it was fenced.
        let older = LayoutView {
            newest: knows.newest - 1,
            ..knows
        };
        let others = self.members(older) & !self.dead(knows) & !(1 << node);
        let is_heard = |other: usize| {
            let said = (0..newest).rfind(|at| has(world.complete[*at], other));
            world.knows[other].newest >= knows.newest && said.unwrap_or(0) <= knows.reading()
        };
        if !self.has(Defect::UnfencedSources) && !each(others).all(is_heard) {
            return false;
        }
        let needed = self.bootstrap_sources(knows, node);
        if self.has(Defect::OneSource) {
            world.sources[node] != 0 || needed == 0
        } else {
            world.sources[node] & needed == needed
        }
    }

    /// Whether a node may conclude that all layouts before this one are retired.
    fn is_retired(&self, world: &World, node: usize, layout: usize) -> bool {
        let knows = world.knows[node];
        let is_known = world.knows.iter().any(|k| usize::from(k.current) >= layout);
        let until = LayoutView {
            newest: layout as u8,
            ..knows
        };
        let whom = match self.without {
            Some(Defect::RetiredWhenBootstrapped) => 0,
            Some(Defect::RetiredWhenNewKnow) => self.layouts[layout],
            _ => self.members(until),
        };
        let is_last = usize::from(knows.newest) == layout;
        let all_know = whom & !self.dead(knows) & !world.complete[layout] == 0;
        is_known || (is_last && knows.reading() >= layout && all_know)
    }

    /// The range of layouts that a write names if its coordinator has this knowledge.
    fn writes_by(&self, knows: LayoutView) -> (u8, u8) {
        match self.without {
            Some(Defect::WritesNewAtOnce) => (knows.newest, knows.newest),
            _ => (knows.current, knows.newest),
        }
    }

    /// The layouts of this range in which the write needs a quorum.
    fn counted(&self, write: &Write) -> Vec<usize> {
        let all = usize::from(write.current)..=usize::from(write.newest);
        let counts = |at: &usize| match self.without {
            Some(Defect::OvertakenTakesNothing) => *at == *all.start() || at == all.end(),
            Some(Defect::WritesOldOnly) => at == all.start(),
            _ => true,
        };
        all.clone().filter(counts).collect()
    }

    /// The possible quorums of a request in one layout, for a coordinator that knows which nodes
    /// are dead. Each is a set of replicas and how many of them are needed.
    ///
    /// A majority of all replicas is always enough. If no majority is alive, all living replicas
    /// are enough. A node that was declared dead but still runs takes itself to be alive, so either
    /// quorum may be used.
    fn needed(&self, dead: Nodes, layout: Nodes) -> Vec<(Nodes, u32)> {
        let size = match self.without {
            Some(Defect::OldQuorumSize) => quorum(self.layouts[0]),
            Some(Defect::NewQuorumSize) => quorum(self.layouts[self.last()]),
            _ => quorum(layout),
        };
        let mut ways = vec![(layout, size)];
        let left = layout & !dead;
        if left.count_ones() <= layout.count_ones() / 2 {
            let needed = match self.without {
                Some(Defect::OneLeftIsEnough) => left.count_ones().min(1),
                _ => left.count_ones(),
            };
            let whose = match self.without {
                Some(Defect::DeadResponse) => layout,
                _ => left,
            };
            ways.push((whose, needed));
        }
        ways
    }

    fn is_acknowledged(&self, write: &Write) -> bool {
        let dead = self.dead(LayoutView {
            current: write.current,
            complete: 0,
            newest: write.newest,
        });
        self.counted(write).into_iter().all(|at| {
            self.needed(dead, self.layouts[at])
                .into_iter()
                .any(|(whose, needed)| (write.acks & whose).count_ones() >= needed)
        })
    }

    /// The replicas that may respond to a strict read, and how many are needed, if its coordinator
    /// has this knowledge. There may be several such quorums.
    fn read_by(&self, world: &World, knows: LayoutView) -> Vec<(Nodes, u32)> {
        let dead = self.dead(knows);
        let left = |at: &usize| self.layouts[*at] & !dead != 0 || self.has(Defect::NobodyIsRead);
        let reading = if self.has(Defect::ReadsNewAtOnce) {
            usize::from(knows.newest)
        } else {
            knows.reading()
        };
        let others = || knows.live().rfind(|at| left(at));
        let reading = Some(reading)
            .filter(left)
            .or_else(others)
            .unwrap_or(knows.reading());
        let responses = |node: &usize| {
            let theirs = world.knows[*node];
            let rejects_before = if self.has(Defect::OldReadsUntilRetired) {
                usize::from(theirs.current)
            } else {
                theirs.reading()
            };
            reading >= rejects_before && reading <= usize::from(theirs.newest)
        };
        let response = each(self.layouts[reading] & !world.gone)
            .filter(responses)
            .fold(0, |nodes, node| nodes | 1 << node);
        self.needed(dead, self.layouts[reading])
            .into_iter()
            .map(|(whose, needed)| (response & whose, needed))
            .collect()
    }

    /// Whether every strict read from now on finds every acknowledged write.
    fn check_invariants(&self, world: &World) -> bool {
        let acknowledged = world.writes.iter().zip(&world.holders);
        let mut guaranteed = acknowledged.filter(|(write, _)| self.is_acknowledged(write));
        guaranteed.all(|(_, holders)| {
            let coordinators = each(
                self.members(LayoutView {
                    newest: self.last() as u8,
                    ..LayoutView::default()
                }) & !world.gone,
            );
            let mut reads = coordinators.flat_map(|at| self.read_by(world, world.knows[at]));
            // A read misses the write if enough replicas without it respond.
            reads.all(|(response, needed)| (response & !holders).count_ones() < needed)
        })
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            knows: Default::default(),
            sources: Default::default(),
            bootstrapped: Default::default(),
            complete: Default::default(),
            writes: Vec::new(),
            holders: Vec::new(),
            gone: 0,
        }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let all = self.layouts.iter().fold(0, |all, layout| all | layout) & !world.gone;
        // The nodes do not fail once they hold all data, because the others may delete their copies
        // then.
        let before = self.last() - 1;
        let is_complete = before > 0 && self.layouts[before] & !world.bootstrapped[before] == 0;
        if world.gone != self.gone && !is_complete {
            steps.push(Step::Lose);
        }
        for node in each(all) {
            let knows = world.knows[node];
            let newest = usize::from(knows.newest);
            let next = newest + 1;
            if next <= self.last() && (next < self.last() || world.gone == self.gone) {
                steps.push(Step::Begin { node });
            }
            for layout in 1..=self.last() {
                if layout == newest
                    && has(self.layouts[layout] & !world.bootstrapped[layout], node)
                    && self.is_bootstrapped(world, node)
                {
                    steps.push(Step::Bootstrapped { node, layout });
                }
                let is_complete = self.layouts[layout] & !world.bootstrapped[layout] == 0;
                if layout <= newest && layout > knows.reading() && is_complete {
                    steps.push(Step::Complete { node, layout });
                }
                if layout > usize::from(knows.current) && self.is_retired(world, node, layout) {
                    steps.push(Step::Retired { node, layout });
                }
            }
            if newest > usize::from(knows.current) && has(self.layouts[newest], node) {
                for from in
                    each(self.bootstrap_sources(knows, node) & !world.sources[node] & !world.gone)
                {
                    let is_fenced = world.knows[from].newest == knows.newest;
                    if is_fenced || self.has(Defect::UnfencedSources) {
                        steps.push(Step::Exchange { node, from });
                    }
                }
            }
            // A node that is in no layout it knows accepts no requests.
            if has(self.members(knows), node) && world.writes.len() < self.writes {
                steps.push(Step::Write { at: node });
            }
        }
        for (at, write) in world.writes.iter().enumerate() {
            let versions = usize::from(write.current)..=usize::from(write.newest);
            let replicas = versions.fold(0, |all, version| all | self.layouts[version]);
            for node in each(replicas & !write.acks & !world.gone) {
                let knows = world.knows[node];
                let is_replica = has(self.members(knows), node);
                // A replica that leaves with the latest layout it knows may delete what it accepts.
                // Then it may return with a later layout that it does not know yet.
                let stays = has(self.layouts[usize::from(knows.newest)], node);
                let takes = match write.newest.checked_sub(knows.newest) {
                    None => self.has(Defect::UnfencedWrites),
                    Some(0) => true,
                    Some(later) => (later == 1 && stays) || self.has(Defect::LeaversTakeAll),
                };
                if is_replica && takes {
                    steps.push(Step::Deliver {
                        write: at,
                        at: node,
                    });
                }
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut world = world.clone();
        match step {
            // Data that only failed nodes held is lost.
            Step::Lose => {
                world.gone = self.gone;
                let is_left = |holders: &Nodes| *holders & !self.gone != 0;
                let left = std::mem::take(&mut world.writes)
                    .into_iter()
                    .zip(std::mem::take(&mut world.holders))
                    .filter(|(_, holders)| is_left(holders));
                (world.writes, world.holders) = left.unzip();
            }
            Step::Begin { node } => {
                world.knows[node].newest += 1;
                world.sources[node] = 0;
            }
            Step::Bootstrapped { node, layout } => world.bootstrapped[layout] |= 1 << node,
            Step::Complete { node, layout } => {
                let knows = &mut world.knows[node];
                knows.complete = layout as u8;
                if knows.newest == knows.complete {
                    world.complete[layout] |= 1 << node;
                }
            }
            Step::Retired { node, layout } => {
                let knows = &mut world.knows[node];
                knows.current = layout as u8;
                if knows.newest < knows.current {
                    knows.newest = knows.current;
                    world.sources[node] = 0;
                }
                // The node deletes data that it no longer owns.
                if !has(self.members(*knows), node) {
                    world.holders.iter_mut().for_each(|h| *h &= !(1 << node));
                }
            }
            Step::Exchange { node, from } => {
                world.sources[node] |= 1 << from;
                let both = 1 << node | 1 << from;
                for holders in &mut world.holders {
                    if *holders & both != 0 {
                        *holders |= both;
                    }
                }
            }
            Step::Write { at } => {
                let (current, newest) = self.writes_by(world.knows[at]);
                world.writes.push(Write {
                    current,
                    newest,
                    acks: 0,
                });
                world.holders.push(0);
            }
            Step::Deliver { write, at } => {
                world.writes[write].acks |= 1 << at;
                world.holders[write] |= 1 << at;
            }
        }
        // The state of retired layouts makes no difference any more.
        for knows in &mut world.knows {
            knows.complete = knows.complete.max(knows.current);
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("judged", Bounds::check_invariants)]
    }
}

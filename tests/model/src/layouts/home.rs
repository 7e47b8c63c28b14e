//! The move of a home region (A9). Two regions have three replicas each. Quorums are local, so a
//! write may never reach the other region, unless its quorum requires that.
//!
//! One conditional write runs at any moment of the change. Afterwards, every owner must find this
//! write when it decides a condition. Otherwise, a second client could win.
//!
//! Assumptions:
//!
//! - Owners exclude each other (R19), so the ownership moves only while no write runs.
//! - The first replica of each region may become the owner whenever it responds to reads. This
//!   covers a forwarded write that reaches the old owner after the old layout has retired.
//! - A bootstrap copies only what its sources had when they were fenced, which is the worst case.
//! - There are no crashes, fallbacks, dead nodes or third layout.

use stateright::{Model, Property};

/// A set of nodes, one bit for each.
type Nodes = u8;

/// The number of replicas in a region.
const N: usize = 3;
const NODES: usize = 2 * N;

/// A region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Region {
    /// The nodes 0 to 2.
    Eu,
    /// The nodes 3 to 5.
    Us,
}

impl Region {
    const ALL: [Region; 2] = [Region::Eu, Region::Us];

    /// Its first replica, which is the only one that coordinates.
    fn first(self) -> usize {
        self as usize * N
    }

    fn nodes(self) -> Nodes {
        ((1 << N) - 1) << self.first()
    }
}

fn nodes_of(regions: &[Region]) -> Nodes {
    regions.iter().fold(0, |all, region| all | region.nodes())
}

fn each(nodes: Nodes) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| nodes & 1 << node != 0)
}

fn is_majority(nodes: Nodes, group: Nodes) -> bool {
    2 * (nodes & group).count_ones() > group.count_ones()
}

/// A part of a rule that the model leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A write needs only the home of the latest layout.
    WritesSkipOldHome,
    /// A write needs only the home of the layout that reads use.
    WritesSkipNewHome,
    /// A read needs only the owner's region.
    ReadsSkipHome,
    /// A read needs the home of the latest layout, although its change is not complete.
    ReadsNewHomeAtOnce,
    /// An owner outside the home decides from its own copy, once it has caught up with its region.
    TrustsOwnCopy,
    /// A node that knows that the old layout has retired uses only its own region.
    EndsAtRetirement,
    /// A new owner in the home decides from its own copy at once.
    NoCatchUp,
    /// A replica that keeps its vnode copies nothing.
    NoBootstrap,
    /// An owner considers the other region down. The nodes allow this, to stay available.
    HomeIsCutOff,
}

/// The bounds of an exploration.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The regions of the old and of the new layout, each with its home first.
    pub layouts: [&'static [Region]; 2],
    /// The part of a rule that is left out.
    pub without: Option<Defect>,
}

/// A node's view of the layout change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Old,
    New,
    Complete,
    Retired,
}

impl Stage {
    fn live(self) -> std::ops::RangeInclusive<usize> {
        usize::from(self == Stage::Retired)..=self.newest()
    }

    fn newest(self) -> usize {
        usize::from(self >= Stage::New)
    }

    fn reading(self) -> usize {
        usize::from(self >= Stage::Complete)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Write {
    #[default]
    NotBegun,
    Running {
        acks: Nodes,
    },
    Acknowledged,
}

/// The state of all nodes and of the write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct World {
    stages: [Stage; NODES],
    /// The region whose first replica is the owner.
    owner: Option<Region>,
    /// Whether the owner has compared the vnode with its region since it became the owner.
    is_caught_up: bool,
    write: Write,
    /// The nodes that have the write.
    holders: Nodes,
    /// Whether a replica of the old layout had the write when it was fenced.
    is_in_bootstrap: bool,
    is_bootstrapped: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A node learns of the next stage of the change.
    Learn(usize),
    /// The replicas of the new layout copy from all replicas of the old one.
    Bootstrap,
    /// The first replica of a region becomes the owner.
    Own(Region),
    /// The owner compares the vnode with the other replicas of its region.
    CatchUp,
    /// The owner stores the write.
    Write,
    /// The write arrives at another replica.
    Deliver(usize),
}

impl Bounds {
    fn has(&self, defect: Defect) -> bool {
        self.without == Some(defect)
    }

    fn replicas(&self, stage: Stage) -> Nodes {
        let live = stage.live().map(|at| nodes_of(self.layouts[at]));
        live.fold(0, |all, nodes| all | nodes)
    }

    /// Only replicas that respond to reads coordinate.
    fn may_own(&self, world: &World, region: Region) -> bool {
        self.layouts[world.stages[region.first()].reading()].contains(&region)
    }

    /// The home of a layout, if the quorums of an owner in another region include it.
    fn other_home(&self, owner: Region, stage: Stage, layout: usize) -> Option<Region> {
        let has_ended = stage == Stage::Retired && self.has(Defect::EndsAtRetirement);
        let home = self.layouts[layout][0];
        (home != owner && !has_ended && !self.has(Defect::HomeIsCutOff)).then_some(home)
    }

    /// Whether these replicas are the quorum of a write in each live layout.
    fn is_write_quorum(&self, owner: Region, stage: Stage, acks: Nodes) -> bool {
        stage.live().all(|at| {
            let regions = self.layouts[at];
            let local = if regions.contains(&owner) {
                owner.nodes()
            } else {
                nodes_of(regions)
            };
            let skips_home = match self.without {
                Some(Defect::WritesSkipOldHome) => at < stage.newest(),
                Some(Defect::WritesSkipNewHome) => at > stage.reading(),
                _ => false,
            };
            let home = if skips_home {
                None
            } else {
                self.other_home(owner, stage, at)
            };
            is_majority(acks, local) && home.is_none_or(|home| is_majority(acks, home.nodes()))
        })
    }

    /// Whether the owner finds the write, whichever replicas respond to its read.
    fn finds_write(&self, world: &World, owner: Region) -> bool {
        let stage = world.stages[owner.first()];
        let layout = if self.has(Defect::ReadsNewHomeAtOnce) {
            stage.newest()
        } else {
            stage.reading()
        };
        let home = self.other_home(owner, stage, layout);
        let is_away = home.is_some() && !self.has(Defect::TrustsOwnCopy);
        let reads = is_away || !(world.is_caught_up || self.has(Defect::NoCatchUp));
        let home = if self.has(Defect::ReadsSkipHome) {
            None
        } else {
            home
        };
        let mut asked = std::iter::once(owner).chain(home);
        world.holders & 1 << owner.first() != 0
            || reads && asked.any(|region| is_majority(world.holders, region.nodes()))
    }

    fn check_invariants(&self, world: &World) -> bool {
        let owner = world.owner.filter(|owner| self.may_own(world, *owner));
        world.write != Write::Acknowledged || owner.is_none_or(|o| self.finds_write(world, o))
    }

    /// After the stage `New`, a replica that does not coordinate only rejects more. So it learns as
    /// late as possible.
    fn may_learn(world: &World, node: usize) -> bool {
        let coordinators = Region::ALL.map(Region::first);
        let all_know = coordinators.map(|first| world.stages[first] >= Stage::Complete);
        match world.stages[node] {
            Stage::Old => true,
            Stage::New => coordinators.contains(&node) && world.is_bootstrapped,
            Stage::Complete => all_know == [true; 2],
            Stage::Retired => false,
        }
    }

    fn learn(&self, world: &mut World, node: usize) {
        world.stages[node] = match world.stages[node] {
            Stage::Old => Stage::New,
            Stage::New => Stage::Complete,
            Stage::Complete | Stage::Retired => Stage::Retired,
        };
        if world.stages[node] == Stage::New {
            world.is_in_bootstrap |= world.holders & self.replicas(Stage::Old) & 1 << node != 0;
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
        let learners = (0..NODES).filter(|node| Self::may_learn(world, *node));
        steps.extend(learners.map(Step::Learn));
        if !world.is_bootstrapped && !world.stages.contains(&Stage::Old) {
            steps.push(Step::Bootstrap);
        }
        if !matches!(world.write, Write::Running { .. }) {
            let regions = Region::ALL.into_iter();
            steps.extend(regions.filter(|r| self.may_own(world, *r)).map(Step::Own));
        }
        let Some(owner) = world.owner else { return };
        let stage = world.stages[owner.first()];
        if let Write::Running { acks } = world.write {
            let accepts = |node: &usize| world.stages[*node].newest() <= stage.newest();
            let replicas = each(self.replicas(stage) & !acks);
            steps.extend(replicas.filter(accepts).map(Step::Deliver));
        } else if self.may_own(world, owner) {
            steps.push(Step::CatchUp);
            steps.extend((world.write == Write::NotBegun).then_some(Step::Write));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut world = world.clone();
        match step {
            Step::Learn(node) => self.learn(&mut world, node),
            Step::Bootstrap => {
                world.is_bootstrapped = true;
                if world.is_in_bootstrap && !self.has(Defect::NoBootstrap) {
                    world.holders |= self.replicas(Stage::Retired);
                }
            }
            Step::Own(region) => (world.owner, world.is_caught_up) = (Some(region), false),
            Step::CatchUp => {
                let owner = world.owner?;
                world.is_caught_up = true;
                world.holders |= u8::from(world.holders & owner.nodes() != 0) << owner.first();
            }
            Step::Write => {
                world.holders = 1 << world.owner?.first();
                let acks = world.holders;
                world.write = Write::Running { acks };
            }
            Step::Deliver(node) => {
                world.holders |= 1 << node;
                if let Write::Running { acks } = &mut world.write {
                    *acks |= 1 << node;
                }
            }
        }
        // A running write needs the quorums of the layouts that its owner knows now.
        if let (Write::Running { acks }, Some(owner)) = (world.write, world.owner)
            && self.is_write_quorum(owner, world.stages[owner.first()], acks)
        {
            world.write = Write::Acknowledged;
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("judged", Bounds::check_invariants)]
    }
}

//! The scripted operator of the profile `linearizable-moves`. It checks rule L11 with two changes
//! of the layout. The clients are idle during both, so that no round reaches the new replicas.
//!
//! 1. All replicas move to nodes with slower clocks. The fencing tokens then rise only if the new
//!    replicas have copied the acceptor rows.
//! 2. The owner is declared dead, and does not hear of it. The network then splits, and each side
//!    has a majority of one layout. The replica beside the old owner must not vote for it.

use quorate_ring::Partition;

use super::*;

/// How long the clients work before each change, in microseconds.
const WORK_BEFORE_CHANGE_US: u64 = 1_500_000;
/// How often the operator and the idle clients check whether they can go on, in microseconds.
pub(super) const POLL_US: u64 = 10_000;
/// The replicas before the first change.
const FIRST: [usize; 3] = [0, 1, 2];
/// The replicas after the first change.
const SECOND: [usize; 3] = [3, 4, 5];

/// A layout change that the operator has asked for.
struct Change {
    version: u64,
    members: Vec<usize>,
    /// The owner that the change declares dead.
    zombie: Option<usize>,
}

/// The state of the operator.
#[derive(Default)]
pub(super) struct Moves {
    /// Whether the clients must begin no requests.
    pub(super) pauses_clients: bool,
    /// When the clients pause for the next change. `None` before the operator's first step.
    pause_at: Option<u64>,
    has_moved: bool,
    change: Option<Change>,
}

/// Makes the clocks of the first replicas as fast as allowed, and all others as slow.
pub(super) fn skew_clocks(world: &mut World) {
    let most_ms = (SKEW_US / 2_000) as i64;
    for (nodes, offset_ms) in [(FIRST, most_ms), (SECOND, -most_ms)] {
        for node in nodes {
            world.hosts[node].offset_ms = offset_ms;
            world.send_host_stats(node);
        }
    }
}

impl Change {
    fn move_all(world: &World) -> Self {
        Change {
            version: world.settled_layout.version() + 1,
            members: SECOND.to_vec(),
            zombie: None,
        }
    }

    fn replace_owner(world: &World) -> Self {
        let layout = world.layouts().pop().expect("there is a layout");
        let mut members = world.replicas_in(&layout, Partition(0));
        let zombie = Some(members.remove(0));
        let has_own_machine = |node: &usize| world.machines_of(members.iter().chain([node])) == 3;
        let joiner = FIRST.into_iter().find(has_own_machine);
        members.push(joiner.expect("the first replicas are on three machines"));
        Change {
            version: layout.version() + 1,
            members,
            zombie,
        }
    }

    fn apply(&self, world: &mut World) {
        if let Some(zombie) = self.zombie {
            world.faults.has_zombies = true;
            world.declare_dead(zombie);
        }
        let spec = |node: &usize| World::spec(*node, 1, 1, world.machines);
        let apply = ApplyLayout {
            version: self.version,
            nodes: self.members.iter().map(spec).collect(),
            dead: self.zombie.iter().map(|i| NodeId(*i as u64)).collect(),
            accept_loss: false,
            override_buckets: false,
            level: None,
            alterations: Vec::new(),
        };
        let asked = self.zombie.map_or(FIRST[0], |_| self.members[0]);
        world.send_own_request(0, asked, Request::Apply(Box::new(apply)));
    }

    fn is_complete(&self, world: &World) -> bool {
        self.members.iter().all(|member| {
            let node = world.hosts[*member].node.as_ref();
            node.is_some_and(|node| node.layouts().current.version() == self.version)
        })
    }
}

impl Moves {
    /// Takes the next step, and plans the one after it. `is_idle` says that no request is open.
    pub(super) fn step(&mut self, world: &mut World, is_idle: bool) {
        if let Some(change) = self.change.take_if(|change| change.is_complete(world)) {
            (self.pauses_clients, self.pause_at, self.has_moved) = (false, None, true);
            if let Some(zombie) = change.zombie {
                let is_beside = |node| node == zombie || node == change.members[0];
                let side = Vec::from_iter((0..world.hosts.len()).map(is_beside));
                world.network.split(&side);
                return world.count("zombie with a majority");
            }
        }
        let after_work = world.now + WORK_BEFORE_CHANGE_US;
        self.pauses_clients = *self.pause_at.get_or_insert(after_work) <= world.now;
        if self.pauses_clients && is_idle && self.change.is_none() {
            let change = if self.has_moved {
                Change::replace_owner(world)
            } else {
                Change::move_all(world)
            };
            change.apply(world);
            self.change = Some(change);
        }
        world.schedule(POLL_US, Event::Begin(CALLERS, OPERATOR));
    }
}

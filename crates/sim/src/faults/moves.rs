//! The scripted operator of the `linearizable-moves` profile, which checks rule L11 with two layout
//! changes. Clients are idle during both, so that no Paxos round reaches the new replicas.
//!
//! 1. All replicas move to nodes with slower clocks. Fencing tokens then keep increasing only if
//!    the new replicas have copied the acceptor rows.
//! 2. The owner is declared dead without learning of it. The network then splits so that each side
//!    has a majority of one layout. The replica on the old owner's side must not vote for it.

use quorate_protocol::{ApplyLayoutRequest, Request};
use quorate_ring::{NodeId, Partition};

use super::{SCRIPT_START_US, declare_dead};
use crate::clients::SKEW_US;
use crate::topology::node_spec;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Fault, Observation, SyncPoint};

/// How long the clients work before each change, in microseconds.
const WORK_BEFORE_CHANGE_US: u64 = 1_500_000;
/// How often the operator checks whether it can continue, in microseconds.
const POLL_US: u64 = 10_000;
/// The replicas before the first change.
const FIRST: [usize; 3] = [0, 1, 2];
/// The replicas after the first change.
const SECOND: [usize; 3] = [3, 4, 5];

/// A layout change that the operator has requested.
struct Change {
    version: u64,
    members: Vec<usize>,
    /// The write owner that this change declares dead, although it keeps running.
    zombie: Option<usize>,
}

/// The state of the operator.
#[derive(Default)]
pub(crate) struct ReplicaMoveFault {
    ends_at: Option<u64>,
    /// Whether clients must not start new requests.
    pauses_clients: bool,
    /// When the clients pause for the next change. `None` before the operator's first step.
    pause_at: Option<u64>,
    has_moved: bool,
    change: Option<Change>,
}

/// Sets the clocks of the first replicas as far ahead as allowed, and all others as far behind.
fn skew_clocks(world: &mut World) {
    let offset_ms_max = (SKEW_US / 2_000) as i64;
    for (nodes, offset_ms) in [(FIRST, offset_ms_max), (SECOND, -offset_ms_max)] {
        for node in nodes {
            world.cluster.hosts[node].offset_ms = offset_ms;
            world.send_host_stats(node);
        }
    }
}

impl Change {
    fn move_all(world: &World) -> Self {
        Change {
            version: world.cluster.settled_layout.version() + 1,
            members: SECOND.to_vec(),
            zombie: None,
        }
    }

    fn replace_owner(world: &World) -> Self {
        let layout = world.cluster.layouts().pop().expect("there is a layout");
        let mut members = world.cluster.replicas_in_layout(&layout, Partition(0));
        let zombie = Some(members.remove(0));
        let has_own_machine =
            |node: &usize| world.cluster.count_machines(members.iter().chain([node])) == 3;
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
            declare_dead(world, zombie);
        }
        let apply = ApplyLayoutRequest {
            version: self.version,
            nodes: self
                .members
                .iter()
                .map(|node| node_spec(*node, 1, 1, world.cluster.machines))
                .collect(),
            dead: self.zombie.iter().map(|i| NodeId(*i as u64)).collect(),
            accept_loss: false,
            override_buckets: false,
            feature_level: None,
            alterations: Vec::new(),
        };
        let coordinator = self.zombie.map_or(FIRST[0], |_| self.members[0]);
        world.send_own_request(0, coordinator, Request::Apply(Box::new(apply)));
    }

    fn is_complete(&self, world: &World) -> bool {
        self.members.iter().all(|member| {
            let node = world.cluster.hosts[*member].node.as_ref();
            node.is_some_and(|node| node.layouts().current.version() == self.version)
        })
    }
}

impl ReplicaMoveFault {
    /// Takes the next step of the operator's script, and schedules the following one.
    fn run_next_step(&mut self, world: &mut World) {
        let is_idle = !world.actors.needs(ActorRequirement::TimeToDrain);
        if let Some(change) = self.change.take_if(|change| change.is_complete(world)) {
            self.pauses_clients = false;
            self.pause_at = None;
            self.has_moved = true;
            if let Some(zombie) = change.zombie {
                let is_on_zombie_side = |node| node == zombie || node == change.members[0];
                let side: Vec<_> = (0..world.cluster.hosts.len())
                    .map(is_on_zombie_side)
                    .collect();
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
        world.set_timer::<Self>(POLL_US);
    }
}

impl Fault for ReplicaMoveFault {
    fn prepare(&mut self, world: &mut World) {
        skew_clocks(world);
    }

    fn start(&mut self, world: &mut World) {
        if !world.actors.needs(ActorRequirement::FaultCues) {
            world.set_timer::<Self>(SCRIPT_START_US);
        }
    }

    fn on_timer(&mut self, world: &mut World) {
        if self.ends_at.is_some_and(|at| at <= world.now) {
            world.publish(Observation::SyncPoint(SyncPoint::Deadline));
        } else if !world.healing {
            self.run_next_step(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        if let Observation::SyncPoint(SyncPoint::Inject { ends_at }) = observation {
            self.ends_at = Some(ends_at);
            self.run_next_step(world);
        }
    }

    fn needs(&self, need: ActorRequirement) -> bool {
        need == ActorRequirement::IdleClients && self.pauses_clients
    }
}

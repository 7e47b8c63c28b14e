//! An operator who often asks for the cluster status. Every running node must respond, regardless
//! of other failures. The operator also asks for the layouts and buckets, and for repairs.

use quorate_protocol::{ClusterStatus, RepairRequest, Request, Response};
use rand::Rng;

use crate::world::World;
use crate::world::actors::{Checker, Observation};

/// One in this many requests asks for a repair. Repairs are rare, because they start an exchange at
/// once, which hides earlier failures.
const REPAIR_ONE_IN: u64 = 16;

pub(crate) struct StatusChecker;

impl Checker for StatusChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Poll => request_status(world),
            Observation::Responded(responded, _) => {
                if let Response::Status(status) = &responded.response {
                    check_status(world, responded.node, status);
                }
            }
            _ => {}
        }
    }
}

/// Asks a random node for the cluster status, or sometimes for something else.
fn request_status(world: &mut World) {
    let node = world.rng.random_range(0..world.cluster.hosts.len());
    let partition = (world.queue.sequence() / REPAIR_ONE_IN
        % u64::from(world.cluster.settled_layout.partitions())) as u16;
    let request = match world.queue.sequence() % REPAIR_ONE_IN {
        1 => Request::Repair(RepairRequest { partition }),
        2 => Request::Describe,
        3 => Request::Buckets,
        4 => Request::Layouts,
        _ => Request::Status,
    };
    world.send_own_request(0, node, request);
}

/// Checks that the status lists every node once, either with its status or as silent. The asked
/// node must be listed with its status.
fn check_status(world: &mut World, coordinator: usize, status: &ClusterStatus) {
    let responded = status.nodes.iter().map(|node| node.name.clone());
    let mut all: Vec<String> = responded.chain(status.silent.iter().cloned()).collect();
    all.sort();
    let layout = world.cluster.settled_layout.nodes().iter();
    let mut expected: Vec<String> = layout.map(|node| node.name.clone()).collect();
    expected.sort();
    let own = status
        .nodes
        .iter()
        .any(|node| node.id == coordinator as u64);
    // While the layout changes, nodes may use different layouts, so their lists differ. A node
    // that is in no layout still lists itself.
    let differs = all != expected && !world.profile.changes;
    if differs || !own {
        world.violations.push(format!(
            "node {coordinator} did not list exactly the nodes that exist: {status:?}"
        ));
    }
}

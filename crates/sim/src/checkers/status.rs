//! An operator who polls the cluster status. Every running node must respond, regardless of other
//! failures. The operator also lists layouts and buckets, and requests repairs.

use quorate_protocol::{ClusterStatus, RepairRequest, Request, Response};
use rand::RngExt;

use crate::world::World;
use crate::world::actors::{Checker, Observation};

/// One in this many requests is a repair. Repairs are rare because they immediately start an
/// anti-entropy exchange, which masks earlier failures.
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

/// Sends a status request, or occasionally another admin request, to a random node.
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

/// Checks that the status lists every node exactly once, as either responsive or silent. The
/// coordinator must list itself as responsive.
fn check_status(world: &mut World, coordinator: usize, status: &ClusterStatus) {
    let responded = status.nodes.iter().map(|node| node.name.clone());
    let mut all: Vec<String> = responded.chain(status.silent.iter().cloned()).collect();
    all.sort();
    let layout = world.cluster.settled_layout.nodes().iter();
    let mut expected: Vec<String> = layout.map(|node| node.name.clone()).collect();
    expected.sort();
    let lists_itself = status
        .nodes
        .iter()
        .any(|node| node.id == coordinator as u64);
    // Compare the member lists only if the layout never changes. Otherwise, nodes may list the
    // members of different layouts. A node must always list itself, even if it is in no layout.
    let differs = all != expected && !world.profile.changes;
    if differs || !lists_itself {
        world.violations.push(format!(
            "node {coordinator} did not list exactly the nodes that exist: {status:?}"
        ));
    }
}

//! Measures the steady-state load of a large cluster, and how long it takes to connect, to add
//! nodes, and to converge.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_node::Limits;
use quorate_protocol::{Action, ApplyLayoutRequest, KeyWrite, Options, Request, Response, Value};
use quorate_ring::Layout;
use rand::Rng;

use super::{Simulation, run_faults};
use crate::checkers::convergence::{all_differences, has_converged};
use crate::faults::changes::LayoutChangeFault;
use crate::faults::completion::finish_change;
use crate::faults::set_throttle;
use crate::requests::write_one;
use crate::topology::node_spec;
use crate::world::events::Event;
use crate::world::{CONNECTION_CHECK_US, SETTLE_US, World};

/// Maximum duration of each stage, in microseconds.
const STAGE_US: u64 = 600_000_000;

/// One stage of a cluster's growth.
#[derive(Clone, Debug)]
pub struct Stage {
    /// The state that the cluster reached in this stage.
    pub what: &'static str,
    /// The virtual time that the stage took.
    pub took: Duration,
    /// The number of messages that nodes sent during the stage, including those to themselves.
    pub messages: u64,
    /// The number of bytes that nodes received during the stage.
    pub bytes: u64,
}

/// The average load per node and second.
#[derive(Clone, Copy, Debug)]
pub struct NodeLoad {
    /// Messages sent per second.
    pub messages: f64,
    /// Disk syncs per second.
    pub syncs: f64,
}

/// See [`measure_steady_load`](crate::measure_steady_load).
pub(crate) fn measure_steady_load(mut simulation: Simulation) -> [NodeLoad; 2] {
    use Event::{Begin, ClientRequest, Poll, Return};
    let world = &mut simulation.world;
    world
        .queue
        .cancel(|event| matches!(event, ClientRequest { .. } | Poll | Begin(..) | Return(..)));
    // The nodes connect, and the first put creates the bucket.
    world.run_for(SETTLE_US);
    put_new_key(world, 0, 0);
    world.run_for(SETTLE_US);
    let costs = [0, 2].map(|puts_per_second| {
        let messages = world.stats.messages;
        let syncs = world.stats.syncs;
        let seconds = 10;
        let node_seconds = world.cluster.hosts.len() * seconds;
        let duration_us = seconds as u64 * 1_000_000;
        for put in 0..puts_per_second * node_seconds {
            let delay = world.rng.random_range(0..duration_us);
            put_new_key(world, delay, put % world.cluster.hosts.len());
        }
        world.run_for(duration_us);
        NodeLoad {
            messages: (world.stats.messages - messages) as f64 / node_seconds as f64,
            syncs: (world.stats.syncs - syncs) as f64 / node_seconds as f64,
        }
    });
    let mut responses = world.requests.own_responses.values();
    assert_eq!(
        responses.find(|response| !matches!(response, Response::Keys(_))),
        None
    );
    costs
}

fn put_new_key(world: &mut World, delay: u64, node: usize) {
    let put = KeyWrite::new(
        "costs",
        world.queue.sequence().to_string(),
        Action::put(Value::new("v")),
    );
    world.send_own_request(delay, node, write_one(put, Options::default()));
}

/// Runs every stage without faults. Returns the stages and all violations.
pub(crate) fn measure_growth(mut simulation: Simulation) -> (Vec<Stage>, Vec<String>) {
    let world = &mut simulation.world;
    let changes = TypeId::of::<LayoutChangeFault>();
    world
        .queue
        .cancel(|event| matches!(event, Event::Timer(fault) if *fault == changes));
    let connected = measure_stage(world, "all nodes are connected", |world| {
        world.network.is_fully_connected()
    });
    // Write some data, so that the new nodes have something to fetch.
    run_faults(world);
    world.run_for(SETTLE_US);
    world.healing = true;
    // The expiry workload stops some time after this point.
    world.fault_log.clocks_right_from = world.now;
    set_throttle(world, 0, Some(Limits::default().bootstrap_bytes_per_second));
    world.run_for(SETTLE_US);
    let version = world.cluster.settled_layout.version() + 1;
    let regions = world.profile.regions;
    let nodes = (0..world.cluster.hosts.len())
        .map(|i| node_spec(i, 1, regions, world.cluster.machines))
        .collect();
    let apply = ApplyLayoutRequest {
        version,
        nodes,
        dead: BTreeSet::new(),
        accept_loss: false,
        override_buckets: false,
        feature_level: None,
        alterations: Vec::new(),
    };
    world.send_own_request(0, 0, Request::Apply(Box::new(apply)));
    let changed = measure_stage(world, "all nodes use the new layout", |world| {
        world.cluster.layouts().last().map(Layout::version) == Some(version)
            && world.cluster.is_layout_settled()
    });
    finish_change(world, false);
    let converged = measure_stage(world, "the replicas have converged", has_converged);
    let differences = all_differences(world);
    world.violations.extend(differences);
    let nodes = world
        .cluster
        .hosts
        .iter_mut()
        .filter_map(|host| host.node.as_mut());
    world.violations.extend(
        nodes
            .map(|node| node.inspect().pending_maintenance())
            .filter(|maintenance| !maintenance.is_empty()),
    );
    (
        vec![connected, changed, converged],
        simulation.world.violations,
    )
}

/// Runs until `is_done` holds, and measures the time and traffic that it took.
fn measure_stage(
    world: &mut World,
    goal: &'static str,
    is_done: impl Fn(&mut World) -> bool,
) -> Stage {
    let start = world.now;
    let messages = world.stats.messages;
    let bytes = world.stats.bytes;
    while !is_done(world) {
        if world.now > start + STAGE_US {
            world
                .violations
                .push(format!("not finished in time: {goal}"));
            break;
        }
        world.run_for(CONNECTION_CHECK_US);
    }
    Stage {
        what: goal,
        took: Duration::from_micros(world.now - start),
        messages: world.stats.messages - messages,
        bytes: world.stats.bytes - bytes,
    }
}

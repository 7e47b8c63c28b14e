//! Measures the steady-state load per node, to show how it grows with the cluster.

use quorate_protocol::{Action, KeyWrite, Options, Response, Value};
use rand::RngExt;

use super::Simulation;
use crate::requests::write_one;
use crate::world::events::Event;
use crate::world::{SETTLE_US, World};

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

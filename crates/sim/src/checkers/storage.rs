//! Checks the stored Merkle hashes at startup, and the bytes that nodes read per input.

use quorate_node::Node;

use crate::world::World;
use crate::world::actors::{Checker, Observation};

pub(crate) struct StorageChecker;

impl Checker for StorageChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Started(i, node) => check_stored_hashes(world, i, node),
            Observation::Finished => check_bytes_read(world),
            _ => {}
        }
    }
}

/// Checks that the stored Merkle tree sums, if a newly started node uses them, match its key count.
fn check_stored_hashes(world: &mut World, i: usize, node: &Node) {
    let counted = node.inspect().keys_held();
    if counted.is_some() && !world.scope.may_corrupt() && counted != node.inspect().keys_stored() {
        world.violations.push(format!(
            "node {i} starts with sums of {counted:?} keys, but stores {:?}",
            node.inspect().keys_stored()
        ));
    }
}

/// Checks that no node read too many bytes from disk while handling a single input.
fn check_bytes_read(world: &mut World) {
    let (bytes, node, at) = world.stats.most_read;
    if world.stats.exceeds_read_limit() {
        world.violations.push(format!(
            "node {node} read {bytes} bytes from its disk for one input at {at}"
        ));
    }
}

//! Checks that repairing a corrupt record loses no later write (rule R18).

use quorate_causal::{Dot, Record};

use crate::clients::BUCKET;
use crate::world::World;
use crate::world::actors::{Checker, Observation};

pub(crate) struct RepairChecker {
    keys: Vec<String>,
    /// The values of the receiver's corrupt keys before the current delivery.
    before: Vec<(String, Dot)>,
}

impl Checker for RepairChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::BeforeDelivery(node) => self.before = self.values_to_repair(world, node),
            Observation::AfterDelivery(node) => check_repairs(world, node, &self.before),
            _ => {}
        }
    }
}

impl RepairChecker {
    pub(super) fn new(keys: &[String]) -> Self {
        RepairChecker {
            keys: keys.to_vec(),
            before: Vec::new(),
        }
    }

    /// The values that a node stores for its corrupt keys, which it has to repair. Values with a
    /// TTL are left out, because they may expire at any time.
    fn values_to_repair(&self, world: &World, i: usize) -> Vec<(String, Dot)> {
        let Some(node) = &world.cluster.hosts[i].node else {
            return Vec::new();
        };
        let mut values = Vec::new();
        for key in &self.keys {
            if !node.inspect().has_corrupt_record(BUCKET, key) {
                continue;
            }
            let stored = node
                .inspect()
                .stored(BUCKET, key)
                .map(|bytes| Record::decode(&bytes));
            let Some(Ok(record)) = stored else { continue };
            let live = record.live().iter().filter(|s| s.expiry.at_ms().is_none());
            values.extend(live.map(|s| (key.clone(), s.range.dot)));
        }
        values
    }
}

/// Checks a node's corrupt keys after it has handled a message. `before` has the values that
/// the node stored for these keys before. The node must still have each value, or a tombstone
/// for it. Otherwise a repair has lost a write.
fn check_repairs(world: &mut World, i: usize, before: &[(String, Dot)]) {
    // A drop of the bucket removes the values too.
    if before.is_empty() || world.actors.has_drops() {
        return;
    }
    let Some(node) = &world.cluster.hosts[i].node else {
        return;
    };
    for (key, dot) in before {
        let stored = node
            .inspect()
            .stored(BUCKET, key)
            .map(|bytes| Record::decode(&bytes));
        let is_known =
            |record: &Record| record.find(*dot).is_some() || record.tombstones().contains(*dot);
        if !matches!(&stored, Some(Ok(record)) if is_known(record)) {
            world.violations.push(format!(
                "key {key}: node {i} stored {dot}, but a repair has lost it"
            ));
        }
    }
}

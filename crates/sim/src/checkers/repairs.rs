//! Checks that repairing a corrupt record loses no later write (rule R18).

use quorate_causal::{Dot, Record};
use quorate_protocol::BucketId;
use quorate_storage::Family;

use crate::clients::BUCKET;
use crate::record_rows::Head;
use crate::world::World;
use crate::world::actors::{Checker, Observation};

pub(crate) struct RepairChecker {
    keys: Vec<String>,
    /// The values of the receiving node's corrupt keys, before the current message is delivered.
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

    /// Returns the values that a node stores under keys awaiting corruption repair. Values with a
    /// TTL are omitted, because they may expire at any time.
    fn values_to_repair(&self, world: &World, i: usize) -> Vec<(String, Dot)> {
        let Some(node) = &world.cluster.hosts[i].node else {
            return Vec::new();
        };
        let mut values = Vec::new();
        for key in &self.keys {
            if !node.inspect().has_corrupt_record(BUCKET, key) {
                continue;
            }
            let Some(record) = readable_record(world, i, key) else {
                continue;
            };
            let live = record.live().iter().filter(|s| s.expiry.at_ms().is_none());
            values.extend(live.map(|s| (key.clone(), s.range.dot)));
        }
        values
    }
}

/// Returns a key's record. If it is a large record whose snapshot row is damaged, returns the delta
/// from its head row.
fn readable_record(world: &World, i: usize, key: &str) -> Option<Record> {
    let host = &world.cluster.hosts[i];
    let node = host.node.as_ref()?;
    if let Some(stored) = node.inspect().stored(BUCKET, key) {
        return Record::decode(&stored).ok();
    }
    let bucket = BucketId::new(BUCKET, node.generation_of(BUCKET));
    let suffix = [&bucket.0, key.as_bytes()].concat();
    let row = host
        .disk
        .keys(Family::Records)
        .into_iter()
        .find(|row| row.ends_with(&suffix))?;
    Some(Head::peek(&host.disk, &row)?.delta)
}

/// Checks that handling a message lost no write to a corrupt key. The node must still have each
/// value in `before`, or a tombstone for it.
fn check_repairs(world: &mut World, i: usize, before: &[(String, Dot)]) {
    // Skip runs with bucket drops, because a drop also removes the values.
    if before.is_empty() || world.actors.has_drops() {
        return;
    }
    if world.cluster.hosts[i].node.is_none() {
        return;
    }
    for (key, dot) in before {
        let stored = readable_record(world, i, key);
        let is_known =
            |record: &Record| record.find(*dot).is_some() || record.tombstones().contains(*dot);
        if !stored.as_ref().is_some_and(is_known) {
            world.violations.push(format!(
                "key {key}: node {i} stored {dot}, but a repair has lost it"
            ));
        }
    }
}

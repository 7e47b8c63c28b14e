//! Checks that no replica stores a counter total without its unexpired operation ids. The oracle
//! notices a missing id only if a client retries that operation at that replica.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_node::Input;
use quorate_protocol::{MergeRequest, Message, ReplicaReply, ReplicaRequest, RequestId};
use quorate_storage::Family;

use crate::clients::SKEW_US;
use crate::id_chunks::{CounterItem, IdExpiries, sealed_chunks};
use crate::record_rows::{client_key, peek_record};
use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::host::EPOCH_MS;

/// If a hint has more than this many sealed chunks of operation ids, the coordinator sends it only
/// when the write quorum needs it.
const HINT_CHUNKS_MAX: usize = 4;

/// Checks the operation ids of counters. Every bucket in the run must hold counters or maps.
#[derive(Default)]
pub(crate) struct OperationIdChecker {
    /// The operation ids that any replica has stored, by storage key and counter total.
    ids: BTreeMap<(Bytes, Dot), IdExpiries>,
    /// The last checked version of each row, by node and storage key.
    checked: BTreeMap<(usize, Bytes), Option<Bytes>>,
    /// The id of the write that the current node input reports as rejected for missing
    /// dependencies.
    rejected_write: Option<RequestId>,
}

impl Checker for OperationIdChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            // Check only if no clock has jumped. A node with a wrong clock may prune operation ids
            // before they expire.
            Observation::Tick if world.fault_log.clocks_jumped.is_empty() => {
                for node in 0..world.cluster.hosts.len() {
                    self.check_node(world, node);
                }
            }
            Observation::BeforeInput(_, input) => {
                self.rejected_write = match input {
                    Input::Message(_, Message::Reply(id, ReplicaReply::MissingDependencies(_))) => {
                        Some(*id)
                    }
                    _ => None,
                };
            }
            Observation::Sent {
                message: Message::Replica(id, _, ReplicaRequest::Merge(merge)),
                ..
            } => self.count_coverage(world, *id, merge),
            _ => {}
        }
    }
}

impl OperationIdChecker {
    fn check_node(&mut self, world: &mut World, node: usize) {
        // Check a node only once it has recovered and serves reads. Until then it may lack chunks
        // of operation ids, because a repair omits the chunks that the node had before its disk was
        // replaced.
        let has_recovered = world.cluster.hosts[node].node.as_ref().is_some_and(|node| {
            node.inspect().is_verified() && node.inspect().incomplete_vnodes() == 0
        });
        // A reverted node stores totals under reused dots, and must discard them.
        if !has_recovered || world.reverted.is_running(node) {
            return;
        }
        let disk = world.cluster.hosts[node].disk.clone();
        for row in disk.keys(Family::Records) {
            let stored = disk.peek(Family::Records, &row);
            let previous = self.checked.insert((node, row.clone()), stored.clone());
            if previous != Some(stored)
                && world.violations.is_empty()
                && let Some(record) = peek_record(&disk, &row)
            {
                self.check_record(world, node, &row, &record);
            }
        }
    }

    fn check_record(&mut self, world: &mut World, node: usize, row: &Bytes, record: &Record) {
        let mut versions = Vec::new();
        let mut present = BTreeSet::new();
        for item in record.live() {
            match CounterItem::from_sibling(item) {
                CounterItem::Total { total } => versions.push((total, item.range.dot)),
                CounterItem::Chunk { total, ids } => {
                    present.extend(ids.keys().map(|counter| (total, *counter)));
                    self.ids
                        .entry((row.clone(), total))
                        .or_default()
                        .extend(ids);
                }
                CounterItem::Other => {}
            }
        }

        // Skip keys that lost a record. A repair can race with the loss and omit chunks of
        // operation ids, which rule R3 restores later.
        let key = Some(client_key(row));
        if world.fault_log.losses.iter().any(|loss| loss.key == key) {
            return;
        }
        let latest_clock_ms = EPOCH_MS + (world.now + SKEW_US) / 1_000;
        for (total, version) in versions {
            let ids = self.ids.entry((row.clone(), total)).or_default();
            for (&counter, &until_ms) in ids.range(..=version.counter) {
                if present.contains(&(total, counter)) {
                    continue;
                }
                if until_ms <= latest_clock_ms {
                    world.count("total with pruned ids");
                    continue;
                }
                world.violations.push(format!(
                    "key {}: at {:?}, node {node} has the total {version} without the id of its \
                     increment {counter}",
                    client_key(row),
                    world.elapsed(),
                ));
            }
        }
    }

    fn count_coverage(&self, world: &mut World, id: RequestId, merge: &MergeRequest) {
        match self.rejected_write {
            Some(rejected) if rejected == id => world.count("catch-up within the write"),
            Some(_) => world.count("catch-up repair"),
            None => {}
        }
        if merge.hint_for.is_some()
            && let Ok(hint) = Record::decode(&merge.changes[0].record)
            && sealed_chunks(hint.live()).len() > HINT_CHUNKS_MAX
        {
            world.count("large hint");
        }
    }
}

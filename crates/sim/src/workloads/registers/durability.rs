//! Checks that an acknowledged write is on as many disks as its quorum requires.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{ContextKey, Dot, DotSet, Reader, Record};
use quorate_protocol::{BucketId, KeyResponse, Quorum, Response};
use quorate_ring::{NodeId, Partition};

use super::quorum_replica_count;
use crate::clients::{BUCKET, Client, OperationMix};
use crate::formats::value_ids;
use crate::history::{Kind, Operation};
use crate::losses::DataLossEvent;
use crate::workloads::may_have_expired;
use crate::world::World;
use crate::world::cluster::SECRET;

pub(crate) struct DurabilityChecker<'a> {
    pub(super) mix: &'a OperationMix,
    pub(super) history: &'a [Operation],
    /// Whether a client has begun to drop the bucket.
    pub(super) has_drops: bool,
}

impl DurabilityChecker<'_> {
    /// Checks that an acknowledged write is durable at the time of its response.
    ///
    /// The write must be on the disks of as many replicas as the client requested, on distinct
    /// machines. Each of them must have the written value or its tombstone, and tombstones for the
    /// values that the client had seen. Clients alone would rarely detect a premature
    /// acknowledgement, because the power would have to fail in the short window before the write
    /// reaches the disk.
    ///
    /// The writes of a batch are checked individually, because a fallback may already have handed
    /// off some of its hints.
    pub(super) fn check_durability(
        &self,
        world: &mut World,
        client: &Client,
        id: u64,
        response: &Response,
    ) {
        let Some(op) = client.busy.as_ref().filter(|op| op.id == id) else {
            return;
        };
        let Response::Keys(responses) = response else {
            return;
        };
        let operations: Vec<Operation> = [op].into_iter().chain(&client.batch).cloned().collect();
        for (op, response) in operations.iter().zip(responses) {
            if let Some(holders) = self.nodes_storing_write(world, op, response) {
                self.check_holders(world, op, &holders);
            }
        }
    }

    /// Returns the nodes that have an acknowledged write on disk, as a primary or as a hint.
    /// Returns `None` if the disks cannot be used to verify the write.
    fn nodes_storing_write(
        &self,
        world: &mut World,
        op: &Operation,
        response: &KeyResponse,
    ) -> Option<Vec<usize>> {
        let id = op.id;
        // The context of the written values. `None` if only removals are checked.
        let written = match (&op.kind, response) {
            (Kind::Put, KeyResponse::Written { context }) => {
                let secret = ContextKey::new(&SECRET);
                let open = |generation| {
                    let bucket = BucketId::new(BUCKET, generation).0;
                    let body = secret.open(bucket, op.key.as_bytes(), context).ok()?;
                    // The dots follow a one-byte format tag.
                    Reader::new(body.get(1..)?).dots().ok()
                };
                // Find the bucket generation to which the context belongs.
                let latest = latest_generation(world);
                let opened = world
                    .cluster
                    .possible_generations(BUCKET)
                    .find_map(|generation| Some((generation, open(generation)?)));
                match opened {
                    // Verify only the latest generation. An older one may have been purged, and a
                    // newer one is known only to nodes that are down.
                    Some((generation, _)) if generation != latest => return None,
                    Some((_, written)) => Some(written),
                    None => {
                        world.violations.push(format!(
                            "put {id} was answered with a context that does not open"
                        ));
                        return None;
                    }
                }
            }
            // This response's context also covers the key's other values, which may be on fewer
            // replicas, so only the removals are checked.
            (Kind::Put | Kind::Delete, _) => None,
            _ => return None,
        };
        // Skip the check under `durability = "os"`, where a write need not be on disk. Also skip it
        // if this key's record was corrupted or lost.
        let is_lost = |loss: &DataLossEvent| loss.key.as_ref().is_none_or(|key| *key == op.key);
        // Skip it after any disk loss too. A corrupted dot clock does not show which values were
        // removed.
        if world.faults.os_durability
            || !world.fault_log.lost_disks.is_empty()
            || world.fault_log.losses.iter().any(is_lost)
        {
            return None;
        }
        // If the value may have expired by now, it need not be on disk.
        let may_be_gone =
            |(absent, _)| absent <= world.now || !world.fault_log.clocks_jumped.is_empty();
        if op.ends.is_some_and(may_be_gone) {
            return None;
        }
        let key = op.key.clone();
        let mut seen = op.seen.clone().unwrap_or_default();
        // Add the puts that this write's initial read must have found. This write or an earlier one
        // has removed their values.
        if op.reads_first() {
            let puts = self.history.iter().filter(|put| {
                let must_be_found =
                    put.is_visible_to(op, op.end, quorum_replica_count(world, self.mix));
                put.kind == Kind::Put
                    && put.key == op.key
                    && put.acknowledged()
                    && put.end < op.start
                    && must_be_found
            });
            seen.extend(puts.map(|put| put.id));
        }
        // Check no removals if the bucket was dropped. The client may have seen the values in an
        // earlier generation.
        if self.has_drops {
            seen.clear();
        }
        // The dots that must be removed, and whether each value may have expired by now.
        let mut removed: Vec<(Dot, bool)> = Vec::new();
        for (dot, (value_key, payload, expires)) in world.sent_values.dots() {
            let was_seen = value_ids([payload])
                .iter()
                .any(|value| seen.contains(value));
            if was_seen && value_key == key.as_bytes() {
                removed.push((*dot, expires.is_some_and(|e| may_have_expired(world, e))));
            }
        }
        let replicas = world.cluster.replicas_of_key(&key);
        let generation = latest_generation(world);
        let nodes = 0..world.cluster.hosts.len();
        let on_disks: Vec<_> = nodes
            .map(|node| {
                (world.cluster.hosts[node].epoch > 0)
                    .then(|| durable_state(world, node, generation, &key))?
            })
            .collect();
        // The context also covers preceding counters that belong to other keys. Only each actor's
        // last dot, and the dots sent for this key, are known to be written values.
        let written = written.map(|written: DotSet| {
            let last = written.iter().filter_map(|(actor, counters)| {
                let counter = counters.max()?;
                Some(Dot { actor, counter })
            });
            let is_written = |dot: &Dot, value_key: &Bytes| {
                value_key == key.as_bytes() && written.contains(*dot)
            };
            let sent = world
                .sent_values
                .dots()
                .iter()
                .filter(|(dot, (value_key, ..))| is_written(dot, value_key));
            last.chain(sent.map(|(dot, _)| *dot)).collect::<Vec<Dot>>()
        });
        let is_live = |record: &Record, dot: Dot| record.live().iter().any(|s| s.range.dot == dot);
        // If a dot is in the dot clock but has no value, its value was removed and its tombstone
        // garbage-collected.
        let is_removed = |(record, seen): &(Record, DotSet), dot: Dot| {
            record.tombstones().contains(dot) || (seen.contains(dot) && !is_live(record, dot))
        };
        // A hint need not contain a removal that all primaries know. Replicas added by a later
        // layout may not know a removal whose tombstone was already garbage-collected, so for them
        // it is enough that the value is absent.
        let partition = world
            .cluster
            .settled_layout
            .partition_of(BUCKET, key.as_bytes());
        let first = world.cluster.layouts().into_iter().next();
        let first_replicas = first.as_ref().map_or_else(Vec::new, |first| {
            world.cluster.replicas_in_layout(first, partition)
        });
        let is_removed_from_all = |dot: Dot| {
            replicas.iter().all(|replica| {
                let is_absent = |disk: &(Record, DotSet)| {
                    !first_replicas.contains(replica) && !is_live(&disk.0, dot)
                };
                on_disks[*replica]
                    .as_ref()
                    .is_some_and(|disk| is_removed(disk, dot) || is_absent(disk))
            })
        };
        let holds_write = |disk: &(Record, DotSet)| {
            let is_removed = |dot: Dot| is_removed(disk, dot) || is_removed_from_all(dot);
            // The write need not remove an expired value, because no node returns it any more.
            let is_gone = |(dot, expired): &(Dot, bool)| *expired || is_removed(*dot);
            written
                .iter()
                .flatten()
                .all(|dot| is_live(&disk.0, *dot) || is_removed(*dot))
                && removed.iter().all(is_gone)
        };
        Some(
            (0..world.cluster.hosts.len())
                .filter(|node| on_disks[*node].as_ref().is_some_and(holds_write))
                .collect(),
        )
    }

    /// Checks that `holders` satisfy the write's `w` and `pw` quorums. Hints on fallbacks count
    /// towards `w`.
    fn check_holders(&self, world: &mut World, op: &Operation, holders: &[usize]) {
        let key = &op.key;
        let id = op.id;
        let w = self.quorum_size(world, op.quorum.0);
        let pw = self.quorum_size(world, op.strict.0);
        let replicas = world.cluster.replicas_of_key(key);
        let first = world.cluster.layouts().into_iter().next();
        let members: BTreeSet<NodeId> = first
            .iter()
            .flat_map(|first| first.nodes())
            .map(|node| node.id)
            .collect();
        let primaries = holders
            .iter()
            .filter(|node| replicas.contains(node))
            .count();
        // Copies on the same machine count once, because one failure could destroy them all. A node
        // that is about to join has no machine in any layout yet, and counts separately. Such a
        // node stores a hint if it reaches no primary.
        let (members, others): (Vec<_>, Vec<_>) = holders
            .iter()
            .partition(|node| members.contains(&NodeId(**node as u64)));
        let copies = world.cluster.count_machines(members) + others.len();
        if copies < w || primaries < pw {
            world.violations.push(format!(
                "key {key}: operation {id} (w={w}, of them {pw} primaries) was acknowledged with \
                 {copies} copies on disk, {primaries} of them on primaries"
            ));
        }
    }

    /// The quorum size of a register client, in the live layout with the fewest replicas.
    fn quorum_size(&self, world: &World, count: usize) -> usize {
        let replicas = || {
            let counts = world.cluster.layouts().into_iter().map(|layout| {
                world
                    .cluster
                    .replicas_in_layout(&layout, Partition(0))
                    .len()
            });
            counts.min().expect("there is a layout")
        };
        match self.mix.quorum(count) {
            Quorum::Majority => replicas() / 2 + 1,
            Quorum::All => replicas(),
            _ => count,
        }
    }
}

/// The latest generation of the bucket that any node knows of.
fn latest_generation(world: &World) -> u32 {
    let nodes = world.cluster.running_nodes();
    let entries = nodes
        .flat_map(|node| node.inspect().buckets())
        .filter(|entry| entry.name == BUCKET);
    entries.map(|entry| entry.generation).max().unwrap_or(0)
}

/// Returns the state of a key that would survive a power loss on node `i`: its record, including
/// hints, and the dots in its vnode's dot clock.
fn durable_state(world: &World, i: usize, generation: u32, key: &str) -> Option<(Record, DotSet)> {
    let node = world.cluster.peek(i, &world.cluster.hosts[i].disk);
    let mut all = Record::new();
    let stored = node.inspect().stored_in_generation(BUCKET, generation, key);
    for bytes in stored.into_iter().chain(
        node.inspect()
            .hinted_record_in_generation(BUCKET, generation, key),
    ) {
        all.merge(&Record::decode(&bytes).ok()?);
    }
    let seen = node.inspect().seen_dots(BUCKET, generation, key).ok()?;
    Some((all, seen))
}

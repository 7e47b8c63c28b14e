//! Checks the invariants of plain overwrites: self-contained records, and the record headers that
//! are stored in Merkle leaves.

use quorate_causal::{Dot, DotSet, Record, Sibling};
use quorate_crdt::{record_header, sole_value, without_data};
use quorate_node::Node;
use quorate_storage::{Family, Storage};

use super::convergence::keys_with_replicas;
use crate::formats::{DIGEST_BYTES, record_key_for_leaf};
use crate::record_rows::{client_key, peek_record};
use crate::world::World;
use crate::world::actors::{Checker, Observation};

pub(crate) struct OverwriteChecker;

impl Checker for OverwriteChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Poll => check_overwrites(world),
            Observation::Converged => check_overwrites_at_rest(world),
            _ => {}
        }
    }
}

/// Checks the synced state of all disks during the fault phase.
fn check_overwrites(world: &mut World) {
    // Skip this expensive check in profiles with short runs, where it would dominate the run time.
    let is_short = world.profile.linearizable || world.profile.targets_alterations();
    if is_short || world.profile.has_only_crdts() || !world.violations.is_empty() {
        return;
    }
    check_headers(world);
    // Check self-contained records only if no replica can be recovering or bootstrapping. Such a
    // replica receives values before it adopts a dot clock.
    if world.fault_log.lost_disks.is_empty() && !world.profile.changes && !world.profile.retirements
    {
        check_self_contained_records(world);
    }
}

/// Checks all disks after the replicas have converged.
fn check_overwrites_at_rest(world: &mut World) {
    check_headers(world);
    check_self_contained_records(world);
}

/// Checks the synced records of all disks. The record header in a Merkle leaf must match its
/// record, and no record may store the truncated value from such a header.
fn check_headers(world: &mut World) {
    for i in 0..world.cluster.hosts.len() {
        // Read from a copy, to leave the disk's cache untouched.
        let disk = world.cluster.hosts[i].disk.copy();
        let storage = disk.open();
        for leaf in disk.keys(Family::Trees) {
            let row = record_key_for_leaf(&leaf);
            let (Ok(Some(stored)), Some(record)) =
                (storage.get(Family::Trees, &leaf), peek_record(&disk, &row))
            else {
                continue;
            };
            let header = stored.get(DIGEST_BYTES..).unwrap_or_default();
            let is_stale = !header.is_empty()
                && record_header(&record).is_none_or(|expected| expected.encode() != header);
            if is_stale || record.live().iter().any(|value| is_truncated(world, value)) {
                let defect = if is_stale {
                    "a stale header"
                } else {
                    "a truncated value"
                };
                let key = client_key(&row);
                let violation = format!("key {key}: node {i} stores {defect}");
                return world.violations.push(violation);
            }
            count_overwrites(world, &record, !header.is_empty());
        }
    }
}

/// Whether a value holds only a prefix of the payload that was sent with its dot.
fn is_truncated(world: &World, value: &Sibling) -> bool {
    let sent = world.sent_values.dots().get(&value.range.dot);
    sent.is_some_and(|(_, whole, _)| {
        whole.len() > value.payload.len()
            && whole.starts_with(&value.payload)
            && without_data(whole).as_ref() != Some(&value.payload)
    })
}

/// Counts which states the record is in, so that tests can require the simulation to reach each
/// state.
fn count_overwrites(world: &mut World, record: &Record, has_header: bool) {
    let awaits_purge = record.needs_purge() && sole_value(record).is_some();
    for (name, applies) in [
        ("header", has_header),
        ("self-contained record", record.is_self_contained()),
        ("sole value that awaits a purge", awaits_purge),
    ] {
        if applies {
            world.count(name);
        }
    }
}

/// Checks the self-contained records of all keys (rule R14). Every replica that stores such a
/// record's value must reject the dots in the record's tombstones, because garbage collection does
/// not propagate those tombstones.
fn check_self_contained_records(world: &mut World) {
    let nodes: Vec<Option<Node>> = world
        .cluster
        .hosts
        .iter()
        .enumerate()
        .map(|(i, host)| {
            host.node
                .as_ref()
                .map(|_| world.cluster.peek(i, &host.disk))
        })
        .collect();
    for (bucket, key, replicas) in keys_with_replicas(world) {
        // Skip keys that lost a record, because the record's tombstones were lost too.
        if world
            .fault_log
            .losses
            .iter()
            .any(|loss| loss.key.as_ref() == Some(&key))
        {
            continue;
        }
        let records: Vec<(usize, &Node, Record)> = replicas
            .into_iter()
            .filter_map(|i| {
                let node = nodes[i].as_ref()?;
                let record = Record::decode(&node.inspect().stored(&bucket, &key)?).ok()?;
                Some((i, node, record))
            })
            .collect();
        for (holder, _, whole) in records
            .iter()
            .filter(|(_, _, record)| record.is_self_contained())
        {
            for (i, node, record) in &records {
                let mut values = whole.live().iter().filter(|value| !value.is_expiry());
                if !values.any(|value| record.find(value.range.dot).is_some()) {
                    continue;
                }
                let mut lacking = whole.tombstones().clone();
                lacking.subtract(record.tombstones());
                if let Some(dot) = first_unseen_dot(world, node, &bucket, &key, &lacking) {
                    world.violations.push(format!(
                        "key {key}: node {i} would accept {dot}, although it has the value of \
                         node {holder}, whose self-contained record removes it"
                    ));
                }
            }
        }
    }
}

/// Returns the first dot of `key` in `tombstones` that the node has not seen. Tombstone intervals
/// also span the counters of other keys, which are skipped.
fn first_unseen_dot(
    world: &World,
    node: &Node,
    bucket: &str,
    key: &str,
    tombstones: &DotSet,
) -> Option<Dot> {
    if tombstones.is_empty() {
        return None;
    }
    let generation = node.generation_of(bucket);
    let seen = node.inspect().seen_dots(bucket, generation, key).ok()?;
    world
        .sent_values
        .dots()
        .iter()
        .filter(|(_, (sent_key, ..))| sent_key == key)
        .map(|(dot, _)| *dot)
        .find(|dot| tombstones.contains(*dot) && !seen.contains(*dot))
}

//! Checks the rows of large records, and the record cache:
//!
//! - Every head row has a snapshot, and stores the digest and entry count of the merged record.
//! - A cache entry for the currently stored head row equals the merged record.
//! - A small, deleted or purged record has no snapshot.
//!
//! A row may be missing only if a fault damaged that key. The checker reads disks without side
//! effects, so it does not affect the trace.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_node::RecordCacheStats;
use quorate_storage::Family;

use crate::profile::Mutant;
use crate::record_rows::{Head, client_key, entry_count, peek_record};
use crate::world::World;
use crate::world::actors::{Checker, Observation};

#[derive(Default)]
pub(crate) struct SnapshotChecker {
    nodes: BTreeMap<usize, NodeChecker>,
}

impl Checker for SnapshotChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        // Skip the `AdmitAll` mutant, which other checkers catch. It piles up siblings in every
        // key, so comparing the record cache after each input would dominate the run time.
        if !world.violations.is_empty() || world.profile.mutant == Some(Mutant::AdmitAll) {
            return;
        }
        let mut all = 0..world.cluster.hosts.len();
        let checked = match observation {
            Observation::Starting(i) => {
                self.nodes.entry(i).or_default().stats = RecordCacheStats::default();
                return;
            }
            Observation::AfterInput(i) => self.nodes.entry(i).or_default().check_cache(world, i),
            Observation::Tick => {
                all.try_for_each(|i| self.nodes.entry(i).or_default().check_snapshots(world, i))
            }
            Observation::Poll => all.try_for_each(|i| check_no_snapshot_is_missing(world, i)),
            Observation::Quiescent => all.try_for_each(|i| {
                check_no_snapshot_is_missing(world, i)?;
                check_no_snapshot_is_orphaned(world, i)
            }),
            _ => return,
        };
        world.violations.extend(checked.err());
    }
}

/// Remembers what was checked on one node, so that each version of a record is decoded only once.
#[derive(Default)]
struct NodeChecker {
    stats: RecordCacheStats,
    committed_bytes: u64,
    /// The last verified version of each large record, by its storage key.
    verified: BTreeMap<Bytes, VerifiedRecord>,
}

struct VerifiedRecord {
    head: Bytes,
    checksum: [u8; 16],
    record: Record,
}

impl NodeChecker {
    /// Checks all record cache entries of node `i`, if its last input used the cache.
    fn check_cache(&mut self, world: &mut World, i: usize) -> Result<(), String> {
        let node = world.cluster.hosts[i].node.as_ref();
        let stats = node.map_or(self.stats, |node| node.record_cache_stats());
        let before = std::mem::replace(&mut self.stats, stats);
        if stats == before {
            return Ok(());
        }
        count_cache_use(world, before, stats);
        let mut counts = Vec::new();
        let host = &world.cluster.hosts[i];
        let node = host.node.as_ref().expect("it has statistics").inspect();
        for (row, head, cached) in node.cached_records() {
            if host.disk.peek(Family::Records, row).as_ref() != Some(head) {
                continue;
            }
            let is_correct = match self.verify_large_record(world, i, row, head, &mut counts)? {
                Some(stored) => stored == cached,
                None => Head::decode(head).is_some_and(|head| head_matches_record(&head, cached)),
            };
            if !is_correct {
                return Err(format_violation(
                    world,
                    i,
                    row,
                    "a cache entry that differs from its rows",
                ));
            }
        }
        counts.into_iter().for_each(|name| world.count(name));
        Ok(())
    }

    /// Checks all records that have a snapshot, if the node has committed anything.
    fn check_snapshots(&mut self, world: &mut World, i: usize) -> Result<(), String> {
        let disk = &world.cluster.hosts[i].disk;
        let committed_bytes = disk.committed_bytes();
        if std::mem::replace(&mut self.committed_bytes, committed_bytes) == committed_bytes {
            return Ok(());
        }
        let mut counts = Vec::new();
        for row in disk.keys(Family::Snapshots) {
            // Skip snapshots without a head row, because a purge may delete the head row first.
            if let Some(stored) = disk.peek(Family::Records, &row)
                && disk.peek(Family::Snapshots, &row).is_some()
            {
                self.verify_large_record(world, i, &row, &stored, &mut counts)?;
            }
        }
        counts.into_iter().for_each(|name| world.count(name));
        Ok(())
    }

    /// Checks that the head row `stored` matches the record's snapshot row. Returns the merged
    /// record, or `None` if a fault damaged either row. If the head row has changed, appends its
    /// coverage counters to `counts`.
    fn verify_large_record(
        &mut self,
        world: &World,
        i: usize,
        row: &Bytes,
        stored: &Bytes,
        counts: &mut Vec<&'static str>,
    ) -> Result<Option<&Record>, String> {
        let previous = self.verified.get(row);
        if previous.is_none_or(|previous| previous.head != stored) {
            let Some(head) = Head::decode(stored) else {
                return fail_unless_damaged(world, i, row, "a snapshot of a small record")
                    .map(|()| None);
            };
            let Some(record) = peek_record(&world.cluster.hosts[i].disk, row) else {
                return fail_unless_damaged(world, i, row, "a head without its snapshot")
                    .map(|()| None);
            };
            if !head_matches_record(&head, &record) {
                return Err(format_violation(
                    world,
                    i,
                    row,
                    "a head with a wrong digest or entry count",
                ));
            }
            if previous.is_none_or(|previous| previous.checksum != head.checksum) {
                counts.push("snapshot written");
            }
            if !head.delta.is_empty() {
                counts.push("head with a delta");
            }
            let verified = VerifiedRecord {
                head: stored.clone(),
                checksum: head.checksum,
                record,
            };
            self.verified.insert(row.clone(), verified);
        }
        Ok(Some(&self.verified[row].record))
    }
}

fn head_matches_record(head: &Head, record: &Record) -> bool {
    head.digest == record.digest() && head.entries == entry_count(record)
}

fn count_cache_use(world: &mut World, before: RecordCacheStats, after: RecordCacheStats) {
    for (name, count) in [
        ("record cache hit", after.hits - before.hits),
        ("record cache miss", after.misses - before.misses),
        (
            "indexed operation",
            after.indexed_operations - before.indexed_operations,
        ),
        (
            "unindexed operation",
            after.unindexed_operations - before.unindexed_operations,
        ),
    ] {
        (0..count).for_each(|_| world.count(name));
    }
}

fn check_no_snapshot_is_missing(world: &World, i: usize) -> Result<(), String> {
    let disk = &world.cluster.hosts[i].disk;
    for row in disk.keys(Family::Records) {
        if disk.peek(Family::Snapshots, &row).is_none() && Head::peek(disk, &row).is_some() {
            fail_unless_damaged(world, i, &row, "a head without its snapshot")?;
        }
    }
    Ok(())
}

/// Checks that every snapshot row has a head row. Call this after convergence, once bucket purges
/// and vnode cleanups have finished.
fn check_no_snapshot_is_orphaned(world: &World, i: usize) -> Result<(), String> {
    let host = &world.cluster.hosts[i];
    if host.node.is_none() {
        return Ok(());
    }
    for row in host.disk.keys(Family::Snapshots) {
        if host.disk.peek(Family::Snapshots, &row).is_some()
            && Head::peek(&host.disk, &row).is_none()
        {
            fail_unless_damaged(world, i, &row, "a snapshot without a head")?;
        }
    }
    Ok(())
}

/// Reports a violation, unless a fault has damaged a row of this key.
fn fail_unless_damaged(world: &World, i: usize, row: &[u8], defect: &str) -> Result<(), String> {
    let key = Some(client_key(row));
    if world.fault_log.losses.iter().any(|loss| loss.key == key) {
        return Ok(());
    }
    Err(format_violation(world, i, row, defect))
}

fn format_violation(world: &World, i: usize, row: &[u8], defect: &str) -> String {
    format!(
        "key {}: node {i} has {defect} at {}",
        client_key(row),
        world.now
    )
}

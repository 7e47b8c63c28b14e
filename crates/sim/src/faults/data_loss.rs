//! Destroys acknowledged data: wipes and rolls back disks, and corrupts or deletes rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::fault_model::{FAULT_US_MAX, FaultKind};
use crate::losses::DataLossEvent;
use crate::random::stream;
use crate::record_rows::Head;
use crate::world::World;
use crate::world::events::Event;

/// Minimum age of the disk copy to which a node is rolled back, in microseconds.
const COPY_US_MIN: u64 = 300_000;

/// Replaces disks with empty ones or with earlier copies.
#[derive(Default)]
pub(crate) struct DiskReplacer {
    /// An earlier copy of each node's disk, and when it was taken.
    copies: BTreeMap<usize, (u64, MemoryDisk)>,
}

impl DiskReplacer {
    /// Wipes a node's disk, including its bucket table. Returns whether the disk was wiped. Only
    /// the profiles `lifecycle` and `mixed` combine wipes with layout changes.
    pub(super) fn wipe_disk(&mut self, world: &mut World, victim: usize) -> bool {
        let is_fixed = !world.profile.changes && world.profile.focus.is_none();
        let is_allowed = is_fixed || world.profile.mixed;
        if !is_allowed
            || world.cluster.running_epoch(victim).is_none()
            || !can_inject_data_loss(world, victim)
        {
            return false;
        }
        let first = world.cluster.first_layout.version();
        if world
            .cluster
            .layouts()
            .iter()
            .any(|layout| layout.version() > first)
        {
            world.count("empty disk after a change");
        }
        world.crash(victim, true);
        let host = &mut world.cluster.hosts[victim];
        host.disk = MemoryDisk::new();
        host.is_replaced = true;
        self.copies.remove(&victim);
        world.fault_log.record_loss(world.now, victim);
        true
    }

    /// Rolls a node's directory back to an earlier copy, provided that the other nodes would detect
    /// it. If there is no copy yet, copies all directories for later. Returns whether it rolled
    /// back.
    ///
    /// The rollback is detectable if the node's monitored peers remember one of its later commits.
    /// If a layout has retired since the copy, all nodes must remember one. An undetectable
    /// rollback would have to be reported by an operator.
    pub(super) fn roll_back(&mut self, world: &mut World, victim: usize) -> bool {
        if world.cluster.running_epoch(victim).is_none() || world.actors.has_drops() {
            return false;
        }
        let Some((copied_at, copy)) = self.copies.remove(&victim) else {
            for (i, host) in world.cluster.hosts.iter().enumerate() {
                self.copies
                    .entry(i)
                    .or_insert_with(|| (world.now, host.disk.copy()));
            }
            return false;
        };
        let old = world.cluster.peek(victim, &copy);
        let host = &world.cluster.hosts[victim];
        let has_retired = host
            .node
            .as_ref()
            .is_some_and(|node| node.layouts().current != old.layouts().current);
        let needs_all = has_retired || old.layouts().node(NodeId(victim as u64)).is_none();
        let old_commits = old.inspect().commits();
        let others: Vec<usize> = (0..world.cluster.hosts.len())
            .filter(|i| *i != victim && (needs_all || host.monitors(*i)))
            .collect();
        let is_detectable = !others.is_empty()
            && others.iter().all(|i| {
                let disk = world.cluster.hosts[*i].disk.copy();
                world
                    .cluster
                    .peek(*i, &disk)
                    .inspect()
                    .highest_known_commit(NodeId(victim as u64))
                    > old_commits
            });
        if world.now < copied_at + COPY_US_MIN
            || !is_detectable
            || !can_inject_data_loss(world, victim)
        {
            self.copies.insert(victim, (copied_at, copy));
            return false;
        }
        world.crash(victim, true);
        world.cluster.hosts[victim].disk = copy;
        world.cluster.hosts[victim].is_replaced = true;
        world.fault_log.record_loss(world.now, victim);
        let delay = world.rng.random_range(10_000..FAULT_US_MAX);
        world.schedule(delay, Event::Start(victim));
        true
    }
}

/// Damages records and hints, but never both for the same key.
#[derive(Default)]
pub(crate) struct Corruptor {
    /// The rows of the hints that were corrupted.
    corrupt_hints: Vec<Bytes>,
}

impl Corruptor {
    /// Sometimes corrupts a hint until the fault phase ends, and returns whether it did. The node
    /// must keep that hint and hand off all others. Keys that have lost a record are spared,
    /// because the record and the hint may be a write's only two replicas.
    pub(super) fn corrupt_hint(&mut self, world: &mut World, victim: usize) -> bool {
        let disk = &world.cluster.hosts[victim].disk;
        let mut hints = disk.keys(Family::Hints);
        for key in world
            .fault_log
            .losses
            .iter()
            .filter_map(|loss| loss.key.as_ref())
        {
            hints.retain(|hint| !hint.ends_with(key.as_bytes()));
        }
        let hint = hints
            .choose(&mut world.rng)
            .filter(|row| world.rng.random_bool(0.5) && disk.corrupt(Family::Hints, row));
        self.corrupt_hints.extend(hint.cloned());
        hint.is_some()
    }

    /// Deletes or corrupts a record on a node's disk. Each key is affected at most once in a run.
    /// Returns whether there was such a record.
    pub(super) fn corrupt_or_lose_record(
        &mut self,
        world: &mut World,
        victim: usize,
        fault: FaultKind,
    ) -> bool {
        let disk = world.cluster.hosts[victim].disk.clone();
        let is_affected = |key: &str| {
            let mut losses = world.fault_log.losses.iter();
            let mut hints = self.corrupt_hints.iter();
            losses.any(|loss| loss.key.as_deref() == Some(key))
                || hints.any(|hint| hint.ends_with(key.as_bytes()))
        };
        let mut records: Vec<(Bytes, String)> = disk
            .keys(Family::Records)
            .into_iter()
            .filter_map(|row| {
                let key = String::from_utf8(row.get(18..)?.to_vec()).ok()?;
                (!is_affected(&key)).then_some((row, key))
            })
            .collect();
        if world.profile.collections {
            // Each key is damaged at most once and this profile has few keys, so damage only large
            // records.
            records.retain(|(row, _)| Head::peek(&disk, row).is_some());
        }
        let Some((record_row, key)) = records.choose(&mut world.rng).cloned() else {
            return false;
        };
        // Sometimes hit the key's row in the tombstone index instead.
        let index_row = disk
            .keys(Family::Tombstones)
            .into_iter()
            .find(|row| row.ends_with(&record_row[2..]));
        if let Some(row) = index_row
            && world.rng.random_bool(0.2)
        {
            match fault {
                FaultKind::Corruption => disk.corrupt(Family::Tombstones, &row),
                _ => disk.lose(Family::Tombstones, &row),
            };
        } else if fault == FaultKind::Corruption {
            damage_rows(world, victim, &record_row, fault);
        } else {
            damage_rows(world, victim, &record_row, fault);
            // Sometimes delete the record's entry in the Merkle tree too.
            let entry = disk
                .keys(Family::Trees)
                .into_iter()
                .find(|row| row.ends_with(&record_row[2..]));
            if let Some(entry) = entry
                && world.rng.random_bool(0.5)
            {
                disk.lose(Family::Trees, &entry);
            }
        }
        let at = world.now;
        world
            .fault_log
            .losses
            .push(DataLossEvent { at, key: Some(key) });
        true
    }
}

/// Corrupts or deletes a small record's row, or a large record's head row, snapshot row or both.
/// The record cache may hide a damaged snapshot until the next scrub, so callers must never damage
/// another replica of the key.
fn damage_rows(world: &mut World, victim: usize, row: &Bytes, fault: FaultKind) {
    use Family::{Records, Snapshots};
    let host = &world.cluster.hosts[victim];
    let is_corruption = fault == FaultKind::Corruption;
    let damage = |family| {
        if is_corruption {
            host.disk.corrupt(family, row)
        } else {
            host.disk.lose(family, row)
        }
    };
    // If the synced state has no head row, treat the record as small. Only synced rows can be
    // damaged.
    if Head::peek(&host.disk.copy(), row).is_none() {
        damage(Records);
        return;
    }
    let (families, corrupt, lost): (&[Family], _, _) =
        match stream(world.now, 81).random_range(0..4) {
            0 => (&[Records], "corrupt head", "lost head"),
            1 => (
                &[Records, Snapshots],
                "corrupt head and snapshot",
                "lost head and snapshot",
            ),
            _ => (&[Snapshots], "corrupt snapshot", "lost snapshot"),
        };
    for family in families {
        damage(*family);
    }
    let is_cached = host.node.as_ref().is_some_and(|node| {
        node.inspect()
            .cached_records()
            .any(|(cached, ..)| cached == row)
    });
    world.count(if is_corruption { corrupt } else { lost });
    if is_cached {
        world.count(match families {
            [Snapshots] => "damaged snapshot of a cached record",
            _ => "damaged head of a cached record",
        });
    }
}

/// Whether the simulator can inject data loss on `victim` now. All other nodes must be running and
/// have all their data. Also, one replica of each key must never lose data, because after a
/// tombstone is garbage-collected, only such a replica knows that the value was removed.
pub(crate) fn can_inject_data_loss(world: &mut World, victim: usize) -> bool {
    let lost = world
        .fault_log
        .lost_disks
        .iter()
        .filter(|i| **i != victim)
        .count()
        + 1;
    // A linearizable bucket needs a majority that has lost nothing.
    if lost >= world.cluster.n || (world.profile.linearizable && 2 * lost >= world.cluster.n) {
        return false;
    }
    let mut hosts = world.cluster.hosts.iter_mut().enumerate();
    hosts.all(|(i, host)| match &mut host.node {
        Some(node) => {
            i == victim || (node.inspect().is_verified() && node.inspect().incomplete_vnodes() == 0)
        }
        None => i == victim,
    })
}

/// Corrupts a random Merkle leaf, which loses no data. Returns whether there was a leaf.
pub(crate) fn corrupt_merkle_leaf(world: &mut World, victim: usize) -> bool {
    let disk = &world.cluster.hosts[victim].disk;
    disk.keys(Family::Trees)
        .choose(&mut world.rng)
        .is_some_and(|entry| disk.corrupt(Family::Trees, entry))
}

/// Deletes a random Merkle leaf, but not its record. Returns whether there was a leaf.
pub(crate) fn lose_merkle_leaf(world: &mut World, victim: usize) -> bool {
    let disk = &world.cluster.hosts[victim].disk;
    disk.keys(Family::Trees)
        .choose(&mut world.rng)
        .is_some_and(|entry| disk.lose(Family::Trees, entry))
}

/// Crashes a node and corrupts one of its dot clock or acceptor rows, which it reads only at
/// startup. No value is lost, but the node forgets its votes, or the removals whose tombstones were
/// garbage-collected.
pub(crate) fn corrupt_startup_row(
    world: &mut World,
    victim: usize,
    family: Family,
    prefix: &[u8],
) -> bool {
    world.cluster.running_epoch(victim).is_some()
        && can_inject_data_loss(world, victim)
        && crash_and_corrupt(world, victim, family, prefix)
}

/// Stops a node and corrupts one of its rows with this prefix. Returns whether it had one.
pub(crate) fn crash_and_corrupt(
    world: &mut World,
    victim: usize,
    family: Family,
    prefix: &[u8],
) -> bool {
    let mut rows = world.cluster.hosts[victim].disk.keys(family);
    rows.retain(|row| row.starts_with(prefix));
    let Some(row) = rows.choose(&mut world.rng) else {
        return false;
    };
    // Under `durability = "os"`, keep the unsynced data, because only other faults may lose
    // it.
    world.crash(victim, !world.faults.os_durability);
    world.fault_log.lost_disks.insert(victim);
    // This does nothing if a commit that survived the crash has removed the row.
    world.cluster.hosts[victim].disk.corrupt(family, row);
    true
}

//! Disk control: syncs, corruption, full disks, cold rows and node restarts.

use bytes::Bytes;
use quorate_node::{Config, DataLossCause, HostStats, Input};
use quorate_ring::{Layout, LayoutSpec};
use quorate_storage::memory::{Access, MemoryDisk};
use quorate_storage::{CommitEvent, Family};

use super::setup::new_disk;
use super::*;

impl Cluster {
    // ---- Syncs ----

    /// Writes all pending commits without syncing them, and notifies the node.
    pub(crate) fn write_disk(&mut self, at: usize) {
        let disk = self.disks[at].clone();
        let event = disk.write_up_to(disk.pending().last);
        self.on_disk_event(at, "written", event);
    }

    /// Syncs all pending commits, and notifies the node.
    pub(crate) fn sync(&mut self, at: usize) {
        let disk = self.disks[at].clone();
        let event = disk.sync_up_to(disk.pending().last);
        self.on_disk_event(at, "synced", event);
    }

    fn on_disk_event(&mut self, at: usize, action: &str, event: CommitEvent) {
        match event {
            CommitEvent::Durable(durable_up_to) => {
                self.note(format!("n{at}'s disk: {action}"));
                self.input(at, Input::Durable(durable_up_to));
            }
            CommitEvent::DiskFailed(reason) => {
                self.note(format!("n{at}'s disk: {reason}"));
                self.failed[at] = true;
                self.input(at, Input::DiskFailed(reason));
            }
        }
    }

    /// Syncs the first disk that has unsynced commits. Returns whether there was one.
    pub(crate) fn sync_one(&mut self) -> bool {
        let next = (0..self.nodes.len()).find(|at| !self.failed[*at] && self.is_unsynced(*at));
        if let Some(at) = next {
            self.sync(at);
        }
        next.is_some()
    }

    /// Whether a disk has commits that it has not synced.
    pub(crate) fn is_unsynced(&self, at: usize) -> bool {
        let pending = self.disks[at].pending();
        pending.durable_up_to.synced < pending.last
    }

    // ---- Faults ----

    /// Sets the free space on a node's disk. The reserve is 100 bytes.
    pub(crate) fn set_free_bytes(&mut self, at: usize, free: u64) {
        self.note(format!(
            "n{at}'s disk has {free} bytes free, of which 100 are reserved"
        ));
        let host_stats = HostStats {
            disk_free_bytes: Some(free),
            disk_reserve_bytes: 100,
            ..HostStats::default()
        };
        self.input(at, Input::HostStats(Box::new(host_stats)));
    }

    /// The row of a key on a node's disk.
    #[track_caller]
    pub(crate) fn row(&self, at: usize, family: Family, key: &str) -> Bytes {
        row_on(&self.disks[at], family, key)
    }

    #[track_caller]
    pub(crate) fn corrupt(&self, at: usize, family: Family, key: &str) {
        assert!(self.disks[at].corrupt(family, &self.row(at, family, key)));
    }

    /// Corrupts the clock of [`KEY`]'s vnode, and restarts the node without connections.
    pub(crate) fn corrupt_clock(&mut self, at: usize) {
        self.disconnect(at);
        self.disks[at].crash(usize::MAX);
        let rows = self.disks[at].keys(Family::Vnodes);
        let prefix = self.vnode(KEY).partition.0.to_be_bytes();
        let corrupted = rows
            .iter()
            .filter(|row| row.starts_with(&prefix))
            .filter(|row| self.disks[at].corrupt(Family::Vnodes, row))
            .count();
        assert!(corrupted > 0);
        self.start(at);
    }

    // ---- Restarts ----

    /// Starts a node with the data on its disk.
    pub(crate) fn start(&mut self, at: usize) {
        self.failed[at] = false;
        self.nodes[at] = self.open(at);
    }

    /// Simulates a power loss and restarts the node without connections. `keep` of its unsynced
    /// commits survive.
    pub(crate) fn restart(&mut self, at: usize, keep: usize) {
        self.note(format!("n{at} loses power, and starts again"));
        self.disks[at].crash(keep);
        self.start(at);
    }

    /// Like [`Cluster::restart`], but notifies the node that it may have lost acknowledged commits.
    pub(crate) fn restart_unclean(&mut self, at: usize) {
        self.note(format!("n{at} loses power, and starts again after a loss"));
        self.restart_with(at, |config| config.loss = Some(DataLossCause::Unsynced));
    }

    /// Simulates a power loss and restarts the node with a modified configuration and no
    /// connections.
    pub(crate) fn restart_with(&mut self, at: usize, change: impl FnOnce(&mut Config)) {
        let mut config = self.config(at);
        change(&mut config);
        self.disks[at].crash(0);
        self.failed[at] = false;
        self.nodes[at] = self.open_as(at, config);
    }

    /// Starts a node with an empty data directory, as after `enroll` or a disk replacement. Its
    /// clock is set, and it has no connections.
    pub(crate) fn start_empty(&mut self, at: usize) {
        self.roll_back(at, MemoryDisk::new());
        self.disconnected.remove(&at);
        self.set_clock_to(at, self.now_ms());
    }

    /// Shuts a node down cleanly and restarts it without connections.
    pub(crate) fn stop_and_start(&mut self, at: usize) {
        self.note(format!("n{at} stops, and starts again"));
        let storage = self.nodes.remove(at).into_storage();
        storage.close_with(&mut || ()).expect("the disk works");
        let node = self.open(at);
        self.nodes.insert(at, node);
    }

    /// Restarts a node without connections, on a new disk that holds the bucket entry but no data.
    pub(crate) fn replace_disk(&mut self, at: usize) {
        self.note(format!("n{at} starts on an empty disk"));
        self.disks[at] = new_disk();
        self.start(at);
    }

    /// Simulates a power loss, then restarts and reconnects the node. All written commits survive.
    pub(crate) fn reboot(&mut self, at: usize) {
        self.disconnect(at);
        self.restart(at, usize::MAX);
        self.reconnect(at);
    }

    /// Restarts the nodes of a new cluster on a first layout at feature level 1.
    pub(crate) fn at_level_1(mut self) -> Self {
        let spec = LayoutSpec {
            partitions: self.layout.partitions(),
            ..LayoutSpec::new(1, self.layout.nodes().to_vec())
        };
        self.layout = Layout::first(self.layout.cluster(), spec).unwrap();
        for at in 0..self.nodes.len() {
            self.reboot(at);
        }
        self.advance_clocks(SECOND);
        self.run_for(10 * SECOND);
        self
    }

    /// Rolls a node's disk back to an old copy, and restarts the node without connections.
    pub(crate) fn roll_back(&mut self, at: usize, copy: MemoryDisk) {
        self.disconnect(at);
        self.disks[at].crash(0);
        self.disks[at] = copy;
        self.start(at);
    }

    // ---- Accesses ----

    /// Returns the accesses of all nodes to a key's rows during `work`.
    pub(crate) fn accesses(
        &mut self,
        key: &str,
        work: impl FnOnce(&mut Self),
    ) -> Vec<(Access, Family)> {
        for disk in &self.disks {
            disk.take_accesses();
        }
        work(self);
        self.disks
            .iter()
            .flat_map(MemoryDisk::take_accesses)
            .filter(|(_, (_, row))| row.ends_with(key.as_bytes()))
            .map(|(access, row)| (access, row.0))
            .collect()
    }

    // ---- Cold rows ----

    /// Makes all disks slow, and all their rows cold.
    pub(crate) fn make_cold(&self) {
        for disk in &self.disks {
            disk.simulate_cold_reads();
            disk.evict();
        }
    }

    /// Completes pending prefetches on all disks that are not hanging. Returns whether there were
    /// any.
    pub(crate) fn prefetch_all(&mut self) -> bool {
        let mut has_prefetched = false;
        for at in 0..self.disks.len() {
            let tickets = self.disks[at].pending_tickets();
            if !self.hanging.contains(&at) && !tickets.is_empty() {
                for ticket in tickets {
                    self.prefetch(at, ticket);
                }
                has_prefetched = true;
            }
        }
        has_prefetched
    }

    pub(crate) fn prefetch(&mut self, at: usize, ticket: u64) {
        self.disks[at].finish_ticket(ticket);
        self.input(at, Input::Prefetched);
    }
}

#[track_caller]
fn row_on(disk: &MemoryDisk, family: Family, key: &str) -> Bytes {
    let row = disk
        .keys(family)
        .into_iter()
        .find(|row| row.ends_with(key.as_bytes()));
    row.unwrap_or_else(|| panic!("there is no {family:?} of {key}"))
}

/// Removes a key's record from a disk. With `entry_too`, also removes its Merkle tree entry, which
/// leaves no evidence of the loss.
#[track_caller]
pub(crate) fn lose_record(disk: &MemoryDisk, key: &str, entry_too: bool) {
    for (family, lose) in [(Family::Records, true), (Family::Trees, entry_too)] {
        let row = row_on(disk, family, key);
        assert!(!lose || disk.lose(family, &row));
    }
}

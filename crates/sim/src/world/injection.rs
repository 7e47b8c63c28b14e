//! Fault injection: chooses the faults, and their times.

use super::clocks::JUMPS_MS;
use super::*;
use crate::faults::FAULT_US_MAX;

/// Minimum age of the copy that replaces a node's directory, in microseconds.
const COPY_US_MIN: u64 = 300_000;

/// The disk reserve of each node.
pub(super) const DISK_RESERVE_BYTES: u64 = 1 << 30;

impl World {
    /// Stops a node's process at once. If `power` is true, unsynced data is lost too, except for a
    /// random prefix.
    pub(super) fn crash(&mut self, i: usize, power: bool) {
        let pending = self.hosts[i].disk.pending();
        let keep = self
            .rng
            .random_range(0..=pending.last.0 - pending.durable_up_to.synced.0);
        let host = &mut self.hosts[i];
        if let Some(capacity) = self.capacities.get_mut(i) {
            capacity.crash(&host.missed);
        }
        host.node = None;
        host.paused = false;
        host.missed.clear();
        if power {
            host.disk.crash(keep as usize);
        } else {
            host.disk.kill();
        }
        self.note(b"crash", i, keep);
    }

    fn pause(&mut self, i: usize, duration_us: u64) {
        if self.hosts[i].node.is_some() && !self.hosts[i].paused {
            self.hosts[i].paused = true;
            self.schedule(duration_us, Event::Resume(i));
        }
    }

    /// The node that goes on during the present region pause of its region.
    pub(super) fn spared_by_region_pause(&self) -> Option<usize> {
        let (spared, until) = self.region_pause?;
        (self.now < until).then_some(spared)
    }

    /// Pauses most other nodes in this node's region. The previous pause must have ended and all
    /// nodes must be connected, so that pauses never add up to a stall.
    fn region_pause(&mut self, spared: usize) {
        if self.spared_by_region_pause().is_some() || !self.network.is_whole() {
            return;
        }
        let duration_us = self.rng.random_range(10_000..REGION_PAUSE_US_MAX);
        self.region_pause = Some((spared, self.now + duration_us + 2 * CONNECTION_CHECK_US));
        for i in 0..self.hosts.len() {
            if i != spared && !self.is_far(spared, i) && self.rng.random_bool(0.9) {
                self.pause(i, duration_us);
            }
        }
    }

    pub(super) fn resume(&mut self, i: usize) {
        self.hosts[i].paused = false;
        for event in std::mem::take(&mut self.hosts[i].missed) {
            self.schedule(0, event);
        }
    }

    pub(super) fn schedule_fault(&mut self) {
        if self.faults.kinds.is_empty() {
            return;
        }
        let gap = self.rng.random_range(0..self.faults.fault_gap_us * 2);
        self.schedule(gap, Event::Fault);
    }

    pub(super) fn inject_fault(&mut self) {
        let Some(&fault) = self.faults.kinds.choose(&mut self.rng) else {
            return;
        };
        let nodes = self.hosts.len();
        let mut targets = self.installed();
        if let [only] = targets[..] {
            // A link needs two ends.
            targets.push((only + 1) % nodes);
        }
        let at = self.rng.random_range(0..targets.len());
        let other = (at + self.rng.random_range(1..targets.len())) % targets.len();
        let (victim, other) = (targets[at], targets[other]);
        let while_us = self.rng.random_range(10_000..FAULT_US_MAX);
        let power = !self.faults.os_durability;
        let wipes = if self.profile.mixed { 0.7 } else { 0.2 };
        let name = match fault {
            FaultKind::Crash => {
                // One process runs all nodes of a machine.
                for i in self.on_machine_of(victim) {
                    if self.hosts[i].node.is_some() {
                        self.crash(i, power);
                        self.schedule(while_us, Event::Start(i));
                    }
                }
                "crash"
            }
            FaultKind::Stop => {
                self.ask_to_stop(victim, while_us);
                "stop"
            }
            FaultKind::PowerLoss => {
                for i in 0..nodes {
                    if self.hosts[i].node.is_some() {
                        self.crash(i, power);
                        let delay = self.rng.random_range(10_000..2_000_000);
                        self.schedule(delay, Event::Start(i));
                    }
                }
                "power loss"
            }
            FaultKind::Pause => {
                self.pause(victim, while_us);
                "pause"
            }
            FaultKind::RegionPause => {
                self.region_pause(victim);
                "region pause"
            }
            FaultKind::Partition => {
                let ignores_regions = self.profile.regions == 1
                    || (self.profile.lifecycle && self.rng.random_bool(0.7));
                let side: Vec<bool> = if ignores_regions {
                    (0..nodes).map(|_| self.rng.random_bool(0.5)).collect()
                } else {
                    self.one_region()
                };
                self.network.split(&side);
                self.schedule(while_us, Event::Heal);
                "partition"
            }
            FaultKind::OneWay => {
                self.network.cut(victim, other);
                self.schedule(while_us, Event::Heal);
                "one-way link"
            }
            FaultKind::CutLink => {
                self.network.cut(victim, other);
                self.network.cut(other, victim);
                self.schedule(while_us, Event::Heal);
                "cut link"
            }
            FaultKind::FullDisk => {
                if let Some(epoch) = self
                    .running_epoch(victim)
                    .filter(|_| !self.hosts[victim].paused)
                {
                    self.fill_disk(victim, true);
                    self.schedule(
                        while_us,
                        Event::DiskHasRoom {
                            node: victim,
                            epoch,
                        },
                    );
                }
                "full disk"
            }
            FaultKind::FailingReads => {
                self.hosts[victim].reads_fail = [0.02, 0.2, 1.0][self.rng.random_range(0..3)];
                self.schedule(while_us, Event::Readable(victim));
                "failing reads"
            }
            FaultKind::ClockJump => {
                let jumped = self.clocks_jumped.first().copied();
                let victim = jumped
                    .filter(|_| self.needs(Need::OneWrongClock))
                    .unwrap_or(victim);
                let jump_ms = JUMPS_MS[self.rng.random_range(0..JUMPS_MS.len())];
                // If most clocks show the same wrong time, the nodes cannot notice it. They would
                // delete the data of values that have not expired.
                let same = self.hosts.iter().filter(|host| host.jump_ms == jump_ms);
                let has_majority = |layout: &Layout| layout.nodes().len() >= 3;
                let is_outvoted =
                    !self.profile.lifecycle || self.layouts().iter().all(has_majority);
                if 2 * (same.count() + 1) <= nodes && is_outvoted {
                    self.set_jump(victim, jump_ms);
                    // This is usually long enough for every node to notice, and for clients to
                    // write in the meantime.
                    self.schedule(while_us * 4, Event::SetClock(victim));
                }
                "clock jump"
            }
            FaultKind::Rollback if self.rng.random_bool(wipes) && self.empty_disk(victim) => {
                self.schedule(while_us, Event::Start(victim));
                "empty disk"
            }
            FaultKind::Rollback => {
                if self.roll_back(victim) {
                    "rollback"
                } else {
                    "copy of a disk"
                }
            }
            FaultKind::Corruption if self.profile.linearizable && self.rng.random_bool(0.25) => {
                if self.corrupt_startup_row(victim, Family::Meta, b"acceptor/") {
                    self.schedule(while_us, Event::Start(victim));
                    "corrupt acceptor row"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if self.rng.random_bool(0.3) => {
                if self.corrupt_entry(victim) {
                    "corrupt entry of a tree"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::RecordLoss if self.rng.random_bool(0.1) => {
                if self.lose_entry(victim) {
                    "lost entry of a tree"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if self.rng.random_bool(0.3) => {
                if self.corrupt_startup_row(victim, Family::Vnodes, b"") {
                    self.schedule(while_us, Event::Start(victim));
                    "corrupt clock"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if self.corrupt_hint(victim) => "corrupt hint",
            FaultKind::RecordLoss | FaultKind::Corruption => {
                if !self.corrupt_or_lose_record(victim, fault) {
                    "nothing to lose"
                } else if fault == FaultKind::Corruption {
                    "corrupt record"
                } else {
                    "lost record"
                }
            }
            FaultKind::LoseUnsyncedData => {
                if self.running_epoch(victim).is_some() && self.may_lose(victim) {
                    self.crash(victim, true);
                    self.hosts[victim].loss = Some(LossCause::Unsynced);
                    self.record_loss(victim);
                    self.schedule(while_us, Event::Start(victim));
                }
                "power loss of one under os"
            }
            FaultKind::Reset => {
                if self.running_epoch(victim).is_some()
                    && !self.hosts[victim].paused
                    && self.network.reset(victim, other)
                {
                    self.input(victim, Input::Down(NodeId(other as u64)));
                }
                "reset"
            }
        };
        *self.counts.entry(name).or_default() += 1;
    }

    /// Tells a node that its disk is nearly full, or that it has room again.
    pub(super) fn fill_disk(&mut self, i: usize, full: bool) {
        self.note(b"disk full", i, u64::from(full));
        self.hosts[i].full = full;
        self.send_host_stats(i);
    }

    /// The free space of a node's disk. During faults, every other full node has no reserve left.
    pub(super) fn disk_free_bytes(&self, i: usize) -> u64 {
        if !self.hosts[i].full {
            2 * DISK_RESERVE_BYTES
        } else if !self.healing && i.is_multiple_of(2) {
            0
        } else {
            DISK_RESERVE_BYTES - 1
        }
    }

    /// Whether a node may lose data now. All other nodes must be running and complete, and one
    /// replica of each key must never lose anything. The reason is the removal of values. After the
    /// tombstone of a removal was garbage-collected, only a replica that saw both the value and its
    /// removal knows that the value was removed.
    fn may_lose(&mut self, victim: usize) -> bool {
        let lost = self.lost_disks.iter().filter(|i| **i != victim).count() + 1;
        // A linearizable bucket needs a majority that has lost nothing.
        if lost >= self.n || (self.profile.linearizable && 2 * lost >= self.n) {
            return false;
        }
        let mut hosts = self.hosts.iter_mut().enumerate();
        hosts.all(|(i, host)| match &mut host.node {
            Some(node) => {
                i == victim
                    || (node.inspect().is_verified() && node.inspect().incomplete_vnodes() == 0)
            }
            None => i == victim,
        })
    }

    /// Records that a node may have lost data of any key.
    pub(super) fn record_loss(&mut self, victim: usize) {
        self.lost_disks.insert(victim);
        let at = self.now;
        self.losses.push(Loss { at, key: None });
    }

    /// Replaces a node's disk by an empty one, so that the node also loses its bucket table.
    /// Returns whether the disk was replaced. Only the profiles `lifecycle` and `mixed` wipe disks
    /// in clusters whose layout changes.
    fn empty_disk(&mut self, victim: usize) -> bool {
        let is_fixed = !self.profile.changes && self.profile.focus.is_none();
        let is_allowed = is_fixed || self.profile.mixed;
        if !is_allowed || self.running_epoch(victim).is_none() || !self.may_lose(victim) {
            return false;
        }
        if self.layout_digests.len() > 1 {
            self.count("empty disk after a change");
        }
        self.crash(victim, true);
        let host = &mut self.hosts[victim];
        (host.disk, host.copy, host.is_replaced) = (MemoryDisk::new(), None, true);
        self.record_loss(victim);
        true
    }

    /// Replaces a node's directory by an earlier copy, if there is one and the other nodes would
    /// notice. Without a copy, copies all directories for later. Returns whether the directory was
    /// replaced.
    ///
    /// The monitored peers must remember a later state of the node. All nodes must, if a layout has
    /// retired since the copy. Otherwise the nodes might not detect the older copy, and an operator
    /// would have to report it.
    fn roll_back(&mut self, victim: usize) -> bool {
        if self.running_epoch(victim).is_none() || self.drops() > 0 {
            return false;
        }
        let Some((at, copy)) = self.hosts[victim].copy.take() else {
            for host in &mut self.hosts {
                host.copy
                    .get_or_insert_with(|| (self.now, host.disk.copy()));
            }
            return false;
        };
        let old = self.peek(victim, &copy);
        let host = &self.hosts[victim];
        let has_retired = host
            .node
            .as_ref()
            .is_some_and(|node| node.layouts().current != old.layouts().current);
        let (needs_all, old) = (
            has_retired || old.layouts().node(NodeId(victim as u64)).is_none(),
            old.inspect().commits(),
        );
        let mut others = Vec::from_iter(0..self.hosts.len());
        others.retain(|i| *i != victim && (needs_all || host.monitors(*i)));
        let known = !others.is_empty()
            && others.iter().all(|i| {
                let disk = self.hosts[*i].disk.copy();
                self.peek(*i, &disk)
                    .inspect()
                    .commits_known_of(NodeId(victim as u64))
                    > old
            });
        if self.now < at + COPY_US_MIN || !known || !self.may_lose(victim) {
            self.hosts[victim].copy = Some((at, copy));
            return false;
        }
        self.crash(victim, true);
        self.hosts[victim].disk = copy;
        self.hosts[victim].is_replaced = true;
        self.record_loss(victim);
        let delay = self.rng.random_range(10_000..FAULT_US_MAX);
        self.schedule(delay, Event::Start(victim));
        true
    }

    /// Corrupts an entry of a Merkle tree. This loses no data. Returns whether there was an entry.
    pub(super) fn corrupt_entry(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let entries = disk.keys(Family::Trees);
        let entry = entries.choose(&mut self.rng);
        entry.is_some_and(|entry| disk.corrupt(Family::Trees, entry))
    }

    /// Deletes an entry of a Merkle tree, but not its record. Returns whether there was an entry.
    fn lose_entry(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let entries = disk.keys(Family::Trees);
        let entry = entries.choose(&mut self.rng);
        entry.is_some_and(|entry| disk.lose(Family::Trees, entry))
    }

    /// Sometimes corrupts a hint, until the faults end. The node must hand over all others, and
    /// must keep this one. Returns whether it did. It spares the keys that have lost a record,
    /// because that record and the hint may be the only two copies of a write.
    fn corrupt_hint(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let mut hints = disk.keys(Family::Hints);
        for key in self.losses.iter().filter_map(|loss| loss.key.as_ref()) {
            hints.retain(|hint| !hint.ends_with(key.as_bytes()));
        }
        let hint = hints.choose(&mut self.rng);
        let hint = hint.filter(|row| self.rng.random_bool(0.5) && disk.corrupt(Family::Hints, row));
        self.corrupt_hints.extend(hint.cloned());
        hint.is_some()
    }

    /// Corrupts a row of a vnode's clock, or an acceptor row. This loses no value, but the node
    /// forgets its votes, or the removals whose tombstones were garbage-collected. The node is also
    /// stopped, because it reads these rows only when it starts.
    fn corrupt_startup_row(&mut self, victim: usize, family: Family, prefix: &[u8]) -> bool {
        self.running_epoch(victim).is_some()
            && self.may_lose(victim)
            && self.crash_and_corrupt(victim, family, prefix)
    }

    /// Stops a node and corrupts one of its rows with this prefix. Returns whether it had one.
    pub(super) fn crash_and_corrupt(
        &mut self,
        victim: usize,
        family: Family,
        prefix: &[u8],
    ) -> bool {
        let mut rows = self.hosts[victim].disk.keys(family);
        rows.retain(|row| row.starts_with(prefix));
        let Some(row) = rows.choose(&mut self.rng) else {
            return false;
        };
        // Under `durability = "os"`, keep the unsynced data, because only other faults may lose
        // it.
        self.crash(victim, !self.faults.os_durability);
        self.lost_disks.insert(victim);
        // If the crash has kept a commit that removed the row, there is nothing to corrupt.
        self.hosts[victim].disk.corrupt(family, row);
        true
    }

    /// Deletes or corrupts a record on a node's disk. Each key is affected at most once in a run.
    /// Returns whether there was such a record.
    pub(super) fn corrupt_or_lose_record(&mut self, victim: usize, fault: FaultKind) -> bool {
        let disk = self.hosts[victim].disk.clone();
        let is_affected = |key: &str| {
            let (mut losses, mut hints) = (self.losses.iter(), self.corrupt_hints.iter());
            losses.any(|loss| loss.key.as_deref() == Some(key))
                || hints.any(|hint| hint.ends_with(key.as_bytes()))
        };
        let records = disk.keys(Family::Records).into_iter();
        let records = records.filter_map(|at| {
            let key = String::from_utf8(at.get(18..)?.to_vec()).ok()?;
            Some((at, key)).filter(|(_, key)| !is_affected(key))
        });
        let records: Vec<(Bytes, String)> = records.collect();
        let Some((at, key)) = records.choose(&mut self.rng).cloned() else {
            return false;
        };
        // Sometimes hit the key's row in the tombstone index instead.
        let mut index = disk.keys(Family::Tombstones).into_iter();
        let index_row = index.find(|row| row.ends_with(&at[2..]));
        if let Some(row) = index_row.filter(|_| self.rng.random_bool(0.2)) {
            match fault {
                FaultKind::Corruption => disk.corrupt(Family::Tombstones, &row),
                _ => disk.lose(Family::Tombstones, &row),
            };
        } else if fault == FaultKind::Corruption {
            disk.corrupt(Family::Records, &at);
        } else {
            disk.lose(Family::Records, &at);
            // Sometimes delete the record's entry in the Merkle tree too.
            let mut entries = disk.keys(Family::Trees).into_iter();
            let entry = entries.find(|row| row.ends_with(&at[2..]));
            if let Some(entry) = entry.filter(|_| self.rng.random_bool(0.5)) {
                disk.lose(Family::Trees, &entry);
            }
        }
        let at = self.now;
        self.losses.push(Loss { at, key: Some(key) });
        true
    }
}

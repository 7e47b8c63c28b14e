//! The disk model: fsync latency, and failures of syncs and reads.

use super::*;

impl World {
    /// Lets a node's disk write and sync what is pending, unless the disk is busy.
    pub(super) fn plan_sync(&mut self, i: usize) {
        let (pending, epoch) = (self.hosts[i].disk.pending(), self.hosts[i].epoch);
        let committed = pending.last;
        let is_done = if self.faults.os_durability {
            committed == pending.durable_up_to.written
                && pending.sync_requested <= pending.durable_up_to.synced
        } else {
            committed == pending.durable_up_to.synced
        };
        let hangs = self.faults.hanging_disk == Some(i);
        if hangs || self.hosts[i].syncing || self.hosts[i].disk_failed || is_done {
            return;
        }
        if self.profile.mutant == Some(Mutant::AckBeforeSync) {
            let lie = DurableUpTo {
                written: committed,
                synced: committed,
            };
            self.hosts[i].syncing = true;
            let delay = self.sync_delay().max(self.faults.sync_us_min(i));
            self.schedule(
                delay,
                Event::DiskDone {
                    node: i,
                    epoch,
                    seq: committed,
                },
            );
            self.input(i, Input::Durable(lie));
            return;
        }
        self.hosts[i].syncing = true;
        let capacity = self.capacities.get_mut(i);
        let delay = capacity.map_or(0, |of| of.write(&self.hosts[i].disk))
            + self.sync_delay().max(self.faults.sync_us_min(i));
        self.schedule(
            delay,
            Event::DiskDone {
                node: i,
                epoch,
                seq: committed,
            },
        );
    }

    fn sync_delay(&mut self) -> u64 {
        if self.rng.random_bool(self.faults.sync_stall) {
            self.rng.random_range(0..1_000_000)
        } else {
            self.rng.random_range(50..=self.faults.sync_us_max)
        }
    }

    pub(super) fn disk_done(&mut self, i: usize, epoch: u64, seq: CommitSeq) {
        if self.running_epoch(i) != Some(epoch) {
            return;
        }
        self.hosts[i].syncing = false;
        let disk = self.hosts[i].disk.clone();
        self.note(b"disk", i, seq.0);
        let mut event = disk.write_up_to(seq);
        let is_requested = disk.pending().sync_requested > disk.pending().durable_up_to.synced;
        if !self.faults.os_durability || is_requested || self.rng.random_bool(0.1) {
            // Draw the failure only now, so that no failure is still pending when the faults end.
            if self.rng.random_bool(self.faults.sync_failure) {
                disk.fail_next_sync();
            }
            self.syncs += 1;
            event = disk.sync_up_to(seq);
        }
        match event {
            CommitEvent::Durable(durable_up_to) => {
                if self.profile.mutant == Some(Mutant::AckBeforeSync) {
                    self.plan_sync(i); // The node already has this report.
                } else {
                    self.input(i, Input::Durable(durable_up_to));
                }
            }
            CommitEvent::DiskFailed(reason) => {
                *self.counts.entry("failed sync").or_default() += 1;
                self.input(i, Input::DiskFailed(reason));
                let delay = self.rng.random_range(500_000..5_000_000);
                self.hosts[i].disk_failed = true;
                self.schedule(delay, Event::ReplaceDisk { node: i, epoch });
            }
        }
    }

    /// Makes some of the node's next reads fail, if its disk has such a fault now. Returns how
    /// many.
    pub(super) fn begin_failing_reads(&mut self, i: usize) -> u32 {
        let chance = self.hosts[i].reads_fail;
        if chance == 0.0 || !self.rng.random_bool(chance) {
            return 0;
        }
        // Either one read fails, or one read and all later ones.
        let count = [1, u32::MAX][self.rng.random_range(0..2)];
        let after = self.rng.random_range(0..10);
        self.hosts[i].disk.fail_reads(after, count);
        count
    }

    /// Ends the injected failures. Returns whether any read failed.
    pub(super) fn end_failing_reads(&mut self, i: usize, begun: u32) -> bool {
        if begun == 0 {
            return false;
        }
        let has_failed = self.hosts[i].disk.fail_reads(0, 0) < begun;
        if has_failed {
            *self.counts.entry("failed read").or_default() += 1;
        }
        has_failed
    }

    /// Opens a node on a copy of a disk, to inspect its contents.
    pub(super) fn peek(&self, i: usize, disk: &MemoryDisk) -> Node {
        let config = Config {
            loss: None,
            ..self.config(i)
        };
        let disk = disk.copy();
        // A corrupt hint becomes readable again when the faults end, so it counts as a copy.
        disk.heal(Family::Hints);
        let storage = disk.open();
        Node::new(config, self.configured_layout(), Box::new(storage), [0; 32])
            .expect("a valid node")
    }
}

//! Slow disks: rows are cold until they are prefetched, and prefetch finishes late and out of
//! order. No input may read more than a few cold rows, because a real node would wait for each of
//! them.

use super::*;
use crate::faults::FAULT_US_MAX;

/// The most cold reads for one input. Some rows cannot be named beforehand.
const COLD_READS_MAX: u64 = 8;

/// When a node continues its work, it may read a row again without prefetching it, if it has read
/// the row within this time. In microseconds.
const RECENT_US: u64 = 10_000_000;

/// The slow disks of a seed.
pub(super) struct ColdReads {
    /// They have their own random numbers, so that seeds without slow disks do not change.
    rng: ChaCha12Rng,
    /// The longest time that prefetch takes, in microseconds, unless the disk hangs.
    read_us_max: u64,
    /// The chance that a node's cache is emptied before an input.
    eviction: f64,
    /// The chance that the disk begins to hang at a read.
    hang: f64,
    /// The only node whose disk may hang. `None` if all may.
    hanging_node: Option<usize>,
    /// Until when the disk of each node hangs.
    hangs_until: BTreeMap<usize, u64>,
    /// When the caches were last aged.
    aged_at: u64,
    /// The most cold reads for one input, with the node and the time.
    most: (u64, usize, u64),
}

impl ColdReads {
    /// Three seeds in ten have slow disks. If there are no other faults, only one disk may hang.
    pub(super) fn draw(seed: u64, profile: &Profile, has_no_faults: bool) -> Option<Self> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        rng.set_stream(9);
        rng.random_bool(0.3).then(|| ColdReads {
            read_us_max: [200, 2_000, 20_000][rng.random_range(0..3)],
            eviction: [0.02, 0.2][rng.random_range(0..2)],
            hang: if profile.faults {
                [0.0, 0.0005][rng.random_range(0..2)]
            } else {
                0.0
            },
            hanging_node: has_no_faults.then(|| rng.random_range(0..profile.nodes.0)),
            hangs_until: BTreeMap::new(),
            aged_at: 0,
            most: (0, 0, 0),
            rng,
        })
    }

    /// Whether a scrub of all vnodes may take more than two seconds.
    pub(super) fn slows_down_scrubs(&self) -> bool {
        self.read_us_max > 10_000
    }

    /// The longest time for which a request is parked, in microseconds.
    pub(super) fn wait_us_max(&self) -> u64 {
        self.read_us_max + if self.hang > 0.0 { FAULT_US_MAX } else { 0 }
    }
}

impl World {
    /// Prepares a node's disk for an input. Returns its number of cold reads so far.
    pub(super) fn begin_cold_reads(&mut self, i: usize, input: &Input) -> u64 {
        let disk = &self.hosts[i].disk;
        if let Some(cold) = &mut self.cold_reads {
            disk.make_slow();
            // New work must prefetch all its rows. It begins with a request, or with a timer.
            let is_new_work = matches!(
                input,
                Input::Request(..)
                    | Input::Message(_, Message::Request(..) | Message::Replica(..))
                    | Input::HostStats(_)
                    | Input::Wake
            );
            // With any input, a timer may continue a request that is under way.
            let has_requests = self.hosts[i]
                .node
                .as_ref()
                .is_some_and(|node| node.in_flight() > 0);
            // Other work may have read the rows of a waiting step, which makes them evictable.
            let resumes = matches!(input, Input::Wake)
                && self.hosts[i]
                    .node
                    .as_ref()
                    .is_some_and(|node| node.inspect().has_prefetched_tombstones());
            disk.allow_rereads(!is_new_work || has_requests || resumes);
            if self.now >= cold.aged_at + RECENT_US {
                cold.aged_at = self.now;
                self.hosts.iter().for_each(|host| host.disk.age());
            }
            if cold.rng.random_bool(cold.eviction) {
                disk.evict();
            }
        }
        disk.cold_reads()
    }

    /// Counts the cold reads of an input, and plans when its new tickets are done. `tickets` has
    /// the tickets that were pending before the input.
    pub(super) fn end_cold_reads(&mut self, i: usize, before: u64, tickets: &[u64]) {
        let (Some(cold), host) = (&mut self.cold_reads, &self.hosts[i]) else {
            return;
        };
        cold.most = cold
            .most
            .max((host.disk.cold_reads() - before, i, self.now));
        let (epoch, mut planned) = (host.epoch, Vec::new());
        let may_hang = !self.healing && cold.hanging_node.is_none_or(|node| node == i);
        let hangs_until = cold.hangs_until.entry(i).or_default();
        for ticket in host.disk.pending_tickets() {
            if Some(&ticket) <= tickets.last() {
                continue;
            }
            if may_hang && *hangs_until <= self.now && cold.rng.random_bool(cold.hang) {
                *hangs_until = self.now + cold.rng.random_range(0..FAULT_US_MAX);
                *self.counts.entry("hanging disk").or_default() += 1;
            }
            let read_us = cold.rng.random_range(0..cold.read_us_max);
            planned.push((hangs_until.saturating_sub(self.now) + read_us, ticket));
        }
        for (delay, ticket) in planned {
            self.schedule(
                delay,
                Event::Prefetched {
                    node: i,
                    epoch,
                    ticket,
                },
            );
        }
    }

    pub(super) fn prefetched(&mut self, i: usize, epoch: u64, ticket: u64) {
        if self.running_epoch(i) == Some(epoch) {
            self.hosts[i].disk.finish_ticket(ticket);
            self.note(b"prefetched", i, ticket);
            *self.counts.entry("cold rows").or_default() += 1;
            self.input(i, Input::Prefetched);
        }
    }

    /// Whether a node's driver would report that its reads hang.
    pub(super) fn reads_hang(&self, i: usize) -> bool {
        let until = self
            .cold_reads
            .as_ref()
            .and_then(|cold| cold.hangs_until.get(&i));
        until.is_some_and(|until| *until > self.now)
    }

    /// Checks that no input has read many rows without prefetching them.
    pub(super) fn check_cold_reads(&mut self) {
        if let Some((count, node, at)) = self.cold_reads.as_ref().map(|cold| cold.most)
            && count > COLD_READS_MAX
        {
            self.violations.push(format!(
                "node {node} read {count} cold rows for one input at {at}"
            ));
        }
    }
}

//! The process, the disk and the clock of one simulated node.

use std::collections::BTreeSet;

use quorate_node::{DataLossCause, FEATURE_LEVELS, FeatureLevels, Node};
use quorate_notify::{BACKLOG_BYTES_DEFAULT, BacklogTable};
use quorate_ring::NodeId;
use quorate_storage::memory::MemoryDisk;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha12Rng;

use super::events::Event;
use crate::clients::SKEW_US;

/// The wall-clock time at which a run begins, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;
/// A small notification backlog size in bytes. It holds three changes, so it often overflows.
const FEW_BYTES: usize = 450;

/// Creates the notification backlogs of a starting node. On every third start, they are small.
pub(crate) fn new_backlogs(node: usize, epoch: u64) -> BacklogTable<u64> {
    match (node as u64 + epoch) % 3 {
        0 => BacklogTable::new(epoch, FEW_BYTES),
        _ => BacklogTable::new(epoch, BACKLOG_BYTES_DEFAULT),
    }
}

/// A node of the cluster: its process, its disk and its clock.
pub(crate) struct Host {
    /// The running process, if there is one.
    pub(crate) node: Option<Node>,
    /// The process's notification backlogs, whose listeners are identified by caller id.
    pub(super) backlogs: BacklogTable<u64>,
    pub(crate) disk: MemoryDisk,
    /// The feature levels that the installed version supports.
    pub(crate) feature_levels: FeatureLevels,
    /// How often the node has started.
    pub(crate) epoch: u64,
    pub(crate) paused: bool,
    /// The events that arrived while the node was paused.
    pub(super) missed: Vec<Event>,
    /// Whether the disk is busy.
    pub(super) syncing: bool,
    /// Whether the disk has failed since the node started.
    pub(super) disk_failed: bool,
    /// The times of the scheduled wake-ups. Another is scheduled only if it precedes all of them.
    pub(super) wakes: BTreeSet<u64>,
    /// Whether the disk is nearly full.
    pub(crate) full: bool,
    /// The time until which disk reads hang.
    pub(crate) reads_hang_until: u64,
    /// The chance that disk reads fail while the node handles one input.
    pub(crate) reads_fail: f64,
    /// The permanent error of the machine's clock, in milliseconds.
    pub(crate) offset_ms: i64,
    /// The additional clock error during a clock jump, in milliseconds.
    pub(crate) jump_ms: i64,
    /// When the clock last stepped.
    pub(crate) stepped_at: Option<u64>,
    /// How long suspensions have stopped the monotonic clock, in microseconds.
    pub(super) suspended_us: u64,
    /// How far both clocks are ahead of the virtual time, in microseconds.
    pub(super) skipped_us: u64,
    /// The random seed for all starts of this node. Only the mutant `ReuseCounter` uses it.
    pub(super) seed: [u8; 32],
    /// The cause of data loss to report to the node at its next start.
    pub(crate) loss: Option<DataLossCause>,
    /// Whether the node's original disk has been replaced.
    pub(crate) is_replaced: bool,
}

impl Host {
    pub(super) fn draw(node: usize, rng: &mut ChaCha12Rng) -> Self {
        let mut seed = [0; 32];
        rng.fill_bytes(&mut seed);
        let offset_ms_max = (SKEW_US / 2_000) as i64;
        Host {
            node: None,
            backlogs: new_backlogs(node, 0),
            disk: MemoryDisk::new(),
            feature_levels: FEATURE_LEVELS,
            epoch: 0,
            paused: false,
            missed: Vec::new(),
            syncing: false,
            disk_failed: false,
            wakes: BTreeSet::new(),
            full: false,
            reads_hang_until: 0,
            reads_fail: 0.0,
            offset_ms: rng.random_range(-offset_ms_max..=offset_ms_max),
            jump_ms: 0,
            stepped_at: None,
            suspended_us: 0,
            skipped_us: 0,
            seed,
            loss: None,
            is_replaced: false,
        }
    }

    /// The simulation time at which the node's next timer is due.
    pub(super) fn wake_at(&self) -> Option<u64> {
        let at = self.node.as_ref()?.wake_at()?;
        Some(
            at.0.saturating_add(self.suspended_us)
                .saturating_sub(self.skipped_us),
        )
    }

    pub(crate) fn monitors(&self, peer: usize) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| node.monitored().contains(&NodeId(peer as u64)))
    }
}

//! The process, the disk and the clock of one simulated node.

use std::collections::BTreeSet;

use quorate_node::{DataLossCause, FEATURE_LEVELS, FeatureLevels, Node};
use quorate_notify::{BACKLOG_BYTES_DEFAULT, BacklogTable};
use quorate_ring::NodeId;
use quorate_storage::memory::MemoryDisk;
use rand::{Rng, RngCore};
use rand_chacha::ChaCha12Rng;

use super::events::Event;
use crate::clients::SKEW_US;

/// The time of day when a run begins, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;
/// The memory of backlogs that often drop changes, in bytes. It has room for three of them.
const FEW_BYTES: usize = 450;

/// The backlogs for one run of a node. Every third run has small ones.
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
    /// The notifications of this process. Responses go to caller ids.
    pub(super) backlogs: BacklogTable<u64>,
    pub(crate) disk: MemoryDisk,
    /// The levels that its version of Quorate knows.
    pub(crate) feature_levels: FeatureLevels,
    /// How often the node has started.
    pub(crate) epoch: u64,
    pub(crate) paused: bool,
    /// The events that arrived during the pause.
    pub(super) missed: Vec<Event>,
    /// Whether the disk is busy.
    pub(super) syncing: bool,
    /// Whether the disk has failed since the node started.
    pub(super) disk_failed: bool,
    /// The times at which wake-ups are planned. A new one is planned only if the node wants to be
    /// woken earlier than at all of these times.
    pub(super) wakes: BTreeSet<u64>,
    /// Whether its disk is nearly full.
    pub(crate) full: bool,
    /// Reads from its disk hang until this time.
    pub(crate) reads_hang_until: u64,
    /// The chance that reads from its disk fail while the node handles one input.
    pub(crate) reads_fail: f64,
    /// The permanent error of its clock, in milliseconds.
    pub(crate) offset_ms: i64,
    /// The additional error while its clock is wrong by much more, in milliseconds.
    pub(crate) jump_ms: i64,
    /// The random seed for all starts of this node. Only the mutant `ReuseCounter` uses it.
    pub(super) seed: [u8; 32],
    /// The loss that the next start reports.
    pub(crate) loss: Option<DataLossCause>,
    /// Whether its disk is no longer the one with which it first started.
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
            seed,
            loss: None,
            is_replaced: false,
        }
    }

    pub(crate) fn monitors(&self, peer: usize) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| node.monitored().contains(&NodeId(peer as u64)))
    }
}

//! Which faults a run may have, and which it has had. Faults record their effects here, so that
//! workloads and checkers can waive guarantees without knowing the individual faults.

use std::collections::BTreeSet;

use FaultKind::{Corruption, LoseUnsyncedData, RecordLoss, Rollback};

use crate::fault_model::{FaultKind, FaultModel};
use crate::history::{Kind, Operation};
use crate::losses::DataLossEvent;
use crate::profile::Profile;

/// How long clients and faults target a node after it starts on a replaced disk, in microseconds.
pub(crate) const STARTING_US: u64 = 1_500_000;

/// The worst-case conditions of a whole run. Unlike the [`FaultModel`], healing does not reset it.
pub(crate) struct FaultScope {
    /// The fault kinds that may be injected.
    pub(crate) kinds: Vec<FaultKind>,
    /// Whether this run has no faults, so that every message arrives promptly.
    pub(crate) is_calm: bool,
    /// Whether a read before a write may fail, or take so long that the write continues without it.
    pub(crate) reads_may_fail: bool,
    /// Whether operators may declare nodes dead.
    pub(crate) may_declare_dead: bool,
    /// Maximum time until a message is handled while faults happen, in microseconds.
    pub(crate) late_us: u64,
}

impl FaultScope {
    pub(super) fn new(profile: &Profile, faults: &FaultModel) -> Self {
        let losses = [Corruption, LoseUnsyncedData, RecordLoss, Rollback];
        let loses_data = faults.kinds.iter().any(|kind| losses.contains(kind));
        let has_operators = profile.changes || profile.restarts;
        FaultScope {
            kinds: faults.kinds.clone(),
            is_calm: faults.is_none()
                && !has_operators
                && !profile.overload
                && profile.focus.is_none(),
            reads_may_fail: !faults.has_reliable_reads() || has_operators,
            may_declare_dead: profile.changes && !profile.restarts && !loses_data,
            late_us: faults.message_delay_ms_max() * 1_000,
        }
    }

    /// Whether rows of disks may be corrupted or lost in this run.
    pub(crate) fn may_corrupt(&self) -> bool {
        self.kinds
            .iter()
            .any(|kind| matches!(kind, Corruption | RecordLoss))
    }
}

/// The effects of faults that clients, checkers and other faults must allow for.
#[derive(Default)]
pub(crate) struct FaultLog {
    pub(crate) losses: Vec<DataLossEvent>,
    /// The nodes that have ever lost data from their disks.
    pub(crate) lost_disks: BTreeSet<usize>,
    /// The node whose disk was replaced last.
    pub(crate) replaced: Option<DiskReplacement>,
    /// The permanent loss of several nodes, if any.
    pub(crate) disaster: Option<MultiNodeLoss>,
    /// Nodes that were declared dead but have not learned of it, and may still be running.
    pub(crate) unaware_dead: BTreeSet<usize>,
    /// When a node last learned that it was declared dead, or 0 if none has.
    pub(crate) heard_dead_at: u64,
    /// The first node of each machine whose clock ever exceeded the allowed skew. If there are any,
    /// expiry times are checked only after healing. With just one such machine, `lww` values are
    /// still checked, because a single machine detects that its clock is wrong.
    pub(crate) clocks_jumped: BTreeSet<usize>,
    /// The time after which no response from a node with a wrong clock is still in flight.
    pub(crate) clocks_right_from: u64,
    /// The node that the operator has restarted last, in the profile `restarts`.
    pub(crate) restarted: Option<usize>,
    /// When an operator last tried to change the layout.
    pub(crate) applied_at: u64,
    /// In `lifecycle`, requests that begin after this time overlap only with planned changes, not
    /// faults.
    pub(crate) calm_from: u64,
    /// The node that kept running during the last region pause, and the time at which the paused
    /// nodes have recovered.
    pub(crate) region_pause: Option<(usize, u64)>,
    /// When an outage of one link or of a minority last began or ended.
    pub(crate) cut_changed_at: u64,
}

impl FaultLog {
    pub(super) fn new() -> Self {
        FaultLog {
            clocks_right_from: u64::MAX,
            ..FaultLog::default()
        }
    }

    /// Records that a node may have lost data of any key.
    pub(crate) fn record_loss(&mut self, at: u64, victim: usize) {
        self.lost_disks.insert(victim);
        self.losses.push(DataLossEvent { at, key: None });
    }

    /// Whether disks have lost data, which may include bucket tables and acknowledged puts.
    pub(crate) fn has_lost_data(&self) -> bool {
        !self.losses.is_empty() || !self.lost_disks.is_empty()
    }

    /// Whether the final values are unpredictable, because nodes were permanently lost or clocks
    /// were wrong.
    pub(crate) fn has_unpredictable_values(&self) -> bool {
        self.disaster.is_some() || !self.clocks_jumped.is_empty()
    }

    /// Whether the commands of a Redis client at this node must succeed now.
    pub(crate) fn must_serve(&self, node: usize) -> bool {
        self.restarted.is_some_and(|restarted| restarted != node)
    }

    /// The node that keeps running during the current pause of its region.
    pub(crate) fn spared_by_region_pause(&self, now: u64) -> Option<usize> {
        let (spared, until) = self.region_pause?;
        (now < until).then_some(spared)
    }
}

/// The permanent loss of several nodes, with their data.
#[derive(Clone, Debug)]
pub(crate) struct MultiNodeLoss {
    /// The time of the loss.
    at: u64,
    /// The keys that have lost a majority of their replicas according to some layout in use.
    keys: BTreeSet<String>,
}

impl MultiNodeLoss {
    pub(crate) fn new(at: u64, keys: BTreeSet<String>) -> Self {
        MultiNodeLoss { at, keys }
    }

    pub(crate) fn is_before(&self, time: u64) -> bool {
        self.at < time
    }

    /// Marks the earlier writes that may be lost: all bucket drops, and all writes to the affected
    /// keys. Also marks writes that may be on fewer than two primaries, because their fallbacks may
    /// have been lost too.
    pub(crate) fn waive_lost_writes(&self, history: &mut [Operation]) {
        let before = history.iter_mut().filter(|op| op.start <= self.at);
        for op in before.filter(|op| op.kind.is_write()) {
            op.fragile |= op.kind == Kind::Drop || op.strict.0 < 2 || self.keys.contains(&op.key);
        }
    }
}

/// A node restart on a wiped or restored disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskReplacement {
    pub(crate) node: usize,
    pub(crate) starts_at: u64,
    /// Whether layout messages to the node are dropped for a short time after it starts.
    pub(crate) has_late_layouts: bool,
}

impl DiskReplacement {
    pub(crate) fn is_starting(self, now: u64) -> bool {
        (self.starts_at..self.starts_at + STARTING_US).contains(&now)
    }

    /// Whether a layout message to node `to` is dropped at this time.
    pub(crate) fn misses_layouts(self, to: usize, now: u64) -> bool {
        self.has_late_layouts && self.node == to && self.is_starting(now)
    }
}

//! The fault model of a seed: kinds of faults, and their rates.

use rand::Rng;
use rand_chacha::ChaCha12Rng;

use crate::profile::Profile;

/// The faults of one seed, with their probabilities. On average, about half of them are zero.
#[derive(Clone, Debug)]
pub(crate) struct FaultModel {
    /// Chance that a message is lost.
    pub(crate) loss: f64,
    /// Chance that a message about layouts is lost.
    pub(crate) layouts_loss: f64,
    /// Chance that a merge is lost: a replicated write, a read repair or a hint.
    pub(crate) merge_loss: f64,
    /// Chance that a merge takes up to [`LATE_MERGE_US_MAX`].
    pub(crate) late_merges: f64,
    /// Whether all messages of hinted handoff are lost.
    pub(crate) blocks_handoff: bool,
    /// Whether nodes that are declared dead get no messages about layouts.
    pub(crate) has_zombies: bool,
    /// Chance that a message arrives twice.
    pub(crate) duplication: f64,
    /// Maximum latency of an ordinary message, in microseconds. The minimum is 100. With a high
    /// maximum, many messages are reordered.
    pub(crate) delay_us_max: u64,
    /// Additional latency between two regions, in microseconds.
    pub(crate) region_delay_us: u64,
    /// Additional time that messages with a replica's records take between two regions, in
    /// microseconds. This simulates a link with little bandwidth.
    pub(crate) slow_link_delay_us: u64,
    /// Maximum time for which a merge to another region waits behind the requests of clients, in
    /// microseconds.
    pub(crate) copy_queue_us_max: u64,
    /// Chance that a message takes up to two seconds.
    pub(crate) straggler: f64,
    /// Maximum duration of an ordinary sync, in microseconds.
    pub(crate) sync_us_max: u64,
    /// Chance that a sync takes up to a second.
    pub(crate) sync_stall: f64,
    /// The node with a gray failure, if the seed has one.
    pub(crate) gray_node: Option<usize>,
    /// The node whose disk completes no further write.
    pub(crate) hanging_disk: Option<usize>,
    /// The node that gets all messages late, by [`SLOW_NODE_US`].
    pub(crate) slow_node: Option<usize>,
    /// Chance that a sync fails. The node then acknowledges no more writes.
    pub(crate) sync_failure: f64,
    /// Maximum time for which a request waits for reads of the disk, in microseconds.
    pub(crate) parked_us_max: u64,
    /// Whether replicas acknowledge writes before the sync (`durability = "os"`). In this case,
    /// crashes lose no unsynced data, except for [`FaultKind::LoseUnsyncedData`].
    pub(crate) os_durability: bool,
    /// The kinds of faults that happen to nodes and links.
    pub(crate) kinds: Vec<FaultKind>,
    /// The mean time between two faults, in microseconds.
    pub(crate) fault_gap_us: u64,
}

/// The additional time of records on a slow link, in microseconds. It is longer than a node's first
/// timeout for such a message.
pub(crate) const SLOW_RECORDS_US: u64 = 6_000_000;

/// The latency towards a node with a slow link, in microseconds.
const SLOW_NODE_US: u64 = 1_600_000;

/// Maximum delay of a late merge, in microseconds.
pub(crate) const LATE_MERGE_US_MAX: u64 = 20_000_000;

/// Maximum duration of a fault, in microseconds.
pub(crate) const FAULT_US_MAX: u64 = 4_000_000;

/// Maximum duration of a region pause, in microseconds. After 500 ms, a node counts as slow.
pub(crate) const REGION_PAUSE_US_MAX: u64 = 450_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum FaultKind {
    /// All nodes of a machine stop at once and start again later. They lose all unsynced data
    /// except for a prefix.
    Crash,
    /// A node is stopped as an operator does it: it first responses its requests.
    Stop,
    /// All nodes lose power at the same moment.
    PowerLoss,
    /// A node does nothing for a while.
    Pause,
    /// Most nodes of a region do nothing for a moment.
    RegionPause,
    /// The network splits into two parts that cannot reach each other.
    Partition,
    /// Messages from one node to one other node are lost.
    OneWay,
    /// Two nodes cannot reach each other, but both reach all others.
    CutLink,
    /// A connection breaks, and is opened again.
    Reset,
    /// A node's disk is nearly full for a while. The node then stores no new values, but does
    /// everything else.
    FullDisk,
    /// Some reads from a node's disk fail for a while, as if there were too many open files.
    /// Nothing is corrupted.
    FailingReads,
    /// A node's clock is wrong by an hour or a year for a while.
    ClockJump,
    /// A node's directory is replaced by an older copy of itself.
    Rollback,
    /// A record disappears from a disk, and its node does not notice.
    RecordLoss,
    /// A record on a disk becomes unreadable.
    Corruption,
    /// One node under `durability = "os"` loses power. It loses data that it had acknowledged but
    /// not synced.
    LoseUnsyncedData,
}

impl FaultModel {
    /// The faults of a healthy cluster: only latency.
    pub(crate) fn none() -> Self {
        FaultModel {
            loss: 0.0,
            layouts_loss: 0.0,
            merge_loss: 0.0,
            late_merges: 0.0,
            blocks_handoff: false,
            has_zombies: false,
            duplication: 0.0,
            delay_us_max: 1_000,
            region_delay_us: 0,
            slow_link_delay_us: 0,
            copy_queue_us_max: 0,
            straggler: 0.0,
            sync_us_max: 3_000,
            sync_stall: 0.0,
            gray_node: None,
            hanging_disk: None,
            slow_node: None,
            sync_failure: 0.0,
            parked_us_max: 0,
            os_durability: false,
            kinds: Vec::new(),
            fault_gap_us: u64::MAX,
        }
    }

    /// Whether there is only latency.
    pub(crate) fn is_none(&self) -> bool {
        let chances = self.loss + self.straggler + self.sync_failure + self.sync_stall;
        self.kinds.is_empty() && chances + self.merge_loss + self.late_merges == 0.0
    }

    /// Whether all replicas respond to reads at once. Only merges may be lost or late.
    pub(crate) fn spares_reads(&self) -> bool {
        let chances = self.loss + self.straggler + self.sync_failure + self.sync_stall;
        let is_fast = self.late_ms() <= 25 && self.sync_us_max <= 5_000;
        self.kinds.is_empty() && chances == 0.0 && is_fast
    }

    /// The least latency towards a node. At a gray node, all messages are stragglers if any are.
    pub(crate) fn delay_us_min(&self, to: usize) -> u64 {
        if self.slow_node == Some(to) {
            return SLOW_NODE_US;
        }
        u64::from(self.gray_node == Some(to) && self.straggler > 0.0) * 600_000
    }

    /// The least duration of a sync. A gray node with a good link stalls in all syncs if in any.
    pub(crate) fn sync_us_min(&self, at: usize) -> u64 {
        let stalls = self.straggler == 0.0 && self.sync_stall > 0.0;
        u64::from(self.gray_node == Some(at) && stalls) * 3_000_000
    }

    /// Maximum time until a message is handled, in milliseconds.
    pub(crate) fn late_ms(&self) -> u64 {
        let straggler = if self.straggler > 0.0 { 2_000 } else { 0 };
        let pause = if self.kinds.contains(&FaultKind::Pause) {
            FAULT_US_MAX / 1_000
        } else if self.kinds.contains(&FaultKind::RegionPause) {
            REGION_PAUSE_US_MAX / 1_000
        } else {
            0
        };
        let waits = pause + (self.parked_us_max + self.copy_queue_us_max).div_ceil(1_000);
        straggler.max(self.delay_us_max / 1_000 + 1) + self.region_delay_us / 1_000 + waits
    }

    /// Draws the faults that linearizable buckets must survive. No record is lost silently.
    fn draw_for_linearizable(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        use FaultKind::{Corruption, Crash, CutLink, Partition, Pause, RecordLoss, Rollback};
        let ordinary = Profile {
            linearizable: false,
            ..profile.clone()
        };
        let mut faults = FaultModel::draw(&ordinary, rng);
        let kinds = &mut faults.kinds;
        if kinds.contains(&Rollback) || kinds.contains(&RecordLoss) {
            // The first of these faults only copies the disks, and the seeds are short.
            kinds.extend([Rollback; 3]);
        }
        if kinds.contains(&Corruption) {
            kinds.extend([Corruption; 3]);
        }
        kinds.retain(|fault| *fault != RecordLoss);
        // Each seed has faults that change the owner.
        for _ in 0..3 {
            kinds.push([Crash, CutLink, Partition, Pause][rng.random_range(0..4)]);
        }
        faults.slow_link_delay_us = 0;
        faults
    }

    /// Draws the faults of the profile `lifecycle`. Only its operator destroys data, because a key
    /// may have a single copy.
    fn draw_for_lifecycle(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        use FaultKind::{Corruption, LoseUnsyncedData, RecordLoss, Rollback};
        let ordinary = Profile {
            lifecycle: false,
            ..profile.clone()
        };
        let mut faults = FaultModel::draw(&ordinary, rng);
        let losses = [Corruption, LoseUnsyncedData, RecordLoss, Rollback];
        faults.kinds.retain(|one| !losses.contains(one));
        // With more losses, the layout would rarely change.
        faults.layouts_loss /= 2.0;
        faults.region_delay_us = [1_000, 10_000, 60_000][rng.random_range(0..3)];
        faults
    }

    /// Draws the faults of the profiles `collections` and `counters`, whose seeds are short.
    fn draw_for_crdts(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        use FaultKind::{Corruption, RecordLoss, Rollback};
        let ordinary = Profile {
            collections: false,
            counters: false,
            ..profile.clone()
        };
        let mut faults = FaultModel::draw(&ordinary, rng);
        for loss in [Corruption, RecordLoss, Rollback] {
            if faults.kinds.contains(&loss) {
                faults.kinds.extend([loss; 4]);
            }
        }
        if faults.is_none() {
            // Replicas must reject the values that arrive after their tombstones were purged.
            faults.late_merges = [0.0, 0.2][rng.random_range(0..2)];
        } else {
            faults.fault_gap_us = rng.random_range(400_000..2_000_000);
        }
        faults
    }

    /// Draws the faults of a seed. One in ten has none, because some rules hold only without.
    pub(crate) fn draw(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        if let Some(focus) = profile.focus {
            return focus.faults();
        }
        if profile.linearizable && profile.faults {
            return FaultModel::draw_for_linearizable(profile, rng);
        }
        if profile.lifecycle {
            return FaultModel::draw_for_lifecycle(profile, rng);
        }
        if profile.has_only_crdts() && profile.faults {
            return FaultModel::draw_for_crdts(profile, rng);
        }
        if profile.pauses {
            return FaultModel {
                region_delay_us: [5_000, 20_000, 75_000][rng.random_range(0..3)],
                copy_queue_us_max: 300_000,
                kinds: vec![FaultKind::RegionPause],
                fault_gap_us: rng.random_range(100_000..1_000_000),
                ..FaultModel::none()
            };
        }
        if profile.home_moves {
            return FaultModel {
                region_delay_us: [5_000, 20_000, 50_000][rng.random_range(0..3)],
                // Otherwise the copies of a write would reach the other regions before any rival.
                copy_queue_us_max: 300_000,
                ..FaultModel::none()
            };
        }
        if !profile.faults || (!profile.losses && rng.random_bool(0.1)) {
            return FaultModel {
                // If messages take long, more requests overlap.
                delay_us_max: [1_000, 50_000][rng.random_range(0..2)],
                ..FaultModel::none()
            };
        }
        let maybe = |rng: &mut ChaCha12Rng, up_to: f64| {
            if rng.random_bool(0.5) {
                rng.random_range(0.0..up_to)
            } else {
                0.0
            }
        };
        let all = [
            FaultKind::Crash,
            FaultKind::Stop,
            FaultKind::PowerLoss,
            FaultKind::Pause,
            FaultKind::Partition,
            FaultKind::OneWay,
            FaultKind::Reset,
            FaultKind::FullDisk,
            FaultKind::FailingReads,
            FaultKind::ClockJump,
        ];
        let os_durability = rng.random_bool(0.2);
        let kinds = all.into_iter().filter(|_| rng.random_bool(0.5));
        let mut kinds: Vec<FaultKind> = kinds.collect();
        // A failing disk destroys one copy. Two failing disks could destroy all copies, so each
        // seed has at most one of these kinds.
        let choices = if profile.losses { 4 } else { 6 };
        kinds.extend(match rng.random_range(0..choices) {
            0 => Some(FaultKind::Rollback),
            1 => Some(FaultKind::RecordLoss),
            2 => Some(FaultKind::Corruption),
            3 if os_durability => Some(FaultKind::LoseUnsyncedData),
            3 if profile.losses => Some(FaultKind::Rollback),
            _ => None,
        });
        FaultModel {
            loss: maybe(rng, 0.1),
            layouts_loss: if profile.changes {
                maybe(rng, 0.95)
            } else {
                0.0
            },
            duplication: maybe(rng, 0.2),
            delay_us_max: [300, 2_000, 20_000, 200_000][rng.random_range(0..4)],
            region_delay_us: match profile.regions {
                1 => 0,
                _ => [10_000, 75_000, 150_000][rng.random_range(0..3)],
            },
            slow_link_delay_us: match profile.regions {
                1 => 0,
                _ => [0, 0, 0, SLOW_RECORDS_US][rng.random_range(0..4)],
            },
            straggler: maybe(rng, 0.05),
            sync_us_max: [200, 5_000, 50_000][rng.random_range(0..3)],
            sync_stall: maybe(rng, 0.05),
            sync_failure: maybe(rng, 0.01),
            parked_us_max: 0,
            os_durability,
            kinds,
            fault_gap_us: rng.random_range(100_000..4_000_000),
            ..FaultModel::none()
        }
    }
}

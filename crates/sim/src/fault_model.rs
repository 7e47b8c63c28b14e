//! The fault model of a simulation run: kinds of faults, and their rates.

use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use crate::profile::Profile;

/// The faults of one run and their probabilities. On average, about half are disabled.
#[derive(Clone, Debug)]
pub(crate) struct FaultModel {
    /// Chance that a message is lost.
    pub(crate) loss: f64,
    /// Chance that a layout message is lost.
    pub(crate) layouts_loss: f64,
    /// Chance that a merge is lost: a replicated write, a read repair or a hint.
    pub(crate) merge_loss: f64,
    /// Chance that a merge request is delayed by up to [`LATE_MERGE_US_MAX`].
    pub(crate) late_merges: f64,
    /// Whether all hinted handoff messages are lost.
    pub(crate) blocks_handoff: bool,
    /// Whether layout messages to nodes that were declared dead are dropped.
    pub(crate) has_zombies: bool,
    /// Chance that a message arrives twice.
    pub(crate) duplication: f64,
    /// Maximum latency of an ordinary message, in microseconds. The minimum is 100. With a high
    /// maximum, many messages are reordered.
    pub(crate) delay_us_max: u64,
    /// Additional latency between two regions, in microseconds.
    pub(crate) region_delay_us: u64,
    /// Additional cross-region latency of messages that carry records, in microseconds. This
    /// simulates a low-bandwidth link.
    pub(crate) slow_link_delay_us: u64,
    /// Maximum time that a cross-region merge is queued behind client requests, in microseconds.
    pub(crate) copy_queue_us_max: u64,
    /// Chance that a message is delayed by up to two seconds.
    pub(crate) straggler: f64,
    /// Maximum duration of an ordinary disk sync, in microseconds.
    pub(crate) sync_us_max: u64,
    /// Chance that a disk sync stalls for up to a second.
    pub(crate) sync_stall: f64,
    /// The node with a gray failure (slow messages or stalling disk syncs), if any.
    pub(crate) gray_node: Option<usize>,
    /// The node whose disk completes no further write.
    pub(crate) hanging_disk: Option<usize>,
    /// The node whose incoming messages are all delayed by [`SLOW_NODE_US`].
    pub(crate) slow_node: Option<usize>,
    /// The node that is a latency outlier, but too fast to be unhealthy.
    pub(crate) outlier: Option<(usize, Outlier)>,
    /// Chance that a disk sync fails. The node then acknowledges no more writes.
    pub(crate) sync_failure: f64,
    /// Maximum time that a request waits for disk reads, in microseconds.
    pub(crate) parked_us_max: u64,
    /// Whether replicas acknowledge writes before the sync (`durability = "os"`). In this case,
    /// crashes lose no unsynced data, except for [`FaultKind::LoseUnsyncedData`].
    pub(crate) os_durability: bool,
    /// The kinds of faults that happen to nodes and links.
    pub(crate) kinds: Vec<FaultKind>,
    /// The mean time between two faults, in microseconds.
    pub(crate) fault_gap_us: u64,
}

/// The additional latency of records on a slow link, in microseconds. It exceeds a node's initial
/// timeout for such messages.
pub(crate) const SLOW_RECORDS_US: u64 = 6_000_000;

/// The latency towards a node with a slow link, in microseconds.
const SLOW_NODE_US: u64 = 1_600_000;

/// What takes [`OUTLIER_US`] at a latency outlier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outlier {
    Syncs,
    IncomingMessages,
}

/// The latency of an [`Outlier`], in microseconds.
pub(crate) const OUTLIER_US: u64 = 150_000;

/// Maximum delay of a late merge, in microseconds.
pub(crate) const LATE_MERGE_US_MAX: u64 = 20_000_000;

/// Maximum duration of a fault, in microseconds.
pub(crate) const FAULT_US_MAX: u64 = 4_000_000;

/// Maximum duration of a region pause, in microseconds. It is below the 500 ms after which a node
/// counts as slow.
pub(crate) const REGION_PAUSE_US_MAX: u64 = 450_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum FaultKind {
    /// All nodes on a machine crash and later restart. Only a prefix of their unsynced data
    /// survives.
    Crash,
    /// A node shuts down gracefully, after responding to its pending requests.
    Stop,
    /// All nodes lose power at the same moment.
    PowerLoss,
    /// A node's process freezes temporarily.
    Pause,
    /// Most nodes of a region freeze briefly.
    RegionPause,
    /// The network splits into two parts that cannot reach each other.
    Partition,
    /// Messages from one node to one other node are lost.
    OneWay,
    /// Two nodes cannot reach each other, but both reach all others.
    CutLink,
    /// A connection breaks, and is opened again.
    Reset,
    /// A node's disk is temporarily almost full. The node rejects new values, but otherwise works
    /// normally.
    FullDisk,
    /// Some reads from a node's disk fail for a while, as if there were too many open files.
    /// Nothing is corrupted.
    FailingReads,
    /// A machine's clock is wrong by an hour or a year for a while.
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
    /// Returns the fault model of a healthy cluster, which has only latency.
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
            outlier: None,
            sync_failure: 0.0,
            parked_us_max: 0,
            os_durability: false,
            kinds: Vec::new(),
            fault_gap_us: u64::MAX,
        }
    }

    /// Whether the model injects no faults other than latency.
    pub(crate) fn is_none(&self) -> bool {
        let chances = self.loss + self.straggler + self.sync_failure + self.sync_stall;
        self.kinds.is_empty() && chances + self.merge_loss + self.late_merges == 0.0
    }

    /// Whether all replicas respond to reads promptly. Only merges may be lost or delayed.
    pub(crate) fn has_reliable_reads(&self) -> bool {
        let chances = self.loss + self.straggler + self.sync_failure + self.sync_stall;
        let is_fast = self.message_delay_ms_max() <= 25 && self.sync_us_max <= 5_000;
        self.kinds.is_empty() && chances == 0.0 && is_fast
    }

    /// Returns the minimum message latency to a node, in microseconds. If the run has stragglers
    /// (delayed messages), every message to the node with the gray failure is a straggler.
    pub(crate) fn delay_us_min(&self, to: usize) -> u64 {
        if self.slow_node == Some(to) {
            return SLOW_NODE_US;
        }
        if self.outlier == Some((to, Outlier::IncomingMessages)) {
            return OUTLIER_US;
        }
        u64::from(self.gray_node == Some(to) && self.straggler > 0.0) * 600_000
    }

    /// Returns a node's minimum disk sync duration, in microseconds. If the run has sync stalls but
    /// no delayed messages, every sync of the node with the gray failure stalls.
    pub(crate) fn sync_us_min(&self, node: usize) -> u64 {
        if self.outlier == Some((node, Outlier::Syncs)) {
            return OUTLIER_US;
        }
        let stalls = self.straggler == 0.0 && self.sync_stall > 0.0;
        u64::from(self.gray_node == Some(node) && stalls) * 3_000_000
    }

    /// Maximum time until a message is handled, in milliseconds.
    pub(crate) fn message_delay_ms_max(&self) -> u64 {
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
            // The first `Rollback` fault only copies the disks, and a later one restores a copy.
            // Linearizable runs are short, so make this fault more likely, to get at least two.
            kinds.extend([Rollback; 3]);
        }
        if kinds.contains(&Corruption) {
            kinds.extend([Corruption; 3]);
        }
        kinds.retain(|fault| *fault != RecordLoss);
        // Give every run some faults that move write ownership to another replica.
        for _ in 0..3 {
            kinds.push([Crash, CutLink, Partition, Pause][rng.random_range(0..4)]);
        }
        faults.slow_link_delay_us = 0;
        faults
    }

    /// Draws the faults of the `lifecycle` profile. They destroy no data, because a key may have a
    /// single replica. The profile's operator injects data loss instead.
    fn draw_for_lifecycle(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        use FaultKind::{Corruption, LoseUnsyncedData, RecordLoss, Rollback};
        let ordinary = Profile {
            lifecycle: false,
            ..profile.clone()
        };
        let mut faults = FaultModel::draw(&ordinary, rng);
        let losses = [Corruption, LoseUnsyncedData, RecordLoss, Rollback];
        faults.kinds.retain(|kind| !losses.contains(kind));
        // Halve the loss rate of layout messages. Otherwise, few layout changes would succeed.
        faults.layouts_loss /= 2.0;
        faults.region_delay_us = [1_000, 10_000, 60_000][rng.random_range(0..3)];
        faults
    }

    /// Draws the faults of the `collections` and `counters` profiles, whose runs are short.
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
            // Sometimes delay merges, to check that replicas reject values that arrive after their
            // tombstones were purged.
            faults.late_merges = [0.0, 0.2][rng.random_range(0..2)];
        } else {
            faults.fault_gap_us = rng.random_range(400_000..2_000_000);
        }
        faults
    }

    /// Draws the faults of the `exclusive` profiles. They move write ownership, and lose no data.
    fn draw_for_exclusive(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        use FaultKind::{Crash, CutLink, OneWay, Partition, Pause, Reset, Stop};
        let ordinary = Profile {
            exclusive: false,
            ..profile.clone()
        };
        let mut kinds = vec![Crash, CutLink, OneWay, Partition, Pause, Reset, Stop];
        kinds.retain(|_| rng.random_bool(0.5));
        kinds.push([CutLink, Pause][rng.random_range(0..2)]);
        FaultModel {
            kinds,
            fault_gap_us: rng.random_range(500_000..3_000_000),
            os_durability: false,
            slow_link_delay_us: 0,
            ..FaultModel::draw(&ordinary, rng)
        }
    }

    /// Draws the faults of a run. One run in ten has none, because some guarantees hold only in a
    /// healthy cluster.
    pub(crate) fn draw(profile: &Profile, rng: &mut ChaCha12Rng) -> Self {
        if let Some(focus) = profile.focus {
            return focus.faults();
        }
        if profile.linearizable && profile.faults {
            return FaultModel::draw_for_linearizable(profile, rng);
        }
        if profile.exclusive {
            return FaultModel::draw_for_exclusive(profile, rng);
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
                // Without this queueing delay, a write would replicate to the other regions before
                // any competing write starts.
                copy_queue_us_max: 300_000,
                ..FaultModel::none()
            };
        }
        if !profile.faults || (!profile.losses && rng.random_bool(0.1)) {
            return FaultModel {
                // Higher latency makes more requests overlap.
                delay_us_max: [1_000, 50_000][rng.random_range(0..2)],
                ..FaultModel::none()
            };
        }
        let optional_chance = |rng: &mut ChaCha12Rng, up_to: f64| {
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
        let mut kinds = Vec::new();
        for kind in all {
            if rng.random_bool(0.5) {
                kinds.push(kind);
            }
        }
        // Each kind of data loss destroys one replica. Two kinds together could destroy all
        // replicas, so a run has at most one kind.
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
            loss: optional_chance(rng, 0.1),
            layouts_loss: if profile.changes {
                optional_chance(rng, 0.95)
            } else {
                0.0
            },
            duplication: optional_chance(rng, 0.2),
            delay_us_max: [300, 2_000, 20_000, 200_000][rng.random_range(0..4)],
            region_delay_us: match profile.regions {
                1 => 0,
                _ => [10_000, 75_000, 150_000][rng.random_range(0..3)],
            },
            slow_link_delay_us: match profile.regions {
                1 => 0,
                _ => [0, 0, 0, SLOW_RECORDS_US][rng.random_range(0..4)],
            },
            straggler: optional_chance(rng, 0.05),
            sync_us_max: [200, 5_000, 50_000][rng.random_range(0..3)],
            sync_stall: optional_chance(rng, 0.05),
            sync_failure: optional_chance(rng, 0.01),
            parked_us_max: 0,
            os_durability,
            kinds,
            fault_gap_us: rng.random_range(100_000..4_000_000),
            ..FaultModel::none()
        }
    }
}

//! Corrects a wall clock that most other clocks contradict by five seconds or more.
//!
//! The vote counts the local clock and the sample of each peer, also while that peer is down. If
//! the median is at least [`OUTLIER_SKEW_MS`] away, the local clock is an *outlier*, and the node
//! uses the median instead. Above 30 minutes, it uses the median of `skew`.
//!
//! A non-member with at least three samples excludes its own clock. After `quorate grow` it shares
//! a clock with a member, and counting that clock twice could tie the vote.
//!
//! While expected replies can change the result, the vote is *pending*, and new requests wait. If
//! no reply confirms the samples, the node uses its own clock.
//!
//! Always using the median would make all stored times depend on network delays. Rejecting
//! timestamped writes from five seconds of skew would stop them everywhere in a tie.
//!
//! Two wrong clocks among five machines are both corrected. Among four, they cause a tie. Among
//! three, if they err in the same direction, the third machine follows the nearer one. A suspension
//! that stops both the wall clock and the monotonic clock is invisible until most machines have
//! replied again.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::clocks::skew::ClockSkew;
use crate::cluster::clocks::table::{ClockTable, MachineId};
use crate::cluster::clocks::{clock_at, medians};
use crate::cluster::wall_clock::WallClock;
use crate::time::Time;

/// The skew at which a clock becomes an outlier.
const OUTLIER_SKEW_MS: u64 = 5_000;
/// The skew below which a clock stops being an outlier. Without this hysteresis, jitter would move
/// ownership back and forth.
const RECOVERED_SKEW_MS: u64 = 4_000;
/// The smallest vote in which one skewed clock is outvoted.
const VOTERS_MIN: usize = 3;

/// Decides which time this node uses, and how much of it other machines confirm.
#[derive(Debug, Default)]
pub(crate) struct ClockCorrection {
    /// Whether this node is in a live layout.
    is_member: bool,
    /// How far the median is ahead of the local clock. `None` unless that clock is an outlier.
    median_offset_ms: Option<i64>,
    is_pending: bool,
    /// The origin of the clock that this node uses, if the time is known.
    origin_ms: Option<i64>,
    /// How far the nearest peer's clock is ahead of that clock. `None` if no other clock is known,
    /// although the cluster has several machines.
    nearest_offset_ms: Option<i64>,
    has_majority: bool,
}

impl ClockCorrection {
    /// Repeats the vote. Call this after each change of `table` or `skew`. `awaited` has the peers
    /// whose replies to commit reports should arrive soon.
    pub(crate) fn vote(
        &mut self,
        table: &ClockTable,
        skew: &ClockSkew,
        awaited: &BTreeSet<MachineId>,
        is_member: bool,
    ) {
        if let Some(own_ms) = table.own_ms {
            self.is_member = is_member;
            let offsets: Vec<i64> = table.sample_offsets_ms(own_ms).collect();
            self.median_offset_ms = self.outlier_offset_ms(offsets.clone());
            let missing = awaited
                .iter()
                .filter(|peer| table.peers[peer].sample.is_none())
                .count();
            let awaits_confirmation =
                table.is_unconfirmed && self.is_outlier() && !awaited.is_empty();
            self.is_pending = !skew.is_large()
                && (awaits_confirmation || self.may_change_result(&offsets, missing));
            self.origin_ms = Some(own_ms.saturating_add(self.offset_ms(table, skew)));
        }
        // Samples from before a step count too, because a suspension only makes them lag.
        self.nearest_offset_ms = self
            .origin_ms
            .and_then(|ms| {
                table
                    .sample_offsets_ms(ms)
                    .min_by_key(|it| it.unsigned_abs())
            })
            .or(table.is_only_machine.then_some(0));
        self.has_majority = table.has_majority();
    }

    /// Returns the median of the peers' offsets, if it makes the local clock an outlier.
    fn outlier_offset_ms(&self, mut offsets_ms: Vec<i64>) -> Option<i64> {
        if self.is_member || offsets_ms.len() < VOTERS_MIN {
            offsets_ms.push(0);
        }
        let threshold_ms = if self.is_outlier() {
            RECOVERED_SKEW_MS
        } else {
            OUTLIER_SKEW_MS
        };
        let [nearer_ms, _] = medians(offsets_ms);
        (nearer_ms.unsigned_abs() >= threshold_ms).then_some(nearer_ms)
    }

    /// Whether `missing` further samples can decide whether the local clock is an outlier.
    fn may_change_result(&self, offsets_ms: &[i64], missing: usize) -> bool {
        let is_outlier_with = |assumed_ms: i64| {
            let mut all = offsets_ms.to_vec();
            all.resize(offsets_ms.len() + missing, assumed_ms);
            self.outlier_offset_ms(all).is_some()
        };
        missing > 0
            && !is_outlier_with(0)
            && (is_outlier_with(i64::MIN) || is_outlier_with(i64::MAX))
    }

    /// The milliseconds to add to the local wall clock. While the vote is pending, this continues
    /// the time from before the step, for the requests that were already in flight.
    fn offset_ms(&self, table: &ClockTable, skew: &ClockSkew) -> i64 {
        if skew.is_large() {
            return skew.median_offset_ms();
        }
        if table.is_unconfirmed && !self.is_pending {
            return 0;
        }
        // Ignore a larger offset. It comes from peers that `skew` no longer counts, because they
        // are down. The margin leaves no gap between the two rules.
        let offset_ms_max = table.skew_max_ms + OUTLIER_SKEW_MS;
        self.median_offset_ms
            .filter(|offset_ms| offset_ms.unsigned_abs() <= offset_ms_max)
            .unwrap_or(0)
    }

    /// Whether a majority of the voting clocks differ from the local clock in the same direction.
    /// The samples may be unconfirmed.
    fn is_outlier(&self) -> bool {
        self.median_offset_ms.is_some()
    }

    /// How far the median is ahead of the local clock, if confirmed samples make it an outlier.
    pub(crate) fn confirmed_offset_ms(&self, table: &ClockTable) -> Option<i64> {
        if table.is_unconfirmed {
            return None;
        }
        self.median_offset_ms
    }

    /// Whether expected replies will decide which time is right. No request may start meanwhile.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Whether another machine's clock is within seconds of the time that this node uses, or the
    /// cluster has no other machine.
    pub(crate) fn has_agreeing_clock(&self) -> bool {
        self.nearest_offset_ms
            .is_some_and(|offset_ms| offset_ms.unsigned_abs() < OUTLIER_SKEW_MS)
    }

    /// Whether other machines probably know the time better: the local clock is an outlier, or none
    /// agrees with it. Two machines that disagree are equally suspect, so the latter needs a third.
    pub(crate) fn is_suspect(&self, table: &ClockTable) -> bool {
        self.is_outlier() || (table.peers.len() >= 2 && !self.has_agreeing_clock())
    }

    /// Returns the wall-clock time at `now`, if it is known.
    pub(crate) fn wall_clock(&self, now: Time, ttl_skew_max: Duration) -> Option<WallClock> {
        let now_ms = clock_at(now, self.origin_ms?);
        let confirmed_ms = match self.nearest_offset_ms {
            None => 0,
            Some(_) if self.has_agreeing_clock() => now_ms,
            Some(offset_ms) => now_ms.saturating_add_signed(offset_ms.min(0)),
        };
        let expired_up_to_ms = if self.has_majority {
            confirmed_ms.saturating_sub(ttl_skew_max.as_millis() as u64)
        } else {
            0
        };
        Some(WallClock {
            now_ms,
            confirmed_ms,
            expired_up_to_ms,
        })
    }
}

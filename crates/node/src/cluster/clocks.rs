//! Clock skew detection: whether this node's wall clock agrees with those of the other nodes.
//!
//! The timestamps of `lww` values and of registers in maps are wall-clock times, and so are the
//! expiry times of values with a ttl. A node whose clock is off must not store any of these. Other
//! replicas would refuse a timestamp that is far ahead of their clocks. But the coordinator would
//! keep its own copy. That copy would spread later, and win over newer writes. So such a node
//! refuses these writes before anything happens, and clients go on to another node.
//!
//! Nodes tell each other their time in their commit reports
//! ([`CommitReport`](quorate_protocol::CommitReport)). A clock is right if it is within
//! [`CLOCK_OFF_MAX`](quorate_protocol::CLOCK_OFF_MAX) of the median of all clocks that the node has
//! heard of, including its own. So two clocks that are right are at most
//! [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX) apart. An even number of clocks has two
//! medians, and a clock must be near both. If there are only two clocks and they differ by more
//! than `CLOCK_OFF_MAX`, neither node can know which one is wrong, and both refuse.
//!
//! If a node has peers but has not heard from any of them since its start, it does not know whether
//! its clock is right. So it refuses too.
//!
//! A node whose clock is off still accepts reads, and writes that store no time. For these, it uses
//! the median. If there are two medians and its own clock is near one of them, it uses its own
//! clock.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// The time of day while one input is handled, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WallClock {
    /// Now. 0 if it is not known yet. Then no value counts as expired.
    pub(crate) now_ms: u64,
    /// The clocks of all nodes have passed this time. So replicas may delete values that expired up
    /// to it. 0 if it is not known.
    pub(crate) expired_up_to_ms: u64,
}

/// What this node knows about its own clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ClockState {
    /// The driver has not told the time yet.
    #[default]
    Unknown,
    /// No other node has reported its time since this one started.
    Unchecked,
    /// It agrees with the other clocks, or there are no others.
    Right,
    /// It is ahead of the others by so many milliseconds, or behind them if that is negative.
    Off(i64),
}

/// The wall clocks of all nodes. For each of them, this stores the time of day that it showed at
/// `Time(0)` of this node, in milliseconds since the Unix epoch. So clocks can be compared even if
/// they were reported at different moments.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    own: Option<i64>,
    pub(crate) others: SmallMap<NodeId, i64>,
    /// The nodes that have reported their time since this node's own clock last jumped. An earlier
    /// report may come from a clock that has been corrected since, so it confirms nothing.
    fresh: BTreeSet<NodeId>,
    /// The clock that this node uses: its own, or the nearest median if its own clock is far from
    /// it.
    believed: i64,
    /// How far its own clock is ahead of the median, in milliseconds. If there are two medians, the
    /// one that is further away counts.
    ahead_ms: i64,
    /// The number of clocks that agree with its own, including itself.
    agreeing: usize,
}

impl Clocks {
    /// The driver reported the time: `clock_ms` since the Unix epoch, or 0 if it does not know.
    pub(crate) fn tell(&mut self, now: Time, clock_ms: u64, off_max: Duration) {
        if clock_ms > 0 {
            let own = at_start(now, clock_ms);
            let moved = self.own.map_or(0, |before| before.abs_diff(own));
            if u128::from(moved) > off_max.as_millis() {
                self.fresh.clear();
            }
            self.own = Some(own);
            self.compare(off_max);
        }
    }

    /// Another node reported the time of its clock, or 0 if it does not know.
    pub(crate) fn hear(&mut self, from: NodeId, now: Time, clock_ms: u64, off_max: Duration) {
        if clock_ms > 0 {
            self.others.insert(from, at_start(now, clock_ms));
            self.fresh.insert(from);
            self.compare(off_max);
        }
    }

    /// A node is in no layout any more.
    pub(crate) fn forget(&mut self, node: NodeId, off_max: Duration) {
        self.others.remove(&node);
        self.fresh.remove(&node);
        self.compare(off_max);
    }

    fn compare(&mut self, off_max: Duration) {
        let Some(own) = self.own else {
            return;
        };
        let mut all: Vec<i64> = self.others.values().copied().chain([own]).collect();
        all.sort_unstable();
        let medians = [all[(all.len() - 1) / 2], all[all.len() / 2]];
        let ahead = medians.map(|median| own.saturating_sub(median));
        let [near, far] = match ahead[0].unsigned_abs() <= ahead[1].unsigned_abs() {
            true => ahead,
            false => [ahead[1], ahead[0]],
        };
        let is_off = u128::from(near.unsigned_abs()) > off_max.as_millis();
        self.believed = if is_off { own - near } else { own };
        self.ahead_ms = far;
        let agrees = |clock: i64| u128::from(own.abs_diff(clock)) <= off_max.as_millis();
        let others = self.others.iter();
        let others = others.filter(|(node, clock)| self.fresh.contains(node) && agrees(**clock));
        self.agreeing = 1 + others.count();
    }

    /// Whether this node's clock is right. `has_others` says whether there are other nodes that
    /// report their time.
    pub(crate) fn state(&self, has_others: bool, off_max: Duration) -> ClockState {
        match self.own {
            None => ClockState::Unknown,
            Some(_) if !has_others => ClockState::Right,
            Some(_) if self.others.is_empty() => ClockState::Unchecked,
            Some(_) if u128::from(self.ahead_ms.unsigned_abs()) > off_max.as_millis() => {
                ClockState::Off(self.ahead_ms)
            }
            Some(_) => ClockState::Right,
        }
    }

    /// The time of day at `now`. Unless this node's clock agrees with those of most of the `nodes`
    /// in the cluster, `expired_up_to_ms` is 0, so that no value is deleted. It is not enough that
    /// the clock is right: after a start, the node knows only few clocks. Its own may be the median
    /// of these although it is wrong.
    pub(crate) fn wall_clock(&self, now: Time, nodes: usize, skew_max: Duration) -> WallClock {
        if self.own.is_none() {
            return WallClock::default();
        }
        let now_ms = u64::try_from(self.believed.saturating_add(ms(now))).unwrap_or(0);
        let expired_up_to_ms = now_ms.saturating_sub(skew_max.as_millis() as u64);
        WallClock {
            now_ms,
            expired_up_to_ms: match 2 * self.agreeing > nodes {
                true => expired_up_to_ms,
                false => 0,
            },
        }
    }

    /// The time of day by this node's own clock, to report it to other nodes. 0 if it is not known.
    pub(crate) fn own_ms(&self, now: Time) -> u64 {
        let own = self.own.map(|own| own.saturating_add(ms(now)));
        own.and_then(|own| u64::try_from(own).ok()).unwrap_or(0)
    }
}

fn ms(now: Time) -> i64 {
    i64::try_from(now.0 / 1_000).unwrap_or(i64::MAX)
}

fn at_start(now: Time, clock_ms: u64) -> i64 {
    // Half of the range, so that the difference of two clocks cannot overflow.
    let clock_ms = i64::try_from(clock_ms)
        .unwrap_or(i64::MAX)
        .min(i64::MAX / 2);
    clock_ms.saturating_sub(ms(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFF_MAX: Duration = Duration::from_secs(1_800);
    const NOON_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;
    const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

    /// What a node finds out about its clock: the state, and how far the time that it uses is ahead
    /// of noon. `own` and `others` say how far each clock is ahead of noon.
    fn checked(own: i64, others: &[i64]) -> (ClockState, i64) {
        let now = Time(5_000_000);
        let mut clocks = Clocks::default();
        clocks.tell(now, NOON_MS.saturating_add_signed(own), OFF_MAX);
        for (id, other) in others.iter().enumerate() {
            let told = NOON_MS.saturating_add_signed(*other);
            clocks.hear(NodeId(id as u64), now, told, OFF_MAX);
        }
        let state = clocks.state(true, OFF_MAX);
        // There is another node, even if its clock is unknown.
        let wall_clock = clocks.wall_clock(now, 1 + others.len().max(1), OFF_MAX);
        assert_eq!(wall_clock.expired_up_to_ms > 0, state == ClockState::Right);
        (state, wall_clock.now_ms as i64 - NOON_MS as i64)
    }

    #[test]
    fn a_clock_far_from_the_median_is_wrong_and_the_median_is_used() {
        assert_eq!(checked(YEAR_MS, &[0, 0]), (ClockState::Off(YEAR_MS), 0));
        assert_eq!(checked(-YEAR_MS, &[0, 0]), (ClockState::Off(-YEAR_MS), 0));
        assert_eq!(checked(YEAR_MS, &[0, 0, 0]), (ClockState::Off(YEAR_MS), 0));
        assert_eq!(checked(7, &[0, YEAR_MS]), (ClockState::Right, 7));
        assert_eq!(checked(7, &[0, 0, -YEAR_MS]), (ClockState::Right, 7));
        assert_eq!(
            checked(HOUR_MS / 3, &[0, 0]),
            (ClockState::Right, HOUR_MS / 3)
        );
    }

    /// One clock is wrong after the other, and never both at the same time.
    #[test]
    fn an_old_report_does_not_confirm_a_clock_that_has_jumped() {
        let mut clocks = Clocks::default();
        let wrong = NOON_MS + YEAR_MS as u64;
        clocks.tell(Time(0), NOON_MS, OFF_MAX);
        clocks.hear(NodeId(1), Time(0), NOON_MS, OFF_MAX);
        clocks.hear(NodeId(2), Time(0), wrong, OFF_MAX);
        let may_delete = |clocks: &Clocks| {
            let wall_clock = clocks.wall_clock(Time(0), 3, OFF_MAX);
            wall_clock.expired_up_to_ms > 0
        };
        assert!(may_delete(&clocks));
        clocks.tell(Time(0), wrong, OFF_MAX);
        assert!(!may_delete(&clocks));
        clocks.tell(Time(0), NOON_MS, OFF_MAX);
        assert!(!may_delete(&clocks));
        clocks.hear(NodeId(1), Time(0), NOON_MS, OFF_MAX);
        assert!(may_delete(&clocks));
    }

    #[test]
    fn two_clocks_that_disagree_are_both_wrong() {
        assert_eq!(checked(YEAR_MS, &[0]), (ClockState::Off(YEAR_MS), YEAR_MS));
        assert_eq!(checked(0, &[YEAR_MS]), (ClockState::Off(-YEAR_MS), 0));
        assert_eq!(
            checked(0, &[0, YEAR_MS, YEAR_MS]),
            (ClockState::Off(-YEAR_MS), 0)
        );
    }

    #[test]
    fn a_clock_cannot_be_checked_without_other_clocks() {
        assert_eq!(checked(0, &[]), (ClockState::Unchecked, 0));
        let mut clocks = Clocks::default();
        assert_eq!(clocks.state(false, OFF_MAX), ClockState::Unknown);
        clocks.tell(Time(0), NOON_MS, OFF_MAX);
        assert_eq!(clocks.state(false, OFF_MAX), ClockState::Right);
        assert_eq!(clocks.own_ms(Time(3_000_000)), NOON_MS + 3_000);
    }
}

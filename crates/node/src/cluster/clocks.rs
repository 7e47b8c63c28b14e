//! Clock skew detection: whether this node's wall clock agrees with those of the other machines.
//!
//! The timestamps of `lww` values and map registers are wall-clock times, as are expiry times. A
//! timestamp far in the future would win over newer writes, so a node with a skewed clock rejects
//! such writes up front, and clients fail over to another node.
//!
//! Nodes exchange their time in commit reports ([`CommitReport`](quorate_protocol::CommitReport)).
//! A *peer* here is another machine (`clock_voters`), which is up if any of its nodes is. A clock
//! is synchronized if it is within [`CLOCK_SKEW_MAX`](quorate_protocol::CLOCK_SKEW_MAX) of the
//! median of all live machines, including its own. Two synchronized clocks thus differ by at most
//! [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX). An even number of clocks has two medians, and
//! a clock must be near both. If two halves disagree, neither can know which is wrong, so both
//! reject writes that store a timestamp.
//!
//! Failures must not make a skewed clock appear synchronized:
//!
//! - A node remembers the last majority. While that majority contradicts its clock, the node is
//!   *outvoted* and rejects such writes, even if those peers are down, and even after a restart. A
//!   tie does not clear this state while the contradicting peers are down.
//! - An outvoted peer does not confirm the clock of a node that has just started.
//! - An isolated node compares its clock with the time that its peers last confirmed. Without a
//!   confirmation since startup, it also rejects such writes, unless the cluster has one machine.
//!
//! A node with a skewed clock still accepts reads, and writes that store no timestamp. For these,
//! an outvoted node uses the median. `clock_correction` corrects smaller skews.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::clock_voters::MachineId;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The synchronization state of the local clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ClockState {
    /// The driver has not reported the time yet.
    #[default]
    Unknown,
    /// No peer has confirmed the clock since startup, and no reachable peer contradicts it.
    Unchecked,
    /// A majority contradicted the clock before the restart, and has not reported its time since.
    OutvotedBeforeRestart,
    /// The clock agrees with the other clocks, or there are no others.
    Synchronized,
    /// The clock is this many milliseconds ahead of the others (behind, if negative).
    Skewed(i64),
}

/// The result of comparing this node's clock with a set of clocks that includes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClockVote {
    /// Fewer than half of the clocks are far ahead of the local clock, and fewer than half are far
    /// behind.
    Accepted,
    /// Exactly half of the clocks are far ahead of the local clock, or half are far behind.
    Tied,
    /// A majority of the clocks is far ahead of the local clock, or a majority is far behind.
    Outvoted,
}

impl ClockVote {
    /// The result if `against` of `total` clocks differ from this node's clock in one direction.
    fn tally(against: usize, total: usize) -> Self {
        match (2 * against).cmp(&total) {
            Ordering::Less => ClockVote::Accepted,
            Ordering::Equal => ClockVote::Tied,
            Ordering::Greater => ClockVote::Outvoted,
        }
    }
}

/// Tracks the wall clocks of all machines. Each clock is stored as its reading at this node's
/// `Time(0)`, in milliseconds since the Unix epoch, so that reports from different moments are
/// comparable.
#[derive(Debug, Default)]
pub(crate) struct ClockSkewMonitor {
    own: Option<i64>,
    others: SmallMap<MachineId, i64>,
    /// The peers that have reported their time since this node's own clock last jumped. An earlier
    /// report may come from a clock that has been corrected since, so it confirms nothing.
    fresh: BTreeSet<MachineId>,
    /// The peers in the last majority, which agreed with this node unless `is_outvoted` is set.
    /// Empty after a tie.
    majority: BTreeSet<MachineId>,
    is_outvoted: bool,
    /// The peers that report being outvoted.
    outvoted_peers: BTreeSet<MachineId>,
    /// The local clock's reading at `Time(0)`, as of the last time that peers confirmed it.
    confirmed: Option<i64>,
    /// The peers whose clocks contradicted the local clock in the last comparison.
    disagreeing_peers: BTreeSet<MachineId>,
    state: ClockState,
    /// The clock that this node uses: its own, or the nearest median if it is outvoted.
    effective_clock: i64,
    /// The number of clocks that agree with the local one, including itself and those of peers that
    /// are down.
    agreeing: usize,
}

impl ClockSkewMonitor {
    /// Creates the monitor at startup. `majority` holds the peers that outvoted this node before
    /// the restart, if any.
    pub(crate) fn at_startup(majority: BTreeSet<MachineId>) -> Self {
        ClockSkewMonitor {
            is_outvoted: !majority.is_empty(),
            majority,
            ..ClockSkewMonitor::default()
        }
    }

    /// Records the driver's wall-clock time, in milliseconds since the Unix epoch (0 if unknown).
    pub(crate) fn record_local(&mut self, now: Time, clock_ms: u64, skew_limit: Duration) {
        if clock_ms > 0 {
            let own = clock_at_time_zero(now, clock_ms);
            if self
                .own
                .is_some_and(|before| exceeds_max_skew(own - before, skew_limit))
            {
                self.fresh.clear();
            }
            self.own = Some(own);
        }
    }

    /// Records a peer's reported wall-clock time (0 if unknown).
    pub(crate) fn record_peer(&mut self, from: MachineId, now: Time, clock_ms: u64) {
        if clock_ms > 0 {
            self.others.insert(from, clock_at_time_zero(now, clock_ms));
            self.fresh.insert(from);
        }
    }

    /// Records whether a peer reports that a majority contradicts its clock.
    pub(crate) fn record_peer_outvoted(&mut self, peer: MachineId, is_outvoted: bool) {
        if is_outvoted {
            self.outvoted_peers.insert(peer);
        } else {
            self.outvoted_peers.remove(&peer);
        }
    }

    /// Whether any of these peers has sent a clock sample.
    pub(crate) fn has_sample_from(&self, peers: &BTreeSet<MachineId>) -> bool {
        peers.iter().any(|peer| self.others.contains_key(peer))
    }

    /// Discards the state of a machine that is no longer a peer.
    pub(crate) fn forget(&mut self, peer: MachineId) {
        self.others.remove(&peer);
        self.fresh.remove(&peer);
        self.majority.remove(&peer);
        self.outvoted_peers.remove(&peer);
    }

    /// Re-evaluates whether the local clock is synchronized. Call this after every clock report,
    /// and after a peer comes up, goes down or is forgotten. `peers` is the number of peers, and
    /// `up` has the reachable ones.
    pub(crate) fn compare(
        &mut self,
        peers: usize,
        mut up: BTreeSet<MachineId>,
        skew_limit: Duration,
    ) {
        let Some(own) = self.own else {
            return;
        };
        up.retain(|peer| self.others.contains_key(peer));
        if self.confirmed.is_none() && !self.is_outvoted {
            up = &up - &self.outvoted_peers;
        }
        let mut voters = &up | &self.majority;
        let mut vote = self.vote(own, &voters, skew_limit);
        if vote == ClockVote::Tied && self.is_outvoted_by_down_peers(own, &up, skew_limit) {
            vote = ClockVote::Outvoted;
        } else if vote == ClockVote::Tied {
            // Repeat the vote among the reachable peers, so that down peers cannot cause a tie.
            voters = up.clone();
            vote = self.vote(own, &voters, skew_limit);
        }
        self.is_outvoted = vote == ClockVote::Outvoted;
        let compared = if self.is_outvoted { &voters } else { &up };
        let [near, far] = self.offsets_from_medians(own, compared);
        self.effective_clock = if self.is_outvoted && exceeds_max_skew(near, skew_limit) {
            own - near
        } else {
            own
        };
        self.state = match self.confirmed {
            _ if exceeds_max_skew(far, skew_limit) => ClockState::Skewed(far),
            _ if self.is_outvoted => ClockState::OutvotedBeforeRestart,
            _ if !voters.is_empty() => ClockState::Synchronized,
            Some(before) if exceeds_max_skew(own - before, skew_limit) => {
                ClockState::Skewed(own - before)
            }
            Some(_) => ClockState::Synchronized,
            // Trust the local clock if the only peer disagreed and is now down, because one of two
            // machines is not a majority.
            None if peers == 1 && !self.others.is_empty() => ClockState::Synchronized,
            None => ClockState::Unchecked,
        };
        if self.state == ClockState::Synchronized
            && (!voters.is_empty() || self.confirmed.is_none())
        {
            self.confirmed = Some(own);
        }
        let agrees = |peer: &MachineId| {
            let clock = self.others.get(peer);
            clock.is_some_and(|clock| !exceeds_max_skew(own - clock, skew_limit))
        };
        self.disagreeing_peers = compared
            .iter()
            .copied()
            .filter(|peer| !agrees(peer))
            .collect();
        self.agreeing = 1 + self.fresh.iter().filter(|peer| agrees(peer)).count();
        voters.retain(|peer| vote != ClockVote::Tied && agrees(peer) != self.is_outvoted);
        self.majority = voters;
    }

    /// Whether this node is outvoted, and every peer in the outvoting majority that still
    /// contradicts the local clock `own` is down. The clocks of all peers in `up` must be known.
    fn is_outvoted_by_down_peers(
        &self,
        own: i64,
        up: &BTreeSet<MachineId>,
        skew_limit: Duration,
    ) -> bool {
        let reachable = self.majority.intersection(up);
        let mut clocks = reachable.filter_map(|peer| self.others.get(peer));
        self.is_outvoted
            && !self.majority.is_subset(up)
            && !clocks.any(|clock| exceeds_max_skew(own - clock, skew_limit))
    }

    /// Compares `own` with the clocks of `voters`. A voter whose clock is unknown outvoted this
    /// node before the restart, and counts against it.
    fn vote(&self, own: i64, voters: &BTreeSet<MachineId>, skew_limit: Duration) -> ClockVote {
        let mut ahead = 0;
        let mut behind = 0;
        let mut unknown = 0;
        for peer in voters {
            match self.others.get(peer) {
                Some(clock) if !exceeds_max_skew(own - clock, skew_limit) => {}
                Some(clock) if *clock > own => ahead += 1,
                Some(_) => behind += 1,
                None => unknown += 1,
            }
        }
        let against = usize::max(ahead, behind) + unknown;
        ClockVote::tally(against, 1 + voters.len())
    }

    /// Returns how far `own` is ahead of the lower and upper median, in milliseconds, with the
    /// nearer median first. The medians are taken over `own` and the known clocks of `peers`.
    fn offsets_from_medians(&self, own: i64, peers: &BTreeSet<MachineId>) -> [i64; 2] {
        let others = peers.iter().filter_map(|peer| self.others.get(peer));
        medians(others.chain([&own]).map(|clock| own - clock).collect())
    }

    /// Returns the synchronization state of the local clock. `has_others` is whether any other
    /// machines report their time.
    pub(crate) fn state(&self, has_others: bool) -> ClockState {
        match self.own {
            Some(_) if !has_others => ClockState::Synchronized,
            _ => self.state,
        }
    }

    /// The majority that contradicts this node's clock, if there is one. Its peers may be down.
    pub(crate) fn outvoted_by(&self) -> Option<&BTreeSet<MachineId>> {
        self.is_outvoted.then_some(&self.majority)
    }

    /// The peers whose clocks contradicted this node's clock in the last comparison.
    pub(crate) fn disagreeing_peers(&self) -> &BTreeSet<MachineId> {
        &self.disagreeing_peers
    }

    /// The reading at `Time(0)` of the clock that this node uses before `clock_correction`, if the
    /// time is known: its own, or the nearest median if it is outvoted.
    pub(crate) fn effective_clock(&self) -> Option<i64> {
        self.own.map(|_| self.effective_clock)
    }

    /// Whether the local clock agrees with most machines of the cluster, which has `peers` others.
    /// The `Synchronized` state does not imply this: just after startup the node knows few clocks,
    /// and its own may be their median even though it is wrong.
    pub(crate) fn has_majority(&self, peers: usize) -> bool {
        2 * self.agreeing > 1 + peers
    }

    /// Returns the uncorrected local wall-clock time to report to peers, or 0 if it is unknown.
    pub(crate) fn local_time_ms(&self, now: Time) -> u64 {
        self.own.map_or(0, |own| clock_at(now, own))
    }
}

/// Returns the two medians of at least one clock offset, with the one nearer to 0 first. They are
/// equal for an odd number of clocks.
pub(crate) fn medians(mut offsets_ms: Vec<i64>) -> [i64; 2] {
    offsets_ms.sort_unstable();
    let count = offsets_ms.len();
    let mut medians = [offsets_ms[(count - 1) / 2], offsets_ms[count / 2]];
    medians.sort_unstable_by_key(|ms| ms.unsigned_abs());
    medians
}

fn exceeds_max_skew(difference_ms: i64, skew_limit: Duration) -> bool {
    u128::from(difference_ms.unsigned_abs()) > skew_limit.as_millis()
}

fn monotonic_ms(now: Time) -> i64 {
    i64::try_from(now.0 / 1_000).unwrap_or(i64::MAX)
}

/// Converts a clock's reading at `Time(0)` to its reading at `now`, or to 0 if that is negative.
pub(crate) fn clock_at(now: Time, origin_ms: i64) -> u64 {
    u64::try_from(origin_ms.saturating_add(monotonic_ms(now))).unwrap_or(0)
}

/// Converts a wall-clock reading taken at `now` to the reading at `Time(0)`.
pub(crate) fn clock_at_time_zero(now: Time, clock_ms: u64) -> i64 {
    // Clamp to half the range, so that the difference of two clocks cannot overflow.
    let clock_ms = i64::try_from(clock_ms)
        .unwrap_or(i64::MAX)
        .min(i64::MAX / 2);
    clock_ms.saturating_sub(monotonic_ms(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SKEW_LIMIT: Duration = Duration::from_secs(1_800);
    const NOON_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;
    const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

    /// Runs the skew check. Returns the clock state, and the effective time as an offset from noon.
    /// `own` and `others` are the clocks' offsets from noon.
    fn check_clock(own: i64, others: &[i64]) -> (ClockState, i64) {
        let now = Time(5_000_000);
        let mut clocks = ClockSkewMonitor::default();
        clocks.record_local(now, NOON_MS.saturating_add_signed(own), SKEW_LIMIT);
        for (id, other) in others.iter().enumerate() {
            let peer_ms = NOON_MS.saturating_add_signed(*other);
            clocks.record_peer(MachineId(id as u64), now, peer_ms);
        }
        let up: BTreeSet<_> = (0..others.len() as u64).map(MachineId).collect();
        // Count at least one peer, even if no peer has reported its clock.
        let peers = others.len().max(1);
        clocks.compare(peers, up, SKEW_LIMIT);
        let state = clocks.state(true);
        assert_eq!(
            clocks.has_majority(peers),
            state == ClockState::Synchronized
        );
        let now_ms = clock_at(now, clocks.effective_clock().unwrap());
        (state, now_ms as i64 - NOON_MS as i64)
    }

    #[test]
    fn a_clock_far_from_the_median_is_wrong_and_the_median_is_used() {
        assert_eq!(
            check_clock(YEAR_MS, &[0, 0]),
            (ClockState::Skewed(YEAR_MS), 0)
        );
        assert_eq!(
            check_clock(-YEAR_MS, &[0, 0]),
            (ClockState::Skewed(-YEAR_MS), 0)
        );
        assert_eq!(
            check_clock(YEAR_MS, &[0, 0, 0]),
            (ClockState::Skewed(YEAR_MS), 0)
        );
        assert_eq!(check_clock(7, &[0, YEAR_MS]), (ClockState::Synchronized, 7));
        assert_eq!(
            check_clock(7, &[0, 0, -YEAR_MS]),
            (ClockState::Synchronized, 7)
        );
        assert_eq!(
            check_clock(HOUR_MS / 3, &[0, 0]),
            (ClockState::Synchronized, HOUR_MS / 3)
        );
    }

    /// Two clocks are wrong in turn, but never at the same time.
    #[test]
    fn an_old_report_does_not_confirm_a_clock_that_has_jumped() {
        let mut clocks = ClockSkewMonitor::default();
        let wrong = NOON_MS + YEAR_MS as u64;
        clocks.record_local(Time(0), NOON_MS, SKEW_LIMIT);
        clocks.record_peer(MachineId(1), Time(0), NOON_MS);
        clocks.record_peer(MachineId(2), Time(0), wrong);
        let may_delete = |clocks: &mut ClockSkewMonitor| {
            clocks.compare(2, [MachineId(1), MachineId(2)].into(), SKEW_LIMIT);
            clocks.has_majority(2)
        };
        assert!(may_delete(&mut clocks));
        clocks.record_local(Time(0), wrong, SKEW_LIMIT);
        assert!(!may_delete(&mut clocks));
        clocks.record_local(Time(0), NOON_MS, SKEW_LIMIT);
        assert!(!may_delete(&mut clocks));
        clocks.record_peer(MachineId(1), Time(0), NOON_MS);
        assert!(may_delete(&mut clocks));
    }

    #[test]
    fn two_clocks_that_disagree_are_both_wrong() {
        assert_eq!(
            check_clock(YEAR_MS, &[0]),
            (ClockState::Skewed(YEAR_MS), YEAR_MS)
        );
        assert_eq!(
            check_clock(0, &[YEAR_MS]),
            (ClockState::Skewed(-YEAR_MS), 0)
        );
        assert_eq!(
            check_clock(0, &[0, YEAR_MS, YEAR_MS]),
            (ClockState::Skewed(-YEAR_MS), 0)
        );
    }

    #[test]
    fn a_clock_cannot_be_checked_without_other_clocks() {
        assert_eq!(check_clock(0, &[]), (ClockState::Unchecked, 0));
        let mut clocks = ClockSkewMonitor::default();
        assert_eq!(clocks.state(false), ClockState::Unknown);
        clocks.record_local(Time(0), NOON_MS, SKEW_LIMIT);
        assert_eq!(clocks.state(false), ClockState::Synchronized);
        assert_eq!(clocks.local_time_ms(Time(3_000_000)), NOON_MS + 3_000);
    }
}

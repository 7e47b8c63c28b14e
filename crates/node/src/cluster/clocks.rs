//! Clock skew detection: whether this node's wall clock agrees with those of the other nodes.
//!
//! The timestamps of `lww` values and map registers are wall-clock times, as are expiry times. A
//! timestamp far in the future would win over newer writes, so a node with a skewed clock rejects
//! such writes up front, and clients fail over to another node.
//!
//! Nodes exchange their time in commit reports ([`CommitReport`](quorate_protocol::CommitReport)).
//! A clock is synchronized if it is within [`CLOCK_SKEW_MAX`](quorate_protocol::CLOCK_SKEW_MAX) of
//! the median of all live nodes, including itself. Two synchronized clocks thus differ by at most
//! [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX). An even number of clocks has two medians, and
//! a clock must be near both. If two halves disagree, neither can know which is wrong, and both
//! reject.
//!
//! The loss of nodes must not turn a wrong clock into a right one:
//!
//! - A node remembers the last majority. While that majority contradicts its clock, the node is
//!   *outvoted*, and rejects. This holds also if these nodes are down, and after a restart. A tie
//!   does not end it while the nodes that contradict the clock are down.
//! - An outvoted node does not confirm the clock of a node that has just started.
//! - A node that is alone compares its clock with the time that others have last confirmed. Without
//!   such a confirmation since its start, it rejects too, unless it is the cluster's only member.
//!
//! A node whose clock is off still accepts reads, and writes that store no time. For these, an
//! outvoted node uses the median, and any other node uses its own clock.

use std::cmp::Ordering;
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

impl WallClock {
    /// Whether the clocks of most nodes in the cluster agree with this node's clock.
    pub(crate) fn has_majority(self) -> bool {
        self.expired_up_to_ms > 0
    }
}

/// The synchronization state of the local clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ClockState {
    /// The driver has not reported the time yet.
    #[default]
    Unknown,
    /// No other node has confirmed it since this one started, and none is up that contradicts it.
    Unchecked,
    /// A majority contradicted it before this node started, and has not reported its time since.
    OutvotedBeforeRestart,
    /// It agrees with the other clocks, or there are no others.
    Synchronized,
    /// It is ahead of the others by so many milliseconds, or behind them if that is negative.
    Skewed(i64),
}

/// The result of comparing this node's clock with a set of clocks that includes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClockVote {
    /// Fewer than half of the clocks are far ahead of it, and fewer than half are far behind it.
    Accepted,
    /// Half of the clocks are far ahead of it, or half are far behind it.
    Tied,
    /// Most clocks are far ahead of it, or most are far behind it.
    Outvoted,
}

impl ClockVote {
    /// The result if `against` of `total` clocks differ from this node's clock in one direction.
    pub(crate) fn of(against: usize, total: usize) -> Self {
        match (2 * against).cmp(&total) {
            Ordering::Less => ClockVote::Accepted,
            Ordering::Equal => ClockVote::Tied,
            Ordering::Greater => ClockVote::Outvoted,
        }
    }
}

/// The wall clocks of all nodes. For each of them, this stores the time of day that it showed at
/// `Time(0)` of this node, in milliseconds since the Unix epoch. So clocks can be compared even if
/// they were reported at different moments.
#[derive(Debug, Default)]
pub(crate) struct ClockSkewMonitor {
    own: Option<i64>,
    others: SmallMap<NodeId, i64>,
    /// The nodes that have reported their time since this node's own clock last jumped. An earlier
    /// report may come from a clock that has been corrected since, so it confirms nothing.
    fresh: BTreeSet<NodeId>,
    /// The other nodes of the last majority. It has agreed with this node, unless `is_outvoted`.
    /// Empty after a tie.
    majority: BTreeSet<NodeId>,
    is_outvoted: bool,
    /// The other nodes that report that they are outvoted.
    outvoted_peers: BTreeSet<NodeId>,
    /// Its own clock when other nodes last confirmed it.
    confirmed: Option<i64>,
    /// The nodes whose clocks contradicted its own in the last comparison.
    disagreeing_peers: Vec<NodeId>,
    state: ClockState,
    /// The clock that this node uses: its own, or the nearest median if it is outvoted.
    effective_clock: i64,
    /// The number of clocks that agree with its own, including itself, and those of nodes that are
    /// down.
    agreeing: usize,
}

impl ClockSkewMonitor {
    /// The clocks of a node that starts. `majority` has outvoted it before, or is empty.
    pub(crate) fn after_start(majority: BTreeSet<NodeId>) -> Self {
        ClockSkewMonitor {
            is_outvoted: !majority.is_empty(),
            majority,
            ..ClockSkewMonitor::default()
        }
    }

    /// The driver reported the time: `clock_ms` since the Unix epoch, or 0 if it does not know.
    pub(crate) fn record_local(&mut self, now: Time, clock_ms: u64, off_max: Duration) {
        if clock_ms > 0 {
            let own = at_start(now, clock_ms);
            if self
                .own
                .is_some_and(|before| exceeds_max_skew(own - before, off_max))
            {
                self.fresh.clear();
            }
            self.own = Some(own);
        }
    }

    /// Another node reported the time of its clock, or 0 if it does not know.
    pub(crate) fn record_peer(&mut self, from: NodeId, now: Time, clock_ms: u64) {
        if clock_ms > 0 {
            self.others.insert(from, at_start(now, clock_ms));
            self.fresh.insert(from);
        }
    }

    /// Another node reported whether a majority contradicts its clock.
    pub(crate) fn note_outvoted(&mut self, node: NodeId, is_outvoted: bool) {
        if is_outvoted {
            self.outvoted_peers.insert(node);
        } else {
            self.outvoted_peers.remove(&node);
        }
    }

    /// Whether any other node has reported its time.
    pub(crate) fn has_peer_samples(&self) -> bool {
        !self.others.is_empty()
    }

    /// A node is in no layout any more.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.others.remove(&node);
        self.fresh.remove(&node);
        self.majority.remove(&node);
        self.outvoted_peers.remove(&node);
    }

    /// Decides whether this node's clock is right. Call this after a clock was reported, and after
    /// a node came up, went down or was forgotten. `peers` is the number of other nodes, and `up`
    /// are those that are up.
    pub(crate) fn compare(&mut self, peers: usize, up: &[NodeId], off_max: Duration) {
        let Some(own) = self.own else {
            return;
        };
        let mut up = BTreeSet::from_iter(up.iter().copied());
        up.retain(|node| self.others.contains_key(node));
        if self.confirmed.is_none() && !self.is_outvoted {
            up = &up - &self.outvoted_peers;
        }
        let mut voters = &up | &self.majority;
        let mut vote = self.vote(own, &voters, off_max);
        if vote == ClockVote::Tied && self.awaits_majority(own, &up, off_max) {
            vote = ClockVote::Outvoted;
        } else if vote == ClockVote::Tied {
            // Nodes that are down cause no tie.
            voters = up.clone();
            vote = self.vote(own, &voters, off_max);
        }
        self.is_outvoted = vote == ClockVote::Outvoted;
        let compared = if self.is_outvoted { &voters } else { &up };
        let [near, far] = self.ahead_of_medians(own, compared);
        self.effective_clock = own
            - if exceeds_max_skew(near, off_max) && self.is_outvoted {
                near
            } else {
                0
            };
        self.state = match self.confirmed {
            _ if exceeds_max_skew(far, off_max) => ClockState::Skewed(far),
            _ if self.is_outvoted => ClockState::OutvotedBeforeRestart,
            _ if !voters.is_empty() => ClockState::Synchronized,
            Some(before) if exceeds_max_skew(own - before, off_max) => {
                ClockState::Skewed(own - before)
            }
            Some(_) => ClockState::Synchronized,
            // The only other node has disagreed, and is down now. It was no majority.
            None if peers == 1 && !self.others.is_empty() => ClockState::Synchronized,
            None => ClockState::Unchecked,
        };
        if self.state == ClockState::Synchronized
            && (!voters.is_empty() || self.confirmed.is_none())
        {
            self.confirmed = Some(own);
        }
        let agrees = |node: &NodeId| {
            let clock = self.others.get(node);
            clock.is_some_and(|clock| !exceeds_max_skew(own - clock, off_max))
        };
        self.disagreeing_peers =
            Vec::from_iter(compared.iter().copied().filter(|node| !agrees(node)));
        self.agreeing = 1 + self.fresh.iter().filter(|node| agrees(node)).count();
        voters.retain(|node| vote != ClockVote::Tied && agrees(node) != self.is_outvoted);
        self.majority = voters;
    }

    /// Whether a majority has outvoted this node, and none of its nodes that still contradict `own`
    /// is up. All clocks in `up` must be known.
    fn awaits_majority(&self, own: i64, up: &BTreeSet<NodeId>, off_max: Duration) -> bool {
        let reachable = self.majority.intersection(up);
        let mut clocks = reachable.filter_map(|node| self.others.get(node));
        self.is_outvoted
            && !self.majority.is_subset(up)
            && !clocks.any(|clock| exceeds_max_skew(own - clock, off_max))
    }

    /// Compares `own` with the clocks of `voters`. A voter whose clock is unknown has outvoted this
    /// node before its start.
    fn vote(&self, own: i64, voters: &BTreeSet<NodeId>, off_max: Duration) -> ClockVote {
        let (mut ahead, mut behind, mut unknown) = (0, 0, 0);
        for node in voters {
            match self.others.get(node) {
                Some(clock) if !exceeds_max_skew(own - clock, off_max) => {}
                Some(clock) if *clock > own => ahead += 1,
                Some(_) => behind += 1,
                None => unknown += 1,
            }
        }
        let against = usize::max(ahead, behind) + unknown;
        ClockVote::of(against, 1 + voters.len())
    }

    /// How far `own` is ahead of the two medians of itself and the known clocks of `nodes`, in
    /// milliseconds. The nearer median comes first.
    fn ahead_of_medians(&self, own: i64, nodes: &BTreeSet<NodeId>) -> [i64; 2] {
        let others = nodes.iter().filter_map(|node| self.others.get(node));
        let mut all: Vec<i64> = others.copied().chain([own]).collect();
        all.sort_unstable();
        let mut ahead = [all[(all.len() - 1) / 2], all[all.len() / 2]].map(|median| own - median);
        ahead.sort_unstable_by_key(|ms| ms.unsigned_abs());
        ahead
    }

    /// Whether this node's clock is right. `has_others` says whether there are other nodes that
    /// report their time.
    pub(crate) fn state(&self, has_others: bool) -> ClockState {
        match self.own {
            Some(_) if !has_others => ClockState::Synchronized,
            _ => self.state,
        }
    }

    /// The majority that contradicts this node's clock, if there is one. Its nodes may be down.
    pub(crate) fn outvoted_by(&self) -> Option<&BTreeSet<NodeId>> {
        self.is_outvoted.then_some(&self.majority)
    }

    /// The nodes whose clocks contradicted this node's clock in the last comparison.
    pub(crate) fn disagreeing_peers(&self) -> &[NodeId] {
        &self.disagreeing_peers
    }

    /// The time of day at `now`. Unless this node's clock agrees with those of most of the `nodes`
    /// in the cluster, `expired_up_to_ms` is 0, so that no value is deleted. It is not enough that
    /// the clock is right: after a start, the node knows only few clocks. Its own may be the median
    /// of these although it is wrong.
    pub(crate) fn wall_clock(&self, now: Time, nodes: usize, skew_max: Duration) -> WallClock {
        if self.own.is_none() {
            return WallClock::default();
        }
        let now_ms = u64::try_from(self.effective_clock.saturating_add(ms(now))).unwrap_or(0);
        let expired_up_to_ms = now_ms.saturating_sub(skew_max.as_millis() as u64);
        WallClock {
            now_ms,
            expired_up_to_ms: if 2 * self.agreeing > nodes {
                expired_up_to_ms
            } else {
                0
            },
        }
    }

    /// The time of day by this node's own clock, to report it to other nodes. 0 if it is not known.
    pub(crate) fn own_ms(&self, now: Time) -> u64 {
        let own = self.own.map(|own| own.saturating_add(ms(now)));
        own.and_then(|own| u64::try_from(own).ok()).unwrap_or(0)
    }
}

/// Whether two clocks that differ by so many milliseconds disagree.
fn exceeds_max_skew(difference_ms: i64, off_max: Duration) -> bool {
    u128::from(difference_ms.unsigned_abs()) > off_max.as_millis()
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
        let mut clocks = ClockSkewMonitor::default();
        clocks.record_local(now, NOON_MS.saturating_add_signed(own), OFF_MAX);
        for (id, other) in others.iter().enumerate() {
            let peer_ms = NOON_MS.saturating_add_signed(*other);
            clocks.record_peer(NodeId(id as u64), now, peer_ms);
        }
        let up = Vec::from_iter((0..others.len() as u64).map(NodeId));
        clocks.compare(up.len().max(1), &up, OFF_MAX);
        let state = clocks.state(true);
        // There is another node, even if its clock is unknown.
        let wall_clock = clocks.wall_clock(now, 1 + others.len().max(1), OFF_MAX);
        assert_eq!(
            wall_clock.expired_up_to_ms > 0,
            state == ClockState::Synchronized
        );
        (state, wall_clock.now_ms as i64 - NOON_MS as i64)
    }

    #[test]
    fn a_clock_far_from_the_median_is_wrong_and_the_median_is_used() {
        assert_eq!(checked(YEAR_MS, &[0, 0]), (ClockState::Skewed(YEAR_MS), 0));
        assert_eq!(
            checked(-YEAR_MS, &[0, 0]),
            (ClockState::Skewed(-YEAR_MS), 0)
        );
        assert_eq!(
            checked(YEAR_MS, &[0, 0, 0]),
            (ClockState::Skewed(YEAR_MS), 0)
        );
        assert_eq!(checked(7, &[0, YEAR_MS]), (ClockState::Synchronized, 7));
        assert_eq!(checked(7, &[0, 0, -YEAR_MS]), (ClockState::Synchronized, 7));
        assert_eq!(
            checked(HOUR_MS / 3, &[0, 0]),
            (ClockState::Synchronized, HOUR_MS / 3)
        );
    }

    /// One clock is wrong after the other, and never both at the same time.
    #[test]
    fn an_old_report_does_not_confirm_a_clock_that_has_jumped() {
        let mut clocks = ClockSkewMonitor::default();
        let wrong = NOON_MS + YEAR_MS as u64;
        clocks.record_local(Time(0), NOON_MS, OFF_MAX);
        clocks.record_peer(NodeId(1), Time(0), NOON_MS);
        clocks.record_peer(NodeId(2), Time(0), wrong);
        let may_delete = |clocks: &mut ClockSkewMonitor| {
            clocks.compare(2, &[NodeId(1), NodeId(2)], OFF_MAX);
            let wall_clock = clocks.wall_clock(Time(0), 3, OFF_MAX);
            wall_clock.expired_up_to_ms > 0
        };
        assert!(may_delete(&mut clocks));
        clocks.record_local(Time(0), wrong, OFF_MAX);
        assert!(!may_delete(&mut clocks));
        clocks.record_local(Time(0), NOON_MS, OFF_MAX);
        assert!(!may_delete(&mut clocks));
        clocks.record_peer(NodeId(1), Time(0), NOON_MS);
        assert!(may_delete(&mut clocks));
    }

    #[test]
    fn two_clocks_that_disagree_are_both_wrong() {
        assert_eq!(
            checked(YEAR_MS, &[0]),
            (ClockState::Skewed(YEAR_MS), YEAR_MS)
        );
        assert_eq!(checked(0, &[YEAR_MS]), (ClockState::Skewed(-YEAR_MS), 0));
        assert_eq!(
            checked(0, &[0, YEAR_MS, YEAR_MS]),
            (ClockState::Skewed(-YEAR_MS), 0)
        );
    }

    #[test]
    fn a_clock_cannot_be_checked_without_other_clocks() {
        assert_eq!(checked(0, &[]), (ClockState::Unchecked, 0));
        let mut clocks = ClockSkewMonitor::default();
        assert_eq!(clocks.state(false), ClockState::Unknown);
        clocks.record_local(Time(0), NOON_MS, OFF_MAX);
        assert_eq!(clocks.state(false), ClockState::Synchronized);
        assert_eq!(clocks.own_ms(Time(3_000_000)), NOON_MS + 3_000);
    }
}

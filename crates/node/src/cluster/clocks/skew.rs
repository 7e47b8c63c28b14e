//! Clock skew detection: whether this node's wall clock agrees with those of the other machines.
//!
//! The timestamps of `lww` values and map registers are wall-clock times, as are expiry times. A
//! timestamp far in the future would win over newer writes, so a node with a skewed clock rejects
//! such writes up front, and clients fail over to another node.
//!
//! Nodes exchange their time in commit reports ([`CommitReport`](quorate_protocol::CommitReport)).
//! A clock is synchronized if it is within [`CLOCK_SKEW_MAX`](quorate_protocol::CLOCK_SKEW_MAX) of
//! the median of all live machines, including its own. Two synchronized clocks thus differ by at
//! most [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX). An even number of clocks has two medians,
//! and a clock must be near both. If two halves disagree, neither can know which is wrong, so both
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
//! an outvoted node uses the median.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::cluster::clocks::medians;
use crate::cluster::clocks::table::{ClockTable, MachineId};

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
    /// Compares the local clock with the clocks of `voters`. A voter whose clock is unknown
    /// outvoted this node before the restart, and counts against it.
    fn tally(table: &ClockTable, voters: &BTreeSet<MachineId>) -> Self {
        let mut ahead = 0;
        let mut behind = 0;
        let mut unknown = 0;
        for peer in voters {
            match table.skew_ms(*peer) {
                Some(skew_ms) if !table.is_large(skew_ms) => {}
                Some(..0) => ahead += 1,
                Some(_) => behind += 1,
                None => unknown += 1,
            }
        }
        let against = usize::max(ahead, behind) + unknown;
        match (2 * against).cmp(&(1 + voters.len())) {
            Ordering::Less => ClockVote::Accepted,
            Ordering::Equal => ClockVote::Tied,
            Ordering::Greater => ClockVote::Outvoted,
        }
    }
}

/// Decides whether the local clock is synchronized, and remembers the last majority.
#[derive(Debug, Default)]
pub(crate) struct ClockSkew {
    /// The peers in the last majority, which agreed with this node unless `is_outvoted` is set.
    /// Empty after a tie.
    majority: BTreeSet<MachineId>,
    is_outvoted: bool,
    /// The local clock's origin, as of the last time that peers confirmed it.
    confirmed_ms: Option<i64>,
    disagreeing_peers: BTreeSet<MachineId>,
    state: ClockState,
    median_offset_ms: i64,
}

impl ClockSkew {
    /// `majority` holds the peers that outvoted this node before the restart, if any.
    pub(crate) fn at_startup(majority: BTreeSet<MachineId>) -> Self {
        ClockSkew {
            is_outvoted: !majority.is_empty(),
            majority,
            ..ClockSkew::default()
        }
    }

    /// Re-evaluates whether the local clock is synchronized. Call this after every clock report,
    /// and after a peer comes up, goes down or leaves. `up` has the reachable peers.
    pub(crate) fn compare(&mut self, table: &ClockTable, mut up: BTreeSet<MachineId>) {
        let peers = &table.peers;
        self.majority.retain(|peer| peers.contains_key(peer));
        let Some(own_ms) = table.own_ms else {
            return;
        };
        up.retain(|peer| table.has_report(*peer));
        if self.confirmed_ms.is_none() && !self.is_outvoted {
            up.retain(|peer| !peers[peer].is_outvoted);
        }
        let mut voters = &up | &self.majority;
        let mut vote = ClockVote::tally(table, &voters);
        if vote == ClockVote::Tied && self.is_outvoted_by_down_peers(table, &up) {
            vote = ClockVote::Outvoted;
        } else if vote == ClockVote::Tied {
            // Repeat the vote among the reachable peers, so that down peers cannot cause a tie.
            voters = up.clone();
            vote = ClockVote::tally(table, &voters);
        }
        self.is_outvoted = vote == ClockVote::Outvoted;
        let compared = if self.is_outvoted { &voters } else { &up };
        let skews_ms = compared.iter().filter_map(|peer| table.skew_ms(*peer));
        let [near_ms, far_ms] = medians(skews_ms.chain([0]).collect());
        self.median_offset_ms = if self.is_outvoted && table.is_large(near_ms) {
            -near_ms
        } else {
            0
        };
        let state = match self.confirmed_ms {
            _ if table.is_large(far_ms) => ClockState::Skewed(far_ms),
            _ if self.is_outvoted => ClockState::OutvotedBeforeRestart,
            _ if !voters.is_empty() => ClockState::Synchronized,
            Some(before_ms) if table.is_large(own_ms - before_ms) => {
                ClockState::Skewed(own_ms - before_ms)
            }
            Some(_) => ClockState::Synchronized,
            // Trust the local clock if the only peer disagreed and is now down, because one of two
            // machines is not a majority.
            None if peers.len() == 1 && peers.keys().all(|peer| table.has_report(*peer)) => {
                ClockState::Synchronized
            }
            None => ClockState::Unchecked,
        };
        if state == ClockState::Synchronized && (!voters.is_empty() || self.confirmed_ms.is_none())
        {
            self.confirmed_ms = Some(own_ms);
        }
        // Trust the clock of a single machine, which has no other clock to compare with. Keep
        // trusting it while the first other machines join, unless their clocks disagree.
        self.state = match state {
            _ if peers.is_empty() => ClockState::Synchronized,
            ClockState::Unchecked if table.is_only_machine => ClockState::Synchronized,
            state => state,
        };
        self.disagreeing_peers = compared
            .iter()
            .copied()
            .filter(|peer| !table.agrees_with(*peer))
            .collect();
        voters
            .retain(|peer| vote != ClockVote::Tied && table.agrees_with(*peer) != self.is_outvoted);
        self.majority = voters;
    }

    /// Whether this node is outvoted, and every peer in the outvoting majority that still
    /// contradicts the local clock is down. All peers in `up` must have reported their time.
    fn is_outvoted_by_down_peers(&self, table: &ClockTable, up: &BTreeSet<MachineId>) -> bool {
        let mut reachable = self.majority.intersection(up);
        self.is_outvoted
            && !self.majority.is_subset(up)
            && reachable.all(|peer| table.agrees_with(*peer))
    }

    pub(crate) fn state(&self) -> ClockState {
        self.state
    }

    /// Whether other clocks contradict the local one, or did so before the restart.
    pub(crate) fn is_large(&self) -> bool {
        matches!(
            self.state,
            ClockState::Skewed(_) | ClockState::OutvotedBeforeRestart
        )
    }

    /// The majority that contradicts this node's clock, if there is one. Its peers may be down.
    pub(crate) fn outvoted_by(&self) -> Option<&BTreeSet<MachineId>> {
        self.is_outvoted.then_some(&self.majority)
    }

    /// The peers whose clocks contradicted this node's clock in the last comparison.
    pub(crate) fn disagreeing_peers(&self) -> &BTreeSet<MachineId> {
        &self.disagreeing_peers
    }

    /// How far the nearer median is ahead of the local clock if that is outvoted, and otherwise 0.
    pub(super) fn median_offset_ms(&self) -> i64 {
        self.median_offset_ms
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::CLOCK_SKEW_MAX;
    use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId};

    use super::*;
    use crate::cluster::layouts::{LayoutView, node_specs};
    use crate::time::Time;

    const NOON_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;
    const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

    /// The table of node 0, whose peers are the nodes from 1 to `peers`.
    fn table_with(peers: u64) -> ClockTable {
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(1, node_specs(0..=peers))
        };
        let layout = Layout::first(ClusterId(1), spec).unwrap();
        let mut table = ClockTable::new(CLOCK_SKEW_MAX);
        table.set_layouts(&LayoutView::single(layout), NodeId(0));
        table
    }

    fn report(table: &mut ClockTable, from: u64, clock_ms: u64) {
        let machine = table.machine_of(NodeId(from)).unwrap();
        table.record_report(machine, Time(0), clock_ms, false);
    }

    /// Runs the skew check. Returns the clock state, and the effective time as an offset from noon.
    /// `own` and `others` are the clocks' offsets from noon.
    fn check_clock(own: i64, others: &[i64]) -> (ClockState, i64) {
        // Count at least one peer, even if no peer has reported its clock.
        let mut table = table_with(others.len().max(1) as u64);
        table.record_local(Time(0), NOON_MS.saturating_add_signed(own));
        for (id, other) in (1..).zip(others) {
            report(&mut table, id, NOON_MS.saturating_add_signed(*other));
        }
        let mut skew = ClockSkew::default();
        skew.compare(&table, table.peers.keys().copied().collect());
        assert_eq!(
            table.has_majority(),
            skew.state() == ClockState::Synchronized
        );
        (skew.state(), own + skew.median_offset_ms())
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
        let mut table = table_with(2);
        let wrong = NOON_MS + YEAR_MS as u64;
        table.record_local(Time(0), NOON_MS);
        report(&mut table, 1, NOON_MS);
        report(&mut table, 2, wrong);
        assert!(table.has_majority());
        table.record_local(Time(0), wrong);
        assert!(!table.has_majority());
        table.record_local(Time(0), NOON_MS);
        assert!(!table.has_majority());
        report(&mut table, 1, NOON_MS);
        assert!(table.has_majority());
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
        let mut table = table_with(0);
        let mut skew = ClockSkew::default();
        skew.compare(&table, BTreeSet::new());
        assert_eq!(skew.state(), ClockState::Unknown);
        table.record_local(Time(0), NOON_MS);
        skew.compare(&table, BTreeSet::new());
        assert_eq!(skew.state(), ClockState::Synchronized);
        assert_eq!(table.local_time_ms(Time(3_000_000)), NOON_MS + 3_000);
    }
}

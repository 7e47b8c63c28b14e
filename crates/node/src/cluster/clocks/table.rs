//! The local wall clock, and one row for the clock of each peer.
//!
//! A *peer* here is another machine, which is up if any of its nodes is. The nodes of a machine
//! share one clock. So each other machine has one vote, which any of its nodes can cast, and the
//! nodes on this node's own machine have none. A node that is in no layout does not know its own
//! machine, so all machines are its peers.
//!
//! A suspension that stops the monotonic clock looks like a step of the wall clock, although the
//! samples are then wrong and the wall clock is right. So a step makes all samples *unconfirmed*,
//! and the first new sample decides. If it matches the same peer's previous one, the monotonic
//! clock has not stopped, which confirms all samples. Otherwise they are discarded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_ring::{NodeId, NodeSpec};

use crate::cluster::clocks::sample::{ClockSample, STEP_MS};
use crate::cluster::clocks::{clock_at, clock_at_time_zero};
use crate::cluster::layouts::LayoutView;
use crate::small_map::SmallMap;
use crate::time::Time;

/// Identifies a peer while it stays in the layouts. It is never stored, sent or reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MachineId(u64);

/// What this node knows about a peer's clock.
#[derive(Debug, Default)]
pub(super) struct PeerClock {
    /// The origin according to the peer's last commit report. The report's delay is unknown, so
    /// this reveals only large skew.
    reported_ms: Option<i64>,
    /// Whether that report arrived after the local clock last jumped. An earlier report may come
    /// from a clock that has been corrected since, so it confirms nothing.
    is_fresh: bool,
    /// Whether the peer reports that a majority contradicts its clock.
    pub(super) is_outvoted: bool,
    /// The origin according to the peer's replies, bounded by their round trips.
    pub(super) sample: Option<ClockSample>,
}

/// The clocks of all machines in the live layouts, without nodes that were declared dead. The
/// decisions only read it.
#[derive(Debug, Default)]
pub(crate) struct ClockTable {
    /// The skew above which two clocks contradict each other.
    pub(super) skew_max_ms: u64,
    /// The origin of the local clock, once the driver has reported it.
    pub(super) own_ms: Option<i64>,
    /// `own_ms` as of the last step, or else of the first reading.
    own_at_step_ms: Option<i64>,
    stepped_at: Time,
    /// Whether no sample has been taken since the last step.
    pub(super) is_unconfirmed: bool,
    pub(super) peers: BTreeMap<MachineId, PeerClock>,
    by_name: BTreeMap<String, MachineId>,
    by_node: SmallMap<NodeId, MachineId>,
    last_id: u64,
    /// Whether the oldest live layout has no other machine. Others may be joining.
    pub(super) is_only_machine: bool,
}

impl ClockTable {
    pub(crate) fn new(skew_max: Duration) -> Self {
        ClockTable {
            skew_max_ms: skew_max.as_millis() as u64,
            ..ClockTable::default()
        }
    }

    /// Adds a row for each new peer, and removes the rows of machines that have left the layouts.
    pub(crate) fn set_layouts(&mut self, layouts: &LayoutView, me: NodeId) {
        let machine_of = |node| layouts.node(node).map(NodeSpec::machine_name);
        let own = machine_of(me);
        let mut previous = std::mem::take(&mut self.by_name);
        self.by_node.clear();
        for node in layouts.nodes() {
            let Some(name) = machine_of(node).filter(|name| Some(*name) != own) else {
                continue;
            };
            let machine = self.by_name.entry(name.to_owned()).or_insert_with(|| {
                previous.remove(name).unwrap_or_else(|| {
                    self.last_id += 1;
                    MachineId(self.last_id)
                })
            });
            self.by_node.insert(node, *machine);
            self.peers.entry(*machine).or_default();
        }
        for machine in previous.values() {
            self.peers.remove(machine);
        }
        let members = layouts.current().nodes();
        self.is_only_machine = members.iter().all(|n| !self.by_node.contains_key(&n.id));
    }

    /// Records the driver's wall-clock time, in milliseconds since the Unix epoch (0 if unknown).
    /// Returns whether the clock has stepped, in which case the caller must request new samples.
    pub(crate) fn record_local(&mut self, now: Time, clock_ms: u64) -> bool {
        if clock_ms == 0 {
            return false;
        }
        let own_ms = clock_at_time_zero(now, clock_ms);
        if let Some(before_ms) = self.own_ms.replace(own_ms)
            && self.is_large(own_ms - before_ms)
        {
            for peer in self.peers.values_mut() {
                peer.is_fresh = false;
            }
        }
        if own_ms.abs_diff(*self.own_at_step_ms.get_or_insert(own_ms)) < STEP_MS {
            return false;
        }
        self.own_at_step_ms = Some(own_ms);
        self.stepped_at = now;
        self.is_unconfirmed = true;
        true
    }

    /// Records a peer's commit report. Returns whether its time suggests that the peer's clock has
    /// stepped since its sample.
    pub(crate) fn record_report(
        &mut self,
        from: MachineId,
        now: Time,
        clock_ms: u64,
        is_outvoted: bool,
    ) -> bool {
        let peer = self.peers.get_mut(&from).expect("each peer has a row");
        if clock_ms > 0 {
            peer.reported_ms = Some(clock_at_time_zero(now, clock_ms));
            peer.is_fresh = true;
        }
        peer.is_outvoted = is_outvoted;
        let reported = ClockSample::new(clock_ms, now, now);
        !self.is_unconfirmed && peer.sample.is_some_and(|it| it.refine(reported).is_none())
    }

    /// Records the time in a peer's reply to the request of `requested_at`.
    pub(crate) fn record_reply(
        &mut self,
        from: MachineId,
        requested_at: Time,
        now: Time,
        clock_ms: u64,
    ) {
        if requested_at < self.stepped_at {
            return;
        }
        let sample = ClockSample::new(clock_ms, requested_at, now);
        let refined = self.peers[&from].sample.and_then(|it| it.refine(sample));
        if std::mem::take(&mut self.is_unconfirmed) && refined.is_none() {
            for peer in self.peers.values_mut() {
                peer.sample = None;
            }
        }
        let peer = self.peers.get_mut(&from).expect("each peer has a row");
        peer.sample = Some(refined.unwrap_or(sample));
    }

    /// The machine for which a node votes. `None` for a node on this machine, or in no layout.
    pub(crate) fn machine_of(&self, node: NodeId) -> Option<MachineId> {
        self.by_node.get(&node).copied()
    }

    /// The machines for which these nodes vote.
    pub(crate) fn machines_of(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> BTreeSet<MachineId> {
        nodes
            .into_iter()
            .filter_map(|node| self.machine_of(node))
            .collect()
    }

    /// The nodes of these machines.
    pub(crate) fn nodes_of(&self, machines: &BTreeSet<MachineId>) -> BTreeSet<NodeId> {
        self.by_node
            .iter()
            .filter(|(_, machine)| machines.contains(machine))
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns the uncorrected local wall-clock time to report to peers, or 0 if it is unknown.
    pub(crate) fn local_time_ms(&self, now: Time) -> u64 {
        self.own_ms.map_or(0, |own_ms| clock_at(now, own_ms))
    }

    /// When the local clock last stepped.
    pub(crate) fn stepped_at(&self) -> Time {
        self.stepped_at
    }

    /// Returns how far each sampled clock is ahead of a clock with this origin.
    pub(super) fn sample_offsets_ms(&self, origin_ms: i64) -> impl Iterator<Item = i64> {
        self.peers
            .values()
            .filter_map(|peer| peer.sample)
            .map(move |sample| sample.offset_ms(origin_ms))
    }

    pub(crate) fn has_report(&self, peer: MachineId) -> bool {
        self.peers[&peer].reported_ms.is_some()
    }

    /// Returns how far the local clock is ahead of a peer's reported one, if both are known.
    pub(super) fn skew_ms(&self, peer: MachineId) -> Option<i64> {
        Some(self.own_ms? - self.peers[&peer].reported_ms?)
    }

    /// Whether two clocks with this difference contradict each other.
    pub(super) fn is_large(&self, skew_ms: i64) -> bool {
        skew_ms.unsigned_abs() > self.skew_max_ms
    }

    /// Whether a peer has reported a time that does not contradict the local clock.
    pub(super) fn agrees_with(&self, peer: MachineId) -> bool {
        self.skew_ms(peer).is_some_and(|ms| !self.is_large(ms))
    }

    /// Whether the local clock agrees with most machines of the cluster, counting machines that are
    /// down. The `Synchronized` state does not imply this: just after startup the node knows few
    /// clocks, and its own may be their median even though it is wrong.
    pub(super) fn has_majority(&self) -> bool {
        let agreeing = self
            .peers
            .iter()
            .filter(|(id, peer)| peer.is_fresh && self.agrees_with(**id))
            .count();
        2 * (1 + agreeing) > 1 + self.peers.len()
    }
}

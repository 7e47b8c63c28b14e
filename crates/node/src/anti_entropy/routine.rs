//! Routine anti-entropy: the periodic comparison of replicas that are not known to lack data.
//!
//! Two replicas take their roots at different moments, so writes in flight make equal replicas look
//! different. An exchange would only chase these writes. So the roots of a routine pair are
//! compared again, and the pair exchanges only if its difference persists.
//!
//! *Invariant:* a pair stops being routine when it is scheduled for any other reason. So neither
//! these comparisons nor an overloaded node delay work that restores redundancy.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::time::Time;

/// The pause between two comparisons of a pair. Most writes in flight arrive within it.
const PAUSE: Duration = Duration::from_millis(500);
/// A pair exchanges after this many comparisons in a row that differ, because writes in flight may
/// hide a lasting difference.
const COMPARISONS_MAX: u32 = 16;

pub(crate) type VnodePeer = (VnodeId, NodeId);

/// The routine pairs, from their first comparison until they are found equal.
#[derive(Debug, Default)]
pub(crate) struct RecheckSchedule {
    pairs: BTreeMap<VnodePeer, RecheckState>,
    /// When the waiting pairs are compared again.
    next_at: Option<Time>,
}

#[derive(Debug, Default)]
struct RecheckState {
    count: u32,
    /// The difference of the last roots. Roots are sums, so a write that both sides have does not
    /// change it.
    difference: Option<u128>,
    /// An earlier comparison does not count.
    counts_from: Time,
    is_waiting: bool,
}

impl RecheckSchedule {
    pub(crate) fn insert(&mut self, pair: VnodePeer) {
        self.pairs.entry(pair).or_default();
    }

    pub(crate) fn contains(&self, pair: VnodePeer) -> bool {
        self.pairs.contains_key(&pair)
    }

    pub(crate) fn remove(&mut self, pair: VnodePeer) {
        self.pairs.remove(&pair);
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(VnodePeer) -> bool) {
        self.pairs.retain(|pair, _| is_kept(*pair));
    }

    /// Records that the roots of a pair differ. Returns whether it is compared again before it
    /// exchanges.
    pub(crate) fn schedules_recheck(
        &mut self,
        now: Time,
        pair: VnodePeer,
        difference: u128,
    ) -> bool {
        let Some(so_far) = self.pairs.get_mut(&pair) else {
            return false;
        };
        so_far.is_waiting = true;
        if now >= so_far.counts_from {
            (so_far.count, so_far.counts_from) = (so_far.count + 1, now.after(PAUSE));
            let has_changed = so_far.difference.replace(difference) != Some(difference);
            so_far.is_waiting = has_changed && so_far.count < COMPARISONS_MAX;
        }
        if so_far.is_waiting {
            self.next_at.get_or_insert(now.after(PAUSE));
        }
        so_far.is_waiting
    }

    pub(crate) fn next_at(&self) -> Option<Time> {
        self.next_at
    }

    /// Takes the pairs whose next comparison is due.
    pub(crate) fn take_due(&mut self, now: Time) -> Vec<VnodePeer> {
        if self.next_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let pairs = self.pairs.iter_mut();
        let due =
            pairs.filter_map(|(pair, of)| std::mem::take(&mut of.is_waiting).then_some(*pair));
        due.collect()
    }
}

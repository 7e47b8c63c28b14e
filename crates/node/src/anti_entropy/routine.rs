//! Routine anti-entropy: the periodic comparison of replicas that are not known to lack data.
//!
//! Two replicas read their roots at different moments, so in-flight writes make equal replicas look
//! different, and an exchange would only resend those writes. The roots of a routine pair are
//! therefore rechecked, and the pair exchanges only if the difference persists.
//!
//! *Invariant:* a pair stops being routine when it is scheduled for any other reason, so neither
//! rechecks nor an overloaded node delay work that restores redundancy.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::time::Time;

/// The delay between two comparisons of a pair. Most in-flight writes arrive within it.
const PAUSE: Duration = Duration::from_millis(500);
/// A pair exchanges after this many consecutive mismatches, because in-flight writes may mask a
/// persistent difference.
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
    /// The difference between the two root hashes at the last comparison. Root hashes are sums, so
    /// a write that both replicas have does not change the difference.
    difference: Option<u128>,
    /// A mismatch before this time does not count towards `COMPARISONS_MAX`.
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

    /// Records that a pair's roots differ. Returns whether a recheck was scheduled instead of an
    /// exchange.
    pub(crate) fn try_schedule_recheck(
        &mut self,
        now: Time,
        pair: VnodePeer,
        difference: u128,
    ) -> bool {
        let Some(state) = self.pairs.get_mut(&pair) else {
            return false;
        };
        state.is_waiting = true;
        if now >= state.counts_from {
            state.count += 1;
            state.counts_from = now.after(PAUSE);
            let has_changed = state.difference.replace(difference) != Some(difference);
            state.is_waiting = has_changed && state.count < COMPARISONS_MAX;
        }
        if state.is_waiting {
            self.next_at.get_or_insert(now.after(PAUSE));
        }
        state.is_waiting
    }

    pub(crate) fn next_at(&self) -> Option<Time> {
        self.next_at
    }

    /// Takes the pairs whose next comparison is due.
    pub(crate) fn take_due(&mut self, now: Time) -> Vec<VnodePeer> {
        if self.next_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        self.pairs
            .iter_mut()
            .filter_map(|(pair, state)| std::mem::take(&mut state.is_waiting).then_some(*pair))
            .collect()
    }
}

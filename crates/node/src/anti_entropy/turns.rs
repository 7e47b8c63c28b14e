//! Admission of bulk transfers within a region. Only a few exchanges per peer may hold a *turn*,
//! which lasts while they list, transfer and merge one batch of keys or one page of a stream.
//! Streams and other exchanges have separate turns, so that neither can starve the other.
//!
//! Round trips within a region are short, so more concurrency adds no throughput. Instead, it
//! evicts rows between their prefetch and their use, and interleaves the sorted writes of many
//! streams. It also lets key lists go stale while another replica's exchange transfers these keys.
//!
//! An exchange needs no turn if it has few differences, is on demand, or is with another region.

use quorate_merkle::Range;
use quorate_protocol::{MAINTENANCE_KEYS_MAX, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase, Turn};
use crate::context::NodeContext;
use crate::replica::units::SEEK_UNITS;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of turns per [`TurnPool`]. More than one keeps both nodes busy.
const TURNS_MAX: usize = 3;

/// The exchanges that compete for the same turns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TurnPool {
    peer: NodeId,
    is_stream: bool,
}

/// The order in which waiting exchanges get their turns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TurnPriority {
    /// Exchanges are served round-robin, so that a short one does not wait for a long one to end.
    WaitingSince(Time),
    /// Streams are served in storage order, so that the first ones end before others begin.
    Stream(VnodeId),
}

impl Exchange {
    /// Whether the next step is part of a bulk transfer, for which the exchange has no turn. A
    /// transfer counts as bulk if its seeks alone take more than a time slice.
    pub(super) fn needs_turn(&self, cx: &NodeContext) -> bool {
        let is_bulk = match &self.stream {
            Some(stream) => stream.next.is_some(),
            None => {
                self.ranges.len() * SEEK_UNITS > cx.config.limits.slice_units
                    || self.keys.len() >= MAINTENANCE_KEYS_MAX
            }
        };
        is_bulk && self.turn != Turn::Held && !self.demanded && cx.is_in_own_region(self.peer)
    }

    pub(super) fn wait_for_turn(&mut self, now: Time) {
        // The first turn compares the ranges again, because another exchange may transfer them
        // meanwhile. Later turns do not, or concurrent writes could keep the exchange from ending.
        if self.turn == Turn::NeverHeld && !self.ranges.is_empty() {
            self.ranges = vec![Range::ALL];
        }
        self.step = ExchangePhase::AwaitsTurn { since: now };
    }

    pub(super) fn end_turn(&mut self) {
        if self.turn == Turn::Held {
            self.turn = Turn::Ended;
        }
    }

    fn turn_pool(&self) -> TurnPool {
        TurnPool {
            peer: self.peer,
            is_stream: self.stream.is_some(),
        }
    }

    /// Returns `None` if the exchange is not waiting for a turn.
    fn turn_priority(&self) -> Option<TurnPriority> {
        let ExchangePhase::AwaitsTurn { since } = self.step else {
            return None;
        };
        Some(match self.stream {
            Some(_) => TurnPriority::Stream(self.vnode),
            None => TurnPriority::WaitingSince(since),
        })
    }
}

impl AntiEntropy {
    /// Returns the waiting exchange that gets the next turn, if one is free.
    pub(super) fn next_awaiting_turn(&self) -> Option<&Exchange> {
        let mut held: SmallMap<TurnPool, usize> = SmallMap::new();
        for exchange in self.in_progress.values() {
            if exchange.turn == Turn::Held {
                *held.entry(exchange.turn_pool()).or_default() += 1;
            }
        }
        self.in_progress
            .values()
            .filter_map(|exchange| Some((exchange.turn_priority()?, exchange)))
            .filter(|(_, exchange)| {
                held.get(&exchange.turn_pool())
                    .is_none_or(|count| *count < TURNS_MAX)
            })
            .min_by_key(|(priority, _)| *priority)
            .map(|(_, exchange)| exchange)
    }
}

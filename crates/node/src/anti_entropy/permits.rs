//! Concurrency limit for bulk transfers within a region. An exchange holds a permit while it lists,
//! transfers and merges one batch of keys, or one page of a stream. Each peer has one pool of
//! permits for streams and one for other exchanges, so that neither kind can starve the other.
//!
//! More transfers than the link needs evict rows between their prefetch and their use, and
//! interleave the sorted writes of many streams. They also let key lists go stale while another
//! replica's exchange transfers these keys.
//!
//! An exchange needs no permit if it has few differences, is on demand, or is with another region.

use std::time::Duration;

use quorate_merkle::Range;
use quorate_protocol::{MAINTENANCE_KEYS_MAX, VnodeId};
use quorate_ring::NodeId;

use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::exchange::{Exchange, ExchangePhase, Permit};
use crate::context::NodeContext;
use crate::replica::units::SEEK_UNITS;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The size of a [`PermitPool`] on a link without delay. More than one keeps both nodes busy.
const PERMITS_MIN: usize = 3;

/// Each multiple of this duration in the round-trip time adds one permit, so that the transfers
/// fill the link. A node takes about this long to merge a page.
const ROUND_TRIP_PER_PERMIT: Duration = Duration::from_millis(4);

/// The exchanges that compete for the same permits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PermitPool {
    peer: NodeId,
    is_stream: bool,
}

impl PermitPool {
    fn size(self, cx: &NodeContext) -> usize {
        let link = cx.host_stats.links.get(&self.peer);
        let round_trip = link.map_or(Duration::ZERO, |link| link.round_trip_min);
        PERMITS_MIN + (round_trip.as_micros() / ROUND_TRIP_PER_PERMIT.as_micros()) as usize
    }
}

/// The order in which waiting exchanges get their permits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PermitPriority {
    /// Exchanges are served round-robin, so that a short one does not wait for a long one to end.
    WaitingSince(Time),
    /// Streams are served in storage order, so that the first ones end before others begin.
    Stream(VnodeId),
}

impl Exchange {
    /// Whether the next step is part of a bulk transfer, for which the exchange has no permit. A
    /// transfer counts as bulk if its seeks alone take more than a time slice.
    pub(super) fn needs_permit(&self, cx: &NodeContext) -> bool {
        let is_bulk = match &self.stream {
            Some(stream) => stream.next.is_some(),
            None => {
                self.ranges.len() * SEEK_UNITS > cx.config.limits.slice_units
                    || self.keys.len() >= MAINTENANCE_KEYS_MAX
            }
        };
        is_bulk && self.permit != Permit::Held && !self.demanded && cx.is_in_own_region(self.peer)
    }

    pub(super) fn wait_for_permit(&mut self, now: Time) {
        // After the first wait, compare the ranges again, because another exchange may transfer
        // them meanwhile. Doing so after every wait would let concurrent writes prolong the
        // exchange indefinitely.
        if self.permit == Permit::NeverHeld && !self.ranges.is_empty() {
            self.ranges = vec![Range::ALL];
        }
        self.step = ExchangePhase::AwaitsPermit { since: now };
    }

    pub(super) fn release_permit(&mut self) {
        if self.permit == Permit::Held {
            self.permit = Permit::Released;
        }
    }

    fn permit_pool(&self) -> PermitPool {
        PermitPool {
            peer: self.peer,
            is_stream: self.stream.is_some(),
        }
    }

    /// Returns `None` if the exchange is not waiting for a permit.
    fn permit_priority(&self) -> Option<PermitPriority> {
        let ExchangePhase::AwaitsPermit { since } = self.step else {
            return None;
        };
        Some(match self.stream {
            Some(_) => PermitPriority::Stream(self.vnode),
            None => PermitPriority::WaitingSince(since),
        })
    }
}

impl AntiEntropy {
    /// Returns the waiting exchange that gets the next permit, if one is free.
    pub(super) fn next_awaiting_permit(&self, cx: &NodeContext) -> Option<&Exchange> {
        let mut held: SmallMap<PermitPool, usize> = SmallMap::new();
        for exchange in self.in_progress.values() {
            if exchange.permit == Permit::Held {
                *held.entry(exchange.permit_pool()).or_default() += 1;
            }
        }
        self.in_progress
            .values()
            .filter_map(|exchange| Some((exchange.permit_priority()?, exchange)))
            .filter(|(_, exchange)| {
                let pool = exchange.permit_pool();
                held.get(&pool).is_none_or(|count| *count < pool.size(cx))
            })
            .min_by_key(|(priority, _)| *priority)
            .map(|(_, exchange)| exchange)
    }
}

//! Session guarantees for reads. The result contains every value that the session has already seen,
//! unless it was deleted since.
//!
//! The read tells the replicas which values the session has seen. Each replica reports which of
//! these values it once had and lacks now. If the replies of the quorum do not account for all
//! values, the read asks the other replicas, and then the fallbacks.

use super::{Ask, Heard, ReadState};
use quorate_causal::DotSet;
use quorate_ring::NodeId;

use crate::cluster::quorum::QuorumState;
use crate::replica::session::{Session, live_dots};
use crate::time::Time;

/// What the session has seen, and what the replicas have reported about it.
#[derive(Debug, Default)]
pub(super) struct Guarantees {
    /// The dots that the session has read or written.
    seen: DotSet,
    /// Replicas that do not count for the quorum of the read, such as those in other regions if the
    /// quorum is local.
    elsewhere: Vec<NodeId>,
    /// Whether further replicas were asked because of the session.
    asked: bool,
}

impl Guarantees {
    pub(super) fn new(session: Option<&Session>, elsewhere: Vec<NodeId>) -> Self {
        Guarantees {
            seen: session.map_or_else(DotSet::new, |session| session.shown.clone()),
            elsewhere,
            asked: false,
        }
    }
}

impl ReadState {
    /// The dots that the session has seen and that no reply accounts for. A reply accounts for a
    /// dot if it shows the value or has its tombstone.
    fn unaccounted(&self) -> DotSet {
        if self.guarantees.seen.is_empty() {
            return DotSet::new();
        }
        // A replica that lacks one of the values sends its record, even if it was asked for a
        // digest. So if all replies agree and one of them is a digest, nothing is missing. If they
        // differ, a digest proves nothing.
        let digests = || self.heard.values().any(|h| matches!(h, Heard::Digest(_)));
        if digests() && self.agreed() {
            return DotSet::new();
        }
        let mut unaccounted = self.guarantees.seen.clone();
        for (node, record) in self.records() {
            let shown = self.used_part(node, record);
            unaccounted.subtract(shown.tombstones());
            unaccounted.subtract(&live_dots(&shown));
        }
        // If a primary once had a value and lacks it now, there are two possible reasons. The value
        // was deleted and its tombstone purged, or this primary has lost it. So the value counts as
        // deleted only if a majority of the primaries has replied, or if no other replica can be
        // asked.
        let primaries = self.primary_records();
        let primaries: Vec<NodeId> = primaries.map(|(node, _)| node).collect();
        let placement = &self.target.policy.placement;
        let all = placement.readers(self.target.vnode.partition).len();
        if primaries.len() > all / 2 || (self.guarantees.asked && !self.is_waiting()) {
            let reports = primaries.iter().map(|node| {
                let report = self.removed.get(node);
                report.cloned().unwrap_or_default()
            });
            // A tombstone is not purged before every replica has seen the delete (rule R15). So if
            // one of these replicas never had the value, the value was not deleted, and a replica
            // that has not replied may still have it. If all replicas have replied, one report is
            // enough, because no other replica can be asked.
            let deleted = match primaries.len() < all {
                true => reports.reduce(|one, other| one.intersection(&other)),
                false => reports.reduce(|mut one, other| {
                    one.join(&other);
                    one
                }),
            };
            unaccounted.subtract(&deleted.unwrap_or_default());
        }
        unaccounted
    }

    /// Returns which further replicas to ask for the missing values. Asks none until the quorum has
    /// replied.
    pub(super) fn ask_for_session(&mut self, now: Time) -> Vec<Ask> {
        if self.reply_state() != QuorumState::Reached || self.unaccounted().is_empty() {
            return Vec::new();
        }
        self.guarantees.asked = true;
        let mut asks = self.escalate(now);
        for node in std::mem::take(&mut self.guarantees.elsewhere) {
            asks.push(self.ask(now, node, false));
        }
        // Fallbacks come last, because their hints contain only writes that some replica has
        // missed.
        if asks.is_empty()
            && !self.is_waiting()
            && let Some(place) = self.primaries.first().copied()
        {
            let rest = self.reachable_fallbacks.iter().copied();
            let rest: Vec<_> = rest.filter(|f| !self.fallbacks.has(f.node)).collect();
            for fallback in rest {
                self.fallbacks.add(fallback, place);
                asks.push(Ask {
                    in_place_of: Some(place.node),
                    ..self.ask(now, fallback.node, false)
                });
            }
        }
        asks
    }

    /// Whether the read asked more replicas than it needed, because of its client's session.
    pub(crate) fn asked_for_session(&self) -> bool {
        self.guarantees.asked
    }

    fn is_waiting(&self) -> bool {
        self.asked.keys().any(|node| self.awaits(*node))
    }

    /// Whether the session guarantees are met, for a read whose quorum has replied.
    pub(super) fn session_state(&self) -> QuorumState {
        match (self.unaccounted().is_empty(), self.is_waiting()) {
            (true, _) => QuorumState::Reached,
            (false, true) => QuorumState::Pending,
            (false, false) => QuorumState::Unreachable,
        }
    }

    /// Whether the read fails only because it lacks values that its client's session has seen.
    pub(super) fn fails_session(&self) -> bool {
        self.reply_state() == QuorumState::Reached && !self.unaccounted().is_empty()
    }
}

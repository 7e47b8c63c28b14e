//! Session guarantees for reads. The result contains every value that the session has already seen,
//! unless it was deleted since.
//!
//! Each query carries the values that the session has seen, and the replica reports which of them
//! it no longer stores. If the quorum's replies do not account for all values, or have an older
//! expiry time than the session has seen, the read escalates to the remaining replicas and then to
//! the fallbacks.
//!
//! If the session cannot tell whether it has seen a later state (`replica::session`), the read
//! needs the replies of all primaries.

use super::{ReadReply, ReadState, ReplicaQuery};
use quorate_causal::{DotSet, Record};
use quorate_ring::NodeId;

use crate::cluster::quorum::{QuorumState, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::replica::session::{Session, live_dots, tracked_dots};
use crate::time::Time;

/// The session history, and the replicas' reports about it.
#[derive(Debug, Default)]
pub(super) struct SessionGuarantees {
    /// Replicas that do not count for the quorum of the read, such as those in other regions if the
    /// quorum is local.
    elsewhere: Vec<NodeId>,
    /// The fallbacks whose hints a truncated session needs.
    hint_holders: Vec<ReplicaNode>,
    /// Whether further replicas were queried because of the session.
    has_escalated: bool,
}

impl SessionGuarantees {
    pub(super) fn new(
        target: &KeyTarget,
        session: Option<&Session>,
        elsewhere: Vec<NodeId>,
    ) -> Self {
        let truncated = session.filter(|session| session.is_truncated());
        let holders = truncated.iter().flat_map(|session| session.hint_holders());
        let placement = &target.policy.placement;
        SessionGuarantees {
            hint_holders: holders
                .filter_map(|node| placement.as_fallback(target.vnode, *node))
                .collect(),
            elsewhere,
            has_escalated: false,
        }
    }
}

impl ReadState {
    /// Whether the replies so far may show an older state than the session has seen.
    fn is_behind_session(&self) -> bool {
        let Some(session) = &self.requirements.session else {
            return false;
        };
        self.awaits_hint_holders()
            || (session.needs_primary() && !self.has_primary())
            || !self.unaccounted(session).is_empty()
            || (session.is_ambiguous_about(|| tracked_dots(&self.outcome().record))
                && !self.have_all_primaries_replied())
    }

    fn have_all_primaries_replied(&self) -> bool {
        let has_replied = |node: NodeId| match self.replies.get(&node) {
            Some(ReadReply::Record(_)) => true,
            Some(ReadReply::Digest(_)) => self.agreed(),
            Some(ReadReply::Lost) | None => false,
        };
        let placement = &self.target.policy.placement;
        let mut primaries = placement.readers(self.target.vnode.partition).iter();
        primaries.all(|replica| has_replied(replica.node))
    }

    /// The dots that the session has seen and that no reply accounts for. A reply accounts for a
    /// dot if it has its tombstone, or shows the value with an expiry time that is not outdated.
    fn unaccounted(&self, session: &Session) -> DotSet {
        if session.shown.is_empty() {
            return DotSet::new();
        }
        // A replica that lacks one of the values sends its record, even if it was queried for a
        // digest, so if all replies agree and one of them is a digest, no value is missing. If they
        // differ, a digest proves nothing.
        let has_digest = self
            .replies
            .values()
            .any(|h| matches!(h, ReadReply::Digest(_)));
        if has_digest && self.agreed() {
            let record = self.records().find(|(_, record)| !record.is_empty());
            return record.map_or_else(DotSet::new, |(_, record)| session.outdated_in(record));
        }
        let mut unaccounted = session.shown.clone();
        for (node, record) in self.records() {
            let shown = self.used_part(node, record);
            let mut current = live_dots(&shown);
            current.subtract(&session.outdated_in(&shown));
            unaccounted.subtract(shown.tombstones());
            unaccounted.subtract(&current);
        }
        // A primary that no longer stores a value has either purged its tombstone after a delete,
        // or lost it. The value therefore counts as deleted only once a majority of the primaries
        // has replied, or no other replica is available.
        let primaries = self.primary_records();
        let primaries: Vec<NodeId> = primaries.map(|(node, _)| node).collect();
        let placement = &self.target.policy.placement;
        let all = placement.readers(self.target.vnode.partition).len();
        if primaries.len() > all / 2 || (self.guarantees.has_escalated && !self.is_waiting()) {
            let reports = primaries.iter().map(|node| {
                let report = self.removed.get(node);
                report.cloned().unwrap_or_default()
            });
            // A tombstone is not purged before every replica has seen the delete (rule R15), so if
            // one of these replicas never had the value, the value was not deleted, and a replica
            // that has not replied may still have it. If all replicas have replied, one report is
            // enough, because no other replica can be queried.
            let deleted = if primaries.len() < all {
                reports.reduce(|one, other| one.intersection(&other))
            } else {
                reports.reduce(|mut one, other| {
                    one.join(&other);
                    one
                })
            };
            // The read shows a value that any reply has, even with an outdated expiry time.
            let mut deleted = deleted.unwrap_or_default();
            for (_, record) in self.primary_records() {
                deleted.subtract(&live_dots(record));
            }
            unaccounted.subtract(&deleted);
        }
        unaccounted
    }

    /// Returns further replicas to query for the missing values, once the quorum has replied.
    pub(super) fn query_for_session(&mut self, now: Time) -> Vec<ReplicaQuery> {
        if self.reply_state() != QuorumState::Reached || !self.is_behind_session() {
            return Vec::new();
        }
        self.guarantees.has_escalated = true;
        let mut queries = self.escalate(now);
        for node in std::mem::take(&mut self.guarantees.elsewhere) {
            queries.push(self.query(now, node, false));
        }
        let is_missing = |session: &Session| !self.unaccounted(session).is_empty();
        // Fallbacks come last, because their hints contain only writes that some replica has
        // missed.
        if queries.is_empty()
            && !self.is_waiting()
            && self.requirements.session.as_deref().is_some_and(is_missing)
            && let Some(place) = self.primaries.first().copied()
        {
            let rest = self.reachable_fallbacks.iter().copied();
            let rest: Vec<_> = rest.filter(|f| !self.fallbacks.has(f.node)).collect();
            for fallback in rest {
                queries.push(self.query_in_place_of(now, fallback, place));
            }
        }
        queries
    }

    /// Whether hints that the session needs are outstanding. Primaries are queried only afterwards,
    /// because a hint could be handed off between the two replies.
    pub(super) fn awaits_hint_holders(&self) -> bool {
        let has_replied = |node| matches!(self.replies.get(&node), Some(ReadReply::Record(_)));
        !self
            .guarantees
            .hint_holders
            .iter()
            .all(|holder| has_replied(holder.node))
    }

    /// Queries the fallbacks whose hints the session needs, unless that was done before.
    pub(super) fn query_hint_holders(&mut self, now: Time) -> Vec<ReplicaQuery> {
        let placement = &self.target.policy.placement;
        let Some(place) = placement
            .readers(self.target.vnode.partition)
            .first()
            .copied()
        else {
            return Vec::new();
        };
        let mut holders = self.guarantees.hint_holders.clone();
        holders.retain(|holder| !self.attempts.contains_key(&holder.node));
        holders
            .into_iter()
            .map(|holder| self.query_in_place_of(now, holder, place))
            .collect()
    }

    /// The fallbacks that have returned hints.
    pub(crate) fn hint_holders(&self) -> impl Iterator<Item = NodeId> {
        let hints = self.records().filter(|(node, _)| self.fallbacks.has(*node));
        hints
            .filter(|(_, hint)| !hint.is_empty())
            .map(|(node, _)| node)
    }

    pub(super) fn has_truncated_session(&self) -> bool {
        self.requirements
            .session
            .as_deref()
            .is_some_and(Session::is_truncated)
    }

    /// The session after this read has returned `record` at the time `now_ms`.
    pub(crate) fn session_after(&self, session: &Session, record: &Record, now_ms: u64) -> Session {
        let rules = self.target.policy.rules();
        let mut primaries = self.primary_records();
        if session.is_truncated()
            && !self
                .replies
                .values()
                .any(|replies| matches!(replies, ReadReply::Digest(_)))
            && primaries.all(|(_, theirs)| theirs == record)
        {
            return session.converged(rules, record, now_ms);
        }
        let mut session = session.clone();
        session.note_hints_on(self.hint_holders());
        session.read(rules, record, now_ms)
    }

    /// Whether the read queried more replicas than it needed, because of its client's session.
    pub(crate) fn escalated_for_session(&self) -> bool {
        self.guarantees.has_escalated
    }

    fn is_waiting(&self) -> bool {
        self.attempts.keys().any(|node| self.awaits(*node))
    }

    /// Whether the session guarantees are met, for a read whose quorum has replied.
    pub(super) fn session_state(&self) -> QuorumState {
        match (!self.is_behind_session(), self.is_waiting()) {
            (true, _) => QuorumState::Reached,
            (false, true) => QuorumState::Pending,
            (false, false) => QuorumState::Unreachable,
        }
    }

    /// Whether the read fails only because it lacks values that its client's session has seen.
    pub(super) fn fails_session(&self) -> bool {
        self.awaits_hint_holders()
            || (self.reply_state() == QuorumState::Reached && self.is_behind_session())
    }
}

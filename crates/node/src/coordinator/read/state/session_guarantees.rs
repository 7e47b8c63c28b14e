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

use crate::cluster::quorum::{PerReplica, QuorumState, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::replica::session::{Session, live_dots, tracked_dots};
use crate::time::Time;

/// The session history, and the replicas' reports about it.
#[derive(Debug, Default)]
pub(super) struct SessionGuarantees {
    /// Replicas that do not count towards the read's quorum, such as those in other regions with a
    /// local quorum.
    elsewhere: PerReplica<NodeId>,
    /// The fallbacks whose hints the read must fetch, because the session history was truncated.
    hint_holders: Vec<ReplicaNode>,
    /// Whether further replicas were queried because of the session.
    has_escalated: bool,
}

impl SessionGuarantees {
    pub(super) fn new(
        target: &KeyTarget,
        session: Option<&Session>,
        elsewhere: PerReplica<NodeId>,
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
    /// Whether the replies so far may reflect an older state than the session has seen.
    fn is_behind_session(&self) -> bool {
        let Some(session) = &self.requirements.session else {
            return false;
        };
        self.awaits_hint_holders()
            || (session.needs_primary() && !self.has_primary())
            || !self.unaccounted_dots(session).is_empty()
            || (session.is_ambiguous_about(|| tracked_dots(&self.outcome().record))
                && !self.have_all_primaries_replied())
    }

    fn have_all_primaries_replied(&self) -> bool {
        let placement = &self.target.policy.placement;
        placement
            .readers(self.target.vnode.partition)
            .iter()
            .all(|replica| match self.slots.reply(replica.node) {
                Some(ReadReply::Record(_)) => true,
                Some(ReadReply::Digest(_)) => self.replies_agree(),
                Some(ReadReply::Lost) | None => false,
            })
    }

    /// Returns the dots that the session has seen but no reply accounts for. A reply accounts for a
    /// dot if it contains the tombstone, or the value with an up-to-date expiry time.
    fn unaccounted_dots(&self, session: &Session) -> DotSet {
        if session.shown.is_empty() {
            return DotSet::new();
        }
        // If all replies agree and one is a digest, no value is missing, because a replica that
        // lacks a session value always sends its full record. If the replies differ, a digest
        // proves nothing.
        if self.slots.has_digest_reply() && self.replies_agree() {
            let record = self.records().find(|(_, record)| !record.is_empty());
            return record.map_or_else(DotSet::new, |(_, record)| {
                session.values_with_stale_expiry(record)
            });
        }
        let mut unaccounted = session.shown.clone();
        for (node, record) in self.records() {
            let usable = self.without_stale_hints(node, record);
            let mut current = live_dots(&usable);
            current.subtract(&session.values_with_stale_expiry(&usable));
            unaccounted.subtract(usable.tombstones());
            unaccounted.subtract(&current);
        }
        // A primary that no longer stores a value has either purged its tombstone after a delete,
        // or lost it. The value therefore counts as deleted only once a majority of the primaries
        // has replied, or no other replica is available.
        let primaries: Vec<NodeId> = self.primary_records().map(|(node, _)| node).collect();
        let placement = &self.target.policy.placement;
        let replica_count = placement.readers(self.target.vnode.partition).len();
        if primaries.len() > replica_count / 2
            || (self.guarantees.has_escalated && !self.has_pending_replies())
        {
            let reports = primaries.iter().map(|node| {
                let slot = self.slots.get(*node);
                slot.map_or_else(DotSet::new, |slot| slot.removed.clone())
            });
            // While some primaries have not replied, a value counts as deleted only if every reply
            // reports it as removed. Tombstones are purged only after all replicas have seen the
            // delete (rule R15), so a replica that never had the value proves that it was not
            // deleted. Once all primaries have replied, one report suffices, because no replica is
            // left to query.
            let deleted = if primaries.len() < replica_count {
                reports.reduce(|one, other| one.intersection(&other))
            } else {
                reports.reduce(|mut one, other| {
                    one.join(&other);
                    one
                })
            };
            // A value that is live in any reply is not deleted, even if its expiry time is
            // outdated.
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
        if self.requirements.session.is_none()
            || self.reply_state() != QuorumState::Reached
            || !self.is_behind_session()
        {
            return Vec::new();
        }
        self.guarantees.has_escalated = true;
        let mut queries = self.escalate(now);
        for node in std::mem::take(&mut self.guarantees.elsewhere) {
            queries.push(self.query(now, node, false));
        }
        // Fallbacks come last, because their hints contain only writes that some replica has
        // missed.
        if queries.is_empty()
            && !self.has_pending_replies()
            && self
                .requirements
                .session
                .as_deref()
                .is_some_and(|session| !self.unaccounted_dots(session).is_empty())
            && let Some(primary) = self.primaries.first().copied()
        {
            let rest: Vec<_> = self
                .reachable_fallbacks
                .iter()
                .copied()
                .filter(|f| !self.fallbacks.contains(f.node))
                .collect();
            for fallback in rest {
                queries.push(self.query_fallback_for_primary(now, fallback, primary));
            }
        }
        queries
    }

    /// Whether hints that the session needs are outstanding. Primaries are queried only afterwards,
    /// because a hint could be handed off between the two replies.
    pub(super) fn awaits_hint_holders(&self) -> bool {
        !self
            .guarantees
            .hint_holders
            .iter()
            .all(|holder| matches!(self.slots.reply(holder.node), Some(ReadReply::Record(_))))
    }

    /// Queries the fallbacks whose hints the session needs, unless they were already queried.
    pub(super) fn query_hint_holders(&mut self, now: Time) -> Vec<ReplicaQuery> {
        let placement = &self.target.policy.placement;
        let Some(primary) = placement
            .readers(self.target.vnode.partition)
            .first()
            .copied()
        else {
            return Vec::new();
        };
        let mut holders = self.guarantees.hint_holders.clone();
        holders.retain(|holder| self.slots.attempt(holder.node).is_none());
        holders
            .into_iter()
            .map(|holder| self.query_fallback_for_primary(now, holder, primary))
            .collect()
    }

    /// The fallbacks that have returned hints.
    pub(crate) fn hint_holders(&self) -> impl Iterator<Item = NodeId> {
        let hints = self
            .records()
            .filter(|(node, _)| self.fallbacks.contains(*node));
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

    /// Returns the updated session history, given that this read returns `record` at `now_ms`.
    pub(crate) fn updated_session(
        &self,
        session: &Session,
        record: &Record,
        now_ms: u64,
    ) -> Session {
        let rules = self.target.policy.rules();
        let mut primaries = self.primary_records();
        if session.is_truncated()
            && !self.slots.has_digest_reply()
            && primaries.all(|(_, returned)| returned == record)
        {
            return session.after_converged_read(rules, record, now_ms);
        }
        let mut session = session.clone();
        session.add_hint_holders(self.hint_holders());
        session.read(rules, record, now_ms)
    }

    /// Whether the read queried more replicas than it needed, because of its client's session.
    pub(crate) fn escalated_for_session(&self) -> bool {
        self.guarantees.has_escalated
    }

    fn has_pending_replies(&self) -> bool {
        self.slots.iter().any(|(_, slot)| slot.is_awaited())
    }

    /// Whether the session guarantees are met, for a read whose quorum has replied.
    pub(super) fn session_state(&self) -> QuorumState {
        match (!self.is_behind_session(), self.has_pending_replies()) {
            (true, _) => QuorumState::Reached,
            (false, true) => QuorumState::Pending,
            (false, false) => QuorumState::Unreachable,
        }
    }

    /// Whether the read fails only because it lacks values that its client's session has seen.
    pub(super) fn fails_only_session_guarantees(&self) -> bool {
        self.awaits_hint_holders()
            || (self.reply_state() == QuorumState::Reached && self.is_behind_session())
    }
}

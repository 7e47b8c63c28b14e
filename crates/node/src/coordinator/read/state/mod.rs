//! The state machine of one quorum read: the requests for data and digests, and the replies.

mod hedge;
mod session_guarantees;
mod slots;
mod stale_hints;

use std::borrow::Cow;
use std::sync::Arc;

use quorate_causal::{Digest, DotSet, Record};
use quorate_crdt::{KeyCommand, compared_digest};
use quorate_protocol::{QuorumFailureCause, QuorumTimeout, Rejection, RequestId, Response};
use quorate_ring::NodeId;

use crate::cluster::fallbacks::{FallbackAssignments, choose_fallback};
use crate::cluster::quorum::{
    PerReplica, QuorumFailure, QuorumShortfall, QuorumState, ReplicaNode,
};
use crate::cluster::target::KeyTarget;
use crate::coordinator::Timer;
use crate::coordinator::requirements::ReadRequirements;
use crate::replica::read::LocalCopy;
use crate::replica::read::cached::SpeculativeReplies;
use crate::time::Time;

use slots::{ReadAttempt, ReadReply, ReadSlot, ReadSlots};

/// The purpose of a read.
#[derive(Clone, Debug)]
pub(crate) enum ReadPurpose {
    /// A client's get.
    Response,
    /// A client's get that returns the replies to these commands.
    Commands(Arc<[KeyCommand]>),
    /// The pre-read of this write. It requests full records, because the write must also store the
    /// tombstones that the read finds, and digests do not cover them.
    Write(RequestId),
    /// The read that checks the bounds of this write's counter increment. It needs only the value,
    /// so digests suffice.
    Bounds(RequestId),
    /// Like [`ReadPurpose::Write`], for a write that only needs to know whether the local replica
    /// is up to date. If a quorum has the digest of its cached record, the result may be empty.
    FreshnessCheck(RequestId),
    /// The read that looks for a first TTL that the local replica has missed. Replicas without a
    /// TTL send only their digests, which need not match. The result is then empty. Once a replica
    /// has sent a record, the read continues like any other.
    FirstTtl(RequestId),
}

impl ReadPurpose {
    /// The write that waits for the read.
    pub(crate) fn parent_write(&self) -> Option<RequestId> {
        match self {
            ReadPurpose::Write(write)
            | ReadPurpose::Bounds(write)
            | ReadPurpose::FreshnessCheck(write)
            | ReadPurpose::FirstTtl(write) => Some(*write),
            ReadPurpose::Response | ReadPurpose::Commands(_) => None,
        }
    }

    /// The size of the read's Redis commands, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            ReadPurpose::Commands(commands) => commands.iter().map(KeyCommand::encoded_len).sum(),
            ReadPurpose::Response
            | ReadPurpose::Write(_)
            | ReadPurpose::Bounds(_)
            | ReadPurpose::FreshnessCheck(_)
            | ReadPurpose::FirstTtl(_) => 0,
        }
    }
}

/// The sans-I/O state of one read. It consumes replies, and reports which replicas to query next
/// and whether the read is complete.
#[derive(Debug)]
pub(crate) struct ReadState {
    pub(crate) target: KeyTarget,
    pub(crate) purpose: ReadPurpose,
    pub(crate) requirements: ReadRequirements,
    /// The bucket's name, if a replica has reported that this generation of the bucket is outdated.
    pub(crate) dropped_bucket: Option<String>,
    /// The latest rejection from a replica.
    pub(crate) rejection: Option<Rejection>,
    /// Replies precomputed from the local record cache, so that the read needs only digests.
    /// Cleared as soon as a replica's digest differs.
    pub(crate) speculative: Option<SpeculativeReplies>,
    /// This node's own record. If set, replicas with an identical record do not send theirs.
    pub(crate) local_copy: Option<LocalCopy>,
    /// The replicas that were not queried yet, best first.
    candidates: PerReplica<NodeId>,
    /// All primaries, in preference list order.
    primaries: PerReplica<ReplicaNode>,
    /// The reachable fallbacks, in preference list order.
    reachable_fallbacks: Vec<ReplicaNode>,
    /// The fallbacks that were queried.
    fallbacks: FallbackAssignments,
    slots: ReadSlots,
    hedge: hedge::Hedge,
    /// The client's session history.
    guarantees: session_guarantees::SessionGuarantees,
    /// The pending hedge or escalation timer.
    pub(crate) timer: Option<(Time, Timer)>,
    /// The deadline for a lost replica to reconnect. Set once the read cannot succeed otherwise.
    pub(crate) reconnect_deadline: Option<Time>,
}

/// A query to send to a replica.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReplicaQuery {
    pub(crate) node: NodeId,
    pub(crate) digest_only: bool,
    /// For a fallback: the primary that it replaces.
    pub(crate) in_place_of: Option<NodeId>,
    /// The dots of all hints received so far. The replica reports which of them it once stored but
    /// no longer has.
    pub(crate) hinted_dots: DotSet,
    /// The number of repeated queries caused by hints. A repeated query gets its own message id, so
    /// that a late duplicate of an earlier reply is not mistaken for the new one.
    pub(crate) repeats: u32,
}

/// The result of a read: the merged record, and the repair for each replica.
#[derive(Debug)]
pub(crate) struct ReadResult<'a> {
    pub(crate) record: Cow<'a, Record>,
    pub(crate) repairs: Vec<(NodeId, Record)>,
}

impl ReadState {
    /// Creates a read that queries `candidates`, best first.
    pub(crate) fn new(
        target: KeyTarget,
        requirements: ReadRequirements,
        candidates: impl Iterator<Item = NodeId>,
        purpose: ReadPurpose,
    ) -> Self {
        // A local quorum neither queries replicas in other regions nor waits for them.
        let (candidates, elsewhere): (PerReplica<_>, _) = candidates.partition(|node| {
            requirements.r.counts_towards_quorum(*node)
                || requirements.pr.counts_towards_quorum(*node)
        });
        let session = requirements.session.as_deref();
        let guarantees = session_guarantees::SessionGuarantees::new(&target, session, elsewhere);
        ReadState {
            target,
            purpose,
            requirements,
            dropped_bucket: None,
            rejection: None,
            speculative: None,
            local_copy: None,
            candidates,
            primaries: PerReplica::new(),
            reachable_fallbacks: Vec::new(),
            fallbacks: FallbackAssignments::default(),
            slots: ReadSlots::default(),
            hedge: hedge::Hedge::default(),
            guarantees,
            timer: None,
            reconnect_deadline: None,
        }
    }

    /// Lets these reachable fallbacks replace primaries that do not respond.
    pub(crate) fn set_fallbacks(&mut self, primaries: &[ReplicaNode], fallbacks: Vec<ReplicaNode>) {
        self.primaries = PerReplica::from_slice(primaries);
        self.reachable_fallbacks = fallbacks;
    }

    /// Whether a sloppy read has queried only primaries so far, and now needs fallbacks.
    pub(crate) fn should_enable_fallbacks(&self, replaces_recovering: bool) -> bool {
        let is_lasting = |rejection: &Rejection| {
            replaces_recovering || !matches!(rejection, Rejection::Recovering(_))
        };
        self.requirements.sloppy
            && self.primaries.is_empty()
            && self.rejection.as_ref().is_some_and(is_lasting)
    }

    /// The replicas that were queried.
    pub(crate) fn contacted(&self) -> Vec<NodeId> {
        self.slots.attempts().map(|(node, _)| node).collect()
    }

    /// Handles a replica's digest.
    pub(crate) fn on_digest(&mut self, node: NodeId, digest: Digest) {
        if let Some(slot) = self.slots.get_mut(node)
            && slot.attempt.is_some()
        {
            self.speculative.take_if(|replies| replies.digest != digest);
            slot.reply.get_or_insert(ReadReply::Digest(digest));
        }
    }

    /// Handles a replica's full record, sent in reply to the query with this repeat count.
    /// `removed` lists the requested values that it no longer stores.
    pub(crate) fn on_record(
        &mut self,
        node: NodeId,
        record: Record,
        removed: DotSet,
        repeats: u32,
    ) {
        if let Some(slot) = self.slots.get_mut(node)
            && let Some(attempt) = &slot.attempt
            && attempt.repeats == repeats
        {
            // Another replica may have the same dots, and also the data that this record lacks.
            let digest = compared_digest(&record);
            self.speculative
                .take_if(|replies| replies.digest != digest || self.fallbacks.contains(node));
            slot.reply = Some(ReadReply::Record(record));
            slot.record_digest = Some(digest);
            slot.removed = removed;
        }
    }

    /// Handles a lost connection to a replica.
    pub(crate) fn on_disconnect(&mut self, node: NodeId) {
        self.mark_failed(node);
        if self.is_lost(node) && !self.fallbacks.contains(node) {
            self.slots.get_or_insert(node).is_disconnected = true;
        }
    }

    /// Makes a reconnected node eligible again, unless it has already replied or rejected.
    pub(crate) fn on_reconnect(&mut self, node: NodeId) {
        if let Some(slot) = self.slots.get_mut(node) {
            if slot.is_disconnected && slot.is_lost() {
                *slot = ReadSlot::default();
            }
            slot.is_disconnected = false;
        }
        let is_new = self.slots.attempt(node).is_none() && !self.candidates.contains(&node);
        if is_new
            && (self.requirements.r.counts_towards_quorum(node)
                || self.requirements.pr.counts_towards_quorum(node))
        {
            self.candidates.push(node);
        }
    }

    /// Whether the read could still succeed if all lost primaries reconnected.
    pub(crate) fn may_wait_for_reconnect(&self) -> bool {
        let rejected = |n: NodeId| {
            self.slots
                .get(n)
                .is_some_and(|slot| slot.is_lost() && !slot.is_disconnected)
        };
        let r = self
            .fallbacks
            .quorum_state(&self.requirements.r, |_| false, rejected);
        let pr = self.requirements.pr.quorum_state(|_| false, rejected);
        let has_disconnected = self.slots.iter().any(|(_, slot)| slot.is_disconnected);
        has_disconnected && r.and(pr) != QuorumState::Unreachable
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.slots.get(node).is_some_and(ReadSlot::is_lost)
    }

    /// Whether `node` was queried, and has neither rejected the query nor disconnected.
    fn may_respond(&self, node: NodeId) -> bool {
        self.slots.get(node).is_some_and(ReadSlot::may_respond)
    }

    /// Records that a replica has rejected the query or disconnected. Its earlier record still
    /// counts, unless it was queried again because of a hint. Its earlier digest counts only if the
    /// full record was not requested afterwards.
    pub(crate) fn mark_failed(&mut self, node: NodeId) {
        let slot = self.slots.get_or_insert(node);
        if slot.reply.is_none() || slot.is_awaited() {
            slot.reply = Some(ReadReply::Lost);
        }
    }

    /// Escalates a slow read: requests records from all remaining replicas.
    pub(crate) fn escalate(&mut self, now: Time) -> Vec<ReplicaQuery> {
        if self.awaits_hint_holders() {
            return Vec::new();
        }
        let rest = std::mem::take(&mut self.candidates);
        let queries = rest.into_iter().map(|node| self.query(now, node, false));
        queries.collect()
    }

    /// Returns which replicas to query now. Call this after every change, before
    /// [`ReadState::quorum_state`].
    pub(crate) fn next_queries(&mut self, now: Time) -> Vec<ReplicaQuery> {
        if self.awaits_hint_holders() {
            return self.query_hint_holders(now);
        }
        let mut queries = Vec::new();
        if self.needs_records() && !self.replies_agree() {
            // On a mismatch, *every* replica that sent only a digest must send its record, even if
            // its digest matches a received record: it may hold a tombstone for a value that is
            // still live on a third replica.
            let digests: Vec<NodeId> = self
                .slots
                .iter()
                .filter(|(_, slot)| {
                    matches!(slot.reply, Some(ReadReply::Digest(_))) && !slot.is_record_requested()
                })
                .map(|(node, _)| node)
                .collect();
            for node in digests {
                queries.push(self.query(now, node, false));
            }
        }
        queries.extend(self.requery_for_hints(now));
        // Query more replicas, until the quorum would be met if all of them replied.
        while self.state_if_all_respond() != QuorumState::Reached {
            if self.candidates.is_empty() {
                match self.query_fallback(now) {
                    Some(query) => queries.push(query),
                    None => break,
                }
                continue;
            }
            let node = self.candidates.remove(0);
            let is_first = self.slots.attempts().next().is_none() && self.speculative.is_none();
            let in_doubt = self.slots.has_lost_replica() || self.needs_records();
            let digest_suffices = self.accepts_digests() && !self.has_truncated_session();
            queries.push(self.query(now, node, digest_suffices && !is_first && !in_doubt));
        }
        if queries.is_empty() {
            queries = self.query_for_session(now);
        }
        queries
    }

    /// Whether a matching digest can replace a replica's record.
    fn accepts_digests(&self) -> bool {
        match self.purpose {
            ReadPurpose::Response
            | ReadPurpose::Commands(_)
            | ReadPurpose::Bounds(_)
            | ReadPurpose::FirstTtl(_) => true,
            ReadPurpose::FreshnessCheck(_) => self.speculative.is_some(),
            ReadPurpose::Write(_) => false,
        }
    }

    /// Whether the read looks for a first TTL, and no replica has reported one yet.
    pub(crate) fn is_looking_for_ttl(&self) -> bool {
        matches!(self.purpose, ReadPurpose::FirstTtl(_)) && self.records().next().is_none()
    }

    /// The records that have arrived, from primaries and fallbacks.
    fn records(&self) -> impl Iterator<Item = (NodeId, &Record)> {
        self.slots
            .replies()
            .filter_map(|(node, reply)| match reply {
                ReadReply::Record(record) => Some((node, record)),
                _ => None,
            })
    }

    /// The records of primaries that have arrived.
    fn primary_records(&self) -> impl Iterator<Item = (NodeId, &Record)> {
        self.records()
            .filter(|(node, _)| !self.fallbacks.contains(*node))
    }

    /// The primaries that have returned exactly this record, including its tombstones.
    pub(crate) fn primaries_holding(&self, record: &Record) -> Vec<NodeId> {
        self.primary_records()
            .filter(|(_, returned)| *returned == record)
            .map(|(node, _)| node)
            .collect()
    }

    /// Whether a primary has responded. An incomplete vnode rejects all reads, so it never counts.
    pub(crate) fn has_primary(&self) -> bool {
        self.slots.replies().any(|(node, reply)| {
            !matches!(reply, ReadReply::Lost) && !self.fallbacks.contains(node)
        })
    }

    /// Marks a replica as queried, and returns the query.
    fn query(&mut self, now: Time, node: NodeId, digest_only: bool) -> ReplicaQuery {
        let digest_only = digest_only || self.is_looking_for_ttl();
        let hinted_dots = if self.fallbacks.contains(node) {
            DotSet::new()
        } else {
            self.hinted_dots()
        };
        let slot = self.slots.get_or_insert(node);
        let repeats = slot.attempt.as_ref().map_or(0, |attempt| attempt.repeats);
        slot.attempt = Some(ReadAttempt {
            whole: !digest_only,
            at: now,
            hinted_dots: hinted_dots.clone(),
            repeats,
        });
        ReplicaQuery {
            node,
            digest_only,
            in_place_of: None,
            hinted_dots,
            repeats,
        }
    }

    /// The next fallback to query if the primaries cannot meet `r`. It returns its full hint: a
    /// hint contains only the writes that a primary missed, so its digest would never match.
    fn query_fallback(&mut self, now: Time) -> Option<ReplicaQuery> {
        if self.r_state_if_all_respond() == QuorumState::Reached {
            return None;
        }
        let (fallback, primary) = self.primaries.iter().find_map(|primary| {
            let needs_fallback = self.requirements.r.counts_towards_quorum(primary.node)
                && !self.may_respond(primary.node)
                && !self
                    .fallbacks
                    .fallbacks_replacing(primary.node, false)
                    .any(|n| self.may_respond(n));
            if !needs_fallback {
                return None;
            }
            let fallback = choose_fallback(&self.reachable_fallbacks, *primary, |n| {
                !self.fallbacks.contains(n)
            })?;
            Some((fallback, *primary))
        })?;
        Some(self.query_fallback_for_primary(now, fallback, primary))
    }

    /// Like [`ReadState::query`], for the hints of a fallback.
    fn query_fallback_for_primary(
        &mut self,
        now: Time,
        fallback: ReplicaNode,
        primary: ReplicaNode,
    ) -> ReplicaQuery {
        self.fallbacks.add(fallback, primary);
        ReplicaQuery {
            in_place_of: Some(primary.node),
            ..self.query(now, fallback.node, false)
        }
    }

    /// The state of the read's quorums, without regard to session guarantees.
    fn reply_state(&self) -> QuorumState {
        let agreed = self.replies_agree();
        let has_replied = |n: NodeId| match self.slots.reply(n) {
            Some(ReadReply::Record(_)) => true,
            Some(ReadReply::Digest(_)) => agreed,
            _ => false,
        };
        let is_lost = |n: NodeId| self.is_lost(n);
        let r = self
            .fallbacks
            .quorum_state(&self.requirements.r, has_replied, is_lost);
        r.and(self.requirements.pr.quorum_state(has_replied, is_lost))
    }

    /// Whether the replies meet the read's quorums and its session guarantees.
    pub(crate) fn quorum_state(&self) -> QuorumState {
        if self.awaits_hint_holders() {
            return self.session_state();
        }
        match self.reply_state() {
            QuorumState::Reached => self.session_state(),
            QuorumState::Pending
                if self.candidates.is_empty()
                    && self.state_if_all_respond() != QuorumState::Reached =>
            {
                QuorumState::Unreachable
            }
            state => state,
        }
    }

    /// The quorum state if every replica that was queried replies with its data.
    fn state_if_all_respond(&self) -> QuorumState {
        let pr = self
            .requirements
            .pr
            .quorum_state(|n| self.may_respond(n), |n| self.is_lost(n));
        self.r_state_if_all_respond().and(pr)
    }

    /// Like [`ReadState::state_if_all_respond`], but only for `r`. Fallbacks count for `r`, but not
    /// for `pr`.
    fn r_state_if_all_respond(&self) -> QuorumState {
        self.fallbacks.quorum_state(
            &self.requirements.r,
            |n| self.may_respond(n),
            |n| self.is_lost(n),
        )
    }

    /// Whether all replies have the same values, and at least one of them is a full record. In the
    /// search for a first TTL, replies also agree if none of them has one.
    fn replies_agree(&self) -> bool {
        self.is_looking_for_ttl() || (self.has_result() && !self.has_digest_mismatch())
    }

    /// Whether more records are needed: the replies differ, or no record is received or in flight.
    fn needs_records(&self) -> bool {
        let outstanding_record = self
            .slots
            .iter()
            .any(|(_, slot)| slot.is_record_requested() && slot.reply.is_none());
        let has_replies = self.slots.replies().next().is_some();
        has_replies && (self.has_digest_mismatch() || (!outstanding_record && !self.has_result()))
    }

    /// Whether speculative replies or a received record can serve as the response. A fallback's
    /// empty record cannot, because a fallback without a hint knows nothing about the key.
    fn has_result(&self) -> bool {
        self.speculative.is_some()
            || self
                .records()
                .any(|(node, record)| !record.is_empty() || !self.fallbacks.contains(node))
    }

    /// Whether the digests of the replies differ, including that of the speculative replies.
    fn has_digest_mismatch(&self) -> bool {
        let mut expected = self.speculative.as_ref().map(|replies| replies.digest);
        for (node, slot) in self.slots.iter() {
            let digest = match &slot.reply {
                Some(ReadReply::Digest(digest)) => Some(*digest),
                Some(ReadReply::Record(record))
                    if record.is_empty() && self.fallbacks.contains(node) =>
                {
                    None
                }
                Some(ReadReply::Record(_)) => slot.record_digest,
                Some(ReadReply::Lost) | None => None,
            };
            if let Some(digest) = digest
                && *expected.get_or_insert(digest) != digest
            {
                return true;
            }
        }
        false
    }

    /// Whether a reply of `node` is outstanding.
    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        self.slots.get(node).is_some_and(ReadSlot::is_awaited)
    }

    /// Merges the records of the replicas. Call this once the quorum is reached. The record may be
    /// empty if the read has `speculative` replies.
    pub(crate) fn outcome(&self) -> ReadResult<'_> {
        let mut merged: Cow<'_, Record> = Cow::Owned(Record::new());
        let mut ignores_part = false;
        for (node, record) in self.records() {
            let usable = self.without_stale_hints(node, record);
            ignores_part |= matches!(usable, Cow::Owned(_));
            // Borrow the first record instead of copying it. It may be large, and is usually the
            // only one.
            if merged.is_empty() {
                merged = usable;
            } else if merged != usable {
                _ = merged.to_mut().merge(&usable);
            }
        }
        let mut repairs = Vec::new();
        // Skip repair if all replicas have the same values, even if their tombstones differ, so
        // that reading a healthy key writes nothing.
        //
        // Also skip repair if the read ignored part of a hint. Otherwise, repair could send a value
        // without the tombstones of the values that it replaced. Hinted handoff delivers the value
        // together with those tombstones.
        if self.has_digest_mismatch() && !ignores_part {
            // Fallbacks are not repaired, because a hint is not their own data.
            for (node, record) in self.primary_records() {
                let missing =
                    merged.read_repair_for(record, self.records().map(|(_, other)| other));
                if !missing.is_empty() {
                    repairs.push((node, missing));
                }
            }
        }
        ReadResult {
            record: merged,
            repairs,
        }
    }

    /// Describes how far the read falls short of `r` or `pr`.
    pub(crate) fn shortfall(&self) -> Option<QuorumShortfall> {
        let has_replied = |n: NodeId| !matches!(self.slots.reply(n), None | Some(ReadReply::Lost));
        self.requirements
            .r
            .shortfall(|n, regional| {
                has_replied(n)
                    || self
                        .fallbacks
                        .fallbacks_replacing(n, regional)
                        .any(has_replied)
            })
            .or_else(|| self.requirements.pr.shortfall(|n, _| has_replied(n)))
    }

    /// Builds the response for an unmet quorum. Nothing was written, even if this is the pre-read
    /// of a write.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        if self.fails_only_session_guarantees() {
            return Response::Rejected(Rejection::SessionNotSatisfied);
        }
        // A replica is recovering, for example right after a start. Pass the rejection on, because
        // another coordinator may reach enough replicas.
        if let Some(rejection @ Rejection::Recovering(_)) = &self.rejection
            && failure == QuorumFailure::Unreachable
        {
            return Response::Rejected(rejection.clone());
        }
        let replies: Vec<NodeId> = self
            .slots
            .replies()
            .filter(|(_, reply)| !matches!(reply, ReadReply::Lost))
            .map(|(node, _)| node)
            .collect();
        let primaries = replies
            .iter()
            .filter(|n| !self.fallbacks.contains(**n))
            .count() as u32;
        let r = self.requirements.r.needed();
        let pr = self.requirements.pr.needed();
        let (needed, responded) = if primaries < pr && replies.len() as u32 >= r {
            (pr, primaries)
        } else {
            (r, replies.len() as u32)
        };
        Response::QuorumTimeout(QuorumTimeout {
            needed,
            responded,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: false,
            regions: Vec::new(),
            rejected_for: self
                .rejection
                .as_ref()
                .map(QuorumFailureCause::from_rejection),
        })
    }
}

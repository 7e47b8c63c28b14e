//! The state machine of one quorum read: the requests for data and digests, and the replies.

mod hedge;
mod session_guarantees;
mod stale_hints;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_causal::{Digest, DotSet, Record};
use quorate_crdt::{KeyCommand, compared_digest};
use quorate_protocol::{QuorumFailureCause, QuorumTimeout, Rejection, RequestId, Response};
use quorate_ring::NodeId;

use crate::cluster::fallbacks::{FallbackAssignments, choose_fallback};
use crate::cluster::quorum::{QuorumFailure, QuorumShortfall, QuorumState, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::coordinator::Timer;
use crate::coordinator::requirements::ReadRequirements;
use crate::replica::read::LocalCopy;
use crate::replica::read::cached::SpeculativeReplies;
use crate::small_map::SmallMap;
use crate::time::Time;

/// A replica's reply.
#[derive(Debug)]
enum ReadReply {
    Digest(Digest),
    Record(Record),
    /// The replica rejected the query or became unreachable.
    Lost,
}

/// A replica that was queried for its record or digest.
#[derive(Clone, Debug)]
struct ReadAttempt {
    /// Whether the latest query requested the full record.
    whole: bool,
    /// The time of the latest query, which may be a record request that followed a digest request.
    at: Time,
    /// The dots of the hints received before the latest query. See `stale_hints`.
    hinted_dots: DotSet,
    /// How often the replica was queried again because it lacked a value found in a hint.
    repeats: u32,
}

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
    candidates: Vec<NodeId>,
    /// All primaries, in preference list order.
    primaries: Vec<ReplicaNode>,
    /// The reachable fallbacks, in preference list order.
    reachable_fallbacks: Vec<ReplicaNode>,
    /// The fallbacks that were queried.
    fallbacks: FallbackAssignments,
    attempts: SmallMap<NodeId, ReadAttempt>,
    replies: SmallMap<NodeId, ReadReply>,
    /// Cached digests of the records in `replies`, which are expensive for large records.
    record_digests: SmallMap<NodeId, Digest>,
    /// Per replica, the queried dots that it once stored but no longer has. The queried dots come
    /// from the session or from hints.
    removed: SmallMap<NodeId, DotSet>,
    /// The disconnected primaries. Reads are idempotent, so they can be retried after a reconnect.
    disconnected: BTreeSet<NodeId>,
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
        candidates: Vec<NodeId>,
        purpose: ReadPurpose,
    ) -> Self {
        // A local quorum neither queries replicas in other regions nor waits for them.
        let (candidates, elsewhere): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|node| {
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
            primaries: Vec::new(),
            reachable_fallbacks: Vec::new(),
            fallbacks: FallbackAssignments::default(),
            attempts: SmallMap::new(),
            replies: SmallMap::new(),
            record_digests: SmallMap::new(),
            removed: SmallMap::new(),
            disconnected: BTreeSet::new(),
            hedge: hedge::Hedge::default(),
            guarantees,
            timer: None,
            reconnect_deadline: None,
        }
    }

    /// Lets these reachable fallbacks replace primaries that do not respond.
    pub(crate) fn set_fallbacks(&mut self, primaries: &[ReplicaNode], fallbacks: Vec<ReplicaNode>) {
        self.primaries = primaries.to_vec();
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
        self.attempts.keys().copied().collect()
    }

    /// Handles a replica's digest.
    pub(crate) fn on_digest(&mut self, node: NodeId, digest: Digest) {
        if self.attempts.contains_key(&node) {
            self.speculative.take_if(|replies| replies.digest != digest);
            self.replies
                .entry(node)
                .or_insert(ReadReply::Digest(digest));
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
        if self
            .attempts
            .get(&node)
            .is_some_and(|attempt| attempt.repeats == repeats)
        {
            // Another replica may have the same dots, and also the data that this record lacks.
            let digest = compared_digest(&record);
            self.speculative
                .take_if(|replies| replies.digest != digest || self.fallbacks.contains(node));
            self.record_digests.insert(node, digest);
            self.replies.insert(node, ReadReply::Record(record));
            self.removed.insert(node, removed);
        }
    }

    /// Handles a lost connection to a replica.
    pub(crate) fn on_disconnect(&mut self, node: NodeId) {
        self.mark_failed(node);
        if self.is_lost(node) && !self.fallbacks.contains(node) {
            self.disconnected.insert(node);
        }
    }

    /// Makes a reconnected node eligible again, unless it has already replied or rejected.
    pub(crate) fn on_reconnect(&mut self, node: NodeId) {
        if self.disconnected.remove(&node) && self.is_lost(node) {
            self.replies.remove(&node);
            self.attempts.remove(&node);
        }
        let is_new = !self.attempts.contains_key(&node) && !self.candidates.contains(&node);
        if is_new
            && (self.requirements.r.counts_towards_quorum(node)
                || self.requirements.pr.counts_towards_quorum(node))
        {
            self.candidates.push(node);
        }
    }

    /// Whether the read could still succeed if all lost primaries reconnected.
    pub(crate) fn may_wait_for_reconnect(&self) -> bool {
        let rejected = |n: NodeId| self.is_lost(n) && !self.disconnected.contains(&n);
        let r = self
            .fallbacks
            .quorum_state(&self.requirements.r, |_| false, rejected);
        let pr = self.requirements.pr.quorum_state(|_| false, rejected);
        !self.disconnected.is_empty() && r.and(pr) != QuorumState::Unreachable
    }

    fn is_lost(&self, node: NodeId) -> bool {
        matches!(self.replies.get(&node), Some(ReadReply::Lost))
    }

    /// Whether `node` was queried, and has neither rejected the query nor disconnected.
    fn may_respond(&self, node: NodeId) -> bool {
        self.attempts.contains_key(&node) && !self.is_lost(node)
    }

    /// Records that a replica has rejected the query or disconnected. Its earlier record still
    /// counts, unless it was queried again because of a hint. Its earlier digest counts only if the
    /// full record was not requested afterwards.
    pub(crate) fn mark_failed(&mut self, node: NodeId) {
        let entry = self.replies.entry(node).or_insert(ReadReply::Lost);
        let awaits_record = self.attempts.get(&node).is_some_and(|a| a.whole);
        if matches!(entry, ReadReply::Digest(_)) && awaits_record {
            *entry = ReadReply::Lost;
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
        if !self.replies_agree() && self.needs_records() {
            // On a mismatch, *every* replica that sent only a digest must send its record, even if
            // its digest matches a received record: it may hold a tombstone for a value that is
            // still live on a third replica.
            let digests: Vec<NodeId> = self
                .replies
                .iter()
                .filter(|(node, reply)| {
                    matches!(reply, ReadReply::Digest(_))
                        && self.attempts.get(node).is_some_and(|a| !a.whole)
                })
                .map(|(node, _)| *node)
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
            let is_first = self.attempts.is_empty() && self.speculative.is_none();
            let in_doubt = self
                .replies
                .values()
                .any(|reply| matches!(reply, ReadReply::Lost))
                || self.needs_records();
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
        self.replies.iter().filter_map(|(node, reply)| match reply {
            ReadReply::Record(record) => Some((*node, record)),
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
        self.replies.iter().any(|(node, reply)| {
            !matches!(reply, ReadReply::Lost) && !self.fallbacks.contains(*node)
        })
    }

    /// Marks a replica as queried, and returns the query.
    fn query(&mut self, now: Time, node: NodeId, digest_only: bool) -> ReplicaQuery {
        let digest_only = digest_only || self.is_looking_for_ttl();
        let repeats = self
            .attempts
            .get(&node)
            .map_or(0, |attempt| attempt.repeats);
        let hinted_dots = if self.fallbacks.contains(node) {
            DotSet::new()
        } else {
            self.hinted_dots()
        };
        let attempt = ReadAttempt {
            whole: !digest_only,
            at: now,
            hinted_dots: hinted_dots.clone(),
            repeats,
        };
        self.attempts.insert(node, attempt);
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
        let has_replied = |n: NodeId| match self.replies.get(&n) {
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
                if self.state_if_all_respond() != QuorumState::Reached
                    && self.candidates.is_empty() =>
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
        self.is_looking_for_ttl() || (self.has_result() && self.digests().len() == 1)
    }

    /// Whether more records are needed: the replies differ, or no record is received or in flight.
    fn needs_records(&self) -> bool {
        let outstanding_record = self
            .attempts
            .iter()
            .any(|(node, attempt)| attempt.whole && !self.replies.contains_key(node));
        self.digests().len() > 1
            || (!self.has_result() && !outstanding_record && !self.replies.is_empty())
    }

    /// Whether speculative replies or a received record can serve as the response. A fallback's
    /// empty record cannot, because a fallback without a hint knows nothing about the key.
    fn has_result(&self) -> bool {
        self.speculative.is_some()
            || self
                .records()
                .any(|(node, record)| !record.is_empty() || !self.fallbacks.contains(node))
    }

    /// The distinct digests of all replies.
    fn digests(&self) -> BTreeSet<Digest> {
        self.replies
            .iter()
            .filter_map(|(node, reply)| match reply {
                ReadReply::Digest(digest) => Some(*digest),
                ReadReply::Record(record)
                    if record.is_empty() && self.fallbacks.contains(*node) =>
                {
                    None
                }
                ReadReply::Record(_) => self.record_digests.get(node).copied(),
                ReadReply::Lost => None,
            })
            .chain(self.speculative.as_ref().map(|replies| replies.digest))
            .collect()
    }

    /// Whether a reply of `node` is outstanding.
    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        matches!(
            (self.attempts.get(&node), self.replies.get(&node)),
            (Some(_), None)
                | (
                    Some(ReadAttempt { whole: true, .. }),
                    Some(ReadReply::Digest(_))
                )
        )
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
        if self.digests().len() > 1 && !ignores_part {
            for (node, reply) in &self.replies {
                // Fallbacks are not repaired, because a hint is not their own data.
                if let ReadReply::Record(record) = reply
                    && !self.fallbacks.contains(*node)
                {
                    let missing =
                        merged.read_repair_for(record, self.records().map(|(_, other)| other));
                    if !missing.is_empty() {
                        repairs.push((*node, missing));
                    }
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
        let has_replied = |n: NodeId| !matches!(self.replies.get(&n), None | Some(ReadReply::Lost));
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
            .replies
            .iter()
            .filter(|(_, reply)| !matches!(reply, ReadReply::Lost))
            .map(|(node, _)| *node)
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

//! One Paxos round: sends and retransmits a `Prepare` or `Accept`, and counts the votes.

use std::time::Duration;

use quorate_protocol::{
    Backoff, Ballot, ConsensusRequest, Header, Message, Phase, Proposal, QuorumFailureCause,
    Rejection, ReplicaReply, ReplicaRequest, RequestId, VnodeId, Vote,
};
use quorate_ring::NodeId;

use crate::cluster::quorum::{QuorumSpec, QuorumState};
use crate::context::{NodeContext, Waiter};
use crate::logging::{Cause, log_debug, log_failure};
use crate::replica::acceptors::SMALL_LOG_BYTES_MAX;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The retransmission timeout for acceptors that have not voted.
const AFTER_SILENCE: Backoff = Backoff::from_millis(400, 1_000);

/// The additional timeout per log byte, sized for a 100 KB/s link. For a large log it grows with
/// each retransmission, to avoid congesting slower links.
const SILENCE_PER_BYTE: Duration = Duration::from_micros(10);

/// The factor by which the transfer timeout of a large Paxos log grows each time it expires. The
/// longest resulting timeout suits a 1 KB/s link. With a factor of 2, a round would transmit the
/// log five times on a 5 KB/s link.
const SILENCE_FACTOR: u32 = 10;
/// How often the transfer timeout may grow by [`SILENCE_FACTOR`].
const SILENCES_MAX: u32 = 2;

/// The retry delay for acceptors that rejected the round but are needed for a majority.
const AFTER_REJECTION: Backoff = Backoff::from_millis(10, 400);

/// Why a round has failed.
#[derive(Debug)]
pub(super) enum RoundFailure {
    /// An acceptor has promised this higher ballot.
    Preempted(Ballot),
    /// This node cannot be the proposer.
    Rejected(Rejection),
    /// Acceptors have rejected a large log twice. A `Prepare` is a cheaper way to detect when they
    /// can vote again.
    LargeLogRejected,
}

impl From<Rejection> for RoundFailure {
    fn from(rejection: Rejection) -> Self {
        RoundFailure::Rejected(rejection)
    }
}

/// An in-flight Paxos round: a `Prepare` or an `Accept`, and its votes.
#[derive(Debug)]
pub(super) struct Round {
    id: RequestId,
    request: ConsensusRequest,
    quorum: QuorumSpec,
    began: Time,
    /// The acceptors that have voted for the round, and when.
    votes: SmallMap<NodeId, Time>,
    /// The size of the log in the `Accept`, or of the largest one that an acceptor has reported.
    log_bytes: u32,
    /// The acceptors with outstanding replies, each with the value of `log_bytes` when it was
    /// contacted.
    in_flight: SmallMap<NodeId, u32>,
    /// When the request was last sent.
    sent_at: Time,
    /// The deadline for the acceptors' replies, after which the request is retransmitted.
    silent_at: Time,
    /// The number of reply timeouts so far with a large log.
    silences: u32,
    /// The cause of the acceptors' rejections, if any.
    rejected_for: Option<QuorumFailureCause>,
    /// Whether an acceptor has reported that a bucket of the round was dropped or flushed.
    has_stale_bucket: bool,
    /// The greatest accepted proposal reported in the promises.
    greatest: Proposal,
    failure: Option<RoundFailure>,
    resend_at: Time,
    resends: u32,
}

impl Round {
    /// Starts a `Prepare` round. Acceptors send their logs only if this node lacks them.
    pub(super) fn prepare(
        cx: &mut NodeContext,
        vnode: VnodeId,
        ballot: Ballot,
        quorum: QuorumSpec,
    ) -> Result<Round, RoundFailure> {
        let local_row = cx.replica.acceptors.row(vnode);
        let greatest = local_row
            .map(|row| row.accepted.clone())
            .unwrap_or_default();
        let phase = Phase::Prepare {
            ballot,
            known: greatest.version(),
            bytes_max: SMALL_LOG_BYTES_MAX,
        };
        let round = Round::begin(cx, ConsensusRequest { vnode, phase }, quorum, 0)?;
        Ok(Round { greatest, ..round })
    }

    /// Starts a round. This node votes before it sends anything (rule L4), and must already have
    /// merged the chosen entries. `silences` is the backoff from the previous round; see
    /// [`Round::backoff_to_carry_over`].
    pub(super) fn begin(
        cx: &mut NodeContext,
        request: ConsensusRequest,
        quorum: QuorumSpec,
        silences: u32,
    ) -> Result<Round, RoundFailure> {
        let vote = cx.replica.vote(request.vnode, &request.phase)?;
        if let Vote::Rejected(promised) = vote {
            return Err(RoundFailure::Preempted(promised));
        }
        let id = cx.fresh_id();
        cx.send_vote(request.vnode, vote, Waiter::Local(id));
        let mut round = Round {
            id,
            log_bytes: request.bytes() as u32,
            request,
            quorum,
            began: cx.now,
            votes: SmallMap::new(),
            in_flight: SmallMap::new(),
            sent_at: cx.now,
            silences: 0,
            silent_at: cx.now,
            rejected_for: None,
            has_stale_bucket: false,
            greatest: Proposal::default(),
            failure: None,
            resend_at: cx.now,
            resends: 0,
        };
        if round.has_large_log() {
            round.silences = silences;
        }
        round.send(cx);
        Ok(round)
    }

    /// Sends the request to reachable acceptors with neither a vote nor an outstanding reply.
    fn send(&mut self, cx: &mut NodeContext) {
        if self.silent_at <= cx.now {
            self.silences += u32::from(self.has_large_log() && !self.in_flight.is_empty());
            self.in_flight.clear();
            self.restart_retransmission_timer(cx.now);
        }
        for node in cx.primaries(self.request.vnode) {
            let is_needed = node != cx.config.me && !self.votes.contains_key(&node);
            if is_needed && cx.is_up(node) && !self.in_flight.contains_key(&node) {
                self.in_flight.insert(node, self.log_bytes);
                self.sent_at = cx.now;
                let header = Header {
                    layout_version: cx.layouts.version(),
                    ..Header::default()
                };
                let request = ReplicaRequest::Consensus(Box::new(self.request.clone()));
                cx.send(node, Message::Replica(self.id, header, request));
            }
        }
        self.resend_at = self.silent_at;
    }

    fn restart_retransmission_timer(&mut self, now: Time) {
        let transfer_time = self.transfer_time(self.silences);
        self.silent_at = now.after(AFTER_SILENCE.delay(self.resends) + transfer_time);
    }

    /// The time allowed for transferring the Paxos log, after `silences` earlier timeouts.
    fn transfer_time(&self, silences: u32) -> Duration {
        SILENCE_PER_BYTE * self.log_bytes * SILENCE_FACTOR.pow(silences.min(SILENCES_MAX))
    }

    /// Returns the backoff to carry over to the next round once this one has succeeded, as in
    /// Karn's algorithm. A prompt vote after the last transmission resets it, because the link is
    /// then fast and the earlier transmissions were lost.
    pub(super) fn backoff_to_carry_over(&self, now: Time) -> u32 {
        let is_prompt = now.since(self.sent_at) <= AFTER_SILENCE.delay(0) + self.transfer_time(0);
        if is_prompt { 0 } else { self.silences }
    }

    /// Fetches a large log from an acceptor, with a timeout that allows for the transfer.
    fn request_large_log(&mut self, cx: &mut NodeContext, from: NodeId, bytes: u32) {
        // A reply to an earlier transmission of the request must not trigger a second transfer.
        if self
            .in_flight
            .get(&from)
            .is_some_and(|allowed| *allowed < bytes)
            && let Phase::Prepare { bytes_max, .. } = &mut self.request.phase
        {
            self.log_bytes = self.log_bytes.max(bytes);
            *bytes_max = self.log_bytes;
            self.in_flight.remove(&from);
            self.restart_retransmission_timer(cx.now);
            self.send(cx);
        }
    }

    pub(super) fn has_large_log(&self) -> bool {
        self.log_bytes > SMALL_LOG_BYTES_MAX
    }

    pub(super) fn id(&self) -> RequestId {
        self.id
    }

    pub(super) fn began(&self) -> Time {
        self.began
    }

    pub(super) fn phase(&self) -> &Phase {
        &self.request.phase
    }

    /// When [`Round::advance`] must next run, absent replies.
    pub(super) fn wake_at(&self) -> Time {
        self.resend_at
    }

    /// The acceptors that have voted for the round, and when.
    pub(super) fn votes(&self) -> impl Iterator<Item = (NodeId, Time)> {
        self.votes.iter().map(|(node, at)| (*node, *at))
    }

    /// Returns the greatest accepted proposal reported in the promises of a `Prepare` round.
    pub(super) fn into_greatest_proposal(self) -> Proposal {
        self.greatest
    }

    /// Counts the reply of an acceptor.
    pub(super) fn on_reply(&mut self, cx: &mut NodeContext, from: NodeId, reply: ReplicaReply) {
        match reply {
            ReplicaReply::Vote(Vote::Rejected(promised)) => {
                self.failure = Some(RoundFailure::Preempted(promised));
            }
            ReplicaReply::Vote(Vote::LogTooLarge(bytes)) => self.request_large_log(cx, from, bytes),
            ReplicaReply::Vote(vote) => {
                if let Vote::Promised(accepted) = vote
                    && accepted.supersedes(&self.greatest)
                {
                    self.greatest = *accepted;
                }
                self.votes.insert(from, cx.now);
            }
            ReplicaReply::Rejected(rejection) if from == cx.config.me => {
                self.failure = Some(RoundFailure::Rejected(rejection));
            }
            ReplicaReply::Rejected(rejection) => {
                log_failure!(
                    cx,
                    Cause::from(&rejection),
                    "Paxos acceptor cannot vote",
                    vnode = cx.vnode_name(self.request.vnode),
                    peer = cx.name_of(from)
                );
                if let Rejection::LayoutMismatch { .. } = rejection {
                    cx.on_wrong_layout(from);
                }
                if let Rejection::BucketChanged(entry) = &rejection {
                    cx.merge_returned_entry(from, entry);
                    self.has_stale_bucket = true;
                } else {
                    self.rejected_for = self
                        .rejected_for
                        .max(Some(QuorumFailureCause::from_rejection(&rejection)));
                }
                self.in_flight.remove(&from);
            }
            _ => {}
        }
    }

    /// Logs the acceptors for which an overdue round waits.
    pub(super) fn log_overdue(&self, cx: &NodeContext) {
        log_debug!(
            cx,
            "Paxos round has no quorum yet",
            vnode = cx.vnode_name(self.request.vnode),
            ballot = self.phase().ballot().round,
            waited_ms = cx.now.since(self.began).as_millis(),
            missing_votes = self.describe_missing_votes(cx)
        );
    }

    /// The acceptors that have not voted for the round.
    pub(super) fn missing_voters(&self, cx: &NodeContext) -> Vec<NodeId> {
        let mut nodes = cx.primaries(self.request.vnode);
        nodes.retain(|node| !self.votes.contains_key(node));
        nodes
    }

    /// How long the round has been waiting for votes.
    pub(super) fn age(&self, now: Time) -> Duration {
        now.since(self.began)
    }

    fn describe_missing_votes(&self, cx: &NodeContext) -> String {
        let missing: Vec<String> = self
            .missing_voters(cx)
            .into_iter()
            .map(|node| {
                let reason = if node == cx.config.me {
                    "waiting for disk"
                } else if cx.is_up(node) {
                    "no vote"
                } else {
                    "unreachable"
                };
                format!("{}: {reason}", cx.name_of(node))
            })
            .collect();
        missing.join(", ")
    }

    /// The cause of the acceptors' rejections, if any.
    pub(super) fn rejected_for(&self) -> Option<QuorumFailureCause> {
        self.rejected_for
    }

    /// Removes stale buckets from the round if an acceptor has reported one. Returns whether one
    /// was reported, in which case the caller must fail the affected requests.
    pub(super) fn remove_stale_buckets(&mut self, cx: &NodeContext) -> bool {
        if self.has_stale_bucket
            && let Phase::Accept { buckets, .. } = &mut self.request.phase
        {
            buckets.retain(|id| {
                cx.buckets
                    .stale_bucket_rejection(*id, self.request.vnode.keyspace)
                    .is_none()
            });
        }
        std::mem::take(&mut self.has_stale_bucket)
    }

    /// Resends the request to an acceptor that may have lost it with its connection.
    pub(super) fn on_connection_changed(&mut self, now: Time, node: NodeId) {
        self.in_flight.remove(&node);
        self.resend_at = now;
    }

    /// Returns whether both a quorum and this node have voted. Retransmits the request when due.
    pub(super) fn advance(&mut self, cx: &mut NodeContext) -> Result<bool, RoundFailure> {
        let has_voted = |node| self.votes.contains_key(&node);
        let has_failed = |node| node != cx.config.me && !self.in_flight.contains_key(&node);
        let state = self.quorum.quorum_state(has_voted, has_failed);
        if state == QuorumState::Reached && has_voted(cx.config.me) {
            return Ok(true);
        }
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        if state == QuorumState::Unreachable {
            cx.check_reachable(&self.quorum)?;
            let sends_log = matches!(self.request.phase, Phase::Accept { .. });
            if sends_log && self.has_large_log() && self.resends > 0 {
                return Err(RoundFailure::LargeLogRejected);
            }
            let retry_at = cx.now.after(AFTER_REJECTION.delay(self.resends));
            self.resend_at = self.resend_at.min(retry_at);
        }
        if self.resend_at <= cx.now {
            if let Phase::Accept { uses_reserve, .. } = &mut self.request.phase {
                *uses_reserve = self.rejected_for == Some(QuorumFailureCause::DisksFull);
            }
            self.resends = self.resends.saturating_add(1);
            self.send(cx);
        }
        Ok(false)
    }
}

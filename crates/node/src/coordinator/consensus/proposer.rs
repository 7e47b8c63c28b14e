//! The Multi-Paxos proposer of one vnode.
//!
//! A request *arrives*, reads a quorum if the replica may be stale, and is then *ready*. When no
//! round is in flight, the proposer executes the ready requests and starts the next `Accept` round,
//! so every log entry has been proposed.
//!
//! The queues hold only request ids, which may refer to completed requests.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::{
    Ballot, ConsensusRequest, Phase, Rejection, ReplicaReply, RequestId, Response, VnodeId,
};
use quorate_ring::NodeId;
use rand::RngExt as _;

use crate::api::Event;
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::consensus::execute::Batch;
use crate::coordinator::consensus::round::{Round, RoundFailure};
use crate::coordinator::consensus::term::Term;
use crate::logging::{Cause, log_debug, log_failure};
use crate::time::Time;

/// The timeout after which a round without waiting requests is abandoned.
const ROUND_TIME_MAX: Duration = Duration::from_secs(5);

/// The minimum random backoff after a rejection. The maximum is the rejected round's duration times
/// [`PAUSE_ROUNDS_MAX`], so that the competing proposer can finish its requests.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_ROUNDS_MAX: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);

pub(super) struct Proposer {
    vnode: VnodeId,
    term: Option<Term>,
    /// Whether the term's ballot is believed to be the highest.
    has_ballot: bool,
    /// Whether the local replica has all entries that were truncated from the log before this term
    /// (rule L5).
    is_caught_up: bool,
    /// Whether the proposer is waiting for a prefetch of the records in the Paxos log that it has
    /// adopted.
    awaits_prefetch: bool,
    round: Option<Round>,
    /// The retransmission backoff carried over from the last successful round.
    silences: u32,
    /// The highest ballot that an acceptor has reported.
    highest: Ballot,
    /// Whether an acceptor has rejected this proposer since its last successful `Prepare`.
    was_rejected: bool,
    /// The earliest time of the next `Prepare`.
    prepare_at: Time,
    arrived: Vec<RequestId>,
    ready: VecDeque<RequestId>,
    /// This proposer's deadline in the shared timer queue.
    pub(super) timer: Option<Time>,
}

impl Proposer {
    pub(super) fn new(vnode: VnodeId) -> Self {
        Proposer {
            vnode,
            term: None,
            has_ballot: false,
            is_caught_up: false,
            awaits_prefetch: false,
            round: None,
            silences: 0,
            highest: Ballot::default(),
            was_rejected: false,
            prepare_at: Time::default(),
            arrived: Vec::new(),
            ready: VecDeque::new(),
            timer: None,
        }
    }

    pub(super) fn vnode(&self) -> VnodeId {
        self.vnode
    }

    pub(super) fn term_id(&self) -> Option<Ballot> {
        self.term.as_ref().map(Term::id)
    }

    /// See [`Term::has_unchosen`].
    pub(super) fn has_unchosen(&self) -> bool {
        self.term.as_ref().is_some_and(Term::has_unchosen)
    }

    pub(super) fn round(&self) -> Option<&Round> {
        self.round.as_ref()
    }

    pub(super) fn round_id(&self) -> Option<RequestId> {
        self.round.as_ref().map(Round::id)
    }

    /// When [`Proposer::advance`] must next run, absent other events.
    pub(super) fn wake_at(&self) -> Option<Time> {
        match (&self.round, &self.term) {
            (Some(round), _) => Some(round.wake_at()),
            (None, Some(term)) if self.has_ballot => term.wake_at(),
            (None, _) => self.requests().next().map(|_| self.prepare_at),
        }
    }

    pub(super) fn enqueue(&mut self, request: RequestId) {
        self.arrived.push(request);
    }

    pub(super) fn on_reply(&mut self, cx: &mut NodeContext, from: NodeId, reply: ReplicaReply) {
        if let Some(round) = &mut self.round {
            round.on_reply(cx, from, reply);
        }
    }

    pub(super) fn on_connection_changed(&mut self, now: Time, node: NodeId) {
        if let Some(round) = &mut self.round {
            round.on_connection_changed(now, node);
        }
    }

    pub(super) fn on_log_prefetched(&mut self) {
        self.awaits_prefetch = false;
    }

    /// Schedules a `Prepare` as the next round. The in-flight round continues.
    pub(super) fn drop_ballot(&mut self) {
        self.has_ballot = false;
    }

    /// Like [`Proposer::drop_ballot`], but ignores all votes for the round in flight.
    pub(super) fn discard_round(&mut self) {
        self.round = None;
        self.has_ballot = false;
    }

    /// The requests that wait for this proposer.
    fn requests(&self) -> impl Iterator<Item = RequestId> {
        let queued = self.arrived.iter().chain(&self.ready).copied();
        queued.chain(self.term.iter().flat_map(Term::waiting))
    }

    /// Completes the in-flight round if it has a quorum, and starts the next one.
    pub(super) fn advance(&mut self, cx: &mut NodeContext, requests: &mut Coordinator) {
        match self.try_advance(cx, requests) {
            Ok(()) => {}
            Err(RoundFailure::Preempted(promised)) => self.on_rejected(cx, requests, promised),
            Err(RoundFailure::Rejected(rejection)) => self.resign(cx, requests, &rejection),
            Err(RoundFailure::LargeLogRejected) => {
                log_debug!(
                    cx,
                    "Paxos acceptors rejected a large log",
                    vnode = cx.vnode_name(self.vnode)
                );
                self.discard_round();
                self.prepare_at = cx.now.after(PAUSE_MAX);
            }
        }
    }

    fn try_advance(
        &mut self,
        cx: &mut NodeContext,
        requests: &mut Coordinator,
    ) -> Result<(), RoundFailure> {
        self.advance_round(cx, requests)?;
        if self.has_ballot {
            self.catch_up_for_new_requests(cx, requests);
        }
        if self.round.is_some() {
            return Ok(());
        }
        if self.has_ballot {
            self.begin_accept(cx, requests)
        } else {
            self.drop_completed_requests(requests);
            self.begin_prepare(cx)
        }
    }

    fn advance_round(
        &mut self,
        cx: &mut NodeContext,
        requests: &mut Coordinator,
    ) -> Result<(), RoundFailure> {
        let Some(round) = &mut self.round else {
            return Ok(());
        };
        if round.remove_stale_buckets(cx) {
            for id in self.term.iter().flat_map(Term::waiting) {
                requests.fail_if_bucket_changed(cx, id);
            }
        }
        let is_overdue = round.wake_at() <= cx.now;
        if !round.advance(cx)? {
            if is_overdue {
                self.on_round_overdue(cx, requests);
            }
            return Ok(());
        }
        let round = self.round.take().expect("the round was just advanced");
        self.silences = round.backoff_to_carry_over(cx.now);
        match (round.phase(), &mut self.term) {
            (Phase::Prepare { .. }, _) => self.on_promised(cx, requests, round),
            (Phase::Accept { .. }, Some(term)) => {
                for id in term.waiting() {
                    requests.explain_round(id, &round);
                }
                for id in term.on_accepted(cx.now) {
                    requests.respond_after_round(cx, id, &round);
                }
            }
            (Phase::Accept { .. }, None) => unreachable!("only a term proposes"),
        }
        Ok(())
    }

    /// Records the acceptors' rejection cause in the waiting requests, and abandons an expired
    /// round that no request is waiting for.
    fn on_round_overdue(&mut self, cx: &mut NodeContext, requests: &mut Coordinator) {
        self.drop_completed_requests(requests);
        let Some(round) = &self.round else { return };
        round.log_overdue(cx);
        for id in self.requests() {
            if let Some(state) = requests.consensus_state_mut(id) {
                state.rejected_for = round.rejected_for();
            }
        }
        // Never abandon a large log: the next term would restart its transfer, which might then
        // never finish.
        let is_expired = cx.now.since(round.began()) >= ROUND_TIME_MAX && !round.has_large_log();
        if is_expired && self.requests().next().is_none() {
            self.discard_round();
            self.end_term(cx, requests);
        }
    }

    /// Drops completed requests from the queues. Write ownership may have moved since they arrived,
    /// and they must not cause this node to preempt the new owner.
    fn drop_completed_requests(&mut self, requests: &Coordinator) {
        let is_alive = |id: &RequestId| requests.request_deadline(*id).is_some();
        self.arrived.retain(is_alive);
        self.ready.retain(is_alive);
        if let Some(term) = &mut self.term {
            term.retain_waiting(is_alive);
        }
    }

    fn begin_prepare(&mut self, cx: &mut NodeContext) -> Result<(), RoundFailure> {
        if self.requests().next().is_none() || self.prepare_at > cx.now {
            return Ok(());
        }
        let vnode = self.vnode;
        cx.check_may_propose(vnode)?;
        let quorum = cx.consensus_quorum(vnode)?;
        // The random `attempt` keeps the ballot unique, even if this node has lost its last
        // promise.
        let ballot = Ballot {
            round: self.highest.max(cx.replica.acceptors.promised(vnode)).round + 1,
            attempt: cx.rng.random(),
        };
        cx.emit(Event::BallotPrepared);
        log_debug!(
            cx,
            "Paxos prepare started",
            vnode = cx.vnode_name(self.vnode),
            ballot = ballot.round
        );
        self.round = Some(Round::prepare(cx, vnode, ballot, quorum)?);
        Ok(())
    }

    /// Handles a majority of promises for this round's ballot (rule L3).
    fn on_promised(&mut self, cx: &mut NodeContext, requests: &mut Coordinator, round: Round) {
        for id in self.requests() {
            requests.explain_round(id, &round);
        }
        let ballot = round.phase().ballot();
        let greatest = round.into_greatest_proposal();
        let term = self.term.as_mut();
        if !term.is_some_and(|term| term.try_continue_with_ballot(ballot, &greatest)) {
            if self
                .term
                .as_ref()
                .is_some_and(|term| term.ballot() < greatest.ballot)
            {
                cx.back_off_from_duel(self.vnode, greatest.ballot);
            }
            self.end_term(cx, requests);
            self.awaits_prefetch = cx.prefetch_log(self.vnode, &greatest, ROUND_TIME_MAX);
            self.term = Some(Term::new(cx.now, ballot, greatest));
            log_debug!(
                cx,
                "Paxos term started",
                vnode = cx.vnode_name(self.vnode),
                ballot = ballot.round
            );
        }
        self.has_ballot = true;
        self.was_rejected = false;
    }

    /// Starts quorum reads for newly arrived requests whose keys may be stale locally (rule L5).
    fn catch_up_for_new_requests(&mut self, cx: &mut NodeContext, requests: &mut Coordinator) {
        if self.arrived.is_empty() {
            return;
        }
        let Some(term) = &self.term else {
            return;
        };
        self.is_caught_up = self.is_caught_up || cx.has_caught_up(self.vnode, term.began());
        for id in self.arrived.drain(..) {
            if !requests.try_begin_catch_up_reads(cx, id, term.id(), self.is_caught_up) {
                self.ready.push_back(id);
            }
        }
    }

    /// Applies the chosen log entries, executes the ready requests, and proposes their deltas in an
    /// `Accept` round.
    fn begin_accept(
        &mut self,
        cx: &mut NodeContext,
        requests: &mut Coordinator,
    ) -> Result<(), RoundFailure> {
        let vnode = self.vnode;
        let term = self.term.as_mut().expect("a ballot belongs to a term");
        if self.awaits_prefetch || (self.ready.is_empty() && !term.needs_round(cx.now)) {
            return Ok(());
        }
        // Run all checks first, because a write cannot be rejected once it is in the log (rule
        // L10).
        let promised = cx.replica.acceptors.promised(vnode);
        if promised > term.ballot() {
            return Err(RoundFailure::Preempted(promised));
        }
        cx.check_may_propose(vnode)?;
        let quorum = cx.consensus_quorum(vnode)?;
        cx.merge_chosen(vnode, term.chosen())?;
        if !term.has_unchosen() {
            Batch::execute(cx, requests, term, &mut self.ready);
        }
        if term.needs_round(cx.now) {
            let phase = term.next_round();
            let request = ConsensusRequest { vnode, phase };
            self.round = Some(Round::begin(cx, request, quorum, self.silences)?);
        }
        Ok(())
    }

    /// Handles preemption by a higher ballot.
    fn on_rejected(&mut self, cx: &mut NodeContext, requests: &mut Coordinator, promised: Ballot) {
        cx.emit(Event::BallotRejected);
        log_debug!(
            cx,
            "Paxos ballot preempted",
            vnode = cx.vnode_name(self.vnode),
            promised = promised.round,
            peer = cx
                .duels
                .competing_proposer(self.vnode, promised)
                .map(|rival| cx.name_of(rival))
        );
        self.highest = self.highest.max(promised);
        let round = self.round.as_ref();
        let was_preparing =
            round.is_some_and(|round| matches!(round.phase(), Phase::Prepare { .. }));
        let elapsed = round.map_or(Duration::ZERO, |round| cx.now.since(round.began()));
        let pause_max = (elapsed * PAUSE_ROUNDS_MAX).clamp(PAUSE_MIN, PAUSE_MAX);
        // Retry a first rejected `Prepare` without backoff, because this node has usually just
        // missed the last ballot.
        if std::mem::replace(&mut self.was_rejected, true) || !was_preparing {
            self.prepare_at = cx.now.after(cx.rng.random_range(PAUSE_MIN..=pause_max));
        }
        self.discard_round();
        self.drop_completed_requests(requests);
        if was_preparing || self.requests().next().is_none() {
            return;
        }
        cx.back_off_from_duel(self.vnode, promised);
        if let Err(rejection) = cx.check_duel_backoff(self.vnode) {
            self.resign(cx, requests, &rejection);
        }
    }

    /// Ends the proposer's term, and rejects the requests that are not in the Paxos log.
    fn resign(&mut self, cx: &mut NodeContext, requests: &mut Coordinator, rejection: &Rejection) {
        log_failure!(
            cx,
            Cause::from(rejection),
            "Paxos proposer resigned",
            vnode = cx.vnode_name(self.vnode)
        );
        self.discard_round();
        self.end_term(cx, requests);
        for id in self.arrived.drain(..) {
            if matches!(rejection, Rejection::Unavailable { .. }) {
                cx.emit(Event::Unavailable);
            }
            requests.finish(cx, id, Response::Rejected(rejection.clone()));
        }
    }

    /// Discards the Paxos log. Logged writes fail with an unknown outcome, and all other requests
    /// are requeued.
    fn end_term(&mut self, cx: &mut NodeContext, requests: &mut Coordinator) {
        self.is_caught_up = false;
        let Some(term) = self.term.take() else {
            return;
        };
        log_debug!(
            cx,
            "Paxos term ended",
            vnode = cx.vnode_name(self.vnode),
            ballot = term.ballot().round,
            has_unchosen_entries = term.has_unchosen()
        );
        if term.has_unchosen() {
            // The dots of these entries may never be merged, so switch to a new actor to avoid a
            // permanent gap in the dot clocks.
            cx.replica.vnodes.renew_actor(self.vnode);
        }
        let mut requeued: Vec<_> = term
            .waiting()
            .filter(|id| requests.try_reset_after_term(cx, *id))
            .chain(self.ready.drain(..))
            .collect();
        requeued.append(&mut self.arrived);
        self.arrived = requeued;
    }
}

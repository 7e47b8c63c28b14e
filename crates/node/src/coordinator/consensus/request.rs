//! A client request in a linearizable bucket, as the key's owner tracks it: its state, the quorum
//! reads that precede its execution, and its response.

use quorate_causal::Record;
use quorate_protocol::{
    Ballot, MergeRequest, Phase, QuorumFailureCause, QuorumTimeout, Rejection, Request, RequestId,
    Response, VnodeId,
};

use crate::api::Event;
use crate::cluster::quorum::QuorumFailure;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::consensus::round::Round;
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::paths::consensus::needs_quorum_read;
use crate::coordinator::read::state::ReadPurpose;
use crate::coordinator::requirements::QuorumRequirements;
use crate::coordinator::write::plan::{check_group, resolve_key_targets};
use crate::coordinator::write::pre_read::READS_MAX;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, KeyRead, RequestKind};
use crate::small_map::SmallMap;

/// The state of a get or write that waits for the proposer of its vnode.
pub(crate) struct ConsensusState {
    pub(crate) request: Request,
    /// The request's targets, one per key, resolved when the request arrived.
    pub(super) targets: Vec<KeyTarget>,
    /// Whether the response needs a session token. Linearizability already implies the session
    /// guarantees.
    pub(super) is_in_session: bool,
    /// Whether all other primaries have declined the request, so that this node is the last resort.
    pub(super) is_last_resort: bool,
    /// The proposer term in which the request's latest quorum reads began.
    read_in: Option<Ballot>,
    /// The in-flight quorum reads, each with its key index.
    reads: SmallMap<RequestId, usize>,
    /// The index of the next key to read.
    next_read: usize,
    /// Why acceptors rejected a round, if one missed its majority while this request was waiting.
    pub(super) rejected_for: Option<QuorumFailureCause>,
    /// The request's result. `None` until the request is executed.
    pub(super) outcome: Option<ExecutionResult>,
}

/// The result of a request. No client sees it before a round has confirmed it (rule L7).
pub(super) enum ExecutionResult {
    /// The request changes nothing, and this is its response.
    Response(Response),
    Write {
        state: Box<WriteState>,
        /// Whether the write has an entry in the log. A write without an effect has none.
        is_logged: bool,
    },
}

impl ConsensusState {
    /// The in-flight quorum reads.
    pub(crate) fn reads(&self) -> impl Iterator<Item = RequestId> + '_ {
        self.reads.keys().copied()
    }

    /// Replaces a read that was restarted after a layout change.
    pub(crate) fn replace_read(&mut self, from: RequestId, to: RequestId) {
        if let Some(index) = self.reads.remove(&from) {
            self.reads.insert(to, index);
        }
    }

    /// Builds the response for a request that did not reach a Paxos majority (rule L10). `votes` is
    /// the number of votes for the round that it was waiting for.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure, votes: u32) -> Response {
        let target = &self.targets[0];
        let replicas = target.policy.placement.readers(target.vnode.partition);
        Response::QuorumTimeout(QuorumTimeout {
            // A majority is not enough if it lacks the owner, or during a layout change.
            needed: votes.max(replicas.len() as u32 / 2) + 1,
            responded: votes,
            rejected_for: self.rejected_for,
            ..QuorumTimeout::no_response(failure == QuorumFailure::TimedOut, self.is_logged())
        })
    }

    fn is_logged(&self) -> bool {
        matches!(self.outcome, Some(ExecutionResult::Write { is_logged, .. }) if is_logged)
    }

    pub(crate) fn vnode(&self) -> VnodeId {
        self.targets[0].vnode
    }
}

impl Coordinator {
    /// Passes a request to the proposer of its vnode.
    pub(crate) fn begin_consensus(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
    ) -> Result<(), Rejection> {
        let target = req.target;
        let request = req.request;
        let is_in_session = req.session.is_some();
        let vnode = target.vnode;
        let targets = match &request {
            Request::Write(write) => resolve_key_targets(cx, target, is_in_session, write)?,
            _ => vec![target],
        };
        check_group(targets.iter())?;
        let state = ConsensusState {
            request,
            targets,
            is_in_session,
            is_last_resort: req.header.is_last_resort,
            read_in: None,
            reads: SmallMap::new(),
            next_read: 0,
            rejected_for: None,
            outcome: None,
        };
        let id = self.start(cx, req.request_cx, RequestKind::Consensus(Box::new(state)));
        self.proposers.enqueue(vnode, id);
        Ok(())
    }

    /// Starts quorum reads of a request's keys if it needs them, at most once per proposer term.
    /// Returns whether any were started.
    pub(super) fn try_begin_catch_up_reads(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        term: Ballot,
        is_caught_up: bool,
    ) -> bool {
        let Some(state) = self.consensus_state_mut(id) else {
            return false;
        };
        if state.read_in == Some(term)
            || !needs_quorum_read(&state.request, &state.targets[0], is_caught_up)
        {
            return false;
        }
        (state.read_in, state.next_read) = (Some(term), 0);
        self.read_next_keys(cx, id);
        true
    }

    fn read_next_keys(&mut self, cx: &mut NodeContext, id: RequestId) {
        while let Some(state) = self.consensus_state_mut(id)
            && state.reads.len() < READS_MAX
            && let Some(target) = state.targets.get(state.next_read)
        {
            let target = cx.updated_target(target).unwrap_or_else(|| target.clone());
            let options = state.request.options().copied().unwrap_or_default();
            let index = state.next_read;
            let is_single_key = state.targets.len() == 1;
            state.next_read += 1;
            let mut request_cx = self.requests[&id].request_cx.clone();
            request_cx.began = cx.now;
            if !is_single_key {
                request_cx.explain_log = None;
            }
            let requirements = QuorumRequirements::new(&target, &options, None).read();
            match requirements.and_then(|requirements| {
                self.begin_read(cx, request_cx, target, requirements, ReadPurpose::Write(id))
            }) {
                Ok(read) => {
                    if let Some(state) = self.consensus_state_mut(id) {
                        state.reads.insert(read, index);
                    }
                }
                Err(rejection) => self.finish(cx, id, Response::Rejected(rejection)),
            }
        }
    }

    /// Merges a completed quorum read into the local replica. This is safe because records contain
    /// only deltas that Paxos has chosen.
    pub(crate) fn on_catch_up_read(&mut self, cx: &mut NodeContext, read: KeyRead) {
        let id = read.parent;
        if read.log.is_some()
            && let Some(state) = self.requests.get_mut(&id)
        {
            state.request_cx.explain_log = read.log;
        }
        let Some(state) = self.consensus_state_mut(id) else {
            return;
        };
        let Some(index) = state.reads.remove(&read.read) else {
            return;
        };
        let vnode = state.vnode();
        let target = &state.targets[index];
        let merged = read
            .found
            .and_then(|found| merge_read(cx, target, &found.record).map_err(Response::Rejected));
        match merged {
            Err(response) => self.finish(cx, id, response),
            Ok(()) if state.next_read < state.targets.len() => self.read_next_keys(cx, id),
            Ok(()) if state.reads.is_empty() => self.proposers.enqueue(vnode, id),
            Ok(()) => {}
        }
    }

    /// Resets a request after the term that executed it has ended. A write that was already logged
    /// fails with an unknown outcome instead. Returns whether the request must be re-executed.
    pub(super) fn try_reset_after_term(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
        let Some(state) = self.consensus_state_mut(id) else {
            return false;
        };
        if state.is_logged() {
            let response = state.quorum_failure(QuorumFailure::Unreachable, 0);
            self.finish(cx, id, response);
            return false;
        }
        state.outcome = None;
        true
    }

    /// Fails a request that was executed on an outdated bucket generation.
    pub(super) fn fail_if_bucket_changed(&mut self, cx: &mut NodeContext, id: RequestId) {
        if let Some(state) = self.consensus_state_mut(id)
            && let Some(rejection) = state.targets.iter().find_map(|target| {
                cx.buckets
                    .stale_bucket_rejection(target.id, target.vnode.keyspace)
            })
        {
            state.rejected_for = Some(QuorumFailureCause::BucketDropped);
            if self.try_reset_after_term(cx, id) {
                self.finish(cx, id, Response::Rejected(rejection));
            }
        }
    }

    /// Adds the votes of a round to the explanation of a request, if it has one.
    pub(super) fn explain_round(&mut self, id: RequestId, round: &Round) {
        let state = self.requests.get_mut(&id);
        let Some(log) = state.and_then(|state| state.request_cx.explain_log.as_mut()) else {
            return;
        };
        let description = match round.phase() {
            Phase::Prepare { ballot, .. } => format!("promised ballot {}", ballot.round),
            Phase::Accept { proposal, .. } if proposal.log.is_empty() => {
                format!("ballot {} confirmed", proposal.ballot.round)
            }
            Phase::Accept {
                proposal, chosen, ..
            } => format!(
                "ballot {} accepted: {} log entries proposed, {chosen} applied",
                proposal.ballot.round,
                proposal.log.len() - *chosen as usize
            ),
        };
        for (node, at) in round.votes() {
            log.record_vote(at, node, &description);
        }
    }

    /// Responds to a request whose last round has succeeded. A write that requires more than a
    /// majority continues as an ordinary write, because its deltas are chosen.
    pub(super) fn respond_after_round(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        round: &Round,
    ) {
        let state = self.consensus_state_mut(id);
        match state.and_then(|state| state.outcome.take()) {
            None => {}
            Some(ExecutionResult::Response(response)) => {
                self.log_votes(cx, id, round.votes());
                if let Response::Rejected(Rejection::ConditionFailed(_)) = response {
                    cx.emit(Event::ConditionFailed);
                }
                self.finish(cx, id, response);
            }
            Some(ExecutionResult::Write { mut state, .. }) => {
                if state.is_conditional {
                    cx.emit(Event::ConditionMet);
                }
                for (node, _) in round.votes() {
                    state.mark_sent(node);
                    state.mark_acknowledged(node, true);
                }
                let request = self.remove_request(cx, id).expect("it had an outcome");
                self.insert(id, request.request_cx, RequestKind::Write(state));
                self.log_votes(cx, id, round.votes());
                self.advance_write(cx, id);
                self.retarget_write(cx, id);
            }
        }
    }
}

/// Merges the result of a quorum read into this node's record.
///
/// # Errors
/// Fails if the replica does not accept a value because it stored and lost or deleted that value
/// earlier. A missing-value check then determines whether it was deleted or lost.
fn merge_read(cx: &mut NodeContext, target: &KeyTarget, read: &Record) -> Result<(), Rejection> {
    let vnode = target.vnode;
    let bucket = target.id;
    let key = target.key_bytes();
    // Skip the merge if the vnode has moved or the bucket was dropped. The request is then rejected
    // when it executes.
    if read.is_empty() || !cx.is_replica(vnode) || !cx.is_accessible(bucket, vnode.keyspace) {
        return Ok(());
    }
    if read
        .missing_in(&*cx.replica.load_cached(vnode, bucket, &key)?)
        .is_empty()
    {
        return Ok(());
    }
    let merge = MergeRequest::new(vnode, bucket, key.clone(), read.encode());
    cx.replica.merge_chosen(&merge)?;
    let local = cx.replica.load_cached(vnode, bucket, &key)?;
    let now_ms = cx.replica.wall_clock().now_ms;
    let has_missing_value = read
        .live()
        .iter()
        .filter(|value| !value.is_expired(now_ms))
        .map(|value| value.range.dot)
        .any(|dot| local.find(dot).is_none() && !local.tombstones().contains(dot));
    if has_missing_value {
        let reason = "consistency check in progress for a missing value";
        return Err(Rejection::Recovering(reason.to_owned()));
    }
    Ok(())
}

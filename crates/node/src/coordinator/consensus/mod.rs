//! Linearizable buckets: the write owner of each vnode is a Multi-Paxos proposer (Lamport, 2001).
//! `docs/design/linearizable.md` has the rules L1 to L14, and `replica::acceptors` the acceptor.
//!
//! - `request` tracks a client request, its quorum reads and its response.
//! - `proposer` schedules a vnode's rounds and handles their failures.
//! - `term` holds the log, and `round` counts the votes of one round.
//! - `execute` computes the responses and deltas of requests.
//! - `lock` executes lock operations, and `leases` tracks lease ages.
//!
//! This file dispatches events to the per-vnode proposers and owns their timers.

mod execute;
mod leases;
mod lock;
mod proposer;
pub(crate) mod request;
mod round;
mod term;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ReplicaReply, RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::consensus::leases::LeaseTable;
use crate::coordinator::consensus::proposer::Proposer;
use crate::coordinator::consensus::request::ConsensusState;
use crate::coordinator::consensus::round::Round;
use crate::time::Time;

/// This node's Multi-Paxos proposers, one per linearizable vnode.
#[derive(Default)]
pub(crate) struct ProposerTable {
    all: BTreeMap<VnodeId, Box<Proposer>>,
    /// The proposers with unprocessed events.
    due: BTreeSet<VnodeId>,
    /// Maps each in-flight Paxos round to its vnode.
    rounds: BTreeMap<RequestId, VnodeId>,
    timers: BTreeSet<(Time, VnodeId)>,
    leases: LeaseTable,
}

impl ProposerTable {
    /// When [`Coordinator::advance_proposers`] must next run, absent other input.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether a reply with this id belongs to a round in flight.
    pub(crate) fn awaits(&self, id: RequestId) -> bool {
        self.rounds.contains_key(&id)
    }

    /// The vnodes with proposed entries that may never be chosen.
    pub(crate) fn with_unchosen_entries(&self) -> impl Iterator<Item = VnodeId> {
        let proposers = self.all.values();
        proposers
            .filter(|it| it.has_unchosen())
            .map(|it| it.vnode())
    }

    /// The acceptors that have voted for a vnode's round in flight, and when.
    pub(crate) fn votes(&self, vnode: VnodeId) -> Vec<(NodeId, Time)> {
        let round = self.all.get(&vnode).and_then(|proposer| proposer.round());
        round.into_iter().flat_map(Round::votes).collect()
    }

    /// The acceptors whose votes a vnode's round in flight lacks. Empty if the round has only just
    /// begun, because a request may have spent its time waiting for earlier rounds.
    pub(crate) fn missing_voters(&self, cx: &NodeContext, vnode: VnodeId) -> Vec<NodeId> {
        let round = self.all.get(&vnode).and_then(|proposer| proposer.round());
        round
            .filter(|round| round.age(cx.now) >= cx.config.limits.hedge_delay_max)
            .map_or_else(Vec::new, |round| round.missing_voters(cx))
    }

    /// Passes the reply of an acceptor to its round.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        reply: ReplicaReply,
    ) {
        if let Some(vnode) = self.rounds.get(&id)
            && let Some(proposer) = self.all.get_mut(vnode)
        {
            proposer.on_reply(cx, from, reply);
            self.due.insert(*vnode);
        }
    }

    /// Called when this node becomes a vnode's write owner. Another node may have acted as the
    /// Paxos proposer in the meantime.
    pub(crate) fn on_ownership_acquired(&mut self, vnode: VnodeId) {
        if let Some(proposer) = self.all.get_mut(&vnode) {
            proposer.drop_ballot();
        }
    }

    /// Called when the records that a vnode's adopted Paxos log refers to have been prefetched, or
    /// the prefetch has timed out.
    pub(crate) fn on_log_prefetched(&mut self, vnode: VnodeId) {
        if let Some(proposer) = self.all.get_mut(&vnode) {
            proposer.on_log_prefetched();
            self.due.insert(vnode);
        }
    }

    /// Handles a connect or disconnect, which may restore or break a round's quorum.
    pub(crate) fn on_connection_changed(&mut self, cx: &NodeContext, node: NodeId) {
        for vnode in self.rounds.values() {
            if let Some(proposer) = self.all.get_mut(vnode) {
                proposer.on_connection_changed(cx.now, node);
                self.due.insert(*vnode);
            }
        }
    }

    /// Handles a layout change, which invalidates the votes of in-flight rounds (rule L11).
    pub(crate) fn on_layouts_changed(&mut self) {
        self.rounds.clear();
        for (vnode, proposer) in &mut self.all {
            proposer.discard_round();
            self.due.insert(*vnode);
        }
    }

    /// Queues a request that is new or has finished its quorum reads.
    fn enqueue(&mut self, vnode: VnodeId, request: RequestId) {
        self.all
            .entry(vnode)
            .or_insert_with(|| Box::new(Proposer::new(vnode)))
            .enqueue(request);
        self.due.insert(vnode);
    }

    /// Removes the next proposer with pending work, along with its round and timer.
    fn take_due_proposer(&mut self, now: Time) -> Option<Box<Proposer>> {
        let timer = self.timers.first().filter(|(at, _)| *at <= now);
        let vnode = self.due.pop_first().or(timer.map(|(_, vnode)| *vnode))?;
        let proposer = self.all.remove(&vnode).expect("a due proposer exists");
        if let Some(at) = proposer.timer {
            self.timers.remove(&(at, vnode));
        }
        if let Some(id) = proposer.round_id() {
            self.rounds.remove(&id);
        }
        Some(proposer)
    }

    fn reinsert_proposer(&mut self, mut proposer: Box<Proposer>) {
        let vnode = proposer.vnode();
        proposer.timer = proposer.wake_at();
        self.timers.extend(proposer.timer.map(|at| (at, vnode)));
        self.rounds
            .extend(proposer.round_id().map(|id| (id, vnode)));
        self.all.insert(vnode, proposer);
    }
}

impl Coordinator {
    /// Whether this node has a Paxos round or a linearizable request in flight for any vnode that
    /// matches `predicate`.
    pub(crate) fn has_consensus_in_flight(&self, predicate: impl Fn(VnodeId) -> bool) -> bool {
        let requests = self
            .requests
            .keys()
            .filter_map(|id| self.consensus_state(*id));
        let rounds = self.proposers.rounds.values().copied();
        requests
            .map(ConsensusState::vnode)
            .chain(rounds)
            .any(predicate)
    }

    /// Advances the proposers with pending work, or returns `None` if there are none. Returns the
    /// vnodes that started a new term, whose local replicas must catch up.
    pub(crate) fn advance_proposers(&mut self, cx: &mut NodeContext) -> Option<Vec<VnodeId>> {
        let mut new_terms = None;
        while let Some(mut proposer) = self.proposers.take_due_proposer(cx.now) {
            let before = proposer.term_id();
            proposer.advance(cx, self);
            let is_new = proposer.term_id().is_some_and(|id| Some(id) != before);
            let new_terms = new_terms.get_or_insert_with(Vec::new);
            new_terms.extend(is_new.then_some(proposer.vnode()));
            self.proposers.reinsert_proposer(proposer);
        }
        new_terms
    }
}

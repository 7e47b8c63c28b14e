//! When this node may vote and propose for a linearizable vnode, and with which quorum. The rules
//! are in `docs/design/linearizable.md`.

use std::time::Duration;

use quorate_protocol::{
    AcceptorRow, Backoff, BucketId, ConsensusRequest, Get, LogEntry, MergeRequest, Options, Phase,
    Proposal, Quorum, Rejection, ReplicaReply, Route, VnodeId, Vote,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::clocks::ClockState;
use crate::cluster::quorum::{QuorumSpec, QuorumState, ReplicaNode};
use crate::context::parked::ParkedWork;
use crate::context::{NodeContext, Waiter};
use crate::permissions::Permission;
use crate::time::Time;

/// How long a proposer passes on its requests after a rival has preempted it.
const DUEL_BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

fn majority_of(replicas: &[ReplicaNode]) -> QuorumSpec {
    QuorumSpec::new("w", Quorum::Majority, replicas, 0, false).expect("a majority is possible")
}

impl NodeContext {
    pub(crate) fn is_linearizable(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|placement| placement.is_linearizable())
    }

    /// The quorum of a round: a majority in each live layout (rule L11).
    ///
    /// # Errors
    /// A rejection, if the reachable nodes cannot meet it.
    pub(crate) fn consensus_quorum(&self, vnode: VnodeId) -> Result<QuorumSpec, Rejection> {
        let placement = self.buckets.placement(vnode.keyspace).into_iter();
        let layouts = placement.flat_map(|placement| placement.writers(vnode.partition));
        let majorities = layouts.filter(|all| !all.is_empty()).map(majority_of);
        let quorum = majorities.fold(QuorumSpec::default(), QuorumSpec::and);
        self.check_reachable(&quorum)?;
        Ok(quorum)
    }

    /// Rejects unless this node may be the proposer of a vnode now.
    pub(crate) fn check_may_propose(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if !self.is_replica(vnode) {
            let version = self.layouts.version();
            return Err(Rejection::LayoutMismatch { version });
        }
        self.replica.check(Permission::ProposeInVnode, vnode)?;
        let backoff = self.proposer_backoffs.get(&vnode);
        let why = if backoff.is_some_and(|(until, _)| *until > self.now) {
            "key owner is unreachable"
        } else if self.clock_state() == ClockState::Unknown {
            "clock not yet initialized"
        } else {
            return self.check_clock();
        };
        Err(Rejection::Recovering(why.to_owned()))
    }

    /// Rejects if this node's disk is nearly full, and another replica with room is up. That one
    /// should be the owner. Otherwise gets and puts would move the ownership back and forth.
    pub(crate) fn check_owner_space(&self, vnode: VnodeId) -> Result<(), Rejection> {
        let placement = self.buckets.placement(vnode.keyspace).into_iter();
        let mut readers = placement.flat_map(|placement| placement.readers(vnode.partition));
        let has_capacity = |replica: &ReplicaNode| {
            let peer = self.peers.get(&replica.node);
            peer.is_some_and(|peer| peer.up && peer.full.is_none())
        };
        if self.replica.is_full() && readers.any(has_capacity) {
            self.replica.check_space()?;
        }
        Ok(())
    }

    /// Another proposer has preempted this one. If the rival may be unreachable, ownership cannot
    /// end the duel. Then this node backs off, and this function returns true.
    pub(crate) fn back_off_from_duel(&mut self, vnode: VnodeId) -> bool {
        if self.primaries(vnode).iter().all(|node| self.is_up(*node)) {
            return false;
        }
        self.emit(Event::ProposerBackedOff);
        let (until, count) = self.proposer_backoffs.entry(vnode).or_default();
        if self.now.since(*until) > DUEL_BACKOFF.max {
            *count = 0;
        }
        *until = self.now.after(DUEL_BACKOFF.next(count));
        true
    }

    /// Whether this node has exchanged with enough intact replicas to form a read majority, in
    /// exchanges that began at `since` or later (rule L5).
    pub(crate) fn has_caught_up(&self, vnode: VnodeId, since: Time) -> bool {
        let has_exchanged = |node: NodeId| {
            let began = self.exchanged_with_intact.get(&(vnode, node));
            node == self.config.me || began.is_some_and(|at| *at >= since)
        };
        self.buckets
            .placement(vnode.keyspace)
            .is_some_and(|placement| {
                let majority = majority_of(placement.readers_with_dead(vnode.partition));
                majority.quorum_state(has_exchanged, |_| false) == QuorumState::Reached
            })
    }

    /// Replies to another node's proposer.
    pub(crate) fn on_consensus(&mut self, waiter: Waiter, request: &ConsensusRequest) {
        match self.vote_for_peer(request) {
            Ok(vote) => self.send_vote(request.vnode, vote, waiter),
            Err(rejection) => self.reply(waiter, ReplicaReply::Rejected(rejection)),
        }
    }

    fn vote_for_peer(&mut self, request: &ConsensusRequest) -> Result<Vote, Rejection> {
        let state = self.vnode_state(request.vnode);
        self.replica
            .member_state()
            .check_for(Permission::VoteInVnode, state)?;
        let stale = |id: &BucketId| self.buckets.reject_stale(*id, request.vnode.keyspace);
        if let Phase::Accept { buckets, .. } = &request.phase
            && let Some(rejection) = buckets.iter().find_map(stale)
        {
            return Err(rejection);
        }
        if let Phase::Accept {
            proposal,
            uses_reserve,
            ..
        } = &request.phase
            && !proposal.log.is_empty()
            && proposal.ballot >= self.replica.promised(request.vnode)
        {
            self.scheduler.note_request(self.now);
            if *uses_reserve {
                self.replica.check_backlog()?;
            } else {
                self.replica.check_space()?;
            }
            self.merge_chosen(request.vnode, request.chosen())?;
        }
        self.replica.vote(request.vnode, &request.phase)
    }

    /// Sends a vote once everything that it is based on is synced.
    pub(crate) fn send_vote(&mut self, vnode: VnodeId, vote: Vote, waiter: Waiter) {
        if let Some((waiter, reply)) = self.replica.reply_when_vote_synced(vnode, vote, waiter) {
            self.reply(waiter, reply);
        }
    }

    /// Prefetches the records that an adopted log changes. Returns whether the owner must wait.
    pub(crate) fn prefetch_log(
        &mut self,
        vnode: VnodeId,
        adopted: &Proposal,
        timeout: Duration,
    ) -> bool {
        let keys = adopted
            .changes()
            .map(|change| (change.bucket, &change.key[..]));
        let rows = || self.replica.rows_of(vnode, keys);
        if !adopted.log.is_empty()
            && let Some(wait) = self.wait_for_rows(adopted.changes().count(), || None, rows)
        {
            self.park(
                ParkedWork::AdoptedLog(vnode),
                wait,
                0,
                self.now.after(timeout),
            );
            return true;
        }
        false
    }

    /// Merges chosen entries into this node's records. It skips the changes of dropped buckets.
    pub(crate) fn merge_chosen(
        &mut self,
        vnode: VnodeId,
        entries: &[LogEntry],
    ) -> Result<(), Rejection> {
        for entry in entries {
            let mut changes = entry.changes.clone();
            changes.retain(|change| !self.buckets.is_over(change.bucket, vnode.keyspace));
            if !changes.iter().all(|c| self.buckets.is_named(c.bucket)) {
                let why = "the consensus log references an unknown bucket";
                return Err(Rejection::Recovering(why.to_owned()));
            }
            self.replica.merge_chosen(&MergeRequest {
                vnode,
                changes,
                durable: true,
                hint_for: None,
                route: Route::default(),
            })?;
        }
        Ok(())
    }

    /// For each stalled log, a get that makes its owner finish the log (rule L9). A log that has
    /// only changes of dropped buckets is truncated here. Call this once a second.
    pub(crate) fn gets_for_stalled_logs(&mut self) -> Vec<Get> {
        let mut gets = Vec::new();
        for vnode in self.replica.stalled_logs() {
            let Some(row) = self.replica.acceptor_row(vnode) else {
                continue;
            };
            let is_stale = |bucket| self.buckets.reject_stale(bucket, vnode.keyspace).is_some();
            let live = row.accepted.changes().find(|one| !is_stale(one.bucket));
            if let Some(change) = live {
                let key = String::from_utf8_lossy(&change.key);
                let bucket = self.buckets.name_of(change.bucket);
                gets.extend(bucket.map(|bucket| Get::new(bucket, key, Options::default())));
            } else {
                let truncated = AcceptorRow {
                    promised: row.promised,
                    accepted: Proposal {
                        log: Vec::new(),
                        ..row.accepted
                    },
                };
                // After a failure of the disk, the log stays until the next start.
                let _ = self.replica.merge_acceptor_row(vnode, &truncated);
            }
        }
        gets
    }
}

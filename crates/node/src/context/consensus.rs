//! When this node may vote and propose for a linearizable vnode, and with which quorum. The rules
//! are in `docs/design/linearizable.md`.

use std::time::Duration;

use quorate_protocol::{
    AcceptorRow, Ballot, BucketId, ConsensusRequest, Get, LogEntry, MergeRequest, Options, Phase,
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
        if self.clock_state() == ClockState::Unknown {
            return Err(Rejection::Recovering(
                "clock not yet initialized".to_owned(),
            ));
        }
        self.check_clock()
    }

    /// Rejects if this node steps aside for another primary, or may not propose at all.
    pub(crate) fn check_should_propose(&self, vnode: VnodeId) -> Result<(), Rejection> {
        self.check_may_propose(vnode)?;
        self.check_owner_clock(vnode)?;
        if self.awaits_clock_tiebreak() {
            return Err(Rejection::Recovering(
                "initial clock skew check pending".to_owned(),
            ));
        }
        self.check_duel_backoff(vnode)
    }

    /// Rejects if this node's clock is an outlier, and another primary can take over (rule L13).
    pub(crate) fn check_owner_clock(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if self.is_clock_outlier()
            && self
                .owner_candidates(vnode)
                .iter()
                .any(|it| self.can_take_over(vnode, it.node))
        {
            let name = self.name_of(self.config.me);
            return Err(Rejection::ClockSkew(format!(
                "{name}'s clock differs from most peer clocks by several seconds or more"
            )));
        }
        Ok(())
    }

    /// Rejects during a backoff. After a recurring duel, it has no time limit, because each return
    /// of this node would restart all lock leases.
    pub(crate) fn check_duel_backoff(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if self.duels.is_recent(vnode, self.now)
            || (self.duels.is_recurring(vnode) && self.successors(vnode).next().is_some())
        {
            return Err(Rejection::Recovering("key owner is unreachable".to_owned()));
        }
        Ok(())
    }

    /// The primaries to which nodes route a vnode's requests, in preference list order.
    fn owner_candidates(&self, vnode: VnodeId) -> &[ReplicaNode] {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.map_or(&[], |placement| placement.readers(vnode.partition))
    }

    fn can_take_over(&self, vnode: VnodeId, node: NodeId) -> bool {
        node != self.config.me
            && self.is_up(node)
            && !self.is_stopping(node)
            && !self.is_degraded(node, self.owner_candidates(vnode))
    }

    /// The primaries after this node in the preference list that can take over.
    fn successors(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> {
        self.owner_candidates(vnode)
            .iter()
            .map(|replica| replica.node)
            .skip_while(|node| *node != self.config.me)
            .filter(move |node| self.can_take_over(vnode, *node))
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

    /// Handles the loss of this node's term to a rival's `ballot`. Backs off if the likely cause is
    /// a cut link of this node, because ownership cannot end such a duel.
    pub(crate) fn back_off_from_duel(&mut self, vnode: VnodeId, ballot: Ballot) {
        let unreachable: Vec<NodeId> = self
            .peers
            .keys()
            .copied()
            .filter(|node| !self.is_up(*node))
            .collect();
        if unreachable.is_empty() || self.check_duel_backoff(vnode).is_err() {
            return;
        }
        let is_bypassed = match self.duels.rival(vnode, ballot) {
            // A successor gets the requests of the nodes that cannot reach this one.
            Some(rival) => self.successors(vnode).any(|node| node == rival),
            None => self
                .primaries(vnode)
                .iter()
                .any(|node| unreachable.contains(node)),
        };
        if is_bypassed {
            self.emit(Event::ProposerBackedOff);
            self.duels.back_off(vnode, self.now, unreachable);
        }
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
        if let Waiter::Peer(from, _) = waiter {
            self.duels
                .record_ballot(request.vnode, request.phase.ballot(), from);
        }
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
                dependencies: None,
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

//! Decides when this node may vote and propose for a linearizable vnode, and with which quorum. The
//! rules are in `docs/design/linearizable.md`.

use std::time::Duration;

use quorate_protocol::{
    AcceptorRow, Ballot, ConsensusRequest, Get, LogEntry, MergeRequest, Options, Phase, Proposal,
    Quorum, Rejection, ReplicaReply, Route, VnodeId, Vote,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::clocks::skew::ClockState;
use crate::cluster::quorum::{QuorumSpec, QuorumState, ReplicaNode};
use crate::context::parked::ParkedWork;
use crate::context::{NodeContext, Waiter};
use crate::permissions::Permission;
use crate::time::Time;

fn majority_quorum(replicas: &[ReplicaNode]) -> QuorumSpec {
    QuorumSpec::new("w", Quorum::Majority, replicas, 0, false).expect("a majority is possible")
}

impl NodeContext {
    pub(crate) fn is_linearizable(&self, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|placement| placement.is_linearizable())
    }

    /// Returns the quorum for a Paxos round: a majority in each live layout (rule L11).
    ///
    /// # Errors
    /// Fails if too few nodes are reachable to form the quorum.
    pub(crate) fn consensus_quorum(&self, vnode: VnodeId) -> Result<QuorumSpec, Rejection> {
        let quorum = self
            .buckets
            .placement(vnode.keyspace)
            .into_iter()
            .flat_map(|placement| placement.writers(vnode.partition))
            .filter(|replicas| !replicas.is_empty())
            .map(majority_quorum)
            .fold(QuorumSpec::default(), QuorumSpec::and);
        self.check_reachable(&quorum)?;
        Ok(quorum)
    }

    /// Checks that this node may currently act as a vnode's proposer.
    pub(crate) fn check_may_propose(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if !self.is_replica(vnode) {
            let version = self.layouts.version();
            return Err(Rejection::LayoutMismatch { version });
        }
        self.replica
            .vnodes
            .check(Permission::ProposeInVnode, vnode)?;
        if self.clock_skew.state() == ClockState::Unknown {
            return Err(Rejection::Recovering(
                "clock not yet initialized".to_owned(),
            ));
        }
        self.check_clock()
    }

    /// Fails if this node may not propose, or should defer to another primary.
    pub(crate) fn check_should_propose(&self, vnode: VnodeId) -> Result<(), Rejection> {
        self.check_may_propose(vnode)?;
        self.check_owner_clock(vnode)?;
        self.check_duel_backoff(vnode)
    }

    /// Fails if this node's clock is suspect and another primary can take over (rule L13).
    pub(crate) fn check_owner_clock(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if self.clock_correction.is_suspect(&self.clocks)
            && self
                .owner_candidates(vnode)
                .iter()
                .any(|it| self.can_take_over(vnode, it.node))
        {
            let name = self.name_of(self.config.me);
            return Err(Rejection::ClockSkew(format!(
                "{name}'s clock differs from the peer clocks by several seconds or more"
            )));
        }
        Ok(())
    }

    /// Fails while this node is backing off from a proposer duel. After a recurring duel, the
    /// backoff has no time limit, because all lock leases would restart each time this node took
    /// over again.
    pub(crate) fn check_duel_backoff(&self, vnode: VnodeId) -> Result<(), Rejection> {
        if self.duels.is_backing_off(vnode, self.now)
            || (self.duels.has_recurring_duel(vnode) && self.successors(vnode).next().is_some())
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

    /// The primaries after this node in the preference list that can take over. Slow primaries
    /// count as the last ones, as they do for routing.
    fn successors(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> {
        let primaries = self
            .owner_candidates(vnode)
            .iter()
            .map(|replica| replica.node);
        let fast = primaries.clone().filter(|node| !self.is_slow(*node));
        let slow = primaries.filter(|node| self.is_slow(*node));
        fast.chain(slow)
            .skip_while(|node| *node != self.config.me)
            .filter(move |node| self.can_take_over(vnode, *node))
    }

    /// Fails if this node's disk is nearly full and another replica with free space is up. That
    /// replica should be the owner, or gets and puts would move the ownership back and forth.
    pub(crate) fn check_owner_space(&self, vnode: VnodeId) -> Result<(), Rejection> {
        let placement = self.buckets.placement(vnode.keyspace).into_iter();
        let mut readers = placement.flat_map(|placement| placement.readers(vnode.partition));
        let has_peer_with_space = readers.any(|replica| {
            self.peers
                .get(&replica.node)
                .is_some_and(|peer| peer.up && peer.full.is_none())
        });
        if self.replica.disk.is_full() && has_peer_with_space {
            self.replica.disk.check_space()?;
        }
        Ok(())
    }

    /// Handles the preemption of this node's term by a rival's `ballot`. Backs off if the likely
    /// cause is a broken link to this node, because write ownership cannot resolve such a duel.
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
        let is_bypassed = match self.duels.competing_proposer(vnode, ballot) {
            // Back off if the rival is later in the preference list, because such a primary
            // receives the requests of the nodes that cannot reach this node.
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
            node == self.config.me || self.freshness.has_exchanged_with_intact(vnode, node, since)
        };
        self.buckets
            .placement(vnode.keyspace)
            .is_some_and(|placement| {
                let majority = majority_quorum(placement.readers_with_dead(vnode.partition));
                majority.quorum_state(has_exchanged, |_| false) == QuorumState::Reached
            })
    }

    /// Handles a Paxos request from another node's proposer.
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
            .vnodes
            .member_state()
            .check_for(Permission::VoteInVnode, state)?;
        if let Phase::Accept { buckets, .. } = &request.phase
            && let Some(rejection) = buckets.iter().find_map(|id| {
                self.buckets
                    .stale_bucket_rejection(*id, request.vnode.keyspace)
            })
        {
            return Err(rejection);
        }
        if let Phase::Accept {
            proposal,
            uses_reserve,
            ..
        } = &request.phase
            && !proposal.log.is_empty()
            && proposal.ballot >= self.replica.acceptors.promised(request.vnode)
        {
            self.scheduler.note_request(self.now);
            if *uses_reserve {
                self.replica.disk.check_backlog()?;
            } else {
                self.replica.disk.check_space()?;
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
        let rows = || self.replica.rows_for_keys(vnode, keys);
        if !adopted.log.is_empty()
            && let Some(wait) =
                self.wait_condition_for_rows(adopted.changes().count(), || None, rows)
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

    /// Merges chosen log entries into the local records, skipping changes to dropped buckets.
    pub(crate) fn merge_chosen(
        &mut self,
        vnode: VnodeId,
        entries: &[LogEntry],
    ) -> Result<(), Rejection> {
        for entry in entries {
            let mut changes = entry.changes.clone();
            changes.retain(|change| {
                !self
                    .buckets
                    .is_generation_dropped(change.bucket, vnode.keyspace)
            });
            if !changes.iter().all(|c| self.buckets.has_name_for(c.bucket)) {
                let reason = "the consensus log references an unknown bucket";
                return Err(Rejection::Recovering(reason.to_owned()));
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

    /// Builds one get request per stalled Paxos log. The get makes the vnode's owner finish the log
    /// (rule L9). A log that contains only changes to dropped buckets is truncated instead. Call
    /// this once a second.
    pub(crate) fn build_gets_for_stalled_logs(&mut self) -> Vec<Get> {
        let mut gets = Vec::new();
        for vnode in self.replica.acceptors.stalled_logs() {
            let Some(row) = self.replica.acceptors.row(vnode) else {
                continue;
            };
            let live = row.accepted.changes().find(|change| {
                self.buckets
                    .stale_bucket_rejection(change.bucket, vnode.keyspace)
                    .is_none()
            });
            if let Some(change) = live {
                let key = String::from_utf8_lossy(&change.key);
                let Some(bucket) = self.buckets.bucket_name(change.bucket) else {
                    continue;
                };
                let options = Options {
                    closed_generation: self.buckets.resolve(bucket).1.closed_generation,
                    ..Options::default()
                };
                gets.push(Get::new(bucket, key, options));
            } else {
                let truncated = AcceptorRow {
                    promised: row.promised,
                    accepted: Proposal {
                        log: Vec::new(),
                        ..row.accepted
                    },
                };
                // If the disk has failed, the log remains until the next start.
                let _ = self.replica.merge_acceptor_row(vnode, &truncated);
            }
        }
        gets
    }
}

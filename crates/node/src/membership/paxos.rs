//! Consensus on the next ring layout. For each version, a majority of the nodes of the previous
//! layout chooses one layout with single-decree Paxos (Lamport 1998).
//!
//! A proposer first sends `Prepare` to all these nodes. It then sends `Accept` with the layout that
//! was accepted in the highest earlier round, or with its own if there is none. If two operators
//! apply different layouts, only one succeeds, and the other receives a conflict error.
//!
//! The previous layout is the latest one that was chosen, even if the change to it is still in
//! progress.
//!
//! If the new layout raises the feature level, all nodes of the live layouts must promise, and each
//! reports the levels that its version supports. The level thus rises only if every node can read
//! it.
//!
//! If so many nodes are dead that no majority is left, all remaining nodes act as acceptors,
//! including those of older layouts that are still live. At least one of them took part in every
//! earlier decision, unless the entire majority that made it is dead.
//!
//! The vote of an acceptor that may have forgotten an earlier vote does not count. A forced change
//! counts it, but only if all remaining nodes vote.
//!
//! *Invariant:* a phase completes only once the request is on the proposer's own disk, even if the
//! proposer is not an acceptor. A recovering acceptor therefore learns of every vote that may be
//! counted.

use std::collections::BTreeSet;

use quorate_protocol::{
    ApplyLayoutRequest, Ballot, ChangeBlocker, KeyspaceCoverage, LayoutReply, LayoutRequest,
    Message, ProposedLayout, QuorumTimeout, Rejection, ReplicaRequest, RequestId, Response,
    VoterState, last_region_message,
};
use quorate_ring::{Layout, NodeId, PartitionLossCounts};

use crate::cluster::layouts::LayoutView;
use crate::cluster::quorum::QuorumFailure;
use crate::context::{LocalMessage, NodeContext};
use crate::feature_levels::newest;
use crate::membership::Membership;
use crate::membership::next_layout::LayoutJob;
use crate::permissions::Permission;
use crate::time::Time;

/// The maximum number of rounds per proposal.
const ROUNDS_MAX: u32 = 16;
/// The maximum number of layout changes in progress, unless a node is declared dead. Each of them
/// slows down writes, because a write needs a quorum in every live layout.
const CHANGES_MAX: usize = 4;
/// The maximum round number. Proposers continue from the highest round that they have seen, so one
/// absurdly high number would leave no room for later rounds.
pub(super) const ROUND_MAX: u64 = 1 << 48;

/// The state of one Paxos proposer in the vote on the next layout.
#[derive(Debug)]
pub(crate) struct Proposer {
    me: NodeId,
    wanted: ProposedLayout,
    /// The nodes of the previous layout.
    previous_nodes: BTreeSet<NodeId>,
    /// The acceptors: the nodes of the previous layout, or all remaining nodes if no majority of
    /// them is left.
    acceptors: BTreeSet<NodeId>,
    /// The number of acceptors that must agree: a majority, or all remaining nodes.
    needed: usize,
    /// The non-acceptor nodes of the new layout, if the previous layout has lost its majority. That
    /// majority may have chosen a layout that only a joining node knows, so each witness must first
    /// confirm that it knows no later layout.
    witnesses: BTreeSet<NodeId>,
    /// The witnesses that have confirmed that they know no later layout.
    witnesses_responded: BTreeSet<NodeId>,
    ballot: Ballot,
    rounds: u32,
    /// The layout to be accepted, once enough acceptors have promised.
    proposed: Option<ProposedLayout>,
    /// The participants that have promised, or accepted, in this round.
    agreed: BTreeSet<NodeId>,
    /// The nodes in `agreed` that may have forgotten an earlier vote.
    unrecovered: BTreeSet<NodeId>,
    /// Whether the operator has declared nodes dead, and accepts data loss.
    is_forced: bool,
    /// Whether any round has sent an `Accept`.
    has_proposed: bool,
    /// The nodes that will not agree in this round.
    lost: BTreeSet<NodeId>,
    /// Whether a node in `lost` rejected only because it has not persisted the latest layout. It
    /// will do so soon, so another round may succeed.
    is_too_early: bool,
    /// The proposal that was accepted in the highest earlier round.
    highest_accepted: Option<(Ballot, ProposedLayout)>,
    /// When the client's request times out.
    deadline: Time,
    /// Whether Paxos chose the layout that the client requested, or `None` until a layout is
    /// chosen. The client receives its response once this node uses the chosen layout.
    chosen: Option<bool>,
}

/// The proposer's next step.
enum ProposerAction {
    Wait,
    /// Send `Accept` to the acceptors.
    Propose,
    /// A layout is chosen.
    Chosen,
    /// Too few nodes can agree in this round, but another round may reach more.
    Retry,
    /// Too few nodes can agree.
    Fail,
}

impl Proposer {
    fn new(
        me: NodeId,
        wanted: ProposedLayout,
        known: &LayoutView,
        accept_loss: bool,
        attempt: u64,
    ) -> Self {
        let previous_nodes: BTreeSet<NodeId> =
            known.newest().nodes().iter().map(|n| n.id).collect();
        let mut witnesses = BTreeSet::new();
        let raises_level = wanted.layout.feature_level() > known.newest().feature_level();
        let (acceptors, needed) = if raises_level {
            let all: BTreeSet<NodeId> = known.nodes().into_iter().collect();
            let needed = all.len();
            (all, needed)
        } else if has_lost_majority(&previous_nodes, &wanted.dead) {
            let all: BTreeSet<NodeId> = known.nodes().into_iter().collect();
            let remaining = &all - &wanted.dead;
            let new = wanted.layout.nodes().iter().map(|n| n.id);
            witnesses.extend(new.filter(|n| !remaining.contains(n)));
            (remaining.clone(), remaining.len())
        } else {
            (previous_nodes.clone(), previous_nodes.len() / 2 + 1)
        };
        Proposer {
            is_forced: accept_loss && !wanted.dead.is_empty(),
            me,
            wanted,
            previous_nodes,
            acceptors,
            needed,
            witnesses,
            witnesses_responded: BTreeSet::new(),
            ballot: Ballot { round: 0, attempt },
            rounds: 0,
            proposed: None,
            agreed: BTreeSet::new(),
            unrecovered: BTreeSet::new(),
            has_proposed: false,
            lost: BTreeSet::new(),
            is_too_early: false,
            highest_accepted: None,
            deadline: Time::default(),
            chosen: None,
        }
    }

    /// Whether a majority may have chosen this accepted proposal, in which case this proposer must
    /// adopt it.
    ///
    /// If no majority is left, all remaining nodes are queried. If none of them knows that a
    /// proposal from before the loss was chosen, that proposal need not be adopted. It may even
    /// contain nodes that are now dead.
    fn may_be_chosen(&self, accepted: &ProposedLayout) -> bool {
        !has_lost_majority(&self.previous_nodes, &self.wanted.dead)
            || has_lost_majority(&self.previous_nodes, &accepted.dead)
            || accepted.dead.is_superset(&self.wanted.dead)
    }

    /// Returns the nodes that take part in the vote: the acceptors and the proposer.
    fn participants(&self) -> BTreeSet<NodeId> {
        self.acceptors.iter().copied().chain([self.me]).collect()
    }

    /// Counts the recovered acceptors among `voters`. Only their votes count in an unforced change.
    fn count_recovered(&self, voters: &BTreeSet<NodeId>) -> usize {
        voters
            .intersection(&self.acceptors)
            .filter(|node| !self.unrecovered.contains(node))
            .count()
    }

    /// Whether the votes of these participants would suffice.
    fn is_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        let mut remaining = self.acceptors.difference(&self.wanted.dead);
        voters.contains(&self.me)
            && (self.count_recovered(voters) >= self.needed
                || (self.is_forced && remaining.all(|node| voters.contains(node))))
    }

    fn count_vote(&mut self, from: NodeId, voter: VoterState) {
        self.agreed.insert(from);
        if voter == VoterState::Unrecovered {
            self.unrecovered.insert(from);
        }
    }

    fn next_action(&self) -> ProposerAction {
        if self.chosen.is_some() {
            return ProposerAction::Wait;
        }
        if self.lost.iter().any(|node| self.witnesses.contains(node)) {
            return ProposerAction::Fail;
        }
        if self.is_quorum(&self.agreed) {
            return match self.proposed {
                None if self.witnesses_responded.len() < self.witnesses.len() => {
                    ProposerAction::Wait
                }
                None => ProposerAction::Propose,
                Some(_) => ProposerAction::Chosen,
            };
        }
        let remaining = &self.participants() - &self.lost;
        let may_retry = self.is_too_early && self.rounds < ROUNDS_MAX;
        // Wait for the remaining nodes before retrying. This also gives all nodes time to persist
        // the layout before the next round.
        if self.is_quorum(&remaining) || (may_retry && remaining.len() > self.agreed.len()) {
            ProposerAction::Wait
        } else if may_retry {
            ProposerAction::Retry
        } else {
            ProposerAction::Fail
        }
    }

    /// Records that a node is unreachable or has rejected. Has no effect if it has already agreed.
    pub(crate) fn mark_lost(&mut self, node: NodeId) {
        let is_awaited = |all: &BTreeSet<NodeId>, responders: &BTreeSet<NodeId>| {
            all.contains(&node) && !responders.contains(&node)
        };
        if is_awaited(&self.participants(), &self.agreed)
            || is_awaited(&self.witnesses, &self.witnesses_responded)
        {
            self.lost.insert(node);
        }
    }

    /// Builds the response for too few votes, naming any unrecovered acceptors.
    fn failure_response(&self, cx: &NodeContext) -> Response {
        if self.has_proposed || self.unrecovered.is_empty() || self.is_forced {
            return self.no_quorum_response(QuorumFailure::Unreachable);
        }
        let names: Vec<_> = self
            .unrecovered
            .iter()
            .map(|node| cx.name_of(*node))
            .collect();
        Response::Rejected(Rejection::blocked(
            ChangeBlocker::MissingVoters,
            format!(
                "layout quorum unavailable: {} votes required; {} cannot vote until all peers \
                 respond (possible state loss)",
                self.needed,
                names.join(", ")
            ),
        ))
    }

    /// Builds the response for a failed vote. The outcome is unknown, because some nodes may have
    /// accepted the layout.
    pub(crate) fn no_quorum_response(&self, failure: QuorumFailure) -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: self.needed as u32,
            responded: self.count_recovered(&self.agreed) as u32,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: true,
            regions: Vec::new(),
            rejected_for: None,
        })
    }
}

/// Whether the `nodes` that are not `dead` fall short of a majority.
fn has_lost_majority(nodes: &BTreeSet<NodeId>, dead: &BTreeSet<NodeId>) -> bool {
    nodes.difference(dead).count() <= nodes.len() / 2
}

impl Membership {
    /// The latest layouts that this node knows, even if they are not on disk yet.
    pub(crate) fn latest_layouts<'a>(&'a self, cx: &'a NodeContext) -> &'a LayoutView {
        let awaiting_disk = self.awaiting_disk.as_ref();
        awaiting_disk.map_or(&cx.layouts, |(_, layouts)| layouts)
    }

    /// Proposes a layout, in one or more rounds.
    pub(crate) fn propose(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        mut proposal: Proposer,
        deadline: Time,
    ) {
        proposal.deadline = deadline;
        self.proposals.insert(id, proposal);
        let promised_round = self
            .promised
            .as_ref()
            .map_or(0, |promise| promise.promised.round);
        let round = promised_round.saturating_add(1).min(ROUND_MAX);
        self.prepare(cx, id, round);
    }

    /// Removes a proposal, and queues the response to its client.
    fn end_proposal(&mut self, id: RequestId, response: Response) {
        self.proposals.remove(&id);
        self.ended_proposals.push((id, response));
    }

    /// Removes a proposal whose request has timed out, and returns its response.
    pub(crate) fn on_proposal_timeout(&mut self, id: RequestId) -> Option<Response> {
        let proposal = self.proposals.remove(&id)?;
        Some(proposal.no_quorum_response(QuorumFailure::TimedOut))
    }

    /// Validates a client's request to apply a layout, and creates its proposer.
    pub(crate) fn check_apply(
        &self,
        cx: &NodeContext,
        apply: &ApplyLayoutRequest,
        attempt: u64,
    ) -> Result<Proposer, Rejection> {
        cx.check(Permission::ProposeLayouts)?;
        let known = self.latest_layouts(cx);
        let newest = known.newest();
        let version = newest.version();
        if apply.version != version + 1 {
            return Err(Rejection::blocked(
                ChangeBlocker::StaleLayout,
                format!(
                    "layout version conflict: latest is {version}, expected {}, got {}",
                    version + 1,
                    apply.version
                ),
            ));
        }
        // The limit does not apply to a change that unblocks a stalled one, by declaring nodes dead
        // or by keeping a bucket's last region.
        let ends_stall = !apply.dead.is_empty()
            || !cx
                .buckets
                .bucket_names_with_coverage(KeyspaceCoverage::LastRegionRetiring)
                .is_empty();
        if known.known().changes.len() >= CHANGES_MAX && !ends_stall {
            return Err(Rejection::blocked(
                ChangeBlocker::ChangeInProgress,
                format!("too many layout changes in progress (limit {CHANGES_MAX})"),
            ));
        }
        let layout = match apply.feature_level {
            None => self.next_layout(LayoutJob::new(newest, apply)),
            Some(level) => {
                check_upgrade(cx, known, apply, level)?;
                newest
                    .next_at_feature_level(level)
                    .map_err(|error| error.to_string())
            }
        };
        let layout = layout.map_err(Rejection::InvalidArgument)?;
        cx.buckets.check_alterations(apply, &layout)?;
        let dead = apply.dead.clone();
        if let Some(node) = dead.iter().find(|n| known.node(**n).is_none()) {
            return Err(Rejection::InvalidArgument(format!(
                "cannot declare node {node} dead: not in the layout"
            )));
        }
        if let Some(node) = layout
            .nodes()
            .iter()
            .find(|node| dead.contains(&node.id) || known.is_dead(node.id))
        {
            return Err(Rejection::InvalidArgument(format!(
                "dead node {} cannot be in the new layout; add it again after the change completes",
                node.id
            )));
        }
        let losses = self.check_losses(cx, known, &dead);
        if !apply.accept_loss || dead.contains(&cx.config.me) {
            losses?;
        }
        let wanted = ProposedLayout { layout, dead };
        self.check_last_regions(cx, &wanted, apply.override_buckets && apply.accept_loss)?;
        let proposer = Proposer::new(cx.config.me, wanted, known, apply.accept_loss, attempt);
        let acceptors = proposer.acceptors.len();
        let total = proposer.previous_nodes.len();
        if acceptors == 0 {
            return Err(Rejection::InvalidArgument(
                "cannot remove every node: all data would be lost; create a new cluster".to_owned(),
            ));
        }
        let remaining = proposer.previous_nodes.difference(&apply.dead).count();
        if remaining <= total / 2 && !apply.accept_loss {
            return Err(Rejection::blocked(
                ChangeBlocker::DataLoss,
                format!(
                    "no majority would remain ({remaining} of {total} nodes): risk of conflicting \
                     layouts"
                ),
            ));
        }
        Ok(proposer)
    }

    /// Checks whether these nodes may be declared dead. In each live layout, the remaining replicas
    /// must have every acknowledged write.
    fn check_losses(
        &self,
        cx: &NodeContext,
        known: &LayoutView,
        dead: &BTreeSet<NodeId>,
    ) -> Result<(), Rejection> {
        if dead.contains(&cx.config.me) {
            return Err(Rejection::InvalidArgument(format!(
                "cannot declare {} dead: node is running",
                cx.name_of(cx.config.me)
            )));
        }
        if dead.is_empty() {
            return Ok(());
        }
        let gone: BTreeSet<NodeId> = known
            .live_layouts()
            .flat_map(Layout::nodes)
            .map(|node| node.id)
            .filter(|node| dead.contains(node) || known.is_dead(*node))
            .collect();
        let mut worst = PartitionLossCounts::default();
        for placement in cx.buckets.placements_in_use() {
            for layout in known.live_layouts() {
                let losses = placement.count_partition_losses(layout, &gone);
                worst.gone = worst.gone.max(losses.gone);
                worst.uncertain = worst.uncertain.max(losses.uncertain);
            }
        }
        if worst.is_none() {
            return Ok(());
        }
        let buckets = cx.buckets.bucket_names_where(|placement| {
            known
                .live_layouts()
                .any(|layout| !placement.count_partition_losses(layout, &gone).is_none())
        });
        Err(Rejection::blocked(
            ChangeBlocker::DataLoss,
            format!(
                "acknowledged writes may be lost: {worst} (affected buckets include '{}')",
                buckets.join("', '")
            ),
        ))
    }

    /// Checks that a layout does not remove any bucket's last region, unless the nodes there are
    /// dead. `is_overridden` exempts all keyspaces except `default`, which every bucket creation
    /// reads. Also checks that this node could adopt the layout immediately.
    fn check_last_regions(
        &self,
        cx: &NodeContext,
        wanted: &ProposedLayout,
        is_overridden: bool,
    ) -> Result<(), Rejection> {
        let live = self.latest_layouts(cx).with_next(wanted.clone());
        let buckets = cx.buckets.bucket_names_where(|placement| {
            live.coverage(placement.keyspace()) == KeyspaceCoverage::LastRegionRetiring
        });
        if live.coverage(cx.buckets.default_keyspace()) == KeyspaceCoverage::LastRegionRetiring {
            return Err(Rejection::InvalidArgument(last_region_message(buckets)));
        }
        if !buckets.is_empty() && !is_overridden {
            return Err(Rejection::blocked(
                ChangeBlocker::LastRegion,
                format!(
                    "buckets would lose all replicas: the new layout has no node in the regions of \
                     '{}'",
                    buckets.join("', '")
                ),
            ));
        }
        let target = LayoutView::single(wanted.layout.clone());
        if self.is_cleaning_up_for(cx, &target) {
            return Err(Rejection::Conflict(
                "cleanup in progress: the new layout assigns partitions that this node is still \
                 deleting; retry later"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Begins a round by sending `Prepare`.
    fn prepare(&mut self, cx: &mut NodeContext, id: RequestId, round: u64) {
        let Some(proposer) = self.proposer(id) else {
            return;
        };
        proposer.ballot.round = round;
        proposer.rounds += 1;
        proposer.proposed = None;
        proposer.agreed.clear();
        proposer.unrecovered.clear();
        proposer.witnesses_responded.clear();
        proposer.lost.clear();
        proposer.is_too_early = false;
        proposer.highest_accepted = None;
        let request = LayoutRequest::Prepare(proposer.wanted.layout.version(), proposer.ballot);
        self.send_to_acceptors(cx, id, request);
    }

    /// Sends a request to all participants, and a `Prepare` to the witnesses too.
    fn send_to_acceptors(&mut self, cx: &mut NodeContext, id: RequestId, message: LayoutRequest) {
        let Some(proposer) = self.proposer(id) else {
            return;
        };
        let mut recipients = proposer.participants();
        if matches!(message, LayoutRequest::Prepare(..)) {
            recipients.extend(&proposer.witnesses);
        }
        let header = cx.header(proposer.deadline);
        for node in recipients {
            let request = ReplicaRequest::Layout(Box::new(message.clone()));
            if node == cx.config.me {
                cx.enqueue(LocalMessage::Request(id, request));
            } else if cx.reachable.contains(&node) {
                cx.send(node, Message::Replica(id, header.clone(), request));
            } else if let Some(proposer) = self.proposer(id) {
                proposer.mark_lost(node);
            }
        }
        self.advance_proposer(cx, id);
    }

    fn proposer(&mut self, id: RequestId) -> Option<&mut Proposer> {
        self.proposals.get_mut(&id)
    }

    /// Handles an acceptor's reply to a proposal of this node.
    pub(crate) fn on_vote(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        reply: LayoutReply,
    ) {
        let Some(proposer) = self.proposer(id) else {
            return;
        };
        let is_witness = proposer.witnesses.contains(&from);
        if !proposer.participants().contains(&from) && !is_witness {
            return;
        }
        match reply {
            LayoutReply::Promised(ballot, max_feature_level, accepted, voter)
                if proposer.proposed.is_none() && ballot == proposer.ballot =>
            {
                let level = proposer.wanted.layout.feature_level();
                if max_feature_level < level {
                    let rejected = Rejection::Conflict(format!(
                        "unsupported feature level: {} does not support level {level}; upgrade \
                         that node first",
                        cx.name_of(from)
                    ));
                    return self.end_proposal(id, Response::Rejected(rejected));
                }
                let accepted = accepted.map(|(ballot, proposed)| (ballot, *proposed));
                if let Some((ballot, proposed)) = accepted
                    && proposer.may_be_chosen(&proposed)
                    && proposer
                        .highest_accepted
                        .as_ref()
                        .is_none_or(|(b, _)| ballot > *b)
                {
                    proposer.highest_accepted = Some((ballot, proposed));
                }
                // Do not count a witness's promise as a vote. A witness sends one only if it left
                // the cluster earlier and never learned that its last layout has retired.
                if is_witness {
                    proposer.witnesses_responded.insert(from);
                } else {
                    proposer.count_vote(from, voter);
                }
            }
            LayoutReply::Accepted(ballot, voter)
                if !is_witness && proposer.proposed.is_some() && ballot == proposer.ballot =>
            {
                proposer.count_vote(from, voter);
            }
            LayoutReply::Rejected(higher) if higher > proposer.ballot => {
                if proposer.rounds >= ROUNDS_MAX {
                    let response = proposer.no_quorum_response(QuorumFailure::Unreachable);
                    return self.end_proposal(id, response);
                }
                let round = higher.round.saturating_add(1).min(ROUND_MAX);
                return self.prepare(cx, id, round);
            }
            LayoutReply::State(received) => {
                let version = proposer.wanted.layout.version();
                if received.newest().version() >= version && proposer.chosen.is_none() {
                    if received.current.version() > version {
                        // Report an unknown outcome. A later layout has replaced this version, so
                        // this node cannot tell which proposal was chosen.
                        let response = proposer.no_quorum_response(QuorumFailure::Unreachable);
                        return self.end_proposal(id, response);
                    }
                    // Another proposer has finished the vote. The chosen layout may still be the
                    // wanted one, if that proposer adopted it from an earlier round.
                    let mut changes = received.changes.iter().map(|change| &change.chosen);
                    let is_wanted = changes.any(|chosen| *chosen == proposer.wanted);
                    proposer.chosen = Some(is_wanted || received.current == proposer.wanted.layout);
                    return self.respond_to_decided_proposals(cx);
                }
                proposer.is_too_early |= received.newest().version() + 1 == version;
                if is_witness {
                    proposer.witnesses_responded.insert(from);
                } else {
                    proposer.mark_lost(from);
                }
            }
            _ => {}
        }
        self.advance_proposer(cx, id);
    }

    /// Counts an unreachable node as a missing vote in all proposals.
    pub(crate) fn on_node_lost(&mut self, cx: &mut NodeContext, node: NodeId) {
        let ids: Vec<RequestId> = self.proposals.keys().copied().collect();
        for id in ids {
            self.on_no_vote(cx, node, id);
        }
    }

    /// Records that a node will not vote on this proposal.
    pub(crate) fn on_no_vote(&mut self, cx: &mut NodeContext, from: NodeId, id: RequestId) {
        if let Some(proposer) = self.proposer(id) {
            proposer.mark_lost(from);
            self.advance_proposer(cx, id);
        }
    }

    /// Executes a proposer's next action.
    pub(crate) fn advance_proposer(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(proposer) = self.proposer(id) else {
            return;
        };
        match proposer.next_action() {
            ProposerAction::Wait => {}
            ProposerAction::Retry => {
                let round = proposer.ballot.round.saturating_add(1).min(ROUND_MAX);
                self.prepare(cx, id, round);
            }
            ProposerAction::Fail => {
                let response = proposer.failure_response(cx);
                self.end_proposal(id, response);
            }
            ProposerAction::Propose => {
                let adopted = proposer
                    .highest_accepted
                    .take()
                    .map(|(_, proposed)| proposed);
                let proposed = adopted.unwrap_or_else(|| proposer.wanted.clone());
                proposer.proposed = Some(proposed.clone());
                proposer.has_proposed = true;
                proposer.agreed.clear();
                proposer.unrecovered.clear();
                let request = LayoutRequest::Accept(proposer.ballot, Box::new(proposed));
                self.send_to_acceptors(cx, id, request);
            }
            ProposerAction::Chosen => {
                let Some(chosen) = proposer.proposed.take() else {
                    return;
                };
                proposer.chosen = Some(chosen == proposer.wanted);
                let version = chosen.layout.version();
                let latest = self.latest_layouts(cx);
                if latest.version() + 1 == version {
                    // Announce the layout immediately, so that it survives a failure of this node.
                    let known = latest.with_next(chosen);
                    for node in cx.up_peers() {
                        cx.send_layouts(node, &known);
                    }
                    self.merge_layouts(cx, &known);
                }
                self.respond_to_decided_proposals(cx);
            }
        }
    }

    /// Responds to the clients that applied a layout, once the chosen layout is durable and in use
    /// on this node.
    pub(crate) fn respond_to_decided_proposals(&mut self, cx: &mut NodeContext) {
        let version_in_use = cx.layouts.version();
        let done: Vec<(RequestId, Response)> = self
            .proposals
            .iter()
            .filter_map(|(id, proposer)| {
                let version = proposer.wanted.layout.version();
                if version > version_in_use {
                    return None;
                }
                if proposer.chosen? {
                    Some((*id, Response::Applied(version)))
                } else {
                    Some((*id, version_conflict(version)))
                }
            })
            .collect();
        for (id, response) in done {
            self.end_proposal(id, response);
        }
    }
}

/// Checks, from local knowledge, whether the cluster may upgrade to this feature level.
fn check_upgrade(
    cx: &NodeContext,
    known: &LayoutView,
    apply: &ApplyLayoutRequest,
    level: u32,
) -> Result<(), Rejection> {
    let latest = known.newest();
    if level <= latest.feature_level() {
        return Err(Rejection::Conflict(format!(
            "cluster is already at feature level {}, which cannot be lowered",
            latest.feature_level()
        )));
    }
    if level > newest(cx.config.feature_levels) {
        return Err(Rejection::InvalidArgument(format!(
            "unsupported feature level: {} does not support level {level}; upgrade that node first",
            cx.name_of(cx.config.me)
        )));
    }
    if apply.nodes != latest.nodes() || !apply.dead.is_empty() || !apply.alterations.is_empty() {
        return Err(Rejection::InvalidArgument(
            "a feature level upgrade cannot change nodes or replication".to_owned(),
        ));
    }
    Ok(())
}

/// The response if another layout was chosen.
fn version_conflict(version: u64) -> Response {
    Response::Rejected(Rejection::blocked(
        ChangeBlocker::StaleLayout,
        format!("layout version conflict: version {version} was applied concurrently"),
    ))
}

#[cfg(test)]
mod tests {
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;
    use crate::cluster::layouts::node_specs;

    /// Two of three nodes are lost, after a layout that includes them was accepted here but not
    /// chosen. If the survivor adopted it, it would wait for the dead nodes forever.
    #[test]
    fn survivors_adopt_no_layout_that_needs_dead_nodes() {
        let current = Layout::first(ClusterId(1), LayoutSpec::new(1, node_specs([0, 1, 2])))
            .expect("a sound layout");
        let proposed = |ids: &[u64], dead: &[u64]| ProposedLayout {
            layout: current
                .next(node_specs(ids.iter().copied()))
                .expect("a sound layout"),
            dead: dead.iter().copied().map(NodeId).collect(),
        };
        let known = LayoutView::single(current.clone());
        let usual = Proposer::new(NodeId(0), proposed(&[0, 1, 3], &[2]), &known, false, 1);
        let forced = Proposer::new(NodeId(0), proposed(&[0, 3, 4], &[1, 2]), &known, true, 1);
        assert_eq!((usual.acceptors.len(), usual.needed), (3, 2));
        assert_eq!((forced.acceptors.len(), forced.needed), (1, 1));
        let before = proposed(&[0, 1, 2, 3], &[]);
        assert!(usual.may_be_chosen(&before));
        assert!(!forced.may_be_chosen(&before));
        // A proposal from another operator who declared the same nodes dead must be adopted.
        assert!(forced.may_be_chosen(&proposed(&[0, 5], &[1, 2])));
    }
}

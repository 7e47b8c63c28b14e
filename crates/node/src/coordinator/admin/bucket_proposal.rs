//! The state of one bucket change. The change is proposed to every node, and acknowledged once
//! enough nodes have it on disk.

use quorate_protocol::{BucketAction, BucketEntry, BucketRequest, QuorumTimeout, Response};
use quorate_ring::NodeId;

use crate::cluster::buckets::Proposal;
use crate::cluster::quorum::{QuorumFailure, QuorumSpec, QuorumState};
use crate::small_map::SmallMap;

/// The maximum number of proposals per change. A proposal is retried when a concurrent change to
/// the bucket wins, so only sustained contention exhausts the attempts.
const ATTEMPTS_MAX: u32 = 8;

/// The sans-I/O quorum tally of one bucket change.
#[derive(Debug)]
pub(crate) struct BucketChangeState {
    pub(crate) bucket: String,
    pub(crate) action: BucketAction,
    pub(crate) proposed: BucketEntry,
    /// See [`Proposal::may_skip_regions`].
    pub(crate) may_skip_regions: bool,
    /// The quorums of nodes that must persist the bucket change.
    needed: Vec<QuorumSpec>,
    /// Per node, `true` if it has persisted the change, and `false` if it will never confirm it.
    replies: SmallMap<NodeId, bool>,
    /// The number of layout-mismatch rejections per node.
    wrong_layout: SmallMap<NodeId, u32>,
    attempts: u32,
}

impl BucketChangeState {
    pub(crate) fn new(request: BucketRequest, proposal: Proposal, needed: Vec<QuorumSpec>) -> Self {
        BucketChangeState {
            bucket: request.bucket,
            action: request.action,
            proposed: proposal.entry,
            may_skip_regions: proposal.may_skip_regions,
            needed,
            replies: SmallMap::new(),
            wrong_layout: SmallMap::new(),
            attempts: 1,
        }
    }

    /// Whether this is the last attempt.
    pub(crate) fn is_last_attempt(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX
    }

    /// Starts the next attempt with a new proposal, after a node returned a bucket entry that wins
    /// over the previous proposal.
    pub(crate) fn retry(self, proposal: Proposal, needed: Vec<QuorumSpec>) -> BucketChangeState {
        BucketChangeState {
            proposed: proposal.entry,
            may_skip_regions: proposal.may_skip_regions,
            needed,
            replies: SmallMap::new(),
            attempts: self.attempts + 1,
            ..self
        }
    }

    /// Replaces the required quorums. Replies received so far still count.
    pub(crate) fn set_quorums(&mut self, needed: Vec<QuorumSpec>) {
        self.needed = needed;
    }

    /// Records a layout-mismatch rejection. The node may accept the change once the layouts
    /// converge, but counts as lost after more than `attempts_max` rejections.
    pub(crate) fn on_wrong_layout(&mut self, node: NodeId, attempts_max: u32) {
        let rejections = self.wrong_layout.entry(node).or_default();
        *rejections += 1;
        if *rejections > attempts_max {
            self.mark_failed(node);
        }
    }

    /// Whether to retry a node that rejected only because of a layout mismatch.
    pub(crate) fn had_wrong_layout(&self, node: NodeId) -> bool {
        self.wrong_layout.contains_key(&node) && !self.replies.contains_key(&node)
    }

    /// Records that a node has persisted the proposal.
    pub(crate) fn mark_stored(&mut self, node: NodeId) {
        self.replies.insert(node, true);
    }

    /// Records that a node rejected the proposal or disconnected before responding.
    pub(crate) fn mark_failed(&mut self, node: NodeId) {
        self.replies.entry(node).or_insert(false);
    }

    pub(crate) fn quorum_state(&self) -> QuorumState {
        quorum_state(
            &self.needed,
            |n| self.replies.get(&n) == Some(&true),
            |n| self.replies.get(&n) == Some(&false),
        )
    }

    /// Builds the response for an unmet quorum. The outcome is unknown, because the nodes that
    /// stored the change will propagate it.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: self
                .needed
                .iter()
                .map(QuorumSpec::needed)
                .max()
                .unwrap_or(0),
            responded: self
                .replies
                .values()
                .filter(|is_stored| **is_stored)
                .count() as u32,
            timed_out: failure == QuorumFailure::TimedOut,
            may_have_written: true,
            regions: Vec::new(),
            rejected_for: None,
        })
    }
}

/// The combined state of all quorums.
fn quorum_state(
    needed: &[QuorumSpec],
    has_stored: impl Fn(NodeId) -> bool,
    has_failed: impl Fn(NodeId) -> bool,
) -> QuorumState {
    let mut combined = QuorumState::Reached;
    for spec in needed {
        match spec.quorum_state(&has_stored, &has_failed) {
            QuorumState::Unreachable => return QuorumState::Unreachable,
            QuorumState::Pending => combined = QuorumState::Pending,
            QuorumState::Reached => {}
        }
    }
    combined
}

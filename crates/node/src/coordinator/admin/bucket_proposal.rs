//! The state of one bucket change. The change is proposed to every node, and acknowledged once
//! enough nodes have it on disk.

use quorate_protocol::{BucketAction, BucketEntry, BucketRequest, QuorumTimeout, Response};
use quorate_ring::NodeId;

use crate::cluster::quorum::{QuorumFailure, QuorumSpec, QuorumState};
use crate::small_map::SmallMap;

/// How often a change is proposed. It is proposed again if another change of the same bucket has
/// succeeded in the meantime. So all attempts fail only if clients change one bucket all the time.
const ATTEMPTS_MAX: u32 = 8;

/// The state of one bucket change. It owns no timer and sends nothing. The coordinator tells it
/// what arrived. It returns whether enough nodes have the change.
#[derive(Debug)]
pub(crate) struct BucketChangeState {
    pub(crate) bucket: String,
    pub(crate) action: BucketAction,
    pub(crate) proposed: BucketEntry,
    /// The quorums of nodes that must have the change.
    needed: Vec<QuorumSpec>,
    /// `true` for each node that has the change on disk, and `false` for each that will never
    /// confirm it.
    replies: SmallMap<NodeId, bool>,
    /// The nodes that rejected because they know other layouts, and how often each of them did.
    wrong_layout: SmallMap<NodeId, u32>,
    attempts: u32,
}

impl BucketChangeState {
    pub(crate) fn new(
        request: BucketRequest,
        proposed: BucketEntry,
        needed: Vec<QuorumSpec>,
    ) -> Self {
        BucketChangeState {
            bucket: request.bucket,
            action: request.action,
            proposed,
            needed,
            replies: SmallMap::new(),
            wrong_layout: SmallMap::new(),
            attempts: 1,
        }
    }

    /// Whether this is the last attempt.
    pub(crate) fn is_last(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX
    }

    /// The same change with another proposal, because a node had a greater entry than the last one.
    pub(crate) fn retry(self, proposed: BucketEntry, needed: Vec<QuorumSpec>) -> BucketChangeState {
        BucketChangeState {
            proposed,
            needed,
            replies: SmallMap::new(),
            attempts: self.attempts + 1,
            ..self
        }
    }

    /// Sets which nodes must have the change from now on. The replies so far still count.
    pub(crate) fn needs(&mut self, needed: Vec<QuorumSpec>) {
        self.needed = needed;
    }

    /// A node rejected because it knows other layouts. It may accept the change once both nodes
    /// know the same layouts. After more than `most` rejections, the node counts as lost.
    pub(crate) fn on_wrong_layout(&mut self, node: NodeId, most: u32) {
        let times = self.wrong_layout.entry(node).or_default();
        *times += 1;
        if *times > most {
            self.lost(node);
        }
    }

    /// Whether to ask the node again, because it rejected only because of its layouts.
    pub(crate) fn had_wrong_layout(&self, node: NodeId) -> bool {
        self.wrong_layout.contains_key(&node) && !self.replies.contains_key(&node)
    }

    /// A node has the proposal on disk.
    pub(crate) fn mark_stored(&mut self, node: NodeId) {
        self.replies.insert(node, true);
    }

    /// A node rejected, or was lost before it responded.
    pub(crate) fn lost(&mut self, node: NodeId) {
        self.replies.entry(node).or_insert(false);
    }

    pub(crate) fn quorum_state(&self) -> QuorumState {
        quorum_state(
            &self.needed,
            |n| self.replies.get(&n) == Some(&true),
            |n| self.replies.get(&n) == Some(&false),
        )
    }

    /// The response if too few nodes have the change. The outcome is unknown, because the change
    /// spreads from the nodes that have it.
    pub(crate) fn quorum_failure(&self, failure: QuorumFailure) -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: self
                .needed
                .iter()
                .map(QuorumSpec::needed)
                .max()
                .unwrap_or(0),
            responded: self.replies.values().filter(|h| **h).count() as u32,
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
    yes: impl Fn(NodeId) -> bool,
    no: impl Fn(NodeId) -> bool,
) -> QuorumState {
    let mut all = QuorumState::Reached;
    for spec in needed {
        match spec.quorum_state(&yes, &no) {
            QuorumState::Unreachable => return QuorumState::Unreachable,
            QuorumState::Pending => all = QuorumState::Pending,
            QuorumState::Reached => {}
        }
    }
    all
}

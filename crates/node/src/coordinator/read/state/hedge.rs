//! The hedge of a read: a message to one more replica, because another one is overdue.

use super::{ReadReply, ReadState, ReplicaQuery};
use quorate_ring::NodeId;

use crate::cluster::quorum::QuorumState;
use crate::time::Time;

/// The state of a read's hedge.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hedge {
    /// Whether the read was hedged, or must not be hedged any more.
    done: bool,
    /// The replica that received the hedge.
    node: Option<NodeId>,
}

impl ReadState {
    /// The nodes whose replies are outstanding, and when each was queried.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let attempts = self
            .attempts
            .iter()
            .map(|(node, attempt)| (*node, attempt.at));
        attempts.filter(|(node, _)| self.awaits(*node))
    }

    /// The primaries that were not queried.
    pub(crate) fn untried(&self) -> &[NodeId] {
        if self.awaits_hint_holders() {
            &[]
        } else {
            &self.candidates
        }
    }

    /// Whether the read was hedged, or must not be hedged any more.
    pub(crate) fn is_hedged(&self) -> bool {
        self.hedge.done
    }

    /// Records that the read could not be hedged when due. There is no second attempt.
    pub(crate) fn give_up_hedging(&mut self) {
        self.hedge.done = true;
    }

    /// Whether a reply of `node` could replace that of an overdue node: the read would meet its
    /// quorums without the overdue node. If a quorum counts regions, both nodes must be in the same
    /// region.
    pub(crate) fn can_replace(&self, node: NodeId, overdue: &[NodeId]) -> bool {
        let lost = |n: NodeId| matches!(self.replies.get(&n), Some(ReadReply::Lost));
        let without = |out: NodeId| {
            let may_respond =
                |n: NodeId| n == node || (n != out && self.attempts.contains_key(&n) && !lost(n));
            let met = self
                .fallbacks
                .quorum_state(&self.requirements.r, may_respond, lost);
            met.and(self.requirements.pr.quorum_state(may_respond, lost)) == QuorumState::Reached
        };
        overdue.iter().any(|out| without(*out))
    }

    /// Hedges to `node`. Requests only a digest if there is already a record to compare it with.
    pub(crate) fn hedge(&mut self, now: Time, node: NodeId) -> ReplicaQuery {
        self.hedge = Hedge {
            done: true,
            node: Some(node),
        };
        self.candidates.retain(|candidate| *candidate != node);
        let in_doubt =
            self.replies.values().any(|h| matches!(h, ReadReply::Lost)) || !self.agreed();
        self.query(now, node, self.accepts_digests() && !in_doubt)
    }

    /// Whether the additional replica has replied before one that was queried earlier.
    pub(crate) fn hedge_won(&self) -> bool {
        let responded = |node: &NodeId| {
            matches!(
                self.replies.get(node),
                Some(ReadReply::Digest(_) | ReadReply::Record(_))
            )
        };
        let Some(hedge) = self.hedge.node.filter(responded) else {
            return false;
        };
        let Some(hedged_at) = self.attempts.get(&hedge).map(|attempt| attempt.at) else {
            return false;
        };
        self.awaited().any(|(_, at)| at < hedged_at)
    }
}

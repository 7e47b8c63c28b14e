//! The hedging state of a read, which queries one more replica when another is overdue.

use super::{ReadReply, ReadState, ReplicaQuery};
use quorate_ring::NodeId;

use crate::cluster::quorum::QuorumState;
use crate::time::Time;

/// The state of a read's hedge.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hedge {
    /// Whether hedging is finished: the read was hedged already, or must not be hedged.
    done: bool,
    /// The replica that received the hedge.
    node: Option<NodeId>,
}

impl ReadState {
    /// The nodes whose replies are outstanding, and when each was queried.
    pub(crate) fn pending_queries(&self) -> impl Iterator<Item = (NodeId, Time)> {
        self.slots
            .iter()
            .filter(|(_, slot)| slot.is_awaited())
            .filter_map(|(node, slot)| Some((node, slot.attempt.as_ref()?.at)))
    }

    /// The primaries that were not queried.
    pub(crate) fn untried_candidates(&self) -> &[NodeId] {
        if self.awaits_hint_holders() {
            &[]
        } else {
            &self.candidates
        }
    }

    /// Whether hedging is finished: the read was hedged already, or must not be hedged.
    pub(crate) fn is_hedging_finished(&self) -> bool {
        self.hedge.done
    }

    /// Records that the read could not be hedged when due. There is no second attempt.
    pub(crate) fn give_up_hedging(&mut self) {
        self.hedge.done = true;
    }

    /// Whether `node` can substitute for one of the `overdue` nodes, so that the read meets its
    /// quorums without it. With per-region quorums, both nodes must be in the same region.
    pub(crate) fn can_replace(&self, node: NodeId, overdue: &[NodeId]) -> bool {
        let is_lost = |n: NodeId| self.is_lost(n);
        overdue.iter().any(|&replaced| {
            let may_respond = |n: NodeId| n == node || (n != replaced && self.may_respond(n));
            let r = self
                .fallbacks
                .quorum_state(&self.requirements.r, may_respond, is_lost);
            let pr = self.requirements.pr.quorum_state(may_respond, is_lost);
            r.and(pr) == QuorumState::Reached
        })
    }

    /// Hedges to `node`. Requests only a digest if there is already a record to compare it with.
    pub(crate) fn hedge(&mut self, now: Time, node: NodeId) -> ReplicaQuery {
        self.hedge = Hedge {
            done: true,
            node: Some(node),
        };
        self.candidates.retain(|candidate| *candidate != node);
        let in_doubt = self.slots.has_lost_replica() || !self.replies_agree();
        self.query(now, node, self.accepts_digests() && !in_doubt)
    }

    /// Whether the hedge target has replied before a replica that was queried earlier.
    pub(crate) fn hedge_won(&self) -> bool {
        let Some(hedge) = self.hedge.node else {
            return false;
        };
        if !matches!(
            self.slots.reply(hedge),
            Some(ReadReply::Digest(_) | ReadReply::Record(_))
        ) {
            return false;
        }
        let Some(hedged_at) = self.slots.attempt(hedge).map(|attempt| attempt.at) else {
            return false;
        };
        self.pending_queries().any(|(_, at)| at < hedged_at)
    }
}

//! A replica's own permission, which at most one other replica holds at a time.

use std::num::NonZeroU64;
use std::time::Duration;

use quorate_protocol::{
    Header, Message, OwnershipClaim, PermissionToken, ReplicaRequest, RequestId,
};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::coordinator::ownership::priority_of;
use crate::time::Time;

/// How long the holder has to return a permission before it is revoked. This is shorter than the
/// time for which the next owner waits.
const RECALL_TIME_MAX: Duration = Duration::from_millis(1_500);

/// Who holds this node's permission for one ownership.
#[derive(Default)]
pub(super) struct Grant {
    holder: Option<Holder>,
}

struct Holder {
    node: NodeId,
    token: PermissionToken,
    recall: Option<Recall>,
}

/// An outstanding request to return the permission.
struct Recall {
    id: RequestId,
    sent_at: Time,
    /// The best claim that waits for the permission.
    claim: OwnershipClaim,
}

impl Grant {
    /// Whether this token is that of the current grant.
    pub(super) fn has_token(&self, token: PermissionToken) -> bool {
        self.holder.as_ref().is_some_and(|it| it.token == token)
    }

    pub(super) fn is_recalling(&self) -> bool {
        self.holder.as_ref().is_some_and(|it| it.recall.is_some())
    }

    /// Grants the permission, after [`Grant::try_reclaim`] has succeeded. A repeated request gets
    /// the same token, so that it does not invalidate the holder's writes.
    pub(super) fn give_to(&mut self, cx: &mut NodeContext, node: NodeId) -> PermissionToken {
        let holder = self.holder.get_or_insert_with(|| Holder {
            node,
            token: PermissionToken(NonZeroU64::MIN.saturating_add(cx.fresh_id().0)),
            recall: None,
        });
        debug_assert_eq!(holder.node, node);
        holder.token
    }

    /// Ends the current grant. Requests with its token are rejected from now on.
    pub(super) fn revoke(&mut self) {
        self.holder = None;
    }

    /// Ends the grant to `node`, which has given up this node's permission.
    pub(super) fn on_returned(&mut self, node: NodeId) {
        self.holder.take_if(|holder| holder.node == node);
    }

    /// Whether this reply answers the outstanding recall.
    pub(super) fn awaits(&self, from: NodeId, reply: RequestId) -> bool {
        self.holder.as_ref().is_some_and(|holder| {
            holder.node == from && holder.recall.as_ref().is_some_and(|it| it.id == reply)
        })
    }

    /// Returns whether the permission is available for a claim. Otherwise asks its holder to finish
    /// its writes and return it. Revoking it at once would be safe, but would fail these writes.
    pub(super) fn try_reclaim(&mut self, cx: &mut NodeContext, claim: OwnershipClaim) -> bool {
        let Some(holder) = &mut self.holder else {
            return true;
        };
        let is_best = |recall: &Recall| priority_of(&claim) < priority_of(&recall.claim);
        // The holder would never return the permission for its own claim.
        if holder.node == claim.claimant && holder.recall.as_ref().is_none_or(is_best) {
            holder.recall = None;
            return true;
        }
        if !cx.is_up(holder.node) {
            self.revoke();
            return true;
        }
        match &mut holder.recall {
            None => {
                holder.recall = Some(Recall {
                    id: cx.call(holder.node, ReplicaRequest::Recall(claim)),
                    sent_at: cx.now,
                    claim,
                });
            }
            Some(recall) if is_best(recall) => {
                recall.claim = claim;
                self.retransmit(cx);
            }
            Some(_) => {}
        }
        false
    }

    /// Repeats the outstanding recall, or revokes the permission if the holder takes too long.
    pub(super) fn retry(&mut self, cx: &mut NodeContext) {
        self.holder.take_if(|holder| {
            let recall = holder.recall.as_ref();
            recall.is_some_and(|recall| cx.now.since(recall.sent_at) >= RECALL_TIME_MAX)
        });
        self.retransmit(cx);
    }

    fn retransmit(&self, cx: &mut NodeContext) {
        if let Some(holder) = &self.holder
            && let Some(recall) = &holder.recall
        {
            let request = ReplicaRequest::Recall(recall.claim);
            let message = Message::Replica(recall.id, Header::default(), request);
            cx.send(holder.node, message);
        }
    }
}

//! The state machine of one ownership: the permissions that this node has, wants and owes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{
    Header, Message, OwnershipClaim, OwnershipId, PermissionToken, ReplicaReply, ReplicaRequest,
    RequestId,
};
use quorate_ring::NodeId;

use crate::cluster::target::PermissionSet;
use crate::context::NodeContext;
use crate::coordinator::ownership::contenders::{contenders, majority, uses_tokens};
use crate::coordinator::ownership::grant::Grant;
use crate::coordinator::ownership::priority_of;
use crate::logging::log_debug;
use crate::small_map::SmallMap;
use crate::time::Time;

/// How long writes wait for the permission of a minority. Healthy replicas grant it much sooner.
/// After this timeout, each write reads its keys first until the permission arrives.
const PERMISSION_TIME_MAX: Duration = Duration::from_secs(2);

/// What another replica asks of this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// To return the sender's permission, which a third replica has requested.
    Recall,
    /// This node's permission, with a token.
    Permission,
    /// This node's permission, without a token.
    UnfencedPermission,
}

struct PendingDemand {
    id: RequestId,
    claim: OwnershipClaim,
    /// Whether this node has started writes since it received the demand.
    has_waited_one_round: bool,
}

#[derive(Default)]
pub(super) struct Ownership {
    /// Whether this node has held all permissions continuously since it last started a write.
    is_held: bool,
    /// The replicas whose permission this node has.
    permissions: SmallMap<NodeId, Option<PermissionToken>>,
    /// The permissions with which the latest writes have started.
    pub(super) in_use: Option<Arc<PermissionSet>>,
    /// Outstanding permission requests, with the id and time of the first message.
    requested: SmallMap<NodeId, (RequestId, Time)>,
    /// The ticket of this node's claim, until it has started its writes.
    ticket: Option<u64>,
    /// The highest ticket that this node has seen.
    ticket_max: u64,
    /// The unanswered demands of other replicas.
    demands: SmallMap<(NodeId, Demand), PendingDemand>,
    pub(super) grant: Grant,
    /// The writes that are waiting for this node to acquire the ownership.
    pub(super) waiting: BTreeSet<RequestId>,
    /// The number of in-flight writes and their pre-reads.
    pub(super) running: usize,
}

impl Ownership {
    /// Whether a write may start immediately.
    pub(super) fn is_held_uncontended(&self) -> bool {
        self.is_held && self.demands.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn has_demands(&self) -> bool {
        !self.demands.is_empty()
    }

    /// Whether a permission request or a recall is outstanding.
    pub(super) fn awaits_reply(&self) -> bool {
        !self.requested.is_empty() || self.grant.is_recalling()
    }

    /// Gives up a replica's permission, and invalidates any grant in flight.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.is_held = false;
        self.permissions.remove(&node);
        self.requested.remove(&node);
    }

    pub(super) fn forget_all(&mut self) {
        self.is_held = false;
        self.permissions.clear();
        self.requested.clear();
    }

    pub(super) fn on_demand(
        &mut self,
        from: NodeId,
        id: RequestId,
        demand: Demand,
        claim: OwnershipClaim,
    ) {
        self.ticket_max = self.ticket_max.max(claim.ticket);
        let earlier = self.demands.get(&(from, demand));
        let pending = PendingDemand {
            id,
            claim,
            has_waited_one_round: earlier.is_some_and(|it| it.has_waited_one_round),
        };
        self.demands.insert((from, demand), pending);
    }

    /// Handles a reply if it answers a permission request or a recall, and returns whether it did.
    pub(super) fn try_accept_reply(
        &mut self,
        from: NodeId,
        id: RequestId,
        token: Option<PermissionToken>,
    ) -> bool {
        if self.requested.get(&from).is_some_and(|(it, _)| *it == id) {
            self.requested.remove(&from);
            self.permissions.insert(from, token);
        } else if !self.grant.awaits(from, id) {
            return false;
        }
        self.grant.on_returned(from);
        true
    }

    /// Whether this node has a replica's permission with this token.
    pub(super) fn has_token(&self, from: NodeId, token: PermissionToken) -> bool {
        self.permissions.get(&from) == Some(&Some(token))
    }

    /// This node's claim. Without tokens, all tickets are 0, so the lower node id wins.
    fn claim(&mut self, cx: &NodeContext, id: OwnershipId) -> OwnershipClaim {
        let ticket = if uses_tokens(cx, id) {
            *self.ticket.get_or_insert(self.ticket_max + 1)
        } else {
            0
        };
        OwnershipClaim {
            ownership: id,
            ticket,
            claimant: cx.config.me,
        }
    }

    fn permission_request(&mut self, cx: &NodeContext, id: OwnershipId) -> ReplicaRequest {
        if uses_tokens(cx, id) {
            ReplicaRequest::Permission(self.claim(cx, id))
        } else {
            ReplicaRequest::Ownership(id)
        }
    }

    /// Meets the demands that need not wait for this node's writes, best claim first.
    pub(super) fn meet_demands(&mut self, cx: &mut NodeContext, id: OwnershipId) {
        // Running writes count this node's own vote, which no token protects.
        if self.running > 0 || self.demands.is_empty() {
            return;
        }
        let own_priority = (!self.waiting.is_empty()).then(|| priority_of(&self.claim(cx, id)));
        let mut due: Vec<_> = self
            .demands
            .iter()
            .filter(|(_, pending)| {
                pending.has_waited_one_round
                    || own_priority.is_none_or(|own| priority_of(&pending.claim) < own)
            })
            .map(|(key, pending)| (*key, pending.id, pending.claim))
            .collect();
        due.sort_by_key(|(.., claim)| priority_of(claim));
        for ((node, demand), request, claim) in due {
            let reply = match demand {
                Demand::Recall => ReplicaReply::Done,
                _ if !self.grant.try_reclaim(cx, claim) => continue,
                Demand::Permission => ReplicaReply::Granted(self.grant.give_to(cx, node)),
                Demand::UnfencedPermission => ReplicaReply::Done,
            };
            self.demands.remove(&(node, demand));
            self.forget(node);
            cx.send(node, Message::Reply(request, reply));
            log_debug!(
                cx,
                "ownership granted",
                vnode = cx.vnode_name(id.vnode),
                peer = cx.name_of(node)
            );
        }
    }

    /// Requests the missing permissions, and returns whether the waiting writes may start.
    /// `is_connecting` tells whether a replica that is down is expected to connect soon.
    pub(super) fn request_permissions(
        &mut self,
        cx: &mut NodeContext,
        id: OwnershipId,
        is_connecting: impl Fn(&NodeContext, NodeId) -> bool,
    ) -> bool {
        let mut may_begin = self.demands.values().all(|it| !it.has_waited_one_round);
        for node in contenders(cx, id) {
            if self.permissions.contains_key(&node) {
                continue;
            }
            if cx.is_up(node) {
                if !self.requested.contains_key(&node) {
                    let request = self.permission_request(cx, id);
                    self.requested
                        .insert(node, (cx.call(node, request), cx.now));
                }
                let (_, requested_at) = self.requested[&node];
                may_begin &= cx.now.since(requested_at) >= PERMISSION_TIME_MAX;
            } else if is_connecting(cx, node) {
                may_begin = false;
                log_debug!(
                    cx,
                    "ownership waits for a replica to connect",
                    vnode = cx.vnode_name(id.vnode),
                    peer = cx.name_of(node)
                );
            }
        }
        may_begin && !self.awaits_majority(cx, id)
    }

    /// Whether this node lacks the permission of a majority, but can still get it.
    fn awaits_majority(&self, cx: &NodeContext, id: OwnershipId) -> bool {
        if self.requested.is_empty() || !uses_tokens(cx, id) {
            return false;
        }
        let majority = majority(cx, id);
        let has_permission = |node| node == cx.config.me || self.permissions.contains_key(&node);
        majority.shortfall(|node, _| has_permission(node)).is_some()
            && majority.shortfall(|node, _| cx.is_up(node)).is_none()
    }

    /// Makes this node the owner. Returns whether another replica may have been the owner before.
    pub(super) fn begin_writes(&mut self, cx: &NodeContext, id: OwnershipId) -> bool {
        for (_, pending) in self.demands.iter_mut() {
            pending.has_waited_one_round = true;
        }
        self.grant.revoke();
        self.ticket_max = self.ticket_max.max(self.ticket.take().unwrap_or(0));
        let mut tokens = self.permissions.clone();
        tokens.insert(cx.config.me, None);
        self.in_use = Some(Arc::new(PermissionSet {
            is_local: id.is_local,
            layouts: cx.layouts.live_versions(),
            majority: majority(cx, id).restricted_to(|node| tokens.contains_key(&node)),
            tokens,
            is_copied: false,
        }));
        !std::mem::replace(&mut self.is_held, self.requested.is_empty())
    }

    /// Retransmits the outstanding requests.
    pub(super) fn retry(&mut self, cx: &mut NodeContext, id: OwnershipId) {
        self.grant.retry(cx);
        for (node, (request_id, requested_at)) in self.requested.clone() {
            log_debug!(
                cx,
                "waiting for ownership permission",
                vnode = cx.vnode_name(id.vnode),
                peer = cx.name_of(node),
                waited_ms = cx.now.since(requested_at).as_millis(),
                writes = self.waiting.len()
            );
            let request = self.permission_request(cx, id);
            cx.send(
                node,
                Message::Replica(request_id, Header::default(), request),
            );
        }
    }
}

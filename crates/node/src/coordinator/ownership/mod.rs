//! Write ownership, by distributed mutual exclusion (rule R19): only one replica of a vnode at a
//! time coordinates conditional writes, bounded increments, Redis writes, and the requests of
//! linearizable buckets.
//!
//! All nodes route these requests to the first replica (`paths::owner`), but disagree on which one
//! that is when it stops, stalls or loses a link, or when the layout changes. A replica therefore
//! asks every other live replica for its *permission*. It keeps a permission until the grantor
//! wants it back, so the steady state costs no messages. This is the algorithm of Ricart and
//! Agrawala (1981), with the optimization of Carvalho and Roucairol (1983).
//!
//! - A replica grants its permission once its own writes have completed.
//! - Of two concurrent claims, the older one wins.
//! - A replica starts at most one more group of writes before it meets a demand.
//! - A hung replica delays the others for a limited time.
//!
//! So two replicas can both act as the owner. As in Maekawa's algorithm (1985), each permission
//! therefore has one holder, from which it is recalled for the next one (`grant`). It has a fencing
//! token, and an exclusive write and its pre-read each need a majority that accepts their tokens.
//!
//! *Invariant:* of two replicas, at most one has the permission of the other.
//!
//! *Invariant:* after it has received a permission, a node reads a majority before each exclusive
//! write, until it has compared the vnode with the other replicas.

mod contenders;
mod grant;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{OwnershipClaim, OwnershipId, PermissionToken, RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::target::PermissionSet;
use crate::context::NodeContext;
use crate::context::peers::CONNECT_TIME_MAX;
use crate::coordinator::waiting::Stage;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::logging::log_debug;
use crate::small_map::SmallMap;
use crate::time::Time;

pub(crate) use contenders::required_ownership;
use contenders::{contenders, uses_tokens};
pub(crate) use state::Demand;
use state::Ownership;

/// The retransmission interval for permission requests and recalls.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// This node's ownership state for each vnode.
#[derive(Default)]
pub(crate) struct OwnershipTable {
    all: BTreeMap<OwnershipId, Ownership>,
    /// The write ownerships that have unprocessed events.
    due: BTreeSet<OwnershipId>,
    /// Permission requests received from unconnected replicas, with their arrival times.
    unconnected: SmallMap<NodeId, Time>,
    retry_at: Option<Time>,
}

/// The order of claims. The lowest one wins.
fn priority_of(claim: &OwnershipClaim) -> (u64, NodeId) {
    (claim.ticket, claim.claimant)
}

/// Returns the write ownership for which a request is waiting, if any.
fn awaited_ownership(kind: &RequestKind) -> Option<OwnershipId> {
    if let RequestKind::Waiting(write) = kind
        && let Stage::Ownership(id) = write.stage
    {
        return Some(id);
    }
    None
}

impl OwnershipTable {
    /// Whether a write may start immediately.
    pub(crate) fn is_held_uncontended(&self, id: OwnershipId) -> bool {
        self.all
            .get(&id)
            .is_some_and(Ownership::is_held_uncontended)
    }

    /// The permissions of a write that starts now.
    ///
    /// # Panics
    /// If this node has never acquired the ownership.
    pub(crate) fn permissions(&self, id: OwnershipId) -> Arc<PermissionSet> {
        let in_use = self.all[&id].in_use.clone();
        in_use.expect("this node is the owner")
    }

    /// Whether this node still has these permissions.
    pub(crate) fn has_all(&self, id: OwnershipId, permissions: &PermissionSet) -> bool {
        let mut tokens = permissions.tokens.iter();
        tokens.all(|(node, token)| token.is_none_or(|token| self.all[&id].has_token(*node, token)))
    }

    /// Whether the holder of this token still has this node's permission.
    pub(crate) fn is_valid(&self, vnode: VnodeId, token: PermissionToken) -> bool {
        [false, true].into_iter().any(|is_local| {
            let ownership = self.all.get(&OwnershipId { vnode, is_local });
            ownership.is_some_and(|ownership| ownership.grant.has_token(token))
        })
    }

    /// Whether any writes are waiting for this node to acquire this write ownership.
    pub(crate) fn is_awaited(&self, id: OwnershipId) -> bool {
        let ownership = self.all.get(&id);
        ownership.is_some_and(|ownership| !ownership.waiting.is_empty())
    }

    /// When [`Coordinator::advance_ownership`] must next run, absent messages.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        self.retry_at
    }

    /// Records that a request has started.
    pub(crate) fn on_request_started(
        &mut self,
        request: RequestId,
        request_cx: &RequestContext,
        kind: &RequestKind,
    ) {
        if let Some(id) = awaited_ownership(kind) {
            self.all.entry(id).or_default().waiting.insert(request);
            self.due.insert(id);
        } else if let Some(id) = request_cx.ownership {
            self.all.entry(id).or_default().running += 1;
        }
    }

    /// Records that a request has ended.
    pub(crate) fn on_request_ended(
        &mut self,
        request: RequestId,
        request_cx: &RequestContext,
        kind: &RequestKind,
    ) {
        let (id, is_waiting) = match (awaited_ownership(kind), request_cx.ownership) {
            (Some(id), _) => (id, true),
            (_, Some(id)) => (id, false),
            (_, None) => return,
        };
        let ownership = self.all.get_mut(&id).expect("the request has started");
        if is_waiting {
            ownership.waiting.remove(&request);
        } else {
            ownership.running -= 1;
        }
        if ownership.has_demands() {
            self.due.insert(id);
        }
    }

    /// Handles another replica's permission request or recall.
    pub(crate) fn on_demand(
        &mut self,
        cx: &NodeContext,
        from: NodeId,
        request: RequestId,
        demand: Demand,
        claim: OwnershipClaim,
    ) {
        if !cx.is_up(from) {
            self.unconnected.insert(from, cx.now);
        }
        let ownership = self.all.entry(claim.ownership).or_default();
        ownership.on_demand(from, request, demand, claim);
        self.due.insert(claim.ownership);
    }

    /// Handles a reply that may answer a permission request or a recall. A rejected request is
    /// retried.
    pub(crate) fn on_reply(
        &mut self,
        from: NodeId,
        request: RequestId,
        token: Option<PermissionToken>,
    ) {
        for (id, ownership) in &mut self.all {
            if ownership.try_accept_reply(from, request, token) {
                self.due.insert(*id);
                return;
            }
        }
    }

    /// Gives up a permission that its grantor has reported as invalid.
    pub(crate) fn on_revoked(&mut self, from: NodeId, token: PermissionToken) {
        for (id, ownership) in &mut self.all {
            if ownership.has_token(from, token) {
                ownership.forget(from);
                self.due.insert(*id);
                return;
            }
        }
    }

    /// Handles a connect or disconnect. Disconnected nodes proceed without each other's permission.
    pub(crate) fn on_connection_changed(&mut self, cx: &NodeContext, node: NodeId) {
        self.unconnected.remove(&node);
        self.forget_permissions(cx, node);
    }

    /// Gives up all permissions granted by `node`.
    pub(crate) fn forget_permissions(&mut self, cx: &NodeContext, node: NodeId) {
        for (id, ownership) in self
            .all
            .iter_mut()
            .filter(|(id, _)| contenders(cx, **id).contains(&node))
        {
            ownership.forget(node);
            self.due.insert(*id);
        }
    }

    /// Gives up the permissions that may have been revoked during a stall, so that the next write
    /// asks for them instead of failing.
    pub(crate) fn on_stall(&mut self, cx: &NodeContext) {
        for (id, ownership) in &mut self.all {
            if uses_tokens(cx, *id) {
                ownership.forget_all();
                self.due.insert(*id);
            }
        }
    }

    /// Discards all permissions after a layout change, because a node that was temporarily not a
    /// replica has missed permission requests.
    pub(crate) fn on_layouts_changed(&mut self) {
        for (id, ownership) in &mut self.all {
            ownership.forget_all();
            self.due.insert(*id);
        }
    }

    /// Meets due demands and requests missing permissions. If this node is the owner, returns the
    /// writes to start, and whether another replica may have been the owner before.
    fn advance(&mut self, cx: &mut NodeContext, id: OwnershipId) -> Option<(Vec<RequestId>, bool)> {
        let ownership = self.all.get_mut(&id)?;
        ownership.meet_demands(cx, id);
        let is_connecting = |cx: &NodeContext, node: NodeId| {
            let requested_at = self.unconnected.get(&node);
            requested_at.is_some_and(|at| cx.now.since(*at) < CONNECT_TIME_MAX)
                || cx.may_connect_soon(node)
        };
        let mut started = None;
        if !ownership.waiting.is_empty() && ownership.request_permissions(cx, id, is_connecting) {
            let is_new = ownership.begin_writes(cx, id);
            started = Some((ownership.waiting.iter().copied().collect(), is_new));
        }
        let has_blocked_writes = started.is_none() && !ownership.waiting.is_empty();
        if has_blocked_writes || ownership.awaits_reply() {
            self.retry_at.get_or_insert(cx.now.after(RETRY_INTERVAL));
        }
        started
    }

    /// Retransmits outstanding requests when due.
    fn retry_requests(&mut self, cx: &mut NodeContext) {
        if self.retry_at.take_if(|at| *at <= cx.now).is_none() {
            return;
        }
        for (id, ownership) in &mut self.all {
            if !ownership.waiting.is_empty() || ownership.awaits_reply() {
                ownership.retry(cx, *id);
                self.due.insert(*id);
            }
        }
    }
}

impl Coordinator {
    /// Processes pending write ownership events and starts the writes that may now run. Returns the
    /// newly acquired vnodes, whose local replicas may be stale, or `None` if no event was pending.
    pub(crate) fn advance_ownership(&mut self, cx: &mut NodeContext) -> Option<Vec<VnodeId>> {
        self.ownerships.retry_requests(cx);
        if self.ownerships.due.is_empty() {
            return None;
        }
        let mut acquired = Vec::new();
        for id in std::mem::take(&mut self.ownerships.due) {
            let Some((writes, is_new)) = self.ownerships.advance(cx, id) else {
                continue;
            };
            if is_new {
                cx.emit(Event::OwnershipAcquired);
                log_debug!(cx, "ownership acquired", vnode = cx.vnode_name(id.vnode));
                cx.freshness.record_missed_writes(id.vnode, cx.now);
                acquired.push(id.vnode);
            }
            for write in writes {
                self.resume(cx, write);
            }
        }
        Some(acquired)
    }
}

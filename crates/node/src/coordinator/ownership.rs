//! Write ownership, by distributed mutual exclusion (rule R19, decision 39): among the mutually
//! reachable replicas of a vnode, only one at a time coordinates *exclusive* writes. These are
//! conditional writes, bounded increments, Redis writes, and all requests in linearizable buckets.
//!
//! All nodes route these writes to the first replica (`paths::owner`), but briefly disagree on
//! which one that is when it stops or returns, or when the layout changes. A replica therefore
//! needs *permission* from every other live replica. It keeps a permission until the grantor
//! requests it back, so the steady state costs no messages. This is the algorithm of Ricart and
//! Agrawala (1981), with the optimization of Carvalho and Roucairol (1983).
//!
//! - A replica grants permission once its own exclusive writes have completed.
//! - If two replicas request permission concurrently, the lower id wins.
//! - A replica starts at most one more group of writes before it grants a requested permission.
//! - Writes wait at most [`PERMISSION_TIME_MAX`], so a hung replica cannot block the others.
//!
//! *Invariant:* of two replicas, at most one has the permission of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{
    Header, Message, OwnershipId, ReplicaReply, ReplicaRequest, RequestId, VnodeId,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::context::peers::CONNECT_TIME_MAX;
use crate::coordinator::waiting::Stage;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::logging::log_debug;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The retransmission interval for permission requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long writes wait for a permission. Healthy replicas grant it much sooner. After this
/// timeout, each write reads its keys first until the permission arrives.
const PERMISSION_TIME_MAX: Duration = Duration::from_secs(2);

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

#[derive(Default)]
struct Ownership {
    /// Whether this node has held all permissions continuously since it last started a write.
    is_held: bool,
    /// The replicas whose permission this node has.
    permissions: BTreeSet<NodeId>,
    /// Outstanding permission requests, with the id and time of the first message.
    requested: SmallMap<NodeId, (RequestId, Time)>,
    /// The replicas that wait for this node's permission.
    requesters: SmallMap<NodeId, PermissionRequest>,
    /// The writes that are waiting for this node to acquire the ownership.
    waiting: BTreeSet<RequestId>,
    /// The number of in-flight writes and their pre-reads.
    running: usize,
}

struct PermissionRequest {
    id: RequestId,
    /// Whether this node has started writes since it received this permission request.
    has_waited_one_round: bool,
}

impl Ownership {
    /// Gives up a replica's permission, and invalidates any grant in flight.
    fn forget(&mut self, node: NodeId) {
        self.is_held = false;
        self.permissions.remove(&node);
        self.requested.remove(&node);
    }
}

/// Returns the ownership required for exclusive writes to a key.
pub(crate) fn required_ownership(target: &KeyTarget) -> OwnershipId {
    OwnershipId {
        vnode: target.vnode,
        is_local: target.policy.local_conditions,
    }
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

/// The other replicas that may coordinate the same exclusive writes.
fn contenders(cx: &NodeContext, id: OwnershipId) -> Vec<NodeId> {
    let mut nodes = cx.primaries(id.vnode);
    nodes.retain(|node| *node != cx.config.me);
    if id.is_local {
        nodes.retain(|node| !has_separate_owner(cx, id.vnode, *node));
    }
    nodes
}

/// Whether `node` is in another region that has its own write owner for local conditions. This
/// requires a live layout with replicas in both regions, so it is false if that region is replacing
/// this node's region.
fn has_separate_owner(cx: &NodeContext, vnode: VnodeId, node: NodeId) -> bool {
    cx.buckets
        .placement(vnode.keyspace)
        .is_some_and(|placement| {
            let local = placement.region();
            let other = placement.region_of(node);
            let contains_region = |replicas: &[ReplicaNode], region: u16| {
                replicas.iter().any(|replica| replica.region == region)
            };
            let mut layouts = placement.writers(vnode.partition);
            local != other
                && layouts.any(|replicas| {
                    contains_region(replicas, local) && contains_region(replicas, other)
                })
        })
}

impl OwnershipTable {
    /// Whether an exclusive write may start immediately.
    pub(crate) fn is_held_uncontended(&self, id: OwnershipId) -> bool {
        let ownership = self.all.get(&id);
        ownership.is_some_and(|ownership| {
            ownership.is_held && ownership.requesters.is_empty() && ownership.waiting.is_empty()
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
        if !ownership.requesters.is_empty() {
            self.due.insert(id);
        }
    }

    /// Handles another replica's permission request.
    pub(crate) fn on_permission_request(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        request: RequestId,
        id: OwnershipId,
    ) {
        if !cx.is_up(from) {
            self.unconnected.insert(from, cx.now);
        }
        let Some(ownership) = self.all.get_mut(&id) else {
            return cx.send(from, Message::Reply(request, ReplicaReply::Done));
        };
        let requester = PermissionRequest {
            id: request,
            has_waited_one_round: ownership
                .requesters
                .get(&from)
                .is_some_and(|a| a.has_waited_one_round),
        };
        ownership.requesters.insert(from, requester);
        self.due.insert(id);
    }

    /// Treats [`ReplicaReply::Done`] as a grant if it matches an outstanding permission request. A
    /// rejected request is retried.
    pub(crate) fn on_reply(&mut self, from: NodeId, request: RequestId) {
        if let Some((id, ownership)) = self.all.iter_mut().find(|(_, ownership)| {
            ownership
                .requested
                .get(&from)
                .is_some_and(|(id, _)| *id == request)
        }) {
            ownership.requested.remove(&from);
            ownership.permissions.insert(from);
            self.due.insert(*id);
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

    /// Discards all permissions after a layout change, because a node that was temporarily not a
    /// replica has missed permission requests.
    pub(crate) fn on_layouts_changed(&mut self) {
        for (id, ownership) in &mut self.all {
            ownership.is_held = false;
            ownership.permissions.clear();
            ownership.requested.clear();
            self.due.insert(*id);
        }
    }

    /// Grants due permissions and requests missing ones. If this node is the owner, returns the
    /// writes to start, and whether another replica may have been the owner before.
    fn advance(&mut self, cx: &mut NodeContext, id: OwnershipId) -> Option<(Vec<RequestId>, bool)> {
        let me = cx.config.me;
        let now = cx.now;
        let ownership = self.all.get_mut(&id)?;
        if ownership.running == 0 {
            let grants: Vec<_> = ownership
                .requesters
                .iter()
                .filter(|(node, requester)| {
                    ownership.waiting.is_empty() || **node < me || requester.has_waited_one_round
                })
                .map(|(node, requester)| (*node, requester.id))
                .collect();
            for (node, request) in grants {
                ownership.requesters.remove(&node);
                ownership.forget(node);
                cx.send(node, Message::Reply(request, ReplicaReply::Done));
                log_debug!(
                    cx,
                    "ownership granted",
                    vnode = cx.vnode_name(id.vnode),
                    peer = cx.name_of(node)
                );
            }
        }
        if ownership.waiting.is_empty() {
            return None;
        }
        let mut may_begin = ownership
            .requesters
            .values()
            .all(|requester| !requester.has_waited_one_round);
        for node in contenders(cx, id) {
            if ownership.permissions.contains(&node) {
                continue;
            }
            if cx.is_up(node) {
                let (_, requested_at) = *ownership
                    .requested
                    .entry(node)
                    .or_insert_with(|| (cx.call(node, ReplicaRequest::Ownership(id)), now));
                may_begin &= now.since(requested_at) >= PERMISSION_TIME_MAX;
            } else {
                let requested_at = self.unconnected.get(&node);
                let has_requested =
                    requested_at.is_some_and(|at| now.since(*at) < CONNECT_TIME_MAX);
                if has_requested || cx.may_connect_soon(node) {
                    may_begin = false;
                    log_debug!(
                        cx,
                        "ownership waits for a replica to connect",
                        vnode = cx.vnode_name(id.vnode),
                        peer = cx.name_of(node)
                    );
                }
            }
        }
        if !may_begin {
            self.retry_at.get_or_insert(now.after(RETRY_INTERVAL));
            return None;
        }
        for (_, requester) in ownership.requesters.iter_mut() {
            requester.has_waited_one_round = true;
        }
        let is_new = !std::mem::replace(&mut ownership.is_held, ownership.requested.is_empty());
        if !ownership.is_held {
            self.retry_at.get_or_insert(now.after(RETRY_INTERVAL));
        }
        Some((ownership.waiting.iter().copied().collect(), is_new))
    }

    /// Retransmits outstanding permission requests when due.
    fn retry_requests(&mut self, cx: &mut NodeContext) {
        if self.retry_at.take_if(|at| *at <= cx.now).is_none() {
            return;
        }
        for (id, ownership) in self.all.iter().filter(|(_, ownership)| {
            !ownership.waiting.is_empty() || !ownership.requested.is_empty()
        }) {
            self.due.insert(*id);
            for (node, (request, requested_at)) in ownership.requested.iter() {
                log_debug!(
                    cx,
                    "waiting for ownership permission",
                    vnode = cx.vnode_name(id.vnode),
                    peer = cx.name_of(*node),
                    waited_ms = cx.now.since(*requested_at).as_millis(),
                    writes = ownership.waiting.len()
                );
                let message =
                    Message::Replica(*request, Header::default(), ReplicaRequest::Ownership(*id));
                cx.send(*node, message);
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

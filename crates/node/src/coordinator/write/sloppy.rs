//! Sloppy quorums (Dynamo, section 4.6): *fallback* nodes replace unreachable primary replicas.
//!
//! Suppose that a primary is down, or is lost before it acknowledges a write. The coordinator then
//! asks the next node of the preference list to store a *hint* for it. Suppose that too few
//! primaries are reachable for a read. The coordinator then asks fallbacks for their hints.
//!
//! Each fallback takes the place of one primary. If both answer, they count as one. So a key never
//! has more acknowledgements than replicas.

use std::time::Duration;

use quorate_protocol::{
    Action, Header, Merge, Message, QuorumCause, Refusal, ReplicaRequest, Request, RequestId, Route,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::buckets::Policy;
use crate::cluster::fallbacks::choose;
use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext, remaining_ms};
use crate::coordinator::{Coordinator, RequestKind};

/// How long an exclusive write waits for a slow primary, although a fallback could take its place.
pub(crate) const PRIMARIES_TIME_MAX: Duration = Duration::from_secs(1);

/// Whether a fallback should store a hint after a replica has refused a write for this reason. If
/// the replica was only overloaded, no fallback should, because hints would add even more work.
fn needs_hint(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::DiskFailed(_)
            // The replica does not know the generation of the bucket yet, and could not park the
            // request.
            | Refusal::Unavailable { .. }
            | Refusal::DiskFull { .. }
            | Refusal::HintsFull { .. }
            | Refusal::Corrupt(_)
            | Refusal::Recovering(_)
            | Refusal::ReadFailed(_)
    )
}

impl Coordinator {
    /// Whether a fallback may coordinate a request. It does not change expiry times: if all
    /// primaries delete the value meanwhile, because the old expiry time has passed, they would
    /// reject the hint.
    pub(crate) fn is_sloppy(request: &Request, policy: &Policy) -> bool {
        if let Request::Write(write) = request
            && write
                .keys
                .iter()
                .any(|key| matches!(key.action, Action::Expire(_)))
        {
            return false;
        }
        let options = request.options();
        options.is_some_and(|options| options.sloppy.unwrap_or(policy.defaults.sloppy))
            && !policy.is_linearizable()
    }

    /// A replica did not accept a write. `refusal` is its reason, if it gave one.
    pub(crate) fn on_write_refused(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        refusal: Option<&Refusal>,
    ) {
        if let Some(Refusal::HintsFull { .. }) = refusal {
            cx.emit(Event::HintRefused);
        }
        if let Some(write) = self.write_state_mut(id) {
            write.refused_for = write.refused_for.max(refusal.map(QuorumCause::of));
        }
        self.mark_write_failed(id, from);
        if refusal.is_some_and(needs_hint) {
            self.request_hint(cx, id, from);
        }
    }

    /// Records that a node will not acknowledge a write. If it was a fallback, one hint less is
    /// outstanding.
    pub(crate) fn mark_write_failed(&mut self, id: RequestId, node: NodeId) {
        if let Some(write) = self.write_state_mut(id) {
            let before = write.hints_outstanding();
            write.mark_failed(node);
            self.hint_writes -= before - write.hints_outstanding();
        }
    }

    /// Asks the next fallback to store a hint, because the node `failed` has not accepted the
    /// write. That node is a primary, or a fallback that had taken the place of one.
    pub(crate) fn request_hint(&mut self, cx: &mut NodeContext, id: RequestId, failed: NodeId) {
        let now = cx.now;
        let me = cx.config.me;
        let (peers, own_disk_works) = (&cx.peers, cx.replica.disk_failure().is_none());
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let RequestKind::Write(write) = &mut state.kind else {
            return;
        };
        if !write.requirements.sloppy {
            return;
        }
        let policy = write.target.policy.clone();
        let partition = write.target.vnode.partition;
        let primary = write.fallbacks.primary_of(failed).unwrap_or(failed);
        let replicas = policy.placement.primaries(partition);
        let Some(replica) = replicas.iter().find(|replica| replica.node == primary) else {
            return;
        };
        if write.has_fallback_for(primary) {
            return;
        }
        let usable = |n: NodeId| {
            let up = if n == me {
                own_disk_works
            } else {
                peers.get(&n).is_some_and(|p| p.up)
            };
            up && write.may_be_fallback(n)
        };
        let Some(fallback) = choose(policy.placement.fallbacks(partition), *replica, usable) else {
            return;
        };
        if self.hint_writes >= cx.config.limits.hint_writes_max {
            cx.emit(Event::HintSkipped);
            return;
        }
        let Some(changes) = write.changes() else {
            return;
        };
        self.hint_writes += 1;
        write.fallbacks.add(fallback, *replica);
        let is_awaited = write.requirements.needs_ack_from(primary);
        let request = ReplicaRequest::Merge(Merge {
            vnode: write.target.vnode,
            changes,
            durable: write.requirements.durable,
            hint_for: Some(primary),
            route: Route {
                may_wait: !is_awaited,
                quiet: !is_awaited,
                ..Route::default()
            },
        });
        if let Some(log) = &mut state.request_cx.explain_log {
            log.add_fallback(&cx.layouts, fallback.node, primary);
            log.sent_hint(now, fallback.node);
        }
        cx.emit(Event::HintRequested);
        if fallback.node == me {
            cx.enqueue(Local::Ask(id, request));
            return;
        }
        let header = Header {
            layout_version: cx.layouts.version(),
            timeout_ms: remaining_ms(now, state.request_cx.deadline),
            trace: state.request_cx.trace,
            ..Header::default()
        };
        let message = Message::Replica(id, header, request);
        cx.send(fallback.node, message);
    }

    /// The primaries for which this node stores hints when it coordinates a write as a fallback:
    /// all that are unreachable. `None` if this node is a primary itself. Empty if its region has
    /// left the replica set since the request began.
    pub(crate) fn unreachable_primaries(
        &self,
        cx: &NodeContext,
        target: &Target,
    ) -> Option<Vec<ReplicaNode>> {
        let replicas = target.policy.placement.primaries(target.vnode.partition);
        let is_primary = replicas.iter().any(|replica| replica.node == cx.config.me);
        let present = || cx.buckets.placement(target.vnode.set);
        let unreachable = replicas
            .iter()
            .filter(|replica| !cx.is_up(replica.node) && present().is_none_or(|p| p.may_store()))
            .copied();
        (!is_primary).then(|| unreachable.collect())
    }
}

//! Sloppy quorums (Dynamo, section 4.6): *fallback* nodes replace unreachable primary replicas.
//!
//! If a primary is down, or disconnects before acknowledging a write, the next node in the
//! preference list stores a *hint* for it. If too few primaries are reachable for a read, the
//! coordinator also queries fallbacks for their hints.
//!
//! Each fallback replaces one primary. If both respond, they count once, so a key never has more
//! acknowledgements than replicas.

use std::time::Duration;

use quorate_protocol::{Rejection, RequestId};
use quorate_ring::NodeId;

use crate::cluster::fallbacks::choose_fallback;
use crate::cluster::quorum::ReplicaNode;
use crate::context::NodeContext;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, RequestContext, Timer};
use crate::time::Time;

/// The longest that an exclusive write waits for a slow primary before a fallback counts in its
/// place. Also bounds how long hints are withheld.
pub(crate) const PRIMARIES_TIME_MAX: Duration = Duration::from_secs(1);

/// A hint with more sealed chunks of operation ids than this (about 4 KiB) is sent only if the
/// quorum needs it.
const HINT_CHUNKS_MAX: usize = 4;

/// Returns when a write that still lacks its quorum sends the hints that it has withheld.
pub(crate) fn withheld_hints_due_at(request_cx: &RequestContext) -> Time {
    let timeout = request_cx.deadline.since(request_cx.began);
    request_cx.began.after(PRIMARIES_TIME_MAX.min(timeout / 2))
}

/// Whether this rejection warrants a hint. Overload does not, because hints would add more load.
pub(super) fn needs_hint(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::DiskFailed(_)
            // The replica does not know the bucket generation yet, and could not park the request.
            | Rejection::Unavailable { .. }
            | Rejection::DiskFull { .. }
            | Rejection::HintsFull { .. }
            | Rejection::Corrupt(_)
            | Rejection::Recovering(_)
            | Rejection::ReadFailed(_)
    )
}

/// A fallback, and the primary for which it stores a hint.
#[derive(Clone, Copy)]
pub(super) struct HintPlacement {
    pub(super) fallback: ReplicaNode,
    pub(super) primary: ReplicaNode,
}

/// The next node of the preference list that can replace `failed`, a primary or an earlier
/// fallback. `None` if the write is strict, the primary already has a fallback, or none is left.
pub(super) fn next_fallback(
    cx: &NodeContext,
    write: &WriteState,
    failed: NodeId,
) -> Option<HintPlacement> {
    let primary = write.fallbacks.replaced_primary(failed).unwrap_or(failed);
    if !write.requirements.sloppy || write.has_fallback_for(primary) {
        return None;
    }
    let primary = *write
        .primaries()
        .iter()
        .find(|replica| replica.node == primary)?;
    let target = &write.target;
    let fallbacks = target.policy.placement.fallbacks(target.vnode.partition);
    let fallback = choose_fallback(fallbacks, primary, |node| {
        cx.is_up(node) && write.may_be_fallback(node)
    })?;
    Some(HintPlacement { fallback, primary })
}

impl Coordinator {
    /// Registers this node as a fallback for a write that it coordinates. Returns the primaries for
    /// which it stores hints: all unreachable primaries, or none if this region may no longer store
    /// the bucket. This node's acknowledgement counts for only one primary.
    pub(super) fn act_as_fallback(
        &mut self,
        cx: &NodeContext,
        request_cx: &mut RequestContext,
        write: &mut WriteState,
    ) -> Vec<NodeId> {
        let me = ReplicaNode {
            node: cx.config.me,
            region: write.target.policy.placement.region(),
            is_dead: false,
        };
        let current = cx.buckets.placement(write.target.vnode.keyspace);
        let may_store = current.is_none_or(|placement| placement.may_store());
        let primaries = write.primaries().iter().copied();
        let unreachable = primaries.filter(|replica| may_store && !cx.is_up(replica.node));
        let hint_for = unreachable.clone().map(|replica| replica.node).collect();
        let replaced = unreachable.min_by_key(|replica| replica.region != me.region);
        write.stores_copy = replaced.is_some();
        if let Some(primary) = replaced {
            write.add_fallback(me, primary);
            request_cx.explain(|log| log.add_fallback(&cx.layouts, me.node, primary.node));
            self.hint_writes += 1;
        }
        hint_for
    }

    /// Applies `update` to a write's acknowledgements, and adjusts the count of outstanding hints.
    pub(crate) fn update_acks(&mut self, id: RequestId, update: impl FnOnce(&mut WriteState)) {
        if let Some(write) = self.write_state_mut(id) {
            let before = write.hints_outstanding();
            update(write);
            self.hint_writes -= before - write.hints_outstanding();
        }
    }

    /// Records that a node will not acknowledge a write.
    pub(super) fn mark_write_failed(&mut self, id: RequestId, node: NodeId) {
        self.update_acks(id, |write| write.mark_failed(node));
    }

    /// Withholds a large hint until the quorum needs it, and returns whether it did. The hint for
    /// an increment of a busy counter contains all its recent operation ids, and a fallback cannot
    /// store that many bytes at the write rate.
    pub(super) fn try_withhold_hint(
        &mut self,
        cx: &NodeContext,
        id: RequestId,
        failed: NodeId,
    ) -> bool {
        let Some((request_cx, write)) = self.write_request_mut(id) else {
            return false;
        };
        if write.omitted_items() <= HINT_CHUNKS_MAX {
            return false;
        }
        let due_at = withheld_hints_due_at(request_cx);
        let live_primaries = write
            .primaries()
            .iter()
            .filter(|primary| !write.has_failed(primary.node))
            .count();
        if live_primaries < 2 || cx.now >= due_at {
            return false;
        }
        write.withheld_hints.insert(failed);
        self.timers.insert((due_at, id, Timer::Hints));
        true
    }

    /// Sends the withheld hints, because the primaries are too few or too slow for the quorum.
    pub(crate) fn release_hints(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state_mut(id) else {
            return;
        };
        for failed in std::mem::take(&mut write.withheld_hints) {
            self.store_hint_for(cx, id, failed);
        }
        self.advance_write(cx, id);
    }

    /// Sets the timer after which an owner-serialized write counts its fallbacks.
    pub(super) fn set_fallback_timer(&mut self, id: RequestId) {
        let began = self.requests[&id].request_cx.began;
        let at = began.after(PRIMARIES_TIME_MAX);
        self.timers.insert((at, id, Timer::Escalation));
    }
}

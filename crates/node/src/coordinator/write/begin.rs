//! Begins a quorum write: checks that it can succeed, and passes it to the local replica.

use quorate_protocol::Refusal;

use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext};
use crate::coordinator::terms::WriteTerms;
use crate::coordinator::write::plan::{PlannedKey, Writing};
use crate::coordinator::write::sloppy::explain_fallback;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Accepted, Coordinator, RequestKind};
use crate::replica::VnodeWrite;

impl Coordinator {
    /// Refuses a write whose quorums the reachable nodes cannot meet.
    pub(crate) fn check_writable(
        &self,
        cx: &NodeContext,
        target: &Target,
        terms: &WriteTerms,
    ) -> Result<(), Refusal> {
        cx.check_reachable(&terms.pw)?;
        for needed in [&terms.w, &terms.dw] {
            if terms.sloppy {
                cx.check_reachable_sloppy(target, needed)?;
            } else {
                cx.check_reachable(needed)?;
            }
        }
        Ok(())
    }

    /// Begins a write. This node's own replica makes it first, because only a replica can create
    /// dots. [`Coordinator::on_written`] then sends it to the others.
    pub(crate) fn write(
        &mut self,
        cx: &mut NodeContext,
        mut accepted: Accepted,
        writing: Writing,
    ) -> Result<(), Refusal> {
        let terms = writing.terms()?;
        let target = writing.target().clone();
        for PlannedKey { target, .. } in &writing.keys {
            if let Some(refusal) = cx.buckets.reject_stale(target.id, target.vnode.set) {
                return Err(refusal);
            }
        }
        let primaries = self.unreachable_primaries(cx, &target);
        let is_local_read = primaries.is_none() && writing.only_reads();
        if !is_local_read {
            self.check_writable(cx, &target, &terms)?;
        }
        check_room_and_clock(cx, &writing, &terms)?;
        // This comes after all checks, because a refused write must not create its bucket.
        for key in writing.keys.iter().filter(|key| key.plan.write.adds()) {
            cx.use_bucket(&key.target, &accepted.principals)?;
        }
        let mut state = WriteState::new(&writing, terms);
        state.prefers_primaries = accepted.ownership.is_some();
        state.is_local_read = is_local_read;
        let write = VnodeWrite {
            hint_for: primaries
                .as_ref()
                .map(|primaries| primaries.iter().map(|replica| replica.node).collect()),
            ..vnode_write(cx, writing, &state.terms)
        };
        let placement = &target.policy.placement;
        if let Some(primaries) = primaries {
            // This node is a fallback. It stores hints for all unreachable primaries, but its
            // acknowledgement counts only in place of one of them.
            let me = ReplicaNode {
                node: cx.config.me,
                region: placement.region(),
                is_dead: false,
            };
            let place = primaries
                .iter()
                .min_by_key(|replica| replica.region != me.region);
            state.stores_copy = place.is_some();
            if let Some(place) = place {
                state.fallbacks.add(me, *place);
                if let Some(log) = &mut accepted.explain_log {
                    explain_fallback(&cx.layouts, log, me.node, place.node);
                }
                self.hint_writes += 1;
            }
        }
        let id = self.start(cx, accepted, RequestKind::Write(state));
        cx.enqueue(Local::Write(id, write));
        Ok(())
    }
}

/// Refuses a write for which the replicas have no room, or which needs a right clock.
pub(crate) fn check_room_and_clock(
    cx: &NodeContext,
    writing: &Writing,
    terms: &WriteTerms,
) -> Result<(), Refusal> {
    for PlannedKey { target, plan, .. } in &writing.keys {
        if plan.write.adds() {
            cx.replica.check_room_in(target.id)?;
            cx.check_room_of_others(target, &terms.pw, false)?;
            cx.check_room_of_others(target, &terms.w, terms.sloppy)?;
            cx.check_room_of_others(target, &terms.dw, terms.sloppy)?;
        }
        // Check the wall clock here too, because it may have jumped while a quorum was read.
        if plan.rules.properties().stores_time(&plan.write) {
            cx.check_clock()?;
        }
    }
    Ok(())
}

/// The write as this node's own replica gets it.
pub(crate) fn vnode_write(cx: &NodeContext, writing: Writing, terms: &WriteTerms) -> VnodeWrite {
    VnodeWrite {
        hint_for: None,
        vnode: writing.target().vnode,
        keys: writing.keys.into_iter().map(|key| key.plan).collect(),
        session: terms.session.clone(),
        durable: terms.durable,
        not_before_ms: terms.session.as_ref().map_or(0, |session| {
            session.not_before_ms(cx.replica.wall_clock().now_ms)
        }),
        siblings_bytes_max: cx.config.limits.siblings_bytes_max,
        answer_bytes_max: terms.options.answer_bytes_max,
        tombstones_kept_ms: cx.config.limits.tombstone_gc_interval.as_millis() as u64,
    }
}

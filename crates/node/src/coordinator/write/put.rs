//! Begins a quorum write: checks that it can succeed, and passes it to the local replica.

use quorate_protocol::Refusal;

use crate::cluster::quorum::ReplicaNode;
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext};
use crate::coordinator::requirements::WriteRequirements;
use crate::coordinator::write::plan::{PlannedKey, WritePlan};
use crate::coordinator::write::sloppy::explain_fallback;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::replica::VnodeWrite;

impl Coordinator {
    /// Refuses a write whose quorums the reachable nodes cannot meet.
    pub(crate) fn check_writable(
        &self,
        cx: &NodeContext,
        target: &Target,
        requirements: &WriteRequirements,
    ) -> Result<(), Refusal> {
        cx.check_reachable(&requirements.pw)?;
        for needed in [&requirements.w, &requirements.dw] {
            if requirements.sloppy {
                cx.check_reachable_sloppy(target, needed)?;
            } else {
                cx.check_reachable(needed)?;
            }
        }
        Ok(())
    }

    /// Begins a write. This node's own replica makes it first, because only a replica can create
    /// dots. [`Coordinator::replicate`] then sends it to the others.
    pub(crate) fn write(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        write_plan: WritePlan,
    ) -> Result<(), Refusal> {
        let requirements = write_plan.requirements()?;
        let target = write_plan.target().clone();
        for PlannedKey { target, .. } in &write_plan.keys {
            if let Some(refusal) = cx.buckets.reject_stale(target.id, target.vnode.set) {
                return Err(refusal);
            }
        }
        let primaries = self.unreachable_primaries(cx, &target);
        let is_local_read = primaries.is_none() && write_plan.only_reads();
        if !is_local_read {
            self.check_writable(cx, &target, &requirements)?;
        }
        check_room_and_clock(cx, &write_plan, &requirements)?;
        // This comes after all checks, because a refused write must not create its bucket.
        for key in write_plan.keys.iter().filter(|key| key.plan.write.adds()) {
            cx.use_bucket(&key.target, &request_cx.principals)?;
        }
        let mut state = WriteState::new(&write_plan, requirements);
        state.prefers_primaries = request_cx.ownership.is_some();
        state.is_local_read = is_local_read;
        let write = VnodeWrite {
            hint_for: primaries
                .as_ref()
                .map(|primaries| primaries.iter().map(|replica| replica.node).collect()),
            ..vnode_write(cx, write_plan, &state.requirements)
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
                if let Some(log) = &mut request_cx.explain_log {
                    explain_fallback(&cx.layouts, log, me.node, place.node);
                }
                self.hint_writes += 1;
            }
        }
        let id = self.start(cx, request_cx, RequestKind::Write(state));
        cx.enqueue(Local::Write(id, write));
        Ok(())
    }
}

/// Refuses a write for which the replicas have no room, or which needs a right clock.
pub(crate) fn check_room_and_clock(
    cx: &NodeContext,
    write_plan: &WritePlan,
    requirements: &WriteRequirements,
) -> Result<(), Refusal> {
    for PlannedKey { target, plan, .. } in &write_plan.keys {
        if plan.write.adds() {
            cx.replica.check_room_in(target.id)?;
            cx.check_room_of_others(target, &requirements.pw, false)?;
            cx.check_room_of_others(target, &requirements.w, requirements.sloppy)?;
            cx.check_room_of_others(target, &requirements.dw, requirements.sloppy)?;
        }
        // Check the wall clock here too, because it may have jumped while a quorum was read.
        if plan.rules.properties().stores_time(&plan.write) {
            cx.check_clock()?;
        }
    }
    Ok(())
}

/// The write as this node's own replica gets it.
pub(crate) fn vnode_write(
    cx: &NodeContext,
    write_plan: WritePlan,
    requirements: &WriteRequirements,
) -> VnodeWrite {
    VnodeWrite {
        hint_for: None,
        vnode: write_plan.target().vnode,
        keys: write_plan.keys.into_iter().map(|key| key.plan).collect(),
        session: requirements.session.clone(),
        durable: requirements.durable,
        not_before_ms: requirements.session.as_ref().map_or(0, |session| {
            session.not_before_ms(cx.replica.wall_clock().now_ms)
        }),
        siblings_bytes_max: cx.config.limits.siblings_bytes_max,
        answer_bytes_max: requirements.options.answer_bytes_max,
        tombstones_kept_ms: cx.config.limits.tombstone_gc_interval.as_millis() as u64,
    }
}

//! Pre-flight checks. They run before anything is stored or sent, so a write that fails them is
//! known not to be applied.

use quorate_protocol::Rejection;

use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::requirements::WriteRequirements;
use crate::coordinator::write::plan::{KeyWritePlan, WritePlan};

/// Rejects a write whose bucket was dropped or recreated after it was planned.
pub(crate) fn check_generation(cx: &NodeContext, plan: &WritePlan) -> Result<(), Rejection> {
    let mut targets = plan.keys.iter().map(|key| &key.target);
    let stale = targets.find_map(|target| {
        cx.buckets
            .stale_bucket_rejection(target.id, target.vnode.keyspace)
    });
    stale.map_or(Ok(()), Err)
}

/// Rejects a write whose quorums the reachable nodes cannot meet.
pub(crate) fn check_writable(
    cx: &NodeContext,
    target: &KeyTarget,
    requirements: &WriteRequirements,
) -> Result<(), Rejection> {
    cx.check_reachable(&requirements.pw)?;
    cx.check_reachable(&requirements.fence)?;
    for needed in [&requirements.w, &requirements.dw] {
        if requirements.sloppy {
            cx.check_reachable_sloppy(target, needed)?;
        } else {
            cx.check_reachable(needed)?;
        }
    }
    Ok(())
}

/// Rejects a write if replicas lack disk space, or if it stores a timestamp and the clock is
/// skewed.
pub(crate) fn check_space_and_clock(
    cx: &NodeContext,
    write_plan: &WritePlan,
    requirements: &WriteRequirements,
) -> Result<(), Rejection> {
    let WriteRequirements {
        w, pw, fence, dw, ..
    } = requirements;
    for KeyWritePlan { target, plan, .. } in &write_plan.keys {
        if plan.write.adds() {
            cx.replica.disk.check_space_for_bucket(target.id)?;
            if requirements.sloppy {
                cx.check_peer_space(target, &[pw, fence], &[w, dw])?;
            } else {
                cx.check_peer_space(target, &[pw, fence, w, dw], &[])?;
            }
        }
        // Check the wall clock here too, because it may have jumped while a quorum was read.
        if plan.rules.properties().stores_time(&plan.write) {
            cx.check_clock()?;
        }
    }
    Ok(())
}

//! Reports to the oracle which guarantees the faults of a run have voided.

use crate::fault_model::FaultKind;
use crate::focus::TargetScenario;
use crate::history::Operation;
use crate::losses::waive_lost_writes;
use crate::world::World;

/// Marks the operations that may be lost, missed by reads, or partially visible.
pub(crate) fn waive_guarantees(world: &World, history: &mut [Operation]) {
    if !world.scope.is_calm {
        // Waive batch atomicity during faults, because a replica that missed a batch receives its
        // keys individually.
        for get in history.iter_mut().filter(|op| !op.kind.is_write()) {
            get.together = None;
        }
    }
    if world.scope.may_declare_dead && !world.fault_log.losses.is_empty() {
        // Waive read visibility for writes that may be on only one primary. If that primary was
        // declared dead or lost its data, reads may miss the write until the fallbacks hand off
        // their hints.
        for op in history.iter_mut() {
            if op.strict.0 < 2 {
                op.strict.0 = 0;
            }
        }
    }
    let silent = world.scope.kinds.contains(&FaultKind::RecordLoss);
    waive_lost_writes(history, &world.fault_log.losses, silent);
    if world.profile.lifecycle
        && let Some(last) = world.fault_log.losses.last()
    {
        // A write on fewer than two primaries may be lost until the last disk loss. Several disks
        // may fail in turn before its hint is handed off.
        for op in history.iter_mut().filter(|op| op.kind.is_write()) {
            op.fragile |= op.strict.0 < 2 && op.start <= last.at;
        }
    }
    let mut heard_dead_at = world.fault_log.heard_dead_at;
    if world.profile.focus == Some(TargetScenario::Zombies)
        && !world.fault_log.unaware_dead.is_empty()
    {
        // Extend the waiver to the end of the run. A dead node that is still running may never
        // learn of its status, because later layouts no longer list it as dead.
        heard_dead_at = world.now;
    }
    // A node accepts writes until it learns that it was declared dead, and then deletes its data.
    // Those writes are lost unless another node has them.
    for op in history.iter_mut().filter(|op| op.kind.is_write()) {
        let has_one_copy = !op.acknowledged() || op.quorum.0 < 2;
        op.fragile |= has_one_copy && op.start <= heard_dead_at;
    }
    if let Some(disaster) = &world.fault_log.disaster {
        disaster.waive_lost_writes(history);
    }
}

//! Reports to the oracle which guarantees the faults of a run have voided.

use crate::fault_model::FaultKind;
use crate::focus::TargetScenario;
use crate::history::Operation;
use crate::losses::waive_lost_writes;
use crate::world::World;

/// Marks the operations that may be lost, missed by reads, or partially visible.
pub(crate) fn waive_guarantees(world: &World, history: &mut [Operation]) {
    if !world.scope.is_calm {
        // A replica that missed a batch receives its keys individually.
        for get in history.iter_mut().filter(|op| !op.kind.is_write()) {
            get.together = None;
        }
    }
    if world.scope.may_declare_dead && !world.fault_log.losses.is_empty() {
        // A node that was declared dead or lost its data may be the only primary that stored a
        // write. The other copies are then hints on fallbacks. Reads may miss the write until
        // the hints are handed off.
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
        // Several disks may be lost in turn, before a hint has reached enough primaries.
        for op in history.iter_mut().filter(|op| op.kind.is_write()) {
            op.fragile |= op.strict.0 < 2 && op.start <= last.at;
        }
    }
    let mut heard_dead_at = world.fault_log.heard_dead_at;
    if world.profile.focus == Some(TargetScenario::Zombies)
        && !world.fault_log.unaware_dead.is_empty()
    {
        // A node that was declared dead but is still running knows only later layouts, which no
        // longer list it as dead.
        heard_dead_at = world.now;
    }
    // A node accepts writes until it learns that it was declared dead, and then deletes them. Such
    // a write is lost unless another node has it.
    for op in history.iter_mut().filter(|op| op.kind.is_write()) {
        let has_one_copy = !op.acknowledged() || op.quorum.0 < 2;
        op.fragile |= has_one_copy && op.start <= heard_dead_at;
    }
    if let Some(disaster) = &world.fault_log.disaster {
        disaster.waive_lost_writes(history);
    }
}

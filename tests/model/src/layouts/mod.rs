//! Small models of the rules for layout changes (R4, R12). They cover how the next layout is
//! chosen, and how replicas move to it while no strict read misses an acknowledged write.
//!
//! - [`agreement`]: how the next layout is chosen while two operators propose different ones.
//! - [`amnesia`]: the same choice while nodes lose their disks or their power.
//! - [`transition`]: the change from the old layout to the new one, with a few writes in flight, in
//!   every order of steps.
//! - [`home`]: the move of a home region, while its write owners use local quorums (A9).
//!
//! Except in [`amnesia`], nodes never forget what they have learned. So a crash is only a pause.
//! Records and clocks are left to the model of deletes. Each module lists its further assumptions.

pub mod agreement;
pub mod amnesia;
pub mod home;
pub mod transition;

use std::time::Instant;

use stateright::{Checker, Model};

/// The result of an exploration.
#[derive(Clone, Debug)]
pub struct ExplorationResult {
    /// The number of different states.
    pub states: usize,
    /// The duration in seconds.
    pub seconds: f64,
    /// The steps to a state that violates the invariant, and that state; `None` if there is none.
    pub found: Option<(Vec<String>, String)>,
}

/// Visits every state in breadth-first order, so that counter-examples are as short as possible.
pub fn explore<M>(model: M) -> ExplorationResult
where
    M: Model + Send + Sync + 'static,
    M::State: std::fmt::Debug + std::hash::Hash + Clone + PartialEq + Send + Sync,
    M::Action: std::fmt::Debug + Clone + PartialEq,
{
    let began = Instant::now();
    let checker = model.checker().spawn_bfs().join();
    let found = checker.discovery("judged").map(|path| {
        let end = format!("{:?}", path.last_state());
        let steps = path.into_actions().into_iter();
        (steps.map(|step| format!("{step:?}")).collect(), end)
    });
    ExplorationResult {
        states: checker.unique_state_count(),
        seconds: began.elapsed().as_secs_f64(),
        found,
    }
}

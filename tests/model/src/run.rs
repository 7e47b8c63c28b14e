//! Runs the model checker and reports the result.

use std::fmt;
use std::time::{Duration, Instant};

use stateright::{Checker, Model};

use crate::explore::{Bounds, Step};
use crate::invariants::Violation;
use crate::replica::Replica;
use crate::world::World;

/// The result of an exploration.
#[derive(Clone, Debug)]
pub struct ExplorationResult {
    /// The number of different states. Worlds that differ only in the numbers of their replicas
    /// count once.
    pub states: usize,
    /// The number of steps on the longest path that was followed. In [`SearchOrder::Breadth`] this
    /// is the distance of the farthest state.
    pub depth: usize,
    /// The duration.
    pub took: Duration,
    /// Whether every state within the bounds was visited. False after a violation or a timeout.
    pub is_complete: bool,
    /// The counter-example, if an invariant was violated.
    pub found: Option<Counterexample>,
}

/// The path to a state that violates an invariant.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The violated invariant.
    pub breach: Violation,
    /// The steps, each with the world before it.
    pub steps: Vec<(World, Step)>,
    /// The last world.
    pub end: World,
}

/// The order in which states are visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOrder {
    /// Breadth first: counter-examples are as short as possible.
    Breadth,
    /// Depth first: needs a tenth of the memory.
    Depth,
}

/// Explores all states within the bounds on `threads` threads, until an invariant is violated or
/// the time is up.
#[must_use]
pub fn explore(
    bounds: &Bounds,
    order: SearchOrder,
    threads: usize,
    limit: Duration,
) -> ExplorationResult {
    let started = Instant::now();
    let builder = bounds.clone().checker().threads(threads).timeout(limit);
    match order {
        SearchOrder::Breadth => report(bounds, builder.spawn_bfs().join(), started, limit),
        SearchOrder::Depth => report(bounds, builder.spawn_dfs().join(), started, limit),
    }
}

fn report(
    bounds: &Bounds,
    checker: impl Checker<Bounds>,
    started: Instant,
    limit: Duration,
) -> ExplorationResult {
    let took = started.elapsed();
    let found = checker.discovery("judged").map(|path| {
        let end = path.last_state().clone();
        let breach = bounds
            .check_invariants(&end)
            .expect_err("the checker has found a breach");
        let steps = path
            .into_vec()
            .into_iter()
            .filter_map(|(world, step)| step.map(|step| (world, step)))
            .collect();
        Counterexample { breach, steps, end }
    });
    ExplorationResult {
        states: checker.unique_state_count(),
        // The checker counts the states on the path, including the first one.
        depth: checker.max_depth().saturating_sub(1),
        is_complete: found.is_none() && took < limit,
        took,
        found,
    }
}

impl fmt::Display for ExplorationResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} states, {} steps deep, in {:.1} s",
            self.states,
            self.depth,
            self.took.as_secs_f64()
        )?;
        match &self.found {
            Some(found) => write!(f, ": {:?} after {} steps", found.breach, found.steps.len()),
            None if self.is_complete => write!(f, ", all states within the bounds: no violation"),
            None => write!(f, ", stopped early: no violation so far"),
        }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (world, step) in &self.steps {
            writeln!(f, "{}\n  {step:?}", line(world))?;
        }
        write!(
            f,
            "{}\n  {:?}; guaranteed {:?}",
            line(&self.end),
            self.breach,
            self.end.guaranteed
        )
    }
}

/// Formats the replicas as one line. Sets of dots are binary numbers whose last digit is the first
/// write.
fn line(world: &World) -> String {
    let replica = |r: &Replica| {
        let recovering = if r.intact() { "" } else { ", recovering" };
        let flag = if r.record.is_self_contained {
            " (self-contained)"
        } else {
            ""
        };
        format!(
            "[live {:b}, tombstones {:b}{flag}, own {:b}, adopted {:b}{recovering}]",
            r.record.live, r.record.tombstones, r.own, r.adopted
        )
    };
    world.replicas.each_ref().map(replica).join(" ")
}

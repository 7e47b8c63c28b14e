//! The invariants that every reachable state must satisfy.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::replica::{Dots, Replica};
use crate::rules::Rules;
use crate::world::{Fault, REPLICAS, World};

/// A violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A strict read of two intact replicas misses a value or returns a deleted one.
    StrictRead,
    /// Exchanges never stop changing the replicas.
    NeverQuiesces,
    /// A replica that lost state never becomes intact again.
    NeverRecovers,
    /// The replicas do not converge.
    Diverged,
    /// Tombstones of a record that is not self-contained are never garbage-collected.
    TombstonesStay,
    /// One replica has the tombstone of a dot, and another replica never learns of this dot. So the
    /// latter would accept a late copy of the value.
    TombstoneNeverSpreads(Dots),
    /// The value of an acknowledged put is neither live nor superseded.
    Lost(Dots),
    /// A dot is live although an acknowledged write has removed it.
    Returned(Dots),
}

/// The maximum number of rounds of exchanges until nothing changes, with a margin.
const ROUNDS_MAX: usize = 12;

/// Checks a state, and the state that the replicas converge to from there.
///
/// To find the latter, all replicas are reachable, no message in flight arrives, and exchanges and
/// garbage collection run until nothing changes. Messages that arrive later lead to other states,
/// which are checked as well.
///
/// # Errors
/// The first violated invariant.
pub fn check_invariants(world: &World, rules: Rules) -> Result<(), Violation> {
    if world.past_faults & Fault::RecordLoss.bit() == 0 {
        strict_reads(world)?;
    }
    let ConvergedState { live, rejected } = converged(world, rules)?;
    let lost = world.guaranteed.live & !world.accounted(live);
    if lost != 0 {
        return Err(Violation::Lost(lost));
    }
    let returned = world.guaranteed.gone & live;
    if returned != 0 {
        return Err(Violation::Returned(returned));
    }
    let records = world.replicas.iter().map(|r| r.record);
    let accepted = records.fold(0, |all, r| all | r.tombstones) & !rejected;
    if accepted != 0 {
        return Err(Violation::TombstoneNeverSpreads(accepted));
    }
    Ok(())
}

/// The state of all replicas once they have converged.
#[derive(Clone, Copy)]
struct ConvergedState {
    /// The live dots.
    live: Dots,
    /// The dots whose values every replica would reject.
    rejected: Dots,
}

fn converged(world: &World, rules: Rules) -> Result<ConvergedState, Violation> {
    // The result depends on the replicas alone, and many worlds have the same replicas. So it is
    // cached.
    type Key = (Rules, [Replica; REPLICAS]);
    thread_local! {
        static KNOWN: RefCell<HashMap<Key, Result<ConvergedState, Violation>>> = RefCell::default();
    }
    let key = (
        rules,
        world.replicas.map(|r| Replica {
            recorded_removals: 0,
            generated: 0,
            ..r
        }),
    );
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&key).copied()) {
        return known;
    }
    let stays = settle(world, rules)
        .ok_or(Violation::NeverQuiesces)
        .and_then(|settled| {
            let live = settled.replicas[0].record.live;
            for replica in &settled.replicas {
                if !replica.intact() {
                    return Err(Violation::NeverRecovers);
                }
                if replica.record.live != live {
                    return Err(Violation::Diverged);
                }
                if replica.record.indexed_tombstones() != 0 {
                    return Err(Violation::TombstonesStay);
                }
            }
            let rejected = settled.replicas.iter().fold(!live, |all, r| all & r.seen());
            Ok(ConvergedState { live, rejected })
        });
    KNOWN.with_borrow_mut(|known| known.insert(key, stays));
    stays
}

/// Checks strict reads. Any two replicas that respond to them must show every put that two intact
/// replicas acknowledged, and no value that such a write removed.
///
/// This check does not apply after a replica has lost a record without noticing, because no quorum
/// can detect that.
fn strict_reads(world: &World) -> Result<(), Violation> {
    for x in 0..REPLICAS {
        for y in x + 1..REPLICAS {
            let x = &world.replicas[x];
            let y = &world.replicas[y];
            if !x.intact() || !y.intact() {
                continue;
            }
            let removed = x.record.tombstones | y.record.tombstones;
            let shown = (x.record.live | y.record.live) & !removed;
            let missed = world.guaranteed.strict_live & !world.accounted(shown);
            if missed != 0 || shown & world.guaranteed.strict_gone != 0 {
                return Err(Violation::StrictRead);
            }
        }
    }
    Ok(())
}

/// Runs exchanges and garbage collection until nothing changes. Returns `None` if changes never
/// stop.
#[must_use]
pub fn settle(world: &World, rules: Rules) -> Option<World> {
    let mut world = world.clone();
    (world.round, world.begun, world.check) = (None, None, None);
    (world.purging, world.synced) = ((0, 0), None);
    for _ in 0..ROUNDS_MAX {
        let before = world.clone();
        for by in 0..REPLICAS {
            for with in (0..REPLICAS).filter(|r| *r != by) {
                let mut begun = world.begin(by, with);
                if world.replicas[by].intact() {
                    // An intact replica may adopt dots, but nothing must depend on that.
                    begun.seen = 0;
                }
                world.finish(begun, rules);
                for (by, dot) in world.missing_values() {
                    world.begin_check(by, dot);
                    for at in 0..REPLICAS {
                        world.respond(at, rules);
                    }
                    world.conclude(rules);
                }
            }
        }
        for collector in 0..REPLICAS {
            world.begin_round(collector, rules);
            while let Some(next) = world.to_ask(rules).first() {
                world.request_confirmation(*next, rules);
            }
            for at in 0..REPLICAS {
                world.purge(at);
            }
        }
        if world == before {
            return Some(world);
        }
    }
    None
}

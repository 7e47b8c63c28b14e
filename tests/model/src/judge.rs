//! The invariants that every reachable state must satisfy.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::replica::{Dots, Replica};
use crate::rules::Rules;
use crate::world::{Fault, REPLICAS, World};

/// A violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breach {
    /// A strict read of two intact replicas misses a value or returns a deleted one.
    StrictRead,
    /// Exchanges never stop changing the replicas.
    Restless,
    /// A replica that lost state never becomes intact again.
    NeverRecovers,
    /// The replicas do not converge.
    Diverged,
    /// Tombstones are never garbage-collected.
    TombstonesStay,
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
pub fn judge(world: &World, rules: Rules) -> Result<(), Breach> {
    if world.past_faults & Fault::RecordLoss.bit() == 0 {
        strict_reads(world)?;
    }
    let live = converged_dots(world, rules)?;
    let lost = world.guaranteed.live & !world.accounted(live);
    if lost != 0 {
        return Err(Breach::Lost(lost));
    }
    let returned = world.guaranteed.gone & live;
    if returned != 0 {
        return Err(Breach::Returned(returned));
    }
    Ok(())
}

/// The dots that are live on all replicas once they have converged.
fn converged_dots(world: &World, rules: Rules) -> Result<Dots, Breach> {
    // The result depends on the replicas alone, and many worlds have the same replicas. So it is
    // cached.
    type Key = (Rules, [Replica; REPLICAS]);
    thread_local! {
        static KNOWN: RefCell<HashMap<Key, Result<Dots, Breach>>> = RefCell::default();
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
        .ok_or(Breach::Restless)
        .and_then(|settled| {
            let live = settled.replicas[0].record.live;
            for replica in &settled.replicas {
                if !replica.intact() {
                    return Err(Breach::NeverRecovers);
                }
                if replica.record.live != live {
                    return Err(Breach::Diverged);
                }
                if replica.record.tombstones != 0 {
                    return Err(Breach::TombstonesStay);
                }
            }
            Ok(live)
        });
    KNOWN.with_borrow_mut(|known| known.insert(key, stays));
    stays
}

/// Checks strict reads. Any two replicas that answer them must show every put that two intact
/// replicas acknowledged, and no value that such a write removed.
///
/// This check does not apply after a replica has lost a record without noticing, because no quorum
/// can detect that.
fn strict_reads(world: &World) -> Result<(), Breach> {
    for x in 0..REPLICAS {
        for y in x + 1..REPLICAS {
            let (x, y) = (&world.replicas[x], &world.replicas[y]);
            if !x.intact() || !y.intact() {
                continue;
            }
            let removed = x.record.tombstones | y.record.tombstones;
            let shown = (x.record.live | y.record.live) & !removed;
            let missed = world.guaranteed.strict_live & !world.accounted(shown);
            if missed != 0 || shown & world.guaranteed.strict_gone != 0 {
                return Err(Breach::StrictRead);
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
                let begun = world.begin(by, with);
                world.finish(begun, rules);
                for (by, dot) in world.missing_values() {
                    world.begin_check(by, dot);
                    for at in 0..REPLICAS {
                        world.answer(at, rules);
                    }
                    world.conclude(rules);
                }
            }
        }
        for collector in 0..REPLICAS {
            world.begin_round(collector, rules);
            while let Some(next) = world.to_ask(rules).first() {
                world.ask(*next, rules);
            }
            for at in 0..REPLICAS {
                // A lazy purge removes less than an eager one, so it is the harder case.
                world.purge(at, true, rules);
            }
        }
        if world == before {
            return Some(world);
        }
    }
    None
}

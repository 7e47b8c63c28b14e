//! Checks that the protocol satisfies its invariants within these bounds, in every order of steps.
//!
//! All tests together take about a minute of CPU time. Use `examples/explore.rs` for larger bounds.
//! Each test prints the number of its states:
//! `cargo test --profile checked -p quorate-model holds:: -- --ignored --nocapture`.

use std::time::Duration;

use quorate_model::explore::{Bounds, ContextPolicy, InterleavingOptions};
use quorate_model::run::{SearchOrder, explore};
use quorate_model::world::Fault;

/// Far more than any of these explorations takes. Only a run that hangs reaches it.
const LIMIT: Duration = Duration::from_secs(600);

/// Explores all states within the bounds. Expects no violation, and exactly `states` states.
#[track_caller]
fn holds(what: &str, bounds: Bounds, states: usize) {
    let explored = explore(&bounds, SearchOrder::Breadth, 1, LIMIT);
    println!("{what}: {explored}");
    if let Some(found) = &explored.found {
        panic!("{what}:\n{found}");
    }
    assert!(
        explored.is_complete,
        "{what}: stopped before all states were visited"
    );
    // If some step were no longer taken, the invariants might hold for that reason alone.
    assert_eq!(
        explored.states, states,
        "{what}: the number of states has changed"
    );
}

/// At most one fault, and every operation in one step.
fn bounds(writes: usize, puts: u32, faults: &[Fault]) -> Bounds {
    Bounds {
        writes,
        puts,
        faults: faults.to_vec(),
        ..Bounds::small()
    }
}

const AT_ONCE: InterleavingOptions = InterleavingOptions {
    exchanges: false,
    checks: false,
    rounds: false,
};

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_without_faults() {
    holds("four writes, one a put", bounds(4, 1, &[]), 25_970);
    let any = Bounds {
        contexts: ContextPolicy::Any,
        ..bounds(3, 2, &[])
    };
    holds("three writes with contexts of any age", any, 138_161);
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_with_any_single_fault() {
    let any = Bounds {
        contexts: ContextPolicy::Any,
        ..bounds(2, 2, &Fault::ALL)
    };
    holds("two writes with contexts of any age", any, 1_185_101);
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_with_more_writes_and_one_fault() {
    holds(
        "a hint, three writes",
        bounds(3, 2, &[Fault::LateHint]),
        253_496,
    );
    let losses = [Fault::RecordLoss, Fault::Replacement];
    holds(
        "a loss, four writes, one a put",
        bounds(4, 1, &losses),
        1_383_168,
    );
    holds(
        "a crash, four writes, one a put",
        bounds(4, 1, &[Fault::Crash]),
        298_174,
    );
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_with_interleaved_operations() {
    let interleaved = |interleaved, faults: &[Fault]| Bounds {
        interleaved,
        ..bounds(2, 1, faults)
    };
    let all = InterleavingOptions {
        exchanges: true,
        checks: true,
        rounds: true,
    };
    holds(
        "all interactions interleaved",
        interleaved(all, &[]),
        108_127,
    );
    let exchanges = InterleavingOptions {
        exchanges: true,
        ..AT_ONCE
    };
    let faults = [Fault::Crash, Fault::Replacement];
    holds(
        "exchanges interleaved",
        interleaved(exchanges, &faults),
        708_669,
    );
    let checks = InterleavingOptions {
        checks: true,
        ..AT_ONCE
    };
    let faults = [Fault::LateHint, Fault::RecordLoss];
    holds("checks interleaved", interleaved(checks, &faults), 138_341);
    // A record with the missing value and a tombstone may arrive during the check.
    let overwrite = Bounds {
        puts: 2,
        ..interleaved(checks, &[Fault::RecordLoss])
    };
    holds("checks interleaved, two puts", overwrite, 461_752);
    let rounds = InterleavingOptions {
        rounds: true,
        ..AT_ONCE
    };
    let faults = [Fault::Crash, Fault::Rollback];
    holds("rounds interleaved", interleaved(rounds, &faults), 864_514);
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_with_two_faults() {
    let pair = |faults: &[Fault]| Bounds {
        faults_max: 2,
        ..bounds(2, 1, faults)
    };
    let losses = [Fault::Rollback, Fault::Replacement];
    holds("a rollback and a replacement", pair(&losses), 468_834);
    let losses = [Fault::RecordLoss, Fault::Replacement];
    holds("a loss and a replacement", pair(&losses), 59_278);
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_while_replicas_move() {
    let moving = |moves, bounds| Bounds { moves, ..bounds };
    let rollback = bounds(2, 1, &[Fault::Rollback]);
    holds("two moves and a rollback", moving(2, rollback), 147_940);
    let loss = bounds(2, 1, &[Fault::RecordLoss, Fault::LateHint]);
    let loss = Bounds {
        faults_max: 2,
        ..loss
    };
    holds("two moves, a loss and a hint", moving(2, loss), 25_094);
    let pair = Bounds {
        faults_max: 2,
        ..bounds(2, 1, &[Fault::Rollback, Fault::RecordLoss])
    };
    holds("a move, a rollback and a loss", moving(1, pair), 342_497);
}

#[test]
#[ignore = "exhaustive"]
fn invariants_hold_with_self_contained_records() {
    holds("three puts", bounds(3, 3, &[]), 248_050);
    let faults = [Fault::LateHint, Fault::RecordLoss, Fault::Replacement];
    let large = Bounds {
        large_tombstones: true,
        ..bounds(2, 2, &faults)
    };
    holds("small or large tombstones, one fault", large, 58_987);
    let repair = |fault| Bounds {
        repairs: 1,
        ..bounds(2, 2, &[fault])
    };
    holds("a repair and a loss", repair(Fault::RecordLoss), 134_545);
    holds("a repair and a rollback", repair(Fault::Rollback), 197_063);
}

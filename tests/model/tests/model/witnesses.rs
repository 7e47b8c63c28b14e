//! Checks the model of rollback detection, with all rules and without each one.

use quorate_model::witnesses::{DETECTED, Defect, WitnessModel};
use stateright::{Checker as _, Model as _};

/// The violated properties, with this many other machines.
fn check(machines: usize, returns: bool, defect: Option<Defect>) -> Vec<&'static str> {
    let model = WitnessModel {
        machines,
        stale_machine_returns: returns,
        defect,
    };
    let checker = model.checker().spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker.discoveries().into_keys().collect()
}

#[test]
#[ignore = "exhaustive"]
fn a_rollback_is_detected_while_another_machine_is_down() {
    for (machines, returns) in [(2, false), (3, true), (4, true)] {
        assert_eq!(check(machines, returns, None), [""; 0]);
    }
}

/// A known limit: a witness that was down ever since the copy can respond first. The loss is then
/// found only when the other one responds, so operators report each restore with `RESTORED`.
#[test]
#[ignore = "exhaustive"]
fn one_of_two_witnesses_can_have_missed_the_lost_commits() {
    assert_eq!(check(2, true, None), [DETECTED]);
}

#[test]
#[ignore = "exhaustive"]
fn each_rule_about_witnesses_is_needed() {
    for defect in [
        Defect::AnyHalfVerifies,
        Defect::OnlyOldWitnesses,
        Defect::UnnumberedRetirement,
        Defect::RetirementNotBroadcast,
    ] {
        assert_eq!(check(4, false, Some(defect)), [DETECTED], "{defect:?}");
    }
}

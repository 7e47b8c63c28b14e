//! Checks the fencing tokens of write owners (R19) in every order of steps, and that each of their
//! rules is needed.
//!
//! Each test prints its numbers of states and its traces:
//! `cargo test --profile checked -p quorate-model fencing:: -- --include-ignored --nocapture`.

use std::fmt::Debug;
use std::hash::Hash;

use quorate_model::layouts::explore;
use stateright::Model;

/// Returns the shortest trace that breaks the model's claim, if there is one.
fn check<M>(model: M) -> Option<String>
where
    M: Model + Debug + Send + Sync + 'static,
    M::State: Debug + Hash + Clone + PartialEq + Send + Sync,
    M::Action: Debug + Clone + PartialEq,
{
    let name = format!("{model:?}");
    let explored = explore(model);
    let states = explored.states;
    let seconds = explored.seconds;
    println!("{name}: {states} states, {seconds:.1} s");
    let trace = explored.found?.0.join(", ");
    println!("  {trace}");
    Some(trace)
}

mod safety {
    use quorate_model::fencing::safety::{Bounds, Defect, NEEDS_CONFIRMATION, Nodes};
    use stateright::{Checker, HasDiscoveries, Model};

    use super::check;

    fn change(old: Nodes, new: Nodes, owners: [usize; 2]) -> Bounds {
        Bounds {
            old,
            new,
            dead: 0,
            owners,
            without: None,
        }
    }

    fn stable(replicas: Nodes) -> Bounds {
        change(replicas, replicas, [0, 1])
    }

    /// Node 3 replaces node 0, and nodes 1 and 2 stay.
    fn replacement(owners: [usize; 2]) -> Bounds {
        change(0b0111, 0b1110, owners)
    }

    /// Requires that the claim holds within the bounds, and that each defect breaks it there.
    #[track_caller]
    fn assert_holds(bounds: &Bounds, defects: &[Defect]) {
        assert_eq!(check(bounds.clone()), None, "{bounds:?}");
        for defect in defects {
            let found = check(Bounds {
                without: Some(*defect),
                ..bounds.clone()
            });
            assert!(found.is_some(), "no counter-example for {defect:?}");
        }
    }

    #[test]
    fn three_replicas() {
        assert_holds(
            &stable(0b111),
            &[
                Defect::UnfencedMerges,
                Defect::RequesterChoosesToken,
                Defect::TokenSurvivesHolder,
                Defect::TokensRepeatAfterRestart,
                Defect::NoSnapshot,
                Defect::WriteCountsUnpermitted,
                Defect::GrantsWhileWriting,
                Defect::OwnerKeepsGrant,
                Defect::NoCatchUp,
                Defect::EarlyExchangeCounts,
                Defect::KeepsDownPeer,
            ],
        );
    }

    #[test]
    fn three_replicas_need_no_fenced_reads() {
        for defect in [Defect::UnfencedReads, Defect::ReadCountsUnpermitted] {
            let found = check(Bounds {
                without: Some(defect),
                ..stable(0b111)
            });
            assert_eq!(found, None);
        }
    }

    #[test]
    #[ignore = "exhaustive"]
    fn five_replicas() {
        assert_holds(
            &stable(0b11111),
            &[Defect::UnfencedReads, Defect::ReadCountsUnpermitted],
        );
    }

    #[test]
    fn replication_factor_changes() {
        assert_holds(&change(0b001, 0b111, [0, 1]), &[Defect::WritesOldOnly]);
        assert_holds(
            &change(0b111, 0b001, [0, 1]),
            &[Defect::WritesNewOnly, Defect::UnfencedConfirmations],
        );
    }

    #[test]
    fn former_replica_completes_a_majority() {
        for bounds in [change(0b111, 0b001, [0, 1]), replacement([1, 0])] {
            println!("{bounds:?}");
            let checker = bounds.checker().finish_when(HasDiscoveries::Any);
            let found = checker.spawn_bfs().join().discovery(NEEDS_CONFIRMATION);
            let path = found.expect("no write needs a confirmation");
            println!("  {:?}", path.into_actions());
        }
    }

    #[test]
    #[ignore = "exhaustive"]
    fn leaving_and_joining_replicas_own() {
        assert_holds(
            &replacement([0, 3]),
            &[
                Defect::ExemptsUnappliedWrite,
                Defect::RetirementShrinksQuorum,
            ],
        );
    }

    #[test]
    #[ignore = "exhaustive"]
    fn staying_replica_owns() {
        assert_holds(&replacement([1, 0]), &[Defect::UnfencedConfirmations]);
        for owners in [[1, 2], [1, 3]] {
            assert_holds(&replacement(owners), &[]);
        }
    }

    #[test]
    #[ignore = "exhaustive"]
    fn owner_is_declared_dead() {
        let bounds = Bounds {
            dead: 0b0001,
            ..replacement([0, 3])
        };
        assert_holds(&bounds, &[Defect::DeadOwnerAcknowledges]);
    }

    #[test]
    #[ignore = "exhaustive"]
    fn all_replicas_are_replaced() {
        assert_holds(&change(0b0011, 0b1100, [0, 2]), &[]);
    }
}

mod handover {
    use quorate_model::fencing::handover::{Bounds, Defect};

    use super::check;

    #[track_caller]
    fn assert_holds(writes: [u8; 3], defects: &[Defect]) {
        let without = None;
        assert_eq!(check(Bounds { writes, without }), None);
        for defect in defects {
            let without = Some(*defect);
            let found = check(Bounds { writes, without });
            assert!(found.is_some(), "no counter-example for {defect:?}");
        }
    }

    #[test]
    fn three_claimants() {
        assert_holds(
            [1, 1, 1],
            &[
                Defect::NoRecall,
                Defect::ReturnsWhileWriting,
                Defect::RecallWithoutClaim,
                Defect::RecallsForHolder,
                Defect::NoTieBreak,
                Defect::RecallKeepsRequest,
                Defect::GrantsDuringRecall,
            ],
        );
    }

    #[test]
    #[ignore = "exhaustive"]
    fn recall_for_the_holder_can_livelock() {
        assert_holds([1, 1, 1], &[Defect::ReturnsForOwnClaim]);
    }

    #[test]
    fn two_claimants_write_twice() {
        assert_holds([2, 2, 0], &[]);
    }

    #[test]
    #[ignore = "exhaustive"]
    fn one_of_three_claimants_writes_twice() {
        assert_holds([2, 1, 1], &[]);
    }
}

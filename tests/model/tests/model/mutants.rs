//! Checks that every rule is needed. If a rule is left out, the model checker finds a violation
//! within the bounds given here, after the given number of steps. Four rules back each other up in
//! pairs, so a violation needs both rules of a pair to be left out.
//!
//! Each test prints the number of states visited:
//! `cargo test --profile checked -p quorate-model mutants:: -- --ignored --nocapture`.
//! `examples/explore.rs` prints a counter-example step by step, given `without=DEFECT` and the
//! bounds from this file.

use std::time::Duration;

use quorate_model::explore::{Bounds, InterleavingOptions};
use quorate_model::invariants::Violation;
use quorate_model::rules::{Defect, Rules};
use quorate_model::run::{ExplorationResult, SearchOrder, explore};
use quorate_model::world::Fault::{self, Crash, RecordLoss, Replacement, Rollback};

/// Far more than any of these explorations takes. Only a run that hangs reaches it.
const LIMIT: Duration = Duration::from_secs(600);

const AT_ONCE: InterleavingOptions = InterleavingOptions {
    exchanges: false,
    checks: false,
    rounds: false,
};
const EXCHANGES: InterleavingOptions = InterleavingOptions {
    exchanges: true,
    ..AT_ONCE
};
const CHECKS: InterleavingOptions = InterleavingOptions {
    checks: true,
    ..AT_ONCE
};
const ROUNDS: InterleavingOptions = InterleavingOptions {
    rounds: true,
    ..AT_ONCE
};
const EXCHANGES_AND_ROUNDS: InterleavingOptions = InterleavingOptions {
    checks: false,
    ..ALL_INTERLEAVED
};
const ALL_INTERLEAVED: InterleavingOptions = InterleavingOptions {
    exchanges: true,
    checks: true,
    rounds: true,
};

/// The explorations of these defects have one read repair.
const READ_REPAIR_DEFECTS: [Defect; 3] = [
    Defect::RepairSendsDifference,
    Defect::RepairEchoesTombstones,
    Defect::RepliesBeforeSync,
];

/// The bounds within which the lack of a rule causes a violation: the maximum numbers of writes and
/// puts, the faults (each at most once, all of them possible in one run), the operations that take
/// several steps, and how often a replica may move.
struct MutantBounds(usize, u32, &'static [Fault], InterleavingOptions, u8);

impl MutantBounds {
    fn explored(&self, defects: &[Defect]) -> ExplorationResult {
        let MutantBounds(writes, puts, faults, interleaved, moves) = *self;
        let bounds = Bounds {
            writes,
            puts,
            faults: faults.to_vec(),
            faults_max: faults.len() as u32,
            moves,
            interleaved,
            // Only the tombstones of such a put are garbage-collected.
            large_tombstones: defects.contains(&Defect::RemovalComesAlone),
            repairs: defects
                .iter()
                .any(|d| READ_REPAIR_DEFECTS.contains(d))
                .into(),
            rules: Rules::without(defects),
            ..Bounds::small()
        };
        let explored = explore(&bounds, SearchOrder::Breadth, 1, LIMIT);
        println!("without {defects:?}: {explored}");
        explored
    }
}

/// The violation that occurs without this rule, the number of steps to it, and the bounds; `None`
/// if another rule backs this one up.
fn missed(defect: Defect) -> Option<(MutantBounds, Violation, usize)> {
    use Violation::{Lost, Returned, StrictRead, TombstoneNeverSpreads};
    // The dot of the first write is 1.
    let lost = Lost(1);
    let returned = Returned(1);
    let unknown = TombstoneNeverSpreads(1);
    Some(match defect {
        Defect::NoFilter => (MutantBounds(2, 1, &[], AT_ONCE, 0), StrictRead, 8),
        Defect::PurgeAtMajority => (MutantBounds(2, 1, &[], AT_ONCE, 0), StrictRead, 5),
        Defect::ConfirmBeforeSync => (MutantBounds(2, 1, &[Crash], AT_ONCE, 0), StrictRead, 8),
        Defect::CollectorConfirmsFirst => {
            let faults = &[RecordLoss, Replacement];
            (MutantBounds(2, 1, faults, ROUNDS, 0), returned, 11)
        }
        Defect::AdoptedRemovalIgnored => {
            (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), returned, 5)
        }
        Defect::KeptOutIsAcknowledged => (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::TombstonesStayBehind => (
            MutantBounds(2, 1, &[Replacement], AT_ONCE, 0),
            StrictRead,
            6,
        ),
        Defect::AdoptedVotes => (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::AdoptedIsMute => (MutantBounds(2, 1, &[Rollback], AT_ONCE, 2), returned, 12),
        Defect::RecoveringVotes => (
            MutantBounds(2, 1, &[RecordLoss, Replacement], AT_ONCE, 0),
            lost,
            4,
        ),
        Defect::RecoveringHolds => (
            MutantBounds(2, 1, &[Rollback, Replacement], AT_ONCE, 0),
            returned,
            9,
        ),
        Defect::RollbackUnnoticed => (
            MutantBounds(2, 1, &[Replacement], AT_ONCE, 0),
            StrictRead,
            3,
        ),
        Defect::DoubtIsComplete => (
            MutantBounds(2, 1, &[Replacement], AT_ONCE, 0),
            StrictRead,
            11,
        ),
        Defect::OneExchangeRecovers => (
            MutantBounds(2, 1, &[Replacement], AT_ONCE, 0),
            StrictRead,
            4,
        ),
        Defect::NeverSeenVotes => (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 3),
        Defect::OneVoteRemoves => (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::AlwaysRestored => (MutantBounds(2, 1, &[Replacement], AT_ONCE, 0), returned, 9),
        Defect::PullNotVoid | Defect::PullVoidByStoredAlone => {
            let faults = &[RecordLoss, Replacement];
            (MutantBounds(2, 1, faults, CHECKS, 0), returned, 12)
        }
        Defect::AdoptsAtEnd => (
            MutantBounds(2, 1, &[Replacement], EXCHANGES, 0),
            StrictRead,
            9,
        ),
        Defect::RemovalComesAlone => (MutantBounds(2, 2, &[RecordLoss], AT_ONCE, 0), StrictRead, 4),
        Defect::WritesTakenInPart => (MutantBounds(2, 2, &[RecordLoss], AT_ONCE, 0), lost, 6),
        Defect::ReusesDot => (MutantBounds(2, 2, &[Replacement], AT_ONCE, 0), lost, 5),
        Defect::ConfirmsUnapplied => (MutantBounds(2, 1, &[RecordLoss], AT_ONCE, 0), StrictRead, 5),
        Defect::UnansweredHolds => (MutantBounds(2, 1, &[RecordLoss], ROUNDS, 0), returned, 13),
        Defect::NobodyHoldsRemoves => (
            MutantBounds(1, 1, &[RecordLoss, Crash], CHECKS, 0),
            lost,
            12,
        ),
        Defect::PutSendsContextAlone => (MutantBounds(3, 2, &[], AT_ONCE, 0), unknown, 4),
        Defect::PutOmitsSiblings => (MutantBounds(3, 3, &[], AT_ONCE, 0), StrictRead, 5),
        Defect::MergeKeepsFlag => (MutantBounds(3, 3, &[], AT_ONCE, 0), unknown, 4),
        Defect::FiltersTombstonesOfValue => {
            (MutantBounds(2, 2, &[RecordLoss], AT_ONCE, 0), unknown, 4)
        }
        Defect::RestoresValueAlone => (MutantBounds(2, 2, &[RecordLoss], AT_ONCE, 0), unknown, 5),
        Defect::RepairSendsDifference => {
            (MutantBounds(3, 2, &[RecordLoss], AT_ONCE, 0), unknown, 6)
        }
        Defect::RepairEchoesTombstones => (MutantBounds(3, 3, &[RecordLoss], AT_ONCE, 0), lost, 7),
        Defect::RepliesBeforeSync => (MutantBounds(3, 3, &[Crash], AT_ONCE, 0), StrictRead, 8),
        Defect::RoundOutlivesCollector
        | Defect::RecoveringConfirms
        | Defect::WritesPassRecovery
        | Defect::ConfirmationOutlivesLoss => return None,
    })
}

#[track_caller]
fn is_caught(within: &MutantBounds, defects: &[Defect], breach: Violation, steps: usize) {
    let explored = within.explored(defects);
    let found = explored
        .found
        .expect("the checker finds a violation without the rule");
    assert_eq!(
        (found.breach, found.steps.len()),
        (breach, steps),
        "{defects:?}:\n{found}"
    );
}

#[test]
#[ignore = "exhaustive"]
fn each_rule_is_needed() {
    for defect in Defect::ALL {
        if let Some((within, breach, steps)) = missed(defect) {
            is_caught(&within, &[defect], breach, steps);
        }
    }
}

/// Two rules back each other up here: a round ends when its collector restarts, and a replica that
/// has lost state does not confirm.
///
/// A collector that has lost its disk learns of the removals again before it confirms them, unless
/// it may confirm while it has lost state. Such a confirmation does no harm unless it comes from
/// the collector, whose tombstones are lost.
#[test]
#[ignore = "exhaustive"]
fn a_collector_that_lost_state_needs_one_of_two_rules() {
    let within = MutantBounds(2, 1, &[RecordLoss, Replacement], ROUNDS, 0);
    let both = [Defect::RoundOutlivesCollector, Defect::RecoveringConfirms];
    is_caught(&within, &both, Violation::Returned(1), 14);
    for alone in both {
        assert!(within.explored(&[alone]).is_complete, "{alone:?}");
    }
}

/// A replica loses its disk after it has confirmed a removal. While it recovers, the old put may
/// arrive and be accepted.
#[test]
#[ignore = "exhaustive"]
fn disk_loss_after_confirming_a_removal_needs_one_of_two_rules() {
    let within = MutantBounds(2, 1, &[Replacement], EXCHANGES_AND_ROUNDS, 0);
    let both = [Defect::ConfirmationOutlivesLoss, Defect::WritesPassRecovery];
    is_caught(&within, &both, Violation::StrictRead, 15);
}

//! Checks that every rule is needed. If a rule is left out, the model checker finds a violation
//! within the bounds given here, after the given number of steps. Four rules back each other up in
//! pairs, so a violation needs both rules of a pair to be left out.
//!
//! Each test prints the number of states visited:
//! `cargo test --profile checked -p quorate-model --test mutants -- --ignored --nocapture`.
//! `docs/decisions/0011-model-of-deletes.md` describes the counter-examples, and
//! `examples/explore.rs` prints them step by step.

use std::time::Duration;

use quorate_model::explore::{Bounds, Interleaved};
use quorate_model::judge::Breach;
use quorate_model::rules::{Defect, Rules};
use quorate_model::run::{Explored, Order, explore};
use quorate_model::world::Fault::{self, Crash, RecordLoss, Replacement, Rollback};

/// Far more than any of these explorations takes. Only a run that hangs reaches it.
const LIMIT: Duration = Duration::from_secs(600);

const AT_ONCE: Interleaved = Interleaved {
    exchanges: false,
    checks: false,
    rounds: false,
};
const EXCHANGES: Interleaved = Interleaved {
    exchanges: true,
    ..AT_ONCE
};
const CHECKS: Interleaved = Interleaved {
    checks: true,
    ..AT_ONCE
};
const ROUNDS: Interleaved = Interleaved {
    rounds: true,
    ..AT_ONCE
};
const EXCHANGES_AND_ROUNDS: Interleaved = Interleaved {
    checks: false,
    ..ALL_INTERLEAVED
};
const ALL_INTERLEAVED: Interleaved = Interleaved {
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
struct Within(usize, u32, &'static [Fault], Interleaved, u8);

impl Within {
    fn explored(&self, defects: &[Defect]) -> Explored {
        let Within(writes, puts, faults, interleaved, moves) = *self;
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
        let explored = explore(&bounds, Order::Breadth, 1, LIMIT);
        println!("without {defects:?}: {explored}");
        explored
    }
}

/// The violation that occurs without this rule, the number of steps to it, and the bounds; `None`
/// if another rule backs this one up.
fn missed(defect: Defect) -> Option<(Within, Breach, usize)> {
    use Breach::{Lost, Returned, StrictRead, TombstoneNeverSpreads};
    // The dot of the first write is 1.
    let (lost, returned, unknown) = (Lost(1), Returned(1), TombstoneNeverSpreads(1));
    Some(match defect {
        Defect::NoFilter => (Within(2, 1, &[], AT_ONCE, 0), StrictRead, 8),
        Defect::PurgeAtMajority => (Within(2, 1, &[], AT_ONCE, 0), StrictRead, 5),
        Defect::ConfirmBeforeSync => (Within(2, 1, &[Crash], AT_ONCE, 0), StrictRead, 8),
        Defect::CollectorConfirmsFirst => {
            let faults = &[RecordLoss, Replacement];
            (Within(2, 1, faults, ROUNDS, 0), returned, 11)
        }
        Defect::AdoptedRemovalIgnored => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), returned, 5),
        Defect::KeptOutIsAcknowledged => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::TombstonesStayBehind => (Within(2, 1, &[Replacement], AT_ONCE, 0), StrictRead, 6),
        Defect::AdoptedVotes => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::AdoptedIsMute => (Within(2, 1, &[Rollback], AT_ONCE, 2), returned, 12),
        Defect::RecoveringVotes => (
            Within(2, 1, &[RecordLoss, Replacement], AT_ONCE, 0),
            lost,
            4,
        ),
        Defect::RecoveringHolds => (
            Within(2, 1, &[Rollback, Replacement], AT_ONCE, 0),
            returned,
            9,
        ),
        Defect::RollbackUnnoticed => (Within(2, 1, &[Replacement], AT_ONCE, 0), StrictRead, 3),
        Defect::DoubtIsComplete => (Within(2, 1, &[Replacement], AT_ONCE, 0), StrictRead, 11),
        Defect::OneExchangeRecovers => (Within(2, 1, &[Replacement], AT_ONCE, 0), StrictRead, 4),
        Defect::NeverSeenVotes => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 3),
        Defect::OneVoteRemoves => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), lost, 4),
        Defect::AlwaysRestored => (Within(2, 1, &[Replacement], AT_ONCE, 0), returned, 9),
        Defect::PullNotVoid | Defect::PullVoidByStoredAlone => {
            let faults = &[RecordLoss, Replacement];
            (Within(2, 1, faults, CHECKS, 0), returned, 12)
        }
        Defect::AdoptsAtEnd => (Within(2, 1, &[Replacement], EXCHANGES, 0), StrictRead, 9),
        Defect::RemovalComesAlone => (Within(2, 2, &[RecordLoss], AT_ONCE, 0), StrictRead, 4),
        Defect::WritesTakenInPart => (Within(2, 2, &[RecordLoss], AT_ONCE, 0), lost, 6),
        Defect::ReusesDot => (Within(2, 2, &[Replacement], AT_ONCE, 0), lost, 5),
        Defect::ConfirmsUnapplied => (Within(2, 1, &[RecordLoss], AT_ONCE, 0), StrictRead, 5),
        Defect::UnansweredHolds => (Within(2, 1, &[RecordLoss], ROUNDS, 0), returned, 13),
        Defect::NobodyHoldsRemoves => (Within(1, 1, &[RecordLoss, Crash], CHECKS, 0), lost, 12),
        Defect::PutSendsContextAlone => (Within(3, 2, &[], AT_ONCE, 0), unknown, 4),
        Defect::PutOmitsSiblings => (Within(3, 3, &[], AT_ONCE, 0), StrictRead, 5),
        Defect::MergeKeepsFlag => (Within(3, 3, &[], AT_ONCE, 0), unknown, 4),
        Defect::FiltersTombstonesOfValue => (Within(2, 2, &[RecordLoss], AT_ONCE, 0), unknown, 4),
        Defect::RestoresValueAlone => (Within(2, 2, &[RecordLoss], AT_ONCE, 0), unknown, 5),
        Defect::RepairSendsDifference => (Within(3, 2, &[RecordLoss], AT_ONCE, 0), unknown, 6),
        Defect::RepairEchoesTombstones => (Within(3, 3, &[RecordLoss], AT_ONCE, 0), lost, 7),
        Defect::RepliesBeforeSync => (Within(3, 3, &[Crash], AT_ONCE, 0), StrictRead, 8),
        Defect::RoundOutlivesCollector
        | Defect::RecoveringConfirms
        | Defect::WritesPassRecovery
        | Defect::ConfirmationOutlivesLoss => return None,
    })
}

#[track_caller]
fn is_caught(within: &Within, defects: &[Defect], breach: Breach, steps: usize) {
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
    let within = Within(2, 1, &[RecordLoss, Replacement], ROUNDS, 0);
    let both = [Defect::RoundOutlivesCollector, Defect::RecoveringConfirms];
    is_caught(&within, &both, Breach::Returned(1), 14);
    for alone in both {
        assert!(within.explored(&[alone]).is_complete, "{alone:?}");
    }
}

/// A replica loses its disk after it has confirmed a removal. While it recovers, the old put may
/// arrive and be accepted.
#[test]
#[ignore = "exhaustive"]
fn a_confirmation_that_was_lost_needs_one_of_two_rules() {
    let within = Within(2, 1, &[Replacement], EXCHANGES_AND_ROUNDS, 0);
    let both = [Defect::ConfirmationOutlivesLoss, Defect::WritesPassRecovery];
    is_caught(&within, &both, Breach::StrictRead, 15);
}

//! Counts the votes of a missing-value check (R3).

use crate::replica::DotStatus;
use crate::rules::{Defect, Rules};
use crate::world::{MAJORITY, REPLICAS};

/// The outcome of a missing-value check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The dot was removed.
    Deleted,
    /// The dot is live. A replica that lacks it has lost it.
    Alive,
    /// Too few replicas responded.
    Inconclusive,
}

/// Derives the outcome from the responses of all primaries; `None` stands for a replica that did
/// not respond.
#[must_use]
pub fn check_outcome(statuses: &[Option<DotStatus>; REPLICAS], rules: Rules) -> CheckOutcome {
    let count = |status: Option<DotStatus>| statuses.iter().filter(|v| **v == status).count();
    let missing = count(Some(DotStatus::Missing));
    let unanswered = count(None);
    let needed = if rules.has(Defect::OneVoteRemoves) {
        1
    } else {
        MAJORITY
    };
    let held = count(Some(DotStatus::Live)) + count(Some(DotStatus::LiveUnsure));
    // A tombstone is only purged after all replicas have seen its dot.
    let never_purged = count(Some(DotStatus::Unseen)) > 0;
    if count(Some(DotStatus::Removed)) > 0 {
        CheckOutcome::Deleted
    } else if rules.has(Defect::AlwaysRestored) || (never_purged && unanswered == 0 && held > 0) {
        CheckOutcome::Alive
    } else if count(Some(DotStatus::Live)) > 0 {
        match () {
            () if missing >= needed && !never_purged => CheckOutcome::Deleted,
            () if missing + unanswered >= needed && !rules.has(Defect::UnansweredHolds) => {
                CheckOutcome::Inconclusive
            }
            () => CheckOutcome::Alive,
        }
    } else if unanswered > 0 {
        CheckOutcome::Inconclusive
    } else if count(Some(DotStatus::LiveUnsure)) == 0 && !rules.has(Defect::NobodyHoldsRemoves) {
        // There is nothing to remove, and the write may still arrive.
        CheckOutcome::Inconclusive
    } else if missing > 0 || count(Some(DotStatus::BootstrappedWithout)) > 0 {
        CheckOutcome::Deleted
    } else if count(Some(DotStatus::LiveUnsure)) > 0 {
        CheckOutcome::Alive
    } else {
        CheckOutcome::Inconclusive
    }
}

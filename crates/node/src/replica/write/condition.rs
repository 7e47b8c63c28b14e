//! Compare-and-set: evaluates the preconditions of writes, for values of every kind.
//!
//! The replica that applies a write checks its condition in the same step, against its own record
//! merged with the result of the preceding quorum read. An expired value counts as absent.

use std::borrow::Cow;

use quorate_causal::{Dot, Record};
use quorate_crdt::{CausalContext, ValueSemantics};
use quorate_protocol::{Condition, Rejection};

use crate::replica::rows::corrupt;
use crate::replica::session::Session;
use crate::replica::write::KeyMutation;

impl KeyMutation {
    /// Checks the write's condition, if it has one. `local` is this replica's record.
    ///
    /// # Errors
    /// Returns a rejection that describes the key's current state.
    pub(crate) fn check_condition(
        &self,
        local: &Record,
        session: Option<&Session>,
        now_ms: u64,
    ) -> Result<(), Rejection> {
        let Some(condition) = &self.condition else {
            return Ok(());
        };
        let mut merged = Cow::Borrowed(local);
        if let Some(read) = self.read.as_ref().filter(|read| !read.is_empty()) {
            merged.to_mut().merge(read);
        }
        // Skip the condition for a retry of operations that were already applied, because it held
        // on the first attempt, unless a former owner has evaluated it.
        if let Some(id) = self.write.id()
            && !self.may_have_lost
            && self
                .rules
                .was_counted(&merged, id, now_ms)
                .map_err(corrupt)?
        {
            return Ok(());
        }
        // Evaluate the condition against what a read in this session would return.
        if let Some(session) = session {
            merged = Cow::Owned(session.without_removed(&merged));
        }
        check(
            condition,
            self.rules,
            &merged,
            self.write.context.as_ref(),
            now_ms,
        )
    }
}

/// Checks a condition. `record` is everything that is known about the key, `context` is the write's
/// context, and `now_ms` is the wall-clock time.
///
/// # Errors
/// Returns a rejection that describes the key's current state.
fn check(
    condition: &Condition,
    rules: &'static dyn ValueSemantics,
    record: &Record,
    context: Option<&CausalContext>,
    now_ms: u64,
) -> Result<(), Rejection> {
    if *condition != Condition::Unchanged {
        let live = rules.visible_dots(record, now_ms).map_err(corrupt)?;
        return check_live_dots(condition, &live).map_err(Rejection::ConditionFailed);
    }
    let empty_context = CausalContext::default();
    let is_unchanged = rules.is_unchanged(record, context.unwrap_or(&empty_context), now_ms);
    if is_unchanged.map_err(corrupt)? {
        Ok(())
    } else {
        Err(key_changed_rejection())
    }
}

/// The rejection if [`Condition::Unchanged`] is false.
pub(super) fn key_changed_rejection() -> Rejection {
    Rejection::ConditionFailed(
        "key has changed since it was read; read it again and retry".to_owned(),
    )
}

/// Checks a condition against a key's live dots. The error reports the current versions.
fn check_live_dots(condition: &Condition, live: &[Dot]) -> Result<(), String> {
    match (condition, live) {
        (Condition::Absent, []) | (Condition::Present, [_, ..]) | (Condition::Unchanged, _) => {
            Ok(())
        }
        (Condition::Dots(named), [only]) if named.contains(&only.to_string()) => Ok(()),
        (Condition::Absent, current) => Err(format!(
            "key already exists ({})",
            describe_versions(current)
        )),
        (Condition::Present, []) => Err("key does not exist".to_owned()),
        (Condition::Dots(_), []) => Err("key no longer exists".to_owned()),
        (Condition::Dots(_), [only]) => Err(format!(
            "version mismatch: current version is {only}; read the key again and retry"
        )),
        (Condition::Dots(_), current) => Err(format!(
            "version mismatch: key has {}; read the key again and write with the returned context",
            describe_versions(current)
        )),
    }
}

/// Formats the number of values and their first few dots, for an error message.
fn describe_versions(dots: &[Dot]) -> String {
    const NAMED_MAX: usize = 5;
    let named: Vec<String> = dots.iter().take(NAMED_MAX).map(Dot::to_string).collect();
    let named = named.join(", ");
    match dots.len() {
        1 => format!("version {named}"),
        count if count > NAMED_MAX => format!("{count} siblings: {named}, ..."),
        count => format!("{count} siblings: {named}"),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_causal::{Actor, Dot, DotRange, DotSet, Sibling};

    use super::*;

    fn record(counters: &[u64]) -> Record {
        let live = counters.iter().map(|&counter| Sibling {
            range: DotRange::single(Dot {
                actor: Actor(0xa1b2_c3d4 << 96),
                counter,
            }),
            payload: Bytes::from_static(b"v"),
            expiry: quorate_causal::Expiry::first(Some(100 + counter)),
        });
        Record::from_parts(live.collect(), DotSet::new())
    }

    #[test]
    fn expired_values_count_as_absent() {
        let check_at = |condition: &Condition, record: &Record, now| {
            check(
                condition,
                quorate_crdt::ValueKind::MultiValue.rules(),
                record,
                None,
                now,
            )
        };
        let two = record(&[1, 2]);
        assert!(check_at(&Condition::Absent, &two, 101).is_err());
        assert_eq!(check_at(&Condition::Absent, &two, 102), Ok(()));
        assert!(check_at(&Condition::Present, &two, 102).is_err());
        let only = Condition::Dots(vec!["a1b2c3d4:2".to_owned()]);
        assert_eq!(check_at(&only, &two, 101), Ok(()));
        assert!(check_at(&only, &two, 100).is_err(), "both are still live");
    }

    #[test]
    fn a_false_condition_names_the_current_values() {
        let dots = |dots: &[&str]| Condition::Dots(dots.iter().map(|d| (*d).to_owned()).collect());
        let one = || dots(&["a1b2c3d4:1"]);
        for (condition, counters, expected_message) in [
            (Condition::Absent, &[][..], None),
            (Condition::Absent, &[1], Some("(version a1b2c3d4:1)")),
            (
                Condition::Absent,
                &[1, 2],
                Some("(2 siblings: a1b2c3d4:1, a1b2c3d4:2)"),
            ),
            (Condition::Absent, &[1, 2, 3, 4, 5, 6], Some(":5, ...")),
            (Condition::Present, &[], Some("does not exist")),
            (Condition::Present, &[1], None),
            (Condition::Present, &[1, 2], None),
            (one(), &[], Some("no longer exists")),
            (one(), &[1], None),
            (one(), &[2], Some("is a1b2c3d4:2;")),
            (dots(&["x", "a1b2c3d4:2"]), &[2], None),
            // Siblings never match, even if the condition names all of them.
            (
                dots(&["a1b2c3d4:1", "a1b2c3d4:2"]),
                &[1, 2],
                Some("siblings"),
            ),
            (dots(&[]), &[1], Some("version mismatch")),
        ] {
            let result = check(
                &condition,
                quorate_crdt::ValueKind::MultiValue.rules(),
                &record(counters),
                None,
                100,
            );
            match expected_message {
                None => assert_eq!(result, Ok(()), "{condition:?} {counters:?}"),
                Some(expected_message) => {
                    let message = result.expect_err("the condition is false").to_string();
                    assert!(
                        message.contains(expected_message),
                        "{condition:?} {counters:?}: {message}"
                    );
                }
            }
        }
    }
}

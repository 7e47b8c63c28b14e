//! Compares a key in a closed bucket with its backup, to find what a restore still has to write.
//!
//! Only the restore writes to a closed bucket, so the key itself shows how far the restore has got.
//! No marker or deadline is needed to resume, and no total is added twice.

use quorate_crdt::Value;

use crate::parts::slice_redis;
use crate::write::{BackupPayload, StoredCrdt, StoredValue};

/// A counter, set or map that replaces a deleted one may expire a few milliseconds later than
/// requested.
const EXPIRY_TOLERANCE_MS: u64 = 1_000;

/// The difference between a key and its backup.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Remainder {
    /// The key equals its backup.
    Nothing,
    /// The key has the first parts of a large value. Adding this completes it.
    Missing(BackupPayload),
    /// The key has content that the backup lacks, so it must be deleted first. A restore from
    /// damaged files may have written an older value.
    Mismatch,
}

/// Returns what `existing` lacks of `wanted`.
pub(crate) fn remainder(wanted: &BackupPayload, existing: &BackupPayload) -> Remainder {
    use BackupPayload::{Crdt, Values};
    match (wanted, existing) {
        (Values(wanted), Values(existing)) => missing_siblings(wanted, existing),
        (Crdt(wanted), Crdt(existing)) => missing_items(wanted, existing),
        _ => Remainder::Mismatch,
    }
}

fn missing_items(wanted: &StoredCrdt, existing: &StoredCrdt) -> Remainder {
    let has_same_expiry = match (wanted.expires_ms, existing.expires_ms) {
        (Some(wanted), Some(existing)) => wanted.abs_diff(existing) <= EXPIRY_TOLERANCE_MS,
        (wanted, existing) => wanted == existing,
    };
    if !has_same_expiry || !is_part_of(&existing.value, &wanted.value) {
        return Remainder::Mismatch;
    }
    if wanted.value == existing.value {
        return Remainder::Nothing;
    }
    Remainder::Missing(BackupPayload::Crdt(StoredCrdt {
        value: subtract(&wanted.value, &existing.value),
        expires_ms: wanted.expires_ms,
    }))
}

fn missing_siblings(wanted: &[StoredValue], existing: &[StoredValue]) -> Remainder {
    let mut missing = wanted.to_vec();
    for sibling in existing {
        let Some(index) = missing.iter().position(|value| value == sibling) else {
            return Remainder::Mismatch;
        };
        missing.swap_remove(index);
    }
    if missing.is_empty() {
        Remainder::Nothing
    } else {
        Remainder::Missing(BackupPayload::Values(missing))
    }
}

/// Whether additions alone can turn `part` into `whole`.
fn is_part_of(part: &Value, whole: &Value) -> bool {
    match (part, whole) {
        (Value::Counter(_), Value::Counter(_)) => true,
        (Value::Set(part), Value::Set(whole)) => part.is_subset(whole),
        (Value::Map(part), Value::Map(whole)) => part
            .iter()
            .all(|(field, value)| whole.get(field).is_some_and(|all| is_part_of(value, all))),
        (Value::Redis(part), Value::Redis(whole)) => *part == slice_redis(whole, 0, part.items()),
        _ => part == whole,
    }
}

/// Returns what must be added to `part`, which must be a proper [part](is_part_of) of `whole`.
fn subtract(whole: &Value, part: &Value) -> Value {
    match (whole, part) {
        (Value::Counter(whole), Value::Counter(part)) => Value::Counter(whole - part),
        (Value::Set(whole), Value::Set(part)) => Value::Set(whole - part),
        (Value::Map(whole), Value::Map(part)) => {
            let mut missing = whole.clone();
            for (field, existing) in part {
                if whole[field] == *existing {
                    missing.remove(field);
                } else {
                    missing.insert(field.clone(), subtract(&whole[field], existing));
                }
            }
            Value::Map(missing)
        }
        (Value::Redis(whole), Value::Redis(part)) => {
            Value::Redis(slice_redis(whole, part.items(), whole.items()))
        }
        _ => unreachable!("registers and flags have no proper parts"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crdt(value: Value) -> BackupPayload {
        BackupPayload::Crdt(StoredCrdt {
            value,
            expires_ms: None,
        })
    }

    fn profile(visits: i128, name: Option<&str>) -> BackupPayload {
        let mut fields = vec![("visits_counter".parse().unwrap(), Value::Counter(visits))];
        if let Some(name) = name {
            let register = Value::Register(name.to_owned());
            fields.push(("name_register".parse().unwrap(), register));
        }
        crdt(Value::Map(fields.into_iter().collect()))
    }

    fn siblings(texts: &[&'static str]) -> BackupPayload {
        let values = texts.iter().map(|text| StoredValue {
            value: quorate_protocol::Value::new(*text),
            expires_ms: None,
        });
        BackupPayload::Values(values.collect())
    }

    #[test]
    fn a_map_lacks_its_absent_fields_and_the_rest_of_its_totals() {
        let wanted = profile(41, Some("Ada"));
        assert_eq!(remainder(&wanted, &wanted), Remainder::Nothing);
        assert_eq!(
            remainder(&wanted, &profile(40, None)),
            Remainder::Missing(profile(1, Some("Ada")))
        );
        assert_eq!(
            remainder(&wanted, &profile(41, Some("Bob"))),
            Remainder::Mismatch
        );
    }

    #[test]
    fn siblings_are_compared_in_any_order() {
        let wanted = siblings(&["a", "b"]);
        for (existing, expected) in [
            (siblings(&["b", "a"]), Remainder::Nothing),
            (siblings(&["b"]), Remainder::Missing(siblings(&["a"]))),
            (siblings(&["a", "a"]), Remainder::Mismatch),
            (siblings(&["older"]), Remainder::Mismatch),
        ] {
            assert_eq!(remainder(&wanted, &existing), expected);
        }
    }
}

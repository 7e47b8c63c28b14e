//! The outcome of each write as its client saw it, and a check of a node's data against these
//! outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_client::Error;

use crate::regions::Region;

/// The bucket that may only be stored in `eu`.
pub(crate) const RESTRICTED: &str = "patients";
/// The bucket that moves from `eu` to `us`.
pub(crate) const MOVED: &str = "orders";

/// The data type of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DataType {
    /// A set of strings that clients add to.
    Set,
    /// A number that clients increment and decrement.
    Counter,
    /// A multi-value register of strings. Concurrent puts become siblings.
    MultiValue,
}

impl DataType {
    /// Returns the value that represents an absent key.
    pub(crate) fn empty_value(self) -> Value {
        match self {
            DataType::Counter => Value::Count(0),
            DataType::Set | DataType::MultiValue => Value::Texts(BTreeSet::new()),
        }
    }
}

/// A key that was written to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Key {
    pub(crate) kind: DataType,
    pub(crate) bucket: &'static str,
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(kind: DataType, bucket: &'static str, name: impl Into<String>) -> Key {
        Key {
            kind,
            bucket,
            name: name.into(),
        }
    }

    /// The regions whose nodes store the key between the chapters.
    pub(crate) fn regions(&self) -> &'static [Region] {
        match self.bucket {
            RESTRICTED => &[Region::Eu],
            MOVED => &[Region::Us],
            _ => &Region::ALL,
        }
    }

    /// Returns the key's path in the HTTP API, relative to `/v1/buckets/`.
    pub(crate) fn path(&self) -> String {
        let part = match self.kind {
            DataType::MultiValue => "keys",
            DataType::Set | DataType::Counter => "crdt",
        };
        format!("{}/{part}/{}", self.bucket, self.name)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket, self.name)
    }
}

/// The value that a node stores for a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Value {
    Texts(BTreeSet<String>),
    Count(i64),
}

/// The outcome of a write, as far as its client knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteOutcome {
    Acknowledged,
    /// The write may or may not have happened.
    Unknown,
    /// The write was definitely not applied.
    Rejected,
}

impl WriteOutcome {
    pub(crate) fn from_result<T>(result: &Result<T, Error>) -> WriteOutcome {
        match result {
            Ok(_) => WriteOutcome::Acknowledged,
            Err(error) if error.is_outcome_unknown() => WriteOutcome::Unknown,
            Err(_) => WriteOutcome::Rejected,
        }
    }
}

/// The number of writes for each outcome.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct OutcomeCounts {
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) rejected: u64,
    /// Reads that returned siblings, which the client then resolved into one value.
    pub(crate) conflicts: u64,
}

/// The history of one written value.
#[derive(Clone, Default, Debug)]
struct WriteRecord {
    is_acknowledged: bool,
    /// Whether an acknowledged put has replaced this value.
    is_replaced: bool,
    /// The values of the puts that may have replaced this value, but whose outcome is unknown.
    may_be_replaced_by: Vec<String>,
}

/// The expected state of a key.
#[derive(Default, Debug)]
struct ExpectedState {
    texts: BTreeMap<String, WriteRecord>,
    /// The smallest and the largest counter value that the write outcomes allow.
    sums: (i64, i64),
    acknowledged: u64,
}

impl ExpectedState {
    /// Whether `text` was definitely replaced, given the values that a node holds. That is the case
    /// if the replacing put was acknowledged, if the node holds the replacing value, or if that
    /// value was itself definitely replaced.
    fn is_replaced(&self, text: &str, held: &BTreeSet<String>) -> bool {
        let mut to_visit = vec![text];
        let mut seen = BTreeSet::new();
        while let Some(written) = to_visit.pop().and_then(|text| self.texts.get(text)) {
            let replacements = &written.may_be_replaced_by;
            if written.is_replaced || replacements.iter().any(|text| held.contains(text)) {
                return true;
            }
            to_visit.extend(
                replacements
                    .iter()
                    .map(String::as_str)
                    .filter(|text| seen.insert(*text)),
            );
        }
        false
    }
}

/// The outcomes of all writes of all clients.
#[derive(Default, Debug)]
pub(crate) struct WriteHistory(Mutex<(BTreeMap<Key, ExpectedState>, OutcomeCounts)>);

impl WriteHistory {
    fn lock(&self) -> MutexGuard<'_, (BTreeMap<Key, ExpectedState>, OutcomeCounts)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_outcome(
        &self,
        key: &Key,
        outcome: WriteOutcome,
        change: impl FnOnce(&mut ExpectedState),
    ) {
        let (keys, totals) = &mut *self.lock();
        let expected = keys.entry(key.clone()).or_default();
        match outcome {
            WriteOutcome::Acknowledged => {
                totals.acknowledged += 1;
                expected.acknowledged += 1;
            }
            WriteOutcome::Unknown => totals.unknown += 1,
            WriteOutcome::Rejected => {
                totals.rejected += 1;
                return;
            }
        }
        change(expected);
    }

    /// Records that a client added `text` to a set, or put it in place of the `replaced` values.
    /// Each value is written only once.
    pub(crate) fn record_write(
        &self,
        key: &Key,
        text: &str,
        replaced: &[String],
        outcome: WriteOutcome,
    ) {
        let is_acknowledged = outcome == WriteOutcome::Acknowledged;
        self.record_outcome(key, outcome, |expected| {
            let written = expected.texts.entry(text.to_owned()).or_default();
            written.is_acknowledged = is_acknowledged;
            for before in replaced {
                // Create the entry if it is missing, because the put of the replaced value may
                // still be in progress.
                let before = expected.texts.entry(before.clone()).or_default();
                before.is_replaced |= is_acknowledged;
                if !is_acknowledged {
                    before.may_be_replaced_by.push(text.to_owned());
                }
            }
        });
    }

    /// Records a change of a counter.
    pub(crate) fn record_increment(&self, key: &Key, by: i64, outcome: WriteOutcome) {
        let is_unknown = outcome == WriteOutcome::Unknown;
        self.record_outcome(key, outcome, |expected| {
            let (least, greatest) = &mut expected.sums;
            *least += if is_unknown { by.min(0) } else { by };
            *greatest += if is_unknown { by.max(0) } else { by };
        });
    }

    /// Records that a client read siblings.
    pub(crate) fn count_conflict(&self) {
        self.lock().1.conflicts += 1;
    }

    pub(crate) fn totals(&self) -> OutcomeCounts {
        self.lock().1
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.lock().0.keys().cloned().collect()
    }

    /// Compares a node's value with the recorded writes. Lists acknowledged writes that are
    /// missing, and unexpected values. Valid only while no write is in progress.
    pub(crate) fn violations(&self, key: &Key, held: &Value) -> Vec<String> {
        let (keys, _) = &*self.lock();
        let Some(expected) = keys.get(key) else {
            return Vec::new();
        };
        match held {
            Value::Count(sum) => {
                let (least, greatest) = expected.sums;
                if (least..=greatest).contains(sum) {
                    return Vec::new();
                }
                vec![format!(
                    "counter out of range: got {sum}, expected {least} to {greatest}"
                )]
            }
            Value::Texts(texts) => {
                let missing = expected.texts.iter().filter(|(text, written)| {
                    written.is_acknowledged
                        && !texts.contains(*text)
                        && !expected.is_replaced(text, texts)
                });
                let missing_messages =
                    missing.map(|(text, _)| format!("is missing '{}'", abbreviate(text)));
                let unexpected = texts.iter().filter(|text| {
                    let written = expected.texts.get(*text);
                    written.is_none_or(|written| written.is_replaced)
                });
                missing_messages
                    .chain(unexpected.map(|text| format!("still has '{}'", abbreviate(text))))
                    .collect()
            }
        }
    }
}

/// Truncates and escapes a value for an error message.
fn abbreviate(text: &str) -> String {
    let start = text.chars().take(40).collect::<String>();
    start.escape_debug().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(all: &[&str]) -> Value {
        Value::Texts(all.iter().map(|text| (*text).to_owned()).collect())
    }

    #[test]
    fn a_value_that_was_replaced_must_be_gone() {
        let record = WriteHistory::default();
        let key = Key::new(DataType::MultiValue, "profiles", "ada");
        record.record_write(&key, "a", &[], WriteOutcome::Acknowledged);
        record.record_write(&key, "b", &["a".into()], WriteOutcome::Acknowledged);
        record.record_write(&key, "c", &["a".into()], WriteOutcome::Acknowledged);
        assert!(record.violations(&key, &texts(&["b", "c"])).is_empty());
        assert_eq!(record.violations(&key, &texts(&["b"])), ["is missing 'c'"]);
        let all = texts(&["a", "b", "c"]);
        assert_eq!(record.violations(&key, &all), ["still has 'a'"]);
        // The outcome is unknown, so 'd' may or may not have replaced both.
        record.record_write(&key, "d", &["b".into(), "c".into()], WriteOutcome::Unknown);
        assert!(record.violations(&key, &texts(&["b", "c"])).is_empty());
        assert!(record.violations(&key, &texts(&["d"])).is_empty());
        let nothing = record.violations(&key, &texts(&[]));
        assert_eq!(nothing, ["is missing 'b'", "is missing 'c'"]);
        // The client that wrote 'f' had read 'd', so 'd' did replace both.
        record.record_write(&key, "f", &["d".into()], WriteOutcome::Unknown);
        assert!(record.violations(&key, &texts(&["f"])).is_empty());
        assert_eq!(record.violations(&key, &texts(&[])), nothing);
        record.record_write(&key, "e", &[], WriteOutcome::Rejected);
        let both = texts(&["e", "f"]);
        assert_eq!(record.violations(&key, &both), ["still has 'e'"]);
    }

    #[test]
    fn a_counter_must_have_the_sum_of_all_acknowledged_changes() {
        let record = WriteHistory::default();
        let key = Key::new(DataType::Counter, "stock", "lamp");
        record.record_increment(&key, 5, WriteOutcome::Acknowledged);
        record.record_increment(&key, -2, WriteOutcome::Unknown);
        record.record_increment(&key, 7, WriteOutcome::Rejected);
        for sum in [3, 5] {
            assert!(record.violations(&key, &Value::Count(sum)).is_empty());
        }
        assert_eq!(record.violations(&key, &Value::Count(6)).len(), 1);
        assert_eq!(record.totals().acknowledged, 1);
    }
}

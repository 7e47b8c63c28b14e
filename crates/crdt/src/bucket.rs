//! What depends on the kind of a bucket: how a write changes a record, and what a record shows. A
//! node treats all records alike, and asks a [`ValueKind`] for the rest.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, Dot, DotSet, Record, Sibling};

use crate::base::deadline;
use crate::base::field::Kind;
use crate::base::operation::Operation;
use crate::base::seen::Seen;
use crate::base::stamp::Stamp;
use crate::base::value::Value;
use crate::base::write::{Action, Change, Known, NextDot, Operations, Refusal, Write};
use crate::lww::{self, Latest};
use crate::redis;
use crate::register;
use crate::typed;
use crate::typed::item::{is_removal, is_shown};
use crate::typed::obsolete::obsolete;
use crate::typed::view::View;

/// How the values of a bucket behave.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ValueKind {
    /// Whole values. Concurrent ones stay as siblings.
    Register,
    /// Whole values, of which the last writer wins.
    Lww,
    /// Counters, sets or maps: values of many items, which clients change in part.
    Typed(Kind),
    /// Strings, hashes and sets, which clients change by Redis commands.
    Redis,
}

/// What clients see of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shown {
    /// The value, or several concurrent ones.
    pub content: Content,
    /// The context of the answer: exactly what `content` shows (rule R8).
    pub seen: Seen,
}

/// The content of a [`Shown`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// At least one value, in ascending order of the dots.
    Whole(Vec<WholeValue>),
    /// A typed value, and when it expires, in milliseconds since the Unix epoch.
    Typed(Value, Option<u64>),
}

/// A whole value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WholeValue {
    /// The dot of the write that stored it.
    pub dot: Dot,
    /// The value, as the client's write has encoded it.
    pub payload: Bytes,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl fmt::Display for ValueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueKind::Register => f.write_str("register"),
            ValueKind::Lww => f.write_str("lww"),
            ValueKind::Typed(kind) => kind.fmt(f),
            ValueKind::Redis => f.write_str("redis"),
        }
    }
}

impl ValueKind {
    /// Whether clients change parts of a value, and not only the whole value.
    #[must_use]
    pub fn is_typed(self) -> bool {
        matches!(self, ValueKind::Typed(_) | ValueKind::Redis)
    }

    /// Whether concurrent values stay as siblings. A put without a context then replaces only the
    /// values that its coordinator has, so it matters whether that coordinator is up to date.
    #[must_use]
    pub fn has_siblings(self) -> bool {
        self == ValueKind::Register
    }

    /// Whether every write needs the time of day, for its stamp or for what it has to remember.
    #[must_use]
    pub fn needs_time(self) -> bool {
        self != ValueKind::Register
    }

    /// Whether a record of this kind may have parts that are [`ValueKind::dispensable`].
    #[must_use]
    pub fn is_pruned(self) -> bool {
        self != ValueKind::Register
    }

    /// Whether a write keeps values that the read before it has found. The vnode must then have all
    /// of them, or be able to accept them.
    #[must_use]
    pub fn builds_on_read(self, action: &Action) -> bool {
        self.is_typed() || matches!(action, Action::Expire(_))
    }

    /// Checks that values of this kind support an action.
    ///
    /// # Errors
    /// What to do instead, as the end of a sentence about the bucket.
    pub fn check(self, action: &Action) -> Result<(), String> {
        match (self, action) {
            (ValueKind::Redis, Action::Put(_)) => Err(
                "has kind redis, whose values cannot be put as a whole: use a Redis client"
                    .to_owned(),
            ),
            (ValueKind::Redis, Action::Change(change)) => {
                let is_command = |operation: &Operation| matches!(operation, Operation::Redis(_));
                match change.operations.iter().all(is_command) && change.id.is_none() {
                    true => Ok(()),
                    false => Err(
                        "has kind redis: its values are changed by the commands of Redis clients"
                            .to_owned(),
                    ),
                }
            }
            (ValueKind::Typed(_), Action::Put(_)) => Err(format!(
                "has kind {self}, whose values cannot be put as a whole: use the operations for a \
                 {self} (over HTTP: /v1/buckets/BUCKET/crdt/KEY)"
            )),
            (ValueKind::Typed(kind), Action::Change(change)) => {
                let wrong = |operation: &&Operation| !operation.is_for(kind);
                match (change.operations.iter().find(wrong), kind) {
                    (None, _) => Ok(()),
                    (_, Kind::Counter) => Err("increment"),
                    (_, Kind::Set) => Err("add and remove"),
                    _ => Err("update and remove"),
                }
                .map_err(|by| format!("has kind {kind}: its values are changed by {by}"))
            }
            (_, Action::Change(_)) => Err(format!(
                "has kind {self}: use put, get and delete (over HTTP: \
                 /v1/buckets/BUCKET/keys/KEY), or create a bucket for counters, sets or maps"
            )),
            _ => Ok(()),
        }
    }

    /// Computes the change that a write makes to a record.
    ///
    /// # Errors
    /// Any [`Refusal`].
    ///
    /// # Panics
    /// If [`ValueKind::check`] refuses the action.
    pub fn change(
        self,
        write: &Write,
        known: Known<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, Refusal> {
        let seen = write.seen.as_ref();
        match (self, &write.action) {
            (ValueKind::Redis, action) => {
                let (delete, expire);
                let (commands, ttl) = match action {
                    Action::Change(change) => {
                        let commands = change.operations.iter().filter_map(|o| match o {
                            Operation::Redis(command) => Some(command),
                            _ => None,
                        });
                        (commands.collect(), change.deadline)
                    }
                    Action::Delete => {
                        delete = redis::delete();
                        (vec![&delete], None)
                    }
                    Action::Expire(deadline) => {
                        expire = redis::expire(*deadline);
                        (vec![&expire], None)
                    }
                    Action::Put(_) => panic!("a put in a bucket of kind redis"),
                };
                redis::change(&commands, ttl, known, next_dot)
            }
            (_, Action::Expire(deadline)) => deadline::expire(self, *deadline, known, next_dot),
            (ValueKind::Typed(kind), Action::Change(change)) => {
                typed::change(kind, change, seen, known, next_dot)
            }
            (ValueKind::Typed(kind), Action::Delete) => {
                let change = Operations {
                    operations: vec![Operation::Delete],
                    ..Operations::default()
                };
                typed::change(kind, &change, seen, known, next_dot)
            }
            (ValueKind::Register, Action::Put(values)) => {
                register::change(values, seen, known, next_dot)
            }
            (ValueKind::Register, Action::Delete) => register::change(&[], seen, known, next_dot),
            (ValueKind::Lww, Action::Put(values)) => match &values[..] {
                [only] => lww::write(Some(only), seen, known, next_dot),
                _ => Err(Refusal::NotOneValue(values.len())),
            },
            (ValueKind::Lww, Action::Delete) => lww::write(None, seen, known, next_dot),
            (_, action) => panic!("{action:?} in a bucket of kind {self}"),
        }
    }

    /// What clients see of a record at the time `now_ms`, in milliseconds since the Unix epoch.
    /// `None` if the key has no value.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn show(self, record: &Record, now_ms: u64) -> Result<Option<Shown>, DecodeError> {
        Ok(match self {
            ValueKind::Register => register::show(record, now_ms),
            ValueKind::Lww => {
                let latest = latest(record, now_ms)?;
                let Some(Latest {
                    dot,
                    value: Some(payload),
                    expiry,
                    ..
                }) = latest
                else {
                    return Ok(None);
                };
                let expires_ms = expiry.at_ms();
                Some(Shown {
                    content: Content::Whole(vec![WholeValue {
                        dot,
                        payload,
                        expires_ms,
                    }]),
                    seen: Seen::of(record)?,
                })
            }
            ValueKind::Redis => redis::show(record, now_ms)?,
            ValueKind::Typed(kind) => {
                let record = unexpired(record, now_ms);
                let Some(value) = Value::of(kind, &record)? else {
                    return Ok(None);
                };
                Some(Shown {
                    content: Content::Typed(value, end(&record)),
                    seen: Seen::of(&record)?,
                })
            }
        })
    }

    /// Whether a record shows any value at the time `now_ms`.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn has_value(self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(match self {
            ValueKind::Register => record.live().iter().any(|s| !s.is_expired(now_ms)),
            ValueKind::Lww => latest(record, now_ms)?.is_some(),
            ValueKind::Typed(kind) => Value::of(kind, &unexpired(record, now_ms))?.is_some(),
            ValueKind::Redis => redis::has_value(record, now_ms)?,
        })
    }

    /// The dots of what clients see at the time `now_ms`. Empty if the key has no value.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn shown_dots(self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        Ok(match self {
            ValueKind::Register => {
                let live = record.live().iter().filter(|s| !s.is_expired(now_ms));
                live.map(|s| s.range.dot).collect()
            }
            ValueKind::Lww => latest(record, now_ms)?
                .into_iter()
                .map(|last| last.dot)
                .collect(),
            ValueKind::Redis => redis::shown_dots(record, now_ms)?,
            ValueKind::Typed(kind) => {
                let record = unexpired(record, now_ms);
                match Value::of(kind, &record)? {
                    Some(_) => items(&record)
                        .iter()
                        .map(|(item, _)| item.range.dot)
                        .collect(),
                    None => Vec::new(),
                }
            }
        })
    }

    /// Whether clients see nothing at the time `now_ms` that is not in this context. A counter, set
    /// or map must also still have everything that is in it.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn is_unchanged(
        self,
        record: &Record,
        seen: &Seen,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        Ok(match self {
            ValueKind::Typed(_) => Seen::of(&unexpired(record, now_ms))?.has_same_items(seen),
            ValueKind::Redis => redis::context(record, now_ms)? == *seen,
            _ => self
                .shown_dots(record, now_ms)?
                .iter()
                .all(|dot| seen.has(*dot)),
        })
    }

    /// The context of an answer that shows everything in this record.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn context(self, record: &Record) -> Result<Seen, DecodeError> {
        match self {
            ValueKind::Register => Ok(Seen::of_whole(record.live())),
            ValueKind::Redis => redis::context(record, 0),
            _ => Seen::of(record),
        }
    }

    /// Whether an expired value still hides earlier ones.
    fn hides_when_expired(self) -> bool {
        matches!(self, ValueKind::Lww | ValueKind::Redis)
    }

    /// Leaves out what clients do not see any more at the time `now_ms`, because it has expired.
    pub fn hide_expired(self, record: &mut Record, now_ms: u64) {
        if !self.hides_when_expired() {
            record.hide_expired(now_ms);
        } else if matches!(self.has_value(record, now_ms), Ok(false)) {
            *record = Record::from_parts(Vec::new(), record.tombstones().clone());
        }
    }

    /// The digest of the live dots of an encoded record. `None` if it shows no value at the time
    /// `now_ms`.
    ///
    /// # Errors
    /// If the bytes are not a record, or if it does not belong to such a bucket.
    pub fn digest(self, record: &[u8], now_ms: u64) -> Result<Option<Digest>, DecodeError> {
        let hidden_ms = if self.hides_when_expired() { 0 } else { now_ms };
        let digest = Record::digest_of(record, hidden_ms)?;
        let has_value = match self {
            // Most values have no deadline. Only if all have one, the record may show none of them.
            ValueKind::Register => {
                Record::deadlines_of(record)?.is_empty() || digest != Digest::of_nothing()
            }
            _ => self.has_value(&Record::decode(&Bytes::copy_from_slice(record))?, now_ms)?,
        };
        Ok(has_value.then_some(digest))
    }

    /// The part of a record that may be removed if all replicas have the same values. Empty if
    /// there is none, or if the record is malformed.
    #[must_use]
    pub fn dispensable(self, record: &Record, now_ms: u64) -> Record {
        match self {
            ValueKind::Register => Record::new(),
            ValueKind::Lww => lww::cleanup(record, true, now_ms).unwrap_or_default(),
            ValueKind::Redis => {
                let dots = redis::dispensable(record, now_ms).unwrap_or_default();
                Record::from_parts(Vec::new(), dots)
            }
            ValueKind::Typed(_) => {
                let mut obsolete = obsolete(record, true, now_ms).unwrap_or_default();
                if matches!(self.has_value(record, 0), Ok(false)) {
                    // A deadline is left from a value that was deleted before it could expire.
                    record
                        .deadlines()
                        .for_each(|s| _ = obsolete.insert_range(s.range));
                }
                Record::from_parts(Vec::new(), obsolete)
            }
        }
    }

    /// A stamp in an encoded change that is further ahead of this clock than a correct clock could
    /// be. The clock of the coordinator must have
    /// jumped.
    #[must_use]
    pub fn stamp_ahead(self, change: &Bytes, now_ms: u64) -> Option<Stamp> {
        match self {
            ValueKind::Lww => lww::ahead(&Record::decode(change).ok()?, now_ms).ok()?,
            ValueKind::Redis => redis::ahead(&Record::decode(change).ok()?, now_ms).ok()?,
            _ => None,
        }
    }
}

/// The value that a record of an `lww` bucket shows at the time `now_ms`. `None` if the key was
/// never written, if the latest write was a delete, or if its value has expired.
pub(crate) fn latest(record: &Record, now_ms: u64) -> Result<Option<Latest>, DecodeError> {
    let last = lww::latest(record)?;
    Ok(last.filter(|last| last.value.is_some() && !last.expiry.is_over(now_ms)))
}

/// The items of a typed value that clients see, and when each of them expires, in milliseconds
/// since the Unix epoch. `None` for an item that does not expire. Usually, all have the same
/// deadline.
pub(crate) fn items(record: &Record) -> Vec<(&Sibling, Option<u64>)> {
    // A removal may have arrived before the items that it removes.
    let removed = obsolete(record, false, 0).unwrap_or_default();
    let items = record
        .ends()
        .filter(|(item, _)| is_shown(&item.payload) && !removed.contains(item.range.dot));
    items.collect()
}

/// When a typed value expires, in milliseconds since the Unix epoch. `None` if it does not.
fn end(record: &Record) -> Option<u64> {
    let mut live = record.live().iter();
    live.any(|s| s.expiry.has_any()).then(|| {
        let ends = items(record).into_iter().map(|(_, end)| end);
        ends.reduce(|a, b| Some(a?.max(b?))).flatten()
    })?
}

/// The part of a typed value's record that has not expired at the time `now_ms`.
pub(crate) fn unexpired(record: &Record, now_ms: u64) -> Cow<'_, Record> {
    let expired: DotSet = record.expired(now_ms).map(|range| range.dot).collect();
    let mut shown = Cow::Borrowed(record);
    if !expired.is_empty() {
        shown.to_mut().drop_values(&expired);
    }
    shown
}

/// Whether a write whose read has returned this record has nothing to do. This is so for a delete
/// if there is no trace of the key, and for a new deadline if the value keeps its present one.
///
/// If the read has found tombstones alone, a delete writes them again. One of them may be on a
/// single replica, while another replica still has the value.
///
/// # Errors
/// If the record does not belong to such a bucket.
pub fn has_nothing_to_do(
    kind: ValueKind,
    write: &Write,
    read: &Record,
    are_equal: bool,
    now_ms: u64,
) -> Result<bool, DecodeError> {
    Ok(match &write.action {
        Action::Delete => {
            let has_seen = write.seen.as_ref().is_some_and(|seen| !seen.is_empty());
            // These deletes also hide earlier writes that have not arrived yet.
            let is_ordered = matches!(kind, ValueKind::Lww | ValueKind::Redis);
            read.is_empty() && !has_seen && !is_ordered
        }
        Action::Expire(_) if !kind.has_value(read, now_ms)? => true,
        Action::Expire(_) if kind == ValueKind::Redis => false,
        Action::Expire(new) => are_equal && deadline::keeps_all(kind, *new, read, now_ms)?,
        Action::Put(_) | Action::Change(_) => false,
    })
}

impl Write {
    /// Whether the operations were counted before, as their id shows. Then the write is a retry,
    /// and changes nothing.
    ///
    /// # Errors
    /// If the record does not belong to a counter, set or map.
    pub fn was_counted(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        match &self.action {
            Action::Change(Operations { id: Some(id), .. }) => {
                let shown = unexpired(record, now_ms);
                Ok(typed::was_counted(&View::of(&shown)?, *id))
            }
            _ => Ok(false),
        }
    }
}

/// Whether a change adds a value to a record. An item that only records a removal does not count.
#[must_use]
pub fn adds_value(record: &Record, change: &Record) -> bool {
    let mut live = change.live().iter();
    live.any(|s| record.find(s.range.dot).is_none() && !is_removal(&s.payload))
}

//! Whole values where the last writer wins: buckets of kind `lww`.
//!
//! Each write replaces all values that its coordinator has, like a put with their context. Of two
//! concurrent writes, the one with the later [`Stamp`] is shown. A delete is a write without a
//! value, and is ordered in the same way (rule R10). The caller encodes the value.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_causal::{DecodeError, Dot, DotRange, DotSet, Expiry, Record, Sibling};

use crate::base::seen::Seen;
use crate::base::stamp::Stamp;
use crate::base::write::{Change, Known, NewValue, NextDot, Refusal};
use crate::bucket;
use crate::typed::item::{Content, Place, parse};
use crate::typed::obsolete::DEFERRED_KEPT_MS;

/// The value that is shown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Latest {
    /// The dot of its write.
    pub dot: Dot,
    /// When it was written.
    pub stamp: Stamp,
    /// The value that was passed to [`change`]. `None` if the last write was a delete, or
    /// if the value has expired and its data was deleted.
    pub value: Option<Bytes>,
    /// When the value expires. An expired value counts like a delete: it still hides earlier ones.
    pub expiry: Expiry,
}

/// The last write in a record, if there is any.
///
/// # Errors
/// If the record does not belong to such a bucket.
pub fn latest(record: &Record) -> Result<Option<Latest>, DecodeError> {
    let mut latest: Option<Latest> = None;
    for sibling in record.live() {
        let (stamp, value) = whole(sibling)?;
        let dot = sibling.range.dot;
        let is_later = |last: &Latest| (stamp, dot) > (last.stamp, last.dot);
        if latest.as_ref().is_none_or(is_later) {
            latest = Some(Latest {
                dot,
                stamp,
                value,
                expiry: sibling.expiry,
            });
        }
    }
    Ok(latest)
}

/// The change that a client's write makes: a put, or a delete if `new` is `None`.
///
/// As for registers, the change includes the tombstones that the read before it has found. Perhaps
/// only one replica has them so far.
pub(crate) fn write(
    new: Option<&NewValue>,
    seen: Option<&Seen>,
    known: Known<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, Refusal> {
    let mut all = Cow::Borrowed(known.own);
    if !known.read.is_empty() {
        all.to_mut().merge(known.read);
    }
    let value = match new {
        None => None,
        Some(new) => {
            let replaced = bucket::latest(&all, known.now_ms)?;
            let replaced = replaced.into_iter().map(|latest| latest.expiry.at_ms());
            Some((&new.payload[..], new.deadline.of_new_value(replaced)))
        }
    };
    let now_ms = known.now_ms.max(known.not_before_ms);
    let mut record = change(value, &all, seen, now_ms, next_dot)?;
    if !known.read.tombstones().is_empty() {
        record.merge(&Record::from_parts(
            Vec::new(),
            known.read.tombstones().clone(),
        ));
    }
    Ok(record.into())
}

/// The change that a put makes, or a delete if `value` is `None`. The vnode that creates the dot
/// merges this change, and so do the other replicas. `own` is the record of that vnode, merged with
/// the records that the coordinator has read, if any. `seen` is what the client has read, if it
/// sent a context.
///
/// # Errors
/// If the stored record is invalid. Then no dot is created.
pub fn change(
    value: Option<(&[u8], Expiry)>,
    own: &Record,
    seen: Option<&Seen>,
    now_ms: u64,
    next_dot: impl FnOnce() -> DotRange,
) -> Result<Record, DecodeError> {
    let last = latest(own)?.map(|last| last.stamp).unwrap_or_default();
    let read = seen.map(|seen| seen.latest).unwrap_or_default();
    let stamp = Stamp::after(last.max(read), now_ms);
    let mut removed = seen.map(|seen| seen.dots.clone()).unwrap_or_default();
    for sibling in own.live() {
        removed.insert_range(sibling.range);
    }
    let (value, expiry) = value.unzip();
    let written = Sibling {
        range: next_dot(),
        payload: Place::root().payload(&Content::Whole(stamp, value)),
        expiry: expiry.unwrap_or_default(),
    };
    Ok(Record::from_parts(vec![written], removed))
}

/// A change that removes everything that no replica needs any more: all values that are not shown.
/// The change also contains the shown value. With `agreed`, it also removes a delete that is a day
/// old, and a value that has expired a day ago. `agreed` means the same as in [`crate::typed::obsolete`].
///
/// # Errors
/// If the record does not belong to such a bucket.
pub fn cleanup(record: &Record, agreed: bool, now_ms: u64) -> Result<Record, DecodeError> {
    let Some(last) = latest(record)? else {
        return Ok(Record::new());
    };
    let deleted_ms = last.value.is_none().then_some(last.stamp.ms);
    let ended_ms = last.expiry.at_ms().or(deleted_ms);
    let is_over =
        agreed && ended_ms.is_some_and(|ms| ms.saturating_add(DEFERRED_KEPT_MS) <= now_ms);
    let (mut live, mut removed) = (Vec::new(), DotSet::new());
    for sibling in record.live() {
        if sibling.range.dot != last.dot || is_over {
            removed.insert_range(sibling.range);
        } else {
            live.push(sibling.clone());
        }
    }
    match removed.is_empty() {
        true => Ok(Record::new()),
        false => Ok(Record::from_parts(live, removed)),
    }
}

/// The payload of a value without the value itself. It still hides earlier writes. `None` if this
/// is not the payload of a value in such a bucket.
#[must_use]
pub fn without_value(payload: &[u8]) -> Option<Bytes> {
    match parse(payload).ok()?.content {
        Content::Whole(stamp, Some(_)) => Some(Place::root().payload(&Content::Whole(stamp, None))),
        _ => None,
    }
}

/// A stamp in the record that is further ahead of this clock than a correct clock could be, if
/// there is one. A replica refuses such a write from its coordinator, because the clock of the
/// coordinator must have jumped. Records that other replicas already hold are merged anyway.
///
/// # Errors
/// If the record does not belong to such a bucket.
pub fn ahead(record: &Record, now_ms: u64) -> Result<Option<Stamp>, DecodeError> {
    for sibling in record.live() {
        let (stamp, _) = whole(sibling)?;
        if stamp.is_ahead(now_ms) {
            return Ok(Some(stamp));
        }
    }
    Ok(None)
}

fn whole(sibling: &Sibling) -> Result<(Stamp, Option<Bytes>), DecodeError> {
    let item = parse(&sibling.payload)?;
    match item.content {
        Content::Whole(stamp, value) if item.place == Place::root().bytes() => {
            Ok((stamp, value.map(|value| sibling.payload.slice_ref(value))))
        }
        _ => Err(DecodeError::NotCanonical(
            "a part of a typed value in a bucket of kind lww",
        )),
    }
}

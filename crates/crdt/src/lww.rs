//! Last-writer-wins (LWW) registers, like Cassandra's cells: buckets of kind `lww`.
//!
//! Each write replaces all values that its coordinator has, like a put with their context. Of two
//! concurrent writes, the one with the later [`Timestamp`] wins. A delete is a write without a
//! value, and is ordered in the same way (rule R10). The caller encodes the value.
//!
//! A payload has `PREFIX`, the timestamp, and then 0 for a delete, or 1 and the value.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, DotRange, DotSet, Expiry, Reader, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::format::Format;
use crate::base::properties::KindProperties;
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::rules::{OpaqueValue, RecordView, ValueSemantics, VisibleValue};
use crate::base::timestamp::Timestamp;
use crate::base::whole;
use crate::base::wire::SMALL_ENCODING_BYTES;
use crate::base::write::{Action, Change, NewValue, NextDot, Write, WriteContext, WriteError};

/// The payload prefix: the format byte of CRDT items, and an item type reserved for LWW values.
pub(crate) const PREFIX: [u8; 2] = [1, 22];

/// The [`ValueSemantics`] of `lww` buckets.
#[derive(Debug)]
pub(crate) struct Lww;

impl ValueSemantics for Lww {
    fn properties(&self) -> KindProperties {
        KindProperties {
            is_ordered_by_time: true,
            ..KindProperties::with_defaults("lww")
        }
    }

    fn supports(&self, action: &Action) -> bool {
        whole::supports(action)
    }

    fn change(
        &self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, WriteError> {
        match &write.action {
            Action::Put(values) => match &values[..] {
                [only] => put(Some(only), write.context.as_ref(), inputs, next_dot),
                _ => Err(WriteError::NotOneValue(values.len())),
            },
            Action::Delete => put(None, write.context.as_ref(), inputs, next_dot),
            Action::Expire(new) => whole::expire(self, *new, inputs),
            Action::Change(_) => panic!("unexpected CRDT operation in lww bucket"),
        }
    }

    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        let Some(value) = visible_value(record, now_ms)? else {
            return Ok(None);
        };
        Ok(Some(RecordView {
            content: VisibleValue::Whole(vec![value]),
            context: self.context(record)?,
        }))
    }

    fn visible_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        let value = visible_value(record, now_ms)?;
        Ok(value.into_iter().map(|value| value.dot).collect())
    }

    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError> {
        Ok(CausalContext {
            latest: latest(record)?
                .map(|last| last.timestamp)
                .unwrap_or_default(),
            ..CausalContext::from_siblings(record.live())
        })
    }

    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(visible_value(record, now_ms)?.is_some())
    }

    fn pruning_delta(&self, record: &Record, now_ms: u64) -> Record {
        cleanup(record, true, now_ms).unwrap_or_default()
    }
}

impl Format for Lww {
    fn is_removal(&self, payload: &[u8]) -> bool {
        matches!(decode(payload), Ok((_, None)))
    }

    fn header_bytes(&self, payload: &[u8]) -> Option<usize> {
        Some(payload.len() - decode(payload).ok()?.1?.len())
    }

    fn without_data(&self, payload: &[u8]) -> Option<Bytes> {
        let (timestamp, value) = decode(payload).ok()?;
        value.map(|_| encode(timestamp, None))
    }

    fn is_missing_data(&self, value: &Sibling) -> bool {
        // A stripped value has the same payload as a delete, but a delete has no expiry time.
        value.expiry.ever_had_ttl() && self.is_removal(&value.payload)
    }

    fn hides_others(&self, _record: &Record) -> bool {
        true
    }
}

/// The winning write of a last-writer-wins register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LwwWinner {
    /// The dot of the write.
    pub dot: Dot,
    /// The timestamp of the write.
    pub timestamp: Timestamp,
    /// The value that was passed to [`change`]. `None` if the last write was a delete, or
    /// if the value has expired and its data was deleted.
    pub value: Option<Bytes>,
    /// When the value expires. Like a delete, an expired value still shadows earlier writes.
    pub expiry: Expiry,
}

/// Returns the winning write in a record, if any.
///
/// # Errors
/// If the record does not belong to an `lww` bucket.
pub fn latest(record: &Record) -> Result<Option<LwwWinner>, DecodeError> {
    let mut latest: Option<LwwWinner> = None;
    for sibling in record.live() {
        let (timestamp, value) = decode(&sibling.payload)?;
        let dot = sibling.range.dot;
        if latest
            .as_ref()
            .is_none_or(|last| (timestamp, dot) > (last.timestamp, last.dot))
        {
            latest = Some(LwwWinner {
                dot,
                timestamp,
                value: value.map(|value| sibling.payload.slice_ref(value)),
                expiry: sibling.expiry,
            });
        }
    }
    Ok(latest)
}

/// Returns the register's client-visible value. `None` if the key was never written, the latest
/// write was a delete, or the value has expired.
fn visible_value(record: &Record, now_ms: u64) -> Result<Option<OpaqueValue>, DecodeError> {
    let last = latest(record)?.filter(|last| !last.expiry.is_expired(now_ms));
    Ok(last.and_then(|last| {
        Some(OpaqueValue {
            dot: last.dot,
            payload: last.value?,
            expires_ms: last.expiry.at_ms(),
        })
    }))
}

/// Computes the delta of a client's put, or of a delete if `new` is `None`.
///
/// The delta replaces all values that the pre-read found. It also includes the pre-read's
/// tombstones, which may exist on only one replica so far.
fn put(
    new: Option<&NewValue>,
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let merged = inputs.merged();
    let value = match new {
        None => None,
        Some(new) => {
            let replaced = visible_value(&merged, inputs.now_ms)?
                .into_iter()
                .map(|value| value.expires_ms);
            Some((&new.payload[..], new.expiry.for_new_value(replaced)))
        }
    };
    let now_ms = inputs.now_ms.max(inputs.not_before_ms);
    let mut record = change(value, &merged, context, now_ms, next_dot)?;
    if !inputs.read.tombstones().is_empty() {
        record.merge(&Record::from_parts(
            Vec::new(),
            inputs.read.tombstones().clone(),
        ));
    }
    Ok(record.into())
}

/// Computes the delta of a put, or of a delete if `value` is `None`. `own` is the record of the
/// vnode that creates the dot, merged with the pre-read result, if any. `context` is the client's
/// causal context. That vnode and all other replicas merge the delta.
///
/// # Errors
/// If the stored record is invalid. No dot is created in that case.
pub fn change(
    value: Option<(&[u8], Expiry)>,
    own: &Record,
    context: Option<&CausalContext>,
    now_ms: u64,
    next_dot: impl FnOnce() -> DotRange,
) -> Result<Record, DecodeError> {
    let last = latest(own)?.map(|last| last.timestamp).unwrap_or_default();
    let read = context.map(|context| context.latest).unwrap_or_default();
    let timestamp = Timestamp::after(last.max(read), now_ms);
    let mut removed = context
        .map(|context| context.dots.clone())
        .unwrap_or_default();
    for sibling in own.live() {
        removed.insert_range(sibling.range);
    }
    let (value, expiry) = value.unzip();
    let written = Sibling {
        range: next_dot(),
        payload: encode(timestamp, value),
        expiry: expiry.unwrap_or_default(),
    };
    Ok(Record::from_parts(vec![written], removed))
}

/// Returns a delta that contains the winning write and removes all shadowed values. If `agreed`,
/// the delta also removes a winner that was deleted, or expired, at least a day ago. Pass `true`
/// only if all primaries durably hold exactly the live dots of this record.
///
/// # Errors
/// If the record does not belong to an `lww` bucket.
pub fn cleanup(record: &Record, agreed: bool, now_ms: u64) -> Result<Record, DecodeError> {
    let Some(last) = latest(record)? else {
        return Ok(Record::new());
    };
    let deleted_ms = last.value.is_none().then_some(last.timestamp.ms);
    let ended_ms = last.expiry.at_ms().or(deleted_ms);
    let is_past_retention =
        agreed && ended_ms.is_some_and(|ms| ms.saturating_add(DEFERRED_RETENTION_MS) <= now_ms);
    let mut live = Vec::new();
    let mut removed = DotSet::new();
    for sibling in record.live() {
        if sibling.range.dot != last.dot || is_past_retention {
            removed.insert_range(sibling.range);
        } else {
            live.push(sibling.clone());
        }
    }
    if removed.is_empty() {
        Ok(Record::new())
    } else {
        Ok(Record::from_parts(live, removed))
    }
}

/// Encodes the payload of a write. `value` is `None` for a delete.
fn encode(timestamp: Timestamp, value: Option<&[u8]>) -> Bytes {
    let mut out = BytesMut::with_capacity(SMALL_ENCODING_BYTES + value.map_or(0, <[u8]>::len));
    out.put_slice(&PREFIX);
    timestamp.put(&mut out);
    out.put_u8(value.is_some().into());
    out.put_slice(value.unwrap_or_default());
    out.freeze()
}

fn decode(payload: &[u8]) -> Result<(Timestamp, Option<&[u8]>), DecodeError> {
    let mismatch = DecodeError::NotCanonical("value type mismatch in LWW bucket");
    let mut reader = Reader::new(payload.strip_prefix(&PREFIX).ok_or(mismatch)?);
    let timestamp = Timestamp::read(&mut reader)?;
    match reader.bytes(reader.remaining() as u64)? {
        [0] => Ok((timestamp, None)),
        [1, value @ ..] => Ok((timestamp, Some(value))),
        _ => Err(DecodeError::NotCanonical("invalid value marker")),
    }
}

//! Multi-value registers, as in Dynamo: buckets of kind `multi-value`. Concurrent values are kept
//! as siblings.
//!
//! A put removes exactly the values that its client has read, and adds its own (rule R8).

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, Dot, DotSet, NO_DATA, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::format::Format;
use crate::base::properties::KindProperties;
use crate::base::rules::{OpaqueValue, RecordView, ValueSemantics, VisibleValue};
use crate::base::whole;
use crate::base::write::{
    Action, Change, Limits, NewValue, NextDot, Write, WriteContext, WriteError,
};

/// The maximum number of siblings in a response. Merges can leave a record with more, which become
/// visible once a client has replaced the first ones.
pub const SIBLINGS_SHOWN_MAX: usize = 1024;

/// The [`ValueSemantics`] of `multi-value` buckets. A payload is the caller's encoded value.
#[derive(Debug)]
pub(crate) struct MultiValue;

impl ValueSemantics for MultiValue {
    fn properties(&self) -> KindProperties {
        KindProperties {
            has_siblings: true,
            ..KindProperties::with_defaults("multi-value")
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
            Action::Put(values) => put(values, write.context.as_ref(), inputs, next_dot),
            Action::Delete => put(&[], write.context.as_ref(), inputs, next_dot),
            Action::Expire(new) => whole::expire(self, *new, inputs),
            Action::Change(_) => panic!("unexpected CRDT operation in multi-value bucket"),
        }
    }

    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        Ok(build_view(
            unexpired(record, now_ms).take(SIBLINGS_SHOWN_MAX),
        ))
    }

    fn show_all(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        Ok(build_view(unexpired(record, now_ms)))
    }

    fn visible_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        Ok(unexpired(record, now_ms).map(|s| s.range.dot).collect())
    }

    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError> {
        Ok(CausalContext::from_siblings(record.live()))
    }

    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(unexpired(record, now_ms).next().is_some())
    }

    fn digest(&self, record: &[u8], now_ms: u64) -> Result<Option<Digest>, DecodeError> {
        let digest = Record::decode_digest(record, now_ms)?;
        // Report no value if all values have expired. A record without expiry times, the common
        // case, always gets a digest.
        let has_value =
            Record::decode_expiry_times(record)?.is_empty() || digest != Digest::empty();
        Ok(has_value.then_some(digest))
    }
}

impl Format for MultiValue {
    fn header_bytes(&self, payload: &[u8]) -> Option<usize> {
        // Keep the header longer than `NO_DATA`, because shorter payloads represent expiry entries
        // and deleted data.
        Some(NO_DATA.len() + 1).filter(|len| *len <= payload.len())
    }

    fn without_data(&self, _payload: &[u8]) -> Option<Bytes> {
        Some(Bytes::from_static(NO_DATA))
    }

    fn is_missing_data(&self, value: &Sibling) -> bool {
        value.has_no_data()
    }
}

fn build_view<'a>(live: impl Iterator<Item = &'a Sibling> + Clone) -> Option<RecordView> {
    let values: Vec<OpaqueValue> = live
        .clone()
        .map(|sibling| OpaqueValue {
            dot: sibling.range.dot,
            payload: sibling.payload.clone(),
            expires_ms: sibling.expiry.at_ms(),
        })
        .collect();
    (!values.is_empty()).then(|| RecordView {
        content: VisibleValue::Whole(values),
        context: CausalContext::from_siblings(live),
    })
}

fn unexpired(record: &Record, now_ms: u64) -> impl Iterator<Item = &Sibling> + Clone {
    record.live().iter().filter(move |s| !s.is_expired(now_ms))
}

/// Computes the delta of a put, or of a delete if `values` is empty.
///
/// The delta removes the values in the client's context. A put without a context removes all values
/// that the pre-read found, and so does a conditional put, whose condition held for those values.
/// Both also store the pre-read's tombstones, which may exist on only one replica. If that replica
/// were lost, a deleted value would reappear next to the new one.
///
/// Any other put does not store the pre-read's tombstones. Otherwise, a replica could receive a
/// value's tombstone before the value that replaced it.
fn put(
    values: &[NewValue],
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let WriteContext {
        own, read, now_ms, ..
    } = inputs;
    let mut removed = context
        .map(|context| context.dots.clone())
        .unwrap_or_default();
    let mut overwritten = Vec::new();
    if context.is_none() || inputs.is_conditional {
        for sibling in read.live() {
            removed.insert_range(sibling.range);
        }
        removed.join(read.tombstones());
    }
    if !values.is_empty() {
        // Without a context, replace only the values that are known now, when the dot is created.
        // If a put also removed values that arrive later, two concurrent puts could remove each
        // other.
        if context.is_none() {
            let replaced = read.live().iter().chain(own.live());
            overwritten.extend(replaced.map(|value| value.range.dot));
        }
        // Also remove expired local values, unless the pre-read shows that they were extended or
        // replaced. Clients cannot see or resolve expired values, so a frequently written key would
        // otherwise exceed its limits. A replaced value is removed when its replacement arrives.
        let all = inputs.merged();
        for sibling in own.live() {
            let merged = all.find(sibling.range.dot);
            if context.is_none() || merged.is_some_and(|value| value.is_expired(now_ms)) {
                removed.insert_range(sibling.range);
            }
        }
    }
    // Check the sibling limits only for a put of one value. A put of several values is a restore,
    // which must recreate all siblings.
    if let [only] = values {
        check_siblings(own, inputs.limits, &removed, &only.payload)?;
    }
    let replaced = own
        .live()
        .iter()
        .chain(read.live())
        .filter(|s| removed.contains(s.range.dot) && !s.is_expired(now_ms))
        .map(|s| s.expiry.at_ms());
    let live = values
        .iter()
        .map(|new| Sibling {
            range: next_dot(),
            payload: new.payload.clone(),
            expiry: new.expiry.for_new_value(replaced.clone()),
        })
        .collect();
    Ok(Change {
        record: Record::from_parts(live, removed),
        overwritten,
        ..Change::default()
    })
}

/// Rejects a put that would exceed the sibling limits. A put that does not increase the sibling
/// count or size is accepted, because it may be resolving a conflict.
fn check_siblings(
    record: &Record,
    limits: Limits,
    removed: &DotSet,
    payload: &Bytes,
) -> Result<(), WriteError> {
    let live = record.live();
    let kept = live.iter().filter(|s| !removed.contains(s.range.dot));
    let mut count = 1;
    let mut size = payload.len();
    for sibling in kept {
        count += 1;
        size += sibling.payload.len();
    }
    if count > limits.siblings_max && count > live.len() {
        let limit = limits.siblings_max;
        return Err(WriteError::TooManySiblings { count, limit });
    }
    let before: usize = live.iter().map(|s| s.payload.len()).sum();
    if count > 1 && size > limits.siblings_bytes_max && size > before {
        let limit = limits.siblings_bytes_max;
        return Err(WriteError::SiblingsTooLarge { size, limit });
    }
    Ok(())
}

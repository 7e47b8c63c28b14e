//! The query side of counters, sets and maps: materializes the value and its causal context.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{DecodeError, Dot, DotSet, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::expiry::{CrdtExpiry, latest_expiry_ms};
use crate::base::field::{Field, Kind};
use crate::base::timestamp::Timestamp;
use crate::base::value::Value;
use crate::datatypes::item::{ItemPayload, fields, is_client_visible};
use crate::datatypes::late::subtraction;
use crate::datatypes::obsolete::obsolete;
use crate::datatypes::view::View;

/// Materializes the value of a record. Returns `None` if nothing was written or everything was
/// removed, so an empty set or map is absent. A counter that was decremented to 0 is present.
///
/// # Errors
/// If the record does not hold a value of this kind.
pub fn value_of(kind: Kind, record: &Record) -> Result<Option<Value>, DecodeError> {
    value_of_view(kind, &View::decode(record)?)
}

/// Like [`value_of`], for a record that is already decoded.
pub(super) fn value_of_view(kind: Kind, view: &View<'_>) -> Result<Option<Value>, DecodeError> {
    let removals = view.removals();
    let mut value = None;
    let mut sets: BTreeMap<&[u8], Vec<&str>> = BTreeMap::new();
    let mut registers: BTreeMap<&[u8], (Timestamp, Dot, &str)> = BTreeMap::new();
    for (sibling, item) in &view.items {
        match &item.content {
            ItemPayload::Element(element) if !removals.removes(sibling) => {
                sets.entry(item.place).or_default().push(*element);
            }
            ItemPayload::Flag if !removals.removes(sibling) => {
                get_or_insert_nested(&mut value, kind, item.place, Kind::Flag)?;
            }
            ItemPayload::Text(timestamp, text) if !removals.removes(sibling) => {
                let written = (*timestamp, sibling.range.dot, *text);
                let latest = registers.entry(item.place).or_insert(written);
                *latest = written.max(*latest);
            }
            _ => {}
        }
    }
    for (place, elements) in sets {
        let elements = elements.into_iter().map(str::to_owned).collect();
        *get_or_insert_nested(&mut value, kind, place, Kind::Set)? = Value::Set(elements);
    }
    for (place, (_, _, text)) in registers {
        let register = get_or_insert_nested(&mut value, kind, place, Kind::Register)?;
        *register = Value::Register(text.to_owned());
    }
    for (place, counter) in &view.counters {
        if let Some(total) = counter.value()? {
            *get_or_insert_nested(&mut value, kind, place, Kind::Counter)? = Value::Counter(total);
        }
    }
    Ok(value)
}

fn empty(kind: Kind) -> Value {
    match kind {
        Kind::Counter => Value::Counter(0),
        Kind::Set => Value::Set(BTreeSet::new()),
        Kind::Map => Value::Map(BTreeMap::new()),
        Kind::Flag => Value::Flag,
        Kind::Register => Value::Register(String::new()),
    }
}

/// Returns the nested value at a field path, and creates it if it does not exist.
fn get_or_insert_nested<'v>(
    value: &'v mut Option<Value>,
    bucket: Kind,
    place: &[u8],
    expected: Kind,
) -> Result<&'v mut Value, DecodeError> {
    let fields = fields(place)?;
    if fields.last().map_or(bucket, |(kind, _)| *kind) != expected {
        return Err(DecodeError::NotCanonical("value type mismatch"));
    }
    let mut current = value.get_or_insert_with(|| empty(bucket));
    for (kind, name) in fields {
        let Value::Map(children) = current else {
            return Err(DecodeError::NotCanonical("field in a non-map value"));
        };
        let field =
            Field::new(name, kind).map_err(|_| DecodeError::NotCanonical("field name too long"))?;
        current = children.entry(field).or_insert_with(|| empty(kind));
    }
    Ok(current)
}

/// Returns the causal context for a response that contains this record.
///
/// # Errors
/// If the record does not belong to a counter, set or map.
pub fn context(record: &Record) -> Result<CausalContext, DecodeError> {
    context_of_view(&View::decode(record)?)
}

/// Like [`context`], for a record that is already decoded.
pub(super) fn context_of_view(view: &View<'_>) -> Result<CausalContext, DecodeError> {
    let removals = view.removals();
    let mut context = CausalContext::default();
    for (sibling, item) in &view.items {
        match &item.content {
            // These items are not visible to the client.
            ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) | ItemPayload::Snapshot(..) => {
                continue;
            }
            ItemPayload::Total(total) => {
                let (began, sum) = total.id_and_version(sibling.range.dot)?;
                if !view.counters[item.place].is_removed(began, sum.through) {
                    context.sums.insert_if_newer(began, sum);
                }
                continue;
            }
            _ if removals.removes(sibling) => continue,
            ItemPayload::Text(timestamp, _) => {
                context.latest = context.latest.max(*timestamp);
            }
            ItemPayload::Element(_) | ItemPayload::Flag => {}
        }
        context.dots.insert_range(sibling.range);
    }
    Ok(context)
}

/// Returns the visible items of a CRDT, each with its expiry time in milliseconds since the Unix
/// epoch, or `None` if it never expires. Usually all items have the same expiry time.
pub(crate) fn items(record: &Record) -> Vec<(&Sibling, Option<u64>)> {
    // Exclude items covered by a deferred removal, which may have arrived before the items
    // themselves.
    let removed = obsolete(record, false, 0).unwrap_or_default();
    record
        .live_with_deadlines()
        .filter(|(item, _)| is_client_visible(&item.payload) && !removed.contains(item.range.dot))
        .collect()
}

/// Whether a counter, set or map has received its first TTL, which additions then inherit. The TTL
/// may have passed, or been removed. False if the record has no items, or any item lacks a TTL.
#[must_use]
pub fn has_ttl(record: &Record) -> bool {
    let mut items = record
        .live()
        .iter()
        .filter(|s| is_client_visible(&s.payload))
        .peekable();
    items.peek().is_some() && items.all(|item| item.expiry.ever_had_ttl())
}

/// When the CRDT in this record expires.
pub(crate) fn crdt_expiry(record: &Record) -> CrdtExpiry {
    if !record.live().iter().any(|s| s.expiry.ever_had_ttl()) {
        return CrdtExpiry::default();
    }
    let items = items(record);
    let ends = items.iter().map(|(_, end)| *end);
    CrdtExpiry::new(latest_expiry_ms(ends.clone()), ends)
}

/// Returns the record without the items that have expired at `now_ms`. A removal takes the place of
/// the [baselines](super::late) among them. It has no dot of its own, so a write must detach late
/// items before it calls this.
pub(crate) fn unexpired(record: &Record, now_ms: u64) -> Cow<'_, Record> {
    let expired: DotSet = record.expired(now_ms).map(|range| range.dot).collect();
    if expired.is_empty() {
        return Cow::Borrowed(record);
    }
    let mut visible = record.clone();
    visible.drop_values(&expired);
    if let Some((removal, baselines)) = subtraction(record, now_ms) {
        visible.restore(&removal.into_sibling(baselines[0]));
    }
    Cow::Owned(visible)
}

//! The storage format of counters, sets and maps. Each element, counter shard or piece of metadata
//! is one *item* of the record, with its own write id (dot).
//!
//! A payload consists of a format (1 byte), the *place*, the item's type (1 byte), and the content
//! of the item. The place is the path of fields that leads to the item, from the outermost. Each
//! field is written as kind, length and name. The bucket's own value has an empty path. All items
//! at or below one place, or of one set element, therefore begin with the same bytes, and no other
//! items do.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Reader, put_varint};

use crate::base::context::CausalContext;
use crate::base::field::{Field, Kind};
use crate::base::op_id::OpId;
use crate::base::operation::DEPTH_MAX;
use crate::base::timestamp::Timestamp;
use crate::base::totals::ActorTotal;
use crate::base::wire::{as_text, put_signed, put_text, signed, text};

/// The format of payloads.
pub(crate) const FORMAT: u8 = 1;

// The item types. Their codes are above those of kinds, so that the decoder recognises the end of
// the place.
const ELEMENT: u8 = 16;
const FLAG: u8 = 17;
const TEXT: u8 = 18;
const TOTAL: u8 = 19;
const IDEMPOTENCY_RECORDS: u8 = 20;
const DEFERRED: u8 = 21;
// 22 is taken by the values of kind `lww`, whose payloads have the same format.

/// The content of an item.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum ItemPayload<'a> {
    /// An element of a set.
    Element(&'a str),
    /// A flag that is set.
    Flag,
    /// The text of a register in a map.
    Text(Timestamp, &'a str),
    /// The sum of one actor's increments.
    Total(ActorTotal),
    /// The operations that one actor has counted.
    Idempotency(IdempotencyRecords),
    /// A removal of items that may still arrive.
    Deferred(Box<DeferredRemoval>),
}

impl ItemPayload<'_> {
    /// Whether this item has an idempotency record of the operation.
    pub(crate) fn has_counted(&self, id: OpId) -> bool {
        match self {
            ItemPayload::Idempotency(entries) => entries.counted.iter().any(|r| r.id == id.key),
            _ => false,
        }
    }
}

/// The operations with an id that are included in one total of one actor, in ascending order of
/// their dots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct IdempotencyRecords {
    /// The counter of the dot that began the total.
    pub(crate) began: u64,
    pub(crate) counted: Vec<IdempotencyRecord>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdempotencyRecord {
    /// The key of the operation's id.
    pub(crate) id: u64,
    /// The counter of the dot under which the operation was counted.
    pub(crate) at: u64,
    pub(crate) change: i64,
    /// The operation is remembered at least until this time, in milliseconds since the Unix epoch.
    pub(crate) until_ms: u64,
}

/// A deferred removal. It removes items that the client has seen, even if they arrive at a replica
/// later.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DeferredRemoval {
    /// The removal is kept at least until this time, even if all replicas have it.
    pub(crate) until_ms: u64,
    /// The payload prefixes, ascending. None begins with another.
    pub(crate) targets: Vec<Bytes>,
    pub(crate) context: CausalContext,
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Item<'a> {
    /// Includes the format byte.
    pub(crate) place: &'a [u8],
    pub(crate) content: ItemPayload<'a>,
}

/// The place of items, as the first bytes of their payloads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ItemPath(BytesMut);

impl ItemPath {
    /// The place of a bucket's own value. It contains all others.
    pub(crate) fn root() -> Self {
        ItemPath(BytesMut::from(&[FORMAT][..]))
    }

    pub(crate) fn within(&self, field: &Field) -> Self {
        let mut place = self.0.clone();
        place.put_u8(field.kind().code());
        put_text(&mut place, field.name());
        ItemPath(place)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The common prefix of the payloads of all texts of a register at this place.
    pub(crate) fn texts(&self) -> Bytes {
        self.with(TEXT, |_| {})
    }

    /// The payload of an item at this place.
    pub(crate) fn payload(&self, content: &ItemPayload<'_>) -> Bytes {
        match content {
            ItemPayload::Element(element) => self.with(ELEMENT, |out| put_text(out, element)),
            ItemPayload::Flag => self.with(FLAG, |_| {}),
            ItemPayload::Text(timestamp, text) => self.with(TEXT, |out| {
                timestamp.put(out);
                out.put_slice(text.as_bytes());
            }),
            ItemPayload::Total(total) => self.with(TOTAL, |out| total.put(out)),
            ItemPayload::Idempotency(entries) => {
                self.with(IDEMPOTENCY_RECORDS, |out| entries.put(out))
            }
            ItemPayload::Deferred(deferred) => self.with(DEFERRED, |out| deferred.put(out)),
        }
    }

    fn with(&self, what: u8, body: impl FnOnce(&mut BytesMut)) -> Bytes {
        let mut out = self.0.clone();
        out.put_u8(what);
        body(&mut out);
        out.freeze()
    }
}

/// Decodes a payload.
pub(crate) fn parse(payload: &[u8]) -> Result<Item<'_>, DecodeError> {
    let mut reader = Reader::new(payload);
    match reader.byte()? {
        FORMAT => {}
        format => return Err(DecodeError::Format(format)),
    }
    let mut depth = 0;
    let (what, place) = loop {
        let place = &payload[..payload.len() - reader.remaining()];
        let code = reader.byte()?;
        if Kind::of_code(code).is_none() {
            break (code, place);
        }
        // One more than the nesting depth of maps, for the item in the innermost map.
        if depth > DEPTH_MAX {
            return Err(DecodeError::NotCanonical("map nesting too deep"));
        }
        depth += 1;
        field_name(&mut reader)?;
    };
    let content = match what {
        ELEMENT => ItemPayload::Element(text(&mut reader)?),
        FLAG => ItemPayload::Flag,
        TEXT => ItemPayload::Text(Timestamp::read(&mut reader)?, as_text(rest(&mut reader)?)?),
        TOTAL => ItemPayload::Total(ActorTotal::read(&mut reader)?),
        IDEMPOTENCY_RECORDS => ItemPayload::Idempotency(IdempotencyRecords::read(&mut reader)?),
        DEFERRED => ItemPayload::Deferred(Box::new(DeferredRemoval::read(&mut reader)?)),
        _ => return Err(DecodeError::NotCanonical("unknown item type")),
    };
    if reader.is_empty() {
        Ok(Item { place, content })
    } else {
        Err(DecodeError::NotCanonical("trailing bytes"))
    }
}

/// Whether a payload only removes other items.
pub(crate) fn is_removal(payload: &[u8]) -> bool {
    parse(payload).is_ok_and(|item| matches!(item.content, ItemPayload::Deferred(_)))
}

/// Whether a payload is a part of the value that clients see. Idempotency records of counted
/// operations are not, and may outlive the counter.
pub(crate) fn is_shown(payload: &[u8]) -> bool {
    parse(payload).is_ok_and(|item| match item.content {
        ItemPayload::Element(_)
        | ItemPayload::Flag
        | ItemPayload::Text(..)
        | ItemPayload::Total(_) => true,
        ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) => false,
    })
}

/// The fields of a place, from the outermost.
pub(crate) fn fields(place: &[u8]) -> Result<Vec<(Kind, &str)>, DecodeError> {
    let mut reader = Reader::new(place);
    reader.byte()?;
    let mut fields = Vec::new();
    while !reader.is_empty() {
        let kind = Kind::of_code(reader.byte()?);
        let kind = kind.ok_or(DecodeError::NotCanonical("unknown field kind"))?;
        fields.push((kind, field_name(&mut reader)?));
    }
    Ok(fields)
}

/// A place as text for error messages.
pub(crate) fn named(place: &[u8]) -> Result<String, DecodeError> {
    let fields = fields(place)?;
    let names = fields.iter().map(|(kind, name)| format!("{name}_{kind}"));
    Ok(if fields.is_empty() {
        "the key".to_owned()
    } else {
        names.collect::<Vec<_>>().join(".")
    })
}

fn field_name<'a>(reader: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    match text(reader)? {
        "" => Err(DecodeError::NotCanonical("empty field name")),
        name => Ok(name),
    }
}

fn rest<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    reader.bytes(reader.remaining() as u64)
}

impl IdempotencyRecords {
    /// Stores each idempotency record as its difference from the previous one, so that consecutive
    /// ids take one byte.
    fn put(&self, out: &mut BytesMut) {
        put_varint(out, self.began);
        put_varint(out, self.counted.len() as u64);
        let (mut id, mut at, mut until_ms) = (0u64, self.began, 0u64);
        for entry in &self.counted {
            put_signed(out, entry.id.wrapping_sub(id) as i64);
            put_varint(out, entry.at - at);
            put_signed(out, entry.change);
            put_signed(out, entry.until_ms.wrapping_sub(until_ms) as i64);
            (id, at, until_ms) = (entry.id, entry.at, entry.until_ms);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let began = reader.varint()?;
        let count = reader.count(4)?;
        let mut counted: Vec<IdempotencyRecord> = Vec::with_capacity(count);
        let (mut id, mut at, mut until_ms) = (0u64, began, 0u64);
        for i in 0..count {
            id = id.wrapping_add(signed(reader)? as u64);
            let further = reader.varint()?;
            if i > 0 && further == 0 {
                return Err(DecodeError::NotCanonical(
                    "idempotency records out of order",
                ));
            }
            at = at
                .checked_add(further)
                .ok_or(DecodeError::NotCanonical("counter overflow"))?;
            let change = signed(reader)?;
            until_ms = until_ms.wrapping_add(signed(reader)? as u64);
            counted.push(IdempotencyRecord {
                id,
                at,
                change,
                until_ms,
            });
        }
        Ok(IdempotencyRecords { began, counted })
    }
}

impl DeferredRemoval {
    fn put(&self, out: &mut BytesMut) {
        put_varint(out, self.until_ms);
        put_varint(out, self.targets.len() as u64);
        for target in &self.targets {
            put_varint(out, target.len() as u64);
            out.put_slice(target);
        }
        self.context.put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let until_ms = reader.varint()?;
        let count = reader.count(2)?;
        let mut targets: Vec<Bytes> = Vec::with_capacity(count);
        for _ in 0..count {
            let len = reader.varint()?;
            let target = reader.bytes(len)?;
            let is_next = |last: &Bytes| last[..] < *target && !target.starts_with(last);
            if !targets.last().is_none_or(is_next) {
                return Err(DecodeError::NotCanonical("targets out of order"));
            }
            targets.push(Bytes::copy_from_slice(target));
        }
        let context = CausalContext::read(reader)?;
        Ok(DeferredRemoval {
            until_ms,
            targets,
            context,
        })
    }
}

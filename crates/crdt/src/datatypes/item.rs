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
use crate::base::operation::DEPTH_MAX;
use crate::base::timestamp::Timestamp;
use crate::base::totals::ActorTotal;
use crate::base::wire::{as_text, put_text, text};
use crate::datatypes::chunk::{IdChunk, IdempotencyRecord};

/// The format of payloads.
pub(crate) const FORMAT: u8 = 1;

// The item types. Their codes are above those of kinds, so that the decoder recognises the end of
// the place.
const ELEMENT: u8 = 16;
const FLAG: u8 = 17;
const TEXT: u8 = 18;
const TOTAL: u8 = 19;
const ID_CHUNK: u8 = 20;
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
    /// Some of the operations that one total includes.
    Idempotency(IdChunk<'a>),
    /// A removal of items that may still arrive.
    Deferred(Box<DeferredRemoval>),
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

    /// The payload of an id chunk for the total that `began` with this dot counter.
    pub(crate) fn id_chunk(&self, began: u64, records: &[IdempotencyRecord]) -> Bytes {
        self.with(ID_CHUNK, |out| IdChunk::encode(began, records, out))
    }

    /// The payload of any other item at this place.
    pub(crate) fn payload(&self, content: &ItemPayload<'_>) -> Bytes {
        match content {
            ItemPayload::Element(element) => self.with(ELEMENT, |out| put_text(out, element)),
            ItemPayload::Flag => self.with(FLAG, |_| {}),
            ItemPayload::Text(timestamp, text) => self.with(TEXT, |out| {
                timestamp.put(out);
                out.put_slice(text.as_bytes());
            }),
            ItemPayload::Total(total) => self.with(TOTAL, |out| total.put(out)),
            ItemPayload::Idempotency(_) => unreachable!("chunks are encoded from their records"),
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

/// Splits a payload into its place, its item type, and a reader of its content.
fn split(payload: &[u8]) -> Result<(&[u8], u8, Reader<'_>), DecodeError> {
    let mut reader = Reader::new(payload);
    match reader.byte()? {
        FORMAT => {}
        format => return Err(DecodeError::Format(format)),
    }
    let mut depth = 0;
    loop {
        let place = &payload[..payload.len() - reader.remaining()];
        let code = reader.byte()?;
        if Kind::of_code(code).is_none() {
            return Ok((place, code, reader));
        }
        // One more than the nesting depth of maps, for the item in the innermost map.
        if depth > DEPTH_MAX {
            return Err(DecodeError::NotCanonical("map nesting too deep"));
        }
        depth += 1;
        field_name(&mut reader)?;
    }
}

/// Decodes a payload.
pub(crate) fn parse(payload: &[u8]) -> Result<Item<'_>, DecodeError> {
    let (place, item_type, mut reader) = split(payload)?;
    let content = match item_type {
        ELEMENT => ItemPayload::Element(text(&mut reader)?),
        FLAG => ItemPayload::Flag,
        TEXT => ItemPayload::Text(Timestamp::read(&mut reader)?, as_text(rest(&mut reader)?)?),
        TOTAL => ItemPayload::Total(ActorTotal::read(&mut reader)?),
        ID_CHUNK => ItemPayload::Idempotency(IdChunk::read(&mut reader)?),
        DEFERRED => ItemPayload::Deferred(Box::new(DeferredRemoval::read(&mut reader)?)),
        _ => return Err(DecodeError::NotCanonical("unknown item type")),
    };
    if reader.is_empty() {
        Ok(Item { place, content })
    } else {
        Err(DecodeError::NotCanonical("trailing bytes"))
    }
}

/// Decodes a payload only if it is an id chunk.
pub(crate) fn id_chunk(payload: &[u8]) -> Option<IdChunk<'_>> {
    match split(payload) {
        Ok((_, ID_CHUNK, mut reader)) => IdChunk::read(&mut reader).ok(),
        _ => None,
    }
}

/// Whether a payload only removes other items.
pub(crate) fn is_removal(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, DEFERRED, _)))
}

/// Whether a payload is a part of the value that clients see. Idempotency records of counted
/// operations are not, and may outlive the counter.
pub(crate) fn is_shown(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, ELEMENT | FLAG | TEXT | TOTAL, _)))
}

/// Whether a payload is a counter total.
pub(crate) fn is_total(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, TOTAL, _)))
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

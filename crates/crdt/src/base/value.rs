//! The value that a client sees.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, Reader, Record, put_varint};

use crate::base::field::{Field, Kind};
use crate::base::operation::{DEPTH_MAX, put_field, read_field};
use crate::base::stamp::Stamp;
use crate::base::wire::{malformed, put_text, put_wide, rest, text, wide};
use crate::redis::RedisValue;
use crate::typed::item::{Content, fields};
use crate::typed::view::View;

/// The format version of [`Value::encode`].
const FORMAT: u8 = 1;

/// A typed value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// The total of a counter, exact. Coordinators keep it within 64 bits, but concurrent
    /// increments may exceed them.
    Counter(i128),
    /// The elements of a set, at least one.
    Set(BTreeSet<String>),
    /// The fields of a map, at least one.
    Map(BTreeMap<Field, Value>),
    /// A flag that is set.
    Flag,
    /// A register's text.
    Register(String),
    /// The value of a Redis client.
    Redis(RedisValue),
}

impl Value {
    /// The value that a record shows in a bucket of this kind. `None` if nothing was written, or if
    /// everything was removed. An empty set or map is therefore absent. A counter that was counted
    /// down to 0 is present.
    ///
    /// # Errors
    /// If the record does not belong to such a bucket.
    pub fn of(kind: Kind, record: &Record) -> Result<Option<Value>, DecodeError> {
        let view = View::of(record)?;
        let removals = view.removals();
        let mut value = None;
        let mut sets: BTreeMap<&[u8], Vec<&str>> = BTreeMap::new();
        let mut registers: BTreeMap<&[u8], (Stamp, Dot, &str)> = BTreeMap::new();
        for (sibling, item) in &view.items {
            let is_shown = || !removals.take(sibling);
            match &item.content {
                Content::Element(element) if is_shown() => {
                    sets.entry(item.place).or_default().push(*element);
                }
                Content::Flag if is_shown() => {
                    at(&mut value, kind, item.place, Kind::Flag)?;
                }
                Content::Text(stamp, text) if is_shown() => {
                    let written = (*stamp, sibling.range.dot, *text);
                    let latest = registers.entry(item.place).or_insert(written);
                    *latest = written.max(*latest);
                }
                Content::Whole(..) => {
                    return Err(DecodeError::NotCanonical(
                        "a whole value in a bucket of another kind",
                    ));
                }
                _ => {}
            }
        }
        for (place, elements) in sets {
            let elements = elements.into_iter().map(str::to_owned).collect();
            *at(&mut value, kind, place, Kind::Set)? = Value::Set(elements);
        }
        for (place, (_, _, text)) in registers {
            let register = at(&mut value, kind, place, Kind::Register)?;
            *register = Value::Register(text.to_owned());
        }
        for (place, counter) in &view.counters {
            if let Some(total) = counter.value() {
                *at(&mut value, kind, place, Kind::Counter)? = Value::Counter(total);
            }
        }
        Ok(value)
    }

    /// An empty value of this kind.
    fn empty(kind: Kind) -> Self {
        match kind {
            Kind::Counter => Value::Counter(0),
            Kind::Set => Value::Set(BTreeSet::new()),
            Kind::Map => Value::Map(BTreeMap::new()),
            Kind::Flag => Value::Flag,
            Kind::Register => Value::Register(String::new()),
            Kind::Redis => unreachable!("its record has no items of typed values"),
        }
    }

    /// The kind of the value.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Value::Counter(_) => Kind::Counter,
            Value::Set(_) => Kind::Set,
            Value::Map(_) => Kind::Map,
            Value::Flag => Kind::Flag,
            Value::Register(_) => Kind::Register,
            Value::Redis(_) => Kind::Redis,
        }
    }

    /// Encodes the value, for the answer to a client.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_u8(self.kind().code());
        self.put(&mut out);
        out.freeze()
    }

    /// Decodes the output of [`Value::encode`].
    ///
    /// # Errors
    /// If the bytes are not the output of [`Value::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.byte()? {
            FORMAT => {}
            format => return Err(DecodeError::Format(format)),
        }
        let kind = Kind::of_code(reader.byte()?);
        let kind = kind.ok_or(DecodeError::NotCanonical("a value of unknown kind"))?;
        let value = Value::read(&mut reader, kind, 0)?;
        match reader.is_empty() {
            true => Ok(value),
            false => Err(DecodeError::NotCanonical("bytes are left over")),
        }
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Value::Counter(total) => put_wide(out, *total),
            Value::Set(elements) => {
                put_varint(out, elements.len() as u64);
                elements.iter().for_each(|element| put_text(out, element));
            }
            Value::Map(fields) => {
                put_varint(out, fields.len() as u64);
                for (field, value) in fields {
                    put_field(out, field);
                    value.put(out);
                }
            }
            Value::Flag => {}
            Value::Register(text) => put_text(out, text),
            Value::Redis(value) => value.encode(out),
        }
    }

    fn read(reader: &mut Reader<'_>, kind: Kind, depth: usize) -> Result<Self, DecodeError> {
        const DISORDER: DecodeError = DecodeError::NotCanonical("elements or fields out of order");
        Ok(match kind {
            Kind::Counter => Value::Counter(wide(reader)?),
            Kind::Set => {
                let mut elements = BTreeSet::new();
                for _ in 0..reader.count(1)? {
                    let element = text(reader)?;
                    if elements
                        .last()
                        .is_some_and(|last: &String| last.as_str() >= element)
                    {
                        return Err(DISORDER);
                    }
                    elements.insert(element.to_owned());
                }
                Value::Set(elements)
            }
            Kind::Map if depth > DEPTH_MAX => {
                return Err(DecodeError::NotCanonical("maps too deep in one another"));
            }
            Kind::Map => {
                let mut fields = BTreeMap::new();
                for _ in 0..reader.count(3)? {
                    let field = read_field(reader)?;
                    if fields
                        .last_key_value()
                        .is_some_and(|(last, _)| *last >= field)
                    {
                        return Err(DISORDER);
                    }
                    let value = Value::read(reader, field.kind(), depth + 1)?;
                    fields.insert(field, value);
                }
                Value::Map(fields)
            }
            Kind::Flag => Value::Flag,
            Kind::Register => Value::Register(text(reader)?.to_owned()),
            Kind::Redis => Value::Redis(RedisValue::decode(rest(reader)?).map_err(malformed)?),
        })
    }
}

/// Returns the value at a place in the value of a bucket. Creates it if it does not exist.
fn at<'v>(
    value: &'v mut Option<Value>,
    bucket: Kind,
    place: &[u8],
    wanted: Kind,
) -> Result<&'v mut Value, DecodeError> {
    let fields = fields(place)?;
    if fields.last().map_or(bucket, |(kind, _)| *kind) != wanted {
        return Err(DecodeError::NotCanonical("a value of another kind"));
    }
    let mut at = value.get_or_insert_with(|| Value::empty(bucket));
    for (kind, name) in fields {
        let Value::Map(within) = at else {
            return Err(DecodeError::NotCanonical(
                "a field of a value that is not a map",
            ));
        };
        let field = Field::new(name, kind)
            .map_err(|_| DecodeError::NotCanonical("a field's name is too long"))?;
        at = within.entry(field).or_insert_with(|| Value::empty(kind));
    }
    Ok(at)
}

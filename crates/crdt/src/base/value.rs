//! The materialized value of a CRDT, without its metadata: the result of a read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Reader, put_varint};
use quorate_redis::RedisValue;

use crate::base::field::{Field, Kind};
use crate::base::operation::{DEPTH_MAX, put_field, read_field};
use crate::base::wire::{
    convert_redis_error, decode_versioned, encode_versioned, put_i128, put_text, read_i128,
    read_remaining, read_text,
};

/// The format version of [`Value::encode`].
const FORMAT: u8 = 1;

/// The type tag of a Redis value, used in place of a [`Kind`] code.
const REDIS: u8 = 6;

/// The value of a CRDT.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// The exact value of a counter. Coordinators keep it within 64 bits, but concurrent increments
    /// may exceed that range.
    Counter(i128),
    /// The elements of a set, at least one.
    Set(BTreeSet<String>),
    /// The fields of a map, at least one.
    Map(BTreeMap<Field, Value>),
    /// An enabled flag.
    Flag,
    /// The string in a register.
    Register(String),
    /// A Redis value.
    Redis(RedisValue),
}

impl Value {
    /// Returns the value's kind. `None` for a Redis value, which cannot be a map field.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        Some(match self {
            Value::Counter(_) => Kind::Counter,
            Value::Set(_) => Kind::Set,
            Value::Map(_) => Kind::Map,
            Value::Flag => Kind::Flag,
            Value::Register(_) => Kind::Register,
            Value::Redis(_) => return None,
        })
    }

    /// The name of the value's kind, as users write it.
    #[must_use]
    pub fn kind_name(&self) -> &'static str {
        self.kind().map_or("redis", Kind::name)
    }

    /// Encodes the value, for the response to a client.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_versioned(FORMAT, |out| {
            out.put_u8(self.kind().map_or(REDIS, Kind::code));
            self.put(out);
        })
    }

    /// Decodes the output of [`Value::encode`].
    ///
    /// # Errors
    /// If the bytes are not the output of [`Value::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_versioned(FORMAT, bytes, |reader| {
            let code = reader.byte()?;
            match Kind::from_code(code) {
                Some(kind) => Value::read(reader, kind, 0),
                None if code == REDIS => {
                    let value = RedisValue::decode(read_remaining(reader)?);
                    value.map(Value::Redis).map_err(convert_redis_error)
                }
                None => Err(DecodeError::NotCanonical("unknown value kind")),
            }
        })
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Value::Counter(total) => put_i128(out, *total),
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
            Kind::Counter => Value::Counter(read_i128(reader)?),
            Kind::Set => {
                // Collect first, because a B-tree is built much faster from a sorted sequence.
                let mut elements: Vec<&str> = Vec::new();
                for _ in 0..reader.count(1)? {
                    let element = read_text(reader)?;
                    if elements.last().is_some_and(|last| *last >= element) {
                        return Err(DISORDER);
                    }
                    elements.push(element);
                }
                Value::Set(elements.into_iter().map(str::to_owned).collect())
            }
            Kind::Map if depth > DEPTH_MAX => {
                return Err(DecodeError::NotCanonical("map nesting too deep"));
            }
            Kind::Map => {
                let mut fields: Vec<(Field, Value)> = Vec::new();
                for _ in 0..reader.count(3)? {
                    let field = read_field(reader)?;
                    if fields.last().is_some_and(|(last, _)| *last >= field) {
                        return Err(DISORDER);
                    }
                    let value = Value::read(reader, field.kind(), depth + 1)?;
                    fields.push((field, value));
                }
                Value::Map(fields.into_iter().collect())
            }
            Kind::Flag => Value::Flag,
            Kind::Register => Value::Register(read_text(reader)?.to_owned()),
        })
    }
}

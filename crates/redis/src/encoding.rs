//! The binary internode encoding of commands, values and replies. Lengths take four bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{Error, KeyCommand, RedisValue, Reply, Score};

/// Malformed input, with a description of the problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub &'static str);

impl From<bytes::TryGetError> for DecodeError {
    fn from(_: bytes::TryGetError) -> DecodeError {
        TRUNCATED
    }
}

const TRUNCATED: DecodeError = DecodeError("unexpected end of input");

/// The maximum nesting depth of replies. The deepest real reply is a scan's: an array in an array.
const DEPTH_MAX: usize = 4;

/// The last byte of a command that belongs to a transaction.
const IN_TRANSACTION: u8 = b'T';

// The type tags of encoded values.
const STRING: u8 = 1;
const HASH: u8 = 2;
const SET: u8 = 3;
const SORTED_SET: u8 = 4;
const LIST: u8 = 5;

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u32(u32::try_from(count).expect("requests are smaller than 4 GiB"));
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// Reads an item count or a byte length. Each item takes at least one byte, which bounds the count.
fn take_count(rest: &mut Bytes) -> Result<usize, DecodeError> {
    let count = rest.try_get_u32()? as usize;
    (count <= rest.len()).then_some(count).ok_or(TRUNCATED)
}

fn take_bytes(rest: &mut Bytes) -> Result<Bytes, DecodeError> {
    let len = take_count(rest)?;
    Ok(rest.split_to(len))
}

fn take_text(rest: &mut Bytes) -> Result<String, DecodeError> {
    Ok(String::from_utf8_lossy(&take_bytes(rest)?).into_owned())
}

fn take_score(rest: &mut Bytes) -> Result<Score, DecodeError> {
    Score::new(rest.try_get_f64()?).ok_or(DecodeError("score is NaN"))
}

/// Returns `decoded` if the input was fully consumed.
fn reject_trailing_bytes<T>(decoded: T, rest: &Bytes) -> Result<T, DecodeError> {
    if rest.is_empty() {
        Ok(decoded)
    } else {
        Err(DecodeError("trailing bytes"))
    }
}

impl KeyCommand {
    /// Appends the encoded command.
    pub fn encode(&self, out: &mut BytesMut) {
        out.reserve(self.encoded_len());
        put_bytes(out, self.command().name.as_bytes());
        put_count(out, self.arguments().len());
        for argument in self.arguments() {
            put_bytes(out, argument);
        }
        if self.command().is_random {
            out.put_u64(self.seed());
        }
        if self.is_in_transaction() {
            out.put_u8(IN_TRANSACTION);
        }
    }

    /// The size of the encoded command, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let arguments = self.arguments().iter().map(|argument| 4 + argument.len());
        let seed = if self.command().is_random { 8 } else { 0 };
        let flag = usize::from(self.is_in_transaction());
        8 + seed + flag + self.command().name.len() + arguments.sum::<usize>()
    }

    /// Decodes the output of [`KeyCommand::encode`]. The command shares the memory of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid single-key command, or have more than `arguments_max`
    /// arguments.
    pub fn decode(mut bytes: Bytes, arguments_max: usize) -> Result<KeyCommand, DecodeError> {
        let name = take_bytes(&mut bytes)?;
        let count = take_count(&mut bytes)?;
        if count > arguments_max {
            return Err(DecodeError("too many arguments"));
        }
        let arguments = (0..count)
            .map(|_| take_bytes(&mut bytes))
            .collect::<Result<_, _>>()?;
        let mut command =
            KeyCommand::new(&name, arguments).ok_or(DecodeError("unknown command"))?;
        if command.command().is_random {
            command = command.with_seed(bytes.try_get_u64()?);
        }
        match bytes[..] {
            [IN_TRANSACTION] => Ok(command.in_transaction(true)),
            _ => reject_trailing_bytes(command, &bytes),
        }
    }
}

impl RedisValue {
    /// Appends the encoded value. It must come last, because a string has no length prefix.
    pub fn encode(&self, out: &mut BytesMut) {
        out.reserve(self.bytes() + 8 * self.items() + 5);
        match self {
            RedisValue::String(text) => {
                out.put_u8(STRING);
                out.put_slice(text);
            }
            RedisValue::Hash(fields) => {
                out.put_u8(HASH);
                put_count(out, fields.len());
                for (field, text) in fields {
                    put_bytes(out, field);
                    put_bytes(out, text);
                }
            }
            RedisValue::Set(elements) => {
                out.put_u8(SET);
                put_count(out, elements.len());
                elements.iter().for_each(|element| put_bytes(out, element));
            }
            RedisValue::SortedSet(members) => {
                out.put_u8(SORTED_SET);
                put_count(out, members.len());
                for (member, score) in members {
                    put_bytes(out, member);
                    out.put_f64(score.get());
                }
            }
            RedisValue::List(elements) => {
                out.put_u8(LIST);
                put_count(out, elements.len());
                elements.iter().for_each(|element| put_bytes(out, element));
            }
        }
    }

    /// Reads the item count from an encoded value's header. A string counts as one item.
    pub(crate) fn encoded_item_count(mut bytes: Bytes) -> Result<usize, DecodeError> {
        match bytes.try_get_u8()? {
            STRING => Ok(1),
            _ => take_count(&mut bytes),
        }
    }

    /// Decodes the output of [`RedisValue::encode`]. The value shares the memory of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid encoded value.
    pub fn decode(mut bytes: Bytes) -> Result<RedisValue, DecodeError> {
        let rest = &mut bytes;
        let value = match rest.try_get_u8()? {
            STRING => return Ok(RedisValue::String(bytes)),
            HASH => {
                let count = take_count(rest)?;
                let fields = (0..count).map(|_| Ok((take_bytes(rest)?, take_bytes(rest)?)));
                RedisValue::Hash(fields.collect::<Result<BTreeMap<_, _>, DecodeError>>()?)
            }
            SET => {
                let elements = (0..take_count(rest)?).map(|_| take_bytes(rest));
                RedisValue::Set(elements.collect::<Result<BTreeSet<_>, _>>()?)
            }
            SORTED_SET => {
                let count = take_count(rest)?;
                let members = (0..count).map(|_| Ok((take_bytes(rest)?, take_score(rest)?)));
                RedisValue::SortedSet(members.collect::<Result<_, DecodeError>>()?)
            }
            LIST => {
                let elements = (0..take_count(rest)?).map(|_| take_bytes(rest));
                RedisValue::List(elements.collect::<Result<_, _>>()?)
            }
            _ => return Err(DecodeError("unknown value type")),
        };
        match value.items() {
            0 => Err(DecodeError("empty collection")),
            _ => reject_trailing_bytes(value, rest),
        }
    }
}

impl Reply {
    /// Encodes the replies to several commands. Error variants that value commands never return are
    /// encoded as text only.
    #[must_use]
    pub fn encode(replies: &[Reply]) -> Bytes {
        let mut out = BytesMut::new();
        put_replies(&mut out, replies);
        out.freeze()
    }

    /// Decodes the output of [`Reply::encode`]. The replies share the memory of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid list of replies.
    pub fn decode(bytes: &Bytes) -> Result<Vec<Reply>, DecodeError> {
        let rest = &mut bytes.clone();
        reject_trailing_bytes(take_replies(rest, 0)?, rest)
    }
}

fn put_replies(out: &mut BytesMut, replies: &[Reply]) {
    put_count(out, replies.len());
    replies.iter().for_each(|reply| put_reply(out, reply));
}

fn put_tagged_bytes(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    out.put_u8(tag);
    put_bytes(out, bytes);
}

fn put_tagged_replies(out: &mut BytesMut, tag: u8, replies: &[Reply]) {
    out.put_u8(tag);
    put_replies(out, replies);
}

/// Encodes a reply, tagged with its RESP3 type byte. Specific errors and types that RESP3 lacks use
/// letters.
fn put_reply(out: &mut BytesMut, reply: &Reply) {
    match reply {
        Reply::Nil => out.put_u8(b'_'),
        Reply::NilArray => out.put_u8(b'N'),
        Reply::Bool(is_set) => out.put_slice(&[b'#', u8::from(*is_set)]),
        Reply::Int(number) => {
            out.put_u8(b':');
            out.put_i64(*number);
        }
        Reply::Double(number) => {
            out.put_u8(b',');
            out.put_f64(*number);
        }
        Reply::Simple(simple) => put_tagged_bytes(out, b'+', simple.as_bytes()),
        Reply::Bulk(bytes) => put_tagged_bytes(out, b'$', bytes),
        Reply::Array(items) => put_tagged_replies(out, b'*', items),
        Reply::Map(items) => put_tagged_replies(out, b'%', items),
        Reply::Pairs(items) => put_tagged_replies(out, b'P', items),
        Reply::Set(items) => put_tagged_replies(out, b'~', items),
        Reply::Error(Error::WrongType) => out.put_u8(b'W'),
        Reply::Error(Error::OverBudget) => out.put_u8(b'B'),
        Reply::Error(Error::Invalid(message)) => put_tagged_bytes(out, b'I', message.as_bytes()),
        Reply::Error(Error::TooLarge(message)) => put_tagged_bytes(out, b'L', message.as_bytes()),
        Reply::Error(other) => put_tagged_bytes(out, b'-', other.to_string().as_bytes()),
    }
}

fn take_replies(rest: &mut Bytes, depth: usize) -> Result<Vec<Reply>, DecodeError> {
    if depth > DEPTH_MAX {
        return Err(DecodeError("replies nested too deeply"));
    }
    let replies = (0..take_count(rest)?).map(|_| take_reply(rest, depth));
    replies.collect()
}

fn take_reply(rest: &mut Bytes, depth: usize) -> Result<Reply, DecodeError> {
    Ok(match rest.try_get_u8()? {
        b'_' => Reply::Nil,
        b'N' => Reply::NilArray,
        b'#' => Reply::Bool(rest.try_get_u8()? != 0),
        b':' => Reply::Int(rest.try_get_i64()?),
        b',' => Reply::Double(rest.try_get_f64()?),
        b'+' => Reply::Simple(take_text(rest)?),
        b'$' => Reply::Bulk(take_bytes(rest)?),
        b'*' => Reply::Array(take_replies(rest, depth + 1)?),
        b'%' => Reply::Map(take_replies(rest, depth + 1)?),
        b'P' => Reply::Pairs(take_replies(rest, depth + 1)?),
        b'~' => Reply::Set(take_replies(rest, depth + 1)?),
        b'W' => Reply::Error(Error::WrongType),
        b'B' => Reply::Error(Error::OverBudget),
        b'I' => Reply::Error(Error::Invalid(take_text(rest)?.into())),
        b'L' => Reply::Error(Error::TooLarge(take_text(rest)?.into())),
        b'-' => Reply::Error(Error::from_text(take_text(rest)?)),
        _ => return Err(DecodeError("unknown reply type")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_value(value: &RedisValue) -> Bytes {
        let mut out = BytesMut::new();
        value.encode(&mut out);
        out.freeze()
    }

    #[test]
    fn values_round_trip() {
        let bytes = Bytes::from_static;
        for value in [
            RedisValue::String(Bytes::new()),
            RedisValue::String(bytes(b"\xff\0")),
            RedisValue::Hash(BTreeMap::from([(bytes(b"f"), bytes(b""))])),
            RedisValue::Set(BTreeSet::from([bytes(b"b"), bytes(b"a")])),
            RedisValue::SortedSet([(bytes(b"m"), Score::parse(b"-inf").unwrap())].into()),
            RedisValue::List([bytes(b"b"), bytes(b""), bytes(b"b")].into()),
        ] {
            assert_eq!(RedisValue::decode(encode_value(&value)), Ok(value));
        }
        assert!(RedisValue::decode(encode_value(&RedisValue::Set(BTreeSet::new()))).is_err());
    }

    #[test]
    fn commands_round_trip() {
        let command = KeyCommand::parse("HSET f v").unwrap();
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(out.len(), command.encoded_len());
        assert!(KeyCommand::decode(out.clone().freeze(), 1).is_err());
        assert_eq!(KeyCommand::decode(out.freeze(), 2), Ok(command));
    }

    #[test]
    fn replies_round_trip() {
        let errors = [
            Error::SYNTAX,
            Error::WrongType,
            Error::OverBudget,
            Error::TooLarge("no".into()),
            Error::from_text("MY words".to_owned()),
        ];
        let replies = vec![
            Reply::Nil,
            Reply::NilArray,
            Reply::Pairs(vec![Reply::bulk("m"), Reply::Double(1.0)]),
            Reply::ok(),
            Reply::Int(-7),
            Reply::Double(0.5),
            Reply::Bool(true),
            Reply::bulk("a\r\n\0"),
            Reply::Array(vec![Reply::Map(vec![Reply::bulk("f"), Reply::Nil])]),
            Reply::Set(errors.map(Reply::Error).into()),
        ];
        assert_eq!(Reply::decode(&Reply::encode(&replies)), Ok(replies));
    }

    #[test]
    fn replies_nested_too_deep_are_rejected() {
        let deep = (0..10).fold(Reply::Nil, |deep, _| Reply::Array(vec![deep]));
        assert!(Reply::decode(&Reply::encode(&[deep])).is_err());
    }
}

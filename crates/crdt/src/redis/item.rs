//! The storage format of a Redis value: one *item* for each field, element, counter shard or delete
//! marker.
//!
//! Each item belongs to an *epoch* of its key. The epoch number is stored in the sibling's expiry,
//! as the value's incarnation id ([`ExpiryTime::numbered`]), so all items of an epoch share one
//! expiry time. The payload consists of a format byte, a type byte, the *low-water mark*, and the
//! content.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, ExpiryTime, Reader, Sibling, put_varint};
use quorate_redis::{Decimal, Score};

use super::epoch::began_ms;
use crate::base::timestamp::Timestamp;
use crate::base::totals::metadata_bytes;
use crate::base::wire::{
    SMALL_ENCODING_BYTES, put_dot, put_i64, put_i128, read_dot, read_i64, read_i128,
};

/// The format byte that begins each Redis payload. The items of counters, sets and maps have format
/// 1.
pub(crate) const FORMAT: u8 = 2;

/// The item type of an expired item whose data was deleted. It sorts before all other types, so
/// that merging with the complete item restores the data.
const NO_DATA: u8 = 0;
const DELETE_MARKER: u8 = 1;
const STRING: u8 = 2;
const FIELD: u8 = 3;
const NO_FIELD: u8 = 4;
const ELEMENT: u8 = 5;
const TOTAL: u8 = 6;
const TOTAL_WITH_FRACTION: u8 = 7;
const MEMBER: u8 = 8;
const NO_MEMBER: u8 = 9;
const TOTAL_OF_SCORE: u8 = 10;
const LIST_ELEMENT: u8 = 11;
const RESET: u8 = 12;
const SNAPSHOT: u8 = 13;

/// An item, with the epoch to which it belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Item<'a> {
    pub(super) epoch: u64,
    /// All epochs of the key below this one had been deleted when the item was written. 0 if the
    /// writer knew of no deletion.
    pub(super) low_water_mark: u64,
    /// The value's expiry time as known to the writer, in milliseconds since the Unix epoch. It
    /// applies if the item arrives after its epoch's expiry entry has been deleted.
    pub(super) end_ms: Option<u64>,
    pub(super) content: RedisItemPayload<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RedisItemPayload<'a> {
    /// A marker without content, for example after a `DEL`. It only records which epochs were
    /// deleted.
    DeleteMarker,
    /// The remnant of an expired item whose data was deleted.
    NoData,
    /// The value of a string.
    String(&'a [u8]),
    /// A hash field with its value, or a sorted set member with its encoded score. The value is
    /// `None` if a field that had increments was removed.
    Field(Timestamp, FieldName<'a>, Option<&'a [u8]>),
    /// An element of a set.
    Element(&'a [u8]),
    /// An element of a list, with its position.
    ListElement(i64, &'a [u8]),
    /// One actor's total increment to a number.
    Total(IncrementTotal<'a>),
    /// The removal of another actor's total.
    Reset(Reset<'a>),
    /// A [snapshot](crate::base::baselines) of the total that another actor stored under this dot.
    /// It has the epoch and the times of the original, and so ends with it.
    Snapshot(Dot, IncrementTotal<'a>),
}

impl<'a> RedisItemPayload<'a> {
    /// Returns the content of a snapshot's original, or else this content.
    pub(super) fn original(self) -> Self {
        match self {
            RedisItemPayload::Snapshot(_, total) => RedisItemPayload::Total(total),
            content => content,
        }
    }

    /// The field or member to which an item belongs.
    pub(super) fn field(&self) -> Option<FieldName<'a>> {
        match self {
            RedisItemPayload::Field(_, name, _) => Some(*name),
            RedisItemPayload::Total(added) | RedisItemPayload::Snapshot(_, added) => added.field,
            RedisItemPayload::Reset(reset) => reset.total.field,
            _ => None,
        }
    }

    /// Returns the time at which the item's field was assigned, or the default for other items.
    pub(super) fn timestamp(&self) -> Timestamp {
        match self {
            RedisItemPayload::Field(timestamp, ..) => *timestamp,
            RedisItemPayload::Total(added) => added.base,
            _ => Timestamp::default(),
        }
    }

    /// The size of the name and the value that a client has given, in bytes.
    fn data_bytes(&self) -> usize {
        let value_bytes = match self {
            RedisItemPayload::String(value)
            | RedisItemPayload::Element(value)
            | RedisItemPayload::ListElement(_, value)
            | RedisItemPayload::Field(_, _, Some(value)) => value.len(),
            _ => 0,
        };
        value_bytes + self.field().map_or(0, |name| name.bytes.len())
    }

    /// Whether the item has content, which delete markers and removed fields lack.
    pub(super) fn is_data(&self) -> bool {
        self.type_name().is_some()
    }

    /// The type of the value to which the item belongs, as `TYPE` names it. `None` if the item has
    /// no content.
    pub(super) fn type_name(&self) -> Option<&'static str> {
        match (self, self.field()) {
            (
                RedisItemPayload::DeleteMarker
                | RedisItemPayload::NoData
                | RedisItemPayload::Field(_, _, None)
                | RedisItemPayload::Reset(_)
                | RedisItemPayload::Snapshot(..),
                _,
            ) => None,
            (RedisItemPayload::Element(_), _) => Some("set"),
            (RedisItemPayload::ListElement(..), _) => Some("list"),
            (_, Some(name)) if name.is_member => Some("zset"),
            (_, Some(_)) => Some("hash"),
            (_, None) => Some("string"),
        }
    }
}

/// A removed version of a total. If its actor has continued the total, only the rest counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Reset<'a> {
    /// The dot under which the removed version was stored.
    pub(super) dot: Dot,
    pub(super) total: IncrementTotal<'a>,
    /// When that version was written, in milliseconds since the Unix epoch.
    pub(super) written_ms: u64,
    /// When it was removed, in milliseconds since the Unix epoch.
    pub(super) removed_ms: u64,
    /// Whether a command has removed the total, which also ends the unseen versions that were
    /// written before. Otherwise, the write has only cleaned up a version that had already ended.
    pub(super) is_by_command: bool,
}

/// The name of a hash field or a sorted set member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FieldName<'a> {
    pub(super) is_member: bool,
    pub(super) bytes: &'a [u8],
}

/// One actor's [counter shard](crate::base::totals), and the number to which it applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct IncrementTotal<'a> {
    /// The incremented hash field or sorted set member. `None` if the number is a string value.
    pub(super) field: Option<FieldName<'a>>,
    /// The timestamp of the assignment that the actor incremented. A later assignment supersedes
    /// the total.
    pub(super) base: Timestamp,
    /// The dot counter of the total's first increment.
    pub(super) began: u64,
    pub(super) amount: IncrementValue,
}

impl IncrementTotal<'_> {
    /// Returns the dot of the total's first increment, which identifies the total. `dot` is the dot
    /// under which this version is stored.
    pub(super) fn first_dot(&self, dot: Dot) -> Dot {
        Dot {
            counter: self.began,
            ..dot
        }
    }
}

/// The sum of the increments in a total.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IncrementValue {
    /// The sum for a string or a hash field.
    Decimal(Decimal),
    /// The sum for a sorted set member. `result` is the score that the last increment returned,
    /// which rounding may make differ from the assigned score plus `sum`. `seen` is the fingerprint
    /// of the member's items after that increment.
    Score {
        sum: Score,
        result: Score,
        seen: u64,
    },
}

/// Encodes a member's score.
pub(super) fn encode_score(score: Score) -> [u8; 8] {
    score.get().to_be_bytes()
}

/// Decodes the output of [`encode_score`].
pub(super) fn decode_score(text: &[u8]) -> Option<Score> {
    Score::new(f64::from_be_bytes(text.try_into().ok()?))
}

fn read_score(reader: &mut Reader<'_>) -> Result<Score, DecodeError> {
    decode_score(reader.bytes(8)?).ok_or(NO_SCORE)
}

impl IncrementValue {
    /// Adds a later increment to this total.
    pub(super) fn plus(self, mut later: IncrementValue) -> IncrementValue {
        match (self, &mut later) {
            (IncrementValue::Decimal(before), IncrementValue::Decimal(sum)) => {
                *sum = before.plus(*sum)
            }
            (IncrementValue::Score { sum: before, .. }, IncrementValue::Score { sum, .. }) => {
                *sum = before.plus(*sum)
            }
            _ => {}
        }
        later
    }

    /// Returns the increments since an `earlier` version of this total.
    pub(super) fn minus(mut self, earlier: IncrementValue) -> IncrementValue {
        match (&mut self, earlier) {
            (IncrementValue::Decimal(sum), IncrementValue::Decimal(before)) => {
                sum.0 = sum.0.wrapping_sub(before.0)
            }
            (
                IncrementValue::Score { sum, seen, .. },
                IncrementValue::Score { sum: before, .. },
            ) => {
                *sum = Score::new(sum.get() - before.get()).unwrap_or_default();
                // The stored result includes the earlier increments, so it must not be used.
                *seen = 0;
            }
            _ => {}
        }
        self
    }

    /// Returns the item's type byte. Integers have a separate type, which saves 8 bytes.
    fn item_type(self) -> u8 {
        match self {
            IncrementValue::Decimal(sum) if sum.0 % Decimal::ONE == 0 => TOTAL,
            IncrementValue::Decimal(_) => TOTAL_WITH_FRACTION,
            IncrementValue::Score { .. } => TOTAL_OF_SCORE,
        }
    }

    fn put(self, out: &mut BytesMut) {
        match self {
            IncrementValue::Decimal(sum) if self.item_type() == TOTAL => {
                put_i128(out, sum.0 / Decimal::ONE)
            }
            IncrementValue::Decimal(sum) => put_i128(out, sum.0),
            IncrementValue::Score { sum, result, seen } => {
                out.put_slice(&encode_score(sum));
                out.put_slice(&encode_score(result));
                put_varint(out, seen);
            }
        }
    }

    fn read(item_type: u8, reader: &mut Reader<'_>) -> Result<IncrementValue, DecodeError> {
        Ok(match item_type {
            TOTAL => {
                IncrementValue::Decimal(Decimal(read_i128(reader)?.wrapping_mul(Decimal::ONE)))
            }
            TOTAL_WITH_FRACTION => IncrementValue::Decimal(Decimal(read_i128(reader)?)),
            _ => IncrementValue::Score {
                sum: read_score(reader)?,
                result: read_score(reader)?,
                seen: reader.varint()?,
            },
        })
    }
}

/// Whether a payload is an item of a `redis` value.
#[must_use]
pub fn is_item(payload: &[u8]) -> bool {
    payload.first() == Some(&FORMAT)
}

/// Whether a payload is the remnant of an expired item whose data was deleted.
#[must_use]
pub fn has_no_data(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT, NO_DATA, ..])
}

/// Whether a payload is a delete marker, a snapshot, or marks a removed field, member or total.
pub(crate) fn is_removal(payload: &[u8]) -> bool {
    matches!(
        payload,
        [
            FORMAT,
            DELETE_MARKER | NO_FIELD | NO_MEMBER | RESET | SNAPSHOT,
            ..
        ]
    )
}

/// Whether a payload is a counter total, or the reset of one.
pub(super) fn counts_toward_totals(payload: &[u8]) -> bool {
    matches!(
        payload,
        [
            FORMAT,
            TOTAL | TOTAL_WITH_FRACTION | TOTAL_OF_SCORE | RESET,
            ..
        ]
    )
}

/// Returns the header length of a string's payload. `None` for all other items.
pub(super) fn string_header_bytes(payload: &[u8]) -> Option<usize> {
    let mut reader = Reader::new(payload.strip_prefix(&[FORMAT, STRING])?);
    let _low_water_mark = reader.varint().ok()?;
    let _lifetime = reader.varint().ok()?;
    Some(payload.len() - reader.remaining())
}

/// Returns the approximate stored size of the totals and resets among these items, in bytes.
pub(super) fn totals_bytes<'a>(items: impl IntoIterator<Item = &'a Sibling>) -> usize {
    items
        .into_iter()
        .filter(|item| counts_toward_totals(&item.payload))
        .map(metadata_bytes)
        .sum()
}

impl<'a> Item<'a> {
    pub(super) fn payload(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(SMALL_ENCODING_BYTES + self.content.data_bytes());
        out.put_u8(FORMAT);
        out.put_u8(match self.content {
            RedisItemPayload::DeleteMarker => DELETE_MARKER,
            RedisItemPayload::NoData => NO_DATA,
            RedisItemPayload::String(_) => STRING,
            RedisItemPayload::Field(_, name, Some(_)) if name.is_member => MEMBER,
            RedisItemPayload::Field(_, name, None) if name.is_member => NO_MEMBER,
            RedisItemPayload::Field(_, _, Some(_)) => FIELD,
            RedisItemPayload::Field(_, _, None) => NO_FIELD,
            RedisItemPayload::Element(_) => ELEMENT,
            RedisItemPayload::ListElement(..) => LIST_ELEMENT,
            RedisItemPayload::Total(added) => added.amount.item_type(),
            RedisItemPayload::Reset(_) => RESET,
            RedisItemPayload::Snapshot(..) => SNAPSHOT,
        });
        // Most low-water marks are 0 or the epoch itself, and take one byte.
        put_varint(
            &mut out,
            match self.low_water_mark {
                0 => 0,
                low_water_mark => self.epoch - low_water_mark + 1,
            },
        );
        let lifetime = self
            .end_ms
            .map_or(0, |end_ms| end_ms.saturating_sub(began_ms(self.epoch)) + 1);
        put_varint(&mut out, lifetime);
        match self.content {
            RedisItemPayload::DeleteMarker | RedisItemPayload::NoData => {}
            RedisItemPayload::String(bytes) | RedisItemPayload::Element(bytes) => {
                out.put_slice(bytes)
            }
            RedisItemPayload::Field(timestamp, name, text) => {
                self.put_timestamp(&mut out, timestamp);
                put_varint(&mut out, name.bytes.len() as u64);
                out.put_slice(name.bytes);
                out.put_slice(text.unwrap_or_default());
            }
            RedisItemPayload::ListElement(position, element) => {
                put_i64(&mut out, position);
                out.put_slice(element);
            }
            RedisItemPayload::Total(added) => self.put_total(&mut out, added),
            RedisItemPayload::Reset(reset) => {
                put_dot(&mut out, reset.dot);
                put_varint(&mut out, reset.written_ms);
                put_varint(&mut out, reset.removed_ms);
                out.put_u8(reset.is_by_command.into());
                out.put_u8(reset.total.amount.item_type());
                self.put_total(&mut out, reset.total);
            }
            RedisItemPayload::Snapshot(dot, total) => {
                put_dot(&mut out, dot);
                out.put_u8(total.amount.item_type());
                self.put_total(&mut out, total);
            }
        }
        out.freeze()
    }

    fn put_total(&self, out: &mut BytesMut, total: IncrementTotal<'_>) {
        let field = total.field.map(|name| name.bytes);
        put_varint(out, field.map_or(0, |name| name.len() as u64 + 1));
        out.put_slice(field.unwrap_or_default());
        self.put_timestamp(out, total.base);
        put_varint(out, total.began);
        total.amount.put(out);
    }

    /// Encodes a timestamp relative to the epoch's start, because the two are usually close.
    fn put_timestamp(&self, out: &mut BytesMut, timestamp: Timestamp) {
        put_i64(out, timestamp.ms.wrapping_sub(began_ms(self.epoch)) as i64);
        put_varint(out, timestamp.tick);
    }

    pub(super) fn decode(sibling: &'a Sibling) -> Result<Self, DecodeError> {
        let epoch = decode_epoch(sibling)?;
        let mut reader = Reader::new(&sibling.payload);
        match reader.byte()? {
            FORMAT => {}
            format => return Err(DecodeError::Format(format)),
        }
        let item_type = reader.byte()?;
        let low_water_mark = match reader.varint()? {
            0 => 0,
            distance => (epoch + 1).checked_sub(distance).ok_or(MALFORMED)?,
        };
        let end_ms = match reader.varint()? {
            0 => None,
            lifetime => Some(began_ms(epoch).saturating_add(lifetime - 1)),
        };
        let read_rest = |reader: &mut Reader<'a>| reader.bytes(reader.remaining() as u64);
        let content = match item_type {
            DELETE_MARKER => RedisItemPayload::DeleteMarker,
            NO_DATA => RedisItemPayload::NoData,
            STRING => RedisItemPayload::String(read_rest(&mut reader)?),
            FIELD | NO_FIELD | MEMBER | NO_MEMBER => {
                let timestamp = read_timestamp(epoch, &mut reader)?;
                let len = reader.varint()?;
                let name = FieldName {
                    is_member: matches!(item_type, MEMBER | NO_MEMBER),
                    bytes: reader.bytes(len)?,
                };
                let text = match item_type {
                    FIELD | MEMBER => Some(read_rest(&mut reader)?),
                    _ => None,
                };
                if item_type == MEMBER && text.and_then(decode_score).is_none() {
                    return Err(NO_SCORE);
                }
                RedisItemPayload::Field(timestamp, name, text)
            }
            ELEMENT => RedisItemPayload::Element(read_rest(&mut reader)?),
            LIST_ELEMENT => {
                RedisItemPayload::ListElement(read_i64(&mut reader)?, read_rest(&mut reader)?)
            }
            RESET => RedisItemPayload::Reset(Reset {
                dot: read_dot(&mut reader)?,
                written_ms: reader.varint()?,
                removed_ms: reader.varint()?,
                is_by_command: reader.byte()? > 0,
                total: read_total(epoch, reader.byte()?, &mut reader)?,
            }),
            SNAPSHOT => RedisItemPayload::Snapshot(
                read_dot(&mut reader)?,
                read_total(epoch, reader.byte()?, &mut reader)?,
            ),
            _ => RedisItemPayload::Total(read_total(epoch, item_type, &mut reader)?),
        };
        if reader.is_empty() {
            Ok(Item {
                epoch,
                low_water_mark,
                end_ms,
                content,
            })
        } else {
            Err(DecodeError::NotCanonical("trailing bytes"))
        }
    }
}

fn read_timestamp(epoch: u64, reader: &mut Reader<'_>) -> Result<Timestamp, DecodeError> {
    let ms = began_ms(epoch).wrapping_add(read_i64(reader)? as u64);
    let tick = reader.varint()?;
    Ok(Timestamp { ms, tick })
}

fn read_total<'a>(
    epoch: u64,
    item_type: u8,
    reader: &mut Reader<'a>,
) -> Result<IncrementTotal<'a>, DecodeError> {
    if !matches!(item_type, TOTAL | TOTAL_WITH_FRACTION | TOTAL_OF_SCORE) {
        return Err(DecodeError::NotCanonical("unknown item type"));
    }
    let is_member = item_type == TOTAL_OF_SCORE;
    let field = match reader.varint()? {
        0 if is_member => return Err(NO_SCORE),
        0 => None,
        len => Some(FieldName {
            is_member,
            bytes: reader.bytes(len - 1)?,
        }),
    };
    Ok(IncrementTotal {
        field,
        base: read_timestamp(epoch, reader)?,
        began: reader.varint()?,
        amount: IncrementValue::read(item_type, reader)?,
    })
}

const NO_SCORE: DecodeError = DecodeError::NotCanonical("missing member or score");
const MALFORMED: DecodeError = DecodeError::NotCanonical("missing epoch in Redis item");

/// Returns the epoch (incarnation of the key) to which an item or an expiry time belongs.
pub(super) fn decode_epoch(sibling: &Sibling) -> Result<u64, DecodeError> {
    sibling.value_name().number().ok_or(MALFORMED)
}

/// Returns the incarnation id that all siblings of an epoch store in their expiry metadata.
pub(super) fn epoch_to_incarnation_id(epoch: u64) -> ExpiryTime {
    ExpiryTime::numbered(epoch)
}

#[cfg(test)]
mod tests {
    use quorate_causal::{Actor, DotRange, Expiry};

    use super::*;

    #[test]
    fn items_round_trip() {
        let timestamp = Timestamp { ms: 99, tick: 3 };
        let [field, member] = [false, true].map(|is_member| FieldName {
            is_member,
            bytes: b"",
        });
        let sum = Score::parse(b"inf").unwrap();
        let result = Score::default();
        let total = IncrementTotal {
            field: Some(field),
            base: timestamp,
            began: 1,
            amount: IncrementValue::Decimal((-5).into()),
        };
        for content in [
            RedisItemPayload::DeleteMarker,
            RedisItemPayload::NoData,
            RedisItemPayload::String(b"text"),
            RedisItemPayload::Field(timestamp, field, Some(b"text")),
            RedisItemPayload::Field(timestamp, field, None),
            RedisItemPayload::Field(timestamp, member, Some(&encode_score(sum))),
            RedisItemPayload::Field(timestamp, member, None),
            RedisItemPayload::ListElement(-3, b"text"),
            RedisItemPayload::Total(IncrementTotal {
                field: Some(member),
                amount: IncrementValue::Score {
                    sum,
                    result,
                    seen: u64::MAX,
                },
                ..total
            }),
            RedisItemPayload::Element(b"\xff"),
            RedisItemPayload::Total(total),
            RedisItemPayload::Reset(Reset {
                dot: Dot {
                    actor: Actor(9),
                    counter: 4,
                },
                total,
                written_ms: 5,
                removed_ms: 6,
                is_by_command: true,
            }),
            RedisItemPayload::Total(IncrementTotal {
                field: None,
                amount: IncrementValue::Decimal(Decimal(-5)),
                ..total
            }),
        ] {
            for (low_water_mark, end_ms) in [(0, None), (1, Some(0)), (100, Some(1 << 40))] {
                let item = Item {
                    epoch: 100,
                    low_water_mark,
                    end_ms,
                    content,
                };
                let dot = Dot {
                    actor: Actor(1),
                    counter: 1,
                };
                let sibling = Sibling {
                    range: DotRange::single(dot),
                    payload: item.payload(),
                    expiry: Expiry::for_item(epoch_to_incarnation_id(100)),
                };
                assert_eq!(Item::decode(&sibling), Ok(item));
            }
        }
    }
}

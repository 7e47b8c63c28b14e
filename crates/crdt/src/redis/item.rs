//! The encoding of the items of a `redis` value.
//!
//! Each item belongs to an *epoch* of its key, a number. The epoch is not in the payload but in the
//! expiry of the sibling, where it names the value ([`Deadline::numbered`]). So all items of an
//! epoch share its deadline. The payload has a format (1 byte), the type (1 byte), the *floor*, and
//! the content.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{Deadline, DecodeError, Reader, Sibling, put_varint};

use super::epoch::began_ms;
use crate::base::stamp::Stamp;
use crate::base::totals::Total;
use crate::base::wire::{put_signed, signed};

/// The format of payloads. The items of counters, sets and maps have format 1.
pub(crate) const FORMAT: u8 = 2;

/// Less than all other types, so that a merge with a complete copy of the item restores its data.
const NO_DATA: u8 = 0;
const MARK: u8 = 1;
const STRING: u8 = 2;
const FIELD: u8 = 3;
const NO_FIELD: u8 = 4;
const ELEMENT: u8 = 5;
const TOTAL: u8 = 6;

/// An item, with the epoch to which it belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Item<'a> {
    pub(super) epoch: u64,
    /// Everything in earlier epochs than this one is gone. The writer of the item knew that. 0 if
    /// it knew of nothing that is gone.
    pub(super) floor: u64,
    /// When the value ended, as far as the writer of the item knew, in milliseconds since the Unix
    /// epoch. It counts if the deadline of the epoch is not in the record any more, because the
    /// item has arrived late.
    pub(super) end_ms: Option<u64>,
    pub(super) content: RedisContent<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RedisContent<'a> {
    /// Nothing but the floor, for example after a delete.
    Mark,
    /// What is left of an expired item whose data was deleted.
    NoData,
    /// The value of a string.
    String(&'a [u8]),
    /// A field of a hash. `None` if the field was removed while nodes were adding to it.
    Field(Stamp, &'a [u8], Option<&'a [u8]>),
    /// An element of a set.
    Element(&'a [u8]),
    /// What one actor has added to a number.
    Total(Added<'a>),
}

/// The total of one actor, and the number to which it belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Added<'a> {
    /// The field of a hash. `None` for a string.
    pub(super) field: Option<&'a [u8]>,
    /// The stamp of the text to which the actor has added. A text with a later one replaces the
    /// total.
    pub(super) base: Stamp,
    pub(super) total: Total,
}

/// Whether a payload is an item of a `redis` value.
#[must_use]
pub fn is_item(payload: &[u8]) -> bool {
    payload.first() == Some(&FORMAT)
}

/// Whether a payload is what is left of an expired item whose data was deleted.
#[must_use]
pub fn has_no_data(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT, NO_DATA, ..])
}

/// Whether a payload only says what is gone.
pub(crate) fn is_removal(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT, MARK | NO_FIELD, ..])
}

impl<'a> Item<'a> {
    pub(super) fn payload(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_u8(match self.content {
            RedisContent::Mark => MARK,
            RedisContent::NoData => NO_DATA,
            RedisContent::String(_) => STRING,
            RedisContent::Field(_, _, Some(_)) => FIELD,
            RedisContent::Field(_, _, None) => NO_FIELD,
            RedisContent::Element(_) => ELEMENT,
            RedisContent::Total(_) => TOTAL,
        });
        // Most floors are 0 or the epoch itself, and take one byte.
        put_varint(
            &mut out,
            match self.floor {
                0 => 0,
                floor => self.epoch - floor + 1,
            },
        );
        let lifetime = |end_ms: u64| end_ms.saturating_sub(began_ms(self.epoch)) + 1;
        put_varint(&mut out, self.end_ms.map_or(0, lifetime));
        match self.content {
            RedisContent::Mark | RedisContent::NoData => {}
            RedisContent::String(bytes) | RedisContent::Element(bytes) => out.put_slice(bytes),
            RedisContent::Field(stamp, name, text) => {
                self.put_stamp(&mut out, stamp);
                put_varint(&mut out, name.len() as u64);
                out.put_slice(name);
                out.put_slice(text.unwrap_or_default());
            }
            RedisContent::Total(Added { field, base, total }) => {
                put_varint(&mut out, field.map_or(0, |name| name.len() as u64 + 1));
                out.put_slice(field.unwrap_or_default());
                self.put_stamp(&mut out, base);
                total.put(&mut out);
            }
        }
        out.freeze()
    }

    /// Most stamps are slightly later than their epoch.
    fn put_stamp(&self, out: &mut BytesMut, stamp: Stamp) {
        put_signed(out, stamp.ms.wrapping_sub(began_ms(self.epoch)) as i64);
        put_varint(out, stamp.tick);
    }

    pub(super) fn of(sibling: &'a Sibling) -> Result<Self, DecodeError> {
        let epoch = epoch_of(sibling)?;
        let mut reader = Reader::new(&sibling.payload);
        match reader.byte()? {
            FORMAT => {}
            format => return Err(DecodeError::Format(format)),
        }
        let what = reader.byte()?;
        let floor = match reader.varint()? {
            0 => 0,
            above => (epoch + 1).checked_sub(above).ok_or(MALFORMED)?,
        };
        let end_ms = match reader.varint()? {
            0 => None,
            lifetime => Some(began_ms(epoch).saturating_add(lifetime - 1)),
        };
        let rest = |reader: &mut Reader<'a>| reader.bytes(reader.remaining() as u64);
        let stamp = |reader: &mut Reader<'a>| {
            let ms = began_ms(epoch).wrapping_add(signed(reader)? as u64);
            let tick = reader.varint()?;
            Ok::<_, DecodeError>(Stamp { ms, tick })
        };
        let content = match what {
            MARK => RedisContent::Mark,
            NO_DATA => RedisContent::NoData,
            STRING => RedisContent::String(rest(&mut reader)?),
            FIELD | NO_FIELD => {
                let stamp = stamp(&mut reader)?;
                let len = reader.varint()?;
                let name = reader.bytes(len)?;
                let text = match what {
                    FIELD => Some(rest(&mut reader)?),
                    _ => None,
                };
                RedisContent::Field(stamp, name, text)
            }
            ELEMENT => RedisContent::Element(rest(&mut reader)?),
            TOTAL => {
                let field = match reader.varint()? {
                    0 => None,
                    len => Some(reader.bytes(len - 1)?),
                };
                RedisContent::Total(Added {
                    field,
                    base: stamp(&mut reader)?,
                    total: Total::read(&mut reader)?,
                })
            }
            _ => return Err(DecodeError::NotCanonical("an item of unknown type")),
        };
        match reader.is_empty() {
            true => Ok(Item {
                epoch,
                floor,
                end_ms,
                content,
            }),
            false => Err(DecodeError::NotCanonical("bytes are left over")),
        }
    }
}

const MALFORMED: DecodeError = DecodeError::NotCanonical("an item of kind redis without an epoch");

/// The epoch to which an item or a deadline belongs.
pub(super) fn epoch_of(sibling: &Sibling) -> Result<u64, DecodeError> {
    sibling.value_name().number().ok_or(MALFORMED)
}

/// The name of the values of an epoch.
pub(super) fn name_of(epoch: u64) -> Deadline {
    Deadline::numbered(epoch)
}

#[cfg(test)]
mod tests {
    use quorate_causal::{Actor, Dot, DotRange, Expiry};

    use super::*;

    #[test]
    fn items_round_trip() {
        let stamp = Stamp { ms: 99, tick: 3 };
        let total = Added {
            field: Some(b""),
            base: stamp,
            total: Total { began: 1, sum: -5 },
        };
        for content in [
            RedisContent::Mark,
            RedisContent::NoData,
            RedisContent::String(b"text"),
            RedisContent::Field(stamp, b"name", Some(b"text")),
            RedisContent::Field(stamp, b"", None),
            RedisContent::Element(b"\xff"),
            RedisContent::Total(total),
            RedisContent::Total(Added {
                field: None,
                ..total
            }),
        ] {
            for (floor, end_ms) in [(0, None), (1, Some(0)), (100, Some(1 << 40))] {
                let item = Item {
                    epoch: 100,
                    floor,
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
                    expiry: Expiry::of_item(name_of(100)),
                };
                assert_eq!(Item::of(&sibling), Ok(item));
            }
        }
    }
}

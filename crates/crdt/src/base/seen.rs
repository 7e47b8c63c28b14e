//! Contexts: what a client has read of a key, so that its next write removes exactly that.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{Actor, DecodeError, Dot, DotSet, Reader, Sibling, put_varint};

use crate::base::stamp::Stamp;
use crate::base::wire::{put_wide, wide};

/// The sum of one actor's increments of one counter, up to one of its dots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sum {
    /// The counter of the last dot in the sum.
    pub(crate) through: u64,
    pub(crate) sum: i128,
}

/// The sums, by the dot that began them (rule R7). An actor begins a new sum if its total was lost
/// or removed.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Sums(BTreeMap<Dot, Sum>);

impl Sums {
    pub(crate) fn get(&self, began: Dot) -> Option<Sum> {
        self.0.get(&began).copied()
    }

    pub(crate) fn remove(&mut self, began: Dot) -> Option<Sum> {
        self.0.remove(&began)
    }

    /// Adds a sum, unless a later one is known.
    pub(crate) fn note(&mut self, began: Dot, sum: Sum) {
        let known = self.0.entry(began).or_insert(sum);
        if sum.through > known.through {
            *known = sum;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Dot, Sum)> + '_ {
        self.0.iter().map(|(began, sum)| (*began, *sum))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the number of actors, and for each actor its sums in ascending order.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        let mut by_actor: BTreeMap<Actor, Vec<(u64, Sum)>> = BTreeMap::new();
        for (began, sum) in self.iter() {
            let sums = by_actor.entry(began.actor).or_default();
            sums.push((began.counter, sum));
        }
        put_varint(out, by_actor.len() as u64);
        for (actor, sums) in by_actor {
            out.put_u128(actor.0);
            put_varint(out, sums.len() as u64);
            for (began, Sum { through, sum }) in sums {
                put_varint(out, began);
                put_varint(out, through - began);
                put_wide(out, sum);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut sums = Sums::default();
        for _ in 0..reader.count(20)? {
            let actor = reader.actor()?;
            let count = reader.count(3)?;
            if count == 0 {
                return Err(DecodeError::NotCanonical("an actor without sums"));
            }
            for _ in 0..count {
                let counter = reader.varint()?;
                let through = reader.varint()?.checked_add(counter);
                let through =
                    through.ok_or(DecodeError::NotCanonical("a counter above 64 bits"))?;
                let began = Dot { actor, counter };
                let last = sums.0.last_key_value();
                if counter == 0 || last.is_some_and(|(last, _)| *last >= began) {
                    return Err(DecodeError::NotCanonical("sums out of order"));
                }
                let sum = wide(reader)?;
                sums.0.insert(began, Sum { through, sum });
            }
        }
        Ok(sums)
    }
}

/// What a client has read of a key: the context of the answer.
///
/// For whole values and most items, the context contains their dots. For a counter it contains the
/// sum that was read. A removal then subtracts this sum, and keeps what others have added since.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Seen {
    /// The dot ranges of the values or items that were read. Counters are in `sums` instead.
    pub(crate) dots: DotSet,
    pub(crate) sums: Sums,
    /// The latest stamp that was read.
    pub(crate) latest: Stamp,
}

/// The format version of [`Seen::encode`].
const FORMAT: u8 = 1;

impl From<DotSet> for Seen {
    /// The context that names these dots, with their ranges.
    fn from(dots: DotSet) -> Self {
        Seen {
            dots,
            ..Seen::default()
        }
    }
}

impl Seen {
    /// What a client sees in an answer with these values, unless they are totals.
    #[must_use]
    pub fn of<'a>(values: impl IntoIterator<Item = &'a Sibling>) -> Self {
        let mut dots = DotSet::new();
        for value in values {
            dots.insert_range(value.range);
        }
        dots.into()
    }

    /// The latest stamp that was read.
    #[must_use]
    pub fn latest(&self) -> Stamp {
        self.latest
    }

    /// Whether the write with this dot was read. Always false for increments.
    #[must_use]
    pub fn has(&self, dot: Dot) -> bool {
        self.dots.contains(dot)
    }

    /// Whether another answer has shown exactly the same items, with the same sums.
    pub(crate) fn has_same_items(&self, other: &Seen) -> bool {
        (&self.dots, &self.sums) == (&other.dots, &other.sums)
    }

    /// Whether nothing was read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.dots.is_empty() && self.sums.is_empty()
    }

    /// Encodes the context, to be sealed for the client with `ContextKey::seal`.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        self.put(&mut out);
        out.freeze()
    }

    /// Decodes the output of [`Seen::encode`].
    ///
    /// # Errors
    /// If the bytes are not the output of [`Seen::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.byte()? {
            FORMAT => {}
            format => return Err(DecodeError::Format(format)),
        }
        let seen = Seen::read(&mut reader)?;
        match reader.is_empty() {
            true => Ok(seen),
            false => Err(DecodeError::NotCanonical("bytes are left over")),
        }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&self.dots.encode());
        self.sums.put(out);
        self.latest.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Seen {
            dots: reader.dots()?,
            sums: Sums::read(reader)?,
            latest: Stamp::read(reader)?,
        })
    }
}

/// Converts the total under `dot` to the dot that began it, and the sum up to `dot`.
pub(crate) fn sum_of(dot: Dot, began: u64, sum: i128) -> Result<(Dot, Sum), DecodeError> {
    if began == 0 || began > dot.counter {
        return Err(DecodeError::NotCanonical(
            "a total that begins after its end",
        ));
    }
    let began = Dot {
        actor: dot.actor,
        counter: began,
    };
    let through = dot.counter;
    Ok((began, Sum { through, sum }))
}

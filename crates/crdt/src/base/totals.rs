//! Counter shards, as in Cassandra's counters. Counters and Redis numbers consist of them.
//!
//! Each writing replica (actor) stores a running *total* of its own increments. Only that actor
//! replaces the total, so a later version always includes an earlier one (rule R7). An actor starts
//! a new total if its previous one was lost or removed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use quorate_causal::{Actor, DecodeError, Dot, Reader, Sibling, put_varint};

use crate::base::wire::{put_i128, read_i128};

/// The size limit of all counter shards (totals) of one key, in bytes.
pub const TOTALS_BYTES_MAX: usize = 8 << 20;

/// Earlier versions of totals are added only while all totals use less than this share of their
/// limit, so that they cause no rejections.
pub const HISTORY_SHARE_DIVISOR: usize = 64;

/// Returns the size that a total or another metadata item counts toward its budget.
pub(crate) fn metadata_bytes(item: &Sibling) -> usize {
    /// The storage overhead of an item's dot and expiry time.
    const OVERHEAD_BYTES: usize = 32;
    item.payload.len() + OVERHEAD_BYTES
}

/// One actor's running total, as stored in an item. The item's dot identifies the actor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ActorTotal {
    /// The dot counter of the total's first increment.
    pub(crate) began: u64,
    pub(crate) sum: i128,
}

impl ActorTotal {
    /// Creates an empty total whose first increment has this dot.
    pub(crate) fn new(dot: Dot) -> Self {
        let began = dot.counter;
        ActorTotal { began, sum: 0 }
    }

    /// Returns the total after an increment.
    pub(crate) fn plus(self, by: i128) -> Self {
        let sum = self.sum.saturating_add(by);
        ActorTotal { sum, ..self }
    }

    /// Returns the dot of the total's first increment, which identifies the total. `dot` is the dot
    /// under which the total is currently stored.
    pub(crate) fn first_dot(self, dot: Dot) -> Dot {
        let counter = self.began;
        Dot { counter, ..dot }
    }

    /// Returns the total's first dot and its version, given the `dot` under which it is stored.
    pub(crate) fn id_and_version(self, dot: Dot) -> Result<(Dot, TotalVersion), DecodeError> {
        if self.began == 0 || self.began > dot.counter {
            return Err(DecodeError::NotCanonical(
                "invalid counter range: start exceeds end",
            ));
        }
        let through = dot.counter;
        let sum = self.sum;
        Ok((self.first_dot(dot), TotalVersion { through, sum }))
    }

    pub(crate) fn put(self, out: &mut BytesMut) {
        put_varint(out, self.began);
        put_i128(out, self.sum);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let began = reader.varint()?;
        let sum = read_i128(reader)?;
        Ok(ActorTotal { began, sum })
    }
}

/// One version of an actor's running total. `T` is the sum, or the item that stores the sum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TotalVersion<T = i128> {
    /// The dot counter of the last increment that the sum includes.
    pub(crate) through: u64,
    pub(crate) sum: T,
}

/// The latest known version of each total, keyed by the total's first dot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TotalVersions<T = i128>(BTreeMap<Dot, TotalVersion<T>>);

impl<T> Default for TotalVersions<T> {
    fn default() -> Self {
        TotalVersions(BTreeMap::new())
    }
}

/// Keeps the latest version of each total.
impl<T> FromIterator<(Dot, TotalVersion<T>)> for TotalVersions<T> {
    fn from_iter<I: IntoIterator<Item = (Dot, TotalVersion<T>)>>(versions: I) -> Self {
        let mut versions: Vec<_> = versions.into_iter().collect();
        versions.sort_by_key(|(began, version)| (*began, Reverse(version.through)));
        versions.dedup_by_key(|(began, _)| *began);
        TotalVersions(versions.into_iter().collect())
    }
}

impl<T: Copy> TotalVersions<T> {
    pub(crate) fn get(&self, began: Dot) -> Option<TotalVersion<T>> {
        self.0.get(&began).copied()
    }

    pub(crate) fn remove(&mut self, began: Dot) -> Option<TotalVersion<T>> {
        self.0.remove(&began)
    }

    /// Records a version of a total, unless a later one is known.
    pub(crate) fn insert_if_newer(&mut self, began: Dot, sum: TotalVersion<T>) {
        let known = self.0.entry(began).or_insert(sum);
        if sum.through > known.through {
            *known = sum;
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (Dot, TotalVersion<T>)> + '_ {
        self.0.iter().map(|(began, sum)| (*began, *sum))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl TotalVersions {
    /// Writes the number of actors, and for each actor its sums in ascending order.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        let mut by_actor: BTreeMap<Actor, Vec<(u64, TotalVersion)>> = BTreeMap::new();
        for (began, sum) in self.iter() {
            let sums = by_actor.entry(began.actor).or_default();
            sums.push((began.counter, sum));
        }
        put_varint(out, by_actor.len() as u64);
        for (actor, sums) in by_actor {
            out.put_u128(actor.0);
            put_varint(out, sums.len() as u64);
            for (began, TotalVersion { through, sum }) in sums {
                put_varint(out, began);
                put_varint(out, through - began);
                put_i128(out, sum);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut sums: Vec<(Dot, TotalVersion)> = Vec::new();
        for _ in 0..reader.count(20)? {
            let actor = reader.actor()?;
            let count = reader.count(3)?;
            if count == 0 {
                return Err(DecodeError::NotCanonical(
                    "missing counter entries for actor",
                ));
            }
            for _ in 0..count {
                let counter = reader.varint()?;
                let through = reader
                    .varint()?
                    .checked_add(counter)
                    .ok_or(DecodeError::NotCanonical("counter overflow"))?;
                let began = Dot { actor, counter };
                if counter == 0 || sums.last().is_some_and(|(last, _)| *last >= began) {
                    return Err(DecodeError::NotCanonical("counter entries out of order"));
                }
                let sum = read_i128(reader)?;
                sums.push((began, TotalVersion { through, sum }));
            }
        }
        Ok(sums.into_iter().collect())
    }
}

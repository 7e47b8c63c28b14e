//! In-memory secondary indexes over the items of a large collection.
//!
//! An index has no delta mutator of its own. It selects a *projection*: a small record with the
//! items that an operation names, all metadata, and a representative of each *class* of other
//! items. The ordinary mutator computes the same delta from the projection as from the record.
//!
//! *Invariant:* a projection never leaves this crate. Its omitted items would count as deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;
use quorate_causal::{Actor, Dot, DotSet, Record, RecordDiff, Sibling};
use quorate_redis::{KeyCommand, Reply};

use crate::base::expiry::has_expired;
use crate::base::shared_expiry::latest_written_ms;
use crate::base::timestamp::Timestamp;
use crate::base::write::{Change, NextDot, Write, WriteContext};

/// The index of one record. Use it through [`LazyIndex`](crate::LazyIndex).
///
/// An operation returns `None` if it fails or needs the whole record. In that case no dot was
/// created, and the caller retries without the index.
pub trait CollectionIndex: Debug + Send {
    /// Updates the index after a merge that resulted in `record`. Drop the index if this returns
    /// `None`.
    fn update(&mut self, record: &Record, diff: &RecordDiff) -> Option<()>;

    /// Like [`ValueSemantics::change`](crate::ValueSemantics::change). The index still describes
    /// `inputs.own` afterwards, whether or not the caller merges the change.
    fn change(
        &mut self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Option<Change>;

    /// Like [`ValueSemantics::run_reads`](crate::ValueSemantics::run_reads).
    fn run_reads(
        &mut self,
        _record: &Record,
        _commands: &[KeyCommand],
        _now_ms: u64,
        _bytes_max: usize,
    ) -> Option<Vec<Reply>> {
        None
    }

    /// The approximate heap memory of the index, in bytes.
    fn memory_bytes(&self) -> usize;
}

/// An equivalence class of collection items. The delta mutator distinguishes the items of one class
/// only by name and timestamp.
pub(crate) trait ItemClass: Copy + Ord {
    /// The index keys of a sibling. `None` if it cannot be indexed.
    fn index_keys(sibling: &Sibling) -> Option<ItemKeys<Self>>;
}

/// The index keys of one item.
pub(crate) struct ItemKeys<C> {
    pub(crate) class: C,
    pub(crate) name: Option<Bytes>,
    /// The item's last-writer-wins timestamp, or `Timestamp::default()` if it has none.
    pub(crate) timestamp: Timestamp,
}

/// An index of a record's live dots, by item name and by item class.
#[derive(Debug)]
pub(crate) struct ItemIndex<C> {
    by_name: BTreeSet<(Bytes, Dot)>,
    /// The items of each class, ordered by timestamp. Invariant: no class is empty.
    by_class: BTreeMap<C, BTreeSet<(Timestamp, Dot)>>,
    /// An upper bound on the write times of the items.
    written_ms: u64,
}

impl<C: ItemClass> ItemIndex<C> {
    /// Builds the index. Returns `None` if any item cannot be indexed.
    pub(crate) fn build(record: &Record) -> Option<Self> {
        let mut names = Vec::new();
        let mut classes: BTreeMap<C, Vec<_>> = BTreeMap::new();
        for sibling in record.live() {
            let keys = C::index_keys(sibling)?;
            let dot = sibling.range.dot;
            names.extend(keys.name.map(|name| (name, dot)));
            classes
                .entry(keys.class)
                .or_default()
                .push((keys.timestamp, dot));
        }
        let classes = classes
            .into_iter()
            .map(|(class, items)| (class, items.into_iter().collect()));
        Some(ItemIndex {
            by_name: names.into_iter().collect(),
            by_class: classes.collect(),
            written_ms: latest_written_ms(record.live()),
        })
    }

    /// See [`CollectionIndex::update`].
    pub(crate) fn update(&mut self, record: &Record, diff: &RecordDiff) -> Option<()> {
        for sibling in &diff.old {
            let keys = C::index_keys(sibling)?;
            let dot = sibling.range.dot;
            if let Some(name) = keys.name {
                self.by_name.remove(&(name, dot));
            }
            let class = self.by_class.get_mut(&keys.class)?;
            class.remove(&(keys.timestamp, dot));
            if class.is_empty() {
                self.by_class.remove(&keys.class);
            }
        }
        self.written_ms = self.written_ms.max(latest_written_ms(diff.delta.live()));
        for dot in diff.delta.live().iter().map(|sibling| sibling.range.dot) {
            // Read the item's name from the record, not from the delta. The delta shares memory
            // with a network buffer, which the index would otherwise pin.
            let keys = C::index_keys(record.find(dot)?)?;
            self.by_name.extend(keys.name.map(|name| (name, dot)));
            self.by_class
                .entry(keys.class)
                .or_default()
                .insert((keys.timestamp, dot));
        }
        Some(())
    }

    /// Whether an item may have been written at or after a deadline. The deadline then treats the
    /// items of a class differently, so a projection cannot represent them.
    pub(crate) fn may_have_item_after(&self, end_ms: Option<u64>) -> bool {
        has_expired(end_ms, self.written_ms)
    }

    /// Returns the dots of the items with exactly this name.
    pub(crate) fn with_name(&self, name: &Bytes) -> impl Iterator<Item = Dot> {
        self.entries_from_name(name)
            .map_while(move |(other, dot)| (other == name).then_some(*dot))
    }

    /// Returns the dots of the items whose names have this prefix.
    pub(crate) fn with_prefix(&self, prefix: &Bytes) -> impl Iterator<Item = Dot> {
        self.entries_from_name(prefix)
            .map_while(|(name, dot)| name.starts_with(prefix).then_some(*dot))
    }

    fn entries_from_name(&self, name: &Bytes) -> impl Iterator<Item = &(Bytes, Dot)> {
        let least = Dot {
            actor: Actor(0),
            counter: 0,
        };
        self.by_name.range((name.clone(), least)..)
    }

    /// Iterates over the item classes, each with the dots of its items, latest timestamp first.
    pub(crate) fn classes(&self) -> impl Iterator<Item = (C, impl Iterator<Item = Dot>)> {
        self.by_class
            .iter()
            .map(|(class, items)| (*class, items.iter().rev().map(|(_, dot)| *dot)))
    }

    /// Estimates heap usage, assuming that the nodes of both B-trees are half full.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_name.len() * 2 * (size_of::<(Bytes, Dot)>() + size_of::<(Timestamp, Dot)>())
    }
}

/// Returns a record with only the siblings that have these dots, and no tombstones.
pub(crate) fn projection(record: &Record, dots: &BTreeSet<Dot>) -> Record {
    let live = dots.iter().filter_map(|dot| record.find(*dot));
    Record::from_parts(live.cloned().collect(), DotSet::new())
}

//! Conflict resolution on read: materializes a Redis value from its stored fields and elements
//! (*items*). Each item belongs to one incarnation of the key, its *epoch*.
//!
//! An item is
//!
//! - *hidden* if a later `SET` or `DEL` has replaced its epoch. Also if its epoch has no known
//!   expiry time, and a later one had ended before the latest one began,
//! - *expired* if the expiry time of its epoch has passed, or if the epoch has lost data,
//! - *current* otherwise,
//! - *visible* if it is current, has content, and is not replaced by another current item. Delete
//!   markers and removed fields have no content.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{DecodeError, Dot, DotSet, Record, Sibling};
use quorate_redis::RedisValue;

use super::cell::{Assignment, Cell, StoredTotal};
use super::epoch::began_ms;
use super::item::{FieldName, Item, RedisItemPayload, epoch_of};
use crate::base::context::CausalContext;
use crate::base::expiry::{CrdtExpiry, is_over, latest_end};
use crate::base::timestamp::Timestamp;

/// The items of a record, with what is known about their epochs.
pub(super) struct State<'a> {
    /// In ascending order of their dots.
    pub(super) items: Vec<StoredItem<'a>>,
    /// Expiry times, with their epochs, and when these end. Sorted by epoch.
    expiries: Vec<(u64, &'a Sibling, Option<u64>)>,
    /// Everything in earlier epochs is gone.
    pub(super) low_water_mark: u64,
    /// This epoch had ended when the latest one began. All earlier ones without an expiry time have
    /// ended, too: a node may have added to one of them before it heard of its expiry time.
    last_ended: u64,
    /// The latest epoch that is known.
    pub(super) latest: u64,
    /// The string itself (`None`), the fields of a hash, and the members of a sorted set.
    cells: BTreeMap<Option<FieldName<'a>>, Cell<'a>>,
}

pub(super) struct StoredItem<'a> {
    pub(super) sibling: &'a Sibling,
    pub(super) item: Item<'a>,
    /// When its epoch ends, in milliseconds since the Unix epoch.
    end_ms: Option<u64>,
    is_expired: bool,
    /// Whether a later epoch hides the item.
    is_hidden: bool,
    /// Whether the item is a part of the value that clients see.
    pub(super) is_visible: bool,
}

impl<'a> RedisItemPayload<'a> {
    /// The field or member to which an item belongs.
    pub(super) fn field(&self) -> Option<FieldName<'a>> {
        match self {
            RedisItemPayload::Field(_, name, _) => Some(*name),
            RedisItemPayload::Total(added) => added.field,
            _ => None,
        }
    }

    /// When the item's field was set. The default for other items.
    pub(super) fn timestamp(&self) -> Timestamp {
        match self {
            RedisItemPayload::Field(timestamp, ..) => *timestamp,
            RedisItemPayload::Total(added) => added.base,
            _ => Timestamp::default(),
        }
    }

    /// Whether the item has content, which delete markers and removed fields lack.
    pub(super) fn is_data(&self) -> bool {
        !matches!(
            self,
            RedisItemPayload::DeleteMarker
                | RedisItemPayload::NoData
                | RedisItemPayload::Field(_, _, None)
        )
    }
}

impl<'a> State<'a> {
    /// Reads a record. `now_ms` is the time of day, in milliseconds since the Unix epoch.
    pub(super) fn of(record: &'a Record, now_ms: u64) -> Result<Self, DecodeError> {
        let mut state = State {
            items: Vec::with_capacity(record.live().len()),
            expiries: Vec::new(),
            low_water_mark: 0,
            last_ended: 0,
            latest: 0,
            cells: BTreeMap::new(),
        };
        let has_expiry = record.expiries().map(epoch_of);
        let has_expiry: BTreeSet<u64> = has_expiry.collect::<Result<_, _>>()?;
        for (sibling, end_ms) in record.ends() {
            let epoch = epoch_of(sibling)?;
            state.latest = state.latest.max(epoch);
            if sibling.is_expiry() {
                state.expiries.push((epoch, sibling, end_ms));
                continue;
            }
            let item = Item::of(sibling)?;
            let end_ms = if has_expiry.contains(&epoch) {
                end_ms
            } else {
                item.end_ms
            };
            state.low_water_mark = state.low_water_mark.max(item.low_water_mark);
            state.items.push(StoredItem {
                sibling,
                item,
                end_ms,
                is_expired: is_over(end_ms, now_ms),
                is_hidden: false,
                is_visible: false,
            });
        }
        state.expiries.sort_by_key(|(epoch, ..)| *epoch);
        state.expire_incomplete();
        state.hide_earlier(&has_expiry);
        state.fill_cells();
        for stored in &mut state.items {
            let dot = stored.sibling.range.dot;
            let content = &stored.item.content;
            let cell = state.cells.get(&content.field());
            stored.is_visible = stored.is_current()
                && content.is_data()
                && match content {
                    RedisItemPayload::Element(_) | RedisItemPayload::ListElement(..) => true,
                    RedisItemPayload::Total(total) => {
                        cell.is_some_and(|cell| cell.has_total(dot, total))
                    }
                    _ => cell.is_some_and(|cell| cell.has_assignment(dot)),
                };
        }
        Ok(state)
    }

    fn without_data(&self) -> impl Iterator<Item = &StoredItem<'a>> {
        let items = self.items.iter();
        items.filter(|stored| stored.item.content == RedisItemPayload::NoData)
    }

    /// An epoch whose data was deleted stays expired, also if it has a later expiry time by now.
    fn expire_incomplete(&mut self) {
        let epochs: BTreeSet<u64> = self
            .without_data()
            .map(|stored| stored.item.epoch)
            .collect();
        for stored in &mut self.items {
            stored.is_expired |= epochs.contains(&stored.item.epoch);
        }
    }

    fn hide_earlier(&mut self, has_expiry: &BTreeSet<u64>) {
        let began_ms = began_ms(self.latest);
        let ended = self
            .expiries
            .iter()
            .filter(|(_, _, end_ms)| is_over(*end_ms, began_ms));
        self.last_ended = ended.map(|(epoch, ..)| *epoch).max().unwrap_or(0);
        for stored in &mut self.items {
            let epoch = stored.item.epoch;
            stored.is_hidden = epoch < self.low_water_mark
                || (epoch < self.last_ended && !has_expiry.contains(&epoch));
        }
    }

    fn fill_cells(&mut self) {
        for stored in self.items.iter().filter(|stored| stored.is_current()) {
            let (sibling, epoch) = (stored.sibling, stored.item.epoch);
            let field = stored.item.content.field();
            let (timestamp, text) = match stored.item.content {
                RedisItemPayload::String(text) => (start_of(epoch), Some(text)),
                RedisItemPayload::Field(timestamp, _, text) => (timestamp, text),
                RedisItemPayload::Total(added) => {
                    let sum = StoredTotal {
                        sibling,
                        epoch,
                        added,
                    };
                    self.cells.entry(field).or_default().add(sum);
                    continue;
                }
                _ => continue,
            };
            let new = Assignment {
                timestamp,
                sibling,
                text,
            };
            self.cells.entry(field).or_default().assign(new);
        }
    }

    pub(super) fn current(&self) -> impl Iterator<Item = &StoredItem<'a>> {
        self.items.iter().filter(|stored| stored.is_current())
    }

    pub(super) fn delete_markers(&self) -> impl Iterator<Item = &'a Sibling> {
        let markers = self.items.iter();
        let markers =
            markers.filter(|stored| stored.item.content == RedisItemPayload::DeleteMarker);
        markers.map(|stored| stored.sibling)
    }

    pub(super) fn has_marks(&self) -> bool {
        self.delete_markers().next().is_some()
    }

    fn visible(&self) -> impl Iterator<Item = &StoredItem<'a>> {
        self.items.iter().filter(|stored| stored.is_visible)
    }

    /// The epochs of the value that clients see.
    pub(super) fn epochs(&self) -> BTreeSet<u64> {
        self.visible().map(|stored| stored.item.epoch).collect()
    }

    /// The epoch to which a change of the present value belongs: the one that ends last.
    pub(super) fn epoch_of_changes(&self) -> Option<u64> {
        let last = self.visible().max_by_key(|stored| stored.end());
        last.map(|stored| stored.item.epoch)
    }

    /// Whether there is nothing that a `DEL` could remove. An expired value counts, because another
    /// replica may have extended it.
    pub(super) fn is_blank(&self) -> bool {
        self.expiries.is_empty() && self.delete_markers().count() == self.items.len()
    }

    /// The items that later epochs hide, with the expiry times that nothing needs any more.
    pub(super) fn hidden(&self) -> DotSet {
        let items = self.items.iter().filter(|stored| stored.is_hidden);
        let items = items.map(|stored| stored.sibling.range);
        let expiries = self.expiries.iter();
        let expiries = expiries.filter(|(epoch, ..)| *epoch < self.low_water_mark);
        let expiries = expiries.map(|(_, sibling, _)| sibling.range);
        items.chain(expiries).collect()
    }

    pub(super) fn everything(&self) -> DotSet {
        let items = self.items.iter().map(|stored| stored.sibling.range);
        let expiries = self.expiries.iter();
        let expiries = expiries.map(|(_, sibling, _)| sibling.range);
        items.chain(expiries).collect()
    }

    /// The epochs that had expired at the time `now_ms`, and when the latest one began. Without
    /// their removal, the record of a rate limiter would grow with each window.
    pub(super) fn ended(&self, now_ms: u64) -> DotSet {
        let items = self.items.iter();
        let items = items.map(|stored| (stored.item.epoch, stored.sibling, stored.end_ms));
        items
            .chain(self.expiries.iter().copied())
            .filter(|(epoch, _, end_ms)| *epoch < self.last_ended && is_over(*end_ms, now_ms))
            .map(|(_, sibling, _)| sibling.range)
            .collect()
    }

    /// The latest time at which a field was set.
    pub(super) fn timestamp(&self) -> Timestamp {
        let timestamps = self
            .items
            .iter()
            .map(|stored| stored.item.content.timestamp());
        timestamps.max().unwrap_or_default()
    }

    /// All expiry times that are stored for an epoch.
    pub(super) fn expiries_of(&self, epoch: u64) -> impl Iterator<Item = &'a Sibling> {
        let first = self.expiries.partition_point(|(of, ..)| *of < epoch);
        self.expiries[first..]
            .iter()
            .take_while(move |(of, ..)| *of == epoch)
            .map(|(_, sibling, _)| *sibling)
    }

    /// Whether an item has arrived after the expiry time of its epoch was deleted, and has ended,
    /// too.
    pub(super) fn is_late(&self, stored: &StoredItem<'a>, now_ms: u64) -> bool {
        self.expiries_of(stored.item.epoch).next().is_none() && is_over(stored.item.end_ms, now_ms)
    }

    /// The expiry times without items.
    pub(super) fn unused_expiries(&self) -> impl Iterator<Item = &'a Sibling> {
        let used: BTreeSet<u64> = self.items.iter().map(|stored| stored.item.epoch).collect();
        let expiries = self.expiries.iter();
        let unused = expiries.filter(move |(epoch, ..)| !used.contains(epoch));
        unused.map(|(_, sibling, _)| *sibling)
    }

    /// When the value ends, in milliseconds since the Unix epoch. `None` if it does not, or if
    /// there is none.
    pub(super) fn end_ms(&self) -> Option<u64> {
        latest_end(self.visible().map(|stored| stored.end_ms))
    }

    /// When the value and its first item expire. A removed field counts, because its expiry may
    /// uncover an older value.
    pub(super) fn expiry(&self) -> CrdtExpiry {
        CrdtExpiry::new(self.end_ms(), self.current().map(|stored| stored.end_ms))
    }

    /// The context of a response that shows the record. In place of the latest timestamp, it has
    /// the expiry time of the value, so that a changed expiry time is a change, too.
    pub(super) fn context(&self) -> CausalContext {
        let ms = self.end_ms().unwrap_or(0);
        CausalContext {
            latest: Timestamp { ms, tick: 0 },
            ..CausalContext::of(self.visible().map(|stored| stored.sibling))
        }
    }

    /// Whether all items end at the same time. If not, an item that another one replaces now may be
    /// visible again. So may an item whose epoch gets its data back.
    pub(super) fn ends_together(&self) -> bool {
        let items = self
            .current()
            .filter(|stored| stored.item.content != RedisItemPayload::DeleteMarker);
        let mut ends = items.map(|stored| stored.end_ms);
        let first = ends.next();
        ends.all(|end| Some(end) == first) && self.without_data().next().is_none()
    }

    /// The dots of what a client sees.
    pub(super) fn dots(&self) -> Vec<Dot> {
        self.visible()
            .map(|stored| stored.sibling.range.dot)
            .collect()
    }

    /// The string itself (`None`), a field or a member.
    pub(super) fn cell(&self, field: Option<FieldName<'a>>) -> Option<&Cell<'a>> {
        self.cells.get(&field)
    }

    /// Whether clients see a value.
    pub(super) fn has_value(&self) -> bool {
        self.visible().next().is_some()
    }

    /// The value that clients see.
    pub(super) fn value(&self) -> Option<RedisValue> {
        self.part_of_value(|_| true)
    }

    /// The value with only some of its fields, members or elements, which may be none. If regions
    /// have created values of several types at the same time, the first type in this order counts:
    /// string, hash, set, sorted set, list.
    pub(super) fn part_of_value(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<RedisValue> {
        if let Some(text) = self.cell(None).and_then(Cell::text) {
            return Some(RedisValue::String(text));
        }
        if let Some(fields) = self.fields(false, &is_wanted, Cell::text) {
            return Some(RedisValue::Hash(fields));
        }
        let elements = self
            .visible()
            .filter_map(|stored| match stored.item.content {
                RedisItemPayload::Element(element) => Some((stored.sibling, element)),
                _ => None,
            });
        if let Some(elements) = wanted(elements, &is_wanted) {
            return Some(RedisValue::Set(elements));
        }
        if let Some(members) = self.fields(true, &is_wanted, Cell::score) {
            return Some(RedisValue::SortedSet(members));
        }
        let elements = self.list().into_iter();
        let elements = elements.map(|(_, sibling, element)| (sibling, element));
        wanted(elements, &is_wanted).map(RedisValue::List)
    }

    /// The wanted fields or members, with what `read` finds in them. `None` if there are none at
    /// all, wanted or not.
    fn fields<T>(
        &self,
        are_members: bool,
        is_wanted: impl Fn(&[u8]) -> bool,
        read: impl Fn(&Cell<'a>) -> Option<T>,
    ) -> Option<BTreeMap<Bytes, T>> {
        let cells = self.cells.iter().filter_map(|(name, cell)| {
            let name = name.filter(|name| name.is_member == are_members)?;
            Some((name.bytes, cell))
        });
        cells.clone().find(|(_, cell)| cell.has_text())?;
        let cells = cells.filter(|(name, _)| is_wanted(name));
        let found =
            cells.filter_map(|(name, cell)| Some((Bytes::copy_from_slice(name), read(cell)?)));
        Some(found.collect())
    }

    /// The elements of the list from left to right, each with its position and its item.
    pub(super) fn list(&self) -> Vec<(i64, &'a Sibling, &'a [u8])> {
        let elements = self
            .visible()
            .filter_map(|stored| match stored.item.content {
                RedisItemPayload::ListElement(position, element) => {
                    Some((position, stored.sibling, element))
                }
                _ => None,
            });
        let mut elements: Vec<_> = elements.collect();
        // The sort is stable, so the dots order elements with the same position.
        elements.sort_by_key(|(position, ..)| *position);
        elements
    }
}

/// The wanted elements, which share the memory of their items. `None` if there are none at all.
fn wanted<'a, T: FromIterator<Bytes>>(
    elements: impl Iterator<Item = (&'a Sibling, &'a [u8])>,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Option<T> {
    let mut elements = elements.peekable();
    elements.peek()?;
    let elements = elements.filter(|(_, element)| is_wanted(element));
    let elements = elements.map(|(sibling, element)| sibling.payload.slice_ref(element));
    Some(elements.collect())
}

impl StoredItem<'_> {
    fn is_current(&self) -> bool {
        !self.is_expired && !self.is_hidden
    }

    /// Orders epochs by their ends.
    fn end(&self) -> (u64, u64) {
        (self.end_ms.unwrap_or(u64::MAX), self.item.epoch)
    }
}

/// The earliest timestamp of an epoch.
pub(super) fn start_of(epoch: u64) -> Timestamp {
    Timestamp {
        ms: began_ms(epoch),
        tick: 0,
    }
}

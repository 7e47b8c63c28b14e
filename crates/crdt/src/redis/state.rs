//! Conflict resolution on read: materializes a Redis value from its stored fields and elements
//! (*items*). Each item belongs to one incarnation of the key, its *epoch*.
//!
//! An item is
//!
//! - *hidden* if a later `SET` or `DEL` has replaced its epoch, or if its epoch has no known expiry
//!   time and a later epoch expired before the latest one started,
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
use super::item::{FieldName, Item, RedisItemPayload, decode_epoch};
use crate::base::context::CausalContext;
use crate::base::expiry::{CrdtExpiry, has_expired, latest_expiry_ms};
use crate::base::timestamp::Timestamp;

/// The decoded items of a record, with the state of their epochs.
pub(super) struct State<'a> {
    /// The decoded items, in ascending dot order.
    pub(super) items: Vec<StoredItem<'a>>,
    /// The expiry entries as (epoch, sibling, expiry time), sorted by epoch.
    expiries: Vec<(u64, &'a Sibling, Option<u64>)>,
    /// All epochs below this one have been deleted.
    pub(super) low_water_mark: u64,
    /// The newest epoch that had expired by the time the latest epoch started. Earlier epochs
    /// without an expiry time count as expired too, because a node may have written to one before
    /// learning of its TTL.
    last_ended: u64,
    /// The latest known epoch.
    pub(super) latest: u64,
    /// The last-writer-wins cell of each hash field or sorted set member. The key `None` holds a
    /// string value.
    cells: BTreeMap<Option<FieldName<'a>>, Cell<'a>>,
}

pub(super) struct StoredItem<'a> {
    pub(super) sibling: &'a Sibling,
    pub(super) item: Item<'a>,
    /// When the item's epoch expires, in milliseconds since the Unix epoch.
    end_ms: Option<u64>,
    is_expired: bool,
    /// Whether a later epoch hides the item.
    is_hidden: bool,
    /// Whether the item is part of the client-visible value.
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

    /// Returns the time at which the item's field was assigned, or the default for other items.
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
    /// Decodes a record and resolves item visibility at `now_ms`, in milliseconds since the Unix
    /// epoch.
    pub(super) fn decode(record: &'a Record, now_ms: u64) -> Result<Self, DecodeError> {
        let mut state = State {
            items: Vec::with_capacity(record.live().len()),
            expiries: Vec::new(),
            low_water_mark: 0,
            last_ended: 0,
            latest: 0,
            cells: BTreeMap::new(),
        };
        let has_expiry: BTreeSet<u64> = record
            .expiries()
            .map(decode_epoch)
            .collect::<Result<_, _>>()?;
        for (sibling, end_ms) in record.live_with_deadlines() {
            let epoch = decode_epoch(sibling)?;
            state.latest = state.latest.max(epoch);
            if sibling.is_expiry() {
                state.expiries.push((epoch, sibling, end_ms));
                continue;
            }
            let item = Item::decode(sibling)?;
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
                is_expired: has_expired(end_ms, now_ms),
                is_hidden: false,
                is_visible: false,
            });
        }
        state.expiries.sort_by_key(|(epoch, ..)| *epoch);
        state.expire_stripped_epochs();
        state.hide_superseded_epochs(&has_expiry);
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

    fn stripped_items(&self) -> impl Iterator<Item = &StoredItem<'a>> {
        self.items
            .iter()
            .filter(|stored| stored.item.content == RedisItemPayload::NoData)
    }

    /// Marks epochs whose data was deleted as expired, even if their expiry time has since been
    /// extended.
    fn expire_stripped_epochs(&mut self) {
        let epochs: BTreeSet<u64> = self
            .stripped_items()
            .map(|stored| stored.item.epoch)
            .collect();
        for stored in &mut self.items {
            stored.is_expired |= epochs.contains(&stored.item.epoch);
        }
    }

    fn hide_superseded_epochs(&mut self, has_expiry: &BTreeSet<u64>) {
        let began_ms = began_ms(self.latest);
        let ended = self
            .expiries
            .iter()
            .filter(|(_, _, end_ms)| has_expired(*end_ms, began_ms));
        self.last_ended = ended.map(|(epoch, ..)| *epoch).max().unwrap_or(0);
        for stored in &mut self.items {
            let epoch = stored.item.epoch;
            stored.is_hidden = epoch < self.low_water_mark
                || (epoch < self.last_ended && !has_expiry.contains(&epoch));
        }
    }

    fn fill_cells(&mut self) {
        for stored in self.items.iter().filter(|stored| stored.is_current()) {
            let sibling = stored.sibling;
            let epoch = stored.item.epoch;
            let field = stored.item.content.field();
            let (timestamp, text) = match stored.item.content {
                RedisItemPayload::String(text) => (start_timestamp(epoch), Some(text)),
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
        let markers = self
            .items
            .iter()
            .filter(|stored| stored.item.content == RedisItemPayload::DeleteMarker);
        markers.map(|stored| stored.sibling)
    }

    pub(super) fn has_delete_markers(&self) -> bool {
        self.delete_markers().next().is_some()
    }

    fn visible(&self) -> impl Iterator<Item = &StoredItem<'a>> {
        self.items.iter().filter(|stored| stored.is_visible)
    }

    /// Returns the epochs that contribute to the visible value.
    pub(super) fn epochs(&self) -> BTreeSet<u64> {
        self.visible().map(|stored| stored.item.epoch).collect()
    }

    /// Returns the epoch to which updates of the current value are written. If several epochs are
    /// visible, this is the one that expires last.
    pub(super) fn epoch_for_updates(&self) -> Option<u64> {
        let last = self.visible().max_by_key(|stored| stored.expiry_order());
        last.map(|stored| stored.item.epoch)
    }

    /// Whether a `DEL` would have nothing to remove. Returns `false` for an expired value, because
    /// another replica may have extended its TTL.
    pub(super) fn has_nothing_to_delete(&self) -> bool {
        self.expiries.is_empty() && self.delete_markers().count() == self.items.len()
    }

    /// Returns the items that later epochs hide, and the expiry entries of deleted epochs.
    pub(super) fn hidden_dots(&self) -> DotSet {
        let items = self
            .items
            .iter()
            .filter(|stored| stored.is_hidden)
            .map(|stored| stored.sibling.range);
        let expiries = self
            .expiries
            .iter()
            .filter(|(epoch, ..)| *epoch < self.low_water_mark)
            .map(|(_, sibling, _)| sibling.range);
        items.chain(expiries).collect()
    }

    pub(super) fn all_dots(&self) -> DotSet {
        let items = self.items.iter().map(|stored| stored.sibling.range);
        let expiries = self.expiries.iter().map(|(_, sibling, _)| sibling.range);
        items.chain(expiries).collect()
    }

    /// Returns the dots of the epochs that have expired at `now_ms` and had expired before the
    /// latest epoch started. Removing them keeps a rate limiter's record from growing with each
    /// window.
    pub(super) fn expired_dots(&self, now_ms: u64) -> DotSet {
        let items = self
            .items
            .iter()
            .map(|stored| (stored.item.epoch, stored.sibling, stored.end_ms));
        items
            .chain(self.expiries.iter().copied())
            .filter(|(epoch, _, end_ms)| *epoch < self.last_ended && has_expired(*end_ms, now_ms))
            .map(|(_, sibling, _)| sibling.range)
            .collect()
    }

    /// Returns the latest timestamp at which any field was assigned.
    pub(super) fn timestamp(&self) -> Timestamp {
        let timestamps = self
            .items
            .iter()
            .map(|stored| stored.item.content.timestamp());
        timestamps.max().unwrap_or_default()
    }

    /// All expiry times that are stored for an epoch.
    pub(super) fn epoch_expiries(&self, epoch: u64) -> impl Iterator<Item = &'a Sibling> {
        let first = self.expiries.partition_point(|(other, ..)| *other < epoch);
        self.expiries[first..]
            .iter()
            .take_while(move |(other, ..)| *other == epoch)
            .map(|(_, sibling, _)| *sibling)
    }

    /// Whether an expired item arrived after its epoch's expiry entry had been deleted.
    pub(super) fn is_orphaned(&self, stored: &StoredItem<'a>, now_ms: u64) -> bool {
        self.epoch_expiries(stored.item.epoch).next().is_none()
            && has_expired(stored.item.end_ms, now_ms)
    }

    /// Returns the expiry entries whose epochs have no items.
    pub(super) fn unused_expiries(&self) -> impl Iterator<Item = &'a Sibling> {
        let used: BTreeSet<u64> = self.items.iter().map(|stored| stored.item.epoch).collect();
        let unused = self
            .expiries
            .iter()
            .filter(move |(epoch, ..)| !used.contains(epoch));
        unused.map(|(_, sibling, _)| *sibling)
    }

    /// Returns the value's expiry time in milliseconds since the Unix epoch. `None` if it has no
    /// TTL, or if there is no value.
    pub(super) fn end_ms(&self) -> Option<u64> {
        latest_expiry_ms(self.visible().map(|stored| stored.end_ms))
    }

    /// Returns the value's expiry time and the earliest expiry time of its items. Removed-field
    /// markers count as items, because an older value may become visible when one expires.
    pub(super) fn expiry(&self) -> CrdtExpiry {
        CrdtExpiry::new(self.end_ms(), self.current().map(|stored| stored.end_ms))
    }

    /// Returns the causal context for a response. Its timestamp field holds the value's expiry
    /// time, so that a TTL update also changes the context.
    pub(super) fn context(&self) -> CausalContext {
        let ms = self.end_ms().unwrap_or(0);
        CausalContext {
            latest: Timestamp { ms, tick: 0 },
            ..CausalContext::from_siblings(self.visible().map(|stored| stored.sibling))
        }
    }

    /// Whether all items expire at the same time, and none has had its data deleted. Otherwise, an
    /// item that is invisible now may become visible later.
    pub(super) fn expires_uniformly(&self) -> bool {
        let items = self
            .current()
            .filter(|stored| stored.item.content != RedisItemPayload::DeleteMarker);
        let mut ends = items.map(|stored| stored.end_ms);
        let first = ends.next();
        ends.all(|end| Some(end) == first) && self.stripped_items().next().is_none()
    }

    /// Returns the dots of the visible items.
    pub(super) fn dots(&self) -> Vec<Dot> {
        self.visible()
            .map(|stored| stored.sibling.range.dot)
            .collect()
    }

    /// Returns the cell of a field or member, or of the string itself for `None`.
    pub(super) fn cell(&self, field: Option<FieldName<'a>>) -> Option<&Cell<'a>> {
        self.cells.get(&field)
    }

    /// Whether any item is visible.
    pub(super) fn has_value(&self) -> bool {
        self.visible().next().is_some()
    }

    /// Materializes the client-visible value.
    pub(super) fn value(&self) -> Option<RedisValue> {
        self.partial_value(|_| true)
    }

    /// Materializes the value with only the fields, members or elements that match `is_wanted`,
    /// possibly none. If regions concurrently created values of different types, the first type in
    /// this order wins: string, hash, set, sorted set, list.
    pub(super) fn partial_value(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<RedisValue> {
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
        if let Some(elements) = collect_matching(elements, &is_wanted) {
            return Some(RedisValue::Set(elements));
        }
        if let Some(members) = self.fields(true, &is_wanted, Cell::score) {
            return Some(RedisValue::SortedSet(members));
        }
        let elements = self
            .list()
            .into_iter()
            .map(|(_, sibling, element)| (sibling, element));
        collect_matching(elements, &is_wanted).map(RedisValue::List)
    }

    /// Collects the matching fields or members, with the value that `read` returns for each. `None`
    /// if there are no fields or members at all.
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
        let mut elements: Vec<_> = self
            .visible()
            .filter_map(|stored| match stored.item.content {
                RedisItemPayload::ListElement(position, element) => {
                    Some((position, stored.sibling, element))
                }
                _ => None,
            })
            .collect();
        // The sort is stable, so the dots order elements with the same position.
        elements.sort_by_key(|(position, ..)| *position);
        elements
    }
}

/// Collects the matching elements without copying them. `None` if `elements` is empty.
fn collect_matching<'a, T: FromIterator<Bytes>>(
    elements: impl Iterator<Item = (&'a Sibling, &'a [u8])>,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Option<T> {
    let mut elements = elements.peekable();
    elements.peek()?;
    let elements = elements
        .filter(|(_, element)| is_wanted(element))
        .map(|(sibling, element)| sibling.payload.slice_ref(element));
    Some(elements.collect())
}

impl StoredItem<'_> {
    fn is_current(&self) -> bool {
        !self.is_expired && !self.is_hidden
    }

    /// Returns a sort key that orders epochs by expiry time.
    fn expiry_order(&self) -> (u64, u64) {
        (self.end_ms.unwrap_or(u64::MAX), self.item.epoch)
    }
}

/// Returns the earliest timestamp that a write in this epoch can have.
pub(super) fn start_timestamp(epoch: u64) -> Timestamp {
    Timestamp {
        ms: began_ms(epoch),
        tick: 0,
    }
}

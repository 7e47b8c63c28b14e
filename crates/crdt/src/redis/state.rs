//! Conflict resolution on read: materializes a Redis value from its stored fields and elements
//! (*items*). Each item belongs to one incarnation of the key, its *epoch*.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{DecodeError, Dot, DotSet, Record, Sibling};
use quorate_redis::RedisValue;

use super::cell::{Assignment, Cell, StoredTotal};
use super::epoch::began_ms;
use super::item::{
    FieldName, IncrementTotal, IncrementValue, Item, RedisItemPayload, Reset, decode_epoch,
    totals_bytes,
};
use super::visibility::{
    EndSource, ExpiryEntry, StoredItem, hide_before, hide_replaced, hide_reset, mark_expired,
};
use crate::base::context::CausalContext;
use crate::base::expiry::{CrdtExpiry, has_expired, latest_expiry_ms};
use crate::base::timestamp::Timestamp;
use crate::base::totals::{TotalVersion, TotalVersions};

/// The decoded items of a record, with the state of their epochs.
pub(super) struct State<'a> {
    /// The decoded items, in ascending dot order.
    pub(super) items: Vec<StoredItem<'a>>,
    /// The expiry entries, sorted by epoch.
    pub(super) expiries: Vec<ExpiryEntry<'a>>,
    /// The removals of totals. They belong to no epoch, and are not among the `items`.
    pub(super) resets: Vec<(&'a Sibling, Reset<'a>)>,
    /// All epochs below this one have been deleted.
    pub(super) low_water_mark: u64,
    /// The newest epoch that had expired by the time the latest epoch started, or 0.
    pub(super) last_ended: u64,
    /// The latest known epoch.
    pub(super) latest: u64,
    /// The last-writer-wins cell of each hash field or sorted set member. The key `None` holds a
    /// string value.
    cells: BTreeMap<Option<FieldName<'a>>, Cell<'a>>,
}

impl<'a> State<'a> {
    /// Decodes a record and resolves item visibility at `now_ms`, in milliseconds since the Unix
    /// epoch.
    pub(super) fn decode(record: &'a Record, now_ms: u64) -> Result<Self, DecodeError> {
        let mut state = State {
            items: Vec::with_capacity(record.live().len()),
            expiries: expiry_entries(record)?,
            resets: Vec::new(),
            low_water_mark: 0,
            last_ended: 0,
            latest: 0,
            cells: BTreeMap::new(),
        };
        for (sibling, end_ms) in record.live_with_deadlines() {
            state.latest = state.latest.max(decode_epoch(sibling)?);
            if sibling.is_expiry() {
                continue;
            }
            let item = Item::decode(sibling)?;
            if let RedisItemPayload::Reset(reset) = item.content {
                state.resets.push((sibling, reset));
                continue;
            }
            state.low_water_mark = state.low_water_mark.max(item.low_water_mark);
            let entry = state.epoch_end(item.epoch);
            state
                .items
                .push(StoredItem::new(sibling, item, end_ms, entry));
        }
        hide_replaced(&mut state.items, state.low_water_mark);
        let mut expiries = state.expiries.iter();
        if let Some(ended) = expiries.rfind(|it| has_expired(it.end_ms, began_ms(state.latest))) {
            state.last_ended = ended.epoch;
            hide_before(&mut state.items, ended);
        }
        hide_reset(&mut state.items, &state.resets);
        mark_expired(&mut state.items, now_ms);
        state.add_assignments();
        state.add_totals();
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

    fn add_assignments(&mut self) {
        for stored in self.items.iter().filter(|stored| stored.is_current()) {
            let (timestamp, text) = match stored.item.content {
                RedisItemPayload::String(text) => (start_timestamp(stored.item.epoch), Some(text)),
                RedisItemPayload::Field(timestamp, _, text) => (timestamp, text),
                _ => continue,
            };
            let new = Assignment {
                timestamp,
                sibling: stored.sibling,
                text,
            };
            let field = stored.item.content.field();
            self.cells.entry(field).or_default().assign(new);
        }
    }

    /// Adds the totals to their cells, without the increments of their ended or reset versions.
    fn add_totals(&mut self) {
        let mut ended: TotalVersions<IncrementValue> = TotalVersions::default();
        let mut end = |dot: Dot, total: &IncrementTotal<'_>| {
            let version = TotalVersion {
                through: dot.counter,
                sum: total.amount,
            };
            ended.insert_if_newer(total.first_dot(dot), version);
        };
        for (_, reset) in &self.resets {
            end(reset.dot, &reset.total);
        }
        let mut counted = Vec::new();
        for stored in &self.items {
            let Some((dot, added)) = stored.total_version() else {
                continue;
            };
            let cell = self.cells.get(&added.field);
            let is_replaced = cell.is_some_and(|cell| !cell.is_followed_by(stored.sibling, &added));
            if is_replaced || !stored.is_current() {
                end(dot, &added);
            } else if !stored.is_snapshot() {
                counted.push(StoredTotal::new(stored.sibling, stored.item.epoch, added));
            }
        }
        for total in counted {
            if let Some(rest) = total.without(&ended) {
                self.cells.entry(rest.added.field).or_default().add(rest);
            }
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
    /// visible, this is the one that expires last. `None` if only survivors are visible, because
    /// their epochs are deleted.
    pub(super) fn epoch_for_updates(&self) -> Option<u64> {
        self.visible()
            .filter(|stored| stored.item.epoch >= self.low_water_mark)
            .max_by_key(|stored| stored.expiry_order())
            .map(|stored| stored.item.epoch)
    }

    /// Whether a `DEL` would have nothing to remove. Returns `false` for an expired value, because
    /// another replica may have extended its TTL.
    pub(super) fn has_nothing_to_delete(&self) -> bool {
        self.expiries.is_empty() && self.delete_markers().count() == self.items.len()
    }

    /// Returns the items that later epochs hide, and the expiry entries of deleted epochs without
    /// survivors.
    pub(super) fn hidden_dots(&self) -> DotSet {
        let hidden = self.items.iter().filter(|stored| stored.is_hidden);
        let surviving: BTreeSet<u64> = self
            .items
            .iter()
            .filter(|stored| stored.item.epoch < self.low_water_mark && !stored.is_hidden)
            .map(|stored| stored.item.epoch)
            .collect();
        let expiries = self
            .expiries
            .iter()
            .filter(|entry| entry.epoch < self.low_water_mark && !surviving.contains(&entry.epoch))
            .map(|entry| entry.sibling.range);
        hidden.map(|it| it.sibling.range).chain(expiries).collect()
    }

    /// Returns the size of all totals and resets, in bytes.
    pub(super) fn totals_bytes(&self) -> usize {
        let items = self.items.iter().map(|stored| stored.sibling);
        totals_bytes(items.chain(self.resets.iter().map(|(sibling, _)| *sibling)))
    }

    /// Returns the dots of all items and expiry entries.
    pub(super) fn all_dots(&self) -> DotSet {
        let items = self.items.iter().map(|stored| stored.sibling.range);
        let expiries = self.expiries.iter().map(|entry| entry.sibling.range);
        items.chain(expiries).collect()
    }

    /// Returns the items and expiry entries that have expired at `now_ms`, with their epochs.
    pub(super) fn expired(&self, now_ms: u64) -> impl Iterator<Item = (u64, &'a Sibling)> {
        let items = self
            .items
            .iter()
            .filter(move |stored| has_expired(stored.end_ms, now_ms))
            .map(|stored| (stored.item.epoch, stored.sibling));
        let expiries = self
            .expiries
            .iter()
            .filter(move |entry| has_expired(entry.end_ms, now_ms))
            .map(|entry| (entry.epoch, entry.sibling));
        items.chain(expiries)
    }

    /// Returns the epochs that have current late items.
    pub(super) fn late_epochs(&self) -> BTreeSet<u64> {
        self.current()
            .filter(|stored| stored.end_source == EndSource::LateItem)
            .map(|stored| stored.item.epoch)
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

    fn entries_of(&self, epoch: u64) -> &[ExpiryEntry<'a>] {
        let first = self.expiries.partition_point(|entry| entry.epoch < epoch);
        let end = self.expiries.partition_point(|entry| entry.epoch <= epoch);
        &self.expiries[first..end]
    }

    /// Returns an expiry entry of an epoch. All of them have the same deadline.
    pub(super) fn epoch_end(&self, epoch: u64) -> Option<&ExpiryEntry<'a>> {
        self.entries_of(epoch).first()
    }

    /// All expiry times that are stored for an epoch.
    pub(super) fn epoch_expiries(&self, epoch: u64) -> impl Iterator<Item = &'a Sibling> {
        self.entries_of(epoch).iter().map(|entry| entry.sibling)
    }

    /// Returns the expiry entries whose epochs have no items.
    pub(super) fn unused_expiries(&self) -> impl Iterator<Item = &'a Sibling> {
        let used: BTreeSet<u64> = self.items.iter().map(|stored| stored.item.epoch).collect();
        let unused = self
            .expiries
            .iter()
            .filter(move |entry| !used.contains(&entry.epoch));
        unused.map(|entry| entry.sibling)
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
        ends.all(|end| Some(end) == first) && !self.items.iter().any(StoredItem::is_stripped)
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

/// Returns the expiry entries of a record, sorted by epoch.
fn expiry_entries(record: &Record) -> Result<Vec<ExpiryEntry<'_>>, DecodeError> {
    let mut entries = Vec::new();
    if record.expiries().next().is_none() {
        return Ok(entries);
    }
    for (sibling, end_ms) in record.live_with_deadlines().filter(|(s, _)| s.is_expiry()) {
        entries.push(ExpiryEntry {
            epoch: decode_epoch(sibling)?,
            sibling,
            end_ms,
        });
    }
    entries.sort_by_key(|entry| entry.epoch);
    Ok(entries)
}

/// Returns the earliest timestamp that a write in this epoch can have.
pub(super) fn start_timestamp(epoch: u64) -> Timestamp {
    Timestamp {
        ms: began_ms(epoch),
        tick: 0,
    }
}

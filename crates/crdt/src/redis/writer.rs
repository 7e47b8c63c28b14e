//! The delta mutator of Redis values: turns the effects of commands into a delta for replication.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, Expiry, ExpiryTime, Record, Sibling};
use quorate_redis::{ChangeSet, FieldChange, RedisValue, Score, ValueBuffer};

use super::cell::{Cell, fingerprint};
use super::epoch;
use super::item::{
    FieldName, IncrementTotal, IncrementValue, Item, RedisItemPayload, name_of, score_bytes,
};
use super::state::{State, start_of};
use crate::base::retention::RetentionBudget;
use crate::base::shared_expiry::{SharedExpiry, forget_oldest};
use crate::base::timestamp::Timestamp;
use crate::base::write::{NextDot, WriteContext};

pub(super) struct Writer<'a, 'n> {
    state: &'a State<'a>,
    draft: &'a ValueBuffer,
    inputs: WriteContext<'a>,
    next_dot: NextDot<'n>,
    /// The epoch of new items, and their low-water mark.
    epoch: u64,
    low_water_mark: u64,
    /// Whether the epoch is new.
    is_new: bool,
    timestamp: Timestamp,
    live: Vec<Sibling>,
    removed: DotSet,
    /// Replaced totals and removed list elements. They are not found in the order of their dots,
    /// so inserting them into `removed` one by one would take quadratic time.
    removed_unsorted: Vec<DotRange>,
    /// The room that is left for removed fields.
    room: RetentionBudget,
}

impl<'a, 'n> Writer<'a, 'n> {
    pub(super) fn new(
        state: &'a State<'a>,
        draft: &'a ValueBuffer,
        inputs: WriteContext<'a>,
        next_dot: NextDot<'n>,
    ) -> Self {
        let now_ms = inputs.now_ms;
        let is_renewed = draft.changes().is_renewed;
        // A clock may have jumped, and then the last epoch is far ahead. Its successor need not be
        // later if it removes everything.
        let latest = if is_renewed && start_of(state.latest).is_ahead(now_ms) {
            0
        } else {
            state.latest
        };
        let next = epoch::after(latest, now_ms, inputs.random);
        let (epoch, low_water_mark) = match state.epoch_of_changes() {
            _ if is_renewed => (next, next),
            Some(present) if !draft.changes().has_begun => (present, state.low_water_mark),
            // There is no value, or its last part was removed.
            _ => (next, state.low_water_mark),
        };
        Writer {
            state,
            draft,
            inputs,
            next_dot,
            epoch,
            low_water_mark,
            is_new: epoch == next,
            timestamp: Timestamp::after(state.timestamp().max(start_of(epoch)), now_ms),
            live: Vec::new(),
            removed: DotSet::new(),
            removed_unsorted: Vec::new(),
            room: RetentionBudget::REMOVED_FIELDS,
        }
    }

    pub(super) fn write(mut self) -> Record {
        let changes = self.draft.changes();
        let has_added = self.draft.has_added();
        let stays_absent = !has_added && self.draft.value().is_none() && self.state.is_blank();
        let is_needless = stays_absent && !(changes.is_renewed && self.inputs.marks_absent);
        if is_needless || *changes == ChangeSet::default() {
            return Record::new();
        }
        if changes.is_renewed {
            self.write_all();
        } else {
            self.write_changes();
        }
        // The commands have undone their own addition. `WATCH` still needs a new dot.
        if has_added && self.live.is_empty() && self.removed.is_empty() {
            self.put(RedisItemPayload::DeleteMarker);
        }
        if !self.live.is_empty() {
            self.remove_hidden();
        }
        self.write_expiries();
        Record::from_parts(self.live, self.removed)
    }

    fn remove_hidden(&mut self) {
        if self.draft.changes().is_renewed {
            self.removed.join(&self.state.everything());
            return;
        }
        self.removed.join(&self.state.hidden());
        self.removed.join(&self.state.ended(self.inputs.now_ms));
        // The new items have the low-water mark of the delete markers.
        let markers = self.state.delete_markers();
        markers.for_each(|marker| _ = self.removed.insert_range(marker.range));
        self.forget_removed_fields();
        let unused = self.state.unused_expiries().collect();
        forget_oldest(unused, Sibling::value_name, &mut self.removed);
    }

    /// Keeps only the newest removed fields. What the others have replaced is removed with them.
    fn forget_removed_fields(&mut self) {
        let items = self.state.items.iter();
        let fields = items.filter_map(|stored| match stored.item.content {
            RedisItemPayload::Field(timestamp, name, None) => {
                Some((timestamp, name, stored.sibling.range))
            }
            _ => None,
        });
        let fields = fields.filter(|(.., range)| !self.removed.contains(range.dot));
        let mut fields: Vec<_> = fields.collect();
        fields.sort_by_key(|(timestamp, _, range)| Reverse((*timestamp, range.dot)));
        let mut forgotten = BTreeSet::new();
        for (_, name, range) in fields {
            if !self.room.take(name.bytes.len()) {
                self.removed.insert_range(range);
                forgotten.insert(name);
            }
        }
        for stored in self.state.current().filter(|stored| !stored.is_visible) {
            let content = stored.item.content;
            let is_replaced = !matches!(content, RedisItemPayload::Field(_, _, None));
            if is_replaced
                && content
                    .field()
                    .is_some_and(|name| forgotten.contains(&name))
            {
                self.removed.insert_range(stored.sibling.range);
            }
        }
    }

    fn put(&mut self, content: RedisItemPayload<'_>) {
        let range = (self.next_dot)();
        self.put_at(range, content);
    }

    fn put_at(&mut self, range: DotRange, content: RedisItemPayload<'_>) {
        let item = Item {
            epoch: self.epoch,
            low_water_mark: self.low_water_mark,
            end_ms: self.draft.expires_ms(),
            content,
        };
        self.live.push(Sibling {
            range,
            payload: item.payload(),
            expiry: Expiry::of_item(name_of(self.epoch)),
        });
    }

    fn put_field(&mut self, bytes: &[u8], text: &[u8]) {
        let name = FieldName {
            is_member: false,
            bytes,
        };
        self.put(RedisItemPayload::Field(self.timestamp, name, Some(text)));
    }

    fn put_member(&mut self, bytes: &[u8], score: Score) {
        let name = FieldName {
            is_member: true,
            bytes,
        };
        self.put(RedisItemPayload::Field(
            self.timestamp,
            name,
            Some(&score_bytes(score)),
        ));
    }

    fn write_all(&mut self) {
        match self.draft.value() {
            None => self.put(RedisItemPayload::DeleteMarker),
            Some(RedisValue::String(text)) => self.put(RedisItemPayload::String(text)),
            Some(RedisValue::Hash(fields)) => {
                for (name, text) in fields {
                    self.put_field(name, text);
                }
            }
            Some(RedisValue::Set(elements)) => {
                for element in elements {
                    self.put(RedisItemPayload::Element(element));
                }
            }
            Some(RedisValue::SortedSet(members)) => {
                for (name, score) in members {
                    self.put_member(name, *score);
                }
            }
            Some(RedisValue::List(elements)) => {
                for (position, element) in (0..).zip(elements) {
                    self.put(RedisItemPayload::ListElement(position, element));
                }
            }
        }
    }

    fn write_changes(&mut self) {
        let draft = self.draft;
        let mut had_totals = self.remove_changed();
        if let Some(by) = draft.changes().added {
            self.add(None, IncrementValue::Decimal(by));
        }
        for (name, change) in &draft.changes().fields {
            if let Some(name) = self.write_field(name, *change) {
                had_totals.remove(&name);
            }
        }
        // Another node may be adding to these fields.
        for name in had_totals {
            if self.room.take(name.bytes.len()) {
                self.put(RedisItemPayload::Field(self.timestamp, name, None));
            }
        }
        if let (Some(origins), Some(RedisValue::List(elements))) =
            (&draft.changes().origins, draft.value())
        {
            self.write_list(origins, elements);
        }
        let elements = draft.changes().elements.iter();
        let added = elements.filter(|(_, is_added)| **is_added);
        added.for_each(|(element, _)| self.put(RedisItemPayload::Element(element)));
        self.removed
            .join(&self.removed_unsorted.drain(..).collect());
        let mut kept = self.state.current();
        let has_low_water_mark = kept.any(|stored| {
            stored.item.low_water_mark >= self.low_water_mark
                && !self.removed.contains(stored.sibling.range.dot)
        });
        if self.low_water_mark > 0 && self.live.is_empty() && !has_low_water_mark {
            self.put(RedisItemPayload::DeleteMarker);
        }
    }

    /// Writes the change of a field or member. Returns its name, unless the value lacks it now.
    fn write_field(&mut self, bytes: &'a [u8], change: FieldChange) -> Option<FieldName<'a>> {
        let is_member = matches!(self.draft.value(), Some(RedisValue::SortedSet(_)));
        let name = Some(FieldName { is_member, bytes });
        match (self.draft.value()?, change) {
            (RedisValue::Hash(_), FieldChange::Added(by)) => {
                self.add(name, IncrementValue::Decimal(by))
            }
            (RedisValue::Hash(fields), _) => self.put_field(bytes, fields.get(bytes)?),
            (RedisValue::SortedSet(members), FieldChange::AddedToScore(sum)) => {
                let result = *members.get(bytes)?;
                self.add(
                    name,
                    IncrementValue::Score {
                        sum,
                        result,
                        seen: 0,
                    },
                );
            }
            (RedisValue::SortedSet(members), _) => self.put_member(bytes, *members.get(bytes)?),
            _ => return None,
        }
        name
    }

    /// Removes the elements that the list has lost, and puts the new ones at its ends.
    fn write_list(&mut self, origins: &VecDeque<Option<usize>>, elements: &VecDeque<Bytes>) {
        let before = self.state.list();
        let mut kept = origins.iter().flatten().peekable();
        for (index, (_, sibling, _)) in before.iter().enumerate() {
            if kept.next_if_eq(&&index).is_none() {
                self.removed_unsorted.push(sibling.range);
            }
        }
        // New elements before the first old one get positions below the old list. All others get
        // positions above it.
        let on_left = origins.iter().position(Option::is_some).unwrap_or(0);
        let first = before.first().map_or(0, |(position, ..)| *position);
        let mut last = before.last().map_or(0, |(position, ..)| *position);
        for (index, (origin, element)) in origins.iter().zip(elements).enumerate() {
            let position = match origin {
                Some(_) => continue,
                None if index < on_left => first.saturating_sub((on_left - index) as i64),
                None => last.saturating_add(1),
            };
            last = last.max(position);
            self.put(RedisItemPayload::ListElement(position, element));
        }
    }

    /// Removes the items of fields and elements that were changed. If no part of the value is left,
    /// removes everything: other regions may have created values of other types. Returns the fields
    /// that had totals.
    fn remove_changed(&mut self) -> BTreeSet<FieldName<'a>> {
        let (changes, mut had_totals) = (self.draft.changes(), BTreeSet::new());
        let is_over = self.draft.value().is_none() || changes.has_begun;
        for stored in self.state.current() {
            let content = stored.item.content;
            let is_changed = match (content, content.field()) {
                (RedisItemPayload::Element(element), _) => changes.elements.contains_key(element),
                (_, Some(name)) => {
                    let change = changes.fields.get(name.bytes);
                    matches!(change, Some(FieldChange::Assigned | FieldChange::Removed))
                }
                _ => false,
            };
            if is_changed || (is_over && content.is_data()) {
                self.removed.insert_range(stored.sibling.range);
                if let RedisItemPayload::Total(IncrementTotal { field, .. }) = content
                    && (is_changed || stored.is_visible)
                {
                    had_totals.extend(field);
                }
            }
        }
        had_totals
    }

    /// Adds to a number: to the total of this actor (rule R7).
    fn add(&mut self, field: Option<FieldName<'a>>, by: IncrementValue) {
        let range = (self.next_dot)();
        let cell = self.state.cell(field);
        let text = cell.and_then(|cell| cell.assigned);
        let base = text.map_or(Timestamp::default(), |text| text.timestamp);
        let mut added = IncrementTotal {
            field,
            base: base.max(start_of(self.epoch)),
            began: range.dot.counter,
            amount: by,
        };
        let mut totals = cell.into_iter().flat_map(|cell| cell.totals().rev());
        let own = totals.find(|one| {
            let dot = one.sibling.range.dot;
            (one.epoch, dot.actor) == (self.epoch, range.dot.actor)
                && self.inputs.own.find(dot).is_some()
        });
        if let Some(own) = own {
            added = IncrementTotal {
                amount: own.added.amount.plus(by),
                ..own.added
            };
            self.removed_unsorted.push(own.sibling.range);
        }
        let replaced = own.map(|own| own.sibling.range.dot);
        let stays = |dot: &Dot| Some(*dot) != replaced && !self.removed.contains(*dot);
        if let IncrementValue::Score { seen, .. } = &mut added.amount {
            let others = cell.into_iter().flat_map(Cell::dots).filter(stays);
            *seen = fingerprint(others.chain([range.dot]));
        }
        let text = text.filter(|text| stays(&text.sibling.range.dot));
        self.put_at(range, RedisItemPayload::Total(added));
        // A replica that lacks the text would show a wrong number.
        self.live.extend(text.map(|text| text.sibling.clone()));
    }

    fn write_expiries(&mut self) {
        let (draft, inputs) = (self.draft, self.inputs);
        if draft.value().is_none() {
            return;
        }
        if self.is_new {
            if draft.expires_ms().is_some() {
                let first = ExpiryTime::new(draft.expires_ms());
                let new = SharedExpiry::new(name_of(self.epoch), []);
                self.live.push(new.store(first, inputs, self.next_dot));
            }
            return;
        }
        if !draft.changes().has_new_end {
            return;
        }
        for epoch in self.state.epochs() {
            let shared = SharedExpiry::new(name_of(epoch), self.state.expiries_of(epoch));
            let present = shared.present().unwrap_or_default();
            let new = shared.store(present.changed(draft.expires_ms()), inputs, self.next_dot);
            shared.remove_earlier(new.range.dot, &mut self.removed);
            self.live.push(new);
        }
    }
}

//! Turns what commands have changed into a record.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quorate_causal::{Deadline, DotRange, DotSet, Expiry, Record, Sibling};
use quorate_redis::{Changes, Draft, FieldChange, RedisValue};

use super::epoch;
use super::item::{Added, Item, RedisContent, name_of};
use super::state::{State, start_of};
use crate::base::room::Room;
use crate::base::shared_deadline::{SharedDeadline, forget_oldest};
use crate::base::stamp::Stamp;
use crate::base::totals::Total;
use crate::base::write::{NextDot, WriteInputs};

pub(super) struct Writer<'a, 'n> {
    state: &'a State<'a>,
    draft: &'a Draft,
    inputs: WriteInputs<'a>,
    next_dot: NextDot<'n>,
    /// The epoch of new items, and their floor.
    epoch: u64,
    floor: u64,
    /// Whether the epoch is new.
    is_new: bool,
    stamp: Stamp,
    live: Vec<Sibling>,
    removed: DotSet,
    /// The room that is left for removed fields.
    room: Room,
}

impl<'a, 'n> Writer<'a, 'n> {
    pub(super) fn new(
        state: &'a State<'a>,
        draft: &'a Draft,
        inputs: WriteInputs<'a>,
        next_dot: NextDot<'n>,
    ) -> Self {
        let now_ms = inputs.now_ms;
        let is_renewed = draft.changes().is_renewed;
        // A clock may have jumped, and then the last epoch is far ahead. Its successor need not be
        // later if it removes everything.
        let latest = match is_renewed && start_of(state.latest).is_ahead(now_ms) {
            true => 0,
            false => state.latest,
        };
        let next = epoch::after(latest, now_ms, inputs.random);
        let (epoch, floor) = match state.epoch_of_changes() {
            _ if is_renewed => (next, next),
            Some(present) if !draft.changes().has_begun => (present, state.floor),
            // There is no value, or its last part was removed.
            _ => (next, state.floor),
        };
        Writer {
            state,
            draft,
            inputs,
            next_dot,
            epoch,
            floor,
            is_new: epoch == next,
            stamp: Stamp::after(state.stamp().max(start_of(epoch)), now_ms),
            live: Vec::new(),
            removed: DotSet::new(),
            room: Room::REMOVED_FIELDS,
        }
    }

    pub(super) fn write(mut self) -> Record {
        let changes = self.draft.changes();
        let stays_absent = self.draft.value().is_none() && self.state.is_blank();
        let is_needless = stays_absent && !(changes.is_renewed && self.inputs.marks_absent);
        if is_needless || *changes == Changes::default() {
            return Record::new();
        }
        match changes.is_renewed {
            true => self.write_all(),
            false => self.write_changes(),
        }
        if !self.live.is_empty() {
            self.remove_hidden();
        }
        self.write_deadlines();
        Record::from_parts(self.live, self.removed)
    }

    fn remove_hidden(&mut self) {
        if self.draft.changes().is_renewed {
            self.removed.join(&self.state.everything());
            return;
        }
        self.removed.join(&self.state.hidden());
        self.removed.join(&self.state.ended(self.inputs.now_ms));
        // The new items have the floor of the marks.
        let marks = self.state.marks();
        marks.for_each(|mark| _ = self.removed.insert_range(mark.range));
        self.forget_removed_fields();
        let unused = self.state.unused_deadlines().collect();
        forget_oldest(unused, Sibling::value_name, &mut self.removed);
    }

    /// Keeps only the newest removed fields. What the others have replaced is removed with them.
    fn forget_removed_fields(&mut self) {
        let items = self.state.items.iter();
        let fields = items.filter_map(|stored| match stored.item.content {
            RedisContent::Field(stamp, name, None) => Some((stamp, name, stored.sibling.range)),
            _ => None,
        });
        let fields = fields.filter(|(.., range)| !self.removed.contains(range.dot));
        let mut fields: Vec<_> = fields.collect();
        fields.sort_by_key(|(stamp, _, range)| Reverse((*stamp, range.dot)));
        let mut forgotten = BTreeSet::new();
        for (_, name, range) in fields {
            if !self.room.take(name.len()) {
                self.removed.insert_range(range);
                forgotten.insert(name);
            }
        }
        for stored in self.state.current().filter(|stored| !stored.is_visible) {
            let content = stored.item.content;
            let is_replaced = !matches!(content, RedisContent::Field(_, _, None));
            if is_replaced && content.field().is_some_and(|name| forgotten.contains(name)) {
                self.removed.insert_range(stored.sibling.range);
            }
        }
    }

    fn put(&mut self, content: RedisContent<'_>) {
        let range = (self.next_dot)();
        self.put_at(range, content);
    }

    fn put_at(&mut self, range: DotRange, content: RedisContent<'_>) {
        let item = Item {
            epoch: self.epoch,
            floor: self.floor,
            end_ms: self.draft.expires_ms(),
            content,
        };
        self.live.push(Sibling {
            range,
            payload: item.payload(),
            expiry: Expiry::of_item(name_of(self.epoch)),
        });
    }

    fn write_all(&mut self) {
        match self.draft.value() {
            None => self.put(RedisContent::Mark),
            Some(RedisValue::String(text)) => self.put(RedisContent::String(text)),
            Some(RedisValue::Hash(fields)) => {
                for (name, text) in fields {
                    self.put(RedisContent::Field(self.stamp, name, Some(text)));
                }
            }
            Some(RedisValue::Set(elements)) => {
                elements
                    .iter()
                    .for_each(|element| self.put(RedisContent::Element(element)));
            }
        }
    }

    fn write_changes(&mut self) {
        let draft = self.draft;
        if let Some(by) = draft.changes().added {
            self.add(None, by);
        }
        let had_totals = self.remove_changed();
        for (name, change) in &draft.changes().fields {
            let text = match draft.value() {
                Some(RedisValue::Hash(fields)) => fields.get(name),
                _ => None,
            };
            match (change, text) {
                (FieldChange::Added(by), Some(_)) => self.add(Some(name), *by),
                (_, Some(text)) => self.put(RedisContent::Field(self.stamp, name, Some(text))),
                // Another node may be adding to the field.
                (_, None) if had_totals.contains(&name[..]) && self.room.take(name.len()) => {
                    self.put(RedisContent::Field(self.stamp, name, None));
                }
                (_, None) => {}
            }
        }
        let elements = draft.changes().elements.iter();
        let added = elements.filter(|(_, is_added)| **is_added);
        added.for_each(|(element, _)| self.put(RedisContent::Element(element)));
        let mut kept = self.state.current();
        let has_floor = kept.any(|stored| {
            stored.item.floor >= self.floor && !self.removed.contains(stored.sibling.range.dot)
        });
        if self.floor > 0 && self.live.is_empty() && !has_floor {
            self.put(RedisContent::Mark);
        }
    }

    /// Removes the items of fields and elements that were changed. If no part of the value is left,
    /// removes everything: other regions may have created values of other types. Returns the fields
    /// that had totals.
    fn remove_changed(&mut self) -> BTreeSet<&'a [u8]> {
        let (changes, mut had_totals) = (self.draft.changes(), BTreeSet::new());
        let is_over = self.draft.value().is_none() || changes.has_begun;
        for stored in self.state.current() {
            let content = stored.item.content;
            let is_changed = match (content, content.field()) {
                (RedisContent::Element(element), _) => changes.elements.contains_key(element),
                (_, Some(name)) => {
                    let change = changes.fields.get(name);
                    change.is_some_and(|change| !matches!(change, FieldChange::Added(_)))
                }
                _ => false,
            };
            if is_changed || (is_over && stored.is_visible) {
                self.removed.insert_range(stored.sibling.range);
                if let RedisContent::Total(Added { field, .. }) = content {
                    had_totals.extend(field);
                }
            }
        }
        had_totals
    }

    /// Adds to a number: to the total of this actor (rule R7).
    fn add(&mut self, field: Option<&'a [u8]>, by: i128) {
        let range = (self.next_dot)();
        let cell = self.state.cell(field);
        let text = cell.and_then(|cell| cell.assigned);
        let base = text.map_or(Stamp::default(), |text| text.stamp);
        let mut added = Added {
            field,
            base: base.max(start_of(self.epoch)),
            total: Total::new(range.dot),
        };
        let mut totals = cell.into_iter().flat_map(|cell| cell.totals().rev());
        let own = totals.find(|one| {
            let dot = one.sibling.range.dot;
            (one.epoch, dot.actor) == (self.epoch, range.dot.actor)
                && self.inputs.own.find(dot).is_some()
        });
        if let Some(own) = own {
            added = own.added;
            self.removed.insert_range(own.sibling.range);
        }
        added.total = added.total.plus(by);
        self.put_at(range, RedisContent::Total(added));
        // A replica that lacks the text would show a wrong number.
        self.live.extend(text.map(|text| text.sibling.clone()));
    }

    fn write_deadlines(&mut self) {
        let (draft, inputs) = (self.draft, self.inputs);
        if draft.value().is_none() {
            return;
        }
        if self.is_new {
            if draft.expires_ms().is_some() {
                let first = Deadline::new(draft.expires_ms());
                let new = SharedDeadline::new(name_of(self.epoch), []);
                self.live.push(new.store(first, inputs, self.next_dot));
            }
            return;
        }
        if !draft.changes().has_new_end {
            return;
        }
        for epoch in self.state.epochs() {
            let shared = SharedDeadline::new(name_of(epoch), self.state.deadlines_of(epoch));
            let present = shared.present().unwrap_or_default();
            let new = shared.store(present.changed(draft.expires_ms()), inputs, self.next_dot);
            shared.remove_earlier(new.range.dot, &mut self.removed);
            self.live.push(new);
        }
    }
}

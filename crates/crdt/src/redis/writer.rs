//! The delta mutator of Redis values: turns the effects of commands into a delta for replication.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, Expiry, ExpiryTime, Record, Sibling};
use quorate_redis::{ChangeSet, FieldChange, RedisValue, Score, ValueBuffer};

use super::cell::{Cell, fingerprint};
use super::epoch::{self, began_ms};
use super::item::{
    FieldName, IncrementTotal, IncrementValue, Item, RedisItemPayload, decode_epoch, encode_score,
    epoch_to_incarnation_id,
};
use super::resets::{new_resets, reset_item, unused_resets};
use super::snapshots::{needs_snapshots, replace_snapshots};
use super::state::{State, start_timestamp};
use crate::base::baselines::History;
use crate::base::retention::RetentionBudget;
use crate::base::shared_expiry::{
    SharedExpiry, evict_oldest_expiries, latest_written_ms, values_known_to_lost_replica,
};
use crate::base::timestamp::Timestamp;
use crate::base::write::{NextDot, WriteContext};

/// Whether these changes replace or remove a value, field or member, and so its totals.
pub(super) fn replaces_numbers(changes: &ChangeSet) -> bool {
    let mut fields = changes.fields.values();
    changes.is_renewed
        || fields.any(|change| matches!(change, FieldChange::Assigned | FieldChange::Removed))
}

pub(super) struct Writer<'a, 'n> {
    state: &'a State<'a>,
    buffer: &'a ValueBuffer,
    inputs: WriteContext<'a>,
    history: History<'a>,
    next_dot: NextDot<'n>,
    /// The epoch (incarnation of the key) to which the new items belong.
    epoch: u64,
    /// The key's epochs below this number have been deleted. Each new item stores the number.
    low_water_mark: u64,
    /// Whether this write starts `epoch`, rather than continuing an existing one.
    is_new: bool,
    timestamp: Timestamp,
    live: Vec<Sibling>,
    removed: DotSet,
    /// The dots of replaced counter totals and removed list elements, in no particular order. They
    /// are collected here because inserting unsorted dots into `removed` one by one takes quadratic
    /// time.
    removed_unsorted: Vec<DotRange>,
    /// The remaining retention budget for the markers of removed hash fields.
    retention_budget: RetentionBudget,
}

impl<'a, 'n> Writer<'a, 'n> {
    pub(super) fn new(
        state: &'a State<'a>,
        buffer: &'a ValueBuffer,
        inputs: WriteContext<'a>,
        next_dot: NextDot<'n>,
    ) -> Self {
        let now_ms = inputs.now_ms;
        let is_renewed = buffer.changes().is_renewed;
        let mut latest = state.latest;
        if is_renewed {
            // Follow all known items, even those of a node whose clock is ahead. Ignore a time that
            // a clock jump put far in the future: the new epoch then follows the local clock.
            let written_ms = latest_written_ms(state.items.iter().map(|stored| stored.sibling));
            let known = [latest, epoch::first_at(written_ms)].into_iter();
            let plausible = known.filter(|epoch| !start_timestamp(*epoch).is_ahead(now_ms));
            latest = plausible.max().unwrap_or(0);
        }
        let next = epoch::after(latest, now_ms, inputs.random);
        let (epoch, low_water_mark) = match state.epoch_for_updates() {
            _ if is_renewed => (next, next),
            Some(current) if !buffer.changes().has_begun => (current, state.low_water_mark),
            // The key has no value or only survivors, or the commands emptied it.
            _ => (next, state.low_water_mark),
        };
        Writer {
            state,
            buffer,
            inputs,
            history: History::new(inputs, || state.totals_bytes()),
            next_dot,
            epoch,
            low_water_mark,
            is_new: epoch == next,
            timestamp: Timestamp::after(state.timestamp().max(start_timestamp(epoch)), now_ms),
            live: Vec::new(),
            removed: DotSet::new(),
            removed_unsorted: Vec::new(),
            retention_budget: RetentionBudget::REMOVED_FIELDS,
        }
    }

    pub(super) fn write(mut self) -> Record {
        let changes = self.buffer.changes();
        let has_added = self.buffer.has_added();
        let remains_absent =
            !has_added && self.buffer.value().is_none() && self.state.has_nothing_to_delete();
        let is_noop = remains_absent && !(changes.is_renewed && self.inputs.marks_absent);
        if is_noop || *changes == ChangeSet::default() {
            return Record::new();
        }
        if changes.is_renewed {
            self.write_all();
        } else {
            self.write_changes();
        }
        // If the commands undid their own addition, write a delete marker, so that `WATCH` sees a
        // new dot and detects the write.
        if has_added && self.live.is_empty() && self.removed.is_empty() {
            self.put(RedisItemPayload::DeleteMarker);
        }
        if !self.live.is_empty() {
            self.remove_hidden();
        }
        self.detach_late_items();
        self.write_expiries();
        if self.inputs.stores_write_times {
            self.write_resets();
        }
        if needs_snapshots(self.state, self.buffer, self.inputs) {
            let snapshots =
                replace_snapshots(self.state, &mut self.removed, self.inputs, self.next_dot);
            self.live.extend(snapshots);
        }
        Record::from_parts(self.live, self.removed)
    }

    fn remove_hidden(&mut self) {
        if self.buffer.changes().is_renewed {
            self.removed.join(&self.state.all_dots());
            return;
        }
        self.removed.join(&self.state.hidden_dots());
        // Remove the epochs that had expired before the latest one started, so that the record of a
        // rate limiter does not grow with each window.
        let mut ended: Vec<&Sibling> = self
            .state
            .expired(self.inputs.now_ms)
            .filter(|(epoch, _)| *epoch < self.state.last_ended)
            .map(|(_, sibling)| sibling)
            .collect();
        let mut unused: Vec<&Sibling> = self.state.unused_expiries().collect();
        let kept = values_known_to_lost_replica(
            ended.iter().chain(&unused).copied(),
            |sibling| decode_epoch(sibling).map_or(0, began_ms),
            self.inputs.sync_state,
        );
        ended.retain(|sibling| !kept.contains(&sibling.value_name()));
        unused.retain(|sibling| !kept.contains(&sibling.value_name()));
        self.removed
            .join(&ended.iter().map(|sibling| sibling.range).collect());
        // Remove the delete markers. They are redundant, because the new items record which epochs
        // were deleted (the low-water mark).
        for marker in self.state.delete_markers() {
            self.removed.insert_range(marker.range);
        }
        self.evict_removed_field_markers();
        evict_oldest_expiries(unused, Sibling::value_name, &mut self.removed);
    }

    /// Removes what has expired in the epochs of late items. A new expiry time for the late items
    /// would otherwise extend it too.
    fn detach_late_items(&mut self) {
        let epochs = self.state.late_epochs();
        if epochs.is_empty() {
            return;
        }
        let expired = self.state.expired(self.inputs.now_ms);
        let ended = expired.filter(|(epoch, _)| epochs.contains(epoch));
        self.removed
            .join(&ended.map(|(_, sibling)| sibling.range).collect());
    }

    /// Stores resets for the removed totals, and drops the resets that no replica needs.
    fn write_resets(&mut self) {
        if self.removed.is_empty() {
            return;
        }
        let resets = new_resets(self.state, &self.removed, self.inputs);
        // An index loads all resets only for the first kind of write, and never serves the second.
        let has_all_resets = replaces_numbers(self.buffer.changes())
            || self.state.current().count() < self.state.items.len();
        if !resets.is_empty() && has_all_resets {
            let unused = unused_resets(self.state, &self.removed).into_iter();
            let stable = unused.filter(|(_, reset)| reset.is_stable(self.inputs));
            self.removed
                .join(&stable.map(|(sibling, _)| sibling.range).collect());
        }
        for reset in resets {
            self.live.push(reset_item(reset, (self.next_dot)()));
        }
    }

    /// Evicts the oldest removed-field markers that exceed the budget, along with the items they
    /// hide.
    fn evict_removed_field_markers(&mut self) {
        let mut fields: Vec<_> = self
            .state
            .items
            .iter()
            .filter_map(|stored| match stored.item.content {
                RedisItemPayload::Field(timestamp, name, None) => {
                    Some((timestamp, name, stored.sibling.range))
                }
                _ => None,
            })
            .filter(|(.., range)| !self.removed.contains(range.dot))
            .collect();
        fields.sort_by_key(|(timestamp, _, range)| Reverse((*timestamp, range.dot)));
        let mut forgotten = BTreeSet::new();
        for (_, name, range) in fields {
            if !self.retention_budget.take(name.bytes.len()) {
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
        self.put_with_dot(range, content);
    }

    fn put_with_dot(&mut self, range: DotRange, content: RedisItemPayload<'_>) {
        let item = Item {
            epoch: self.epoch,
            low_water_mark: self.low_water_mark,
            end_ms: self.buffer.expires_ms(),
            content,
        };
        // Only additions can survive a `SET` or `DEL`. A string is a `SET` itself.
        let is_addition = content.is_data() && !matches!(content, RedisItemPayload::String(_));
        let written_ms = if is_addition {
            self.inputs.written_ms()
        } else {
            0
        };
        self.live.push(Sibling {
            range,
            payload: item.payload(),
            expiry: Expiry::for_item(epoch_to_incarnation_id(self.epoch)).written_at(written_ms),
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
            Some(&encode_score(score)),
        ));
    }

    fn write_all(&mut self) {
        match self.buffer.value() {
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
        let buffer = self.buffer;
        let mut had_totals = self.remove_changed();
        if let Some(by) = buffer.changes().added {
            self.increment_total(None, IncrementValue::Decimal(by));
        }
        for (name, change) in &buffer.changes().fields {
            if let Some(name) = self.write_field(name, *change) {
                had_totals.remove(&name);
            }
        }
        // Without resets, mark these fields as removed, because another node may be incrementing
        // them concurrently.
        for name in had_totals {
            if !self.inputs.stores_write_times && self.retention_budget.take(name.bytes.len()) {
                self.put(RedisItemPayload::Field(self.timestamp, name, None));
            }
        }
        if let (Some(origins), Some(RedisValue::List(elements))) =
            (&buffer.changes().origins, buffer.value())
        {
            self.write_list(origins, elements);
        }
        for (element, is_added) in &buffer.changes().elements {
            if *is_added {
                self.put(RedisItemPayload::Element(element));
            }
        }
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

    /// Writes the update of a field or member. Returns its name, or `None` if it no longer exists.
    fn write_field(&mut self, bytes: &'a [u8], change: FieldChange) -> Option<FieldName<'a>> {
        let is_member = matches!(self.buffer.value(), Some(RedisValue::SortedSet(_)));
        let name = Some(FieldName { is_member, bytes });
        match (self.buffer.value()?, change) {
            (RedisValue::Hash(_), FieldChange::Added(by)) => {
                self.increment_total(name, IncrementValue::Decimal(by))
            }
            (RedisValue::Hash(fields), _) => self.put_field(bytes, fields.get(bytes)?),
            (RedisValue::SortedSet(members), FieldChange::AddedToScore(sum)) => {
                let result = *members.get(bytes)?;
                self.increment_total(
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

    /// Removes the deleted list elements, and writes the new ones at either end of the list.
    fn write_list(&mut self, origins: &VecDeque<Option<usize>>, elements: &VecDeque<Bytes>) {
        let before = self.state.list();
        let mut kept = origins.iter().flatten().peekable();
        for (index, (_, sibling, _)) in before.iter().enumerate() {
            if kept.next_if_eq(&&index).is_none() {
                self.removed_unsorted.push(sibling.range);
            }
        }
        // Assign positions to the new elements. Those before the first existing element are
        // prepended, and the rest are appended.
        let prepended = origins.iter().position(Option::is_some).unwrap_or(0);
        let first = before.first().map_or(0, |(position, ..)| *position);
        let mut last = before.last().map_or(0, |(position, ..)| *position);
        for (index, (origin, element)) in origins.iter().zip(elements).enumerate() {
            let position = match origin {
                Some(_) => continue,
                None if index < prepended => first.saturating_sub((prepended - index) as i64),
                None => last.saturating_add(1),
            };
            last = last.max(position);
            self.put(RedisItemPayload::ListElement(position, element));
        }
    }

    /// Removes the items of changed fields and elements. If nothing of the value remains, removes
    /// all items, because other regions may have created values of other types. Returns the fields
    /// that had counter totals.
    fn remove_changed(&mut self) -> BTreeSet<FieldName<'a>> {
        let changes = self.buffer.changes();
        let mut had_totals = BTreeSet::new();
        let is_emptied = self.buffer.value().is_none() || changes.has_begun;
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
            if is_changed || (is_emptied && content.is_data()) {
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

    /// Increments a number by adding to this actor's total (rule R7).
    fn increment_total(&mut self, field: Option<FieldName<'a>>, by: IncrementValue) {
        let range = (self.next_dot)();
        let cell = self.state.cell(field);
        let text = cell.and_then(|cell| cell.assigned);
        let base = text.map_or(Timestamp::default(), |text| text.timestamp);
        let mut added = IncrementTotal {
            field,
            base: base.max(start_timestamp(self.epoch)),
            began: range.dot.counter,
            amount: by,
        };
        let mut totals = cell.into_iter().flat_map(|cell| cell.totals().rev());
        let own = totals.find(|total| {
            let dot = total.sibling.range.dot;
            total.epoch == self.epoch
                && dot.actor == range.dot.actor
                && !total.is_reduced
                && total.added.base >= base
                && self.inputs.own.find(dot).is_some()
        });
        if let Some((cell, own)) = cell.zip(own) {
            added = IncrementTotal {
                amount: own.added.amount.plus(by),
                ..own.added
            };
            self.removed_unsorted
                .extend(self.history.replaced_versions(cell.versions(&own)));
        }
        let replaced = own.map(|own| own.sibling.range.dot);
        let is_retained = |dot: &Dot| Some(*dot) != replaced && !self.removed.contains(*dot);
        if let IncrementValue::Score { seen, .. } = &mut added.amount {
            let others = cell.into_iter().flat_map(Cell::dots).filter(is_retained);
            *seen = fingerprint(others.chain([range.dot]));
        }
        let text = text.filter(|text| is_retained(&text.sibling.range.dot));
        self.put_with_dot(range, RedisItemPayload::Total(added));
        // Include the assignment, because a replica that lacks it would compute a wrong number.
        self.live.extend(text.map(|text| text.sibling.clone()));
    }

    fn write_expiries(&mut self) {
        let changes = self.buffer.changes();
        let end_ms = self.buffer.expires_ms();
        if self.buffer.value().is_none() {
            return;
        }
        let is_first_write = self.is_new && !self.live.is_empty() && end_ms.is_some();
        if !is_first_write && !changes.has_new_end {
            return;
        }
        let known = self.state.items.iter().map(|stored| stored.sibling);
        let written_ms = latest_written_ms(known.chain(&self.live));
        if is_first_write {
            let shared = SharedExpiry::new(epoch_to_incarnation_id(self.epoch), [], written_ms);
            let first = shared.build_sibling(ExpiryTime::new(end_ms), self.inputs, self.next_dot);
            self.live.push(first);
        }
        if changes.has_new_end && !changes.is_renewed && !changes.has_begun {
            for epoch in self.state.epochs() {
                self.write_expiry(epoch, written_ms);
            }
        }
    }

    /// Changes the expiry time of an epoch. `written_ms` is the latest write time of any item.
    fn write_expiry(&mut self, epoch: u64, written_ms: u64) {
        let stored = self.state.epoch_expiries(epoch);
        let stored = stored.filter(|entry| !self.removed.contains(entry.range.dot));
        let shared = SharedExpiry::new(epoch_to_incarnation_id(epoch), stored, written_ms);
        let time = shared
            .current()
            .unwrap_or_default()
            .changed(self.buffer.expires_ms());
        // A replica that is out of contact may delete the value and its expiry time. The survivors
        // keep the new time only if it has a new dot.
        let may_be_deleted = written_ms > 0 && self.inputs.sync_state.lost_contact_ms.is_some();
        let new = if may_be_deleted {
            shared.build_sibling_at((self.next_dot)(), time, self.inputs)
        } else {
            shared.build_sibling(time, self.inputs, self.next_dot)
        };
        // That replica may also extend the oldest entry.
        for range in shared
            .superseded_by(new.range.dot)
            .skip(usize::from(may_be_deleted))
        {
            self.removed.insert_range(range);
        }
        self.live.push(new);
    }
}

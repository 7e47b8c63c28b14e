//! The delta mutator of counters, sets and maps: turns operations into a delta for replication.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::field::{Field, Kind};
use crate::base::op_id::{OpId, REMEMBERED_MS, RETRIED_OP_ID_RETENTION_MS, RETRY_MS};
use crate::base::operation::{Bound, DEPTH_MAX, Operation};
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::timestamp::Timestamp;
use crate::base::totals::ActorTotal;
use crate::base::write::{Limits, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::item::{
    self, DeferredRemoval, IdempotencyRecord, IdempotencyRecords, ItemPath, ItemPayload,
};
use crate::datatypes::obsolete::oldest_removals;
use crate::datatypes::targets::{covers, normalized};
use crate::datatypes::view::View;

/// Deferred removals with the same targets are merged if they expire within this time of each
/// other, in milliseconds: an hour.
const JOINED_MS: u64 = 3_600_000;

/// A deferred removal of this size is not merged with further ones, in bytes. Otherwise the removal
/// of a counter that is reset again and again would never expire, and would grow each time.
const JOINED_BYTES_MAX: usize = 4 << 10;

impl<'a> WriteContext<'a> {
    /// The live values of both records.
    fn shown(self) -> impl Iterator<Item = &'a Sibling> {
        let others = self.read.live().iter();
        let others = others.filter(move |s| self.own.find(s.range.dot).is_none());
        self.own.live().iter().chain(others)
    }

    /// For a dot that is not live here: whether this vnode has seen it, or knows that it is
    /// removed.
    fn has_seen(self, dot: Dot) -> bool {
        let records = [self.own, self.read];
        self.clock.contains(dot) || records.iter().any(|r| r.tombstones().contains(dot))
    }

    fn has_seen_all(self, dots: &DotSet) -> bool {
        let mut rest = dots.clone();
        rest.subtract(self.own.tombstones());
        rest.subtract(self.read.tombstones());
        self.clock.uncovered(&rest).is_empty()
    }

    /// Whether a client has seen items that have not arrived here yet.
    fn lacks_some(self, context: &CausalContext) -> bool {
        let mut totals = context.sums.iter().map(|(began, sum)| Dot {
            counter: sum.through,
            ..began
        });
        !self.has_seen_all(&context.dots) || totals.any(|dot| !self.has_seen(dot))
    }
}

/// Computes the change that the operations make to a value.
///
/// If the operations were already executed, the change is the whole record of the key. It contains
/// nothing new for this vnode, but other replicas may still lack the operations. So the coordinator
/// sends the record to them, and a retry is acknowledged by the same quorum as any other write.
pub(crate) fn change_items(
    kind: Kind,
    operations: &OperationBatch,
    inputs: WriteContext<'_>,
    context: Option<&CausalContext>,
    limits: Limits,
    next_dot: NextDot<'_>,
) -> Result<Record, WriteError> {
    let now_ms = inputs.now_ms;
    let all = inputs.merged();
    let view = View::of(&all)?;
    if let Some(id) = operations.id {
        if was_counted(&view, id) {
            return Ok(all.as_ref().clone());
        }
        let age_ms = id.made_ms().and_then(|made| now_ms.checked_sub(made));
        if let Some(age_ms) = age_ms.filter(|age_ms| *age_ms > RETRY_MS) {
            let age_s = age_ms / 1000;
            return Err(WriteError::TooOld { age_s });
        }
    }
    let mut plan = ChangePlan::of(kind, operations)?;
    let mut removed = DotSet::new();
    plan.replace(&view, &mut removed);
    let deferred = plan.remove(inputs, context, &mut removed)?;
    if deferred.is_some() {
        removed.join(&oldest_removals(&all, &view, |context| {
            inputs.lacks_some(context)
        })?);
    }
    plan.check(&view, &removed, operations.id.is_some(), limits)?;

    // Nothing is rejected after this point.
    let mut live = Vec::new();
    let item = |range: DotRange, payload: Bytes| Sibling {
        range,
        payload,
        expiry: Expiry::default(),
    };
    for payload in std::mem::take(&mut plan.payloads) {
        live.push(item(next_dot(), payload));
    }
    if !plan.texts.is_empty() {
        let read = context.map(|context| context.latest);
        let latest = view.latest().max(read.unwrap_or_default());
        let timestamp = Timestamp::after(latest, now_ms.max(inputs.not_before_ms));
        for (place, text) in &plan.texts {
            live.push(item(
                next_dot(),
                place.payload(&ItemPayload::Text(timestamp, text)),
            ));
        }
    }
    for CounterIncrement { place, by, .. } in &plan.counts {
        let range = next_dot();
        let mine = LocalTotal::of(&view, inputs.own, place, range);
        let total = mine.total.plus((*by).into());
        live.push(item(range, place.payload(&ItemPayload::Total(total))));
        removed.join(&mine.replaced);
        let entries = mine.idempotency_records(&view, inputs.own, place);
        let Some(id) = operations.id else {
            // A replica that receives a total also needs the idempotency records of the operations
            // in it.
            live.extend(entries.into_iter().map(|(sibling, _)| sibling.clone()));
            continue;
        };
        let remembered_ms = if operations.retry {
            RETRIED_OP_ID_RETENTION_MS
        } else {
            REMEMBERED_MS
        };
        let next = IdempotencyRecord {
            id: id.key,
            at: range.dot.counter,
            change: *by,
            until_ms: now_ms + remembered_ms,
        };
        let counter = view.counters.get(place.bytes());
        let remembered = counter.map(|counter| counter.retained_operations(false, now_ms));
        let is_remembered = |r: &&IdempotencyRecord| {
            remembered
                .as_ref()
                .is_some_and(|all| all.has(mine.actor, r))
        };
        let mut counted = Vec::new();
        for (sibling, entries) in entries {
            removed.insert_range(sibling.range);
            counted.extend(entries.counted.iter().filter(is_remembered));
        }
        counted.push(next);
        counted.sort_by_key(|entry| entry.at);
        counted.dedup_by_key(|entry| entry.at);
        let began = total.began;
        let entries = ItemPayload::Idempotency(IdempotencyRecords { began, counted });
        live.push(item(next_dot(), place.payload(&entries)));
    }
    if let Some(deferred) = deferred {
        // A replica that learns of the removal of a total also needs the idempotency records of the
        // operations in it. Otherwise, if another actor has counted the same operation, that
        // copy would be shown.
        let began_with = |dot: Dot, counter| Dot { counter, ..dot };
        let mut needed_totals: BTreeSet<Dot> =
            deferred.context.sums.iter().map(|(dot, _)| dot).collect();
        let stays = |sibling: &Sibling| {
            covers(&deferred.targets, &sibling.payload) && !removed.contains(sibling.range.dot)
        };
        let there = view.items.iter().filter(|(sibling, _)| stays(sibling));
        needed_totals.extend(
            there
                .clone()
                .filter_map(|(sibling, item)| match &item.content {
                    ItemPayload::Total(total) => Some(total.first_dot(sibling.range.dot)),
                    _ => None,
                }),
        );
        for (sibling, item) in there {
            let dot = sibling.range.dot;
            let is_needed = match &item.content {
                ItemPayload::Total(_) => true,
                ItemPayload::Idempotency(entries) => {
                    needed_totals.contains(&began_with(dot, entries.began))
                }
                _ => false,
            };
            if is_needed && live.iter().all(|s| s.range.dot != dot) {
                live.push((*sibling).clone());
            }
        }
        let deferred = ItemPayload::Deferred(Box::new(deferred));
        live.push(item(next_dot(), ItemPath::root().payload(&deferred)));
    }
    Ok(Record::from_parts(live, removed))
}

/// The total of the actor that creates the next dot, at one place, as far as it is not removed. The
/// next total continues from it.
struct LocalTotal {
    actor: Actor,
    /// If the actor has none, a new one that begins with the next dot.
    total: ActorTotal,
    /// The totals that the next one replaces.
    replaced: DotSet,
}

impl LocalTotal {
    /// Uses only what the vnode itself holds, because another replica may show an earlier total of
    /// this actor.
    fn of(view: &View<'_>, own: &Record, place: &ItemPath, next: DotRange) -> Self {
        let actor = next.dot.actor;
        let mut mine = LocalTotal {
            actor,
            total: ActorTotal::new(next.dot),
            replaced: DotSet::new(),
        };
        // Skip the scan for new counters, because a restore creates thousands at once.
        if !view.counters.contains_key(place.bytes()) {
            return mine;
        }
        // The totals are in ascending order. Each one includes all earlier ones that began with the
        // same dot.
        for (sibling, item) in &view.items {
            let dot = sibling.range.dot;
            if let ItemPayload::Total(total) = item.content
                && dot.actor == actor
                && own.find(dot).is_some()
                && item.place == place.bytes()
                && !view.counters[item.place].is_removed(total.first_dot(dot), dot.counter)
            {
                if total.began != mine.total.began {
                    mine.replaced = DotSet::new();
                }
                mine.total = total;
                mine.replaced.insert_range(sibling.range);
            }
        }
        mine
    }

    /// The idempotency records of this total.
    fn idempotency_records<'v>(
        &self,
        view: &'v View<'_>,
        own: &Record,
        place: &ItemPath,
    ) -> Vec<(&'v Sibling, &'v IdempotencyRecords)> {
        if !view.counters.contains_key(place.bytes()) {
            return Vec::new();
        }
        let items = view.items.iter();
        let entries = items.filter_map(|(sibling, item)| match &item.content {
            ItemPayload::Idempotency(entries)
                if entries.began == self.total.began
                    && sibling.range.dot.actor == self.actor
                    && own.find(sibling.range.dot).is_some()
                    && item.place == place.bytes() =>
            {
                Some((*sibling, entries))
            }
            _ => None,
        });
        entries.collect()
    }
}

/// Whether any idempotency record contains the operation.
pub(crate) fn was_counted(view: &View<'_>, id: OpId) -> bool {
    view.items
        .iter()
        .any(|(_, item)| item.content.has_counted(id))
}

/// The payload prefixes of the items that the operations replace or increment. `None` if the
/// operations are invalid, or remove anything.
pub(crate) fn updated_prefixes(kind: Kind, operations: &OperationBatch) -> Option<Vec<Bytes>> {
    let plan = ChangePlan::of(kind, operations)
        .ok()
        .filter(|plan| plan.removed.is_empty())?;
    let counters = plan
        .counts
        .iter()
        .map(|count| Bytes::copy_from_slice(count.place.bytes()));
    Some(normalized(counters.chain(plan.replaced).collect()))
}

/// A counter increment.
struct CounterIncrement {
    place: ItemPath,
    by: i64,
    /// The bounds of the result.
    bounds: Vec<Bound>,
}

/// The parts of the operations before any dot is created.
#[derive(Default)]
struct ChangePlan<'o> {
    /// New elements and flags.
    payloads: BTreeSet<Bytes>,
    texts: Vec<(ItemPath, &'o str)>,
    counts: Vec<CounterIncrement>,
    /// Prefixes of the payloads that the new items replace.
    replaced: Vec<Bytes>,
    /// Prefixes of the payloads to remove.
    removed: Vec<Bytes>,
}

impl<'o> ChangePlan<'o> {
    fn of(kind: Kind, operations: &'o OperationBatch) -> Result<Self, WriteError> {
        let mut plan = ChangePlan::default();
        for operation in &operations.operations {
            plan.take(operation, kind, &ItemPath::root(), 0)?;
        }
        if operations.operations.len() > 1 {
            plan.combine()?;
        }
        Ok(plan)
    }

    fn take(
        &mut self,
        operation: &'o Operation,
        kind: Kind,
        place: &ItemPath,
        depth: usize,
    ) -> Result<(), WriteError> {
        match (operation, kind) {
            (Operation::Increment(by), Kind::Counter) => self.counts.push(CounterIncrement {
                place: place.clone(),
                by: *by,
                bounds: Vec::new(),
            }),
            (Operation::BoundedIncrement { by, bound }, Kind::Counter) => {
                self.counts.push(CounterIncrement {
                    place: place.clone(),
                    by: *by,
                    bounds: vec![*bound],
                })
            }
            (Operation::Change { add, remove }, Kind::Set) => {
                let added: BTreeSet<&String> = add.iter().collect();
                if let Some(both) = remove.iter().find(|element| added.contains(element)) {
                    return Err(WriteError::Contradiction(both.clone()));
                }
                let element = |text: &String| place.payload(&ItemPayload::Element(text));
                self.payloads.extend(add.iter().map(element));
                self.replaced.extend(add.iter().map(element));
                self.removed.extend(remove.iter().map(element));
            }
            (Operation::Change { add, remove }, Kind::Map) if add.is_empty() => {
                for word in remove {
                    let field: Field = word.parse()?;
                    self.remove_field(place, &field);
                }
            }
            (Operation::Update { update, remove }, Kind::Map) => {
                if depth > DEPTH_MAX {
                    return Err(WriteError::TooDeep);
                }
                for (field, operation) in update {
                    self.take(operation, field.kind(), &place.within(field), depth + 1)?;
                }
                for field in remove {
                    if update.contains_key(field) {
                        return Err(WriteError::Contradiction(field.to_string()));
                    }
                    self.remove_field(place, field);
                }
            }
            (Operation::Assign(text), Kind::Register) => {
                self.texts.push((place.clone(), text));
                self.replaced.push(place.texts());
            }
            (Operation::Flag(is_set), Kind::Flag) => {
                let payload = place.payload(&ItemPayload::Flag);
                if *is_set {
                    self.payloads.insert(payload.clone());
                    self.replaced.push(payload);
                } else {
                    self.removed.push(payload);
                }
            }
            (Operation::Delete, _) => self.removed.push(Bytes::copy_from_slice(place.bytes())),
            _ => {
                let name = item::named(place.bytes())?;
                return Err(WriteError::Kind(name, kind));
            }
        }
        Ok(())
    }

    /// Combines what several operations do to the same item. An operation id marks one addition to
    /// each counter, so several of them become one.
    ///
    /// # Errors
    /// If one operation removes what another one changes.
    fn combine(&mut self) -> Result<(), WriteError> {
        self.counts
            .sort_by(|a, b| a.place.bytes().cmp(b.place.bytes()));
        self.counts.dedup_by(|later, first| {
            let sum = first.by.checked_add(later.by);
            let sum = sum.filter(|_| later.place == first.place);
            if let Some(sum) = sum {
                first.by = sum;
                first.bounds.append(&mut later.bounds);
            }
            sum.is_some()
        });
        if self
            .counts
            .windows(2)
            .any(|both| both[0].place == both[1].place)
        {
            return Err(WriteError::Overflow { total: 0 });
        }
        let removed = normalized(self.removed.clone());
        let counters = self.counts.iter().map(|count| &count.place);
        for place in counters.chain(self.texts.iter().map(|(place, _)| place)) {
            if covers(&removed, place.bytes()) {
                return Err(WriteError::Contradiction(item::named(place.bytes())?));
            }
        }
        if let Some(payload) = self.payloads.iter().find(|p| covers(&removed, p)) {
            let item = item::parse(payload)?;
            return Err(WriteError::Contradiction(match item.content {
                ItemPayload::Element(element) => element.to_owned(),
                _ => item::named(item.place)?,
            }));
        }
        Ok(())
    }

    fn remove_field(&mut self, place: &ItemPath, field: &Field) {
        let place = place.within(field);
        self.removed.push(Bytes::copy_from_slice(place.bytes()));
    }

    /// The new items supersede all items that they replace and that are known here (rule R7).
    fn replace(&mut self, view: &View<'_>, removed: &mut DotSet) {
        self.replaced = normalized(std::mem::take(&mut self.replaced));
        for (sibling, _) in &view.items {
            if covers(&self.replaced, &sibling.payload) {
                removed.insert_range(sibling.range);
            }
        }
    }

    /// Removes the items that the client has seen and wants removed. Some removals cannot be
    /// expressed as tombstones of live dots: those of the sums of counters, and of dots that the
    /// client has seen but that are not live here. The function returns a deferred removal for
    /// these, if there are any.
    fn remove(
        &mut self,
        inputs: WriteContext<'_>,
        context: Option<&CausalContext>,
        removed: &mut DotSet,
    ) -> Result<Option<DeferredRemoval>, WriteError> {
        let now_ms = inputs.now_ms;
        if self.removed.is_empty() {
            return Ok(None);
        }
        let targets = normalized(std::mem::take(&mut self.removed));
        let mut deferred_context = CausalContext::default();
        let mut unmatched = context.cloned().unwrap_or_default();
        // This includes items that are live in one record and removed in the other, because further
        // replicas may not know of that removal either.
        let view = View::of_siblings(inputs.shown())?;
        for (sibling, item) in &view.items {
            let dot = sibling.range.dot;
            let was_seen = match &item.content {
                ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) => continue,
                ItemPayload::Total(total) => {
                    let (began, sum) = total.sum_at(dot)?;
                    let read = match context {
                        Some(_) => unmatched.sums.remove(began),
                        None => Some(sum),
                    };
                    if let Some(read) = read.filter(|_| covers(&targets, &sibling.payload)) {
                        deferred_context.sums.note(began, read);
                    }
                    read.is_some_and(|read| read.through >= sum.through)
                }
                _ => context.is_none_or(|context| context.dots.contains(dot)),
            };
            if was_seen && covers(&targets, &sibling.payload) {
                removed.insert_range(sibling.range);
            }
        }
        // Usually a deferred removal is kept until all replicas have it. It is kept longer if the
        // items that it removes may still come from a node that is no replica.
        let mut is_lasting = !deferred_context.sums.is_empty();
        for (began, sum) in unmatched.sums.iter() {
            let counter = sum.through;
            is_lasting |= !inputs.has_seen(Dot { counter, ..began });
            deferred_context.sums.note(began, sum);
        }
        if !unmatched.dots.is_empty() {
            let mut live = DotSet::new();
            inputs.shown().for_each(|s| _ = live.insert_range(s.range));
            unmatched.dots.subtract(&live);
        }
        deferred_context.dots = unmatched.dots;
        is_lasting |= !inputs.has_seen_all(&deferred_context.dots);
        if deferred_context.is_empty() {
            return Ok(None);
        }
        let mut until_ms = if is_lasting {
            now_ms + DEFERRED_RETENTION_MS
        } else {
            0
        };
        // A merged removal lasts as long as its longest part. Old removals are therefore not
        // merged, so that they can expire.
        let since_ms = until_ms.saturating_sub(JOINED_MS);
        let is_old = |d: &DeferredRemoval| d.until_ms > 0 && d.until_ms < since_ms;
        for (sibling, deferred) in view.deferred() {
            let is_small = sibling.payload.len() < JOINED_BYTES_MAX;
            if deferred.targets == targets && !is_old(deferred) && is_small {
                removed.insert_range(sibling.range);
                deferred_context.dots.join(&deferred.context.dots);
                for (began, sum) in deferred.context.sums.iter() {
                    deferred_context.sums.note(began, sum);
                }
                until_ms = until_ms.max(deferred.until_ms);
            }
        }
        Ok(Some(DeferredRemoval {
            until_ms,
            targets,
            context: deferred_context,
        }))
    }

    /// Rejects an operation that would exceed a limit. If the value already exceeds a limit, an
    /// operation that does not enlarge it is accepted. Otherwise the value could never be reduced.
    fn check(
        &self,
        view: &View<'_>,
        removed: &DotSet,
        has_id: bool,
        limits: Limits,
    ) -> Result<(), WriteError> {
        let siblings = view.items.iter().map(|(sibling, _)| sibling);
        let size = |s: &&&Sibling| s.payload.len();
        let before = siblings.clone().count();
        let before_bytes: usize = siblings.clone().map(|s| size(&s)).sum();
        let kept = siblings.filter(|s| !removed.contains(s.range.dot));
        let mut count = kept.clone().count() + self.payloads.len() + self.texts.len();
        let mut bytes: usize = kept.map(|s| size(&s)).sum();
        bytes += self.payloads.iter().map(Bytes::len).sum::<usize>();
        bytes += self.texts.iter().map(|(_, text)| text.len()).sum::<usize>();
        if !self.counts.is_empty() {
            for CounterIncrement { place, by, bounds } in &self.counts {
                let counter = view.counters.get(place.bytes());
                if counter.is_none() {
                    count += 1;
                }
                let total = counter.and_then(|c| c.value()).unwrap_or(0);
                let after = total.saturating_add((*by).into());
                if let Some(&bound) = bounds.iter().find(|bound| !bound.allows(after)) {
                    return Err(WriteError::OutOfBounds { total, bound });
                }
                let is_worse = after.unsigned_abs() > total.unsigned_abs();
                if i64::try_from(after).is_err() && is_worse && !limits.allows_overflow {
                    return Err(WriteError::Overflow { total });
                }
            }
        }
        // An operation that only removes is always accepted, even if it adds a deferred removal.
        if self.payloads.is_empty() && self.texts.is_empty() && self.counts.is_empty() {
            return Ok(());
        }
        if count > limits.items_max && count > before {
            let limit = limits.items_max;
            return Err(WriteError::TooMany { count, limit });
        }
        let (size, limit) = (bytes, limits.bytes_max);
        if size > limit && !self.counts.is_empty() && has_id {
            return Err(WriteError::TooManyIds { size, limit });
        }
        if size > limit && size > before_bytes {
            return Err(WriteError::TooLarge { size, limit });
        }
        Ok(())
    }
}

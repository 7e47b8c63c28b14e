//! The delta mutator of counters, sets and maps: turns operations into a delta for replication.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::field::{Field, Kind};
use crate::base::op_id::{OpId, RETRY_MS};
use crate::base::operation::{DEPTH_MAX, Operation};
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::timestamp::Timestamp;
use crate::base::write::{Limits, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::increment::{Increment, build_increment_delta};
use crate::datatypes::item::{self, DeferredRemoval, ItemPath, ItemPayload};
use crate::datatypes::limits::{
    Entry, VisibleSize, check_totals, check_visible_size, expired_chunks, try_fit_operation_ids,
};
use crate::datatypes::obsolete::removals_over_budget;
use crate::datatypes::targets::{covers, normalize_prefixes};
use crate::datatypes::view::View;

/// Two deferred removals with the same targets are merged only if their retention deadlines differ
/// by at most this many milliseconds (one hour).
const JOINED_MS: u64 = 3_600_000;

/// A deferred removal is no longer merged with later ones once it reaches this size in bytes,
/// excluding its targets. Otherwise, the removal of a repeatedly reset counter would grow with each
/// reset and never expire.
const JOINED_BYTES_MAX: usize = 256;

/// The limit for the field paths that one write adds, and for those that it removes, in bytes. A
/// request names a path once, but each item and each target of a deferred removal repeats it. A
/// small request could otherwise allocate hundreds of megabytes, or store more than a frame holds.
const PATH_BYTES_MAX: usize = 4 << 20;

impl<'a> WriteContext<'a> {
    /// Returns the live values of the local record and the pre-read result, without duplicates.
    fn live_values(self) -> impl Iterator<Item = &'a Sibling> {
        let others = self
            .read
            .live()
            .iter()
            .filter(move |s| self.own.find(s.range.dot).is_none());
        self.own.live().iter().chain(others)
    }

    /// Whether this vnode has seen a dot or has a tombstone for it. Call this only for dots that
    /// are not live in the local record.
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

    /// Whether the client's context covers items that have not reached this vnode yet.
    fn is_missing_observed_items(self, context: &CausalContext) -> bool {
        let mut totals = context.sums.iter().map(|(began, sum)| Dot {
            counter: sum.through,
            ..began
        });
        !self.has_seen_all(&context.dots) || totals.any(|dot| !self.has_seen(dot))
    }
}

/// Computes the delta of the operations.
///
/// If the operations were already applied, the delta is the key's whole record. It is a no-op for
/// this vnode, but other replicas may still lack the operations. Replicating it lets a retry be
/// acknowledged by the same quorum as any other write.
pub(crate) fn change_items(
    kind: Kind,
    operations: &OperationBatch,
    inputs: WriteContext<'_>,
    context: Option<&CausalContext>,
    limits: Limits,
    next_dot: NextDot<'_>,
) -> Result<Record, WriteError> {
    let now_ms = inputs.now_ms;
    let merged = inputs.merged();
    let view = View::decode(&merged)?;
    if let Some(id) = operations.id {
        if was_counted(&view, id) {
            check_counted_bounds(kind, operations, &view)?;
            return Ok(merged.as_ref().clone());
        }
        let age_ms = id
            .made_ms()
            .and_then(|created_ms| now_ms.checked_sub(created_ms));
        if let Some(age_ms) = age_ms.filter(|age_ms| *age_ms > RETRY_MS) {
            let age_s = age_ms / 1000;
            return Err(WriteError::TooOld { age_s });
        }
    }
    check_added_paths(operations, &view, limits)?;
    let mut plan = ChangePlan::build(kind, operations)?;
    let mut removed = DotSet::new();
    plan.remove_superseded(&view, &mut removed);
    let deferred = plan.remove_observed(inputs, &view, context, &mut removed)?;
    if let Some(deferred) = &deferred {
        let is_needed = |removal: &DeferredRemoval| {
            inputs.is_missing_observed_items(&removal.context)
                || removal.is_needed_by_replica(inputs.sync_state, now_ms)
        };
        removed.join(&removals_over_budget(&merged, &view, deferred, is_needed)?);
        // Drop the expired operation ids of removed counters here, because no later increment would
        // prune them.
        removed.join(&expired_chunks(&view, inputs)?);
    }
    plan.check(&view, &removed, limits)?;
    let ids_fit = match operations.id {
        Some(id) if !plan.counts.is_empty() => {
            try_fit_operation_ids(&view, id.budget(limits.id_bytes_max), inputs, &mut removed)?
        }
        _ => true,
    };

    // After this point, the write can fail only if a chunk of operation ids is corrupt.
    let mut live = Vec::new();
    let item = |range: DotRange, payload: Bytes| Sibling {
        range,
        payload,
        expiry: inputs.item_expiry(),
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
    let mut delta =
        build_increment_delta(&plan.counts, operations, &view, inputs, ids_fit, next_dot)?;
    if let Some(deferred) = deferred {
        live.extend(counter_items_for_removal(&deferred, &view, &removed));
        live.push(deferred.into_sibling(next_dot()));
    }
    delta.merge(&Record::from_parts(live, removed));
    Ok(delta)
}

/// Rejects the retry of a bounded increment if the counter is beyond its bound. The first attempt
/// may have lost against another owner's write, and must not succeed as well.
fn check_counted_bounds(
    kind: Kind,
    operations: &OperationBatch,
    view: &View<'_>,
) -> Result<(), WriteError> {
    if !operations.operations.iter().any(Operation::is_bounded) {
        return Ok(());
    }
    for increment in ChangePlan::build(kind, operations)?.counts {
        Increment { by: 0, ..increment }.check(view, true)?;
    }
    Ok(())
}

/// Returns the counter totals and operation id chunks that must be replicated with a removal.
/// Without the ids, a replica could not recognise another actor's duplicate of a removed increment,
/// and would count it.
fn counter_items_for_removal(
    removal: &DeferredRemoval,
    view: &View<'_>,
    removed: &DotSet,
) -> Vec<Sibling> {
    let mut items = Vec::new();
    for (place, counter) in &view.counters {
        if !covers(&removal.targets, place) {
            continue;
        }
        let mut remaining = BTreeSet::new();
        for &(item, total) in &counter.total_items {
            if !removed.contains(item.range.dot) {
                remaining.insert(total.first_dot(item.range.dot));
                items.push(item.clone());
            }
        }
        for &(item, chunk) in &counter.chunks {
            let total = chunk.total(item.range.dot);
            if remaining.contains(&total) || removal.context.sums.get(total).is_some() {
                items.push(item.clone());
            }
        }
    }
    items
}

/// Whether a counter has already counted the operation, meaning that an id chunk contains `id`.
pub(crate) fn was_counted(view: &View<'_>, id: OpId) -> bool {
    view.counters
        .values()
        .flat_map(|counter| &counter.chunks)
        .any(|(_, chunk)| chunk.contains(id.key))
}

/// Rejects additions whose field paths alone are far larger than the value may become, before
/// [`ChangePlan`] copies the paths. An oversized value may be restored, or rewritten at its size.
fn check_added_paths(
    operations: &OperationBatch,
    view: &View<'_>,
    limits: Limits,
) -> Result<(), WriteError> {
    let size = added_path_bytes(operations);
    let limit = limits.bytes_max;
    if size > PATH_BYTES_MAX.max(limit)
        && size > VisibleSize::after_write(view, &DotSet::new(), &[]).bytes
    {
        return Err(WriteError::TooLarge { size, limit });
    }
    Ok(())
}

/// Returns the size of the field names in the paths of all items that the operations add.
fn added_path_bytes(operations: &OperationBatch) -> usize {
    operations
        .operations
        .iter()
        .map(|operation| added_path_bytes_below(operation, 0))
        .sum()
}

/// Like [`added_path_bytes`], for one operation on a field whose path has `path_bytes` bytes.
fn added_path_bytes_below(operation: &Operation, path_bytes: usize) -> usize {
    match operation {
        Operation::Update { update, .. } => update
            .iter()
            .map(|(field, inner)| added_path_bytes_below(inner, path_bytes + field.name().len()))
            .sum(),
        Operation::Change { add, .. } => {
            let distinct: BTreeSet<&String> = add.iter().collect();
            distinct.len() * path_bytes
        }
        Operation::Increment(_)
        | Operation::BoundedIncrement { .. }
        | Operation::Assign(_)
        | Operation::Flag(true) => path_bytes,
        Operation::Flag(false) | Operation::Delete | Operation::Redis(_) => 0,
    }
}

/// The payload prefixes of the items that the operations replace or increment. `None` if the
/// operations are invalid, remove anything, or add more than [`PATH_BYTES_MAX`] of field paths.
pub(crate) fn updated_prefixes(kind: Kind, operations: &OperationBatch) -> Option<Vec<Bytes>> {
    if added_path_bytes(operations) > PATH_BYTES_MAX {
        return None;
    }
    let plan = ChangePlan::build(kind, operations)
        .ok()
        .filter(|plan| plan.removed.is_empty())?;
    let counters = plan
        .counts
        .iter()
        .map(|count| Bytes::copy_from_slice(count.place.bytes()));
    Some(normalize_prefixes(counters.chain(plan.replaced).collect()))
}

/// The planned effects of a batch of operations, computed before any dot is created.
#[derive(Default)]
struct ChangePlan<'o> {
    /// The payloads of the set elements and flags to add.
    payloads: BTreeSet<Bytes>,
    texts: Vec<(ItemPath, &'o str)>,
    counts: Vec<Increment>,
    /// Prefixes of the payloads that the new items replace.
    replaced: Vec<Bytes>,
    /// Prefixes of the payloads to remove.
    removed: Vec<Bytes>,
    /// The size of the field paths in `removed`.
    removed_path_bytes: usize,
}

impl<'o> ChangePlan<'o> {
    fn build(kind: Kind, operations: &'o OperationBatch) -> Result<Self, WriteError> {
        let mut plan = ChangePlan::default();
        for operation in &operations.operations {
            plan.add_operation(operation, kind, &ItemPath::root(), 0)?;
        }
        if operations.operations.len() > 1 {
            plan.combine()?;
        }
        Ok(plan)
    }

    fn add_operation(
        &mut self,
        operation: &'o Operation,
        kind: Kind,
        place: &ItemPath,
        depth: usize,
    ) -> Result<(), WriteError> {
        match (operation, kind) {
            (Operation::Increment(by), Kind::Counter) => self.counts.push(Increment {
                place: place.clone(),
                by: *by,
                bounds: Vec::new(),
            }),
            (Operation::BoundedIncrement { by, bound }, Kind::Counter) => {
                self.counts.push(Increment {
                    place: place.clone(),
                    by: *by,
                    bounds: vec![*bound],
                })
            }
            (Operation::Change { add, remove }, Kind::Set) => {
                let added: BTreeSet<&String> = add.iter().collect();
                if let Some(conflict) = remove.iter().find(|element| added.contains(element)) {
                    return Err(WriteError::Contradiction(conflict.clone()));
                }
                let element = |text: &String| place.payload(&ItemPayload::Element(text));
                for text in added {
                    let payload = element(text);
                    self.payloads.insert(payload.clone());
                    self.replaced.push(payload);
                }
                for text in remove {
                    self.add_removal(place, element(text))?;
                }
            }
            (Operation::Change { add, remove }, Kind::Map) if add.is_empty() => {
                for name in remove {
                    let field: Field = name.parse()?;
                    self.remove_path(&place.child(&field))?;
                }
            }
            (Operation::Update { update, remove }, Kind::Map) => {
                if depth > DEPTH_MAX {
                    return Err(WriteError::TooDeep);
                }
                for (field, operation) in update {
                    self.add_operation(operation, field.kind(), &place.child(field), depth + 1)?;
                }
                for field in remove {
                    if update.contains_key(field) {
                        return Err(WriteError::Contradiction(field.to_string()));
                    }
                    self.remove_path(&place.child(field))?;
                }
            }
            (Operation::Assign(text), Kind::Register) => {
                self.texts.push((place.clone(), text));
                self.replaced.push(place.register_prefix());
            }
            (Operation::Flag(is_set), Kind::Flag) => {
                let payload = place.payload(&ItemPayload::Flag);
                if *is_set {
                    self.payloads.insert(payload.clone());
                    self.replaced.push(payload);
                } else {
                    self.add_removal(place, payload)?;
                }
            }
            (Operation::Delete, _) => self.remove_path(place)?,
            _ => {
                let name = item::format_path(place.bytes())?;
                return Err(WriteError::Kind(name, kind));
            }
        }
        Ok(())
    }

    /// Coalesces multiple increments of the same counter, because an operation id identifies only
    /// one increment per counter.
    ///
    /// # Errors
    /// If one operation removes what another one changes.
    fn combine(&mut self) -> Result<(), WriteError> {
        self.counts
            .sort_by(|a, b| a.place.bytes().cmp(b.place.bytes()));
        self.counts.dedup_by(|later, first| {
            if later.place != first.place {
                return false;
            }
            let sum = first.by.checked_add(later.by);
            if let Some(sum) = sum {
                first.by = sum;
                first.bounds.append(&mut later.bounds);
            }
            sum.is_some()
        });
        if self
            .counts
            .windows(2)
            .any(|pair| pair[0].place == pair[1].place)
        {
            return Err(WriteError::Overflow { total: 0 });
        }
        let removed = normalize_prefixes(self.removed.clone());
        let counters = self.counts.iter().map(|count| &count.place);
        for place in counters.chain(self.texts.iter().map(|(place, _)| place)) {
            if covers(&removed, place.bytes()) {
                return Err(WriteError::Contradiction(item::format_path(place.bytes())?));
            }
        }
        if let Some(payload) = self.payloads.iter().find(|p| covers(&removed, p)) {
            let item = item::parse(payload)?;
            return Err(WriteError::Contradiction(match item.content {
                ItemPayload::Element(element) => element.to_owned(),
                _ => item::format_path(item.place)?,
            }));
        }
        Ok(())
    }

    fn remove_path(&mut self, place: &ItemPath) -> Result<(), WriteError> {
        self.add_removal(place, Bytes::copy_from_slice(place.bytes()))
    }

    fn add_removal(&mut self, place: &ItemPath, prefix: Bytes) -> Result<(), WriteError> {
        self.removed_path_bytes += place.bytes().len();
        if self.removed_path_bytes > PATH_BYTES_MAX {
            let limit = PATH_BYTES_MAX;
            return Err(WriteError::RemovalTooLarge { limit });
        }
        self.removed.push(prefix);
        Ok(())
    }

    /// Adds all locally known items that the new items supersede to `removed` (rule R7).
    fn remove_superseded(&mut self, view: &View<'_>, removed: &mut DotSet) {
        self.replaced = normalize_prefixes(std::mem::take(&mut self.replaced));
        for (sibling, _) in &view.items {
            if covers(&self.replaced, &sibling.payload) {
                removed.insert_range(sibling.range);
            }
        }
    }

    /// Adds the targeted items that the client has observed to `removed`. Returns a deferred
    /// removal for anything that tombstones cannot express: counter sums, and observed dots that
    /// are not live locally.
    fn remove_observed(
        &mut self,
        inputs: WriteContext<'_>,
        merged: &View<'_>,
        context: Option<&CausalContext>,
        removed: &mut DotSet,
    ) -> Result<Option<DeferredRemoval>, WriteError> {
        let now_ms = inputs.now_ms;
        if self.removed.is_empty() {
            return Ok(None);
        }
        let targets = normalize_prefixes(std::mem::take(&mut self.removed));
        let mut removed_sums = Vec::new();
        let mut earliest_ms = inputs.written_ms();
        let mut unmatched = context.cloned().unwrap_or_default();
        // Search the live items of both the local record and the pre-read. An item that only one of
        // them has removed may still be live on other replicas.
        let union;
        let view = if inputs.read.is_empty() || inputs.read == inputs.own {
            merged
        } else {
            union = View::from_siblings(inputs.live_values())?;
            &union
        };
        for (sibling, item) in &view.items {
            let dot = sibling.range.dot;
            let was_seen = match &item.content {
                ItemPayload::Idempotency(_)
                | ItemPayload::Deferred(_)
                | ItemPayload::Snapshot(..) => continue,
                ItemPayload::Total(total) => {
                    let (began, sum) = total.id_and_version(dot)?;
                    unmatched.sums.remove(began);
                    let read = context.map_or(Some(sum), |context| context.sums.get(began));
                    if let Some(read) = read
                        && covers(&targets, &sibling.payload)
                    {
                        removed_sums.push((began, read));
                        earliest_ms = earliest_ms.min(sibling.expiry.written_ms());
                    }
                    read.is_some_and(|read| read.through >= sum.through)
                }
                _ => context.is_none_or(|context| context.dots.contains(dot)),
            };
            if was_seen && covers(&targets, &sibling.payload) {
                removed.insert_range(sibling.range);
            }
        }
        let mut deferred_context = CausalContext {
            sums: removed_sums.into_iter().collect(),
            ..CausalContext::default()
        };
        // Decide whether the deferred removal needs a retention period. Without one, it is dropped
        // once all replicas have it, which is too early if its items may still arrive from a
        // non-replica.
        let mut needs_retention = !deferred_context.sums.is_empty();
        for (began, sum) in unmatched.sums.iter() {
            let counter = sum.through;
            if !inputs.has_seen(Dot { counter, ..began }) {
                needs_retention = true;
                earliest_ms = 0;
            }
            deferred_context.sums.insert_if_newer(began, sum);
        }
        if !unmatched.dots.is_empty() {
            let mut live = DotSet::new();
            for sibling in inputs.live_values() {
                live.insert_range(sibling.range);
            }
            unmatched.dots.subtract(&live);
        }
        deferred_context.dots = unmatched.dots;
        needs_retention |= !inputs.has_seen_all(&deferred_context.dots);
        if deferred_context.is_empty() {
            return Ok(None);
        }
        let mut until_ms = if needs_retention {
            now_ms + DEFERRED_RETENTION_MS
        } else {
            0
        };
        // Merge only with recent deferred removals. Merging extends a removal's retention, so old
        // ones would never expire.
        let since_ms = until_ms.saturating_sub(JOINED_MS);
        let target_bytes: usize = targets.iter().map(Bytes::len).sum();
        for (sibling, deferred) in view.deferred() {
            let is_small = sibling.payload.len() < target_bytes + JOINED_BYTES_MAX;
            let is_old = deferred.until_ms > 0 && deferred.until_ms < since_ms;
            if deferred.targets == targets && !is_old && is_small {
                removed.insert_range(sibling.range);
                deferred_context.dots.join(&deferred.context.dots);
                for (began, sum) in deferred.context.sums.iter() {
                    deferred_context.sums.insert_if_newer(began, sum);
                }
                until_ms = until_ms.max(deferred.until_ms);
                earliest_ms = earliest_ms.min(deferred.earliest_written_ms());
            }
        }
        deferred_context.latest.ms = earliest_ms;
        Ok(Some(DeferredRemoval {
            until_ms,
            targets,
            context: deferred_context,
        }))
    }

    /// Rejects operations that would exceed a bound or a limit. Removals are always accepted.
    fn check(&self, view: &View<'_>, removed: &DotSet, limits: Limits) -> Result<(), WriteError> {
        let mut added = Vec::new();
        for increment in &self.counts {
            increment.check(view, limits.allows_overflow)?;
            added.push(Entry::counter(increment.place.bytes()));
        }
        for payload in &self.payloads {
            added.extend(Entry::from_item(&item::parse(payload)?));
        }
        for (place, text) in &self.texts {
            added.push(Entry::field(place.bytes(), text.len()));
        }
        if !added.is_empty() {
            check_visible_size(view, removed, &added, limits)?;
        }
        if !self.counts.is_empty() {
            check_totals(view, limits.totals_bytes_max)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the prefixes for `elements` additions to a set with a long name.
    fn prefix_bytes(elements: impl Iterator<Item = usize>) -> Option<usize> {
        let field = Field::new(&"x".repeat(1_000), Kind::Set).unwrap();
        let addition = Operation::Change {
            add: elements.map(|element| element.to_string()).collect(),
            remove: Vec::new(),
        };
        let operations = OperationBatch {
            operations: vec![Operation::Update {
                update: [(field, addition)].into(),
                remove: Vec::new(),
            }],
            ..OperationBatch::default()
        };
        let prefixes = updated_prefixes(Kind::Map, &operations)?;
        Some(prefixes.iter().map(Bytes::len).sum())
    }

    #[test]
    fn index_lookups_copy_a_bounded_size_of_field_paths() {
        assert!(prefix_bytes(0..1_000).is_some_and(|bytes| bytes < PATH_BYTES_MAX));
        assert_eq!(prefix_bytes(0..10_000), None);
    }
}

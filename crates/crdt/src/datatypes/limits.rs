//! The three size budgets of a counter, set or map: the visible value, counter totals, and
//! operation ids. Only client writes that add data are checked.
//!
//! The ids of duplicated operations do not expire. Like totals, they stay until their counter is
//! removed, so they are charged to the totals' budget until then, and to no budget afterwards.
//!
//! The budgets let writes add at most 25 MiB to a record, so that four partitioned copies fit into
//! one frame. Duplicates, which only merges reveal, can raise a record to 49 MiB, and removed ones
//! add to that until they are dropped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_causal::{DecodeError, DotSet, Record, Sibling};

use crate::base::sync::SyncState;
use crate::base::totals::metadata_bytes;
use crate::base::write::{Limits, WriteContext, WriteError};
use crate::datatypes::counter::{Counter, RetentionReason};
use crate::datatypes::item::{Item, ItemPayload, parse};
use crate::datatypes::view::View;

/// A chunk that still holds a retained operation id is charged at least `size /
/// SPARSE_CHUNK_DIVISOR` bytes. This bounds the record's size even if each chunk retains only one
/// id.
const SPARSE_CHUNK_DIVISOR: usize = 4;

/// Deducts an item's size from the limit for its category.
pub(super) fn charge(limits: &mut Limits, item: &Sibling) {
    let (budget, bytes) = match parse(&item.payload).map(|item| item.content) {
        Ok(ItemPayload::Total(_)) => (&mut limits.totals_bytes_max, metadata_bytes(item)),
        Ok(ItemPayload::Snapshot(..)) => return,
        Ok(ItemPayload::Idempotency(_)) => (&mut limits.id_bytes_max, metadata_bytes(item)),
        _ => {
            limits.items_max = limits.items_max.saturating_sub(1);
            (&mut limits.bytes_max, item.payload.len())
        }
    };
    *budget = budget.saturating_sub(bytes);
}

/// An element, flag, register or counter, as a client sees it. Several items may store one entry.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    place: &'a [u8],
    /// The set element's text. Empty for other entries.
    element: &'a str,
    /// The size of the entry's field path and content, in bytes.
    pub(super) bytes: usize,
}

impl<'a> Entry<'a> {
    /// Returns the client-visible entry that an item stores, or `None` for a metadata item.
    pub(super) fn from_item(item: &Item<'a>) -> Option<Self> {
        match item.content {
            ItemPayload::Element(element) => Some(Entry {
                element,
                ..Entry::field(item.place, element.len())
            }),
            ItemPayload::Flag => Some(Entry::field(item.place, 0)),
            ItemPayload::Text(_, text) => Some(Entry::field(item.place, text.len())),
            ItemPayload::Total(_) => Some(Entry::counter(item.place)),
            ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) | ItemPayload::Snapshot(..) => {
                None
            }
        }
    }

    pub(super) fn counter(place: &'a [u8]) -> Self {
        Entry::field(place, size_of::<i64>())
    }

    pub(super) fn field(place: &'a [u8], content_bytes: usize) -> Self {
        Entry {
            place,
            element: "",
            // Exclude the format byte at the start of the path.
            bytes: place.len() - 1 + content_bytes,
        }
    }
}

/// The size of the client-visible value.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct VisibleSize {
    pub(super) items: usize,
    pub(super) bytes: usize,
}

impl VisibleSize {
    /// Returns the size after a write that removes and adds these entries.
    pub(super) fn after_write(view: &View<'_>, removed: &DotSet, added: &[Entry<'_>]) -> Self {
        let removals = view.removals();
        let kept = view.items.iter().filter_map(|(sibling, item)| {
            let dot = sibling.range.dot;
            let is_hidden = match item.content {
                ItemPayload::Total(total) => {
                    view.counters[item.place].is_removed(total.first_dot(dot), dot.counter)
                }
                _ => removals.removes(sibling),
            };
            if is_hidden || removed.contains(dot) {
                return None;
            }
            Entry::from_item(item)
        });
        let mut distinct = BTreeMap::new();
        for entry in kept.chain(added.iter().copied()) {
            let bytes = distinct.entry((entry.place, entry.element)).or_default();
            *bytes = entry.bytes.max(*bytes);
        }
        VisibleSize {
            items: distinct.len(),
            bytes: distinct.values().sum(),
        }
    }

    pub(super) fn add(&mut self, entry: Entry<'_>) {
        self.items += 1;
        self.bytes += entry.bytes;
    }

    pub(super) fn subtract(&mut self, entry: Entry<'_>) {
        self.items -= 1;
        self.bytes -= entry.bytes;
    }
}

/// Rejects a write that grows the value beyond a limit. If concurrent writes have already made the
/// value too large, writes that do not grow it are accepted.
pub(super) fn check_visible_size(
    view: &View<'_>,
    removed: &DotSet,
    added: &[Entry<'_>],
    limits: Limits,
) -> Result<(), WriteError> {
    let existing = view
        .items
        .iter()
        .filter_map(|(_, item)| Entry::from_item(item));
    let mut upper_bound = VisibleSize::default();
    for entry in existing.chain(added.iter().copied()) {
        upper_bound.add(entry);
    }
    if upper_bound.items <= limits.items_max && upper_bound.bytes <= limits.bytes_max {
        return Ok(());
    }

    let before = VisibleSize::after_write(view, &DotSet::new(), &[]);
    let after = VisibleSize::after_write(view, removed, added);
    if after.items > limits.items_max.max(before.items) {
        return Err(WriteError::TooMany {
            count: after.items,
            limit: limits.items_max,
        });
    }
    if after.bytes > limits.bytes_max.max(before.bytes) {
        return Err(WriteError::TooLarge {
            size: after.bytes,
            limit: limits.bytes_max,
        });
    }
    Ok(())
}

/// Rejects increments once the counter totals, the deferred removals and the ids of duplicates
/// exceed their size budget.
pub(super) fn check_totals(view: &View<'_>, limit: usize) -> Result<(), WriteError> {
    let mut size = totals_bytes(view);
    // Finding the duplicates takes a pass over all ids, so skip it if all ids would fit.
    if size + chunk_bytes(view) > limit {
        size += DuplicateBytes::measure(view.counters.values())?.charged;
    }
    if size > limit {
        return Err(WriteError::TooManyTotals { size, limit });
    }
    Ok(())
}

/// Returns the size of all counter totals and deferred removals.
pub(super) fn totals_bytes(view: &View<'_>) -> usize {
    view.items
        .iter()
        .filter(|(_, item)| {
            matches!(
                item.content,
                ItemPayload::Total(_) | ItemPayload::Deferred(_)
            )
        })
        .map(|(item, _)| metadata_bytes(item))
        .sum()
}

/// Returns the size of all id chunks.
fn chunk_bytes(view: &View<'_>) -> usize {
    view.counters
        .values()
        .flat_map(|counter| &counter.chunks)
        .map(|(item, _)| metadata_bytes(item))
        .sum()
}

/// Returns the size that a budget is charged for `count` of the `all` ids in a chunk.
fn charged_bytes(chunk: &Sibling, count: usize, all: usize) -> usize {
    if count == 0 {
        return 0;
    }
    let bytes = metadata_bytes(chunk);
    (bytes * count / all).max(bytes / SPARSE_CHUNK_DIVISOR)
}

/// Returns the size that the ids of duplicated operations add to the totals' budget. This takes a
/// pass over all ids of the record.
///
/// # Errors
/// If the record is not a valid counter, set or map.
pub fn duplicate_bytes(record: &Record) -> Result<usize, DecodeError> {
    let view = View::decode(record)?;
    Ok(DuplicateBytes::measure(view.counters.values())?.charged)
}

/// The size of the ids of duplicated operations.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct DuplicateBytes {
    /// Their share of the id chunks, which does not count toward the ids' budget.
    pub(super) stored: usize,
    /// What they add to the totals' budget.
    pub(super) charged: usize,
}

impl DuplicateBytes {
    pub(super) fn measure<'a>(
        counters: impl IntoIterator<Item = &'a Counter<'a>>,
    ) -> Result<Self, DecodeError> {
        let mut size = DuplicateBytes::default();
        for counter in counters {
            let retained = counter.retained_operations(false, SyncState::SYNCED, 0)?;
            if !retained.has_duplicates() {
                continue;
            }
            for &(item, chunk) in &counter.chunks {
                let records = chunk.records()?;
                let mut visible = 0;
                let mut removed = 0;
                for record in &records {
                    match retained.reason(item.range.dot.actor, record) {
                        Some(RetentionReason::Duplicate) => visible += 1,
                        Some(RetentionReason::RemovedDuplicate) => removed += 1,
                        Some(RetentionReason::Recent | RetentionReason::Unsynced) | None => {}
                    }
                }
                size.stored += metadata_bytes(item) * (visible + removed) / records.len();
                size.charged += charged_bytes(item, visible, records.len());
            }
        }
        Ok(size)
    }
}

/// Adds expired id chunks to `removed` if the operation ids exceed their size budget. Returns
/// whether the remaining chunks fit.
///
/// # Errors
/// If the recent ids exceed the budget on their own.
pub(super) fn try_fit_operation_ids(
    view: &View<'_>,
    limit: usize,
    inputs: WriteContext<'_>,
    removed: &mut DotSet,
) -> Result<bool, WriteError> {
    let mut size = chunk_bytes(view);
    if size > limit {
        size -= DuplicateBytes::measure(view.counters.values())?.stored;
    }
    if size <= limit {
        return Ok(true);
    }
    let census = IdCensus::scan(view.counters.values(), inputs)?;
    if census.recent_bytes > limit {
        let size = census.recent_bytes;
        return Err(WriteError::TooManyIds { size, limit });
    }

    // Free an eighth of the budget, so that the next writes can skip the scan.
    let target = limit - limit / 8;
    let mut evicted = Vec::new();
    let unsynced = census.unsynced.into_iter().map(|(_, item)| item);
    for item in census.expired.into_iter().chain(unsynced) {
        if size <= target {
            break;
        }
        size -= metadata_bytes(item);
        evicted.push(item.range);
    }
    removed.join(&evicted.into_iter().collect());
    Ok(size <= limit)
}

/// Returns the dots of the fully expired operation id chunks that belong to removed counters.
pub(super) fn expired_chunks(
    view: &View<'_>,
    inputs: WriteContext<'_>,
) -> Result<DotSet, DecodeError> {
    let removed = view
        .counters
        .values()
        .filter(|counter| counter.sum_of_totals().is_none());
    let census = IdCensus::scan(removed, inputs)?;
    Ok(census.expired.iter().map(|item| item.range).collect())
}

#[derive(Default)]
struct IdCensus<'a> {
    recent_bytes: usize,
    /// The id chunks without any retained operation id.
    expired: Vec<&'a Sibling>,
    /// The id chunks that retain only [unsynced](RetentionReason::Unsynced) ids, newest first, each
    /// with the time at which its first id expired.
    unsynced: Vec<(u64, &'a Sibling)>,
}

impl<'a> IdCensus<'a> {
    fn scan(
        counters: impl Iterator<Item = &'a Counter<'a>>,
        inputs: WriteContext<'_>,
    ) -> Result<Self, DecodeError> {
        let mut census = IdCensus::default();
        for counter in counters {
            let retained = counter.retained_operations(false, inputs.sync_state, inputs.now_ms)?;
            for &(item, chunk) in &counter.chunks {
                let records = chunk.records()?;
                let reasons: Vec<RetentionReason> = records
                    .iter()
                    .filter_map(|record| retained.reason(item.range.dot.actor, record))
                    .collect();
                let count = |reason| reasons.iter().filter(|other| **other == reason).count();
                if reasons.is_empty() {
                    census.expired.push(item);
                } else if count(RetentionReason::Unsynced) == reasons.len() {
                    census.unsynced.push((records[0].until_ms, item));
                } else {
                    let recent = count(RetentionReason::Recent);
                    census.recent_bytes += charged_bytes(item, recent, records.len());
                }
            }
        }
        census
            .unsynced
            .sort_by_key(|(until_ms, _)| Reverse(*until_ms));
        Ok(census)
    }
}

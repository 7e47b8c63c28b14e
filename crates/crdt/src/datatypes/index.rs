//! The [index](crate::base::index) of a large set or map. It serves additions, assignments and
//! increments. A removal compares its context with all items, so it needs the whole record.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{DotSet, ExpiryTime, Record, RecordDiff, Sibling};

use crate::base::expiry::has_expired;
use crate::base::field::Kind;
use crate::base::index::{CollectionIndex, ItemClass, ItemIndex, ItemKeys, projection};
use crate::base::timestamp::Timestamp;
use crate::base::totals::metadata_bytes;
use crate::base::write::{Action, Change, Limits, NextDot, OperationBatch, Write, WriteContext};
use crate::datatypes::apply::apply;
use crate::datatypes::change::updated_prefixes;
use crate::datatypes::item::{ItemPayload, parse};
use crate::datatypes::limits::{DuplicateBytes, Entry, VisibleSize};
use crate::datatypes::snapshots::may_need_snapshots;
use crate::datatypes::view::View;
use crate::datatypes::visible::items;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Class {
    /// Expiry times and deferred removals. A retention budget bounds their number.
    Metadata,
    /// The idempotency records and snapshots of the value with this [incarnation
    /// id](Sibling::value_name).
    Bookkeeping(ExpiryTime),
    /// All other items of the value with this incarnation id.
    Data {
        name: ExpiryTime,
        /// Whether the items store their write time, so that another value's TTL can cover them.
        has_write_time: bool,
    },
}

impl ItemClass for Class {
    fn index_keys(sibling: &Sibling) -> Option<ItemKeys<Self>> {
        let mut timestamp = Timestamp::default();
        let data = Class::Data {
            name: sibling.value_name(),
            has_write_time: sibling.expiry.written_ms() > 0,
        };
        let class = if sibling.is_expiry() {
            Class::Metadata
        } else {
            match parse(&sibling.payload).ok()?.content {
                ItemPayload::Deferred(_) => Class::Metadata,
                ItemPayload::Idempotency(_) | ItemPayload::Snapshot(..) => {
                    Class::Bookkeeping(sibling.value_name())
                }
                ItemPayload::Text(assigned_at, _) => {
                    timestamp = assigned_at;
                    data
                }
                _ => data,
            }
        };
        // Index items by their whole payload, which begins with the item's field path.
        let name = Some(sibling.payload.clone());
        Some(ItemKeys {
            class,
            name,
            timestamp,
        })
    }
}

#[derive(Debug)]
pub(super) struct DataTypeIndex {
    kind: Kind,
    items: ItemIndex<Class>,
    usage: Usage,
    /// The size of the duplicates' ids, for the field path of each counter that has some. `None`
    /// until a budget check depends on it, which happens only in records of several megabytes.
    duplicates: Option<BTreeMap<Bytes, DuplicateBytes>>,
}

impl CollectionIndex for DataTypeIndex {
    fn update(&mut self, record: &Record, diff: &RecordDiff) -> Option<()> {
        for sibling in diff.delta.live() {
            self.usage.add(sibling);
        }
        for sibling in &diff.old {
            self.usage.subtract(sibling);
        }
        self.items.update(record, diff)?;
        self.update_duplicates(record, diff)
    }

    fn change(
        &mut self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Option<Change> {
        let Action::Change(operations) = &write.action else {
            return None;
        };
        let record = inputs.own;
        // Retries, and writes that evict operation ids, need the whole record instead of the index.
        let is_retry = operations
            .id
            .is_some_and(|id| self.usage.ids.contains(&id.key));
        if !inputs.read.is_empty() || is_retry {
            return None;
        }
        if write.increments_counter() && !self.fits_budgets(record, operations, inputs.limits)? {
            return None;
        }
        let own = &self.project(record, &updated_prefixes(self.kind, operations)?);
        if !self.can_evaluate_expiry(own, operations, inputs.now_ms) {
            return None;
        }
        if self.usage.totals_bytes > 0 && may_need_snapshots(own, operations.expiry, inputs) {
            return None;
        }
        let limits = self.limits_for(own, inputs.limits)?;
        let inputs = WriteContext {
            own,
            limits,
            ..inputs
        };
        apply(
            self.kind,
            operations,
            write.context.as_ref(),
            inputs,
            next_dot,
        )
        .ok()
    }

    fn memory_bytes(&self) -> usize {
        let duplicates = self.duplicates.iter().flatten();
        let duplicate_bytes: usize = duplicates
            .map(|(place, _)| place.len() + 2 * size_of::<(Bytes, DuplicateBytes)>())
            .sum();
        self.items.memory_bytes() + self.usage.memory_bytes() + duplicate_bytes
    }
}

impl DataTypeIndex {
    pub(super) fn build(kind: Kind, record: &Record) -> Option<Self> {
        let mut usage = Usage::default();
        for sibling in record.live() {
            usage.add(sibling);
        }
        Some(DataTypeIndex {
            kind,
            items: ItemIndex::build(record)?,
            usage,
            duplicates: None,
        })
    }

    /// Whether the totals and the operation ids are within their budgets. `None` if an id chunk is
    /// corrupt.
    fn fits_budgets(
        &mut self,
        record: &Record,
        operations: &OperationBatch,
        limits: Limits,
    ) -> Option<bool> {
        let mut totals_bytes = self.usage.totals_bytes;
        let mut id_bytes = self.usage.id_bytes;
        let id_bytes_max = operations
            .id
            .map_or(usize::MAX, |id| id.budget(limits.id_bytes_max));
        if totals_bytes + id_bytes > limits.totals_bytes_max || id_bytes > id_bytes_max {
            if self.duplicates.is_none() {
                let view = View::decode(record).ok()?;
                self.duplicates = Some(measure_duplicates(&view, |_| true)?);
            }
            for duplicates in self.duplicates.iter().flat_map(BTreeMap::values) {
                totals_bytes += duplicates.charged;
                id_bytes -= duplicates.stored;
            }
        }
        Some(id_bytes <= id_bytes_max && totals_bytes <= limits.totals_bytes_max)
    }

    /// Measures the duplicates of the counters that a merge has changed, if they are tracked.
    fn update_duplicates(&mut self, record: &Record, diff: &RecordDiff) -> Option<()> {
        let Some(mut duplicates) = self.duplicates.take() else {
            return Some(());
        };
        let mut changed = BTreeSet::new();
        for sibling in diff.delta.live().iter().chain(&diff.old) {
            let Ok(item) = parse(&sibling.payload) else {
                continue;
            };
            match item.content {
                // A removal may affect any counter, so the next check measures all of them again.
                ItemPayload::Deferred(_) => return Some(()),
                ItemPayload::Total(_) | ItemPayload::Idempotency(_) => {
                    changed.insert(Bytes::copy_from_slice(item.place));
                    duplicates.remove(item.place);
                }
                _ => {}
            }
        }
        let prefixes: Vec<Bytes> = changed.iter().cloned().collect();
        let projected = self.project(record, &prefixes);
        let view = View::decode(&projected).ok()?;
        duplicates.extend(measure_duplicates(&view, |place| changed.contains(place))?);
        self.duplicates = Some(duplicates);
        Some(())
    }

    fn project(&self, record: &Record, prefixes: &[Bytes]) -> Record {
        let mut dots: BTreeSet<_> = prefixes
            .iter()
            .flat_map(|prefix| self.items.with_prefix(prefix))
            .collect();
        for (class, mut members) in self.items.classes() {
            match class {
                Class::Metadata => dots.extend(members),
                Class::Bookkeeping(_) | Class::Data { .. } => dots.extend(members.next()),
            }
        }
        projection(record, &dots)
    }

    /// Returns the limits for a write to `projected`, a subset of the record's items. The limits
    /// are reduced so that any write that fits the subset also fits the full record.
    fn limits_for(&self, projected: &Record, limits: Limits) -> Option<Limits> {
        let size = VisibleSize::after_write(&View::decode(projected).ok()?, &DotSet::new(), &[]);
        let used = self.usage.visible;
        Some(Limits {
            items_max: size.items + limits.items_max.saturating_sub(used.items),
            bytes_max: size.bytes + limits.bytes_max.saturating_sub(used.bytes),
            // The ids are known to fit. In the subset, some of them may not look like duplicates.
            id_bytes_max: usize::MAX,
            ..limits.with_history_of(self.usage.totals_bytes)
        })
    }

    /// Whether a projection (a subset of the record's items) suffices to evaluate the expiry rules.
    /// The whole record is needed if the write must remove expired items or give all items their
    /// first TTL. It is also needed if a class representative in the projection was removed.
    fn can_evaluate_expiry(
        &self,
        projected: &Record,
        operations: &OperationBatch,
        now_ms: u64,
    ) -> bool {
        if operations.expiry.is_none() && !projected.live().iter().any(|s| s.expiry.ever_had_ttl())
        {
            return true;
        }
        let is_ambiguous = |(sibling, end_ms): (&Sibling, Option<u64>)| {
            if sibling.is_expiry() {
                self.items.may_have_item_after(end_ms)
            } else {
                has_expired(end_ms, now_ms)
            }
        };
        let new_end_ms = operations.expiry.and_then(|new| new.at_ms);
        if projected.live_with_deadlines().any(is_ambiguous)
            || self.items.may_have_item_after(new_end_ms)
        {
            return false;
        }
        let sets_ttl = operations.expiry.is_some_and(|new| !new.is_noop_for(None));
        let gets_first_ttl = |name| sets_ttl && name == ExpiryTime::default();
        let visible: BTreeSet<_> = items(projected)
            .iter()
            .map(|(s, _)| s.value_name())
            .collect();
        self.items.classes().all(|(class, _)| match class {
            Class::Metadata => true,
            Class::Bookkeeping(name) => !gets_first_ttl(name),
            Class::Data { name, .. } => !gets_first_ttl(name) && visible.contains(&name),
        })
    }
}

/// Returns the size of the duplicates' ids, for each selected counter that has some.
fn measure_duplicates(
    view: &View<'_>,
    is_selected: impl Fn(&[u8]) -> bool,
) -> Option<BTreeMap<Bytes, DuplicateBytes>> {
    let mut duplicates = BTreeMap::new();
    for (place, counter) in view.counters.iter().filter(|(place, _)| is_selected(place)) {
        let size = DuplicateBytes::measure([counter]).ok()?;
        if size.stored > 0 {
            duplicates.insert(Bytes::copy_from_slice(place), size);
        }
    }
    Some(duplicates)
}

/// The record's budget usage and operation ids.
#[derive(Debug, Default)]
struct Usage {
    /// An upper bound on the visible value's size. It also counts hidden items and concurrent
    /// additions of the same element.
    visible: VisibleSize,
    totals_bytes: usize,
    id_bytes: usize,
    /// The field path of each counter total.
    counters: Multiset<Vec<u8>>,
    ids: Multiset<u64>,
}

impl Usage {
    fn add(&mut self, sibling: &Sibling) {
        // Skip siblings that store an expiry time, which have no payload to parse.
        let Ok(item) = parse(&sibling.payload) else {
            return;
        };
        let mut is_new = true;
        match item.content {
            ItemPayload::Total(_) => {
                self.totals_bytes += metadata_bytes(sibling);
                is_new = self.counters.insert(item.place.to_vec());
            }
            ItemPayload::Idempotency(chunk) => {
                self.id_bytes += metadata_bytes(sibling);
                for id in chunk.ids() {
                    self.ids.insert(id);
                }
            }
            ItemPayload::Deferred(_) => self.totals_bytes += metadata_bytes(sibling),
            _ => {}
        }
        if is_new && let Some(entry) = Entry::from_item(&item) {
            self.visible.add(entry);
        }
    }

    fn subtract(&mut self, sibling: &Sibling) {
        let Ok(item) = parse(&sibling.payload) else {
            return;
        };
        let mut is_last = true;
        match item.content {
            ItemPayload::Total(_) => {
                self.totals_bytes -= metadata_bytes(sibling);
                is_last = self.counters.remove(&item.place.to_vec());
            }
            ItemPayload::Idempotency(chunk) => {
                self.id_bytes -= metadata_bytes(sibling);
                for id in chunk.ids() {
                    self.ids.remove(&id);
                }
            }
            ItemPayload::Deferred(_) => self.totals_bytes -= metadata_bytes(sibling),
            _ => {}
        }
        if is_last && let Some(entry) = Entry::from_item(&item) {
            self.visible.subtract(entry);
        }
    }

    fn memory_bytes(&self) -> usize {
        let place_bytes = self.visible.bytes.min(self.totals_bytes);
        self.counters.memory_bytes() + place_bytes + self.ids.memory_bytes()
    }
}

#[derive(Debug, Default)]
struct Multiset<T>(BTreeMap<T, u32>);

impl<T: Ord> Multiset<T> {
    fn contains(&self, value: &T) -> bool {
        self.0.contains_key(value)
    }

    /// Adds one occurrence of `value`. Returns whether it is the first.
    fn insert(&mut self, value: T) -> bool {
        let count = self.0.entry(value).or_default();
        *count += 1;
        *count == 1
    }

    /// Removes one occurrence of `value`. Returns whether it was the last.
    fn remove(&mut self, value: &T) -> bool {
        let count = self.0.get_mut(value).expect("the value was inserted");
        *count -= 1;
        *count == 0 && self.0.remove(value).is_some()
    }

    /// Estimates heap usage, assuming that the B-tree nodes are half full.
    fn memory_bytes(&self) -> usize {
        self.0.len() * 2 * (size_of::<T>() + size_of::<u32>())
    }
}

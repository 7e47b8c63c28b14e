//! The [index](crate::base::index) of a large hash, set or sorted set, with a materialized view of
//! its value. Commands run on the view, and the delta mutator runs on a projection.
//!
//! The view is used only while the record has one type, and no hidden or expired items. The value
//! of each field then depends only on the items with its name.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Record, RecordDiff, Sibling};
use quorate_redis::{Budget, KeyCommand, RedisValue, Reply, ValueBuffer};

use super::execute::{delta, limits, redis_commands, run_commands};
use super::item::{Item, RedisItemPayload, counts_toward_totals, totals_bytes};
use super::snapshots::needs_snapshots;
use super::state::State;
use super::version;
use super::writer::replaces_numbers;
use crate::base::index::{CollectionIndex, ItemClass, ItemIndex, ItemKeys, projection};
use crate::base::timestamp::Timestamp;
use crate::base::write::{Action, Change, NextDot, Write, WriteContext};

/// The materialized view is dropped once it has more stale fields or elements than this. So many
/// stale entries mean that the replica only merges writes and does not read the view.
const STALE_NAMES_MAX: usize = 2048;

/// The memory overhead per item of a materialized view, in bytes: its B-tree entry and allocations.
const VIEW_ITEM_BYTES: usize = 160;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Class {
    /// Expiry times, delete markers and removed fields. A retention budget bounds their number.
    Metadata,
    /// Resets. There may be many, so a projection normally has only those of its names.
    Reset,
    /// The snapshots in one epoch.
    Snapshot(u64),
    Data {
        epoch: u64,
        low_water_mark: u64,
        /// Whether the items carry their own expiry time, which applies if their epoch has none.
        has_end: bool,
        has_write_time: bool,
        /// See [`RedisValue::type_name`].
        type_name: &'static str,
    },
}

impl ItemClass for Class {
    fn index_keys(sibling: &Sibling) -> Option<ItemKeys<Self>> {
        let unnamed = ItemKeys {
            class: Class::Metadata,
            name: None,
            timestamp: Timestamp::default(),
        };
        if sibling.is_expiry() {
            return Some(unnamed);
        }
        let item = Item::decode(sibling).ok()?;
        let name = match (item.content, item.content.field()) {
            (RedisItemPayload::DeleteMarker, _) => return Some(unnamed),
            (RedisItemPayload::Element(element), _) => element,
            (_, Some(name)) => name.bytes,
            (RedisItemPayload::Reset(_), None) => &[],
            (_, None) => return None,
        };
        let class = match (item.content, item.content.type_name()) {
            (RedisItemPayload::Reset(_), _) => Class::Reset,
            (RedisItemPayload::Snapshot(..), _) => Class::Snapshot(item.epoch),
            (_, None) => Class::Metadata,
            (_, Some(type_name)) => Class::Data {
                epoch: item.epoch,
                low_water_mark: item.low_water_mark,
                has_end: item.end_ms.is_some(),
                has_write_time: sibling.expiry.written_ms() > 0,
                type_name,
            },
        };
        Some(ItemKeys {
            class,
            name: Some(sibling.payload.slice_ref(name)),
            timestamp: item.content.timestamp(),
        })
    }
}

#[derive(Debug)]
pub(super) struct RedisIndex {
    items: ItemIndex<Class>,
    /// The [`totals_bytes`] of the record.
    totals_bytes: usize,
    view: Option<MaterializedView>,
    /// The low-water mark at which the view was built. Another one hides other items.
    low_water_mark: u64,
}

/// The client-visible value of the record.
#[derive(Debug)]
struct MaterializedView {
    value: RedisValue,
    /// The cached [`RedisValue::bytes`].
    bytes: usize,
    /// The names of the fields or elements for which `value` may differ from the record.
    stale: BTreeSet<Bytes>,
    /// The total size of the stale names, in bytes.
    stale_bytes: usize,
}

impl CollectionIndex for RedisIndex {
    fn update(&mut self, record: &Record, diff: &RecordDiff) -> Option<()> {
        if let Some(view) = &mut self.view {
            let changed = diff.old.iter().chain(diff.delta.live());
            for name in changed.filter_map(|sibling| Class::index_keys(sibling)?.name) {
                if view.stale.insert(Bytes::copy_from_slice(&name)) {
                    view.stale_bytes += name.len();
                }
            }
        }
        self.view
            .take_if(|view| view.stale.len() > STALE_NAMES_MAX || view.stale_bytes > view.bytes);
        self.totals_bytes += totals_bytes(diff.delta.live());
        self.totals_bytes -= totals_bytes(&diff.old);
        self.items.update(record, diff)
    }

    fn change(
        &mut self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Option<Change> {
        let Action::Change(batch) = &write.action else {
            return None;
        };
        let record = inputs.own;
        let commands = redis_commands(batch);
        // Above the limit, it matters which resets still count toward it.
        let is_over_limit = self.totals_bytes > inputs.limits.totals_bytes_max;
        if commands == [&KeyCommand::version()]
            || (is_over_limit && self.reset_names(record).next().is_some())
        {
            return None;
        }
        version::check(&commands, record, inputs.limits.tombstones_kept_ms).ok()?;
        let mut buffer = self
            .take_view(record, inputs.now_ms)?
            .with_limits(limits(batch.expiry, inputs))
            .with_totals(self.totals_bytes, inputs.limits.totals_bytes_max);
        let result = run_commands(&mut buffer, &commands, inputs);
        let changes = buffer.changes();
        if changes.is_renewed
            || changes.has_begun
            || buffer.value().is_none()
            || self.items.may_have_item_after(buffer.expires_ms())
        {
            return None;
        }

        let names: BTreeSet<Bytes> = changes
            .fields
            .keys()
            .chain(changes.elements.keys())
            .cloned()
            .collect();
        let mut projected = self.project(record, &names);
        // A write that stores a reset also drops the old ones.
        let is_foreign_total = |item: &Sibling| {
            counts_toward_totals(&item.payload) && Some(item.range.dot.actor) != inputs.actor
        };
        if replaces_numbers(changes) && projected.live().iter().any(is_foreign_total) {
            let names = self.reset_names(record).chain(names.iter().cloned());
            projected = self.project(record, &names.collect());
        }
        let state = State::decode(&projected, inputs.now_ms).ok()?;
        self.sole_type(&state)?;
        if self.totals_bytes > 0 && needs_snapshots(&state, &buffer, inputs) {
            return None;
        }
        let inputs = WriteContext {
            limits: inputs.limits.with_history_of(self.totals_bytes),
            ..inputs
        };
        let change = result.ok().map(|change| Change {
            record: delta(record, &state, &buffer, &commands, inputs, next_dot),
            ..change
        });
        // Undo the commands' effect on the view, because the replica may still reject the write.
        self.view =
            MaterializedView::from_buffer(buffer).map(|view| view.refresh_entries(&names, &state));
        change
    }

    fn run_reads(
        &mut self,
        record: &Record,
        commands: &[KeyCommand],
        now_ms: u64,
        bytes_max: usize,
    ) -> Option<Vec<Reply>> {
        // Accept only read-only commands, because nothing here would undo a write's effect on the
        // view.
        if !commands.iter().all(KeyCommand::only_reads) {
            return None;
        }
        let mut buffer = self.take_view(record, now_ms)?;
        let replies = buffer.run_within_budget(commands, &mut Budget::for_values(bytes_max));
        self.view = MaterializedView::from_buffer(buffer);
        Some(replies)
    }

    fn memory_bytes(&self) -> usize {
        let view = self.view.as_ref().map_or(0, |view| {
            (view.value.items() + view.stale.len()) * VIEW_ITEM_BYTES
                + view.bytes
                + view.stale_bytes
        });
        self.items.memory_bytes() + view
    }
}

impl RedisIndex {
    /// Builds the index. Returns `None` for strings, lists, and values whose data was deleted.
    pub(super) fn build(record: &Record) -> Option<Self> {
        Some(RedisIndex {
            items: ItemIndex::build(record)?,
            totals_bytes: totals_bytes(record.live()),
            view: None,
            low_water_mark: 0,
        })
    }

    /// Builds or refreshes the materialized view, and moves it into a buffer on which commands can
    /// run. `None` if the record cannot be served from a view at `now_ms`.
    fn take_view(&mut self, record: &Record, now_ms: u64) -> Option<ValueBuffer> {
        let mut view = self.view.take();
        let stale = view
            .as_mut()
            .map(|view| std::mem::take(&mut view.stale))
            .unwrap_or_default();
        let projected = self.project(record, &stale);
        let state = State::decode(&projected, now_ms).ok()?;
        let type_name = self.sole_type(&state)?;
        let end_ms = state.end_ms();
        let is_valid = |view: &MaterializedView| {
            view.value.type_name() == type_name && self.low_water_mark == state.low_water_mark
        };
        if let Some(view) = view.filter(is_valid) {
            let view = view.refresh_entries(&stale, &state);
            return Some(ValueBuffer::with_size(
                Some(view.value),
                view.bytes,
                end_ms,
                now_ms,
            ));
        }
        let whole = State::decode(record, now_ms).ok()?;
        self.sole_type(&whole)?;
        self.low_water_mark = whole.low_water_mark;
        Some(ValueBuffer::new(whole.value(), end_ms, now_ms))
    }

    /// Returns the names of the fields and members that have resets.
    fn reset_names(&self, record: &Record) -> impl Iterator<Item = Bytes> {
        self.items
            .classes()
            .filter(|(class, _)| *class == Class::Reset)
            .flat_map(|(_, dots)| dots)
            .filter_map(|dot| Class::index_keys(record.find(dot)?)?.name)
    }

    /// Returns a projection: a subset of the record with the items that have these names, all
    /// metadata, and one representative (the latest other item) of each class. The delta mutator
    /// derives its epoch, low-water mark and timestamp from the representatives. Items with the
    /// same name are included together, because they determine each other's visibility.
    fn project(&self, record: &Record, names: &BTreeSet<Bytes>) -> Record {
        let mut dots: BTreeSet<_> = names
            .iter()
            .flat_map(|name| self.items.with_name(name))
            .collect();
        for (class, members) in self.items.classes() {
            for dot in members {
                dots.insert(dot);
                let name = record
                    .find(dot)
                    .and_then(|sibling| Class::index_keys(sibling)?.name);
                if let Some(name) = name.filter(|name| !names.contains(name)) {
                    dots.extend(self.items.with_name(&name));
                    if class != Class::Metadata {
                        break;
                    }
                }
            }
        }
        projection(record, &dots)
    }

    /// Returns the Redis type that all items share, given the state of a projection (a
    /// representative subset of the items). `None` if the items have several types, if any may be
    /// hidden or expired, or if an epoch has no visible item in the projection.
    fn sole_type(&self, projected: &State<'_>) -> Option<&'static str> {
        if projected.current().count() < projected.items.len() {
            return None;
        }
        let visible = projected.epochs();
        let mut sole_type = None;
        for (class, _) in self.items.classes() {
            let Class::Data {
                epoch,
                has_end,
                type_name,
                ..
            } = class
            else {
                continue;
            };
            let expire_individually = match projected.epoch_end(epoch) {
                Some(entry) => self.items.may_have_item_after(entry.end_ms),
                None => has_end || epoch < projected.last_ended,
            };
            if expire_individually
                || !visible.contains(&epoch)
                || *sole_type.get_or_insert(type_name) != type_name
            {
                return None;
            }
        }
        sole_type
    }
}

impl MaterializedView {
    fn from_buffer(buffer: ValueBuffer) -> Option<Self> {
        Some(MaterializedView {
            bytes: buffer.bytes(),
            value: buffer.into_value()?,
            stale: BTreeSet::new(),
            stale_bytes: 0,
        })
    }

    /// Recomputes the fields or elements in `names` from a subset of the record that includes them.
    fn refresh_entries(mut self, names: &BTreeSet<Bytes>, projected: &State<'_>) -> Self {
        for name in names {
            self.bytes -= self.value.remove_item(name);
        }
        if let Some(part) = projected.partial_value(|name| names.contains(name)) {
            self.bytes += part.bytes();
            self.value.insert_items(part);
        }
        self
    }
}

//! The [index](crate::base::index) of a large set or map. It serves additions, assignments and
//! increments. A removal compares its context with all items, so it needs the whole record.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{ExpiryTime, Record, RecordDiff, Sibling};

use crate::base::expiry::is_over;
use crate::base::field::Kind;
use crate::base::index::{CollectionIndex, ItemClass, ItemIndex, ItemKeys, projection};
use crate::base::op_id::OpId;
use crate::base::timestamp::Timestamp;
use crate::base::write::{Action, Change, Limits, NextDot, OperationBatch, Write, WriteContext};
use crate::datatypes::apply::apply;
use crate::datatypes::change::updated_prefixes;
use crate::datatypes::item::{ItemPayload, parse};
use crate::datatypes::visible::items;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Class {
    /// Expiry times and deferred removals. A retention budget bounds their number.
    Metadata,
    /// The idempotency records of the value with this [name](Sibling::value_name).
    Idempotency(ExpiryTime),
    /// The other items of the value with this name.
    Data(ExpiryTime),
}

impl ItemClass for Class {
    fn keys_of(sibling: &Sibling) -> Option<ItemKeys<Self>> {
        let mut timestamp = Timestamp::default();
        let class = if sibling.is_expiry() {
            Class::Metadata
        } else {
            match parse(&sibling.payload).ok()?.content {
                ItemPayload::Deferred(_) => Class::Metadata,
                ItemPayload::Idempotency(_) => Class::Idempotency(sibling.value_name()),
                ItemPayload::Text(assigned_at, _) => {
                    timestamp = assigned_at;
                    Class::Data(sibling.value_name())
                }
                _ => Class::Data(sibling.value_name()),
            }
        };
        // A payload begins with the path of its item.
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
    /// The size of all payloads in the record.
    bytes: usize,
}

impl CollectionIndex for DataTypeIndex {
    fn update(&mut self, record: &Record, diff: &RecordDiff) -> Option<()> {
        self.bytes = self.bytes + payload_bytes(diff.delta.live()) - payload_bytes(&diff.old);
        self.items.update(record, diff)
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
        // The delta of a retry is the whole record.
        if !inputs.read.is_empty() || operations.id.is_some_and(|id| self.was_counted(record, id)) {
            return None;
        }
        let own = &self.project(record, &updated_prefixes(self.kind, operations)?);
        if !self.expiry_allows(own, operations, inputs.now_ms) {
            return None;
        }
        let omitted_items = record.live().len() - own.live().len();
        let omitted_bytes = self.bytes - payload_bytes(own.live());
        let limits = Limits {
            items_max: inputs.limits.items_max.checked_sub(omitted_items)?,
            bytes_max: inputs.limits.bytes_max.checked_sub(omitted_bytes)?,
            ..inputs.limits
        };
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
        self.items.memory_bytes()
    }
}

impl DataTypeIndex {
    pub(super) fn of(kind: Kind, record: &Record) -> Option<Self> {
        Some(DataTypeIndex {
            kind,
            items: ItemIndex::of(record)?,
            bytes: payload_bytes(record.live()),
        })
    }

    fn project(&self, record: &Record, prefixes: &[Bytes]) -> Record {
        let named = prefixes
            .iter()
            .flat_map(|prefix| self.items.with_prefix(prefix));
        let mut dots = BTreeSet::from_iter(named);
        for (class, mut members) in self.items.classes() {
            match class {
                Class::Metadata => dots.extend(members),
                Class::Idempotency(_) | Class::Data(_) => dots.extend(members.next()),
            }
        }
        projection(record, &dots)
    }

    fn was_counted(&self, record: &Record, id: OpId) -> bool {
        self.items
            .classes()
            .filter(|(class, _)| matches!(class, Class::Idempotency(_)))
            .flat_map(|(_, members)| members)
            .filter_map(|dot| parse(&record.find(dot)?.payload).ok())
            .any(|item| item.content.has_counted(id))
    }

    /// Whether the expiry rules can decide on a projection. They cannot if they have to remove
    /// expired items, give all items their first TTL, or look beyond a representative that was
    /// removed.
    fn expiry_allows(&self, projected: &Record, operations: &OperationBatch, now_ms: u64) -> bool {
        if operations.expiry.is_none() && !projected.live().iter().any(|s| s.expiry.has_any()) {
            return true;
        }
        if projected
            .ends()
            .any(|(s, end_ms)| !s.is_expiry() && is_over(end_ms, now_ms))
        {
            return false;
        }
        let sets_ttl = operations.expiry.is_some_and(|new| !new.keeps(None));
        let gets_first_ttl = |name| sets_ttl && name == ExpiryTime::default();
        let visible = BTreeSet::from_iter(items(projected).iter().map(|(s, _)| s.value_name()));
        self.items.classes().all(|(class, _)| match class {
            Class::Metadata => true,
            Class::Idempotency(name) => !gets_first_ttl(name),
            Class::Data(name) => !gets_first_ttl(name) && visible.contains(&name),
        })
    }
}

fn payload_bytes(siblings: &[Sibling]) -> usize {
    siblings.iter().map(|sibling| sibling.payload.len()).sum()
}

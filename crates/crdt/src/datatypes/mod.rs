//! PN-counters, observed-remove sets (OR-sets) and observed-remove maps, like Riak's data types:
//! buckets of the kinds `counter`, `set` and `map`. An addition wins over a concurrent removal.
//!
//! A record consists of small *items*, like the cells of a Cassandra collection. An item is a set
//! element, a flag, a register in a map, or a counter shard. An operation thus sends only the items
//! that it changes, and replication treats the record like any other.

mod apply;
mod change;
mod chunk;
mod counter;
mod expiry;
mod increment;
mod index;
mod item;
mod late;
mod limits;
mod obsolete;
mod snapshots;
mod targets;
mod trim;
mod view;
mod visible;

use quorate_causal::{DecodeError, Dot, DotSet, Record};

pub(crate) use item::FORMAT;
pub use limits::duplicate_bytes;
pub use obsolete::obsolete;
pub use visible::{context, has_ttl, value_of};

use crate::base::context::CausalContext;
use crate::base::expiry::ExpiryUpdate;
use crate::base::field::Kind;
use crate::base::format::Format;
use crate::base::index::CollectionIndex;
use crate::base::op_id::OpId;
use crate::base::operation::Operation;
use crate::base::properties::KindProperties;
use crate::base::rules::{RecordView, ValueSemantics, VisibleValue};
use crate::base::timestamp::DRIFT_MAX_MS;
use crate::base::write::{
    Action, Change, NextDot, Omission, OperationBatch, Write, WriteContext, WriteError,
};
use apply::{apply, apply_expiry};
use index::DataTypeIndex;
use late::baselines;
use view::View;
use visible::{context_of_view, crdt_expiry, items, unexpired, value_of_view};

/// The [`ValueSemantics`] of counters, sets and maps.
#[derive(Debug)]
pub(crate) struct DataType(pub(crate) Kind);

impl ValueSemantics for DataType {
    fn properties(&self) -> KindProperties {
        KindProperties {
            has_items: true,
            ..KindProperties::with_defaults(self.0.name())
        }
    }

    fn supports(&self, action: &Action) -> bool {
        match action {
            Action::Put(_) => false,
            Action::Change(change) => change
                .operations
                .iter()
                .all(|operation| operation.applies_to(self.0)),
            _ => true,
        }
    }

    fn change(
        &self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, WriteError> {
        let kind = self.0;
        let context = write.context.as_ref();
        match &write.action {
            Action::Change(operations) => apply(kind, operations, context, inputs, next_dot),
            Action::Delete => {
                let operations = OperationBatch {
                    operations: vec![Operation::Delete],
                    ..OperationBatch::default()
                };
                apply(kind, &operations, context, inputs, next_dot)
            }
            Action::Expire(new) => apply_expiry(kind, *new, inputs, next_dot),
            Action::Put(_) => panic!("unexpected put in {kind} bucket"),
        }
    }

    fn trim(&self, delta: &mut Record, own: &Record) -> Omission {
        trim::trim(delta, own)
    }

    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        let record = unexpired(record, now_ms);
        let view = View::decode(&record)?;
        let Some(value) = value_of_view(self.0, &view)? else {
            return Ok(None);
        };
        Ok(Some(RecordView {
            content: VisibleValue::Crdt(value, crdt_expiry(&record)),
            context: context_of_view(&view)?,
        }))
    }

    fn visible_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        let record = unexpired(record, now_ms);
        if value_of(self.0, &record)?.is_none() {
            return Ok(Vec::new());
        }
        let items = items(&record);
        Ok(items.iter().map(|(item, _)| item.range.dot).collect())
    }

    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError> {
        context(record)
    }

    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(value_of(self.0, &unexpired(record, now_ms))?.is_some())
    }

    fn hide_expired(&self, record: &mut Record, now_ms: u64) {
        // Keep the record as it is if its value depends on an expired baseline.
        let has_expired = record.expired(now_ms).next().is_some();
        if has_expired && ItemFormat.baseline_dots(record, now_ms).is_empty() {
            record.hide_expired(now_ms);
        }
    }

    fn is_unchanged(
        &self,
        record: &Record,
        context: &CausalContext,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        Ok(self
            .context(&unexpired(record, now_ms))?
            .has_same_items(context))
    }

    fn keeps_expiry(
        &self,
        record: &Record,
        new: ExpiryUpdate,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        let visible = unexpired(record, now_ms);
        Ok(items(&visible).iter().all(|(_, end)| new.is_noop_for(*end)))
    }

    fn was_counted(&self, record: &Record, id: OpId, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(change::was_counted(
            &View::decode(&unexpired(record, now_ms))?,
            id,
        ))
    }

    fn index(&self, record: &Record) -> Option<Box<dyn CollectionIndex>> {
        // Do not index a plain counter, because an increment needs all its items anyway.
        if self.0 == Kind::Counter {
            return None;
        }
        Some(Box::new(DataTypeIndex::build(self.0, record)?))
    }

    fn pruning_delta(&self, record: &Record, now_ms: u64) -> Record {
        let mut obsolete = obsolete(record, true, now_ms).unwrap_or_default();
        if matches!(self.has_value(record, 0), Ok(false)) {
            // Also prune the expiry time that remains when a value is deleted before it expires.
            for expiry in record.expiries() {
                obsolete.insert_range(expiry.range);
            }
        }
        for baseline in baselines(record) {
            if !baseline.is_needed(now_ms.saturating_sub(DRIFT_MAX_MS)) {
                obsolete.insert_range(baseline.sibling.range);
            }
        }
        Record::from_parts(Vec::new(), obsolete)
    }
}

/// The payload format of counters, sets and maps.
pub(crate) struct ItemFormat;

impl Format for ItemFormat {
    fn is_removal(&self, payload: &[u8]) -> bool {
        item::is_removal(payload)
    }

    fn operation_ids(&self, payload: &[u8]) -> usize {
        item::id_chunk(payload).map_or(0, |chunk| chunk.ids().len())
    }

    fn counts_toward_totals(&self, payload: &[u8]) -> bool {
        item::counts_toward_totals(payload)
    }

    fn baseline_dots(&self, record: &Record, now_ms: u64) -> DotSet {
        let applied = baselines(record)
            .into_iter()
            .filter(|it| it.applies(now_ms));
        applied.map(|it| it.sibling.range.dot).collect()
    }
}

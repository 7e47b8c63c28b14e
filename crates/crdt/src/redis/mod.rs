//! The data types of Redis as CRDTs, for active-active replication: buckets of kind `redis`.
//!
//! A key has a string, a hash, a set, a sorted set or a list. Its record consists of small *items*,
//! like the cells of a Cassandra collection. Clients change it by commands, which `quorate_redis`
//! runs on the value in memory.
//!
//! These rules determine the visible value:
//!
//! - Each item belongs to an *epoch*, an incarnation of its key. `SET` and `DEL` start an epoch and
//!   hide the items of earlier ones that were written before them. Of two such epochs that start
//!   concurrently, the later one wins.
//! - An addition that is written later survives, even if its node had not seen the `SET` or `DEL`.
//!   Of a total, only the increments since the removed version survive.
//! - An expiry time belongs to an epoch and expires all items that were written before the
//!   deadline, including late arrivals.
//! - The first write after expiry also starts an epoch, but does not hide the previous one. If
//!   another region has extended the expiry time, clients see both.
//! - Once an epoch has expired and a later one has started, its deadline also applies to all
//!   earlier epochs without an expiry time. A node may have added to one of them before it received
//!   the expiry time.
//! - If two regions create a value concurrently, they start two epochs, and both are visible.
//! - In a hash, a field's latest value replaces all earlier values and increments. A sorted
//!   set member is treated as a field whose value is its score.
//! - A list element has a fixed numeric position. A push takes a position before the first or after
//!   the last. Elements with the same position are ordered by dot.
//!
//! An epoch is identified by its start time, and is later than all epochs that its writer knew.
//! Each item records which epochs had been deleted when it was written (its *low-water mark*), so a
//! record needs no delete marker once it has a new value.
//!
//! Regions start their own epochs after an expiry. A common one would have to be computed from the
//! expiry time, on which regions that were cut off disagree.
//!
//! List positions are whole numbers. Positions between two elements would allow `LINSERT` and
//! `LSET`, but they grow with use, or need the removed elements.

mod cell;
mod epoch;
mod execute;
mod index;
mod item;
mod key_name;
mod no_data;
mod prune;
mod resets;
mod snapshots;
mod state;
#[cfg(test)]
mod tests;
mod version;
mod visibility;
mod writer;

use std::collections::BTreeSet;

use quorate_causal::{DecodeError, Dot, DotSet, Record, Sibling};
use quorate_redis::{Budget, ValueBuffer};

pub(crate) use item::FORMAT;
pub use item::{has_no_data, is_item};
pub(crate) use key_name::unescape;
pub use key_name::{from_text, text_prefixes, to_text};
pub use quorate_redis::{KeyCommand, RedisValue, Reply, Score};

use crate::base::context::CausalContext;
use crate::base::expiry::{ExpiryRule, ExpiryUpdate};
use crate::base::format::Format;
use crate::base::index::CollectionIndex;
use crate::base::operation::Operation;
use crate::base::properties::KindProperties;
use crate::base::rules::{RecordView, ValueSemantics, VisibleValue};
use crate::base::value::Value;
use crate::base::write::{Action, Change, NextDot, Write, WriteContext, WriteError};
use epoch::began_ms;
use execute::{redis_commands, run};
use index::RedisIndex;
use prune::prunable_dots;
use state::State;

/// The [`ValueSemantics`] of `redis` buckets.
#[derive(Debug)]
pub(crate) struct Redis;

impl ValueSemantics for Redis {
    fn properties(&self) -> KindProperties {
        KindProperties {
            name: "redis",
            has_siblings: false,
            has_items: true,
            is_ordered_by_time: true,
            has_commands: true,
            serializes_all_writes: true,
            // Redis has no maximum TTL, and every value in a backup must be restorable.
            allows_any_expiry: true,
            // Another replica may have extended the TTL, with a delta that carries only the expiry
            // time.
            confirms_expiry: true,
            expects_eviction: true,
        }
    }

    fn supports(&self, action: &Action) -> bool {
        match action {
            Action::Put(_) => false,
            Action::Change(batch) => {
                batch.id.is_none()
                    && batch
                        .operations
                        .iter()
                        .all(|operation| matches!(operation, Operation::Redis(_)))
            }
            _ => true,
        }
    }

    fn change(
        &self,
        write: &Write,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Result<Change, WriteError> {
        match &write.action {
            Action::Change(change) => run(&redis_commands(change), change.expiry, inputs, next_dot),
            Action::Delete => run(&[&delete()], None, inputs, next_dot),
            Action::Expire(expiry) => run(&[&expire_command(*expiry)], None, inputs, next_dot),
            Action::Put(_) => panic!("unexpected put in redis bucket"),
        }
    }

    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        let state = State::decode(record, now_ms)?;
        Ok(state.value().map(|value| RecordView {
            content: VisibleValue::Crdt(Value::Redis(value), state.expiry()),
            context: state.context(),
        }))
    }

    fn visible_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        Ok(State::decode(record, now_ms)?.dots())
    }

    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError> {
        Ok(State::decode(record, 0)?.context())
    }

    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(State::decode(record, now_ms)?.has_value())
    }

    fn is_unchanged(
        &self,
        record: &Record,
        context: &CausalContext,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        Ok(State::decode(record, now_ms)?.context() == *context)
    }

    /// Always false, because only running the command reveals whether it changes the expiry time.
    fn keeps_expiry(&self, _: &Record, _: ExpiryUpdate, _: u64) -> Result<bool, DecodeError> {
        Ok(false)
    }

    /// Runs commands until the request's budget is exhausted. Materializes only the part of the
    /// value that they need.
    fn run_reads(
        &self,
        record: &Record,
        commands: &[KeyCommand],
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<Vec<Reply>, DecodeError> {
        let state = State::decode(record, now_ms)?;
        let named: Option<Vec<_>> = commands.iter().map(KeyCommand::referenced_names).collect();
        let named: Option<BTreeSet<&[u8]>> =
            named.map(|all| all.into_iter().flatten().map(|name| &name[..]).collect());
        let value = state.partial_value(|name| named.as_ref().is_none_or(|all| all.contains(name)));
        let mut buffer = ValueBuffer::new(value, state.end_ms(), now_ms);
        Ok(buffer.run_within_budget(commands, &mut Budget::for_values(bytes_max)))
    }

    fn index(&self, record: &Record) -> Option<Box<dyn CollectionIndex>> {
        Some(Box::new(RedisIndex::build(record)?))
    }

    fn pruning_delta(&self, record: &Record, now_ms: u64) -> Record {
        Record::from_parts(
            Vec::new(),
            prunable_dots(record, now_ms).unwrap_or_default(),
        )
    }
}

impl Format for Redis {
    fn is_removal(&self, payload: &[u8]) -> bool {
        item::is_removal(payload)
    }

    fn counts_toward_totals(&self, payload: &[u8]) -> bool {
        // A reset is charged only until all replicas have it.
        item::counts_toward_totals(payload) && !item::is_removal(payload)
    }

    fn header_bytes(&self, payload: &[u8]) -> Option<usize> {
        item::string_header_bytes(payload)
    }

    fn strip_confirmed_expired_data(
        &self,
        record: &Record,
        dots: &DotSet,
        min: usize,
    ) -> Option<Record> {
        no_data::without_data(record, dots, min)
    }

    fn is_missing_data(&self, value: &Sibling) -> bool {
        has_no_data(&value.payload)
    }

    fn expiry_at_deletion_ms(&self, value: &Sibling) -> Option<u64> {
        item::Item::decode(value).ok()?.end_ms
    }

    fn hides_others(&self, record: &Record) -> bool {
        State::decode(record, 0).is_ok_and(|state| prune::hides_others(&state))
    }

    fn baseline_dots(&self, record: &Record, now_ms: u64) -> DotSet {
        let state = State::decode(record, 0);
        state.map_or_else(|_| DotSet::new(), |it| prune::baseline_dots(&it, now_ms))
    }
}

/// Translates an expiry update into the equivalent Redis command.
fn expire_command(expiry: ExpiryUpdate) -> KeyCommand {
    let at_ms = expiry.at_ms.map(|ms| ms.min(i64::MAX as u64));
    let line = match (at_ms, expiry.rule) {
        (Some(ms), ExpiryRule::Set) => format!("PEXPIREAT {ms}"),
        (Some(ms), ExpiryRule::IfNew) => format!("PEXPIREAT {ms} NX"),
        (Some(ms), ExpiryRule::AtLeast) => format!("PEXPIREAT {ms} GT"),
        (None, ExpiryRule::Set | ExpiryRule::AtLeast) => "PERSIST".to_owned(),
        // There is nothing to change, so use a no-op command.
        (None, ExpiryRule::IfNew) => "EXISTS".to_owned(),
    };
    KeyCommand::parse(&line).expect("the table has these commands")
}

/// When the latest epoch in a record began, in milliseconds since the Unix epoch. 0 if it has none.
///
/// # Errors
/// If the record does not belong to a `redis` bucket.
pub fn latest_epoch_ms(record: &Record) -> Result<u64, DecodeError> {
    Ok(began_ms(State::decode(record, 0)?.latest))
}

/// Returns the `DEL` command.
#[must_use]
pub fn delete() -> KeyCommand {
    KeyCommand::parse("DEL").expect("the table has this command")
}

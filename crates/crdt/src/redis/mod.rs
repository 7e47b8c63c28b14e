//! The data types of Redis as CRDTs, for active-active replication: buckets of kind `redis`.
//!
//! A key has a string, a hash, a set, a sorted set or a list. Its record consists of small *items*,
//! like the cells of a Cassandra collection. Clients change it by commands, which `quorate_redis`
//! runs on the value in memory.
//!
//! These rules decide what clients see:
//!
//! - Each item belongs to an *epoch*, an incarnation of its key. `SET` and `DEL` begin an epoch,
//!   and hide everything in earlier ones. So what a region adds to a value that was deleted
//!   elsewhere stays hidden, whatever the clocks say. Of two epochs that began at the same time,
//!   the later one counts.
//! - An expiry time belongs to an epoch, and so ends everything in it, also items that arrive
//!   later.
//! - The first write after an expiry time begins an epoch too, but does not hide the last one.
//!   Another region may have extended the expiry time, and then clients see both.
//! - Once an epoch has ended and a later one has begun, all earlier ones without an expiry time
//!   have ended, too. A node may have added to one of them before it heard of the expiry time.
//! - Two regions may create a value at the same time. They begin two epochs, and both count.
//! - Within a hash, the latest value of a field replaces all earlier ones, and their increments.
//!   A member of a sorted set is such a field, and its score is the value.
//! - An element of a list keeps its position, a number. A push takes one before the first or after
//!   the last. Elements with the same position are in the order of their dots.
//!
//! An epoch is the time when it began, and later than all epochs that its writer knew. Each item
//! repeats which epochs were gone when it was written (its *low-water mark*). So no record needs a
//! trace of a deleted value once there is a new one.

mod cell;
mod epoch;
mod execute;
mod index;
mod item;
mod key_name;
mod no_data;
mod state;
#[cfg(test)]
mod tests;
mod version;
mod writer;

use std::collections::BTreeSet;

use quorate_causal::{DecodeError, Dot, DotSet, Record, Sibling};
use quorate_redis::{Budget, ValueBuffer};

pub(crate) use item::FORMAT;
pub use item::{has_no_data, is_item};
pub(crate) use key_name::bytes_of;
pub use key_name::{from_text, to_text};
pub use quorate_redis::{KeyCommand, RedisValue, Reply, Score};

use crate::base::context::CausalContext;
use crate::base::expiry::{ExpiryRule, ExpiryUpdate};
use crate::base::format::Format;
use crate::base::index::CollectionIndex;
use crate::base::operation::Operation;
use crate::base::properties::KindProperties;
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::rules::{RecordView, ValueSemantics, VisibleValue};
use crate::base::timestamp::DRIFT_MAX_MS;
use crate::base::value::Value;
use crate::base::write::{Action, Change, NextDot, Write, WriteContext, WriteError};
use epoch::began_ms;
use execute::{commands_of, run};
use index::RedisIndex;
use item::RedisItemPayload;
use state::State;

/// The rules of the kind `redis`.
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
            is_exclusive: true,
            // Redis has no longest time to live, and a backup must restore every value.
            allows_any_expiry: true,
            // Another replica may have extended the value, and its change has only the expiry time.
            confirms_expiry: true,
            expects_eviction: true,
        }
    }

    fn supports(&self, action: &Action) -> bool {
        let is_admin = |operation: &Operation| matches!(operation, Operation::Redis(_));
        match action {
            Action::Put(_) => false,
            Action::Change(one) => one.id.is_none() && one.operations.iter().all(is_admin),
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
            Action::Change(change) => run(&commands_of(change), change.expiry, inputs, next_dot),
            Action::Delete => run(&[&delete()], None, inputs, next_dot),
            Action::Expire(expiry) => run(&[&expire(*expiry)], None, inputs, next_dot),
            Action::Put(_) => panic!("unexpected put in redis bucket"),
        }
    }

    fn show(&self, record: &Record, now_ms: u64) -> Result<Option<RecordView>, DecodeError> {
        let state = State::of(record, now_ms)?;
        Ok(state.value().map(|value| RecordView {
            content: VisibleValue::Crdt(Value::Redis(value), state.expiry()),
            context: state.context(),
        }))
    }

    fn shown_dots(&self, record: &Record, now_ms: u64) -> Result<Vec<Dot>, DecodeError> {
        Ok(State::of(record, now_ms)?.dots())
    }

    fn context(&self, record: &Record) -> Result<CausalContext, DecodeError> {
        Ok(State::of(record, 0)?.context())
    }

    fn has_value(&self, record: &Record, now_ms: u64) -> Result<bool, DecodeError> {
        Ok(State::of(record, now_ms)?.has_value())
    }

    fn is_unchanged(
        &self,
        record: &Record,
        context: &CausalContext,
        now_ms: u64,
    ) -> Result<bool, DecodeError> {
        Ok(State::of(record, now_ms)?.context() == *context)
    }

    /// The write always runs, because only its command knows whether it changes the expiry time.
    fn keeps_expiry(&self, _: &Record, _: ExpiryUpdate, _: u64) -> Result<bool, DecodeError> {
        Ok(false)
    }

    /// Runs the commands as far as the budget of a request covers them. Builds only the part of the
    /// value that they need.
    fn run_reads(
        &self,
        record: &Record,
        commands: &[KeyCommand],
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<Vec<Reply>, DecodeError> {
        let state = State::of(record, now_ms)?;
        let named: Option<Vec<_>> = commands.iter().map(KeyCommand::named_parts).collect();
        let named: Option<BTreeSet<&[u8]>> =
            named.map(|all| all.into_iter().flatten().map(|name| &name[..]).collect());
        let value = state.part_of_value(|name| named.as_ref().is_none_or(|all| all.contains(name)));
        let mut draft = ValueBuffer::new(value, state.end_ms(), now_ms);
        Ok(draft.run_some(commands, &mut Budget::for_values(bytes_max)))
    }

    fn index(&self, record: &Record) -> Option<Box<dyn CollectionIndex>> {
        Some(Box::new(RedisIndex::of(record)?))
    }

    fn dispensable(&self, record: &Record, now_ms: u64) -> Record {
        Record::from_parts(Vec::new(), needless(record, now_ms).unwrap_or_default())
    }
}

impl Format for Redis {
    fn is_removal(&self, payload: &[u8]) -> bool {
        item::is_removal(payload)
    }

    fn is_total(&self, payload: &[u8]) -> bool {
        item::is_total(payload)
    }

    fn header_bytes(&self, payload: &[u8]) -> Option<usize> {
        item::string_header_bytes(payload)
    }

    fn without_confirmed_data(&self, record: &Record, dots: &DotSet, min: usize) -> Option<Record> {
        no_data::without_data(record, dots, min)
    }

    fn is_missing_data(&self, value: &Sibling) -> bool {
        has_no_data(&value.payload)
    }

    fn expiry_at_deletion_ms(&self, value: &Sibling) -> Option<u64> {
        item::Item::of(value).ok()?.end_ms
    }

    fn hides_others(&self, record: &Record) -> bool {
        State::of(record, 0).is_ok_and(|state| !state.hidden().is_empty())
    }
}

/// The command that sets an expiry time.
fn expire(expiry: ExpiryUpdate) -> KeyCommand {
    let at_ms = expiry.at_ms.map(|ms| ms.min(i64::MAX as u64));
    let line = match (at_ms, expiry.rule) {
        (Some(ms), ExpiryRule::Set) => format!("PEXPIREAT {ms}"),
        (Some(ms), ExpiryRule::IfNew) => format!("PEXPIREAT {ms} NX"),
        (Some(ms), ExpiryRule::AtLeast) => format!("PEXPIREAT {ms} GT"),
        (None, ExpiryRule::Set | ExpiryRule::AtLeast) => "PERSIST".to_owned(),
        // A value without an expiry time stays as it is.
        (None, ExpiryRule::IfNew) => "EXISTS".to_owned(),
    };
    KeyCommand::parse(&line).expect("the table has these commands")
}

/// When the latest epoch in a record began, in milliseconds since the Unix epoch. 0 if it has none.
///
/// # Errors
/// If the record does not belong to such a bucket.
pub fn latest_epoch_ms(record: &Record) -> Result<u64, DecodeError> {
    Ok(began_ms(State::of(record, 0)?.latest))
}

/// The command that deletes a key.
#[must_use]
pub fn delete() -> KeyCommand {
    KeyCommand::parse("DEL").expect("the table has this command")
}

/// The items that are no longer needed, if all replicas have the same record.
fn needless(record: &Record, now_ms: u64) -> Result<DotSet, DecodeError> {
    let state = State::of(record, 0)?;
    let mut removed = DotSet::new();
    let is_old = |ms: u64| ms.saturating_add(DEFERRED_RETENTION_MS) <= now_ms;
    let others = state.items.iter().map(|stored| stored.item);
    let others = others.filter(|item| item.content != RedisItemPayload::DeleteMarker);
    let ends_together = state.ends_together();
    let highest_of_others = others.map(|item| item.low_water_mark).max().unwrap_or(0);
    for stored in &state.items {
        let low_water_mark = stored.item.low_water_mark;
        let is_needed = match stored.item.content {
            RedisItemPayload::DeleteMarker => {
                !is_old(began_ms(low_water_mark)) && low_water_mark > highest_of_others
            }
            RedisItemPayload::Field(timestamp, _, None) => !is_old(timestamp.ms) || !ends_together,
            _ => stored.is_visible || !ends_together,
        };
        // Garbage collection finds only items whose expiry time is in the record.
        let is_late = state.is_late(stored, now_ms.saturating_sub(DRIFT_MAX_MS));
        if is_late || !is_needed {
            removed.insert_range(stored.sibling.range);
        }
    }
    for sibling in state.unused_expiries() {
        if is_old(sibling.expiry.since_ms()) {
            removed.insert_range(sibling.range);
        }
    }
    removed.join(&state.hidden());
    Ok(removed)
}

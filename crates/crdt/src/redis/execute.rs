//! Executes a Redis write: runs its commands on the value, and computes the delta to replicate.

use quorate_causal::Record;
use quorate_redis::{Budget, KeyCommand, Reply, ValueBuffer, ValueLimits};

use super::item::totals_bytes;
use super::state::State;
use super::version;
use super::writer::Writer;
use crate::base::expiry::ExpiryUpdate;
use crate::base::operation::Operation;
use crate::base::write::{Change, NextDot, OperationBatch, WriteContext, WriteError};

pub(super) fn redis_commands(batch: &OperationBatch) -> Vec<&KeyCommand> {
    batch
        .operations
        .iter()
        .filter_map(|operation| match operation {
            Operation::Redis(command) => Some(command),
            _ => None,
        })
        .collect()
}

/// Runs commands on a value in order. `ttl` is the default expiry of a newly created value.
pub(super) fn run(
    commands: &[&KeyCommand],
    ttl: Option<ExpiryUpdate>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let now_ms = inputs.now_ms;
    let all = inputs.merged();
    if commands == [&KeyCommand::version()] {
        return Ok(Change {
            replies: vec![Reply::Bulk(version::encode(&all))],
            ..Change::default()
        });
    }
    version::check(commands, &all, inputs.limits.tombstones_kept_ms)?;
    let state = State::decode(&all, now_ms)?;
    let resets = state.resets.iter().filter(|(_, it)| !it.is_stable(inputs));
    let current = state.current().map(|stored| stored.sibling);
    let totals_bytes = totals_bytes(current.chain(resets.map(|(sibling, _)| *sibling)));
    let mut buffer = ValueBuffer::new(state.value(), state.end_ms(), now_ms)
        .with_limits(limits(ttl, inputs))
        .with_totals(totals_bytes, inputs.limits.totals_bytes_max);
    let change = run_commands(&mut buffer, commands, inputs)?;
    let record = delta(&all, &state, &buffer, commands, inputs, next_dot);
    Ok(Change { record, ..change })
}

pub(super) fn limits(ttl: Option<ExpiryUpdate>, inputs: WriteContext<'_>) -> ValueLimits {
    ValueLimits {
        items_max: inputs.limits.items_max,
        bytes_max: inputs.limits.value_bytes_max,
        // If the expiry time passed while the write was in flight, the new value expires
        // immediately.
        ttl_ms: ttl.and_then(|ttl| Some(ttl.at_ms?.saturating_sub(inputs.now_ms))),
    }
}

/// Runs the commands. The result has their replies and the CPU budget that they used, but no delta
/// yet.
///
/// A conditional write replays the commands of a script, which has already seen their replies. All
/// commands run, the only reply is `OK`, and any error rejects the write for all its keys. In a
/// transaction, only an exceeded limit rejects the write.
pub(super) fn run_commands(
    buffer: &mut ValueBuffer,
    commands: &[&KeyCommand],
    inputs: WriteContext<'_>,
) -> Result<Change, WriteError> {
    let mut budget = Budget::for_values(inputs.limits.value_bytes_max);
    let replies = if inputs.is_conditional {
        let repeated = buffer.repeat(commands.iter().copied(), &mut budget);
        repeated.map_err(WriteError::Command)?;
        vec![Reply::ok()]
    } else if commands.iter().any(|command| command.is_in_transaction()) {
        let replies = buffer.run_all(commands.iter().copied(), &mut budget);
        replies.map_err(WriteError::Command)?
    } else {
        buffer.run_within_budget(commands.iter().copied(), &mut budget)
    };
    Ok(Change {
        replies,
        steps: budget.steps_spent(),
        ..Change::default()
    })
}

/// Returns the delta for the changes that the commands have made to `buffer`. `all` is the whole
/// record, while `state` may cover only the subset of items that an index selected.
pub(super) fn delta(
    all: &Record,
    state: &State<'_>,
    buffer: &ValueBuffer,
    commands: &[&KeyCommand],
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Record {
    let change = Writer::new(state, buffer, inputs, next_dot).write();
    // Decide whether to replicate the whole record instead of only the delta. If the replies depend
    // on earlier removals, the replicas that acknowledge this write must store those removals too.
    let follows_read = inputs.must_carry_read && !change.is_empty();
    // Do the same for a removal that found nothing to remove, because it may be a client's retry
    // after an unknown outcome.
    let may_be_repeated = (change.is_empty() || state.has_nothing_to_delete())
        && commands
            .iter()
            .any(|command| !command.adds() && !command.only_reads());
    // Check whether the record contains removals. The tombstones of a self-contained record
    // normally do not count, because they come from a `SET`.
    let has_removals = || {
        all.needs_purge()
            || (follows_read && !all.tombstones().is_empty())
            || state.has_delete_markers()
    };
    // Also replicate the whole record if the pre-read found items that this replica lacks.
    // Otherwise, their data could be deleted by replicas that have not seen the TTL extension.
    let is_missing_data = follows_read
        && inputs
            .read
            .live()
            .iter()
            .any(|item| inputs.own.find(item.range.dot).is_none());
    if is_missing_data || ((follows_read || may_be_repeated) && has_removals()) {
        inputs.merge_with_known(&change)
    } else {
        change
    }
}

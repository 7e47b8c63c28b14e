//! Executes a Redis write: runs its commands on the value, and computes the delta to replicate.

use quorate_causal::{Record, Sibling};
use quorate_redis::{Budget, KeyCommand, Reply, ValueBuffer, ValueLimits};

use super::item::totals_bytes;
use super::state::State;
use super::version;
use super::writer::Writer;
use crate::base::expiry::ExpiryUpdate;
use crate::base::operation::Operation;
use crate::base::write::{Change, NextDot, OperationBatch, WriteContext, WriteError};

pub(super) fn commands_of(batch: &OperationBatch) -> Vec<&KeyCommand> {
    let commands = batch.operations.iter().filter_map(|one| match one {
        Operation::Redis(command) => Some(command),
        _ => None,
    });
    commands.collect()
}

/// Runs commands on a value, one after the other. `ttl` is the expiry time of a value that begins
/// now and for which no command sets one.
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
    let state = State::of(&all, now_ms)?;
    let totals_bytes = totals_bytes(state.current().map(|stored| stored.sibling));
    let mut draft = ValueBuffer::new(state.value(), state.end_ms(), now_ms)
        .with_limits(limits(ttl, inputs))
        .with_totals(totals_bytes, inputs.limits.totals_bytes_max);
    let change = run_commands(&mut draft, commands, inputs)?;
    let record = delta(&all, &state, &draft, commands, inputs, next_dot);
    Ok(Change { record, ..change })
}

pub(super) fn limits(ttl: Option<ExpiryUpdate>, inputs: WriteContext<'_>) -> ValueLimits {
    ValueLimits {
        items_max: inputs.limits.items_max,
        bytes_max: inputs.limits.value_bytes_max,
        // The expiry time may have passed on the way here. Then the new value ends at once.
        ttl_ms: ttl.and_then(|ttl| Some(ttl.at_ms?.saturating_sub(inputs.now_ms))),
    }
}

/// Runs the commands. The result has their replies and steps, but no delta yet.
///
/// The commands of a write with a condition come from scripts, which have seen the replies already.
/// So all of them run, and the only reply is `OK`. An error rejects the write, with all its keys.
/// If a command belongs to a transaction, only a limit does so.
pub(super) fn run_commands(
    draft: &mut ValueBuffer,
    commands: &[&KeyCommand],
    inputs: WriteContext<'_>,
) -> Result<Change, WriteError> {
    let mut budget = Budget::for_values(inputs.limits.value_bytes_max);
    let replies = if inputs.is_conditional {
        let repeated = draft.repeat(commands.iter().copied(), &mut budget);
        repeated.map_err(WriteError::Command)?;
        vec![Reply::ok()]
    } else if commands.iter().any(|command| command.is_in_transaction()) {
        let replies = draft.run_all(commands.iter().copied(), &mut budget);
        replies.map_err(WriteError::Command)?
    } else {
        draft.run_some(commands.iter().copied(), &mut budget)
    };
    Ok(Change {
        replies,
        steps: budget.steps_spent(),
        ..Change::default()
    })
}

/// The delta for the changes that the commands have made to `draft`. `all` is the whole record,
/// while `state` may be that of a projection.
pub(super) fn delta(
    all: &Record,
    state: &State<'_>,
    draft: &ValueBuffer,
    commands: &[&KeyCommand],
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Record {
    let change = Writer::new(state, draft, inputs, next_dot).write();
    // The replies are based on the removals that this replica or the read has found. So the
    // replicas that acknowledge this write must know them.
    let removes = |command: &&KeyCommand| !command.adds() && !command.only_reads();
    let follows_read = inputs.must_carry_read && !change.is_empty();
    // A client repeats a delete if its outcome was unknown.
    let may_be_repeated = (change.is_empty() || state.is_blank()) && commands.iter().any(removes);
    // The tombstones of a self-contained record come from a `SET`, which is no removal.
    let has_removals =
        || all.needs_purge() || (follows_read && !all.tombstones().is_empty()) || state.has_marks();
    // The other replicas may delete the data of a value whose new expiry time only this one knows.
    let is_unknown = |item: &Sibling| inputs.own.find(item.range.dot).is_none();
    let is_missing_data = follows_read && inputs.read.live().iter().any(is_unknown);
    if is_missing_data || ((follows_read || may_be_repeated) && has_removals()) {
        inputs.with_all(&change)
    } else {
        change
    }
}

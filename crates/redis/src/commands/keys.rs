//! Commands for keys of any type, and for their expiry times.

use bytes::Bytes;

use crate::Effect::{Adds, Reads, ReadsNamed, Removes, Replaces};
use crate::ExecutionMode::{EachKey, Frontend, OneKey};
use crate::draft::check_limit;
use crate::table::row;
use crate::{
    Arguments, Budget, Command, Error, FrontendCommand, RedisValue, Reply, ReplyAggregation,
    ValueBuffer,
};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("del",         -2, Removes,    EachKey(del, ReplyAggregation::Sum)),
    row("unlink",      -2, Removes,    EachKey(del, ReplyAggregation::Sum)),
    row("exists",      -2, ReadsNamed, EachKey(exists, ReplyAggregation::Sum)),
    row("touch",       -2, ReadsNamed, EachKey(exists, ReplyAggregation::Sum)),
    row("type",         2, ReadsNamed, OneKey(type_name)),
    row("ttl",          2, ReadsNamed, OneKey(|d, _, _| ttl(d, ExpiryFormat::IN_S))),
    row("pttl",         2, ReadsNamed, OneKey(|d, _, _| ttl(d, ExpiryFormat::IN_MS))),
    row("expiretime",   2, ReadsNamed, OneKey(|d, _, _| ttl(d, ExpiryFormat::AT_S))),
    row("pexpiretime",  2, ReadsNamed, OneKey(|d, _, _| ttl(d, ExpiryFormat::AT_MS))),
    row("expire",      -3, Removes,    OneKey(|d, a, _| expire(d, a, ExpiryFormat::IN_S))),
    row("pexpire",     -3, Removes,    OneKey(|d, a, _| expire(d, a, ExpiryFormat::IN_MS))),
    row("expireat",    -3, Removes,    OneKey(|d, a, _| expire(d, a, ExpiryFormat::AT_S))),
    row("pexpireat",   -3, Removes,    OneKey(|d, a, _| expire(d, a, ExpiryFormat::AT_MS))),
    row("persist",      2, Removes,    OneKey(persist)),
    row("scan",        -2, Reads,      Frontend(FrontendCommand::Scan)),
    row("keys",         2, Reads,      Frontend(FrontendCommand::Keys)),
    row("dbsize",       1, Reads,      Frontend(FrontendCommand::DbSize)),
    row("flushdb",     -1, Removes,    Frontend(FrontendCommand::FlushDb)),
    row("flushall",    -1, Removes,    Frontend(FrontendCommand::FlushAll)),
];

/// Replaces a whole value. This row is not in the table, so clients and scripts cannot reach it.
pub(crate) static RESTORE: Command = row("restore", -3, Replaces(|_| true), OneKey(restore));

/// Continues the restore of a collection that does not fit into one request. It is internal too.
pub(crate) static RESTORE_MORE: Command = row("restoremore", 3, Adds, OneKey(restore_more));

/// The two internal commands behind `WATCH`. They need the stored record, so the replica evaluates
/// them. On a value in memory, they do nothing.
pub(crate) static VERSION: Command = row("version", 2, Reads, OneKey(exists));
pub(crate) static IF_VERSION: Command = row("ifversion", 5, Reads, OneKey(exists));

/// A restored collection may have so many times the items and bytes of other values, because
/// several regions may have filled it.
const RESTORE_FACTOR: usize = 4;

/// How a command writes an expiry time.
#[derive(Clone, Copy)]
pub(crate) struct ExpiryFormat {
    unit_ms: i64,
    /// Whether it counts from now, and not from the Unix epoch.
    is_relative: bool,
}

impl ExpiryFormat {
    pub(crate) const IN_S: ExpiryFormat = ExpiryFormat::of(1_000, true);
    pub(crate) const IN_MS: ExpiryFormat = ExpiryFormat::of(1, true);
    pub(crate) const AT_S: ExpiryFormat = ExpiryFormat::of(1_000, false);
    pub(crate) const AT_MS: ExpiryFormat = ExpiryFormat::of(1, false);

    const fn of(unit_ms: i64, is_relative: bool) -> ExpiryFormat {
        ExpiryFormat {
            unit_ms,
            is_relative,
        }
    }

    fn start_ms(self, draft: &ValueBuffer) -> u64 {
        if self.is_relative { draft.now_ms } else { 0 }
    }

    /// Takes an expiry time of at least `min` units from the arguments. Returns it in milliseconds
    /// since the Unix epoch.
    pub(crate) fn take(
        self,
        draft: &ValueBuffer,
        arguments: &mut Arguments<'_>,
        min: i64,
    ) -> Result<u64, Error> {
        let time = Some(arguments.integer()?).filter(|time| *time >= min);
        let ms = time.and_then(|time| time.checked_mul(self.unit_ms));
        match ms.and_then(|ms| ms.checked_add_unsigned(self.start_ms(draft))) {
            Some(end_ms) => Ok(u64::try_from(end_ms).unwrap_or(0)),
            None => Err(Error::Invalid(
                format!("invalid expire time in '{}' command", arguments.name()).into(),
            )),
        }
    }
}

fn del(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let was_there = draft.value.is_some();
    draft.delete();
    Ok(Reply::flag(was_there))
}

fn exists(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::flag(draft.value.is_some()))
}

fn type_name(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let name = draft.value.as_ref().map_or("none", RedisValue::type_name);
    Ok(Reply::Simple(name.to_owned()))
}

fn ttl(draft: &ValueBuffer, time: ExpiryFormat) -> Result<Reply, Error> {
    Ok(Reply::Int(match (&draft.value, draft.expires_ms) {
        (None, _) => -2,
        (_, None) => -1,
        (_, Some(end_ms)) => {
            let ms = end_ms.saturating_sub(time.start_ms(draft));
            // Rounded, as Redis does.
            let units = (i128::from(ms) + i128::from(time.unit_ms / 2)) / i128::from(time.unit_ms);
            i64::try_from(units).unwrap_or(i64::MAX)
        }
    }))
}

fn expire(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    time: ExpiryFormat,
) -> Result<Reply, Error> {
    let new = time.take(draft, &mut arguments, i64::MIN)?;
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    while let Ok(argument) = arguments.clone().bytes() {
        match arguments.option().as_deref() {
            Some("nx") => nx = true,
            Some("xx") => xx = true,
            Some("gt") => gt = true,
            Some("lt") => lt = true,
            _ => {
                let why = format!("Unsupported option {}", crate::shown(argument));
                return Err(Error::Invalid(why.into()));
            }
        }
    }
    if nx && (xx || gt || lt) {
        let why = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Error::invalid(why));
    }
    if gt && lt {
        let why = "GT and LT options at the same time are not compatible";
        return Err(Error::invalid(why));
    }
    // A value without an expiry time ends later than any other.
    let is_allowed = match draft.expires_ms {
        None => !xx && !gt,
        Some(present) => !nx && (!gt || new > present) && (!lt || new < present),
    };
    let is_set = is_allowed && draft.value.is_some();
    if is_set {
        draft.set_end(Some(new));
    }
    Ok(Reply::flag(is_set))
}

fn persist(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let had_end = draft.expires_ms.is_some();
    draft.set_end(None);
    Ok(Reply::flag(had_end))
}

fn restore(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let value = decode_restored(draft, arguments.bytes()?, None, budget)?;
    let end_ms = match arguments.rest() {
        [] => draft.default_end(),
        // A negative number stands for no expiry time.
        _ => u64::try_from(arguments.integer()?).ok(),
    };
    draft.renew(value, end_ms);
    Ok(Reply::ok())
}

fn restore_more(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let existing = draft.value().ok_or(Error::invalid("no such key"))?;
    let part = decode_restored(draft, arguments.bytes()?, Some(existing), budget)?;
    if matches!(part, RedisValue::String(_)) || part.type_name() != existing.type_name() {
        return Err(Error::invalid("invalid restore payload"));
    }
    let mut value = existing.clone();
    // Copying the value takes the rest of the budget, so a request can do it only once.
    budget.spend_steps(budget.steps())?;
    value.insert_items(part);
    draft.renew(value, draft.expires_ms);
    Ok(Reply::ok())
}

/// Decodes a restored value, and checks its size together with the part that `existing` holds.
fn decode_restored(
    draft: &ValueBuffer,
    encoded: &Bytes,
    existing: Option<&RedisValue>,
    budget: &mut Budget,
) -> Result<RedisValue, Error> {
    let unreadable = |_| Error::invalid("invalid restore payload");
    let items = RedisValue::items_in(encoded.clone()).map_err(unreadable)?;
    let total_items = items + existing.map_or(0, RedisValue::items);
    let items_max = draft.limits.items_max.saturating_mul(RESTORE_FACTOR);
    check_limit("items", total_items, items_max, 0)?;
    budget.spend_steps(items * Budget::STEPS_PER_ITEM)?;
    let value = RedisValue::decode(encoded.clone()).map_err(unreadable)?;
    let total_bytes = value.bytes() + existing.map_or(0, RedisValue::bytes);
    let bytes_max = match value {
        RedisValue::String(_) => draft.limits.bytes_max,
        _ => draft.limits.bytes_max.saturating_mul(RESTORE_FACTOR),
    };
    check_limit("bytes", total_bytes, bytes_max, 0)?;
    Ok(value)
}

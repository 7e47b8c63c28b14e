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

/// The internal command that replaces a whole value. It is not in the command table, so clients and
/// scripts cannot call it.
pub(crate) static RESTORE: Command = row("restore", -3, Replaces(|_| true), OneKey(restore));

/// The internal command that continues the restore of a collection that does not fit into one
/// request.
pub(crate) static RESTORE_MORE: Command = row("restoremore", 3, Adds, OneKey(restore_more));

/// The two internal commands behind `WATCH`. The replica evaluates them, because they need the
/// stored record. They have no effect on an in-memory value.
pub(crate) static VERSION: Command = row("version", 2, Reads, OneKey(exists));
pub(crate) static IF_VERSION: Command = row("ifversion", 5, Reads, OneKey(exists));

/// The factor by which a restored collection may exceed the item and size limits, because several
/// regions may have filled it concurrently.
const RESTORE_FACTOR: usize = 4;

/// The unit and origin of an expiry time in a command's arguments or reply.
#[derive(Clone, Copy)]
pub(crate) struct ExpiryFormat {
    unit_ms: i64,
    /// Whether the time is relative to now instead of the Unix epoch.
    is_relative: bool,
}

impl ExpiryFormat {
    pub(crate) const IN_S: ExpiryFormat = ExpiryFormat::new(1_000, true);
    pub(crate) const IN_MS: ExpiryFormat = ExpiryFormat::new(1, true);
    pub(crate) const AT_S: ExpiryFormat = ExpiryFormat::new(1_000, false);
    pub(crate) const AT_MS: ExpiryFormat = ExpiryFormat::new(1, false);

    const fn new(unit_ms: i64, is_relative: bool) -> ExpiryFormat {
        ExpiryFormat {
            unit_ms,
            is_relative,
        }
    }

    fn start_ms(self, buffer: &ValueBuffer) -> u64 {
        if self.is_relative { buffer.now_ms } else { 0 }
    }

    /// Takes an expiry time from the arguments, which must be at least `min` in this format's time
    /// unit. Returns it in milliseconds since the Unix epoch.
    pub(crate) fn parse_argument(
        self,
        buffer: &ValueBuffer,
        arguments: &mut Arguments<'_>,
        min: i64,
    ) -> Result<u64, Error> {
        let time = Some(arguments.integer()?).filter(|time| *time >= min);
        let ms = time.and_then(|time| time.checked_mul(self.unit_ms));
        match ms.and_then(|ms| ms.checked_add_unsigned(self.start_ms(buffer))) {
            Some(end_ms) => Ok(u64::try_from(end_ms).unwrap_or(0)),
            None => Err(Error::Invalid(
                format!("invalid expire time in '{}' command", arguments.name()).into(),
            )),
        }
    }
}

fn del(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let existed = buffer.value.is_some();
    buffer.delete();
    Ok(Reply::flag(existed))
}

fn exists(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::flag(buffer.value.is_some()))
}

fn type_name(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let name = buffer.value.as_ref().map_or("none", RedisValue::type_name);
    Ok(Reply::Simple(name.to_owned()))
}

fn ttl(buffer: &ValueBuffer, time: ExpiryFormat) -> Result<Reply, Error> {
    Ok(Reply::Int(match (&buffer.value, buffer.expires_ms) {
        (None, _) => -2,
        (_, None) => -1,
        (_, Some(end_ms)) => {
            let ms = end_ms.saturating_sub(time.start_ms(buffer));
            // Round to the nearest second or millisecond, as Redis does.
            let units = (i128::from(ms) + i128::from(time.unit_ms / 2)) / i128::from(time.unit_ms);
            i64::try_from(units).unwrap_or(i64::MAX)
        }
    }))
}

fn expire(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    time: ExpiryFormat,
) -> Result<Reply, Error> {
    let new = time.parse_argument(buffer, &mut arguments, i64::MIN)?;
    let mut nx = false;
    let mut xx = false;
    let mut gt = false;
    let mut lt = false;
    while let Ok(argument) = arguments.clone().bytes() {
        match arguments.option().as_deref() {
            Some("nx") => nx = true,
            Some("xx") => xx = true,
            Some("gt") => gt = true,
            Some("lt") => lt = true,
            _ => {
                let message = format!("Unsupported option {}", crate::argument_excerpt(argument));
                return Err(Error::Invalid(message.into()));
            }
        }
    }
    if nx && (xx || gt || lt) {
        let message = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Error::invalid(message));
    }
    if gt && lt {
        let message = "GT and LT options at the same time are not compatible";
        return Err(Error::invalid(message));
    }
    // For GT and LT, a key without a TTL counts as having an infinite one.
    let is_allowed = match buffer.expires_ms {
        None => !xx && !gt,
        Some(current) => !nx && (!gt || new > current) && (!lt || new < current),
    };
    let is_set = is_allowed && buffer.value.is_some();
    if is_set {
        buffer.set_expiry(Some(new));
    }
    Ok(Reply::flag(is_set))
}

fn persist(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let had_ttl = buffer.expires_ms.is_some();
    buffer.set_expiry(None);
    Ok(Reply::flag(had_ttl))
}

fn restore(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let value = decode_restored(buffer, arguments.bytes()?, None, budget)?;
    let end_ms = match arguments.rest() {
        [] => buffer.default_expiry_ms(),
        // A negative number means no expiry time.
        _ => u64::try_from(arguments.integer()?).ok(),
    };
    buffer.replace_value(value, end_ms);
    Ok(Reply::ok())
}

fn restore_more(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let existing = buffer.value().ok_or(Error::invalid("no such key"))?;
    let part = decode_restored(buffer, arguments.bytes()?, Some(existing), budget)?;
    if matches!(part, RedisValue::String(_)) || part.type_name() != existing.type_name() {
        return Err(Error::invalid("invalid restore payload"));
    }
    let mut value = existing.clone();
    // Charge the whole remaining budget for copying the value, so that a request can copy it only
    // once.
    budget.spend_steps(budget.steps())?;
    value.insert_items(part);
    buffer.replace_value(value, buffer.expires_ms);
    Ok(Reply::ok())
}

/// Decodes a restored value, and checks that it fits the limits together with `existing`.
fn decode_restored(
    buffer: &ValueBuffer,
    encoded: &Bytes,
    existing: Option<&RedisValue>,
    budget: &mut Budget,
) -> Result<RedisValue, Error> {
    let invalid_payload = |_| Error::invalid("invalid restore payload");
    let items = RedisValue::encoded_item_count(encoded.clone()).map_err(invalid_payload)?;
    let total_items = items + existing.map_or(0, RedisValue::items);
    let items_max = buffer.limits.items_max.saturating_mul(RESTORE_FACTOR);
    check_limit("items", total_items, items_max, 0)?;
    budget.spend_steps(items * Budget::STEPS_PER_ITEM)?;
    let value = RedisValue::decode(encoded.clone()).map_err(invalid_payload)?;
    let total_bytes = value.bytes() + existing.map_or(0, RedisValue::bytes);
    let bytes_max = match value {
        RedisValue::String(_) => buffer.limits.bytes_max,
        _ => buffer.limits.bytes_max.saturating_mul(RESTORE_FACTOR),
    };
    check_limit("bytes", total_bytes, bytes_max, 0)?;
    Ok(value)
}

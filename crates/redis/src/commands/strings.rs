//! Commands for strings, including numeric ones.

use bytes::{Bytes, BytesMut};

use super::keys::ExpiryFormat;
use crate::Effect::{Adds, Counts, ReadsNamed, Removes, Replaces};
use crate::ExecutionMode::{EachKey, OneKey};
use crate::table::row;
use crate::{
    Arguments, Budget, Command, Decimal, Error, RedisValue, Reply, ReplyAggregation, ValueBuffer,
    number,
};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("get",          2, ReadsNamed,         OneKey(get)),
    row("mget",        -2, ReadsNamed,         EachKey(get, ReplyAggregation::List)),
    row("strlen",       2, ReadsNamed,         OneKey(strlen)),
    row("getrange",     4, ReadsNamed,         OneKey(getrange)),
    row("substr",       4, ReadsNamed,         OneKey(getrange)),
    row("getdel",       2, Removes,            OneKey(getdel)),
    row("getex",       -2, Removes,            OneKey(getex)),
    row("set",         -3, Replaces(is_blind), OneKey(set)),
    row("mset",        -3, Replaces(|_| true), EachKey(set, ReplyAggregation::Pairs)),
    row("setex",        4, Replaces(|_| true), OneKey(|d, a, _| setex(d, a, IN_S))),
    row("psetex",       4, Replaces(|_| true), OneKey(|d, a, _| setex(d, a, IN_MS))),
    row("setnx",        3, Adds,               OneKey(setnx)),
    row("getset",       3, Adds,               OneKey(getset)),
    row("append",       3, Adds,               OneKey(append)),
    row("setrange",     4, Adds,               OneKey(setrange)),
    row("incr",         2, Counts,             OneKey(|d, _, _| add(d, 1))),
    row("decr",         2, Counts,             OneKey(|d, _, _| add(d, -1))),
    row("incrby",       3, Counts,             OneKey(|d, mut a, _| add(d, a.integer()?))),
    row("decrby",       3, Counts,             OneKey(decrby)),
    row("incrbyfloat",  3, Counts,             OneKey(incrbyfloat)),
];

const IN_S: ExpiryFormat = ExpiryFormat::IN_S;
const IN_MS: ExpiryFormat = ExpiryFormat::IN_MS;

/// The string size limit of Redis itself. Exceeding it returns the same error as Redis.
const REDIS_STRING_BYTES_MAX: usize = 512 << 20;

/// Returns the string, or `None` if the key does not exist.
fn as_string(buffer: &ValueBuffer) -> Result<Option<&Bytes>, Error> {
    match &buffer.value {
        None => Ok(None),
        Some(RedisValue::String(text)) => Ok(Some(text)),
        Some(_) => Err(Error::WrongType),
    }
}

/// Replaces the value with a string.
fn store_string(
    buffer: &mut ValueBuffer,
    text: &Bytes,
    expires_ms: Option<u64>,
) -> Result<(), Error> {
    buffer.check_size(1, text.len())?;
    buffer.replace_value(RedisValue::String(text.clone()), expires_ms);
    Ok(())
}

/// Takes the expiry time that follows the option `EX`, `PX`, `EXAT` or `PXAT`.
fn parse_expiry_option(
    option: &str,
    buffer: &ValueBuffer,
    arguments: &mut Arguments<'_>,
) -> Result<u64, Error> {
    let time = match option {
        "ex" => IN_S,
        "px" => IN_MS,
        "exat" => ExpiryFormat::AT_S,
        "pxat" => ExpiryFormat::AT_MS,
        _ => return Err(Error::SYNTAX),
    };
    time.parse_argument(buffer, arguments, 1)
}

fn get(buffer: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::part(as_string(buffer)?, budget)
}

fn strlen(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::count(as_string(buffer)?.map_or(0, Bytes::len)))
}

/// Handles `GETRANGE`. Negative offsets count from the end.
fn getrange(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let from = arguments.integer()?;
    let to = arguments.integer()?;
    let text = as_string(buffer)?.cloned().unwrap_or_default();
    let len = i64::try_from(text.len()).unwrap_or(i64::MAX);
    let position = |offset: i64| {
        if offset < 0 {
            (offset + len).max(0)
        } else {
            offset
        }
    };
    let is_reversed = from < 0 && to < 0 && from > to;
    let from = position(from);
    let to = position(to).min(len - 1);
    let part = if is_reversed || from > to {
        Bytes::new()
    } else {
        text.slice(from as usize..=to as usize)
    };
    Reply::part(Some(&part), budget)
}

fn getdel(buffer: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let before = Reply::part(as_string(buffer)?, budget)?;
    buffer.delete();
    Ok(before)
}

fn getex(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let new_expiry = match arguments.option().as_deref() {
        None => None,
        Some("persist") => Some(None),
        Some(option) => Some(Some(parse_expiry_option(option, buffer, &mut arguments)?)),
    };
    if !arguments.rest().is_empty() {
        return Err(Error::SYNTAX);
    }
    let text = Reply::part(as_string(buffer)?, budget)?;
    if let Some(expires_ms) = new_expiry
        && buffer.value.is_some()
    {
        buffer.set_expiry(expires_ms);
    }
    Ok(text)
}

/// Whether a `SET` with these arguments is independent of the current value.
fn is_blind(arguments: &[Bytes]) -> bool {
    // Accept only `value` and `value <expiry option> <time>`. Expiry options are the only options
    // followed by a number.
    matches!(arguments, [_]) || matches!(arguments, [_, _, time] if number(time).is_some())
}

fn set(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let text = arguments.bytes()?;
    let mut expires_ms = None;
    let mut must_exist = None;
    let mut returns_old = false;
    while let Some(option) = arguments.option() {
        let contradicts = match &option[..] {
            "nx" => must_exist.replace(false) == Some(true),
            "xx" => must_exist.replace(true) == Some(false),
            "get" => {
                returns_old = true;
                false
            }
            "keepttl" => expires_ms.replace(buffer.retained_expiry_ms()).is_some(),
            option => {
                let new = parse_expiry_option(option, buffer, &mut arguments)?;
                expires_ms.replace(Some(new)).is_some()
            }
        };
        if contradicts {
            return Err(Error::SYNTAX);
        }
    }
    let condition_holds = must_exist.is_none_or(|must_exist| must_exist == buffer.value.is_some());
    let reply = match (returns_old, condition_holds) {
        (true, _) => Reply::part(as_string(buffer)?, budget)?,
        (false, true) => Reply::ok(),
        (false, false) => Reply::Nil,
    };
    if condition_holds {
        store_string(
            buffer,
            text,
            expires_ms.unwrap_or(buffer.default_expiry_ms()),
        )?;
    }
    Ok(reply)
}

fn setex(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    time: ExpiryFormat,
) -> Result<Reply, Error> {
    let expires_ms = time.parse_argument(buffer, &mut arguments, 1)?;
    store_string(buffer, arguments.bytes()?, Some(expires_ms))?;
    Ok(Reply::ok())
}

fn setnx(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let is_new = buffer.value.is_none();
    if is_new {
        store_string(buffer, arguments.bytes()?, buffer.default_expiry_ms())?;
    }
    Ok(Reply::flag(is_new))
}

fn getset(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let before = Reply::part(as_string(buffer)?, budget)?;
    store_string(buffer, arguments.bytes()?, buffer.default_expiry_ms())?;
    Ok(before)
}

fn append(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let suffix = arguments.bytes()?;
    let text = as_string(buffer)?;
    let len = text.map_or(0, Bytes::len) + suffix.len();
    if text.is_none() || !suffix.is_empty() {
        buffer.check_size(1, len)?;
        budget.spend_steps(len / Budget::BYTES_PER_STEP)?;
        let mut longer = BytesMut::with_capacity(len);
        longer.extend_from_slice(text.map_or(&[], |text| &text[..]));
        longer.extend_from_slice(suffix);
        buffer.replace_value(
            RedisValue::String(longer.freeze()),
            buffer.retained_expiry_ms(),
        );
    }
    Ok(Reply::count(len))
}

fn setrange(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let start =
        usize::try_from(arguments.integer()?).or(Err(Error::invalid("offset is out of range")))?;
    let part = arguments.bytes()?;
    let text = as_string(buffer)?.cloned().unwrap_or_default();
    if part.is_empty() {
        return Ok(Reply::count(text.len()));
    }
    let end = start.saturating_add(part.len());
    let len = end.max(text.len());
    if len > REDIS_STRING_BYTES_MAX {
        let message = "string exceeds maximum allowed size (proto-max-bulk-len)";
        return Err(Error::invalid(message));
    }
    buffer.check_size(1, len)?;
    budget.spend_steps(len / Budget::BYTES_PER_STEP)?;
    let mut new = BytesMut::zeroed(len);
    new[..text.len()].copy_from_slice(&text);
    new[start..end].copy_from_slice(part);
    buffer.replace_value(
        RedisValue::String(new.freeze()),
        buffer.retained_expiry_ms(),
    );
    Ok(Reply::count(len))
}

fn decrby(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let by = arguments.integer()?.checked_neg();
    add(
        buffer,
        by.ok_or(Error::invalid("decrement would overflow"))?,
    )
}

fn add(buffer: &mut ValueBuffer, by: i64) -> Result<Reply, Error> {
    let before = as_string(buffer)?.map_or(Some(0), |text| number(text));
    let sum = before
        .ok_or(Error::NOT_INTEGER)?
        .checked_add(by)
        .ok_or(Error::OVERFLOW)?;
    buffer.check_totals()?;
    store_sum(buffer, sum.to_string().into(), by.into());
    Ok(Reply::Int(sum))
}

fn incrbyfloat(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let before = as_string(buffer)?.map_or(Ok(Decimal(0)), |text| Decimal::parse(text));
    let by = Decimal::parse(arguments.bytes()?);
    if [&before, &by].contains(&&Err(Error::NOT_FLOAT)) {
        return Err(Error::NOT_FLOAT);
    }
    let before = before?;
    let by = by?;
    let sum = Bytes::from(before.plus_within_limit(by)?.to_string());
    buffer.check_totals()?;
    store_sum(buffer, sum.clone(), by);
    Ok(Reply::Bulk(sum))
}

fn store_sum(buffer: &mut ValueBuffer, sum: Bytes, by: Decimal) {
    buffer.bytes = sum.len();
    *buffer.get_or_insert(RedisValue::String(Bytes::new())) = RedisValue::String(sum);
    buffer.changes.added = Some(buffer.changes.added.unwrap_or_default().plus(by));
}

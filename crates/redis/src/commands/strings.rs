//! Commands for strings, and for the numbers in them.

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
    row("set",         -3, Replaces(is_plain), OneKey(set)),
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

/// Beyond this size, Redis rejects a string, too. Clients then get its error.
const REDIS_STRING_BYTES_MAX: usize = 512 << 20;

/// The string of a key, if it has a value.
fn text_of(draft: &ValueBuffer) -> Result<Option<&Bytes>, Error> {
    match &draft.value {
        None => Ok(None),
        Some(RedisValue::String(text)) => Ok(Some(text)),
        Some(_) => Err(Error::WrongType),
    }
}

/// Replaces the value by a string.
fn store(draft: &mut ValueBuffer, text: &Bytes, expires_ms: Option<u64>) -> Result<(), Error> {
    draft.check_size(1, text.len())?;
    draft.renew(RedisValue::String(text.clone()), expires_ms);
    Ok(())
}

/// Takes the expiry time that follows the option `EX`, `PX`, `EXAT` or `PXAT`.
fn end_after(
    option: &str,
    draft: &ValueBuffer,
    arguments: &mut Arguments<'_>,
) -> Result<u64, Error> {
    let time = match option {
        "ex" => IN_S,
        "px" => IN_MS,
        "exat" => ExpiryFormat::AT_S,
        "pxat" => ExpiryFormat::AT_MS,
        _ => return Err(Error::SYNTAX),
    };
    time.take(draft, arguments, 1)
}

fn get(draft: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::part(text_of(draft)?, budget)
}

fn strlen(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::count(text_of(draft)?.map_or(0, Bytes::len)))
}

/// Negative positions count from the end.
fn getrange(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (from, to) = (arguments.integer()?, arguments.integer()?);
    let text = text_of(draft)?.cloned().unwrap_or_default();
    let len = i64::try_from(text.len()).unwrap_or(i64::MAX);
    let position = |at: i64| if at < 0 { (at + len).max(0) } else { at };
    let is_reversed = from < 0 && to < 0 && from > to;
    let (from, to) = (position(from), position(to).min(len - 1));
    let part = if is_reversed || from > to {
        Bytes::new()
    } else {
        text.slice(from as usize..=to as usize)
    };
    Reply::part(Some(&part), budget)
}

fn getdel(draft: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let before = Reply::part(text_of(draft)?, budget)?;
    draft.delete();
    Ok(before)
}

fn getex(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let new_end = match arguments.option().as_deref() {
        None => None,
        Some("persist") => Some(None),
        Some(option) => Some(Some(end_after(option, draft, &mut arguments)?)),
    };
    if !arguments.rest().is_empty() {
        return Err(Error::SYNTAX);
    }
    let text = Reply::part(text_of(draft)?, budget)?;
    if let Some(end) = new_end.filter(|_| draft.value.is_some()) {
        draft.set_end(end);
    }
    Ok(text)
}

/// Whether the options of a `SET` do not depend on the present value.
fn is_plain(arguments: &[Bytes]) -> bool {
    // The only option with an argument is the expiry time.
    matches!(arguments, [_]) || matches!(arguments, [_, _, time] if number(time).is_some())
}

fn set(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let text = arguments.bytes()?;
    let (mut end, mut must_exist, mut returns_old) = (None, None, false);
    while let Some(option) = arguments.option() {
        let contradicts = match &option[..] {
            "nx" => must_exist.replace(false) == Some(true),
            "xx" => must_exist.replace(true) == Some(false),
            "get" => {
                returns_old = true;
                false
            }
            "keepttl" => end.replace(draft.kept_end()).is_some(),
            option => {
                let new = end_after(option, draft, &mut arguments)?;
                end.replace(Some(new)).is_some()
            }
        };
        if contradicts {
            return Err(Error::SYNTAX);
        }
    }
    let holds = must_exist.is_none_or(|must_exist| must_exist == draft.value.is_some());
    let reply = match (returns_old, holds) {
        (true, _) => Reply::part(text_of(draft)?, budget)?,
        (false, true) => Reply::ok(),
        (false, false) => Reply::Nil,
    };
    if holds {
        store(draft, text, end.unwrap_or(draft.default_end()))?;
    }
    Ok(reply)
}

fn setex(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    time: ExpiryFormat,
) -> Result<Reply, Error> {
    let end = time.take(draft, &mut arguments, 1)?;
    store(draft, arguments.bytes()?, Some(end))?;
    Ok(Reply::ok())
}

fn setnx(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let is_new = draft.value.is_none();
    if is_new {
        store(draft, arguments.bytes()?, draft.default_end())?;
    }
    Ok(Reply::flag(is_new))
}

fn getset(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let before = Reply::part(text_of(draft)?, budget)?;
    store(draft, arguments.bytes()?, draft.default_end())?;
    Ok(before)
}

fn append(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let more = arguments.bytes()?;
    let text = text_of(draft)?;
    let len = text.map_or(0, Bytes::len) + more.len();
    if text.is_none() || !more.is_empty() {
        draft.check_size(1, len)?;
        budget.spend_steps(len / Budget::BYTES_PER_STEP)?;
        let mut longer = BytesMut::with_capacity(len);
        longer.extend_from_slice(text.map_or(&[], |text| &text[..]));
        longer.extend_from_slice(more);
        draft.renew(RedisValue::String(longer.freeze()), draft.kept_end());
    }
    Ok(Reply::count(len))
}

fn setrange(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let start = usize::try_from(arguments.integer()?);
    let start = start.or(Err(Error::invalid("offset is out of range")))?;
    let (part, text) = (
        arguments.bytes()?,
        text_of(draft)?.cloned().unwrap_or_default(),
    );
    if part.is_empty() {
        return Ok(Reply::count(text.len()));
    }
    let end = start.saturating_add(part.len());
    let len = end.max(text.len());
    if len > REDIS_STRING_BYTES_MAX {
        let why = "string exceeds maximum allowed size (proto-max-bulk-len)";
        return Err(Error::invalid(why));
    }
    draft.check_size(1, len)?;
    budget.spend_steps(len / Budget::BYTES_PER_STEP)?;
    let mut new = BytesMut::zeroed(len);
    new[..text.len()].copy_from_slice(&text);
    new[start..end].copy_from_slice(part);
    draft.renew(RedisValue::String(new.freeze()), draft.kept_end());
    Ok(Reply::count(len))
}

fn decrby(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let by = arguments.integer()?.checked_neg();
    add(draft, by.ok_or(Error::invalid("decrement would overflow"))?)
}

fn add(draft: &mut ValueBuffer, by: i64) -> Result<Reply, Error> {
    let before = text_of(draft)?.map_or(Some(0), |text| number(text));
    let sum = before.ok_or(Error::NOT_INTEGER)?.checked_add(by);
    let sum = sum.ok_or(Error::OVERFLOW)?;
    draft.check_totals()?;
    store_sum(draft, sum.to_string().into(), by.into());
    Ok(Reply::Int(sum))
}

fn incrbyfloat(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let before = text_of(draft)?.map_or(Ok(Decimal(0)), |text| Decimal::parse(text));
    let by = Decimal::parse(arguments.bytes()?);
    if [&before, &by].contains(&&Err(Error::NOT_FLOAT)) {
        return Err(Error::NOT_FLOAT);
    }
    let (before, by) = (before?, by?);
    let sum = Bytes::from(before.plus_within_limit(by)?.to_string());
    draft.check_totals()?;
    store_sum(draft, sum.clone(), by);
    Ok(Reply::Bulk(sum))
}

fn store_sum(draft: &mut ValueBuffer, sum: Bytes, by: Decimal) {
    draft.bytes = sum.len();
    *draft.value_or(RedisValue::String(Bytes::new())) = RedisValue::String(sum);
    draft.changes.added = Some(draft.changes.added.unwrap_or_default().plus(by));
}

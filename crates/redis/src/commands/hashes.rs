//! Commands for hashes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::random::SampleOptions;
use super::scan::scan;
use crate::Effect::{Adds, Counts, Reads, ReadsNamed, Removes};
use crate::ExecutionMode::OneKey;
use crate::table::row;
use crate::{
    Arguments, Budget, Command, Decimal, Error, FieldChange, RedisValue, Reply, ValueBuffer, number,
};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("hget",          3, ReadsNamed, OneKey(hget)),
    row("hmget",        -3, ReadsNamed, OneKey(hmget)),
    row("hexists",       3, ReadsNamed, OneKey(hexists)),
    row("hstrlen",       3, ReadsNamed, OneKey(hstrlen)),
    row("hlen",          2, Reads,      OneKey(|d, _, _| Ok(Reply::count(fields_of(d)?.len())))),
    row("hgetall",       2, Reads,      OneKey(hgetall)),
    row("hkeys",         2, Reads,      OneKey(hkeys)),
    row("hvals",         2, Reads,      OneKey(hvals)),
    row("hscan",        -3, Reads,      OneKey(hscan)),
    row("hrandfield",   -2, Reads,      OneKey(hrandfield)).random(),
    row("hset",         -4, Adds,       OneKey(|d, a, _| assign(d, &a).map(Reply::count))),
    row("hmset",        -4, Adds,       OneKey(|d, a, _| assign(d, &a).map(|_| Reply::ok()))),
    row("hsetnx",        4, Adds,       OneKey(hsetnx)),
    row("hincrby",       4, Counts,     OneKey(hincrby)),
    row("hincrbyfloat",  4, Counts,     OneKey(hincrbyfloat)),
    row("hdel",         -3, Removes,    OneKey(hdel)),
];

/// The fields of a key. It has none if it has no value.
fn fields_of(draft: &ValueBuffer) -> Result<&BTreeMap<Bytes, Bytes>, Error> {
    static NONE: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    match &draft.value {
        None => Ok(&NONE),
        Some(RedisValue::Hash(fields)) => Ok(fields),
        Some(_) => Err(Error::WrongType),
    }
}

/// Stores texts in fields, if the hash stays within its limits. Returns how many fields are new.
fn store(draft: &mut ValueBuffer, texts: &BTreeMap<&Bytes, &Bytes>) -> Result<usize, Error> {
    let present = fields_of(draft)?;
    let (mut added, mut bytes) = (0, draft.bytes);
    for (name, text) in texts {
        match present.get(*name) {
            Some(before) => bytes -= before.len(),
            None => (added, bytes) = (added + 1, bytes + name.len()),
        }
        bytes += text.len();
    }
    draft.check_growth(present.len() + added, bytes)?;
    draft.bytes = bytes;
    if let RedisValue::Hash(fields) = draft.value_or(RedisValue::Hash(BTreeMap::new())) {
        for (name, text) in texts {
            fields.insert((*name).clone(), (*text).clone());
        }
    }
    Ok(added)
}

/// Sets the fields that the arguments name. Returns how many of them are new.
fn assign(draft: &mut ValueBuffer, arguments: &Arguments<'_>) -> Result<usize, Error> {
    let (pairs, []) = arguments.rest().as_chunks() else {
        return Err(Error::wrong_number(arguments.name()));
    };
    // Of several texts for a field, the last one counts.
    let texts = pairs.iter().map(|[name, text]| (name, text)).collect();
    let added = store(draft, &texts)?;
    for name in texts.keys() {
        draft.changes.note(name, FieldChange::Assigned);
    }
    Ok(added)
}

fn hget(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    Reply::part(fields_of(draft)?.get(arguments.bytes()?), budget)
}

fn hmget(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (fields, names) = (fields_of(draft)?, arguments.rest().iter());
    let texts = names.map(|name| Reply::part(fields.get(name), budget));
    texts.collect::<Result<_, _>>().map(Reply::Array)
}

fn hexists(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let name = arguments.bytes()?;
    Ok(Reply::flag(fields_of(draft)?.contains_key(name)))
}

fn hstrlen(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let text = fields_of(draft)?.get(arguments.bytes()?);
    Ok(Reply::count(text.map_or(0, Bytes::len)))
}

fn hgetall(draft: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let parts = fields_of(draft)?.iter().flat_map(<[&Bytes; 2]>::from);
    Reply::parts(parts, budget).map(Reply::Map)
}

fn hkeys(draft: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::parts(fields_of(draft)?.keys(), budget).map(Reply::Array)
}

fn hvals(draft: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::parts(fields_of(draft)?.values(), budget).map(Reply::Array)
}

fn hscan(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    scan(arguments, fields_of(draft)?.iter(), Some(text), budget)
}

fn hrandfield(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let sample = SampleOptions::new(arguments, "withvalues")?;
    sample.reply(fields_of(draft)?.iter(), text, budget)
}

fn text(text: &Bytes) -> Reply {
    Reply::Bulk(text.clone())
}

fn hsetnx(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    if fields_of(draft)?.contains_key(arguments.clone().bytes()?) {
        Ok(Reply::Int(0))
    } else {
        assign(draft, &arguments).map(Reply::count)
    }
}

fn hincrby(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let (name, by) = (arguments.bytes()?, arguments.integer()?);
    let text = fields_of(draft)?.get(name);
    let before = text.map_or(Some(0), |text| number(text));
    let before = before.ok_or(Error::invalid("hash value is not an integer"))?;
    let sum = before.checked_add(by).ok_or(Error::OVERFLOW)?;
    draft.check_totals()?;
    store(draft, &BTreeMap::from([(name, &sum.to_string().into())]))?;
    draft.changes.note(name, FieldChange::Added(by.into()));
    Ok(Reply::Int(sum))
}

fn hincrbyfloat(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let reworded = |from: Error, to| {
        move |error| {
            if error == from {
                Error::invalid(to)
            } else {
                error
            }
        }
    };
    let (name, by) = (arguments.bytes()?, Decimal::parse(arguments.bytes()?));
    let by = by.map_err(reworded(Decimal::INFINITE, "value is NaN or Infinity"))?;
    let text = fields_of(draft)?.get(name);
    let before = text.map_or(Ok(Decimal(0)), |text| Decimal::parse(text));
    let before = before.map_err(reworded(Error::NOT_FLOAT, "hash value is not a float"))?;
    let sum = Bytes::from(before.plus_within_limit(by)?.to_string());
    draft.check_totals()?;
    store(draft, &BTreeMap::from([(name, &sum)]))?;
    draft.changes.note(name, FieldChange::Added(by));
    Ok(Reply::Bulk(sum))
}

fn hdel(draft: &mut ValueBuffer, arguments: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let before = fields_of(draft)?.len();
    if let Some(RedisValue::Hash(fields)) = &mut draft.value {
        for name in arguments.rest() {
            if let Some(text) = fields.remove(name) {
                draft.bytes -= name.len() + text.len();
                draft.changes.note(name, FieldChange::Removed);
            }
        }
    }
    draft.drop_if_empty();
    Ok(Reply::count(before - draft.items()))
}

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
    row("hlen",          2, Reads,      OneKey(|d, _, _| Ok(Reply::count(as_hash(d)?.len())))),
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

/// Returns the hash's fields, or an empty map if the key does not exist.
fn as_hash(buffer: &ValueBuffer) -> Result<&BTreeMap<Bytes, Bytes>, Error> {
    static NONE: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    match &buffer.value {
        None => Ok(&NONE),
        Some(RedisValue::Hash(fields)) => Ok(fields),
        Some(_) => Err(Error::WrongType),
    }
}

/// Stores field values, unless the hash would exceed its limits. Returns the number of new fields.
fn store_fields(
    buffer: &mut ValueBuffer,
    texts: &BTreeMap<&Bytes, &Bytes>,
) -> Result<usize, Error> {
    let existing = as_hash(buffer)?;
    let mut added = 0;
    let mut bytes = buffer.bytes;
    for (name, text) in texts {
        match existing.get(*name) {
            Some(before) => bytes -= before.len(),
            None => {
                added += 1;
                bytes += name.len();
            }
        }
        bytes += text.len();
    }
    buffer.check_growth(existing.len() + added, bytes)?;
    buffer.bytes = bytes;
    if let RedisValue::Hash(fields) = buffer.get_or_insert(RedisValue::Hash(BTreeMap::new())) {
        for (name, text) in texts {
            fields.insert((*name).clone(), (*text).clone());
        }
    }
    Ok(added)
}

/// Sets the field-value pairs in the arguments. Returns the number of new fields.
fn assign(buffer: &mut ValueBuffer, arguments: &Arguments<'_>) -> Result<usize, Error> {
    let (pairs, []) = arguments.rest().as_chunks() else {
        return Err(Error::wrong_arity(arguments.name()));
    };
    // If a field is repeated, its last value wins.
    let texts = pairs.iter().map(|[name, text]| (name, text)).collect();
    let added = store_fields(buffer, &texts)?;
    for name in texts.keys() {
        buffer
            .changes
            .record_field_change(name, FieldChange::Assigned);
    }
    Ok(added)
}

fn hget(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    Reply::part(as_hash(buffer)?.get(arguments.bytes()?), budget)
}

fn hmget(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let fields = as_hash(buffer)?;
    let texts = arguments
        .rest()
        .iter()
        .map(|name| Reply::part(fields.get(name), budget));
    texts.collect::<Result<_, _>>().map(Reply::Array)
}

fn hexists(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let name = arguments.bytes()?;
    Ok(Reply::flag(as_hash(buffer)?.contains_key(name)))
}

fn hstrlen(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let text = as_hash(buffer)?.get(arguments.bytes()?);
    Ok(Reply::count(text.map_or(0, Bytes::len)))
}

fn hgetall(
    buffer: &mut ValueBuffer,
    _: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let parts = as_hash(buffer)?.iter().flat_map(<[&Bytes; 2]>::from);
    Reply::parts(parts, budget).map(Reply::Map)
}

fn hkeys(buffer: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::parts(as_hash(buffer)?.keys(), budget).map(Reply::Array)
}

fn hvals(buffer: &mut ValueBuffer, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::parts(as_hash(buffer)?.values(), budget).map(Reply::Array)
}

fn hscan(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    scan(arguments, as_hash(buffer)?.iter(), Some(bulk_reply), budget)
}

fn hrandfield(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let sample = SampleOptions::new(arguments, "withvalues")?;
    sample.reply(as_hash(buffer)?.iter(), bulk_reply, budget)
}

fn bulk_reply(text: &Bytes) -> Reply {
    Reply::Bulk(text.clone())
}

fn hsetnx(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    if as_hash(buffer)?.contains_key(arguments.clone().bytes()?) {
        Ok(Reply::Int(0))
    } else {
        assign(buffer, &arguments).map(Reply::count)
    }
}

fn hincrby(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let name = arguments.bytes()?;
    let by = arguments.integer()?;
    let text = as_hash(buffer)?.get(name);
    let before = text
        .map_or(Some(0), |text| number(text))
        .ok_or(Error::invalid("hash value is not an integer"))?;
    let sum = before.checked_add(by).ok_or(Error::OVERFLOW)?;
    buffer.check_totals()?;
    store_fields(buffer, &BTreeMap::from([(name, &sum.to_string().into())]))?;
    buffer
        .changes
        .record_field_change(name, FieldChange::Added(by.into()));
    Ok(Reply::Int(sum))
}

fn hincrbyfloat(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let name = arguments.bytes()?;
    let by = Decimal::parse(arguments.bytes()?)
        .map_err(|error| reword_error(error, &Decimal::INFINITE, "value is NaN or Infinity"))?;
    let text = as_hash(buffer)?.get(name);
    let before = text
        .map_or(Ok(Decimal(0)), |text| Decimal::parse(text))
        .map_err(|error| reword_error(error, &Error::NOT_FLOAT, "hash value is not a float"))?;
    let sum = Bytes::from(before.plus_within_limit(by)?.to_string());
    buffer.check_totals()?;
    store_fields(buffer, &BTreeMap::from([(name, &sum)]))?;
    buffer
        .changes
        .record_field_change(name, FieldChange::Added(by));
    Ok(Reply::Bulk(sum))
}

/// Replaces the message of `error` if it equals `expected`.
fn reword_error(error: Error, expected: &Error, message: &'static str) -> Error {
    if error == *expected {
        Error::invalid(message)
    } else {
        error
    }
}

fn hdel(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let before = as_hash(buffer)?.len();
    if let Some(RedisValue::Hash(fields)) = &mut buffer.value {
        for name in arguments.rest() {
            if let Some(text) = fields.remove(name) {
                buffer.bytes -= name.len() + text.len();
                buffer
                    .changes
                    .record_field_change(name, FieldChange::Removed);
            }
        }
    }
    buffer.drop_if_empty();
    Ok(Reply::count(before - buffer.items()))
}

//! Commands for sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::random::{SampleOptions, sample_items};
use super::scan::scan;
use crate::Effect::{Adds, Reads, ReadsNamed, Removes};
use crate::ExecutionMode::OneKey;
use crate::table::row;
use crate::{Arguments, Budget, Command, Error, RedisValue, Reply, ValueBuffer};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("sismember",    3, ReadsNamed, OneKey(sismember)),
    row("smismember",  -3, ReadsNamed, OneKey(smismember)),
    row("scard",        2, Reads,      OneKey(|d, _, _| Ok(Reply::count(as_set(d)?.len())))),
    row("smembers",     2, Reads,      OneKey(smembers)),
    row("sscan",       -3, Reads,      OneKey(sscan)),
    row("srandmember", -2, Reads,      OneKey(srandmember)).random(),
    row("sadd",        -3, Adds,       OneKey(sadd)),
    row("srem",        -3, Removes,    OneKey(|d, a, _| remove(d, a.rest()))),
    row("spop",        -2, Removes,    OneKey(spop)).random(),
];

/// Returns the set's elements, or an empty set if the key does not exist.
pub(super) fn as_set(buffer: &ValueBuffer) -> Result<&BTreeSet<Bytes>, Error> {
    static NONE: BTreeSet<Bytes> = BTreeSet::new();
    match &buffer.value {
        None => Ok(&NONE),
        Some(RedisValue::Set(elements)) => Ok(elements),
        Some(_) => Err(Error::WrongType),
    }
}

fn sismember(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    Ok(Reply::flag(as_set(buffer)?.contains(arguments.bytes()?)))
}

fn smismember(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let elements = as_set(buffer)?;
    let requested = arguments.rest().iter();
    budget.spend_bytes(requested.len() * Reply::BYTES)?;
    let flags = requested.map(|element| Reply::flag(elements.contains(element)));
    Ok(Reply::Array(flags.collect()))
}

fn smembers(
    buffer: &mut ValueBuffer,
    _: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    Reply::parts(as_set(buffer)?.iter(), budget).map(Reply::Set)
}

fn sscan(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    let elements = as_set(buffer)?.iter().map(|element| (element, ()));
    scan(arguments, elements, None::<fn(()) -> Reply>, budget)
}

fn srandmember(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 1 {
        return Err(Error::SYNTAX);
    }
    let sample = SampleOptions::new(arguments, "")?;
    let elements = as_set(buffer)?.iter().map(|element| (element, ()));
    sample.reply(elements, |()| Reply::Nil, budget)
}

fn sadd(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let existing = as_set(buffer)?;
    let requested = arguments.rest().iter();
    let new: BTreeSet<&Bytes> = requested
        .clone()
        .filter(|e| !existing.contains(*e))
        .collect();
    let bytes = buffer.bytes + new.iter().map(|element| element.len()).sum::<usize>();
    buffer.check_growth(existing.len() + new.len(), bytes)?;
    buffer.bytes = bytes;
    if let RedisValue::Set(elements) = buffer.get_or_insert(RedisValue::Set(BTreeSet::new())) {
        elements.extend(requested.clone().cloned());
    }
    // Record every requested element as added, even if it was in the set, so that it survives a
    // concurrent removal in another region.
    let changes = requested.map(|element| (element.clone(), true));
    buffer.changes.elements.extend(changes);
    Ok(Reply::count(new.len()))
}

/// Removes elements, and replies with the number removed.
fn remove(buffer: &mut ValueBuffer, unwanted: &[Bytes]) -> Result<Reply, Error> {
    let before = as_set(buffer)?.len();
    if let Some(RedisValue::Set(elements)) = &mut buffer.value {
        for element in unwanted {
            if elements.remove(element) {
                buffer.bytes -= element.len();
                buffer.changes.elements.insert(element.clone(), false);
            }
        }
    }
    buffer.drop_if_empty();
    Ok(Reply::count(before - buffer.items()))
}

fn spop(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let count = arguments.pop_count()?;
    let elements = as_set(buffer)?.iter();
    let sample_size = count.unwrap_or(1) as i64;
    let chosen: Vec<Bytes> = sample_items(elements, sample_size, arguments.seed(), budget)?
        .into_iter()
        .cloned()
        .collect();
    let reply = match count {
        None => Reply::part(chosen.first(), budget)?,
        Some(_) => Reply::Set(Reply::parts(chosen.iter(), budget)?),
    };
    remove(buffer, &chosen)?;
    Ok(reply)
}

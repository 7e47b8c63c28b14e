//! Commands for sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::random::{SampleOptions, choose};
use super::scan::scan;
use crate::Effect::{Adds, Reads, ReadsNamed, Removes};
use crate::ExecutionMode::OneKey;
use crate::table::row;
use crate::{Arguments, Budget, Command, Error, RedisValue, Reply, ValueBuffer};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("sismember",    3, ReadsNamed, OneKey(sismember)),
    row("smismember",  -3, ReadsNamed, OneKey(smismember)),
    row("scard",        2, Reads,      OneKey(|d, _, _| Ok(Reply::count(elements_of(d)?.len())))),
    row("smembers",     2, Reads,      OneKey(smembers)),
    row("sscan",       -3, Reads,      OneKey(sscan)),
    row("srandmember", -2, Reads,      OneKey(srandmember)).random(),
    row("sadd",        -3, Adds,       OneKey(sadd)),
    row("srem",        -3, Removes,    OneKey(|d, a, _| remove(d, a.rest()))),
    row("spop",        -2, Removes,    OneKey(spop)).random(),
];

/// The elements of a key. It has none if it has no value.
pub(super) fn elements_of(draft: &ValueBuffer) -> Result<&BTreeSet<Bytes>, Error> {
    static NONE: BTreeSet<Bytes> = BTreeSet::new();
    match &draft.value {
        None => Ok(&NONE),
        Some(RedisValue::Set(elements)) => Ok(elements),
        Some(_) => Err(Error::WrongType),
    }
}

fn sismember(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    Ok(Reply::flag(
        elements_of(draft)?.contains(arguments.bytes()?),
    ))
}

fn smismember(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (elements, wanted) = (elements_of(draft)?, arguments.rest().iter());
    budget.spend_bytes(wanted.len() * Reply::BYTES)?;
    let flags = wanted.map(|element| Reply::flag(elements.contains(element)));
    Ok(Reply::Array(flags.collect()))
}

fn smembers(
    draft: &mut ValueBuffer,
    _: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    Reply::parts(elements_of(draft)?.iter(), budget).map(Reply::Set)
}

fn sscan(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    let elements = elements_of(draft)?.iter().map(|element| (element, ()));
    scan(arguments, elements, None::<fn(()) -> Reply>, budget)
}

fn srandmember(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 1 {
        return Err(Error::SYNTAX);
    }
    let sample = SampleOptions::new(arguments, "")?;
    let elements = elements_of(draft)?.iter().map(|element| (element, ()));
    sample.reply(elements, |()| Reply::Nil, budget)
}

fn sadd(draft: &mut ValueBuffer, arguments: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let (present, all) = (elements_of(draft)?, arguments.rest().iter());
    let new: BTreeSet<&Bytes> = all.clone().filter(|e| !present.contains(*e)).collect();
    let bytes = draft.bytes + new.iter().map(|element| element.len()).sum::<usize>();
    draft.check_growth(present.len() + new.len(), bytes)?;
    draft.bytes = bytes;
    if let RedisValue::Set(elements) = draft.value_or(RedisValue::Set(BTreeSet::new())) {
        elements.extend(all.clone().cloned());
    }
    // An element that was there is added again, because another region may be removing it.
    let changes = all.map(|element| (element.clone(), true));
    draft.changes.elements.extend(changes);
    Ok(Reply::count(new.len()))
}

/// Removes elements. The reply says how many of them were there.
fn remove(draft: &mut ValueBuffer, unwanted: &[Bytes]) -> Result<Reply, Error> {
    let before = elements_of(draft)?.len();
    if let Some(RedisValue::Set(elements)) = &mut draft.value {
        for element in unwanted {
            if elements.remove(element) {
                draft.bytes -= element.len();
                draft.changes.elements.insert(element.clone(), false);
            }
        }
    }
    draft.drop_if_empty();
    Ok(Reply::count(before - draft.items()))
}

fn spop(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let count = arguments.count_to_pop()?;
    let (elements, wanted) = (elements_of(draft)?.iter(), count.unwrap_or(1) as i64);
    let chosen = choose(elements, wanted, arguments.seed(), budget)?;
    let chosen: Vec<Bytes> = chosen.into_iter().cloned().collect();
    let reply = match count {
        None => Reply::part(chosen.first(), budget)?,
        Some(_) => Reply::Set(Reply::parts(chosen.iter(), budget)?),
    };
    remove(draft, &chosen)?;
    Ok(reply)
}

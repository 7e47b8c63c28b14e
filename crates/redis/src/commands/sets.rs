//! Commands for sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Effect::{Adds, Reads, ReadsNamed, Removes};
use crate::Run::OneKey;
use crate::table::row;
use crate::{Arguments, Budget, Command, Draft, Error, Pattern, RedisValue, Reply};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("sismember",   3, ReadsNamed, OneKey(sismember)),
    row("smismember", -3, ReadsNamed, OneKey(smismember)),
    row("scard",       2, Reads,      OneKey(|d, _, _| Ok(Reply::count(elements_of(d)?.len())))),
    row("smembers",    2, Reads,      OneKey(smembers)),
    row("sscan",      -3, Reads,      OneKey(sscan)),
    row("sadd",       -3, Adds,       OneKey(sadd)),
    row("srem",       -3, Removes,    OneKey(srem)),
];

/// The elements of a key. It has none if it has no value.
fn elements_of(draft: &Draft) -> Result<&BTreeSet<Bytes>, Error> {
    static NONE: BTreeSet<Bytes> = BTreeSet::new();
    match &draft.value {
        None => Ok(&NONE),
        Some(RedisValue::Set(elements)) => Ok(elements),
        Some(_) => Err(Error::WrongType),
    }
}

fn sismember(
    draft: &mut Draft,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    Ok(Reply::flag(elements_of(draft)?.contains(arguments.word()?)))
}

fn smismember(
    draft: &mut Draft,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (elements, wanted) = (elements_of(draft)?, arguments.rest().iter());
    budget.spend_bytes(wanted.len() * Reply::BYTES)?;
    let flags = wanted.map(|element| Reply::flag(elements.contains(element)));
    Ok(Reply::Array(flags.collect()))
}

fn smembers(draft: &mut Draft, _: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    Reply::parts(elements_of(draft)?.iter(), budget).map(Reply::Set)
}

fn sscan(draft: &mut Draft, arguments: Arguments<'_>, budget: &mut Budget) -> Result<Reply, Error> {
    let scan = Scan::new(arguments, budget)?;
    if !scan.has_texts {
        return Err(Error::SYNTAX);
    }
    let elements = elements_of(draft)?.iter();
    scan.reply(elements.map(|element| (element, None)), budget)
}

fn sadd(draft: &mut Draft, arguments: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let (present, all) = (elements_of(draft)?, arguments.rest().iter());
    let new: BTreeSet<&Bytes> = all.clone().filter(|e| !present.contains(*e)).collect();
    let bytes = draft.bytes + new.iter().map(|element| element.len()).sum::<usize>();
    draft.check_size(present.len() + new.len(), bytes)?;
    draft.bytes = bytes;
    if let RedisValue::Set(elements) = draft.value_or(RedisValue::Set(BTreeSet::new())) {
        elements.extend(all.clone().cloned());
    }
    // An element that was there is added again, because another region may be removing it.
    let changes = all.map(|element| (element.clone(), true));
    draft.changes.elements.extend(changes);
    Ok(Reply::count(new.len()))
}

fn srem(draft: &mut Draft, arguments: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    let before = elements_of(draft)?.len();
    if let Some(RedisValue::Set(elements)) = &mut draft.value {
        for element in arguments.rest() {
            if elements.remove(element) {
                draft.bytes -= element.len();
                draft.changes.elements.insert(element.clone(), false);
            }
        }
    }
    draft.drop_if_empty();
    Ok(Reply::count(before - draft.items()))
}

/// The options of `SSCAN` and `HSCAN`. One reply has everything, because a value is small.
pub(super) struct Scan {
    pattern: Option<Pattern>,
    /// False after `NOVALUES`.
    has_texts: bool,
}

impl Scan {
    pub(super) fn new(mut arguments: Arguments<'_>, budget: &mut Budget) -> Result<Scan, Error> {
        arguments.cursor()?;
        let (mut pattern, mut has_texts) = (None, true);
        while let Some(option) = arguments.option() {
            match &option[..] {
                "match" => pattern = Some(Pattern::new(arguments.word()?, budget)?),
                "count" => _ = arguments.count()?,
                "novalues" => has_texts = false,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(Scan { pattern, has_texts })
    }

    /// The reply for these elements, or for these fields with their texts.
    pub(super) fn reply<'a>(
        &self,
        parts: impl ExactSizeIterator<Item = (&'a Bytes, Option<&'a Bytes>)>,
        budget: &mut Budget,
    ) -> Result<Reply, Error> {
        budget.spend_steps(parts.len() * Budget::STEPS_PER_ITEM)?;
        let mut found = Vec::new();
        for (name, text) in parts {
            if let Some(pattern) = &self.pattern
                && !pattern.matches(name, budget)?
            {
                continue;
            }
            found.push(Reply::part(Some(name), budget)?);
            if text.is_some() && self.has_texts {
                found.push(Reply::part(text, budget)?);
            }
        }
        Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(found)]))
    }
}

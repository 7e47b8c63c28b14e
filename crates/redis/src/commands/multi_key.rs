//! Multi-key commands: `RENAME`, `MSETNX`, and the union, intersection and difference of sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::sets::elements_of;
use crate::Effect::{Adds, Reads};
use crate::ExecutionMode::MultiKey;
use crate::KeyScope::{AnyHashTags, OneHashTag, PairsOfOneHashTag};
use crate::table::{Outcome, row};
use crate::{Budget, Command, Error, KeyCommand, RedisValue, Reply, ValueBuffer};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("rename",       3, Adds,  MultiKey(rename, AnyHashTags)),
    row("msetnx",      -3, Adds,  MultiKey(msetnx, PairsOfOneHashTag)),
    row("sunion",      -2, Reads, MultiKey(|d, _, b| show(union(&sets(d, b)?), b), AnyHashTags)),
    row("sinter",      -2, Reads, MultiKey(|d, _, b| show(inter(&sets(d, b)?), b), AnyHashTags)),
    row("sdiff",       -2, Reads, MultiKey(|d, _, b| show(diff(&sets(d, b)?), b), AnyHashTags)),
    row("sunionstore", -3, Adds,  MultiKey(|d, _, b| store(d, union, b), OneHashTag)),
    row("sinterstore", -3, Adds,  MultiKey(|d, _, b| store(d, inter, b), OneHashTag)),
    row("sdiffstore",  -3, Adds,  MultiKey(|d, _, b| store(d, diff, b), OneHashTag)),
];

fn command(line: &str) -> KeyCommand {
    KeyCommand::parse(line).expect("the table has this command")
}

fn rename(drafts: &[&ValueBuffer], keys: &[Bytes], _: &mut Budget) -> Result<Outcome, Error> {
    let value = drafts[0].value().ok_or(Error::invalid("no such key"))?;
    if keys[0] == keys[1] {
        return Ok((Reply::ok(), Vec::new()));
    }
    // The target accepts a value beyond the limits.
    drafts[0].check_deferred_limits()?;
    let copy = KeyCommand::restore_until(value, drafts[0].expires_ms());
    Ok((Reply::ok(), vec![(1, copy), (0, command("DEL"))]))
}

fn msetnx(drafts: &[&ValueBuffer], pairs: &[Bytes], _: &mut Budget) -> Result<Outcome, Error> {
    if drafts.iter().any(|draft| draft.value().is_some()) {
        return Ok((Reply::Int(0), Vec::new()));
    }
    let set = command("SET text").command();
    let texts = pairs.chunks(2).map(|pair| pair[1..].to_vec());
    let writes = texts.map(|text| KeyCommand::of(set, text)).enumerate();
    Ok((Reply::Int(1), writes.collect()))
}

type Sets<'a> = [&'a BTreeSet<Bytes>];

/// The sets of these keys, of which there is at least one. Pays for handling each element once.
fn sets<'a>(drafts: &[&'a ValueBuffer], budget: &mut Budget) -> Result<Box<Sets<'a>>, Error> {
    let set = |draft: &&'a ValueBuffer| {
        let steps = draft.items() * Budget::STEPS_PER_ITEM + draft.bytes() / Budget::BYTES_PER_STEP;
        budget.spend_steps(Budget::STEPS_PER_ITEM + steps)?;
        elements_of(draft)
    };
    drafts.iter().map(set).collect()
}

fn union<'a>(sets: &Sets<'a>) -> BTreeSet<&'a Bytes> {
    sets.iter().copied().flatten().collect()
}

fn inter<'a>(sets: &Sets<'a>) -> BTreeSet<&'a Bytes> {
    let mut common: BTreeSet<_> = sets[0].iter().collect();
    for set in &sets[1..] {
        common.retain(|element| set.contains(*element));
    }
    common
}

fn diff<'a>(sets: &Sets<'a>) -> BTreeSet<&'a Bytes> {
    let mut left: BTreeSet<_> = sets[0].iter().collect();
    for element in sets[1..].iter().copied().flatten() {
        left.remove(element);
    }
    left
}

fn show(elements: BTreeSet<&Bytes>, budget: &mut Budget) -> Result<Outcome, Error> {
    let parts = Reply::parts(elements.into_iter(), budget)?;
    Ok((Reply::Set(parts), Vec::new()))
}

/// Combines the sets of all keys but the first one, and stores the result under the first one.
fn store<'a>(
    drafts: &[&'a ValueBuffer],
    combine: fn(&Sets<'a>) -> BTreeSet<&'a Bytes>,
    budget: &mut Budget,
) -> Result<Outcome, Error> {
    let elements = combine(&sets(&drafts[1..], budget)?);
    let value = RedisValue::Set(elements.into_iter().cloned().collect());
    drafts[0].check_size(value.items(), value.bytes())?;
    let write = match value.items() {
        0 => command("DEL"),
        _ => KeyCommand::restore(&value),
    };
    Ok((Reply::count(value.items()), vec![(0, write)]))
}

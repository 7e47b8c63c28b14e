//! Multi-key commands: `RENAME`, `MSETNX`, and the union, intersection and difference of sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::sets::as_set;
use crate::Effect::{Adds, Reads};
use crate::ExecutionMode::MultiKey;
use crate::KeyScope::{AnyHashTags, OneHashTag, PairsOfOneHashTag};
use crate::table::{Outcome, row};
use crate::{Budget, Command, Error, KeyCommand, RedisValue, Reply, ValueBuffer};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("rename",       3, Adds,  MultiKey(rename, AnyHashTags)),
    row("msetnx",      -3, Adds,  MultiKey(msetnx, PairsOfOneHashTag)),
    row("sunion",      -2, Reads, MultiKey(|d, _, b| reply(union(&sets(d, b)?), b), AnyHashTags)),
    row("sinter",      -2, Reads, MultiKey(|d, _, b| reply(inter(&sets(d, b)?), b), AnyHashTags)),
    row("sdiff",       -2, Reads, MultiKey(|d, _, b| reply(diff(&sets(d, b)?), b), AnyHashTags)),
    row("sunionstore", -3, Adds,  MultiKey(|d, _, b| store(d, union, b), OneHashTag)),
    row("sinterstore", -3, Adds,  MultiKey(|d, _, b| store(d, inter, b), OneHashTag)),
    row("sdiffstore",  -3, Adds,  MultiKey(|d, _, b| store(d, diff, b), OneHashTag)),
];

fn command(line: &str) -> KeyCommand {
    KeyCommand::parse(line).expect("the table has this command")
}

fn rename(buffers: &[&ValueBuffer], keys: &[Bytes], _: &mut Budget) -> Result<Outcome, Error> {
    let value = buffers[0].value().ok_or(Error::invalid("no such key"))?;
    if keys[0] == keys[1] {
        return Ok((Reply::ok(), Vec::new()));
    }
    // Check the limits here, because the restore at the destination accepts oversized values.
    buffers[0].check_deferred_limits()?;
    let copy = KeyCommand::restore_with_expiry(value, buffers[0].expires_ms());
    Ok((Reply::ok(), vec![(1, copy), (0, command("DEL"))]))
}

fn msetnx(buffers: &[&ValueBuffer], pairs: &[Bytes], _: &mut Budget) -> Result<Outcome, Error> {
    if buffers.iter().any(|buffer| buffer.value().is_some()) {
        return Ok((Reply::Int(0), Vec::new()));
    }
    let set = command("SET text").command();
    let texts = pairs.chunks(2).map(|pair| pair[1..].to_vec());
    let writes = texts
        .map(|text| KeyCommand::from_row(set, text))
        .enumerate();
    Ok((Reply::Int(1), writes.collect()))
}

type Sets<'a> = [&'a BTreeSet<Bytes>];

/// Returns the sets of one or more keys, and charges the budget for processing each element once.
fn sets<'a>(buffers: &[&'a ValueBuffer], budget: &mut Budget) -> Result<Box<Sets<'a>>, Error> {
    buffers
        .iter()
        .map(|buffer| {
            let steps =
                buffer.items() * Budget::STEPS_PER_ITEM + buffer.bytes() / Budget::BYTES_PER_STEP;
            budget.spend_steps(Budget::STEPS_PER_ITEM + steps)?;
            as_set(buffer)
        })
        .collect()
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
    let mut remaining: BTreeSet<_> = sets[0].iter().collect();
    for element in sets[1..].iter().copied().flatten() {
        remaining.remove(element);
    }
    remaining
}

fn reply(elements: BTreeSet<&Bytes>, budget: &mut Budget) -> Result<Outcome, Error> {
    let parts = Reply::parts(elements.into_iter(), budget)?;
    Ok((Reply::Set(parts), Vec::new()))
}

/// Combines the sets of the source keys, and stores the result under the first (destination) key.
fn store<'a>(
    buffers: &[&'a ValueBuffer],
    combine: fn(&Sets<'a>) -> BTreeSet<&'a Bytes>,
    budget: &mut Budget,
) -> Result<Outcome, Error> {
    let elements = combine(&sets(&buffers[1..], budget)?);
    let value = RedisValue::Set(elements.into_iter().cloned().collect());
    buffers[0].check_size(value.items(), value.bytes())?;
    let write = match value.items() {
        0 => command("DEL"),
        _ => KeyCommand::restore(&value),
    };
    Ok((Reply::count(value.items()), vec![(0, write)]))
}

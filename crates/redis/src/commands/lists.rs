//! Commands for lists.

use std::collections::VecDeque;

use bytes::Bytes;

use self::ListEnd::{Left, Right};
use super::ranges::IndexRange;
use crate::Effect::{Adds, Reads, Removes};
use crate::ExecutionMode::OneKey;
use crate::table::row;
use crate::{Arguments, Budget, Command, Error, RedisValue, Reply, ValueBuffer};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("llen",    2, Reads,   OneKey(|d, _, _| Ok(Reply::count(elements_of(d)?.len())))),
    row("lindex",  3, Reads,   OneKey(lindex)),
    row("lrange",  4, Reads,   OneKey(lrange)),
    row("lpos",   -3, Reads,   OneKey(lpos)),
    row("lpush",  -3, Adds,    OneKey(|d, a, _| push(d, a.rest(), Left))),
    row("rpush",  -3, Adds,    OneKey(|d, a, _| push(d, a.rest(), Right))),
    row("lpushx", -3, Adds,    OneKey(|d, a, _| push_if_present(d, a.rest(), Left))),
    row("rpushx", -3, Adds,    OneKey(|d, a, _| push_if_present(d, a.rest(), Right))),
    row("lpop",   -2, Removes, OneKey(|d, a, b| pop(d, a, b, Left))),
    row("rpop",   -2, Removes, OneKey(|d, a, b| pop(d, a, b, Right))),
    row("ltrim",   4, Removes, OneKey(ltrim)),
    row("lrem",    4, Removes, OneKey(lrem)),
];

#[derive(Clone, Copy)]
enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    /// The end from which a count with this sign counts.
    fn of(count: i64) -> ListEnd {
        if count < 0 { Right } else { Left }
    }

    /// The indexes of a list, beginning at this end.
    fn indexes(self, len: usize) -> impl Iterator<Item = usize> {
        (0..len).map(move |at| match self {
            Left => at,
            Right => len - 1 - at,
        })
    }

    fn push<T>(self, all: &mut VecDeque<T>, one: T) {
        match self {
            Left => all.push_front(one),
            Right => all.push_back(one),
        }
    }

    fn pop<T>(self, all: &mut VecDeque<T>) -> Option<T> {
        match self {
            Left => all.pop_front(),
            Right => all.pop_back(),
        }
    }
}

/// The elements of a key. It has none if it has no value.
fn elements_of(draft: &ValueBuffer) -> Result<&VecDeque<Bytes>, Error> {
    static NONE: VecDeque<Bytes> = VecDeque::new();
    match &draft.value {
        None => Ok(&NONE),
        Some(RedisValue::List(elements)) => Ok(elements),
        Some(_) => Err(Error::WrongType),
    }
}

/// Changes a list. `change` gets the elements, their origins, and the size of the value in bytes,
/// and must keep all three in step.
fn edit(
    draft: &mut ValueBuffer,
    change: impl FnOnce(&mut VecDeque<Bytes>, &mut VecDeque<Option<usize>>, &mut usize),
) {
    if let Some(RedisValue::List(elements)) = &mut draft.value {
        let origins = &mut draft.changes.origins;
        let origins = origins.get_or_insert_with(|| (0..elements.len()).map(Some).collect());
        change(elements, origins, &mut draft.bytes);
    }
    draft.drop_if_empty();
}

/// Removes so many elements at one end.
fn shorten(draft: &mut ValueBuffer, end: ListEnd, count: usize) {
    if count == 0 {
        return;
    }
    edit(draft, |elements, origins, bytes| {
        for _ in 0..count {
            *bytes -= end.pop(elements).map_or(0, |element| element.len());
            end.pop(origins);
        }
    });
}

fn lindex(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let elements = elements_of(draft)?;
    if elements.is_empty() {
        return Ok(Reply::Nil);
    }
    let at = arguments.integer()?;
    let found = IndexRange(at, at).within(elements.len()).next();
    Reply::part(found.map(|at| &elements[at]), budget)
}

fn lrange(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (indexes, elements) = (IndexRange::take(&mut arguments)?, elements_of(draft)?);
    Reply::parts(elements.range(indexes.within(elements.len())), budget).map(Reply::Array)
}

fn lpos(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let wanted = arguments.bytes()?;
    let (mut rank, mut count, mut compared_max) = (1, None, 0);
    while let Some(option) = arguments.option() {
        match &option[..] {
            "rank" => rank = arguments.signed_count()?,
            "count" => count = Some(arguments.natural("COUNT can't be negative")?),
            "maxlen" => compared_max = arguments.natural("MAXLEN can't be negative")?,
            _ => return Err(Error::SYNTAX),
        }
        if rank == 0 {
            return Err(Error::invalid(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list",
            ));
        }
    }
    let elements = elements_of(draft)?;
    draft.spend_on_search(budget)?;
    let compared = ListEnd::of(rank).indexes(elements.len());
    let compared = compared.take(all_if_zero(compared_max));
    let found = compared.filter(|at| elements[*at] == wanted);
    let mut found = found
        .skip(rank.unsigned_abs() as usize - 1)
        .map(Reply::count);
    let Some(count) = count else {
        return Ok(found.next().unwrap_or(Reply::Nil));
    };
    let found = found
        .take(all_if_zero(count))
        .map(|at| at.charged_to(budget));
    found.collect::<Result<_, _>>().map(Reply::Array)
}

fn all_if_zero(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

fn push(draft: &mut ValueBuffer, new: &[Bytes], end: ListEnd) -> Result<Reply, Error> {
    let len = elements_of(draft)?.len() + new.len();
    let size = draft.bytes + new.iter().map(Bytes::len).sum::<usize>();
    draft.check_list_growth(len, size)?;
    draft.value_or(RedisValue::List(VecDeque::new()));
    edit(draft, |elements, origins, bytes| {
        *bytes = size;
        for element in new {
            end.push(elements, element.clone());
            end.push(origins, None);
        }
    });
    Ok(Reply::count(len))
}

fn push_if_present(draft: &mut ValueBuffer, new: &[Bytes], end: ListEnd) -> Result<Reply, Error> {
    match draft.value {
        None => Ok(Reply::Int(0)),
        Some(_) => push(draft, new, end),
    }
}

fn pop(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    end: ListEnd,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 1 {
        return Err(Error::wrong_number(arguments.name()));
    }
    let (count, elements) = (arguments.count_to_pop()?, elements_of(draft)?);
    let taken = count.unwrap_or(1).min(elements.len());
    let popped = end.indexes(elements.len()).take(taken);
    let mut popped = popped.map(|at| &elements[at]);
    let reply = match count {
        None => Reply::part(popped.next(), budget)?,
        Some(_) if elements.is_empty() => Reply::NilArray,
        Some(_) => Reply::Array(Reply::parts(popped, budget)?),
    };
    shorten(draft, end, taken);
    Ok(reply)
}

fn ltrim(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let (indexes, len) = (IndexRange::take(&mut arguments)?, elements_of(draft)?.len());
    let kept = indexes.within(len);
    shorten(draft, Left, kept.start);
    shorten(draft, Right, len - kept.end);
    Ok(Reply::ok())
}

fn lrem(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (count, unwanted) = (arguments.signed_count()?, arguments.bytes()?);
    let elements = elements_of(draft)?;
    draft.spend_on_search(budget)?;
    let found = ListEnd::of(count).indexes(elements.len());
    let found = found.filter(|at| elements[*at] == unwanted);
    let (mut stays, mut removed) = (vec![true; elements.len()], 0);
    for at in found.take(all_if_zero(count.unsigned_abs() as usize)) {
        (stays[at], removed) = (false, removed + 1);
    }
    if removed > 0 {
        edit(draft, |elements, origins, bytes| {
            *bytes -= removed * unwanted.len();
            retain(elements, &stays);
            retain(origins, &stays);
        });
    }
    Ok(Reply::count(removed))
}

fn retain<T>(all: &mut VecDeque<T>, stays: &[bool]) {
    let mut stays = stays.iter();
    all.retain(|_| stays.next() == Some(&true));
}

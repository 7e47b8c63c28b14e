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
    row("llen",    2, Reads,   OneKey(|d, _, _| Ok(Reply::count(as_list(d)?.len())))),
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
    /// Returns the end to scan from: the right end for a negative count.
    fn from_sign(count: i64) -> ListEnd {
        if count < 0 { Right } else { Left }
    }

    /// The indexes of a list, beginning at this end.
    fn indexes(self, len: usize) -> impl Iterator<Item = usize> {
        (0..len).map(move |index| match self {
            Left => index,
            Right => len - 1 - index,
        })
    }

    fn push<T>(self, list: &mut VecDeque<T>, element: T) {
        match self {
            Left => list.push_front(element),
            Right => list.push_back(element),
        }
    }

    fn pop<T>(self, list: &mut VecDeque<T>) -> Option<T> {
        match self {
            Left => list.pop_front(),
            Right => list.pop_back(),
        }
    }
}

/// Returns the list's elements, or an empty list if the key does not exist.
fn as_list(buffer: &ValueBuffer) -> Result<&VecDeque<Bytes>, Error> {
    static NONE: VecDeque<Bytes> = VecDeque::new();
    match &buffer.value {
        None => Ok(&NONE),
        Some(RedisValue::List(elements)) => Ok(elements),
        Some(_) => Err(Error::WrongType),
    }
}

/// Modifies a list. `change` receives the elements, their original indexes, and the value's size in
/// bytes, and must keep all three consistent.
fn modify_list(
    buffer: &mut ValueBuffer,
    change: impl FnOnce(&mut VecDeque<Bytes>, &mut VecDeque<Option<usize>>, &mut usize),
) {
    if let Some(RedisValue::List(elements)) = &mut buffer.value {
        let origins = buffer
            .changes
            .origins
            .get_or_insert_with(|| (0..elements.len()).map(Some).collect());
        change(elements, origins, &mut buffer.bytes);
    }
    buffer.drop_if_empty();
}

/// Removes `count` elements from one end.
fn remove_from_end(buffer: &mut ValueBuffer, end: ListEnd, count: usize) {
    if count == 0 {
        return;
    }
    modify_list(buffer, |elements, origins, bytes| {
        for _ in 0..count {
            *bytes -= end.pop(elements).map_or(0, |element| element.len());
            end.pop(origins);
        }
    });
}

fn lindex(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let elements = as_list(buffer)?;
    if elements.is_empty() {
        return Ok(Reply::Nil);
    }
    let index = arguments.integer()?;
    let found = IndexRange(index, index).resolve(elements.len()).next();
    Reply::part(found.map(|index| &elements[index]), budget)
}

fn lrange(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let indexes = IndexRange::take(&mut arguments)?;
    let elements = as_list(buffer)?;
    Reply::parts(elements.range(indexes.resolve(elements.len())), budget).map(Reply::Array)
}

fn lpos(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let wanted = arguments.bytes()?;
    let mut rank = 1;
    let mut count = None;
    let mut compared_max = 0;
    while let Some(option) = arguments.option() {
        match &option[..] {
            "rank" => rank = arguments.signed_count()?,
            "count" => count = Some(arguments.non_negative("COUNT can't be negative")?),
            "maxlen" => compared_max = arguments.non_negative("MAXLEN can't be negative")?,
            _ => return Err(Error::SYNTAX),
        }
        if rank == 0 {
            return Err(Error::invalid(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list",
            ));
        }
    }
    let elements = as_list(buffer)?;
    buffer.charge_linear_scan(budget)?;
    let compared = ListEnd::from_sign(rank)
        .indexes(elements.len())
        .take(unlimited_if_zero(compared_max));
    let mut found = compared
        .filter(|index| elements[*index] == wanted)
        .skip(rank.unsigned_abs() as usize - 1)
        .map(Reply::count);
    let Some(count) = count else {
        return Ok(found.next().unwrap_or(Reply::Nil));
    };
    let found = found
        .take(unlimited_if_zero(count))
        .map(|reply| reply.charged_to(budget));
    found.collect::<Result<_, _>>().map(Reply::Array)
}

fn unlimited_if_zero(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

fn push(buffer: &mut ValueBuffer, new: &[Bytes], end: ListEnd) -> Result<Reply, Error> {
    let len = as_list(buffer)?.len() + new.len();
    let size = buffer.bytes + new.iter().map(Bytes::len).sum::<usize>();
    buffer.check_list_growth(len, size)?;
    buffer.get_or_insert(RedisValue::List(VecDeque::new()));
    modify_list(buffer, |elements, origins, bytes| {
        *bytes = size;
        for element in new {
            end.push(elements, element.clone());
            end.push(origins, None);
        }
    });
    Ok(Reply::count(len))
}

fn push_if_present(buffer: &mut ValueBuffer, new: &[Bytes], end: ListEnd) -> Result<Reply, Error> {
    match buffer.value {
        None => Ok(Reply::Int(0)),
        Some(_) => push(buffer, new, end),
    }
}

fn pop(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    end: ListEnd,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 1 {
        return Err(Error::wrong_arity(arguments.name()));
    }
    let count = arguments.pop_count()?;
    let elements = as_list(buffer)?;
    let taken = count.unwrap_or(1).min(elements.len());
    let mut popped = end
        .indexes(elements.len())
        .take(taken)
        .map(|index| &elements[index]);
    let reply = match count {
        None => Reply::part(popped.next(), budget)?,
        Some(_) if elements.is_empty() => Reply::NilArray,
        Some(_) => Reply::Array(Reply::parts(popped, budget)?),
    };
    remove_from_end(buffer, end, taken);
    Ok(reply)
}

fn ltrim(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let indexes = IndexRange::take(&mut arguments)?;
    let len = as_list(buffer)?.len();
    let kept = indexes.resolve(len);
    remove_from_end(buffer, Left, kept.start);
    remove_from_end(buffer, Right, len - kept.end);
    Ok(Reply::ok())
}

fn lrem(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let count = arguments.signed_count()?;
    let unwanted = arguments.bytes()?;
    let elements = as_list(buffer)?;
    buffer.charge_linear_scan(budget)?;
    let found = ListEnd::from_sign(count)
        .indexes(elements.len())
        .filter(|index| elements[*index] == unwanted);
    let mut keep = vec![true; elements.len()];
    let mut removed = 0;
    for index in found.take(unlimited_if_zero(count.unsigned_abs() as usize)) {
        keep[index] = false;
        removed += 1;
    }
    if removed > 0 {
        modify_list(buffer, |elements, origins, bytes| {
            *bytes -= removed * unwanted.len();
            retain_by_mask(elements, &keep);
            retain_by_mask(origins, &keep);
        });
    }
    Ok(Reply::count(removed))
}

fn retain_by_mask<T>(list: &mut VecDeque<T>, keep: &[bool]) {
    let mut keep = keep.iter();
    list.retain(|_| keep.next() == Some(&true));
}

//! Commands for sorted sets. Members are stored by name, and each command sorts the ones it needs.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::random::SampleOptions;
use super::ranges::RangeKind::{Name as ByName, Rank as ByRank, Score as ByScore};
use super::ranges::{IndexRange, Member, Range, RangeKind};
use super::scan::scan;
use crate::Effect::{Counts, Reads, ReadsNamed, Removes};
use crate::ExecutionMode::OneKey;
use crate::table::row;
use crate::value::member_bytes;
use crate::{
    Arguments, Budget, Command, Error, FieldChange, RedisValue, Reply, Score, ValueBuffer,
};

#[rustfmt::skip]
pub(crate) const ROWS: &[Command] = &[
    row("zscore",            3, ReadsNamed, OneKey(zscore)),
    row("zmscore",          -3, ReadsNamed, OneKey(zmscore)),
    row("zcard",             2, Reads,      OneKey(zcard)),
    row("zcount",            4, Reads,      OneKey(|d, a, b| zcount(d, a, b, ByScore))),
    row("zlexcount",         4, Reads,      OneKey(|d, a, b| zcount(d, a, b, ByName))),
    row("zrank",            -3, Reads,      OneKey(|d, a, b| zrank(d, a, b, UP))),
    row("zrevrank",         -3, Reads,      OneKey(|d, a, b| zrank(d, a, b, DOWN))),
    row("zrange",           -4, Reads,      OneKey(|d, a, b| zrange(d, a, b, None, None))),
    row("zrevrange",        -4, Reads,      OneKey(|d, a, b| old_zrange(d, a, b, ByRank, DOWN))),
    row("zrangebyscore",    -4, Reads,      OneKey(|d, a, b| old_zrange(d, a, b, ByScore, UP))),
    row("zrevrangebyscore", -4, Reads,      OneKey(|d, a, b| old_zrange(d, a, b, ByScore, DOWN))),
    row("zrangebylex",      -4, Reads,      OneKey(|d, a, b| old_zrange(d, a, b, ByName, UP))),
    row("zrevrangebylex",   -4, Reads,      OneKey(|d, a, b| old_zrange(d, a, b, ByName, DOWN))),
    row("zscan",            -3, Reads,      OneKey(zscan)),
    row("zrandmember",      -2, Reads,      OneKey(zrandmember)).random(),
    row("zadd",             -4, Counts,     OneKey(|d, a, _| zadd(d, a, false))),
    row("zincrby",           4, Counts,     OneKey(|d, a, _| zadd(d, a, true))),
    row("zrem",             -3, Removes,    OneKey(|d, a, _| remove(d, a.rest()))),
    row("zremrangebyrank",   4, Removes,    OneKey(|d, a, b| zremrange(d, a, b, ByRank))),
    row("zremrangebyscore",  4, Removes,    OneKey(|d, a, b| zremrange(d, a, b, ByScore))),
    row("zremrangebylex",    4, Removes,    OneKey(|d, a, b| zremrange(d, a, b, ByName))),
    row("zpopmin",          -2, Removes,    OneKey(|d, a, b| zpop(d, a, b, UP))),
    row("zpopmax",          -2, Removes,    OneKey(|d, a, b| zpop(d, a, b, DOWN))),
];

// Readable names for the `is_reversed` argument: ascending and descending order.
const UP: bool = false;
const DOWN: bool = true;

/// Returns the sorted set's members, or an empty map if the key does not exist.
fn as_sorted_set(buffer: &ValueBuffer) -> Result<&BTreeMap<Bytes, Score>, Error> {
    static NONE: BTreeMap<Bytes, Score> = BTreeMap::new();
    match &buffer.value {
        None => Ok(&NONE),
        Some(RedisValue::SortedSet(members)) => Ok(members),
        Some(_) => Err(Error::WrongType),
    }
}

fn double_reply(score: Score) -> Reply {
    Reply::Double(score.get())
}

fn zscore(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let score = as_sorted_set(buffer)?.get(arguments.bytes()?);
    Ok(score.copied().map_or(Reply::Nil, double_reply))
}

fn zmscore(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let members = as_sorted_set(buffer)?;
    let names = arguments.rest().iter();
    budget.spend_bytes(names.len() * Reply::BYTES)?;
    let scores = names.map(|name| members.get(name).copied().map_or(Reply::Nil, double_reply));
    Ok(Reply::Array(scores.collect()))
}

fn zcard(buffer: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::count(as_sorted_set(buffer)?.len()))
}

fn zcount(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
) -> Result<Reply, Error> {
    let range = Range::new(by, arguments.bytes()?, arguments.bytes()?)?;
    let found = range.candidates(as_sorted_set(buffer)?, budget)?;
    Ok(Reply::count(found.count()))
}

fn zrank(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    is_reversed: bool,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 2 {
        return Err(Error::wrong_arity(arguments.name()));
    }
    let name = arguments.bytes()?;
    let has_score = arguments.take_trailing_flag("withscore")?;
    let members = as_sorted_set(buffer)?;
    let Some(&score) = members.get(name) else {
        return Ok(if has_score {
            Reply::NilArray
        } else {
            Reply::Nil
        });
    };
    buffer.charge_linear_scan(budget)?;
    let lower = members
        .iter()
        .filter(|(other_name, other_score)| (**other_score, *other_name) < (score, name))
        .count();
    let rank = Reply::count(if is_reversed {
        members.len() - 1 - lower
    } else {
        lower
    });
    Ok(if has_score {
        Reply::Array(vec![rank, double_reply(score)])
    } else {
        rank
    })
}

/// Runs a legacy variant such as `ZREVRANGEBYSCORE`, whose name implies the `ZRANGE` options.
fn old_zrange(
    buffer: &ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
    is_reversed: bool,
) -> Result<Reply, Error> {
    zrange(buffer, arguments, budget, Some(by), Some(is_reversed))
}

fn zrange(
    buffer: &ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    mut by: Option<RangeKind>,
    mut is_reversed: Option<bool>,
) -> Result<Reply, Error> {
    let from = arguments.bytes()?;
    let to = arguments.bytes()?;
    let mut has_scores = false;
    let mut offset = 0;
    let mut count = -1;
    while let Some(option) = arguments.option() {
        match &option[..] {
            "withscores" => has_scores = true,
            "limit" if arguments.rest().len() >= 2 => {
                offset = arguments.integer()?;
                count = arguments.integer()?;
            }
            "rev" if is_reversed.is_none() => is_reversed = Some(true),
            "byscore" if by.is_none() => by = Some(RangeKind::Score),
            "bylex" if by.is_none() => by = Some(RangeKind::Name),
            _ => return Err(Error::SYNTAX),
        }
    }
    let by = by.unwrap_or(RangeKind::Rank);
    let is_reversed = is_reversed.unwrap_or(UP);
    if by == RangeKind::Rank && count != -1 {
        return Err(Error::invalid(
            "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == RangeKind::Name && has_scores {
        let message = "syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(Error::invalid(message));
    }
    let (range, offset) = match by {
        RangeKind::Rank => (Range::new(by, from, to)?, 0),
        _ if is_reversed => (Range::new(by, to, from)?, offset),
        _ => (Range::new(by, from, to)?, offset),
    };
    let found = range.select(as_sorted_set(buffer)?, is_reversed, budget)?;
    // A negative offset skips all members, and a negative count takes all.
    let offset = usize::try_from(offset).unwrap_or(usize::MAX);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let found = found.into_iter().skip(offset).take(count);
    Reply::from_entries(found, has_scores.then_some(double_reply), budget)
}

fn zscan(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    let found = Range::ALL.select(as_sorted_set(buffer)?, UP, budget)?;
    let score_reply = |score: Score| Reply::bulk(score.to_string());
    scan(arguments, found.into_iter(), Some(score_reply), budget)
}

fn zrandmember(
    buffer: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let sample = SampleOptions::new(arguments, "withscores")?;
    sample.reply(
        as_sorted_set(buffer)?.iter(),
        |score| double_reply(*score),
        budget,
    )
}

/// The option flags of `ZADD`.
#[derive(Default)]
struct AddOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    ch: bool,
    incr: bool,
}

/// Returns the options among the arguments of a `ZADD`.
pub(crate) fn add_options(arguments: &[Bytes]) -> impl Iterator<Item = &Bytes> {
    arguments
        .iter()
        .take_while(|argument| argument.iter().all(u8::is_ascii_alphabetic))
}

impl AddOptions {
    /// Returns the options, and the scores and names that follow them.
    fn read(mut arguments: Arguments<'_>, incr: bool) -> Result<(Self, Vec<Member<'_>>), Error> {
        let mut options = AddOptions {
            incr,
            ..AddOptions::default()
        };
        let rest = loop {
            let rest = arguments.rest();
            match arguments.option().as_deref() {
                Some("nx") => options.nx = true,
                Some("xx") => options.xx = true,
                Some("gt") => options.gt = true,
                Some("lt") => options.lt = true,
                Some("ch") => options.ch = true,
                Some("incr") => options.incr = true,
                _ => break rest,
            }
        };
        let (pairs @ [_, ..], []) = rest.as_chunks() else {
            return Err(Error::SYNTAX);
        };
        let AddOptions {
            nx,
            xx,
            gt,
            lt,
            incr,
            ..
        } = options;
        let message = if nx && xx {
            "XX and NX options at the same time are not compatible"
        } else if (nx && (gt || lt)) || (gt && lt) {
            "GT, LT, and/or NX options at the same time are not compatible"
        } else if incr && pairs.len() > 1 {
            "INCR option supports a single increment-element pair"
        } else {
            let members: Option<_> = pairs
                .iter()
                .map(|[score, name]| Some((name, Score::parse(score)?)))
                .collect();
            return Ok((options, members.ok_or(Error::NOT_FLOAT)?));
        };
        Err(Error::invalid(message))
    }

    /// The new score of a member. `None` if an option forbids the change.
    fn apply(&self, before: Option<Score>, given: Score) -> Result<Option<Score>, Error> {
        let Some(before) = before else {
            return Ok((!self.xx).then_some(given));
        };
        if self.nx {
            return Ok(None);
        }
        let new = if self.incr {
            Score::new(before.get() + given.get())
        } else {
            Some(given)
        };
        let new = new.ok_or(Error::invalid("resulting score is not a number (NaN)"))?;
        Ok(((!self.gt || new > before) && (!self.lt || new < before)).then_some(new))
    }
}

/// Handles `ZADD` and `ZINCRBY`. An unchanged score is still rewritten, because the latest `ZADD`
/// wins across regions.
fn zadd(buffer: &mut ValueBuffer, arguments: Arguments<'_>, incr: bool) -> Result<Reply, Error> {
    let (options, given) = AddOptions::read(arguments, incr)?;
    let existing = as_sorted_set(buffer)?;
    if options.incr {
        buffer.check_totals()?;
    }
    let mut scores = BTreeMap::new();
    let mut added = 0;
    let mut changed = 0;
    let mut bytes = buffer.bytes;
    for &(name, given) in &given {
        let before = scores.get(name).or_else(|| existing.get(name)).copied();
        let Some(new) = options.apply(before, given)? else {
            continue;
        };
        if before.is_none() {
            added += 1;
            bytes += member_bytes(name);
        }
        changed += usize::from(before != Some(new));
        scores.insert(name, new);
    }
    buffer.check_growth(existing.len() + added, bytes)?;
    buffer.bytes = bytes;
    let (mut reply, change) = if options.incr {
        (Reply::Nil, FieldChange::AddedToScore(given[0].1))
    } else if options.ch {
        (Reply::count(changed), FieldChange::Assigned)
    } else {
        (Reply::count(added), FieldChange::Assigned)
    };
    for (name, score) in scores {
        let value = buffer.get_or_insert(RedisValue::SortedSet(BTreeMap::new()));
        if let RedisValue::SortedSet(members) = value {
            members.insert(name.clone(), score);
        }
        buffer.changes.record_field_change(name, change);
        if options.incr {
            reply = double_reply(score);
        }
    }
    Ok(reply)
}

/// Removes members, and replies with the number removed.
fn remove(buffer: &mut ValueBuffer, names: &[Bytes]) -> Result<Reply, Error> {
    let before = as_sorted_set(buffer)?.len();
    if let Some(RedisValue::SortedSet(members)) = &mut buffer.value {
        for name in names {
            if members.remove(name).is_some() {
                buffer.bytes -= member_bytes(name);
                buffer
                    .changes
                    .record_field_change(name, FieldChange::Removed);
            }
        }
    }
    buffer.drop_if_empty();
    Ok(Reply::count(before - buffer.items()))
}

fn member_names(members: &[Member<'_>]) -> Vec<Bytes> {
    members.iter().map(|(name, _)| (*name).clone()).collect()
}

fn zremrange(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
) -> Result<Reply, Error> {
    let range = Range::new(by, arguments.bytes()?, arguments.bytes()?)?;
    let names = member_names(&range.select(as_sorted_set(buffer)?, UP, budget)?);
    remove(buffer, &names)
}

fn zpop(
    buffer: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    is_reversed: bool,
) -> Result<Reply, Error> {
    let count = arguments.pop_count()?;
    let last = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX) - 1;
    let range = Range::Ranks(IndexRange(0, last));
    let mut found = range.select(as_sorted_set(buffer)?, is_reversed, budget)?;
    found.truncate(count.unwrap_or(1));
    let names = member_names(&found);
    let reply = match Reply::from_entries(found, Some(double_reply), budget)? {
        Reply::Pairs(pair) if count.is_none() => Reply::Array(pair),
        pairs => pairs,
    };
    remove(buffer, &names)?;
    Ok(reply)
}

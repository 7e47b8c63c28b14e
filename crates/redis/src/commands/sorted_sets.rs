//! Commands for sorted sets. A value keeps its members by name, and a command sorts what it needs.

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

// The values of `is_reversed`.
const UP: bool = false;
const DOWN: bool = true;

/// The members of a key. It has none if it has no value.
fn members_of(draft: &ValueBuffer) -> Result<&BTreeMap<Bytes, Score>, Error> {
    static NONE: BTreeMap<Bytes, Score> = BTreeMap::new();
    match &draft.value {
        None => Ok(&NONE),
        Some(RedisValue::SortedSet(members)) => Ok(members),
        Some(_) => Err(Error::WrongType),
    }
}

fn double(score: Score) -> Reply {
    Reply::Double(score.get())
}

fn zscore(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    _: &mut Budget,
) -> Result<Reply, Error> {
    let score = members_of(draft)?.get(arguments.bytes()?);
    Ok(score.copied().map_or(Reply::Nil, double))
}

fn zmscore(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let (members, names) = (members_of(draft)?, arguments.rest().iter());
    budget.spend_bytes(names.len() * Reply::BYTES)?;
    let scores = names.map(|name| members.get(name).copied().map_or(Reply::Nil, double));
    Ok(Reply::Array(scores.collect()))
}

fn zcard(draft: &mut ValueBuffer, _: Arguments<'_>, _: &mut Budget) -> Result<Reply, Error> {
    Ok(Reply::count(members_of(draft)?.len()))
}

fn zcount(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
) -> Result<Reply, Error> {
    let range = Range::new(by, arguments.bytes()?, arguments.bytes()?)?;
    let found = range.candidates(members_of(draft)?, budget)?;
    Ok(Reply::count(found.count()))
}

fn zrank(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    is_reversed: bool,
) -> Result<Reply, Error> {
    if arguments.rest().len() > 2 {
        return Err(Error::wrong_number(arguments.name()));
    }
    let (name, has_score) = (arguments.bytes()?, arguments.last_option("withscore")?);
    let members = members_of(draft)?;
    let Some(&score) = members.get(name) else {
        return Ok(if has_score {
            Reply::NilArray
        } else {
            Reply::Nil
        });
    };
    draft.spend_on_search(budget)?;
    let is_lower = |(other, of_other): &(&Bytes, &Score)| (**of_other, *other) < (score, name);
    let lower = members.iter().filter(is_lower).count();
    let rank = Reply::count(if is_reversed {
        members.len() - 1 - lower
    } else {
        lower
    });
    Ok(if has_score {
        Reply::Array(vec![rank, double(score)])
    } else {
        rank
    })
}

/// The name of the command says what the options of `ZRANGE` would say.
fn old_zrange(
    draft: &ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
    is_reversed: bool,
) -> Result<Reply, Error> {
    zrange(draft, arguments, budget, Some(by), Some(is_reversed))
}

fn zrange(
    draft: &ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    mut by: Option<RangeKind>,
    mut is_reversed: Option<bool>,
) -> Result<Reply, Error> {
    let (from, to) = (arguments.bytes()?, arguments.bytes()?);
    let (mut has_scores, mut offset, mut count) = (false, 0, -1);
    while let Some(option) = arguments.option() {
        match &option[..] {
            "withscores" => has_scores = true,
            "limit" if arguments.rest().len() >= 2 => {
                (offset, count) = (arguments.integer()?, arguments.integer()?);
            }
            "rev" if is_reversed.is_none() => is_reversed = Some(true),
            "byscore" if by.is_none() => by = Some(RangeKind::Score),
            "bylex" if by.is_none() => by = Some(RangeKind::Name),
            _ => return Err(Error::SYNTAX),
        }
    }
    let (by, is_reversed) = (by.unwrap_or(RangeKind::Rank), is_reversed.unwrap_or(UP));
    if by == RangeKind::Rank && count != -1 {
        return Err(Error::invalid(
            "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == RangeKind::Name && has_scores {
        let why = "syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(Error::invalid(why));
    }
    let (range, offset) = match by {
        RangeKind::Rank => (Range::new(by, from, to)?, 0),
        _ if is_reversed => (Range::new(by, to, from)?, offset),
        _ => (Range::new(by, from, to)?, offset),
    };
    let found = range.select(members_of(draft)?, is_reversed, budget)?;
    // A negative offset skips all members, and a negative count takes all.
    let [offset, count] = [offset, count].map(|one| usize::try_from(one).unwrap_or(usize::MAX));
    let found = found.into_iter().skip(offset).take(count);
    Reply::named(found, has_scores.then_some(double), budget)
}

fn zscan(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    arguments.cursor()?;
    let found = Range::ALL.select(members_of(draft)?, UP, budget)?;
    let text = |score: Score| Reply::bulk(score.to_string());
    scan(arguments, found.into_iter(), Some(text), budget)
}

fn zrandmember(
    draft: &mut ValueBuffer,
    arguments: Arguments<'_>,
    budget: &mut Budget,
) -> Result<Reply, Error> {
    let sample = SampleOptions::new(arguments, "withscores")?;
    sample.reply(members_of(draft)?.iter(), |score| double(*score), budget)
}

/// The options of `ZADD`, with their names.
#[derive(Default)]
struct AddOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    ch: bool,
    incr: bool,
}

/// Whether the arguments of a `ZADD` have `NX`, `XX`, `GT` or `LT`.
pub(crate) fn has_condition(arguments: &[Bytes]) -> bool {
    let is_condition = |one: &Bytes| {
        [b"nx", b"xx", b"gt", b"lt"]
            .iter()
            .any(|name| one.eq_ignore_ascii_case(*name))
    };
    let is_option = |one: &&Bytes| one.iter().all(u8::is_ascii_alphabetic);
    arguments.iter().take_while(is_option).any(is_condition)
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
        let why = if nx && xx {
            "XX and NX options at the same time are not compatible"
        } else if (nx && (gt || lt)) || (gt && lt) {
            "GT, LT, and/or NX options at the same time are not compatible"
        } else if incr && pairs.len() > 1 {
            "INCR option supports a single increment-element pair"
        } else {
            let members = pairs
                .iter()
                .map(|[score, name]| Some((name, Score::parse(score)?)));
            let members: Option<_> = members.collect();
            return Ok((options, members.ok_or(Error::NOT_FLOAT)?));
        };
        Err(Error::invalid(why))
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

/// A score that stays the same is stored again, because the later `ZADD` wins between regions.
fn zadd(draft: &mut ValueBuffer, arguments: Arguments<'_>, incr: bool) -> Result<Reply, Error> {
    let (options, given) = AddOptions::read(arguments, incr)?;
    let present = members_of(draft)?;
    if options.incr {
        draft.check_totals()?;
    }
    let mut scores = BTreeMap::new();
    let (mut added, mut changed, mut bytes) = (0, 0, draft.bytes);
    for &(name, given) in &given {
        let before = scores.get(name).or_else(|| present.get(name)).copied();
        let Some(new) = options.apply(before, given)? else {
            continue;
        };
        if before.is_none() {
            (added, bytes) = (added + 1, bytes + member_bytes(name));
        }
        changed += usize::from(before != Some(new));
        scores.insert(name, new);
    }
    draft.check_growth(present.len() + added, bytes)?;
    draft.bytes = bytes;
    let (mut reply, change) = if options.incr {
        (Reply::Nil, FieldChange::AddedToScore(given[0].1))
    } else if options.ch {
        (Reply::count(changed), FieldChange::Assigned)
    } else {
        (Reply::count(added), FieldChange::Assigned)
    };
    for (name, score) in scores {
        let value = draft.value_or(RedisValue::SortedSet(BTreeMap::new()));
        if let RedisValue::SortedSet(members) = value {
            members.insert(name.clone(), score);
        }
        draft.changes.note(name, change);
        if options.incr {
            reply = double(score);
        }
    }
    Ok(reply)
}

/// Removes members. The reply says how many of them were there.
fn remove(draft: &mut ValueBuffer, names: &[Bytes]) -> Result<Reply, Error> {
    let before = members_of(draft)?.len();
    if let Some(RedisValue::SortedSet(members)) = &mut draft.value {
        for name in names {
            if members.remove(name).is_some() {
                draft.bytes -= member_bytes(name);
                draft.changes.note(name, FieldChange::Removed);
            }
        }
    }
    draft.drop_if_empty();
    Ok(Reply::count(before - draft.items()))
}

fn names_of(members: &[Member<'_>]) -> Vec<Bytes> {
    members.iter().map(|(name, _)| (*name).clone()).collect()
}

fn zremrange(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    by: RangeKind,
) -> Result<Reply, Error> {
    let range = Range::new(by, arguments.bytes()?, arguments.bytes()?)?;
    let names = names_of(&range.select(members_of(draft)?, UP, budget)?);
    remove(draft, &names)
}

fn zpop(
    draft: &mut ValueBuffer,
    mut arguments: Arguments<'_>,
    budget: &mut Budget,
    is_reversed: bool,
) -> Result<Reply, Error> {
    let count = arguments.count_to_pop()?;
    let last = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX) - 1;
    let range = Range::Ranks(IndexRange(0, last));
    let mut found = range.select(members_of(draft)?, is_reversed, budget)?;
    found.truncate(count.unwrap_or(1));
    let names = names_of(&found);
    let reply = match Reply::named(found, Some(double), budget)? {
        Reply::Pairs(pair) if count.is_none() => Reply::Array(pair),
        pairs => pairs,
    };
    remove(draft, &names)?;
    Ok(reply)
}

//! Index, score and lexicographical ranges, as in `LRANGE` and `ZRANGE`.

use std::collections::BTreeMap;
use std::ops::{self, Bound, RangeBounds as _};

use bytes::Bytes;

use crate::numbers::parse_double;
use crate::{Arguments, Budget, Error, Score, number};

/// A member of a sorted set with its score.
pub(super) type Member<'a> = (&'a Bytes, Score);

/// An inclusive index range. Negative indexes count from the end.
#[derive(Clone, Copy)]
pub(super) struct IndexRange(pub(super) i64, pub(super) i64);

impl IndexRange {
    pub(super) fn take(arguments: &mut Arguments<'_>) -> Result<IndexRange, Error> {
        Ok(IndexRange(arguments.integer()?, arguments.integer()?))
    }

    /// Resolves the range for a collection of `len` items, clamping it to valid indexes.
    pub(super) fn resolve(self, len: usize) -> ops::Range<usize> {
        let len = len as i64;
        let absolute = |index: i64| if index < 0 { index + len } else { index };
        let start = absolute(self.0).clamp(0, len);
        let end = absolute(self.1).saturating_add(1).clamp(start, len);
        start as usize..end as usize
    }
}

/// How range bounds are interpreted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeKind {
    Rank,
    Score,
    Name,
}

/// A lexicographical bound. `-` sorts before all names, and `+` after them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LexBound<'a> {
    First,
    Is(&'a [u8]),
    Last,
}

/// A range of the members of a sorted set.
#[derive(Clone, Copy)]
pub(super) enum Range<'a> {
    Ranks(IndexRange),
    Scores(Bound<Score>, Bound<Score>),
    Names(Bound<LexBound<'a>>, Bound<LexBound<'a>>),
}

fn parse_score_bound(raw: &[u8]) -> Result<Bound<Score>, Error> {
    let score = |raw: &[u8]| {
        // Redis treats an empty bound as 0.
        let number = if raw.is_empty() {
            Some(0.0)
        } else {
            parse_double(raw)
        };
        let score = number.and_then(Score::new);
        score.ok_or(Error::invalid("min or max is not a float"))
    };
    match raw {
        [b'(', rest @ ..] => score(rest).map(Bound::Excluded),
        _ => score(raw).map(Bound::Included),
    }
}

fn parse_lex_bound(text: &[u8]) -> Result<Bound<LexBound<'_>>, Error> {
    match text {
        b"-" => Ok(Bound::Excluded(LexBound::First)),
        b"+" => Ok(Bound::Excluded(LexBound::Last)),
        [b'(', name @ ..] => Ok(Bound::Excluded(LexBound::Is(name))),
        [b'[', name @ ..] => Ok(Bound::Included(LexBound::Is(name))),
        _ => Err(Error::invalid("min or max not valid string range item")),
    }
}

/// Uses quickselect to drop members whose scores rank after the first `count`, preserving the order
/// of the rest. `count` must be less than the number of members.
fn keep_first_ranks(members: &mut Vec<Member<'_>>, count: usize, is_reversed: bool) {
    let order = |a: &Score, b: &Score| if is_reversed { b.cmp(a) } else { a.cmp(b) };
    let mut scores: Vec<_> = members.iter().map(|(_, score)| *score).collect();
    let (_, cutoff, _) = scores.select_nth_unstable_by(count, order);
    members.retain(|(_, score)| order(score, cutoff).is_le());
}

impl<'a> Range<'a> {
    pub(super) const ALL: Range<'static> = Range::Ranks(IndexRange(0, -1));

    pub(super) fn new(by: RangeKind, min: &'a [u8], max: &'a [u8]) -> Result<Self, Error> {
        let index = |text| number(text).ok_or(Error::NOT_INTEGER);
        Ok(match by {
            RangeKind::Rank => Range::Ranks(IndexRange(index(min)?, index(max)?)),
            RangeKind::Score => Range::Scores(parse_score_bound(min)?, parse_score_bound(max)?),
            RangeKind::Name => Range::Names(parse_lex_bound(min)?, parse_lex_bound(max)?),
        })
    }

    /// Returns the members within the bounds, ordered by name. A rank range returns all members.
    pub(super) fn candidates<'m>(
        self,
        members: &'m BTreeMap<Bytes, Score>,
        budget: &mut Budget,
    ) -> Result<impl Iterator<Item = Member<'m>>, Error> {
        budget.spend_steps(members.len() * Budget::STEPS_PER_VISIT)?;
        if let Range::Names(..) = self {
            let bytes: usize = members.keys().map(Bytes::len).sum();
            budget.spend_steps(bytes / Budget::BYTES_PER_STEP)?;
        }
        let members = members.iter().map(|(name, score)| (name, *score));
        Ok(members.filter(move |(name, score)| match self {
            Range::Ranks(_) => true,
            Range::Scores(min, max) => (min, max).contains(score),
            Range::Names(min, max) => (min, max).contains(&LexBound::Is(name)),
        }))
    }

    /// Returns the members in the range, ordered by score and then by name.
    pub(super) fn select<'m>(
        self,
        members: &'m BTreeMap<Bytes, Score>,
        is_reversed: bool,
        budget: &mut Budget,
    ) -> Result<Vec<Member<'m>>, Error> {
        let mut found: Vec<_> = self.candidates(members, budget)?.collect();
        let len = found.len();
        budget.spend_steps(len * len.max(1).ilog2() as usize)?;
        let ranks = match self {
            Range::Ranks(indexes) => indexes.resolve(len),
            Range::Scores(..) | Range::Names(..) => 0..len,
        };
        if ranks.end < len / 2 {
            keep_first_ranks(&mut found, ranks.end, is_reversed);
        }
        // The sort is stable, so it need not compare names.
        found.sort_by_key(|(_, score)| *score);
        if is_reversed {
            found.reverse();
        }
        found.truncate(ranks.end);
        found.drain(..ranks.start);
        Ok(found)
    }
}

//! A cell: a last-writer-wins register, plus counter shards for the increments since its last
//! write. It holds a string, a field of a hash, or the score of a member of a sorted set.

use bytes::Bytes;
use quorate_causal::{Dot, Sibling};
use quorate_redis::{Decimal, Score};

use super::item::{IncrementTotal, IncrementValue, score_in};
use crate::base::timestamp::Timestamp;
use crate::base::totals::{TotalVersion, TotalVersions};

#[derive(Default)]
pub(super) struct Cell<'a> {
    pub(super) assigned: Option<Assignment<'a>>,
    totals: TotalVersions<StoredTotal<'a>>,
}

#[derive(Clone, Copy)]
pub(super) struct Assignment<'a> {
    pub(super) timestamp: Timestamp,
    pub(super) sibling: &'a Sibling,
    /// `None` if a field was removed.
    pub(super) text: Option<&'a [u8]>,
}

#[derive(Clone, Copy)]
pub(super) struct StoredTotal<'a> {
    pub(super) sibling: &'a Sibling,
    pub(super) epoch: u64,
    pub(super) added: IncrementTotal<'a>,
}

/// A number that identifies a set of dots, whatever their order.
pub(super) fn fingerprint(dots: impl Iterator<Item = Dot>) -> u64 {
    // The last step of SplitMix64 (Steele, Lea and Flood, 2014) makes sums of counters differ.
    let mix = |x: u64| {
        let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    let actor = |dot: Dot| (dot.actor.0 >> 64) as u64 ^ dot.actor.0 as u64;
    let mixed = dots.map(|dot| mix(actor(dot) ^ mix(dot.counter)));
    mixed.fold(0, u64::wrapping_add)
}

impl<'a> Cell<'a> {
    /// Notes a text, unless a later one is known. A removal has deleted the texts that it has seen,
    /// so it loses against every text that is left.
    pub(super) fn assign(&mut self, new: Assignment<'a>) {
        let order =
            |one: &Assignment<'_>| (one.text.is_some(), one.timestamp, one.sibling.range.dot);
        if self.assigned.is_none_or(|old| order(&old) < order(&new)) {
            self.assigned = Some(new);
        }
    }

    /// Notes a version of a total, unless a later one is known.
    pub(super) fn add(&mut self, sum: StoredTotal<'a>) {
        let dot = sum.sibling.range.dot;
        let (counter, through) = (sum.added.began, dot.counter);
        let began = Dot { counter, ..dot };
        self.totals.note(began, TotalVersion { through, sum });
    }

    /// The increments to the latest string, in actor order.
    pub(super) fn totals(&self) -> impl DoubleEndedIterator<Item = StoredTotal<'a>> {
        let timestamp = self.assigned_at();
        let sums = self.totals.iter().map(|(_, latest)| latest.sum);
        sums.filter(move |one| one.added.base >= timestamp)
    }

    fn assigned_at(&self) -> Timestamp {
        self.assigned
            .map_or(Timestamp::default(), |one| one.timestamp)
    }

    /// Whether the assignment with this dot is the latest one.
    pub(super) fn has_assignment(&self, dot: Dot) -> bool {
        self.assigned
            .is_some_and(|one| one.sibling.range.dot == dot)
    }

    /// Whether the total with this dot is among [`Cell::totals`], in logarithmic time.
    pub(super) fn has_total(&self, dot: Dot, total: &IncrementTotal<'_>) -> bool {
        let began = Dot {
            counter: total.began,
            ..dot
        };
        let latest = self.totals.get(began);
        total.base >= self.assigned_at() && latest.is_some_and(|one| one.through == dot.counter)
    }

    /// The dots of the items that make up what clients see.
    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        let text = self.assigned.filter(|one| one.text.is_some());
        let text = text.into_iter().map(|one| one.sibling);
        let siblings = text.chain(self.totals().map(|one| one.sibling));
        siblings.map(|sibling| sibling.range.dot)
    }

    pub(super) fn has_text(&self) -> bool {
        self.dots().next().is_some()
    }

    /// The client-visible value of a string or field.
    pub(super) fn text(&self) -> Option<Bytes> {
        let text = self.assigned.and_then(|assigned| {
            let bytes = assigned.text?;
            Some(assigned.sibling.payload.slice_ref(bytes))
        });
        let sums = self.totals().filter_map(|one| match one.added.amount {
            IncrementValue::Decimal(sum) => Some(sum),
            IncrementValue::Score { .. } => None,
        });
        let Some(sum) = sums.reduce(Decimal::plus) else {
            return text;
        };
        match text.as_deref().map_or(Ok(Decimal(0)), Decimal::parse) {
            Ok(start) => Some(start.plus(sum).to_string().into()),
            // Something else than a number was stored at the same time.
            Err(_) => text,
        }
    }

    /// The client-visible score of a member: the reply to the last increment, unless there were
    /// concurrent ones. In that case totals are added in actor order, so all replicas round alike.
    pub(super) fn score(&self) -> Option<Score> {
        let mut score = self.assigned.and_then(|one| score_in(one.text?));
        let mut all = None;
        for one in self.totals() {
            if let IncrementValue::Score { sum, result, seen } = one.added.amount {
                if seen == *all.get_or_insert_with(|| fingerprint(self.dots())) {
                    return Some(result);
                }
                score = Some(score.unwrap_or_default().plus(sum));
            }
        }
        score
    }
}

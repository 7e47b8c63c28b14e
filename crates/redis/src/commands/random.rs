//! Seeded random sampling, as for `SPOP`. The choice depends only on the seed and on the value.

use bytes::Bytes;

use crate::{Arguments, Budget, Error, Reply};

/// Samples up to `count` distinct items. If `count` is negative, samples that many with
/// replacement.
pub(super) fn sample_items<T: Copy>(
    parts: impl ExactSizeIterator<Item = T>,
    count: i64,
    mut seed: u64,
    budget: &mut Budget,
) -> Result<Vec<T>, Error> {
    // The generator is SplitMix64 (Steele et al., 2014).
    let mut random_below = |end: usize| {
        seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    };
    let len = parts.len();
    let sample_size = count.unsigned_abs() as usize;
    let repeats = count < 0 && len > 0;
    let sample_size = if repeats {
        sample_size
    } else {
        sample_size.min(len)
    };
    budget.spend_steps(len * Budget::STEPS_PER_VISIT)?;
    budget.spend_steps(sample_size.saturating_mul(Budget::STEPS_PER_ITEM))?;
    let mut parts: Vec<T> = parts.collect();
    if repeats {
        return Ok((0..sample_size).map(|_| parts[random_below(len)]).collect());
    }
    for index in 0..sample_size {
        parts.swap(index, index + random_below(len - index));
    }
    parts.truncate(sample_size);
    Ok(parts)
}

/// The arguments of `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`.
pub(super) struct SampleOptions {
    count: Option<i64>,
    has_values: bool,
    seed: u64,
}

impl SampleOptions {
    /// Parses the arguments. `option` is the name of the flag that also requests values or scores.
    pub(super) fn new(mut arguments: Arguments<'_>, option: &str) -> Result<SampleOptions, Error> {
        let count = arguments.optional(Arguments::signed_count)?;
        let has_values = arguments.take_trailing_flag(option)?;
        if has_values && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
            return Err(Error::invalid("value is out of range"));
        }
        Ok(SampleOptions {
            count,
            has_values,
            seed: arguments.seed(),
        })
    }

    /// Samples the entries and builds the reply. `reply_of` converts an entry's value or score.
    pub(super) fn reply<'a, V: Copy>(
        &self,
        parts: impl ExactSizeIterator<Item = (&'a Bytes, V)>,
        reply_of: impl Fn(V) -> Reply,
        budget: &mut Budget,
    ) -> Result<Reply, Error> {
        let chosen = sample_items(parts, self.count.unwrap_or(1), self.seed, budget)?;
        match self.count {
            None => Reply::part(chosen.first().map(|(name, _)| *name), budget),
            Some(_) => Reply::from_entries(chosen, self.has_values.then_some(reply_of), budget),
        }
    }
}

//! A bounded cache of the last write id (dot) of each key, with random replacement.

use std::collections::BTreeMap;

use crate::{Dot, DotRange};

/// The last counter that each actor of a node has used for each key. The next dot of a cached key
/// gets a [range](DotRange) that begins after this counter, so that their tombstones coalesce.
///
/// A miss is safe. It costs the key one more tombstone interval until its next purge. A stale
/// entry is not safe, so pass the last dot of every write to [`insert`](Self::insert) or
/// [`update`](Self::update).
///
/// Eviction is random, because LRU would always miss if clients cycle through more keys than the
/// cache holds.
///
/// A range must not come from the stored record instead. A vnode that has silently lost a record
/// may get older tombstones back, and so forget its last dot. Its next range would cover that dot,
/// and the next overwrite would delete a value that other replicas still have.
///
/// ```
/// use quorate_causal::{Actor, Dot, DotCache};
///
/// let dot = |counter| Dot { actor: Actor(7), counter };
/// let mut cache = DotCache::new(1 << 20);
/// cache.insert(b"cart", dot(3));
/// assert_eq!(cache.range(b"cart", dot(90)).after, 3);
/// assert_eq!(cache.range(b"other", dot(91)).after, 90);
/// ```
#[derive(Clone, Debug)]
pub struct DotCache {
    counters: BTreeMap<Hash, u64>,
    entries_max: usize,
}

/// 96 bits of the BLAKE3 hash of an actor and a key. With a billion cache entries, the probability
/// that a lookup hits a colliding entry is below 10⁻¹⁹.
type Hash = [u32; 3];

impl DotCache {
    /// The memory usage per entry: 20 bytes in a B-tree whose nodes are over half full.
    pub const ENTRY_BYTES: usize = 40;

    /// An empty cache that grows to at most about `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        DotCache {
            counters: BTreeMap::new(),
            entries_max: bytes_max / Self::ENTRY_BYTES,
        }
    }

    /// Returns the range for a new dot on `key`.
    #[must_use]
    pub fn range(&self, key: &[u8], dot: Dot) -> DotRange {
        match self.counters.get(&hash(key, dot)) {
            Some(&after) if after < dot.counter => DotRange { dot, after },
            _ => DotRange::single(dot),
        }
    }

    /// Sets the last dot of a key. If the cache is full, this evicts a random key.
    pub fn insert(&mut self, key: &[u8], dot: Dot) {
        let hash = hash(key, dot);
        self.counters.insert(hash, dot.counter);
        if self.counters.len() > self.entries_max {
            // Evict the next entry in hash order, which is effectively a random key.
            match self.counters.range(hash..).nth(1) {
                Some((&victim, _)) => self.counters.remove_entry(&victim),
                None => self.counters.pop_first(),
            };
        }
    }

    /// Sets the last dot of a key only if the key is cached.
    pub fn update(&mut self, key: &[u8], dot: Dot) {
        if !self.counters.is_empty()
            && let Some(counter) = self.counters.get_mut(&hash(key, dot))
        {
            *counter = dot.counter;
        }
    }
}

fn hash(key: &[u8], dot: Dot) -> Hash {
    let mut hasher = blake3::Hasher::new();
    let hash = hasher
        .update(&dot.actor.0.to_le_bytes())
        .update(key)
        .finalize();
    let (words, _) = hash.as_bytes().as_chunks();
    std::array::from_fn(|i| u32::from_le_bytes(words[i]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Actor;

    /// Writes `keys` keys round-robin for 20 rounds. Returns the cache hits of the last round.
    fn count_hits(cache: &mut DotCache, actor: u128, keys: u64) -> u64 {
        let mut hits = 0;
        for counter in 1..=20 * keys {
            let actor = Actor(actor);
            let key = (counter % keys).to_le_bytes();
            let range = cache.range(&key, Dot { actor, counter });
            assert!(
                range.after + keys >= counter,
                "the range covers the previous dot"
            );
            hits += u64::from(counter > 19 * keys && range.after + keys == counter);
            cache.insert(&key, range.dot);
        }
        hits
    }

    #[test]
    fn the_cache_is_bounded_and_follows_the_active_keys() {
        let mut cache = DotCache::new(1_000 * DotCache::ENTRY_BYTES);
        assert_eq!(count_hits(&mut cache, 1, 1_000), 1_000);
        assert!(count_hits(&mut cache, 2, 1_200) > 600);
        assert_eq!(count_hits(&mut cache, 3, 500), 500);
        assert_eq!(cache.counters.len(), 1_000);
    }
}

//! Merkle trees (Merkle, 1987) for anti-entropy, as in section 4.7 of the Dynamo paper. Two
//! replicas compare them to find the keys that differ without sending each other everything.
//!
//! Every key has a *position*, 64 bits of a hash. The position and the digest of the key's live
//! values give its *leaf*, 128 bits of another hash. The sum of a range of positions is the sum of
//! its leaves. So when one key changes, every sum over it can be updated without looking at the
//! other keys.
//!
//! Two replicas compare the sum of everything, then the sums of the 256 parts of each range that
//! differs, and so on until a range holds few keys. Then they send each other these keys.
//!
//! ```
//! use quorate_merkle::{Range, Tree, leaf, position};
//!
//! let (mut mine, mut theirs) = (Tree::new(), Tree::new());
//! for key in [&b"milk"[..], b"eggs", b"flour"] {
//!     let at = position(&[7; 16], key);
//!     mine.add(at, leaf(at, &[1; 16]));
//!     theirs.add(at, leaf(at, &[1; 16]));
//! }
//! assert_eq!(mine.root(), theirs.root());
//! let at = position(&[7; 16], b"milk");
//! theirs.remove(at, leaf(at, &[1; 16])); // they have lost it
//! theirs.add(at, leaf(at, &[2; 16])); // and got another value
//! assert_ne!(mine.root(), theirs.root());
//! let differing = Range::ALL.differing(&mine.children(), &theirs.children());
//! assert_eq!(differing.len(), 1);
//! assert!(differing[0].contains(at));
//! ```
//!
//! Unlike in Merkle's tree, an inner node is not the hash of its children but their sum modulo
//! 2^128. Equal sums prove equal keys just as well, unless an attacker chooses leaves whose sums
//! collide. Keys and dots are hashed by blake3, and an attacker who can write to a replica directly
//! could do greater harm than that.
//!
//! The crate is pure: no clock, no randomness, no input or output.

mod tree;

pub use tree::Tree;

/// The position of a key in a partition's order of hashes.
///
/// `bucket` identifies the generation of the bucket.
#[must_use]
pub fn position(bucket: &[u8; 16], key: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(bucket);
    hasher.update(key);
    let first = hasher.finalize();
    u64::from_be_bytes(*first.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// The leaf of the key at this position, if its live values have this digest.
#[must_use]
pub fn leaf(position: u64, digest: &[u8; 16]) -> HashSum {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&position.to_be_bytes());
    bytes[8..].copy_from_slice(digest);
    let hash = blake3::hash(&bytes);
    HashSum(u128::from_be_bytes(
        *hash.as_bytes().first_chunk().expect("a hash has 32 bytes"),
    ))
}

/// The sum of some leaves, modulo 2^128. The sum of no leaves is zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct HashSum(pub u128);

impl HashSum {
    /// Adds another sum.
    #[must_use]
    pub fn plus(self, other: HashSum) -> HashSum {
        HashSum(self.0.wrapping_add(other.0))
    }

    /// Subtracts another sum that is part of this one.
    #[must_use]
    pub fn minus(self, other: HashSum) -> HashSum {
        HashSum(self.0.wrapping_sub(other.0))
    }
}

/// All positions that share a prefix of 0 to 8 whole bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Range {
    /// The lowest position.
    first: u64,
    /// Number of bytes that all positions share.
    depth: u8,
}

/// The greatest depth of a range: it then has a single position.
const DEPTH_MAX: u8 = 8;

impl Range {
    /// Every position.
    pub const ALL: Range = Range { first: 0, depth: 0 };

    /// The positions that share the first `depth` bytes of `first`. `None` if `depth` is above 8,
    /// or if a later byte of `first` is not zero.
    #[must_use]
    pub fn new(first: u64, depth: u8) -> Option<Range> {
        let range = Range { first, depth };
        (depth <= DEPTH_MAX && first & range.span() == 0).then_some(range)
    }

    /// The lowest position.
    #[must_use]
    pub fn first(self) -> u64 {
        self.first
    }

    /// The highest position.
    #[must_use]
    pub fn last(self) -> u64 {
        self.first | self.span()
    }

    /// Number of bytes that all its positions share.
    #[must_use]
    pub fn depth(self) -> u8 {
        self.depth
    }

    /// The distance from the first position to the last.
    fn span(self) -> u64 {
        match self.depth {
            0 => u64::MAX,
            8.. => 0,
            depth => u64::MAX >> (8 * depth),
        }
    }

    /// Whether the range contains a position.
    #[must_use]
    pub fn contains(self, position: u64) -> bool {
        (self.first..=self.last()).contains(&position)
    }

    /// Which of the range's 256 parts contains a position. The position must be in the range.
    ///
    /// # Panics
    /// If the range is a single position.
    #[must_use]
    pub fn part(self, position: u64) -> u8 {
        assert!(
            self.depth < DEPTH_MAX,
            "cannot split a single-position range"
        );
        (position >> (56 - 8 * self.depth)) as u8
    }

    /// One of the range's 256 parts.
    ///
    /// # Panics
    /// If the range is a single position.
    #[must_use]
    pub fn child(self, part: u8) -> Range {
        assert!(
            self.depth < DEPTH_MAX,
            "cannot split a single-position range"
        );
        Range {
            first: self.first | u64::from(part) << (56 - 8 * self.depth),
            depth: self.depth + 1,
        }
    }

    /// The parts whose sums differ, in ascending order. A part that is not listed has the sum zero.
    ///
    /// # Panics
    /// If the range is a single position.
    #[must_use]
    pub fn differing(self, mine: &[(u8, HashSum)], theirs: &[(u8, HashSum)]) -> Vec<Range> {
        let mut all = [(HashSum::default(), HashSum::default()); 256];
        for (part, sum) in mine {
            all[usize::from(*part)].0 = *sum;
        }
        for (part, sum) in theirs {
            all[usize::from(*part)].1 = *sum;
        }
        let differ = (0..=255u8).filter(|part| {
            let (mine, theirs) = all[usize::from(*part)];
            mine != theirs
        });
        differ.map(|part| self.child(part)).collect()
    }
}

/// Computes the sums of a range's parts from its keys, one key at a time.
#[derive(Clone, Debug)]
pub struct RangeHasher {
    range: Range,
    parts: Vec<(u8, HashSum)>,
}

impl RangeHasher {
    /// Starts with no keys. The range must have more than one position.
    #[must_use]
    pub fn new(range: Range) -> RangeHasher {
        RangeHasher {
            range,
            parts: Vec::new(),
        }
    }

    /// Adds the next key. Keys must come in ascending order of positions.
    pub fn add(&mut self, position: u64, leaf: HashSum) {
        let part = self.range.part(position);
        match self.parts.last_mut() {
            Some((last, sum)) if *last == part => *sum = sum.plus(leaf),
            _ => self.parts.push((part, leaf)),
        }
    }

    /// The sums of the parts that have keys, in ascending order.
    #[must_use]
    pub fn finish(self) -> Vec<(u8, HashSum)> {
        self.parts
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_child_range_is_one_part_of_its_parent() {
        assert_eq!(Range::ALL.last(), u64::MAX);
        let part = Range::ALL.child(0xab).child(0xcd);
        assert_eq!((part.first(), part.depth()), (0xabcd << 48, 2));
        assert_eq!(part.last(), 0xabcd_ffff_ffff_ffff);
        assert_eq!(Range::new(part.first(), 2), Some(part));
        assert_eq!(Range::new(1, 2), None);
        assert_eq!(Range::new(0, 9), None);
        let mut single = part;
        for _ in 0..6 {
            single = single.child(1);
        }
        assert_eq!(single.first(), single.last());
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// Descending into the parts that differ finds exactly the keys that differ, for any two
        /// sets.
        #[test]
        fn comparing_hashes_finds_exactly_the_different_keys(
            shared in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..50),
            mine in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..5),
            theirs in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..5),
        ) {
            let with = |own: &std::collections::BTreeMap<u64, u8>| {
                let mut all = shared.clone();
                all.extend(own.iter().map(|(k, v)| (*k, *v)));
                all
            };
            let (mine, theirs) = (with(&mine), with(&theirs));
            let sums = |of: &std::collections::BTreeMap<u64, u8>, range: Range| {
                let mut adder = RangeHasher::new(range);
                for (at, digest) in of.range(range.first()..=range.last()) {
                    adder.add(*at, leaf(*at, &[*digest; 16]));
                }
                adder.finish()
            };
            let mut found = Vec::new();
            let mut open = vec![Range::ALL];
            while let Some(range) = open.pop() {
                if range.first() == range.last() {
                    found.push(range.first());
                } else {
                    open.extend(range.differing(&sums(&mine, range), &sums(&theirs, range)));
                }
            }
            found.sort_unstable();
            let keys = mine.keys().chain(theirs.keys());
            let mut expected: Vec<u64> =
                keys.filter(|k| mine.get(k) != theirs.get(k)).copied().collect();
            expected.sort_unstable();
            expected.dedup();
            prop_assert_eq!(found, expected);
            let mut tree = Tree::new();
            for (at, digest) in &mine {
                tree.add(*at, leaf(*at, &[*digest; 16]));
            }
            prop_assert_eq!(tree.children(), sums(&mine, Range::ALL));
            prop_assert_eq!(tree.count(), mine.len() as u64);
            for (at, digest) in &mine {
                tree.remove(*at, leaf(*at, &[*digest; 16]));
            }
            prop_assert_eq!(tree, Tree::new());
        }
    }
}

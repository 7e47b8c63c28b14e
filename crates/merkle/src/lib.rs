//! Merkle trees (Merkle, 1987) for anti-entropy, as in section 4.7 of the Dynamo paper. Two
//! replicas compare their trees to find divergent keys without transferring all their data.
//!
//! Every key has a *position*, a 64-bit hash. Its *leaf* is a 128-bit hash of the position and the
//! digest of the key's live values. The sum of a range of positions is the sum of its leaves, so a
//! change to one key updates every enclosing sum without reading the other keys.
//!
//! Two replicas compare their root sums, then the sums of the 256 parts of each range that differs,
//! and recurse until a range holds few keys. They then exchange those keys.
//!
//! ```
//! use quorate_merkle::{Range, Tree, leaf, position};
//!
//! let mut local = Tree::new();
//! let mut remote = Tree::new();
//! for key in [&b"milk"[..], b"eggs", b"flour"] {
//!     let pos = position(&[7; 16], key);
//!     local.add(pos, leaf(pos, &[1; 16]));
//!     remote.add(pos, leaf(pos, &[1; 16]));
//! }
//! assert_eq!(local.root(), remote.root());
//!
//! // Overwrite one key on the remote replica.
//! let pos = position(&[7; 16], b"milk");
//! remote.remove(pos, leaf(pos, &[1; 16]));
//! remote.add(pos, leaf(pos, &[2; 16]));
//! assert_ne!(local.root(), remote.root());
//! let differing = Range::ALL.differing(&local.children(), &remote.children());
//! assert_eq!(differing.len(), 1);
//! assert!(differing[0].contains(pos));
//! ```
//!
//! Unlike in Merkle's tree, an inner node is not the hash of its children but their sum modulo
//! 2^128. Equal sums imply equal keys, unless an attacker chooses leaves whose sums collide. Keys
//! and dots are hashed with BLAKE3, and an attacker with direct write access to a replica could do
//! greater harm anyway.
//!
//! The crate is pure: it uses no clock, randomness or I/O.

mod tree;

pub use tree::Tree;

/// Returns a key's position in its partition's hash order.
///
/// `bucket` identifies the generation of the bucket.
#[must_use]
pub fn position(bucket: &[u8; 16], key: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(bucket);
    hasher.update(key);
    let hash = hasher.finalize();
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// Returns the leaf hash for a key's position and the digest of its live values.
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

/// A sum of leaf hashes, modulo 2^128. The empty sum is zero.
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

/// A range of key hashes (positions) that share a prefix of 0 to 8 whole bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Range {
    /// The lowest position.
    first: u64,
    /// The length of the shared prefix, in bytes.
    depth: u8,
}

/// The maximum depth, at which a range contains a single position.
const DEPTH_MAX: u8 = 8;

impl Range {
    /// The range of all positions.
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

    /// The length of the shared prefix, in bytes.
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

    /// Returns the index of the child range that contains `position`, which must be in this range.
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

    /// Returns the child range with this index. A range splits into 256 equal parts.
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

    /// Returns the child ranges whose sums differ, in ascending order. An unlisted part has a sum
    /// of zero.
    ///
    /// # Panics
    /// If the range is a single position.
    #[must_use]
    pub fn differing(self, local: &[(u8, HashSum)], remote: &[(u8, HashSum)]) -> Vec<Range> {
        let mut local_sums = [HashSum::default(); 256];
        for (part, sum) in local {
            local_sums[usize::from(*part)] = *sum;
        }
        let mut remote_sums = [HashSum::default(); 256];
        for (part, sum) in remote {
            remote_sums[usize::from(*part)] = *sum;
        }
        (0..=255u8)
            .filter(|&part| local_sums[usize::from(part)] != remote_sums[usize::from(part)])
            .map(|part| self.child(part))
            .collect()
    }
}

/// Computes the hash sums of a range's 256 child ranges from its keys, one key at a time.
#[derive(Clone, Debug)]
pub struct RangeHasher {
    range: Range,
    parts: Vec<(u8, HashSum)>,
}

impl RangeHasher {
    /// Creates an empty hasher. The range must contain more than one position.
    #[must_use]
    pub fn new(range: Range) -> RangeHasher {
        RangeHasher {
            range,
            parts: Vec::new(),
        }
    }

    /// Adds a key's leaf. Keys must be added in ascending position order.
    pub fn add(&mut self, position: u64, leaf: HashSum) {
        let part = self.range.part(position);
        match self.parts.last_mut() {
            Some((last, sum)) if *last == part => *sum = sum.plus(leaf),
            _ => self.parts.push((part, leaf)),
        }
    }

    /// Returns the index and hash sum of each non-empty child range, in ascending order.
    #[must_use]
    pub fn finish(self) -> Vec<(u8, HashSum)> {
        self.parts
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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

    /// Hashes the keys in `range`. `digests` maps each key's position to its digest byte.
    fn child_sums(digests: &BTreeMap<u64, u8>, range: Range) -> Vec<(u8, HashSum)> {
        let mut hasher = RangeHasher::new(range);
        for (pos, digest) in digests.range(range.first()..=range.last()) {
            hasher.add(*pos, leaf(*pos, &[*digest; 16]));
        }
        hasher.finish()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// For any two key sets, recursing into the differing ranges finds exactly the divergent
        /// keys.
        #[test]
        fn comparing_hashes_finds_exactly_the_different_keys(
            shared in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..50),
            local_only in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..5),
            remote_only in prop::collection::btree_map(any::<u64>(), any::<u8>(), 0..5),
        ) {
            let mut local = shared.clone();
            local.extend(local_only);
            let mut remote = shared;
            remote.extend(remote_only);

            let mut found = Vec::new();
            let mut pending = vec![Range::ALL];
            while let Some(range) = pending.pop() {
                if range.first() == range.last() {
                    found.push(range.first());
                } else {
                    let local_sums = child_sums(&local, range);
                    let remote_sums = child_sums(&remote, range);
                    pending.extend(range.differing(&local_sums, &remote_sums));
                }
            }
            found.sort_unstable();
            let mut expected: Vec<u64> = local
                .keys()
                .chain(remote.keys())
                .filter(|key| local.get(key) != remote.get(key))
                .copied()
                .collect();
            expected.sort_unstable();
            expected.dedup();
            prop_assert_eq!(found, expected);

            let mut tree = Tree::new();
            for (pos, digest) in &local {
                tree.add(*pos, leaf(*pos, &[*digest; 16]));
            }
            prop_assert_eq!(tree.children(), child_sums(&local, Range::ALL));
            prop_assert_eq!(tree.count(), local.len() as u64);
            for (pos, digest) in &local {
                tree.remove(*pos, leaf(*pos, &[*digest; 16]));
            }
            prop_assert_eq!(tree, Tree::new());
        }
    }
}

//! The upper levels of a Merkle tree, in memory. Each inner node is the sum of its leaf hashes.

use crate::{HashSum, Range};

/// The cached upper levels of a Merkle tree: the hash sum and key count of each of the root's 256
/// child ranges (*parts*). A part with many keys may be *detailed*, which means that it also caches
/// the sums of its own 256 children. Deeper sums are computed from the keys on demand, so a tree
/// takes 8 KiB plus 4 KiB per detailed part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tree {
    parts: Vec<ChildHashes>,
    /// Whether each child of the root starts caching second-level sums when it gets its first key.
    adds_details: bool,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct ChildHashes {
    sum: HashSum,
    count: u32,
    details: Option<Box<[HashSum; 256]>>,
}

impl Default for Tree {
    fn default() -> Self {
        Tree::new()
    }
}

impl Tree {
    /// Creates an empty tree that caches only first-level sums.
    #[must_use]
    pub fn new() -> Tree {
        Tree {
            parts: vec![ChildHashes::default(); 256],
            adds_details: false,
        }
    }

    /// Creates an empty tree that also caches all second-level sums, until [`Tree::drop_details`].
    #[must_use]
    pub fn detailed() -> Tree {
        Tree {
            adds_details: true,
            ..Tree::new()
        }
    }

    /// Discards the second-level sums of the root's children that have fewer than `keys_min` keys.
    pub fn drop_details(&mut self, keys_min: usize) {
        self.adds_details = false;
        for part in &mut self.parts {
            if (part.count as usize) < keys_min {
                part.details = None;
            }
        }
    }

    /// Returns the largest key count among the root's children that have no second-level sums.
    #[must_use]
    pub fn most_keys_without_details(&self) -> usize {
        self.parts
            .iter()
            .filter(|part| part.details.is_none())
            .map(|part| part.count as usize)
            .max()
            .unwrap_or(0)
    }

    /// Adds the leaf of a key.
    pub fn add(&mut self, position: u64, leaf: HashSum) {
        let part = &mut self.parts[usize::from(Range::ALL.part(position))];
        if self.adds_details && *part == ChildHashes::default() {
            part.details = Some(Box::new([HashSum::default(); 256]));
        }
        part.count = part.count.saturating_add(1);
        part.update_sums(position, |sum| sum.plus(leaf));
    }

    /// Removes the leaf of a key.
    pub fn remove(&mut self, position: u64, leaf: HashSum) {
        let part = &mut self.parts[usize::from(Range::ALL.part(position))];
        part.count = part.count.saturating_sub(1);
        part.update_sums(position, |sum| sum.minus(leaf));
    }

    /// Returns the root hash, which is the sum of all leaves.
    #[must_use]
    pub fn root(&self) -> HashSum {
        self.parts
            .iter()
            .map(|part| part.sum)
            .fold(HashSum::default(), HashSum::plus)
    }

    /// The number of keys.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.parts.iter().map(|part| u64::from(part.count)).sum()
    }

    /// Whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(|part| part.count == 0)
    }

    /// Returns the index and hash sum of each non-empty child of the root, in ascending order.
    #[must_use]
    pub fn children(&self) -> Vec<(u8, HashSum)> {
        non_empty_parts(self.parts.iter().map(|part| part.sum))
    }

    /// Returns a range's key count and the hash sums of its non-empty child ranges, or `None` if
    /// they are not cached.
    #[must_use]
    pub fn cached_range_hashes(&self, range: Range) -> Option<(u64, Vec<(u8, HashSum)>)> {
        let part = &self.parts[usize::from(Range::ALL.part(range.first()))];
        match (range.depth(), &part.details) {
            (0, _) => Some((self.count(), self.children())),
            (1, Some(sums)) => Some((u64::from(part.count), non_empty_parts(sums.iter().copied()))),
            _ => None,
        }
    }

    /// Encodes each non-empty child of the root as its index, key count, hash sum, a flag for
    /// second-level sums, and those sums. All numbers are big-endian.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let parts = (0..=255u8).zip(&self.parts);
        for (number, part) in parts.filter(|(_, part)| **part != ChildHashes::default()) {
            out.push(number);
            out.extend(part.count.to_be_bytes());
            out.extend(part.sum.0.to_be_bytes());
            out.push(u8::from(part.details.is_some()));
            let details = part.details.iter().flat_map(|sums| sums.iter());
            out.extend(details.flat_map(|sum| sum.0.to_be_bytes()));
        }
        out
    }

    /// Decodes a tree. `None` if the bytes are truncated.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Tree> {
        let mut tree = Tree::new();
        while let Some([number]) = take(&mut bytes) {
            let part = &mut tree.parts[usize::from(number)];
            part.count = u32::from_be_bytes(take(&mut bytes)?);
            part.sum = HashSum(u128::from_be_bytes(take(&mut bytes)?));
            if take(&mut bytes)? != [0] {
                let details = part.details.insert(Box::new([HashSum::default(); 256]));
                for sum in details.iter_mut() {
                    *sum = HashSum(u128::from_be_bytes(take(&mut bytes)?));
                }
            }
        }
        Some(tree)
    }
}

impl ChildHashes {
    fn update_sums(&mut self, position: u64, update: impl Fn(HashSum) -> HashSum) {
        self.sum = update(self.sum);
        if let Some(details) = &mut self.details {
            let range = Range::ALL.child(Range::ALL.part(position));
            let sum = &mut details[usize::from(range.part(position))];
            *sum = update(*sum);
        }
    }
}

/// Pairs each of 256 hash sums with its index, omitting empty child ranges.
fn non_empty_parts(sums: impl Iterator<Item = HashSum>) -> Vec<(u8, HashSum)> {
    (0..=255u8)
        .zip(sums)
        .filter(|(_, sum)| *sum != HashSum::default())
        .collect()
}

/// Removes the first `N` bytes, and returns them.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RangeHasher, leaf};

    #[test]
    fn large_parts_keep_their_details_through_changes_and_encoding() {
        let large = Range::ALL.child(7);
        let in_large = (0..200).map(|i| large.first() + (i << 47));
        let mut tree = Tree::detailed();
        for position in in_large.clone().chain([1, 2]) {
            tree.add(position, leaf(position, &[1; 16]));
        }
        tree.drop_details(100);
        assert_eq!(tree.most_keys_without_details(), 2);
        assert_eq!(tree.cached_range_hashes(Range::ALL.child(0)), None);

        let mut hasher = RangeHasher::new(large);
        for position in in_large {
            tree.remove(position, leaf(position, &[1; 16]));
            tree.add(position, leaf(position, &[2; 16]));
            hasher.add(position, leaf(position, &[2; 16]));
        }
        assert_eq!(
            tree.cached_range_hashes(large),
            Some((200, hasher.finish()))
        );

        let encoded = tree.encode();
        assert_eq!(Tree::decode(&encoded), Some(tree));
        assert_eq!(Tree::decode(&encoded[..encoded.len() - 1]), None);
    }
}

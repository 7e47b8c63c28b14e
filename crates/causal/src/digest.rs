//! Record digests: an incremental set hash, which sums the hashes of its elements (AdHash, Bellare
//! and Micciancio, 1997).

use twox_hash::XxHash3_128;

use crate::{Dot, DotSet, Expiry, Sibling};

/// Identifies a set of live dots with their expiry times: the sum of their XXH3 hashes, modulo
/// 2^128. It detects divergence between trusted replicas, and is not cryptographic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub [u8; 16]);

impl Digest {
    /// The digest of a record without live values.
    #[must_use]
    pub fn empty() -> Self {
        Digest([0; 16])
    }

    /// Returns this digest, adjusted to record that the values with these dots have no payload.
    #[must_use]
    pub fn without_payloads(self, dots: &DotSet) -> Self {
        if dots.is_empty() {
            return self;
        }
        self.plus(XxHash3_128::oneshot(&dots.encode()))
    }

    /// Returns the digest after replacing the `old` siblings with the `new` ones.
    #[must_use]
    pub fn updated(self, old: &[Sibling], new: &[Sibling]) -> Self {
        let old_sum = sum(old.iter().map(|s| (s.range.dot, &s.expiry)));
        let new_sum = sum(new.iter().map(|s| (s.range.dot, &s.expiry)));
        self.plus(new_sum.wrapping_sub(old_sum))
    }

    /// Computes the digest of these dots, which must be distinct.
    pub(crate) fn from_dots<'a>(values: impl Iterator<Item = (Dot, &'a Expiry)>) -> Self {
        Digest::empty().plus(sum(values))
    }

    fn plus(self, hash: u128) -> Self {
        Digest(u128::from_be_bytes(self.0).wrapping_add(hash).to_be_bytes())
    }
}

fn sum<'a>(values: impl Iterator<Item = (Dot, &'a Expiry)>) -> u128 {
    values.fold(0, |sum, (dot, expiry)| sum.wrapping_add(hash(dot, expiry)))
}

fn hash(dot: Dot, expiry: &Expiry) -> u128 {
    let mut bytes = [0; 40];
    bytes[..16].copy_from_slice(&dot.actor.0.to_le_bytes());
    bytes[16..24].copy_from_slice(&dot.counter.to_le_bytes());
    bytes[24..32].copy_from_slice(&expiry.time.shortened.to_le_bytes());
    bytes[32..].copy_from_slice(&expiry.time.end_ms.to_le_bytes());
    XxHash3_128::oneshot(&bytes)
}

impl std::fmt::Debug for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for byte in &self.0[..4] {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

//! Causal contexts: the ids of the writes that a client has read, like Dynamo's opaque context.
//!
//! A MAC (keyed BLAKE3) authenticates each context, so that a client cannot alter it.

use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::{Dot, DotRange, DotSet};

/// The exact set of dots that a client has read for one key. A put or delete with this context
/// removes only these dots.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Context {
    /// The dots with their ranges, in ascending order and without duplicates.
    ranges: Vec<DotRange>,
}

impl Context {
    /// Creates a context of these dots.
    #[must_use]
    pub fn new(ranges: impl IntoIterator<Item = DotRange>) -> Self {
        let mut ranges: Vec<DotRange> = ranges.into_iter().collect();
        ranges.sort();
        ranges.dedup_by_key(|s| s.dot);
        Context { ranges }
    }

    /// The dots in ascending order, each with its range.
    #[must_use]
    pub fn ranges(&self) -> &[DotRange] {
        &self.ranges
    }

    /// The tombstones that a write with this context creates.
    #[must_use]
    pub fn removed(&self) -> DotSet {
        let mut removed = DotSet::new();
        for range in &self.ranges {
            removed.insert_range(*range);
        }
        removed
    }

    /// Whether the context is empty: the client has read no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

/// The cluster-wide MAC key that authenticates the contexts returned to clients.
///
/// All nodes derive it from the cluster's secret, which is created with the cluster. Each context
/// contains the id of that secret, so that the secret can be replaced while old contexts are still
/// in use.
#[derive(Clone)]
pub struct ContextKey {
    id: [u8; 4],
    key: [u8; 32],
}

/// Why a context was rejected. The request changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ContextError {
    /// The bytes are not a context.
    #[error(
        "invalid causal context: malformed or truncated; pass the context of a previous \
         response unchanged"
    )]
    Malformed,
    /// The context has a format that this version does not read.
    #[error(
        "invalid causal context: unsupported format {0}; read the key again and use the returned \
         context"
    )]
    UnsupportedFormat(u8),
    /// The context was sealed with a secret that this cluster does not have.
    #[error(
        "invalid causal context: issued by another cluster; read the key again and use the \
         returned context"
    )]
    Foreign,
    /// The context was altered, or was issued for another key.
    #[error(
        "invalid causal context: altered or issued for another key; read the key again and use \
         the returned context"
    )]
    Forged,
}

/// The format version of sealed contexts and session tokens. Their bodies have their own versions.
/// A changed encoding needs a new version, so that an old token is rejected and never misread.
const FORMAT: u8 = 1;
const MAC_LEN: usize = 16;

impl ContextKey {
    /// Derives the key from the cluster's secret.
    #[must_use]
    pub fn new(secret: &[u8; 32]) -> Self {
        let key = blake3::derive_key("quorate 2026 context authentication", secret);
        let id = blake3::derive_key("quorate 2026 context secret id", secret);
        ContextKey {
            id: [id[0], id[1], id[2], id[3]],
            key,
        }
    }

    /// Returns an id that identifies the cluster's secret without revealing it. Equal secrets have
    /// equal ids. Every context contains this id.
    #[must_use]
    pub fn id(&self) -> u32 {
        u32::from_be_bytes(self.id)
    }

    /// Seals an encoded context (`body`) into the opaque token that a client receives.
    ///
    /// The token consists of the format version, the secret's id, the body and a MAC. The MAC is a
    /// keyed BLAKE3 hash over the other fields, the bucket and the key. `bucket` can be any bucket
    /// identifier, as long as [`ContextKey::open`] gets the same one.
    #[must_use]
    pub fn seal(&self, bucket: impl AsRef<[u8]>, key: &[u8], body: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(1 + self.id.len() + body.len() + MAC_LEN);
        out.put_u8(FORMAT);
        out.put_slice(&self.id);
        out.put_slice(body);
        let mac = self.mac(bucket.as_ref(), key, &out);
        out.put_slice(&mac);
        out.freeze()
    }

    /// Checks a context that a client sent for this key, and returns its body.
    ///
    /// # Errors
    /// Any [`ContextError`].
    pub fn open<'a>(
        &self,
        bucket: impl AsRef<[u8]>,
        key: &[u8],
        sealed: &'a [u8],
    ) -> Result<&'a [u8], ContextError> {
        if sealed.len() < 1 + self.id.len() + MAC_LEN {
            return Err(ContextError::Malformed);
        }
        if sealed[0] != FORMAT {
            return Err(ContextError::UnsupportedFormat(sealed[0]));
        }
        let (head_and_body, mac) = sealed.split_at(sealed.len() - MAC_LEN);
        if head_and_body[1..5] != self.id {
            return Err(ContextError::Foreign);
        }
        // Compare the MACs in constant time. `blake3::Hash` has such a comparison, but cannot hold
        // a truncated MAC.
        let expected = self.mac(bucket.as_ref(), key, head_and_body);
        let differing = expected.iter().zip(mac).fold(0, |d, (a, b)| d | (a ^ b));
        if differing != 0 {
            return Err(ContextError::Forged);
        }
        Ok(&head_and_body[5..])
    }

    fn mac(&self, bucket: &[u8], key: &[u8], body: &[u8]) -> [u8; MAC_LEN] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&(bucket.len() as u64).to_be_bytes());
        hasher.update(bucket);
        hasher.update(&(key.len() as u64).to_be_bytes());
        hasher.update(key);
        hasher.update(body);
        let mut mac = [0; MAC_LEN];
        mac.copy_from_slice(&hasher.finalize().as_bytes()[..MAC_LEN]);
        mac
    }
}

impl std::fmt::Debug for ContextKey {
    /// Writes only the id, because a secret must not appear in a log.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ContextKey({:02x?})", self.id)
    }
}

impl FromIterator<Dot> for Context {
    fn from_iter<T: IntoIterator<Item = Dot>>(dots: T) -> Self {
        Context::new(dots.into_iter().map(DotRange::single))
    }
}

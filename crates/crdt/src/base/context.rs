//! Causal contexts for observed-remove semantics: a write removes exactly what its client has read.

use bytes::{Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, DotSet, Reader, Sibling, put_dots};

use crate::base::timestamp::Timestamp;
use crate::base::totals::TotalVersions;
use crate::base::wire::{decode_versioned, encode_versioned};

/// The causal context of a response: what a client has read of a key.
///
/// For opaque values and most items, the context holds their dots. For a counter, it holds the sum
/// that was read, so a removal subtracts that sum and preserves later increments.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CausalContext {
    /// The dot ranges of the values or items that the client has read. For counters, the context
    /// uses `sums` instead.
    pub(crate) dots: DotSet,
    pub(crate) sums: TotalVersions,
    /// The latest last-writer-wins timestamp that the client has read.
    pub(crate) latest: Timestamp,
}

/// The format version of [`CausalContext::encode`].
const FORMAT: u8 = 1;

impl From<DotSet> for CausalContext {
    /// Creates a context that covers these dots.
    fn from(dots: DotSet) -> Self {
        CausalContext {
            dots,
            ..CausalContext::default()
        }
    }
}

impl CausalContext {
    /// Creates a context that covers the dot ranges of these values.
    #[must_use]
    pub fn from_siblings<'a>(values: impl IntoIterator<Item = &'a Sibling>) -> Self {
        let mut dots = DotSet::new();
        for value in values {
            dots.insert_range(value.range);
        }
        dots.into()
    }

    /// Returns the latest last-writer-wins timestamp that the client has read.
    #[must_use]
    pub fn latest(&self) -> Timestamp {
        self.latest
    }

    /// Whether the client has read the write with this dot. Always false for counter increments.
    #[must_use]
    pub fn has(&self, dot: Dot) -> bool {
        self.dots.contains(dot)
    }

    /// Whether both contexts cover the same items and the same counter sums.
    pub(crate) fn has_same_items(&self, other: &CausalContext) -> bool {
        self.dots == other.dots && self.sums == other.sums
    }

    /// Whether the context is empty, because the client has read nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.dots.is_empty() && self.sums.is_empty()
    }

    /// Encodes the context, to be sealed for the client with `ContextKey::seal`.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode_versioned(FORMAT, |out| self.put(out))
    }

    /// Decodes the output of [`CausalContext::encode`].
    ///
    /// # Errors
    /// If the bytes are not the output of [`CausalContext::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_versioned(FORMAT, bytes, CausalContext::read)
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        put_dots(out, &self.dots);
        self.sums.put(out);
        self.latest.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(CausalContext {
            dots: reader.dots()?,
            sums: TotalVersions::read(reader)?,
            latest: Timestamp::read(reader)?,
        })
    }
}

//! Idempotency keys: the ids by which a counter deduplicates retried increments.

use thiserror::Error;

/// The retry window of an operation, measured from the creation of its id: one minute. An older
/// operation is rejected if its id carries a timestamp.
pub const RETRY_MS: u64 = 60_000;
/// The minimum time for which a counter retains a UUIDv7. It is twice [`RETRY_MS`], which tolerates
/// a clock skew of [`RETRY_MS`].
pub const REMEMBERED_MS: u64 = 2 * RETRY_MS;
/// The minimum retention of any other id, and of one that the client marks as a retry: one day.
///
/// An id without a timestamp may be sent again at any time, for example by a message queue. The
/// first attempt of a retry may have been counted by a node that crashed before replicating it.
pub const LONG_RETENTION_MS: u64 = 86_400_000;
/// Maximum length of an id's text in bytes.
pub const OP_ID_BYTES_MAX: usize = 128;

/// An idempotency key. The client generates one per operation, and sends it again with every retry
/// after an unknown outcome, to any node.
///
/// Any string is valid, but a UUIDv7 is best. Its timestamp lets a node reject an operation that is
/// too old to deduplicate, instead of counting it twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpId {
    /// A 64-bit hash of the id. With 10,000 retained ids, the probability that a new id collides
    /// with one of them is one in 10^15.
    pub(crate) key: u64,
    made_ms: Option<u64>,
}

/// An operation id is empty or too long.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("invalid op_id length: {0} bytes (must be 1 to {OP_ID_BYTES_MAX})")]
pub struct OpIdError(pub usize);

impl OpId {
    /// Parses an operation id.
    ///
    /// # Errors
    /// If the text is empty or too long.
    pub fn parse(text: &str) -> Result<Self, OpIdError> {
        if text.is_empty() || text.len() > OP_ID_BYTES_MAX {
            return Err(OpIdError(text.len()));
        }
        Ok(match parse_uuid(text) {
            Some(uuid) => OpId {
                key: hash(&uuid.to_be_bytes()),
                made_ms: (uuid >> 76 & 0xf == 7).then_some((uuid >> 80) as u64),
            },
            None => OpId {
                key: hash(text.as_bytes()),
                made_ms: None,
            },
        })
    }

    /// Returns the creation time of a UUIDv7, in milliseconds since the Unix epoch. `None` for
    /// other ids.
    #[must_use]
    pub fn made_ms(self) -> Option<u64> {
        self.made_ms
    }

    /// Returns the size of a key's ids above which this one is rejected, given the limit for all of
    /// them. A quarter is reserved for UUIDv7 ids, which expire sooner.
    #[must_use]
    pub fn budget(self, id_bytes_max: usize) -> usize {
        match self.made_ms {
            Some(_) => id_bytes_max,
            None => id_bytes_max - id_bytes_max / 4,
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let hash = blake3::hash(bytes);
    let (first, _) = hash.as_bytes().split_first_chunk().expect("32 bytes");
    u64::from_be_bytes(*first)
}

fn parse_uuid(text: &str) -> Option<u128> {
    let dashes = [8, 13, 18, 23];
    if text.len() != 36 || !text.is_ascii() {
        return None;
    }
    let mut digits = String::with_capacity(32);
    for (i, c) in text.char_indices() {
        if dashes.contains(&i) {
            if c != '-' {
                return None;
            }
        } else if c.is_ascii_hexdigit() {
            digits.push(c);
        } else {
            return None;
        }
    }
    u128::from_str_radix(&digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_string_is_valid_and_uuid_v7_has_a_timestamp() {
        let parse = |text: &str| OpId::parse(text).unwrap();
        let first = parse("0190f3a2-7b1c-7def-8123-456789abcdef");
        assert_eq!(first.made_ms(), Some(0x0190_f3a2_7b1c));
        assert_eq!(parse("0190F3A2-7B1C-7DEF-8123-456789ABCDEF"), first);
        assert_eq!(
            parse("1c5c4b12-7b1c-4def-8123-456789abcdef").made_ms(),
            None
        );
        assert_eq!(
            parse("0190f3a2+7b1c-7def-8123-456789abcdef").made_ms(),
            None
        );
        assert_eq!(parse("order 17"), parse("order 17"));
        assert_ne!(parse("order 17"), parse("order 18"));
        assert_eq!(OpId::parse(""), Err(OpIdError(0)));
        assert_eq!(OpId::parse(&"x".repeat(129)), Err(OpIdError(129)));
    }
}

//! Errors of the storage engines.

use bytes::Bytes;

use crate::Family;

/// Why a storage operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageError {
    /// The stored entry is corrupt. Nothing was changed, and other entries may be intact. Never
    /// treat a corrupt entry as an absent key.
    #[error("corrupt data in {} at key {}: {reason}", family.name(), PrintableKey(key))]
    Corrupt {
        /// The column family of the corrupt entry.
        family: Family,
        /// The key that was read. For a scan, the corruption is at or after this key.
        key: Bytes,
        /// The engine's diagnosis.
        reason: String,
    },
    /// The disk could not be read, for example because the process has too many open files. Nothing
    /// was changed, and a retry may succeed. The error implies nothing about the stored data: treat
    /// it neither as corruption nor as an absent key.
    #[error("failed to read from {}: {reason}", family.name())]
    Io {
        /// The column family that was read.
        family: Family,
        /// The message of the operating system or the engine.
        reason: String,
    },
    /// An earlier write or sync failed. Everything already reported as durable remains so. Later
    /// batches may or may not be on disk, and no further batch is written until the engine is
    /// reopened.
    #[error("storage is read-only until reopened after a write failure: {reason}")]
    DiskFailed {
        /// The cause.
        reason: String,
    },
}

impl StorageError {
    /// Whether retrying the read may succeed, because the error does not indicate corruption.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, StorageError::Io { .. })
    }
}

/// Formats a key as text: printable bytes as they are, others as `\xNN`. The middle of a long key
/// is left out.
struct PrintableKey<'a>(&'a [u8]);

/// The maximum number of key bytes in an error message. Keys can be kilobytes long, which is too
/// much for a log line.
const SHOWN_BYTES: usize = 64;

impl std::fmt::Display for PrintableKey<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.len() <= SHOWN_BYTES {
            return write!(f, "\"{}\"", self.0.escape_ascii());
        }
        let (head, rest) = self.0.split_at(SHOWN_BYTES / 2);
        let tail = &rest[rest.len() - SHOWN_BYTES / 2..];
        let head = head.escape_ascii();
        let tail = tail.escape_ascii();
        write!(f, "\"{head}...{tail}\" ({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_shown_readably_and_bounded() {
        let error = |key: &[u8]| {
            let error = StorageError::Corrupt {
                family: Family::Records,
                key: Bytes::copy_from_slice(key),
                reason: "checksum mismatch".into(),
            };
            error.to_string()
        };
        assert_eq!(
            error(b"\x00\x07milk"),
            r#"corrupt data in records at key "\x00\x07milk": checksum mismatch"#
        );
        let long = error(&[b'k'; 10_000]);
        assert!(long.contains("(10000 bytes)") && long.len() < 200, "{long}");
    }
}

//! Progress counters of a backup or restore.

use std::sync::atomic::{AtomicU64, Ordering};

/// The progress of an operation. It can be read from other tasks while the operation runs.
#[derive(Debug, Default)]
pub struct Progress {
    keys: AtomicU64,
    bytes: AtomicU64,
    keys_expected: AtomicU64,
}

impl Progress {
    /// The number of keys that are done.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// The number of bytes that were uploaded or restored.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The approximate number of keys in all. `None` if it is unknown.
    #[must_use]
    pub fn keys_expected(&self) -> Option<u64> {
        // There may be more keys now than in the previous backup.
        let expected = self.keys_expected.load(Ordering::Relaxed);
        (expected > self.keys()).then_some(expected)
    }

    pub(crate) fn expect(&self, keys: u64) {
        self.keys_expected.store(keys, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, keys: u64, bytes: u64) {
        self.keys.fetch_add(keys, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

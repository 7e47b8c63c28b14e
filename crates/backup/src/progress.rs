//! Progress counters of a backup or restore, and its remarks (notices for the user).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The progress of an operation. It can be read from other tasks while the operation runs.
#[derive(Debug, Default)]
pub struct Progress {
    keys: AtomicU64,
    bytes: AtomicU64,
    keys_expected: AtomicU64,
    remarks: Mutex<Vec<String>>,
}

impl Progress {
    /// Returns the number of keys processed so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// The number of bytes that were uploaded or restored.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the estimated total number of keys, if known.
    #[must_use]
    pub fn keys_expected(&self) -> Option<u64> {
        // The estimate comes from the previous backup, so discard it once the key count has reached
        // it.
        let expected = self.keys_expected.load(Ordering::Relaxed);
        (expected > self.keys()).then_some(expected)
    }

    /// Returns the notices for the user that were added since the last call. Unlike the final
    /// summary, they are available even if the operation is interrupted.
    #[must_use]
    pub fn take_remarks(&self) -> Vec<String> {
        std::mem::take(&mut *self.remarks())
    }

    fn remarks(&self) -> MutexGuard<'_, Vec<String>> {
        self.remarks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_keys_expected(&self, keys: u64) {
        self.keys_expected.store(keys, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, keys: u64, bytes: u64) {
        self.keys.fetch_add(keys, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Collects a restore's notices for its final summary, and also publishes each one to [`Progress`]
/// immediately.
pub(crate) struct Remarks<'a> {
    all: Vec<String>,
    progress: &'a Progress,
}

impl<'a> Remarks<'a> {
    pub(crate) fn new(progress: &'a Progress) -> Self {
        Remarks {
            all: Vec::new(),
            progress,
        }
    }

    /// Adds a remark unless it is a duplicate, which happens when buckets share a keyspace.
    pub(crate) fn push(&mut self, remark: String) {
        if !self.all.contains(&remark) {
            self.progress.remarks().push(remark.clone());
            self.all.push(remark);
        }
    }

    pub(crate) fn into_vec(self) -> Vec<String> {
        self.all
    }
}

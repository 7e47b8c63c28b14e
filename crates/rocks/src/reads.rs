//! Memory accounting for the entries that were read and are still in use.
//!
//! A caller keeps slices of an entry for as long as it needs them. A node, for example, sends them
//! to its clients without a copy. So this count covers an entry from the read until the client has
//! received it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Smaller entries are not counted, because counting costs an allocation.
pub(crate) const COUNTED_BYTES_MIN: usize = 4 << 10;

/// The total size of the entries that were read and are still in use. Clones share one counter.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadMemoryTracker(Arc<AtomicUsize>);

/// An entry whose size is accounted for until it is dropped.
struct TrackedEntry {
    entry: Bytes,
    memory: ReadMemoryTracker,
}

impl ReadMemoryTracker {
    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Wraps `entry`, so that its size is counted until the last reference to its bytes is dropped.
    pub(crate) fn track(&self, entry: Bytes) -> Bytes {
        if entry.len() < COUNTED_BYTES_MIN {
            return entry;
        }
        self.0.fetch_add(entry.len(), Ordering::Relaxed);
        Bytes::from_owner(TrackedEntry {
            entry,
            memory: self.clone(),
        })
    }
}

impl AsRef<[u8]> for TrackedEntry {
    fn as_ref(&self) -> &[u8] {
        &self.entry
    }
}

impl Drop for TrackedEntry {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.entry.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_counts_until_its_last_slice_is_dropped() {
        let memory = ReadMemoryTracker::default();
        let small = memory.track(vec![1; COUNTED_BYTES_MIN - 1].into());
        assert_eq!((small.len(), memory.bytes()), (COUNTED_BYTES_MIN - 1, 0));
        let large = memory.track(vec![2; 10_000].into());
        let slice = large.slice(5..7);
        drop(large);
        assert_eq!((&slice[..], memory.bytes()), (&[2, 2][..], 10_000));
        drop(slice);
        assert_eq!(memory.bytes(), 0);
    }
}

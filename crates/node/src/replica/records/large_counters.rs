//! Tracks keys whose counter totals are near their size limit, for `quorate status`.
//!
//! Nothing is persisted. After a restart, the next write or scrub finds a key again. The same holds
//! for a key that was omitted because its bucket had too many.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_protocol::{BucketId, VnodeId};

const KEYS_PER_BUCKET_MAX: usize = 5;

/// A per-bucket sample of the keys whose counter totals are near their size limit.
#[derive(Debug)]
pub(crate) struct LargeCounters {
    /// A key is reported once it uses this many bytes of the totals' budget.
    bytes_min: usize,
    /// The keys of each bucket, with their vnodes. No bucket's map is empty.
    buckets: BTreeMap<BucketId, BTreeMap<Vec<u8>, VnodeId>>,
}

impl LargeCounters {
    /// Reports keys from three quarters of the budget. At this threshold, a map of 10,000 counters
    /// still has room for the actors that one more rolling restart adds.
    pub(super) fn new(totals_bytes_max: usize) -> Self {
        LargeCounters {
            bytes_min: totals_bytes_max / 4 * 3,
            buckets: BTreeMap::new(),
        }
    }

    /// Whether a key is reported if it uses this many bytes of the totals' budget.
    pub(super) fn is_large(&self, bytes: usize) -> bool {
        bytes >= self.bytes_min
    }

    /// Records how many bytes of the totals' budget a key uses.
    pub(super) fn update(&mut self, vnode: VnodeId, bucket: BucketId, key: &[u8], bytes: usize) {
        if self.is_large(bytes) {
            let keys = self.buckets.entry(bucket).or_default();
            if keys.len() < KEYS_PER_BUCKET_MAX {
                keys.insert(key.to_vec(), vnode);
            }
        } else if let Some(keys) = self.buckets.get_mut(&bucket) {
            keys.remove(key);
            if keys.is_empty() {
                self.buckets.remove(&bucket);
            }
        }
    }

    pub(super) fn forget_vnode(&mut self, forgotten: VnodeId) {
        self.buckets.retain(|_, keys| {
            keys.retain(|_, vnode| *vnode != forgotten);
            !keys.is_empty()
        });
    }

    pub(super) fn forget_buckets(&mut self, dropped: &Range<BucketId>) {
        self.buckets.retain(|bucket, _| !dropped.contains(bucket));
    }

    /// Returns each affected bucket with its keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (BucketId, Vec<String>)> {
        self.buckets.iter().map(|(bucket, keys)| {
            let keys = keys
                .keys()
                .map(|key| String::from_utf8_lossy(key).into_owned())
                .collect();
            (*bucket, keys)
        })
    }
}

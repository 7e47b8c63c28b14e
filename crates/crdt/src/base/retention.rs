//! Size limits for CRDT metadata, such as deferred removals and the delete markers of hash fields.
//!
//! This metadata only resolves conflicts with updates that may still arrive. Each write reads and
//! rewrites all of it. So a write keeps only the newest entries that fit into a
//! [`RetentionBudget`].

/// How long a removal is kept at least, in milliseconds: a day. This applies if a node
/// that is not a replica, such as a fallback, may still send the removed item. If it sends the item
/// after that time, the item is visible again.
pub const DEFERRED_RETENTION_MS: u64 = 86_400_000;

/// How many more hidden items of one sort a record may keep, and how many bytes of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionBudget {
    items: usize,
    bytes: usize,
}

impl RetentionBudget {
    /// For the expiry times of values that have no items any more.
    pub(crate) const EXPIRIES: RetentionBudget = RetentionBudget {
        items: 100,
        bytes: 0,
    };

    /// For the removed fields of a Redis hash. Only their names count as bytes.
    pub(crate) const REMOVED_FIELDS: RetentionBudget = RetentionBudget {
        items: 100,
        bytes: 16 << 10,
    };

    /// For the deferred removals of a counter, set or map. One of them may name thousands of items.
    pub(crate) const DEFERRED_REMOVALS: RetentionBudget = RetentionBudget {
        items: 1_000,
        bytes: 128 << 10,
    };

    /// Takes the room for one item of this size. Returns whether the item fits.
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let fits = self.items > 0 && bytes <= self.bytes;
        if fits {
            self.items -= 1;
            self.bytes -= bytes;
        }
        fits
    }
}

//! Size limits for CRDT metadata, such as deferred removals and the delete markers of hash fields.
//!
//! This metadata only resolves conflicts with delayed updates. Because each write reads and
//! rewrites all of it, a write keeps only the newest entries that fit into a [`RetentionBudget`],
//! and the entries that a replica [still needs](crate::base::sync).
//!
//! Tombstones, low-water marks, delete markers of keys and unexpired operation ids are never
//! dropped to save space. Without them, deleted values would return, and increments would count
//! twice.

/// How long a deferred removal is kept if the removed item may still arrive from a non-replica,
/// such as a fallback: at least one day, in milliseconds. An item that arrives later is
/// resurrected if no replica has ever had it (rule R9).
pub const DEFERRED_RETENTION_MS: u64 = 86_400_000;

/// The remaining item count and size that a record may spend on one category of metadata.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionBudget {
    items: usize,
    bytes: usize,
}

impl RetentionBudget {
    /// The budget for stored expiry times that no longer apply to any item.
    pub(crate) const EXPIRIES: RetentionBudget = RetentionBudget {
        items: 100,
        bytes: 0,
    };

    /// The budget for expired values that a replica may have extended while it is out of contact.
    pub(crate) const EXPIRED_VALUES: RetentionBudget = RetentionBudget {
        items: 100,
        bytes: 4 << 20,
    };

    /// The budget for removed fields of a Redis hash whose items have no write times. Only the
    /// field names count toward the size.
    pub(crate) const REMOVED_FIELDS: RetentionBudget = RetentionBudget {
        items: 100,
        bytes: 16 << 10,
    };

    /// The budget for deferred removals in a counter, set or map. One removal may cover thousands
    /// of items.
    pub(crate) const DEFERRED_REMOVALS: RetentionBudget = RetentionBudget {
        items: 1_000,
        bytes: 128 << 10,
    };

    /// The budget for the [snapshots](crate::base::baselines) that one write stores.
    pub(crate) const SNAPSHOTS: RetentionBudget = RetentionBudget {
        items: 1_000,
        bytes: 128 << 10,
    };

    /// Deducts one item of this size from the budget if it fits, and returns whether it did.
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let fits = self.items > 0 && bytes <= self.bytes;
        if fits {
            self.items -= 1;
            self.bytes -= bytes;
        }
        fits
    }
}

//! Causal stability: which writes all replicas of a key are known to have.
//!
//! Removals and operation ids only matter to a replica that has missed them. A write may therefore
//! drop such metadata once it is stable, and must keep it until then.

/// The allowance for clock skew when the times of two nodes are compared, in milliseconds.
const SKEW_MS: u64 = 5_000;

/// The time within which replicas that are in contact exchange a write, even if its first message
/// is lost: many anti-entropy intervals, in milliseconds.
pub(crate) const CONVERGED_MS: u64 = 600_000;

/// What the writing vnode knows about its other replicas. Times are in milliseconds since the Unix
/// epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncState {
    /// All replicas have the writes from before this time, and this vnode has the writes that they
    /// made until they had received them.
    pub synced_ms: u64,
    /// When the vnode last lost contact with a replica, if it has not caught up with all of them
    /// since. The result errs on the late side.
    pub lost_contact_ms: Option<u64>,
}

impl SyncState {
    /// The state of a vnode whose writes no replica can miss, because it is the only one, or
    /// because consensus orders all writes.
    pub const SYNCED: SyncState = SyncState {
        synced_ms: u64::MAX,
        lost_contact_ms: None,
    };

    /// The state of a vnode that knows nothing about the other replicas at `now_ms`.
    #[must_use]
    pub fn unknown(now_ms: u64) -> Self {
        SyncState {
            synced_ms: 0,
            lost_contact_ms: Some(now_ms),
        }
    }

    /// Whether all replicas have a write that was made at `written_ms`.
    pub(crate) fn is_replicated(self, written_ms: u64) -> bool {
        written_ms.saturating_add(SKEW_MS) <= self.synced_ms
    }

    /// Whether a replica is out of contact that may have received a write made at `written_ms`.
    pub(crate) fn precedes_outage(self, written_ms: u64) -> bool {
        self.lost_contact_ms
            .is_some_and(|lost_ms| written_ms <= lost_ms.saturating_add(SKEW_MS))
    }

    /// Whether no replica can continue a counter total any more, whose version from `written_ms`
    /// was removed at `removed_ms`.
    ///
    /// During an outage, this holds for the totals of the replicas that are still in contact.
    /// Otherwise, their removals would fill the record while a node is down.
    pub(crate) fn is_removal_stable(self, removed_ms: u64, written_ms: u64, now_ms: u64) -> bool {
        let is_from_reachable = self.lost_contact_ms.is_some() && !self.precedes_outage(written_ms);
        self.is_replicated(removed_ms)
            || (is_from_reachable && removed_ms.saturating_add(CONVERGED_MS) <= now_ms)
    }
}

//! The capability flags of a data type. A node branches on these flags, and never on the type.

use crate::base::write::{Action, Write};

/// The properties needed to route, validate and maintain the values of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KindProperties {
    /// The name of the kind, as users write it.
    pub name: &'static str,
    /// Whether concurrent values are kept as siblings. A put without a context replaces only the
    /// values on its coordinator, so a stale coordinator affects the result.
    pub has_siblings: bool,
    /// Whether a value is a collection of items that clients update individually.
    pub has_items: bool,
    /// Whether timestamps resolve conflicts, so that every write stores one. Deletes and expired
    /// values then also shadow older writes that arrive late.
    pub is_ordered_by_time: bool,
    /// Whether updates are commands with replies. If so, a get may carry read-only commands, and
    /// each write receives a [random number](crate::WriteContext::random).
    pub has_commands: bool,
    /// Whether all writes go to a write owner, and not only the exclusive ones.
    pub serializes_all_writes: bool,
    /// Whether a write may set any expiry time, even one beyond the maximum TTL.
    pub allows_any_expiry: bool,
    /// Whether replicas must confirm that a value has expired before one of them deletes its data.
    /// See `strip_confirmed_expired_data`.
    pub confirms_expiry: bool,
    /// Whether clients of this kind often rely on key eviction, as in a cache. If so, a node warns
    /// when many keys have no TTL.
    pub expects_eviction: bool,
}

impl KindProperties {
    /// Returns properties with all flags off.
    pub(crate) const fn with_defaults(name: &'static str) -> Self {
        KindProperties {
            name,
            has_siblings: false,
            has_items: false,
            is_ordered_by_time: false,
            has_commands: false,
            serializes_all_writes: false,
            allows_any_expiry: false,
            confirms_expiry: false,
            expects_eviction: false,
        }
    }

    /// Whether every write needs the wall-clock time, for its timestamp or for metadata retention.
    #[must_use]
    pub fn needs_time(self) -> bool {
        self.has_items || self.is_ordered_by_time
    }

    /// Whether a record may contain hidden metadata that a node must prune.
    #[must_use]
    pub fn needs_pruning(self) -> bool {
        !self.has_siblings
    }

    /// Whether a write owner (the replica to which writes are routed) rejects all writes of this
    /// kind while its clock is skewed.
    #[must_use]
    pub fn owner_needs_accurate_clock(self) -> bool {
        self.serializes_all_writes && self.is_ordered_by_time
    }

    /// Whether a write with this action runs Redis commands.
    #[must_use]
    pub fn runs_commands(self, action: &Action) -> bool {
        self.has_commands && matches!(action, Action::Change(_))
    }

    /// Whether an action keeps the values that the quorum read before the write returned. If so,
    /// the writing vnode must either have those values or be able to accept them.
    #[must_use]
    pub fn retains_pre_read_values(self, action: &Action) -> bool {
        self.has_items || matches!(action, Action::Expire(_))
    }

    /// Whether a write stores a wall-clock time: an expiry time or a last-writer-wins timestamp.
    #[must_use]
    pub fn stores_time(self, write: &Write) -> bool {
        self.is_ordered_by_time || write.has_time_field()
    }
}

//! The expiry time (TTL) that a write sets: always, only for a new value, or only as an extension.

use quorate_causal::Expiry;

/// The expiry time that a write sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExpiryUpdate {
    /// In milliseconds since the Unix epoch. `None` if the value does not expire.
    pub at_ms: Option<u64>,
    /// How a write affects the value's current expiry time.
    pub rule: ExpiryRule,
}

/// Whether a [`ExpiryUpdate`] replaces the present one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ExpiryRule {
    /// It always does.
    #[default]
    Set,
    /// A value that exists keeps its expiry time.
    IfNew,
    /// A value that expires later, or never, keeps its expiry time.
    AtLeast,
}

/// When a CRDT expires, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CrdtExpiry {
    /// When its last item expires. `None` if an item does not expire.
    pub at_ms: Option<u64>,
    /// When its first item expires, if that is earlier. Items have different expiry times if
    /// several nodes have created the value concurrently.
    pub partial_ms: Option<u64>,
}

impl CrdtExpiry {
    /// The expiry of a value that expires at `at_ms`, and whose items expire at these times.
    pub(crate) fn new(at_ms: Option<u64>, items: impl Iterator<Item = Option<u64>>) -> CrdtExpiry {
        let partial_ms = items.flatten().min().filter(|first| *first < end(at_ms));
        CrdtExpiry { at_ms, partial_ms }
    }
}

/// The time of an expiry time, where a value that does not expire has the latest.
fn end(at_ms: Option<u64>) -> u64 {
    at_ms.unwrap_or(u64::MAX)
}

/// Whether an expiry time has passed at the time `at_ms`.
pub(crate) fn is_over(end_ms: Option<u64>, at_ms: u64) -> bool {
    end_ms.is_some_and(|end_ms| end_ms <= at_ms)
}

/// When a value expires whose items expire at these times. `None` if it does not, or has no items.
pub(crate) fn latest_end(ends: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    ends.reduce(|a, b| Some(a?.max(b?))).flatten()
}

impl ExpiryUpdate {
    /// Whether the result depends on the present expiry time of the value.
    pub(crate) fn needs_present(self) -> bool {
        self.rule != ExpiryRule::Set
    }

    /// Whether a value that expires at this time keeps its expiry time.
    pub(crate) fn keeps(self, present_ms: Option<u64>) -> bool {
        match self.rule {
            ExpiryRule::Set => false,
            ExpiryRule::IfNew => true,
            ExpiryRule::AtLeast => end(present_ms) >= end(self.at_ms),
        }
    }

    /// The expiry time of a new value that replaces values which expire at these times. Values that
    /// have expired already do not count.
    pub(crate) fn of_new_value(self, replaced: impl Iterator<Item = Option<u64>>) -> Expiry {
        let latest = replaced.max_by_key(|at_ms| end(*at_ms));
        let kept = latest.filter(|latest| self.keeps(*latest));
        Expiry::first(kept.unwrap_or(self.at_ms))
    }
}

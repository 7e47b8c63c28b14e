//! The expiry time (TTL) that a write sets: always, only for a new value, or only as an extension.

use quorate_causal::Expiry;

/// The expiry time that a write sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExpiryUpdate {
    /// The new expiry time, in milliseconds since the Unix epoch. `None` if the value does not
    /// expire.
    pub at_ms: Option<u64>,
    /// How the update treats the value's current expiry time.
    pub rule: ExpiryRule,
}

/// When an [`ExpiryUpdate`] replaces the current expiry time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ExpiryRule {
    /// Always replaces the expiry time.
    #[default]
    Set,
    /// Applies only to a new value. An existing value keeps its expiry time.
    IfNew,
    /// Only extends the expiry time. A value that expires later, or never, is unaffected.
    AtLeast,
}

/// When a CRDT expires, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CrdtExpiry {
    /// When the CRDT's last item expires. `None` if any item never expires.
    pub at_ms: Option<u64>,
    /// The earliest expiry time of any item, if that is before `at_ms`. Items have different expiry
    /// times if several nodes created the value concurrently.
    pub partial_ms: Option<u64>,
}

impl CrdtExpiry {
    /// Combines the expiry time of a value, `at_ms`, with the expiry times of its items.
    pub(crate) fn new(at_ms: Option<u64>, items: impl Iterator<Item = Option<u64>>) -> CrdtExpiry {
        let partial_ms = items
            .flatten()
            .min()
            .filter(|first| *first < deadline_ms(at_ms));
        CrdtExpiry { at_ms, partial_ms }
    }
}

/// Makes expiry times comparable by mapping "never" to `u64::MAX`.
fn deadline_ms(at_ms: Option<u64>) -> u64 {
    at_ms.unwrap_or(u64::MAX)
}

/// Whether the expiry time `end_ms` has been reached at `at_ms`.
pub(crate) fn has_expired(end_ms: Option<u64>, at_ms: u64) -> bool {
    end_ms.is_some_and(|end_ms| end_ms <= at_ms)
}

/// Returns the latest of these expiry times. `None` if there are none, or if an item never expires.
pub(crate) fn latest_expiry_ms(ends: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    ends.reduce(|a, b| Some(a?.max(b?))).flatten()
}

impl ExpiryUpdate {
    /// Whether applying this update requires the value's current expiry time.
    pub(crate) fn needs_current_expiry(self) -> bool {
        self.rule != ExpiryRule::Set
    }

    /// Whether this update leaves the expiry time `current_ms` unchanged.
    pub(crate) fn is_noop_for(self, current_ms: Option<u64>) -> bool {
        match self.rule {
            ExpiryRule::Set => false,
            ExpiryRule::IfNew => true,
            ExpiryRule::AtLeast => deadline_ms(current_ms) >= deadline_ms(self.at_ms),
        }
    }

    /// Returns the expiry of a new value, given the expiry times of the unexpired values that it
    /// replaces.
    pub(crate) fn for_new_value(self, replaced: impl Iterator<Item = Option<u64>>) -> Expiry {
        let latest = replaced.max_by_key(|at_ms| deadline_ms(*at_ms));
        let kept = latest.filter(|latest| self.is_noop_for(*latest));
        Expiry::first(kept.unwrap_or(self.at_ms))
    }
}

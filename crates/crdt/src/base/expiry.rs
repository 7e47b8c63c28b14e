//! The expiry time (TTL) that a write sets: always, only for a new value, or only as an extension.

use quorate_causal::Expiry;

/// The expiry time that a write sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NewExpiry {
    /// In milliseconds since the Unix epoch. `None` if the value does not expire.
    pub at_ms: Option<u64>,
    /// What becomes of the expiry time that the value has.
    pub rule: ExpiryRule,
}

/// Whether a [`NewExpiry`] replaces the present one.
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

impl NewExpiry {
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

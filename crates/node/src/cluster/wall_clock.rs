//! The wall-clock time that a node uses, and how much of it other machines confirm.
//!
//! A clock that is ahead makes live values look expired. Hiding them ends with the error, but
//! deleting them does not. So a node deletes only by the *confirmed* time.

use quorate_causal::Record;
use quorate_protocol::Rejection;

/// The wall-clock time while one input is handled, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WallClock {
    /// The current time, or 0 if it is not yet known, in which case no value counts as expired.
    pub(crate) now_ms: u64,
    /// The time that another machine's clock has reached too. It is `now_ms` if one agrees within
    /// seconds or the cluster has one machine, and 0 if no other clock is known.
    pub(crate) confirmed_ms: u64,
    /// A time that all nodes' clocks have passed, or 0 if unknown. Replicas may delete values that
    /// expired up to this time.
    pub(crate) expired_up_to_ms: u64,
}

impl WallClock {
    /// Whether another machine confirms that the current time has come.
    pub(crate) fn is_confirmed(self) -> bool {
        self.confirmed_ms == self.now_ms
    }

    /// Whether the clocks of most machines in the cluster agree with this node's clock.
    pub(crate) fn has_majority(self) -> bool {
        self.expired_up_to_ms > 0
    }

    /// Checks that every value of `record` that has expired has done so by the confirmed time. Call
    /// this before a request removes or replaces values because they have expired.
    pub(crate) fn check_expiry_is_confirmed(self, record: &Record) -> Result<(), Rejection> {
        if self.is_confirmed()
            || record.expired(self.now_ms).count() == record.expired(self.confirmed_ms).count()
        {
            return Ok(());
        }
        let reason = "the value has expired by this node's clock, which no other machine confirms";
        Err(Rejection::ClockSkew(reason.to_owned()))
    }
}

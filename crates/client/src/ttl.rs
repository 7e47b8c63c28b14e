//! The time to live (TTL) of a value.

use std::time::Duration;

/// How long a value lives: a [`Duration`] from 1 second to 10 years, [`Ttl::UNLIMITED`], or
/// the time that [`Ttl::until_ms`] sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ttl(pub(crate) quorate_protocol::Lifetime);

impl Ttl {
    /// Until the value is deleted or replaced, even if its bucket has a
    /// [`ttl`](crate::Bucket::ttl).
    pub const UNLIMITED: Ttl = Ttl(quorate_protocol::Lifetime::Unlimited);

    /// Until this time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn until_ms(expires_ms: u64) -> Ttl {
        Ttl(quorate_protocol::Lifetime::Until(expires_ms))
    }
}

impl From<Duration> for Ttl {
    /// For this time from now on.
    fn from(ttl: Duration) -> Self {
        Ttl(ttl.into())
    }
}

//! The time to live (TTL) of a key.

use std::time::Duration;

/// A time to live: a [`Duration`] from 1 second to 10 years, an
/// [absolute expiry time](Ttl::until_ms), or [`Ttl::UNLIMITED`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ttl(pub(crate) quorate_protocol::ExpirySpec);

impl Ttl {
    /// Never expires, even if the bucket has a
    /// [default TTL](crate::EnsureBucketRequest::default_ttl).
    pub const UNLIMITED: Ttl = Ttl(quorate_protocol::ExpirySpec::Unlimited);

    /// Expires at this time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn until_ms(expires_ms: u64) -> Ttl {
        Ttl(quorate_protocol::ExpirySpec::Until(expires_ms))
    }
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Self {
        Ttl(ttl.into())
    }
}

/// How long a key has left, as [`Bucket::ttl`](crate::Bucket::ttl) returns it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemainingTtl {
    /// The key does not expire.
    Unlimited,
    /// The key expires after this time.
    Limited(Duration),
}

pub(crate) fn millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}

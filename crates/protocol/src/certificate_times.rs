//! The validity of a certificate, for its renewal and for the status of a node.

use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// The last second of the year 9999, which is the latest time that RFC 3339 can express.
const YEAR_9999_S: u64 = 253_402_300_799;

/// The validity of a certificate, in seconds since the Unix epoch. All fields are 0 if it is
/// unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CertificateValidity {
    /// Issue time.
    pub since_s: u64,
    /// Expiry time, inclusive.
    pub until_s: u64,
    /// Time at which renewal is due.
    pub renew_s: u64,
}

impl CertificateValidity {
    /// Whether it should be renewed at time `now_s`.
    #[must_use]
    pub fn is_due(&self, now_s: u64) -> bool {
        self.until_s > 0 && now_s >= self.renew_s
    }

    /// The last second in which it is valid, as text: in UTC and RFC 3339 format.
    #[must_use]
    pub fn until_text(&self) -> String {
        let until = Duration::from_secs(self.until_s.min(YEAR_9999_S));
        humantime::format_rfc3339_seconds(UNIX_EPOCH + until).to_string()
    }
}

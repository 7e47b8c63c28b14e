//! The validity of a certificate, for its renewal and for the status of a node.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::timestamp::format_timestamp_s;

/// How long before a CA's expiry the warning starts. A rotation involves every node and client, so
/// this is twice the warning period for a certificate. The alert `QuorateCaExpiring` uses the same
/// period.
const CA_WARNING_S: u64 = 60 * 86_400;

/// A certificate's validity period, in seconds since the Unix epoch. All fields are 0 if the period
/// is unknown.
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
    /// Expiry time of the CA that issued the certificate, inclusive. Renewals do not extend it.
    pub ca_until_s: u64,
}

impl CertificateValidity {
    /// Whether the certificate is due for renewal at time `now_s`.
    #[must_use]
    pub fn is_due(&self, now_s: u64) -> bool {
        self.until_s > 0 && now_s >= self.renew_s
    }

    /// Formats the certificate's expiry time as RFC 3339 in UTC.
    #[must_use]
    pub fn format_expiry(&self) -> String {
        format_timestamp_s(self.until_s)
    }

    /// Whether the CA should be rotated at time `now_s`, because it expires soon or has expired.
    #[must_use]
    pub fn is_ca_expiring(&self, now_s: u64) -> bool {
        self.ca_until_s > 0 && now_s.saturating_add(CA_WARNING_S) >= self.ca_until_s
    }

    /// Whether the certificate lasts as long as its CA, so that a renewal cannot extend it.
    #[must_use]
    pub fn is_capped_by_ca(&self) -> bool {
        self.ca_until_s > 0 && self.until_s >= self.ca_until_s
    }

    /// Formats the CA's expiry time as RFC 3339 in UTC.
    #[must_use]
    pub fn format_ca_expiry(&self) -> String {
        format_timestamp_s(self.ca_until_s)
    }
}

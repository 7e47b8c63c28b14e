//! Principals: the credentials on whose behalf a request is made.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// An authenticated credential, with the facts that determine its share of cluster resources.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Principal {
    /// The credential name.
    pub name: String,
    /// The [bucket patterns](crate::matches_bucket_pattern) to which the credential is limited.
    /// Empty if it applies to all buckets.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub buckets: Vec<String>,
    /// Whether the credential has the `operator` role.
    pub is_operator: bool,
}

impl Principal {
    /// Whether the credential is limited to certain buckets.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !self.buckets.is_empty()
    }

    /// Returns the credential whose quota is charged for a request with these
    /// [principals](crate::Header::principals). This is usually the end user's. If the gateway's
    /// credential is limited to certain buckets, the gateway is charged instead, because it may
    /// belong to a tenant who could invent user names.
    #[must_use]
    pub fn quota_owner(principals: &[Principal]) -> Option<&str> {
        let limited = principals.iter().rfind(|principal| principal.is_limited());
        limited
            .or(principals.first())
            .map(|principal| principal.name.as_str())
    }
}

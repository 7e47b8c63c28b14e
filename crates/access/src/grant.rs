//! Grants: the roles of a credential, and the buckets to which they apply.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use quorate_protocol::{BUCKET_BYTES_MAX, matches_bucket_pattern};
use serde::{Deserialize, Serialize};

use crate::permissions::{RequiredPermission, Scope};
use crate::role::Role;

/// A credential's roles and the buckets to which they apply.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Grant {
    /// The granted roles.
    pub roles: BTreeSet<Role>,
    /// Restricts the `read`, `write` and `buckets` roles to these buckets. Empty means all buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketPattern>,
}

impl Grant {
    /// Whether the grant is restricted to certain buckets.
    pub(crate) fn is_limited(&self) -> bool {
        !self.buckets.is_empty() && self.buckets.iter().all(|pattern| pattern.0 != "*")
    }

    /// Whether the grant satisfies the required permission.
    pub(crate) fn allows(&self, required: RequiredPermission<'_>) -> bool {
        let has_role = required
            .roles
            .iter()
            .any(|role| self.roles.iter().any(|own| own.includes(*role)));
        let is_unlimited = self.buckets.is_empty();
        has_role
            && match required.scope {
                Scope::Cluster => true,
                Scope::AllBuckets => is_unlimited,
                Scope::Bucket(bucket) => {
                    is_unlimited || self.buckets.iter().any(|pattern| pattern.matches(bucket))
                }
            }
    }
}

/// A bucket name, or a name prefix followed by `*`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BucketPattern(String);

impl BucketPattern {
    /// Whether the pattern matches the bucket name.
    #[must_use]
    pub fn matches(&self, bucket: &str) -> bool {
        matches_bucket_pattern(&self.0, bucket)
    }
}

impl FromStr for BucketPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.strip_suffix('*').unwrap_or(text);
        if text.is_empty() || name.contains('*') || name.len() > BUCKET_BYTES_MAX {
            return Err(format!(
                "invalid bucket pattern '{text}': expected a bucket name, or a prefix followed \
                 by '*', such as 'cart*'"
            ));
        }
        Ok(BucketPattern(text.to_owned()))
    }
}

impl TryFrom<String> for BucketPattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<BucketPattern> for String {
    fn from(pattern: BucketPattern) -> String {
        pattern.0
    }
}

impl fmt::Display for BucketPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_exact_names_or_prefixes() {
        let matches =
            |pattern: &str, bucket| pattern.parse::<BucketPattern>().unwrap().matches(bucket);
        assert!(matches("cart", "cart"));
        assert!(!matches("cart", "carts"));
        assert!(matches("cart*", "cart") && matches("cart*", "carts"));
        assert!(!matches("cart*", "car"));
        assert!(matches("*", "anything"));
        for wrong in ["", "a*b", "**", &"x".repeat(BUCKET_BYTES_MAX + 1)] {
            assert!(wrong.parse::<BucketPattern>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_grant_needs_the_role_and_the_bucket() {
        let grant = Grant {
            roles: [Role::Write, Role::Metrics].into(),
            buckets: vec!["cart*".parse().unwrap()],
        };
        let allows = |grant: &Grant, role: &'static [Role], scope| {
            grant.allows(RequiredPermission { roles: role, scope })
        };
        let carts = Scope::Bucket("carts");
        assert!(allows(&grant, &[Role::Read], carts));
        assert!(allows(&grant, &[Role::Write], carts));
        assert!(allows(&grant, &[Role::Buckets, Role::Read], carts));
        assert!(!allows(&grant, &[Role::Write], Scope::Bucket("users")));
        assert!(!allows(&grant, &[Role::Write], Scope::AllBuckets));
        assert!(!allows(&grant, &[Role::Buckets], carts));
        assert!(allows(&grant, &[Role::Metrics], Scope::Cluster));
        assert!(!allows(&grant, &[Role::Operator], Scope::Cluster));
        assert!(!allows(&Grant::default(), &[Role::Read], carts));
    }
}

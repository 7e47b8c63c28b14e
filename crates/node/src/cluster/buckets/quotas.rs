//! Quotas for bucket names and keyspaces: a total limit, and a share per credential.
//!
//! The table records no owners. A credential that is limited to some buckets is charged for the
//! buckets that match its patterns. Credentials for all buckets are charged for the whole table,
//! and leave one share free unless they are operators.
//!
//! *Invariant:* only the coordinator of a client request checks quotas. Replication and merges
//! never do, so concurrent creations at several nodes can exceed a limit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_protocol::{
    BUCKETS_MAX, BucketEntry, KEYSPACES_MAX, LIMITED_BUCKETS_MAX, LIMITED_KEYSPACES_MAX, Principal,
    RESERVED_PREFIX, matches_bucket_pattern,
};

use super::BucketCatalog;

struct Quota {
    resource: &'static str,
    total: usize,
    share: usize,
}

const NAMES: Quota = Quota {
    resource: "bucket names",
    total: BUCKETS_MAX,
    share: LIMITED_BUCKETS_MAX,
};

const KEYSPACES: Quota = Quota {
    resource: "keyspaces",
    total: KEYSPACES_MAX,
    share: LIMITED_KEYSPACES_MAX,
};

/// The error for a new entry that would exceed a quota.
pub(crate) struct QuotaExceeded {
    pub(crate) resource: &'static str,
    /// Whether the client has reached its own share, and not only the total limit.
    pub(crate) is_share: bool,
    pub(crate) message: String,
}

impl Quota {
    /// Checks that one more entry fits. `used` is the total usage, and `used_by` returns the usage
    /// of a limited credential.
    fn check(
        &self,
        principals: &[Principal],
        used: usize,
        used_by: impl Fn(&Principal) -> usize,
        hint: impl FnOnce() -> String,
    ) -> Result<(), QuotaExceeded> {
        // The reserved share is available to limited credentials and operators. Only the last
        // principal is authenticated, so the earlier, asserted ones cannot raise the limit.
        let may_use_reserve = principals.last().is_some_and(Principal::is_limited)
            || principals
                .iter()
                .all(|principal| principal.is_limited() || principal.is_operator);
        let unreserved = self.total - self.share;
        let exhausted = principals
            .iter()
            .find(|principal| principal.is_limited() && used_by(principal) >= self.share);
        let (subject, limit) = if let Some(principal) = exhausted {
            let name = &principal.name;
            let buckets = principal.buckets.join(", ");
            let subject = format!("credential '{name}' (buckets {buckets}) has");
            (subject, self.share)
        } else if used >= self.total {
            ("the cluster has".to_owned(), self.total)
        } else if used >= unreserved && !may_use_reserve {
            let subject = "the non-operator credential has";
            (subject.to_owned(), unreserved)
        } else {
            return Ok(());
        };
        let resource = self.resource;
        let hint = hint();
        Err(QuotaExceeded {
            resource,
            is_share: limit < self.total,
            message: format!(
                "quota exceeded: {subject} reached its limit of {limit} {resource}, {hint}"
            ),
        })
    }
}

fn may_use(principal: &Principal, bucket: &str) -> bool {
    let mut patterns = principal.buckets.iter();
    !principal.is_limited() || patterns.any(|pattern| matches_bucket_pattern(pattern, bucket))
}

impl BucketCatalog {
    /// Checks that a client may add the name and the keyspace of this entry, if they are new.
    pub(crate) fn check_quotas(
        &self,
        entry: &BucketEntry,
        principals: &[Principal],
    ) -> Result<(), QuotaExceeded> {
        if entry.name.starts_with(RESERVED_PREFIX) {
            return Ok(());
        }
        if !self.known.contains_key(&entry.name) {
            NAMES.check(
                principals,
                self.known.len(),
                |principal| self.entries_matching(&principal.buckets).len(),
                || self.names_hint(principals),
            )?;
        }
        let keyspace = entry.keyspace(self.defaults.n);
        if keyspace.is_ok_and(|keyspace| self.placement(keyspace.id()).is_none()) {
            let creators = &self.keyspace_creators;
            KEYSPACES.check(
                principals,
                creators.len(),
                |principal| {
                    creators
                        .iter()
                        .filter(|bucket| may_use(principal, bucket))
                        .count()
                },
                || {
                    "including those dropped since the last restart; reuse an existing keyspace"
                        .to_owned()
                },
            )?;
        }
        Ok(())
    }

    /// Returns the entries that match any of `patterns`, keyed by name.
    fn entries_matching(&self, patterns: &[String]) -> BTreeMap<&str, &BucketEntry> {
        let mut found = Vec::new();
        for pattern in BTreeSet::from_iter(patterns) {
            let first = Bound::Included(pattern.trim_end_matches('*'));
            let range = self
                .known
                .range::<str, _>((first, Bound::Unbounded))
                .take_while(|(name, _)| matches_bucket_pattern(pattern, name));
            found.extend(range.map(|(name, known)| (name.as_str(), &known.entry)));
        }
        found.into_iter().collect()
    }

    /// Builds the error hint for the name quota. Dropped buckets keep their entries, because a node
    /// that was down must learn of the drop, but their names can be reused.
    fn names_hint(&self, principals: &[Principal]) -> String {
        let mut dropped = match principals.iter().rfind(|principal| principal.is_limited()) {
            Some(principal) => self
                .entries_matching(&principal.buckets)
                .into_values()
                .collect::<Vec<_>>(),
            None => self
                .known
                .values()
                .map(|known| &known.entry)
                .collect::<Vec<_>>(),
        };
        dropped.retain(|e| {
            !e.is_in_use()
                && principals
                    .iter()
                    .all(|principal| may_use(principal, &e.name))
        });
        let hint = match dropped.first() {
            None => "use key prefixes in an existing bucket".to_owned(),
            Some(first) => format!(
                "reuse one of the {} dropped names, such as '{}'",
                dropped.len(),
                first.name
            ),
        };
        format!("including dropped buckets; {hint}")
    }
}

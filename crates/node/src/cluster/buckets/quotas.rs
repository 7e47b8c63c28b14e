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

/// A quota that has no room for a new entry.
pub(crate) struct QuotaExceeded {
    pub(crate) resource: &'static str,
    /// Whether the client has reached its own share, and not only the total limit.
    pub(crate) is_share: bool,
    pub(crate) message: String,
}

impl Quota {
    /// Checks for room. `used` is the total usage, and `used_by` that of a limited credential.
    fn check(
        &self,
        principals: &[Principal],
        used: usize,
        used_by: impl Fn(&Principal) -> usize,
        hint: impl FnOnce() -> String,
    ) -> Result<(), QuotaExceeded> {
        let mut limited = principals.iter().filter(|one| one.is_limited());
        // The node has verified only the last principal. An asserted one cannot lift its limit.
        let has_reserve = |one: &Principal| one.is_limited() || one.is_operator;
        let may_use_reserve = principals.last().is_some_and(Principal::is_limited)
            || principals.iter().all(has_reserve);
        let unreserved = self.total - self.share;
        let full = limited.find(|one| used_by(one) >= self.share);
        let (who, limit) = if let Some(one) = full {
            let (name, buckets) = (&one.name, one.buckets.join(", "));
            let who = format!("credential '{name}' (buckets {buckets}) has");
            (who, self.share)
        } else if used >= self.total {
            ("the cluster has".to_owned(), self.total)
        } else if used >= unreserved && !may_use_reserve {
            let who = "the non-operator credential has";
            (who.to_owned(), unreserved)
        } else {
            return Ok(());
        };
        let (resource, hint) = (self.resource, hint());
        Err(QuotaExceeded {
            resource,
            is_share: limit < self.total,
            message: format!(
                "quota exceeded: {who} reached its limit of {limit} {resource}, {hint}"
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
            let used_by = |one: &Principal| self.matching(&one.buckets).len();
            let hint = || self.names_hint(principals);
            NAMES.check(principals, self.known.len(), used_by, hint)?;
        }
        let keyspace = entry.keyspace(self.defaults.n);
        if keyspace.is_ok_and(|keyspace| self.placement(keyspace.id()).is_none()) {
            let creators = &self.keyspace_creators;
            let used_by = |one: &Principal| creators.iter().filter(|b| may_use(one, b)).count();
            KEYSPACES.check(principals, creators.len(), used_by, || {
                "including those dropped since the last restart; reuse an existing keyspace"
                    .to_owned()
            })?;
        }
        Ok(())
    }

    /// The entries that match one of these patterns, by name.
    fn matching(&self, patterns: &[String]) -> BTreeMap<&str, &BucketEntry> {
        let mut found = Vec::new();
        for pattern in BTreeSet::from_iter(patterns) {
            let first = Bound::Included(pattern.trim_end_matches('*'));
            let range = self.known.range::<str, _>((first, Bound::Unbounded));
            let range = range.take_while(|(name, _)| matches_bucket_pattern(pattern, name));
            found.extend(range.map(|(name, known)| (name.as_str(), &known.entry)));
        }
        BTreeMap::from_iter(found)
    }

    /// Dropped buckets keep their entries, because a node that was down must learn of the drop.
    /// Their names can be used again.
    fn names_hint(&self, principals: &[Principal]) -> String {
        let mut dropped = match principals.iter().rfind(|one| one.is_limited()) {
            Some(one) => Vec::from_iter(self.matching(&one.buckets).into_values()),
            None => Vec::from_iter(self.known.values().map(|known| &known.entry)),
        };
        dropped.retain(|e| !e.is_in_use() && principals.iter().all(|one| may_use(one, &e.name)));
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

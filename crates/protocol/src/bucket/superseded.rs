//! Superseded bucket generations. A *generation* is one incarnation of a bucket's name, like a
//! table id in Cassandra. It is superseded if an explicit creation, rather than a drop, ended it.
//!
//! A write that races with the creation can be acknowledged in such a generation, so nodes keep its
//! records, and operators can export them under a reserved name.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketEntry, Properties, PropertyUpdates};

/// The name prefix of superseded generations. Like all `quorate.` names, it is reserved.
const PREFIX: &str = "quorate.superseded.";

/// The earlier generations of a bucket that were not dropped.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct SupersededGenerations {
    /// All generations of the bucket below this number have been dropped.
    pub dropped_before: u32,
    /// The generations that were created or written to, ascending, with their properties.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub used: Vec<(u32, Option<Properties>)>,
}

impl SupersededGenerations {
    /// The name under which operators list and drop a superseded generation.
    #[must_use]
    pub fn name(bucket: &str, generation: u32) -> String {
        format!("{PREFIX}{generation}.{bucket}")
    }

    /// Parses the name of a superseded generation into bucket and generation. `None` for any other
    /// name.
    #[must_use]
    pub fn parse_name(name: &str) -> Option<(&str, u32)> {
        let (generation, bucket) = name.strip_prefix(PREFIX)?.split_once('.')?;
        Some((bucket, generation.parse().ok()?))
    }

    /// Returns the bucket name within the name of a superseded generation. Any other name is
    /// returned unchanged.
    #[must_use]
    pub fn bucket_of(name: &str) -> &str {
        SupersededGenerations::parse_name(name).map_or(name, |(bucket, _)| bucket)
    }
}

impl BucketEntry {
    /// Returns the generation number below which all generations of the bucket have been dropped.
    #[must_use]
    pub fn dropped_before(&self) -> u32 {
        let superseded = self.superseded.as_ref();
        superseded.map_or(self.generation, |all| all.dropped_before)
    }

    /// The superseded generations that were created or written to, ascending.
    #[must_use]
    pub fn superseded_in_use(&self) -> &[(u32, Option<Properties>)] {
        self.superseded.as_ref().map_or(&[], |all| &all.used)
    }

    /// Whether two entries of a bucket have the same generation, version, current properties and
    /// restore state.
    #[must_use]
    pub fn is_same_version(&self, other: &BucketEntry) -> bool {
        (self.generation, self.version) == (other.generation, other.version)
            && self.current_properties() == other.current_properties()
            && self.restore == other.restore
    }

    /// Merges two entries of a bucket. The greater entry wins. The result retains every earlier
    /// generation that neither entry has dropped, and is explicit if either entry is. If both
    /// entries stem from the same creation, their updates merge per property, even across a clear.
    /// Within a generation, the later restore phase wins.
    ///
    /// If the entries stem from different creations, the loser's updates are discarded. This is
    /// not associative, because a later version or a clear of the loser can still win.
    /// Tables converge nevertheless: the winning creation does not depend on the merge order, and
    /// once all nodes have its greatest version, no merge discards its updates.
    #[must_use]
    pub fn join(&self, other: &BucketEntry) -> BucketEntry {
        let winner = self.max(other);
        let loser = self.min(other);
        let dropped_before = self.dropped_before().max(other.dropped_before());
        let kept = dropped_before..winner.generation;
        let mut all = BTreeSet::new();
        for entry in [self, other] {
            all.extend(entry.superseded_in_use().iter().cloned());
            if entry.is_in_use() {
                all.insert((entry.generation, entry.fixed_properties()));
            }
        }
        let mut used = BTreeMap::from_iter(all);
        used.retain(|generation, _| kept.contains(generation));
        let mut restore = &winner.restore;
        if loser.generation == winner.generation {
            restore = restore.max(&loser.restore);
        }
        BucketEntry {
            restore: restore.clone(),
            superseded: (!kept.is_empty()).then(|| SupersededGenerations {
                dropped_before,
                used: used.into_iter().collect(),
            }),
            is_explicit: self.is_explicit || other.is_explicit,
            updates: winner.merged_updates(loser),
            ..winner.clone()
        }
    }

    /// Returns this entry's updates, merged with those of `other` if both entries stem from the
    /// same creation.
    #[must_use]
    pub fn merged_updates(&self, other: &BucketEntry) -> PropertyUpdates {
        if self.creation_identity() == other.creation_identity() {
            self.updates.join(&other.updates)
        } else {
            self.updates.clone()
        }
    }

    /// Identifies the bucket's creation by its generation and its fixed properties. The generation
    /// alone is not enough, because conflicting creations can share one, and their updates must not
    /// be merged.
    fn creation_identity(&self) -> (u32, Option<Properties>) {
        let created_in = self.generation.saturating_sub(self.clears);
        (created_in, self.fixed_properties())
    }

    fn fixed_properties(&self) -> Option<Properties> {
        self.properties.as_ref().map(Properties::only_fixed)
    }
}

impl Properties {
    /// Only the properties that are fixed within a generation.
    fn only_fixed(&self) -> Properties {
        Properties {
            kind: self.kind,
            n: self.n,
            regions: self.regions.clone(),
            group_by: self.group_by.clone(),
            consistency: self.consistency,
            keyspace_name: self.keyspace_name.clone(),
            keyspace_salt: self.keyspace_salt,
            ..Properties::default()
        }
    }
}

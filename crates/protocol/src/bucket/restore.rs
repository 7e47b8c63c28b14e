//! The state of a bucket's restore from a backup.
//!
//! A restore begins a new, *closed* generation of its bucket. Only the restore can read and write
//! that generation until it is opened, so a restore never competes with a client.
//!
//! *Invariant:* an open generation is never closed again. Merges keep the later [`RestorePhase`].

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketDescription, BucketEntry};

/// The progress of a restore, in ascending merge order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum RestorePhase {
    /// The restore is running or was interrupted. Clients are rejected.
    Closed,
    /// An operator has opened the bucket, which may lack keys of the backup.
    Abandoned,
    /// The restore has written all keys, and has opened the bucket.
    Complete,
}

/// Identifies the backed-up bucket that a restore copies.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RestoreSource {
    /// The id of the backed-up cluster.
    pub cluster: String,
    /// The backup's start time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The bucket's name in the backup.
    pub bucket: String,
}

/// The restore that began a bucket generation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RestoreState {
    /// The progress. This field must be declared first, because a merge picks the greater state.
    pub phase: RestorePhase,
    /// The origin of the keys.
    pub source: RestoreSource,
    /// The generation that the restore found empty and superseded.
    pub replaced_generation: u32,
}

fn is_closed(restore: Option<&RestoreState>) -> bool {
    restore.is_some_and(|restore| restore.phase == RestorePhase::Closed)
}

impl BucketEntry {
    /// Whether the bucket is closed to clients, because its restore is incomplete.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        is_closed(self.restore.as_deref())
    }
}

impl BucketDescription {
    /// Whether the bucket is closed to clients, because its restore is incomplete.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        is_closed(self.restore.as_deref())
    }
}

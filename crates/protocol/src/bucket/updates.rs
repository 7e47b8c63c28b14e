//! Bucket updates: one last-writer-wins register per mutable property.
//!
//! An update writes only the registers of the properties that it names, so it cannot undo an
//! update of another property. The validity of a mutable property does not depend on other mutable
//! properties, so every merge is valid.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket::{BucketEntry, Properties, PropertyChanges};
use crate::quorum::Quorum;

/// Identifies the bucket entry that updated a property. The greater stamp wins a merge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct UpdateStamp {
    /// The entry's generation. It is compared first, because a clear resets the version.
    pub generation: u32,
    /// The entry's version.
    pub version: u64,
}

/// The stamp and the value of a property's last update, if any.
type Register<T> = Option<(UpdateStamp, T)>;

/// The properties that were updated since a bucket was created.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct PropertyUpdates {
    r: Register<Option<Quorum>>,
    w: Register<Option<Quorum>>,
    pr: Register<Option<Quorum>>,
    pw: Register<Option<Quorum>>,
    dw: Register<Option<Quorum>>,
    max_siblings: Register<Option<u32>>,
    ttl_ms: Register<Option<u64>>,
    sloppy: Register<Option<bool>>,
    local_conditions: Register<bool>,
}

impl PropertyUpdates {
    /// Creates an update that sets each property named in `changes` to its value in `result`.
    #[must_use]
    pub fn new(stamp: UpdateStamp, changes: &PropertyChanges, result: &Properties) -> Self {
        PropertyUpdates {
            r: changes.r.map(|_| (stamp, result.r)),
            w: changes.w.map(|_| (stamp, result.w)),
            pr: changes.pr.map(|_| (stamp, result.pr)),
            pw: changes.pw.map(|_| (stamp, result.pw)),
            dw: changes.dw.map(|_| (stamp, result.dw)),
            max_siblings: changes.max_siblings.map(|_| (stamp, result.max_siblings)),
            ttl_ms: changes.ttl.map(|_| (stamp, result.ttl_ms)),
            sloppy: changes.sloppy.map(|_| (stamp, result.sloppy)),
            local_conditions: changes
                .local_conditions
                .map(|_| (stamp, result.local_conditions)),
        }
    }

    /// Whether no property was updated.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == PropertyUpdates::default()
    }

    /// Returns the later update of each property.
    #[must_use]
    pub fn join(&self, other: &PropertyUpdates) -> PropertyUpdates {
        PropertyUpdates {
            r: self.r.max(other.r),
            w: self.w.max(other.w),
            pr: self.pr.max(other.pr),
            pw: self.pw.max(other.pw),
            dw: self.dw.max(other.dw),
            max_siblings: self.max_siblings.max(other.max_siblings),
            ttl_ms: self.ttl_ms.max(other.ttl_ms),
            sloppy: self.sloppy.max(other.sloppy),
            local_conditions: self.local_conditions.max(other.local_conditions),
        }
    }
}

impl BucketEntry {
    /// Returns the [initial properties](BucketEntry::properties) with all updates applied.
    #[must_use]
    pub fn current_properties(&self) -> Option<Properties> {
        let mut current = self.properties.clone()?;
        apply(self.updates.r, &mut current.r);
        apply(self.updates.w, &mut current.w);
        apply(self.updates.pr, &mut current.pr);
        apply(self.updates.pw, &mut current.pw);
        apply(self.updates.dw, &mut current.dw);
        apply(self.updates.max_siblings, &mut current.max_siblings);
        apply(self.updates.ttl_ms, &mut current.ttl_ms);
        apply(self.updates.sloppy, &mut current.sloppy);
        apply(self.updates.local_conditions, &mut current.local_conditions);
        Some(current)
    }
}

fn apply<T>(register: Register<T>, property: &mut T) {
    if let Some((_, value)) = register {
        *property = value;
    }
}

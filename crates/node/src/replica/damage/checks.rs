//! The queues of the missing-value check, which decides whether a value that this replica has seen
//! but no longer has was deleted or lost (rule R3). `repair::missing` runs the checks.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_protocol::{BucketId, VnodeId};

use crate::replica::damage::Damage;
use crate::replica::rows::{KeyRef, OwnedKey};

/// The maximum number of keys that wait for a missing-value check.
const AWAITING_CHECK_MAX: usize = 1024;

/// The maximum number of deleted values that are remembered after their checks. On overflow, all
/// are forgotten, and checked again if they arrive again.
const FOUND_DELETED_MAX: usize = 16 * 1024;

impl Damage {
    /// Queues rejected values for a missing-value check. If the queue is full, they are left for
    /// the next exchange to find again.
    ///
    /// A value that was found deleted is checked again, because its removal may have failed.
    pub(crate) fn queue_missing_value_check(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        dots: &[Dot],
    ) {
        if dots.is_empty() || self.awaiting_check.len() >= AWAITING_CHECK_MAX {
            return;
        }
        let owned_key = (vnode, bucket, Bytes::copy_from_slice(key));
        self.awaiting_check
            .entry(owned_key)
            .or_default()
            .extend(dots);
    }

    /// How many keys wait for a missing-value check.
    pub(crate) fn queued_check_count(&self) -> usize {
        self.awaiting_check.len()
    }

    /// Takes the next key whose missing values are to be checked.
    pub(crate) fn pop_queued_check(&mut self) -> Option<(OwnedKey, BTreeSet<Dot>)> {
        self.awaiting_check.pop_first()
    }

    /// Starts watching a key for removals. Call this before querying other replicas about its
    /// missing values. If a removal arrives in the meantime, their replies must not be used to
    /// restore a value (rule R3).
    pub(crate) fn watch_removals(&mut self, key_ref: KeyRef<'_>, missing: &[Dot]) {
        self.removal_watches
            .insert(key_ref.row().into(), missing.to_vec());
    }

    /// Checks whether an incoming record removes a value of a watched key. A record with tombstones
    /// counts as a removal, unless it also contains all the missing values. Without this exception,
    /// every duplicate of a self-contained record would cancel the restoration of its value.
    pub(in crate::replica) fn check_removal_watch(
        &mut self,
        key_ref: KeyRef<'_>,
        incoming: &Record,
    ) {
        if self.removal_watches.is_empty() || incoming.tombstones().is_empty() {
            return;
        }
        let row = key_ref.row();
        if let Some(missing) = self.removal_watches.get(row.as_slice())
            && missing.iter().any(|dot| incoming.find(*dot).is_none())
        {
            self.removal_watches.remove(row.as_slice());
        }
    }

    /// Stops watching a key. Returns whether a removal has arrived since
    /// [`Damage::watch_removals`].
    pub(crate) fn unwatch_removals(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> bool {
        let row = KeyRef::new(vnode, bucket, key).row();
        self.removal_watches.remove(row.as_slice()).is_none()
    }

    /// Records that a check has found these values to be deleted.
    pub(in crate::replica) fn remember_deleted(&mut self, removed: &[Dot]) {
        if self.found_deleted.len() >= FOUND_DELETED_MAX {
            self.found_deleted.clear();
        }
        self.found_deleted.extend(removed);
    }

    /// Whether a recent check has found this value to be deleted.
    pub(in crate::replica) fn was_found_deleted(&self, dot: Dot) -> bool {
        self.found_deleted.contains(&dot)
    }
}

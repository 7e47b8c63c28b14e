//! The quarantine for keys whose record is corrupt or lost on this replica. Until such a key is
//! repaired, this replica neither serves reads of it nor votes on its values (rule R18).
//!
//! A damaged file may contain millions of keys, so the marks are kept only on disk. While any
//! exist, every read also looks up its key's mark.

use quorate_protocol::{Rejection, ScanRequest, VnodeId};
use quorate_storage::{Batch, Storage};

use crate::replica::damage::Damage;
use crate::replica::rows::corrupt_marks::Corruption;
use crate::replica::rows::{KeyRef, OwnedKey, corrupt_marks, unreadable};

impl Damage {
    /// Returns an upper bound for the number of keys that are marked as corrupt or lost.
    pub(crate) fn corrupt_key_count(&self) -> u64 {
        self.corrupt_keys
    }

    /// Takes the oldest corruption that is not reported yet.
    pub(crate) fn next_corruption(&mut self) -> Option<Corruption> {
        self.corruption_found.pop_front()
    }

    /// Whether a key's record is corrupt or lost.
    ///
    /// # Errors
    /// Fails if the disk cannot be read.
    pub(in crate::replica) fn is_corrupt(
        &self,
        storage: &dyn Storage,
        key_ref: KeyRef<'_>,
    ) -> Result<bool, Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(false);
        }
        corrupt_marks::contains(storage, key_ref).map_err(|e| unreadable(&e))
    }

    /// Rejects a scan if the record of a key in its range is corrupt or lost.
    pub(in crate::replica) fn check_range(
        &self,
        storage: &dyn Storage,
        vnode: VnodeId,
        scan: &ScanRequest,
    ) -> Result<(), Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(());
        }
        if corrupt_marks::any_in_scan_range(storage, vnode, scan).map_err(|e| unreadable(&e))? {
            return Err(Rejection::Corrupt("repair in progress".to_owned()));
        }
        Ok(())
    }

    /// Returns up to `count` corrupt keys after `last`, wrapping around at the end. The result is
    /// empty if the disk cannot be read.
    pub(in crate::replica) fn next_corrupt_keys(
        &mut self,
        storage: &dyn Storage,
        last: Option<&OwnedKey>,
        count: usize,
    ) -> Vec<OwnedKey> {
        let last = last.map(|(vnode, bucket, key)| KeyRef::new(*vnode, *bucket, key));
        let Ok(rows) = corrupt_marks::next(storage, last, count) else {
            return Vec::new();
        };
        if rows.len() < count {
            // The scan found all marks, so correct the count, which is too high if marks were
            // deleted with their vnode.
            self.corrupt_keys = rows.len() as u64;
        }
        rows.into_iter().flatten().collect()
    }

    /// Queues corruption for [`Damage::next_corruption`].
    pub(in crate::replica) fn report(&mut self, corruption: Corruption) {
        self.corruption_found.push_back(corruption);
    }

    /// Adds the mark of a key that has none to `batch`, and reports the corruption.
    pub(in crate::replica) fn mark(&mut self, corruption: Corruption, batch: &mut Batch) {
        let (vnode, bucket, key) = &corruption.at;
        self.mark_for_repair(KeyRef::new(*vnode, *bucket, key), batch);
        self.report(corruption);
    }

    /// Like [`Damage::mark`], but reports no corruption.
    pub(in crate::replica) fn mark_for_repair(&mut self, key_ref: KeyRef<'_>, batch: &mut Batch) {
        corrupt_marks::put(key_ref, batch);
        self.corrupt_keys += 1;
    }

    /// Deletes a key's mark, because its record was repaired or its bucket was dropped.
    pub(in crate::replica) fn unmark(
        &mut self,
        storage: &dyn Storage,
        key_ref: KeyRef<'_>,
        batch: &mut Batch,
    ) {
        if self.is_corrupt(storage, key_ref) == Ok(true) {
            self.corrupt_keys -= 1;
        }
        corrupt_marks::delete(key_ref, batch);
    }
}

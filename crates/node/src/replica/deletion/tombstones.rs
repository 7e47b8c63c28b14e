//! The replica's side of tombstone garbage collection: confirms and purges tombstones, and scans
//! the tombstone index.
//!
//! *Invariant (R15):* a tombstone is purged only once every replica has durably seen the removed
//! dot and does not have its value. An expired value is deleted only once it has expired on every
//! replica.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, DotView as _, Record, Union};
use quorate_protocol::{BucketId, KeyTombstones, Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::deletion::expiry;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, OwnedKey, residual, tombstone_index, unreadable};
use crate::replica::session::live_dots;
use crate::replica::txn::RecordTxn;
use crate::replica::units::{decoded_cost, rate_limit_bytes};
use crate::replica::write::merge::MergeSource;

/// A confirm or purge request skips its remaining keys after this many work units, leaving them for
/// a later pass. The sender also limits the request, but knows only its own record sizes.
const REQUEST_UNITS_MAX: usize = 2048;

/// The approximate size of a GC mark with tombstones from three actors. If marks are larger, an
/// index scan returns fewer keys.
const USUAL_MARK_BYTES: usize = 80;

/// Consecutive keys of the tombstone index.
#[derive(Debug)]
pub(crate) struct IndexPage {
    /// Each key's tombstones and its GC mark, which may be empty.
    pub(crate) keys: Vec<(KeyTombstones, Bytes)>,
    /// The row at which to continue. `None` at the end of the vnode.
    pub(crate) next: Option<Vec<u8>>,
    /// The number of bytes read, as counted by [`rate_limit_bytes`].
    pub(crate) bytes: u64,
}

impl<W> Replica<W> {
    /// Merges tombstones, and returns those that this replica confirms, per key. Send the reply
    /// with `Disk::reply_after_group_commit`. `obsolete` indicates for each key whether its
    /// bucket generation has ended.
    pub(crate) fn confirm_tombstones(
        &mut self,
        vnode: VnodeId,
        tombstones: &[KeyTombstones],
        obsolete: &[bool],
    ) -> Result<Vec<Bytes>, Rejection> {
        if !self.is_intact(vnode)? {
            return Err(Rejection::Recovering(
                "local state may be incomplete".to_owned(),
            ));
        }
        let mut confirmed = Vec::with_capacity(tombstones.len());
        let mut units = 0;
        for (entry, is_obsolete) in tombstones.iter().zip(obsolete) {
            let removed = decode_removed_dots(entry)?;
            if *is_obsolete {
                // This bucket generation has ended, so none of its data is visible to clients.
                confirmed.push(removed.encode());
                continue;
            }
            if units > REQUEST_UNITS_MAX || self.is_corrupt(vnode, entry.bucket, &entry.key)? {
                confirmed.push(DotSet::new().encode());
                continue;
            }
            let record = self.load_record(vnode, entry.bucket, &entry.key)?;
            units += decoded_cost(&record);
            if entry.expired {
                confirmed.push(self.confirm_expired(vnode, &record, &removed)?.encode());
                continue;
            }
            // Confirm only the tombstones that this replica already stores. Merging a new tombstone
            // without the newer value would leave the key with no visible value. The requester will
            // send that value and retry.
            if self.would_change_read_results(vnode, entry.bucket, &entry.key, &record, &removed)? {
                confirmed.push(removed.intersection(record.tombstones()).encode());
                continue;
            }
            let incoming = Record::from_parts(Vec::new(), removed.clone());
            let record = self.merge_and_commit(
                vnode,
                entry.bucket,
                &entry.key,
                record,
                &incoming,
                MergeSource::Replica,
            )?;
            // This replica now has the tombstones, and none of the removed values is live.
            debug_assert!(record.live().iter().all(|s| !removed.contains(s.range.dot)));
            confirmed.push(removed.encode());
        }
        Ok(confirmed)
    }

    /// Returns the dots that this replica confirms: those whose values have expired here too, or
    /// were seen and have been removed.
    ///
    /// An unseen value is not confirmed, because it may still arrive. A CRDT's expiry time is not
    /// confirmed before the last item that expires with it, because the item could otherwise
    /// reappear.
    fn confirm_expired(
        &mut self,
        vnode: VnodeId,
        record: &Record,
        removed: &DotSet,
    ) -> Result<DotSet, Rejection> {
        let mut confirmed = self.vnode(vnode)?.seen().intersect_with(removed);
        confirmed.subtract(&live_dots(record));
        let expired = expiry::expired(record, self.wall_clock.expired_up_to_ms);
        confirmed.join(&removed.intersection(&expired));
        let mut used = BTreeSet::new();
        let mut expiries = Vec::new();
        for (sibling, end_ms) in record.live_with_deadlines() {
            if sibling.is_expiry() {
                expiries.push((sibling.range.dot, end_ms));
            } else if !removed.contains(sibling.range.dot) {
                used.insert(end_ms);
            }
        }
        expiries.retain(|(_, end_ms)| used.contains(end_ms));
        confirmed.subtract(&expiries.into_iter().map(|(dot, _)| dot).collect());
        Ok(confirmed)
    }

    /// Purges tombstones that every replica has confirmed. Returns the number of keys that had any.
    /// Appends each key that was read to `visited`, with its updated record.
    ///
    /// # Errors
    /// Fails at the first unreadable record. The preceding keys have been purged.
    pub(crate) fn purge_tombstones<'a>(
        &mut self,
        vnode: VnodeId,
        tombstones: &'a [KeyTombstones],
        obsolete: &[bool],
        visited: &mut Vec<(&'a KeyTombstones, Record)>,
    ) -> Result<u64, Rejection> {
        let mut txn = RecordTxn::new(vnode);
        let mut purged = 0;
        let current = tombstones
            .iter()
            .zip(obsolete)
            .filter(|(_, is_obsolete)| !**is_obsolete);
        let mut result = Ok(());
        let mut units = 0;
        for (entry, _) in current {
            result = self
                .load_record(vnode, entry.bucket, &entry.key)
                .and_then(|mut record| {
                    units += decoded_cost(&record);
                    purged += u64::from(self.purge_key(vnode, entry, &mut record, &mut txn)?);
                    visited.push((entry, record));
                    Ok(())
                });
            if result.is_err() || units > REQUEST_UNITS_MAX {
                break;
            }
        }
        // Commit even after a failure, because the in-memory state of the preceding keys has
        // already changed.
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        result.map(|()| purged)
    }

    /// Purges the tombstones or the expired values of one key, and adds the changed rows to
    /// `txn`. Returns whether the record changed.
    fn purge_key(
        &mut self,
        vnode: VnodeId,
        entry: &KeyTombstones,
        record: &mut Record,
        txn: &mut RecordTxn,
    ) -> Result<bool, Rejection> {
        let bucket = entry.bucket;
        let key = &entry.key[..];
        let removed = decode_removed_dots(entry)?;
        let key_ref = KeyRef::new(vnode, bucket, key);
        let before = RecordIndexInfo::from_record(record);
        let expired_up_to_ms = self.wall_clock.expired_up_to_ms;
        let had_any = if entry.expired {
            let expired = expiry::expired(record, expired_up_to_ms).intersection(&removed);
            record.drop_values(&expired);
            if !expired.is_empty() {
                self.records.count_expired_dropped();
            }
            !expired.is_empty()
        } else {
            let had_any = record.purge(&removed);
            // Keep the intervals with unseen dots as residual tombstones, so that their values
            // cannot be resurrected.
            let unseen = Union(self.vnode(vnode)?.seen(), record.tombstones()).uncovered(&removed);
            let kept = self.vnodes.keep_residual_tombstones(
                self.disk.storage(),
                key_ref,
                &unseen,
                txn.batch(),
            );
            kept.map_err(|e| unreadable(&e))?;
            had_any
        };
        if had_any {
            txn.put(&mut self.txn_context(), key_ref, &before, record);
        }
        if record.needs_purge() || !expiry::expired(record, expired_up_to_ms).is_empty() {
            // Clear the GC mark, so that the remainder is confirmed next. It may include expired
            // values that the sweep has already queued.
            tombstone_index::put_unmarked(key_ref, txn.batch());
        }
        Ok(had_any)
    }

    /// Writes a GC mark to the tombstone index row of each key. A mark consists of `epoch`, a flag
    /// byte for expired values, and the removed dots.
    pub(crate) fn mark_tombstones(
        &mut self,
        vnode: VnodeId,
        epoch: [u8; 8],
        keys: &[KeyTombstones],
    ) {
        let mut batch = Batch::new();
        for entry in keys {
            let key_ref = KeyRef::new(vnode, entry.bucket, &entry.key);
            let mark = [&epoch, &[u8::from(entry.expired)][..], &entry.dots].concat();
            tombstone_index::put_marked(key_ref, mark.into(), &mut batch);
        }
        if !batch.is_empty() {
            self.disk.commit_numbered(batch, DurabilityLevel::Written);
        }
    }

    /// Returns a vnode's tombstones for up to `count` keys starting at row `from`, and the resume
    /// position if more remain. Every record is read, so fewer keys are returned if the records
    /// average more than 8 KiB.
    pub(crate) fn scan_tombstones(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
    ) -> Result<(Vec<KeyTombstones>, Option<Vec<u8>>), Rejection> {
        let IndexPage { keys, next, .. } =
            self.scan_marked_tombstones(vnode, from, count, false)?;
        let tombstones = keys.into_iter().map(|(entry, _)| entry);
        Ok((tombstones.filter(|entry| !entry.expired).collect(), next))
    }

    /// Counts the keys with tombstones in a vnode, up to `limit`.
    pub(crate) fn count_tombstone_keys(
        &self,
        vnode: VnodeId,
        limit: usize,
    ) -> Result<usize, StorageError> {
        Ok(tombstone_index::scan(self.storage(), vnode, None, limit)?.len())
    }

    /// Counts the keys with tombstones in all vnodes. This scans the whole tombstone index.
    pub(crate) fn count_all_tombstone_keys(&self) -> Result<usize, StorageError> {
        tombstone_index::count(self.storage())
    }

    /// Returns the next keys to garbage-collect (see [`Replica::scan_marked_tombstones`]). If the
    /// vnode has none, removes it from `Records::vnodes_with_tombstones` and returns `None`.
    pub(crate) fn next_gc_page(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        expired_first: bool,
    ) -> Result<Option<IndexPage>, Rejection> {
        let is_first = from.is_none();
        let page = self.scan_marked_tombstones(vnode, from, count, expired_first)?;
        if is_first && page.keys.is_empty() && page.next.is_none() {
            self.records.dequeue_from_gc(vnode);
            return Ok(None);
        }
        Ok(Some(page))
    }

    /// Like [`Replica::scan_tombstones`], but includes the GC marks. For a key without purgeable
    /// tombstones, returns its expired values instead. With `expired_first`, expired values take
    /// precedence. Callers should alternate this flag, because a constantly used key always has
    /// both.
    fn scan_marked_tombstones(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        expired_first: bool,
    ) -> Result<IndexPage, Rejection> {
        let mut rows = Vec::new();
        let mut mark_bytes = 0;
        let mut next = None;
        let scanned =
            tombstone_index::visit(self.storage(), vnode, from.as_deref(), |row, mark| {
                rows.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(mark)));
                mark_bytes += mark.len();
                if rows.len() < count && mark_bytes < count * USUAL_MARK_BYTES {
                    return ControlFlow::Continue(());
                }
                next = Some([row, &[0]].concat());
                ControlFlow::Break(())
            });
        // The error may name the last readable row instead of the corrupt one.
        if let Err(StorageError::Corrupt { key, .. }) = &scanned
            && tombstone_index::is_corrupt(self.storage(), key)
            && let Some(key_ref) = tombstone_index::parse_key(key)
        {
            // The prefetch stopped at this row, so rescanning now would block the node on uncached
            // rows. Fail instead, and let the pass or exchange retry.
            self.rewrite_tombstone_row(key_ref);
        }
        scanned.map_err(|e| unreadable(&e))?;
        let mut tombstones = Vec::with_capacity(rows.len());
        let mut units = 2 * count;
        let mut bytes = 0;
        for (row, mark) in &rows {
            if units == 0 {
                next = Some(row.to_vec());
                break;
            }
            let Some(key_ref) = tombstone_index::parse_key(row) else {
                continue;
            };
            let KeyRef { bucket, key, .. } = key_ref;
            if self.is_corrupt(vnode, bucket, key)? {
                continue;
            }
            let record = self.load_record(vnode, bucket, key)?;
            units = units.saturating_sub(decoded_cost(&record));
            bytes += rate_limit_bytes(row, &record);
            let mut dots = DotSet::new();
            if expired_first || !record.needs_purge() {
                dots = expiry::expired(&record, self.wall_clock.expired_up_to_ms);
            }
            let expired = !dots.is_empty();
            if !expired && record.needs_purge() {
                dots = record.tombstones().clone();
            }
            if dots.is_empty() {
                let mut batch = Batch::new();
                let expiries = tombstone_index::delete(key_ref, &record, &mut batch);
                self.records.rewind_sweep(&expiries);
                self.disk.commit_numbered(batch, DurabilityLevel::Written);
                continue;
            }
            let entry = KeyTombstones {
                bucket,
                key: Bytes::copy_from_slice(key),
                dots: dots.encode(),
                expired,
            };
            tombstones.push((entry, mark.clone()));
        }
        Ok(IndexPage {
            keys: tombstones,
            next,
            bytes,
        })
    }

    /// Rewrites a corrupt or lost tombstone index row, without its GC mark.
    pub(in crate::replica) fn rewrite_tombstone_row(&mut self, key_ref: KeyRef<'_>) {
        let mut batch = Batch::new();
        tombstone_index::put_unmarked(key_ref, &mut batch);
        self.records.queue_for_gc(key_ref.vnode);
        self.disk.commit_numbered(batch, DurabilityLevel::Written);
    }

    /// Returns the tombstones of up to `count` keys for a replica that adopts this vnode's clock,
    /// and the resume position if more remain. Residual tombstones come last, because ordinary ones
    /// may become residual during the scan.
    pub(crate) fn scan_all_tombstones(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
    ) -> Result<(Vec<KeyTombstones>, Option<Vec<u8>>), Rejection> {
        let (mut found, from) = match from {
            Some(from) if residual::contains_position(vnode, &from) => (Vec::new(), Some(from)),
            from => match self.scan_tombstones(vnode, from, count)? {
                (found, None) if self.vnodes.residual(vnode).is_some() => (found, None),
                page => return Ok(page),
            },
        };
        let bounds = residual::vnode_bounds(vnode).resumed_at(from.as_deref());
        let page = residual::page(self.storage(), &bounds, count - found.len())
            .map_err(|e| unreadable(&e))?;
        found.extend(
            page.rows
                .into_iter()
                .map(|((_, bucket, key), dots)| KeyTombstones {
                    bucket,
                    key,
                    dots: dots.encode(),
                    expired: false,
                }),
        );
        Ok((found, page.next))
    }

    /// See [`key_residual_tombstones`](crate::replica::vnodes::Vnodes::key_residual_tombstones).
    pub(crate) fn key_residual_tombstones(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<DotSet, StorageError> {
        self.vnodes
            .key_residual_tombstones(self.disk.storage(), vnode, bucket, key)
    }

    /// See `Vnodes::record_completed_exchange`.
    pub(crate) fn record_completed_exchange(
        &mut self,
        id: VnodeId,
        other: NodeId,
        theirs: &DotSet,
        others: &[NodeId],
    ) -> Result<(), Rejection> {
        self.vnodes
            .record_completed_exchange(&mut self.disk, id, other, theirs, others)
    }

    /// See [`trim_residual_tombstones`](crate::replica::vnodes::Vnodes::trim_residual_tombstones).
    pub(crate) fn trim_residual_tombstones(
        &mut self,
        is_obsolete: impl Fn(&OwnedKey) -> bool,
    ) -> bool {
        self.vnodes
            .trim_residual_tombstones(&mut self.disk, is_obsolete)
    }

    /// See `Records::load_vnodes_with_tombstones`.
    pub(crate) fn load_vnodes_with_tombstones(
        &mut self,
        local_vnodes: Vec<VnodeId>,
    ) -> Result<(), StorageError> {
        self.records
            .load_vnodes_with_tombstones(self.disk.storage(), local_vnodes)
    }
}

/// Decodes the removed dots that another node has sent.
fn decode_removed_dots(entry: &KeyTombstones) -> Result<DotSet, Rejection> {
    DotSet::decode(&entry.dots)
        .map_err(|e| Rejection::Malformed(format!("cannot decode received tombstones: {e}")))
}

//! The replica's side of tombstone garbage collection: it confirms and purges tombstones, and scans
//! the index of the keys that have some.
//!
//! *Invariant (R15):* a tombstone is purged only once every replica has durably seen the removed
//! dot and does not have its value. An expired value is deleted only once it has expired on every
//! replica.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, DotView as _, ExpiryTime, Record, Sibling, Union};
use quorate_protocol::{BucketId, KeyTombstones, Refusal, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, Family, StorageError};

use crate::keys;
use crate::replica::deletion::expiry;
use crate::replica::merkle::trees::Shape;
use crate::replica::recovery::corruption;
use crate::replica::rows::lazy_purge;
use crate::replica::rows::lazy_purge::IndexScan;
use crate::replica::session::live_dots;
use crate::replica::units::{cost_of, rate_limit_bytes};
use crate::replica::{Replica, Source, unreadable};

/// A request to confirm or purge skips its remaining keys after this many units of work. A later
/// pass finds them again. The sender bounds the request too, but only by its own records.
const REQUEST_UNITS_MAX: usize = 2048;

/// The bytes of a mark before its dots. See [`Replica::mark_tombstones`].
const MARK_HEADER_BYTES: usize = 8 + 1;

/// A mark with the tombstones of three actors has about this size. With larger marks, a scan of the
/// index returns fewer keys.
const USUAL_MARK_BYTES: usize = 80;

/// Consecutive keys of the tombstone index.
#[derive(Debug)]
pub(crate) struct IndexPage {
    /// The tombstones of each key, and its mark of garbage collection, which may be empty.
    pub(crate) keys: Vec<(KeyTombstones, Bytes)>,
    /// Whether the scan has skipped busy keys.
    pub(crate) has_skipped: bool,
    /// The row at which to continue. `None` at the end of the vnode.
    pub(crate) next: Option<Vec<u8>>,
    /// What was read, see [`rate_limit_bytes`].
    pub(crate) bytes: u64,
}

impl<W> Replica<W> {
    /// Merges tombstones, and returns the tombstones that this replica confirms, for each key. Send
    /// the reply with [`Replica::reply_after_group_commit`]. `over` says for each key whether its
    /// bucket generation is over.
    pub(crate) fn confirm_tombstones(
        &mut self,
        vnode: VnodeId,
        tombstones: &[KeyTombstones],
        over: &[bool],
    ) -> Result<Vec<Bytes>, Refusal> {
        if !self.is_intact(vnode)? {
            return Err(Refusal::Recovering(
                "it has lost state, or does not know yet whether it has".to_owned(),
            ));
        }
        let (mut confirmed, mut units) = (Vec::with_capacity(tombstones.len()), 0);
        for (entry, over) in tombstones.iter().zip(over) {
            let removed = removed(entry)?;
            if *over {
                // This generation of the bucket is over, so no client is shown anything of it.
                confirmed.push(removed.encode());
                continue;
            }
            if units > REQUEST_UNITS_MAX || self.is_corrupt(vnode, entry.bucket, &entry.key)? {
                confirmed.push(DotSet::new().encode());
                continue;
            }
            let record = self.load_record(vnode, entry.bucket, &entry.key)?;
            units += cost_of(&record);
            if entry.expired {
                confirmed.push(self.confirm_expired(vnode, &record, &removed)?.encode());
                continue;
            }
            // If this replica merged a tombstone without the value that replaced the removed one,
            // it would show neither. So confirm only the tombstones that it has already. The node
            // that asked will send the value, and ask again.
            if self.would_change_answers(vnode, entry.bucket, &entry.key, &record, &removed)? {
                confirmed.push(removed.intersection(record.tombstones()).encode());
                continue;
            }
            let incoming = Record::from_parts(Vec::new(), removed.clone());
            let record = self.apply(
                vnode,
                entry.bucket,
                &entry.key,
                record,
                &incoming,
                Source::Replica,
            )?;
            // This replica now has the removal, and shows none of the removed values.
            debug_assert!(record.live().iter().all(|s| !removed.contains(s.range.dot)));
            confirmed.push(removed.encode());
        }
        Ok(confirmed)
    }

    /// Returns the dots that this replica confirms: their values have expired here too, or were
    /// here and are gone. It does not confirm a value that it has never seen, because a copy may
    /// still arrive. It does not confirm the expiry time of a CRDT before the last item that
    /// expires with it. Without the expiry time, the item might return.
    fn confirm_expired(
        &mut self,
        vnode: VnodeId,
        record: &Record,
        removed: &DotSet,
    ) -> Result<DotSet, Refusal> {
        let mut confirmed = self.vnode(vnode)?.seen().among(removed);
        confirmed.subtract(&live_dots(record));
        let expired = expiry::expired(record, self.wall_clock.expired_up_to_ms);
        confirmed.join(&removed.intersection(&expired));
        let live = record.live().iter();
        let kept = live.filter(|s| !s.is_expiry() && !removed.contains(s.range.dot));
        let used: BTreeSet<ExpiryTime> = kept.map(Sibling::value_name).collect();
        let still_used = record.expiries().filter(|s| used.contains(&s.value_name()));
        confirmed.subtract(&still_used.map(|expiry| expiry.range.dot).collect());
        Ok(confirmed)
    }

    /// Purges tombstones that every replica has confirmed. Returns the number of keys that had any.
    /// Adds each key that it has read to `visited`, with its record afterwards.
    ///
    /// # Errors
    /// The refusal of the first key whose record cannot be read. The keys before it are done.
    pub(crate) fn purge_tombstones<'a>(
        &mut self,
        vnode: VnodeId,
        tombstones: &'a [KeyTombstones],
        over: &[bool],
        visited: &mut Vec<(&'a KeyTombstones, Record)>,
    ) -> Result<u64, Refusal> {
        let (mut batch, mut touched) = (Batch::new(), Vec::new());
        let rest = tombstones.iter().zip(over).filter(|(_, over)| !**over);
        let (mut done, mut units) = (Ok(()), 0);
        for (entry, _) in rest {
            done = self
                .load_record(vnode, entry.bucket, &entry.key)
                .and_then(|mut record| {
                    units += cost_of(&record);
                    if self.purge_key(vnode, entry, &mut record, &mut batch)? {
                        touched.push(keys::record(vnode, entry.bucket, &entry.key).into());
                    }
                    visited.push((entry, record));
                    Ok(())
                });
            if done.is_err() || units > REQUEST_UNITS_MAX {
                break;
            }
        }
        // Commit even after a failure, because the state in memory has already changed for the keys
        // before it.
        let purged = touched.len() as u64;
        if !batch.is_empty() {
            self.commit_numbered(batch, DurabilityLevel::Written);
            for at in touched {
                self.note_unwritten(at);
            }
        }
        done.map(|()| purged)
    }

    /// Purges the tombstones or the expired values of one key, and adds the changed rows to
    /// `batch`. Returns whether this has changed the record.
    fn purge_key(
        &mut self,
        vnode: VnodeId,
        entry: &KeyTombstones,
        record: &mut Record,
        batch: &mut Batch,
    ) -> Result<bool, Refusal> {
        let (bucket, key, removed) = (entry.bucket, &entry.key[..], removed(entry)?);
        let row = keys::tombstones(vnode, bucket, key);
        let (before, is_lazy) = (Shape::of(record), self.is_purged_lazily(record));
        let expired_up_to_ms = self.wall_clock.expired_up_to_ms;
        let marker = lazy_purge::marker_of(record);
        let had_any = if entry.expired {
            let expired = expiry::expired(record, expired_up_to_ms).intersection(&removed);
            record.drop_values(&expired);
            self.sweep.dropped += u64::from(!expired.is_empty());
            !expired.is_empty()
        } else {
            // A lazy purge removes all tombstones of a key, so it waits until all are confirmed.
            let must_wait = is_lazy && !removed.covers(record.tombstones());
            let had_any = !must_wait && record.purge(&removed);
            // Keep the intervals with unseen dots as residual tombstones. Otherwise their values
            // could come back.
            let rest = Union(self.vnode(vnode)?.seen(), record.tombstones()).uncovered(&removed);
            let kept = self.keep_residual_tombstones((vnode, bucket, key), &rest, batch);
            kept.map_err(|e| unreadable(&e))?;
            had_any
        };
        // A record from which values were dropped had expired values, so it is not lazy.
        if had_any && is_lazy {
            batch.put(
                Family::Meta,
                keys::purge_marker(vnode.partition, bucket, key),
                marker,
            );
            self.delete_index_row((vnode, bucket, key), record, batch);
        } else if had_any {
            self.put_record(vnode, bucket, key, &before, record, batch);
        } else if is_lazy && self.has_other_confirmation(&row, entry) {
            // Keep the mark. Otherwise a second collector with fewer tombstones could clear it in
            // every pass, and starve the purge.
            return Ok(false);
        }
        if !record.tombstones().is_empty() || !expiry::expired(record, expired_up_to_ms).is_empty()
        {
            // Remove the mark of garbage collection, so that the rest is confirmed next. The rest
            // may be expired values, which the sweep has already passed on.
            batch.put(Family::Tombstones, row, Bytes::new());
        }
        Ok(had_any)
    }

    /// Whether the mark in this index row says that other dots are confirmed than those of `entry`.
    fn has_other_confirmation(&self, row: &[u8], entry: &KeyTombstones) -> bool {
        let mark = self.storage.get(Family::Tombstones, row).ok().flatten();
        let dots = mark.as_ref().and_then(|mark| mark.get(MARK_HEADER_BYTES..));
        dots.is_some_and(|dots| !dots.is_empty() && dots != entry.dots)
    }

    /// Deletes the index row of a record that has nothing to collect any more.
    fn delete_index_row(
        &mut self,
        (vnode, bucket, key): (VnodeId, BucketId, &[u8]),
        record: &Record,
        batch: &mut Batch,
    ) {
        debug_assert!(record.tombstones().is_empty());
        batch.delete(Family::Tombstones, keys::tombstones(vnode, bucket, key));
        // The clock may have been set back since the sweep has passed a value on. So the sweep
        // must visit it again.
        self.put_expiries(vnode, bucket, key, &expiry::expiries(record), batch);
    }

    /// Finds the vnodes that have tombstones to garbage-collect, with one seek for each. `own` are
    /// all vnodes of this node.
    pub(crate) fn load_vnodes_with_tombstones(
        &mut self,
        own: Vec<VnodeId>,
    ) -> Result<(), StorageError> {
        let mut from = Some(Vec::new());
        while let Some(at) = from.take() {
            let mut found = None;
            let visited = self
                .storage
                .visit(Family::Tombstones, &at, None, &mut |row, _| {
                    found = Some(Bytes::copy_from_slice(row));
                    ControlFlow::Break(())
                });
            // The key of a corrupt row is enough. If storage does not know it, any vnode may have
            // tombstones. The garbage collection forgets vnodes that have none.
            let corrupt = match corruption::skip_corrupt(visited, &at) {
                Err(StorageError::Corrupt { .. }) => {
                    self.vnodes_with_tombstones.extend(own);
                    return Ok(());
                }
                corrupt => corrupt?,
            };
            let Some(row) = found.or(corrupt.map(|(row, _)| row)) else {
                break;
            };
            let Some(vnode) = keys::vnode_of(&row) else {
                return Err(StorageError::Corrupt {
                    family: Family::Tombstones,
                    key: row,
                    reason: "not a row of the tombstone index".to_owned(),
                });
            };
            self.vnodes_with_tombstones.insert(vnode);
            from = keys::end_of(&keys::vnode_prefix(vnode));
        }
        Ok(())
    }

    /// Marks the rows of these keys in the tombstone index for garbage collection. A mark consists
    /// of `epoch`, a byte that says whether the values have expired, and the removed dots.
    pub(crate) fn mark_tombstones(
        &mut self,
        vnode: VnodeId,
        epoch: [u8; 8],
        keys: &[KeyTombstones],
    ) {
        let mut batch = Batch::new();
        for entry in keys {
            let row = keys::tombstones(vnode, entry.bucket, &entry.key);
            let mark = [&epoch, &[u8::from(entry.expired)][..], &entry.dots].concat();
            batch.put(Family::Tombstones, row, mark);
        }
        if !batch.is_empty() {
            self.commit_numbered(batch, DurabilityLevel::Written);
        }
    }

    /// Returns the next tombstones of a vnode, beginning at row `from`, for at most `count` keys.
    /// Also returns where to continue, if there are more. If the records have more than 8 KiB on
    /// average, it returns fewer keys, because it reads each record.
    pub(crate) fn tombstones_of(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
    ) -> Result<(Vec<KeyTombstones>, Option<Vec<u8>>), Refusal> {
        let IndexPage { keys, next, .. } =
            self.marked_tombstones_of(vnode, from, count, IndexScan::default())?;
        let tombstones = keys.into_iter().map(|(entry, _)| entry);
        Ok((tombstones.filter(|entry| !entry.expired).collect(), next))
    }

    /// The vnodes that may have tombstones to garbage-collect.
    pub(crate) fn vnodes_with_tombstones(&self) -> &BTreeSet<VnodeId> {
        &self.vnodes_with_tombstones
    }

    /// The next keys for the garbage collection, see [`Replica::marked_tombstones_of`]. `None` if
    /// the vnode has nothing to collect. It then leaves [`Replica::vnodes_with_tombstones`].
    pub(crate) fn next_to_collect(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        scan: IndexScan,
    ) -> Result<Option<IndexPage>, Refusal> {
        let is_first = from.is_none();
        let page = self.marked_tombstones_of(vnode, from, count, scan)?;
        if is_first && page.keys.is_empty() && !page.has_skipped && page.next.is_none() {
            self.vnodes_with_tombstones.remove(&vnode);
            return Ok(None);
        }
        Ok(Some(page))
    }

    /// Like [`Replica::tombstones_of`], with the marks of garbage collection. For a key without
    /// tombstones, returns its expired values.
    fn marked_tombstones_of(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        scan: IndexScan,
    ) -> Result<IndexPage, Refusal> {
        let prefix = keys::vnode_prefix(vnode);
        let end = keys::end_of(&prefix);
        let from = from.unwrap_or(prefix);
        let (mut rows, mut mark_bytes, mut next) = (Vec::new(), 0, None);
        let mut visitor = |row: &[u8], mark: &[u8]| {
            rows.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(mark)));
            mark_bytes += mark.len();
            if rows.len() < count && mark_bytes < count * USUAL_MARK_BYTES {
                return ControlFlow::Continue(());
            }
            next = Some([row, &[0]].concat());
            ControlFlow::Break(())
        };
        let scanned = self
            .storage
            .visit(Family::Tombstones, &from, end.as_deref(), &mut visitor);
        // Storage may name the last readable row instead of the corrupt one.
        if let Err(StorageError::Corrupt { key, .. }) = &scanned
            && let Err(StorageError::Corrupt { .. }) = self.storage.get(Family::Tombstones, key)
        {
            // The prefetch has ended at this row, so a second scan would block the node on cold
            // rows. The call fails, and its pass or exchange is repeated.
            self.rewrite_tombstone_row(key);
        }
        scanned.map_err(|e| unreadable(&e))?;
        let mut tombstones = Vec::with_capacity(rows.len());
        let (mut units, mut bytes, mut cleared) = (2 * count, 0, Batch::new());
        for (row, mark) in &rows {
            if units == 0 {
                next = Some(row.to_vec());
                break;
            }
            if scan.skips(mark) {
                cleared.put(Family::Tombstones, row.clone(), Bytes::new());
                bytes += row.len() as u64;
                continue;
            }
            let Some((bucket, key)) = keys::of_tombstones(row) else {
                continue;
            };
            if self.is_corrupt(vnode, bucket, key)? {
                continue;
            }
            let record = self.load_record(vnode, bucket, key)?;
            units = units.saturating_sub(cost_of(&record));
            bytes += rate_limit_bytes(row, &record);
            let mut dots = DotSet::new();
            if scan.expired_first || record.tombstones().is_empty() {
                dots = expiry::expired(&record, self.wall_clock.expired_up_to_ms);
            }
            let expired = !dots.is_empty();
            if !expired {
                dots = record.tombstones().clone();
            }
            if dots.is_empty() {
                let mut batch = Batch::new();
                self.delete_index_row((vnode, bucket, key), &record, &mut batch);
                self.commit_numbered(batch, DurabilityLevel::Written);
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
        let has_skipped = !cleared.is_empty();
        if has_skipped {
            self.commit_numbered(cleared, DurabilityLevel::Written);
        }
        Ok(IndexPage {
            keys: tombstones,
            has_skipped,
            next,
            bytes,
        })
    }

    /// Writes a corrupt or lost row of the tombstone index again, without its mark.
    pub(in crate::replica) fn rewrite_tombstone_row(&mut self, row: &Bytes) {
        let mut batch = Batch::new();
        batch.put(Family::Tombstones, row.clone(), Bytes::new());
        self.vnodes_with_tombstones.extend(keys::vnode_of(row));
        self.commit_numbered(batch, DurabilityLevel::Written);
    }
}

/// Decodes the dots of a removal that another node has sent.
fn removed(entry: &KeyTombstones) -> Result<DotSet, Refusal> {
    DotSet::decode(&entry.dots)
        .map_err(|e| Refusal::Malformed(format!("cannot decode received tombstones: {e}")))
}

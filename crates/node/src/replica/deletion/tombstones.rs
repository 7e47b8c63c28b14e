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
use quorate_protocol::{KeyTombstones, Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::deletion::expiry;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, tombstone_index, unreadable};
use crate::replica::session::live_dots;
use crate::replica::units::{cost_of, rate_limit_bytes};
use crate::replica::write::merge::MergeSource;

/// A request to confirm or purge skips its remaining keys after this many units of work. A later
/// pass finds them again. The sender bounds the request too, but only by its own records.
const REQUEST_UNITS_MAX: usize = 2048;

/// A mark with the tombstones of three actors has about this size. With larger marks, a scan of the
/// index returns fewer keys.
const USUAL_MARK_BYTES: usize = 80;

/// Consecutive keys of the tombstone index.
#[derive(Debug)]
pub(crate) struct IndexPage {
    /// The tombstones of each key, and its mark of garbage collection, which may be empty.
    pub(crate) keys: Vec<(KeyTombstones, Bytes)>,
    /// The row at which to continue. `None` at the end of the vnode.
    pub(crate) next: Option<Vec<u8>>,
    /// The amount read. See [`rate_limit_bytes`].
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
    ) -> Result<Vec<Bytes>, Rejection> {
        if !self.is_intact(vnode)? {
            return Err(Rejection::Recovering(
                "local state may be incomplete".to_owned(),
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
            if self.would_change_responses(vnode, entry.bucket, &entry.key, &record, &removed)? {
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
                MergeSource::Replica,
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
    ) -> Result<DotSet, Rejection> {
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
    /// The rejection of the first key whose record cannot be read. The keys before it are done.
    pub(crate) fn purge_tombstones<'a>(
        &mut self,
        vnode: VnodeId,
        tombstones: &'a [KeyTombstones],
        over: &[bool],
        visited: &mut Vec<(&'a KeyTombstones, Record)>,
    ) -> Result<u64, Rejection> {
        let (mut batch, mut touched) = (Batch::new(), Vec::new());
        let rest = tombstones.iter().zip(over).filter(|(_, over)| !**over);
        let (mut done, mut units) = (Ok(()), 0);
        for (entry, _) in rest {
            done = self
                .load_record(vnode, entry.bucket, &entry.key)
                .and_then(|mut record| {
                    units += cost_of(&record);
                    if self.purge_key(vnode, entry, &mut record, &mut batch)? {
                        touched.push(KeyRef::new(vnode, entry.bucket, &entry.key).row().into());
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
    ) -> Result<bool, Rejection> {
        let (bucket, key, removed) = (entry.bucket, &entry.key[..], removed(entry)?);
        let at = KeyRef::new(vnode, bucket, key);
        let before = RecordIndexInfo::of(record);
        let expired_up_to_ms = self.wall_clock.expired_up_to_ms;
        let had_any = if entry.expired {
            let expired = expiry::expired(record, expired_up_to_ms).intersection(&removed);
            record.drop_values(&expired);
            self.sweep.dropped += u64::from(!expired.is_empty());
            !expired.is_empty()
        } else {
            let had_any = record.purge(&removed);
            // Keep the intervals with unseen dots as residual tombstones. Otherwise their values
            // could come back.
            let rest = Union(self.vnode(vnode)?.seen(), record.tombstones()).uncovered(&removed);
            let kept = self.keep_residual_tombstones(at, &rest, batch);
            kept.map_err(|e| unreadable(&e))?;
            had_any
        };
        if had_any {
            self.put_record(vnode, bucket, key, &before, record, batch);
        }
        if record.needs_purge() || !expiry::expired(record, expired_up_to_ms).is_empty() {
            // Remove the mark of garbage collection, so that the rest is confirmed next. The rest
            // may be expired values, which the sweep has already passed on.
            tombstone_index::put_unmarked(at, batch);
        }
        Ok(had_any)
    }

    /// Finds the vnodes that have tombstones to garbage-collect, with one seek for each. `own` are
    /// all vnodes of this node.
    pub(crate) fn load_vnodes_with_tombstones(
        &mut self,
        own: Vec<VnodeId>,
    ) -> Result<(), StorageError> {
        if !tombstone_index::find_vnodes(&*self.storage, &mut self.vnodes_with_tombstones)? {
            // Any vnode may have tombstones. The garbage collection forgets vnodes that have none.
            self.vnodes_with_tombstones.extend(own);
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
            let at = KeyRef::new(vnode, entry.bucket, &entry.key);
            let mark = [&epoch, &[u8::from(entry.expired)][..], &entry.dots].concat();
            tombstone_index::put_marked(at, mark.into(), &mut batch);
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
    ) -> Result<(Vec<KeyTombstones>, Option<Vec<u8>>), Rejection> {
        let IndexPage { keys, next, .. } = self.marked_tombstones_of(vnode, from, count, false)?;
        let tombstones = keys.into_iter().map(|(entry, _)| entry);
        Ok((tombstones.filter(|entry| !entry.expired).collect(), next))
    }

    /// The vnodes that may have tombstones to garbage-collect.
    pub(crate) fn vnodes_with_tombstones(&self) -> &BTreeSet<VnodeId> {
        &self.vnodes_with_tombstones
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

    /// The next keys for the garbage collection, see [`Replica::marked_tombstones_of`]. `None` if
    /// the vnode has nothing to collect. It then leaves [`Replica::vnodes_with_tombstones`].
    pub(crate) fn next_to_collect(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        expired_first: bool,
    ) -> Result<Option<IndexPage>, Rejection> {
        let is_first = from.is_none();
        let page = self.marked_tombstones_of(vnode, from, count, expired_first)?;
        if is_first && page.keys.is_empty() && page.next.is_none() {
            self.vnodes_with_tombstones.remove(&vnode);
            return Ok(None);
        }
        Ok(Some(page))
    }

    /// Like [`Replica::tombstones_of`], with the marks of garbage collection. For a key without
    /// tombstones to purge, returns its expired values. With `expired_first`, it does so for every
    /// key that has any. Alternate this, because a key in constant use always has both.
    fn marked_tombstones_of(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
        expired_first: bool,
    ) -> Result<IndexPage, Rejection> {
        let (mut rows, mut mark_bytes, mut next) = (Vec::new(), 0, None);
        let visitor = |row: &[u8], mark: &[u8]| {
            rows.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(mark)));
            mark_bytes += mark.len();
            if rows.len() < count && mark_bytes < count * USUAL_MARK_BYTES {
                return ControlFlow::Continue(());
            }
            next = Some([row, &[0]].concat());
            ControlFlow::Break(())
        };
        let scanned = tombstone_index::visit(self.storage(), vnode, from.as_deref(), visitor);
        // Storage may name the last readable row instead of the corrupt one.
        if let Err(StorageError::Corrupt { key, .. }) = &scanned
            && tombstone_index::is_corrupt(self.storage(), key)
            && let Some(at) = tombstone_index::key_of(key)
        {
            // The prefetch has ended at this row, so a second scan would block the node on cold
            // rows. The call fails, and its pass or exchange is repeated.
            self.rewrite_tombstone_row(at);
        }
        scanned.map_err(|e| unreadable(&e))?;
        let mut tombstones = Vec::with_capacity(rows.len());
        let (mut units, mut bytes) = (2 * count, 0);
        for (row, mark) in &rows {
            if units == 0 {
                next = Some(row.to_vec());
                break;
            }
            let Some(at) = tombstone_index::key_of(row) else {
                continue;
            };
            let KeyRef { bucket, key, .. } = at;
            if self.is_corrupt(vnode, bucket, key)? {
                continue;
            }
            let record = self.load_record(vnode, bucket, key)?;
            units = units.saturating_sub(cost_of(&record));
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
                let expiries = tombstone_index::delete(at, &record, &mut batch);
                self.sweep.noticed(&expiries);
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
        Ok(IndexPage {
            keys: tombstones,
            next,
            bytes,
        })
    }

    /// Writes a corrupt or lost row of the tombstone index again, without its mark.
    pub(in crate::replica) fn rewrite_tombstone_row(&mut self, at: KeyRef<'_>) {
        let mut batch = Batch::new();
        tombstone_index::put_unmarked(at, &mut batch);
        self.vnodes_with_tombstones.insert(at.vnode);
        self.commit_numbered(batch, DurabilityLevel::Written);
    }
}

/// Decodes the dots of a removal that another node has sent.
fn removed(entry: &KeyTombstones) -> Result<DotSet, Rejection> {
    DotSet::decode(&entry.dots)
        .map_err(|e| Rejection::Malformed(format!("cannot decode received tombstones: {e}")))
}

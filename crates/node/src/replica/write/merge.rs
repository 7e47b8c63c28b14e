//! Merges incoming records into the stored ones. Every write and every repair takes this path.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_causal::{Dot, DotSet, DotView, Record, RecordDiff, Sibling, Union};
use quorate_crdt::{is_missing_data, operation_ids};
use quorate_protocol::{
    BucketId, KeyRecord, MergeRequest, MissingDependencies, Rejection, VnodeId,
};
use quorate_storage::DurabilityLevel;

use crate::cluster::wall_clock::WallClock;
use crate::replica::Replica;
use crate::replica::disk::commits::{CommitBarrier, durability_level};
use crate::replica::records::cache::LoadedRecord;
use crate::replica::rows::leaves::Leaf;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, decode};
use crate::replica::session::live_dots;
use crate::replica::txn::RecordTxn;

/// Where a record comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MergeSource {
    /// A client's write, a delayed duplicate of one, or a read repair. The replica stores all its
    /// tombstones, even those of values that it has already removed. `durable` indicates whether
    /// the acknowledgement must wait for a sync.
    Write { durable: bool },
    /// Like a durable [`MergeSource::Write`], for a chosen entry of a linearizable vnode. It skips
    /// the disk space check, which the proposer and the acceptor have already made (rule L8).
    Chosen,
    /// An exchange, or tombstone garbage collection. The replica does not store the tombstone of a
    /// value that it has already removed, or the tombstone would bounce between replicas that have
    /// purged it and those that have not. If the record also brings a new value, all its tombstones
    /// are stored.
    Replica,
    /// Like [`MergeSource::Replica`], from the partner in an exchange that this node started. Its
    /// values are live there, so `Vnodes::peer_seen` does not reject them.
    OwnExchange,
    /// Like [`MergeSource::Replica`], but the replica stores nothing, and its clock gets no dots.
    DryRun,
}

impl MergeSource {
    fn is_write(self) -> bool {
        matches!(self, MergeSource::Write { .. } | MergeSource::Chosen)
    }

    /// How durable the merge must be before it is acknowledged.
    pub(in crate::replica) fn durability(self) -> DurabilityLevel {
        durability_level(matches!(
            self,
            MergeSource::Write { durable: true } | MergeSource::Chosen
        ))
    }
}

/// The result of merging an incoming record into a stored one.
#[derive(Debug)]
pub(in crate::replica) struct MergeResult {
    /// The merged record.
    pub(super) record: Arc<Record>,
    /// Whether the merge must not be acknowledged until a missing-value check has run. This applies
    /// to values that this replica never had, and to records that are deferred as a whole.
    awaits_check: bool,
}

impl<W> Replica<W> {
    /// Merges the changes that a coordinator has sent, in one commit. Pass the result to
    /// `Disk::wait_for` before acknowledging the merge.
    ///
    /// # Errors
    /// Returns a rejection. Some of the changes may have been stored, and the others will arrive
    /// through anti-entropy.
    pub(crate) fn merge(&mut self, merge: &MergeRequest) -> Result<CommitBarrier, Rejection> {
        self.disk.check_disk()?;
        self.disk.check_backlog()?;
        let durable = merge.durable;
        self.merge_from(merge, MergeSource::Write { durable })
    }

    /// Checks the causal delta-merging condition. Returns the reply if this replica must not merge
    /// the trimmed deltas.
    pub(crate) fn missing_dependencies(
        &mut self,
        merge: &MergeRequest,
    ) -> Option<MissingDependencies> {
        let dependencies = DotSet::decode(merge.dependencies.as_ref()?);
        // An unreadable record counts as empty. The merge of the full delta reports the error.
        let records: Vec<Arc<Record>> = merge
            .changes
            .iter()
            .filter_map(|change| {
                self.load_cached(merge.vnode, change.bucket, &change.key)
                    .ok()
            })
            .collect();
        if dependencies.is_ok_and(|dots| are_all_live(&dots, &records)) {
            return None;
        }
        let mut live = DotSet::new();
        for record in &records {
            live.join(&record.live().iter().map(|item| item.range.dot).collect());
        }
        let keys = merge
            .changes
            .iter()
            .map(|change| (change.bucket, change.key.clone()));
        Some(MissingDependencies {
            vnode: merge.vnode,
            keys: keys.collect(),
            live_dots: live.encode(),
        })
    }

    /// Like [`Replica::merge`], without backpressure.
    pub(in crate::replica) fn merge_from(
        &mut self,
        merge: &MergeRequest,
        source: MergeSource,
    ) -> Result<CommitBarrier, Rejection> {
        self.disk.check_disk()?;
        let incoming = decode_changes(merge)?;
        let dots = self.vnodes.dots(merge.vnode);
        if dots.is_some_and(|d| incoming.iter().any(|record| d.has_uncreated_dot(record))) {
            return Err(Rejection::Malformed(
                "invalid merge: record contains a dot not issued by this replica".to_owned(),
            ));
        }
        if incoming.len() > 1 && source != MergeSource::Chosen {
            // Check the space for all changes first. Otherwise, a full disk would reject only some
            // of them.
            self.check_space_for_all(merge, &incoming)?;
        }
        let mut txn = RecordTxn::new(merge.vnode);
        let mut rejected = None;
        for (change, incoming) in merge.changes.iter().zip(&incoming) {
            let key_ref = KeyRef::new(merge.vnode, change.bucket, &change.key);
            let leaf = Leaf::for_key(key_ref);
            let merged = match self.header_for_merge(merge, leaf, incoming) {
                Some(header) => self
                    .vnodes
                    .dots_with_residual_tombstones(self.disk.storage(), key_ref, incoming)
                    .and_then(|removed| {
                        self.merge_record(leaf, header.into(), &removed, incoming, source, &mut txn)
                    }),
                None => self.load_and_merge(leaf, incoming, source, &mut txn),
            };
            match merged {
                Ok(merged) if merged.awaits_check => {
                    rejected = Some(Rejection::Recovering(
                        "consistency check in progress".to_owned(),
                    ));
                }
                Ok(_) => {}
                Err(rejection) => rejected = Some(rejection),
            }
        }
        let barrier = txn.commit(&mut self.txn_context(), source.durability());
        // Do not acknowledge the merge if this replica has not stored all of it.
        rejected.map_or(Ok(barrier), Err)
    }

    /// Rejects a merge if there is no room for one of its decoded `incoming` changes.
    fn check_space_for_all(
        &mut self,
        merge: &MergeRequest,
        incoming: &[Record],
    ) -> Result<(), Rejection> {
        for (change, incoming) in merge.changes.iter().zip(incoming) {
            let Err(rejection) = self.disk.check_space_for_bucket(change.bucket) else {
                continue;
            };
            let local = self.load_cached(merge.vnode, change.bucket, &change.key)?;
            let mut values = incoming.live().iter();
            if values.any(|value| local.find(value.range.dot).is_none() && needs_space(value)) {
                return Err(rejection);
            }
        }
        Ok(())
    }

    /// The record that [`Replica::reconcile`] would return if the disk had room.
    pub(crate) fn reconcile_dry_run(
        &mut self,
        vnode: VnodeId,
        theirs: &KeyRecord,
    ) -> Result<Record, Rejection> {
        let leaf = Leaf::for_key(KeyRef::new(vnode, theirs.bucket, &theirs.key));
        let incoming = decode(&theirs.record)?;
        let mut unused = RecordTxn::new(vnode);
        let merged = self.load_and_merge(leaf, &incoming, MergeSource::DryRun, &mut unused)?;
        Ok(Arc::unwrap_or_clone(merged.record))
    }

    /// Merges an incoming record into one that was just loaded, commits the result, and returns it.
    pub(in crate::replica) fn merge_and_commit(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        record: Record,
        incoming: &Record,
        source: MergeSource,
    ) -> Result<Record, Rejection> {
        let mut txn = RecordTxn::new(id);
        let key_ref = KeyRef::new(id, bucket, key);
        let removed =
            self.vnodes
                .dots_with_residual_tombstones(self.disk.storage(), key_ref, incoming)?;
        let leaf = Leaf::for_key(key_ref);
        let merged =
            self.merge_record(leaf, record.into(), &removed, incoming, source, &mut txn)?;
        txn.commit(&mut self.txn_context(), source.durability());
        Ok(Arc::unwrap_or_clone(merged.record))
    }

    /// Merges an incoming record into the stored one, and adds the result to `txn`.
    pub(in crate::replica) fn load_and_merge(
        &mut self,
        leaf: Leaf<'_>,
        incoming: &Record,
        source: MergeSource,
        txn: &mut RecordTxn,
    ) -> Result<MergeResult, Rejection> {
        let key_ref = leaf.at;
        let record = if source.is_write() {
            self.take_record(key_ref)?
        } else {
            self.load_record(key_ref.vnode, key_ref.bucket, key_ref.key)?
                .into()
        };
        let removed =
            self.vnodes
                .dots_with_residual_tombstones(self.disk.storage(), key_ref, incoming)?;
        self.merge_record(leaf, record, &removed, incoming, source, txn)
    }

    /// Merges an incoming record into one that was just loaded, and adds the result to `txn`.
    /// `already_removed` is the result of `Vnodes::dots_with_residual_tombstones`.
    pub(in crate::replica) fn merge_record(
        &mut self,
        leaf: Leaf<'_>,
        loaded: LoadedRecord,
        already_removed: &DotSet,
        incoming: &Record,
        source: MergeSource,
        txn: &mut RecordTxn,
    ) -> Result<MergeResult, Rejection> {
        let key_ref = leaf.at;
        let id = key_ref.vnode;
        let bucket = key_ref.bucket;
        let key = key_ref.key;
        self.damage.check_removal_watch(key_ref, incoming);
        let LoadedRecord {
            record: mut shared,
            large,
        } = loaded;
        let record = Arc::make_mut(&mut shared);
        let before = large.as_ref().map_or_else(
            || RecordIndexInfo::from_record(record),
            |large| large.info.clone(),
        );
        // A stored delta can express only what `admit` does, so other changes rewrite the whole
        // record.
        let is_incremental =
            large.is_some() && already_removed.is_empty() && !is_missing_data(incoming);
        let mut large = if is_incremental { large } else { None };
        if !already_removed.is_empty() {
            let mut tombstones = record.tombstones().clone();
            tombstones.join(already_removed);
            *record = Record::from_parts(record.live().to_vec(), tombstones);
        }
        let dots = self.vnodes.dots(id).expect("they were just loaded");
        let peer_seen = if source == MergeSource::OwnExchange {
            None
        } else {
            self.vnodes.peer_seen(id)
        };
        let seen = &Union(dots.seen(), peer_seen);
        let mut candidate = Cow::Borrowed(incoming);
        let mut to_check = values_blocking_merge(record, &candidate, seen);
        to_check.retain(|value| !self.damage.was_found_deleted(value.range.dot));
        let must_wait = !to_check.is_empty();
        if must_wait {
            // Merge nothing now. `admit` rejects these values, and they are queued for a check. The
            // rest of the record waits as well.
            candidate = Cow::Owned(Record::from_parts(to_check, DotSet::new()));
        }
        // `admit` does not store a tombstone if all its dots are in `known`. Two kinds of records
        // need all their tombstones, so `known` is empty for them:
        // - A client's write. The value that it removes may be missing here because it was lost.
        // - A record with a value that is new here. This replica may send that value to a replica
        //   that still has the value that it replaced. Then it must send the tombstone too.
        let no_dots = DotSet::new();
        let keeps_all_tombstones = source.is_write()
            || candidate
                .live()
                .iter()
                .map(|s| s.range.dot)
                .any(|dot| !seen.contains(dot) && !record.tombstones().contains(dot));
        let known: &dyn DotView = if keeps_all_tombstones {
            &no_dots
        } else {
            dots.clock()
        };
        let lacks_data =
            large.is_none() && (is_missing_data(record) || is_missing_data(&candidate));
        let original = lacks_data.then(|| record.clone());
        let (change, diff) = match large {
            Some(_) => record.admit_with_diff(&candidate, known, seen),
            None => (record.admit(&candidate, known, seen), RecordDiff::default()),
        };
        if let Some(original) = &original {
            strip_expired_data_after_merge(record, original, &candidate, self.wall_clock);
        }
        let is_same = original.map_or(change.is_none(), |original| original == *record);
        let has_unknown = change
            .already_seen
            .iter()
            .any(|dot| !dots.clock().contains(*dot) && !self.damage.was_found_deleted(*dot));
        let changed = !already_removed.is_empty() || !is_same;
        let has_missed_writes =
            incoming.is_self_contained() && has_unseen_tombstone_end(incoming, seen);
        if source == MergeSource::DryRun {
            // Queue the rejected values for a check even in a dry run. Otherwise the bootstrapping
            // peer would repeat its exchange for as long as this replica rejects them.
            self.damage
                .queue_missing_value_check(id, bucket, key, &change.already_seen);
            return Ok(MergeResult {
                record: shared,
                awaits_check: must_wait || has_unknown,
            });
        }
        if source != MergeSource::Chosen
            && change
                .added
                .iter()
                .any(|dot| record.find(*dot).is_some_and(needs_space))
        {
            // Reject the whole record. Storing the tombstones without the value would leave neither
            // the old value nor the new one visible.
            match source {
                MergeSource::Write { .. } => self.disk.check_space_for_bucket(bucket)?,
                _ => self.disk.reserve_exchange_space(key_ref, record)?,
            }
        }
        if changed {
            let cx = &mut self.txn_context();
            match large.take() {
                Some(state) => large = txn.put_incremental(cx, leaf, state, record, &diff),
                None => txn.put_at_leaf(cx, leaf, &before, record),
            }
        }
        let dots = self.vnodes.dots_mut(id).expect("they were just loaded");
        let merged: &Record = if must_wait { &candidate } else { incoming };
        dots.add_merged(merged, &change);
        debug_assert!(
            dots.clock().uncovered(&live_dots(record)).is_empty(),
            "the clock contains all live dots"
        );
        self.damage
            .queue_missing_value_check(id, bucket, key, &change.already_seen);
        if has_missed_writes {
            self.vnodes.record_clock_gaps(id, incoming.tombstones());
        }
        let record = Arc::clone(&shared);
        self.records
            .cache_mut()
            .insert(key_ref, LoadedRecord { record, large });
        Ok(MergeResult {
            record: shared,
            awaits_check: must_wait || has_unknown,
        })
    }
}

/// Whether a full disk rejects a new sibling. Like deletes, expiry times and removals are accepted.
fn needs_space(new: &Sibling) -> bool {
    !new.is_expiry() && !quorate_crdt::is_removal(&new.payload)
}

/// Whether each dot is live in one of the records.
fn are_all_live(dots: &DotSet, records: &[Arc<Record>]) -> bool {
    dots.iter().all(|(actor, intervals)| {
        intervals
            .iter()
            .flat_map(|(first, last)| first..=last)
            .map(|counter| Dot { actor, counter })
            .all(|dot| records.iter().any(|record| record.find(dot).is_some()))
    })
}

/// Returns the values that make an incoming record wait for a missing-value check. These are the
/// incoming values that this replica has seen but no longer has. They block the merge only if the
/// record also removes a locally live value, because merging just the tombstones would leave
/// neither the old nor the new value visible.
///
/// They also block the merge if one of them is a chunk of operation ids, because a replica must not
/// store a counter total without its ids.
fn values_blocking_merge(record: &Record, incoming: &Record, seen: &dyn DotView) -> Vec<Sibling> {
    let missing: Vec<_> = record
        .find_each(incoming)
        .filter_map(|(remote, local)| local.is_none().then_some(remote))
        .filter(|s| seen.contains(s.range.dot) && !record.tombstones().contains(s.range.dot))
        .cloned()
        .collect();
    if missing.is_empty() {
        return missing;
    }
    let has_ids = missing.iter().any(|item| operation_ids(&item.payload) > 0);
    if has_ids
        || record
            .live()
            .iter()
            .any(|s| incoming.tombstones().contains(s.range.dot))
    {
        missing
    } else {
        Vec::new()
    }
}

/// Whether a tombstone interval of the record ends with a dot that is not in `seen`.
fn has_unseen_tombstone_end(record: &Record, seen: &dyn DotView) -> bool {
    record.tombstones().iter().any(|(actor, intervals)| {
        let mut ends = intervals.iter().map(|(_, counter)| Dot { actor, counter });
        ends.any(|dot| !seen.contains(dot))
    })
}

/// Decodes the changes of a merge request.
///
/// # Errors
/// Rejects a malformed record, or a duplicate key, whose second change would replace the first.
pub(crate) fn decode_changes(merge: &MergeRequest) -> Result<Vec<Record>, Rejection> {
    let mut keys = BTreeSet::new();
    if merge.changes.len() > 1
        && !merge
            .changes
            .iter()
            .all(|c| keys.insert((c.bucket, &c.key)))
    {
        return Err(Rejection::Malformed(
            "invalid merge: duplicate key".to_owned(),
        ));
    }
    let records = merge.changes.iter().map(|c| Record::decode(&c.record));
    records
        .collect::<Result<_, _>>()
        .map_err(|e| Rejection::Malformed(format!("cannot decode the record to merge: {e}")))
}

/// Completes the merge of `local` and `incoming` if either has had data stripped. The data of an
/// expired value remains deleted, so that a returning replica does not refill the disks of the
/// others. Any other value keeps the data that the merge has restored.
///
/// This replica rejects incoming data as soon as the value has expired, but deletes its own copy
/// only when the expiry sweep would. It therefore keeps the data of a Redis value, which a third
/// replica may need if it knows of a TTL extension.
fn strip_expired_data_after_merge(
    merged: &mut Record,
    local: &Record,
    incoming: &Record,
    clock: WallClock,
) {
    if quorate_crdt::may_strip_without_confirmation(merged) {
        quorate_crdt::reapply_data_deletion(merged, incoming, clock.expired_up_to_ms);
    }
    quorate_crdt::reapply_data_deletion(merged, local, clock.now_ms);
}

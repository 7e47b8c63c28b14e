//! Merges incoming records into the stored ones. Every write and every repair takes this path.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{Dot, DotSet, DotView, Record, RecordDiff, Sibling, Union};
use quorate_crdt::{is_missing_data, operation_ids};
use quorate_protocol::{BucketId, MergeRequest, MissingDependencies, Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};

use crate::cluster::clocks::WallClock;
use crate::replica::Replica;
use crate::replica::durability::{CommitBarrier, level_of};
use crate::replica::record_cache::LoadedRecord;
use crate::replica::rows::KeyRef;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::session::live_dots;
use crate::replica::write::reserve;

/// Where a record comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MergeSource {
    /// A client's write, a delayed copy of one, or a read repair. The replica stores all its
    /// tombstones, even if the removed value was here and is gone. `durable` says whether the
    /// acknowledgement must wait for a sync.
    Write { durable: bool },
    /// Like a durable [`MergeSource::Write`], for a chosen entry of a linearizable vnode. It needs
    /// no room, because the proposer and the acceptor have checked that before (rule L8).
    Chosen,
    /// An exchange, or tombstone garbage collection. The replica does not store a tombstone if the
    /// removed value was here and is gone. Otherwise, the tombstone would go back and forth between
    /// replicas that have purged it and replicas that have not. If the record also has a value that
    /// is new here, the replica stores all its tombstones.
    Replica,
    /// Like [`MergeSource::Replica`], from the other replica of an exchange that this node began.
    /// Its values are not deleted there, so [`Replica::peer_seen`] does not reject them.
    OwnExchange,
    /// Like [`MergeSource::Replica`], but the replica stores nothing, and its clock gets no dots.
    DryRun,
}

impl MergeSource {
    fn is_write(self) -> bool {
        matches!(self, MergeSource::Write { .. } | MergeSource::Chosen)
    }
}

/// Merged records that are not committed yet.
#[derive(Default)]
pub(in crate::replica) struct MergeBatch {
    pub(in crate::replica) batch: Batch,
    /// The rows of the records that have changed.
    rows: Vec<Bytes>,
}

/// The result of merging something into a record.
#[derive(Debug)]
pub(in crate::replica) struct MergeResult {
    /// The record afterwards.
    pub(super) record: Arc<Record>,
    /// Whether the merge must not be acknowledged, because a missing-value check has to decide
    /// first. This is so for values that this replica never had, and for records that wait for the
    /// check as a whole.
    awaits_check: bool,
}

impl<W> Replica<W> {
    /// Merges the changes that a coordinator has sent, in one commit. Pass the result to
    /// [`Replica::wait_for`] before acknowledging the merge.
    ///
    /// # Errors
    /// A rejection. Some of the changes may be stored then. The others will arrive through
    /// anti-entropy.
    pub(crate) fn merge(&mut self, merge: &MergeRequest) -> Result<CommitBarrier, Rejection> {
        self.check_disk()?;
        self.check_backlog()?;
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
        if dependencies.is_ok_and(|dots| are_live(&dots, &records)) {
            return None;
        }
        let mut live = DotSet::new();
        for record in &records {
            live.join(&record.live().iter().map(|item| item.range.dot).collect());
        }
        let keys = merge.changes.iter().map(|it| (it.bucket, it.key.clone()));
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
        self.check_disk()?;
        let incoming = decode_changes(merge)?;
        let dots = self.dots(merge.vnode);
        if dots.is_some_and(|d| incoming.iter().any(|record| d.has_uncreated_dot(record))) {
            return Err(Rejection::Malformed(
                "invalid merge: record contains a dot not issued by this replica".to_owned(),
            ));
        }
        if incoming.len() > 1 && source != MergeSource::Chosen {
            // Otherwise, only some of the changes would be rejected.
            self.check_space_for_all(merge, &incoming)?;
        }
        let (mut changes, mut rejected) = (MergeBatch::default(), None);
        for (change, incoming) in merge.changes.iter().zip(&incoming) {
            let at = KeyRef::new(merge.vnode, change.bucket, &change.key);
            let merged = match self.header_to_merge(merge, incoming) {
                Some(header) => self.already_removed(at, incoming).and_then(|removed| {
                    self.merge_record(at, header.into(), &removed, incoming, source, &mut changes)
                }),
                None => self.load_and_merge(at, incoming, source, &mut changes),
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
        let due = self.commit_merged(merge.vnode, changes, source);
        // Do not acknowledge the merge if this replica has not stored all of it.
        rejected.map_or(Ok(due), Err)
    }

    /// Merges an incoming record into one that was just loaded, and commits the result. Returns the
    /// record afterwards.
    pub(in crate::replica) fn apply(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        record: Record,
        incoming: &Record,
        source: MergeSource,
    ) -> Result<Record, Rejection> {
        let mut changes = MergeBatch::default();
        let at = KeyRef::new(id, bucket, key);
        let removed = self.already_removed(at, incoming)?;
        let merged =
            self.merge_record(at, record.into(), &removed, incoming, source, &mut changes)?;
        self.commit_merged(id, changes, source);
        Ok(Arc::unwrap_or_clone(merged.record))
    }

    /// Commits merged records together. Returns when the merge may be acknowledged.
    pub(in crate::replica) fn commit_merged(
        &mut self,
        id: VnodeId,
        mut changes: MergeBatch,
        source: MergeSource,
    ) -> CommitBarrier {
        self.put_dots(id, &mut changes.batch);
        // Even if nothing changed, the acknowledgement waits for the last commit, because the
        // record that was already here may not be on disk yet. If the acknowledgement needs a sync,
        // request one.
        let level = level_of(matches!(
            source,
            MergeSource::Write { durable: true } | MergeSource::Chosen
        ));
        if !changes.batch.is_empty() {
            self.commit_numbered(changes.batch, level);
            for row in changes.rows {
                self.note_unwritten(row);
            }
        } else if level == DurabilityLevel::Synced {
            self.request_sync();
        }
        self.last_barrier(level)
    }

    /// Merges an incoming record into the stored one, and adds the result to `changes`.
    pub(in crate::replica) fn load_and_merge(
        &mut self,
        at: KeyRef<'_>,
        incoming: &Record,
        source: MergeSource,
        changes: &mut MergeBatch,
    ) -> Result<MergeResult, Rejection> {
        let record = if source.is_write() {
            self.take_record(at)?
        } else {
            self.load_record(at.vnode, at.bucket, at.key)?.into()
        };
        let removed = self.already_removed(at, incoming)?;
        self.merge_record(at, record, &removed, incoming, source, changes)
    }

    /// Merges an incoming record into one that was just loaded, and adds the result to `changes`.
    /// `already_removed` is the result of [`Replica::already_removed`].
    pub(super) fn merge_record(
        &mut self,
        at: KeyRef<'_>,
        loaded: LoadedRecord,
        already_removed: &DotSet,
        incoming: &Record,
        source: MergeSource,
        changes: &mut MergeBatch,
    ) -> Result<MergeResult, Rejection> {
        let (id, bucket, key) = (at.vnode, at.bucket, at.key);
        let row = Bytes::from(at.row());
        self.note_removals(&row, incoming);
        let LoadedRecord {
            record: mut shared,
            large,
        } = loaded;
        let record = Arc::make_mut(&mut shared);
        let before = large
            .as_ref()
            .map_or_else(|| RecordIndexInfo::of(record), |large| large.info.clone());
        // A stored delta can express only what `admit` does. Other changes rewrite the whole
        // record.
        let mut large = large.filter(|_| already_removed.is_empty() && !is_missing_data(incoming));
        if !already_removed.is_empty() {
            let mut tombstones = record.tombstones().clone();
            tombstones.join(already_removed);
            *record = Record::from_parts(record.live().to_vec(), tombstones);
        }
        let dots = self.dots(id).expect("they were just loaded");
        let of_peer = self
            .peer_seen(id)
            .filter(|_| source != MergeSource::OwnExchange);
        let seen = &Union(dots.seen(), of_peer);
        let mut alive = Cow::Borrowed(incoming);
        let mut to_check = values_to_check(record, &alive, seen);
        to_check.retain(|value| !self.found_deleted.contains(&value.range.dot));
        let must_wait = !to_check.is_empty();
        if must_wait {
            // Merge nothing now. `admit` rejects these values, and they are queued for a check. The
            // rest of the record waits as well.
            alive = Cow::Owned(Record::from_parts(to_check, DotSet::new()));
        }
        // `admit` does not store a tombstone if all its dots are in `known`. Two kinds of records
        // need all their tombstones, so `known` is empty for them:
        // - A client's write. The value that it removes may be missing here because it was lost.
        // - A record with a value that is new here. This replica may send that value to a replica
        //   that still has the value that it replaced. Then it must send the tombstone too.
        let nothing = DotSet::new();
        let brings_value = || {
            let mut values = alive.live().iter().map(|s| s.range.dot);
            values.any(|dot| !seen.contains(dot) && !record.tombstones().contains(dot))
        };
        let known: &dyn DotView = if source.is_write() || brings_value() {
            &nothing
        } else {
            dots.clock()
        };
        let lacks_data = large.is_none() && (is_missing_data(record) || is_missing_data(&alive));
        let own = lacks_data.then(|| record.clone());
        let (change, diff) = match large {
            Some(_) => record.admit_with_diff(&alive, known, seen),
            None => (record.admit(&alive, known, seen), RecordDiff::default()),
        };
        if let Some(own) = &own {
            keep_data_deleted(record, own, &alive, self.wall_clock);
        }
        let is_same = own.map_or(change.is_none(), |own| own == *record);
        let has_unknown = change
            .already_seen
            .iter()
            .any(|dot| !dots.clock().contains(*dot) && !self.found_deleted.contains(dot));
        let changed = !already_removed.is_empty() || !is_same;
        let has_missed_writes = incoming.is_self_contained() && has_unseen_end(incoming, seen);
        let adds = |dot: &Dot| record.find(*dot).is_some_and(reserve::needs_space);
        if source == MergeSource::DryRun {
            // The bootstrap repeats its exchange for as long as this replica rejects a value.
            self.queue_check(id, bucket, key, &change.already_seen);
            return Ok(MergeResult {
                record: shared,
                awaits_check: must_wait || has_unknown,
            });
        }
        if source != MergeSource::Chosen && change.added.iter().any(adds) {
            // Reject the whole record. If this replica stored the tombstones without the value, it
            // would show neither the old value nor the new one.
            self.reserve_space(at, record, source)?;
        }
        let batch = &mut changes.batch;
        if changed {
            match large.take() {
                Some(state) => large = self.put_incremental(at, state, record, &diff, batch),
                None => self.put_record(id, bucket, key, &before, record, batch),
            }
            changes.rows.push(row);
        }
        let dots = self.dots_mut(id).expect("they were just loaded");
        let merged: &Record = if must_wait { &alive } else { incoming };
        dots.add_merged(merged, &change);
        debug_assert!(
            dots.clock().uncovered(&live_dots(record)).is_empty(),
            "the clock contains all live dots"
        );
        self.queue_check(id, bucket, key, &change.already_seen);
        if has_missed_writes {
            self.note_holes(id, incoming.tombstones());
        }
        let record = Arc::clone(&shared);
        self.record_cache.insert(at, LoadedRecord { record, large });
        Ok(MergeResult {
            record: shared,
            awaits_check: must_wait || has_unknown,
        })
    }
}

/// Whether each dot is live in one of the records.
fn are_live(dots: &DotSet, records: &[Arc<Record>]) -> bool {
    dots.iter().all(|(actor, intervals)| {
        intervals
            .iter()
            .flat_map(|(first, last)| first..=last)
            .map(|counter| Dot { actor, counter })
            .all(|dot| records.iter().any(|record| record.find(dot).is_some()))
    })
}

/// Returns incoming values that this replica has seen and no longer has, but only if the same
/// record also removes a value that is live here. Then the whole record has to wait for a
/// missing-value check. If this replica merged only the tombstones, it would show neither the old
/// value nor the new one.
///
/// The record also waits if one of these values is an id chunk, because a replica must not store a
/// total without its ids.
fn values_to_check(record: &Record, incoming: &Record, seen: &dyn DotView) -> Vec<Sibling> {
    let removes = |s: &Sibling| incoming.tombstones().contains(s.range.dot);

    let is_late = |dot: Dot| seen.contains(dot) && !record.tombstones().contains(dot);
    let brings = record
        .find_each(incoming)
        .filter_map(|(theirs, mine)| mine.is_none().then_some(theirs));
    let late = Vec::from_iter(brings.filter(|s| is_late(s.range.dot)).cloned());
    let has_ids = late.iter().any(|item| operation_ids(&item.payload) > 0);
    if has_ids || (!late.is_empty() && record.live().iter().any(removes)) {
        late
    } else {
        Vec::new()
    }
}

/// Whether a tombstone interval of the record ends with a dot that is not in `seen`.
fn has_unseen_end(record: &Record, seen: &dyn DotView) -> bool {
    record.tombstones().iter().any(|(actor, intervals)| {
        let mut ends = intervals.iter().map(|(_, counter)| Dot { actor, counter });
        ends.any(|dot| !seen.contains(dot))
    })
}

/// The changes of a merge, decoded.
///
/// # Errors
/// A rejection, if a record is malformed or a key comes twice. The second change of a key would
/// replace the first.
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

/// Completes the merge of `own` and `incoming`, if one of them lacks data (decision 40). The data
/// of an expired value stays deleted. Any other value keeps the data that the merge has restored.
///
/// So a replica that returns does not refill the disks of the others. This replica rejects data as
/// soon as it hides the value. It deletes its own data only if its sweep may do the same. So it
/// keeps the data of a Redis value, because a third replica may know an extension and need it.
fn keep_data_deleted(merged: &mut Record, own: &Record, incoming: &Record, clock: WallClock) {
    if quorate_crdt::may_delete_data_alone(merged) {
        quorate_crdt::repeat_deletion(merged, incoming, clock.expired_up_to_ms);
    }
    quorate_crdt::repeat_deletion(merged, own, clock.now_ms);
}

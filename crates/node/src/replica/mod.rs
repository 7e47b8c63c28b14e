//! The replica side of a node. It reads and merges records, assigns write ids (dots), and
//! acknowledges a write when the disk has it. Coordinators on this node and on other nodes send it
//! the same requests.
//!
//! What a node can do with its own data alone belongs here. A replica sends no messages, and knows
//! neither the layouts nor the bucket table. Its callers check whether a request is for this node.
//!
//! This file has the reads and writes of clients. What a replica does for other replicas is in
//! `healing`. The jobs in this folder work on many records, and are done in slices.

pub(crate) mod deletion;
pub(crate) mod dots;
pub(crate) mod durability;
pub(crate) mod hints;
pub(crate) mod merkle;
pub(crate) mod notifications;
pub(crate) mod read;
pub(crate) mod recovery;
pub(crate) mod rows;
pub(crate) mod session;
pub(crate) mod units;
pub(crate) mod vnode;
pub(crate) mod write;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, Dot, DotCache, DotSet, DotView, Record, Sibling, Union};
use quorate_crdt::CausalContext;
use quorate_protocol::{BucketId, Merge, Read, Refusal, ReplicaReply, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, Family, Level, Storage, StorageError,
};
use rand_chacha::ChaCha12Rng;

use crate::cluster::clocks::WallClock;
use crate::config::Limits;
use crate::keys;
use crate::keys::KeyAt;
use crate::replica::deletion::expired_data::LatelyExpired;
use crate::replica::deletion::expiry::Sweep;
use crate::replica::deletion::residual_tombstones;
use crate::replica::dots::VnodeDots;
use crate::replica::dots::generator::Role;
use crate::replica::durability::CommitTracker;
use crate::replica::merkle::trees::Shape;
use crate::replica::notifications::Notifications;
use crate::replica::read::empty_ranges::EmptyRanges;
use crate::replica::recovery::rollback::RollbackDetector;
use crate::replica::recovery::{corruption, healing};
use crate::replica::rows::lazy_purge;
use crate::replica::rows::lazy_purge::IndexRow;
use crate::replica::session::{Session, live_dots};
use crate::replica::units::BatchSize;
use crate::replica::vnode::{LoadedDots, Vnode};
use crate::replica::write::change::KeyPlan;
use crate::replica::write::extensions::Unwritten;
use crate::replica::write::reserve;
use crate::replica::write::reserve::Reserve;
use crate::small_map::SmallMap;

pub(crate) use durability::Due;
pub(crate) use hints::Held;

/// A write as the coordinator hands it to its own vnode. Only that vnode can create the dots.
#[derive(Debug)]
pub(crate) struct VnodeWrite {
    /// The unreachable replicas for which this node stores the write as hints. `None` if this node
    /// is itself a replica of the key.
    pub(crate) hint_for: Option<Vec<NodeId>>,
    pub(crate) vnode: VnodeId,
    pub(crate) keys: Vec<KeyPlan>,
    /// What the client's session has seen of the key, if the request belongs to a session.
    pub(crate) session: Option<Arc<Session>>,
    /// Whether the acknowledgement must wait for a sync.
    pub(crate) durable: bool,
    /// The minimum timestamp of the write, in milliseconds since the Unix epoch. It only matters
    /// where the latest write wins.
    pub(crate) not_before_ms: u64,
    /// The maximum total size of the siblings of a key after the write, in bytes.
    pub(crate) siblings_bytes_max: usize,
    /// The memory that the client has for the replies to its commands, in bytes.
    pub(crate) answer_bytes_max: Option<u32>,
    /// The minimum time until a tombstone is purged, in milliseconds.
    pub(crate) tombstones_kept_ms: u64,
}

/// The result of a write to one key.
#[derive(Debug)]
pub(crate) struct Written {
    /// The change, encoded, for the other replicas.
    pub(crate) delta: Bytes,
    /// The context that names exactly the values that a put has stored (rule R8). Empty for all
    /// other writes.
    pub(crate) stored: CausalContext,
    /// The values that the write has replaced although its client did not name them.
    pub(crate) overwritten: Vec<Sibling>,
    /// The record afterwards.
    pub(crate) record: Record,
    /// Whether the answer may show the record. The copy of an incomplete vnode alone is not enough.
    pub(crate) may_show: bool,
    /// The encoded replies to the Redis commands of the write. Empty if it has none.
    pub(crate) replies: Bytes,
}

impl VnodeWrite {
    /// Loads the records of all keys.
    ///
    /// # Errors
    /// A refusal, if `load` fails, or if the values of several keys are too large together. See
    /// [`BatchSize`].
    fn load(
        &self,
        mut load: impl FnMut(&KeyPlan) -> Result<Record, Refusal>,
    ) -> Result<Vec<Record>, Refusal> {
        let mut size = BatchSize::default();
        let mut records = Vec::with_capacity(self.keys.len());
        for write in &self.keys {
            let record = load(write)?;
            size.add(&record, self.siblings_bytes_max)?;
            records.push(record);
        }
        Ok(records)
    }
}

/// Merged records that are not committed yet.
#[derive(Default)]
struct Uncommitted {
    batch: Batch,
    /// The rows of the records that have changed.
    rows: Vec<Bytes>,
}

/// The replica side of a node. `W` identifies a request that waits for the disk.
pub(crate) struct Replica<W> {
    pub(crate) storage: Box<dyn Storage>,
    /// The level of the cluster. It decides which kinds of rows this replica may write.
    pub(crate) level: u32,
    /// All vnodes with any state in memory.
    pub(crate) vnodes: BTreeMap<VnodeId, Vnode>,
    /// Vnodes that may have tombstones to garbage-collect.
    pub(crate) vnodes_with_tombstones: BTreeSet<VnodeId>,
    /// The keys that are being checked for missing values, by the storage key of their record. The
    /// flag says whether a removal for the key has arrived since the check began (rule R3).
    pub(crate) removal_watches: BTreeMap<Bytes, bool>,
    /// How many keys are marked as corrupt or lost, and not repaired yet (rule R18). The number may
    /// be too high, but never too low. The marks themselves are only on disk.
    pub(crate) corrupt_keys: u64,
    /// The number of corrupt records and tree entries that were found and not reported yet.
    pub(crate) corruption_found: usize,
    /// The number of corrupt tree entries that were rewritten and not reported yet.
    /// `corruption_found` counts them too.
    pub(crate) leaves_repaired: usize,
    /// How many more keys without an expiry time each bucket has since the start of the node.
    pub(crate) undated: BTreeMap<BucketId, i64>,
    /// The row of residual tombstones from which trimming continues.
    pub(crate) trimmed: Option<Vec<u8>>,
    pub(crate) rollback: RollbackDetector,
    /// The dots of values that this replica rejected because it had seen them before. A
    /// missing-value check decides whether they were deleted or lost (rule R3). It ignores vnodes
    /// that this node no longer holds.
    pub(crate) awaiting_check: BTreeMap<KeyAt, BTreeSet<Dot>>,
    /// The dots of values that such checks have lately found to be deleted. A record that had to
    /// wait for a check arrives again later. Without this set, it would have to wait again if the
    /// tombstones are purged before that. The set spares only the wait: the check is repeated.
    found_deleted: BTreeSet<Dot>,
    pub(crate) rng: ChaCha12Rng,
    /// Which commits are on disk, and which requests wait for them.
    commits: CommitTracker<W>,
    clock_page_bytes: usize,
    lazy_purge_bytes: usize,
    dot_cache: DotCache,
    reserve: Reserve,
    /// The time of day at the current input.
    pub(crate) wall_clock: WallClock,
    /// How far the deletion of expired values has come.
    pub(crate) sweep: Sweep,
    pub(crate) lately_expired: LatelyExpired,
    /// The commit that records the loss of state that the driver reported at the start.
    pub(crate) loss_at: Option<CommitSeq>,
    /// The number and size of the hints for each target.
    hints: SmallMap<NodeId, Held>,
    pub(crate) empty_ranges: EmptyRanges,
    pub(crate) notifications: Notifications,
}

impl<W> Replica<W> {
    /// Creates the replica over a store that was just opened.
    ///
    /// # Errors
    /// If the store's metadata cannot be read.
    pub(crate) fn new(
        storage: Box<dyn Storage>,
        level: u32,
        mut rng: ChaCha12Rng,
        limits: &Limits,
    ) -> Result<Self, StorageError> {
        let rollback = RollbackDetector::load(&*storage, &mut rng)?;
        let corrupt_keys = corruption::count(&*storage)?;
        let mut vnodes: BTreeMap<VnodeId, Vnode> = BTreeMap::new();
        for id in healing::load_incomplete(&*storage)? {
            vnodes.entry(id).or_default().is_incomplete = true;
        }
        residual_tombstones::load(&*storage, &mut vnodes)?;
        Ok(Replica {
            storage,
            level,
            vnodes,
            vnodes_with_tombstones: BTreeSet::new(),
            removal_watches: BTreeMap::new(),
            corrupt_keys,
            corruption_found: 0,
            leaves_repaired: 0,
            undated: BTreeMap::new(),
            trimmed: None,
            rollback,
            awaiting_check: BTreeMap::new(),
            found_deleted: BTreeSet::new(),
            rng,
            commits: CommitTracker::new(limits.disk_backlog_bytes_max),
            clock_page_bytes: limits.clock_page_bytes,
            lazy_purge_bytes: limits.lazy_purge_bytes,
            dot_cache: DotCache::new(limits.dot_cache_bytes),
            reserve: Reserve::default(),
            wall_clock: WallClock::default(),
            sweep: Sweep::default(),
            lately_expired: LatelyExpired::default(),
            loss_at: None,
            hints: SmallMap::new(),
            empty_ranges: EmptyRanges::default(),
            notifications: Notifications::default(),
        })
    }

    /// Gives the disk everything that was committed since the last call.
    pub(crate) fn submit(&mut self) -> Option<CommitEvent> {
        self.storage.submit()
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// See [`Storage::mark_level`].
    pub(crate) fn mark_level(&mut self, level: Level) -> Result<(), StorageError> {
        self.storage.mark_level(level)
    }

    /// The clock of a vnode. It is read from disk if the vnode was not used since the start.
    pub(crate) fn clock(&self, id: VnodeId) -> Result<DotSet, StorageError> {
        match self.dots(id) {
            Some(dots) => Ok(dots.clock().to_set()),
            None => Ok(VnodeDots::load(&*self.storage, id)?.clock().to_set()),
        }
    }

    /// The dots that a vnode has seen, or has adopted from other replicas. It rejects delayed
    /// copies of their values. They are read from disk if the vnode was not used since the start.
    pub(crate) fn seen(&self, id: VnodeId) -> Result<DotSet, StorageError> {
        match self.dots(id) {
            Some(dots) => Ok(dots.copy_of_seen()),
            None => Ok(VnodeDots::load(&*self.storage, id)?.copy_of_seen()),
        }
    }

    /// How often a key of this vnode has got other values. `None` if the vnode was not used since
    /// the start.
    pub(crate) fn changes_of(&self, id: VnodeId) -> Option<u64> {
        self.dots(id).map(VnodeDots::changes)
    }

    /// Replies to a read. Returns the reply if the record's last commit is on disk. Otherwise,
    /// [`Replica::advance`] passes the reply on later.
    ///
    /// Suppose that the replica did not wait. A client reads a new value that is not on disk yet,
    /// and deletes it. Then this replica loses power. It loses the new value, and also the
    /// tombstone of the older value that the new one had replaced. So the older value comes back.
    /// See decision 7.
    pub(crate) fn reply_to_read(&mut self, read: &Read, waiter: W) -> Option<(W, ReplicaReply)> {
        let reply = self.read_reply(read);
        let at = keys::record(read.vnode, read.bucket, &read.key);
        self.reply_when_record_written(read.bucket, &at, reply, waiter)
    }

    /// Whether this replica may reply to reads that must not miss acknowledged writes (see
    /// [`Read::strict`]). It may once enough other nodes have told which of its commits they
    /// remember (see `rollback`).
    pub(crate) fn answers_reads(&self) -> bool {
        self.rollback.answers_reads()
    }

    /// Whether this node is verified: enough other nodes have told which of its commits they
    /// remember. This can take longer than [`Replica::answers_reads`].
    pub(crate) fn is_verified(&self) -> bool {
        self.rollback.is_verified()
    }

    /// The record with the storage key `at`, including its lazily purged tombstones.
    pub(crate) fn stored_record(&self, at: &[u8]) -> Result<Option<Record>, Refusal> {
        let stored = self.storage.get(Family::Records, at);
        let stored = stored.map_err(|e| unreadable(&e))?;
        stored.map(|stored| decode(&stored)).transpose()
    }

    /// The reply to a read, whether or not the record is on disk yet. It includes expired values,
    /// because another replica may know a later expiry time.
    fn read_reply(&mut self, read: &Read) -> ReplicaReply {
        if let Err(refusal) = self.check_ready_for(read.vnode, read.bucket, &read.key, read.strict)
        {
            return ReplicaReply::Refused(refusal);
        }
        let digest_only = read.digest_only && read.known_dots.is_empty();
        let reply = self.stored_reply(read, digest_only);
        if let ReplicaReply::Refused(Refusal::Corrupt(_)) = reply {
            self.mark_corrupt(read.vnode, read.bucket, &read.key);
        }
        match reply {
            ReplicaReply::Record(bytes) if !read.known_dots.is_empty() => {
                self.reply_with_removed(read, bytes)
            }
            reply => reply,
        }
    }

    /// The stored record, or only its digest.
    fn stored_reply(&self, read: &Read, digest_only: bool) -> ReplicaReply {
        let at = keys::record(read.vnode, read.bucket, &read.key);
        let stored = match self.storage.get(Family::Records, &at) {
            Ok(stored) => stored.unwrap_or_default(),
            Err(error) => return ReplicaReply::Refused(unreadable(&error)),
        };
        if !digest_only {
            // Check the record here. Otherwise, only the coordinator would notice that it is
            // corrupt.
            let at = (read.vnode, read.bucket, &read.key[..]);
            let record = lazy_purge::strip_encoded(self.storage(), at, stored);
            return record.map_or_else(ReplicaReply::Refused, ReplicaReply::Record);
        }
        if stored.is_empty() {
            return ReplicaReply::Digest(Record::new().digest().0);
        }
        match Record::digest_of(&stored, 0) {
            Ok(Digest(digest)) => ReplicaReply::Digest(digest),
            Err(error) => ReplicaReply::Refused(Refusal::Corrupt(error.to_string())),
        }
    }

    /// Merges the changes that a coordinator has sent, in one commit. Pass the result to
    /// [`Replica::wait_for`] before acknowledging the merge.
    ///
    /// # Errors
    /// A refusal. Some of the changes may be stored then. The others will arrive through
    /// anti-entropy.
    pub(crate) fn merge(&mut self, merge: &Merge) -> Result<Due, Refusal> {
        self.check_disk()?;
        self.check_backlog()?;
        let incoming = decode_changes(merge)?;
        let dots = self.dots(merge.vnode);
        if dots.is_some_and(|d| incoming.iter().any(|record| d.has_uncreated_dot(record))) {
            return Err(Refusal::Malformed(
                "the record to merge contains a write with this replica's own actor id that this \
                 replica never made"
                    .to_owned(),
            ));
        }
        if incoming.len() > 1 {
            // Otherwise, only some of the changes would be refused.
            self.check_room_for_all(merge, &incoming)?;
        }
        let source = Source::Write {
            durable: merge.durable,
        };
        let (mut changes, mut refused) = (Uncommitted::default(), None);
        for (change, incoming) in merge.changes.iter().zip(&incoming) {
            let at = (merge.vnode, change.bucket, &change.key[..]);
            match self.load_and_merge(at, incoming, source, &mut changes) {
                Ok(merged) if merged.awaits_check => {
                    refused = Some(Refusal::Recovering(
                        "the value may have been deleted before, and the replicas are checking that"
                            .to_owned(),
                    ));
                }
                Ok(_) => {}
                Err(refusal) => refused = Some(refusal),
            }
        }
        let due = self.commit_merged(merge.vnode, changes, source);
        // Do not acknowledge the merge if this replica has not stored all of it.
        refused.map_or(Ok(due), Err)
    }

    /// Turns a client's write into changes with new dots, and merges them like any other record, in
    /// one commit.
    ///
    /// # Errors
    /// A refusal, or the keys that must be read first. Then nothing is changed.
    pub(crate) fn write(&mut self, write: &VnodeWrite) -> Result<(Due, Vec<Written>), Unwritten> {
        self.check_backlog()?;
        let records =
            write.load(|write_to| self.load_record(write.vnode, write_to.bucket, &write_to.key))?;
        let made = self.changes(write, &records, Role::Replica)?;
        let source = Source::Write {
            durable: write.durable,
        };
        // Read everything before the first key is changed, because a read may fail.
        let mut known = Vec::with_capacity(made.len());
        for ((key, change), record) in write.keys.iter().zip(&made).zip(records) {
            let at = (write.vnode, key.bucket, &key.key[..]);
            known.push((record, self.already_removed(at, &change.record)?));
        }
        let mut changes = Uncommitted::default();
        let mut written = Vec::with_capacity(made.len());
        for ((key, change), known) in write.keys.iter().zip(made).zip(known) {
            let at = (write.vnode, key.bucket, &key.key[..]);
            let merged = self.merge_record(at, known, &change.record, source, &mut changes)?;
            written.push(self.written(write.vnode, key, change, merged.record));
        }
        Ok((self.commit_merged(write.vnode, changes, source), written))
    }

    /// Removes everything about a vnode from memory, because this node no longer holds it.
    pub(crate) fn forget_vnode(&mut self, vnode: VnodeId) {
        self.vnodes.remove(&vnode);
        self.vnodes_with_tombstones.remove(&vnode);
    }

    /// The state of a vnode, also if its dots are not loaded.
    pub(crate) fn vnode_state(&mut self, id: VnodeId) -> &mut Vnode {
        self.vnodes.entry(id).or_default()
    }

    /// The dots of a vnode. See [`Vnode::dots`].
    pub(crate) fn dots(&self, id: VnodeId) -> Option<&VnodeDots> {
        self.vnodes.get(&id).and_then(Vnode::dots)
    }

    /// Like [`Replica::dots`].
    pub(crate) fn dots_mut(&mut self, id: VnodeId) -> Option<&mut VnodeDots> {
        self.vnodes.get_mut(&id).and_then(Vnode::dots_mut)
    }

    /// Loads the record of a key, and the state of its vnode. If the record is corrupt, this marks
    /// the key as corrupt.
    pub(crate) fn load_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Record, Refusal> {
        self.vnode(id)?;
        let stored = self
            .storage
            .get(Family::Records, &keys::record(id, bucket, key))
            .map_err(|e| unreadable(&e));
        let record = stored.and_then(|stored| decode(&stored.unwrap_or_default()));
        if let Err(Refusal::Corrupt(_)) = record {
            self.mark_corrupt(id, bucket, &Bytes::copy_from_slice(key));
        }
        let mut record = record?;
        if lazy_purge::strip(self.storage(), (id, bucket, key), &mut record)? == IndexRow::Damaged {
            // Garbage collection finds the tombstones only by this row.
            self.rewrite_tombstone_row(&keys::tombstones(id, bucket, key).into());
        }
        Ok(record)
    }

    /// Returns the dots of a vnode, and loads them if it was not used since the start.
    pub(crate) fn vnode(&mut self, id: VnodeId) -> Result<&mut VnodeDots, Refusal> {
        self.check_disk()?;
        self.vnode_unchecked(id)
    }

    /// Like [`Replica::vnode`], but also works after the disk has failed.
    pub(crate) fn vnode_unchecked(&mut self, id: VnodeId) -> Result<&mut VnodeDots, Refusal> {
        let vnode = self.vnodes.entry(id).or_default();
        if let LoadedDots::Unused = vnode.dots {
            vnode.dots = match VnodeDots::load(&*self.storage, id) {
                Ok(dots) => LoadedDots::Loaded(Box::new(dots.split_above(self.clock_page_bytes))),
                Err(StorageError::Corrupt { .. }) => LoadedDots::Unreadable {
                    is_rebuilding: false,
                },
                Err(error) => return Err(unreadable(&error)),
            };
        }
        vnode.dots_mut().ok_or_else(|| {
            Refusal::Recovering(
                "its list of the writes that it has seen is corrupt, and is being rebuilt"
                    .to_owned(),
            )
        })
    }

    /// Merges an incoming record into one that was just loaded, and commits the result. Returns the
    /// record afterwards.
    pub(crate) fn apply(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        record: Record,
        incoming: &Record,
        source: Source,
    ) -> Result<Record, Refusal> {
        let mut changes = Uncommitted::default();
        let at = (id, bucket, key);
        let known = (record, self.already_removed(at, incoming)?);
        let merged = self.merge_record(at, known, incoming, source, &mut changes)?;
        self.commit_merged(id, changes, source);
        Ok(merged.record)
    }

    /// Adds the rows of a vnode's dots that have changed to `batch`.
    fn put_dots(&mut self, id: VnodeId, batch: &mut Batch) {
        let level = self.level;
        if let Some(dots) = self.dots_mut(id) {
            dots.put_rows(level, batch);
        }
    }

    /// Commits merged records together. Returns when the merge may be acknowledged.
    fn commit_merged(&mut self, id: VnodeId, mut changes: Uncommitted, source: Source) -> Due {
        self.put_dots(id, &mut changes.batch);
        // Even if nothing changed, the acknowledgement waits for the last commit, because the
        // record that was already here may not be on disk yet. If the acknowledgement needs a sync,
        // request one.
        let level = level_of(matches!(source, Source::Write { durable: true }));
        if !changes.batch.is_empty() {
            self.commit_numbered(changes.batch, level);
            for row in changes.rows {
                self.note_unwritten(row);
            }
        } else if level == DurabilityLevel::Synced {
            self.request_sync();
        }
        self.last_due(level)
    }

    /// Merges an incoming record into the stored one, and adds the result to `changes`.
    fn load_and_merge(
        &mut self,
        at @ (id, bucket, key): (VnodeId, BucketId, &[u8]),
        incoming: &Record,
        source: Source,
        changes: &mut Uncommitted,
    ) -> Result<Merged, Refusal> {
        let record = self.load_record(id, bucket, key)?;
        let known = (record, self.already_removed(at, incoming)?);
        self.merge_record(at, known, incoming, source, changes)
    }

    /// Merges an incoming record into one that was just loaded, and adds the result to `changes`.
    /// `already_removed` is the result of [`Replica::already_removed`].
    fn merge_record(
        &mut self,
        (id, bucket, key): (VnodeId, BucketId, &[u8]),
        (mut record, already_removed): (Record, DotSet),
        incoming: &Record,
        source: Source,
        changes: &mut Uncommitted,
    ) -> Result<Merged, Refusal> {
        let at = Bytes::from(keys::record(id, bucket, key));
        if !incoming.tombstones().is_empty() {
            self.removal_arrived(&at);
        }
        let before = Shape::of(&record);
        if !already_removed.is_empty() {
            let mut tombstones = record.tombstones().clone();
            tombstones.join(&already_removed);
            record = Record::from_parts(record.live().to_vec(), tombstones);
        }
        let dots = self.dots(id).expect("they were just loaded");
        let of_peer = self.peer_seen(id).filter(|_| source != Source::OwnExchange);
        let seen = &Union(dots.seen(), of_peer);
        let mut alive = Cow::Borrowed(incoming);
        let mut to_check = values_to_check(&record, &alive, seen);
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
        let known: &dyn DotView = if matches!(source, Source::Write { .. }) || brings_value() {
            &nothing
        } else {
            dots.clock()
        };
        let change = record.admit(&alive, known, seen);
        let has_unknown = change
            .already_seen
            .iter()
            .any(|dot| !dots.clock().contains(*dot) && !self.found_deleted.contains(dot));
        let changed = !already_removed.is_empty() || !change.is_none();
        let adds = |dot: &Dot| record.find(*dot).is_some_and(reserve::needs_room);
        if source == Source::DryRun {
            return Ok(Merged {
                record,
                awaits_check: must_wait || has_unknown,
            });
        }
        if change.added.iter().any(adds) {
            // Refuse the whole record. If this replica stored the tombstones without the value, it
            // would show neither the old value nor the new one.
            self.take_room((id, bucket, key), &record, source)?;
        }
        let batch = &mut changes.batch;
        if changed {
            self.put_record(id, bucket, key, &before, &record, batch);
            changes.rows.push(at);
        }
        let dots = self.dots_mut(id).expect("they were just loaded");
        let merged: &Record = if must_wait { &alive } else { incoming };
        dots.add_merged(merged, &change);
        debug_assert!(
            dots.clock().uncovered(&live_dots(&record)).is_empty(),
            "the clock contains all live dots"
        );
        self.queue_check(id, bucket, key, &change.already_seen);
        Ok(Merged {
            record,
            awaits_check: must_wait || has_unknown,
        })
    }

    /// The dots that the other replica of this vnode's exchange has seen. While a vnode
    /// recovers or is bootstrapped, it rejects delayed copies of their values. `None` for all other
    /// vnodes.
    ///
    /// The other replica may have deleted a value and purged its tombstone. During the exchange, a
    /// delayed copy of that value may arrive here. If this vnode accepted it, it would show the
    /// deleted value.
    pub(crate) fn peer_seen(&self, id: VnodeId) -> Option<&DotSet> {
        self.vnodes.get(&id)?.peer_seen.as_ref()
    }
}

/// Where a record comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// A client's write, a delayed copy of one, or a read repair. The replica stores all its
    /// tombstones, even if the removed value was here and is gone. `durable` says whether the
    /// acknowledgement must wait for a sync.
    Write { durable: bool },
    /// An exchange, or tombstone garbage collection. The replica does not store a tombstone if the
    /// removed value was here and is gone. Otherwise, the tombstone would go back and forth between
    /// replicas that have purged it and replicas that have not. If the record also has a value that
    /// is new here, the replica stores all its tombstones.
    Replica,
    /// Like [`Source::Replica`], from the other replica of an exchange that this node began. Its
    /// values are not deleted there, so [`Replica::peer_seen`] does not reject them.
    OwnExchange,
    /// Like [`Source::Replica`], but the replica stores nothing, and its clock gets no dots.
    DryRun,
}

/// The result of merging something into a record.
#[derive(Debug)]
struct Merged {
    /// The record afterwards.
    record: Record,
    /// Whether the merge must not be acknowledged, because a missing-value check has to decide
    /// first. This is so for values that this replica never had, and for records that wait for the
    /// check as a whole.
    awaits_check: bool,
}

/// Returns incoming values that this replica has seen and no longer has, but only if the same
/// record also removes a value that is live here. Then the whole record has to wait for a
/// missing-value check. If this replica merged only the tombstones, it would show neither the old
/// value nor the new one.
fn values_to_check(record: &Record, incoming: &Record, seen: &dyn DotView) -> Vec<Sibling> {
    let is_live = |dot: Dot| record.find(dot).is_some();
    let removes = |s: &Sibling| incoming.tombstones().contains(s.range.dot);
    if !record.live().iter().any(removes) {
        return Vec::new();
    }
    let is_late =
        |dot: Dot| seen.contains(dot) && !record.tombstones().contains(dot) && !is_live(dot);
    let brings = incoming.live().iter();
    brings.filter(|s| is_late(s.range.dot)).cloned().collect()
}

/// The changes of a merge, decoded.
///
/// # Errors
/// A refusal, if a record is malformed or a key comes twice. The second change of a key would
/// replace the first.
pub(crate) fn decode_changes(merge: &Merge) -> Result<Vec<Record>, Refusal> {
    let mut keys = BTreeSet::new();
    if merge.changes.len() > 1
        && !merge
            .changes
            .iter()
            .all(|c| keys.insert((c.bucket, &c.key)))
    {
        return Err(Refusal::Malformed("a merge has a key twice".to_owned()));
    }
    let records = merge.changes.iter().map(|c| Record::decode(&c.record));
    records
        .collect::<Result<_, _>>()
        .map_err(|e| Refusal::Malformed(format!("cannot decode the record to merge: {e}")))
}

/// The refusal for a stored value that does not belong to its bucket.
pub(crate) fn corrupt(error: DecodeError) -> Refusal {
    Refusal::Corrupt(format!("cannot decode a stored value: {error}"))
}

pub(crate) fn level_of(durable: bool) -> DurabilityLevel {
    match durable {
        true => DurabilityLevel::Synced,
        false => DurabilityLevel::Written,
    }
}

/// Decodes a stored record. No bytes stand for an empty record.
pub(crate) fn decode(stored: &Bytes) -> Result<Record, Refusal> {
    if stored.is_empty() {
        return Ok(Record::new());
    }
    Record::decode(stored).map_err(undecodable)
}

fn undecodable(error: DecodeError) -> Refusal {
    Refusal::Corrupt(format!("cannot decode a stored record: {error}"))
}

/// The refusal for a failed read of the disk. Return [`Refusal::Corrupt`] only for corruption,
/// because callers then mark the key as corrupt, and it is repaired from other replicas.
pub(crate) fn unreadable(error: &StorageError) -> Refusal {
    match error {
        StorageError::Corrupt { .. } => Refusal::Corrupt(error.to_string()),
        StorageError::Io { .. } => Refusal::ReadFailed(error.to_string()),
        StorageError::DiskFailed { reason } => Refusal::DiskFailed(reason.clone()),
    }
}

/// Encodes a record for another node. An empty record becomes no bytes.
pub(crate) fn encoded(record: &Record) -> Bytes {
    match record.is_empty() {
        true => Bytes::new(),
        false => record.encode(),
    }
}

//! Tracks which commits are durable, and defers each reply until the commits that it depends on are
//! on disk.
//!
//! *Invariant:* a write is acknowledged only when its commit is as durable as the request demands.
//! A record is returned only when its last commit is written. After a disk failure, nothing is
//! acknowledged.
//!
//! *Invariant:* backpressure bounds the backlog of unwritten data. While it exceeds the limit,
//! [`Disk::check_backlog`] rejects all writes from clients and other replicas, and background
//! jobs and the expiry sweep pause. Other commits continue, because they are either small and rare
//! (the bucket table) or already wait for the disk (tombstone garbage collection).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_protocol::{BucketId, Rejection, ReplicaReply};
use quorate_storage::{Batch, CommitSeq, DurabilityLevel, DurableWatermark};
use twox_hash::XxHash3_128;

use crate::replica::disk::Disk;
use crate::replica::rows::meta;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The condition for acknowledging a request: commit `seq` is written or synced, depending on
/// `level`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBarrier {
    seq: CommitSeq,
    level: DurabilityLevel,
}

/// Streams may fill 1/`STREAM_BACKLOG_SHARE` of the backlog. A client's write waits for all earlier
/// commits, and is rejected if the backlog is full.
const STREAM_BACKLOG_SHARE: usize = 64;

/// Stands for the storage key of an unwritten row, because it is cheaper to store and to compare. A
/// collision can only make a read wait for a later commit than it has to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowHash(u64);

impl RowHash {
    fn new(row: &[u8]) -> Self {
        RowHash(XxHash3_128::oneshot(row) as u64)
    }
}

/// Commits that are not written yet.
#[derive(Default)]
struct Backlog {
    /// The size of each commit, in bytes.
    commits: VecDeque<(CommitSeq, usize)>,
    /// The total size of `commits`, in bytes.
    bytes: usize,
}

impl Backlog {
    fn add(&mut self, seq: CommitSeq, bytes: usize) {
        push(&mut self.commits, seq, bytes);
        self.bytes += bytes;
    }

    fn remove_up_to(&mut self, written: CommitSeq) {
        while let Some((_, bytes)) = pop_up_to(&mut self.commits, written) {
            self.bytes -= bytes;
        }
        debug_assert!(!self.commits.is_empty() || self.bytes == 0);
    }
}

/// Tracks the disk's progress and the replies that wait for it. `W` identifies a waiting request.
pub(super) struct CommitTracker<W> {
    /// The last commit.
    last: CommitSeq,
    /// The last commit that has requested a sync.
    last_to_sync: CommitSeq,
    /// For each node input that has pending commits: the watermark at which these commits are
    /// durable, and the time of the input.
    stamps: VecDeque<(DurableWatermark, Time)>,
    /// The last commits that the disk has written and synced.
    durable_up_to: DurableWatermark,
    /// The requests to acknowledge once their commit is written.
    acks_when_written: VecDeque<(CommitSeq, W)>,
    /// The requests to acknowledge once their commit is synced.
    acks_when_synced: VecDeque<(CommitSeq, W)>,
    /// The rows of records and hints whose last commit is not written yet, with that commit.
    unwritten: BTreeMap<RowHash, CommitSeq>,
    /// The rows of `unwritten` in commit order. A row appears once for each of its unwritten
    /// commits.
    rows: VecDeque<(CommitSeq, RowHash)>,
    /// New bucket generations, each with the possibly unwritten commit that stored it.
    new_generations: SmallMap<BucketId, CommitSeq>,
    /// Replies to send when everything up to a commit is written.
    replies_when_written: BTreeMap<CommitSeq, Vec<(W, ReplicaReply)>>,
    /// Replies to send when everything up to a commit is synced.
    replies_when_synced: BTreeMap<CommitSeq, Vec<(W, ReplicaReply)>>,
    /// When the last group commit was requested. See [`Disk::reply_after_group_commit`].
    last_group_commit: Time,
    /// When the next group commit is due, if a reply is waiting for one.
    next_group_commit: Option<Time>,
    backlog: Backlog,
    /// The part of `backlog` that incoming streams have committed.
    stream_backlog: Backlog,
    /// The backlog size at which writes are rejected, in bytes.
    backlog_bytes_max: usize,
    /// Why the disk has failed. Once this is set, the replica acknowledges nothing more.
    disk_failure: Option<String>,
}

impl<W> CommitTracker<W> {
    pub(super) fn new(backlog_bytes_max: usize) -> Self {
        CommitTracker {
            last: CommitSeq(0),
            last_to_sync: CommitSeq(0),
            stamps: VecDeque::new(),
            durable_up_to: DurableWatermark::default(),
            acks_when_written: VecDeque::new(),
            acks_when_synced: VecDeque::new(),
            unwritten: BTreeMap::new(),
            rows: VecDeque::new(),
            new_generations: SmallMap::new(),
            replies_when_written: BTreeMap::new(),
            replies_when_synced: BTreeMap::new(),
            last_group_commit: Time::default(),
            next_group_commit: None,
            backlog: Backlog::default(),
            stream_backlog: Backlog::default(),
            backlog_bytes_max,
            disk_failure: None,
        }
    }

    /// The commit that a reply about a row has to wait for, if there is one.
    fn last_unwritten_commit(&self, row: &[u8]) -> Option<CommitSeq> {
        if self.unwritten.is_empty() {
            return None;
        }
        self.unwritten.get(&RowHash::new(row)).copied()
    }

    /// The commit that reads in a bucket generation must wait for, if any.
    fn generation_barrier(&self, id: BucketId) -> Option<CommitSeq> {
        let seq = self.new_generations.get(&id).copied();
        seq.filter(|seq| *seq > self.durable_up_to.written)
    }

    /// Defers a reply until commit `seq` is written, when [`Disk::advance`] releases it. Returns
    /// the reply immediately if `seq` is `None`.
    fn reply_when_written(
        &mut self,
        seq: Option<CommitSeq>,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let Some(seq) = seq else {
            return Some((waiter, reply));
        };
        if let Err(rejection) = self.check_disk() {
            // The commit will never be durable.
            return Some((waiter, ReplicaReply::Rejected(rejection)));
        }
        let replies = self.replies_when_written.entry(seq).or_default();
        replies.push((waiter, reply));
        None
    }

    fn has_reached(&self, goal: DurableWatermark) -> bool {
        self.durable_up_to.written >= goal.written && self.durable_up_to.synced >= goal.synced
    }

    fn check_disk(&self) -> Result<(), Rejection> {
        match &self.disk_failure {
            Some(reason) => Err(Rejection::DiskFailed(reason.clone())),
            None => Ok(()),
        }
    }

    fn advance(
        &mut self,
        durable_up_to: DurableWatermark,
        mut notify: impl FnMut(W, ReplicaReply),
    ) -> Option<Time> {
        let before = std::mem::replace(&mut self.durable_up_to, durable_up_to);
        debug_assert!(
            before.written <= durable_up_to.written && before.synced <= durable_up_to.synced,
            "the disk loses no progress"
        );
        let mut committed_at = None;
        while let Some(&(goal, at)) = self.stamps.front()
            && self.has_reached(goal)
        {
            committed_at = Some(at);
            self.stamps.pop_front();
        }
        self.backlog.remove_up_to(durable_up_to.written);
        self.stream_backlog.remove_up_to(durable_up_to.written);
        while let Some((seq, waiter)) =
            pop_up_to(&mut self.acks_when_written, durable_up_to.written)
        {
            let synced = seq <= durable_up_to.synced;
            notify(waiter, ReplicaReply::Merged { synced });
        }
        while let Some((_, waiter)) = pop_up_to(&mut self.acks_when_synced, durable_up_to.synced) {
            notify(waiter, ReplicaReply::Merged { synced: true });
        }
        while let Some((seq, row)) = pop_up_to(&mut self.rows, durable_up_to.written) {
            if let Entry::Occupied(entry) = self.unwritten.entry(row)
                && *entry.get() == seq
            {
                entry.remove();
            }
        }
        debug_assert_eq!(self.rows.is_empty(), self.unwritten.is_empty());
        while let Some(replies) = self.replies_when_written.first_entry() {
            if *replies.key() > durable_up_to.written {
                break;
            }
            for (waiter, reply) in replies.remove() {
                notify(waiter, reply);
            }
        }
        while let Some(replies) = self.replies_when_synced.first_entry() {
            if *replies.key() > durable_up_to.synced {
                break;
            }
            for (waiter, reply) in replies.remove() {
                notify(waiter, reply);
            }
        }
        committed_at.filter(|_| durable_up_to.synced > before.synced)
    }
}

/// Methods that commit batches and request syncs.
impl<W> Disk<W> {
    /// Commits a batch without a commit number. Fails if the disk has failed.
    pub(in crate::replica) fn commit(&mut self, batch: Batch) -> Result<(), Rejection> {
        self.check_disk()?;
        self.commit_unchecked(batch, DurabilityLevel::Written);
        Ok(())
    }

    /// Like [`Disk::commit`], and requests a sync. Returns the commit's sequence number.
    pub(in crate::replica) fn commit_synced(
        &mut self,
        batch: Batch,
    ) -> Result<CommitSeq, Rejection> {
        self.check_disk()?;
        Ok(self.commit_unchecked(batch, DurabilityLevel::Synced))
    }

    /// Commits a change to this replica's data, with a commit number for rollback detection (rule
    /// R2). It does not check for a disk failure.
    pub(in crate::replica) fn commit_numbered(&mut self, mut batch: Batch, level: DurabilityLevel) {
        self.rollback.number_commit(&mut batch);
        let seq = self.commit_unchecked(batch, level);
        self.rollback.track_commit(seq);
    }

    /// Commits a batch without a commit number, even if the disk has failed.
    pub(in crate::replica) fn commit_unchecked(
        &mut self,
        batch: Batch,
        level: DurabilityLevel,
    ) -> CommitSeq {
        let bytes = batch.size_bytes();
        let seq = self.storage.commit(batch, level);
        self.commits.last = seq;
        if level == DurabilityLevel::Synced {
            self.commits.last_to_sync = seq;
        }
        self.commits.backlog.add(seq, bytes);
        seq
    }

    /// Requests a sync of everything that was committed so far. Pass the result to
    /// [`Disk::wait_for`] to learn when it is done.
    pub(crate) fn start_sync(&mut self) -> Result<CommitBarrier, Rejection> {
        self.check_disk()?;
        self.request_sync();
        Ok(self.last_barrier(DurabilityLevel::Synced))
    }

    /// Requests a sync even if everything is synced already. Returns a commit that follows all
    /// earlier ones.
    pub(crate) fn force_sync(&mut self) -> Result<CommitSeq, Rejection> {
        self.commit_synced(Batch::new())
    }

    /// Makes the disk write and sync something, to measure it. An empty commit would not reach a
    /// disk on which everything is synced.
    pub(crate) fn probe_disk(&mut self) {
        let mut batch = Batch::new();
        meta::add_disk_probe(&mut batch);
        // A failed disk is reported anyway.
        let _ = self.commit_synced(batch);
    }

    /// Requests a sync if something is committed and not synced.
    pub(in crate::replica) fn request_sync(&mut self) {
        if !self.is_all_synced() {
            self.commit_unchecked(Batch::new(), DurabilityLevel::Synced);
        }
    }
}

/// Methods that track the disk's progress.
impl<W> Disk<W> {
    /// Why the disk has failed, if it has.
    pub(crate) fn disk_failure(&self) -> Option<&str> {
        self.commits.disk_failure.as_deref()
    }

    /// Rejects if the disk has failed.
    pub(in crate::replica) fn check_disk(&self) -> Result<(), Rejection> {
        self.commits.check_disk()
    }

    /// Rejects if the backlog of unwritten data is full. Call this before changing anything.
    /// Clients and other nodes need not wait for a slow disk, so memory use would otherwise be
    /// unbounded.
    pub(crate) fn check_backlog(&self) -> Result<(), Rejection> {
        if self.commits.backlog.bytes < self.commits.backlog_bytes_max {
            Ok(())
        } else {
            Err(Rejection::Overloaded)
        }
    }

    /// The size of all commits that are not written yet, in bytes.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.commits.backlog.bytes
    }

    /// Records that the last commit has stored this many bytes of a stream.
    pub(in crate::replica) fn add_to_stream_backlog(&mut self, bytes: usize) {
        self.commits.stream_backlog.add(self.commits.last, bytes);
    }

    /// Whether incoming streams must wait for the disk. Only their own commits count, so that a
    /// steady backlog of client writes does not stop them.
    pub(crate) fn is_stream_backlog_full(&self) -> bool {
        self.commits.stream_backlog.bytes > self.commits.backlog_bytes_max / STREAM_BACKLOG_SHARE
    }

    /// Timestamps the commits made since the last call.
    pub(crate) fn timestamp_commits(&mut self, now: Time) {
        let commits = &mut self.commits;
        let goal = DurableWatermark {
            written: commits.last,
            synced: commits.last_to_sync,
        };
        let is_new = commits.stamps.back().is_none_or(|(last, _)| *last != goal);
        if is_new && !commits.has_reached(goal) && commits.disk_failure.is_none() {
            commits.stamps.push_back((goal, now));
        }
    }

    /// The time of the oldest commit that is not written, or whose requested sync is not done.
    pub(crate) fn oldest_commit_at(&self) -> Option<Time> {
        self.commits.stamps.front().map(|(_, at)| *at)
    }

    /// The age of the oldest pending commit, or zero if there is none.
    pub(crate) fn disk_lag(&self, now: Time) -> Duration {
        now.since(self.oldest_commit_at().unwrap_or(now))
    }

    /// Whether a commit and all before it are synced.
    pub(crate) fn is_synced(&self, seq: CommitSeq) -> bool {
        self.commits.durable_up_to.synced >= seq
    }

    /// Whether everything committed so far is synced.
    pub(in crate::replica) fn is_all_synced(&self) -> bool {
        self.is_synced(self.commits.last)
    }

    /// Returns a barrier that is reached once all commits so far are durable at `level`.
    pub(in crate::replica) fn last_barrier(&self, level: DurabilityLevel) -> CommitBarrier {
        let seq = self.commits.last;
        CommitBarrier { seq, level }
    }

    /// Records that the last commit has changed a row. Reads of the row wait until that commit is
    /// written.
    pub(in crate::replica) fn mark_row_unwritten(&mut self, row: &[u8]) {
        let row = RowHash::new(row);
        let last = self.commits.last;
        self.commits.unwritten.insert(row, last);
        push(&mut self.commits.rows, last, row);
    }

    /// Records that the last commit stored a new bucket generation. Reads in that generation wait
    /// until the commit is written. Otherwise a client could see the new, empty generation, and
    /// then data of the previous one after a crash.
    ///
    /// If `is_stored` is false, a disk failure prevented the commit, and those reads are rejected.
    pub(crate) fn record_new_generation(&mut self, id: BucketId, is_stored: bool) {
        let written = self.commits.durable_up_to.written;
        self.commits.new_generations.retain(|_, seq| *seq > written);
        let seq = if is_stored {
            self.commits.last
        } else {
            CommitSeq(u64::MAX)
        };
        self.commits.new_generations.insert(id, seq);
    }

    /// Advances the durable watermark, and calls `notify` for each reply that it releases. If a
    /// sync has finished, returns the time of the last commit that waited for it.
    pub(crate) fn advance(
        &mut self,
        durable_up_to: DurableWatermark,
        notify: impl FnMut(W, ReplicaReply),
    ) -> Option<Time> {
        if self.disk_failure().is_some() {
            return None;
        }
        self.storage.advance(durable_up_to);
        self.rollback.advance(durable_up_to.written);
        self.commits.advance(durable_up_to, notify)
    }

    /// Records that the disk has failed. From now on, nothing is acknowledged. Returns all requests
    /// that waited for the disk.
    pub(crate) fn on_disk_failure(&mut self, reason: String) -> Vec<W> {
        let commits = &mut self.commits;
        commits.disk_failure.get_or_insert(reason);
        commits.stamps.clear();
        commits.backlog = Backlog::default();
        commits.stream_backlog = Backlog::default();
        let written = commits.acks_when_written.drain(..);
        let synced = commits.acks_when_synced.drain(..);
        let waiters = written.chain(synced).map(|(_, waiter)| waiter);
        let written = std::mem::take(&mut commits.replies_when_written).into_values();
        let synced = std::mem::take(&mut commits.replies_when_synced).into_values();
        let replies = written.chain(synced).flatten().map(|(waiter, _)| waiter);
        waiters.chain(replies).collect()
    }
}

/// Methods that defer replies until their commits are on disk.
impl<W> Disk<W> {
    /// Defers an acknowledgement until `barrier` is reached, when [`Disk::advance`] releases it.
    /// If it is already reached, returns `waiter` and whether the commit is synced.
    pub(crate) fn wait_for(&mut self, barrier: CommitBarrier, waiter: W) -> Option<(W, bool)> {
        let synced = self.is_synced(barrier.seq);
        match barrier.level {
            _ if synced => Some((waiter, true)),
            DurabilityLevel::Written if self.commits.durable_up_to.written >= barrier.seq => {
                Some((waiter, false))
            }
            DurabilityLevel::Written => {
                push(&mut self.commits.acks_when_written, barrier.seq, waiter);
                None
            }
            DurabilityLevel::Synced => {
                push(&mut self.commits.acks_when_synced, barrier.seq, waiter);
                None
            }
        }
    }

    /// Defers a reply about some rows of a bucket until their last commits are written, when
    /// [`Disk::advance`] releases it. Returns the reply immediately if they already are.
    pub(in crate::replica) fn reply_when_rows_written(
        &mut self,
        bucket: BucketId,
        rows: impl IntoIterator<Item = impl AsRef<[u8]>>,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let unwritten = rows
            .into_iter()
            .filter_map(|row| self.commits.last_unwritten_commit(row.as_ref()))
            .max();
        let seq = unwritten.max(self.commits.generation_barrier(bucket));
        self.commits.reply_when_written(seq, reply, waiter)
    }

    /// Like [`Disk::reply_when_rows_written`], but waits for everything that was committed so
    /// far. Use it for replies that may be based on any of it.
    pub(crate) fn reply_when_all_written(
        &mut self,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let last = self.commits.last;
        let seq = (last > self.commits.durable_up_to.written).then_some(last);
        self.commits.reply_when_written(seq, reply, waiter)
    }

    /// Like [`Disk::reply_when_all_written`], but waits until everything is synced.
    pub(crate) fn reply_when_all_synced(
        &mut self,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        if self.check_disk().is_ok() {
            self.request_sync();
        }
        self.reply_after_next_sync(reply, waiter)
    }

    /// Like [`Disk::reply_when_all_synced`], but waits only for `barrier`, whose sync must
    /// already have been requested.
    pub(in crate::replica) fn reply_when_synced(
        &mut self,
        barrier: CommitBarrier,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        if self.is_synced(barrier.seq) {
            return Some((waiter, reply));
        }
        let replies = self.commits.replies_when_synced.entry(barrier.seq);
        replies.or_default().push((waiter, reply));
        None
    }

    /// Like [`Disk::reply_when_all_synced`], with group commit: all such replies together
    /// request at most one sync in each `period`. Any earlier sync releases them, too.
    pub(crate) fn reply_after_group_commit(
        &mut self,
        reply: ReplicaReply,
        waiter: W,
        period: Duration,
    ) -> Option<(W, ReplicaReply)> {
        let due = self.commits.last_group_commit.after(period);
        let next = self.commits.next_group_commit.get_or_insert(due);
        *next = due.min(*next);
        self.reply_after_next_sync(reply, waiter)
    }

    /// When to call [`Disk::request_group_commit`] next.
    pub(crate) fn group_commit_at(&self) -> Option<Time> {
        self.commits.next_group_commit
    }

    /// Requests the group commit, if it is due and replies still wait for it.
    pub(crate) fn request_group_commit(&mut self, now: Time) {
        let due = self.commits.next_group_commit.take_if(|at| *at <= now);
        if due.is_some() && !self.commits.replies_when_synced.is_empty() {
            self.commits.last_group_commit = now;
            self.request_sync();
        }
    }

    fn reply_after_next_sync(
        &mut self,
        reply: ReplicaReply,
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        match self.check_disk() {
            Ok(()) if self.is_all_synced() => Some((waiter, reply)),
            Ok(()) => {
                let replies = self.commits.replies_when_synced.entry(self.commits.last);
                replies.or_default().push((waiter, reply));
                None
            }
            Err(rejection) => Some((waiter, ReplicaReply::Rejected(rejection))),
        }
    }
}

pub(crate) fn durability_level(durable: bool) -> DurabilityLevel {
    if durable {
        DurabilityLevel::Synced
    } else {
        DurabilityLevel::Written
    }
}

/// Appends an entry to a queue, which [`pop_up_to`] requires to be in ascending commit order.
fn push<T>(queue: &mut VecDeque<(CommitSeq, T)>, seq: CommitSeq, entry: T) {
    assert!(queue.back().is_none_or(|(last, _)| *last <= seq));
    queue.push_back((seq, entry));
}

/// Removes and returns the first entry of a queue, if its commit is not later than `seq`.
fn pop_up_to<T>(queue: &mut VecDeque<(CommitSeq, T)>, seq: CommitSeq) -> Option<(CommitSeq, T)> {
    if queue.front()?.0 > seq {
        return None;
    }
    queue.pop_front()
}

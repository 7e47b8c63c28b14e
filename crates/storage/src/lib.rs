//! The [`Storage`] trait for storage engines, and a deterministic in-memory engine.
//!
//! A replica makes all its decisions on one thread. That thread must never wait for a disk. Reads
//! are therefore synchronous, and writes are asynchronous: [`Storage::commit`] takes a [`Batch`]
//! and returns its [`CommitSeq`] at once. Durability is reported later by a
//! [`CommitEvent::Durable`] event, which names the last commit that is on disk. Until then, reads
//! already see the committed batch. A request that depends on a write keeps the sequence number of
//! that write, and is acknowledged when the reported number reaches it:
//!
//! ```
//! use quorate_storage::memory::MemoryDisk;
//! use quorate_storage::{Batch, CommitEvent, Family, DurabilityLevel, Storage, CommitSeq};
//!
//! let disk = MemoryDisk::new();
//! let mut storage = disk.open();
//!
//! let mut batch = Batch::new();
//! batch.put(Family::Records, &b"milk"[..], &b"2 litres"[..]);
//! let seq = storage.commit(batch, DurabilityLevel::Synced);
//! assert_eq!(seq, CommitSeq(1));
//! assert_eq!(storage.submit(), None); // the outcome is reported later
//! assert!(storage.get(Family::Records, b"milk")?.is_some()); // readable before it is on disk
//!
//! // The simulator calls these two methods to move the batch to the disk. The RocksDB engine has a
//! // thread that does this, and reports the event through a callback.
//! disk.write_up_to(seq);
//! let CommitEvent::Durable(durable_up_to) = disk.sync_up_to(seq) else {
//!     unreachable!("the disk is sound")
//! };
//! storage.advance(durable_up_to);
//! assert!(durable_up_to.synced >= seq); // the request that waits for this commit can complete
//! # Ok::<(), quorate_storage::StorageError>(())
//! ```
//!
//! A synchronous read blocks if its row is not in memory. To avoid that, the caller first announces
//! the rows that it is about to read ([`Storage::prefetch`]), and does other work while background
//! threads load them.
//!
//! # What every engine guarantees
//!
//! - Batches become durable in the order of their sequence numbers, and each batch is atomic. A
//!   process crash loses no *written* batch, and a power loss loses no *synced* batch. Later
//!   batches may survive too, but never without all the batches before them.
//! - Opening an engine syncs all data that the last process left. Otherwise a restarted replica
//!   could respond from data that a later power loss destroys.
//! - After a failed write or sync the engine counts as *failed*: it reports the failure once, never
//!   reports progress again, and does not retry. A kernel may drop the pages that it failed to
//!   write, and still report success for the next sync. A retry would then acknowledge data that is
//!   not on the disk (the "fsyncgate" that the PostgreSQL developers found in 2018). Reads still
//!   work.
//! - A failed read returns an error. It never looks like an absent key, because a replica could
//!   then treat a corrupt record as a deleted one.
//!
//! There are two engines: [`memory`] for the simulator, and the crate `quorate-rocks` for
//! everything else, which the server opens through [`disk`]. The engines do not interpret keys. The
//! callers put the partition first in each key, so that a partition is one contiguous range.

mod batch;
pub mod disk;
mod error;
mod feature_level;
pub mod memory;
mod prefetch;

use std::ops::ControlFlow;

use bytes::Bytes;

pub use batch::{Batch, Op, OpKind, remove_range};
pub use error::StorageError;
pub use feature_level::FeatureLevel;
pub use prefetch::{
    Guide, HEAD_FORMAT, PrefetchRange, PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority,
    Row, TicketHandle, snapshot_row,
};

/// A column family: a set of entries with its own order and tuning. A batch may span several
/// families.
///
/// Older builds cannot open a database that contains an unknown family. So a node may only create
/// a new family when the feature level is raised ([`Storage::mark_feature_level`]), not at its
/// first start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Family {
    /// One record per key: large entries, read individually and scanned by partition.
    Records,
    /// Per-vnode state other than records, such as dot clocks: small entries that are rewritten
    /// often.
    Vnodes,
    /// Node-level state: a few entries, plus one per corrupt key until that key is repaired.
    Meta,
    /// Hints: writes that this node stores for other nodes.
    Hints,
    /// The leaves of the Merkle trees for anti-entropy: one small entry for each record that has a
    /// live value. Overwrites read it instead of the record.
    Trees,
    /// An index of the records whose tombstones are not yet garbage-collected: one small entry
    /// each.
    Tombstones,
    /// An index of the records that have a value with a time to live, ordered by expiry time: one
    /// small entry each.
    Expiries,
    /// Remnants of garbage-collected tombstones: small entries for a few keys, read one by one.
    Purged,
    /// The snapshots of large collections, under the keys of their records: large entries, read one
    /// by one.
    Snapshots,
}

impl Family {
    /// Every family, in order.
    pub const ALL: [Family; 9] = [
        Family::Records,
        Family::Vnodes,
        Family::Meta,
        Family::Hints,
        Family::Trees,
        Family::Tombstones,
        Family::Expiries,
        Family::Purged,
        Family::Snapshots,
    ];

    /// The name of the family on disk and in messages. It never changes.
    pub const fn name(self) -> &'static str {
        match self {
            Family::Records => "records",
            Family::Vnodes => "vnodes",
            Family::Meta => "meta",
            Family::Hints => "hints",
            Family::Trees => "trees",
            Family::Tombstones => "tombstones",
            Family::Expiries => "expiries",
            Family::Purged => "purged",
            Family::Snapshots => "snapshots",
        }
    }
}

/// A commit's sequence number. It starts at 1 after each open and increases by one per commit.
/// `CommitSeq(0)` precedes all commits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CommitSeq(pub u64);

impl CommitSeq {
    /// The sequence number of the next commit.
    pub const fn next(self) -> CommitSeq {
        CommitSeq(self.0 + 1)
    }
}

/// How durable a commit must be before the node responds to a request that depends on it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum DurabilityLevel {
    /// The operating system has the batch: it survives a process crash, but not a power loss.
    Written,
    /// The disk has the batch: it survives a process crash and a power loss. The engine syncs for
    /// such a batch even if it otherwise leaves syncing to the operating system.
    Synced,
}

/// The last written and the last synced commit. Neither decreases while the engine is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DurableWatermark {
    /// The operating system has every batch up to this one.
    pub written: CommitSeq,
    /// The disk has every batch up to this one. Never above `written`.
    pub synced: CommitSeq,
}

/// An engine's report about committed batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommitEvent {
    /// More batches are durable.
    Durable(DurableWatermark),
    /// A write or a sync failed, for this reason. This is the last event. Batches above the last
    /// reported progress may or may not survive a restart. Batches that are committed after this
    /// event are lost.
    DiskFailed(String),
}

/// Receives a key and its value, and returns whether to continue with the next entry.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// The entries that [`Storage::visit_range`] visits.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowRange<'a> {
    /// The inclusive lower bound.
    pub from: &'a [u8],
    /// The exclusive upper bound, if any.
    pub to: Option<&'a [u8]>,
    /// Whether to scan in descending key order. Unsupported for [`Family::Vnodes`], whose entries
    /// RocksDB updates in place.
    pub reverse: bool,
    /// Whether the entries will probably be read again soon, so that the engine should keep them in
    /// its cache. Otherwise, a long scan would evict what point reads need.
    pub is_hot: bool,
}

/// Visits many ranges of one family. It is faster than [`Storage::visit_range`] if most of them
/// are nearly empty.
pub trait SparseReader {
    /// Like [`Storage::visit_range`], but may read entries as [`Storage::get_cached`] does.
    ///
    /// # Errors
    ///
    /// As [`Storage::visit_range`].
    fn visit_range(
        &mut self,
        range: RowRange<'_>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError>;
}

/// An ordered byte map with column families, synchronous reads and asynchronous durability. See the
/// [crate documentation](crate) for the guarantees.
pub trait Storage {
    /// The value of a key. Every committed batch is visible, even if it is not written yet, so
    /// callers read their own writes.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the stored entry is corrupt, and [`StorageError::Io`] if it
    /// could not be read. Neither error changes anything, and neither means that the key is absent.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Like [`Storage::get`], but the engine may return the value from a cache of rows. The value
    /// is never stale, but the disk may have lost or damaged its own copy. So use this for client
    /// requests, and never to verify or repair stored data. Of the other reads, only those of a
    /// [`SparseReader`] use that cache.
    ///
    /// # Errors
    ///
    /// As [`Storage::get`].
    fn get_cached(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.get(family, key)
    }

    /// Calls `visitor` for each entry of the range, in key order or in reverse, until it returns
    /// `Break`. Every committed batch is visible. The visitor gets references to the entries,
    /// because most visitors need only a small part of each entry.
    ///
    /// # Errors
    ///
    /// As [`Storage::get`]. The visitor has then seen only part of the range. Discard that part, or
    /// treat it as incomplete.
    fn visit_range(
        &self,
        family: Family,
        range: RowRange<'_>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError>;

    /// Calls `visitor` for each entry with `from <= key < to`, in key order, until it returns
    /// `Break`. Without `to` there is no upper bound.
    ///
    /// # Errors
    ///
    /// As [`Storage::visit_range`].
    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        let range = RowRange {
            from,
            to,
            ..RowRange::default()
        };
        self.visit_range(family, range, visitor)
    }

    /// Returns the entries with `from <= key < to`, in key order and at most `limit`. Every
    /// committed batch is visible. Without `to` there is no upper bound. To continue, scan from the
    /// last key with a zero byte appended.
    ///
    /// # Errors
    ///
    /// As [`Storage::get`]. If an entry of the range is corrupt, the scan returns no entries,
    /// because a part of the range could be mistaken for all of it.
    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let mut found = Vec::new();
        if limit > 0 {
            self.visit(family, from, to, &mut |key, value| {
                found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                if found.len() < limit {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
        }
        Ok(found)
    }

    /// Returns a reader for many ranges, or `None` if it would gain nothing.
    fn sparse_reader(&self, _family: Family) -> Option<Box<dyn SparseReader + '_>> {
        None
    }

    /// Whether reads that miss the engine's cache are currently slow. If not, they are served from
    /// the OS page cache, and cost less than [`Storage::prefetch`] would.
    fn is_slow(&self) -> bool;

    /// Starts reading this data into memory asynchronously. Returns `None` if all of it is known to
    /// be cached. The engine's owner is notified when a ticket completes, and must then let the
    /// caller poll its tickets.
    ///
    /// This is only a hint. The engine may stop early if the rows are large, and may drop them from
    /// memory at any time.
    #[must_use = "dropping the ticket cancels the reads"]
    fn prefetch(&self, wanted: Vec<PrefetchTarget>, priority: Priority) -> Option<PrefetchTicket>;

    /// Takes a batch and returns its sequence number. It never waits for the disk:
    /// [`Storage::submit`] starts the write. A batch without operations is valid and gets a
    /// sequence number like any other. With [`DurabilityLevel::Synced`] it requests a sync of
    /// everything before it.
    ///
    /// This call cannot fail. The outcome is reported as a [`CommitEvent`]. A failed engine
    /// discards the batch, though reads may show it until the next open.
    fn commit(&mut self, batch: Batch, level: DurabilityLevel) -> CommitSeq;

    /// Starts to write all batches that were committed since the last call. Call it once after
    /// several commits: the engine then writes them together.
    ///
    /// If no batch needs a sync, the engine may write them during this call. It then returns the
    /// event, and does not report it a second time.
    #[must_use = "the returned event must be handled"]
    fn submit(&mut self) -> Option<CommitEvent> {
        None
    }

    /// Notifies the engine that the caller has processed this watermark, so that it can drop the
    /// in-memory copies of written batches that it keeps for reads. A watermark older than a
    /// previous one has no effect.
    fn advance(&mut self, durable_up_to: DurableWatermark);

    /// The total size in bytes of the large entries returned by [`Storage::get`] that are still
    /// referenced. A slice keeps its whole entry alive.
    fn read_bytes_in_use(&self) -> usize {
        0
    }

    /// Wraps `data` so that it counts towards [`Storage::read_bytes_in_use`] until it is dropped.
    /// Use this for data that is derived from an entry and outlives it.
    fn count_as_read(&self, data: Bytes) -> Bytes {
        data
    }

    /// Marks the data as readable only by versions that support this level. Call it before the
    /// first commit that uses the level. Returns once the mark is on disk. Does nothing if the data
    /// is already at this level or a later one.
    ///
    /// # Errors
    ///
    /// [`StorageError::DiskFailed`] if the mark could not be written. The level is then unchanged.
    fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), StorageError>;

    /// Lets the engine free the space of deleted and replaced entries, and check that its files
    /// were not deleted. Returns at once. Call it about once a second.
    fn free_space(&self, _disk: DiskSpace) {}

    /// Returns whether all entries deleted or replaced by commits up to `seq` are physically gone
    /// from the engine's files. If not, the engine rewrites all its files in the background once
    /// that commit is synced. Does not block. Call this and [`Storage::free_space`] repeatedly
    /// until it returns true.
    ///
    /// `seq` must be a commit since the last open. The engine may delete the entry of
    /// [`Family::Meta`] whose key is empty.
    fn purge_deleted_data(&self, seq: CommitSeq) -> bool;

    /// Current sizes and memory use of the engine. Reads nothing from the disk.
    fn stats(&self) -> Stats {
        Stats::default()
    }

    /// The names of the first few files in which the engine has found a corrupt block, also before
    /// a restart. If it cannot tell which file has the block, it lists the candidates. Reads
    /// nothing from the disk.
    fn corrupt_files(&self) -> Vec<String> {
        Vec::new()
    }

    /// Waits until everything committed is written and synced, and closes the engine.
    /// `before_release` runs while this process still holds the data directory, so no other process
    /// can open it yet.
    ///
    /// # Errors
    ///
    /// [`StorageError::DiskFailed`] if a write failed, now or earlier. The engine is still closed,
    /// but `before_release` does not run.
    fn close_with(self: Box<Self>, before_release: &mut dyn FnMut()) -> Result<(), StorageError>;
}

/// The free space of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Free bytes. `u64::MAX` if unknown.
    pub free_bytes: u64,
    /// Whether free space is so low that the node rejects new values.
    pub is_nearly_full: bool,
}

/// Approximate sizes and memory use of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Number of records. Overwritten and deleted records count until they are compacted.
    pub records_estimate: u64,
    /// The highest number of level 0 files in any family.
    pub level0_files: u64,
    /// Bytes that pending compactions have to rewrite.
    pub compaction_debt_bytes: u64,
    /// Whether the engine slows down or stops writes.
    pub has_write_stall: bool,
    /// The moving average of the sync latency.
    pub sync_time: std::time::Duration,
    /// Memory used by write buffers, whose data is on disk only in the write-ahead log, in bytes.
    pub write_buffer_bytes: u64,
    /// Memory used by the block cache and the row cache, in bytes.
    pub block_cache_bytes: u64,
    /// Whether a disk read has taken a second or more, and probe reads have not been fast since.
    pub reads_hang: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_a_family_is_its_index_in_all() {
        for (i, family) in Family::ALL.into_iter().enumerate() {
            assert_eq!(family as usize, i);
        }
    }
}

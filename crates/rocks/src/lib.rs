//! The RocksDB engine, with one thread for group commit, the *committer*. Every node uses it,
//! except in the simulator.
//!
//! ```text
//!   event loop thread                          committer's thread
//!   get_cached --> row cache, then as get
//!   get, visit --> overlay, then database
//!   commit     --> row cache, overlay, batch
//!   submit     --> queue               ------> one write, one sync, for all queued batches
//!   advance    <-- driver <------------------- one event
//! ```
//!
//! If no batch needs a sync and the committer is idle, `submit` writes the batches itself. Such a
//! write only copies data into the memory of the operating system, which costs less than waking
//! another thread. `submit` never blocks. If RocksDB would delay the write because flushes or
//! compactions are behind, `submit` gives the batches to the committer.
//!
//! [`Rocks`] keeps every committed batch in an overlay until the driver reports that the database
//! has it. *Invariant:* every batch is in the overlay, in the database, or in both. A read that
//! looks at the overlay first therefore sees all of them.
//!
//! While the disk is slow, other threads read rows into the cache before the sans-I/O node needs
//! them ([`enable_prefetch`](quorate_storage::disk::Database::enable_prefetch)).
//!
//! Only one process can use a data directory at a time. [`OpenError`] lists the reasons why a
//! directory is rejected, and what to do about each.

mod committer;
mod compactor;
mod corrupt_files;
mod directory;
mod engine;
mod file_limit;
mod files;
mod flush;
mod health;
mod incomplete_blobs;
mod integrity;
mod live_options;
mod log;
mod options;
mod overlay;
mod physical_purge;
mod read_latency;
mod readers;
mod reads;
mod row_cache;
mod space;
mod sparse;

use std::cell::RefCell;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use quorate_storage::disk::{
    Counters, DataLoss, DatabaseOptions, Durability, OpenError, SupportedVersions,
};
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DiskSpace, DurabilityLevel, DurableWatermark, Family,
    FeatureLevel, Op, PrefetchSkipRule, PrefetchTarget, PrefetchTicket, Priority, Row, RowRange,
    SparseReader, Stats, Storage, StorageError, Visitor, snapshot_row,
};
use rocksdb::{ColumnFamily, DB, DBPinnableSlice, DBRawIterator, ErrorKind, ReadOptions};

use committer::{Committer, QueuedBatch};
use corrupt_files::CorruptFiles;
use directory::{Directory, io_error};
use file_limit::FileLimit;
use incomplete_blobs::delete_incomplete_blobs;
use integrity::{LastRun, LiveFiles, Verified, WalState};
use log::RocksLog;
use options::WalRecovery;
use overlay::Overlay;
use physical_purge::{PhysicalPurge, PurgeWatermark};
use read_latency::{ReadLatencyTracker, ReadTimer};
use readers::ReaderPool;
use reads::ReadMemoryTracker;
use row_cache::RowCache;
use sparse::SharedIterator;

pub use engine::RocksEngine;

/// An open database. See the [crate documentation](crate).
///
/// ```
/// use std::sync::mpsc::channel;
///
/// use quorate_rocks::Rocks;
/// use quorate_storage::disk::{DatabaseOptions, SupportedVersions};
/// use quorate_storage::{Batch, CommitEvent, Family, DurabilityLevel, Storage};
///
/// # let dir = tempfile::tempdir()?;
/// # let dir = dir.path();
/// let (sender, events) = channel();
/// let on_event = Box::new(move |event| drop(sender.send(event)));
/// let readable = SupportedVersions { format: 1, max_feature_level: 1 };
/// let options = DatabaseOptions::default();
/// let mut rocks = Rocks::open(dir, readable, options, &|loss| panic!("{loss:?}"), on_event)?;
///
/// let mut batch = Batch::new();
/// batch.put(Family::Records, "milk", "2 litres");
/// let seq = rocks.commit(batch, DurabilityLevel::Synced);
/// assert!(rocks.submit().is_none()); // the outcome arrives as an event
/// while let CommitEvent::Durable(durable_up_to) = events.recv()? {
///     rocks.advance(durable_up_to);
///     if durable_up_to.synced >= seq {
///         break; // on the disk
///     }
/// }
/// rocks.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Rocks {
    row_cache: RefCell<RowCache>,
    overlay: Overlay,
    last: CommitSeq,
    /// Batches that are committed but not yet submitted.
    pending: Vec<QueuedBatch>,
    /// The last commit that was passed to the committer. The committer is idle while `submitted <=
    /// written`.
    submitted: CommitSeq,
    written: CommitSeq,
    synced: CommitSeq,
    /// The log for writes that bypass the committer. `None` under [`Durability::Fsync`], where
    /// every write needs a sync.
    direct_log: Option<RocksLog>,
    /// Whether `submit` has reported a failure. Nothing is written after that.
    failed: bool,
    /// The reason why the database was opened read-only. The next [`Storage::submit`] reports it.
    read_only: Option<String>,
    committer: Committer,
    purge_watermark: Arc<PurgeWatermark>,
    counters: Arc<Counters>,
    reads: ReadMemoryTracker,
    times: Arc<ReadLatencyTracker>,
    /// `None` until prefetch is enabled.
    readers: Option<ReaderPool>,
    corrupt_files: CorruptFiles,
    db: Arc<DB>,
    /// Declared last, so that the directory lock is released only after the database is closed.
    directory: Directory,
}

/// The maximum size of a write that bypasses the committer. A larger one would block the event loop
/// for several milliseconds.
const DIRECT_WRITE_BYTES_MAX: usize = 1 << 20;

impl Rocks {
    /// Opens the database in a directory, and starts its committer. The directory is created if it
    /// does not exist or is empty. All data that the last process left is synced when this returns.
    /// Sequence numbers start at 1.
    ///
    /// If commits were lost, `on_loss` is called before recovery discards the evidence. It must
    /// record the loss durably. If it fails, the database is not recovered.
    ///
    /// `on_event` is called on the committer's thread, which commits nothing meanwhile. It should
    /// pass the event on and return, and must not panic. After [`CommitEvent::DiskFailed`] it is
    /// not called again.
    ///
    /// # Errors
    ///
    /// See [`OpenError`], which also says in which state each error leaves the directory.
    pub fn open(
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        on_event: Box<dyn Fn(CommitEvent) + Send>,
    ) -> Result<Rocks, OpenError> {
        let mut directory = Directory::claim(dir, supported)?;
        let path = directory.database_path();
        let recovery = if !directory.is_fresh() {
            let verified = verify_and_report_loss(&directory, &options, on_loss)?;
            // This precedes the recovery, which may need the space.
            if let Err(error) = delete_incomplete_blobs(&verified.db) {
                tracing::warn!(%error, "failed to delete incomplete blob files");
            }
            verified.recovery
        } else if path.exists() {
            // Skip the WAL checks for a new database. It has no commits, and an interrupted
            // creation may have left no WAL file.
            WalRecovery::Ignore
        } else {
            WalRecovery::Strict
        };
        // Close the database after a relaxed recovery and reopen it in strict mode, because the
        // relaxed modes do not track new WAL files.
        if recovery != WalRecovery::Strict {
            drop(recover(&directory, &options, recovery)?);
        }
        let db = recover(&directory, &options, WalRecovery::Strict)?;
        if directory.is_fresh() {
            directory.mark_complete()?;
        }
        let wal = match options.durability {
            Durability::Fsync => WalState::Synced,
            Durability::Os => WalState::Buffered,
        };
        LastRun::record(&path, wal).map_err(io_error("write to", &path))?;
        let files = LiveFiles::new(&db)?;
        Rocks::start(db, directory, Some(files), &options, on_event)
    }

    /// Opens a database read-only, for a disk that cannot be written now. It changes no data and
    /// needs no free space. The engine is in the failed state from the start: the first
    /// [`Storage::submit`] reports `reason`.
    ///
    /// The log is synced first, so reads return only data that is on the disk. There is one
    /// exception: after a failed sync the operating system may claim that a write is on the disk
    /// when it is not. Such a write was never acknowledged.
    ///
    /// # Errors
    ///
    /// See [`OpenError`]. A directory without a database is rejected.
    pub fn open_read_only(
        dir: &Path,
        supported: SupportedVersions,
        options: DatabaseOptions,
        on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
        reason: String,
    ) -> Result<Rocks, OpenError> {
        let directory = Directory::claim(dir, supported)?;
        directory.sync_logs()?;
        let db = verify_and_report_loss(&directory, &options, on_loss)?.db;
        let options = DatabaseOptions {
            durability: Durability::Fsync,
            ..options
        };
        let mut rocks = Rocks::start(db, directory, None, &options, Box::new(|_| ()))?;
        rocks.read_only = Some(reason);
        Ok(rocks)
    }

    /// Starts the committer of an open database.
    fn start(
        db: DB,
        directory: Directory,
        files: Option<LiveFiles>,
        options: &DatabaseOptions,
        on_event: Box<dyn Fn(CommitEvent) + Send>,
    ) -> Result<Rocks, OpenError> {
        let durability = options.durability;
        let file_limit = FileLimit::new(options);
        let db = Arc::new(db);
        let counters = Arc::new(Counters::default());
        let times = Arc::new(ReadLatencyTracker::new(Arc::clone(&counters)));
        let purge_watermark = Arc::new(PurgeWatermark::default());
        let new_log = |files| {
            let purge = PhysicalPurge::new(Arc::clone(&db), Arc::clone(&purge_watermark));
            RocksLog::new(
                Arc::clone(&db),
                Arc::clone(&counters),
                files,
                purge,
                file_limit,
            )
        };
        let corrupt_files = CorruptFiles::start(Arc::clone(&db))
            .map_err(io_error("start a thread for", db.path()))?;
        let log = new_log(files);
        let direct_log = (durability == Durability::Os).then(|| new_log(None));
        let committer =
            Committer::start(log, durability, on_event).map_err(|source| OpenError::Io {
                doing: "start the commit thread for",
                path: directory.database_path(),
                source,
            })?;
        Ok(Rocks {
            row_cache: RefCell::new(RowCache::new(options::row_cache_bytes(options))),
            overlay: Overlay::default(),
            last: CommitSeq(0),
            pending: Vec::new(),
            submitted: CommitSeq(0),
            written: CommitSeq(0),
            synced: CommitSeq(0),
            direct_log,
            failed: false,
            read_only: None,
            committer,
            purge_watermark,
            counters,
            reads: ReadMemoryTracker::default(),
            times,
            readers: None,
            corrupt_files,
            db,
            directory,
        })
    }

    /// Waits until everything committed is synced, flushes the memtables, and closes the database.
    /// Dropping it does the same, but can only log a failure. A failed engine is not flushed.
    ///
    /// # Errors
    ///
    /// [`StorageError::DiskFailed`] if a write failed, now or earlier. The directory is released
    /// anyway.
    pub fn close(self) -> Result<(), StorageError> {
        Box::new(self).close_with(&mut || ())
    }

    fn sync_and_close(&mut self) -> Result<(), String> {
        if self.failed || self.read_only.is_some() {
            self.committer.abort();
            return Err("previous write failed".to_owned());
        }
        // The committer does not know about the writes of `write_directly`. An empty batch that
        // requests a sync makes it sync them, too.
        if self.submitted < self.last && !self.committer.is_closed() {
            self.commit(Batch::new(), DurabilityLevel::Synced);
        }
        self.submit_pending();
        self.committer.close()
    }

    fn submit_pending(&mut self) {
        if let Some(last) = self.pending.last() {
            self.submitted = last.seq;
            self.committer.push(&mut self.pending);
        }
    }

    /// Writes the pending batches without the committer. Returns `None` if that is not possible
    /// now.
    fn write_directly(&mut self) -> Option<CommitEvent> {
        let direct_log = self.direct_log.as_mut()?;
        let is_committer_idle = self.submitted <= self.written;
        // Send range deletes through the committer, because it starts the compactions that follow.
        let needs_committer = |queued: &QueuedBatch| {
            queued.level == DurabilityLevel::Synced || queued.batch.ops().any(Op::is_range)
        };
        let bytes: usize = self.pending.iter().map(|q| q.batch.size_bytes()).sum();
        if !is_committer_idle
            || bytes > DIRECT_WRITE_BYTES_MAX
            || self.pending.iter().any(needs_committer)
        {
            return None;
        }
        match direct_log.write_without_waiting(&self.pending) {
            Ok(true) => {}
            Ok(false) => return None,
            Err(reason) => {
                self.failed = true;
                self.pending.clear();
                return Some(CommitEvent::DiskFailed(reason));
            }
        }
        self.written = self.last;
        self.pending.clear();
        Some(CommitEvent::Durable(DurableWatermark {
            written: self.written,
            synced: self.synced,
        }))
    }

    /// Reads a row from the database, into a buffer of its own.
    fn get_written(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        // RocksDB verifies checksums by default. It reports a key as absent only if it read every
        // file that could contain the key, or excluded the file by its filter.
        match lookup(&self.db, &self.times, family, key) {
            Ok(value) => Ok(value.map(|value| self.reads.track(Bytes::copy_from_slice(&value)))),
            Err(error) => Err(self.read_error(family, key, error)),
        }
    }

    /// Converts the error of a failed read, and records any corruption. `key` is the one that was
    /// read. For a scan, the failure is at or after `key`.
    fn read_error(&self, family: Family, key: &[u8], error: rocksdb::Error) -> StorageError {
        let is_corruption = error.kind() == ErrorKind::Corruption;
        let reason = error.into_string();
        if !is_corruption {
            return StorageError::Io { family, reason };
        }
        self.corrupt_files.report(&reason);
        StorageError::Corrupt {
            family,
            key: Bytes::copy_from_slice(key),
            reason,
        }
    }
}

impl Drop for Rocks {
    fn drop(&mut self) {
        if let Err(reason) = self.sync_and_close() {
            tracing::warn!(%reason, "database closed after a failed write");
        }
    }
}

/// Checks an existing database, and lets the caller record any loss.
fn verify_and_report_loss(
    directory: &Directory,
    options: &DatabaseOptions,
    on_loss: &dyn Fn(&DataLoss) -> io::Result<()>,
) -> Result<Verified, OpenError> {
    let verified = integrity::verify(directory, options)?;
    if let Some(loss) = &verified.loss {
        on_loss(loss).map_err(io_error(
            "record the data loss in",
            &directory.database_path(),
        ))?;
    }
    Ok(verified)
}

/// Opens the database for writing. RocksDB flushes the WAL's contents to synced tables, and deletes
/// all files that the MANIFEST does not reference.
fn recover(
    directory: &Directory,
    options: &DatabaseOptions,
    recovery: WalRecovery,
) -> Result<DB, OpenError> {
    DB::open_cf_descriptors(
        &options::database_options(options, directory.is_fresh(), recovery),
        directory.database_path(),
        options::family_descriptors(options),
    )
    .map_err(|error| integrity::open_error(directory, error))
}

/// The RocksDB column family of a [`Family`].
fn column(db: &DB, family: Family) -> &ColumnFamily {
    db.cf_handle(family.name())
        .expect("every family is opened with the database")
}

/// Looks up a row in the database, and records the read latency.
fn lookup<'a>(
    db: &'a DB,
    times: &ReadLatencyTracker,
    family: Family,
    key: &[u8],
) -> Result<Option<DBPinnableSlice<'a>>, rocksdb::Error> {
    static OPTIONS: LazyLock<ReadOptions> = LazyLock::new(ReadOptions::default);
    let start = ReadTimer::now();
    let found = db.get_pinned_cf_opt(column(db, family), key, &OPTIONS);
    let has_blob =
        matches!(&found, Ok(Some(value)) if value.len() as u64 >= options::BLOB_BYTES_MIN);
    times.record_read(&start, has_blob);
    found
}

/// Returns an iterator positioned at the first row of a range, and records the seek latency.
fn seek<'a>(
    db: &'a DB,
    times: &ReadLatencyTracker,
    family: Family,
    range: RowRange<'_>,
) -> DBRawIterator<'a> {
    let mut options = ReadOptions::default();
    // Cache the blocks of these column families, because the event loop scans them repeatedly,
    // often without prefetching.
    let is_repeated = matches!(family, Family::Meta | Family::Vnodes | Family::Purged);
    options.fill_cache(range.is_hot || is_repeated);
    if let Some(to) = range.to {
        options.set_iterate_upper_bound(to);
    }
    if range.reverse {
        options.set_iterate_lower_bound(range.from);
    }
    let mut rows = db.raw_iterator_cf_opt(column(db, family), options);
    let start = ReadTimer::now();
    if range.reverse {
        rows.seek_to_last();
    } else {
        rows.seek(range.from);
    }
    times.record_read(&start, false);
    rows
}

impl Storage for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(value) = self.overlay.get(family, key) {
            return Ok(value.clone());
        }
        self.get_written(family, key)
    }

    fn get_cached(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let mut row_cache = self.row_cache.borrow_mut();
        if let Some(value) = row_cache.get(family, key) {
            return Ok(Some(value.clone()));
        }
        if let Some(value) = self.overlay.get(family, key) {
            return Ok(value.clone());
        }
        let value = self.get_written(family, key)?;
        if let Some(value) = &value {
            row_cache.insert(family, key, value);
        }
        Ok(value)
    }

    fn visit_range(
        &self,
        family: Family,
        range: RowRange<'_>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        let RowRange {
            from, to, reverse, ..
        } = range;
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let mut stored = seek(&self.db, &self.times, family, range);
        let unwritten = self.overlay.range(family, from, to);
        let unwritten: Box<dyn Iterator<Item = _>> = if reverse {
            Box::new(unwritten.rev())
        } else {
            Box::new(unwritten)
        };
        let mut unwritten = unwritten.peekable();
        let step = |stored: &mut DBRawIterator<'_>| {
            if reverse {
                stored.prev()
            } else {
                stored.next()
            }
        };
        // The last key visited. A read error refers to the entry after it.
        let mut last = from.to_vec();
        let deleted: Vec<_> = self.overlay.range_deletes_after(family, from).collect();
        while let Some((key, value)) = stored.item() {
            // An unwritten range delete may cover millions of entries, so seek past them.
            if let Some(range) = deleted
                .iter()
                .find(|range| range.start <= key && range.end > key)
            {
                if !reverse {
                    stored.seek(&range.end);
                } else if range.start == key {
                    stored.prev();
                } else {
                    stored.seek_for_prev(&range.start);
                }
                continue;
            }
            let comes_first = |unwritten: &Bytes| {
                if reverse {
                    unwritten.as_ref() >= key
                } else {
                    unwritten.as_ref() <= key
                }
            };
            let next = match unwritten.next_if(|(unwritten_key, _)| comes_first(unwritten_key)) {
                None => {
                    last.clear();
                    last.extend_from_slice(key);
                    let next = visitor(key, value);
                    if next.is_continue() {
                        step(&mut stored);
                    }
                    next
                }
                Some((unwritten_key, unwritten_value)) => {
                    if unwritten_key.as_ref() == key {
                        step(&mut stored); // the overlay has a newer value
                    }
                    match unwritten_value {
                        Some(value) => visitor(unwritten_key, value),
                        None => ControlFlow::Continue(()),
                    }
                }
            };
            if next.is_break() {
                return Ok(());
            }
        }
        // The iterator stops both at the end of the range and after a failed read, so check its
        // status.
        stored
            .status()
            .map_err(|error| self.read_error(family, &last, error))?;
        for (key, value) in unwritten {
            if let Some(value) = value
                && visitor(key, value).is_break()
            {
                break;
            }
        }
        Ok(())
    }

    fn sparse_reader(&self, family: Family) -> Option<Box<dyn SparseReader + '_>> {
        // Its lookups read filter blocks, which the prefetch of a range does not load.
        if self.is_slow() {
            return None;
        }
        Some(Box::new(SharedIterator::new(self, family)))
    }

    fn is_slow(&self) -> bool {
        self.times.is_slow()
    }

    fn prefetch(
        &self,
        mut wanted: Vec<PrefetchTarget>,
        priority: Priority,
    ) -> Option<PrefetchTicket> {
        let readers = self.readers.as_ref()?;
        let is_cached_and = |(family, key): &Row, check: &dyn Fn(Option<&[u8]>) -> bool| {
            let cached = match priority {
                Priority::Request => self.row_cache.borrow_mut().get(*family, key).cloned(),
                // Background work bypasses the row cache, so it needs the row's block.
                Priority::Background => None,
            };
            if cached.is_some() {
                return check(cached.as_deref());
            }
            match self.overlay.get(*family, key) {
                Some(value) => check(value.as_deref()),
                None => readers.is_cached_and(*family, key, check),
            }
        };
        let is_cached = |row: &Row| {
            is_cached_and(row, &|value| {
                let snapshot = value.and_then(|value| snapshot_row(row.0, &row.1, value));
                snapshot.is_none_or(|snapshot| is_cached_and(&snapshot, &|_| true))
            })
        };
        wanted.retain(|target| match target {
            PrefetchTarget::Row(row) => !is_cached(row),
            // Do not check whether a range is cached, because that would cost as much as reading
            // it.
            PrefetchTarget::Range(_) => true,
            PrefetchTarget::Either(PrefetchSkipRule { row, suffices }, others) => {
                !is_cached_and(row, &|value| {
                    value.is_some_and(suffices) || others.iter().all(is_cached)
                })
            }
        });
        readers.prefetch(wanted, priority)
    }

    fn commit(&mut self, batch: Batch, level: DurabilityLevel) -> CommitSeq {
        self.last = self.last.next();
        if self.failed {
            return self.last;
        }
        self.row_cache.get_mut().apply(&batch);
        let batch = Arc::new(batch);
        self.overlay.insert_batch(self.last, Arc::clone(&batch));
        self.pending.push(QueuedBatch {
            seq: self.last,
            batch,
            level,
        });
        self.last
    }

    fn submit(&mut self) -> Option<CommitEvent> {
        if let Some(reason) = self.read_only.take() {
            self.failed = true;
            self.pending.clear();
            return Some(CommitEvent::DiskFailed(reason));
        }
        if self.pending.is_empty() {
            return None;
        }
        let event = self.write_directly();
        self.submit_pending();
        event
    }

    fn advance(&mut self, durable_up_to: DurableWatermark) {
        assert!(
            durable_up_to.written <= self.last,
            "progress is reported for a commit that was never made"
        );
        self.written = self.written.max(durable_up_to.written);
        self.synced = self.synced.max(durable_up_to.synced);
        self.overlay.forget_up_to(durable_up_to.written);
    }

    fn read_bytes_in_use(&self) -> usize {
        self.reads.bytes()
    }

    fn count_as_read(&self, data: Bytes) -> Bytes {
        self.reads.track(data)
    }

    fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), StorageError> {
        let marked = self.directory.mark_feature_level(level);
        marked.map_err(|error| StorageError::DiskFailed {
            reason: error.to_string(),
        })
    }

    fn free_space(&self, disk: DiskSpace) {
        if let Some(readers) = &self.readers {
            readers.tick();
        }
        // A database that was opened read-only cannot be flushed.
        if !self.failed && self.read_only.is_none() {
            self.committer.free_space(disk);
        }
    }

    fn purge_deleted_data(&self, seq: CommitSeq) -> bool {
        seq <= self.synced && self.purge_watermark.request(seq)
    }

    fn stats(&self) -> Stats {
        let number = |family, property: &str| {
            let value = self
                .db
                .property_int_value_cf(column(&self.db, family), property);
            value.ok().flatten().unwrap_or(0)
        };
        let per_family = |property| {
            Family::ALL
                .map(|family| number(family, property))
                .into_iter()
        };
        let is_set = |property| number(Family::Records, property) > 0;
        let level0_files = Family::ALL.into_iter().filter_map(|family| {
            let files = self
                .db
                .property_value_cf(column(&self.db, family), "rocksdb.num-files-at-level0");
            files.ok()??.parse().ok()
        });
        Stats {
            level0_files: level0_files.max().unwrap_or(0),
            compaction_debt_bytes: per_family("rocksdb.estimate-pending-compaction-bytes").sum(),
            has_write_stall: is_set("rocksdb.actual-delayed-write-rate")
                || is_set("rocksdb.is-write-stopped"),
            sync_time: self.counters.sync_time(),
            records_estimate: number(Family::Records, "rocksdb.estimate-num-keys"),
            write_buffer_bytes: per_family("rocksdb.size-all-mem-tables").sum(),
            // All families share one cache.
            block_cache_bytes: number(Family::Records, "rocksdb.block-cache-usage")
                + self.row_cache.borrow().bytes() as u64,
            reads_hang: self.readers.as_ref().is_some_and(ReaderPool::reads_hang),
        }
    }

    fn corrupt_files(&self) -> Vec<String> {
        self.corrupt_files.names()
    }

    fn close_with(
        mut self: Box<Self>,
        before_release: &mut dyn FnMut(),
    ) -> Result<(), StorageError> {
        self.sync_and_close()
            .map_err(|reason| StorageError::DiskFailed { reason })?;
        before_release();
        Ok(())
    }
}

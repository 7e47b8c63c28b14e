//! Physical purge of deleted entries, for
//! [`Storage::purge_deleted_data`](quorate_storage::Storage).
//!
//! 1. A flush of all memtables makes the files of the write-ahead log obsolete.
//! 2. A manual compaction of each family to its last level drops the deleted entries, their
//!    tombstones, and their references to blob files.
//! 3. Garbage collection rewrites all blob files that exist by then (see `space`).
//!
//! A purge completes only once the old files are deleted, because an open iterator pins obsolete
//! files. WAL files are neither recycled nor archived. The MANIFEST and RocksDB's info log are not
//! rewritten, and the MANIFEST retains the first and last keys of old tables until the next open.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Builder, JoinHandle};

use quorate_storage::{CommitSeq, DiskSpace, Family};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use crate::files::{self, file_number, has_extension, is_wal_needed};
use crate::flush::{compact_family, flush_all};
use crate::space::has_space_to_compact;

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// How often the retry backoff may double, which caps it at about an hour. Retries are expensive,
/// because a purge rewrites all data.
const BACKOFF_DOUBLINGS_MAX: u32 = 12;

/// The requested and completed purge positions, shared by the event loop and the committer.
#[derive(Debug, Default)]
pub(crate) struct PurgeWatermark {
    wanted: AtomicU64,
    done: AtomicU64,
}

impl PurgeWatermark {
    /// Requests a purge up to `seq`, which must already be written. Returns whether that purge is
    /// complete.
    pub(crate) fn request(&self, seq: CommitSeq) -> bool {
        self.wanted.fetch_max(seq.0, Ordering::SeqCst);
        self.done.load(Ordering::SeqCst) >= seq.0
    }
}

/// Runs a database's physical purges. Dropping it may cancel all background work of the database.
#[derive(Debug)]
pub(crate) struct PhysicalPurge {
    db: Arc<DB>,
    up_to: Arc<PurgeWatermark>,
    /// The last commit that the running purge covers.
    goal: u64,
    /// The thread that flushes and compacts. Its result becomes `old_files`.
    thread: Option<JoinHandle<Fallible<Vec<PathBuf>>>>,
    /// After the compactions: the files that may still contain deleted entries.
    old_files: Option<Vec<PathBuf>>,
    /// The number of consecutive failures, which determines the retry backoff.
    failures: u32,
    pause_calls: u32,
}

impl PhysicalPurge {
    pub(crate) fn new(db: Arc<DB>, up_to: Arc<PurgeWatermark>) -> Self {
        PhysicalPurge {
            db,
            up_to,
            goal: 0,
            thread: None,
            old_files: None,
            failures: 0,
            pause_calls: 0,
        }
    }

    /// Whether all blob files must be rewritten, however little garbage they have.
    pub(crate) fn needs_blob_rewrite(&self) -> bool {
        self.old_files.is_some()
    }

    /// Advances the purge without blocking. A failed step is retried with exponential backoff. The
    /// committer calls this about once a second.
    pub(crate) fn advance(&mut self, disk: DiskSpace) {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            match thread
                .join()
                .unwrap_or_else(|_| Err("thread panicked".into()))
            {
                Ok(files) => {
                    self.old_files = Some(files);
                    self.failures = 0;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to purge deleted data");
                    self.pause_calls = 1 << self.failures.min(BACKOFF_DOUBLINGS_MAX);
                    self.failures = self.failures.saturating_add(1);
                }
            }
        }
        if let Some(files) = &mut self.old_files {
            while files.pop_if(|file| is_purged(&self.db, file)).is_some() {}
            if files.is_empty() {
                self.old_files = None;
                self.up_to.done.store(self.goal, Ordering::SeqCst);
            }
        } else if self.pause_calls > 0 {
            self.pause_calls -= 1;
        } else if self.thread.is_none() {
            self.start(disk);
        }
    }

    /// Starts the compaction thread, if a purge was requested and the disk has room for the
    /// compactions.
    fn start(&mut self, disk: DiskSpace) {
        self.goal = self.up_to.wanted.load(Ordering::SeqCst);
        if self.goal > self.up_to.done.load(Ordering::SeqCst)
            && Family::ALL
                .into_iter()
                .all(|family| has_space_to_compact(&self.db, family, disk))
        {
            let db = Arc::clone(&self.db);
            let thread = Builder::new().name("purge".to_owned());
            // If no thread can be started, the next call tries again.
            self.thread = thread.spawn(move || flush_and_compact(&db)).ok();
        }
    }
}

impl Drop for PhysicalPurge {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            self.db.cancel_all_background_work(false);
            let _ = thread.join();
        }
    }
}

/// Rewrites all tables. Returns the files that may still contain deleted entries.
fn flush_and_compact(db: &DB) -> Fallible<Vec<PathBuf>> {
    let logs = flush(db)?;
    let old_tables = live_tables(db)?;
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    for family in Family::ALL {
        compact_family(db, family, &options)?;
    }
    // Check the live tables to verify the compactions, because RocksDB's C API does not return
    // their status.
    let tables = live_tables(db)?;
    if !tables.is_disjoint(&old_tables) {
        return Err("compaction failed".into());
    }
    let mut others = files::list(db.path(), "sst")?;
    others.retain(|file| file_number(file).is_some_and(|table| !tables.contains(&table)));
    Ok([logs, others, files::list(db.path(), "blob")?].concat())
}

/// Flushes all memtables. Returns the WAL files that are obsolete afterwards.
fn flush(db: &DB) -> Fallible<Vec<PathBuf>> {
    let logs = files::list(db.path(), "log")?;
    flush_all(db)?;
    // Verify that the old WAL files are obsolete. A column family still needs its old WAL file if
    // another flush of that family was in progress.
    if logs.iter().any(|log| is_wal_needed(db, log)) {
        return Err("old WAL file still in use".into());
    }
    Ok(logs)
}

/// Whether a file was deleted, or has since become a live table as the output of a flush or
/// compaction.
fn is_purged(db: &DB, file: &Path) -> bool {
    let is_live = |table| live_tables(db).is_ok_and(|live| live.contains(&table));
    matches!(file.try_exists(), Ok(false))
        || (has_extension(file, "sst") && file_number(file).is_some_and(is_live))
}

/// Returns the file numbers of the live tables.
fn live_tables(db: &DB) -> Fallible<BTreeSet<u64>> {
    let numbers = db
        .live_files()?
        .into_iter()
        .filter_map(|table| file_number(Path::new(&table.name)));
    Ok(numbers.collect())
}

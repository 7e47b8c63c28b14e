//! The committer's interface to RocksDB: writes, syncs and periodic maintenance.

use std::sync::Arc;
use std::time::Instant;
use std::{fmt, io};

use quorate_storage::disk::Counters;
use quorate_storage::{DiskSpace, Family, OpKind};
use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};

use crate::column;
use crate::committer::{Log, QueuedBatch};
use crate::compactor::Compactor;
use crate::file_limit::FileLimit;
use crate::flush::flush_and_stop;
use crate::integrity::{LastRun, LiveFiles, WalState};
use crate::physical_purge::PhysicalPurge;
use crate::space::SpaceReclaimer;

/// The RocksDB implementation of [`Log`].
pub(crate) struct RocksLog {
    db: Arc<DB>,
    counters: Arc<Counters>,
    synced: WriteOptions,
    unsynced: WriteOptions,
    /// Options for an unsynced write that fails instead of blocking on a write stall.
    no_wait: WriteOptions,
    /// `None` if the database is read-only, or if the committer does not own this log.
    files: Option<LiveFiles>,
    space: SpaceReclaimer,
    compactor: Compactor,
    purge: PhysicalPurge,
}

impl fmt::Debug for RocksLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RocksLog")
    }
}

impl RocksLog {
    pub(crate) fn new(
        db: Arc<DB>,
        counters: Arc<Counters>,
        files: Option<LiveFiles>,
        purge: PhysicalPurge,
        file_limit: FileLimit,
    ) -> Self {
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let mut no_wait = WriteOptions::default();
        no_wait.set_no_slowdown(true);
        RocksLog {
            compactor: Compactor::new(Arc::clone(&db), file_limit),
            db,
            counters,
            synced,
            unsynced: WriteOptions::default(),
            no_wait,
            files,
            space: SpaceReclaimer::new(file_limit),
            purge,
        }
    }

    /// Writes without a sync. Returns false, and writes nothing, if the write would have to wait.
    pub(crate) fn write_without_waiting(
        &mut self,
        batches: &[QueuedBatch],
    ) -> Result<bool, String> {
        let began = Instant::now();
        match self
            .db
            .write_opt(self.to_write_batch(batches), &self.no_wait)
        {
            Ok(()) => {
                self.counters.record_write(
                    batches.len(),
                    total_bytes(batches),
                    false,
                    began.elapsed(),
                );
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(error.into_string()),
        }
    }

    /// Joins the batches into one atomic write.
    ///
    /// It omits an operation that the next one in its family overwrites, because no reader or crash
    /// can see the state between the two. Above all, this saves each commit number but the last.
    fn to_write_batch(&self, batches: &[QueuedBatch]) -> WriteBatch {
        let mut joined = WriteBatch::with_capacity_bytes(total_bytes(batches));
        for family in Family::ALL {
            let mut ops = batches
                .iter()
                .flat_map(|queued| queued.batch.ops())
                .filter(|op| op.family == family)
                .peekable();
            if ops.peek().is_none() {
                continue;
            }
            let column = column(&self.db, family);
            while let Some(op) = ops.next() {
                if !op.is_range() && ops.peek().is_some_and(|next| next.covers(family, &op.key)) {
                    continue;
                }
                match &op.kind {
                    OpKind::Put(value) => joined.put_cf(column, &op.key, value),
                    OpKind::Delete => joined.delete_cf(column, &op.key),
                    OpKind::DeleteRange(to) => joined.delete_range_cf(column, &op.key, to),
                }
            }
        }
        joined
    }
}

impl Log for RocksLog {
    fn write(&mut self, batches: &[QueuedBatch], sync: bool) -> Result<(), String> {
        let options = if sync { &self.synced } else { &self.unsynced };
        let began = Instant::now();
        self.db
            .write_opt(self.to_write_batch(batches), options)
            .map_err(rocksdb::Error::into_string)?;
        self.counters
            .record_write(batches.len(), total_bytes(batches), sync, began.elapsed());
        let ops = batches.iter().flat_map(|queued| queued.batch.ops());
        for op in ops.filter(|op| op.is_range()) {
            self.compactor.record_range_delete(op.family);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), String> {
        let began = Instant::now();
        self.db
            .flush_wal(true)
            .map_err(rocksdb::Error::into_string)?;
        self.counters.record_sync(began.elapsed());
        Ok(())
    }

    fn check_files(&mut self) -> Result<(), String> {
        match &mut self.files {
            Some(files) => files.check(&self.db),
            None => Ok(()),
        }
    }

    fn close(&mut self) {
        if self.files.is_none() {
            return;
        }
        let result = flush_and_stop(&self.db)
            .map_err(io::Error::other)
            .and_then(|()| LastRun::record(self.db.path(), WalState::Flushed));
        if let Err(error) = result {
            tracing::warn!(%error, "failed to flush at shutdown; the next start replays the WAL");
        }
    }

    fn free_space(&mut self, disk: DiskSpace) -> Result<(), String> {
        self.purge.advance(disk);
        let is_purging = self.purge.needs_blob_rewrite();
        self.space
            .reclaim_space(&self.db, disk, is_purging)
            .map_err(rocksdb::Error::into_string)?;
        self.compactor.start_due_compactions(disk);
        Ok(())
    }
}

fn total_bytes(batches: &[QueuedBatch]) -> usize {
    batches.iter().map(|queued| queued.batch.size_bytes()).sum()
}

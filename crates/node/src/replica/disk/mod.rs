//! The node's disk: the storage engine, the progress of its commits, and the free space.
//!
//! *Invariant:* every batch is committed through [`Disk`], which holds back replies until the
//! commits that they depend on are durable.

pub(crate) mod commits;
pub(crate) mod metadata;
pub(crate) mod prefetch;
mod reserve;
pub(crate) mod rollback;

use bytes::Bytes;
use quorate_storage::{CommitEvent, CommitSeq, DiskSpace, FeatureLevel, Storage, StorageError};
use rand::Rng;

use crate::replica::disk::commits::CommitTracker;
use crate::replica::disk::reserve::DiskReserve;
use crate::replica::disk::rollback::RollbackDetector;

/// The storage engine and its commits. `W` identifies a request that waits for a commit.
pub(crate) struct Disk<W> {
    storage: Box<dyn Storage>,
    /// Which commits are on disk, and which requests wait for them.
    commits: CommitTracker<W>,
    rollback: RollbackDetector,
    /// The commit that records a state loss reported by the driver at startup.
    loss_at: Option<CommitSeq>,
    reserve: DiskReserve,
}

impl<W> Disk<W> {
    /// Takes over a store that was just opened. Writes are rejected while `backlog_bytes_max` bytes
    /// are committed but not written.
    ///
    /// # Errors
    /// If the commit numbers cannot be read.
    pub(super) fn new(
        storage: Box<dyn Storage>,
        backlog_bytes_max: usize,
        rng: &mut impl Rng,
    ) -> Result<Self, StorageError> {
        Ok(Disk {
            rollback: RollbackDetector::load(&*storage, rng)?,
            storage,
            commits: CommitTracker::new(backlog_bytes_max),
            loss_at: None,
            reserve: DiskReserve::default(),
        })
    }

    pub(super) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// Submits all commits since the last call to the disk.
    pub(crate) fn submit(&mut self) -> Option<CommitEvent> {
        self.storage.submit()
    }

    /// See [`Storage::mark_feature_level`].
    pub(crate) fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), StorageError> {
        self.storage.mark_feature_level(level)
    }

    /// The memory held by large values that were read and are still in use, in bytes.
    pub(crate) fn read_bytes_in_use(&self) -> usize {
        self.storage.read_bytes_in_use()
    }

    /// Counts `data` towards [`Disk::read_bytes_in_use`] until the result is dropped.
    pub(crate) fn count_as_read(&self, data: Bytes) -> Bytes {
        self.storage.count_as_read(data)
    }

    /// Reclaims the space of deleted rows in the background. Call this about once a second.
    pub(crate) fn reclaim_space(&self, disk: DiskSpace) {
        self.storage.free_space(disk);
    }

    /// Compacts away the data that the commits up to `seq` have deleted, in the background. Poll
    /// this until it returns true. See [`Storage::purge_deleted_data`].
    pub(crate) fn purge_deleted_data(&self, seq: CommitSeq) -> bool {
        self.storage.purge_deleted_data(seq)
    }

    /// Lends the engine to the driver, read-only. Only [`Node::storage`](crate::Node::storage) may
    /// call this, which `tests/tests/layers.rs` checks.
    pub(crate) fn storage_for_driver(&self) -> &dyn Storage {
        self.storage()
    }

    /// Returns the engine, so that the driver can close it.
    pub(super) fn into_storage(self) -> Box<dyn Storage> {
        self.storage
    }
}

#[cfg(test)]
mod tests;

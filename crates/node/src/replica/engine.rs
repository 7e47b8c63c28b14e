//! Storage engine operations that access no rows: submission, memory accounting and disk space.

use bytes::Bytes;
use quorate_storage::{CommitEvent, CommitSeq, DiskSpace, FeatureLevel, Storage, StorageError};

use crate::replica::Replica;

impl<W> Replica<W> {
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

    /// Counts `data` towards [`Replica::read_bytes_in_use`] until the result is dropped.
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
    pub(crate) fn into_storage(self) -> Box<dyn Storage> {
        self.storage
    }
}

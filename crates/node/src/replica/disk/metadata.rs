//! Persists node metadata for the other components: layouts, the bucket table, the lifecycle state,
//! clock skew and stream positions.
//!
//! Each update is one atomic commit, and returns without waiting for the disk. An update fails only
//! after a disk failure.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::{
    BucketEntry, BucketId, LayoutHistoryEntry, LiveLayouts, Promise, Rejection, VnodeId,
};
use quorate_ring::{KeyspaceId, NodeId};
use quorate_storage::{Batch, CommitSeq, DurabilityLevel, StorageError};

use crate::replica::disk::Disk;
use crate::replica::rows::meta;

pub(crate) use crate::replica::rows::meta::{DataDirOrigin, LifecycleRow};

/// A change to the purge marker of a keyspace (rule A11).
#[derive(Clone, Copy, Debug)]
pub(crate) enum PurgeMarkerUpdate {
    Start(KeyspaceId),
    Cancel(KeyspaceId),
}

/// A change to the stored layout history.
#[derive(Debug)]
pub(crate) struct LayoutHistoryUpdate {
    pub(crate) added: Vec<LayoutHistoryEntry>,
    /// The version that falls out of the retention window.
    pub(crate) evicted_version: Option<u64>,
}

/// Persistence of layouts.
impl<W> Disk<W> {
    /// Stores new layouts with their keyspace purge markers, and requests a sync.
    pub(crate) fn store_layouts(
        &mut self,
        layouts: &LiveLayouts,
        keyspace_purges: &[PurgeMarkerUpdate],
        retires_layout: bool,
    ) -> Result<CommitSeq, Rejection> {
        let mut batch = Batch::new();
        meta::put_layouts(layouts, &mut batch);
        for change in keyspace_purges {
            match *change {
                PurgeMarkerUpdate::Start(keyspace) => {
                    meta::put_keyspace_purge(keyspace, &mut batch)
                }
                PurgeMarkerUpdate::Cancel(keyspace) => {
                    meta::delete_keyspace_purge(keyspace, &mut batch)
                }
            }
        }
        // Give the commit a number if it retires a layout. That layout's witnesses receive no more
        // reports, and the number lets them detect a disk that was rolled back to the retired
        // layout (rule R2).
        if retires_layout {
            self.rollback.number_commit(&mut batch);
        }
        let seq = self.commit_synced(batch)?;
        self.rollback.track_commit(seq);
        Ok(seq)
    }

    /// Stores this node's Paxos acceptor state for the next layout, and requests a sync.
    pub(crate) fn store_layout_promise(&mut self, promise: &Promise) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::put_promise(promise, &mut batch);
        self.commit_synced(batch).map(drop)
    }

    /// Records newly chosen layouts in the history, and deletes the promise that they supersede.
    pub(crate) fn record_chosen_layouts(
        &mut self,
        history: &LayoutHistoryUpdate,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::delete_promise(&mut batch);
        for layout in &history.added {
            meta::put_past_layout(layout, &mut batch);
        }
        if let Some(version) = history.evicted_version {
            meta::delete_past_layout(version, &mut batch);
        }
        self.commit(batch)
    }

    /// The layouts that this node has used, oldest first.
    pub(crate) fn layout_history(&self) -> Result<Vec<LayoutHistoryEntry>, StorageError> {
        meta::past_layouts(self.storage())
    }

    pub(crate) fn layout_history_contains(&self, version: u64) -> Result<bool, StorageError> {
        meta::has_past_layout(self.storage(), version)
    }

    /// The keyspaces that have a purge marker.
    pub(crate) fn pending_keyspace_purges(&self) -> Result<Vec<KeyspaceId>, StorageError> {
        meta::keyspace_purges(self.storage())
    }

    /// Deletes the purge marker of a keyspace.
    pub(crate) fn finish_keyspace_purge(&mut self, keyspace: KeyspaceId) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::delete_keyspace_purge(keyspace, &mut batch);
        self.commit(batch)
    }
}

/// Persistence of the bucket table.
impl<W> Disk<W> {
    /// Stores a bucket entry. With `dropped_before`, it also records a pending purge of all earlier
    /// generations.
    pub(crate) fn store_bucket(
        &mut self,
        entry: &BucketEntry,
        dropped_before: Option<BucketId>,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::put_bucket(entry, &mut batch);
        if let Some(id) = dropped_before {
            meta::put_bucket_purge(id, &mut batch);
        }
        self.commit(batch)
    }

    /// The bucket generations whose predecessors are not fully purged yet.
    pub(crate) fn pending_bucket_purges(&self) -> Result<Vec<BucketId>, StorageError> {
        meta::bucket_purges(self.storage())
    }
}

/// Persistence of the lifecycle state and of clock skew.
impl<W> Disk<W> {
    /// Stores the lifecycle state, and requests a sync. After a disk failure, the returned commit
    /// never becomes durable.
    pub(crate) fn store_lifecycle(&mut self, row: &LifecycleRow) -> CommitSeq {
        let mut batch = Batch::new();
        meta::put_lifecycle(row, &mut batch);
        self.commit_unchecked(batch, DurabilityLevel::Synced)
    }

    /// The id of the first data directory that a peer has reported.
    pub(crate) fn first_directory(&self, peer: NodeId) -> Result<Option<u64>, StorageError> {
        meta::first_directory(self.storage(), peer)
    }

    pub(crate) fn store_first_directory(
        &mut self,
        peer: NodeId,
        directory: u64,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::put_first_directory(peer, directory, &mut batch);
        self.commit(batch)
    }

    /// The majority that disagrees with this node's wall clock. Empty if there is none.
    pub(crate) fn outvoted_by(&self) -> Result<BTreeSet<NodeId>, StorageError> {
        meta::outvoted_by(self.storage())
    }

    /// Stores the majority that disagrees with this node's wall clock, and requests a sync.
    pub(crate) fn store_outvoted_by(
        &mut self,
        majority: &BTreeSet<NodeId>,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::put_outvoted_by(majority, &mut batch);
        self.commit_synced(batch).map(drop)
    }
}

/// Persistence of the resume positions of incoming streams.
impl<W> Disk<W> {
    /// The storage key at which an interrupted stream to this vnode continues. `None` if there is
    /// none, or if it cannot be read.
    pub(crate) fn stream_position(&self, id: VnodeId) -> Option<Bytes> {
        meta::stream_position(self.storage(), id).ok()?
    }

    /// Deletes the resume position of a finished stream.
    pub(crate) fn end_stream(&mut self, id: VnodeId) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        meta::delete_stream_position(id, &mut batch);
        self.commit(batch)
    }
}

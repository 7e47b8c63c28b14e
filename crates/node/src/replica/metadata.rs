//! Persists node metadata for the other components: layouts, the bucket table, the lifecycle state
//! and clock skew.
//!
//! Each update is one atomic commit, and returns without waiting for the disk. An update fails only
//! after a disk failure.

use std::collections::BTreeSet;

use quorate_protocol::{BucketEntry, BucketId, LiveLayouts, PastLayout, Promise, Refusal};
use quorate_ring::{NodeId, ReplicaSetId};
use quorate_storage::{Batch, CommitSeq, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::rows::meta;

pub(crate) use crate::replica::rows::meta::{LifecycleRow, Origin};

/// A change to the erasure marker of a replica set (rule A11).
#[derive(Clone, Copy, Debug)]
pub(crate) enum ErasureChange {
    Start(ReplicaSetId),
    Cancel(ReplicaSetId),
}

/// A change to the stored layout history.
#[derive(Debug)]
pub(crate) struct LayoutHistoryUpdate {
    pub(crate) added: Vec<PastLayout>,
    /// The version that falls out of the retention window.
    pub(crate) evicted_version: Option<u64>,
}

/// Layouts.
impl<W> Replica<W> {
    /// Stores new layouts with their erasure markers, and requests a sync. `retires` says whether
    /// they retire a layout.
    pub(crate) fn store_layouts(
        &mut self,
        layouts: &LiveLayouts,
        erasures: &[ErasureChange],
        retires: bool,
    ) -> Result<CommitSeq, Refusal> {
        let mut batch = Batch::new();
        meta::put_layouts(layouts, &mut batch);
        for change in erasures {
            match *change {
                ErasureChange::Start(set) => meta::put_erasure(set, &mut batch),
                ErasureChange::Cancel(set) => meta::delete_erasure(set, &mut batch),
            }
        }
        // The witnesses of a retired layout get no more reports. The number of this commit tells
        // them that each disk with that layout is outdated (rule R2).
        if retires {
            self.rollback.number_commit(&mut batch);
        }
        let seq = self.commit_synced(batch)?;
        self.rollback.committed(seq);
        Ok(seq)
    }

    /// Stores this node's Paxos acceptor state for the next layout, and requests a sync.
    pub(crate) fn store_layout_promise(&mut self, promise: &Promise) -> Result<(), Refusal> {
        let mut batch = Batch::new();
        meta::put_promise(promise, &mut batch);
        self.commit_synced(batch).map(drop)
    }

    /// Records newly chosen layouts in the history, and deletes the promise that they supersede.
    pub(crate) fn record_chosen_layouts(
        &mut self,
        history: &LayoutHistoryUpdate,
    ) -> Result<(), Refusal> {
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
    pub(crate) fn layout_history(&self) -> Result<Vec<PastLayout>, StorageError> {
        meta::past_layouts(self.storage())
    }

    pub(crate) fn layout_history_contains(&self, version: u64) -> Result<bool, StorageError> {
        meta::has_past_layout(self.storage(), version)
    }

    /// The replica sets that have an erasure marker.
    pub(crate) fn pending_erasures(&self) -> Result<Vec<ReplicaSetId>, StorageError> {
        meta::erasures(self.storage())
    }

    /// Deletes the erasure marker of a replica set.
    pub(crate) fn finish_erasure(&mut self, set: ReplicaSetId) -> Result<(), Refusal> {
        let mut batch = Batch::new();
        meta::delete_erasure(set, &mut batch);
        self.commit(batch)
    }
}

/// The bucket table.
impl<W> Replica<W> {
    /// Stores a bucket entry. With `dropped_before`, it also records a pending purge of all earlier
    /// generations.
    pub(crate) fn store_bucket(
        &mut self,
        entry: &BucketEntry,
        dropped_before: Option<BucketId>,
    ) -> Result<(), Refusal> {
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

/// Lifecycle and clock skew.
impl<W> Replica<W> {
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
    ) -> Result<(), Refusal> {
        let mut batch = Batch::new();
        meta::put_first_directory(peer, directory, &mut batch);
        self.commit(batch)
    }

    /// The majority that disagrees with this node's wall clock. Empty if there is none.
    pub(crate) fn outvoted_by(&self) -> Result<BTreeSet<NodeId>, StorageError> {
        meta::outvoted_by(self.storage())
    }

    /// Stores the majority that disagrees with this node's wall clock, and requests a sync.
    pub(crate) fn store_outvoted_by(&mut self, majority: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        let mut batch = Batch::new();
        meta::put_outvoted_by(majority, &mut batch);
        self.commit_synced(batch).map(drop)
    }
}

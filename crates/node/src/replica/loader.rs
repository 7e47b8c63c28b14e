//! Startup: reads the node's metadata, and then loads the replica.

use quorate_protocol::{BucketEntry, LiveLayouts, Promise};
use quorate_storage::{FeatureLevel, Storage, StorageError};
use rand_chacha::ChaCha12Rng;

use crate::config::Limits;
use crate::replica::Replica;
use crate::replica::rows::meta::{self, LifecycleRow};

/// Owns a newly opened store until the replica is loaded. This lets the node reject data of another
/// cluster or of an unknown feature level before the replica interprets it.
pub(crate) struct ReplicaLoader {
    storage: Box<dyn Storage>,
}

impl ReplicaLoader {
    pub(crate) fn new(storage: Box<dyn Storage>) -> Self {
        ReplicaLoader { storage }
    }

    /// The stored layouts. `None` at the first start.
    pub(crate) fn layouts(&self) -> Result<Option<LiveLayouts>, String> {
        meta::layouts(&*self.storage)
    }

    /// See [`Storage::mark_feature_level`].
    pub(crate) fn mark_feature_level(&mut self, level: FeatureLevel) -> Result<(), StorageError> {
        self.storage.mark_feature_level(level)
    }

    /// The entries of the bucket table.
    pub(crate) fn buckets(&self) -> Result<Vec<BucketEntry>, String> {
        meta::buckets(&*self.storage)
    }

    /// This node's Paxos acceptor state for the next layout.
    pub(crate) fn layout_promise(&self) -> Result<Option<Promise>, String> {
        meta::promise(&*self.storage)
    }

    /// The stored lifecycle state. `None` at the first start.
    pub(crate) fn lifecycle(&self) -> Result<Option<LifecycleRow>, StorageError> {
        meta::lifecycle(&*self.storage)
    }

    /// Loads the replica, which takes over the store.
    pub(crate) fn load<W>(
        self,
        rng: ChaCha12Rng,
        limits: &Limits,
    ) -> Result<Replica<W>, StorageError> {
        Replica::new(self.storage, rng, limits)
    }
}

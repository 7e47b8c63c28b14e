//! The replica side of a node: reads and merges records, assigns write ids (dots), and acknowledges
//! writes once they are on disk. Local and remote coordinators send it the same requests.
//!
//! This module covers everything that a node does with only its local data. A replica sends no
//! messages, and knows neither the layouts nor the bucket table, so its callers must check that a
//! request belongs on this node.
//!
//! *Invariant:* only this module reads storage, builds batches and commits them.
//!
//! `docs/architecture.md` lists the submodules. Jobs that process many records run in time slices.

pub(crate) mod acceptor;
mod damage;
pub(crate) mod deletion;
pub(crate) mod disk;
#[cfg(fuzzing)]
pub mod fuzzing;
mod head;
mod hints;
mod large_counters;
pub(crate) mod loader;
pub(crate) mod merkle;
pub(crate) mod notifications;
pub(crate) mod read;
mod record_cache;
pub(crate) mod recovery;
pub(crate) mod rows;
pub(crate) mod session;
pub(crate) mod units;
pub(crate) mod vnodes;
pub(crate) mod write;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, DotCache, DotSet, DotView as _, Record};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Storage, StorageError};
use rand_chacha::ChaCha12Rng;

use crate::cluster::clocks::WallClock;
use crate::config::Limits;
use crate::replica::acceptor::Acceptor;
use crate::replica::damage::Damage;
use crate::replica::deletion::expired_data::GracePeriodEstimate;
use crate::replica::deletion::expiry::SweepCursor;
use crate::replica::disk::Disk;
use crate::replica::large_counters::LargeCounters;
use crate::replica::notifications::ChangeNotifier;
use crate::replica::read::empty_ranges::EmptyRangeCache;
use crate::replica::record_cache::RecordCache;
use crate::replica::rows::hints::HintUsage;
use crate::replica::rows::records::RowThresholds;
use crate::replica::rows::{KeyRef, records, tombstone_index};
use crate::replica::vnodes::Vnodes;
use crate::replica::vnodes::dots::VnodeDots;
use crate::small_map::SmallMap;

pub(crate) use disk::commits::CommitBarrier;
pub(crate) use rows::corrupt_marks::{Corruption, CorruptionKind};

pub(crate) use rows::{OwnedKey, corrupt, decode, encoded, unreadable};
pub(crate) use write::merge::MergeSource;
pub(crate) use write::{VnodeWrite, WriteResult};

/// The replica side of a node. `W` identifies a request that waits for the disk.
pub(crate) struct Replica<W> {
    pub(crate) disk: Disk<W>,
    pub(crate) vnodes: Vnodes,
    pub(crate) damage: Damage,
    /// The Paxos acceptors of the linearizable vnodes.
    acceptors: BTreeMap<VnodeId, Acceptor>,
    /// Vnodes that may have tombstones to garbage-collect.
    vnodes_with_tombstones: BTreeSet<VnodeId>,
    /// The net growth in keys without a TTL since startup, per bucket.
    non_expiring: BTreeMap<BucketId, i64>,
    large_counters: LargeCounters,
    rng: ChaCha12Rng,
    carried_tombstone_bytes_max: usize,
    thresholds: RowThresholds,
    record_cache: RecordCache,
    dot_cache: DotCache,
    /// The wall-clock time of the input being processed.
    wall_clock: WallClock,
    /// The position of the expiry sweep.
    sweep: SweepCursor,
    in_grace_period: GracePeriodEstimate,
    /// The number and size of the hints for each target.
    hints: SmallMap<NodeId, HintUsage>,
    empty_ranges: EmptyRangeCache,
    notifications: ChangeNotifier,
}

impl<W> Replica<W> {
    /// Creates the replica over a store that was just opened.
    ///
    /// # Errors
    /// If the store's metadata cannot be read.
    fn new(
        storage: Box<dyn Storage>,
        mut rng: ChaCha12Rng,
        limits: &Limits,
    ) -> Result<Self, StorageError> {
        let disk = Disk::new(storage, limits.disk_backlog_bytes_max, &mut rng)?;
        let damage = Damage::new(disk.storage())?;
        let vnodes = Vnodes::new(disk.storage(), limits.clock_page_bytes)?;
        Ok(Replica {
            damage,
            vnodes,
            disk,
            acceptors: BTreeMap::new(),
            vnodes_with_tombstones: BTreeSet::new(),
            non_expiring: BTreeMap::new(),
            large_counters: LargeCounters::new(limits.totals_bytes_max),
            rng,
            carried_tombstone_bytes_max: limits.carried_tombstone_bytes_max,
            thresholds: RowThresholds {
                header_value_bytes_min: limits.header_value_bytes_min,
                snapshot_items_min: limits.snapshot_items_min,
            },
            record_cache: RecordCache::new(limits.record_cache_bytes),
            dot_cache: DotCache::new(limits.dot_cache_bytes),
            wall_clock: WallClock::default(),
            sweep: SweepCursor::default(),
            in_grace_period: GracePeriodEstimate::default(),
            hints: SmallMap::new(),
            empty_ranges: EmptyRangeCache::default(),
            notifications: ChangeNotifier::default(),
        })
    }

    fn storage(&self) -> &dyn Storage {
        self.disk.storage()
    }

    /// Returns the engine, so that the driver can close it.
    pub(crate) fn into_storage(self) -> Box<dyn Storage> {
        self.disk.into_storage()
    }

    /// The wall-clock time of the input being processed.
    pub(crate) fn wall_clock(&self) -> WallClock {
        self.wall_clock
    }

    pub(crate) fn set_wall_clock(&mut self, wall_clock: WallClock) {
        self.wall_clock = wall_clock;
    }

    /// Returns a key's record, or `None` if it is absent or unreadable. Unlike
    /// [`Replica::load_record`], this has no side effects.
    pub(crate) fn stored_record(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Option<Record> {
        let stored = records::get(self.storage(), KeyRef::new(vnode, bucket, key));
        stored.ok().filter(|record| !record.is_empty())
    }

    /// The keys whose counter totals are near their size limit.
    pub(crate) fn large_counters(&self) -> &LargeCounters {
        &self.large_counters
    }

    /// Removes everything about a vnode from memory, because this node no longer holds it.
    pub(crate) fn forget_vnode(&mut self, vnode: VnodeId) {
        self.vnodes.forget(vnode);
        self.acceptors.remove(&vnode);
        self.large_counters.forget_vnode(vnode);
        self.vnodes_with_tombstones.remove(&vnode);
    }

    /// The vnodes that may have gained rows since startup, and those with an acceptor row.
    pub(crate) fn vnodes_with_new_rows(&self) -> impl Iterator<Item = VnodeId> {
        self.vnodes
            .with_new_rows()
            .chain(self.acceptors.keys().copied())
    }

    /// Loads a vnode's dots, unless they are already loaded.
    ///
    /// # Errors
    /// Fails if the disk has failed or the dots cannot be read.
    pub(crate) fn load_vnode(&mut self, id: VnodeId) -> Result<(), Rejection> {
        self.vnode(id).map(|_| ())
    }

    /// Whether the clock of a vnode contains one of these dots. False if it cannot be read.
    pub(crate) fn has_stored_any(
        &mut self,
        id: VnodeId,
        mut dots: impl Iterator<Item = Dot>,
    ) -> bool {
        let vnode = self.vnodes.load_unchecked(self.disk.storage(), id);
        vnode.is_ok_and(|vnode| dots.any(|dot| vnode.clock().contains(dot)))
    }

    /// Loads the record of a key, and the state of its vnode. If the record is corrupt, this marks
    /// the key as corrupt.
    pub(crate) fn load_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Record, Rejection> {
        self.vnode(id)?;
        let key_ref = KeyRef::new(id, bucket, key);
        let stored = records::get(self.storage(), key_ref);
        self.check_loaded(key_ref, stored.as_ref())?;
        stored
    }

    /// Checks the result of loading a record: marks the key if the record is corrupt, and restores
    /// its tombstone index row if that was lost.
    fn check_loaded(
        &mut self,
        key_ref: KeyRef<'_>,
        loaded: Result<&Record, &Rejection>,
    ) -> Result<(), Rejection> {
        if let Err(Rejection::Corrupt(_)) = loaded {
            let key = Bytes::copy_from_slice(key_ref.key);
            self.mark_corrupt(
                key_ref.vnode,
                key_ref.bucket,
                &key,
                CorruptionKind::UnreadableRecord,
            );
        }
        if loaded.is_ok_and(Record::needs_purge)
            && tombstone_index::is_lost(self.storage(), key_ref)?
        {
            // Garbage collection can only find the tombstones through this row.
            self.rewrite_tombstone_row(key_ref);
        }
        Ok(())
    }

    /// Returns a vnode's dots, loading them on first use.
    fn vnode(&mut self, id: VnodeId) -> Result<&mut VnodeDots, Rejection> {
        self.vnodes.load(&self.disk, id)
    }

    /// See [`Vnodes::clock`].
    pub(crate) fn clock(&self, id: VnodeId) -> Result<DotSet, StorageError> {
        self.vnodes.clock(self.disk.storage(), id)
    }

    /// See [`Vnodes::seen`].
    pub(crate) fn seen(&self, id: VnodeId) -> Result<DotSet, StorageError> {
        self.vnodes.seen(self.disk.storage(), id)
    }
}

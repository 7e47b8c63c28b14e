//! The replica side of a node: reads and merges records, assigns write ids (dots), and acknowledges
//! writes once they are on disk. Local and remote coordinators send it the same requests.
//!
//! This module covers everything that a node does with only its local data. A replica sends no
//! messages, and knows neither the layouts nor the bucket table, so its callers must check that a
//! request belongs on this node.
//!
//! *Invariant:* only this module reads storage, builds batches and commits them.
//!
//! [`Replica`] has the algorithms: write, merge, read, purge and repair. Its state is divided among
//! *parts*, which have private fields and never see the replica. [`txn`] is the only way to store a
//! record, and lists everything that happens then. Jobs that process many records run in time
//! slices.

pub(crate) mod acceptors;
mod consensus;
mod damage;
pub(crate) mod deletion;
pub(crate) mod disk;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod head;
mod hint_store;
mod hints;
mod load;
pub(crate) mod loader;
pub(crate) mod merkle;
pub(crate) mod read;
mod records;
pub(crate) mod recovery;
pub(crate) mod rows;
pub(crate) mod session;
#[cfg(test)]
mod tests;
mod txn;
pub(crate) mod units;
pub(crate) mod vnodes;
pub(crate) mod write;

use quorate_causal::{Dot, DotSet, DotView as _};
use quorate_protocol::{Rejection, VnodeId};
use quorate_storage::{Storage, StorageError};
use rand_chacha::ChaCha12Rng;

use crate::cluster::wall_clock::WallClock;
use crate::config::Limits;
use crate::replica::acceptors::Acceptors;
use crate::replica::damage::Damage;
use crate::replica::disk::Disk;
use crate::replica::hint_store::HintStore;
use crate::replica::records::Records;
use crate::replica::txn::{TxnContext, TxnToken};
use crate::replica::vnodes::Vnodes;
use crate::replica::vnodes::dots::VnodeDots;

pub(crate) use disk::commits::CommitBarrier;
pub(crate) use rows::corrupt_marks::{Corruption, CorruptionKind};

pub(crate) use rows::{OwnedKey, corrupt, decode, encoded, unreadable};
pub(crate) use write::merge::MergeSource;
pub(crate) use write::{VnodeWrite, WriteResult};

/// The replica side of a node. `W` identifies a request that waits for the disk.
///
/// Other components call a part directly if the operation involves no other part. Otherwise, a
/// method of the replica passes it the other parts.
pub(crate) struct Replica<W> {
    pub(crate) disk: Disk<W>,
    pub(crate) vnodes: Vnodes,
    pub(crate) damage: Damage,
    pub(crate) records: Records,
    pub(crate) hints: HintStore,
    pub(crate) acceptors: Acceptors,
    rng: ChaCha12Rng,
    carried_tombstone_bytes_max: usize,
    /// The wall-clock time of the input being processed.
    wall_clock: WallClock,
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
            disk,
            vnodes,
            damage,
            records: Records::new(limits),
            hints: HintStore::default(),
            acceptors: Acceptors::default(),
            rng,
            carried_tombstone_bytes_max: limits.carried_tombstone_bytes_max,
            wall_clock: WallClock::default(),
        })
    }

    fn storage(&self) -> &dyn Storage {
        self.disk.storage()
    }

    fn txn_context(&mut self) -> TxnContext<'_, W> {
        TxnContext {
            disk: &mut self.disk,
            vnodes: &mut self.vnodes,
            records: &mut self.records,
            now_ms: self.wall_clock.now_ms,
        }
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

    /// Removes everything about a vnode from memory, because this node no longer holds it.
    pub(crate) fn forget_vnode(&mut self, vnode: VnodeId) {
        self.vnodes.forget(vnode);
        self.acceptors.forget(vnode);
        self.records.forget_vnode(vnode);
    }

    /// The vnodes that may have gained rows since startup, and those with an acceptor row.
    pub(crate) fn vnodes_with_new_rows(&self) -> impl Iterator<Item = VnodeId> {
        self.vnodes
            .with_new_rows()
            .chain(self.acceptors.rows().map(|(vnode, _)| vnode))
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

//! The in-memory state of this node's vnodes: their dot clocks, Merkle tree hashes and residual
//! tombstones, and whether they are complete.
//!
//! *Invariant:* only [`Vnodes`] loads a dot clock.

mod actors;
mod completeness;
pub(crate) mod dots;
pub(crate) mod hashes;
mod map;
pub(crate) mod residual;
mod scrub;
pub(crate) mod sizes;
mod vnode;

use std::collections::BTreeSet;

use quorate_causal::{DotSet, PagedDotSet};
use quorate_protocol::{Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, Storage, StorageError};

use crate::permissions::MemberState;
use crate::replica::disk::Disk;
use crate::replica::rows::{meta, unreadable};
use crate::replica::vnodes::dots::VnodeDots;
use crate::replica::vnodes::dots::generator::DotGenerator;
use crate::replica::vnodes::map::VnodeMap;
use crate::replica::vnodes::vnode::{DotsLoadState, Vnode};

/// The vnodes of this node.
pub(crate) struct Vnodes {
    /// All vnodes with any state in memory.
    by_id: VnodeMap,
    /// The vnodes with a corrupt clock whose rebuild has not begun.
    awaiting_rebuild: BTreeSet<VnodeId>,
    member_state: MemberState,
    /// See [`Limits::clock_page_bytes`](crate::config::Limits::clock_page_bytes).
    clock_page_bytes: usize,
    /// The row at which the trimming of residual tombstones resumes.
    trimmed: Option<Vec<u8>>,
}

impl Vnodes {
    /// Reads which vnodes are incomplete or have residual tombstones. Dot clocks are loaded on
    /// first use.
    pub(super) fn new(
        storage: &dyn Storage,
        clock_page_bytes: usize,
    ) -> Result<Self, StorageError> {
        let mut vnodes = Vnodes {
            by_id: VnodeMap::default(),
            awaiting_rebuild: BTreeSet::new(),
            member_state: MemberState::default(),
            clock_page_bytes,
            trimmed: None,
        };
        for id in meta::incomplete_vnodes(storage)? {
            vnodes.state(id).is_incomplete = true;
        }
        vnodes.load_residual_tombstones(storage)?;
        Ok(vnodes)
    }

    /// Returns a vnode's in-memory state, creating it if needed. Does not load its dots.
    fn state(&mut self, id: VnodeId) -> &mut Vnode {
        self.by_id.get_or_insert(id)
    }

    /// Removes a vnode from memory.
    pub(super) fn forget(&mut self, id: VnodeId) {
        self.by_id.remove(&id);
    }

    /// The vnodes that may have gained rows since startup.
    pub(super) fn with_new_rows(&self) -> impl Iterator<Item = VnodeId> {
        self.by_id
            .iter()
            .filter(|(_, vnode)| vnode.may_have_rows())
            .map(|(id, _)| *id)
    }
}

/// Access to the dot clocks.
impl Vnodes {
    /// Returns a vnode's dots, loading them on first use.
    ///
    /// # Errors
    /// Fails if the disk has failed or the dots cannot be read. A corrupt clock is queued for a
    /// rebuild.
    pub(super) fn load<W>(
        &mut self,
        disk: &Disk<W>,
        id: VnodeId,
    ) -> Result<&mut VnodeDots, Rejection> {
        disk.check_disk()?;
        self.load_unchecked(disk.storage(), id)
    }

    /// Like [`Vnodes::load`], but also works after the disk has failed.
    pub(super) fn load_unchecked(
        &mut self,
        storage: &dyn Storage,
        id: VnodeId,
    ) -> Result<&mut VnodeDots, Rejection> {
        let vnode = self.by_id.get_or_insert(id);
        if let DotsLoadState::Unused = vnode.dots {
            vnode.dots = match VnodeDots::load(storage, id) {
                Ok(dots) => DotsLoadState::loaded(dots, self.clock_page_bytes),
                Err(StorageError::Corrupt { .. }) => {
                    self.awaiting_rebuild.insert(id);
                    DotsLoadState::Unreadable
                }
                Err(error) => return Err(unreadable(&error)),
            };
        }
        vnode
            .dots_mut()
            .ok_or_else(|| Rejection::Recovering("rebuilding a corrupt vector clock".to_owned()))
    }

    /// Loads the dots of a vnode for a write that this node coordinates as a fallback. A corrupt
    /// clock is not queued for a rebuild, because only a replica has the records for one.
    pub(super) fn load_for_fallback(
        &mut self,
        storage: &dyn Storage,
        id: VnodeId,
    ) -> Result<(), Rejection> {
        if self.dots(id).is_none() {
            let dots = VnodeDots::load(storage, id).map_err(|e| unreadable(&e))?;
            self.state(id).dots = DotsLoadState::loaded(dots, self.clock_page_bytes);
        }
        Ok(())
    }

    /// The dots of a vnode. See [`Vnode::dots`].
    pub(super) fn dots(&self, id: VnodeId) -> Option<&VnodeDots> {
        self.by_id.get(&id).and_then(Vnode::dots)
    }

    /// Returns a copy of a vnode's seen dots, if they are loaded and have at most `intervals_max`
    /// intervals.
    pub(crate) fn seen_dots_within(&self, id: VnodeId, intervals_max: usize) -> Option<DotSet> {
        self.dots(id)?.copy_of_seen_within(intervals_max)
    }

    /// The mutable version of [`Vnodes::dots`].
    pub(super) fn dots_mut(&mut self, id: VnodeId) -> Option<&mut VnodeDots> {
        self.by_id.get_mut(&id).and_then(Vnode::dots_mut)
    }

    /// Returns the number of value changes in a vnode since it was loaded, or `None` if it is not
    /// loaded.
    pub(crate) fn change_count(&self, id: VnodeId) -> Option<u64> {
        self.dots(id).map(VnodeDots::changes)
    }

    /// Returns a vnode's dot clock, reading it from disk if the vnode is not loaded.
    pub(super) fn clock(&self, storage: &dyn Storage, id: VnodeId) -> Result<DotSet, StorageError> {
        match self.dots(id) {
            Some(dots) => Ok(dots.clock().to_set()),
            None => Ok(VnodeDots::load(storage, id)?.clock().to_set()),
        }
    }

    /// Returns the dots that a vnode has seen or adopted, and whose delayed values it therefore
    /// rejects. Reads them from disk if the vnode is not loaded.
    pub(super) fn seen(&self, storage: &dyn Storage, id: VnodeId) -> Result<DotSet, StorageError> {
        match self.dots(id) {
            Some(dots) => Ok(dots.copy_of_seen()),
            None => Ok(VnodeDots::load(storage, id)?.copy_of_seen()),
        }
    }

    /// The dot generator of a vnode, which must be loaded.
    pub(super) fn generator(&mut self, vnode: VnodeId) -> &mut DotGenerator {
        let dots = self.dots_mut(vnode).expect("the vnode was just loaded");
        dots.seen_and_generator().1
    }

    /// Makes a vnode take a new actor id for its next dot.
    pub(crate) fn renew_actor(&mut self, vnode: VnodeId) {
        if let Some(dots) = self.dots_mut(vnode) {
            *dots.seen_and_generator().1 = DotGenerator::default();
        }
    }

    /// Adopts the dots that another replica had seen when a complete exchange with it began.
    pub(super) fn adopt<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnode: VnodeId,
        theirs: &DotSet,
    ) -> Result<(), Rejection> {
        let mut batch = Batch::new();
        self.load(disk, vnode)?.adopt(theirs);
        self.put_dots(vnode, &mut batch);
        if !batch.is_empty() {
            disk.commit_numbered(batch, DurabilityLevel::Written);
        }
        Ok(())
    }

    /// Adds the rows of a vnode's dots that have changed to `batch`.
    pub(super) fn put_dots(&mut self, id: VnodeId, batch: &mut Batch) {
        if let Some(dots) = self.dots_mut(id) {
            dots.put_rows(batch);
        }
    }

    /// The dots seen by this vnode's exchange partner. A recovering or bootstrapping vnode rejects
    /// delayed values with these dots. `None` for all other vnodes.
    ///
    /// The partner may have deleted a value and purged its tombstone. Accepting a delayed duplicate
    /// of that value during the exchange would resurrect it.
    pub(super) fn peer_seen(&self, id: VnodeId) -> Option<&DotSet> {
        self.by_id.get(&id)?.peer_seen.as_ref()
    }

    /// Sets the result of [`Vnodes::peer_seen`].
    pub(crate) fn set_peer_seen(&mut self, id: VnodeId, seen: Option<DotSet>) {
        self.state(id).peer_seen = seen;
    }
}

/// The rebuild of corrupt dot clocks. `recovery::rebuild` scans the records.
impl Vnodes {
    /// The vnodes whose clocks are corrupt, and are not being rebuilt yet.
    pub(crate) fn clocks_to_rebuild(&mut self) -> Vec<VnodeId> {
        // A vnode may have been deleted since, or may have a new clock.
        self.awaiting_rebuild.retain(|id| {
            self.by_id
                .get(id)
                .is_some_and(|vnode| matches!(vnode.dots, DotsLoadState::Unreadable))
        });
        self.awaiting_rebuild.iter().copied().collect()
    }

    /// Records that a job has started rebuilding a vnode's clock.
    pub(crate) fn begin_rebuild(&mut self, id: VnodeId) {
        self.awaiting_rebuild.remove(&id);
    }

    /// Ends a rebuild without a result. The next use of the vnode finds the corrupt clock again.
    pub(crate) fn cancel_rebuild(&mut self, id: VnodeId) {
        self.state(id).dots = DotsLoadState::Unused;
    }

    /// Installs a new clock, built from the readable pages of the old one and the dots `found` in
    /// the vnode's records. Mark the vnode as incomplete first.
    pub(super) fn install_rebuilt_clock<W>(
        &mut self,
        disk: &mut Disk<W>,
        id: VnodeId,
        found: &PagedDotSet,
    ) -> Result<(), StorageError> {
        let (mut dots, corrupt) = VnodeDots::salvage(disk.storage(), id)?;
        let mut batch = Batch::new();
        for page in corrupt {
            page.delete(&mut batch);
        }
        dots.rebuild(found);
        dots.put_rows(&mut batch);
        disk.commit_numbered(batch, DurabilityLevel::Written);
        self.state(id).dots = DotsLoadState::loaded(dots, self.clock_page_bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests;

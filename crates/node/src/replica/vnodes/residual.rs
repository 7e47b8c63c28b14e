//! Residual tombstones prevent delayed writes from resurrecting a value after tombstone garbage
//! collection. A tombstone identifies writes by their *dots*, pairs of an actor and a counter. Its
//! residual part consists of the intervals that contain counters missing from this replica's dot
//! clock.
//!
//! Tombstones are stored as counter intervals, and only the last counter of an interval is certain
//! to be a dot of that key. An unseen counter may be a dot of another key that is still in flight,
//! or that was lost with the disk of the node that created it. It may also be a dot of this key
//! that a fallback has yet to hand off.
//!
//! A replica already rejects delayed duplicates of values that it has seen, so when it purges a
//! tombstone, it only has to retain the intervals with unseen counters. If a value with such a dot
//! later arrives for the same key, the replica removes it.
//!
//! *Invariant (R15):* every replica has either seen each counter of a purged tombstone, or retains
//! it in a residual tombstone.
//!
//! A replica that missed some overwrites of a key never sees their dots, because no replica has
//! those values any more. To avoid retaining the counters forever, it runs anti-entropy with all
//! other replicas ([`Vnodes::record_completed_exchange`]). If two of them have seen a dot, and
//! none has a value that this replica lacks, then that dot's value was removed, whichever key it
//! belonged to. The replica then *adopts* the dot, that is, counts it as seen, so its clock rejects
//! any delayed duplicate.
//!
//! The tombstones of a self-contained record are never purged. The same exchanges close the gaps
//! that they cover in the clock ([`Vnodes::record_clock_gaps`]).
//!
//! After a long outage, a replica may have residual tombstones for most of its keys. They are
//! therefore stored on disk, and only the union of their counters is kept in memory.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use quorate_causal::{DotSet, DotView as _, PagedDotSet, Record};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget, Storage, StorageError};

use crate::replica::disk::Disk;
use crate::replica::rows::{KeyRef, OwnedKey, prefetch, residual, unreadable};
use crate::replica::vnodes::Vnodes;

/// The maximum number of keys that are trimmed at a time.
const TRIM_BATCH_MAX: usize = 128;

/// A vnode's in-memory residual tombstone state.
#[derive(Debug, Default)]
pub(crate) struct ResidualTombstoneState {
    /// The number of keys with residual tombstones.
    keys: u64,
    /// The counters of all residual tombstones, plus other clock gaps to close. They are cleared
    /// once `keys` is 0 and the comparison has finished.
    counters: PagedDotSet,
    /// The progress of the exchanges with all other replicas, which allow these tombstones to be
    /// dropped. `None` once they have finished.
    comparison: Option<ResidualSyncState>,
}

impl ResidualTombstoneState {
    /// Restarts the exchanges with all other replicas, because this vnode may be missing data.
    pub(crate) fn reset_comparison(&mut self) {
        if let Some(comparison) = &mut self.comparison {
            *comparison = ResidualSyncState::default();
        }
    }

    /// Adds tombstones, and restarts the comparison so that it covers them.
    fn add(&mut self, dots: &DotSet, is_new_key: bool) {
        self.keys += u64::from(is_new_key);
        self.counters.join(dots);
        self.counters.take_changed();
        self.comparison = Some(ResidualSyncState::default());
    }

    fn remove_key(&mut self) {
        self.keys -= 1;
        self.clear_counters_if_done();
    }

    fn clear_counters_if_done(&mut self) {
        if self.keys == 0 && self.comparison.is_none() {
            self.counters = PagedDotSet::default();
        }
    }
}

/// What the other replicas of a vnode know about its residual tombstones.
#[derive(Debug, Default)]
struct ResidualSyncState {
    /// The replicas with which this vnode has completed an exchange.
    equal_to: BTreeSet<NodeId>,
    /// The residual counters seen by at least one of those replicas.
    seen_once: DotSet,
    /// The residual counters seen by at least two of those replicas.
    seen_twice: DotSet,
}

impl Vnodes {
    /// Counts the residual tombstones on the disk, and collects their counters.
    pub(super) fn load_residual_tombstones(
        &mut self,
        storage: &dyn Storage,
    ) -> Result<(), StorageError> {
        let vnodes = &mut self.by_id;
        let visited = residual::visit(storage, &residual::all(), |(id, ..), dots| {
            vnodes.get_or_insert(id).residual.add(&dots, true);
            ControlFlow::Continue(())
        });
        visited.map(drop)
    }

    /// Returns `None` in the common case that the vnode has no residual tombstones.
    pub(crate) fn residual(&self, vnode: VnodeId) -> Option<&ResidualTombstoneState> {
        let residual = &self.by_id.get(&vnode)?.residual;
        (residual.keys > 0).then_some(residual)
    }

    /// Whether any vnode has residual tombstones.
    pub(crate) fn has_residual_tombstones(&self) -> bool {
        self.by_id.values().any(|vnode| vnode.residual.keys > 0)
    }

    /// The residual tombstones of this key.
    pub(in crate::replica) fn key_residual_tombstones(
        &self,
        storage: &dyn Storage,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<DotSet, StorageError> {
        if self.residual(vnode).is_none() {
            return Ok(DotSet::new());
        }
        residual::get(storage, KeyRef::new(vnode, bucket, key))
    }

    /// Returns the live dots of `incoming` that are covered by residual tombstones. Merge them
    /// before `incoming`, which would otherwise resurrect deleted values.
    pub(in crate::replica) fn dots_with_residual_tombstones(
        &self,
        storage: &dyn Storage,
        KeyRef { vnode, bucket, key }: KeyRef<'_>,
        incoming: &Record,
    ) -> Result<DotSet, Rejection> {
        let mut live = incoming.live().iter().map(|s| s.range.dot);
        let counters = self.residual(vnode).map(|residual| &residual.counters);
        if counters.is_none() || !live.any(|dot| counters.contains(dot)) {
            return Ok(DotSet::new());
        }
        let residual = self
            .key_residual_tombstones(storage, vnode, bucket, key)
            .map_err(|e| unreadable(&e))?;
        let live = incoming.live().iter().map(|s| s.range.dot);
        Ok(live.filter(|dot| residual.contains(*dot)).collect())
    }

    /// Stores the `unseen` part of tombstones that are being purged.
    pub(in crate::replica) fn keep_residual_tombstones(
        &mut self,
        storage: &dyn Storage,
        key_ref: KeyRef<'_>,
        unseen: &DotSet,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        if unseen.is_empty() {
            return Ok(());
        }
        let mut dots =
            self.key_residual_tombstones(storage, key_ref.vnode, key_ref.bucket, key_ref.key)?;
        let is_new_key = dots.is_empty();
        if dots.join(unseen) {
            residual::put(key_ref, &dots, batch);
            self.state(key_ref.vnode).residual.add(unseen, is_new_key);
        }
        Ok(())
    }

    /// Records the unseen counters in a self-contained record's tombstones, so that the vnode
    /// adopts them after its next exchanges. The vnode must be loaded.
    pub(in crate::replica) fn record_clock_gaps(&mut self, vnode: VnodeId, tombstones: &DotSet) {
        let dots = self.dots(vnode).expect("the vnode was just loaded");
        let holes = dots.seen().uncovered(tombstones);
        if !holes.is_empty() {
            // Do not restart a running comparison, or reordered writes to a hot key could starve
            // it.
            let residual = &mut self.state(vnode).residual;
            residual.counters.join(&holes);
            residual.counters.take_changed();
            residual.comparison.get_or_insert_default();
        }
    }

    /// Whether this vnode has residual tombstones that it has yet to compare with `other` in an
    /// exchange.
    pub(crate) fn needs_residual_comparison(&self, vnode: VnodeId, other: NodeId) -> bool {
        let vnode = self.by_id.get(&vnode);
        let comparison = vnode.and_then(|vnode| vnode.residual.comparison.as_ref());
        comparison.is_some_and(|comparison| !comparison.equal_to.contains(&other))
    }

    /// The rows that the next [`Vnodes::trim_residual_tombstones`] reads.
    pub(crate) fn trim_prefetch_targets(&self) -> PrefetchTarget {
        let bounds = residual::all().resumed_at(self.trimmed.as_deref());
        residual::prefetch_targets(bounds, TRIM_BATCH_MAX)
    }

    /// The rows that a scan of all of a vnode's tombstones reads, including the residual ones.
    pub(crate) fn tombstone_prefetch_targets(
        &self,
        vnode: VnodeId,
        from: Option<&[u8]>,
        count: usize,
    ) -> Vec<PrefetchTarget> {
        let bounds = residual::vnode_bounds(vnode);
        if from.is_some_and(|from| residual::contains_position(vnode, from)) {
            return vec![residual::prefetch_targets(bounds.resumed_at(from), count)];
        }
        let first = self
            .residual(vnode)
            .map(|_| residual::prefetch_targets(bounds, count));
        let indexed = prefetch::tombstones(vnode, from, count);
        first.into_iter().chain([indexed]).collect()
    }

    /// Records a completed exchange with the replica `other`, after which this vnode has all of
    /// that replica's live values. `theirs` holds the dots that `other` had seen.
    ///
    /// After exchanges with all `others`, adopts the residual counters that at least two of them
    /// have seen (or one, if there is only one). A single replica is not enough, because it may
    /// have lost the value silently. Requiring all replicas is too strict, because a whole region
    /// may have missed the writes.
    pub(in crate::replica) fn record_completed_exchange<W>(
        &mut self,
        disk: &mut Disk<W>,
        id: VnodeId,
        other: NodeId,
        theirs: &DotSet,
        others: &[NodeId],
    ) -> Result<(), Rejection> {
        let residual = &mut self.state(id).residual;
        let Some(mut comparison) = residual.comparison.take() else {
            return Ok(());
        };
        if others.contains(&other) && comparison.equal_to.insert(other) {
            let seen = residual.counters.intersect_with(theirs);
            comparison
                .seen_twice
                .join(&comparison.seen_once.intersection(&seen));
            comparison.seen_once.join(&seen);
        }
        if !others.iter().all(|node| comparison.equal_to.contains(node)) {
            residual.comparison = Some(comparison);
            return Ok(());
        }
        residual.clear_counters_if_done();
        match others {
            [_] => self.adopt(disk, id, &comparison.seen_once),
            _ => self.adopt(disk, id, &comparison.seen_twice),
        }
    }

    /// Deletes the residual tombstones whose counters this replica has since seen, and those of
    /// keys for which `is_obsolete` is true. Each call checks one page of keys, resuming after the
    /// previous one. Returns true if it changed any rows and more keys remain.
    pub(in crate::replica) fn trim_residual_tombstones<W>(
        &mut self,
        disk: &mut Disk<W>,
        is_obsolete: impl Fn(&OwnedKey) -> bool,
    ) -> bool {
        let bounds = residual::all().resumed_at(self.trimmed.take().as_deref());
        let Ok(page) = residual::page(disk.storage(), &bounds, TRIM_BATCH_MAX) else {
            return false;
        };
        let mut batch = Batch::new();
        for (owned_key, dots) in page.rows {
            // Skip a vnode whose data is being deleted, or whose dot clock cannot be read now.
            if self.residual(owned_key.0).is_none() {
                continue;
            }
            let Ok(vnode) = self.load(disk, owned_key.0) else {
                continue;
            };
            let unseen = vnode.seen().uncovered(&dots);
            let key = KeyRef::new(owned_key.0, owned_key.1, &owned_key.2);
            if unseen.is_empty() || is_obsolete(&owned_key) {
                self.state(owned_key.0).residual.remove_key();
                residual::delete(key, &mut batch);
            } else if unseen != dots {
                residual::put(key, &unseen, &mut batch);
            }
        }
        self.trimmed = page.next;
        if batch.is_empty() {
            return false;
        }
        disk.commit_numbered(batch, DurabilityLevel::Written);
        self.trimmed.is_some()
    }
}

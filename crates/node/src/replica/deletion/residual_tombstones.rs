//! Residual tombstones keep late writes from resurrecting a value after tombstone garbage
//! collection. A tombstone names writes by their *dots*, pairs of an actor and a counter. Its
//! residue is its intervals with counters that are not in this replica's vector clock.
//!
//! Tombstones are stored as intervals of counters. Only the last counter of an interval is certain
//! to be a dot of its key. A counter that this replica has never seen may be a dot of another key.
//! That dot may still be on its way, or it was lost with the disk of the node that created it. The
//! counter may also be a dot of this key that a fallback has yet to hand over.
//!
//! A replica rejects delayed copies of values that it has seen. So when it purges a tombstone, it
//! only has to remember the intervals with unseen counters. It stores them here. If a value with
//! such a dot arrives for this very key, the replica removes it.
//!
//! *Invariant (R15):* for each purged tombstone, each replica has seen every counter, or has it
//! here.
//!
//! A replica that missed some overwrites of a key never sees their dots, because no replica has
//! these values any more. So it would keep these counters forever. To forget them, it runs
//! anti-entropy with all other replicas ([`Replica::note_equal_to`]). If two of them have seen a
//! dot, and none of them has a value that this replica lacks, then the value of this dot was
//! removed, whatever its key is. The replica then *adopts* the dot: it counts it as seen. From then
//! on, it rejects a late copy of the value by its clock.
//!
//! The tombstones of a self-contained record are not purged. The replica closes the holes of its
//! clock among them by the same exchanges ([`Replica::note_holes`]).
//!
//! A replica that was away for long may have residual tombstones for most of its keys. So they stay
//! on disk. Memory has only the union of their counters.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use quorate_causal::{DotSet, DotView as _, PagedDotSet, Record};
use quorate_protocol::{BucketId, KeyTombstones, Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget, StorageError};

use crate::replica::Replica;
use crate::replica::rows::{KeyRef, OwnedKey, prefetch, residual, unreadable};

/// The maximum number of keys that are trimmed at a time.
const TRIM_BATCH_MAX: usize = 128;

/// A vnode's in-memory residual tombstone state.
#[derive(Debug, Default)]
pub(crate) struct ResidualTombstoneState {
    /// The number of keys that have some.
    keys: u64,
    /// The counters of all residual tombstones, and other holes to close. They stay until `keys` is
    /// 0 and the comparison is done.
    counters: PagedDotSet,
    /// The exchanges with all other replicas to forget these tombstones. `None` once they are done.
    comparison: Option<ResidualSyncState>,
}

impl ResidualTombstoneState {
    /// Exchanges with all other replicas again, because this vnode may lack data.
    pub(crate) fn reset_comparison(&mut self) {
        if let Some(comparison) = &mut self.comparison {
            *comparison = ResidualSyncState::default();
        }
    }

    /// Notes new tombstones. The other replicas have to be asked about them.
    fn add(&mut self, dots: &DotSet, is_new_key: bool) {
        self.keys += u64::from(is_new_key);
        self.counters.join(dots);
        self.counters.take_changed();
        self.comparison = Some(ResidualSyncState::default());
    }

    fn remove_key(&mut self) {
        self.keys -= 1;
        self.forget_if_done();
    }

    fn forget_if_done(&mut self) {
        if self.keys == 0 && self.comparison.is_none() {
            self.counters = PagedDotSet::default();
        }
    }
}

/// What the other replicas of a vnode know about its residual tombstones.
#[derive(Debug, Default)]
struct ResidualSyncState {
    /// The replicas with which this vnode was found equal, or made equal.
    equal_to: BTreeSet<NodeId>,
    /// The residual counters that at least one of these had seen.
    seen_once: DotSet,
    /// The residual counters that at least two of these had seen.
    seen_twice: DotSet,
}

impl<W> Replica<W> {
    /// Counts the residual tombstones on the disk, and collects their counters.
    pub(in crate::replica) fn load_residual_tombstones(&mut self) -> Result<(), StorageError> {
        let vnodes = &mut self.vnodes;
        let visited = residual::visit(&*self.storage, &residual::all(), |(id, ..), dots| {
            vnodes.entry(id).or_default().residual.add(&dots, true);
            ControlFlow::Continue(())
        });
        visited.map(drop)
    }

    /// `None` if the vnode has no residual tombstones, as usual.
    pub(crate) fn residual(&self, vnode: VnodeId) -> Option<&ResidualTombstoneState> {
        let residual = &self.vnodes.get(&vnode)?.residual;
        (residual.keys > 0).then_some(residual)
    }

    /// Whether any vnode has residual tombstones.
    pub(crate) fn has_residual_tombstones(&self) -> bool {
        self.vnodes.values().any(|vnode| vnode.residual.keys > 0)
    }

    /// The residual tombstones of this key.
    pub(crate) fn residual_tombstones_of(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<DotSet, StorageError> {
        if self.residual(vnode).is_none() {
            return Ok(DotSet::new());
        }
        residual::get(self.storage(), KeyRef::new(vnode, bucket, key))
    }

    /// The dots of values in `incoming` that this replica has as residual tombstones. Merge them
    /// before `incoming`. Otherwise, it would bring back deleted values.
    pub(crate) fn already_removed(
        &self,
        KeyRef { vnode, bucket, key }: KeyRef<'_>,
        incoming: &Record,
    ) -> Result<DotSet, Rejection> {
        let mut live = incoming.live().iter().map(|s| s.range.dot);
        let counters = self.residual(vnode).map(|residual| &residual.counters);
        if counters.is_none() || !live.any(|dot| counters.contains(dot)) {
            return Ok(DotSet::new());
        }
        let residual = self.residual_tombstones_of(vnode, bucket, key);
        let residual = residual.map_err(|e| unreadable(&e))?;
        let live = incoming.live().iter().map(|s| s.range.dot);
        Ok(live.filter(|dot| residual.contains(*dot)).collect())
    }

    /// Stores the unseen `rest` of tombstones that are being purged.
    pub(in crate::replica) fn keep_residual_tombstones(
        &mut self,
        at: KeyRef<'_>,
        rest: &DotSet,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        if rest.is_empty() {
            return Ok(());
        }
        let mut dots = self.residual_tombstones_of(at.vnode, at.bucket, at.key)?;
        let is_new_key = dots.is_empty();
        if dots.join(rest) {
            residual::put(at, &dots, batch);
            self.vnode_state(at.vnode).residual.add(rest, is_new_key);
        }
        Ok(())
    }

    /// Notes the unseen counters among the tombstones of a self-contained record, so that the vnode
    /// adopts them after its next exchanges. The vnode must be loaded.
    pub(in crate::replica) fn note_holes(&mut self, vnode: VnodeId, tombstones: &DotSet) {
        let dots = self.dots(vnode).expect("the vnode was just loaded");
        let holes = dots.seen().uncovered(tombstones);
        if !holes.is_empty() {
            // A comparison under way continues, or reordered writes of a busy key could starve it.
            let residual = &mut self.vnode_state(vnode).residual;
            residual.counters.join(&holes);
            residual.counters.take_changed();
            residual.comparison.get_or_insert_default();
        }
    }

    /// Whether this vnode has residual tombstones, and has not exchanged with this other replica
    /// since it got them.
    pub(crate) fn is_to_compare_residual(&self, vnode: VnodeId, other: NodeId) -> bool {
        let vnode = self.vnodes.get(&vnode);
        let comparison = vnode.and_then(|vnode| vnode.residual.comparison.as_ref());
        comparison.is_some_and(|comparison| !comparison.equal_to.contains(&other))
    }

    /// Records that this vnode had every live value of another replica, which had seen the dots
    /// `theirs`. Once this is so for all `others`, adopts the residual counters that two of them
    /// had seen, or the only other replica. One of several is not enough, because it may have lost
    /// the value silently. All are too many, because a whole region may have missed the writes.
    pub(crate) fn note_equal_to(
        &mut self,
        id: VnodeId,
        other: NodeId,
        theirs: &DotSet,
        others: &[NodeId],
    ) -> Result<(), Rejection> {
        let residual = &mut self.vnode_state(id).residual;
        let Some(mut comparison) = residual.comparison.take() else {
            return Ok(());
        };
        if others.contains(&other) && comparison.equal_to.insert(other) {
            let seen = residual.counters.among(theirs);
            comparison
                .seen_twice
                .join(&comparison.seen_once.intersection(&seen));
            comparison.seen_once.join(&seen);
        }
        if !others.iter().all(|node| comparison.equal_to.contains(node)) {
            residual.comparison = Some(comparison);
            return Ok(());
        }
        residual.forget_if_done();
        match others {
            [_] => self.adopt(id, &comparison.seen_once),
            _ => self.adopt(id, &comparison.seen_twice),
        }
    }

    /// The rows that the next [`Replica::trim_residual_tombstones`] reads.
    pub(crate) fn trim_prefetch_targets(&self) -> PrefetchTarget {
        let bounds = residual::all().resumed_at(self.trimmed.as_deref());
        residual::prefetch_targets(bounds, TRIM_BATCH_MAX)
    }

    /// Deletes the residual tombstones whose counters this replica has seen since, and those of
    /// keys for which `is_over` is true. Checks a limited number of keys, and continues after them
    /// in the next call. Returns whether it has deleted some, and more keys follow.
    pub(crate) fn trim_residual_tombstones(&mut self, is_over: impl Fn(&OwnedKey) -> bool) -> bool {
        let bounds = residual::all().resumed_at(self.trimmed.take().as_deref());
        let Ok(page) = residual::page(self.storage(), &bounds, TRIM_BATCH_MAX) else {
            return false;
        };
        let mut batch = Batch::new();
        for (at, dots) in page.rows {
            // Skip a vnode whose data is being deleted, or whose dot clock cannot be read now.
            if self.residual(at.0).is_none() {
                continue;
            }
            let Ok(vnode) = self.vnode(at.0) else {
                continue;
            };
            let rest = vnode.seen().uncovered(&dots);
            let key = KeyRef::new(at.0, at.1, &at.2);
            if rest.is_empty() || is_over(&at) {
                self.vnode_state(at.0).residual.remove_key();
                residual::delete(key, &mut batch);
            } else if rest != dots {
                residual::put(key, &rest, &mut batch);
            }
        }
        self.trimmed = page.next;
        if batch.is_empty() {
            return false;
        }
        self.commit_numbered(batch, DurabilityLevel::Written);
        self.trimmed.is_some()
    }

    /// The rows that [`Replica::all_tombstones_of`] reads.
    pub(crate) fn tombstone_prefetch_targets(
        &self,
        vnode: VnodeId,
        from: Option<&[u8]>,
        count: usize,
    ) -> Vec<PrefetchTarget> {
        let bounds = residual::of_vnode(vnode);
        if from.is_some_and(|from| residual::has_position(vnode, from)) {
            return vec![residual::prefetch_targets(bounds.resumed_at(from), count)];
        }
        let first = self
            .residual(vnode)
            .map(|_| residual::prefetch_targets(bounds, count));
        let indexed = prefetch::tombstones(vnode, from, count);
        first.into_iter().chain([indexed]).collect()
    }

    /// The tombstones of at most `count` keys of a vnode, for a replica that adopts this one's
    /// clock. Also returns where to continue, if there are more. The residual tombstones come last,
    /// because others may become residual meanwhile.
    pub(crate) fn all_tombstones_of(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        count: usize,
    ) -> Result<(Vec<KeyTombstones>, Option<Vec<u8>>), Rejection> {
        let (mut found, from) = match from {
            Some(from) if residual::has_position(vnode, &from) => (Vec::new(), Some(from)),
            from => match self.tombstones_of(vnode, from, count)? {
                (found, None) if self.residual(vnode).is_some() => (found, None),
                page => return Ok(page),
            },
        };
        let bounds = residual::of_vnode(vnode).resumed_at(from.as_deref());
        let page = residual::page(self.storage(), &bounds, count - found.len());
        let page = page.map_err(|e| unreadable(&e))?;
        found.extend(page.rows.into_iter().map(|(at, dots)| KeyTombstones {
            bucket: at.1,
            key: at.2,
            dots: dots.encode(),
            expired: false,
        }));
        Ok((found, page.next))
    }
}

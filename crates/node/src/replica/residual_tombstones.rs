//! Residual tombstones: the counters of purged tombstones that this replica has not seen.
//!
//! Tombstones are stored as intervals of counters. Only the last counter of an interval is certain
//! to be a dot of its key. A counter that this replica has never seen may be a dot of another key.
//! That dot may still be on its way, or it was lost with the disk of the node that created it. The
//! counter may also be a dot of this key that a fallback has yet to hand over.
//!
//! A replica rejects delayed copies of values that it has seen. So when it purges a tombstone, it
//! only has to remember the counters that it has not seen. It stores them here. If a value with
//! such a dot arrives for this very key, the replica removes it.
//!
//! *Invariant (R15):* for each purged tombstone, each replica has seen every counter, or has it
//! here.
//!
//! A replica that missed some overwrites of a key never sees their dots, because no replica has
//! these values any more. So it would keep these counters forever. To forget them, it exchanges
//! with the other replicas ([`Replica::note_equal_to`]). If all of them have seen a dot, and none
//! of them has a value that this replica lacks, then the value of this dot was removed, whatever
//! its key is. The replica then adopts the dot. From then on, it rejects a late copy of the value
//! by its clock.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{DotSet, DotView as _, Record};
use quorate_protocol::{BucketId, KeyTombstones, Refusal, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, Family, Storage, StorageError};

use crate::keys;
use crate::keys::KeyAt;
use crate::replica::Replica;
use crate::replica::corruption::parse_key_at;

/// The maximum number of keys that are trimmed at a time.
const TRIM_AT_ONCE: usize = 256;

/// The residual tombstones of one vnode.
#[derive(Debug, Default)]
pub(crate) struct ResidualTombstones {
    keys: BTreeMap<(BucketId, Bytes), DotSet>,
    /// The exchanges with all other replicas to forget these tombstones. `None` once they are done.
    comparison: Option<Comparison>,
}

impl ResidualTombstones {
    /// Sets the tombstones of a key, as they were read from the disk.
    pub(crate) fn load(&mut self, bucket: BucketId, key: Bytes, dots: DotSet) {
        self.keys.insert((bucket, key), dots);
        self.comparison = Some(Comparison::default());
    }

    /// Exchanges with all other replicas again, because this vnode may lack data.
    pub(crate) fn compare_again(&mut self) {
        if let Some(comparison) = &mut self.comparison {
            *comparison = Comparison::default();
        }
    }

    fn of(&self, bucket: BucketId, key: &[u8]) -> Option<&DotSet> {
        // Usually there are none. Then the key need not be copied for the lookup.
        match self.keys.is_empty() {
            true => None,
            false => self.keys.get(&(bucket, Bytes::copy_from_slice(key))),
        }
    }
}

/// What the other replicas of a vnode know about its residual tombstones.
#[derive(Debug, Default)]
struct Comparison {
    /// The replicas with which this vnode was found equal, or made equal.
    equal_to: BTreeSet<NodeId>,
    /// The residual counters that all of these had seen.
    seen: DotSet,
}

/// Loads the residual tombstones from the disk.
pub(crate) fn load(storage: &dyn Storage) -> Result<Vec<(KeyAt, DotSet)>, StorageError> {
    let end = keys::end_of(keys::RESIDUAL_TOMBSTONES);
    let rows = storage.scan(
        Family::Meta,
        keys::RESIDUAL_TOMBSTONES,
        end.as_deref(),
        usize::MAX,
    )?;
    let mut residual = Vec::with_capacity(rows.len());
    for (row, dots) in rows {
        let (Some(at), Ok(dots)) = (
            parse_key_at(&row[keys::RESIDUAL_TOMBSTONES.len()..]),
            DotSet::decode(&dots),
        ) else {
            return Err(StorageError::Corrupt {
                family: Family::Meta,
                key: row,
                reason: "not a row of residual tombstones".to_owned(),
            });
        };
        residual.push((at, dots));
    }
    Ok(residual)
}

impl<W> Replica<W> {
    /// The residual tombstones of this key.
    pub(crate) fn residual_tombstones_of(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Option<&DotSet> {
        self.vnodes.get(&vnode)?.residual.of(bucket, key)
    }

    /// The dots of values in `incoming` that this replica has as residual tombstones. Merge them
    /// before `incoming`. Otherwise, it would bring back deleted values.
    pub(crate) fn already_removed(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        incoming: &Record,
    ) -> Option<DotSet> {
        let residual = self.residual_tombstones_of(vnode, bucket, key)?;
        let live = incoming.live().iter().map(|s| s.range.dot);
        let removed: DotSet = live.filter(|dot| residual.contains(*dot)).collect();
        (!removed.is_empty()).then_some(removed)
    }

    /// Stores the unseen `rest` of tombstones that are being purged.
    pub(crate) fn keep_residual_tombstones(&mut self, at: KeyAt, rest: &DotSet, batch: &mut Batch) {
        if rest.is_empty() {
            return;
        }
        let (vnode, bucket, key) = at;
        let row = keys::residual_tombstones(vnode, bucket, &key);
        let residual = &mut self.vnode_state(vnode).residual;
        let dots = residual.keys.entry((bucket, key)).or_default();
        if dots.join(rest) {
            batch.put(Family::Meta, row, dots.encode());
            // The dots are new, so the other replicas have to be asked about them.
            residual.comparison = Some(Comparison::default());
        }
    }

    /// Whether this vnode has residual tombstones, and has not exchanged with this other replica
    /// since it got them.
    pub(crate) fn is_to_compare_residual(&self, vnode: VnodeId, other: NodeId) -> bool {
        let vnode = self.vnodes.get(&vnode);
        let comparison = vnode.and_then(|vnode| vnode.residual.comparison.as_ref());
        comparison.is_some_and(|comparison| !comparison.equal_to.contains(&other))
    }

    /// Notes that this vnode had every live value of another replica, which had seen the dots
    /// `theirs`. Once this is so for all `others`, adopts the residual counters that all of them
    /// had seen.
    pub(crate) fn note_equal_to(
        &mut self,
        id: VnodeId,
        other: NodeId,
        theirs: &DotSet,
        others: &[NodeId],
    ) -> Result<(), Refusal> {
        let residual = &mut self.vnode_state(id).residual;
        let Some(mut comparison) = residual.comparison.take() else {
            return Ok(());
        };
        if comparison.equal_to.is_empty() {
            for dots in residual.keys.values() {
                comparison.seen.join(dots);
            }
        }
        comparison.seen = comparison.seen.intersection(theirs);
        comparison.equal_to.insert(other);
        if !others.iter().all(|node| comparison.equal_to.contains(node)) {
            residual.comparison = Some(comparison);
            return Ok(());
        }
        self.adopt(id, &comparison.seen)
    }

    /// Deletes the residual tombstones whose counters this replica has seen since, and those of
    /// keys for which `is_over` is true. Checks a limited number of keys at a time.
    pub(crate) fn trim_residual_tombstones(&mut self, is_over: impl Fn(&KeyAt) -> bool) {
        let from = self.trimmed.take();
        let all = self.vnodes.iter().flat_map(|(vnode, state)| {
            let keys = state.residual.keys.keys();
            keys.map(move |(bucket, key)| (*vnode, *bucket, key.clone()))
        });
        let after = all.filter(|at| from.as_ref().is_none_or(|from| at > from));
        let keys: Vec<KeyAt> = after.take(TRIM_AT_ONCE).collect();
        let mut batch = Batch::new();
        for at in &keys {
            // Skip a vnode whose dot clock cannot be read now.
            let own = self.residual_tombstones_of(at.0, at.1, &at.2).cloned();
            let Ok(dots) = self.vnode(at.0) else {
                continue;
            };
            let seen = dots.seen().among(&own.unwrap_or_default());
            let residual = &mut self.vnode_state(at.0).residual.keys;
            let key = (at.1, at.2.clone());
            let Some(dots) = residual.get_mut(&key) else {
                continue;
            };
            let row = keys::residual_tombstones(at.0, at.1, &at.2);
            if is_over(at) {
                *dots = DotSet::new();
            } else if !dots.subtract(&seen) {
                continue;
            }
            if dots.is_empty() {
                residual.remove(&key);
                batch.delete(Family::Meta, row);
            } else {
                batch.put(Family::Meta, row, dots.encode());
            }
        }
        if !batch.is_empty() {
            self.commit_numbered(batch, DurabilityLevel::Written);
        }
        self.trimmed = keys.last().filter(|_| keys.len() == TRIM_AT_ONCE).cloned();
    }

    /// The residual tombstones of a vnode, for a replica that adopts this one's clock. These values
    /// must stay removed there too.
    pub(crate) fn residual_tombstones_in(
        &self,
        vnode: VnodeId,
    ) -> impl Iterator<Item = KeyTombstones> + '_ {
        let of = self.vnodes.get(&vnode).into_iter();
        let of = of.flat_map(|vnode| &vnode.residual.keys);
        of.map(|((bucket, key), dots)| KeyTombstones {
            bucket: *bucket,
            key: key.clone(),
            dots: dots.encode(),
            expired: false,
        })
    }
}

//! The leaves of this replica's Merkle trees. Every commit updates them, and they are read in
//! time slices.
//!
//! Each record with a live value has a leaf: a small row, sorted by key hash, that is written in
//! the same batch as the record. It holds a digest of the record's live dots, their expiry times,
//! and which values have had their data stripped. The inner nodes are kept in memory
//! (`vnodes::hashes`). Tombstones are not part of the tree (rule R14).

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_merkle::{HashSum, Range, RangeHasher, leaf, position};
use quorate_protocol::{
    AcceptorReport, BucketId, KeyDigest, MaintenanceReply, RANGE_KEYS_MAX, RANGES_MAX,
    RangeSummary, Rejection, ReplicaReply, RootRequest, TreeRangesRequest, VnodeId,
};
use quorate_storage::{PrefetchTarget, StorageError};

use crate::replica::Replica;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{Bounds, KeyRef, unreadable};
use crate::replica::units::{SEEK_UNITS, rejected};

impl<W> Replica<W> {
    /// Handles an error from a leaf scan by rewriting the corrupt leaf from its record. Returns
    /// true if it did, in which case the caller may continue reading. If the record is missing or
    /// corrupt too, marks the key as corrupt, so that other replicas repair both.
    pub(crate) fn repair_leaf(&mut self, id: VnodeId, error: &StorageError) -> bool {
        let StorageError::Corrupt { key: row, .. } = error else {
            return false;
        };
        let Some(KeyRef { bucket, key, .. }) = Leaf::parse(row).map(|found| found.at) else {
            return false;
        };
        // The error may name the last readable leaf instead of the corrupt one.
        let is_leaf_corrupt = leaves::is_corrupt(self.storage(), row);
        if !is_leaf_corrupt || self.is_corrupt(id, bucket, key) != Ok(false) {
            return false;
        }
        let Ok(record) = self.load_record(id, bucket, key) else {
            return false;
        };
        if RecordIndexInfo::from_record(&record).digest().is_none() {
            // Mark the key as corrupt. It had a leaf, so its record must have had live values.
            let key = Bytes::copy_from_slice(key);
            self.mark_corrupt(id, bucket, &key, CorruptionKind::LostRecord);
            return false;
        }
        let is_repaired = matches!(self.correct_leaf(id, bucket, key, &record), Ok(true));
        if is_repaired {
            self.damage.report(Corruption {
                at: (id, bucket, Bytes::copy_from_slice(key)),
                kind: CorruptionKind::RewrittenLeaf,
            });
        }
        is_repaired
    }

    /// Returns a vnode's root hash once its tree is loaded. If requested, the reply also contains
    /// the vnode's seen dots as of the same moment.
    pub(crate) fn build_root_reply(
        &mut self,
        request: &RootRequest,
        units: usize,
    ) -> Option<ReplicaReply> {
        let sum = match self.load_root(request.vnode, units) {
            Ok(None) => return None,
            Ok(Some(sum)) => sum,
            Err(error) => return Some(rejected(unreadable(&error))),
        };
        let seen = match self.vnode(request.vnode) {
            Ok(dots) => request.seen.then(|| dots.copy_of_seen().encode()),
            Err(rejection) => return Some(rejected(rejection)),
        };
        let acceptor = request.acceptor.map(|known| {
            let mut row = self
                .acceptors
                .row(request.vnode)
                .cloned()
                .unwrap_or_default();
            row.accepted = row.accepted.clone_unless_known(known);
            Box::new(AcceptorReport {
                row,
                is_intact: self.is_intact(request.vnode) == Ok(true)
                    && self.damage.corrupt_key_count() == 0,
            })
        });
        let root = MaintenanceReply::Root(sum.0, seen, acceptor);
        Some(ReplicaReply::Maintenance(Box::new(root)))
    }

    /// Returns the hashes of a range's children, if they are in memory and the range has too many
    /// keys to list.
    fn cached_hashes(&self, id: VnodeId, range: Range) -> Option<Vec<(u8, u128)>> {
        let (keys, hashes) = self.vnodes.hashes(id)?.tree.cached_range_hashes(range)?;
        (keys > RANGE_KEYS_MAX as u64).then(|| to_wire(hashes))
    }

    /// Returns a vnode's root hash. If the tree is not loaded yet, reads the next `units` leaves,
    /// and returns `None` if more remain.
    pub(crate) fn load_root(
        &mut self,
        id: VnodeId,
        units: usize,
    ) -> Result<Option<HashSum>, StorageError> {
        if self.vnodes.hashes(id).is_none() {
            self.load_hashes(id, units)?;
        }
        Ok(self.vnodes.hashes(id).map(|hashes| hashes.tree.root()))
    }

    /// Adds the next `units` leaves to the tree that is being loaded, and repairs a corrupt leaf.
    /// Returns whether more remain.
    pub(crate) fn load_hashes(&mut self, id: VnodeId, units: usize) -> Result<bool, StorageError> {
        match self.vnodes.load_hashes(self.disk.storage(), id, units) {
            Err(error) if self.repair_leaf(id, &error) => Ok(true),
            result => result,
        }
    }

    /// See [`store_hashes`](crate::replica::vnodes::Vnodes::store_hashes).
    pub(crate) fn store_hashes(&mut self, vnodes: &[VnodeId]) {
        self.vnodes
            .store_hashes(&mut self.disk, &mut self.rng, vnodes)
    }

    /// See [`load_stored_hashes`](crate::replica::vnodes::Vnodes::load_stored_hashes).
    pub(crate) fn load_stored_hashes(&mut self, vnodes: &[VnodeId]) {
        self.vnodes.load_stored_hashes(&mut self.disk, vnodes)
    }
}

fn to_wire(hashes: Vec<(u8, HashSum)>) -> Vec<(u8, u128)> {
    hashes
        .into_iter()
        .map(|(part, sum)| (part, sum.0))
        .collect()
}

/// A job that summarizes Merkle tree ranges for another replica.
#[derive(Debug)]
pub(crate) struct RangeHashJob {
    vnode: VnodeId,
    /// The ranges that are still to be read, in reverse order: the next one is last.
    rest: Vec<Range>,
    /// The resume position in the current range. `found` holds its partial result.
    from: Option<Vec<u8>>,
    found: RangeAccumulator,
    done: Vec<RangeSummary>,
}

#[derive(Debug)]
enum RangeAccumulator {
    Keys(Vec<KeyDigest>),
    Hashes(RangeHasher),
}

impl RangeHashJob {
    pub(crate) fn vnode(&self) -> VnodeId {
        self.vnode
    }

    /// # Errors
    /// Rejects a malformed request.
    pub(crate) fn new(request: &TreeRangesRequest) -> Result<Self, Rejection> {
        let ranges: Option<Vec<Range>> = request
            .ranges
            .iter()
            .map(|(first, depth)| Range::new(*first, *depth))
            .rev()
            .collect();
        match ranges.filter(|r| r.len() <= RANGES_MAX) {
            Some(rest) => Ok(RangeHashJob {
                vnode: request.vnode,
                rest,
                from: None,
                found: RangeAccumulator::Keys(Vec::new()),
                done: Vec::new(),
            }),
            None => Err(Rejection::Malformed(
                "invalid range or too many ranges".to_owned(),
            )),
        }
    }

    /// Groups the remaining ranges, next group first. Adjacent ranges share one scan, because a
    /// seek often costs more than reading a range's leaves. A cached range forms its own group.
    fn groups<W>(&self, replica: &Replica<W>) -> impl Iterator<Item = &[Range]> {
        let needs_scan = |range: &Range| replica.cached_hashes(self.vnode, *range).is_none();
        self.rest
            .chunk_by(move |higher, lower| {
                let is_adjacent = lower.last().checked_add(1) == Some(higher.first());
                is_adjacent && needs_scan(higher) && needs_scan(lower)
            })
            .rev()
    }

    /// Returns the bounds of the leaves in a group, whose ranges are in descending order.
    fn group_bounds(&self, group: &[Range]) -> Bounds {
        Bounds {
            from: leaves::range_bounds(self.vnode, group[group.len() - 1]).from,
            to: leaves::range_bounds(self.vnode, group[0]).to,
        }
    }

    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_targets<W>(
        &self,
        replica: &Replica<W>,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let mut from = self.from.as_deref();
        self.groups(replica)
            .take(units.div_ceil(SEEK_UNITS))
            .filter_map(|group| {
                let bounds = self.group_bounds(group).resumed_at(from.take());
                let needs_scan = replica.cached_hashes(self.vnode, group[0]).is_none();
                needs_scan.then(|| leaves::prefetch_targets(bounds, units))
            })
            .collect()
    }

    /// Reads about `units` more leaves. Returns the reply when the job is done.
    pub(crate) fn run_next_slice<W>(
        &mut self,
        replica: &mut Replica<W>,
        units: usize,
    ) -> Option<ReplicaReply> {
        let mut units = units.max(SEEK_UNITS + 1);
        while units > SEEK_UNITS {
            let Some(group) = self.groups(replica).next() else {
                let parts = MaintenanceReply::Parts(std::mem::take(&mut self.done));
                return Some(ReplicaReply::Maintenance(Box::new(parts)));
            };
            units -= SEEK_UNITS;
            if let Some(hashes) = replica.cached_hashes(self.vnode, group[0]) {
                self.from = None;
                self.found = RangeAccumulator::Keys(Vec::new());
                self.done.push(RangeSummary::Hashes(hashes));
                self.rest.pop();
                continue;
            }
            let ranges_after_group = self.rest.len() - group.len();
            let bounds = self.group_bounds(group).resumed_at(self.from.as_deref());
            self.from = None;
            let visited = leaves::visit(replica.storage(), &bounds, |row, digest| {
                let leaf = Leaf::parse(row);
                // Advance before pausing, so that the resume position is in the current range.
                if let Some(leaf) = leaf {
                    self.advance_to(leaf.position);
                }
                if units == 0 {
                    self.from = Some(row.to_vec());
                    return ControlFlow::Break(());
                }
                units -= 1;
                if let (Some(leaf), Some(range)) = (leaf, self.rest.last()) {
                    self.found.add_leaf(*range, leaf, digest);
                }
                ControlFlow::Continue(())
            });
            if let Err(error) = visited {
                if !replica.repair_leaf(self.vnode, &error) {
                    return Some(rejected(unreadable(&error)));
                }
                // The partial result is missing leaves, so restart the range.
                self.found = RangeAccumulator::Keys(Vec::new());
                continue;
            }
            if self.from.is_some() {
                return None;
            }
            while self.rest.len() > ranges_after_group {
                self.finish_range();
            }
        }
        None
    }

    /// Finishes the scanned ranges that end before `position`.
    fn advance_to(&mut self, position: u64) {
        while self
            .rest
            .last()
            .is_some_and(|range| range.last() < position)
        {
            self.finish_range();
        }
    }

    /// Summarizes the leaves of the current range, and continues with the next range.
    fn finish_range(&mut self) {
        let found = std::mem::replace(&mut self.found, RangeAccumulator::Keys(Vec::new()));
        self.done.push(match found {
            RangeAccumulator::Keys(keys) => RangeSummary::Keys(keys),
            RangeAccumulator::Hashes(hasher) => RangeSummary::Hashes(to_wire(hasher.finish())),
        });
        self.rest.pop();
    }
}

impl RangeAccumulator {
    fn add_leaf(&mut self, range: Range, entry: Leaf<'_>, digest: &[u8]) {
        let Ok(digest) = digest.try_into() else {
            return;
        };
        let KeyRef { bucket, key, .. } = entry.at;
        match self {
            RangeAccumulator::Hashes(hasher) => {
                hasher.add(entry.position, leaf(entry.position, &digest))
            }
            RangeAccumulator::Keys(keys) => {
                keys.push(KeyDigest {
                    bucket,
                    key: Bytes::copy_from_slice(key),
                    digest,
                });
                if keys.len() > RANGE_KEYS_MAX && range.first() < range.last() {
                    *self = RangeAccumulator::Hashes(hash_keys(range, keys));
                }
            }
        }
    }
}

/// Hashes a range's children from all of its keys, which must be sorted by position.
fn hash_keys(range: Range, keys: &[KeyDigest]) -> RangeHasher {
    let mut hasher = RangeHasher::new(range);
    for key in keys {
        let key_position = position(&key.bucket.0, &key.key);
        hasher.add(key_position, leaf(key_position, &key.digest));
    }
    hasher
}

/// The differences between two replicas.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    /// Ranges to compare in more detail.
    pub(crate) ranges: Vec<Range>,
    /// Keys whose leaves differ.
    pub(crate) keys: Vec<(BucketId, Bytes)>,
}

impl TreeDiff {
    /// Adds the differences in one range.
    pub(crate) fn add_differences(
        &mut self,
        range: Range,
        local: &RangeSummary,
        remote: &RangeSummary,
    ) {
        if let (RangeSummary::Keys(local), RangeSummary::Keys(remote)) = (local, remote) {
            let local = sorted_keys(local);
            let remote = sorted_keys(remote);
            let mut keys = keys_missing_from(&remote, &local);
            keys.extend(keys_missing_from(&local, &remote));
            keys.sort();
            keys.dedup();
            self.keys.extend(keys);
            return;
        }
        if range.first() == range.last() {
            // For a single position, a correct replica always sends keys, so ignore the hashes.
            return;
        }
        let local = child_hashes(range, local);
        let remote = child_hashes(range, remote);
        self.ranges.extend(range.differing(&local, &remote));
    }
}

/// Returns the keys of the `candidates` that are not in the sorted slice `known`.
fn keys_missing_from(known: &[&KeyDigest], candidates: &[&KeyDigest]) -> Vec<(BucketId, Bytes)> {
    candidates
        .iter()
        .filter(|candidate| known.binary_search(candidate).is_err())
        .map(|missing| (missing.bucket, missing.key.clone()))
        .collect()
}

fn sorted_keys(keys: &[KeyDigest]) -> Vec<&KeyDigest> {
    let mut keys: Vec<&KeyDigest> = keys.iter().collect();
    keys.sort();
    keys
}

fn child_hashes(range: Range, summary: &RangeSummary) -> Vec<(u8, HashSum)> {
    match summary {
        RangeSummary::Hashes(hashes) => hashes
            .iter()
            .map(|(part, sum)| (*part, HashSum(*sum)))
            .collect(),
        RangeSummary::Keys(keys) => {
            let mut keys = keys.clone();
            keys.retain(|k| range.contains(position(&k.bucket.0, &k.key)));
            keys.sort_by_key(|k| position(&k.bucket.0, &k.key));
            hash_keys(range, &keys).finish()
        }
    }
}

//! The leaves of this replica's Merkle trees. Every commit updates them, and they are read in
//! slices.
//!
//! Each record with a live value has a leaf. It is stored as a small entry, sorted by the hash of
//! the key. The entry contains the digest of the record's live write ids (dots) and their expiry
//! times, and is written in one batch with the record. The digest also covers which values lack
//! their data. The sums above the leaves are kept in memory (`hashes`). Tombstones are not part of
//! the tree (rule R14).

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_merkle::{HashSum, Range, RangeHasher, leaf, position};
use quorate_protocol::{
    AcceptorReport, BucketId, KeyDigest, MaintenanceReply, RANGE_KEYS_MAX, RANGES_MAX,
    RangeSummary, Rejection, ReplicaReply, RootRequest, TreeRangesRequest, VnodeId,
};
use quorate_storage::{Batch, PrefetchTarget, StorageError};

use crate::replica::Replica;
use crate::replica::merkle::hashes::TreeHashes;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, unreadable};
use crate::replica::units::{SEEK_UNITS, rejected};

impl<W> Replica<W> {
    /// The entry of a key in the tree, if there is one. A corrupt entry counts as missing. Then the
    /// sums in memory are computed again, because they may be wrong.
    pub(in crate::replica) fn leaf_of(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Option<Digest>, Rejection> {
        match leaves::get(self.storage(), Leaf::of(KeyRef::new(id, bucket, key))) {
            Err(StorageError::Corrupt { .. }) => {
                self.vnode_state(id).hashes.reload(id);
                Ok(None)
            }
            stored => stored.map_err(|e| unreadable(&e)),
        }
    }

    /// Handles an error from reading the entries of a vnode. If an entry is corrupt, this writes it
    /// again from its record. Returns whether it did. Then the caller may continue to read. If the
    /// record is missing or corrupt too, this marks the key as corrupt, and the other replicas
    /// repair both.
    pub(crate) fn repair_leaf(&mut self, id: VnodeId, error: &StorageError) -> bool {
        let StorageError::Corrupt { key: row, .. } = error else {
            return false;
        };
        let Some(KeyRef { bucket, key, .. }) = Leaf::parse(row).map(|found| found.at) else {
            return false;
        };
        // Storage may name the last readable entry instead of the corrupt one.
        let is_entry_corrupt = leaves::is_corrupt(self.storage(), row);
        if !is_entry_corrupt || self.is_corrupt(id, bucket, key) != Ok(false) {
            return false;
        }
        let Ok(record) = self.load_record(id, bucket, key) else {
            return false;
        };
        if RecordIndexInfo::of(&record).digest().is_none() {
            // The key had an entry, so its record must have had live values.
            let key = Bytes::copy_from_slice(key);
            self.mark_corrupt(id, bucket, &key, CorruptionKind::LostRecord);
            return false;
        }
        let is_repaired = matches!(self.correct_leaf(id, bucket, key, &record), Ok(true));
        if is_repaired {
            self.corruption_found.push_back(Corruption {
                at: (id, bucket, Bytes::copy_from_slice(key)),
                kind: CorruptionKind::RewrittenLeaf,
            });
        }
        is_repaired
    }

    /// Replaces the entry of a key.
    pub(in crate::replica) fn put_leaf(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        before: Option<Digest>,
        after: Option<Digest>,
        batch: &mut Batch,
    ) {
        let changed = Leaf::of(KeyRef::new(id, bucket, key));
        self.follow_leaf(changed, before, after);
        leaves::put(changed, after, batch);
    }

    /// Returns the root sum of a vnode once its tree is loaded. If the sender asked for the dots
    /// that the vnode has seen, the reply contains them as of the same moment.
    pub(crate) fn root(&mut self, request: &RootRequest, units: usize) -> Option<ReplicaReply> {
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
                .acceptor_row(request.vnode)
                .cloned()
                .unwrap_or_default();
            row.accepted = row.accepted.unless_known(known);
            Box::new(AcceptorReport {
                row,
                is_intact: self.is_intact(request.vnode) == Ok(true)
                    && self.corrupt_key_count() == 0,
            })
        });
        let root = MaintenanceReply::Root(sum.0, seen, acceptor);
        Some(ReplicaReply::Maintenance(Box::new(root)))
    }

    /// The sums of a range's parts, if they are in memory and it has too many keys to list.
    fn cached_hashes(&self, id: VnodeId, range: Range) -> Option<Vec<(u8, u128)>> {
        let (keys, hashes) = self.hashes(id)?.tree.hashes_in(range)?;
        (keys > RANGE_KEYS_MAX as u64).then(|| to_wire(hashes))
    }

    /// An estimate of the leaves that a replica of this vnode reads for the parts of a range.
    pub(crate) fn leaves_to_read(&self, id: VnodeId, range: Range) -> u64 {
        match self.hashes(id) {
            Some(TreeHashes { tree, .. }) if tree.hashes_in(range).is_none() => {
                let bits = 8 * u32::from(range.depth());
                tree.count().checked_shr(bits).unwrap_or(0)
            }
            _ => 0,
        }
    }
}

fn to_wire(hashes: Vec<(u8, HashSum)>) -> Vec<(u8, u128)> {
    hashes
        .into_iter()
        .map(|(part, sum)| (part, sum.0))
        .collect()
}

/// A job that reads the contents of ranges for another replica.
#[derive(Debug)]
pub(crate) struct RangeHashJob {
    vnode: VnodeId,
    /// The ranges that are still to be read, in reverse order: the next one is last.
    rest: Vec<Range>,
    /// Where to continue in that range. `found` has what was read of it so far.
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
    /// A rejection, if no correct replica would send this request.
    pub(crate) fn new(request: &TreeRangesRequest) -> Result<Self, Rejection> {
        let ranges = request.ranges.iter();
        let ranges: Option<Vec<Range>> = ranges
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

    /// The rows that the next slice reads.
    pub(crate) fn prefetch_targets<W>(
        &self,
        replica: &Replica<W>,
        units: usize,
    ) -> Vec<PrefetchTarget> {
        let mut from = self.from.as_deref();
        let ranges = self.rest.iter().rev().take(units.div_ceil(SEEK_UNITS));
        let wanted = ranges.filter_map(|range| {
            let bounds = leaves::in_range(self.vnode, *range).resumed_at(from.take());
            let is_read = replica.cached_hashes(self.vnode, *range).is_none();
            is_read.then(|| leaves::prefetch_targets(bounds, units))
        });
        wanted.collect()
    }

    /// Continues for about `units` entries. Returns the reply when the job is done.
    pub(crate) fn slice<W>(
        &mut self,
        replica: &mut Replica<W>,
        units: usize,
    ) -> Option<ReplicaReply> {
        let mut units = units.max(SEEK_UNITS + 1);
        while units > SEEK_UNITS {
            let Some(range) = self.rest.last().copied() else {
                let parts = MaintenanceReply::Parts(std::mem::take(&mut self.done));
                return Some(ReplicaReply::Maintenance(Box::new(parts)));
            };
            units -= SEEK_UNITS;
            if let Some(hashes) = replica.cached_hashes(self.vnode, range) {
                (self.from, self.found) = (None, RangeAccumulator::Keys(Vec::new()));
                self.finish(RangeSummary::Hashes(hashes));
                continue;
            }
            let from = self.from.take();
            let bounds = leaves::in_range(self.vnode, range).resumed_at(from.as_deref());
            let (found, mut rest) = (&mut self.found, None);
            let visited = leaves::visit(replica.storage(), &bounds, |row, digest| {
                if units == 0 {
                    rest = Some(row.to_vec());
                    return ControlFlow::Break(());
                }
                units -= 1;
                found.take(range, row, digest);
                ControlFlow::Continue(())
            });
            if let Err(error) = visited {
                if !replica.repair_leaf(self.vnode, &error) {
                    return Some(rejected(unreadable(&error)));
                }
                // The entries found in this range are incomplete. Start the range again.
                self.found = RangeAccumulator::Keys(Vec::new());
                continue;
            }
            if rest.is_some() {
                self.from = rest;
                return None;
            }
            let part = match std::mem::replace(&mut self.found, RangeAccumulator::Keys(Vec::new()))
            {
                RangeAccumulator::Keys(keys) => RangeSummary::Keys(keys),
                RangeAccumulator::Hashes(adder) => RangeSummary::Hashes(to_wire(adder.finish())),
            };
            self.finish(part);
        }
        None
    }

    fn finish(&mut self, part: RangeSummary) {
        self.done.push(part);
        self.rest.pop();
    }
}

impl RangeAccumulator {
    pub(crate) fn take(&mut self, range: Range, row: &[u8], digest: &[u8]) {
        let (Some(found), Ok(digest)) = (Leaf::parse(row), digest.try_into()) else {
            return;
        };
        let (at, KeyRef { bucket, key, .. }) = (found.position, found.at);
        match self {
            RangeAccumulator::Hashes(adder) => adder.add(at, leaf(at, &digest)),
            RangeAccumulator::Keys(keys) => {
                keys.push(KeyDigest {
                    bucket,
                    key: Bytes::copy_from_slice(key),
                    digest,
                });
                if keys.len() > RANGE_KEYS_MAX && range.first() < range.last() {
                    *self = RangeAccumulator::Hashes(hashes(range, keys));
                }
            }
        }
    }
}

/// The sums of a range's parts, computed from all its keys. The keys are in ascending order of
/// their positions.
fn hashes(range: Range, keys: &[KeyDigest]) -> RangeHasher {
    let mut adder = RangeHasher::new(range);
    for key in keys {
        let at = position(&key.bucket.0, &key.key);
        adder.add(at, leaf(at, &key.digest));
    }
    adder
}

/// The differences between two replicas.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    /// Ranges to compare in more detail.
    pub(crate) ranges: Vec<Range>,
    /// Keys whose entries differ.
    pub(crate) keys: Vec<(BucketId, Bytes)>,
}

impl TreeDiff {
    /// Adds the differences in one range.
    pub(crate) fn note(&mut self, range: Range, mine: &RangeSummary, theirs: &RangeSummary) {
        if let (RangeSummary::Keys(mine), RangeSummary::Keys(theirs)) = (mine, theirs) {
            let (mine, theirs) = (sorted(mine), sorted(theirs));
            let lacking = |of: &[&KeyDigest], among: &[&KeyDigest]| {
                let lacks = |k: &&&KeyDigest| among.binary_search(k).is_err();
                let keys = of.iter().filter(lacks);
                keys.map(|k| (k.bucket, k.key.clone())).collect::<Vec<_>>()
            };
            let mut keys = lacking(&mine, &theirs);
            keys.extend(lacking(&theirs, &mine));
            keys.sort();
            keys.dedup();
            self.keys.extend(keys);
            return;
        }
        if range.first() == range.last() {
            // Ignore it. For a single position, a correct replica always sends the keys and never
            // the sums.
            return;
        }
        let (mine, theirs) = (hashes_of(range, mine), hashes_of(range, theirs));
        self.ranges.extend(range.differing(&mine, &theirs));
    }
}

fn sorted(keys: &[KeyDigest]) -> Vec<&KeyDigest> {
    let mut keys: Vec<&KeyDigest> = keys.iter().collect();
    keys.sort();
    keys
}

fn hashes_of(range: Range, part: &RangeSummary) -> Vec<(u8, HashSum)> {
    match part {
        RangeSummary::Hashes(hashes) => hashes
            .iter()
            .map(|(part, sum)| (*part, HashSum(*sum)))
            .collect(),
        RangeSummary::Keys(keys) => {
            let mut keys = keys.clone();
            keys.retain(|k| range.contains(position(&k.bucket.0, &k.key)));
            keys.sort_by_key(|k| position(&k.bucket.0, &k.key));
            hashes(range, &keys).finish()
        }
    }
}

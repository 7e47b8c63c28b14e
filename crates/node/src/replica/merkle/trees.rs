//! The leaves of this replica's Merkle trees. Every commit updates them, and they are read in
//! slices.
//!
//! Each record with a live value has a leaf. It is stored as a small entry, sorted by the hash of
//! the key. The entry contains the digest of the record's live write ids (dots) and their expiry
//! times, and is written in one batch with the record. The sums above the leaves are kept in memory
//! (`sums`). Tombstones are not part of the tree (rule R14).

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Digest, Record, Sibling};
use quorate_merkle::{Adder, Range, Sum, leaf, position};
use quorate_protocol::{
    BucketId, KeyDigest, MaintenanceReply, PartsRequest, RANGE_KEYS_MAX, RANGES_MAX, RangeSummary,
    Refusal, ReplicaReply, RootRequest, VnodeId,
};
use quorate_storage::{Batch, Family, StorageError, Wanted};

use crate::keys;
use crate::replica::deletion::expiry::expiries;
use crate::replica::merkle::sums::{LeafChange, Sums};
use crate::replica::rows::prefetch;
use crate::replica::units::{SEEK_UNITS, refused};
use crate::replica::{Replica, unreadable};

/// The properties of a record that determine its entries in the other families.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shape {
    /// The digest of the record's live dots. `None` if it has no live dots.
    digest: Option<Digest>,
    has_tombstones: bool,
    /// The expiry times of its values, in ascending order.
    expiries: Vec<u64>,
    /// Whether it has a value that never expires.
    is_undated: bool,
}

impl Shape {
    pub(crate) fn of(record: &Record) -> Shape {
        let expiries = expiries(record);
        let mut live = record.live().iter();
        let is_value = |s: &Sibling| !quorate_crdt::is_removal(&s.payload);
        Shape {
            digest: (!record.live().is_empty()).then(|| quorate_crdt::compared_digest(record)),
            has_tombstones: !record.tombstones().is_empty(),
            is_undated: expiries.is_empty() && live.any(is_value),
            expiries,
        }
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        self.digest
    }
}

impl<W> Replica<W> {
    /// Adds a record to a batch, or deletes it if it is empty. Also updates the record's entries in
    /// the other column families. `before` describes the previous record.
    /// `bucket_purge` deletes the same entries.
    pub(crate) fn put_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        before: &Shape,
        record: &Record,
        batch: &mut Batch,
    ) {
        let at = keys::record(id, bucket, key);
        let after = Shape::of(record);
        let is_in = |all: &[u64], expiry: &u64| all.binary_search(expiry).is_ok();
        let gone = before.expiries.iter();
        for gone in gone.filter(|d| !is_in(&after.expiries, d)) {
            batch.delete(Family::Expiries, keys::expiry(*gone, &at));
        }
        let new = after.expiries.iter().copied();
        let new: Vec<u64> = new.filter(|d| !is_in(&before.expiries, d)).collect();
        self.put_expiries(id, bucket, key, &new, batch);
        let more = i64::from(after.is_undated) - i64::from(before.is_undated);
        if more != 0 {
            *self.undated.entry(bucket).or_default() += more;
        }
        if after.digest.is_some() {
            self.empty_ranges.remove(&at);
        }
        if record.is_empty() {
            batch.delete(Family::Records, at);
            batch.delete(Family::Meta, keys::purge_marker(id.partition, bucket, key));
        } else {
            batch.put(Family::Records, at, record.encode());
        }
        // A tombstone changes what reads return, even if its value has never been here.
        if before.digest != after.digest || (after.has_tombstones && !before.has_tombstones) {
            self.notifications.note(bucket, key);
        }
        if before.digest != after.digest {
            self.put_leaf(id, bucket, key, before.digest, after.digest, batch);
            self.note_for_scrub((id, bucket, key), before.digest, after.digest);
            if let Some(dots) = self.dots_mut(id) {
                dots.note_change();
            }
        }
        if after.has_tombstones {
            self.vnodes_with_tombstones.insert(id);
        }
        if before.has_tombstones != after.has_tombstones {
            let row = keys::tombstones(id, bucket, key);
            // The garbage collection may also need the row for a value that has expired.
            if after.has_tombstones || !after.expiries.is_empty() {
                self.vnodes_with_tombstones.insert(id);
                batch.put(Family::Tombstones, row, Bytes::new());
            } else {
                batch.delete(Family::Tombstones, row);
            }
        } else if after.has_tombstones && before.digest != after.digest {
            self.put_busy_mark(keys::tombstones(id, bucket, key), record, batch);
        }
    }

    /// Adds expiry times of a record to the index.
    pub(crate) fn put_expiries(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        expiries: &[u64],
        batch: &mut Batch,
    ) {
        for expiry in expiries {
            let row = keys::expiry(*expiry, &keys::record(id, bucket, key));
            batch.put(Family::Expiries, row, id.set.0.to_be_bytes().to_vec());
        }
        self.sweep.noticed(expiries);
    }

    /// Like [`Replica::put_record`], for a record whose entries in the Merkle tree and the
    /// tombstone index may be lost or wrong. This writes both again. `known` is the readable part
    /// of the previous record. The sweep deletes the index rows of unreadable values when the
    /// expiry times have passed.
    ///
    /// # Errors
    /// A refusal, if the entry in the tree cannot be read at the moment. Then nothing has changed.
    pub(crate) fn rewrite_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        known: &Record,
        record: &Record,
        batch: &mut Batch,
    ) -> Result<(), Refusal> {
        let stored = self.leaf_of(id, bucket, key)?;
        let after = Shape::of(record);
        let before = Shape {
            digest: after.digest,
            has_tombstones: !after.has_tombstones,
            expiries: expiries(known),
            is_undated: after.is_undated,
        };
        self.put_record(id, bucket, key, &before, record, batch);
        self.put_leaf(id, bucket, key, stored, after.digest, batch);
        Ok(())
    }

    /// The entry of a key in the tree, if there is one. A corrupt entry counts as missing. Then the
    /// sums in memory are computed again, because they may be wrong.
    pub(crate) fn leaf_of(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<Option<Digest>, Refusal> {
        let row = keys::leaf(id, position(&bucket.0, key), bucket, key);
        let stored = match self.storage.get(Family::Trees, &row) {
            Err(StorageError::Corrupt { .. }) => {
                self.vnode_state(id).sums.reload(id);
                None
            }
            stored => stored.map_err(|e| unreadable(&e))?,
        };
        Ok(stored.and_then(|digest| Some(Digest(digest[..].try_into().ok()?))))
    }

    /// Handles an error from reading the entries of a vnode. If an entry is corrupt, this writes it
    /// again from its record. Returns whether it did. Then the caller may continue to read. If the
    /// record is missing or corrupt too, this marks the key as corrupt, and the other replicas
    /// repair both.
    pub(crate) fn repair_leaf(&mut self, id: VnodeId, error: &StorageError) -> bool {
        let StorageError::Corrupt { key: row, .. } = error else {
            return false;
        };
        let Some((_, bucket, key)) = keys::of_leaf(row) else {
            return false;
        };
        // Storage may name the last readable entry instead of the corrupt one.
        let is_entry_corrupt = matches!(
            self.storage.get(Family::Trees, row),
            Err(StorageError::Corrupt { .. })
        );
        if !is_entry_corrupt || self.is_corrupt(id, bucket, key) != Ok(false) {
            return false;
        }
        let Ok(record) = self.load_record(id, bucket, key) else {
            return false;
        };
        if Shape::of(&record).digest().is_none() {
            // The key had an entry, so its record must have had live values.
            self.mark_corrupt(id, bucket, &Bytes::copy_from_slice(key));
            return false;
        }
        let is_repaired = matches!(self.correct_leaf(id, bucket, key, &record), Ok(true));
        self.corruption_found += usize::from(is_repaired);
        self.leaves_repaired += usize::from(is_repaired);
        is_repaired
    }

    /// Replaces the entry of a key.
    pub(crate) fn put_leaf(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        before: Option<Digest>,
        after: Option<Digest>,
        batch: &mut Batch,
    ) {
        let change = LeafChange::new(bucket, key, before, after);
        let row = keys::leaf(id, change.position, bucket, key);
        self.vnode_state(id).sums.follow(&row, &change);
        match after {
            Some(Digest(digest)) => batch.put(Family::Trees, row, digest.to_vec()),
            None => batch.delete(Family::Trees, row),
        }
    }

    /// Tells a scrub of the vnode that the live values of a record have changed.
    pub(crate) fn note_for_scrub(
        &mut self,
        (id, bucket, key): (VnodeId, BucketId, &[u8]),
        before: Option<Digest>,
        after: Option<Digest>,
    ) {
        if let Some(sums) = &mut self.vnode_state(id).record_sums {
            let change = LeafChange::new(bucket, key, before, after);
            sums.follow(&keys::record(id, bucket, key), &change);
        }
    }

    /// Returns the root sum of a vnode once its tree is loaded. If the sender asked for the dots
    /// that the vnode has seen, the reply contains them as of the same moment.
    pub(crate) fn root(&mut self, asked: &RootRequest, units: usize) -> Option<ReplicaReply> {
        let sum = match self.load_root(asked.vnode, units) {
            Ok(None) => return None,
            Ok(Some(sum)) => sum,
            Err(error) => return Some(refused(unreadable(&error))),
        };
        let seen = match self.vnode(asked.vnode) {
            Ok(dots) => asked.seen.then(|| dots.copy_of_seen().encode()),
            Err(refusal) => return Some(refused(refusal)),
        };
        let root = MaintenanceReply::Root(sum.0, seen);
        Some(ReplicaReply::Maintenance(Box::new(root)))
    }

    /// The sums of a range's parts, if they are in memory and it has too many keys to list.
    fn sums_in_memory(&self, id: VnodeId, range: Range) -> Option<Vec<(u8, u128)>> {
        let (keys, sums) = self.sums(id)?.tree.sums_in(range)?;
        (keys > RANGE_KEYS_MAX as u64).then(|| to_wire(sums))
    }

    /// An estimate of the leaves that a replica of this vnode reads for the parts of a range.
    pub(crate) fn leaves_to_read(&self, id: VnodeId, range: Range) -> u64 {
        match self.sums(id) {
            Some(Sums { tree, .. }) if tree.sums_in(range).is_none() => {
                let bits = 8 * u32::from(range.depth());
                tree.count().checked_shr(bits).unwrap_or(0)
            }
            _ => 0,
        }
    }
}

fn to_wire(sums: Vec<(u8, Sum)>) -> Vec<(u8, u128)> {
    sums.into_iter().map(|(part, sum)| (part, sum.0)).collect()
}

/// A job that reads the contents of ranges for another replica.
#[derive(Debug)]
pub(crate) struct PartsJob {
    vnode: VnodeId,
    /// The ranges that are still to be read, in reverse order: the next one is last.
    rest: Vec<Range>,
    /// Where to continue in that range. `found` has what was read of it so far.
    from: Option<Vec<u8>>,
    found: Found,
    done: Vec<RangeSummary>,
}

#[derive(Debug)]
enum Found {
    Keys(Vec<KeyDigest>),
    Sums(Adder),
}

impl PartsJob {
    pub(crate) fn vnode(&self) -> VnodeId {
        self.vnode
    }

    /// # Errors
    /// A refusal, if no correct replica would send this request.
    pub(crate) fn new(asked: &PartsRequest) -> Result<Self, Refusal> {
        let ranges = asked.ranges.iter();
        let ranges: Option<Vec<Range>> = ranges
            .map(|(first, depth)| Range::new(*first, *depth))
            .rev()
            .collect();
        match ranges.filter(|r| r.len() <= RANGES_MAX) {
            Some(rest) => Ok(PartsJob {
                vnode: asked.vnode,
                rest,
                from: None,
                found: Found::Keys(Vec::new()),
                done: Vec::new(),
            }),
            None => Err(Refusal::Malformed(
                "the request names an invalid range, or too many ranges".to_owned(),
            )),
        }
    }

    /// What the next slice reads.
    pub(crate) fn wanted<W>(&self, replica: &Replica<W>, units: usize) -> Vec<Wanted> {
        let mut from = self.from.clone();
        let ranges = self.rest.iter().rev().take(units.div_ceil(SEEK_UNITS));
        let wanted = ranges.filter_map(|range| {
            let (first, to) = keys::leaves_in(self.vnode, *range);
            let bounds = (from.take().unwrap_or(first), to);
            let is_read = replica.sums_in_memory(self.vnode, *range).is_none();
            is_read.then(|| prefetch::first_rows(Family::Trees, bounds, units))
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
            if let Some(sums) = replica.sums_in_memory(self.vnode, range) {
                (self.from, self.found) = (None, Found::Keys(Vec::new()));
                self.finish(RangeSummary::Sums(sums));
                continue;
            }
            let (first, to) = keys::leaves_in(self.vnode, range);
            let from = self.from.take().unwrap_or(first);
            let (found, mut rest) = (&mut self.found, None);
            let visited =
                replica
                    .storage
                    .visit(Family::Trees, &from, to.as_deref(), &mut |row, digest| {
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
                    return Some(refused(unreadable(&error)));
                }
                // The entries found in this range are incomplete. Start the range again.
                self.found = Found::Keys(Vec::new());
                continue;
            }
            if rest.is_some() {
                self.from = rest;
                return None;
            }
            let part = match std::mem::replace(&mut self.found, Found::Keys(Vec::new())) {
                Found::Keys(keys) => RangeSummary::Keys(keys),
                Found::Sums(adder) => RangeSummary::Sums(to_wire(adder.finish())),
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

impl Found {
    pub(crate) fn take(&mut self, range: Range, row: &[u8], digest: &[u8]) {
        let (Some((at, bucket, key)), Ok(digest)) = (keys::of_leaf(row), digest.try_into()) else {
            return;
        };
        match self {
            Found::Sums(adder) => adder.add(at, leaf(at, &digest)),
            Found::Keys(keys) => {
                keys.push(KeyDigest {
                    bucket,
                    key: Bytes::copy_from_slice(key),
                    digest,
                });
                if keys.len() > RANGE_KEYS_MAX && range.first() < range.last() {
                    *self = Found::Sums(sums(range, keys));
                }
            }
        }
    }
}

/// The sums of a range's parts, computed from all its keys. The keys are in ascending order of
/// their positions.
fn sums(range: Range, keys: &[KeyDigest]) -> Adder {
    let mut adder = Adder::new(range);
    for key in keys {
        let at = position(&key.bucket.0, &key.key);
        adder.add(at, leaf(at, &key.digest));
    }
    adder
}

/// The differences between two replicas.
#[derive(Debug, Default)]
pub(crate) struct Differing {
    /// Ranges to compare in more detail.
    pub(crate) ranges: Vec<Range>,
    /// Keys whose entries differ.
    pub(crate) keys: Vec<(BucketId, Bytes)>,
}

impl Differing {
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
        let (mine, theirs) = (sums_of(range, mine), sums_of(range, theirs));
        self.ranges.extend(range.differing(&mine, &theirs));
    }
}

fn sorted(keys: &[KeyDigest]) -> Vec<&KeyDigest> {
    let mut keys: Vec<&KeyDigest> = keys.iter().collect();
    keys.sort();
    keys
}

fn sums_of(range: Range, part: &RangeSummary) -> Vec<(u8, Sum)> {
    match part {
        RangeSummary::Sums(sums) => sums.iter().map(|(part, sum)| (*part, Sum(*sum))).collect(),
        RangeSummary::Keys(keys) => {
            let mut keys = keys.clone();
            keys.retain(|k| range.contains(position(&k.bucket.0, &k.key)));
            keys.sort_by_key(|k| position(&k.bucket.0, &k.key));
            sums(range, &keys).finish()
        }
    }
}

//! The scrub: compares Merkle trees with their records. It finds records that were lost silently
//! (rule R18). One vnode is scrubbed at a time, at the rate of `background_bytes_per_second`.
//!
//! The scrub reads the records in the order of the disk, and adds up the leaves that they should
//! have. Then it adds up the stored leaves. Both sums follow the writes that happen meanwhile. Only
//! where the sums differ does it look up the record of each leaf:
//!
//! - If the record is missing or unreadable, the key is marked as corrupt. The other replicas then
//!   provide the data for its repair.
//! - If the leaf does not match the record, or cannot be read, it is written again.
//!
//! Then it reads the records once more, and writes the leaves that are missing there. Without its
//! leaf, a value that only this replica has would never reach the others.

use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_merkle::Range;
use quorate_protocol::{KeyRecord, Rejection, VnodeId};
use quorate_storage::PrefetchTarget;
use rand::Rng as _;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::context::scheduler::Worker;
use crate::replica::CorruptionKind;
use crate::replica::OwnedKey;
use crate::replica::merkle::hashes::LeafChange;
use crate::replica::merkle::sizes::PartitionSize;
use crate::replica::rows::disk_order::RecordPage;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, prefetch};
use crate::replica::units::{SEEK_UNITS, cost_of, value_bytes};
use crate::time::Time;

/// Reading a record for the scrub costs this many times as much as listing it, because the record
/// is decoded and hashed.
const RECORD_FACTOR: usize = 2;
/// The bytes that reading a leaf counts for.
const LEAF_BYTES: usize = 64;
/// The bytes that looking up a record counts for: one block of the disk.
const LOOKUP_BYTES: usize = 4096;
/// The maximum number of Merkle leaves that one slice looks up. They are not prefetched.
const LEAF_LOOKUPS_MAX: usize = 4;
/// How long the scrub waits while it cannot work.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The state of the scrub.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// When the next vnode is due.
    vnode_at: Time,
    /// The vnode that was begun last.
    last: Option<VnodeId>,
    /// How many vnodes are still to be begun in this round through all vnodes.
    round_left: usize,
    in_progress: Option<ScrubPass>,
}

/// The scrub of one vnode.
#[derive(Debug)]
struct ScrubPass {
    vnode: VnodeId,
    step: ScrubPhase,
    /// When the next slice is due. `None` while it waits in the queue of jobs.
    slice_at: Option<Time>,
    /// The size of the records so far.
    size: PartitionSize,
    /// Whether some data was unreadable. Then the scrub checks every leaf.
    has_gap: bool,
    /// The ranges in which the sums differ.
    differing: Vec<Range>,
}

#[derive(Debug)]
enum ScrubPhase {
    /// Adds up the records. The vnode has the sums and the position.
    Records,
    /// Adds up the leaves.
    Leaves,
    /// Looks up the records of the leaves in these ranges, beginning with the last range. `from` is
    /// the row at which to continue in it.
    Lookups {
        ranges: Vec<Range>,
        from: Option<Vec<u8>>,
    },
    /// Looks up the leaves of the records in the differing ranges, from this storage key on.
    LostLeaves { from: Vec<u8> },
}

/// The result of a slice.
enum ScrubStepResult {
    /// It has read this many bytes.
    Read(usize),
    /// The scrub cannot work at the moment.
    Blocked,
    Finished,
}

impl Worker for Scrubber {
    fn due_at(&self, _: &NodeContext) -> Option<Time> {
        match &self.in_progress {
            Some(pass) => pass.slice_at,
            None => Some(self.vnode_at),
        }
    }

    /// Begins with the next vnode, or queues the next slice.
    fn step(&mut self, cx: &mut NodeContext) {
        if self.in_progress.is_none() {
            self.begin(cx);
        }
        if let Some(pass) = &mut self.in_progress {
            pass.slice_at = None;
            let _ = cx.add_job(None, Time(u64::MAX), Job::Scrub);
        }
    }
}

impl Scrubber {
    /// How many vnodes are not scrubbed yet in this round through all vnodes.
    pub(crate) fn vnodes_left(&self) -> usize {
        self.round_left + usize::from(self.in_progress.is_some())
    }

    fn begin(&mut self, cx: &mut NodeContext) {
        let own = cx.own_vnodes();
        let share = cx.config.limits.scrub_interval.as_micros() as u64 / own.len().max(1) as u64;
        let random = cx.rng.random_range(0..=share);
        let is_first = self.vnode_at == Time::default();
        self.vnode_at = cx.now.after(Duration::from_micros(share / 2 + random));
        if is_first {
            // The node has enough to do after its start. Later, begin at any vnode, so that all
            // vnodes are scrubbed even if the node restarts often.
            self.last = own.get(random as usize % own.len().max(1)).copied();
            return;
        }
        let after = own.iter().find(|vnode| Some(**vnode) > self.last);
        let Some(vnode) = after.or(own.first()).copied() else {
            return;
        };
        self.last = Some(vnode);
        self.round_left = self.round_left.checked_sub(1).unwrap_or(own.len() - 1);
        cx.replica.begin_scrub(vnode);
        self.in_progress = Some(ScrubPass {
            vnode,
            step: ScrubPhase::Records,
            slice_at: None,
            size: PartitionSize::default(),
            has_gap: false,
            differing: Vec::new(),
        });
    }

    /// The rows that the next slice reads, if anything.
    pub(crate) fn prefetch_targets(&self, cx: &NodeContext) -> Option<PrefetchTarget> {
        let ScrubPass { vnode, step, .. } = self
            .in_progress
            .as_ref()
            .filter(|_| !cx.jobs.is_purging())?;
        let (vnode, units) = (*vnode, cx.config.limits.slice_units);
        Some(match step {
            ScrubPhase::Records => prefetch::page(
                vnode,
                cx.replica.scrub_position(vnode)?,
                units / RECORD_FACTOR,
            ),
            ScrubPhase::Leaves => cx.replica.hash_prefetch_targets(vnode, units),
            ScrubPhase::Lookups { ranges, from } => {
                let bounds = leaves::in_range(vnode, *ranges.last()?);
                leaves::targets_with_records(bounds.resumed_at(from.as_deref()), units)
            }
            ScrubPhase::LostLeaves { from } => prefetch::page(vnode, from, units / RECORD_FACTOR),
        })
    }

    /// Does one slice. Calls `visit` for each record that it reads in the order of the disk.
    pub(crate) fn slice(
        &mut self,
        cx: &mut NodeContext,
        visit: impl FnMut(&mut NodeContext, &OwnedKey, &Record),
    ) {
        let Some(mut pass) = self.in_progress.take() else {
            return;
        };
        let vnode = pass.vnode;
        // The node may have given up the vnode since, and may even have got it back.
        if !cx.replica.is_scrubbing(vnode) {
            return;
        }
        // A corrupt dot clock must be rebuilt first.
        if !cx.is_replica(vnode) || cx.replica.load_vnode(vnode).is_err() {
            return cx.replica.cancel_scrub(vnode);
        }
        let sliced = match &pass.step {
            // The leaves of a dropped bucket stay until they are purged, and the sums would differ.
            _ if cx.jobs.is_purging() => ScrubStepResult::Blocked,
            ScrubPhase::Records => pass.add_records(cx, visit),
            ScrubPhase::Leaves => pass.add_leaves(cx),
            ScrubPhase::Lookups { .. } => pass.look_up(cx),
            ScrubPhase::LostLeaves { .. } => pass.restore_leaves(cx),
        };
        let next = match sliced {
            ScrubStepResult::Read(bytes) => cx.charge_bytes(WorkClass::Scrub, bytes as u64),
            ScrubStepResult::Blocked => cx.now.after(RETRY_AFTER),
            ScrubStepResult::Finished => {
                cx.replica.finish_scrub(vnode, &pass.size);
                return cx.emit(Event::VnodeScrubbed);
            }
        };
        pass.slice_at = Some(next);
        self.in_progress = Some(pass);
    }
}

impl ScrubPass {
    fn add_records(
        &mut self,
        cx: &mut NodeContext,
        mut visit: impl FnMut(&mut NodeContext, &OwnedKey, &Record),
    ) -> ScrubStepResult {
        let vnode = self.vnode;
        let from = cx.replica.scrub_position(vnode).unwrap_or_default();
        let Some(page) = next_page(cx, vnode, from) else {
            return ScrubStepResult::Blocked;
        };
        let mut leaves = Vec::with_capacity(page.records.len());
        for KeyRecord {
            bucket,
            key,
            record,
        } in page.records
        {
            let Ok(record) = &Record::decode(&record) else {
                cx.replica
                    .mark_corrupt(vnode, bucket, &key, CorruptionKind::UnreadableRecord);
                continue;
            };
            let info = RecordIndexInfo::of(record);
            cx.replica
                .large_counters_mut()
                .update(vnode, bucket, &key, info.totals_bytes());
            let digest = info.digest();
            if digest.is_some() {
                leaves.push(LeafChange::new(bucket, &key, None, digest));
                let bytes = (key.len() + value_bytes(record)) as u64;
                let named = cx.buckets.grouping(bucket).zip(str::from_utf8(&key).ok());
                let group = named.map(|(grouping, key)| grouping.group_of(key));
                let group = group.as_deref().map(String::from_utf8_lossy);
                self.size.add(bucket, group.as_deref(), bytes);
                visit(cx, &(vnode, bucket, key), record);
            }
        }
        self.has_gap |= page.has_gap;
        if page.next.is_none() {
            self.step = ScrubPhase::Leaves;
        }
        cx.replica.add_scrubbed(vnode, &leaves, page.next);
        ScrubStepResult::Read(page.bytes)
    }

    fn add_leaves(&mut self, cx: &mut NodeContext) -> ScrubStepResult {
        let units = cx.config.limits.slice_units;
        match cx.replica.load_hashes(self.vnode, units) {
            Ok(true) => return ScrubStepResult::Read(units * LEAF_BYTES),
            Ok(false) => {}
            Err(error) if error.is_transient() => return ScrubStepResult::Blocked,
            Err(_) => self.has_gap = true,
        }
        let ranges = match cx.replica.scrub_differences(self.vnode) {
            Some(ranges) if !self.has_gap => {
                self.differing.clone_from(&ranges);
                ranges
            }
            _ => vec![Range::ALL],
        };
        if ranges.is_empty() {
            return ScrubStepResult::Finished;
        }
        self.step = ScrubPhase::Lookups { ranges, from: None };
        ScrubStepResult::Read(0)
    }

    fn look_up(&mut self, cx: &mut NodeContext) -> ScrubStepResult {
        let vnode = self.vnode;
        let ScrubPhase::Lookups { ranges, from } = &mut self.step else {
            return ScrubStepResult::Finished;
        };
        let Some(range) = ranges.last().copied() else {
            return ScrubStepResult::Finished;
        };
        let bounds = leaves::in_range(vnode, range).resumed_at(from.as_deref());
        let mut units = cx.config.limits.slice_units.max(1);
        let page = cx.replica.leaf_page(&bounds, units.div_ceil(SEEK_UNITS));
        let mut bytes = 0;
        for row in &page.rows {
            let Ok(cost) = check_leaf(cx, vnode, row) else {
                return ScrubStepResult::Blocked;
            };
            *from = Some([row, &[0][..]].concat());
            bytes += LOOKUP_BYTES * cost;
            units = units.saturating_sub(SEEK_UNITS - 1 + cost);
            if units == 0 {
                return ScrubStepResult::Read(bytes);
            }
        }
        match page.error {
            Some(error) if error.is_transient() => return ScrubStepResult::Blocked,
            Some(error) if cx.replica.repair_leaf(vnode, &error) => {}
            _ => {
                ranges.pop();
                *from = None;
                if ranges.is_empty() && !self.differing.is_empty() {
                    self.step = ScrubPhase::LostLeaves { from: Vec::new() };
                }
            }
        }
        ScrubStepResult::Read(bytes)
    }

    fn restore_leaves(&mut self, cx: &mut NodeContext) -> ScrubStepResult {
        let vnode = self.vnode;
        let ScrubPhase::LostLeaves { from } = &mut self.step else {
            return ScrubStepResult::Finished;
        };
        let Some(page) = next_page(cx, vnode, from) else {
            return ScrubStepResult::Blocked;
        };
        let mut next = page.next;
        let is_suspect = |one: &&KeyRecord| {
            let position = Leaf::of(KeyRef::new(vnode, one.bucket, &one.key)).position;
            Record::has_values(&one.record)
                && self.differing.iter().any(|range| range.contains(position))
        };
        for (done, one) in page.records.iter().filter(is_suspect).enumerate() {
            if done == LEAF_LOOKUPS_MAX {
                next = Some(KeyRef::new(vnode, one.bucket, &one.key).row());
                break;
            }
            // A key that is marked as corrupt gets its leaf with its repair.
            if cx.replica.is_corrupt(vnode, one.bucket, &one.key) == Ok(false)
                && let Ok(record) = Record::decode(&one.record)
                && cx
                    .replica
                    .correct_leaf(vnode, one.bucket, &one.key, &record)
                    .is_err()
            {
                return ScrubStepResult::Blocked;
            }
        }
        match next {
            Some(next) => *from = next,
            None => return ScrubStepResult::Finished,
        }
        ScrubStepResult::Read(page.bytes)
    }
}

/// The records of one slice, from the storage key `from` on. `None` if the disk cannot be read now.
fn next_page(cx: &NodeContext, vnode: VnodeId, from: &[u8]) -> Option<RecordPage> {
    let units = cx.config.limits.slice_units / RECORD_FACTOR;
    let is_wanted = |bucket| cx.buckets.keyspace_of(bucket) == Some(vnode.keyspace);
    cx.replica
        .record_page(vnode.partition, from, units, is_wanted)
        .ok()
}

/// Compares the leaf in this row with its record. Returns the cost in units.
///
/// # Errors
/// A rejection, if the disk cannot be read at the moment.
fn check_leaf(cx: &mut NodeContext, vnode: VnodeId, row: &Bytes) -> Result<usize, Rejection> {
    let Some(KeyRef { bucket, key, .. }) = Leaf::parse(row).map(|leaf| leaf.at) else {
        return Ok(1);
    };
    if cx.replica.is_corrupt(vnode, bucket, key)? {
        return Ok(1);
    }
    match cx.replica.load_record(vnode, bucket, key) {
        // The leaf says that the record has live values, so they were lost. But in a dropped
        // bucket, a purge that has failed may have left the leaf. The next arm deletes it.
        Ok(record) if record.live().is_empty() && !cx.buckets.is_over(bucket, vnode.keyspace) => {
            let key = row.slice_ref(key);
            cx.replica
                .mark_corrupt(vnode, bucket, &key, CorruptionKind::LostRecord);
            Ok(1)
        }
        Ok(record) => {
            cx.replica.correct_leaf(vnode, bucket, key, &record)?;
            Ok(cost_of(&record))
        }
        // `load_record` has marked the key as corrupt.
        Err(Rejection::Corrupt(_)) => Ok(1),
        Err(rejection) => Err(rejection),
    }
}

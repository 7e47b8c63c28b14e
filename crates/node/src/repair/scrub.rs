//! The scrubber verifies Merkle trees against their records, to detect silently lost records (rule
//! R18). It scrubs one vnode at a time, at the rate of `background_bytes_per_second`.
//!
//! It reads the records in disk order and sums the leaves that they should have, and then sums the
//! stored leaves. Concurrent writes update both sums. It looks up each leaf's record only in the
//! ranges where the sums differ:
//!
//! - If the record is missing or unreadable, the key is marked as corrupt, and is then repaired
//!   from the other replicas.
//! - If the leaf is unreadable or does not match the record, it is rewritten.
//!
//! Finally it rereads the records, and writes any leaves that are missing in those ranges. Without
//! its leaf, a value that only this replica has would never reach the others.

use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_merkle::Range;
use quorate_protocol::{KeyRecord, Rejection, VnodeId};
use quorate_storage::PrefetchTarget;
use rand::RngExt as _;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::jobs::Job;
use crate::context::scheduler::Worker;
use crate::replica::rows::disk_order::RecordPage;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, prefetch};
use crate::replica::units::{SEEK_UNITS, decoded_cost, value_bytes};
use crate::replica::vnodes::hashes::LeafChange;
use crate::replica::vnodes::sizes::PartitionSize;
use crate::replica::{CorruptionKind, OwnedKey};
use crate::time::Time;

/// The cost of scrubbing a record relative to listing it. Scrubbing also decodes and hashes the
/// record.
const RECORD_FACTOR: usize = 2;
/// The rate limit cost of reading a leaf, in bytes.
const LEAF_BYTES: usize = 64;
/// The rate limit cost of a record lookup, in bytes: one disk block.
const LOOKUP_BYTES: usize = 4096;
/// The maximum number of Merkle leaves that one time slice looks up. They are not prefetched.
const LEAF_LOOKUPS_MAX: usize = 4;
/// The retry delay while the scrub is blocked.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The worker that scrubs this node's vnodes in turn.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// When the next vnode is due.
    vnode_at: Time,
    /// The vnode whose scrub started most recently.
    last: Option<VnodeId>,
    /// The number of vnodes that have yet to be started in the current cycle.
    round_left: usize,
    in_progress: Option<ScrubPass>,
}

/// The scrub of one vnode.
#[derive(Debug)]
struct ScrubPass {
    vnode: VnodeId,
    step: ScrubPhase,
    /// When the next time slice is due. `None` while it is in the job queue.
    slice_at: Option<Time>,
    /// The size of the records so far.
    size: PartitionSize,
    /// Whether some data was unreadable, in which case the scrub checks every leaf.
    has_gap: bool,
    /// The Merkle tree ranges in which the hashes of the records differ from those of the stored
    /// leaves.
    differing: Vec<Range>,
}

#[derive(Debug)]
enum ScrubPhase {
    /// Sums the leaves computed from the records. The vnode holds the sums and the scan position.
    Records,
    /// Sums the stored leaves.
    Leaves,
    /// Looks up the records of the leaves in `ranges`, last range first. `from` is the row at which
    /// to resume in that range.
    Lookups {
        ranges: Vec<Range>,
        from: Option<Vec<u8>>,
    },
    /// Looks up the leaves of the records in the differing ranges, from this storage key on.
    LostLeaves { from: Vec<u8> },
}

/// The result of a time slice.
enum ScrubStepResult {
    /// The time slice read this many bytes.
    Read(usize),
    /// The scrub is temporarily unable to proceed.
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

    /// Starts scrubbing the next vnode, or queues the next time slice.
    fn step(&mut self, cx: &mut NodeContext) {
        if self.in_progress.is_none() {
            self.begin_next_vnode(cx);
        }
        if let Some(pass) = &mut self.in_progress {
            pass.slice_at = None;
            let _ = cx.add_job(None, Time(u64::MAX), Job::Scrub);
        }
    }
}

impl Scrubber {
    /// Returns the number of vnodes left to scrub in the current cycle.
    pub(crate) fn vnodes_left(&self) -> usize {
        self.round_left + usize::from(self.in_progress.is_some())
    }

    fn begin_next_vnode(&mut self, cx: &mut NodeContext) {
        let vnodes = cx.own_vnodes();
        let period_us =
            cx.config.limits.scrub_interval.as_micros() as u64 / vnodes.len().max(1) as u64;
        let jitter_us = cx.rng.random_range(0..=period_us);
        let is_first = self.vnode_at == Time::default();
        self.vnode_at = cx
            .now
            .after(Duration::from_micros(period_us / 2 + jitter_us));
        if is_first {
            // Do not scrub in the first period, because the node is busy after startup. Then begin
            // at a random vnode, so that all vnodes are scrubbed even if the node restarts often.
            self.last = vnodes
                .get(jitter_us as usize % vnodes.len().max(1))
                .copied();
            return;
        }
        let after = vnodes.iter().find(|vnode| Some(**vnode) > self.last);
        let Some(vnode) = after.or(vnodes.first()).copied() else {
            return;
        };
        self.last = Some(vnode);
        self.round_left = self.round_left.checked_sub(1).unwrap_or(vnodes.len() - 1);
        cx.replica.vnodes.begin_scrub(vnode);
        self.in_progress = Some(ScrubPass {
            vnode,
            step: ScrubPhase::Records,
            slice_at: None,
            size: PartitionSize::default(),
            has_gap: false,
            differing: Vec::new(),
        });
    }

    /// Returns the rows that the next time slice will read, if any.
    pub(crate) fn prefetch_targets(&self, cx: &NodeContext) -> Option<PrefetchTarget> {
        if cx.jobs.is_purging() {
            return None;
        }
        let ScrubPass { vnode, step, .. } = self.in_progress.as_ref()?;
        let vnode = *vnode;
        let units = cx.config.limits.slice_units;
        Some(match step {
            ScrubPhase::Records => prefetch::page(
                vnode,
                cx.replica.vnodes.scrub_position(vnode)?,
                units / RECORD_FACTOR,
            ),
            ScrubPhase::Leaves => cx.replica.vnodes.hash_prefetch_targets(vnode, units),
            ScrubPhase::Lookups { ranges, from } => {
                let bounds = leaves::range_bounds(vnode, *ranges.last()?);
                leaves::targets_with_records(bounds.resumed_at(from.as_deref()), units)
            }
            ScrubPhase::LostLeaves { from } => prefetch::page(vnode, from, units / RECORD_FACTOR),
        })
    }

    /// Runs one time slice of the scrub. Calls `visit` for each record that it reads, in disk
    /// order.
    pub(crate) fn run_next_slice(
        &mut self,
        cx: &mut NodeContext,
        visit: impl FnMut(&mut NodeContext, &OwnedKey, &Record),
    ) {
        let Some(mut pass) = self.in_progress.take() else {
            return;
        };
        let vnode = pass.vnode;
        // Check that the scrub is still running. The vnode may have left this node since the last
        // slice, even if it has returned.
        if !cx.replica.vnodes.is_scrubbing(vnode) {
            return;
        }
        // A corrupt dot clock must be rebuilt first.
        if !cx.is_replica(vnode) || cx.replica.load_vnode(vnode).is_err() {
            return cx.replica.vnodes.cancel_scrub(vnode);
        }
        let result = match &pass.step {
            // Wait while a bucket is being purged. Its leaves remain until the purge ends, so the
            // hash sums would differ.
            _ if cx.jobs.is_purging() => ScrubStepResult::Blocked,
            ScrubPhase::Records => pass.sum_records(cx, visit),
            ScrubPhase::Leaves => pass.sum_leaves(cx),
            ScrubPhase::Lookups { .. } => pass.verify_leaves(cx),
            ScrubPhase::LostLeaves { .. } => pass.restore_leaves(cx),
        };
        let next = match result {
            ScrubStepResult::Read(bytes) => cx.charge_bytes(WorkClass::Scrub, bytes as u64),
            ScrubStepResult::Blocked => cx.now.after(RETRY_AFTER),
            ScrubStepResult::Finished => {
                cx.replica.vnodes.finish_scrub(vnode, &pass.size);
                return cx.emit(Event::VnodeScrubbed);
            }
        };
        pass.slice_at = Some(next);
        self.in_progress = Some(pass);
    }
}

impl ScrubPass {
    fn sum_records(
        &mut self,
        cx: &mut NodeContext,
        mut visit: impl FnMut(&mut NodeContext, &OwnedKey, &Record),
    ) -> ScrubStepResult {
        let vnode = self.vnode;
        let from = cx.replica.vnodes.scrub_position(vnode).unwrap_or_default();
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
            let info = RecordIndexInfo::from_record(record);
            let key_ref = KeyRef::new(vnode, bucket, &key);
            cx.replica
                .records
                .track_counter_size(key_ref, &info, Some(record));
            let digest = info.digest();
            if digest.is_some() {
                leaves.push(LeafChange::new(bucket, &key, None, digest));
                let bytes = (key.len() + value_bytes(record)) as u64;
                let group = cx
                    .buckets
                    .grouping(bucket)
                    .zip(str::from_utf8(&key).ok())
                    .map(|(grouping, key)| grouping.group_of(key));
                let group_name = group.as_deref().map(String::from_utf8_lossy);
                self.size.add(bucket, group_name.as_deref(), bytes);
                visit(cx, &(vnode, bucket, key), record);
            }
        }
        self.has_gap |= page.has_gap;
        if page.next.is_none() {
            self.step = ScrubPhase::Leaves;
        }
        cx.replica
            .vnodes
            .add_scrubbed_leaves(vnode, &leaves, page.next);
        ScrubStepResult::Read(page.bytes)
    }

    fn sum_leaves(&mut self, cx: &mut NodeContext) -> ScrubStepResult {
        let units = cx.config.limits.slice_units;
        match cx.replica.load_hashes(self.vnode, units) {
            Ok(true) => return ScrubStepResult::Read(units * LEAF_BYTES),
            Ok(false) => {}
            Err(error) if error.is_transient() => return ScrubStepResult::Blocked,
            Err(_) => self.has_gap = true,
        }
        let ranges = match cx.replica.vnodes.scrub_differences(self.vnode) {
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

    fn verify_leaves(&mut self, cx: &mut NodeContext) -> ScrubStepResult {
        let vnode = self.vnode;
        let ScrubPhase::Lookups { ranges, from } = &mut self.step else {
            return ScrubStepResult::Finished;
        };
        let Some(range) = ranges.last().copied() else {
            return ScrubStepResult::Finished;
        };
        let bounds = leaves::range_bounds(vnode, range).resumed_at(from.as_deref());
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
        let is_suspect = |entry: &&KeyRecord| {
            let position = Leaf::for_key(KeyRef::new(vnode, entry.bucket, &entry.key)).position;
            Record::has_values(&entry.record)
                && self.differing.iter().any(|range| range.contains(position))
        };
        for (lookups, entry) in page.records.iter().filter(is_suspect).enumerate() {
            if lookups == LEAF_LOOKUPS_MAX {
                next = Some(KeyRef::new(vnode, entry.bucket, &entry.key).row());
                break;
            }
            // Skip keys that are marked as corrupt. Their repair writes the leaf.
            if cx.replica.is_corrupt(vnode, entry.bucket, &entry.key) == Ok(false)
                && let Ok(record) = Record::decode(&entry.record)
                && cx
                    .replica
                    .correct_leaf(vnode, entry.bucket, &entry.key, &record)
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

/// Reads one time slice of records, starting at the storage key `from`. Returns `None` if the disk
/// is temporarily unreadable.
fn next_page(cx: &NodeContext, vnode: VnodeId, from: &[u8]) -> Option<RecordPage> {
    let units = cx.config.limits.slice_units / RECORD_FACTOR;
    let is_wanted = |bucket| cx.buckets.generation_keyspace(bucket) == Some(vnode.keyspace);
    cx.replica
        .record_page(vnode.partition, from, units, is_wanted)
        .ok()
}

/// Compares the Merkle leaf in this row with its record. Returns the cost in work units.
///
/// # Errors
/// Fails if the disk is temporarily unreadable.
fn check_leaf(cx: &mut NodeContext, vnode: VnodeId, row: &Bytes) -> Result<usize, Rejection> {
    let Some(KeyRef { bucket, key, .. }) = Leaf::parse(row).map(|leaf| leaf.at) else {
        return Ok(1);
    };
    if cx.replica.is_corrupt(vnode, bucket, key)? {
        return Ok(1);
    }
    match cx.replica.load_record(vnode, bucket, key) {
        // A leaf without live values means that the values were lost, so mark the key as corrupt.
        // Dropped buckets are the exception: a failed purge may have left the leaf behind, and the
        // next match arm deletes it.
        Ok(record)
            if record.live().is_empty()
                && !cx.buckets.is_generation_dropped(bucket, vnode.keyspace) =>
        {
            let key = row.slice_ref(key);
            cx.replica
                .mark_corrupt(vnode, bucket, &key, CorruptionKind::LostRecord);
            Ok(1)
        }
        Ok(record) => {
            cx.replica.correct_leaf(vnode, bucket, key, &record)?;
            Ok(decoded_cost(&record))
        }
        // `load_record` has marked the key as corrupt.
        Err(Rejection::Corrupt(_)) => Ok(1),
        Err(rejection) => Err(rejection),
    }
}

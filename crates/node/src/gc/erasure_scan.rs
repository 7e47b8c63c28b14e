//! The prune step of an erasure, after which no record of this node contains a deleted value.
//!
//! A delete removes the items that its coordinator has seen, and only hides the others. The scan
//! reads all records that can have hidden items, and passes their keys to the pruner until these
//! items are gone. It then rewrites the snapshots of large records, because a removal changes only
//! their head row.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_causal::{DotSet, Record};
use quorate_protocol::{BucketId, ErasureState, KeyRecord, Rejection, VnodeId, shell_word};
use quorate_storage::PrefetchTarget;

use crate::api::WorkClass;
use crate::context::NodeContext;
use crate::context::jobs::DISK_PAUSE;
use crate::context::scheduler::Worker;
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::rows::{KeyRef, prefetch, unreadable};
use crate::replica::{OwnedKey, decode};
use crate::time::Time;

/// The scan pauses while this many keys wait for the pruner.
const WAITING_KEYS_MAX: usize = 256;
/// How long a key waits before its record is checked again. Pruning fails while replicas differ.
const CHECK_AFTER: Duration = Duration::from_millis(200);
/// The scan fails if a key is checked this often, which takes at least five minutes.
const CHECKS_MAX: u32 = 1_500;
/// The scan pauses when no client has polled it for this long, because the erasure was abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// A key with items to prune.
#[derive(Debug)]
struct WaitingKey {
    key: OwnedKey,
    /// The obsolete items that the scan found. It does not wait for later ones, of which a busy key
    /// always has some.
    dots: DotSet,
    check_at: Time,
    checks: u32,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    NotStarted,
    /// Reads the records of these vnodes, the last one first.
    Records(Vec<VnodeId>),
    Snapshots,
    Done,
    Failed(String),
}

/// The worker that runs the prune step.
#[derive(Debug, Default)]
pub(crate) struct ErasureScan {
    phase: Phase,
    /// The storage key from which the phase continues.
    from: Vec<u8>,
    /// When the rate limit allows the next read.
    read_at: Time,
    polled_at: Time,
    prefetch: Prefetch,
    /// In the order of their next checks.
    waiting: VecDeque<WaitingKey>,
    to_prune: Vec<OwnedKey>,
}

impl Worker for ErasureScan {
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let is_running = matches!(self.phase, Phase::Records(_) | Phase::Snapshots);
        if !is_running || cx.now.since(self.polled_at) > ABANDONED_AFTER {
            return None;
        }
        let check_at = self.waiting.front().map(|waiting| waiting.check_at);
        let read_at = self.can_read().then_some(self.read_at);
        check_at.into_iter().chain(read_at).min()
    }

    /// Checks one waiting key, or reads the next records.
    fn step(&mut self, cx: &mut NodeContext) {
        if let Some(waiting) = self.waiting.pop_front_if(|key| key.check_at <= cx.now) {
            return self.check(cx, waiting);
        }
        let target = self.prefetch_target(cx);
        if !self
            .prefetch
            .may_run(&cx.replica.disk, (), || target.into_iter().collect())
        {
            return;
        }
        let read = match self.phase {
            Phase::Records(_) => self.read_records(cx),
            _ => self.rewrite_next_snapshot(cx),
        };
        match read {
            Ok(bytes) => self.read_at = cx.charge_bytes(WorkClass::Scrub, bytes as u64),
            Err(Rejection::Corrupt(reason)) => {
                self.phase = Phase::Failed(format!("corrupt data: {reason}"));
            }
            Err(_) => self.read_at = cx.now.after(DISK_PAUSE),
        }
    }
}

impl ErasureScan {
    /// Starts the scan unless it was started, and returns its state.
    pub(crate) fn poll(&mut self, cx: &NodeContext) -> ErasureState {
        self.polled_at = cx.now;
        // Without a confirmed clock, the scan would find nothing to prune.
        if matches!(self.phase, Phase::NotStarted) && cx.replica.wall_clock().confirmed_ms > 0 {
            self.phase = Phase::Records(cx.own_vnodes());
        }
        match &self.phase {
            Phase::NotStarted => ErasureState::Working("confirming the clock".to_owned()),
            Phase::Records(vnodes) => ErasureState::Working(format!(
                "{} partitions to read, {} keys to prune",
                vnodes.len(),
                self.waiting.len()
            )),
            Phase::Snapshots => ErasureState::Working("rewriting large collections".to_owned()),
            Phase::Done => ErasureState::Done,
            Phase::Failed(reason) => ErasureState::Failed(reason.clone()),
        }
    }

    /// Returns the keys that the pruner should prune now.
    pub(crate) fn take_keys_to_prune(&mut self) -> Vec<OwnedKey> {
        std::mem::take(&mut self.to_prune)
    }

    fn can_read(&self) -> bool {
        match &self.phase {
            _ if self.prefetch.is_waiting() => false,
            // Rewrite the snapshots only after all pruning, which removes further items.
            Phase::Records(vnodes) if vnodes.is_empty() => self.waiting.is_empty(),
            _ => self.waiting.len() < WAITING_KEYS_MAX,
        }
    }

    fn prefetch_target(&self, cx: &NodeContext) -> Option<PrefetchTarget> {
        match &self.phase {
            Phase::Records(vnodes) => Some(prefetch::page(*vnodes.last()?, &self.from, units(cx))),
            _ => Some(prefetch::next_large_record(&self.from)),
        }
    }

    /// Reads a page of records, and returns its size in bytes.
    fn read_records(&mut self, cx: &NodeContext) -> Result<usize, Rejection> {
        let Phase::Records(vnodes) = &mut self.phase else {
            return Ok(0);
        };
        let Some(&vnode) = vnodes.last() else {
            self.phase = Phase::Snapshots;
            return Ok(0);
        };
        let is_wanted = |bucket| {
            cx.buckets.generation_keyspace(bucket) == Some(vnode.keyspace)
                && cx
                    .buckets
                    .generation_rules(bucket)
                    .properties()
                    .needs_pruning()
        };
        let page = cx
            .replica
            .record_page(vnode.partition, &self.from, units(cx), is_wanted)
            .map_err(|error| unreadable(&error))?;
        if page.has_gap {
            let vnode = cx.vnode_name(vnode);
            return Err(Rejection::Corrupt(format!("unreadable records in {vnode}")));
        }
        if page.next.is_none() {
            vnodes.pop();
        }
        self.from = page.next.unwrap_or_default();
        for KeyRecord {
            bucket,
            key,
            record,
        } in page.records
        {
            let dots = obsolete_items(cx, bucket, &decode(&record)?);
            self.wait_for(cx, (vnode, bucket, key), dots, 0);
        }
        Ok(page.bytes)
    }

    /// Has a key pruned and checked later, unless `dots` is empty.
    fn wait_for(&mut self, cx: &NodeContext, key: OwnedKey, dots: DotSet, checks: u32) {
        if !dots.is_empty() {
            self.to_prune.push(key.clone());
            let check_at = cx.now.after(CHECK_AFTER);
            self.waiting.push_back(WaitingKey {
                key,
                dots,
                check_at,
                checks,
            });
        }
    }

    /// Keeps a key waiting as long as it has one of the obsolete items that the scan found.
    fn check(&mut self, cx: &mut NodeContext, waiting: WaitingKey) {
        let WaitingKey {
            key,
            mut dots,
            checks,
            ..
        } = waiting;
        let (vnode, bucket, name) = &key;
        if let Ok(record) = cx.replica.load_record(*vnode, *bucket, name) {
            let mut gone = dots.clone();
            gone.subtract(&obsolete_items(cx, *bucket, &record));
            dots.subtract(&gone);
        }
        if checks == CHECKS_MAX {
            self.phase = Phase::Failed(format!(
                "a key in bucket {} keeps changing, or its replicas differ; find it with \
                 `quorate top`, and pause its writers",
                shell_word(&cx.bucket_name(*bucket))
            ));
        }
        self.wait_for(cx, key, dots, checks + 1);
    }

    /// Rewrites the next snapshot if it is outdated, and returns its size in bytes.
    fn rewrite_next_snapshot(&mut self, cx: &mut NodeContext) -> Result<usize, Rejection> {
        let Some(large) = cx.replica.next_large_record(&self.from)? else {
            self.phase = Phase::Done;
            return Ok(0);
        };
        // Skip dropped buckets and vnodes that have moved away, whose records are being deleted.
        let partition = large.partition;
        let vnode = cx
            .buckets
            .generation_keyspace(large.bucket)
            .map(|keyspace| VnodeId {
                partition,
                keyspace,
            })
            .filter(|vnode| cx.is_replica(*vnode));
        let bytes = match vnode {
            Some(vnode) => {
                cx.replica
                    .rewrite_snapshot(KeyRef::new(vnode, large.bucket, &large.key))?
            }
            None => 0,
        };
        self.from = large.next;
        Ok(bytes)
    }
}

/// The work units per page. Decoding a record costs about as much as reading it.
fn units(cx: &NodeContext) -> usize {
    cx.config.limits.slice_units / 2
}

/// Returns the dots of the items that pruning would remove from a record.
fn obsolete_items(cx: &NodeContext, bucket: BucketId, record: &Record) -> DotSet {
    let rules = cx.buckets.generation_rules(bucket);
    let removal = rules.pruning_delta(record, cx.replica.wall_clock().confirmed_ms);
    record
        .live()
        .iter()
        .map(|item| item.range)
        .filter(|range| removal.tombstones().contains(range.dot))
        .collect()
}

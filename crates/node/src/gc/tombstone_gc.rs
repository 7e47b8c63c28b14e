//! Two-phase garbage collection of tombstones and of expired values (rules R15 and R16).
//! Confirmation by all replicas replaces Cassandra's `gc_grace_seconds`.
//!
//! A self-contained record keeps its tombstones, and has no row in the tombstone index (rule R14).
//!
//! A partition's first primary scans all other tombstones repeatedly, in *passes*. In one pass,
//! every replica confirms that it has the tombstones on disk and no longer has the removed values.
//! In the next pass, all replicas purge what was confirmed. Confirmations are stored as marks in
//! the tombstone index, so no key is held in memory between passes.
//!
//! Passes are at least the maximum request timeout apart, so every read that began before a
//! confirmation has ended before the purge. Such a read may have received the removed value from
//! one replica, and would return it if it reached another replica after the purge.
//!
//! A pass sends its keys in batches called *rounds*. Rounds are pipelined, so that they share syncs
//! and round trips.
//!
//! Expired values are deleted in the same way. In the first pass, every replica confirms that the
//! value has also expired locally. If a replica knows a later expiry time, anti-entropy propagates
//! it.
//!
//! The other primaries run passes less often, because they are needed only for tombstones that the
//! first primary lacks. They initially only mark a key, and request confirmation if it still has
//! tombstones in their next pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_protocol::{
    KeyTombstones, MaintenanceReply, MaintenanceRequest, MergeRequest, ReplicaRequest, VnodeId,
    VnodeTombstones,
};
use quorate_ring::NodeId;
use rand::RngExt;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, log_failure};
use crate::replica::deletion::tombstones::IndexPage;
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::rows::prefetch;
use crate::replica::units::rate_limit_bytes;
use crate::time::Time;

/// The maximum number of keys per round. Requests must wait while a replica confirms or purges
/// them.
const BATCH_KEYS_MAX: usize = 64;
/// The maximum number of rounds in flight, which lets slow replicas exert backpressure.
const ROUNDS_MAX: usize = 64;
/// The minimum interval between the syncs with which a replica confirms tombstones.
const SYNC_PERIOD: Duration = Duration::from_millis(100);
/// Like `SYNC_PERIOD`, for expired values. It is shorter because `expired_data` does not pipeline
/// its rounds.
const EXPIRED_SYNC_PERIOD: Duration = Duration::from_millis(20);
/// The factor by which the other primaries' pass interval exceeds the first primary's. The first
/// primary purges a tombstone in its second pass, before the others request its confirmation.
const OTHER_PRIMARIES_FACTOR: u32 = 3;
/// How long a vnode waits after a replica has rejected a round.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The state of one vnode's garbage collection pass.
#[derive(Debug)]
struct GcPass {
    /// The scheduled time of this pass. Failures postpone it.
    due: Time,
    /// The scheduled time of the oldest pass that has yet to succeed.
    first_due: Time,
    /// Where the next round begins. `None` if the pass has not begun.
    from: Option<Vec<u8>>,
    /// Whether the pass has visited all keys, and only waits for its rounds.
    is_ending: bool,
    /// The number of keys that this pass has sent for confirmation.
    keys_requested: usize,
    /// The number of keys that all replicas have confirmed. The pass succeeds if this is at least
    /// half of `keys_requested`.
    keys_confirmed: usize,
    /// Each replica, with the id of its latest start. A replica that has restarted since may have
    /// lost what it confirmed.
    starts: Vec<(NodeId, u128)>,
    /// The random prefix of every GC mark that this node writes to the vnode's tombstone index. It
    /// changes when the replicas change or restart, which invalidates all earlier marks.
    epoch: [u8; 8],
}

/// A batch of keys that replicas are confirming or purging.
#[derive(Debug)]
struct GcRound {
    vnode: VnodeId,
    awaited: BTreeSet<NodeId>,
    /// `None` for a purge round.
    confirmation: Option<TombstoneConfirmation>,
}

/// The tombstones that all replicas so far have confirmed.
#[derive(Debug)]
struct TombstoneConfirmation {
    keys: Vec<KeyTombstones>,
    /// The epoch of the pass when the round began. A later round may begin another epoch.
    epoch: [u8; 8],
}

/// The state of tombstone garbage collection.
#[derive(Debug, Default)]
pub(crate) struct TombstoneGc {
    /// The vnodes with tombstones.
    passes: BTreeMap<VnodeId, GcPass>,
    /// The rounds in flight, by round number.
    rounds: BTreeMap<u64, GcRound>,
    last_round: u64,
    /// The earliest time at which any pass needs a round.
    due: Time,
    prefetch: Prefetch<VnodeId>,
}

impl Worker for TombstoneGc {
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let next = cx.scheduler.rate_limited_until(WorkClass::TombstoneGc);
        let due = if cx.replica.records.vnodes_with_tombstones().len() == self.passes.len() {
            next.max(self.due)
        } else {
            next
        };
        // Run fewer rounds while the scheduler defers background work, because many concurrent
        // rounds would time out.
        let rounds_max = if cx.scheduler.is_deferring(cx.now) {
            1
        } else {
            ROUNDS_MAX
        };
        let has_capacity =
            self.rounds.len() < rounds_max && cx.replica.disk.check_backlog().is_ok();
        (has_capacity && !self.prefetch.is_waiting()).then_some(due)
    }

    /// Begins the next round.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let vnodes = cx.replica.records.vnodes_with_tombstones();
        // Walk both sorted lists together (a merge join), because a lookup for each of thousands of
        // vnodes would cost more than the GC round itself.
        let mut rest = vnodes.iter().peekable();
        let mut new = Vec::new();
        self.passes.retain(|vnode, _| {
            while let Some(earlier) = rest.next_if(|next| *next < vnode) {
                new.push(earlier);
            }
            rest.next_if_eq(&vnode).is_some()
        });
        self.rounds.retain(|_, round| vnodes.contains(&round.vnode));
        for vnode in new.into_iter().chain(rest).copied().collect::<Vec<_>>() {
            self.passes.entry(vnode).or_insert_with(|| {
                let due = now.after(TombstoneGc::initial_delay(cx, vnode));
                GcPass {
                    due,
                    first_due: due,
                    from: None,
                    is_ending: false,
                    keys_requested: 0,
                    keys_confirmed: 0,
                    starts: Vec::new(),
                    epoch: [0; 8],
                }
            });
        }
        let waiting = self.passes.iter().filter(|(_, pass)| !pass.is_ending);
        let first = waiting.min_by_key(|(_, pass)| pass.due);
        self.due = first.map_or(Time(u64::MAX), |(_, pass)| pass.due);
        if let Some((&vnode, _)) = first.filter(|(_, pass)| pass.due <= now) {
            self.begin_round(cx, vnode);
        }
    }
}

impl TombstoneGc {
    /// Whether the rows of the next round are prefetched.
    pub(crate) fn has_prefetched(&self) -> bool {
        self.prefetch.is_done()
    }

    /// Returns how long the oldest unfinished pass is overdue, or `None` if no pass is due.
    pub(crate) fn backlog_age(&self, cx: &NodeContext) -> Option<Duration> {
        self.passes
            .iter()
            .filter(|(vnode, pass)| pass.first_due <= cx.now && cx.is_replica(**vnode))
            .map(|(_, pass)| cx.now.since(pass.first_due))
            .max()
    }

    /// The time between two passes of a vnode.
    fn interval(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let is_first = cx.primaries(vnode).first() == Some(&cx.config.me);
        cx.config.limits.tombstone_gc_interval * if is_first { 1 } else { OTHER_PRIMARIES_FACTOR }
    }

    /// Returns the delay before a vnode's first pass. Deletes create tombstones in all vnodes at
    /// once, so first passes are staggered over an additional interval to avoid a burst.
    fn initial_delay(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let step = cx.config.limits.tombstone_gc_interval / u32::from(cx.layouts.partitions());
        TombstoneGc::interval(cx, vnode) + step * u32::from(vnode.partition.0)
    }

    /// Scans a vnode's next batch of keys. Sends a purge request for the confirmed tombstones, and
    /// a confirmation request for the rest.
    fn begin_round(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        let now = cx.now;
        let Some(pass) = self.passes.get_mut(&vnode) else {
            return;
        };
        let primaries = cx.primaries(vnode);
        let may_collect = cx.is_replica(vnode) && !cx.has_dead_replica(vnode);
        if !may_collect || !primaries.iter().all(|node| cx.is_up(*node)) {
            pass.due = now.after(TombstoneGc::interval(cx, vnode));
            // Discard the prefetch, because its rows may be evicted before the round can begin.
            self.prefetch = Prefetch::default();
            return;
        }
        let from = pass.from.clone();
        if !self.prefetch.may_run(&cx.replica.disk, vnode, || {
            vec![prefetch::tombstones(vnode, from.as_deref(), BATCH_KEYS_MAX)]
        }) {
            return;
        }
        let starts: Vec<(NodeId, u128)> = primaries
            .iter()
            .map(|node| (*node, cx.replica.disk.rollback().peer_run_id(*node)))
            .collect();
        if pass.starts != starts {
            pass.starts = starts;
            pass.epoch = cx.rng.random();
        }
        let epoch = pass.epoch;
        let expired_first = cx.rng.random();
        let page = match cx
            .replica
            .next_gc_page(vnode, from, BATCH_KEYS_MAX, expired_first)
        {
            Ok(Some(page)) => page,
            Ok(None) => {
                self.passes.remove(&vnode);
                return;
            }
            Err(rejection) => {
                pass.due = now.after(RETRY_AFTER);
                log_failure!(
                    cx,
                    Cause::from(rejection),
                    "failed to read tombstones for garbage collection",
                    vnode = cx.vnode_name(vnode)
                );
                return;
            }
        };
        let IndexPage { keys, next, bytes } = page;
        pass.is_ending = next.is_none();
        pass.from = next;
        let is_first = primaries.first() == Some(&cx.config.me);
        let mut confirmed = Vec::new();
        let mut to_confirm = Vec::new();
        let mut new = Vec::new();
        for (mut entry, mark) in keys {
            if !cx.is_accessible(entry.bucket, vnode.keyspace) {
                continue;
            }
            match mark.strip_prefix(&epoch) {
                Some([expired, dots @ ..]) if !dots.is_empty() => {
                    entry.expired = *expired != 0;
                    entry.dots = mark.slice_ref(dots);
                    confirmed.push(entry);
                }
                _ if is_first || !mark.is_empty() => to_confirm.push(entry),
                _ => {
                    entry.dots = Bytes::new();
                    new.push(entry);
                }
            }
        }
        pass.keys_requested += to_confirm.len();
        cx.charge_bytes(WorkClass::TombstoneGc, bytes);
        cx.replica.mark_tombstones(vnode, epoch, &new);
        let mut nodes: BTreeSet<_> = primaries.into_iter().collect();
        if !confirmed.is_empty() {
            let keys = confirmed;
            let request = MaintenanceRequest::PurgeTombstones(VnodeTombstones { vnode, keys });
            let round = GcRound {
                vnode,
                awaited: nodes.clone(),
                confirmation: None,
            };
            self.send_round(cx, round, &request);
        }
        if !to_confirm.is_empty() {
            // Ask the local replica to confirm last. Otherwise an unconfirmed replica could send it
            // the removed value again, resurrecting that value.
            if nodes.len() > 1 {
                nodes.remove(&cx.config.me);
            }
            self.request_confirmation(
                cx,
                vnode,
                TombstoneConfirmation {
                    keys: to_confirm,
                    epoch,
                },
                nodes,
            );
        }
        self.try_to_end_pass(cx, vnode);
    }

    /// Sends a confirmation request to the `awaited` replicas.
    fn request_confirmation(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        confirmation: TombstoneConfirmation,
        awaited: BTreeSet<NodeId>,
    ) {
        let keys = confirmation.keys.clone();
        let request = MaintenanceRequest::ConfirmTombstones(VnodeTombstones { vnode, keys });
        let round = GcRound {
            vnode,
            awaited,
            confirmation: Some(confirmation),
        };
        self.send_round(cx, round, &request);
    }

    fn send_round(&mut self, cx: &mut NodeContext, round: GcRound, request: &MaintenanceRequest) {
        self.last_round += 1;
        for node in &round.awaited {
            cx.request_maintenance(
                *node,
                request.clone(),
                RequestPurpose::TombstoneGc(self.last_round),
            );
        }
        self.rounds.insert(self.last_round, round);
    }

    /// Handles a replica's reply in round `number`. `reply` is `None` if the request was rejected
    /// or the replica became unreachable.
    pub(crate) fn on_gc_reply(
        &mut self,
        cx: &mut NodeContext,
        number: u64,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(mut round) = self.rounds.remove(&number) else {
            return;
        };
        let vnode = round.vnode;
        match (&mut round.confirmation, reply) {
            (None, Some(MaintenanceReply::TombstonesPurged)) => {}
            (
                Some(TombstoneConfirmation { keys, .. }),
                Some(MaintenanceReply::TombstonesConfirmed(dot_sets)),
            ) if dot_sets.len() == keys.len() => {
                for (entry, encoded) in keys.iter_mut().zip(dot_sets) {
                    let confirmed = DotSet::decode(&entry.dots).unwrap_or_default();
                    let remote = DotSet::decode(&encoded).unwrap_or_default();
                    if !remote.covers(&confirmed) {
                        let bytes = send_record(cx, vnode, entry, from);
                        cx.charge_bytes(WorkClass::TombstoneGc, bytes);
                        entry.dots = confirmed.intersection(&remote).encode();
                    }
                }
            }
            // Skip this batch. The next pass finds its keys again.
            _ => {
                cx.emit(Event::TombstoneGcFailed);
                // Rows that are cached now may be evicted during the pause.
                self.prefetch = Prefetch::default();
                if let Some(pass) = self.passes.get_mut(&vnode) {
                    pass.due = cx.now.after(RETRY_AFTER);
                }
                return self.try_to_end_pass(cx, vnode);
            }
        }
        round.awaited.remove(&from);
        if !round.awaited.is_empty() {
            self.rounds.insert(number, round);
            return;
        }
        if let Some(confirmation) = round.confirmation {
            self.on_confirmed(cx, vnode, confirmation, from);
        }
        self.try_to_end_pass(cx, vnode);
    }

    /// Handles a confirmation round that all contacted replicas have answered. `last` sent the
    /// final reply.
    fn on_confirmed(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        mut confirmation: TombstoneConfirmation,
        last: NodeId,
    ) {
        let me = cx.config.me;
        let no_dots = DotSet::new().encode();
        confirmation.keys.retain(|entry| entry.dots != no_dots);
        if confirmation.keys.is_empty() {
            return;
        }
        if last != me {
            return self.request_confirmation(cx, vnode, confirmation, [me].into());
        }
        if let Some(pass) = self.passes.get_mut(&vnode) {
            pass.keys_confirmed += confirmation.keys.len();
        }
        cx.emit(Event::TombstonesConfirmed);
        cx.replica
            .mark_tombstones(vnode, confirmation.epoch, &confirmation.keys);
    }

    /// Ends a pass that has scanned all keys and has no round in flight. *Invariant:* the next pass
    /// begins a full interval later, because it purges what this one confirmed.
    fn try_to_end_pass(&mut self, cx: &NodeContext, vnode: VnodeId) {
        let Some(pass) = self.passes.get_mut(&vnode) else {
            return;
        };
        if pass.is_ending && self.rounds.values().all(|round| round.vnode != vnode) {
            pass.is_ending = false;
            pass.due = cx.now.after(TombstoneGc::interval(cx, vnode));
            if 2 * std::mem::take(&mut pass.keys_confirmed)
                >= std::mem::take(&mut pass.keys_requested)
            {
                pass.first_due = pass.due;
            }
        }
        self.due = self.due.min(pass.due);
    }

    /// Discards all confirmations after a layout change, because the new layouts may add replicas
    /// that have not confirmed (rule R15).
    pub(crate) fn forget_confirmations(&mut self, cx: &NodeContext) {
        for pass in self.passes.values_mut() {
            // The next round begins a new epoch.
            pass.starts.clear();
        }
        for round in std::mem::take(&mut self.rounds).into_values() {
            self.try_to_end_pass(cx, round.vnode);
        }
    }
}

/// Returns the minimum interval between a replica's syncs for this type of confirmation request.
pub(crate) fn sync_period(request: &VnodeTombstones) -> Duration {
    if request.keys.iter().all(|entry| entry.expired) {
        EXPIRED_SYNC_PERIOD
    } else {
        SYNC_PERIOD
    }
}

/// Sends this node's record of a key to a replica that did not confirm the key's tombstones. That
/// replica may lack the newer value, and the record contains both the value and the tombstones.
/// Returns the record's size for rate limiting.
fn send_record(cx: &mut NodeContext, vnode: VnodeId, entry: &KeyTombstones, to: NodeId) -> u64 {
    let Ok(record) = cx.replica.load_record(vnode, entry.bucket, &entry.key) else {
        return 0;
    };
    if record.is_empty() || to == cx.config.me {
        return 0;
    }
    let merge = MergeRequest::new(vnode, entry.bucket, entry.key.clone(), record.encode());
    let merge = ReplicaRequest::Merge(merge);
    cx.call(to, merge);
    rate_limit_bytes(&entry.key, &record)
}

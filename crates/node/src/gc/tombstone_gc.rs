//! Two-phase garbage collection of tombstones and of expired values (rules R15 and R16).
//! Confirmations of all replicas take the place of Cassandra's `gc_grace_seconds`.
//!
//! A self-contained record keeps its tombstones, and has no row in the tombstone index (rule R14).
//!
//! The first primary of a partition visits all other tombstones again and again, in *passes*. In
//! one pass, it has the tombstones confirmed: every replica confirms that it has them on disk and
//! does not have the removed values. In the next pass, all replicas purge what was confirmed. A
//! mark in the tombstone index says what was confirmed, so no key waits in memory.
//!
//! The longest timeout of a request lies between two passes. So when a tombstone is purged, every
//! read that began before the confirmation has ended. Such a read may have got the removed value
//! from one replica. If it asked another replica after the purge, it would return this value.
//!
//! A pass sends its keys in batches, the *rounds*. They are pipelined, so that they share syncs and
//! round trips.
//!
//! Expired values are deleted in the same way. In the first pass, every replica confirms that the
//! value has expired there, too. If a replica knows a later expiry time, an exchange spreads it.
//!
//! The other primaries do the same less often. They are needed only for tombstones that the first
//! one does not have. So they only mark a key at first, and have its tombstones confirmed if it is
//! still there in their next pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_protocol::{
    KeyTombstones, MaintenanceReply, MaintenanceRequest, MergeRequest, ReplicaRequest, VnodeId,
    VnodeTombstones,
};
use quorate_ring::NodeId;
use rand::Rng;

use crate::api::{Event, WorkClass};
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, log_failure};
use crate::replica::deletion::tombstones::IndexPage;
use crate::replica::prefetch::Prefetch;
use crate::replica::rows::prefetch;
use crate::replica::units::rate_limit_bytes;
use crate::time::Time;

/// The maximum number of keys in one round. While a replica confirms or purges them, requests have
/// to wait.
const BATCH_KEYS_MAX: usize = 64;
/// No round begins while this many wait for replies. So slow replicas exert backpressure.
const ROUNDS_MAX: usize = 64;
/// A replica syncs at most once in this time to confirm tombstones.
const SYNC_PERIOD: Duration = Duration::from_millis(100);
/// The same for expired values. It is shorter, because `expired_data` does not pipeline its rounds.
const EXPIRED_SYNC_PERIOD: Duration = Duration::from_millis(20);
/// How many times longer the other primaries wait than the first one. The first one purges a
/// tombstone in its second pass, so the others do not have to ask about it.
const OTHER_PRIMARIES_FACTOR: u32 = 3;
/// How long a vnode waits after a replica has rejected a round.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The garbage collection of one vnode.
#[derive(Debug)]
struct GcPass {
    /// When this pass was due, or will be. Failures postpone it.
    due: Time,
    /// When the first pass was due that has not succeeded yet.
    first_due: Time,
    /// Where the next round begins. `None` if the pass has not begun.
    from: Option<Vec<u8>>,
    /// Whether the pass has visited all keys, and only waits for its rounds.
    is_ending: bool,
    /// The keys that this pass has asked the replicas to confirm.
    keys_requested: usize,
    /// The keys that all replicas have confirmed. The pass succeeds if these are at least half.
    keys_confirmed: usize,
    /// The replicas, each with the number that identifies its last start. A replica that has
    /// restarted since may have lost what it had confirmed.
    starts: Vec<(NodeId, u128)>,
    /// Every mark begins with this random number. It changes when the replicas change or restart.
    /// Then the earlier marks say nothing any more.
    epoch: [u8; 8],
}

/// A batch of keys that replicas are confirming or purging.
#[derive(Debug)]
struct GcRound {
    vnode: VnodeId,
    awaited: BTreeSet<NodeId>,
    /// `None` if the round purges.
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
    /// The rounds that wait for replies, by their numbers.
    rounds: BTreeMap<u64, GcRound>,
    last_round: u64,
    /// No pass needs a round before this time.
    due: Time,
    prefetch: Prefetch<VnodeId>,
}

impl Worker for TombstoneGc {
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let next = cx.scheduler.rate_limited_until(WorkClass::TombstoneGc);
        let at = if cx.replica.vnodes_with_tombstones().len() == self.passes.len() {
            next.max(self.due)
        } else {
            next
        };
        // The steps of many deferred rounds would end after their timeouts.
        let rounds_max = if cx.scheduler.defers(cx.now) {
            1
        } else {
            ROUNDS_MAX
        };
        let has_capacity = self.rounds.len() < rounds_max && cx.replica.check_backlog().is_ok();
        (has_capacity && !self.prefetch.is_waiting()).then_some(at)
    }

    /// Begins the next round.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        let vnodes = cx.replica.vnodes_with_tombstones();
        // A merge join, because a lookup for each of thousands of vnodes costs more than a round.
        let (mut rest, mut new) = (vnodes.iter().peekable(), Vec::new());
        self.passes.retain(|vnode, _| {
            while let Some(earlier) = rest.next_if(|next| *next < vnode) {
                new.push(earlier);
            }
            rest.next_if_eq(&vnode).is_some()
        });
        self.rounds.retain(|_, round| vnodes.contains(&round.vnode));
        for vnode in Vec::from_iter(new.into_iter().chain(rest).copied()) {
            self.passes.entry(vnode).or_insert_with(|| {
                let due = now.after(TombstoneGc::first_wait(cx, vnode));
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

    /// The time since the oldest unfinished pass was due. `None` if no pass is due.
    pub(crate) fn backlog_age(&self, cx: &NodeContext) -> Option<Duration> {
        let due = self
            .passes
            .iter()
            .filter(|(_, pass)| pass.first_due <= cx.now);
        let own = due.filter(|(vnode, _)| cx.is_replica(**vnode));
        own.map(|(_, pass)| cx.now.since(pass.first_due)).max()
    }

    /// The time between two passes of a vnode.
    fn interval(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let is_first = cx.primaries(vnode).first() == Some(&cx.config.me);
        cx.config.limits.tombstone_gc_interval * if is_first { 1 } else { OTHER_PRIMARIES_FACTOR }
    }

    /// The time before the first pass of a vnode. Deletes give all vnodes tombstones at once, so
    /// their passes are spread over one more interval. Otherwise they would come as one burst.
    fn first_wait(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let step = cx.config.limits.tombstone_gc_interval / u32::from(cx.layouts.partitions());
        TombstoneGc::interval(cx, vnode) + step * u32::from(vnode.partition.0)
    }

    /// Visits the next keys of a vnode. Lets all replicas purge the tombstones that they have
    /// confirmed, and asks them to confirm the others.
    fn begin_round(&mut self, cx: &mut NodeContext, vnode: VnodeId) {
        let now = cx.now;
        let Some(pass) = self.passes.get_mut(&vnode) else {
            return;
        };
        let primaries = cx.primaries(vnode);
        let may_ask = cx.is_replica(vnode) && !cx.has_dead(vnode);
        if !may_ask || !primaries.iter().all(|node| cx.is_up(*node)) {
            pass.due = now.after(TombstoneGc::interval(cx, vnode));
            // Rows that are cached now will be evicted by then.
            self.prefetch = Prefetch::default();
            return;
        }
        let from = pass.from.clone();
        let wanted = || vec![prefetch::tombstones(vnode, from.as_deref(), BATCH_KEYS_MAX)];
        if !self.prefetch.may_run(&cx.replica, vnode, wanted) {
            return;
        }
        let starts = primaries.iter();
        let starts = starts.map(|node| (*node, cx.replica.start_of(*node)));
        let starts: Vec<(NodeId, u128)> = starts.collect();
        if pass.starts != starts {
            pass.starts = starts;
            pass.epoch = cx.rng.random();
        }
        let epoch = pass.epoch;
        let expired_first = cx.rng.random();
        let page = match cx
            .replica
            .next_to_collect(vnode, from, BATCH_KEYS_MAX, expired_first)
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
        (pass.is_ending, pass.from) = (next.is_none(), next);
        let is_first = primaries.first() == Some(&cx.config.me);
        let (mut confirmed, mut to_confirm, mut new) = (Vec::new(), Vec::new(), Vec::new());
        for (mut entry, mark) in keys {
            if !cx.may_touch(entry.bucket, vnode.keyspace) {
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
        let mut nodes = BTreeSet::from_iter(primaries);
        if !confirmed.is_empty() {
            let keys = confirmed;
            let request = MaintenanceRequest::PurgeTombstones(VnodeTombstones { vnode, keys });
            let round = GcRound {
                vnode,
                awaited: nodes.clone(),
                confirmation: None,
            };
            self.send(cx, round, &request);
        }
        if !to_confirm.is_empty() {
            // Ask this node last. If it confirmed first, a replica that has not confirmed yet could
            // give the removed value back to it.
            if nodes.len() > 1 {
                nodes.remove(&cx.config.me);
            }
            self.send_request(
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

    /// Asks these replicas to confirm tombstones.
    fn send_request(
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
        self.send(cx, round, &request);
    }

    fn send(&mut self, cx: &mut NodeContext, round: GcRound, request: &MaintenanceRequest) {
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

    /// Handles the reply of a replica in the round with this number. `reply` is `None` if the
    /// replica rejected or was lost.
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
                Some(MaintenanceReply::TombstonesConfirmed(sets)),
            ) if sets.len() == keys.len() => {
                for (entry, set) in keys.iter_mut().zip(sets) {
                    let confirmed = DotSet::decode(&entry.dots).unwrap_or_default();
                    let theirs = DotSet::decode(&set).unwrap_or_default();
                    if !theirs.covers(&confirmed) {
                        let bytes = send_record(cx, vnode, entry, from);
                        cx.charge_bytes(WorkClass::TombstoneGc, bytes);
                        entry.dots = confirmed.intersection(&theirs).encode();
                    }
                }
            }
            // The pass continues with the next keys. The next pass finds these again.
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

    /// All replicas that a round has asked have replied, and `last` was the last of them.
    fn on_confirmed(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        mut confirmation: TombstoneConfirmation,
        last: NodeId,
    ) {
        let (me, nothing) = (cx.config.me, DotSet::new().encode());
        confirmation.keys.retain(|entry| entry.dots != nothing);
        if confirmation.keys.is_empty() {
            return;
        }
        if last != me {
            return self.send_request(cx, vnode, confirmation, [me].into());
        }
        if let Some(pass) = self.passes.get_mut(&vnode) {
            pass.keys_confirmed += confirmation.keys.len();
        }
        cx.emit(Event::TombstonesConfirmed);
        cx.replica
            .mark_tombstones(vnode, confirmation.epoch, &confirmation.keys);
    }

    /// Ends a pass that has visited all keys, unless one of its rounds still waits. *Invariant:*
    /// the next pass begins an interval later, because it purges what this one had confirmed.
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

    /// Forgets all confirmations, because the layouts have changed. The new layouts may have
    /// replicas that have not confirmed (rule R15).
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

/// How often a replica syncs at most to confirm such requests.
pub(crate) fn sync_period(request: &VnodeTombstones) -> Duration {
    if request.keys.iter().all(|entry| entry.expired) {
        EXPIRED_SYNC_PERIOD
    } else {
        SYNC_PERIOD
    }
}

/// Sends this node's record of a key to a replica that did not confirm the removal. Such a replica
/// may lack the value that replaced the removed one. The record contains both the removal and that
/// value. Returns its size for the rate limit.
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

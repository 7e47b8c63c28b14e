//! Two-phase garbage collection of tombstones and of expired values (rules R15 and R16).
//! Confirmations of all replicas take the place of Cassandra's `gc_grace_seconds`.
//!
//! The first primary of a partition visits all tombstones of the partition again and again, in
//! *passes*. In one pass, it has the tombstones confirmed: every replica confirms that it has them
//! on disk and does not have the removed values. In the next pass, all replicas purge what was
//! confirmed. A mark in the tombstone index says what was confirmed, so no key waits in memory.
//!
//! The longest timeout of a request lies between two passes. So when a tombstone is purged, every
//! read that began before the confirmation has ended. Such a read may have got the removed value
//! from one replica. If it asked another replica after the purge, it would return this value.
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
    KeyTombstones, MaintenanceReply, MaintenanceRequest, Merge, ReplicaRequest, VnodeId,
    VnodeTombstones,
};
use quorate_ring::NodeId;
use rand::Rng;

use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::Purpose;
use crate::replica::prefetch::{self, Prefetch};
use crate::time::Time;

/// The maximum number of keys in one round. While a replica confirms or purges them, requests have
/// to wait.
const KEYS_AT_ONCE: usize = 64;
/// The share of the disk that a visit of one key counts for, in bytes. Each key is visited twice.
const KEY_BYTES: u64 = 640;
/// How many times slower tombstones are garbage-collected while requests arrive. If a pass is late,
/// this is less.
const SLOWDOWN_UNDER_LOAD: u128 = 8;
/// How many times longer the other primaries wait than the first one. The first one purges a
/// tombstone in its second pass, so the others do not have to ask about it.
const OTHER_PRIMARIES_FACTOR: u32 = 3;
/// How long a vnode waits after a replica has refused a round.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The garbage collection of one vnode.
#[derive(Debug)]
struct Pass {
    /// When this pass was due, or will be.
    due: Time,
    /// Where the next round begins. `None` if the pass has not begun.
    from: Option<Vec<u8>>,
    /// The replicas, each with the number that identifies its last start. A replica that has
    /// restarted since may have lost what it had confirmed.
    starts: Vec<(NodeId, u128)>,
    /// Every mark begins with this random number. It changes when the replicas change or restart.
    /// Then the earlier marks say nothing any more.
    epoch: [u8; 8],
    /// The keys that replicas are confirming now.
    round: Option<Round>,
}

/// The tombstones that replicas are confirming.
#[derive(Debug)]
struct Round {
    /// The tombstones that all replicas so far have confirmed.
    keys: Vec<KeyTombstones>,
    awaited: BTreeSet<NodeId>,
    /// Where the next round begins. `None` if this round reaches the end.
    next: Option<Vec<u8>>,
}

/// The state of tombstone garbage collection.
#[derive(Debug, Default)]
pub(crate) struct TombstoneGc {
    /// The vnodes with tombstones.
    passes: BTreeMap<VnodeId, Pass>,
    /// No pass needs a round before this time.
    due: Time,
    /// When the rate limit allows the next round.
    next: Time,
    /// Whether requests arrived since the last round.
    requested: bool,
    prefetch: Prefetch<VnodeId>,
}

impl TombstoneGc {
    /// Makes the next round wait longer, because a request arrived.
    pub(crate) fn yield_to_requests(&mut self) {
        self.requested = true;
    }

    /// When [`TombstoneGc::on_gc`] has something to do. The driver asks after every input, so this
    /// must not look at each vnode.
    pub(crate) fn gc_at(&self, cx: &NodeContext) -> Option<Time> {
        let at = match cx.replica.vnodes_with_tombstones.len() == self.passes.len() {
            true => self.next.max(self.due),
            false => self.next,
        };
        (!self.prefetch.is_waiting()).then_some(at)
    }

    /// The time between two passes of a vnode.
    fn interval(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let is_first = cx.primaries(vnode).first() == Some(&cx.config.me);
        cx.config.limits.tombstone_gc_interval * if is_first { 1 } else { OTHER_PRIMARIES_FACTOR }
    }

    /// The time before the first pass of a vnode. Overwrites give all vnodes tombstones at once, so
    /// their passes are spread over one more interval. Otherwise they would come as one burst.
    fn first_wait(cx: &NodeContext, vnode: VnodeId) -> Duration {
        let step = cx.config.limits.tombstone_gc_interval / u32::from(cx.layouts.partitions());
        TombstoneGc::interval(cx, vnode) + step * u32::from(vnode.partition.0)
    }

    /// Begins the next round, if one is due.
    pub(crate) fn on_gc(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        if self.gc_at(cx).is_none_or(|at| now < at) {
            return;
        }
        let vnodes = &cx.replica.vnodes_with_tombstones;
        self.passes.retain(|vnode, _| vnodes.contains(vnode));
        for vnode in vnodes {
            self.passes.entry(*vnode).or_insert_with(|| Pass {
                due: now.after(TombstoneGc::first_wait(cx, *vnode)),
                from: None,
                starts: Vec::new(),
                epoch: [0; 8],
                round: None,
            });
        }
        let waiting = self.passes.iter().filter(|(_, p)| p.round.is_none());
        let first = waiting.min_by_key(|(_, pass)| pass.due);
        self.due = first.map_or(Time(u64::MAX), |(_, pass)| pass.due);
        if let Some((&vnode, _)) = first.filter(|(_, pass)| pass.due <= now) {
            self.begin_round(cx, vnode);
        }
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
        let wanted = || {
            vec![prefetch::tombstones(
                vnode,
                pass.from.as_deref(),
                KEYS_AT_ONCE,
            )]
        };
        if !self.prefetch.may_run(cx.replica.storage(), vnode, wanted) {
            return;
        }
        let starts = primaries.iter();
        let starts = starts.map(|node| (*node, cx.replica.rollback.start_of(*node)));
        let starts: Vec<(NodeId, u128)> = starts.collect();
        if pass.starts != starts {
            pass.starts = starts;
            pass.epoch = cx.rng.random();
        }
        let (epoch, from) = (pass.epoch, pass.from.clone());
        let expired_first = cx.rng.random();
        let found =
            cx.replica
                .marked_tombstones_of(vnode, from.clone(), KEYS_AT_ONCE, expired_first);
        let Ok((keys, next)) = found else {
            pass.due = now.after(RETRY_AFTER);
            return;
        };
        if keys.is_empty() && next.is_none() && from.is_none() {
            cx.replica.vnodes_with_tombstones.remove(&vnode);
            self.passes.remove(&vnode);
            return;
        }
        let late = now.since(pass.due);
        self.limit_rate(cx, keys.len(), late);
        let is_first = primaries.first() == Some(&cx.config.me);
        let (mut confirmed, mut asked, mut new) = (Vec::new(), Vec::new(), Vec::new());
        for (mut entry, mark) in keys {
            if !cx.may_touch(entry.bucket, vnode.set) {
                continue;
            }
            match mark.strip_prefix(&epoch) {
                Some([expired, dots @ ..]) if !dots.is_empty() => {
                    entry.expired = *expired != 0;
                    entry.dots = mark.slice_ref(dots);
                    confirmed.push(entry);
                }
                _ if is_first || !mark.is_empty() => asked.push(entry),
                _ => {
                    entry.dots = Bytes::new();
                    new.push(entry);
                }
            }
        }
        cx.replica.mark_tombstones(vnode, epoch, &new);
        if !confirmed.is_empty() {
            purge(cx, &primaries, vnode, confirmed);
        }
        if asked.is_empty() {
            return self.go_on(cx, vnode, next);
        }
        let round = Round {
            keys: asked,
            awaited: BTreeSet::new(),
            next,
        };
        // If this node gave up the vnode meanwhile and got it back, replies to an earlier round may
        // still arrive.
        cx.forget_requests(&Purpose::TombstoneGc(vnode));
        // Ask this node last. If it confirmed first, a replica that has not confirmed yet could
        // give the removed value back to it.
        let mut nodes: BTreeSet<NodeId> = primaries.into_iter().collect();
        if nodes.len() > 1 {
            nodes.remove(&cx.config.me);
        }
        self.ask(cx, vnode, round, nodes);
    }

    /// Makes the next round wait, so that this node does not use more of the disk than it should.
    /// While requests arrive, it waits longer. But the later the current pass is, the less it
    /// waits, so that garbage collection keeps up with any number of deletes.
    fn limit_rate(&mut self, cx: &NodeContext, keys: usize, late: Duration) {
        let limits = &cx.config.limits;
        let slower = match std::mem::take(&mut self.requested) {
            true => limits.tombstone_gc_interval.as_micros() / late.as_micros().max(1),
            false => 1,
        };
        let slower = slower.clamp(1, SLOWDOWN_UNDER_LOAD) as u64;
        let bytes = keys as u64 * KEY_BYTES * slower;
        let rate = limits.background_bytes_per_second.max(1);
        let took = Duration::from_micros(bytes * 1_000_000 / rate);
        self.next = cx.now.after(took);
    }

    /// Asks these replicas to confirm the tombstones of a round.
    fn ask(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        mut round: Round,
        nodes: BTreeSet<NodeId>,
    ) {
        for node in &nodes {
            let keys = round.keys.clone();
            let asked = MaintenanceRequest::ConfirmTombstones(VnodeTombstones { vnode, keys });
            cx.request_maintenance(*node, asked, Purpose::TombstoneGc(vnode));
        }
        round.awaited = nodes;
        if let Some(pass) = self.passes.get_mut(&vnode) {
            pass.round = Some(round);
        }
    }

    /// Handles the reply of a replica that was asked to confirm tombstones. `reply` is `None` if it
    /// refused or was lost.
    pub(crate) fn on_gc_reply(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(pass) = self.passes.get_mut(&vnode) else {
            return;
        };
        let Some(mut round) = pass.round.take() else {
            return;
        };
        let sets = match reply {
            Some(MaintenanceReply::TombstonesConfirmed(sets)) if sets.len() == round.keys.len() => {
                sets
            }
            // Go on with the next keys. The next pass asks about these again.
            _ => {
                cx.forget_requests(&Purpose::TombstoneGc(vnode));
                cx.emit(Event::TombstoneGcBroken);
                pass.due = cx.now.after(RETRY_AFTER);
                return self.go_on(cx, vnode, round.next);
            }
        };
        for (entry, set) in round.keys.iter_mut().zip(sets) {
            let mut confirmed = DotSet::decode(&entry.dots).unwrap_or_default();
            let theirs = DotSet::decode(&set).unwrap_or_default();
            if !theirs.covers(&confirmed) {
                send_record(cx, vnode, entry, from);
                confirmed = confirmed.intersection(&theirs);
                entry.dots = confirmed.encode();
            }
        }
        round.awaited.remove(&from);
        if !round.awaited.is_empty() {
            pass.round = Some(round);
            return;
        }
        let nothing = DotSet::new().encode();
        round.keys.retain(|entry| entry.dots != nothing);
        if round.keys.is_empty() {
            return self.go_on(cx, vnode, round.next);
        }
        let me = cx.config.me;
        if from != me {
            return self.ask(cx, vnode, round, [me].into());
        }
        cx.emit(Event::TombstonesConfirmed);
        cx.replica.mark_tombstones(vnode, pass.epoch, &round.keys);
        self.go_on(cx, vnode, round.next);
    }

    /// Continues a pass after a round. If `next` is `None`, the pass is over. *Invariant:* the next
    /// pass begins an interval later, because it purges what this one had confirmed.
    fn go_on(&mut self, cx: &NodeContext, vnode: VnodeId, next: Option<Vec<u8>>) {
        if let Some(pass) = self.passes.get_mut(&vnode) {
            if next.is_none() {
                pass.due = cx.now.after(TombstoneGc::interval(cx, vnode));
            }
            pass.from = next;
            self.due = self.due.min(pass.due);
        }
    }

    /// Forgets all confirmations, because the layouts have changed. The new layouts may have
    /// replicas that have not confirmed (rule R15).
    pub(crate) fn forget_confirmations(&mut self, cx: &mut NodeContext) {
        for (vnode, pass) in &mut self.passes {
            cx.forget_requests(&Purpose::TombstoneGc(*vnode));
            pass.round = None;
            // The next round begins a new epoch.
            pass.starts.clear();
        }
        self.due = cx.now;
    }
}

/// Lets all replicas purge tombstones that they have confirmed.
fn purge(cx: &mut NodeContext, replicas: &[NodeId], vnode: VnodeId, keys: Vec<KeyTombstones>) {
    let asked = VnodeTombstones { vnode, keys };
    for node in replicas {
        let asked = MaintenanceRequest::PurgeTombstones(asked.clone());
        cx.call(*node, ReplicaRequest::Maintenance(Box::new(asked)));
    }
}

/// Sends the records of unexpired values to a replica that has asked to confirm them as expired.
/// That replica lacks a later expiry time, or it has deleted the data while the clocks were wrong.
/// In the second case it has the same digest, so no exchange would bring the data back.
pub(crate) fn send_unexpired(
    cx: &mut NodeContext,
    to: NodeId,
    asked: &VnodeTombstones,
    confirmed: &[Bytes],
) {
    for (entry, confirmed) in asked.keys.iter().zip(confirmed) {
        if !entry.expired || *confirmed == entry.dots {
            continue;
        }
        let record = cx
            .replica
            .load_record(asked.vnode, entry.bucket, &entry.key);
        let (Ok(mut record), Ok(dots)) = (record, DotSet::decode(&entry.dots)) else {
            continue;
        };
        record.hide_expired(cx.replica.wall_clock.now_ms);
        if record.live().iter().any(|s| dots.contains(s.range.dot)) {
            send_record(cx, asked.vnode, entry, to);
        }
    }
}

/// Sends this node's record of a key to a replica that did not confirm the removal. Such a replica
/// may lack the value that replaced the removed one. The record contains both the removal and that
/// value.
fn send_record(cx: &mut NodeContext, vnode: VnodeId, entry: &KeyTombstones, to: NodeId) {
    let Ok(record) = cx.replica.load_record(vnode, entry.bucket, &entry.key) else {
        return;
    };
    if record.is_empty() || to == cx.config.me {
        return;
    }
    let merge = Merge::new(vnode, entry.bucket, entry.key.clone(), record.encode());
    let merge = ReplicaRequest::Merge(merge);
    cx.call(to, merge);
}

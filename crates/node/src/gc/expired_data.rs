//! Deletes the data of expired Redis values while a replica is unreachable (rule R16).
//!
//! [Garbage collection](super::tombstone_gc) needs all primaries, and a node can be away for days.
//! A cache would fill the disks of the others in that time. So each replica visits the expired
//! values that wait, in passes, and asks all replicas that it reaches to confirm them. These must
//! be a majority in each region. One replica must not decide alone, because it may have missed an
//! `EXPIRE`. Then the replica deletes its own copy of the data, and keeps the dots and expiry
//! times.
//!
//! *Invariant:* this loses no extension that a majority of a region has acknowledged. An extension
//! that only unreachable replicas know comes back with their data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_protocol::{
    KeyTombstones, MaintenanceReply, MaintenanceRequest, VnodeId, VnodeTombstones,
};
use quorate_ring::NodeId;

use crate::api::{Event, WorkClass};
use crate::cluster::quorum::ReplicaNode;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::replica::deletion::expired_data::{BATCH_KEYS_MAX, ExpiredValueBatch};
use crate::replica::prefetch::Prefetch;
use crate::replica::rows::prefetch;
use crate::time::Time;

/// The share of the disk that a visit of one key counts for, in bytes, besides its value. It is
/// large, because each pass visits the same keys again until the replica is back.
const KEY_BYTES: u64 = 2_560;

/// The state of the passes. There is one round at a time.
#[derive(Debug, Default)]
pub(crate) struct ExpiredDataGc {
    /// When the next round begins.
    due: Time,
    /// The vnode that is visited, and the row at which its next round begins. `None` between two
    /// passes.
    position: Option<(VnodeId, Option<Vec<u8>>)>,
    round: Option<ConfirmationRound>,
    /// The bytes of the expired values that this pass has left in the vnode so far.
    left_bytes: u64,
    /// The same for each vnode that a pass has finished.
    left: BTreeMap<VnodeId, u64>,
    prefetch: Prefetch,
}

/// The expired values that replicas are confirming.
#[derive(Debug)]
struct ConfirmationRound {
    vnode: VnodeId,
    /// The keys that all replicas so far have confirmed, each with the size of its values.
    keys: Vec<(KeyTombstones, u64)>,
    awaited: BTreeSet<NodeId>,
    /// Where the next round begins. `None` if this round reaches the end of the vnode.
    next: Option<Vec<u8>>,
}

impl Worker for ExpiredDataGc {
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let may_have_work = !cx.replica.vnodes_with_tombstones().is_empty();
        (self.round.is_none() && may_have_work && !self.prefetch.is_waiting()).then_some(self.due)
    }

    /// Begins the next round.
    fn step(&mut self, cx: &mut NodeContext) {
        let Some((vnode, from)) = self.position.clone() else {
            return self.next_vnode(cx, None);
        };
        let wanted = || vec![prefetch::tombstones(vnode, from.as_deref(), BATCH_KEYS_MAX)];
        if !self.prefetch.may_run(&cx.replica, (), wanted) {
            return;
        }
        let buckets = &cx.buckets;
        let confirms_expiry = |bucket| buckets.rules_of(bucket).properties().confirms_expiry;
        let Ok(waiting) = cx.replica.waiting_values(vnode, from, confirms_expiry) else {
            return self.next_vnode(cx, Some(vnode));
        };
        let ExpiredValueBatch {
            large,
            bytes,
            visited,
            next,
        } = waiting;
        self.left_bytes += bytes;
        self.due = cx.charge_bytes(WorkClass::Expiry, bytes + visited * KEY_BYTES);
        let awaited = confirmers(cx, vnode).filter(|_| !large.is_empty());
        let Some(awaited) = awaited else {
            return self.advance(cx, vnode, next);
        };
        for node in &awaited {
            let keys = large.iter().map(|(entry, _)| entry.clone()).collect();
            let request = MaintenanceRequest::ConfirmTombstones(VnodeTombstones { vnode, keys });
            cx.request_maintenance(*node, request, RequestPurpose::ExpiredData);
        }
        self.round = Some(ConfirmationRound {
            vnode,
            keys: large,
            awaited,
            next,
        });
    }
}

impl ExpiredDataGc {
    /// Whether the rows of the next round are prefetched.
    pub(crate) fn has_prefetched(&self) -> bool {
        self.prefetch.is_done()
    }

    /// How many bytes of expired values wait for unreachable replicas, and these replicas.
    pub(crate) fn waiting(&self, cx: &NodeContext) -> (u64, BTreeSet<NodeId>) {
        let (mut all, mut nodes) = (0, BTreeSet::new());
        for (vnode, bytes) in self.left.iter().filter(|(_, bytes)| **bytes > 0) {
            let absent = absent(cx, *vnode);
            all += if absent.is_empty() { 0 } else { *bytes };
            nodes.extend(absent);
        }
        (all, nodes)
    }

    /// Handles the reply of a replica. `reply` is `None` if it rejected or was lost.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        let sets = match reply {
            Some(MaintenanceReply::TombstonesConfirmed(sets)) if sets.len() == round.keys.len() => {
                sets
            }
            _ => {
                cx.forget_requests(&RequestPurpose::ExpiredData);
                return self.advance(cx, round.vnode, round.next);
            }
        };
        for ((entry, _), confirmed) in round.keys.iter_mut().zip(sets) {
            // A value is confirmed as a whole, or not at all.
            if confirmed != entry.dots {
                entry.dots = Bytes::new();
            }
        }
        round.awaited.remove(&from);
        if !round.awaited.is_empty() {
            self.round = Some(round);
            return;
        }
        for (entry, bytes) in round.keys {
            if let Ok(dots) = DotSet::decode(&entry.dots)
                && cx.is_replica(round.vnode)
                && cx.may_touch(entry.bucket, round.vnode.keyspace)
                && let Some(left) = cx.replica.delete_data(round.vnode, &entry, &dots)
            {
                self.left_bytes -= bytes.saturating_sub(left);
                cx.emit(Event::ExpiredDataDeleted);
            }
        }
        self.advance(cx, round.vnode, round.next);
    }

    /// Continues a pass after a round. If `next` is `None`, the vnode is finished.
    fn advance(&mut self, cx: &NodeContext, vnode: VnodeId, next: Option<Vec<u8>>) {
        if next.is_some() && !absent(cx, vnode).is_empty() {
            self.position = Some((vnode, next));
            return;
        }
        self.left.insert(vnode, self.left_bytes);
        self.next_vnode(cx, Some(vnode));
    }

    /// Goes to the next vnode whose garbage collection waits for a replica. If there is none, the
    /// pass is over.
    fn next_vnode(&mut self, cx: &NodeContext, after: Option<VnodeId>) {
        let waits = |vnode: &VnodeId| cx.is_replica(*vnode) && !absent(cx, *vnode).is_empty();
        let vnodes = cx.replica.vnodes_with_tombstones().iter().copied();
        let is_needed = cx.buckets.confirming_expiry().next().is_some();
        let mut rest = vnodes.filter(|vnode| Some(*vnode) > after && is_needed);
        self.position = rest.find(waits).map(|vnode| (vnode, None));
        self.left_bytes = 0;
        if self.position.is_none() {
            self.left.retain(|vnode, _| waits(vnode));
            self.due = cx.now.after(cx.config.limits.tombstone_gc_interval);
        }
    }
}

/// The replicas of a vnode in each live layout.
fn replicas(cx: &NodeContext, vnode: VnodeId) -> impl Iterator<Item = &[ReplicaNode]> {
    let placement = cx.buckets.placement(vnode.keyspace).into_iter();
    placement.flat_map(move |placement| placement.writers(vnode.partition))
}

fn is_present(cx: &NodeContext, replica: &ReplicaNode) -> bool {
    !replica.is_dead && cx.is_up(replica.node)
}

/// The replicas for which the garbage collection of a vnode waits.
fn absent(cx: &NodeContext, vnode: VnodeId) -> Vec<NodeId> {
    let all = replicas(cx, vnode).flatten();
    let absent = all.filter(|replica| !is_present(cx, replica));
    absent.map(|replica| replica.node).collect()
}

/// The reachable replicas of a vnode, including this node. `None` unless they are a majority in
/// each region of each live layout.
fn confirmers(cx: &NodeContext, vnode: VnodeId) -> Option<BTreeSet<NodeId>> {
    let mut nodes = BTreeSet::new();
    for of_layout in replicas(cx, vnode) {
        // For each region: how many more replicas are present than absent.
        let mut margins: BTreeMap<u16, i32> = BTreeMap::new();
        for replica in of_layout {
            let is_present = is_present(cx, replica);
            *margins.entry(replica.region).or_default() += if is_present { 1 } else { -1 };
            nodes.extend(is_present.then_some(replica.node));
        }
        if margins.values().any(|margin| *margin <= 0) {
            return None;
        }
    }
    nodes.contains(&cx.config.me).then_some(nodes)
}

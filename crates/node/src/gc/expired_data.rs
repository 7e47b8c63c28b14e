//! Deletes the data of expired Redis values while a replica is unreachable (rule R16).
//!
//! [Garbage collection](super::tombstone_gc) needs all primaries, but a node can be down for days,
//! during which a cache workload would fill the other nodes' disks. Each replica therefore scans
//! its uncollected expired values in passes, and has all reachable replicas confirm them. These
//! must be a majority in each region, because a single replica may have missed an `EXPIRE`. The
//! replica then deletes its own copy of the data, and keeps the dots and expiry times.
//!
//! *Invariant:* no TTL extension that a majority of a region has acknowledged is lost. An extension
//! that only unreachable replicas know is restored together with their data.
//!
//! Removing the items with tombstones instead would lose an extension that only a minority has
//! acknowledged. If `EXPIRE` sent the whole value, each request of a session would copy that
//! session to all regions.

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
use crate::replica::disk::prefetch::Prefetch;
use crate::replica::rows::prefetch;
use crate::time::Time;

/// The rate limit cost of visiting one key, in bytes, in addition to its value. It is high because
/// every pass revisits the same keys until the replica returns.
const KEY_BYTES: u64 = 2_560;

/// The worker that deletes expired data. It runs one confirmation round at a time.
#[derive(Debug, Default)]
pub(crate) struct ExpiredDataGc {
    /// When the next round begins.
    due: Time,
    /// The vnode being scanned, and the row at which its next round begins. `None` between passes.
    position: Option<(VnodeId, Option<Vec<u8>>)>,
    round: Option<ConfirmationRound>,
    /// The bytes of expired values that this pass has left undeleted in the current vnode.
    left_bytes: u64,
    /// The final `left_bytes` of each vnode that a pass has finished.
    left: BTreeMap<VnodeId, u64>,
    prefetch: Prefetch,
}

/// A batch of expired values that is awaiting confirmation from the replicas.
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
        let may_have_work = !cx.replica.records.vnodes_with_tombstones().is_empty();
        (self.round.is_none() && may_have_work && !self.prefetch.is_waiting()).then_some(self.due)
    }

    /// Begins the next round.
    fn step(&mut self, cx: &mut NodeContext) {
        let Some((vnode, from)) = self.position.clone() else {
            return self.next_vnode(cx, None);
        };
        if !self.prefetch.may_run(&cx.replica.disk, (), || {
            vec![prefetch::tombstones(vnode, from.as_deref(), BATCH_KEYS_MAX)]
        }) {
            return;
        }
        let buckets = &cx.buckets;
        let confirms_expiry = |bucket| {
            buckets
                .generation_rules(bucket)
                .properties()
                .confirms_expiry
        };
        let Ok(batch) = cx.replica.scan_expired_values(vnode, from, confirms_expiry) else {
            return self.next_vnode(cx, Some(vnode));
        };
        let ExpiredValueBatch {
            large,
            bytes,
            visited,
            next,
        } = batch;
        self.left_bytes += bytes;
        self.due = cx.charge_bytes(WorkClass::Expiry, bytes + visited * KEY_BYTES);
        if large.is_empty() {
            return self.continue_pass(cx, vnode, next);
        }
        let Some(awaited) = reachable_majority(cx, vnode) else {
            return self.continue_pass(cx, vnode, next);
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

    /// Returns the bytes of expired values whose collection is blocked, and the unreachable
    /// replicas that block it.
    pub(crate) fn blocked_backlog(&self, cx: &NodeContext) -> (u64, BTreeSet<NodeId>) {
        let mut total_bytes = 0;
        let mut nodes = BTreeSet::new();
        for (vnode, bytes) in self.left.iter().filter(|(_, bytes)| **bytes > 0) {
            let unreachable = unreachable_replicas(cx, *vnode);
            if !unreachable.is_empty() {
                total_bytes += *bytes;
            }
            nodes.extend(unreachable);
        }
        (total_bytes, nodes)
    }

    /// Handles a replica's reply, which is `None` if the request was rejected or the replica became
    /// unreachable.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        let dot_sets = match reply {
            Some(MaintenanceReply::TombstonesConfirmed(dot_sets))
                if dot_sets.len() == round.keys.len() =>
            {
                dot_sets
            }
            _ => {
                cx.forget_requests(&RequestPurpose::ExpiredData);
                return self.continue_pass(cx, round.vnode, round.next);
            }
        };
        for ((entry, _), confirmed) in round.keys.iter_mut().zip(dot_sets) {
            // A key remains in the round only if the replica confirmed all its dots.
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
                && cx.is_accessible(entry.bucket, round.vnode.keyspace)
                && let Some(remaining) = cx.replica.delete_expired_data(round.vnode, &entry, &dots)
            {
                self.left_bytes -= bytes.saturating_sub(remaining);
                cx.emit(Event::ExpiredDataDeleted);
            }
        }
        self.continue_pass(cx, round.vnode, round.next);
    }

    /// Continues a pass after a round. If `next` is `None`, the vnode is finished.
    fn continue_pass(&mut self, cx: &NodeContext, vnode: VnodeId, next: Option<Vec<u8>>) {
        if next.is_some() && !unreachable_replicas(cx, vnode).is_empty() {
            self.position = Some((vnode, next));
            return;
        }
        self.left.insert(vnode, self.left_bytes);
        self.next_vnode(cx, Some(vnode));
    }

    /// Advances to the next vnode whose garbage collection is blocked by an unreachable replica, or
    /// ends the pass if there is none.
    fn next_vnode(&mut self, cx: &NodeContext, after: Option<VnodeId>) {
        let is_blocked =
            |vnode: &VnodeId| cx.is_replica(*vnode) && !unreachable_replicas(cx, *vnode).is_empty();
        let is_needed = cx.buckets.buckets_confirming_expiry().next().is_some();
        self.position = cx
            .replica
            .records
            .vnodes_with_tombstones()
            .iter()
            .copied()
            .find(|vnode| is_needed && Some(*vnode) > after && is_blocked(vnode))
            .map(|vnode| (vnode, None));
        self.left_bytes = 0;
        if self.position.is_none() {
            self.left.retain(|vnode, _| is_blocked(vnode));
            self.due = cx.now.after(cx.config.limits.tombstone_gc_interval);
        }
    }
}

fn replicas_by_layout(cx: &NodeContext, vnode: VnodeId) -> impl Iterator<Item = &[ReplicaNode]> {
    cx.buckets
        .placement(vnode.keyspace)
        .into_iter()
        .flat_map(move |placement| placement.writers(vnode.partition))
}

fn is_reachable(cx: &NodeContext, replica: &ReplicaNode) -> bool {
    !replica.is_dead && cx.is_up(replica.node)
}

/// Returns the replicas that block the garbage collection of a vnode.
fn unreachable_replicas(cx: &NodeContext, vnode: VnodeId) -> Vec<NodeId> {
    replicas_by_layout(cx, vnode)
        .flatten()
        .filter(|replica| !is_reachable(cx, replica))
        .map(|replica| replica.node)
        .collect()
}

/// Returns a vnode's reachable replicas, including this node, or `None` unless they are a majority
/// in each region of each live layout.
fn reachable_majority(cx: &NodeContext, vnode: VnodeId) -> Option<BTreeSet<NodeId>> {
    let mut nodes = BTreeSet::new();
    for replicas in replicas_by_layout(cx, vnode) {
        // Per region, the number of reachable replicas minus the unreachable ones.
        let mut margins: BTreeMap<u16, i32> = BTreeMap::new();
        for replica in replicas {
            let margin = margins.entry(replica.region).or_default();
            if is_reachable(cx, replica) {
                *margin += 1;
                nodes.insert(replica.node);
            } else {
                *margin -= 1;
            }
        }
        if margins.values().any(|margin| *margin <= 0) {
            return None;
        }
    }
    nodes.contains(&cx.config.me).then_some(nodes)
}

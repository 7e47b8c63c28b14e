//! Repairs corrupt records with the data of other nodes (rule R18).
//!
//! A value may exist only on the corrupt replica and in a hint. So the corrupt replica first asks
//! the fallbacks for hints, and then the other replicas for their records. In the other order, it
//! could miss a value: a replica could respond before a hint reaches it, and the fallback could
//! respond after it has deleted the hint.
//!
//! A hint can also contain a value that was deleted long ago. So the other replicas vote on the
//! values that only hints contain, as in a missing-value check (`missing`).
//!
//! *Invariant:* if a fallback does not respond, a record is repaired only if all other replicas
//! respond and are intact. Otherwise, the fallback may have the only copy of a value, and the
//! repaired replica would vote that this value was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{
    DotStatus, DotStatusRequest, DotStatuses, MaintenanceReply, MaintenanceRequest, ReadRequest,
    ReplicaRequest, VnodeId,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::logging::{Cause, key_hash, log_debug, log_failure, log_warn};
use crate::repair::missing::{CheckOutcome, check_outcome};
use crate::replica::{OwnedKey, decode};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The most keys that are repaired at the same time.
const IN_FLIGHT_MAX: usize = 32;
/// The pause before a failed repair is tried again.
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// A dot that no node creates. It is added to each vote to learn which replicas are intact. An
/// intact replica replies that it never saw the dot. The others abstain.
const NEVER_GENERATED: (u128, u64) = (0, 1);

/// The repairs under way.
#[derive(Debug, Default)]
pub(crate) struct RecordRepairer {
    in_progress: BTreeMap<OwnedKey, RecordRepairTask>,
    next_at: Time,
    /// The last key that had its turn. Some records cannot be repaired for a long time, for example
    /// while another replica is down. So the keys take turns.
    last: Option<OwnedKey>,
}

#[derive(Debug)]
struct RecordRepairTask {
    awaited: BTreeSet<NodeId>,
    /// Whether every fallback has sent its hints.
    knows_hints: bool,
    hints: Record,
    /// The dots on which the other replicas vote: those of the values in `hints`, and
    /// [`NEVER_GENERATED`]. Empty while the fallbacks are asked for their hints.
    dots: Vec<(u128, u64)>,
    votes: SmallMap<NodeId, DotStatuses>,
}

impl RecordRepairTask {
    /// The record to merge into the corrupt one. `None` if too few nodes have responded.
    fn outcome(&self, me: NodeId, replicas: &[NodeId]) -> Option<Record> {
        let others = replicas.iter().filter(|node| **node != me);
        let has_lost_nothing = |node: &NodeId| {
            let vote = self.votes.get(node);
            vote.and_then(|vote| vote.statuses.last()) == Some(&DotStatus::Unseen)
        };
        if !self.knows_hints && !others.clone().all(has_lost_nothing) {
            return None;
        }
        let mut records = Record::new();
        for vote in self.votes.values() {
            records.merge(&decode(&vote.record).ok()?);
        }
        let (mut live, mut removed) = (Vec::new(), self.hints.tombstones().clone());
        for (at, value) in self.hints.live().iter().enumerate() {
            let dot = value.range.dot;
            if records.tombstones().contains(dot) || records.find(dot).is_some() {
                continue;
            }
            // Count this replica as one that has the value but is not intact. Its own record cannot
            // be read, but a hint contains the value.
            let status = |node: &NodeId| {
                if *node == me {
                    Some(DotStatus::LiveUnsure)
                } else {
                    self.votes.get(node).map(|vote| vote.statuses[at])
                }
            };
            match check_outcome(&replicas.iter().map(status).collect::<Vec<_>>()) {
                CheckOutcome::Alive => live.push(value.clone()),
                CheckOutcome::Deleted => _ = removed.insert(dot),
                // Leave the hints out. The fallbacks hand them over later, and then the replicas
                // vote again.
                CheckOutcome::Inconclusive => return Some(records),
            }
        }
        records.merge(&Record::from_parts(live, removed));
        Some(records)
    }
}

impl Worker for RecordRepairer {
    /// When the next repair may begin.
    fn due_at(&self, cx: &NodeContext) -> Option<Time> {
        let is_left = cx.replica.corrupt_key_count() > self.in_progress.len() as u64;
        is_left.then_some(self.next_at)
    }

    /// Begins to repair corrupt records.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        self.next_at = now.after(RETRY_EVERY);
        let room = IN_FLIGHT_MAX.saturating_sub(self.in_progress.len());
        let mut corrupt_keys = cx
            .replica
            .next_corrupt_keys(self.last.as_ref(), IN_FLIGHT_MAX);
        corrupt_keys.retain(|at| !self.in_progress.contains_key(at));
        corrupt_keys.truncate(room);
        self.last = corrupt_keys.last().cloned().or(self.last.take());
        for at in corrupt_keys {
            let (vnode, bucket, key) = &at;
            if cx.buckets.is_over(*bucket, vnode.keyspace) {
                cx.replica.forget_corrupt_key(&at);
                continue;
            }
            if !cx.is_replica(*vnode) || cx.buckets.is_unknown_generation(*bucket) {
                continue;
            }
            let replicas = self.other_replicas_up(cx, *vnode);
            if !replicas.is_empty() && self.covers(cx, *vnode, &replicas) {
                self.request_hints(cx, &at);
            } else {
                log_debug!(
                    cx,
                    "record repair postponed",
                    vnode = cx.vnode_name(*vnode),
                    bucket = cx.bucket_name(*bucket),
                    key_hash = key_hash(key),
                    cause = "too few replicas are reachable"
                );
            }
        }
    }
}

impl RecordRepairer {
    fn other_replicas_up(&self, cx: &NodeContext, vnode: VnodeId) -> BTreeSet<NodeId> {
        let others = cx.primaries(vnode).into_iter();
        let others = others.filter(|n| *n != cx.config.me && cx.is_up(*n));
        others.collect()
    }

    /// Begins a repair, and asks all nodes that may have hints. These are all nodes that may store
    /// data of the keyspace, except the replicas. Each of them may have been a fallback in an
    /// earlier layout. If the set was altered, a node of any region may still have hints.
    fn request_hints(&mut self, cx: &mut NodeContext, at: &OwnedKey) {
        let (vnode, bucket, key) = at;
        let placement = cx.buckets.placement(vnode.keyspace);
        let is_altered = cx
            .layouts
            .newest()
            .altered_keyspaces()
            .contains_key(&vnode.keyspace);
        let may_have_hints = |node: &NodeId| {
            placement.is_some_and(|p| {
                (is_altered || p.stores_in(cx.region_of(*node))) && !p.is_replica(*vnode, *node)
            })
        };
        let holders = cx.layouts.nodes().into_iter().filter(may_have_hints);
        let (up, down): (BTreeSet<_>, BTreeSet<_>) = holders.partition(|n| cx.is_up(*n));
        let repair = RecordRepairTask {
            awaited: up.clone(),
            knows_hints: down.is_empty(),
            hints: Record::new(),
            dots: Vec::new(),
            votes: SmallMap::new(),
        };
        let in_progress = &mut self.in_progress;
        in_progress.insert(at.clone(), repair);
        if up.is_empty() {
            return self.query_replicas(cx, at);
        }
        for node in up {
            let request = ReplicaRequest::Read(ReadRequest {
                vnode: *vnode,
                bucket: *bucket,
                key: key.clone(),
                digest_only: false,
                strict: false,
                hinted: true,
                known_dots: Bytes::new(),
                checksum: None,
            });
            cx.send_for_maintenance(node, request, RequestPurpose::RepairRecord(at.clone()));
        }
    }

    /// Asks the other replicas for their records, for their votes on the values in hints, and
    /// whether they have lost state themselves.
    fn query_replicas(&mut self, cx: &mut NodeContext, at: &OwnedKey) {
        let (vnode, bucket, key) = at;
        let replicas = self.other_replicas_up(cx, *vnode);
        let Some(repair) = self
            .in_progress
            .get_mut(at)
            .filter(|_| !replicas.is_empty())
        else {
            self.in_progress.remove(at);
            return;
        };
        let hinted = repair.hints.live().iter().map(|value| value.range.dot);
        let hinted = hinted.map(|dot| (dot.actor.0, dot.counter));
        repair.dots = hinted.chain([NEVER_GENERATED]).collect();
        repair.awaited.clone_from(&replicas);
        let request = MaintenanceRequest::DotStatuses(DotStatusRequest {
            vnode: *vnode,
            bucket: *bucket,
            key: key.clone(),
            dots: repair.dots.clone(),
        });
        for node in replicas {
            cx.request_maintenance(
                node,
                request.clone(),
                RequestPurpose::RepairRecord(at.clone()),
            );
        }
    }

    /// Whether these nodes together know every write that a majority of the replicas has
    /// acknowledged.
    fn covers(&self, cx: &NodeContext, vnode: VnodeId, these: &BTreeSet<NodeId>) -> bool {
        let placement = cx.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.covers(vnode.partition, cx.config.me, these))
    }

    /// Handles the reply of another node about a corrupt key. `reply` is `None` if the node
    /// rejected or was lost.
    pub(crate) fn on_record_repair_reply(
        &mut self,
        cx: &mut NodeContext,
        at: OwnedKey,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(repair) = self.in_progress.get_mut(&at) else {
            return;
        };
        repair.awaited.remove(&from);
        match reply {
            Some(MaintenanceReply::DotStatuses(vote))
                if !repair.dots.is_empty()
                    && vote.statuses.len() == repair.dots.len()
                    && !vote.statuses.contains(&DotStatus::Corrupt) =>
            {
                repair.votes.insert(from, vote);
            }
            _ if !repair.dots.is_empty() => {}
            // The fallback's record of hints, in reply to an ordinary read.
            Some(MaintenanceReply::Records(records)) if records.len() == 1 => {
                match decode(&records[0].clone().unwrap_or_default()) {
                    Ok(hints) => {
                        repair.hints.merge(&hints);
                    }
                    Err(_) => repair.knows_hints = false,
                }
            }
            _ => repair.knows_hints = false,
        }
        match (repair.awaited.is_empty(), repair.dots.is_empty()) {
            (false, _) => {}
            (true, true) => self.query_replicas(cx, &at),
            (true, false) => self.finish_record_repair(cx, &at),
        }
    }

    fn finish_record_repair(&mut self, cx: &mut NodeContext, at: &OwnedKey) {
        let Some(repair) = self.in_progress.remove(at) else {
            return;
        };
        let (vnode, bucket, key) = at;
        // If the bucket was dropped in the meantime, store nothing. Its purge may have passed this
        // key already, so nothing would delete the record.
        if !cx.is_replica(*vnode) || !cx.may_touch(*bucket, vnode.keyspace) {
            return;
        }
        match self.store_outcome(cx, at, &repair) {
            Ok(()) => {
                cx.emit(Event::CorruptionRepaired);
                log_warn!(
                    cx,
                    "corrupt record repaired from other replicas",
                    vnode = cx.vnode_name(*vnode),
                    bucket = cx.bucket_name(*bucket),
                    key_hash = key_hash(key)
                );
            }
            Err(cause) => log_failure!(
                cx,
                cause,
                "record repair failed; retrying",
                vnode = cx.vnode_name(*vnode),
                bucket = cx.bucket_name(*bucket),
                key_hash = key_hash(key)
            ),
        }
    }

    fn store_outcome(
        &self,
        cx: &mut NodeContext,
        at: &OwnedKey,
        repair: &RecordRepairTask,
    ) -> Result<(), Cause> {
        let (vnode, bucket, key) = at;
        if !self.covers(cx, *vnode, &repair.votes.keys().copied().collect()) {
            return Err(Cause::abnormal("too few replicas returned an intact copy"));
        }
        let Some(record) = repair.outcome(cx.config.me, &cx.primaries(*vnode)) else {
            return Err(Cause::expected(
                "the replies do not determine the record yet",
            ));
        };
        Ok(cx.replica.repair_record(*vnode, *bucket, key, &record)?)
    }
}

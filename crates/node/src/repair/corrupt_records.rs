//! Repairs corrupt records from the data on other nodes (rule R18).
//!
//! A value may exist only on the corrupt replica and in a hint, so the corrupt replica first
//! requests hints from the fallbacks, and then records from the other replicas. The opposite order
//! could miss a value: a replica could respond before a hint reaches it, and the fallback after it
//! has deleted the hint.
//!
//! A hint can also contain a value that was deleted long ago, so the other replicas vote on values
//! found only in hints, as in a missing-value check (`missing`).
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

/// The maximum number of concurrent repairs.
const IN_FLIGHT_MAX: usize = 32;
/// The delay before retrying a failed repair.
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// A sentinel dot that no node creates. It is added to each vote request to identify the intact
/// replicas: they report it as unseen, whereas other replicas abstain.
const NEVER_GENERATED: (u128, u64) = (0, 1);

/// The worker that repairs corrupt records.
#[derive(Debug, Default)]
pub(crate) struct RecordRepairer {
    in_progress: BTreeMap<OwnedKey, RecordRepairTask>,
    next_at: Time,
    /// The last key attempted. Keys are repaired round-robin, because some may be unrepairable for
    /// a long time, for example while another replica is down.
    last: Option<OwnedKey>,
}

#[derive(Debug)]
struct RecordRepairTask {
    awaited: BTreeSet<NodeId>,
    /// Whether every fallback has sent its hints.
    knows_hints: bool,
    hints: Record,
    /// The dots on which the other replicas vote: those of the values in `hints`, and
    /// [`NEVER_GENERATED`]. Empty while hints are being fetched from the fallbacks.
    dots: Vec<(u128, u64)>,
    votes: SmallMap<NodeId, DotStatuses>,
}

impl RecordRepairTask {
    /// Returns the record to merge into the corrupt one, or `None` if too few nodes have responded.
    fn build_repaired_record(&self, me: NodeId, replicas: &[NodeId]) -> Option<Record> {
        let others = replicas.iter().filter(|node| **node != me);
        let is_intact = |node: &NodeId| {
            let vote = self.votes.get(node);
            vote.and_then(|vote| vote.statuses.last()) == Some(&DotStatus::Unseen)
        };
        if !self.knows_hints && !others.clone().all(is_intact) {
            return None;
        }
        let mut records = Record::new();
        for vote in self.votes.values() {
            records.merge(&decode(&vote.record).ok()?);
        }
        let mut live = Vec::new();
        let mut removed = self.hints.tombstones().clone();
        for (index, value) in self.hints.live().iter().enumerate() {
            let dot = value.range.dot;
            if records.tombstones().contains(dot) || records.find(dot).is_some() {
                continue;
            }
            // Count this replica as one that has the value but is not intact. Its own record cannot
            // be read, but a hint contains the value.
            let statuses: Vec<_> = replicas
                .iter()
                .map(|node| {
                    if *node == me {
                        Some(DotStatus::LiveUnsure)
                    } else {
                        self.votes.get(node).map(|vote| vote.statuses[index])
                    }
                })
                .collect();
            match check_outcome(&statuses) {
                CheckOutcome::Alive => live.push(value.clone()),
                CheckOutcome::Deleted => {
                    removed.insert(dot);
                }
                // Omit the hints. The fallbacks will hand them off later, and the replicas will
                // then vote again.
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
        let has_pending = cx.replica.damage.corrupt_key_count() > self.in_progress.len() as u64;
        has_pending.then_some(self.next_at)
    }

    /// Starts repairs for the next corrupt keys.
    fn step(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        self.next_at = now.after(RETRY_EVERY);
        let free_slots = IN_FLIGHT_MAX.saturating_sub(self.in_progress.len());
        let mut corrupt_keys = cx
            .replica
            .next_corrupt_keys(self.last.as_ref(), IN_FLIGHT_MAX);
        corrupt_keys.retain(|owned_key| !self.in_progress.contains_key(owned_key));
        corrupt_keys.truncate(free_slots);
        self.last = corrupt_keys.last().cloned().or(self.last.take());
        for owned_key in corrupt_keys {
            let (vnode, bucket, key) = &owned_key;
            if cx.buckets.is_generation_dropped(*bucket, vnode.keyspace) {
                cx.replica.forget_corrupt_key(&owned_key);
                continue;
            }
            if !cx.is_replica(*vnode) || cx.buckets.is_unknown_generation(*bucket) {
                continue;
            }
            let replicas = self.other_replicas_up(cx, *vnode);
            if !replicas.is_empty() && self.have_all_acked_writes(cx, *vnode, &replicas) {
                self.request_hints(cx, &owned_key);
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
        cx.primaries(vnode)
            .into_iter()
            .filter(|node| *node != cx.config.me && cx.is_up(*node))
            .collect()
    }

    /// Begins a repair by requesting hints from every non-replica that may store data of the
    /// keyspace, since any of them may have been a fallback in an earlier layout. If the keyspace
    /// was altered, nodes in any region may still hold hints.
    fn request_hints(&mut self, cx: &mut NodeContext, owned_key: &OwnedKey) {
        let (vnode, bucket, key) = owned_key;
        let placement = cx.buckets.placement(vnode.keyspace);
        let is_altered = cx
            .layouts
            .newest()
            .altered_keyspaces()
            .contains_key(&vnode.keyspace);
        let may_have_hints = |node: &NodeId| {
            placement.is_some_and(|p| {
                (is_altered || p.may_store_in_region(cx.region_of(*node)))
                    && !p.is_replica(*vnode, *node)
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
        self.in_progress.insert(owned_key.clone(), repair);
        if up.is_empty() {
            return self.query_replicas(cx, owned_key);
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
                record_if_ttl: None,
            });
            cx.send_background_request(
                node,
                request,
                RequestPurpose::RepairRecord(owned_key.clone()),
            );
        }
    }

    /// Requests the other replicas' records, their votes on the hinted values, and whether they
    /// have lost state themselves.
    fn query_replicas(&mut self, cx: &mut NodeContext, owned_key: &OwnedKey) {
        let (vnode, bucket, key) = owned_key;
        let replicas = self.other_replicas_up(cx, *vnode);
        if replicas.is_empty() {
            self.in_progress.remove(owned_key);
            return;
        }
        let Some(repair) = self.in_progress.get_mut(owned_key) else {
            return;
        };
        let hinted = repair
            .hints
            .live()
            .iter()
            .map(|value| value.range.dot)
            .map(|dot| (dot.actor.0, dot.counter));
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
                RequestPurpose::RepairRecord(owned_key.clone()),
            );
        }
    }

    /// Whether `nodes` together hold every write that a majority of the replicas has acknowledged.
    fn have_all_acked_writes(
        &self,
        cx: &NodeContext,
        vnode: VnodeId,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        let placement = cx.buckets.placement(vnode.keyspace);
        placement.is_some_and(|placement| {
            placement.covers_acknowledged_writes(vnode.partition, cx.config.me, nodes)
        })
    }

    /// Handles a peer's reply about a corrupt key. `reply` is `None` if the request was rejected or
    /// the peer became unreachable.
    pub(crate) fn on_record_repair_reply(
        &mut self,
        cx: &mut NodeContext,
        owned_key: OwnedKey,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some(repair) = self.in_progress.get_mut(&owned_key) else {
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
        if !repair.awaited.is_empty() {
            return;
        }
        if repair.dots.is_empty() {
            self.query_replicas(cx, &owned_key);
        } else {
            self.finish_record_repair(cx, &owned_key);
        }
    }

    fn finish_record_repair(&mut self, cx: &mut NodeContext, owned_key: &OwnedKey) {
        let Some(repair) = self.in_progress.remove(owned_key) else {
            return;
        };
        let (vnode, bucket, key) = owned_key;
        // If the bucket was dropped in the meantime, store nothing. Its purge may have passed this
        // key already, so nothing would delete the record.
        if !cx.is_replica(*vnode) || !cx.is_accessible(*bucket, vnode.keyspace) {
            return;
        }
        match self.store_repaired_record(cx, owned_key, &repair) {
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

    fn store_repaired_record(
        &self,
        cx: &mut NodeContext,
        owned_key: &OwnedKey,
        repair: &RecordRepairTask,
    ) -> Result<(), Cause> {
        let (vnode, bucket, key) = owned_key;
        if !self.have_all_acked_writes(cx, *vnode, &repair.votes.keys().copied().collect()) {
            return Err(Cause::abnormal("too few replicas returned an intact copy"));
        }
        let Some(record) = repair.build_repaired_record(cx.config.me, &cx.primaries(*vnode)) else {
            return Err(Cause::expected(
                "the replies do not determine the record yet",
            ));
        };
        Ok(cx.replica.repair_record(*vnode, *bucket, key, &record)?)
    }
}

//! Garbage collection of CRDT metadata, or *pruning*. It removes items that no replica needs any
//! more: timed-out removals of values that had not arrived, old idempotency records, and writes
//! that lost by last-writer-wins.
//!
//! The first primary of a key finds such items during a scrub, or after tombstone garbage
//! collection. It asks all other primaries for their records. If all of them hold exactly what it
//! holds, it sends the removal to all. If not, anti-entropy makes them equal, and the next scrub
//! finds the same items.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Digest, Record};
use quorate_protocol::{
    BucketId, DotStatus, DotStatusRequest, MaintenanceReply, MaintenanceRequest, MergeRequest,
    ReplicaRequest, VnodeId,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::context::scheduler::Worker;
use crate::replica::{OwnedKey, decode};
use crate::time::Time;

/// The maximum number of keys that wait for pruning. Keys beyond it are found again later.
const FOUND_MAX: usize = 1024;
/// The maximum number of keys about which other primaries are asked at the same time.
const IN_FLIGHT_MAX: usize = 4;

/// The state of pruning.
#[derive(Debug, Default)]
pub(crate) struct Pruner {
    found: BTreeSet<OwnedKey>,
    /// For each key that is being pruned: the digest of the values that all replicas must have, and
    /// the nodes whose responses are awaited.
    in_flight: BTreeMap<OwnedKey, (Digest, BTreeSet<NodeId>)>,
}

impl Worker for Pruner {
    fn due_at(&self, _: &NodeContext) -> Option<Time> {
        let may = !self.found.is_empty() && self.in_flight.len() < IN_FLIGHT_MAX;
        may.then(Time::default)
    }

    /// Asks the other primaries about the next keys.
    fn step(&mut self, cx: &mut NodeContext) {
        while self.in_flight.len() < IN_FLIGHT_MAX {
            let Some(at) = self.found.pop_first() else {
                return;
            };
            let (vnode, bucket, key) = &at;
            let primaries = cx.primaries(*vnode);
            if !cx.is_replica(*vnode)
                || !primaries.iter().all(|n| cx.is_up(*n))
                || cx.has_dead(*vnode)
            {
                continue;
            }
            let Ok(record) = cx.replica.load_record(*vnode, *bucket, key) else {
                continue;
            };
            // Ask about the first dot. The vote on it also says whether the other replica has lost
            // state.
            let Some(first) = record.live().first().map(|s| s.range.dot) else {
                continue;
            };
            let others: BTreeSet<NodeId> = primaries
                .into_iter()
                .filter(|n| *n != cx.config.me)
                .collect();
            self.in_flight
                .insert(at.clone(), (record.digest(), others.clone()));
            if others.is_empty() {
                self.prune(cx, &at);
            }
            for node in others {
                let request = MaintenanceRequest::DotStatuses(DotStatusRequest {
                    vnode: *vnode,
                    bucket: *bucket,
                    key: key.clone(),
                    dots: vec![(first.actor.0, first.counter)],
                });
                cx.request_maintenance(node, request, RequestPurpose::Prune(at.clone()));
            }
        }
    }
}

impl Pruner {
    /// Notes a key for pruning if a part of its record may be removed.
    pub(crate) fn note_record(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        record: &Record,
    ) {
        let rules = cx.buckets.rules_of(bucket);
        let now_ms = cx.replica.wall_clock().now_ms;
        let is_skipped = !rules.properties().is_pruned()
            || now_ms == 0
            || self.found.len() >= FOUND_MAX
            || cx.primaries(vnode).first() != Some(&cx.config.me);
        if !is_skipped && !rules.dispensable(record, now_ms).is_empty() {
            self.found.insert((vnode, bucket, key.clone()));
        }
    }

    /// Handles the record of another primary. `reply` is `None` if it will not send it.
    pub(crate) fn on_prune_reply(
        &mut self,
        cx: &mut NodeContext,
        at: OwnedKey,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some((digest, awaited)) = self.in_flight.get_mut(&at) else {
            return;
        };
        awaited.remove(&from);
        let is_equal = match reply {
            Some(MaintenanceReply::DotStatuses(response))
                if response.statuses == [DotStatus::Live] =>
            {
                decode(&response.record).is_ok_and(|theirs| theirs.digest() == *digest)
            }
            _ => false,
        };
        if !is_equal {
            self.in_flight.remove(&at);
            cx.forget_requests(&RequestPurpose::Prune(at));
        } else if awaited.is_empty() {
            self.prune(cx, &at);
        }
    }

    /// Removes what may be removed, because all replicas have the same values.
    fn prune(&mut self, cx: &mut NodeContext, at: &OwnedKey) {
        let Some((digest, _)) = self.in_flight.remove(at) else {
            return;
        };
        let (vnode, bucket, key) = at;
        let rules = cx.buckets.rules_of(*bucket);
        let Ok(record) = cx.replica.load_record(*vnode, *bucket, key) else {
            return;
        };
        let removal = rules.dispensable(&record, cx.replica.wall_clock().now_ms);
        if record.digest() != digest || removal.is_empty() || !cx.is_replica(*vnode) {
            return;
        }
        cx.emit(Event::ValuePruned);
        let merge = MergeRequest::new(*vnode, *bucket, key.clone(), removal.encode());
        let merge = ReplicaRequest::Merge(merge);
        for node in cx.primaries(*vnode) {
            cx.call(node, merge.clone());
        }
    }
}

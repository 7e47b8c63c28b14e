//! Garbage collection of CRDT metadata, or *pruning*. It removes items that no replica needs any
//! more: timed-out removals of values that had not arrived, old idempotency records, and writes
//! that lost by last-writer-wins.
//!
//! A key's first primary finds such items during a scrub, or after tombstone garbage collection,
//! and requests the record from all other primaries. If all records match its own, it broadcasts
//! the removal. Otherwise anti-entropy reconciles them, and the next scrub finds the same items
//! again.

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

/// The maximum number of keys queued for pruning. Any excess keys are found again later.
const FOUND_MAX: usize = 1024;
/// The maximum number of keys with requests in flight to other primaries.
const IN_FLIGHT_MAX: usize = 4;

/// The worker that prunes CRDT metadata.
#[derive(Debug, Default)]
pub(crate) struct Pruner {
    found: BTreeSet<OwnedKey>,
    /// Per key being pruned, the value digest that all replicas must match, and the nodes that have
    /// yet to respond.
    in_flight: BTreeMap<OwnedKey, (Digest, BTreeSet<NodeId>)>,
}

impl Worker for Pruner {
    fn due_at(&self, _: &NodeContext) -> Option<Time> {
        let has_work = !self.found.is_empty() && self.in_flight.len() < IN_FLIGHT_MAX;
        has_work.then(Time::default)
    }

    /// Requests the next queued keys from the other primaries.
    fn step(&mut self, cx: &mut NodeContext) {
        while self.in_flight.len() < IN_FLIGHT_MAX {
            let Some(owned_key) = self.found.pop_first() else {
                return;
            };
            let (vnode, bucket, key) = &owned_key;
            let primaries = cx.primaries(*vnode);
            if !cx.is_replica(*vnode)
                || !primaries.iter().all(|n| cx.is_up(*n))
                || cx.has_dead_replica(*vnode)
            {
                continue;
            }
            let Ok(record) = cx.replica.load_record(*vnode, *bucket, key) else {
                continue;
            };
            // Query the first dot. Its status also reveals whether the other replica has lost
            // state.
            let Some(first) = record.live().first().map(|value| value.range.dot) else {
                continue;
            };
            let others: BTreeSet<NodeId> = primaries
                .into_iter()
                .filter(|n| *n != cx.config.me)
                .collect();
            self.in_flight
                .insert(owned_key.clone(), (record.digest(), others.clone()));
            if others.is_empty() {
                self.prune(cx, &owned_key);
            }
            for node in others {
                let request = MaintenanceRequest::DotStatuses(DotStatusRequest {
                    vnode: *vnode,
                    bucket: *bucket,
                    key: key.clone(),
                    dots: vec![(first.actor.0, first.counter)],
                });
                cx.request_maintenance(node, request, RequestPurpose::Prune(owned_key.clone()));
            }
        }
    }
}

impl Pruner {
    /// Queues a key for pruning if its record has obsolete items.
    pub(crate) fn queue_if_prunable(
        &mut self,
        cx: &mut NodeContext,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        record: &Record,
    ) {
        let rules = cx.buckets.generation_rules(bucket);
        let confirmed_ms = cx.replica.wall_clock().confirmed_ms;
        let is_skipped = !rules.properties().needs_pruning()
            || confirmed_ms == 0
            || self.found.len() >= FOUND_MAX
            || cx.primaries(vnode).first() != Some(&cx.config.me);
        if !is_skipped && !rules.pruning_delta(record, confirmed_ms).is_empty() {
            self.found.insert((vnode, bucket, key.clone()));
        }
    }

    /// Queues a key for pruning on any of its primaries.
    pub(crate) fn queue(&mut self, key: OwnedKey) {
        if !self.in_flight.contains_key(&key) {
            self.found.insert(key);
        }
    }

    /// Handles another primary's record. `reply` is `None` if the request failed.
    pub(crate) fn on_prune_reply(
        &mut self,
        cx: &mut NodeContext,
        owned_key: OwnedKey,
        from: NodeId,
        reply: Option<MaintenanceReply>,
    ) {
        let Some((digest, awaited)) = self.in_flight.get_mut(&owned_key) else {
            return;
        };
        awaited.remove(&from);
        let is_equal = match reply {
            Some(MaintenanceReply::DotStatuses(response))
                if response.statuses == [DotStatus::Live] =>
            {
                decode(&response.record).is_ok_and(|remote| remote.digest() == *digest)
            }
            _ => false,
        };
        if !is_equal {
            self.in_flight.remove(&owned_key);
            cx.forget_requests(&RequestPurpose::Prune(owned_key));
        } else if awaited.is_empty() {
            self.prune(cx, &owned_key);
        }
    }

    /// Removes a key's obsolete items on all primaries, once they are known to hold the same
    /// values.
    fn prune(&mut self, cx: &mut NodeContext, owned_key: &OwnedKey) {
        let Some((digest, _)) = self.in_flight.remove(owned_key) else {
            return;
        };
        let (vnode, bucket, key) = owned_key;
        let rules = cx.buckets.generation_rules(*bucket);
        let Ok(record) = cx.replica.load_record(*vnode, *bucket, key) else {
            return;
        };
        let removal = rules.pruning_delta(&record, cx.replica.wall_clock().confirmed_ms);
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

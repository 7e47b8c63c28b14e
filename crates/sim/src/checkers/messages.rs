//! Checks the timestamps and the data residency of replicated records.

use quorate_causal::Record;
use quorate_crdt::{lww, redis};
use quorate_protocol::{
    BucketId, BucketKind, CLOCK_SKEW_MAX, KeyRecord, MaintenanceReply, MaintenanceRequest, Message,
    ReplicaReply, ReplicaRequest,
};

use crate::topology::HOME;
use crate::types::KINDS;
use crate::workloads::crdt;
use crate::workloads::crdt::may_hold_crdt;
use crate::world::World;
use crate::world::actors::{Checker, Observation};
use crate::world::host::EPOCH_MS;

pub(crate) struct MessageChecker;

impl Checker for MessageChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        if let Observation::Sent { from, to, message } = observation {
            check_timestamps(world, from, message);
            check_residency(world, to, message);
        }
    }
}

/// Checks that no node sends a future timestamp, which would win over later acknowledged writes.
/// Skipped if several clocks jumped, because those nodes may have confirmed each other's time.
fn check_timestamps(world: &mut World, from: usize, message: &Message) {
    let Message::Replica(_, _, ReplicaRequest::Merge(merge)) = message else {
        return;
    };
    if world.fault_log.clocks_jumped.len() != 1 {
        return;
    }
    let limit_ms = EPOCH_MS + world.now / 1_000 + CLOCK_SKEW_MAX.as_millis() as u64;
    for change in &merge.changes {
        let record = Record::decode(&change.record).unwrap_or_default();
        let timestamp_ms = match lww::latest(&record) {
            Ok(latest) => latest.map_or(0, |latest| latest.timestamp.ms),
            Err(_) => redis::latest_epoch_ms(&record).unwrap_or(0),
        };
        if timestamp_ms > limit_ms {
            world.violations.push(format!(
                "node {from} sent a write whose timestamp is from a wrong clock"
            ));
        }
    }
}

/// Checks that no node is sent a record of a bucket that is restricted to other regions.
fn check_residency(world: &mut World, to: usize, message: &Message) {
    // Also skip the check after a disk loss. The node may have lost its bucket table, which holds
    // the bucket's region restriction.
    if may_hold_crdt(world, to) || !world.fault_log.lost_disks.is_empty() {
        return;
    }
    let buckets_of = |records: &[KeyRecord]| records.iter().map(|record| record.bucket).collect();
    let buckets: Vec<BucketId> = match message {
        Message::Replica(_, _, ReplicaRequest::Merge(merge)) => {
            merge.changes.iter().map(|c| c.bucket).collect()
        }
        Message::Replica(_, _, ReplicaRequest::Maintenance(request)) => match &**request {
            MaintenanceRequest::Reconcile(request) => buckets_of(&request.records),
            _ => return,
        },
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => match &**reply {
            MaintenanceReply::Stream(Some(page)) => buckets_of(&page.records),
            _ => return,
        },
        _ => return,
    };
    let restricted: Vec<BucketId> = KINDS
        .into_iter()
        .filter(|kind| *kind != BucketKind::MultiValue)
        .map(|kind| BucketId::new(&crdt::bucket_name(kind), 0))
        .collect();
    if buckets
        .iter()
        .any(|id| restricted.contains(&id.with_generation(0)))
    {
        world.violations.push(format!(
            "node {to} is outside of region '{HOME}', but was sent a record of a bucket that \
             is restricted to it"
        ));
    }
}

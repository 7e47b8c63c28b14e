//! Waits for the healed cluster to converge, and checks the state of its replicas.

use quorate_causal::{Dot, Record};
use quorate_node::Event as NodeEvent;
use quorate_protocol::{BucketEntry, BucketId};
use quorate_storage::Family;

use crate::clients::BUCKET;
use crate::world::{CONNECTION_CHECK_US, HOST_STATS_US, SETTLE_US, World};

/// The time limit for convergence after healing. It leaves time for two full anti-entropy rounds
/// and for garbage collection of all tombstones. These include tombstones that a partition's first
/// primary lacks, and those left by a counter's expiring idempotency records.
pub(crate) const CONVERGE_US: u64 = 90_000_000;
/// The maximum time that a node takes to remove expired values.
pub(crate) const SWEEP_US: u64 = 3_000_000;

/// Runs until all replicas are equal and no hints or maintenance remain, for at most
/// [`CONVERGE_US`].
pub(crate) fn run_until_converged(world: &mut World) {
    let limit_us = world.extend_for_slow_links(CONVERGE_US);
    world.run_until(limit_us, HOST_STATS_US, has_converged);
}

/// Runs until the replicas have converged, and checks that all Paxos logs are empty by then.
pub(crate) fn converge_with_empty_logs(world: &mut World) {
    // No client reads during this time, so the replicas must drain their logs on their own.
    let limit_us = world.extend_for_slow_links(CONVERGE_US);
    world.run_until(limit_us, HOST_STATS_US, |world| {
        paxos_log_lengths(world).iter().all(|count| *count == 0) && has_converged(world)
    });
    let counts = paxos_log_lengths(world);
    if counts.iter().any(|count| *count > 0) {
        let violation = format!("at rest, the logs of the nodes have {counts:?} entries");
        world.violations.push(violation);
    }
}

/// Returns the number of Paxos log entries on each host, or 0 if its node is down.
fn paxos_log_lengths(world: &World) -> Vec<usize> {
    world
        .cluster
        .hosts
        .iter()
        .map(|host| {
            host.node
                .as_ref()
                .map_or(0, |node| node.inspect().log_entries())
        })
        .collect()
}

/// Whether all replicas are equal and no hints or maintenance remain.
pub(crate) fn has_converged(world: &mut World) -> bool {
    let mut nodes = world
        .cluster
        .hosts
        .iter_mut()
        .filter_map(|host| host.node.as_mut());
    nodes.all(|node| {
        node.inspect().pending_maintenance().is_empty() && node.pending_hints().is_empty()
    }) && all_differences(world).is_empty()
}

/// Checks that each node eventually becomes idle. The nodes need not be idle simultaneously,
/// because each one starts maintenance periodically.
pub(crate) fn check_all_become_idle(world: &mut World) {
    for i in 0..world.cluster.hosts.len() {
        let is_idle = |world: &World| {
            let node = world.cluster.hosts[i].node.as_ref();
            node.is_none_or(|node| node.inspect().is_idle())
        };
        world.run_until(SETTLE_US, CONNECTION_CHECK_US, |world| is_idle(world));
        if let Some(node) = &world.cluster.hosts[i].node
            && !is_idle(world)
        {
            world.violations.push(format!(
                "node {i} does not become idle: {} requests are under way, or \
                 it waits for something",
                node.in_flight()
            ));
        }
    }
}

/// Checks that no node has maintenance left, such as tombstones to garbage-collect or corrupt
/// keys to repair.
pub(crate) fn check_no_maintenance_is_left(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter_mut().enumerate() {
        let Some(node) = &mut host.node else { continue };
        let remaining = node.inspect().pending_maintenance();
        if !remaining.is_empty() {
            let violation = format!("node {i} still has maintenance to do at rest: {remaining}");
            world.violations.push(violation);
        }
    }
}

/// Checks that each node's key count equals the number of entries in its Merkle trees.
pub(crate) fn check_key_counts(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let Some(node) = &host.node else { continue };
        let counted = node.inspect().keys_held();
        let stored = node.inspect().keys_stored();
        if counted.is_none() || counted != stored {
            world.violations.push(format!(
                "node {i} counts {counted:?} keys at rest, but stores {stored:?}"
            ));
        }
    }
}

/// Checks that no node retains records, snapshots or Merkle leaves of a bucket generation that it
/// knows was dropped. If a record was lost, the bucket purge cannot find its Merkle leaf, but must
/// still delete its snapshot.
pub(crate) fn check_dropped_rows_are_gone(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let Some(node) = &host.node else { continue };
        let entry = node
            .inspect()
            .buckets()
            .into_iter()
            .find(|entry| entry.name == BUCKET);
        let before = entry.map_or(0, |entry| entry.dropped_before());
        let [from, to] = [0, before].map(|generation| BucketId::new(BUCKET, generation).0);
        // The offset of the bucket id, which follows the partition, or the vnode and tree position.
        for (family, offset) in [
            (Family::Records, 2),
            (Family::Snapshots, 2),
            (Family::Trees, 18),
        ] {
            if world.scope.may_corrupt() && family != Family::Snapshots {
                continue;
            }
            let rows = node.storage().scan(family, &[], None, usize::MAX);
            if rows
                .iter()
                .flatten()
                .any(|(row, _)| (&from[..]..&to[..]).contains(&&row[offset..]))
            {
                let violation =
                    format!("node {i} has {} of a dropped bucket at rest", family.name());
                world.violations.push(violation);
            }
        }
    }
}

/// Checks that nodes report corruption only if it was injected. A transient read error must not
/// count as corruption.
pub(crate) fn check_corruption_was_injected(world: &mut World) {
    let found = world
        .stats
        .events
        .get(&NodeEvent::CorruptionDetected)
        .copied()
        .unwrap_or(0);
    if found > 0 && !world.scope.may_corrupt() {
        world.violations.push(format!(
            "nodes found {found} corrupt records, but no disk was corrupted"
        ));
    }
}

/// Checks that all hints were handed off. All their target nodes are running by now.
pub(crate) fn check_hints_are_gone(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let Some(node) = &host.node else {
            continue;
        };
        let counted = node.pending_hints();
        let rows = node
            .storage()
            .scan(Family::Hints, &[], None, usize::MAX)
            .map_or(usize::MAX, |rows| rows.len());
        if !counted.is_empty() || rows > 0 {
            world.violations.push(format!(
                "node {i} still has {rows} hints at rest, and counts {counted:?}"
            ));
        }
    }
}

/// Describes the replica differences of all keys. Empty after convergence.
pub(crate) fn all_differences(world: &World) -> Vec<String> {
    keys_with_replicas(world)
        .into_iter()
        .flat_map(|(bucket, key, replicas)| differences(world, &bucket, &key, replicas))
        .collect()
}

/// Returns `(bucket, key, replicas)` for every key of every workload.
pub(crate) fn keys_with_replicas(world: &World) -> Vec<(String, String, Vec<usize>)> {
    let mut buckets: Vec<BucketEntry> = world
        .cluster
        .running_nodes()
        .flat_map(|node| node.inspect().buckets())
        .collect();
    buckets.sort();
    world
        .actors
        .workloads()
        .flat_map(|workload| workload.keys())
        .map(|(bucket, key)| {
            let replicas = world.cluster.replicas_in_bucket(&buckets, &bucket, &key);
            (bucket, key, replicas)
        })
        .collect()
}

/// Describes how a key's records differ between its replicas or are invalid. Call this only after
/// convergence.
pub(crate) fn differences(
    world: &World,
    bucket: &str,
    key: &str,
    replicas: Vec<usize>,
) -> Vec<String> {
    let mut found = Vec::new();
    let mut first: Option<(usize, Vec<Dot>)> = None;
    let mut complete = None;
    let mut lacking = None;
    for replica in replicas {
        let Some(node) = &world.cluster.hosts[replica].node else {
            continue;
        };
        let record = match node
            .inspect()
            .stored(bucket, key)
            .map(|b| Record::decode(&b))
        {
            None => Record::new(),
            Some(Ok(record)) => record,
            Some(Err(error)) => {
                found.push(format!(
                    "key {key}: node {replica} has an invalid record: {error}"
                ));
                continue;
            }
        };
        let dots: Vec<Dot> = record.live().iter().map(|s| s.range.dot).collect();
        let expired_up_to_ms =
            world.clock_ms(replica) - (world.cluster.ttl_skew_us() + SWEEP_US) / 1_000;
        // Exempt `lww` buckets, which keep an expired value for a day to hide earlier values.
        if !bucket.ends_with("lww") {
            let deletable = quorate_crdt::deletable_dots(&record, expired_up_to_ms);
            let expired = record.expired(expired_up_to_ms);
            for range in expired.filter(|range| deletable.contains(range.dot)) {
                found.push(format!(
                    "key {key}: at rest node {replica} still has {}, which has expired",
                    range.dot
                ));
            }
        }
        if quorate_crdt::is_missing_data(&record) {
            lacking = Some(replica);
        } else {
            complete = Some(replica);
        }
        let clock = node
            .inspect()
            .dot_clock_for_key(bucket, key)
            .unwrap_or_default();
        for dot in dots
            .iter()
            .filter(|d| bucket == BUCKET && !clock.contains(**d))
        {
            found.push(format!(
                "key {key}: node {replica} holds {dot}, but its clock does not contain it"
            ));
        }
        match &first {
            None => first = Some((replica, dots)),
            Some((other, theirs)) if *theirs != dots => found.push(format!(
                "key {key}: at rest node {other} holds {theirs:?} and node {replica} {dots:?}"
            )),
            Some(_) => {}
        }
    }
    if let (Some(complete), Some(lacking)) = (complete, lacking) {
        found.push(format!(
            "key {key}: at rest node {lacking} lacks data, and node {complete} does not"
        ));
    }
    found
}

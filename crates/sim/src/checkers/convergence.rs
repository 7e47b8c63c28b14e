//! Waits for the healed cluster to converge, and checks the state of its replicas.

use quorate_causal::{Dot, Record};
use quorate_node::Event as NodeEvent;
use quorate_protocol::{BucketEntry, BucketId};
use quorate_storage::Family;

use crate::clients::BUCKET;
use crate::world::{CONNECTION_CHECK_US, HOST_STATS_US, SETTLE_US, World};

/// Maximum time after healing until the replicas have converged. It is enough for anti-entropy to
/// compare everything twice. It is also enough to garbage-collect all tombstones, including those
/// that the first primary of a partition does not have. The idempotency records of a counter expire
/// one after the other, and each of them leaves a tombstone.
pub(crate) const CONVERGE_US: u64 = 90_000_000;
/// Maximum time until a node has dropped expired values.
pub(crate) const SWEEP_US: u64 = 3_000_000;

/// Runs until all replicas are equal and no hints or maintenance are left, but not for longer
/// than [`CONVERGE_US`].
pub(crate) fn converge(world: &mut World) {
    let limit_us = world.allow_for_slow_links(CONVERGE_US);
    world.run_until(limit_us, HOST_STATS_US, has_converged);
}

/// Runs until the replicas have converged, and checks that all Paxos logs are empty by then.
pub(crate) fn converge_with_empty_logs(world: &mut World) {
    let log_entries = |world: &World| -> Vec<usize> {
        let nodes = world.cluster.hosts.iter().map(|host| host.node.as_ref());
        let counts = nodes.map(|node| node.map_or(0, |node| node.inspect().log_entries()));
        counts.collect()
    };
    // No client reads meanwhile, so the replicas must finish their logs by themselves.
    let limit_us = world.allow_for_slow_links(CONVERGE_US);
    world.run_until(limit_us, HOST_STATS_US, |world| {
        log_entries(world).iter().all(|count| *count == 0) && has_converged(world)
    });
    let counts = log_entries(world);
    if counts.iter().any(|count| *count > 0) {
        let why = format!("at rest, the logs of the nodes have {counts:?} entries");
        world.violations.push(why);
    }
}

/// Whether all replicas are equal and no hints or maintenance are left.
pub(crate) fn has_converged(world: &mut World) -> bool {
    let mut nodes = world
        .cluster
        .hosts
        .iter_mut()
        .filter_map(|host| host.node.as_mut());
    nodes
        .all(|node| node.inspect().maintenance_left().is_empty() && node.pending_hints().is_empty())
        && all_differences(world).is_empty()
}

/// Checks that each node becomes idle. The nodes need not be idle at the same time, because
/// each of them starts maintenance now and then.
pub(crate) fn check_all_become_idle(world: &mut World) {
    for i in 0..world.cluster.hosts.len() {
        let is_idle = |world: &World| {
            let node = world.cluster.hosts[i].node.as_ref();
            node.is_none_or(|node| node.inspect().is_idle())
        };
        world.run_until(SETTLE_US, CONNECTION_CHECK_US, |world| is_idle(world));
        if let Some(node) = world.cluster.hosts[i]
            .node
            .as_ref()
            .filter(|_| !is_idle(world))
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
        let left = node.inspect().maintenance_left();
        if !left.is_empty() {
            let why = format!("node {i} still has maintenance to do at rest: {left}");
            world.violations.push(why);
        }
    }
}

/// Checks that each node knows how many keys it has, and that this is the number of entries in
/// its Merkle trees.
pub(crate) fn check_counts(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let Some(node) = &host.node else { continue };
        let (counted, stored) = (node.inspect().keys_held(), node.inspect().keys_stored());
        if counted.is_none() || counted != stored {
            world.violations.push(format!(
                "node {i} counts {counted:?} keys at rest, but stores {stored:?}"
            ));
        }
    }
}

/// Checks that no node has records, snapshots or leaves of a generation that it knows to be
/// dropped. A purge cannot find the leaf of a lost record, but must find its snapshot.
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
        // The bucket id follows the partition, or the vnode and the position.
        for (family, at) in [
            (Family::Records, 2),
            (Family::Snapshots, 2),
            (Family::Trees, 18),
        ] {
            if world.scope.may_corrupt() && family != Family::Snapshots {
                continue;
            }
            let rows = node.storage().scan(family, &[], None, usize::MAX);
            let mut rows = rows.iter().flatten();
            if rows.any(|(row, _)| (&from[..]..&to[..]).contains(&&row[at..])) {
                let why = format!("node {i} has {} of a dropped bucket at rest", family.name());
                world.violations.push(why);
            }
        }
    }
}

/// Checks that nodes find corruption only if a disk was corrupted. A read that fails once is
/// not corruption.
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

/// Checks that no hints are left. All target nodes are running, so all hints must have been
/// handed off.
pub(crate) fn check_hints_are_gone(world: &mut World) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let Some(node) = &host.node else {
            continue;
        };
        let counted = node.pending_hints();
        let rows = node.storage().scan(Family::Hints, &[], None, usize::MAX);
        let rows = rows.map_or(usize::MAX, |rows| rows.len());
        if !counted.is_empty() || rows > 0 {
            world.violations.push(format!(
                "node {i} still has {rows} hints at rest, and counts {counted:?}"
            ));
        }
    }
}

/// The differences between the replicas of all keys. There are none after convergence.
pub(crate) fn all_differences(world: &World) -> Vec<String> {
    let keys = keys_with_replicas(world).into_iter();
    keys.flat_map(|(bucket, key, replicas)| differences(world, &bucket, &key, replicas))
        .collect()
}

/// The bucket, the key and the replicas of each key of all workloads.
pub(crate) fn keys_with_replicas(world: &World) -> Vec<(String, String, Vec<usize>)> {
    let nodes = world
        .cluster
        .hosts
        .iter()
        .filter_map(|host| host.node.as_ref());
    let mut buckets: Vec<BucketEntry> = nodes.flat_map(|node| node.inspect().buckets()).collect();
    buckets.sort();
    let keys = world
        .actors
        .workloads()
        .flat_map(|workload| workload.keys());
    let keys = keys.map(|(bucket, key)| {
        let replicas = world.cluster.replicas_in_bucket(&buckets, &bucket, &key);
        (bucket, key, replicas)
    });
    keys.collect()
}

/// Describes everything that is wrong with a key's records on its replicas. The replicas must
/// have converged.
pub(crate) fn differences(
    world: &World,
    bucket: &str,
    key: &str,
    replicas: Vec<usize>,
) -> Vec<String> {
    let mut found = Vec::new();
    let mut first: Option<(usize, Vec<Dot>)> = None;
    let (mut complete, mut lacking) = (None, None);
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
        // An expired `lww` value hides earlier ones for a day.
        let expired = record.expired(expired_up_to_ms);
        for range in expired.filter(|_| !bucket.ends_with("lww")) {
            found.push(format!(
                "key {key}: at rest node {replica} still has {}, which has expired",
                range.dot
            ));
        }
        if quorate_crdt::is_missing_data(&record) {
            lacking = Some(replica);
        } else {
            complete = Some(replica);
        }
        let clock = node.inspect().clock_of(bucket, key).unwrap_or_default();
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

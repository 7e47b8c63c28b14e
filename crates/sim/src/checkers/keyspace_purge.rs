//! Checks that former replicas delete their data, and report their progress correctly (rule A11).

use quorate_node::Node;
use quorate_protocol::{Message, ReplicaReply, Request, Response};
use quorate_ring::NodeId;

use super::convergence::{CONVERGE_US, keys_with_replicas};
use crate::clients::BUCKET;
use crate::world::actors::{Checker, Observation};
use crate::world::{HOST_STATS_US, World};

pub(crate) struct KeyspacePurgeChecker {
    keys: Vec<String>,
}

impl Checker for KeyspacePurgeChecker {
    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        if let Observation::Sent { from, message, .. } = observation {
            self.check_keyspace_purge_report(world, from, message);
        }
    }
}

impl KeyspacePurgeChecker {
    pub(super) fn new(keys: &[String]) -> Self {
        KeyspacePurgeChecker {
            keys: keys.to_vec(),
        }
    }

    /// Checks an outgoing status reply. If the sender's region was removed from the default
    /// keyspace, it must report a keyspace purge as long as it stores a record or hint of that
    /// keyspace (rule A11).
    fn check_keyspace_purge_report(&self, world: &mut World, from: usize, message: &Message) {
        let (Message::Reply(_, ReplicaReply::Status(status)), Some(node)) =
            (message, &world.cluster.hosts[from].node)
        else {
            return;
        };
        if !world.profile.alters_regions() || !world.fault_log.lost_disks.is_empty() {
            return;
        }
        let newest = node.layouts().newest();
        let keyspace = world.cluster.default_keyspace();
        let has_left = newest
            .node(NodeId(from as u64))
            .is_some_and(|spec| !newest.replication(&keyspace).covers(&spec.region));
        let reports_purge = status
            .keyspaces
            .iter()
            .any(|report| report.keyspace == keyspace.id() && report.keyspace_purge.is_some());
        if !has_left || reports_purge {
            return;
        }
        let is_stored = |key: &&String| {
            node.inspect().stored(BUCKET, key).is_some()
                || node
                    .inspect()
                    .hinted_record_in_generation(BUCKET, 0, key)
                    .is_some()
        };
        if let Some(key) = self.keys.iter().find(is_stored) {
            world.violations.push(format!(
                "key {key}: node {from} has it at {}, but reports that its set is purged",
                world.now
            ));
        }
    }
}

/// Checks that nodes delete a keyspace's data once a replication change removes them from its
/// replicas (rule A11).
pub(crate) fn check_keyspace_purge(world: &mut World) {
    world.run_until(CONVERGE_US, HOST_STATS_US, |world| {
        describe_unpurged_data(world).is_empty()
    });
    let violations = describe_unpurged_data(world);
    world.violations.extend(violations);
}

/// Describes the keyspace purges still in progress, and the records still stored on non-replicas.
fn describe_unpurged_data(world: &mut World) -> Vec<String> {
    // Ask every node, because a removed node that is still running appears only in its own status.
    let mut violations = Vec::new();
    for i in 0..world.cluster.hosts.len() {
        if !world.cluster.gone.contains(&i) {
            violations.extend(describe_purges_reported_by(world, i));
        }
    }
    // Skip this check if disks may be corrupted. After a fault has destroyed some of a vnode's
    // rows, vnode cleanup may not find the rest.
    if world.scope.may_corrupt() {
        return violations;
    }
    for (bucket, key, replicas) in keys_with_replicas(world) {
        let is_stored = |node: &Node| node.inspect().stored(&bucket, &key).is_some();
        for (i, host) in world.cluster.hosts.iter().enumerate() {
            if !replicas.contains(&i) && host.node.as_ref().is_some_and(is_stored) {
                violations.push(format!(
                    "key {key}: at rest node {i} has it, but is no replica"
                ));
            }
        }
    }
    violations
}

/// Describes the keyspace purges in the cluster status that host `i` returns.
fn describe_purges_reported_by(world: &mut World, i: usize) -> Vec<String> {
    let caller = world.send_own_request(0, i, Request::Status);
    let Some(Response::Status(status)) = world.wait_for_own_response(caller) else {
        return vec![format!("at rest, node {i} returns no status")];
    };
    let mut violations = Vec::new();
    for node in &status.nodes {
        for keyspace in &node.keyspaces {
            if keyspace.keyspace_purge.is_some() {
                violations.push(format!(
                    "at rest, node {i} reports that {} is still purging {keyspace:?}",
                    node.name
                ));
            }
        }
    }
    violations
}

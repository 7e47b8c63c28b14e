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

    /// Checks a status that a node sends. If its region has left the set `default`, it must report
    /// a keyspace purge as long as it has a record or a hint of the set (rule A11).
    fn check_keyspace_purge_report(&self, world: &mut World, from: usize, message: &Message) {
        let (Message::Reply(_, ReplicaReply::Status(status)), Some(node)) =
            (message, &world.cluster.hosts[from].node)
        else {
            return;
        };
        if !world.profile.alters_regions() || !world.fault_log.lost_disks.is_empty() {
            return;
        }
        let (newest, set) = (node.layouts().newest(), world.cluster.default_set());
        let own = newest.node(NodeId(from as u64));
        let has_left = own.is_some_and(|own| !newest.replication(&set).covers(&own.region));
        let mut reports = status.keyspaces.iter();
        if !has_left || reports.any(|one| one.keyspace == set.id() && one.keyspace_purge.is_some())
        {
            return;
        }
        let is_stored = |key: &&String| {
            node.inspect().stored(BUCKET, key).is_some()
                || node.inspect().hinted_in(BUCKET, 0, key).is_some()
        };
        if let Some(key) = self.keys.iter().find(is_stored) {
            world.violations.push(format!(
                "key {key}: node {from} has it at {}, but reports that its set is purged",
                world.now
            ));
        }
    }
}

/// Checks that the replicas that alterations have removed lose their data (rule A11).
pub(crate) fn check_keyspace_purge(world: &mut World) {
    world.run_until(CONVERGE_US, HOST_STATS_US, |world| {
        left_to_purge(world).is_empty()
    });
    let left = left_to_purge(world);
    world.violations.extend(left);
}

/// Describes the records on nodes that are no replicas, and the keyspace purges that nodes report.
fn left_to_purge(world: &mut World) -> Vec<String> {
    let Some(Response::Status(status)) = world.submit_and_wait(Request::Status) else {
        return vec!["at rest, there is no status".to_owned()];
    };
    let mut left = Vec::new();
    for node in &status.nodes {
        for set in node
            .keyspaces
            .iter()
            .filter(|set| set.keyspace_purge.is_some())
        {
            left.push(format!("at rest, {} is still purging {set:?}", node.name));
        }
    }
    // A cleanup cannot find a vnode whose other rows are lost.
    if world.scope.may_corrupt() {
        return left;
    }
    for (bucket, key, replicas) in keys_with_replicas(world) {
        let is_stored = |node: &Node| node.inspect().stored(&bucket, &key).is_some();
        for (i, host) in world.cluster.hosts.iter().enumerate() {
            if !replicas.contains(&i) && host.node.as_ref().is_some_and(is_stored) {
                left.push(format!(
                    "key {key}: at rest node {i} has it, but is no replica"
                ));
            }
        }
    }
    left
}

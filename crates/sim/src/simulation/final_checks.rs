//! The final phase of a run: waits for convergence, compares the replicas, and reads each key from
//! all of them.

use quorate_protocol::{
    BucketEntry, Get, KeyContent, KeyResponse, ListRequest, Quorum, Request, Response,
};

use super::sales::check_sales;
use crate::checkers::convergence::{
    CONVERGE_US, all_differences, check_all_become_idle, check_corruption_was_injected,
    check_dropped_rows_are_gone, check_hints_are_gone, check_key_counts,
    check_no_maintenance_is_left, converge_with_empty_logs, differences, run_until_converged,
};
use crate::checkers::keyspace_purge::check_keyspace_purge;
use crate::clients::BUCKET;
use crate::faults::completion::finish_change;
use crate::requests::read_options;
use crate::world::actors::{ActorRegistry, ActorRequirement, Observation};
use crate::world::{HOST_STATS_US, SETTLE_US, World};

/// How long the cluster runs after convergence, to check that the replicas stay equal. Covers two
/// anti-entropy intervals and some garbage collection of tombstones.
const STABLE_US: u64 = 12_000_000;
/// The additional settling time for runs with watchers. A watcher lists its prefix once a minute,
/// and may then take five seconds to abandon a session. The preceding checks already take 18 s of
/// that time.
const WATCH_US: u64 = 50_000_000;

pub(crate) struct FinalStateChecker<'a> {
    /// The keys in [`BUCKET`], whose final values the oracle needs.
    keys: &'a [String],
}

impl<'a> FinalStateChecker<'a> {
    pub(super) fn new(keys: &'a [String]) -> Self {
        FinalStateChecker { keys }
    }

    /// Waits until the replicas have converged, compares them, and reads each key from all
    /// replicas. Returns the values that each key has.
    pub(super) fn check_convergence(&self, world: &mut World) -> Vec<(String, Vec<u64>)> {
        if world.profile.mixed || (world.profile.collections && world.profile.changes) {
            // Finish any layout change that was chosen just after the faults ended.
            finish_change(world, false);
        }
        if world.profile.linearizable {
            check_linearizable_at_rest(world);
            return Vec::new();
        }
        if world.profile.has_only_crdts() {
            check_crdts_at_rest(world);
            return Vec::new();
        }
        if world.profile.targets_alterations() {
            return self.check_alterations_at_rest(world);
        }
        // List the keys before any read has repaired replicas, so that the listing itself must
        // resolve their differences.
        let mut listed = list_all(world, Quorum::All);
        world.run_for(SETTLE_US);
        if listed.is_none() {
            // List again. The first listing may have triggered a repair whose sync failed, and that
            // disk has been replaced by now.
            listed = list_all(world, Quorum::All);
        }
        run_until_converged(world);
        // Keep running, to check that the replicas remain converged.
        world.run_for(STABLE_US);
        check_hints_are_gone(world);
        if listed.is_none() {
            // List again, because a node that lost data cannot list keys until it has recovered.
            listed = list_all(world, Quorum::All);
        }
        // Converge again. Idempotency records of increments may have expired meanwhile, and their
        // tombstones must be garbage-collected.
        run_until_converged(world);
        // Compare the replicas before any read has repaired them.
        self.compare_registers(world);
        world.publish(Observation::Converged);
        check_no_maintenance_is_left(world);
        check_key_counts(world);
        check_corruption_was_injected(world);
        // Read all keys once to trigger read repair.
        self.read_all(world);
        world.run_for(SETTLE_US);
        let final_values = self.read_final_values(world);
        self.compare_registers(world);
        // The replicas of other keys may differ for a moment, because they remove expired
        // idempotency records at different times.
        let limit_us = world.extend_for_slow_links(CONVERGE_US);
        world.run_until(limit_us, HOST_STATS_US, |world| {
            all_differences(world).is_empty()
        });
        world.violations.extend(all_differences(world));
        if world.actors.needs(ActorRequirement::TimeToWatch) {
            world.run_for(WATCH_US);
        }
        ActorRegistry::each_workload(world, |workload, world| workload.check(world));
        let live: Vec<String> = final_values
            .iter()
            .filter(|(_, values)| !values.is_empty())
            .map(|(key, _)| key.clone())
            .collect();
        let again = list_all(world, Quorum::Majority);
        for listed in [listed, again] {
            if listed.as_ref() != Some(&live) {
                world.violations.push(format!(
                    "at rest a listing shows {listed:?}, but the keys with values are {live:?}"
                ));
            }
        }
        world.run_for(SETTLE_US);
        world.publish(Observation::Quiescent);
        check_all_become_idle(world);
        check_dropped_rows_are_gone(world);
        // Skip nodes outside the layout. No peer queries them, so they may know of bucket changes
        // that no other node has.
        let members = world
            .cluster
            .settled_layout
            .nodes()
            .iter()
            .map(|n| n.id.0 as usize);
        let tables: Vec<_> = members
            .filter_map(|i| world.cluster.hosts[i].node.as_ref())
            .map(|node| node.inspect().buckets())
            .collect();
        if tables.windows(2).any(|pair| pair[0] != pair[1]) {
            world
                .violations
                .push(format!("at rest the bucket tables differ: {tables:?}"));
        }
        // A backup can find keys only if the bucket table lists their bucket.
        let lists_bucket = |table: &Vec<_>| {
            table
                .iter()
                .any(|entry: &BucketEntry| entry.name == BUCKET && entry.is_in_use())
        };
        let has_keys = final_values.iter().any(|(_, values)| !values.is_empty());
        if has_keys && !tables.iter().all(lists_bucket) {
            world.violations.push(format!(
                "at rest there are keys in a bucket that no table names: {tables:?}"
            ));
        }
        if world.profile.mixed && world.profile.alters_regions() {
            check_keyspace_purge(world);
        }
        check_sales(world);
        final_values
    }

    /// Runs the shorter final checks of the alteration profiles. Returns the values of each key.
    fn check_alterations_at_rest(&self, world: &mut World) -> Vec<(String, Vec<u64>)> {
        // Finish any layout change that was chosen just after the faults ended.
        finish_change(world, false);
        if world.scope.may_corrupt() {
            // Give scrubs time to find corruption that causes no replica divergence.
            world.run_for(STABLE_US);
        }
        if world.profile.lifecycle {
            converge_with_empty_logs(world);
        }
        run_until_converged(world);
        world.violations.extend(all_differences(world));
        check_hints_are_gone(world);
        check_no_maintenance_is_left(world);
        check_corruption_was_injected(world);
        check_keyspace_purge(world);
        let final_values = self.read_final_values(world);
        ActorRegistry::each_workload(world, |workload, world| workload.check(world));
        world.publish(Observation::Quiescent);
        final_values
    }

    /// Reads each key from all replicas, which must succeed. Returns the values of each key.
    fn read_final_values(&self, world: &mut World) -> Vec<(String, Vec<u64>)> {
        let mut final_values = Vec::new();
        for (key, values) in self.read_all(world) {
            match values {
                Some(values) => final_values.push((key.clone(), values)),
                None => world.violations.push(format!(
                    "key {key}: the healed cluster does not respond to a read of all replicas"
                )),
            }
        }
        final_values
    }

    /// Reads all keys at the same time, each from all its replicas through a random node. Returns
    /// the values of each key, or `None` if there was no valid response.
    fn read_all(&self, world: &mut World) -> Vec<(String, Option<Vec<u64>>)> {
        let mut reads = Vec::new();
        for key in self.keys {
            let request = Request::Get(Get::new(BUCKET, key.clone(), read_options(Quorum::All)));
            let node = world.random_node();
            let caller = world.send_own_request(0, node, request);
            reads.push((key.clone(), caller));
        }
        world.run_for(SETTLE_US);
        let mut results = Vec::new();
        for (key, caller) in reads {
            let response = world.requests.own_responses.remove(&caller);
            let values = match response.map(Response::into_key_response) {
                None => None,
                Some(Ok(KeyResponse::Found(KeyContent::Values { siblings, .. }))) => {
                    let values = siblings.iter().filter_map(|sibling| {
                        std::str::from_utf8(&sibling.value.data).ok()?.parse().ok()
                    });
                    Some(values.collect())
                }
                Some(Ok(KeyResponse::Absent)) => Some(Vec::new()),
                Some(other) => {
                    world.violations.push(format!(
                        "key {key}: at rest, a read of all replicas gave {other:?}"
                    ));
                    None
                }
            };
            results.push((key, values));
        }
        results
    }

    /// Reports the differences between the replicas of each key in [`BUCKET`].
    fn compare_registers(&self, world: &mut World) {
        for key in self.keys {
            let found = differences(world, BUCKET, key, world.cluster.replicas_of_key(key));
            world.violations.extend(found);
        }
    }
}

/// Runs the shorter final checks of a run with only linearizable buckets.
fn check_linearizable_at_rest(world: &mut World) {
    converge_with_empty_logs(world);
    world.violations.extend(all_differences(world));
    check_hints_are_gone(world);
    world.publish(Observation::Converged);
    check_no_maintenance_is_left(world);
    check_corruption_was_injected(world);
    if world.profile.alterations {
        check_keyspace_purge(world);
    }
    ActorRegistry::each_workload(world, |workload, world| workload.check(world));
    check_all_become_idle(world);
    world.publish(Observation::Quiescent);
}

/// Runs the shorter final checks of a run with only large collections or counters.
fn check_crdts_at_rest(world: &mut World) {
    if world.scope.may_corrupt() {
        // Give scrubs time to find corruption that causes no replica divergence.
        world.run_for(STABLE_US);
    }
    run_until_converged(world);
    world.violations.extend(all_differences(world));
    check_hints_are_gone(world);
    world.publish(Observation::Converged);
    check_no_maintenance_is_left(world);
    check_corruption_was_injected(world);
    ActorRegistry::each_workload(world, |workload, world| workload.check(world));
    world.publish(Observation::Quiescent);
}

/// Lists the whole bucket in pages of two keys, each from a random node. Returns `None` if a
/// page was rejected or got no response.
fn list_all(world: &mut World, r: Quorum) -> Option<Vec<String>> {
    let mut keys = Vec::new();
    let mut after = None;
    loop {
        let request = Request::List(ListRequest {
            bucket: BUCKET.to_owned(),
            after,
            limit: 2,
            options: read_options(r),
            ..ListRequest::default()
        });
        let Response::Listed(listing) = world.submit_and_wait(request)? else {
            return None;
        };
        keys.extend(listing.keys);
        match listing.next {
            Some(next) => after = Some(next),
            None => return Some(keys),
        }
    }
}

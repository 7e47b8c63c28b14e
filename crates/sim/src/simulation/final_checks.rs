//! The end of a run: the replicas must converge. Then they are compared, and each key is read from
//! all replicas.

use quorate_protocol::{
    BucketEntry, Get, KeyContent, KeyResponse, ListRequest, Quorum, Request, Response,
};

use super::sales::check_sales;
use crate::checkers::convergence::{
    CONVERGE_US, all_differences, check_all_become_idle, check_corruption_was_injected,
    check_counts, check_dropped_rows_are_gone, check_hints_are_gone, check_no_maintenance_is_left,
    converge, converge_with_empty_logs, differences,
};
use crate::checkers::keyspace_purge::check_keyspace_purge;
use crate::clients::BUCKET;
use crate::faults::completion::finish_change;
use crate::requests::reading;
use crate::world::actors::{ActorRegistry, ActorRequirement, Observation};
use crate::world::{HOST_STATS_US, SETTLE_US, World};

/// How long the cluster runs after convergence, to check that the replicas stay equal. Covers two
/// anti-entropy intervals and some garbage collection of tombstones.
const STABLE_US: u64 = 12_000_000;
/// How much longer a run with watchers rests. A watcher lists its prefix once a minute, and may
/// then take five seconds to give up a session. The checks before have taken 18 s of this time.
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
            // A layout may have been chosen just after the faults had ended.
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
        if world.profile.is_about_alterations() {
            return self.check_alterations_at_rest(world);
        }
        // List the keys before any read has repaired replicas, so that the listing itself must
        // resolve their differences.
        let mut listed = list_all(world, Quorum::All);
        world.run_for(SETTLE_US);
        if listed.is_none() {
            // The listing failed. The reason may be that it repaired replicas, and that a disk then
            // failed to sync. By now, that disk has been replaced.
            listed = list_all(world, Quorum::All);
        }
        converge(world);
        // Check that this does not change.
        world.run_for(STABLE_US);
        check_hints_are_gone(world);
        if listed.is_none() {
            // A node that lost data cannot list keys until it has recovered.
            listed = list_all(world, Quorum::All);
        }
        // Idempotency records of increments may have expired meanwhile. They leave tombstones,
        // which are garbage-collected.
        converge(world);
        // Compare the replicas before any read has repaired them.
        self.compare_registers(world);
        world.publish(Observation::Converged);
        check_no_maintenance_is_left(world);
        check_counts(world);
        check_corruption_was_injected(world);
        // The first reads repair the replicas.
        self.read_all(world);
        world.run_for(SETTLE_US);
        let shown = self.values_at_rest(world);
        self.compare_registers(world);
        // The replicas of other keys may differ for a moment, because they remove expired
        // idempotency records at different times.
        let limit_us = world.allow_for_slow_links(CONVERGE_US);
        world.run_until(limit_us, HOST_STATS_US, |world| {
            all_differences(world).is_empty()
        });
        world.violations.extend(all_differences(world));
        if world.actors.needs(ActorRequirement::TimeToWatch) {
            world.run_for(WATCH_US);
        }
        ActorRegistry::each_workload(world, |workload, world| workload.check(world));
        let live = shown.iter().filter(|(_, values)| !values.is_empty());
        let live: Vec<String> = live.map(|(key, _)| key.clone()).collect();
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
        // Nodes outside of the layout are left out. They may know of bucket changes that no other
        // node has heard of, because no node asks them.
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
        // Without the name, no backup could find the keys.
        let is_named = |table: &Vec<_>| {
            let mut entries = table.iter();
            entries.any(|entry: &BucketEntry| entry.name == BUCKET && entry.is_in_use())
        };
        let has_keys = shown.iter().any(|(_, values)| !values.is_empty());
        if has_keys && !tables.iter().all(is_named) {
            world.violations.push(format!(
                "at rest there are keys in a bucket that no table names: {tables:?}"
            ));
        }
        if world.profile.mixed && world.profile.alters_regions() {
            check_keyspace_purge(world);
        }
        check_sales(world);
        shown
    }

    /// The shorter end of a run that is only about alterations. Returns the values of each key.
    fn check_alterations_at_rest(&self, world: &mut World) -> Vec<(String, Vec<u64>)> {
        // A layout may have been chosen just after the faults had ended.
        finish_change(world, false);
        if world.scope.may_corrupt() {
            // Scrubs find the corruption that makes no replica differ.
            world.run_for(STABLE_US);
        }
        if world.profile.lifecycle {
            converge_with_empty_logs(world);
        }
        converge(world);
        world.violations.extend(all_differences(world));
        check_hints_are_gone(world);
        check_no_maintenance_is_left(world);
        check_corruption_was_injected(world);
        check_keyspace_purge(world);
        let shown = self.values_at_rest(world);
        ActorRegistry::each_workload(world, |workload, world| workload.check(world));
        world.publish(Observation::Quiescent);
        shown
    }

    /// Reads each key from all replicas, which must succeed. Returns the values of each key.
    fn values_at_rest(&self, world: &mut World) -> Vec<(String, Vec<u64>)> {
        let mut shown = Vec::new();
        for (key, values) in self.read_all(world) {
            match values {
                Some(values) => shown.push((key.clone(), values)),
                None => world.violations.push(format!(
                    "key {key}: the healed cluster does not respond to a read of all replicas"
                )),
            }
        }
        shown
    }

    /// Reads all keys at the same time, each from all its replicas through a random node. Returns
    /// the values of each key, or `None` if there was no valid response.
    fn read_all(&self, world: &mut World) -> Vec<(String, Option<Vec<u64>>)> {
        let mut reads = Vec::new();
        for key in self.keys {
            let request = Request::Get(Get::new(BUCKET, key.clone(), reading(Quorum::All)));
            let node = world.some_node();
            let caller = world.send_own_request(0, node, request);
            reads.push((key.clone(), caller));
        }
        world.run_for(SETTLE_US);
        let take_response = |(key, caller): (String, u64)| {
            let response = world.requests.own_responses.remove(&caller);
            let values = match response.map(Response::of_key) {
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
            (key, values)
        };
        reads.into_iter().map(take_response).collect()
    }

    /// Reports the differences between the replicas of each key in [`BUCKET`].
    fn compare_registers(&self, world: &mut World) {
        for key in self.keys {
            let found = differences(world, BUCKET, key, world.cluster.replicas_of(key));
            world.violations.extend(found);
        }
    }
}

/// The shorter end of a run that has only linearizable buckets.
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

/// The shorter end of a run that has only large collections or counters.
fn check_crdts_at_rest(world: &mut World) {
    if world.scope.may_corrupt() {
        // Scrubs find the corruption that makes no replica differ.
        world.run_for(STABLE_US);
    }
    converge(world);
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
            options: reading(r),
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

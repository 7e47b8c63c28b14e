//! The end of a run: the replicas must converge. Then they are compared, and each key is read from
//! all replicas.

use quorate_crdt::Grouping;
use quorate_protocol::{BucketEntry, BucketId};
use quorate_ring::{Partition, ReplicaSet};

use super::*;

impl World {
    /// The second phase: everything works again, except that links between regions may be slow. The
    /// replicas must converge.
    pub(crate) fn run_healing(&mut self) {
        self.healing = true;
        let has_full_disks = self.faults.kinds.contains(&FaultKind::FullDisk);
        let has_late_merges = self.faults.late_merges > 0.0;
        self.clocks_right_from = self.now + 1_000 * self.faults.late_ms();
        self.faults = FaultModel {
            os_durability: self.faults.os_durability,
            slow_link_delay_us: self.faults.slow_link_delay_us,
            parked_us_max: self.faults.parked_us_max,
            ..FaultModel::none()
        };
        self.network.heal();
        for node in 0..self.hosts.len() {
            if self.hosts[node].paused {
                self.resume(node);
            }
            // If a node's disk has failed, restart the node on a working disk with the surviving
            // data, as an operator would.
            if self.hosts[node].disk_failed && self.hosts[node].node.is_some() {
                self.crash(node, !self.faults.os_durability);
            }
            if self.hosts[node].node.is_none() {
                self.start(node);
            }
            self.hosts[node].jump_ms = 0;
            self.hosts[node].reads_fail = 0.0;
            self.hosts[node].disk.heal(Family::Hints);
            self.fill_disk(node, false);
        }
        if self.profile.retirements {
            self.bring_region_back();
        }
        if self.profile.lifecycle {
            self.finish_lifecycle();
            // A node that gains no partition may still need room to recover.
            self.finish_change(false);
        } else if self.profile.changes {
            self.finish_change(has_full_disks);
        }
        if self.profile.updates {
            self.finish_update();
        }
        if has_late_merges {
            // The last merges arrive, and garbage collection is slow in these seeds.
            self.run_for(6 * LATE_MERGE_US_MAX);
        }
        self.run_for(SETTLE_US);
        if self.needs(Need::TimeToExpire) {
            self.run_for(TTL_MS_MAX * 1_000 + 2 * self.ttl_skew_us + SWEEP_US);
        }
        if self.drops() > 0 || self.needs(Need::TimeToCompareTables) {
            // A message about a drop may have been lost on a working link. Then a node hears of the
            // drop when it compares bucket tables. Each node compares with one other node at a
            // time.
            self.run_for(COMPARE_ALL_TABLES_US);
        }
    }

    /// Waits until the replicas have converged, compares them, and reads each key from all
    /// replicas. Returns the values that each key has.
    pub(crate) fn check_convergence(&mut self) -> Vec<(String, Vec<u64>)> {
        if self.profile.mixed {
            // A layout may have been chosen just after the faults had ended.
            self.finish_change(false);
        }
        if self.profile.linearizable {
            self.check_linearizable_at_rest();
            return Vec::new();
        }
        if self.profile.is_about_alterations() {
            return self.check_alterations_at_rest();
        }
        // List the keys before any read has repaired replicas, so that the listing itself must
        // resolve their differences.
        let mut listed = self.list_all(Quorum::All);
        self.run_for(SETTLE_US);
        if listed.is_none() {
            // The listing failed. The reason may be that it repaired replicas, and that a disk then
            // failed to sync. By now, that disk has been replaced.
            listed = self.list_all(Quorum::All);
        }
        self.converge();
        // Check that this does not change.
        self.run_for(STABLE_US);
        self.check_hints_are_gone();
        if listed.is_none() {
            // A node that lost data cannot list keys until it has recovered.
            listed = self.list_all(Quorum::All);
        }
        // Idempotency records of increments may have expired meanwhile. They leave tombstones,
        // which are garbage-collected.
        self.converge();
        // Compare the replicas before any read has repaired them.
        self.compare_registers();
        self.check_overwrites_at_rest();
        self.check_no_maintenance_is_left();
        self.check_counts();
        self.check_corruption_was_injected();
        // The first reads repair the replicas.
        self.read_all();
        self.run_for(SETTLE_US);
        let shown = self.values_at_rest();
        self.compare_registers();
        // The replicas of other keys may differ for a moment, because they remove expired
        // idempotency records at different times.
        let limit_us = self.allow_for_slow_links(CONVERGE_US);
        self.run_until(limit_us, HOST_STATS_US, |world| {
            world.all_differences().is_empty()
        });
        self.violations.extend(self.all_differences());
        if self.needs(Need::TimeToWatch) {
            self.run_for(WATCH_US);
        }
        self.with_each_workload(|workload, world| workload.check(world));
        let live = shown.iter().filter(|(_, values)| !values.is_empty());
        let live: Vec<String> = live.map(|(key, _)| key.clone()).collect();
        let again = self.list_all(Quorum::Majority);
        for listed in [listed, again] {
            if listed.as_ref() != Some(&live) {
                self.violations.push(format!(
                    "at rest a listing shows {listed:?}, but the keys with values are {live:?}"
                ));
            }
        }
        self.run_for(SETTLE_US);
        self.check_all_answered(None);
        self.check_all_become_idle();
        self.check_dropped_rows_are_gone();
        // Nodes outside of the layout are left out. They may know of bucket changes that no other
        // node has heard of, because no node asks them.
        let members = self.settled_layout.nodes().iter().map(|n| n.id.0 as usize);
        let tables: Vec<_> = members
            .filter_map(|i| self.hosts[i].node.as_ref())
            .map(|node| node.inspect().buckets())
            .collect();
        if tables.windows(2).any(|pair| pair[0] != pair[1]) {
            self.violations
                .push(format!("at rest the bucket tables differ: {tables:?}"));
        }
        // Without the name, no backup could find the keys.
        let is_named = |table: &Vec<_>| {
            let mut entries = table.iter();
            entries.any(|entry: &BucketEntry| entry.name == BUCKET && entry.is_in_use())
        };
        let has_keys = shown.iter().any(|(_, values)| !values.is_empty());
        if has_keys && !tables.iter().all(is_named) {
            self.violations.push(format!(
                "at rest there are keys in a bucket that no table names: {tables:?}"
            ));
        }
        if self.profile.mixed && self.profile.alters_regions() {
            self.check_erasure();
        }
        self.check_sales();
        self.check_work();
        shown
    }

    /// Reads each key from all replicas, which must succeed. Returns the values of each key.
    fn values_at_rest(&mut self) -> Vec<(String, Vec<u64>)> {
        let mut shown = Vec::new();
        for (key, values) in self.read_all() {
            match values {
                Some(values) => shown.push((key.clone(), values)),
                None => self.violations.push(format!(
                    "key {key}: the healed cluster does not answer a read of all replicas"
                )),
            }
        }
        shown
    }

    /// The shorter end of a run that is only about alterations. Returns the values of each key.
    fn check_alterations_at_rest(&mut self) -> Vec<(String, Vec<u64>)> {
        // A layout may have been chosen just after the faults had ended.
        self.finish_change(false);
        if self.may_corrupt() {
            // Scrubs find the corruption that makes no replica differ.
            self.run_for(STABLE_US);
        }
        if self.profile.lifecycle {
            self.converge_with_empty_logs();
        }
        self.converge();
        self.violations.extend(self.all_differences());
        self.check_hints_are_gone();
        self.check_no_maintenance_is_left();
        self.check_corruption_was_injected();
        self.check_erasure();
        let shown = self.values_at_rest();
        self.with_each_workload(|workload, world| workload.check(world));
        self.check_all_answered(None);
        self.check_work();
        shown
    }

    /// Runs until the replicas have converged, and checks that all Paxos logs are empty by then.
    fn converge_with_empty_logs(&mut self) {
        let log_entries = |world: &World| -> Vec<usize> {
            let nodes = world.hosts.iter().map(|host| host.node.as_ref());
            let counts = nodes.map(|node| node.map_or(0, |node| node.inspect().log_entries()));
            counts.collect()
        };
        // No client reads meanwhile, so the replicas must finish their logs by themselves.
        let limit_us = self.allow_for_slow_links(CONVERGE_US);
        self.run_until(limit_us, HOST_STATS_US, |world| {
            log_entries(world).iter().all(|count| *count == 0) && world.has_converged()
        });
        let counts = log_entries(self);
        if counts.iter().any(|count| *count > 0) {
            let why = format!("at rest, the logs of the nodes have {counts:?} entries");
            self.violations.push(why);
        }
    }

    /// The shorter end of a run that has only linearizable buckets.
    fn check_linearizable_at_rest(&mut self) {
        self.converge_with_empty_logs();
        self.violations.extend(self.all_differences());
        self.check_hints_are_gone();
        self.check_overwrites_at_rest();
        self.check_no_maintenance_is_left();
        self.check_corruption_was_injected();
        if self.profile.alterations {
            self.check_erasure();
        }
        self.with_each_workload(|workload, world| workload.check(world));
        self.check_all_become_idle();
        self.check_all_answered(None);
        self.check_work();
    }

    /// Runs until all replicas are equal and no hints or maintenance are left, but not for longer
    /// than [`CONVERGE_US`].
    fn converge(&mut self) {
        let limit_us = self.allow_for_slow_links(CONVERGE_US);
        self.run_until(limit_us, HOST_STATS_US, World::has_converged);
    }

    /// Whether all replicas are equal and no hints or maintenance are left.
    pub(super) fn has_converged(&mut self) -> bool {
        let mut nodes = self.hosts.iter_mut().filter_map(|host| host.node.as_mut());
        nodes.all(|node| {
            node.inspect().maintenance_left().is_empty() && node.pending_hints().is_empty()
        }) && self.all_differences().is_empty()
    }

    /// Checks that each node becomes idle. The nodes need not be idle at the same time, because
    /// each of them starts maintenance now and then.
    fn check_all_become_idle(&mut self) {
        for i in 0..self.hosts.len() {
            let is_idle = |world: &World| {
                let node = world.hosts[i].node.as_ref();
                node.is_none_or(|node| node.inspect().is_idle())
            };
            self.run_until(SETTLE_US, CONNECTION_CHECK_US, |world| is_idle(world));
            if let Some(node) = self.hosts[i].node.as_ref().filter(|_| !is_idle(self)) {
                self.violations.push(format!(
                    "node {i} does not become idle: {} requests are under way, or \
                     it waits for something",
                    node.in_flight()
                ));
            }
        }
    }

    /// Checks that no node has maintenance left, such as tombstones to garbage-collect or corrupt
    /// keys to repair.
    fn check_no_maintenance_is_left(&mut self) {
        for (i, host) in self.hosts.iter_mut().enumerate() {
            let Some(node) = &mut host.node else { continue };
            let left = node.inspect().maintenance_left();
            if !left.is_empty() {
                let why = format!("node {i} still has maintenance to do at rest: {left}");
                self.violations.push(why);
            }
        }
    }

    /// Checks that each node knows how many keys it has, and that this is the number of entries in
    /// its Merkle trees.
    fn check_counts(&mut self) {
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = &host.node else { continue };
            let (counted, stored) = (node.inspect().keys_held(), node.inspect().keys_stored());
            if counted.is_none() || counted != stored {
                self.violations.push(format!(
                    "node {i} counts {counted:?} keys at rest, but stores {stored:?}"
                ));
            }
        }
    }

    /// Checks that no node has records or leaves of a generation that it knows to be dropped. A
    /// purge cannot find the leaf of a lost record.
    fn check_dropped_rows_are_gone(&mut self) {
        if self.may_corrupt() {
            return;
        }
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = &host.node else { continue };
            let entry = node
                .inspect()
                .buckets()
                .into_iter()
                .find(|entry| entry.name == BUCKET);
            let before = entry.map_or(0, |entry| entry.dropped_before());
            let [from, to] = [0, before].map(|generation| BucketId::new(BUCKET, generation).0);
            // The bucket id follows the partition, or the vnode and the position.
            for (family, at) in [(Family::Records, 2), (Family::Trees, 18)] {
                let rows = node.storage().scan(family, &[], None, usize::MAX);
                let mut rows = rows.iter().flatten();
                if rows.any(|(row, _)| (&from[..]..&to[..]).contains(&&row[at..])) {
                    let why = format!("node {i} has {} of a dropped bucket at rest", family.name());
                    self.violations.push(why);
                }
            }
        }
    }

    /// Checks a node that has just started. If it uses stored sums, they must count its keys.
    pub(super) fn check_stored_sums(&mut self, i: usize, node: &Node) {
        let counted = node.inspect().keys_held();
        if counted.is_some() && !self.may_corrupt() && counted != node.inspect().keys_stored() {
            self.violations.push(format!(
                "node {i} starts with sums of {counted:?} keys, but stores {:?}",
                node.inspect().keys_stored()
            ));
        }
    }

    /// Whether rows of disks may be corrupted or lost in this run.
    pub(super) fn may_corrupt(&self) -> bool {
        let is_corrupting =
            |a: &FaultKind| matches!(a, FaultKind::Corruption | FaultKind::RecordLoss);
        self.possible_faults.iter().any(is_corrupting)
    }

    /// Checks that nodes find corruption only if a disk was corrupted. A read that fails once is
    /// not corruption.
    fn check_corruption_was_injected(&mut self) {
        let found = self
            .events
            .get(&NodeEvent::CorruptionFound)
            .copied()
            .unwrap_or(0);
        if found > 0 && !self.may_corrupt() {
            self.violations.push(format!(
                "nodes found {found} corrupt records, but no disk was corrupted"
            ));
        }
    }

    /// Checks that no hints are left. All target nodes are running, so all hints must have been
    /// handed off.
    fn check_hints_are_gone(&mut self) {
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = &host.node else {
                continue;
            };
            let counted = node.pending_hints();
            let rows = node.storage().scan(Family::Hints, &[], None, usize::MAX);
            let rows = rows.map_or(usize::MAX, |rows| rows.len());
            if !counted.is_empty() || rows > 0 {
                self.violations.push(format!(
                    "node {i} still has {rows} hints at rest, and counts {counted:?}"
                ));
            }
        }
    }

    /// Lists the whole bucket in pages of two keys, each from a random node. Returns `None` if a
    /// page was refused or got no answer.
    fn list_all(&mut self, r: Quorum) -> Option<Vec<String>> {
        let mut keys = Vec::new();
        let mut after = None;
        loop {
            let request = Request::List(List {
                bucket: BUCKET.to_owned(),
                after,
                limit: 2,
                options: reading(r),
                ..List::default()
            });
            let Answer::Listed(listing) = self.ask_and_wait(request)? else {
                return None;
            };
            keys.extend(listing.keys);
            match listing.next {
                Some(next) => after = Some(next),
                None => return Some(keys),
            }
        }
    }

    /// Sends a request to a random node, and runs until the node answers.
    pub(super) fn ask_and_wait(&mut self, request: Request) -> Option<Answer> {
        let node = self.some_node();
        let caller = self.send_own_request(0, node, request);
        let is_answered = |world: &mut World| world.own_answers.contains_key(&caller);
        self.run_until(SETTLE_US, CONNECTION_CHECK_US, is_answered);
        self.own_answers.remove(&caller)
    }

    /// Reads all keys at the same time, each from all its replicas through a random node. Returns
    /// the values of each key, or `None` if there was no valid answer.
    fn read_all(&mut self) -> Vec<(String, Option<Vec<u64>>)> {
        let mut asked = Vec::new();
        for key in self.mix.keys.clone() {
            let request = Request::Get(Get::new(BUCKET, key.clone(), reading(Quorum::All)));
            let node = self.some_node();
            let caller = self.send_own_request(0, node, request);
            asked.push((key, caller));
        }
        self.run_for(SETTLE_US);
        let take_answer = |(key, caller): (String, u64)| {
            let answer = self.own_answers.remove(&caller);
            let values = match answer.map(Answer::of_key) {
                None => None,
                Some(Ok(KeyAnswer::Found(KeyContent::Values { siblings, .. }))) => {
                    let values = siblings.iter().filter_map(|sibling| {
                        std::str::from_utf8(&sibling.value.data).ok()?.parse().ok()
                    });
                    Some(values.collect())
                }
                Some(Ok(KeyAnswer::Absent)) => Some(Vec::new()),
                Some(other) => {
                    self.violations.push(format!(
                        "key {key}: at rest, a read of all replicas gave {other:?}"
                    ));
                    None
                }
            };
            (key, values)
        };
        asked.into_iter().map(take_answer).collect()
    }

    /// Reports the differences between the replicas of each key in [`BUCKET`].
    fn compare_registers(&mut self) {
        for key in &self.mix.keys {
            let found = self.differences(BUCKET, key, self.replicas_of(key));
            self.violations.extend(found);
        }
    }

    /// The differences between the replicas of all keys. There are none after convergence.
    pub(super) fn all_differences(&self) -> Vec<String> {
        let keys = self.keys_with_replicas().into_iter();
        keys.flat_map(|(bucket, key, replicas)| self.differences(&bucket, &key, replicas))
            .collect()
    }

    /// The bucket, the key and the replicas of each key of all workloads.
    pub(super) fn keys_with_replicas(&self) -> Vec<(String, String, Vec<usize>)> {
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let mut buckets: Vec<BucketEntry> =
            nodes.flat_map(|node| node.inspect().buckets()).collect();
        buckets.sort();
        let keys = self.workloads.iter().flat_map(|workload| workload.keys());
        let keys = keys.map(|(bucket, key)| {
            let replicas = self.replicas_in_bucket(&buckets, &bucket, &key);
            (bucket, key, replicas)
        });
        keys.collect()
    }

    /// Describes everything that is wrong with a key's records on its replicas. The replicas must
    /// have converged.
    fn differences(&self, bucket: &str, key: &str, replicas: Vec<usize>) -> Vec<String> {
        let mut found = Vec::new();
        let mut first: Option<(usize, Vec<Dot>)> = None;
        let (mut complete, mut lacking) = (None, None);
        for replica in replicas {
            let Some(node) = &self.hosts[replica].node else {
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
            let expired_up_to_ms = self.clock_ms(replica) - (self.ttl_skew_us + SWEEP_US) / 1_000;
            // An expired `lww` value hides earlier ones for a day.
            let expired = record.expired(expired_up_to_ms);
            for range in expired.filter(|_| !bucket.ends_with("lww")) {
                found.push(format!(
                    "key {key}: at rest node {replica} still has {}, which has expired",
                    range.dot
                ));
            }
            if quorate_crdt::lacks_data(&record) {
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

    /// The replicas of a key. Of each bucket, the last of these entries counts.
    fn replicas_in_bucket(&self, buckets: &[BucketEntry], bucket: &str, key: &str) -> Vec<usize> {
        let entry = buckets.iter().rfind(|entry| entry.name == bucket);
        let properties = entry.and_then(|entry| entry.properties.clone());
        let properties = properties.unwrap_or_default();
        let set = properties.replica_set(self.profile.copies);
        let set = set.expect("nodes have checked it");
        let grouping = Grouping::new(properties.kind.name(), properties.group_by.as_deref());
        let (bucket, key) = grouping.placed_by(bucket, key);
        let partition = self.settled_layout.partition_of(bucket, &key);
        self.replicas_of_set(partition, &set)
    }

    /// The primaries of a key in all layouts that any node uses.
    pub(super) fn replicas_of(&self, key: &str) -> Vec<usize> {
        self.replicas_of_partition(self.settled_layout.partition_of(BUCKET, key.as_bytes()))
    }

    /// The primaries of a partition in all layouts that any node uses, those of the latest first.
    pub(super) fn replicas_of_partition(&self, partition: Partition) -> Vec<usize> {
        self.replicas_of_set(partition, &self.default_set())
    }

    /// The same for a bucket with this replica set.
    pub(super) fn replicas_of_set(&self, partition: Partition, set: &ReplicaSet) -> Vec<usize> {
        // Nodes may use several layouts. Include the replicas of each.
        let mut replicas = Vec::new();
        for layout in self.layouts().iter().rev() {
            let primaries = layout.preference(partition, set).primaries;
            for replica in primaries.iter().map(|id| id.0 as usize) {
                if !replicas.contains(&replica) {
                    replicas.push(replica);
                }
            }
        }
        replicas
    }
}

//! Accessors through which the driver reads a node's state. Test-only accessors are in `inspector`.
//!
//! Nothing here affects the node's decisions. [`Node::set_request_log`] only changes what it
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{
    ExpiredDataUsage, LargeCounterKeys, LargestGroupStats, LargestPartitionStats,
    LayoutHistoryEntry, LayoutReply, LayoutRequest, LifecycleState, LiveLayouts, MaintenanceStatus,
    Message, NamedKeyspace, NonExpiringKeyStats, PendingHints, RegionLink, ReplicaReply,
    ReplicaRequest, Request, Slowness, Symptom, VnodeId,
};
use quorate_ring::{MachineReachability, NodeId, NodeSpec};
use quorate_storage::Storage;

use crate::api::{BucketRoute, Input, RecordCacheStats, RequestLogConfig, StartCommand};
use crate::cluster::clocks::skew::ClockState;
use crate::cluster::layouts::check_successor;
use crate::node::Node;
use crate::permissions::Permission;

/// The maximum number of buckets with large counters that a status response lists, to bound its
/// size.
const LARGE_COUNTER_BUCKETS_MAX: usize = 16;

impl Node {
    /// The number of requests that this node is currently coordinating or forwarding.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.coordinator.in_flight()
    }

    /// The number of requests that are waiting for their rows to be read from disk.
    #[must_use]
    pub fn parked(&self) -> usize {
        self.cx.parked.len()
    }

    /// Whether the node is [draining](Input::Drain), has responded to all requests, and all peers
    /// have confirmed that they have stopped forwarding.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.coordinator.is_drained()
    }

    /// Sets the reason why the driver is not yet ready to serve requests, or clears it with `None`.
    pub fn set_not_ready_reason(&mut self, reason: Option<String>) {
        self.awaited = reason;
    }

    /// Sets what the status reports as [`quorate_protocol::NodeStatus::same_host_peers`].
    pub fn set_same_host_peers(&mut self, peers: Option<Vec<u64>>) {
        self.same_host_peers = peers;
    }

    /// Checks whether this node can serve requests with local quorums, which requires that it reach
    /// a majority of the machines in its region. The nodes of a region therefore remain ready when
    /// the region is partitioned from the others.
    ///
    /// This is the single source of readiness for connecting clients, the status, the metrics and
    /// the HTTP endpoint.
    ///
    /// # Errors
    /// Returns the reason why the node is not ready.
    pub fn ready(&self) -> Result<(), String> {
        if let Some(reason) = self.cx.replica.disk.disk_failure() {
            return Err(format!("disk failed: {reason}"));
        }
        if let Some(symptom) = self.symptom()
            && self.cx.health.avoids(self.cx.config.me)
            // Count slowness only if no other node is avoided. Several slow nodes may simply be the
            // replicas of a hot key.
            && (symptom != Symptom::Slow || self.avoided().len() == 1)
        {
            return Err(format!("unhealthy: {}", symptom.text()));
        }
        if self.coordinator.is_draining() {
            return Err("shutting down".to_owned());
        }
        // The following checks need a layout that this node can trust.
        if !self.cx.may(Permission::Administer) {
            return Err(self.describe_state());
        }
        // Check each live layout separately. Otherwise nodes that are joining would raise the
        // majority that the old layout needs.
        let region = self.cx.layouts.node(self.cx.config.me).map(|me| &me.region);
        for layout in self.cx.layouts.live_layouts() {
            let mut nodes: Vec<&NodeSpec> = layout.nodes().iter().collect();
            // While this node's region is joining, the old layout has no nodes in it, so all nodes
            // of that layout count.
            if nodes.iter().any(|node| Some(&node.region) == region) {
                nodes.retain(|node| Some(&node.region) == region);
            }
            self.check_machine_majority(&nodes)?;
        }
        // Peers send a clock sample as soon as they connect. A node that is in no layout receives
        // none, and needs none to forward requests.
        let voters = self.cx.up_clock_voters();
        let has_report = voters.iter().any(|peer| self.cx.clocks.has_report(*peer));
        let awaits_sample = !voters.is_empty() && !has_report;
        let is_unchecked = self.cx.clock_skew.state() == ClockState::Unchecked;
        if region.is_some() && is_unchecked && awaits_sample {
            return Err("waiting for the initial clock skew check".to_owned());
        }
        if !self.cx.may(Permission::BeReady) {
            return Err(self.describe_state());
        }
        self.awaited.clone().map_or(Ok(()), Err)
    }

    /// Checks that this node reaches a majority of the machines of `nodes`. As in a quorum, dead
    /// nodes count for the size of the majority, but the remaining nodes together always suffice.
    fn check_machine_majority(&self, nodes: &[&NodeSpec]) -> Result<(), String> {
        let up = nodes.iter().filter(|n| self.cx.is_up(n.id)).count();
        let not_dead = nodes.iter().filter(|n| !self.cx.layouts.is_dead(n.id));
        if up >= not_dead.count() {
            return Ok(());
        }
        let reachability = MachineReachability::count(nodes.iter().copied(), |n| self.cx.is_up(n));
        if reachability.is_majority() {
            return Ok(());
        }
        let reason = format!(
            "only {up} of {} nodes in the local region are reachable, including this one",
            nodes.len()
        );
        if reachability.machines() == nodes.len() {
            return Err(reason);
        }
        Err(format!(
            "{reason} (on {} of {} machines)",
            reachability.machines_with_reachable_nodes(),
            reachability.machines()
        ))
    }

    /// Describes the lifecycle state, its reason, and any operator command that would end it.
    #[must_use]
    pub fn describe_state(&self) -> String {
        let state = self.state();
        if state == LifecycleState::Active {
            return "state is active".to_owned();
        }
        let hint = match self.awaited_command() {
            None => "",
            Some(StartCommand::FoundCluster) => {
                "; start the other nodes or, only for a new cluster, run `quorate create-cluster \
                 --config FILE` on this machine"
            }
            Some(StartCommand::ForceStart) => {
                "; start the other nodes or, if none has its original data directory, run \
                 `quorate force-start --config FILE` on the machine with the newest copy"
            }
        };
        format!("state is {}: {}{hint}", state.name(), state.reason())
    }

    /// Why this node is unhealthy, if it is. An unhealthy node remains ready if the cluster cannot
    /// avoid it.
    #[must_use]
    pub fn symptom(&self) -> Option<Symptom> {
        let mut unhealthy = self.cx.health.unhealthy();
        unhealthy.find_map(|(node, symptom)| (node == self.cx.config.me).then_some(symptom))
    }

    /// This node's latencies, if it is a latency outlier in its region.
    #[must_use]
    pub fn slowness(&self) -> Option<Slowness> {
        self.cx.health.slowness.verdict()
    }

    /// The milliseconds that this node adds to its wall clock, because most peers contradict it.
    #[must_use]
    pub fn clock_correction_ms(&self) -> i64 {
        let local_ms = self.cx.clocks.local_time_ms(self.cx.now);
        self.cx.replica.wall_clock().now_ms as i64 - local_ms as i64
    }

    /// The corrected wall-clock time in milliseconds since the Unix epoch, if another machine's
    /// clock agrees with it or the cluster has one machine.
    #[must_use]
    pub fn agreed_time_ms(&self) -> Option<u64> {
        let now_ms = self.cx.replica.wall_clock().now_ms;
        (now_ms > 0 && self.cx.clock_correction.has_agreeing_clock()).then_some(now_ms)
    }

    /// The nodes that this node avoids as coordinators, possibly including itself.
    #[must_use]
    pub fn avoided(&self) -> &[NodeId] {
        self.cx.health.avoided()
    }

    /// The peers whose failure the driver must always detect. For other peers, it must detect a
    /// failure only while a request to them is outstanding.
    #[must_use]
    pub fn monitored(&self) -> &BTreeSet<NodeId> {
        self.cx.monitoring.monitored()
    }

    /// The age of the oldest commit that was not yet durable at the latest input.
    #[must_use]
    pub fn disk_lag(&self) -> Duration {
        self.cx.replica.disk.disk_lag(self.cx.now)
    }

    /// Returns the size and counters of the cache for large collections.
    #[must_use]
    pub fn record_cache_stats(&self) -> RecordCacheStats {
        self.cx.replica.records.record_cache_stats()
    }

    /// The storage of this node, for the driver's statistics and for tests.
    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        self.cx.replica.disk.storage_for_driver()
    }

    /// Returns the storage so that the driver can close it. First persists the Merkle tree hashes,
    /// so that the next start does not have to read all leaves, and the actor ids (rule R1).
    #[must_use]
    pub fn into_storage(mut self) -> Box<dyn Storage> {
        let own = self.cx.own_vnodes();
        self.cx.replica.disk.store_commit_reports();
        for vnode in self.coordinator.proposers.with_unchosen_entries() {
            self.cx.replica.vnodes.renew_actor(vnode);
        }
        self.cx.seal_actors();
        self.cx.replica.store_hashes(&own);
        self.cx.replica.into_storage()
    }

    /// The size of the writes queued for this node's disk, in bytes.
    #[must_use]
    pub fn disk_backlog_bytes(&self) -> u64 {
        self.cx.replica.disk.backlog_bytes() as u64
    }

    /// Whether the state loss reported through [`Config::loss`](crate::Config::loss) has been
    /// persisted, after which the driver need not report it again.
    #[must_use]
    pub fn is_loss_recorded(&self) -> bool {
        self.cx.replica.disk.is_loss_recorded()
    }

    // ---- Status ----

    /// The timeout for requests that do not specify one.
    #[must_use]
    pub fn default_timeout(&self) -> Duration {
        self.cx.config.limits.timeout
    }

    /// The network time that a request may need, excluding queueing. A remote region counts as
    /// three round trips, because a write may be forwarded and may read first. The local region
    /// counts as one, because its measured round trip time grows with the load.
    #[must_use]
    pub fn network_latency(&self) -> Duration {
        self.cx
            .host_stats
            .links
            .iter()
            // Skip idle peers, whose measurements are outdated.
            .filter(|(node, _)| !self.cx.monitoring.is_idle(**node))
            .map(|(node, link)| {
                let round_trips = if self.cx.is_in_own_region(*node) {
                    1
                } else {
                    3
                };
                link.round_trip * round_trips
            })
            .max()
            .unwrap_or_default()
    }

    /// Returns the status of background maintenance. `keys_with_tombstones` is always 0 here,
    /// because counting those keys reads the disk and is done only for a client's status request.
    pub fn maintenance_status(&mut self) -> MaintenanceStatus {
        let totals = self.anti_entropy.totals();
        let (done, partitions) = self.cx.bootstrap_progress();
        MaintenanceStatus {
            exchanges: totals.exchanges,
            exchanges_aborted: totals.aborted,
            differing_keys: totals.keys,
            exchange_rounds: totals.rounds,
            exchange_bytes: totals.bytes,
            keys_with_tombstones: 0,
            missing_value_checks_active: self.cx.replica.damage.queued_check_count() as u64,
            corrupt_keys: self.cx.replica.damage.corrupt_key_count(),
            recovering: self.recovering_vnodes() as u64,
            catching_up: self.anti_entropy.vnodes_catching_up(&self.cx) as u64,
            bootstrap_partitions: partitions as u64,
            bootstrap_partitions_done: done as u64,
            pending_cleanup: self.membership.cleanups().len() as u64,
            state: self.state(),
            oldest: self.cx.oldest_exchange(),
            gc_backlog_seconds: self.gc.backlog_age(&self.cx).map(|age| age.as_secs()),
            work: self.progress.report(self.cx.now),
        }
    }

    /// The number of vnodes with tombstones awaiting garbage collection.
    #[must_use]
    pub fn vnodes_with_tombstones(&self) -> usize {
        self.cx.replica.records.vnodes_with_tombstones().len()
    }

    /// The number of vnodes that are recovering from state loss, excluding bootstrapping vnodes.
    pub(crate) fn recovering_vnodes(&self) -> usize {
        self.count_incomplete(|vnode| !self.cx.is_bootstrapping(vnode))
    }

    pub(super) fn count_incomplete(&self, predicate: impl Fn(VnodeId) -> bool) -> usize {
        let mut own = self.cx.vnodes_in_use();
        own.retain(|vnode| !self.cx.replica.vnodes.is_complete(*vnode) && predicate(*vnode));
        own.len()
    }

    /// This node's largest partition, as measured by the scrubs since startup.
    #[must_use]
    pub fn largest_partition(&self) -> Option<LargestPartitionStats> {
        let (largest, average_bytes) = self.cx.replica.vnodes.largest_partition()?;
        let group = largest.largest_group().and_then(|group| {
            Some(LargestGroupStats {
                bucket: self.cx.buckets.bucket_name(group.bucket)?.to_owned(),
                group: group.group.clone(),
                bytes: group.bytes(),
            })
        });
        Some(LargestPartitionStats {
            bytes: largest.bytes,
            average_bytes,
            group,
        })
    }

    /// The first few buckets with keys whose counter totals are near their size limit.
    pub(crate) fn large_counters(&self) -> Vec<LargeCounterKeys> {
        self.cx
            .replica
            .records
            .large_counters()
            .iter()
            .filter_map(|(id, keys)| {
                let bucket = self.cx.buckets.bucket_name(id)?.to_owned();
                Some(LargeCounterKeys { bucket, keys })
            })
            .take(LARGE_COUNTER_BUCKETS_MAX)
            .collect()
    }

    /// The disk space used by expired values that await confirmation, or `None` if there are none.
    pub(crate) fn expired_space(&self) -> Option<ExpiredDataUsage> {
        self.cx.buckets.buckets_confirming_expiry().next()?;
        let (blocked_bytes, nodes) = self.expired_data.blocked_backlog(&self.cx);
        let space = ExpiredDataUsage {
            grace_period_bytes: self.cx.replica.records.grace_period_bytes(),
            blocked_bytes,
            waits_for: nodes.into_iter().map(|n| self.cx.name_of(n)).collect(),
        };
        (space != ExpiredDataUsage::default()).then_some(space)
    }

    /// Among the buckets whose clients expect eviction, returns the one that has gained the most
    /// non-expiring keys.
    pub(crate) fn keys_without_ttl(&self) -> Option<NonExpiringKeyStats> {
        let (bucket, keys) = self
            .cx
            .replica
            .records
            .non_expiring_growth()
            .filter(|(bucket, keys)| {
                **keys > 0
                    && self
                        .cx
                        .buckets
                        .generation_rules(**bucket)
                        .properties()
                        .expects_eviction
            })
            .max_by_key(|(_, keys)| **keys)?;
        Some(NonExpiringKeyStats {
            bucket: self.cx.buckets.bucket_name(*bucket)?.to_owned(),
            keys: keys.unsigned_abs(),
        })
    }

    /// Describes the faults that an operator must fix: a skewed wall clock, or mismatched `secret`
    /// files. Each description is a sentence without a final period.
    #[must_use]
    pub fn faults(&self) -> Vec<String> {
        let secrets = self.peers_with_other_secret().map(|node| {
            format!(
                "cluster secret mismatch between {} and {}",
                self.cx.name_of(self.cx.config.me),
                self.cx.name_of(node)
            )
        });
        self.cx.clock_fault().into_iter().chain(secrets).collect()
    }

    /// The number of reachable peers whose `secret` file differs from this node's.
    #[must_use]
    pub fn secret_mismatch_count(&self) -> usize {
        self.peers_with_other_secret()
            .filter(|node| self.cx.is_up(*node))
            .count()
    }

    /// The peers whose latest report showed a different secret.
    fn peers_with_other_secret(&self) -> impl Iterator<Item = NodeId> {
        let own = self.cx.config.secret.id();
        self.cx
            .peers
            .iter()
            .filter(move |(_, peer)| peer.secret.is_some_and(|secret| secret != own))
            .map(|(node, _)| *node)
    }

    /// The values of the settings that must match on all nodes, by their names in `node.toml`.
    pub(crate) fn cluster_settings(&self) -> BTreeMap<String, String> {
        let auto_create = self.cx.config.defaults.auto_create;
        let limits = &self.cx.config.limits;
        BTreeMap::from([
            ("auto_create_buckets".into(), auto_create.to_string()),
            ("max_siblings".into(), limits.max_siblings.to_string()),
            ("value_bytes_max".into(), limits.value_bytes_max.to_string()),
        ])
    }

    /// The number and size of the hints that this node holds, per target node.
    #[must_use]
    pub fn pending_hints(&self) -> Vec<PendingHints> {
        let held = self.cx.replica.hints.usage().iter();
        held.map(|(target, held)| PendingHints {
            node: self.cx.name_of(*target),
            count: held.count,
            bytes: held.bytes,
        })
        .collect()
    }

    // ---- Reports ----

    /// The status of each remote region.
    #[must_use]
    pub fn region_links(&mut self) -> Vec<RegionLink> {
        self.cx.region_links()
    }

    /// Configures which individual requests are logged from now on.
    pub fn set_request_log(&mut self, request_log: RequestLogConfig) {
        self.coordinator.set_request_log(request_log);
    }

    /// The layout history, oldest first. `None` if the disk cannot be read.
    #[must_use]
    pub fn layout_history(&self) -> Option<Vec<LayoutHistoryEntry>> {
        Some(self.cx.known_layouts().ok()?.history)
    }

    /// The keyspaces in use, with their names.
    #[must_use]
    pub fn named_keyspaces(&self) -> Vec<NamedKeyspace> {
        self.cx.buckets.named_keyspaces()
    }

    /// The live layouts that this node knows.
    #[must_use]
    pub fn layouts(&self) -> &LiveLayouts {
        self.cx.layouts.known()
    }

    /// The layout that is advertised to clients.
    #[must_use]
    pub fn described_layout(&self) -> &quorate_ring::Layout {
        self.cx.layouts.read_layout()
    }

    /// The digest of the bucket table. It changes whenever an entry does.
    #[must_use]
    pub fn bucket_table_digest(&self) -> u128 {
        self.cx.buckets.digest()
    }

    /// The routes of the buckets that were created or dropped, by name. All others have ungrouped
    /// keys.
    #[must_use]
    pub fn bucket_routes(&self) -> BTreeMap<String, BucketRoute> {
        self.cx.buckets.routes()
    }

    /// Returns the names of a key's primaries in all live layouts.
    #[must_use]
    pub fn primary_names(&self, bucket: &str, key: &str) -> Vec<String> {
        let target = self.cx.target(bucket, key);
        let primaries = target.policy.placement.primaries(target.vnode.partition);
        primaries
            .iter()
            .filter_map(|replica| self.cx.layouts.node(replica.node))
            .map(|node| node.name.clone())
            .collect()
    }

    /// Returns a bucket's generation, which each drop increments.
    #[must_use]
    pub fn generation_of(&self, bucket: &str) -> u32 {
        self.cx.buckets.resolve(bucket).0.generation()
    }

    /// Whether this node would accept the layouts that an input contains. True if it contains none.
    ///
    /// The driver connects to the nodes of a new layout before this node uses that layout. It must
    /// call this first. Otherwise a malicious message could make this node connect to any address.
    #[must_use]
    pub fn accepts_layouts_of(&self, input: &Input) -> bool {
        let known = self.membership.latest_layouts(&self.cx);
        match input {
            Input::Request(_, header, request @ Request::Apply(apply))
            | Input::Message(_, Message::Request(_, header, request @ Request::Apply(apply))) => {
                !self.coordinator.is_draining()
                    && self
                        .coordinator
                        .check_request(&self.cx, header, request)
                        .is_ok()
                    && self.membership.check_apply(&self.cx, apply, 0).is_ok()
            }
            Input::Message(_, Message::Replica(_, _, ReplicaRequest::Layout(message))) => {
                match &**message {
                    LayoutRequest::Announce(received) => known.merged_with(received).is_ok(),
                    LayoutRequest::Accept(_, proposed) => {
                        check_successor(known.newest(), proposed).is_ok()
                    }
                    LayoutRequest::Prepare(..) | LayoutRequest::Summary(_) => true,
                }
            }
            Input::Message(_, Message::Reply(_, ReplicaReply::Layout(reply))) => match &**reply {
                LayoutReply::State(received) => known.merged_with(received).is_ok(),
                _ => true,
            },
            _ => true,
        }
    }
}

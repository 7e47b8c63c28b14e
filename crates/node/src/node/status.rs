//! The state of a node that its driver reads. `inspector` has what only tests read.
//!
//! Nothing here changes what the node decides. [`Node::set_request_log`] only sets what it reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::{
    BucketId, ExpiredDataUsage, LargeCounterKeys, LargestGroupStats, LargestPartitionStats,
    LayoutHistoryEntry, LayoutReply, LayoutRequest, LifecycleState, LiveLayouts, MaintenanceStatus,
    Message, NonExpiringKeyStats, PendingHints, RegionLink, ReplicaReply, ReplicaRequest, Request,
    Symptom, VnodeId,
};
use quorate_ring::{NodeId, NodeSpec};
use quorate_storage::Storage;

use crate::api::{Input, RecordCacheStats, RequestLogConfig, StartCommand};
use crate::cluster::clocks::ClockState;
use crate::cluster::layouts::follows;
use crate::node::Node;
use crate::permissions::Permission;

/// Bounds the size of a status response.
const LARGE_COUNTER_BUCKETS_MAX: usize = 16;

impl Node {
    /// The number of requests that this node coordinates or forwards right now.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.coordinator.in_flight()
    }

    /// The number of requests that wait until their rows are read from the disk.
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

    /// Sets what the driver still waits for before this node can serve requests. `None` for
    /// nothing.
    pub fn set_awaited(&mut self, what: Option<String>) {
        self.awaited = what;
    }

    /// Whether this node can serve requests with local quorums. For this, it must reach a majority
    /// of the nodes in its region. So all nodes of a region stay ready if the region is cut off
    /// from the others.
    ///
    /// Every response to the question whether a node is ready comes from here: to clients that
    /// connect, in the status, in the metrics, and over HTTP.
    ///
    /// # Errors
    /// A sentence that gives the reason.
    pub fn ready(&self) -> Result<(), String> {
        if let Some(reason) = self.cx.replica.disk_failure() {
            return Err(format!("disk failed: {reason}"));
        }
        if let Some(symptom) = self.symptom()
            && self.cx.health.avoids(self.cx.config.me)
            // Several slow nodes may only be the replicas of a hot key.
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
        for layout in self.cx.layouts.writing() {
            let mut nodes: Vec<&NodeSpec> = layout.nodes().iter().collect();
            // While this node's region is joining, the old layout has no nodes there. Then all its
            // nodes count.
            if nodes.iter().any(|node| Some(&node.region) == region) {
                nodes.retain(|node| Some(&node.region) == region);
            }
            let up = nodes.iter().filter(|n| self.cx.is_up(n.id)).count();
            let left = nodes.iter().filter(|n| !self.cx.layouts.is_dead(n.id));
            if up < (nodes.len() / 2 + 1).min(left.count()) {
                return Err(format!(
                    "only {up} of {} nodes in the local region are reachable, including this one",
                    nodes.len()
                ));
            }
        }
        // The other nodes send the time of their clocks as soon as they are connected. A node that
        // is in no layout does not get it, and does not need it to forward requests.
        let has_peer_up = self.cx.peers.values().any(|peer| peer.up);
        let is_unchecked = self.cx.clock_state() == ClockState::Unchecked;
        if region.is_some() && has_peer_up && is_unchecked && !self.cx.clocks.has_peer_samples() {
            return Err("waiting for the initial clock skew check".to_owned());
        }
        if !self.cx.may(Permission::BeReady) {
            return Err(self.describe_state());
        }
        self.awaited.clone().map_or(Ok(()), Err)
    }

    /// The lifecycle state, its reason, and the command that ends it, if there is one.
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

    /// Why this node is unhealthy, if it is. It stays ready if the others cannot do without it.
    #[must_use]
    pub fn symptom(&self) -> Option<Symptom> {
        let mut unhealthy = self.cx.health.unhealthy();
        unhealthy.find_map(|(node, symptom)| (node == self.cx.config.me).then_some(symptom))
    }

    /// The nodes that this one avoids as coordinators, which may include itself.
    #[must_use]
    pub fn avoided(&self) -> &[NodeId] {
        self.cx.health.avoided()
    }

    /// The peers whose loss the driver must notice at all times. For other peers, it must notice
    /// the loss only while a request to them has no response.
    #[must_use]
    pub fn monitored(&self) -> &BTreeSet<NodeId> {
        self.cx.monitoring.monitored()
    }

    /// The age of the oldest commit that waited for the disk at the latest input.
    #[must_use]
    pub fn disk_lag(&self) -> Duration {
        self.cx.replica.disk_lag(self.cx.now)
    }

    /// The size and the counters of the cache of large collections.
    #[must_use]
    pub fn record_cache_stats(&self) -> RecordCacheStats {
        self.cx.replica.record_cache_stats()
    }

    /// The storage of this node, for the driver's statistics and for tests.
    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        self.cx.replica.storage_for_driver()
    }

    /// Returns the storage, so that the driver can close it. The last commits store the sums of
    /// the Merkle trees. With them, the next start need not read all leaves.
    #[must_use]
    pub fn into_storage(mut self) -> Box<dyn Storage> {
        let own = self.cx.own_vnodes();
        self.cx.replica.store_commit_reports();
        self.cx.replica.store_hashes(&own);
        self.cx.replica.into_storage()
    }

    /// The size of the writes that wait for this node's disk, in bytes.
    #[must_use]
    pub fn disk_backlog_bytes(&self) -> u64 {
        self.cx.replica.backlog_bytes() as u64
    }

    /// Whether the disk has a record of the loss that [`Config::loss`](crate::Config::loss)
    /// reported. From then on, the driver need not report it again.
    #[must_use]
    pub fn is_loss_recorded(&self) -> bool {
        self.cx.replica.is_loss_recorded()
    }

    // ---- Status ----

    /// The timeout of requests that do not give one.
    #[must_use]
    pub fn default_timeout(&self) -> Duration {
        self.cx.config.limits.timeout
    }

    /// The time that a request may spend on links without any queue. Between regions, a write may
    /// be forwarded, and may read first. Within a region, one round trip counts, because its
    /// measurement grows with the load.
    #[must_use]
    pub fn network_latency(&self) -> Duration {
        let trips = |node| if self.cx.is_in_own_region(node) { 1 } else { 3 };
        // The measurements of idle peers are outdated.
        let links = self.cx.host_stats.links.iter();
        let links = links.filter(|(node, _)| !self.cx.monitoring.is_idle(**node));
        let latencies = links.map(|(node, link)| link.round_trip * trips(*node));
        latencies.max().unwrap_or_default()
    }

    /// The state of this node's maintenance. `keys_with_tombstones` is always 0 here, because
    /// counting these keys reads the disk. They are counted only when a client asks for the status.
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
            missing_value_checks_active: self.cx.replica.keys_to_check() as u64,
            corrupt_keys: self.cx.replica.corrupt_key_count(),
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

    /// The number of vnodes with tombstones that wait for garbage collection.
    #[must_use]
    pub fn vnodes_with_tombstones(&self) -> usize {
        self.cx.replica.vnodes_with_tombstones().len()
    }

    /// The number of vnodes that recover after a loss of state. Vnodes that are being bootstrapped
    /// do not count.
    pub(crate) fn recovering_vnodes(&self) -> usize {
        self.count_incomplete(|vnode| !self.cx.is_bootstrapping(vnode))
    }

    pub(super) fn count_incomplete(&self, which: impl Fn(VnodeId) -> bool) -> usize {
        let mut own = self.cx.vnodes_in_use();
        own.retain(|vnode| !self.cx.replica.is_complete(*vnode) && which(*vnode));
        own.len()
    }

    /// This node's largest partition, as the scrubs since its start found it.
    #[must_use]
    pub fn largest_partition(&self) -> Option<LargestPartitionStats> {
        let (largest, average_bytes) = self.cx.replica.largest_partition()?;
        let group = largest.largest_group().and_then(|group| {
            Some(LargestGroupStats {
                bucket: self.cx.buckets.name_of(group.bucket)?.to_owned(),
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
            .large_counters()
            .iter()
            .filter_map(|(id, keys)| {
                let bucket = self.cx.buckets.name_of(id)?.to_owned();
                Some(LargeCounterKeys { bucket, keys })
            })
            .take(LARGE_COUNTER_BUCKETS_MAX)
            .collect()
    }

    /// The disk space of expired values that wait for confirmation. `None` if there is none.
    pub(crate) fn expired_space(&self) -> Option<ExpiredDataUsage> {
        self.cx.buckets.confirming_expiry().next()?;
        let (blocked_bytes, nodes) = self.expired_data.waiting(&self.cx);
        let space = ExpiredDataUsage {
            grace_period_bytes: self.cx.replica.grace_period_bytes(),
            blocked_bytes,
            waits_for: nodes.into_iter().map(|n| self.cx.name_of(n)).collect(),
        };
        (space != ExpiredDataUsage::default()).then_some(space)
    }

    /// The bucket that has grown most by keys without an expiry time, if its clients expect
    /// eviction.
    pub(crate) fn keys_without_ttl(&self) -> Option<NonExpiringKeyStats> {
        let grown = self.cx.replica.non_expiring_growth();
        let kind = |bucket: &BucketId| self.cx.buckets.rules_of(*bucket).properties();
        let grown = grown.filter(|(bucket, keys)| **keys > 0 && kind(bucket).expects_eviction);
        let (bucket, keys) = grown.max_by_key(|(_, keys)| **keys)?;
        Some(NonExpiringKeyStats {
            bucket: self.cx.buckets.name_of(*bucket)?.to_owned(),
            keys: keys.unsigned_abs(),
        })
    }

    /// The faults that an operator has to fix: a wall clock that is off, or `secret` files that
    /// differ. Each one is a sentence without the full stop.
    #[must_use]
    pub fn faults(&self) -> Vec<String> {
        let own = self.cx.config.secret.id();
        let others = self.cx.peers.iter();
        let others = others.filter(|(_, peer)| peer.secret.is_some_and(|secret| secret != own));
        let secrets = others.map(|(node, _)| {
            format!(
                "cluster secret mismatch between {} and {}",
                self.cx.name_of(self.cx.config.me),
                self.cx.name_of(*node)
            )
        });
        self.cx.clock_fault().into_iter().chain(secrets).collect()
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

    /// The hints that this node holds, counted for each target node.
    #[must_use]
    pub fn pending_hints(&self) -> Vec<PendingHints> {
        let held = self.cx.replica.held().iter();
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

    /// Sets what to report of single requests from now on.
    pub fn set_request_log(&mut self, request_log: RequestLogConfig) {
        self.coordinator.set_request_log(request_log);
    }

    /// The layouts that this node remembers, the latest last. `None` if the disk cannot be read.
    #[must_use]
    pub fn layout_history(&self) -> Option<Vec<LayoutHistoryEntry>> {
        Some(self.cx.known_layouts().ok()?.history)
    }

    /// The live layouts that this node knows.
    #[must_use]
    pub fn layouts(&self) -> &LiveLayouts {
        self.cx.layouts.known()
    }

    /// The layout that clients get.
    #[must_use]
    pub fn described_layout(&self) -> &quorate_ring::Layout {
        self.cx.layouts.reading()
    }

    /// How often a bucket was dropped.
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
                    && self.coordinator.check(&self.cx, header, request).is_ok()
                    && self.membership.check_apply(&self.cx, apply, 0).is_ok()
            }
            Input::Message(_, Message::Replica(_, _, ReplicaRequest::Layout(message))) => {
                match &**message {
                    LayoutRequest::Announce(received) => known.merged_with(received).is_ok(),
                    LayoutRequest::Accept(_, proposed) => follows(known.newest(), proposed).is_ok(),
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

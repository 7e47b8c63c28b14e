//! The metrics of a node, exported at `/metrics` for Prometheus.
//!
//! Each node has its own registry, because several nodes may run in one process. The counters are
//! looked up when the node starts. Counting a request then takes only atomic additions, without
//! label lookups or locks. Only scrapes, and the updates once a second, take locks. Labels have few
//! values, such as operations, nodes and regions. Bucket names and keys are never labels.
//!
//! Each metric is one row in a table, and becomes a field of the same name. The macros are in
//! `table`.
//!
//! `docs/reference/metrics.md` lists all metrics. A test compares it with the exported ones.

mod events;
mod gateway;
mod gossip;
mod http;
mod labels;
mod maintenance;
mod node;
mod notify;
mod process;
mod redis;
mod regions;
mod registry;
mod scrape;
mod table;
mod traffic;
mod warnings;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::info::Info;
use quorate_node::{Node, WorkClass};
use quorate_protocol::{
    KeyContent, KeyResponse, PendingHints, Rejection, ReplicaRequest, Request, Response,
};
use quorate_ring::NodeSpec;
use quorate_storage::disk::Counters;

pub(crate) use gateway::GatewayMetrics;
pub(crate) use http::FrontendStats;
use labels::{OPERATIONS, OUTCOMES, REASONS, REPLICA_REQUESTS};
pub(crate) use labels::{Operation, reason_name};
pub(crate) use node::NodeSample;
use registry::Registry;
pub(crate) use scrape::{Scrape, ScrapeEncoder};
pub(crate) use table::SetMetric;
use table::{DurationHistogram, metrics_by_label, or_unknown};

/// The metrics of one node.
pub(crate) struct Metrics {
    pub(crate) work: node::Work,
    pub(crate) events: events::EventCounters,
    pub(crate) maintenance: maintenance::Maintenance,
    members: gossip::Members,
    gossip: gossip::Gossip,
    regions: regions::Regions,
    pub(crate) spans: node::Spans,
    pub(crate) delays: node::Delays,
    pub(crate) http: http::HttpMetrics,
    pub(crate) backups: node::Backups,
    pub(crate) partitions: node::Partitions,
    pub(crate) health: node::Health,
    pub(crate) warnings: warnings::Warnings,
    pub(crate) notify: notify::Notifications,
    pub(crate) notify_rejections: notify::Rejections,
    /// The counters of the storage engine.
    pub(crate) storage: Arc<Counters>,
    /// The request counters by operation and outcome, looked up in advance so that counting needs
    /// no label lookup.
    requests: [[Counter; OUTCOMES.len()]; OPERATIONS.len()],
    durations: Vec<DurationHistogram>,
    rejected: Vec<Counter>,
    replica_requests: Vec<Counter>,
    /// The peers that had pending hints at the last update.
    hints_of: Mutex<BTreeSet<String>>,
    /// The region pairs that currently have exported series.
    region_pairs: Mutex<BTreeSet<regions::RegionPair>>,
    samples: Mutex<traffic::SampleHistory>,
    frontends: Arc<FrontendStats>,
    registry: Registry,
}

impl Metrics {
    pub(crate) fn new(
        own: &NodeSpec,
        storage: &Arc<Counters>,
        frontends: &Arc<FrontendStats>,
    ) -> Self {
        let mut registry = Registry::with_build_info();
        let info = Info::new(vec![
            ("id", own.id.0.to_string()),
            ("name", own.name.clone()),
            ("region", own.region.clone()),
            ("zone", own.zone.clone()),
        ]);
        registry.register("node", "Node identity", info);
        let work = node::Work::register(&mut registry);
        let requests = OPERATIONS.map(|operation| {
            OUTCOMES.map(|outcome| {
                let labels = [("operation", operation), ("outcome", outcome)];
                work.requests.get_or_create(&labels)
            })
        });
        let metrics = Metrics {
            requests,
            durations: metrics_by_label(&work.request_duration_seconds, "operation", &OPERATIONS),
            rejected: metrics_by_label(&work.rejected, "reason", REASONS),
            replica_requests: metrics_by_label(&work.replica_requests, "kind", REPLICA_REQUESTS),
            work,
            events: events::EventCounters::register(&mut registry),
            maintenance: maintenance::Maintenance::register(&mut registry),
            members: gossip::Members::register(&mut registry),
            gossip: gossip::Gossip::register(&mut registry),
            regions: regions::Regions::register(&mut registry),
            spans: node::Spans::register(&mut registry),
            delays: node::Delays::register(&mut registry),
            http: http::HttpMetrics::register(&mut registry, &frontends.http),
            backups: node::Backups::register(&mut registry),
            partitions: node::Partitions::register(&mut registry),
            health: node::Health::register(&mut registry),
            warnings: warnings::Warnings::new(&mut registry),
            notify: notify::Notifications::register(&mut registry),
            notify_rejections: notify::Rejections::register(&mut registry),
            storage: Arc::clone(storage),
            hints_of: Mutex::default(),
            region_pairs: Mutex::default(),
            samples: Mutex::default(),
            frontends: Arc::clone(frontends),
            registry: {
                process::register_storage(&mut registry, storage);
                redis::register(&mut registry, &frontends.redis);
                registry
            },
        };
        // Create the series of every work class now, so that they are exported before their first
        // update.
        let classes = WorkClass::ALL.map(|(_, name)| name);
        metrics_by_label(&metrics.work.background_seconds, "class", &classes);
        metrics.members.update(&[]);
        metrics.health.disk_free_bytes.report(or_unknown(None));
        metrics
    }

    /// Counts a request from one of this node's clients.
    pub(crate) fn record_request(&self, request: &Request) {
        if let Request::Write(write) = request {
            self.work.put_bytes.inc_by(write.bytes() as u64);
        }
    }

    /// Counts a response to one of this node's clients.
    pub(crate) fn record_response(
        &self,
        operation: Operation,
        duration: Duration,
        response: &Response,
    ) {
        self.requests[operation.0][labels::outcome(response)].inc();
        self.durations[operation.0].0.record_duration(duration);
        match response {
            Response::Keys(keys) | Response::FencedKeys { keys, .. } => {
                for key in keys {
                    if let KeyResponse::Found(KeyContent::Values { siblings, .. }) = key {
                        let bytes: usize = siblings.iter().map(|s| s.value.data.len()).sum();
                        self.work.get_bytes.inc_by(bytes as u64);
                        let has_siblings = siblings.len() > 1;
                        self.work.reads_with_siblings.inc_by(has_siblings.into());
                    }
                }
            }
            Response::Rejected(rejection) => {
                self.rejected[labels::reason(rejection)].inc();
            }
            _ => {}
        }
    }

    /// Counts a request that was shed before it reached admission control.
    pub(crate) fn record_early_shed(&self) {
        self.delays.requests_shed.inc();
        self.rejected[labels::reason(&Rejection::Overloaded)].inc();
    }

    /// Returns the number of client requests rejected due to overload since startup.
    pub(crate) fn rejected_as_overloaded(&self) -> u64 {
        self.rejected[labels::reason(&Rejection::Overloaded)].get()
    }

    /// Counts a request from another node to this node as a replica.
    pub(crate) fn record_replica_request(&self, request: &ReplicaRequest) {
        self.replica_requests[labels::replica_request(request)].inc();
    }

    /// Updates the background scheduler metrics.
    pub(crate) fn update_background_work(&self, node: &Node) {
        self.work
            .background_share_percent
            .report(node.background_share_percent());
        for (class, name) in WorkClass::ALL {
            let counter = self
                .work
                .background_seconds
                .get_or_create(&[("class", name)]);
            let seconds = node.background_time(class).as_secs_f64();
            counter.inc_by((seconds - counter.get()).max(0.0));
        }
    }

    /// Updates the gossip metrics.
    pub(crate) fn update_gossip(&self, gossip: &quorate_gossip::Gossip) {
        let states: Vec<_> = gossip.states().map(|(_, state)| state).collect();
        self.members.update(&states);
        self.gossip.update(&gossip.counts());
    }

    /// Creates the pending hint series for these peers, so that they are exported even when 0.
    pub(crate) fn add_peers<'a>(&self, peers: impl IntoIterator<Item = &'a String>) {
        for peer in peers {
            let label = [("peer", peer.clone())];
            self.work.hints_pending.get_or_create(&label);
            self.work.hints_pending_bytes.get_or_create(&label);
        }
    }

    /// Updates the per-peer counts of pending hints.
    pub(crate) fn update_hints(&self, pending: &[PendingHints]) {
        let mut targets = lock(&self.hints_of);
        let before = std::mem::take(&mut *targets);
        targets.extend(pending.iter().map(|hints| hints.node.clone()));
        for peer in targets.union(&before) {
            let hints = pending.iter().find(|hints| hints.node == *peer);
            let label = [("peer", peer.clone())];
            let (count, bytes) = hints.map_or((0, 0), |hints| (hints.count, hints.bytes));
            let work = &self.work;
            work.hints_pending.get_or_create(&label).report(count);
            work.hints_pending_bytes.get_or_create(&label).report(bytes);
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

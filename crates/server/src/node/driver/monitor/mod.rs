//! Measures a node once a second, for its status, its metrics and its log.

use std::time::Duration;

use quorate_node::{Event, HostStats, Node, SlowRequest, Time};
use quorate_protocol::{HostCapacity, NonMember, TrafficStats};
use quorate_report::LocalChecks;
use quorate_storage::Stats;

use super::clock::{WallClock, uptime};
use super::roster::Roster;
use crate::node::backups::BackupReport;
use crate::node::environment::Environment;
use crate::node::event::HostSample;
use crate::node::peers::table::PeerTable;
use crate::node::requests::PendingRequests;
use crate::observe::metrics::{NodeSample, SetMetric as _};
use crate::observe::slow::SlowLog;

mod health;
mod latency;
mod overload;
mod recovery;

use health::HealthLog;
use latency::LatencyWindow;
pub(super) use latency::next_lag_probe;
use overload::OverloadLog;
use recovery::RecoveryLog;

/// The readings from which one second's measurements start.
pub(super) struct Tick<'a> {
    pub(super) now: Time,
    pub(super) sample: &'a HostSample,
    pub(super) storage: Stats,
}

impl Tick<'_> {
    pub(super) fn uptime(&self) -> Duration {
        uptime(self.now)
    }
}

#[derive(Default)]
pub(super) struct Monitor {
    pub(super) wall_clock: WallClock,
    capacity: Option<HostCapacity>,
    backups: BackupReport,
    health: HealthLog,
    latency: LatencyWindow,
    overload: OverloadLog,
    recovery: RecoveryLog,
    slow_log: SlowLog,
    local_checks: LocalChecks,
}

impl Monitor {
    pub(super) fn new(env: &Environment<'_>, backups: BackupReport) -> Self {
        Monitor {
            capacity: env.checked.host_capacity(),
            backups,
            ..Monitor::default()
        }
    }

    pub(super) fn count_event(&mut self, env: &Environment<'_>, event: Event) {
        if event == Event::Recovered {
            self.recovery.count_partition();
        }
        env.metrics.events.count(event);
    }

    pub(super) fn add_slow(&mut self, env: &Environment<'_>, slow: &SlowRequest, roster: &Roster) {
        env.metrics.delays.slow_requests.inc();
        self.slow_log.add(&env.config.name, roster.names(), slow);
    }

    /// Measures the host and the load. The caller adds the clock, links and certificates.
    pub(super) fn measure(
        &mut self,
        env: &Environment<'_>,
        tick: &Tick<'_>,
        node: &mut Node,
        peers: &PeerTable,
        pending: &mut PendingRequests,
    ) -> HostStats {
        let metrics = &env.metrics;
        let limit = pending.admission().limit().unwrap_or(0);
        metrics.work.concurrency_limit.report(limit);
        metrics.update_background_work(node);
        // Look up the flow's name only here, because that is too expensive for every rejection.
        if let Some(flow) = pending.take_flow_without_memory()
            && let Some(name) = env.handle.access.credential_name(flow)
        {
            env.record_limit_hit(&name, "response memory");
        }
        let frontends = &env.config.frontends;
        let serves_redis = frontends.addresses.or(env.config.machine).redis.is_some();
        HostStats {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: tick.uptime().as_secs(),
            records: tick.storage.records_estimate,
            disk_bytes: tick.sample.used_bytes,
            disk_free_bytes: tick.sample.free_bytes,
            disk_reserve_bytes: tick.sample.reserve_bytes,
            reads_hang: tick.storage.reads_hang,
            corrupt_files: node.storage().corrupt_files(),
            is_saturated: self.health.was_saturated_since_last_check(tick.uptime()),
            traffic: TrafficStats {
                slow: self.slow_log.latest(),
                overload: self
                    .overload
                    .measure(env, tick.now, pending.admission(), node),
                throttled_clients: frontends.limits.throttled_clients.recent(),
                redis: serves_redis.then(|| metrics.recent_redis_traffic()),
                ..metrics.recent_traffic()
            },
            latency: self.latency.measure(env, tick.uptime(), node, peers),
            capacity: self.capacity,
            backup: self.backups.get(),
            failed_colocated_nodes: env.machine.failures.borrow().clone(),
            ..HostStats::default()
        }
    }

    /// Updates the metrics of the host and the connections.
    pub(super) fn export_host(
        &self,
        env: &Environment<'_>,
        tick: &Tick<'_>,
        host: &HostStats,
        node: &Node,
        peers: &PeerTable,
        roster: &Roster,
    ) {
        if let Some(backup) = &host.backup {
            env.metrics
                .backups
                .update(backup, self.backups.missing_buckets());
        }
        if let Some(largest) = node.largest_partition() {
            env.metrics.partitions.update(&largest);
        }
        let layouts = node.layouts();
        let dialled = peers.all_dialled();
        let client_connections = peers.clients().count();
        env.metrics.health.update(&NodeSample {
            host,
            storage: &tick.storage,
            node,
            layout_version: layouts.newest().version(),
            peers: roster.members(layouts).count(),
            peers_up: dialled
                .filter(|(id, _)| layouts.node(*id).is_some())
                .count(),
            node_connections: peers.iter().count() - client_connections,
            client_connections,
        });
    }

    /// Updates the metrics of the node's status, including the warnings of `quorate status`.
    pub(super) fn export_status(
        &mut self,
        env: &Environment<'_>,
        tick: &Tick<'_>,
        node: &mut Node,
        duplicates: Vec<NonMember>,
    ) {
        let metrics = &env.metrics;
        let status = node.in_memory_status();
        metrics
            .maintenance
            .update(&status.maintenance, node.vnodes_with_tombstones());
        metrics.update_hints(&status.hints);
        metrics.update_regions(&status.regions);
        self.recovery
            .log(&env.config.name, tick.uptime(), &status.maintenance);
        let warnings = &metrics.warnings;
        warnings.update_settings(&status.cluster_settings);
        warnings
            .secret_mismatch_peers
            .report(node.secret_mismatch_count());
        let active = self.local_checks.run(
            status,
            duplicates,
            node.layouts(),
            || node.named_keyspaces(),
            || node.layout_history(),
        );
        warnings.update_warnings(&active);
    }

    pub(super) fn log_health(&mut self, env: &Environment<'_>, tick: &Tick<'_>, node: &Node) {
        let name = &env.config.name;
        self.health.log_full_disk(name, tick.sample);
        self.health.log_slow_disk(name, tick.storage.sync_time);
        self.health.log_symptom(name, node.symptom());
        self.health.log_slowness(name, node.slowness());
        self.health.log_faults(name, tick.uptime(), &node.faults());
    }
}

//! Node health monitoring: disk failures, and the measurements taken once a second.

use std::time::Duration;

use quorate_node::{HostStats, Input};
use quorate_protocol::{NodeStatus, Slowness, Symptom, TrafficStats};
use quorate_storage::Stats;
use quorate_storage::disk::is_transient;

use super::Driver;
use super::recovery::RecoveryLog;
use crate::node::event::HostSample;
use crate::observe::metrics::{NodeSample, SetMetric};

/// Faults are not logged until the node has been up for this long, because it has not heard from
/// its peers yet.
const FAULT_LOG_DELAY: Duration = Duration::from_secs(5);

/// The busy fraction above which the event loop thread counts as saturated. Time spent waiting for
/// a CPU counts as busy.
const SATURATED_FROM: f64 = 0.8;

/// The average sync duration at which a disk is logged as slow. A busy hard disk takes about a
/// tenth of this.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// The node's health at the last check, kept so that only changes are logged.
#[derive(Default)]
pub(super) struct HealthLog {
    /// Whether the disk was nearly full at the last check.
    disk_full: bool,
    /// Whether the disk was logged as slow, and has not recovered since.
    disk_slow: bool,
    /// Why the node was unhealthy at the last check.
    symptom: Option<Symptom>,
    /// Whether the node was slow at the last check.
    is_slow: bool,
    /// The uptime at the last check, and how long the node's thread had been busy until then.
    busy: (Duration, Duration),
    /// The number of faults at the last check.
    faults: usize,
    pub(super) recovery: RecoveryLog,
}

impl HealthLog {
    /// Logs once when the disk is nearly full, and once when it has free space again.
    fn log_full_disk(&mut self, node: &str, sample: &HostSample) {
        let full = sample.is_nearly_full();
        if full == self.disk_full {
            return;
        }
        self.disk_full = full;
        let free = sample.free_bytes;
        let reserved = sample.reserve_bytes;
        if full {
            tracing::warn!(
                node,
                free,
                reserved,
                "disk nearly full; rejecting new values, still serving reads and deletes"
            );
        } else {
            tracing::info!(node, free, reserved, "disk space recovered");
        }
    }

    /// Logs once when syncs become slow, and once when they take less than half of the threshold.
    fn log_slow_disk(&mut self, node: &str, sync_time: Duration) {
        let average_sync_ms = sync_time.as_millis();
        if !self.disk_slow && sync_time >= SLOW_SYNC {
            self.disk_slow = true;
            tracing::warn!(
                node,
                average_sync_ms,
                "disk syncs are slow; check the disk and competing I/O"
            );
        } else if self.disk_slow && sync_time < SLOW_SYNC / 2 {
            self.disk_slow = false;
            tracing::info!(node, average_sync_ms, "disk sync latency recovered");
        }
    }

    /// Logs each change of the node's health.
    fn log_symptom(&mut self, node: &str, symptom: Option<Symptom>) {
        if std::mem::replace(&mut self.symptom, symptom) == symptom {
            return;
        }
        match symptom {
            Some(symptom) => tracing::warn!(node, "node unhealthy: {}", symptom.text()),
            None => tracing::info!(node, "node health restored"),
        }
    }

    /// Logs once when the node becomes slow, and once when it recovers.
    fn log_slowness(&mut self, node: &str, slowness: Option<Slowness>) {
        if std::mem::replace(&mut self.is_slow, slowness.is_some()) == slowness.is_some() {
            return;
        }
        match slowness {
            Some(slowness) => tracing::warn!(node, "node is slow: {slowness}"),
            None => tracing::info!(node, "node is no longer slow"),
        }
    }

    /// Whether the node's thread was saturated since the last call.
    fn was_saturated_since_last_check(&mut self, uptime: Duration) -> bool {
        let runtime = tokio::runtime::Handle::current().metrics();
        let busy = runtime.worker_total_busy_duration(0);
        let (uptime_before, busy_before) = std::mem::replace(&mut self.busy, (uptime, busy));
        busy.saturating_sub(busy_before) > (uptime - uptime_before).mul_f64(SATURATED_FROM)
    }

    /// Logs the faults that an operator has to fix, whenever their number changes.
    fn log_faults(&mut self, node: &str, uptime: Duration, faults: &[String]) {
        if uptime < FAULT_LOG_DELAY || faults.len() == self.faults {
            return;
        }
        for fault in faults {
            tracing::warn!(node, "{fault}");
        }
        if faults.is_empty() {
            tracing::info!(node, "clock skew and cluster secret checks passed");
        }
        self.faults = faults.len();
    }
}

impl Driver {
    /// Passes the result of commits to the sans-I/O node, and reports a failed disk.
    pub(super) fn on_commit(&mut self, input: Input) {
        let failed = match &input {
            Input::DiskFailed(reason) if is_transient(reason) => {
                let node = &self.config.name;
                tracing::error!(
                    node,
                    reason,
                    "disk not writable; writes suspended until space is available and the \
                     database reopens"
                );
                if let Some(failed) = self.config.failed.take() {
                    let _ = failed.send(());
                }
                true
            }
            Input::DiskFailed(reason) => {
                let node = &self.config.name;
                tracing::error!(
                    node,
                    reason,
                    "disk failed, writes disabled; restart the node on a healthy disk"
                );
                true
            }
            _ => false,
        };
        self.handle_input(input);
        if failed {
            if let Err(error) = self.config.marker.on_disk_failed() {
                let node = &self.config.name;
                tracing::warn!(node, %error, "failed to record disk failure in data directory");
            }
            self.update_readiness();
        }
    }

    /// Passes the once-per-second host measurements to the sans-I/O node and to the metrics.
    pub(super) fn on_host_sample(&mut self, sample: &HostSample) {
        let stats = self.node.storage().stats();
        self.update_admission(stats.sync_time);
        self.metrics.update_background_work(&self.node);
        let uptime = self.origin.elapsed();
        let certificate = self.config.certificates.validity();
        let failed_colocated_nodes = self.config.machine.failures.borrow().clone();
        let links = self.measure_traffic();
        let backup = self.config.backups.get();
        let (now, clock_ms) = self.read_wall_clock();
        let host = HostStats {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: uptime.as_secs(),
            records: stats.records_estimate,
            disk_bytes: sample.used_bytes,
            disk_free_bytes: sample.free_bytes,
            disk_reserve_bytes: sample.reserve_bytes,
            reads_hang: stats.reads_hang,
            corrupt_files: self.node.storage().corrupt_files(),
            is_saturated: self.health.was_saturated_since_last_check(uptime),
            clock_ms,
            certificate,
            links,
            traffic: TrafficStats {
                slow: self.slow_log.latest(),
                overload: self.measure_overload(),
                throttled_clients: self.recently_throttled(),
                redis: self
                    .config
                    .serves_redis
                    .then(|| self.metrics.recent_redis_traffic()),
                ..self.metrics.recent_traffic()
            },
            latency: self.measure_latency(uptime),
            capacity: self.config.capacity,
            backup,
            failed_colocated_nodes,
            revoked_peers: self.revoked_peers(),
        };
        self.report_health(&host, &stats);
        // Bypass `Driver::handle_input`, because the sans-I/O node needs the monotonic time at
        // which the wall clock was read.
        let input = Input::HostStats(Box::new(host));
        self.node.handle(now, input, &mut self.outputs);
        let status = self.node.in_memory_status();
        let with_tombstones = self.node.vnodes_with_tombstones();
        self.metrics
            .maintenance
            .update(&status.maintenance, with_tombstones);
        self.metrics.update_hints(&status.hints);
        self.metrics.update_regions(&status.regions);
        self.health
            .recovery
            .log(&self.config.name, uptime, &status.maintenance);
        self.export_warnings(status);
        let symptom = self.node.symptom();
        if symptom.is_some() {
            self.update_readiness();
        }
        let node = &self.config.name;
        let faults = self.node.faults();
        self.health.log_full_disk(node, sample);
        self.health.log_slow_disk(node, stats.sync_time);
        self.health.log_symptom(node, symptom);
        self.health.log_slowness(node, self.node.slowness());
        self.health.log_faults(node, uptime, &faults);
        self.check_lifecycle(uptime);
        let marker = &mut self.config.marker;
        if marker.has_unrecorded_loss()
            && self.node.is_loss_recorded()
            && let Err(error) = marker.on_loss_recorded()
        {
            let node = &self.config.name;
            tracing::warn!(node, %error, "failed to delete data loss marker file");
        }
    }

    /// Runs the health checks of `quorate status` on this node's status, and updates the metrics.
    fn export_warnings(&mut self, status: NodeStatus) {
        let metrics = &self.metrics.warnings;
        metrics.update_settings(&status.cluster_settings);
        let mismatches = self.node.secret_mismatch_count();
        metrics.secret_mismatch_peers.report(mismatches);
        let duplicates = self.duplicate_processes().collect();
        let active = self.local_checks.run(
            status,
            duplicates,
            self.node.layouts(),
            || self.node.named_keyspaces(),
            || self.node.layout_history(),
        );
        metrics.update_warnings(&active);
    }

    fn report_health(&self, host: &HostStats, storage: &Stats) {
        let (node_connections, client_connections) = self.connections.counts();
        let dialled = self.connections.all_dialled();
        if let Some(backup) = &host.backup {
            let missing_buckets = self.config.backups.missing_buckets();
            self.metrics.backups.update(backup, missing_buckets);
        }
        if let Some(largest) = self.node.largest_partition() {
            self.metrics.partitions.update(&largest);
        }
        self.metrics.health.update(&NodeSample {
            host,
            storage,
            node: &self.node,
            layout_version: self.layout_version(),
            peers: self.peers.keys().filter(|n| self.is_member(**n)).count(),
            peers_up: dialled.filter(|(n, _)| self.is_member(*n)).count(),
            node_connections,
            client_connections,
        });
    }
}

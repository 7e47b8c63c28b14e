//! The health of a node: failures of its disk, and the measurements of each second.

use std::time::Duration;

use quorate_node::{HostStats, Input};
use quorate_protocol::Traffic;
use quorate_storage::Stats;
use quorate_storage::rocks::is_transient;

use super::Driver;
use crate::host::neighbours::Neighbours;
use crate::observe::metrics::Measurements;
use crate::run::event::HostSample;

/// Faults are not logged before this time, because a node that has just started has not heard from
/// the others yet.
const FAULT_LOG_DELAY: Duration = Duration::from_secs(5);

/// The problems of this node that were last logged.
#[derive(Default)]
pub(super) struct HealthLog {
    /// Whether the disk was nearly full at the last check.
    disk_full: bool,
    /// Whether its reads hung at the last check.
    reads_hang: bool,
    /// The number of faults at the last check.
    faults: usize,
}

impl HealthLog {
    /// Logs once when the disk is nearly full, and once when it has free space again.
    fn log_full_disk(&mut self, node: &str, sample: &HostSample) {
        let full = sample.is_nearly_full();
        if full == self.disk_full {
            return;
        }
        self.disk_full = full;
        let (free, reserved) = (sample.free_bytes, sample.reserve_bytes);
        if full {
            tracing::warn!(
                node,
                free,
                reserved,
                "the disk is nearly full: new values are refused until there is free space; reads \
                 and deletes still work"
            );
        } else {
            tracing::info!(node, free, reserved, "the disk has enough free space again");
        }
    }

    /// Logs once when reads begin to hang, and once when they work again.
    fn log_hanging_reads(&mut self, node: &str, reads_hang: bool) {
        match (
            std::mem::replace(&mut self.reads_hang, reads_hang),
            reads_hang,
        ) {
            (false, true) => tracing::warn!(
                node,
                "reads of the disk take a second or more: this node leaves requests to the other \
                 replicas meanwhile"
            ),
            (true, false) => tracing::info!(
                node,
                "no read of the disk has hung for some seconds: this node takes requests again"
            ),
            _ => {}
        }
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
            tracing::info!(
                node,
                "this node's clock and secret agree with those of the others"
            );
        }
        self.faults = faults.len();
    }
}

impl Driver {
    /// Passes the result of commits to the core, and reports a failed disk.
    pub(super) fn on_commit(&mut self, input: Input) {
        let failed = match &input {
            Input::DiskFailed(reason) if is_transient(reason) => {
                let node = &self.config.name;
                tracing::error!(
                    node,
                    reason,
                    "the disk takes no writes: this node acknowledges none, and reopens its \
                     database once there is free space"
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
                    "the disk failed: this node acknowledges no writes until it is restarted on a \
                     working disk"
                );
                true
            }
            _ => false,
        };
        self.input(input);
        if failed {
            if let Err(error) = self.config.marker.on_disk_failed() {
                let node = &self.config.name;
                tracing::warn!(node, %error, "could not record the disk failure in the data \
                                              directory");
            }
            self.update_readiness();
        }
    }

    /// Passes the measurements of this second to the core and to the metrics.
    pub(super) fn on_host_sample(&mut self, sample: &HostSample) {
        let stats = self.node.storage().stats();
        self.update_admission(stats.sync_time);
        self.metrics.background_work(&self.node);
        let uptime = self.origin.elapsed();
        let certificate = self.config.certificates.times();
        let neighbours = self.config.neighbours.as_ref();
        let failed_neighbours = neighbours.map(Neighbours::failures).unwrap_or_default();
        let status = self.node.maintenance_status();
        let with_tombstones = self.node.vnodes_with_tombstones();
        self.metrics.maintenance.update(&status, with_tombstones);
        let pending = self.node.pending_hints();
        self.metrics.hints(self.peers.values(), &pending);
        let links = self.measure_traffic();
        let backup = self.config.backups.get();
        let serves_redis = self.config.http.redis_listen.is_some();
        let host = HostStats {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_s: uptime.as_secs(),
            records: stats.records_estimate,
            disk_bytes: sample.used_bytes,
            disk_free_bytes: sample.free_bytes,
            disk_reserve_bytes: sample.reserve_bytes,
            reads_hang: stats.reads_hang,
            clock_ms: sample.clock_ms,
            certificate,
            links,
            traffic: Traffic {
                slow: self.slow_log.latest(),
                redis: serves_redis.then(|| self.metrics.recent_redis_traffic()),
                ..self.metrics.recent_traffic()
            },
            backup,
            failed_neighbours,
        };
        self.report_health(&host, &stats);
        self.input(Input::HostStats(Box::new(host)));
        self.metrics.regions(&self.node.region_links());
        if stats.reads_hang {
            self.update_readiness();
        }
        let (node, faults) = (&self.config.name, self.node.faults());
        self.health.log_full_disk(node, sample);
        self.health.log_hanging_reads(node, stats.reads_hang);
        self.health.log_faults(node, uptime, &faults);
        let marker = &mut self.config.marker;
        if marker.has_unrecorded_loss()
            && self.node.is_loss_recorded()
            && let Err(error) = marker.on_loss_recorded()
        {
            let node = &self.config.name;
            tracing::warn!(node, %error, "recorded the data loss in the database, but could not \
                                          delete the marker file");
        }
    }

    fn report_health(&self, host: &HostStats, storage: &Stats) {
        let (node_connections, client_connections) = self.connections.counts();
        let dialled = self.connections.all_dialled();
        if let Some(backup) = &host.backup {
            self.metrics.backups.update(backup);
        }
        if let Some(largest) = self.node.largest_partition() {
            self.metrics.partitions.update(&largest);
        }
        self.metrics.health.update(&Measurements {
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

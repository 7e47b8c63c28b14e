//! Logs the changes of the node's health.

use std::time::Duration;

use quorate_protocol::{Slowness, Symptom};

use crate::node::event::HostSample;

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
}

impl HealthLog {
    /// Logs once when the disk is nearly full, and once when it has free space again.
    pub(super) fn log_full_disk(&mut self, node: &str, sample: &HostSample) {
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
    pub(super) fn log_slow_disk(&mut self, node: &str, sync_time: Duration) {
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
    pub(super) fn log_symptom(&mut self, node: &str, symptom: Option<Symptom>) {
        if std::mem::replace(&mut self.symptom, symptom) == symptom {
            return;
        }
        match symptom {
            Some(symptom) => tracing::warn!(node, "node unhealthy: {}", symptom.text()),
            None => tracing::info!(node, "node health restored"),
        }
    }

    /// Logs once when the node becomes slow, and once when it recovers.
    pub(super) fn log_slowness(&mut self, node: &str, slowness: Option<Slowness>) {
        if std::mem::replace(&mut self.is_slow, slowness.is_some()) == slowness.is_some() {
            return;
        }
        match slowness {
            Some(slowness) => tracing::warn!(node, "node is slow: {slowness}"),
            None => tracing::info!(node, "node is no longer slow"),
        }
    }

    /// Whether the node's thread was saturated since the last call.
    pub(super) fn was_saturated_since_last_check(&mut self, uptime: Duration) -> bool {
        let runtime = tokio::runtime::Handle::current().metrics();
        let busy = runtime.worker_total_busy_duration(0);
        let (uptime_before, busy_before) = std::mem::replace(&mut self.busy, (uptime, busy));
        busy.saturating_sub(busy_before) > (uptime - uptime_before).mul_f64(SATURATED_FROM)
    }

    /// Logs the faults that an operator has to fix, whenever their number changes.
    pub(super) fn log_faults(&mut self, node: &str, uptime: Duration, faults: &[String]) {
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

//! The metrics that are read from a node's maintenance status: anti-entropy, recovery of lost data,
//! and tombstone garbage collection. Events of maintenance are counted in [`super::events`].

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_protocol::MaintenanceStatus;

use super::Maker;

/// The metrics.
pub(super) struct Maintenance {
    rounds: Counter,
    bytes: Counter,
    recovering: Gauge,
    bootstrap_partitions: Gauge,
    bootstrap_partitions_done: Gauge,
    to_drop: Gauge,
    verified: Gauge,
    missing_value_checks_active: Gauge,
    corrupt: Gauge,
    with_tombstones: Gauge,
    oldest: Gauge,
}

impl Maintenance {
    pub(super) fn new(make: &mut Maker) -> Self {
        Maintenance {
            rounds: make.counter(
                "exchange_rounds",
                "Requests that exchanges sent to other nodes",
            ),
            bytes: make.counter(
                "exchange_bytes",
                "Bytes of the requests of exchanges and of their answers",
            ),
            bootstrap_partitions: make.gauge(
                "bootstrap_partitions",
                "During a layout change: partitions that this node holds in the newer layout",
            ),
            bootstrap_partitions_done: make.gauge(
                "bootstrap_partitions_done",
                "During a layout change: partitions that this node has received completely from \
                 their previous replicas",
            ),
            to_drop: make.gauge(
                "partitions_to_drop",
                "Partitions that no longer belong to this node, and whose data it has yet to \
                 delete",
            ),
            recovering: make.gauge(
                "partitions_recovering",
                "Partitions that answer no reads until their lost data is recovered from other \
                 replicas",
            ),
            verified: make.gauge(
                "verified",
                "1 once enough other nodes have reported whether this node lost data; until then \
                 it answers no reads that count replicas",
            ),
            missing_value_checks_active: make.gauge(
                "missing_value_checks_active",
                "Keys with a missing-value check in progress",
            ),
            corrupt: make.gauge(
                "corrupt_records",
                "Corrupt records that are not repaired yet",
            ),
            with_tombstones: make.gauge(
                "partitions_with_tombstones",
                "Partitions with tombstones that wait for garbage collection",
            ),
            oldest: make.gauge(
                "exchange_age_max_seconds",
                "Age of this node's least recent successful anti-entropy exchange, over all its \
                 replica pairs; -1 if it has none",
            ),
        }
    }

    /// Updates the metrics from the node's status.
    pub(super) fn update(&self, status: &MaintenanceStatus, with_tombstones: usize) {
        let store = |counter: &Counter, number: u64| {
            counter.inner().store(number, Ordering::Relaxed);
        };
        store(&self.rounds, status.exchange_rounds);
        store(&self.bytes, status.exchange_bytes);
        let set = |gauge: &Gauge, number: u64| {
            gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
        };
        set(&self.recovering, status.recovering);
        set(&self.bootstrap_partitions, status.bootstrap_partitions);
        set(
            &self.bootstrap_partitions_done,
            status.bootstrap_partitions_done,
        );
        set(&self.to_drop, status.to_drop);
        set(&self.verified, u64::from(!status.unverified));
        set(
            &self.missing_value_checks_active,
            status.missing_value_checks_active,
        );
        set(&self.corrupt, status.corrupt_keys);
        set(&self.with_tombstones, with_tombstones as u64);
        match &status.oldest {
            Some(oldest) => set(&self.oldest, oldest.seconds),
            None => {
                self.oldest.set(-1);
            }
        }
    }
}

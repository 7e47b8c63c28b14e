//! The metrics that are read from a node's maintenance status: anti-entropy, recovery of lost data,
//! and tombstone garbage collection. Events of maintenance are counted in [`super::events`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_protocol::MaintenanceStatus;

use super::table::{metrics, or_unknown};

metrics! {
    /// Background maintenance metrics.
    Maintenance(status: &MaintenanceStatus, with_tombstones: usize) {
        exchange_rounds: Counter = status.exchange_rounds,
            "Anti-entropy requests sent to other nodes";
        exchange_bytes: Counter = status.exchange_bytes,
            "Anti-entropy request and response bytes";
        bootstrap_partitions: Gauge = status.bootstrap_partitions,
            "Partitions assigned to this node by the current rebalance";
        bootstrap_partitions_done: Gauge = status.bootstrap_partitions_done,
            "Partitions bootstrapped during the current rebalance";
        partitions_pending_cleanup: Gauge = status.pending_cleanup,
            "Partitions pending cleanup after a rebalance";
        partitions_recovering: Gauge = status.recovering,
            "Partitions unavailable for reads while recovering from data loss";
        verified: Gauge = status.state.serves_quorum_reads(),
            "1 if the startup check for data loss is complete (required for quorum reads)";
        missing_value_checks_active: Gauge = status.missing_value_checks_active,
            "Keys with a consistency check in progress";
        corrupt_records: Gauge = status.corrupt_keys, "Corrupt records pending repair";
        partitions_with_tombstones: Gauge = with_tombstones,
            "Partitions with tombstones pending garbage collection";
        gc_backlog_age_seconds: Gauge = status.gc_backlog_seconds.unwrap_or(0),
            "Tombstone garbage collection lag in seconds";
        exchange_age_max_seconds: Gauge = or_unknown(status.oldest.as_ref().map(|o| o.seconds)),
            "Maximum time since the last successful anti-entropy exchange, across replica \
             pairs; -1 if none";
    }
}

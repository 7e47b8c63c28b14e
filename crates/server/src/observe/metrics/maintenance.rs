//! The metrics that are read from a node's maintenance status: anti-entropy, recovery of lost data,
//! and tombstone garbage collection. Events of maintenance are counted in [`super::events`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_protocol::MaintenanceStatus;

use super::table::{metrics, or_unknown};

metrics! {
    /// The metrics of maintenance.
    Maintenance(status: &MaintenanceStatus, with_tombstones: usize) {
        exchange_rounds: Counter = status.exchange_rounds,
            "Anti-entropy requests sent to other nodes";
        exchange_bytes: Counter = status.exchange_bytes,
            "Bytes of anti-entropy requests and their responses";
        bootstrap_partitions: Gauge = status.bootstrap_partitions,
            "During a rebalance: partitions that this node holds in the new ring layout";
        bootstrap_partitions_done: Gauge = status.bootstrap_partitions_done,
            "During a rebalance: partitions that this node has bootstrapped from their previous \
             replicas";
        partitions_pending_cleanup: Gauge = status.pending_cleanup,
            "Partitions that wait for cleanup on this node after a rebalance";
        partitions_recovering: Gauge = status.recovering,
            "Partitions that answer no reads until their lost data is recovered from other \
             replicas";
        verified: Gauge = status.state.serves_quorum_reads(),
            "1 once enough peers have responded to the rollback check at startup; until then this \
             node answers no reads that count replicas";
        missing_value_checks_active: Gauge = status.missing_value_checks_active,
            "Keys for which the replicas are voting on whether a missing value was deleted or lost";
        corrupt_records: Gauge = status.corrupt_keys, "Corrupt records that are not repaired yet";
        partitions_with_tombstones: Gauge = with_tombstones,
            "Partitions with tombstones that wait for garbage collection";
        gc_backlog_age_seconds: Gauge = status.gc_backlog_seconds.unwrap_or(0),
            "Time since the oldest unfinished pass of tombstone garbage collection was due";
        exchange_age_max_seconds: Gauge = or_unknown(status.oldest.as_ref().map(|o| o.seconds)),
            "Age of this node's least recent successful anti-entropy exchange, over all its \
             replica pairs; -1 if it has none";
    }
}

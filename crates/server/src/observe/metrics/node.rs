//! The tables of the metrics that the driver counts or measures.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_node::{HostStats, Node};
use quorate_protocol::{BackupStatus, LargestPartition};
use quorate_storage::Stats;

use super::table::{DurationHistogram, Labelled, metrics, or_unknown};

/// A metric with the name of another node as its label.
type ByPeer = Family<[(&'static str, String); 1], Gauge>;

metrics! {
    /// The requests and messages of a node.
    Work {
        requests: Labelled<Counter, 2>,
            "Answered requests of this node's own clients, by operation and outcome";
        request_duration_seconds: Labelled<DurationHistogram>,
            "Latency of the requests of this node's clients, including queueing, by operation";
        queueing_delay_seconds: DurationHistogram,
            "Time from the arrival of a message until the event loop had handled it; the oldest \
             message of each iteration counts";
        admission_delay_seconds: DurationHistogram, "Time that admitted requests waited in \
            admission control";
        concurrency_limit: Gauge,
            "Light requests that admission control allows in flight; 0 unless latency is high";
        background_seconds: Labelled<Counter<f64, AtomicU64>>,
            "Time of the event loop that background work took, by class";
        background_share_percent: Gauge,
            "Share of the event loop that background work may take while requests arrive";
        event_loop_lag_seconds: DurationHistogram,
            "Event loop lag: time that the loop was busy without a pause, while new events waited";
        hints_pending: ByPeer, "Hints stored for other nodes, by target node";
        hints_pending_bytes: ByPeer, "Bytes of hints stored for other nodes, by target node";
        rejected: Labelled<Counter>,
            "Rejected requests of this node's clients, by reason; they had no effect";
        replica_requests: Labelled<Counter>,
            "Requests from other nodes to this node as a replica, by kind";
        requests_in_flight: Gauge, "Requests that this node currently coordinates or has forwarded";
        put_bytes: Counter, "Bytes of the values that this node's clients wrote";
        get_bytes: Counter, "Bytes of the values that this node's clients read";
        reads_with_siblings: Counter, "Answers to this node's clients that contained siblings";
        quic_received_bytes: Counter, "Bytes of messages received from nodes and native clients";
        quic_sent_bytes: Counter, "Bytes of messages sent to nodes and native clients";
        background_dropped: Counter,
            "Background messages that were shed because 16 MiB were queued for their node; \
             anti-entropy delivers their data later";
        background_dropped_bytes: Counter, "Bytes of dropped background messages";
    }
}

metrics! {
    /// The spans of traces that this node has recorded.
    Spans {
        spans_exported: Counter, "Spans of traces that the OpenTelemetry collector accepted";
        spans_dropped: Counter,
            "Spans of traces that were lost, because the OpenTelemetry collector was unreachable, \
             too slow, or rejected them";
    }
}

metrics! {
    /// The requests that took too long.
    Delays {
        slow_requests: Counter,
            "Requests that took longer than slow_request_threshold, whether logged or not";
        requests_shed: Counter, "Requests that admission control rejected; they had no effect";
        replica_requests_expired: Counter,
            "Requests from other nodes that were shed, because they timed out in the queue";
    }
}

metrics! {
    /// The scheduled backups.
    Backups(status: &BackupStatus, missing_buckets: u64) {
        backup_failures: Counter = status.failures,
            "Scheduled backups of this node that failed";
        backup_last_timestamp_seconds: Gauge = status.last_s,
            "When the latest scheduled backup of any node began, in seconds since the Unix epoch; \
             0 if there is none";
        backup_missing_buckets: Gauge = missing_buckets,
            "Buckets that the latest backup lacks, because they could not be read";
    }
}

metrics! {
    /// The largest partition of the node.
    Partitions(largest: &LargestPartition) {
        partition_max_bytes: Gauge = largest.bytes,
            "Size of this node's largest partition when it was last scrubbed";
        partition_average_bytes: Gauge = largest.average_bytes,
            "Average size of the partitions with the same replication factor and regions";
        group_max_bytes: Gauge = largest.group.as_ref().map_or(0, |group| group.bytes),
            "Size of the largest group of keys in the largest partition";
    }
}

/// What the driver knows about its node, once a second.
pub(crate) struct NodeSample<'a> {
    pub(crate) node: &'a Node,
    pub(crate) host: &'a HostStats,
    pub(crate) storage: &'a Stats,
    pub(crate) layout_version: u64,
    pub(crate) peers: usize,
    pub(crate) peers_up: usize,
    pub(crate) node_connections: usize,
    pub(crate) client_connections: usize,
}

metrics! {
    /// The state of the node and of its disk.
    Health(now: &NodeSample<'_>) {
        ready: Gauge = now.node.ready().is_ok(),
            "1 if the node can serve requests with the quorums of its region";
        unhealthy: Gauge = now.node.symptom().is_some(),
            "1 if the node is a latency outlier, is flapping, or has a disk that hangs";
        avoided_nodes: Gauge = now.node.avoided().len(),
            "Nodes that this node avoids as coordinators because of their health, itself included";
        uptime_seconds: Gauge = now.host.uptime_s,
            "Time since this node started";
        layout_version: Gauge = now.layout_version,
            "Version of the latest ring layout that this node knows";
        certificate_expiration_timestamp_seconds: Gauge = now.host.certificate.until_s,
            "When this node's certificate expires, since the Unix epoch";
        certificate_renewal_timestamp_seconds: Gauge = now.host.certificate.renew_s,
            "When this node's certificate is due for renewal, since the Unix epoch";
        peers: Gauge = now.peers,
            "Other nodes in the ring, including joining and leaving ones";
        peers_up: Gauge = now.peers_up,
            "Other nodes that this node is connected to";
        node_connections: Gauge = now.node_connections,
            "Open connections with other nodes, in both directions";
        client_connections: Gauge = now.client_connections,
            "Open connections of native clients";
        records: Gauge = now.host.records,
            "Approximate number of stored records; overwritten and deleted records count until \
             compaction";
        disk_bytes: Gauge = now.host.disk_bytes,
            "Disk space that this node's data uses";
        disk_free_bytes: Gauge = or_unknown(now.host.disk_free_bytes),
            "Free bytes on the file system of the data directory; -1 if unknown";
        disk_reserve_bytes: Gauge = now.host.disk_reserve_bytes,
            "Bytes that must stay free on the disk; with less, new values are rejected";
        disk_backlog_bytes: Gauge = now.node.disk_backlog_bytes(),
            "Bytes in the write queue of this node's disk; backpressure begins at 64 to 128 MiB";
        disk_lag_seconds: Gauge = now.node.disk_lag().as_secs(),
            "Age of the oldest commit that waits for a write or a sync of the disk";
        storage_write_buffer_bytes: Gauge = now.storage.write_buffer_bytes,
            "Memory of the memtables";
        storage_level0_files: Gauge = now.storage.level0_files,
            "Most files in level 0 of any column family; writes slow down from 12 on";
        storage_compaction_debt_bytes: Gauge = now.storage.compaction_debt_bytes,
            "Estimate of the bytes that pending compactions have to rewrite";
        storage_write_stall: Gauge = now.storage.has_write_stall,
            "1 while RocksDB slows down or stops writes, because flushes or compactions are behind";
        storage_block_cache_bytes: Gauge = now.storage.block_cache_bytes,
            "Memory of the block cache";
        storage_reads_slow: Gauge = now.node.storage().is_slow(),
            "1 while disk reads are slow, so that prefetch is on";
        requests_parked: Gauge = now.node.parked(),
            "Requests that wait for a prefetch from disk";
        failed_colocated_nodes: Gauge = now.host.failed_colocated_nodes.len(),
            "Nodes of the same process that cannot run; `quorate status` says why";
    }
}

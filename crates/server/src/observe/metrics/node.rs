//! The tables of the metrics that the driver counts or measures.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_node::{HostStats, Node};
use quorate_protocol::{BackupStatus, LargestPartitionStats};
use quorate_storage::Stats;

use super::registry::Family;
use super::table::{DurationHistogram, metrics, or_unknown};

/// A gauge labelled by peer name.
type ByPeer = Family<Gauge, String>;

metrics! {
    /// The requests and messages of a node.
    Work {
        requests: Family<Counter, &'static str, 2>,
            "Completed client requests, by operation and outcome";
        request_duration_seconds: Family<DurationHistogram>,
            "Client request latency including queueing, by operation";
        queueing_delay_seconds: DurationHistogram,
            "Maximum message processing latency per event loop iteration, including queueing";
        admission_delay_seconds: DurationHistogram, "Admission queue wait time of admitted \
            requests";
        concurrency_limit: Gauge,
            "Adaptive concurrency limit for small requests; 0 if inactive";
        background_seconds: Family<Counter<f64, AtomicU64>>,
            "Event loop time spent on background work, by class";
        background_share_percent: Gauge,
            "Share of event loop time available to background work under load";
        event_loop_lag_seconds: DurationHistogram,
            "Delay of a timer on the event loop, sampled about five times per second; includes \
             process pauses and waits for a CPU";
        hints_pending: ByPeer, "Hints stored for other nodes, by target node";
        hints_pending_bytes: ByPeer, "Bytes of hints stored for other nodes, by target node";
        rejected: Family<Counter>,
            "Client requests rejected (not applied), by reason";
        replica_requests: Family<Counter>,
            "Replica requests received from peers, by kind";
        requests_in_flight: Gauge, "In-flight requests coordinated or forwarded by this node";
        put_bytes: Counter, "Value bytes written by clients";
        get_bytes: Counter, "Value bytes read by clients";
        reads_with_siblings: Counter, "Client responses containing siblings";
        quic_received_bytes: Counter, "Message bytes received from peers and native clients";
        quic_sent_bytes: Counter, "Message bytes sent to peers and native clients";
        background_dropped: Counter,
            "Background messages dropped on peer send queue overflow (16 MiB)";
        background_dropped_bytes: Counter, "Bytes of dropped background messages";
    }
}

metrics! {
    /// Trace export counters.
    Spans {
        spans_exported: Counter, "Spans exported to the OpenTelemetry collector";
        spans_dropped: Counter,
            "Spans dropped on export failure or OpenTelemetry collector backpressure";
    }
}

metrics! {
    /// Counters of slow, shed and expired requests.
    Delays {
        slow_requests: Counter,
            "Requests exceeding slow_request_threshold, including those not logged";
        requests_shed: Counter, "Requests rejected by admission control (not applied)";
        replica_requests_expired: Counter,
            "Peer requests shed after timing out in the queue";
    }
}

metrics! {
    /// The scheduled backups.
    Backups(status: &BackupStatus, missing_buckets: u64) {
        backup_failures: Counter = status.failures,
            "Failed scheduled backups on this node";
        backup_last_timestamp_seconds: Gauge = status.last_s,
            "Start time of the cluster's latest scheduled backup, in seconds since the Unix \
             epoch; 0 if none";
        backup_missing_buckets: Gauge = missing_buckets,
            "Buckets missing from the latest backup because of read failures";
        backup_running: Gauge = u64::from(status.running),
            "1 while this node takes a scheduled backup";
    }
}

metrics! {
    /// Metrics about the node's largest partition.
    Partitions(largest: &LargestPartitionStats) {
        partition_max_bytes: Gauge = largest.bytes,
            "Size of the largest local partition at its last scrub";
        partition_average_bytes: Gauge = largest.average_bytes,
            "Average partition size in the keyspace containing this node's largest partition";
        group_max_bytes: Gauge = largest.group.as_ref().map_or(0, |group| group.bytes),
            "Size of the largest key group in the largest partition";
    }
}

/// A snapshot of the node's state, taken once a second.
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
    Health(sample: &NodeSample<'_>) {
        unhealthy: Gauge = sample.node.symptom().is_some(),
            "1 if the node is unhealthy (high latency, flapping or stalled disk)";
        avoided_nodes: Gauge = sample.node.avoided().len(),
            "Unhealthy nodes deprioritized as coordinators, including the local node";
        uptime_seconds: Gauge = sample.host.uptime_s,
            "Node uptime";
        layout_version: Gauge = sample.layout_version,
            "Latest known ring layout version";
        ca_expiration_timestamp_seconds: Gauge = sample.host.certificate.ca_until_s,
            "Expiry time of the CA that issued the certificate, in seconds since the Unix epoch";
        certificate_expiration_timestamp_seconds: Gauge = sample.host.certificate.until_s,
            "Node certificate expiry time, in seconds since the Unix epoch";
        certificate_renewal_timestamp_seconds: Gauge = sample.host.certificate.renew_s,
            "Node certificate renewal time, in seconds since the Unix epoch";
        peers: Gauge = sample.peers,
            "Peers in the ring, including joining and leaving nodes";
        peers_up: Gauge = sample.peers_up,
            "Connected peers";
        node_connections: Gauge = sample.node_connections,
            "Open peer connections, inbound and outbound";
        client_connections: Gauge = sample.client_connections,
            "Open native client connections";
        records: Gauge = sample.host.records,
            "Approximate number of stored records; overwritten and deleted records count until \
             compaction";
        disk_bytes: Gauge = sample.host.disk_bytes,
            "Disk space used by stored data";
        disk_free_bytes: Gauge = or_unknown(sample.host.disk_free_bytes),
            "Free bytes on the data file system; -1 if unknown";
        disk_reserve_bytes: Gauge = sample.host.disk_reserve_bytes,
            "Free disk space threshold below which new values are rejected";
        disk_backlog_bytes: Gauge = sample.node.disk_backlog_bytes(),
            "Bytes in the disk write queue; backpressure starts at 64 to 128 MiB";
        disk_lag_seconds: Gauge = sample.node.disk_lag().as_secs(),
            "Age of the oldest commit waiting for a disk write or sync";
        storage_write_buffer_bytes: Gauge = sample.storage.write_buffer_bytes,
            "Memtable memory usage";
        storage_level0_files: Gauge = sample.storage.level0_files,
            "Maximum L0 file count across column families; writes are throttled at 12";
        storage_compaction_debt_bytes: Gauge = sample.storage.compaction_debt_bytes,
            "Estimated pending compaction bytes";
        storage_write_stall: Gauge = sample.storage.has_write_stall,
            "1 if RocksDB is stalling writes because of a flush or compaction backlog";
        storage_block_cache_bytes: Gauge = sample.storage.block_cache_bytes,
            "Block cache memory usage";
        record_cache_bytes: Gauge = sample.node.record_cache_stats().bytes,
            "Estimated memory usage of the cache of large collections";
        record_cache_hits: Counter = sample.node.record_cache_stats().hits,
            "Large collections found in the record cache";
        record_cache_misses: Counter = sample.node.record_cache_stats().misses,
            "Large collections loaded from their snapshots";
        record_cache_indexed_operations: Counter =
            sample.node.record_cache_stats().indexed_operations,
            "Operations on large collections that used an index";
        record_cache_unindexed_operations: Counter =
            sample.node.record_cache_stats().unindexed_operations,
            "Operations on large collections that could not use an index";
        storage_reads_slow: Gauge = sample.node.storage().is_slow(),
            "1 if prefetching is active because of slow disk reads";
        requests_parked: Gauge = sample.node.parked(),
            "Requests waiting for a disk prefetch";
        failed_colocated_nodes: Gauge = sample.host.failed_colocated_nodes.len(),
            "Failed nodes in this process; see `quorate status` for details";
    }
}

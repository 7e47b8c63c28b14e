//! The metrics of a node, exported at `/metrics` in the OpenMetrics text format for Prometheus.
//!
//! Each node has its own registry, because several nodes may run in one process. The counters are
//! looked up when the node starts. Counting a request then takes only atomic additions, without
//! label lookups or locks. Only scrapes, and the updates once a second, take locks. Labels have few
//! values, such as operations, nodes and regions. Bucket names and keys are never labels.
//!
//! `docs/reference/metrics.md` lists all metrics. A test compares it with the exported ones.

mod events;
mod gateway;
mod gossip;
mod http;
mod maintenance;
mod make;
mod redis;
mod regions;
mod spans;
mod traffic;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use quorate_gateway::RedisStats;
use quorate_node::Event;
use quorate_protocol::{
    Answer, BackupStatus, CertificateTimes, KeyAnswer, KeyContent, LargestPartition,
    MaintenanceStatus, PendingHints, Refusal, ReplicaRequest, Request,
};
use quorate_storage::Stats;
use quorate_storage::rocks::{Counters, Distribution};

pub(crate) use gateway::GatewayMetrics;
pub(crate) use http::PortStats;
use make::{Label, Maker, Number, Seconds, Sizes};

/// The bounds of the histogram buckets, in microseconds. They range from a read in memory to 30
/// seconds, six times the default timeout.
const REQUEST_BOUNDS_US: &[u64] = &[
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 2_000_000, 5_000_000, 30_000_000,
];

/// The names of all requests, as in [`Request::name`].
const OPERATIONS: [&str; 15] = [
    "get",
    "put",
    "delete",
    "change",
    "expire",
    "batch",
    "list",
    "bucket",
    "buckets",
    "status",
    "describe",
    "repair",
    "apply",
    "layouts",
    "set_throttle",
];
const OUTCOMES: [&str; 4] = ["ok", "absent", "refused", "quorum_timeout"];
const REPLICA_REQUESTS: [&str; 10] = [
    "merge",
    "read",
    "scan",
    "bucket",
    "buckets",
    "status",
    "maintenance",
    "layout",
    "lead",
    "stopping",
];

/// The operation of a client request: an index into [`OPERATIONS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Operation(usize);

impl Operation {
    pub(crate) fn of(request: &Request) -> Self {
        let name = request.name();
        let at = OPERATIONS.iter().position(|operation| *operation == name);
        Operation(at.expect("the list has the names of all requests"))
    }
}

fn outcome(answer: &Answer) -> usize {
    match answer {
        Answer::Keys(keys) if keys[..] == [KeyAnswer::Absent] => 1,
        Answer::Refused(_) => 2,
        Answer::QuorumTimeout(_) => 3,
        _ => 0,
    }
}

/// The reasons for refusals, in the order of [`reason`].
const REASONS: [&str; 23] = [
    "malformed",
    "bad_context",
    "too_large",
    "impossible",
    "too_many_siblings",
    "siblings_too_large",
    "unavailable",
    "overloaded",
    "draining",
    "disk_failed",
    "wrong_layout",
    "corrupt",
    "not_allowed",
    "condition_failed",
    "conflict",
    "not_found",
    "bucket_changed",
    "disk_full",
    "hints_full",
    "session_not_satisfied",
    "read_failed",
    "clock_off",
    "recovering",
];

/// The name of a reason for refusals, as in the label `reason`.
pub(crate) fn reason_name(refusal: &Refusal) -> &'static str {
    REASONS[reason(refusal)]
}

fn reason(refusal: &Refusal) -> usize {
    match refusal {
        Refusal::Malformed(_) => 0,
        Refusal::BadContext(_) => 1,
        Refusal::TooLarge { .. } => 2,
        Refusal::Impossible(_) => 3,
        Refusal::TooManySiblings { .. } => 4,
        Refusal::SiblingsTooLarge { .. } => 5,
        Refusal::Unavailable { .. } => 6,
        Refusal::Overloaded => 7,
        Refusal::Draining => 8,
        Refusal::DiskFailed(_) => 9,
        Refusal::WrongLayout { .. } => 10,
        Refusal::Corrupt(_) => 11,
        Refusal::NotAllowed(_) => 12,
        Refusal::ConditionFailed(_) => 13,
        Refusal::Conflict(_) => 14,
        Refusal::NotFound(_) => 15,
        Refusal::BucketChanged(_) => 16,
        Refusal::DiskFull { .. } => 17,
        Refusal::HintsFull { .. } => 18,
        Refusal::SessionNotSatisfied => 19,
        Refusal::ReadFailed(_) => 20,
        Refusal::ClockOff(_) => 21,
        Refusal::Recovering(_) => 22,
    }
}

/// The node's identity, which is exported as labels.
#[derive(Debug)]
pub(crate) struct NodeLabels {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) region: String,
    pub(crate) zone: String,
}

/// The measurements that the driver takes once a second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measurements {
    pub(crate) stats: Stats,
    pub(crate) free_bytes: Option<u64>,
    pub(crate) reserve_bytes: u64,
    pub(crate) backlog_bytes: u64,
    pub(crate) is_disk_slow: bool,
    /// The number of requests that wait for reads of the disk.
    pub(crate) parked: usize,
    pub(crate) uptime: Duration,
    pub(crate) ready: bool,
    pub(crate) peers: usize,
    pub(crate) peers_up: usize,
    pub(crate) layout_version: u64,
    pub(crate) certificate: CertificateTimes,
    pub(crate) node_connections: usize,
    pub(crate) client_connections: usize,
    pub(crate) failed_neighbours: usize,
}

/// The metrics of one node.
pub(crate) struct Metrics {
    /// All nodes for which hint metrics were exported.
    hints_of: Mutex<BTreeSet<String>>,
    registry: Registry,
    requests: [[Counter; OUTCOMES.len()]; OPERATIONS.len()],
    durations: [Seconds; OPERATIONS.len()],
    refused: [Counter; REASONS.len()],
    replica_requests: [Counter; REPLICA_REQUESTS.len()],
    in_flight: Gauge,
    turns: Seconds,
    put_bytes: Counter,
    get_bytes: Counter,
    reads_with_siblings: Counter,
    quic_received: Counter,
    quic_sent: Counter,
    background_dropped: Counter,
    background_dropped_bytes: Counter,
    events: events::Events,
    maintenance: maintenance::Maintenance,
    gossip: gossip::Gossip,
    regions: regions::Regions,
    spans: spans::Spans,
    slow: Counter,
    overdue: Counter,
    http: http::Http,
    gauges: Gauges,
    backup_failures: Counter,
    /// The hint metrics have the name of the target node as a label.
    hints: Family<PeerLabel, Gauge>,
    hint_bytes: Family<PeerLabel, Gauge>,
    samples: Mutex<traffic::Samples>,
    redis: Arc<RedisStats>,
    redis_samples: Mutex<redis::Samples>,
}

struct Gauges {
    last_backup: Gauge,
    partition_max: Gauge,
    partition_average: Gauge,
    group_max: Gauge,
    ready: Gauge,
    uptime: Gauge,
    peers: Gauge,
    peers_up: Gauge,
    layout_version: Gauge,
    certificate_end: Gauge,
    certificate_renewal: Gauge,
    node_connections: Gauge,
    client_connections: Gauge,
    records: Gauge,
    disk: Gauge,
    free: Gauge,
    reserve: Gauge,
    backlog: Gauge,
    write_buffer: Gauge,
    block_cache: Gauge,
    reads_slow: Gauge,
    reads_hang: Gauge,
    parked: Gauge,
    failed_neighbours: Gauge,
}

type PeerLabel = [(&'static str, String); 1];
impl Metrics {
    pub(crate) fn new(labels: NodeLabels, storage: Arc<Counters>, traffic: &PortStats) -> Self {
        let mut make = Maker(Registry::with_prefix("quorate"));
        let info = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        make.0.register("build", "The running release", info);
        let info = Info::new(vec![
            ("id", labels.id.to_string()),
            ("name", labels.name),
            ("region", labels.region),
            ("zone", labels.zone),
        ]);
        make.0.register("node", "Which node this is", info);

        let family = Family::<Label<2>, Counter>::default();
        let help = "Answered requests of this node's own clients, by operation and outcome";
        make.0.register("requests", help, family.clone());
        let requests = OPERATIONS.map(|operation| {
            OUTCOMES.map(|outcome| {
                family.get_or_create_owned(&[("operation", operation), ("outcome", outcome)])
            })
        });
        let family = Family::<Label<1>, Seconds, fn() -> Seconds>::new_with_constructor(|| {
            Seconds(Arc::new(Distribution::new(REQUEST_BOUNDS_US)))
        });
        let help = "Time from accepting a request of an own client to its answer, by operation";
        make.0
            .register("request_duration_seconds", help, family.clone());
        let durations =
            OPERATIONS.map(|operation| family.get_or_create_owned(&[("operation", operation)]));

        let turns = Seconds(Arc::new(Distribution::new(REQUEST_BOUNDS_US)));
        let help = "Time that the node's event loop was busy without a pause; new events waited \
                    for that long";
        make.0
            .register("busy_duration_seconds", help, turns.clone());

        let (hints, hint_bytes) = (Family::default(), Family::default());
        let help = "Hints stored for other nodes, by target node";
        make.0.register("hints_pending", help, hints.clone());
        let help = "Bytes of hints stored for other nodes, by target node";
        make.0
            .register("hints_pending_bytes", help, hint_bytes.clone());

        let metrics = Metrics {
            hints_of: Mutex::default(),
            samples: Mutex::default(),
            redis: Arc::clone(&traffic.redis),
            redis_samples: Mutex::default(),
            hints,
            hint_bytes,
            requests,
            durations,
            turns,
            refused: make.counters(
                "refused",
                "Refused requests of own clients, by reason; nothing was done for them",
                "reason",
                REASONS,
            ),
            replica_requests: make.counters(
                "replica_requests",
                "Requests from other nodes to this node as a replica, by kind",
                "kind",
                REPLICA_REQUESTS,
            ),
            in_flight: make.gauge(
                "requests_in_flight",
                "Requests that this node currently coordinates or has forwarded",
            ),
            put_bytes: make.counter("put_bytes", "Bytes of the values that own clients wrote"),
            get_bytes: make.counter("get_bytes", "Bytes of the values that own clients read"),
            reads_with_siblings: make.counter(
                "reads_with_siblings",
                "Answers to own clients that contained siblings",
            ),
            quic_received: make.counter(
                "quic_received_bytes",
                "Bytes of messages received from nodes and native clients",
            ),
            quic_sent: make.counter(
                "quic_sent_bytes",
                "Bytes of messages sent to nodes and native clients",
            ),
            background_dropped: make.counter(
                "background_dropped",
                "Background messages that were dropped because 16 MiB were queued for their node; \
                 anti-entropy delivers their data later",
            ),
            background_dropped_bytes: make.counter(
                "background_dropped_bytes",
                "Bytes of dropped background messages",
            ),
            events: events::Events::new(&mut make),
            maintenance: maintenance::Maintenance::new(&mut make),
            gossip: gossip::Gossip::new(&mut make),
            regions: regions::Regions::new(&mut make),
            spans: spans::Spans::new(&mut make),
            slow: make.counter(
                "slow_requests",
                "Requests that took longer than slow_request, whether logged or not",
            ),
            overdue: make.counter(
                "replica_requests_overdue",
                "Requests from other nodes that had timed out before their turn came, and were not \
                 executed",
            ),
            http: http::Http::new(&mut make, &traffic.http),
            backup_failures: make.counter(
                "backup_failures",
                "Scheduled backups of this node that failed",
            ),
            gauges: Gauges {
                last_backup: make.gauge(
                    "backup_last_timestamp_seconds",
                    "When the latest scheduled backup of any node began, in seconds since the Unix \
                     epoch; 0 if there is none",
                ),
                partition_max: make.gauge(
                    "partition_max_bytes",
                    "Size of this node's largest partition when it was last scrubbed",
                ),
                partition_average: make.gauge(
                    "partition_average_bytes",
                    "Average size of the partitions with the same replica set",
                ),
                group_max: make.gauge(
                    "group_max_bytes",
                    "Size of the largest group of keys in the largest partition",
                ),
                ready: make.gauge(
                    "ready",
                    "1 if the node can serve requests with the quorums of its region",
                ),
                uptime: make.gauge("uptime_seconds", "Time since this node started"),
                layout_version: make.gauge(
                    "layout_version",
                    "Version of the latest layout that this node knows",
                ),
                certificate_end: make.gauge(
                    "certificate_end_timestamp_seconds",
                    "When this node's certificate expires, since the Unix epoch",
                ),
                certificate_renewal: make.gauge(
                    "certificate_renewal_timestamp_seconds",
                    "When this node's certificate is due for renewal, since the Unix epoch",
                ),
                peers: make.gauge("peers", "Other nodes in the live layouts"),
                peers_up: make.gauge("peers_up", "Other nodes that this node is connected to"),
                node_connections: make.gauge(
                    "node_connections",
                    "Open connections with other nodes, in both directions",
                ),
                client_connections: make
                    .gauge("client_connections", "Open connections of native clients"),
                records: make.gauge(
                    "records",
                    "Approximate number of stored records; overwritten and deleted records count \
                     until compaction",
                ),
                disk: make.gauge("disk_bytes", "Disk space that this node's data uses"),
                free: make.gauge(
                    "disk_free_bytes",
                    "Free bytes on the file system of the data directory; -1 if unknown",
                ),
                reserve: make.gauge(
                    "disk_reserve_bytes",
                    "Bytes that must stay free on the disk; with less, new values are refused",
                ),
                backlog: make.gauge(
                    "disk_backlog_bytes",
                    "Bytes of writes that wait for this node's disk; beyond 64 to 128 MiB, writes \
                     are refused",
                ),
                write_buffer: make.gauge(
                    "storage_write_buffer_bytes",
                    "Memory for writes that are on disk only in the write-ahead log",
                ),
                block_cache: make.gauge("storage_block_cache_bytes", "Memory for cached blocks"),
                reads_slow: make.gauge(
                    "storage_reads_slow",
                    "1 while reads of the disk are slow, so that other threads do them",
                ),
                reads_hang: make.gauge(
                    "storage_reads_hang",
                    "1 while reads of the disk hang, so that this node leaves requests to \
                     the other replicas",
                ),
                parked: make.gauge(
                    "requests_parked",
                    "Requests that wait for reads of the disk",
                ),
                failed_neighbours: make.gauge(
                    "failed_neighbours",
                    "Nodes of the same process that cannot run; `quorate status` says why",
                ),
            },
            registry: {
                storage_counters(&mut make, &storage);
                redis::register(&mut make, &traffic.redis);
                process(&mut make);
                make.0
            },
        };
        metrics.gauges.free.set(-1);
        metrics
    }

    /// All metrics in the text format.
    pub(crate) fn text(&self) -> String {
        let mut out = String::with_capacity(32 * 1024);
        text::encode(&mut out, &self.registry).expect("writing to memory succeeds");
        out
    }

    /// Counts a request of an own client.
    pub(crate) fn asked(&self, request: &Request) {
        if let Request::Write(write) = request {
            self.put_bytes.inc_by(write.bytes() as u64);
        }
    }

    /// Counts the answer to an own client.
    pub(crate) fn answered(&self, operation: Operation, took: Duration, answer: &Answer) {
        self.requests[operation.0][outcome(answer)].inc();
        self.durations[operation.0].0.count_us(took);
        match answer {
            Answer::Keys(keys) => {
                for key in keys {
                    if let KeyAnswer::Found(KeyContent::Values { siblings, .. }) = key {
                        let bytes: usize = siblings.iter().map(|s| s.value.data.len()).sum();
                        self.get_bytes.inc_by(bytes as u64);
                        self.reads_with_siblings.inc_by((siblings.len() > 1).into());
                    }
                }
            }
            Answer::Refused(refusal) => {
                self.refused[reason(refusal)].inc();
            }
            _ => {}
        }
    }

    /// Counts a request from another node to this node as a replica.
    pub(crate) fn replica_asked(&self, request: &ReplicaRequest) {
        let at = match request {
            ReplicaRequest::Merge(_) => 0,
            ReplicaRequest::Read(_) => 1,
            ReplicaRequest::Scan(_) => 2,
            ReplicaRequest::Bucket(_) => 3,
            ReplicaRequest::Buckets(_) => 4,
            ReplicaRequest::Status => 5,
            ReplicaRequest::Maintenance(_) => 6,
            ReplicaRequest::Layout(_) => 7,
            ReplicaRequest::Lead(_) => 8,
            ReplicaRequest::Stopping => 9,
        };
        self.replica_requests[at].inc();
    }

    /// Counts an event of the node.
    pub(crate) fn event(&self, event: Event) {
        self.events.count(event);
    }

    /// The counters of recorded spans.
    pub(crate) fn spans(&self) -> &spans::Spans {
        &self.spans
    }

    /// Updates the metrics of gossip.
    pub(crate) fn gossip(&self, gossip: &quorate_gossip::Gossip) {
        self.gossip.update(gossip);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.quic_received.inc_by(bytes as u64);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.quic_sent.inc_by(bytes as u64);
    }

    /// Counts a message that was dropped because too many bytes are queued for a slow link.
    pub(crate) fn dropped(&self, bytes: usize) {
        self.background_dropped.inc();
        self.background_dropped_bytes.inc_by(bytes as u64);
    }

    pub(crate) fn in_flight(&self, requests: usize) {
        self.in_flight.set(requests as i64);
    }

    /// Records how long one iteration of the driver's loop took.
    pub(crate) fn turned(&self, busy: Duration) {
        self.turns.0.count_us(busy);
    }

    pub(crate) fn count_slow_request(&self) {
        self.slow.inc();
    }

    /// Counts a request from another node whose timeout ended in the queue.
    pub(crate) fn count_overdue_request(&self) {
        self.overdue.inc();
    }

    pub(crate) fn responded(&self, status: u16) {
        self.http.responded(status);
    }

    /// Updates the numbers of hints stored for other nodes. All `peers` and all nodes that had a
    /// number before are exported, even if their number is 0.
    pub(crate) fn hints<'a>(
        &self,
        peers: impl IntoIterator<Item = &'a String>,
        pending: &[PendingHints],
    ) {
        let mut named = self.hints_of.lock().unwrap_or_else(PoisonError::into_inner);
        named.extend(peers.into_iter().cloned());
        named.extend(pending.iter().map(|hints| hints.node.clone()));
        for peer in &*named {
            let hints = pending.iter().find(|hints| hints.node == *peer);
            let label = [("peer", peer.clone())];
            let set = |family: &Family<PeerLabel, Gauge>, number: u64| {
                let number = i64::try_from(number).unwrap_or(i64::MAX);
                family.get_or_create(&label).set(number);
            };
            set(&self.hints, hints.map_or(0, |h| h.count));
            set(&self.hint_bytes, hints.map_or(0, |h| h.bytes));
        }
    }

    /// Updates the metrics of maintenance, and the number of partitions with tombstones.
    pub(crate) fn maintenance(&self, status: &MaintenanceStatus, with_tombstones: usize) {
        self.maintenance.update(status, with_tombstones);
    }

    /// Updates the metrics of large partitions.
    pub(crate) fn largest_partition(&self, largest: &LargestPartition) {
        let group = largest.group.as_ref().map_or(0, |group| group.bytes);
        self.gauges.partition_max.set(largest.bytes as i64);
        let average = largest.average_bytes as i64;
        self.gauges.partition_average.set(average);
        self.gauges.group_max.set(group as i64);
    }

    /// Updates the metrics of scheduled backups.
    pub(crate) fn backups(&self, status: Option<&BackupStatus>) {
        if let Some(status) = status {
            self.gauges.last_backup.set(status.last_s as i64);
            let failures = self.backup_failures.inner();
            failures.store(status.failures, Ordering::Relaxed);
        }
    }

    pub(crate) fn measured(&self, found: &Measurements) {
        let gauges = &self.gauges;
        let set = |gauge: &Gauge, number: u64| {
            gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
        };
        set(&gauges.ready, u64::from(found.ready));
        set(&gauges.uptime, found.uptime.as_secs());
        set(&gauges.layout_version, found.layout_version);
        set(&gauges.certificate_end, found.certificate.until_s);
        set(&gauges.certificate_renewal, found.certificate.renew_s);
        set(&gauges.peers, found.peers as u64);
        set(&gauges.peers_up, found.peers_up as u64);
        set(&gauges.node_connections, found.node_connections as u64);
        set(&gauges.client_connections, found.client_connections as u64);
        set(&gauges.records, found.stats.records_estimate);
        set(&gauges.disk, found.stats.disk_bytes);
        set(&gauges.reserve, found.reserve_bytes);
        set(&gauges.backlog, found.backlog_bytes);
        set(&gauges.write_buffer, found.stats.write_buffer_bytes);
        set(&gauges.block_cache, found.stats.block_cache_bytes);
        set(&gauges.reads_slow, u64::from(found.is_disk_slow));
        set(&gauges.reads_hang, u64::from(found.stats.reads_hang));
        set(&gauges.parked, found.parked as u64);
        set(&gauges.failed_neighbours, found.failed_neighbours as u64);
        match found.free_bytes {
            Some(free) => set(&gauges.free, free),
            None => {
                gauges.free.set(-1);
            }
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn storage_counters(make: &mut Maker, storage: &Arc<Counters>) {
    let of = |read: fn(&Counters) -> &AtomicU64| {
        let storage = storage.clone();
        move || Number::Counter(read(&storage).load(Ordering::Relaxed) as f64)
    };
    make.at_scrape("storage_commits", "Batches committed", of(|c| &c.commits));
    make.at_scrape(
        "storage_commit_bytes",
        "Bytes of keys and values committed",
        of(|c| &c.commit_bytes),
    );
    make.at_scrape(
        "storage_syncs",
        "Synced writes, and syncs without a write",
        of(|c| &c.syncs),
    );
    make.at_scrape(
        "storage_block_reads",
        "Blocks that lookups read from files, because they were not in the block cache; each large \
         value counts as one",
        of(|c| &c.block_reads),
    );
    make.0.register(
        "storage_batches_per_write",
        "Batches per write",
        Sizes(storage.clone(), |c| &c.batches_per_write, 1.0),
    );
    make.0.register(
        "storage_sync_duration_seconds",
        "Duration of a write with its sync, or of a sync alone",
        Sizes(storage.clone(), |c| &c.synced_us, MICRO),
    );
    make.0.register(
        "storage_write_duration_seconds",
        "Duration of a write without a sync",
        Sizes(storage.clone(), |c| &c.unsynced_us, MICRO),
    );
    make.0.register(
        "storage_read_wait_seconds",
        "Time for which a request waited for reads of this node's disk; requests whose data was in \
         memory do not count",
        Sizes(storage.clone(), |c| &c.read_wait_us, MICRO),
    );
}

/// Registers the metrics of the process. Nodes in the same process, as in `quorate dev`, report the
/// same values.
fn process(make: &mut Maker) {
    make.at_scrape(
        "process_cpu_seconds",
        "CPU time of the whole process, in user and system mode",
        || {
            let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
            Number::Counter(spent.tv_sec as f64 + spent.tv_nsec as f64 / 1e9)
        },
    );
    make.at_scrape(
        "process_resident_memory_bytes",
        "Resident memory of the whole process; -1 if unknown",
        || Number::Gauge(resident_bytes().map_or(-1, |bytes| bytes as i64)),
    );
    make.at_scrape(
        "process_open_files",
        "Open files and sockets of the process; -1 if unknown",
        || {
            let open = std::fs::read_dir("/proc/self/fd");
            Number::Gauge(open.map_or(-1, |open| open.count() as i64))
        },
    );
}

/// The resident memory of this process. The second number in `statm` is the number of resident
/// pages.
fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

const MICRO: f64 = 1e-6;

//! A node's startup configuration.

use std::time::Duration;

use quorate_causal::ContextKey;
use quorate_protocol::{
    CLOCK_SKEW_MAX, DISK_BACKLOG_BYTES_MAX, META_BYTES_MAX, Quorum, SIBLINGS_BYTES_FACTOR,
    SIBLINGS_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX, TTL_SKEW_MAX, VALUE_BYTES_MAX, record_bytes_max,
};
use quorate_ring::NodeId;

use crate::feature_levels::FeatureLevels;

/// A node's settings. All except `me`, `feature_levels`, `is_founder` and `loss` should be the same
/// on all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of this node in the layout.
    pub me: NodeId,
    /// The feature levels that this node supports.
    pub feature_levels: FeatureLevels,
    /// The key that authenticates causal contexts.
    pub secret: ContextKey,
    /// The properties of buckets that were not created explicitly.
    pub defaults: BucketDefaults,
    /// The limits for requests and for background work.
    pub limits: Limits,
    /// Whether the data directory was created together with the cluster, by `quorate init`. The
    /// driver must never set this for a directory that replaces another one.
    pub is_founder: bool,
    /// Why acknowledged writes may be missing from the data directory, if the driver knows of a
    /// cause.
    pub loss: Option<DataLossCause>,
}

/// Why acknowledged writes may be missing from a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataLossCause {
    /// The machine crashed, or may have crashed, with unsynced writes. Layouts and Paxos votes are
    /// always synced, so they have survived.
    Unsynced,
    /// An operator has restored the directory from a copy. Everything in it may be outdated.
    Restored,
}

/// The properties of buckets that were not created explicitly.
#[derive(Clone, Debug)]
pub struct BucketDefaults {
    /// The initial replication factor per region.
    pub n: u8,
    /// The number of replicas that must respond to a read.
    pub r: Quorum,
    /// The number of replicas that must accept a write.
    pub w: Quorum,
    /// The number of primaries that must be among the replicas that respond to a read.
    pub pr: Quorum,
    /// The number of primaries that must be among the replicas that accept a write.
    pub pw: Quorum,
    /// The number of replicas that must have synced a write to disk.
    pub dw: Quorum,
    /// Whether fallbacks may take the place of unreachable primaries.
    pub sloppy: bool,
    /// Whether a write creates a missing bucket. Redis databases are created either way.
    pub auto_create: bool,
}

impl Default for BucketDefaults {
    fn default() -> Self {
        BucketDefaults {
            n: 3,
            // In a single region, this is the same as a majority.
            r: Quorum::Local,
            w: Quorum::Local,
            pr: Quorum::Count(0),
            pw: Quorum::Count(0),
            dw: Quorum::Count(0),
            sloppy: true,
            auto_create: true,
        }
    }
}

/// The limits for requests and for background work.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum size of a value, in bytes.
    pub value_bytes_max: usize,
    /// The maximum size of the content type and the metadata of a value together, in bytes.
    pub meta_bytes_max: usize,
    /// The maximum number of siblings after a put. Merges never drop siblings, so a key may have
    /// more.
    pub max_siblings: usize,
    /// The maximum total size of all siblings after a put that adds one, in bytes. Records need a
    /// size limit because each is sent in a single message. Merges never drop siblings, so a record
    /// may still grow beyond it.
    pub siblings_bytes_max: usize,
    /// The maximum size of a record after a write with `allow_oversized`, in bytes.
    pub record_bytes_max: usize,
    /// The maximum number of requests that this node coordinates or forwards concurrently. Further
    /// requests are rejected, so that the accepted ones still finish in time.
    pub requests_max: usize,
    /// The maximum total size of the values held by requests, in bytes: values being written, and
    /// read results that clients have not received yet. With values of several megabytes, memory
    /// would run out long before `requests_max` is reached.
    pub requests_bytes_max: usize,
    /// The memory limit for the values of all reads, in bytes. Once it is reached, a get that [uses
    /// response memory](quorate_protocol::Header::uses_response_memory) is rejected after its
    /// prefetch.
    pub response_bytes_max: usize,
    /// The maximum size of the writes queued for this node's disk, in bytes. Beyond it, writes are
    /// rejected as overloaded. A single record of any size may exceed the limit.
    pub disk_backlog_bytes_max: usize,
    /// The maximum number of requests waiting for their rows to be read from disk. Their total size
    /// is limited to `disk_backlog_bytes_max`. Beyond either limit, requests that would have to
    /// wait are rejected.
    pub parked_max: usize,
    /// The timeout for requests that do not specify one.
    pub timeout: Duration,
    /// The longest timeout that a request may specify.
    pub timeout_max: Duration,
    /// How long a read waits for the first replicas before it also queries the others. It waits
    /// longer only if those replicas are known to be slower. The default is far above a healthy
    /// response time on a LAN, and far below the one second after which the transport closes the
    /// connection to an unresponsive node.
    pub read_escalation_timeout: Duration,
    /// The minimum delay before a read is hedged to another replica. The actual delay is the first
    /// replica's tail latency, clamped between this and `hedge_delay_max`. Timers have millisecond
    /// resolution and healthy nodes are sometimes a few milliseconds late, so a lower minimum would
    /// waste hedges.
    pub hedge_delay_min: Duration,
    /// The maximum delay before a read is hedged to another replica. A much later hedge would gain
    /// little, because the transport closes the connection to an unresponsive node after a second,
    /// and the read then moves to another node anyway.
    pub hedge_delay_max: Duration,
    /// The maximum number of hedges for every hundred reads, so that an overloaded cluster does not
    /// get even more requests. 0 disables hedging.
    pub hedge_percent: u32,
    /// The burst size of the hedging budget. When a node stops, every read that is waiting for it
    /// needs a hedge, which is about this many at a few thousand reads per second.
    pub hedge_burst: u32,
    /// The maximum number of read repairs in flight to one replica. More are dropped, and later
    /// reads find the stale data again.
    pub repairs_max: usize,
    /// The maximum number of lock holders and waiters whose leases a node tracks. Each takes about
    /// 150 bytes.
    pub leases_max: usize,
    /// The same as `read_escalation_timeout`, but for a listing. It is longer, because a scan takes
    /// longer than a read.
    pub list_escalation_timeout: Duration,
    /// How long a read that has lost its replicas waits for one of them to reconnect. A node that
    /// was suspended loses all its connections when it resumes, and reconnects within about 50 ms,
    /// or 300 ms if a packet is lost. With more than a second, requests for nodes that do not
    /// return would pile up.
    pub reconnect_grace: Duration,
    /// The work budget of one *time slice*: how much a long job, such as a scan, does before it
    /// yields to requests. One work unit corresponds to reading one small record, and 512 units
    /// take about half a millisecond.
    pub slice_units: usize,
    /// The minimum number of divergent keys for which an exchange requests a stream. The simulator
    /// uses lower values, because its vnodes have few keys.
    pub stream_missed_keys_min: usize,
    /// The minimum number of rows for a range delete; fewer rows are deleted individually. With a
    /// much lower threshold, range tombstones would slow down reads.
    pub range_delete_rows_min: usize,
    /// The minimum pause between two time slices of a background job. It is zero in production. The
    /// simulator sets it to test requests and faults that interrupt a job halfway.
    pub slice_pause: Duration,
    /// The size in bytes above which a stored page of a vnode's dot clock is split. The simulator
    /// uses a lower value, because its dot clocks have too few gaps to fill a page of the default
    /// size.
    pub clock_page_bytes: usize,
    /// The maximum size of the [`DotCache`](quorate_causal::DotCache), in bytes.
    pub dot_cache_bytes: usize,
    /// The maximum size of a key's tombstones that an overwrite includes in its delta, in bytes.
    /// Included tombstones need no garbage collection. For a large value, the limit rises to 1/16
    /// of the value's size, up to 1 KiB.
    pub carried_tombstone_bytes_max: usize,
    /// For values of at least this many bytes, the Merkle leaf also stores the record's header. The
    /// record of a smaller value is hardly larger than its header.
    pub header_value_bytes_min: usize,
    /// A record with at least this many items is stored as a snapshot and a delta, and may be
    /// cached. Raising this threshold for existing data can leave unused snapshots on disk until
    /// their bucket is dropped.
    pub snapshot_items_min: usize,
    /// See [`quorate_crdt::Limits::chunk_ids_max`].
    pub chunk_ids_max: usize,
    /// See [`quorate_crdt::Limits::totals_bytes_max`]. Only tests lower it.
    pub totals_bytes_max: usize,
    /// See [`quorate_crdt::Limits::id_bytes_max`]. Only tests lower it.
    pub id_bytes_max: usize,
    /// The memory for decoded large records and their indexes, in bytes. 0 disables the cache.
    pub record_cache_bytes: usize,
    /// The maximum difference between the wall clocks of two nodes, see [`TTL_SKEW_MAX`]. It must
    /// be the same on all nodes.
    pub ttl_skew_max: Duration,
    /// The maximum difference between this node's wall clock and the median clock of the reachable
    /// nodes. Beyond it, this node rejects writes that store a timestamp.
    pub clock_off_max: Duration,
    /// The maximum random delay of a round of commit reports. Without it, these probes can stay in
    /// phase with a periodic pause of a peer, such as CPU throttling, and never notice it. The
    /// default of zero suits tests that count reports.
    pub report_jitter_max: Duration,
    /// The maximum size of the hints that this node stores per target node, in bytes of keys and
    /// records. The total for all targets is limited to four times as much. Further hints are
    /// rejected, so their writes get fewer acknowledgements.
    pub hint_bytes_max: u64,
    /// The maximum number of unacknowledged hint writes from this node. Beyond it, writes skip
    /// their hints, so that a slow cluster does not get even more load.
    pub hint_writes_max: usize,
    /// The disk bandwidth for background work, in bytes per second. Hinted handoff, read repair,
    /// tombstone garbage collection and the scrub may each use this much.
    pub background_bytes_per_second: u64,
    /// The anti-entropy interval. In this time, this node compares each of its vnodes once with
    /// every other replica in its region, and with one replica in each other region.
    pub anti_entropy_interval: Duration,
    /// The maximum bandwidth of the exchanges that this node initiates, in bytes per second,
    /// counting both sent and received bytes.
    pub anti_entropy_bytes_per_second: u64,
    /// The maximum bandwidth of anti-entropy exchanges during a layout change, in bytes per second.
    /// Servers set it to `anti_entropy_bytes_per_second`. The simulator lowers it to make layout
    /// changes slow.
    pub bootstrap_bytes_per_second: u64,
    /// The maximum bandwidth of streams from the local region, in bytes per second. Streams from
    /// other regions use the limit for exchanges.
    pub stream_bytes_per_second: u64,
    /// The scrub interval. In this time, this node compares each of its Merkle trees with the
    /// records. It takes longer if `background_bytes_per_second` is too low for that.
    pub scrub_interval: Duration,
    /// The time between two passes of tombstone garbage collection. Confirmed tombstones are kept
    /// at least as long. If it is shorter than `timeout_max`, reads may return deleted values.
    pub tombstone_gc_interval: Duration,
    /// The maximum time for which an overloaded node defers non-urgent background work.
    pub deferral_max: Duration,
}

/// The default of [`Limits::snapshot_items_min`].
pub(crate) const SNAPSHOT_ITEMS_MIN: usize = 128;

impl Default for Limits {
    fn default() -> Self {
        Limits {
            value_bytes_max: VALUE_BYTES_MAX,
            meta_bytes_max: META_BYTES_MAX,
            max_siblings: SIBLINGS_MAX,
            siblings_bytes_max: SIBLINGS_BYTES_FACTOR * VALUE_BYTES_MAX,
            record_bytes_max: record_bytes_max(VALUE_BYTES_MAX),
            requests_max: 16 * 1024,
            requests_bytes_max: 512 * 1024 * 1024,
            disk_backlog_bytes_max: DISK_BACKLOG_BYTES_MAX,
            response_bytes_max: usize::MAX,
            parked_max: 4096,
            timeout: TIMEOUT_DEFAULT,
            timeout_max: TIMEOUT_MAX,
            read_escalation_timeout: Duration::from_millis(100),
            hedge_delay_min: Duration::from_millis(5),
            hedge_delay_max: Duration::from_millis(400),
            hedge_percent: 10,
            hedge_burst: 32,
            repairs_max: 64,
            leases_max: 65_536,
            list_escalation_timeout: Duration::from_secs(1),
            reconnect_grace: Duration::from_millis(700),
            slice_units: 512,
            stream_missed_keys_min: 32,
            range_delete_rows_min: 512,
            slice_pause: Duration::ZERO,
            clock_page_bytes: quorate_causal::PAGE_BYTES_MAX,
            dot_cache_bytes: 64 * 1024 * 1024,
            carried_tombstone_bytes_max: 128,
            header_value_bytes_min: 256,
            snapshot_items_min: SNAPSHOT_ITEMS_MIN,
            chunk_ids_max: quorate_crdt::Limits::default().chunk_ids_max,
            totals_bytes_max: quorate_crdt::TOTALS_BYTES_MAX,
            id_bytes_max: quorate_crdt::Limits::default().id_bytes_max,
            record_cache_bytes: 64 * 1024 * 1024,
            ttl_skew_max: TTL_SKEW_MAX,
            clock_off_max: CLOCK_SKEW_MAX,
            report_jitter_max: Duration::ZERO,
            hint_bytes_max: 256 * 1024 * 1024,
            hint_writes_max: 1024,
            background_bytes_per_second: 10 * 1024 * 1024,
            anti_entropy_interval: Duration::from_secs(30),
            anti_entropy_bytes_per_second: 20 * 1024 * 1024,
            bootstrap_bytes_per_second: 20 * 1024 * 1024,
            stream_bytes_per_second: 100 * 1024 * 1024,
            scrub_interval: Duration::from_secs(6 * 3600),
            tombstone_gc_interval: TIMEOUT_MAX,
            deferral_max: Duration::from_secs(3600),
        }
    }
}

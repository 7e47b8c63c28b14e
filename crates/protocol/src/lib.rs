//! The wire protocol: RPC messages in MessagePack, for Dynamo's quorum replication (DeCandia et
//! al., 2007).
//!
//! Clients send a [`Request`] and get a [`Response`], over QUIC or through the HTTP gateway. A
//! coordinator sends a [`ReplicaRequest`] to its replicas and gets a [`ReplicaReply`] from each.
//! [`Message`] wraps any of these with its request id, and implements the wire encoding.

mod addresses;
#[cfg(test)]
mod arbitrary;
mod backoff;
mod bounded;
mod bucket;
mod bucket_group;
mod capacity;
mod certificate_times;
mod certificates;
mod codec;
mod consensus;
mod coverage;
mod duration;
mod erasure;
mod error_details;
mod expiry;
mod explanation;
mod fair_queue;
mod flow;
mod health;
mod hello;
mod ids;
mod key_change;
mod keyspaces;
mod latency;
mod layouts;
mod lifecycle;
mod listing;
mod lock;
mod log_limiter;
mod maintenance;
mod message;
mod node_set;
mod notify;
#[cfg(feature = "openapi")]
mod openapi;
mod options;
mod overload;
mod ownership;
mod principal;
mod quorum;
mod quorum_timeout;
mod quoting;
mod redis_traffic;
mod regions;
mod repair;
mod request;
mod response;
mod retry;
mod revocations;
mod status;
mod text;
mod timestamp;
mod top;
mod trace;
mod value;
mod write;

pub use addresses::{AddressChange, AddressClaim, AddressMessage, AddressStatus};
pub use backoff::Backoff;
pub use bounded::{
    REQUEST_VALUES_MAX, VALUE_BYTES_CEILING, peer_frame_bytes_max, record_bytes_max,
    request_bytes_max, value_bytes_max,
};
pub use bucket::{
    BUCKETS_MAX, BucketAction, BucketDescription, BucketDocument, BucketEntry, BucketKind,
    BucketRequest, CLUSTER_BUCKET, Consistency, GROUP_BY_BYTES_MAX, LIMITED_BUCKETS_MAX,
    PROPERTIES, Properties, PropertyChanges, PropertyUpdates, REGIONS_MAX, RESERVED_PREFIX,
    RestorePhase, RestoreSource, RestoreState, SIBLINGS_SETTING_MAX, SupersededGenerations,
    UpdateStamp, is_redis_database, matches_bucket_pattern, unset_property_text,
};
pub use bucket_group::{BucketGroup, BucketQuorums};
pub use capacity::HostCapacity;
pub use certificate_times::CertificateValidity;
pub use certificates::{
    CERTIFICATE_BYTES_MAX, CertificateMessage, CertificateRequest, CertificateResponse,
};
pub use consensus::{
    AcceptorReport, AcceptorRow, ConsensusRequest, LogEntry, Phase, Proposal, ProposalVersion, Vote,
};
pub use coverage::{KeyspaceCoverage, last_region_message};
pub use duration::{
    DurationError, format_duration, format_seconds, parse_duration, parse_duration_with_units,
};
pub use erasure::{ErasureProgress, ErasureRequest, ErasureState, ErasureStep};
pub use error_details::{
    BlockedChange, BucketMismatch, BucketRequirement, ChangeBlocker, MissingBucketCause,
    MissingResource, with_hint,
};
pub use expiry::{
    CLOCK_SKEW_MAX, ExpirySpec, TTL_MAX, TTL_MIN, TTL_SKEW_MAX, TtlError, format_ttl, last_expiry,
};
pub use explanation::{Explanation, ReplicaTrace, StepKind, TraceStep};
pub use fair_queue::FairQueue;
pub use flow::Flow;
pub use health::{HealthReport, LatencyComparison, Slowness, Suspicion, Symptom};
pub use hello::Hello;
pub use ids::{BucketId, RequestId, VnodeId};
pub use key_change::{KeyChange, MissingDependencies};
pub use keyspaces::{
    KEYSPACES_MAX, KeyspacePurgeStage, KeyspaceStatus, LIMITED_KEYSPACES_MAX, NamedKeyspace,
};
pub use latency::{LatencyStats, PeerLinkStats};
pub use layouts::{
    ApplyLayoutRequest, Ballot, BootstrapThrottle, LayoutChange, LayoutChangeSummary,
    LayoutHistoryEntry, LayoutId, LayoutReply, LayoutRequest, LiveLayouts, LiveLayoutsSummary,
    NodeLayoutStatus, Promise, ProposedLayout, VoterState,
};
pub use lifecycle::LifecycleState;
pub use listing::{
    KeyContent, LIST_KEYS_DEFAULT, LIST_KEYS_MAX, LIST_VALUE_BYTES_MAX, ListRequest, Listing,
    ScanEntry, ScanPage, ScanRequest, TypedValue,
};
pub use lock::{
    LOCK_LEASE_MS, LOCK_LEASE_MS_DEFAULT, LOCK_NAME_BYTES_MAX, LOCK_WAITERS_MAX, LockClient,
    LockContention, LockOperation, LockOutcome, LockRecord,
};
pub use log_limiter::LogLimiter;
pub use maintenance::{
    CommitReport, DotStatus, DotStatusRequest, DotStatuses, HandshakeRequest, HandshakeResponse,
    KeyDigest, KeyRecord, KeyTombstones, MAINTENANCE_KEYS_MAX, MaintenanceReply,
    MaintenanceRequest, RANGE_KEYS_MAX, RANGES_MAX, ROOTS_MAX, RangeSummary, ReconcileRequest,
    RootRequest, StreamPage, StreamRequest, TombstonesRequest, TreeRangesRequest, VnodeTombstones,
};
pub use message::{
    BucketsRequest, DecodeError, FORMAT, Header, MergeRequest, Message, ReadRequest, ReplicaReply,
    ReplicaRequest, Route, decode_value, encode_value,
};
pub use node_set::{NodeSet, node_set};
pub use notify::{
    LongPoll, Notification, Notifications, NotifyAction, NotifyCursor, NotifyRequest,
    POLL_BUCKETS_MAX, SubscriptionFilter, Topic,
};
#[cfg(feature = "openapi")]
pub use openapi::OptionalQuorum;
pub use options::Options;
pub use overload::{OverloadStatus, ThrottledClient};
pub use ownership::{OwnershipClaim, OwnershipId, PermissionToken};
pub use principal::Principal;
pub use quorum::{QUORUM_COUNT_MAX, Quorum};
pub use quorum_timeout::{QuorumFailureCause, QuorumTimeout, outcome_text};
pub use quoting::{escape, escape_lines, is_unsafe_char, shell_word, shell_words};
pub use redis_traffic::{RedisRejection, RedisTraffic};
pub use regions::{BacklogTrend, RegionLink, RegionReplicas};
pub use repair::{
    KEYS_WITH_TOMBSTONES_MAX, MaintenanceProgress, MaintenanceStatus, MaintenanceTask,
    OldestExchangeInfo, RepairRequest, RepairSummary,
};
pub use request::{
    BUCKET_BYTES_MAX, Get, KEY_BYTES_MAX, META_BYTES_MAX, META_PAIRS_MAX, Request,
    SIBLINGS_BYTES_FACTOR, SIBLINGS_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX, VALUE_BYTES_MAX,
};
pub use response::{
    DescribeResponse, ExplainResponse, KeyResponse, Rejection, RejectionEnvelope, Response,
    SessionResponse,
};
pub use revocations::{CA_CLIENT_NAME, RevocationNotice, Revocations};
pub use status::{
    BackupStatus, BootstrapRates, ClusterStatus, DISK_BACKLOG_BYTES_MAX, DISK_BACKLOG_BYTES_MIN,
    ExpiredDataUsage, LargeCounterKeys, LargestGroupStats, LargestPartitionStats, NodeStatus,
    NonExpiringKeyStats, NonMember, PendingHints, SlowRequestReport, TrafficStats, reserve_floor,
};
pub use text::{TextReader, decode_text, read_text};
pub use timestamp::{format_timestamp, format_timestamp_s};
pub use top::{
    RequestCounts, TOP_DURATION_MAX, TOP_ENTRIES_MAX, TopBucket, TopCredential, TopKey, TopRequest,
    TopSample,
};
pub use trace::Trace;
pub use value::{LiveValue, Value};
pub use write::{
    Action, Change, Condition, KeyWrite, NewValue, PUT_VALUES_MAX, WRITE_KEYS_MAX, Write,
};

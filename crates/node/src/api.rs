//! The inputs and outputs of a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_causal::{Dot, Sibling};
use quorate_protocol::{Header, Hello, MergeRequest, Message, Request, Response, Trace};
use quorate_ring::{NodeId, Partition};
use quorate_storage::DurableWatermark;

use crate::host_stats::HostStats;

/// Identifies a request from a client of this node. The driver chooses the number, and the response
/// carries the same number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Caller(pub u64);

/// An event that the node must handle.
#[derive(Debug)]
pub enum Input {
    /// A request from a client.
    Request(Caller, Header, Request),
    /// The clients of these requests have disconnected. The node cancels their reads and writes
    /// without a response, to free resources. Writes already sent to replicas still take effect.
    ClientsGone(BTreeSet<Caller>),
    /// A message from another node. The transport has verified the sender.
    Message(NodeId, Message),
    /// The driver dropped another node's merge request because its deadline passed while it was
    /// queued, so the local replica may be behind (rule R17).
    MergeDropped(MergeRequest),
    /// The disk has made progress: these are the latest commits that are written and synced.
    Durable(DurableWatermark),
    /// A disk write or sync failed. The node must not acknowledge any later commit.
    DiskFailed(String),
    /// A [`Storage::prefetch`](quorate_storage::Storage::prefetch) has completed. One such input
    /// may stand for several completed prefetches.
    Prefetched,
    /// A peer's greeting on a new connection, in either direction. The connection must carry
    /// nothing else before both nodes have checked each other's
    /// [`Node::hello_for`](crate::Node::hello_for). Afterwards, the driver must check
    /// [`Node::has_reverted`](crate::Node::has_reverted).
    Hello(NodeId, Hello),
    /// A peer became reachable.
    Up(NodeId),
    /// A peer became unreachable. Outstanding requests to it are lost.
    Down(NodeId),
    /// Gossip reports that another node knows a newer layout, which this node should request from
    /// it.
    NewerLayout(NodeId),
    /// Host statistics, such as free disk space and wall-clock time. The driver must send a report
    /// before the first request. Until then, the node cannot detect a full disk or an expired
    /// value, and rejects writes that store a timestamp.
    HostStats(Box<HostStats>),
    /// The wall clock has stepped since the last [`Input::HostStats`], or a suspension has stopped
    /// the monotonic clock. Holds the wall-clock time in milliseconds since the Unix epoch.
    ClockStep(u64),
    /// The time returned by [`Node::wake_at`](crate::Node::wake_at) has been reached.
    Wake,
    /// Stop accepting client requests, and notify the other nodes to stop forwarding. The node
    /// finishes the requests that it has accepted, and continues to serve as a replica. The driver
    /// may shut it down once [`Node::is_drained`](crate::Node::is_drained) is true.
    Drain,
    /// An operator declares that this node founds a new cluster. The node ignores this unless
    /// [`Node::awaited_command`](crate::Node::awaited_command) returns this command.
    FoundCluster,
    /// An operator declares that no intact peer exists, which makes this node's layout and bucket
    /// table authoritative. Like [`Input::FoundCluster`], it is ignored unless it is the awaited
    /// command.
    ForceStart,
}

/// An operator command that starts a node that is waiting for an intact peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartCommand {
    /// See [`Input::FoundCluster`].
    FoundCluster,
    /// See [`Input::ForceStart`].
    ForceStart,
}

/// An action for the driver to execute.
#[derive(Debug)]
pub enum Output {
    /// Send a message to a node, if it is reachable.
    Send(NodeId, Message),
    /// Respond to a client of this node.
    Response(Caller, Response),
    /// Count an event in the metrics.
    Event(Event),
    /// The local replica has done its part of a request. The node reports this only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    LocalReplica(LocalReplicaEvent),
    /// A slow request. The node reports slow requests only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    SlowRequest(Box<SlowRequest>),
    /// A put replaced values that were not in its client's context. The node reports this only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    Overwrite(Overwrite),
    /// A key has changed on this node, given as bucket and key. The change may not be on disk yet.
    /// Reported only for the buckets passed to [`Node::listen_to`](crate::Node::listen_to).
    Changed(Arc<str>, String),
    /// A request was rejected because a credential exhausted its quota of a resource, given as
    /// credential and resource name.
    LimitReached(String, &'static str),
}

// Every input and output is moved several times, so large variants must be boxed.
const _: () = assert!(size_of::<Input>() <= 384);
const _: () = assert!(size_of::<Output>() <= 384);

/// A class of work that runs in steps between requests. The scheduler divides the thread's time
/// among the classes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkClass {
    /// Scans for ordinary listings. The scheduler does not slow them down.
    Listing,
    /// Scans for large pages, as in exports and backups.
    BulkScan,
    /// Hinted handoff.
    Handoff,
    /// Work that restores redundancy: the exchanges and streams of replicas that are known to lack
    /// data, and the repair of lost or corrupt data. Also the comparison of roots.
    Repair,
    /// Routine exchanges: the periodic comparison has found a difference without a known cause.
    AntiEntropy,
    /// Garbage collection of tombstones.
    TombstoneGc,
    /// Scans for expired values.
    Expiry,
    /// The deletion of dropped buckets, and of partitions that have moved away.
    Deletion,
    /// Verification of the Merkle trees against the stored records.
    Scrub,
}

impl WorkClass {
    /// All classes, with their names in metrics.
    pub const ALL: [(WorkClass, &str); 9] = [
        (WorkClass::Listing, "listing"),
        (WorkClass::BulkScan, "bulk_scan"),
        (WorkClass::Handoff, "handoff"),
        (WorkClass::Repair, "repair"),
        (WorkClass::AntiEntropy, "anti_entropy"),
        (WorkClass::TombstoneGc, "tombstone_gc"),
        (WorkClass::Expiry, "expiry"),
        (WorkClass::Deletion, "deletion"),
        (WorkClass::Scrub, "scrub"),
    ];

    /// Whether an overloaded node defers this work. It does not defer deletions, because exchanges
    /// and layout changes wait for them.
    #[must_use]
    pub fn is_deferrable(self) -> bool {
        use WorkClass::{AntiEntropy, Expiry, Scrub, TombstoneGc};
        matches!(self, AntiEntropy | TombstoneGc | Expiry | Scrub)
    }

    /// Returns the class in which an exchange runs.
    pub(crate) fn for_exchange(is_routine: bool) -> WorkClass {
        if is_routine {
            WorkClass::AntiEntropy
        } else {
            WorkClass::Repair
        }
    }
}

/// Events for metrics. The simulator also uses them to check that rare code paths ran.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Event {
    /// A request was forwarded to a replica of its key.
    Forwarded,
    /// A forwarded request was retried at another node.
    ForwardRetried,
    /// This node became the write owner of a vnode, and now coordinates its exclusive writes.
    OwnershipAcquired,
    /// This node began a `Prepare` round, to become the proposer of a linearizable vnode.
    BallotPrepared,
    /// An acceptor rejected this node's ballot, because another proposer has a higher one.
    BallotRejected,
    /// This node temporarily stopped proposing for a linearizable vnode, because a broken link may
    /// have caused dueling proposers.
    ProposerBackedOff,
    /// This node requested that a linearizable vnode's owner complete a stalled log, which has no
    /// active proposer.
    StalledLogResumed,
    /// Replicas returned different values for one read.
    DigestMismatch,
    /// A stale replica was sent the data that it lacked.
    ReadRepair,
    /// A stale replica was not sent the data that it lacked, because of the limits on read repair.
    RepairDropped,
    /// A read was sent to all replicas because the first ones were slow.
    ReadEscalated,
    /// A read was sent to all replicas because the first ones lacked data that the client's session
    /// had seen.
    SessionReadEscalated,
    /// A read or a forwarded request was sent to an additional node, because a response was
    /// overdue.
    HedgeSent,
    /// A hedge completed before the overdue node responded.
    HedgeWon,
    /// The hedging budget was exhausted, so a read was not hedged, or a write was not sent directly
    /// to the replicas behind a slow relay.
    HedgeRejected,
    /// This node sent a read to a replica only to measure its latency, because the replica had not
    /// been queried for a while.
    Probed,
    /// A local or forwarded read was blocked by lost connections, and resumed after a reconnect.
    ReadResumedAfterReconnect,
    /// During a listing, replicas disagreed on whether a key exists, so the coordinator read the
    /// key.
    ListMismatch,
    /// A replica rejected its part of a listing or became unreachable, and its partitions were
    /// requested from other replicas.
    ListReplicaLost,
    /// A listing was sent to all replicas because the first ones were slow.
    ListEscalated,
    /// A put resulted in siblings.
    Siblings,
    /// A request failed to reach its quorum after it had been sent to at least one replica.
    QuorumTimeout,
    /// A request was rejected because too few replicas were reachable.
    Unavailable,
    /// A bucket change conflicted with another change, and was proposed again on top of it.
    BucketChangeRetried,
    /// This node had missed a bucket change, and learned of it from another node's bucket table.
    BucketLearned,
    /// All data of a dropped bucket was deleted from this node.
    BucketPurged,
    /// A request reached a replica that knew a later generation of the bucket.
    BucketChanged,
    /// The condition of a write was true.
    ConditionMet,
    /// The condition of a write was false, and nothing was written.
    ConditionFailed,
    /// A response included an explanation of the request.
    Explained,
    /// A read hid an expired value.
    ExpiredHidden,
    /// An expired value was deleted, because it had expired on every clock.
    ExpiredDropped,
    /// The data of an expired Redis value was deleted while a replica was unreachable.
    ExpiredDataDeleted,
    /// A write sent a hint to a fallback, on behalf of a primary that did not accept the write.
    HintRequested,
    /// A write skipped a hint, because this node already has too many hint writes in flight.
    HintSkipped,
    /// This replica could not merge a trimmed delta, because it had missed earlier increments.
    DependenciesMissing,
    /// This node stored a hint.
    HintStored,
    /// A fallback rejected a hint, because its limit for the target node was reached.
    HintRejected,
    /// A hint's target has persisted it, and the hint was deleted.
    HandedOff,
    /// A hint was delivered but had changed in the meantime, so it is sent again.
    HandoffRetried,
    /// The target rejected a hint. It is sent again later.
    HandoffRejected,
    /// A hint was dropped, because its bucket generation has ended.
    HintDropped,
    /// This node coordinated a request as a fallback, because no primary of the key was reachable.
    FallbackCoordinated,
    /// A read queried a fallback for its hints.
    FallbackRead,
    /// An exchange with another replica was completed.
    ExchangeCompleted,
    /// An exchange was interrupted, and is repeated later.
    ExchangeInterrupted,
    /// An exchange merged two different records of a key.
    KeyReconciled,
    /// A page of a stream was merged.
    PageStreamed,
    /// A peer has agreed to stream the records that a vnode has missed.
    IncrementalStreamStarted,
    /// This node found that it has lost state that it had acknowledged.
    LossDetected,
    /// A vnode that had lost state has recovered all of it from the other replicas.
    Recovered,
    /// A missing-value check began: this node received a value that it once stored but no longer
    /// has, and is asking the primaries whether the value was deleted.
    MissingValueChecked,
    /// A missing-value check found that the value was deleted.
    MissingValueDeleted,
    /// A missing-value check found that the value was lost here, and restored it.
    ValueRestored,
    /// Too few primaries voted in a missing-value check.
    MissingValueInconclusive,
    /// A record was found to be corrupt or missing.
    CorruptionDetected,
    /// A corrupt or missing record was repaired.
    CorruptionRepaired,
    /// A Merkle tree was compared with its records.
    VnodeScrubbed,
    /// Obsolete data was pruned from a CRDT or an `lww` value.
    ValuePruned,
    /// All replicas confirmed the tombstones of some keys.
    TombstonesConfirmed,
    /// A round of tombstone garbage collection failed, because a replica rejected it or was
    /// unreachable.
    TombstoneGcFailed,
    /// This node purged the tombstones of a key.
    TombstonesPurged,
    /// A fallback had a value that a primary lacked, so the read checked whether the primary had
    /// ever stored it.
    StaleHintChecked,
    /// This node learned of a new layout.
    LayoutChangeStarted,
    /// The new layout replaced one whose change was still in progress.
    LayoutSuperseded,
    /// This node learned that all nodes of the new layout are bootstrapped.
    LayoutComplete,
    /// The previous layout was retired.
    LayoutRetired,
    /// Another node sent layouts that contradict those of this node.
    LayoutConflictDetected,
    /// The cluster uses a feature level that this node does not support. See
    /// [`crate::Node::unsupported_feature_level`].
    UnsupportedFeatureLevel,
    /// Another node rejected a request, because the two nodes know different layouts.
    LayoutMismatch,
    /// A read was restarted with the replicas of another layout.
    ReadRerouted,
    /// This node has deleted all data of a vnode that it no longer holds.
    VnodeDropped,
    /// A hint was sent to a node other than its target, because the target is no longer a replica
    /// of the key.
    HintRerouted,
    /// This node relayed a write from a coordinator in another region to another replica in its own
    /// region.
    Relayed,
    /// This node sent a write directly to a replica in another region, because the relay did not
    /// reach that replica, was lost, or is overdue.
    RelayFailed,
    /// A value from a client's put or from another coordinator was rejected because this node's
    /// disk is nearly full.
    DiskFull,
    /// A write from a client or from another coordinator was rejected because this node's disk
    /// backlog is too large.
    DiskBacklogExceeded,
    /// A request was rejected because too many requests are waiting for disk reads, or because it
    /// waited too long itself.
    ParkedRejected,
}

/// The request events to report. None by default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestLogConfig {
    /// Whether to report the local replica's part in traced requests. The driver already sees what
    /// other replicas do, because it carries their messages.
    pub own_replica: bool,
    /// Report requests that took at least this long.
    pub slower_than: Option<Duration>,
    /// Whether to report each [`Overwrite`].
    pub overwrites: bool,
}

/// What a put to a multi-value bucket has stored and replaced. The simulator compares this with the
/// values that disappear.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Overwrite {
    /// The new values, in their stored form.
    pub by: Vec<Sibling>,
    /// The values that were replaced although they were not in the client's context.
    pub replaced: Vec<Dot>,
}

/// The local replica's part in a request that this node coordinates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalReplicaEvent {
    /// The trace of the request, from its header.
    pub trace: Trace,
    /// A short description of the replica's reply.
    pub what: &'static str,
    /// The time elapsed since the request was accepted.
    pub after: Duration,
}

/// A request that took at least [`RequestLogConfig::slower_than`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlowRequest {
    /// The trace to which the request belongs, if any.
    pub trace_id: Option<u128>,
    /// `get`, `put`, `delete`, `restore`, `expire`, `change`, `batch` or `bucket`.
    pub operation: &'static str,
    /// The bucket's name.
    pub bucket: String,
    /// The key. Empty if the request is about a bucket. Keys may be private, so a log should show
    /// only the length.
    pub key: String,
    /// The key's partition.
    pub partition: Partition,
    /// The outcome: [`Response::name`].
    pub outcome: &'static str,
    /// How long the request took on this node.
    pub took: Duration,
    /// Whether the request was forwarded to another node, which coordinated it.
    pub forwarded: bool,
    /// The nodes that responded, in response order, each with the time since the request was
    /// accepted.
    pub replicas: Vec<(NodeId, Duration)>,
    /// The nodes that were contacted but had not responded when the request ended. If it reached
    /// its quorum, only those whose response was overdue.
    pub silent: Vec<NodeId>,
}

/// Statistics of the cache for large collections, since the node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecordCacheStats {
    /// The estimated memory of all entries, in bytes.
    pub bytes: usize,
    /// Loads of a large record that found it in the cache.
    pub hits: u64,
    /// Loads of a large record that read its snapshot.
    pub misses: u64,
    /// Writes and reads of a large record that used its index.
    pub indexed_operations: u64,
    /// Writes to a large record, and reads of a cached one, that had to visit all its items.
    pub unindexed_operations: u64,
}

/// What a frontend must know about a bucket to send its requests to another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketRoute {
    /// The rule that maps the bucket's keys to partitions.
    pub grouping: quorate_crdt::KeyGrouping,
    /// The revision of the bucket's entry.
    pub revision: BucketRevision,
}

/// Orders the entries of one bucket. The default is that of a bucket that was never created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct BucketRevision {
    pub(crate) generation: u32,
    pub(crate) version: u64,
}

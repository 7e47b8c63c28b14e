//! The inputs and outputs of a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_causal::{Dot, Sibling};
use quorate_protocol::{Header, MergeRequest, Message, Request, Response, Trace};
use quorate_ring::{NodeId, Partition};
use quorate_storage::DurableWatermark;

use crate::host_stats::HostStats;

/// Identifies a request from a client of this node. The driver chooses the number, and the response
/// carries the same number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Caller(pub u64);

/// Something that happened, and that the node has to handle.
#[derive(Debug)]
pub enum Input {
    /// A request from a client.
    Request(Caller, Header, Request),
    /// The clients of these requests are gone. The node ends their reads and writes without a
    /// response, so that they take no resources any more. Copies of a write that were sent to
    /// replicas still take effect.
    ClientsGone(BTreeSet<Caller>),
    /// A message from another node. The transport has verified the sender.
    Message(NodeId, Message),
    /// The driver has dropped a merge of another node, because its deadline passed in a queue. So
    /// this node's replica may be behind (rule R17).
    MergeDropped(MergeRequest),
    /// The disk has made progress: these are the latest commits that are written and synced.
    Durable(DurableWatermark),
    /// A write or sync failed. Nothing after it may be acknowledged.
    DiskFailed(String),
    /// Storage has finished a ticket of [`Storage::prefetch`](quorate_storage::Storage::prefetch).
    /// One such input is enough for several tickets.
    Prefetched,
    /// Another node is reachable.
    Up(NodeId),
    /// A peer became unreachable. Outstanding requests to it are lost.
    Down(NodeId),
    /// Gossip reports that another node knows a newer layout. This node should ask that node for
    /// it.
    NewerLayout(NodeId),
    /// Host statistics, such as free disk space and wall-clock time. The driver must send a report
    /// before the first request. Until then, the node cannot detect a full disk or an expired
    /// value, and rejects writes that store a timestamp.
    HostStats(Box<HostStats>),
    /// The time that [`Node::wake_at`](crate::Node::wake_at) returned has come.
    Wake,
    /// Accept no more requests from clients, and tell the other nodes to forward none. The node
    /// finishes the accepted ones, and still serves other nodes as a replica. The driver may end it
    /// once [`Node::is_drained`](crate::Node::is_drained) is true.
    Drain,
    /// An operator declares that this node founds a new cluster. The node ignores this unless
    /// [`Node::awaited_command`](crate::Node::awaited_command) names it.
    FoundCluster,
    /// An operator declares that no intact peer exists, so that this node's layout and bucket table
    /// are the current ones. The node ignores this under the same condition.
    ForceStart,
}

/// The command with which an operator can end the wait of a node that has no intact peer.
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
    /// Send this message to that node, if it is reachable.
    Send(NodeId, Message),
    /// Respond to a client of this node.
    Response(Caller, Response),
    /// Count this event.
    Event(Event),
    /// The local replica has done its part of a request. The node reports this only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    LocalReplica(LocalReplicaEvent),
    /// A slow request. The node reports slow requests only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    SlowRequest(Box<SlowRequest>),
    /// A put has replaced values that its client did not name. The node reports this only if
    /// [`Node::set_request_log`](crate::Node::set_request_log) enabled it.
    Overwrite(Overwrite),
    /// In this bucket, this key has changed on this node. The change may not be on disk yet. The
    /// node reports this only for the buckets of [`Node::listen_to`](crate::Node::listen_to).
    Changed(Arc<str>, String),
    /// A request was rejected because this credential has reached its share of this resource.
    LimitReached(String, &'static str),
}

/// A class of work that runs in steps between requests. The scheduler divides the thread among
/// them.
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
    /// The search for expired values.
    Expiry,
    /// The deletion of dropped buckets, and of partitions that have moved away.
    Deletion,
    /// The scrub.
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

    /// The class of the steps of an exchange.
    pub(crate) fn of_exchange(is_routine: bool) -> WorkClass {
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
    /// This node took ownership: it coordinates the exclusive writes of a vnode from now on.
    OwnershipAcquired,
    /// This node began a `Prepare` round, to become the proposer of a linearizable vnode.
    BallotPrepared,
    /// An acceptor rejected this node's ballot, because another proposer has a higher one.
    BallotRejected,
    /// This node passes on the requests of a linearizable vnode for a while, because a cut link
    /// may have caused a duel with another proposer.
    ProposerBackedOff,
    /// This node asked the owner of a linearizable vnode to finish a log that no proposer works on.
    StalledLogResumed,
    /// Replicas returned different values for one read.
    DigestMismatch,
    /// A stale replica was sent the data that it lacked.
    ReadRepair,
    /// A stale replica was not sent the data that it lacked, because of the limits on read repair.
    RepairDropped,
    /// A read asked all replicas because the first ones were slow.
    ReadEscalated,
    /// A read asked all replicas because the first ones lacked data that the client's session had
    /// seen.
    SessionReadEscalated,
    /// A read or a forwarder asked one more node, because one that it had asked was overdue.
    HedgeSent,
    /// A hedge completed before the overdue node responded.
    HedgeWon,
    /// The hedging budget was used up. So a read was not hedged, or a write was not sent directly
    /// to the replicas behind a slow relay.
    HedgeRejected,
    /// This node sent a read to a replica only to measure its latency, because no read had asked
    /// that replica for a while.
    Probed,
    /// A local or forwarded read was blocked by lost connections, and resumed after a reconnect.
    ReadResumedAfterReconnect,
    /// During a listing, replicas disagreed on whether a key exists. So the key was read.
    ListMismatch,
    /// A replica rejected its part of a listing or became unreachable, and other replicas were
    /// asked for its partitions.
    ListReplicaLost,
    /// A listing asked all replicas because the first ones were slow.
    ListEscalated,
    /// A put left siblings.
    Siblings,
    /// A request ended without its quorum after something was sent.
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
    /// A write asked a fallback to store a hint for a primary that did not take the write.
    HintRequested,
    /// A write asked for no hint, because this node's requests already wait for too many hints.
    HintSkipped,
    /// This replica could not merge a trimmed delta, because it had missed earlier increments.
    DependenciesMissing,
    /// This node stored a hint.
    HintStored,
    /// A fallback rejected a hint, because its limit for the target node was reached.
    HintRejected,
    /// The target of a hint has it on disk, and the hint was deleted.
    HandedOff,
    /// A hint was delivered but had changed in the meantime, so it is sent again.
    HandoffRetried,
    /// The target rejected a hint. It is sent again later.
    HandoffRejected,
    /// A hint was dropped, because the generation of its bucket is over.
    HintDropped,
    /// This node coordinated a request as a fallback, because no primary of the key was reachable.
    FallbackCoordinated,
    /// A read asked a fallback for its hints.
    FallbackRead,
    /// An exchange with another replica was completed.
    ExchangeCompleted,
    /// An exchange was interrupted, and is repeated later.
    ExchangeInterrupted,
    /// An exchange merged two different records of a key.
    KeyReconciled,
    /// A page of a stream was merged.
    PageStreamed,
    /// This node found that it has lost state that it had acknowledged.
    LossDetected,
    /// A vnode that had lost state has recovered all of it from the other replicas.
    Recovered,
    /// A missing-value check began: this node received a value that it once had and lacks now, and
    /// asks the primaries whether the value was deleted.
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
    /// A round of tombstone garbage collection failed. A replica rejected, or was unreachable.
    TombstoneGcFailed,
    /// This node purged the tombstones of a key.
    TombstonesPurged,
    /// A fallback had a value that a primary lacked. The read asked the primary whether it ever had
    /// the value.
    StaleHintChecked,
    /// This node learned of a new layout.
    LayoutChangeStarted,
    /// The new layout replaced one whose change was still in progress.
    LayoutSuperseded,
    /// This node learned that all nodes of the new layout are bootstrapped.
    LayoutComplete,
    /// The previous layout is not live any more.
    LayoutRetired,
    /// Another node sent layouts that contradict those of this node.
    LayoutConflictDetected,
    /// The cluster has a level that this node does not know. See
    /// [`crate::Node::unsupported_feature_level`].
    UnsupportedFeatureLevel,
    /// Another node rejected a request, because the two nodes know different layouts.
    LayoutMismatch,
    /// A read was restarted with the replicas of another layout.
    ReadRerouted,
    /// This node has deleted all data of a vnode that it no longer holds.
    VnodeDropped,
    /// A hint was sent to another node than its target, because the target is no longer a replica
    /// of the key.
    HintRerouted,
    /// This node relayed a write from a coordinator in another region to another replica in its own
    /// region.
    Relayed,
    /// This node sent a write directly to a replica in another region, because the relay did not
    /// reach that replica, was lost, or is overdue.
    RelayFailed,
    /// A value was rejected because this node's disk is nearly full. It came from a client's put or
    /// from another coordinator.
    DiskFull,
    /// A write was rejected because too many bytes wait for this node's disk. It came from a client
    /// or from another coordinator.
    DiskBacklogExceeded,
    /// A request was rejected because too many wait for reads of this node's disk, or because it
    /// has waited too long itself.
    ParkedRejected,
}

/// The request events to report. None by default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestLogConfig {
    /// Whether to report what the local replica does for requests that belong to a trace. The
    /// driver sees what other replicas do, because it carries the messages.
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
    /// The new values, as records contain them.
    pub by: Vec<Sibling>,
    /// The values that they have replaced although the client did not name them.
    pub replaced: Vec<Dot>,
}

/// The local replica's part in a request that this node coordinates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalReplicaEvent {
    /// The trace of the request, from its header.
    pub trace: Trace,
    /// The reply of the replica, in a few words.
    pub what: &'static str,
    /// How long after the request was accepted.
    pub after: Duration,
}

/// A slow request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlowRequest {
    /// The trace it belongs to, if any.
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
    /// Whether another node coordinated it.
    pub forwarded: bool,
    /// The nodes that responded, in this order, each with the time since the request was accepted.
    pub replicas: Vec<(NodeId, Duration)>,
    /// The nodes that were asked, and had not responded when the request ended.
    pub silent: Vec<NodeId>,
}

/// The counters of the cache of large collections, since the node started.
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
    /// Writes of a large record, and commands that read a cached one, that visited all its items.
    pub unindexed_operations: u64,
}

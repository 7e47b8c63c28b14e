//! State shared by all components of a node: the configuration, the layouts, the bucket table, the
//! peers, the replica, the job queue, and the outputs of the current input.
//!
//! The node passes its [`NodeContext`] to each component as `cx`. Components never store it.
//!
//! Terminology: a replica sends a *reply* to its coordinator. A coordinator sends a *response* to a
//! client, or to the node that forwarded the client's request.
//!
//! State belongs here if several components need it, and a function belongs here if it needs only
//! that state, such as checking whether a node is reachable or sending a background request. State
//! and logic specific to one mechanism belong in that mechanism's module.

mod backlog;
pub(crate) mod buckets;
pub(crate) mod clocks;
pub(crate) mod commit_reports;
pub(crate) mod completeness;
mod consensus;
mod freshness;
pub(crate) mod health;
pub(crate) mod jobs;
mod lag_probe;
pub(crate) mod layouts;
pub(crate) mod lifecycle;
pub(crate) mod parked;
pub(crate) mod peers;
pub(crate) mod pending_requests;
pub(crate) mod reconcile;
pub(crate) mod records;
pub(crate) mod regions;
pub(crate) mod replicas;
mod reverts;
mod runs;
pub(crate) mod scheduler;
mod stability;
pub(crate) mod stream_page;
mod succession;
pub(crate) mod timeouts;
mod tombstone_count;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_protocol::{
    BucketsRequest, Header, LogLimiter, Message, Rejection, ReplicaReply, ReplicaRequest,
    RequestId, Response, SupersededGenerations,
};
use quorate_ring::{KeyspaceId, NodeId};
use quorate_storage::DurableWatermark;
use rand_chacha::ChaCha12Rng;

use crate::api::{Caller, Event, Output};
use crate::cluster::buckets::BucketCatalog;
use crate::cluster::clocks::correction::ClockCorrection;
use crate::cluster::clocks::skew::ClockSkew;
use crate::cluster::clocks::table::ClockTable;
use crate::cluster::duels::DuelTracker;
use crate::cluster::latency::{Distance, PeerStats};
use crate::cluster::layouts::LayoutView;
use crate::cluster::monitoring::HeartbeatTopology;
use crate::cluster::request_ledger::RequestLedger;
use crate::cluster::target::KeyTarget;
use crate::config::Config;
use crate::context::commit_reports::CommitReporter;
use crate::context::freshness::ReplicaFreshness;
use crate::context::health::{HealthMonitor, PeerHealth};
use crate::context::jobs::JobQueue;
use crate::context::lifecycle::Lifecycle;
use crate::context::parked::ParkedQueue;
use crate::context::pending_requests::PendingRequest;
use crate::context::regions::RegionTracker;
use crate::context::reverts::RevertState;
use crate::context::runs::PeerRuns;
use crate::context::scheduler::Scheduler;
use crate::context::timeouts::AdaptiveTimeouts;
use crate::host_stats::{HostStats, LowDiskSpace};
use crate::logging::{WARNING_WINDOW, WARNINGS_PER_WINDOW};
use crate::replica::rows::seal::Ticket;
use crate::replica::{Replica, VnodeWrite, WriteResult};
use crate::small_map::SmallMap;
use crate::time::Time;

/// A longer gap between two inputs means that the process stalled, because the commit report timer
/// fires every second.
const STALL_MIN: Duration = Duration::from_millis(1_100);

/// The state that all components of a node share. See the [module](self).
pub(crate) struct NodeContext {
    /// When the current or latest input arrived.
    pub(crate) now: Time,
    /// When the first input arrived.
    started_at: Option<Time>,
    pub(crate) config: Config,
    pub(crate) layouts: LayoutView,
    /// When this node learned of the latest layout, or when it started if that is later.
    pub(crate) layout_learned_at: Option<Time>,
    /// All connected nodes, including nodes in no live layout.
    pub(crate) reachable: BTreeSet<NodeId>,
    pub(crate) buckets: BucketCatalog,
    lifecycle: Lifecycle,
    pub(crate) replica: Replica<Waiter>,
    pub(crate) peers: SmallMap<NodeId, Peer>,
    pub(crate) monitoring: HeartbeatTopology,
    commit_reports: CommitReporter,
    pub(crate) health: HealthMonitor,
    /// Unhandled messages from this node to itself.
    local: VecDeque<LocalMessage>,
    /// The outputs of the current input.
    out: Vec<Output>,
    pub(crate) jobs: JobQueue,
    pub(crate) scheduler: Scheduler,
    pub(crate) parked: ParkedQueue,
    /// The time and result of the latest background count of keys with tombstones.
    pub(crate) counted_tombstones: Option<(Time, u64)>,
    pub(crate) timeouts: AdaptiveTimeouts,
    /// The buckets whose entries have changed since this node last forwarded them.
    unforwarded_buckets: BTreeSet<String>,
    pub(crate) ledger: RequestLedger,
    revert: RevertState,
    /// The ticket for the actor ids of the previous run, until its grantor has replied.
    ticket: Option<Ticket>,
    pub(crate) host_stats: HostStats,
    pub(crate) clocks: ClockTable,
    pub(crate) clock_skew: ClockSkew,
    pub(crate) clock_correction: ClockCorrection,
    has_logged_clock_correction: bool,
    /// The persisted majority of nodes whose wall clocks disagree with this node's.
    stored_outvoted_by: BTreeSet<NodeId>,
    regions: RegionTracker,
    /// Keyspaces that are new on this node. Their vnodes are compared with other replicas soon.
    new_keyspaces: Vec<KeyspaceId>,
    /// When this node last sent its layouts to each peer. The entry is removed when the peer
    /// replies with its own.
    layouts_sent_at: SmallMap<NodeId, Time>,
    pub(crate) freshness: ReplicaFreshness,
    pub(crate) duels: DuelTracker,
    /// Maintenance requests that are waiting for a reply.
    pending_requests: BTreeMap<RequestId, PendingRequest>,
    pub(crate) rng: ChaCha12Rng,
    pub(crate) warning_limiter: LogLimiter<&'static str, Duration>,
}

/// The state of a peer in the live layouts.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) up: bool,
    /// The later of two times: when the peer became reachable, and when it last may have accepted
    /// writes without this node.
    pub(crate) up_since: Time,
    /// When this node last lost its connection to the peer.
    pub(crate) down_since: Time,
    /// When the peer's last reply arrived.
    pub(crate) replied_at: Time,
    /// How many times this node has lost its connection to the peer.
    pub(crate) disconnects: u64,
    /// How many times the peer has lost its connection to this node, according to its last report.
    pub(crate) reported_disconnects: u64,
    /// Whether to send the peer a commit report in the next round, even if it is idle.
    pub(crate) is_report_due: bool,
    /// Whether the peer has come up or gone down since this node started.
    pub(crate) is_known: bool,
    /// Until this time, the peer is considered to be shutting down and gets no forwarded requests.
    pub(crate) stopping_until: Time,
    /// Backoff state for requesting the peer's bucket table: the earliest time of the next request,
    /// and the number of unanswered requests.
    pub(crate) table_retry: (Time, u32),
    pub(crate) runs: PeerRuns,
    pub(crate) health: PeerHealth,
    /// The peer's recent response times.
    pub(crate) stats: PeerStats,
    /// The id of the secret with which the peer authenticates causal contexts, once reported.
    pub(crate) secret: Option<u32>,
    /// Set if the peer has reported that its disk is nearly full.
    pub(crate) full: Option<LowDiskSpace>,
}

impl Peer {
    pub(crate) fn new(distance: Distance) -> Self {
        Peer {
            stats: PeerStats::new(distance),
            ..Peer::default()
        }
    }
}

/// The recipient of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplyTo {
    Client(Caller),
    /// A node that forwarded its client's request.
    Node(NodeId, RequestId),
    /// No recipient: this node issued the request only for its side effect.
    Internal,
}

/// The recipient of a reply from the local replica. The reply may be held back until everything
/// that it reports is on disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Waiter {
    /// The local coordinator, with the id of its request.
    Local(RequestId),
    /// Another node, with the id of its request.
    Peer(NodeId, RequestId),
}

/// A message from a node to itself. The coordinator and the replica communicate only through
/// messages, so that partitions can later be distributed over threads.
pub(crate) enum LocalMessage {
    /// To the replica: a request, in the same form that other nodes send.
    Request(RequestId, ReplicaRequest),
    /// To the replica: a client's write, for which it creates the dots.
    Write(RequestId, VnodeWrite),
    /// To the coordinator: this request has finished waiting and can continue.
    Resume(RequestId),
    /// To the coordinator: the reply to a request.
    Reply(RequestId, ReplicaReply),
    /// To the coordinator: the write was applied locally and can be replicated.
    Written(RequestId, Vec<WriteResult>),
    /// To the coordinator: the local replica rejected the write.
    WriteRejected(RequestId, Rejection),
    /// To the coordinator: a subrequest has finished. The coordinator already holds its result.
    SubrequestEnded,
}

/// The timeout to send with a request that must complete by `deadline`.
pub(crate) fn remaining_ms(now: Time, deadline: Time) -> u32 {
    // Never 0, because 0 selects the default timeout.
    let remaining: Duration = deadline.since(now);
    u32::try_from(remaining.as_millis())
        .unwrap_or(u32::MAX)
        .max(1)
}

/// Implements [`NodeContext::reply`] for callers that have borrowed other parts of the context.
fn deliver_reply(
    waiter: Waiter,
    reply: ReplicaReply,
    local: &mut VecDeque<LocalMessage>,
    out: &mut Vec<Output>,
) {
    match waiter {
        Waiter::Local(id) => local.push_back(LocalMessage::Reply(id, reply)),
        Waiter::Peer(node, id) => out.push(Output::Send(node, Message::Reply(id, reply))),
    }
}

impl NodeContext {
    /// Creates the context of a node that has just started. Request ids follow `next_id`.
    pub(crate) fn new(
        config: Config,
        layouts: LayoutView,
        buckets: BucketCatalog,
        lifecycle: Lifecycle,
        replica: Replica<Waiter>,
        next_id: u64,
        rng: ChaCha12Rng,
    ) -> Self {
        NodeContext {
            now: Time::default(),
            started_at: None,
            peers: SmallMap::new(),
            monitoring: HeartbeatTopology::default(),
            commit_reports: CommitReporter::default(),
            health: HealthMonitor::default(),
            clocks: ClockTable::new(config.limits.clock_off_max),
            scheduler: Scheduler::new(config.limits.deferral_max),
            config,
            layouts,
            layout_learned_at: None,
            reachable: BTreeSet::new(),
            buckets,
            lifecycle,
            replica,
            local: VecDeque::new(),
            out: Vec::new(),
            jobs: JobQueue::default(),
            parked: ParkedQueue::default(),
            counted_tombstones: None,
            timeouts: AdaptiveTimeouts::default(),
            unforwarded_buckets: BTreeSet::new(),
            ledger: RequestLedger::new(RequestId(next_id)),
            revert: RevertState::default(),
            ticket: None,
            host_stats: HostStats::default(),
            clock_skew: ClockSkew::default(),
            clock_correction: ClockCorrection::default(),
            has_logged_clock_correction: false,
            stored_outvoted_by: BTreeSet::new(),
            regions: RegionTracker::default(),
            new_keyspaces: Vec::new(),
            layouts_sent_at: SmallMap::new(),
            freshness: ReplicaFreshness::default(),
            duels: DuelTracker::default(),
            pending_requests: BTreeMap::new(),
            rng,
            warning_limiter: LogLimiter::new(WARNINGS_PER_WINDOW, WARNING_WINDOW),
        }
    }

    // ---- Inputs and outputs ----

    /// Starts processing an input. Takes over `out` as the buffer to which outputs are appended.
    /// Returns whether this node has been stalled since the previous input.
    pub(crate) fn begin_input(&mut self, now: Time, out: &mut Vec<Output>) -> bool {
        std::mem::swap(&mut self.out, out);
        let gap = now.since(self.now);
        let was_stalled = self.started_at.is_some() && gap > STALL_MIN;
        if was_stalled {
            self.freshness.record_stall(now);
        }
        self.health.slowness.record_input_gap(gap);
        self.now = now;
        self.started_at.get_or_insert(now);
        self.layout_learned_at.get_or_insert(now);
        was_stalled
    }

    /// Finishes processing the input, and moves the output buffer back into `out`.
    pub(crate) fn end_input(&mut self, out: &mut Vec<Output>) {
        self.replica.disk.timestamp_commits(self.now);
        self.replica.records.report_changes(&mut self.out);
        std::mem::swap(&mut self.out, out);
    }

    /// Sends a message to another node.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.record_sent(to, &message);
        self.out.push(Output::Send(to, message));
    }

    /// Reports an event for the metrics.
    pub(crate) fn emit(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }

    /// Emits an output that has no dedicated method.
    pub(crate) fn output(&mut self, output: Output) {
        self.out.push(output);
    }

    /// Queues a message from this node to itself.
    pub(crate) fn enqueue(&mut self, local: LocalMessage) {
        self.local.push_back(local);
    }

    /// Like [`NodeContext::enqueue`], but ahead of the queued messages.
    pub(crate) fn enqueue_first(&mut self, local: LocalMessage) {
        self.local.push_front(local);
    }

    /// Dequeues the oldest local message.
    pub(crate) fn pop_local_message(&mut self) -> Option<LocalMessage> {
        self.local.pop_front()
    }

    /// Whether the local message queue is empty.
    pub(crate) fn is_local_queue_empty(&self) -> bool {
        self.local.is_empty()
    }

    /// Sends the replies that were waiting for the commits up to `durable_up_to` to reach the disk.
    pub(crate) fn on_durable(&mut self, durable_up_to: DurableWatermark) {
        let local = &mut self.local;
        let out = &mut self.out;
        let committed_at = self.replica.disk.advance(durable_up_to, |waiter, reply| {
            deliver_reply(waiter, reply, local, out);
        });
        if let Some(at) = committed_at {
            self.health.slowness.record_sync(self.now.since(at));
        }
    }

    /// Returns the keyspaces that this node has learned of since the last call.
    pub(crate) fn take_new_keyspaces(&mut self) -> Vec<KeyspaceId> {
        std::mem::take(&mut self.new_keyspaces)
    }

    // ---- Requests ----

    /// Resolves the partition, replicas and settings that apply to a key.
    pub(crate) fn target(&self, bucket: &str, key: &str) -> KeyTarget {
        let (id, policy) = self.buckets.resolve(bucket);
        let (name, group) = policy
            .grouping
            .partition_key(SupersededGenerations::bucket_of(bucket), key);
        let partition = self.layouts.partition_of(name, &group);
        KeyTarget {
            bucket: bucket.into(),
            key: key.into(),
            id,
            vnode: policy.placement.vnode(partition),
            policy,
            origin: None,
            permissions: None,
        }
    }

    pub(crate) fn fresh_id(&mut self) -> RequestId {
        self.ledger.next_id(self.now)
    }

    /// Sends the response to a request, to the client or to the node that forwarded it.
    pub(crate) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        self.out.push(match reply_to {
            ReplyTo::Client(caller) => Output::Response(caller, response),
            ReplyTo::Node(node, id) => Output::Send(node, Message::Response(id, response)),
            ReplyTo::Internal => return,
        });
    }

    /// Sends a reply from the local replica to the requester, which may be this node itself.
    pub(crate) fn reply(&mut self, waiter: Waiter, reply: ReplicaReply) {
        deliver_reply(waiter, reply, &mut self.local, &mut self.out);
    }

    /// Sends a reply that may depend on any record. Like the result of a read, it is held back
    /// until all earlier commits are written.
    pub(crate) fn reply_when_written(&mut self, waiter: Waiter, reply: ReplicaReply) {
        if let Some((waiter, reply)) = self.replica.disk.reply_when_all_written(reply, waiter) {
            self.reply(waiter, reply);
        }
    }

    /// Builds the header for a request to another node that must complete by `deadline`.
    pub(crate) fn header(&self, deadline: Time) -> Header {
        let now = self.now;
        Header {
            layout_version: self.layouts.version(),
            timeout_ms: remaining_ms(now, deadline),
            ..Header::default()
        }
    }

    /// Sends a request to a replica, which may be this node itself. Returns the request's id. The
    /// request is not traced, and uses the receiver's default timeout.
    pub(crate) fn call(&mut self, to: NodeId, request: ReplicaRequest) -> RequestId {
        let id = self.fresh_id();
        if to == self.config.me {
            self.local.push_back(LocalMessage::Request(id, request));
            return id;
        }
        let header = Header {
            layout_version: self.layouts.version(),
            ..Header::default()
        };
        self.send(to, Message::Replica(id, header, request));
        id
    }

    /// Requests a node's bucket table. The node sends it only if its digest differs from the local
    /// one.
    pub(crate) fn request_bucket_table(&mut self, node: NodeId) -> RequestId {
        let digest = self.buckets.digest();
        self.call(node, ReplicaRequest::Buckets(BucketsRequest { digest }))
    }
}

//! The state that all components of a node share: the settings, the layouts, the bucket table, the
//! other nodes, the replica, the queue of jobs, and the outputs of the current input.
//!
//! The node passes its [`NodeContext`] to each component as `cx`. No component keeps it.
//!
//! Terminology: a replica sends a *reply* to its coordinator. A coordinator sends a *response* to a
//! client, or to the node that forwarded the client's request.
//!
//! State belongs here if several components need it. A function belongs here if it needs only this
//! state. Examples are functions that say whether a node is reachable, or that send a background
//! request. The state and the decisions of a single mechanism belong in the folder of that
//! mechanism.

mod backlog;
pub(crate) mod buckets;
pub(crate) mod clocks;
pub(crate) mod commit_reports;
pub(crate) mod completeness;
mod consensus;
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
pub(crate) mod scheduler;
pub(crate) mod timeouts;
mod tombstone_count;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_protocol::{
    BucketsRequest, Header, Message, Rejection, ReplicaReply, ReplicaRequest, RequestId, Response,
    SupersededGenerations, VnodeId,
};
use quorate_ring::{KeyspaceId, NodeId};
use quorate_storage::DurableWatermark;
use rand_chacha::ChaCha12Rng;

use crate::api::{Caller, Event, Output};
use crate::cluster::buckets::BucketCatalog;
use crate::cluster::clock_sample::ClockSample;
use crate::cluster::clocks::{ClockSkewMonitor, ClockVote};
use crate::cluster::duels::DuelTracker;
use crate::cluster::latency::{Distance, PeerStats};
use crate::cluster::layouts::LayoutView;
use crate::cluster::monitoring::HeartbeatTopology;
use crate::cluster::target::KeyTarget;
use crate::config::Config;
use crate::context::commit_reports::CommitReporter;
use crate::context::health::{HealthMonitor, PeerHealth};
use crate::context::jobs::JobQueue;
use crate::context::lifecycle::Lifecycle;
use crate::context::parked::ParkedQueue;
use crate::context::pending_requests::PendingRequest;
use crate::context::regions::RegionTracker;
use crate::context::scheduler::Scheduler;
use crate::context::timeouts::AdaptiveTimeouts;
use crate::host_stats::{HostStats, LowDiskSpace};
use crate::logging::WarningLimiter;
use crate::replica::{Replica, VnodeWrite, WriteResult};
use crate::small_map::SmallMap;
use crate::time::Time;

/// A longer gap between two inputs is a stall, because the commit reports are due every second.
const STALL_MIN: std::time::Duration = std::time::Duration::from_millis(1_100);

/// The state that all components of a node share. See the [module](self).
pub(crate) struct NodeContext {
    /// When the current or latest input arrived.
    pub(crate) now: Time,
    /// When the first input arrived.
    started_at: Option<Time>,
    pub(crate) config: Config,
    pub(crate) layouts: LayoutView,
    /// When this node learned of the latest layout, but at the earliest when it started.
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
    /// The messages of this node to itself that it has not handled yet.
    local: VecDeque<LocalMessage>,
    /// The outputs of the current input.
    out: Vec<Output>,
    pub(crate) jobs: JobQueue,
    pub(crate) scheduler: Scheduler,
    pub(crate) parked: ParkedQueue,
    /// When this node last counted its keys with tombstones in a job, and the result.
    pub(crate) counted_tombstones: Option<(Time, u64)>,
    pub(crate) timeouts: AdaptiveTimeouts,
    next_id: u64,
    pub(crate) host_stats: HostStats,
    /// The wall clocks of this node and of the others.
    pub(crate) clocks: ClockSkewMonitor,
    /// The majority that outvotes the wall clock of this node, as the disk has it.
    stored_outvoted_by: BTreeSet<NodeId>,
    regions: RegionTracker,
    /// Keyspaces that are new on this node. Their vnodes are compared with other replicas soon.
    new_keyspaces: Vec<KeyspaceId>,
    /// When this node last sent its layouts to each peer. The entry is removed when the peer
    /// replies with its own.
    layouts_sent_at: SmallMap<NodeId, Time>,
    /// The replicas with which each vnode of this node has completed an exchange since the latest
    /// layout change, and since the vnode became incomplete.
    exchanged: BTreeMap<VnodeId, BTreeSet<NodeId>>,
    /// When the last comparison began that found a pair of replicas equal, or made them equal. One
    /// of the two is on this node.
    pub(crate) last_equal_at: SmallMap<(VnodeId, NodeId), Time>,
    /// When each vnode of this node may last have missed writes. It rejected or dropped one, or it
    /// took ownership of exclusive writes.
    pub(crate) missed_writes_at: SmallMap<VnodeId, Time>,
    /// For each linearizable vnode and other replica: when their last complete exchange began, if
    /// that replica was intact then.
    pub(crate) exchanged_with_intact: SmallMap<(VnodeId, NodeId), Time>,
    pub(crate) duels: DuelTracker,
    /// The result of comparing this node's clock with the [`ClockSample`]s of its peers.
    owner_clock_vote: ClockVote,
    /// When the last stall of this node ended. The other nodes may have gone on without it, and
    /// requests may reach it before it notices that its connections are closed.
    resumed_at: Option<Time>,
    /// The maintenance requests without a reply.
    pending_requests: BTreeMap<RequestId, PendingRequest>,
    pub(crate) rng: ChaCha12Rng,
    pub(crate) warning_limiter: WarningLimiter,
}

/// The state of a peer in the live layouts.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) up: bool,
    /// When it last became reachable, or may have gone on without this node.
    pub(crate) up_since: Time,
    /// When its last reply arrived.
    pub(crate) replied_at: Time,
    /// How often this node has lost its connection to it.
    pub(crate) disconnects: u64,
    /// The same for the other direction, according to its last report.
    pub(crate) reported_disconnects: u64,
    /// Whether it gets a commit report in the next round, even if it is idle.
    pub(crate) is_report_due: bool,
    /// Whether it has come up or gone down since this node started.
    pub(crate) is_known: bool,
    /// Until when it counts as stopping. No requests are forwarded to it before.
    pub(crate) stopping_until: Time,
    /// When it may be asked for its bucket table again, and how many requests it has not responded.
    pub(crate) table_retry: (Time, u32),
    pub(crate) health: PeerHealth,
    /// Its clock, from its last reply to a commit report. It still counts while the peer is down.
    pub(crate) clock: Option<ClockSample>,
    /// How quickly it has been responding.
    pub(crate) stats: PeerStats,
    /// The id of the secret with which it authenticates contexts, once it has reported it.
    pub(crate) secret: Option<u32>,
    /// Set if it has reported that its disk is nearly full.
    pub(crate) full: Option<LowDiskSpace>,
}

impl Peer {
    pub(crate) fn new(distance: Distance) -> Self {
        Peer {
            stats: PeerStats::at(distance),
            ..Peer::default()
        }
    }
}

/// Who gets the response to a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplyTo {
    Client(Caller),
    /// A node that forwarded its client's request.
    Node(NodeId, RequestId),
    /// This node has sent the request only for its side effect.
    Internal,
}

/// Who gets the reply of this node's replica. The reply may have to wait until everything that it
/// reports is on disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Waiter {
    /// This node itself, for this request.
    Local(RequestId),
    /// Another node, for the request that it sent with this id.
    Peer(NodeId, RequestId),
}

/// The messages of a node to itself. Its coordinator and its replica talk only by messages, so that
/// partitions can later be distributed over threads.
pub(crate) enum LocalMessage {
    /// To the replica: a request, as other nodes send it too.
    Request(RequestId, ReplicaRequest),
    /// To the replica: a client's write, for which it creates the dots.
    Write(RequestId, VnodeWrite),
    /// To the coordinator: the wait of this request has ended.
    Resume(RequestId),
    /// To the coordinator: the reply to a request.
    Reply(RequestId, ReplicaReply),
    /// To the coordinator: the write is made, and can be sent to the other replicas.
    Written(RequestId, Vec<WriteResult>),
    /// To the coordinator: the write was not made.
    WriteRejected(RequestId, Rejection),
    /// To the coordinator: a request that is a part of another one has ended. The coordinator has
    /// its result.
    SubrequestEnded,
}

/// The timeout to send with a request that must complete by `deadline`.
pub(crate) fn remaining_ms(now: Time, deadline: Time) -> u32 {
    // Never 0, because 0 stands for the default timeout.
    let left: Duration = deadline.since(now);
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)
}

/// Does the work of [`NodeContext::reply`], for callers that have borrowed other parts of the
/// context.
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
    /// The state of a node that has just started. Request ids begin at `next_id` + 1.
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
            next_id,
            host_stats: HostStats::default(),
            clocks: ClockSkewMonitor::default(),
            stored_outvoted_by: BTreeSet::new(),
            regions: RegionTracker::default(),
            new_keyspaces: Vec::new(),
            layouts_sent_at: SmallMap::new(),
            exchanged: BTreeMap::new(),
            last_equal_at: SmallMap::new(),
            exchanged_with_intact: SmallMap::new(),
            duels: DuelTracker::default(),
            owner_clock_vote: ClockVote::Accepted,
            resumed_at: None,
            missed_writes_at: SmallMap::new(),
            pending_requests: BTreeMap::new(),
            rng,
            warning_limiter: WarningLimiter::default(),
        }
    }

    // ---- Inputs and outputs ----

    /// Begins the next input. Takes the vector `out`, and appends the outputs to it.
    pub(crate) fn begin_input(&mut self, now: Time, out: &mut Vec<Output>) {
        std::mem::swap(&mut self.out, out);
        if self.started_at.is_some() && now.since(self.now) > STALL_MIN {
            self.resumed_at = Some(now);
        }
        self.now = now;
        self.started_at.get_or_insert(now);
        self.layout_learned_at.get_or_insert(now);
    }

    /// Ends the input. Puts the vector of [`NodeContext::begin_input`] back into `out`.
    pub(crate) fn end_input(&mut self, out: &mut Vec<Output>) {
        self.replica.stamp_commits(self.now);
        self.replica.report_changes(&mut self.out);
        std::mem::swap(&mut self.out, out);
    }

    /// Sends a message to another node.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Output::Send(to, message));
    }

    /// Reports an event for the metrics.
    pub(crate) fn emit(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }

    /// Adds an output for which there is no method of its own.
    pub(crate) fn output(&mut self, output: Output) {
        self.out.push(output);
    }

    /// Sends a message to this node itself.
    pub(crate) fn enqueue(&mut self, local: LocalMessage) {
        self.local.push_back(local);
    }

    /// Like [`NodeContext::enqueue`], but ahead of the queued messages.
    pub(crate) fn enqueue_first(&mut self, local: LocalMessage) {
        self.local.push_front(local);
    }

    /// Takes the oldest message of this node to itself.
    pub(crate) fn next_local(&mut self) -> Option<LocalMessage> {
        self.local.pop_front()
    }

    /// Whether this node has handled all its messages to itself.
    pub(crate) fn has_no_local(&self) -> bool {
        self.local.is_empty()
    }

    /// All commits up to `durable_up_to` are on disk. Sends the replies that waited for them.
    pub(crate) fn on_durable(&mut self, durable_up_to: DurableWatermark) {
        let (local, out) = (&mut self.local, &mut self.out);
        self.replica.advance(durable_up_to, |waiter, reply| {
            deliver_reply(waiter, reply, local, out);
        });
    }

    /// The keyspaces that are new on this node since the last call.
    pub(crate) fn take_new_keyspaces(&mut self) -> Vec<KeyspaceId> {
        std::mem::take(&mut self.new_keyspaces)
    }

    // ---- Requests ----

    /// The partition, replicas and settings that apply to a key.
    pub(crate) fn target(&self, bucket: &str, key: &str) -> KeyTarget {
        let (id, policy) = self.buckets.resolve(bucket);
        let (name, group) = policy
            .grouping
            .placed_by(SupersededGenerations::bucket_of(bucket), key);
        let partition = self.layouts.partition_of(name, &group);
        KeyTarget {
            bucket: bucket.into(),
            key: key.to_owned(),
            id,
            vnode: policy.placement.vnode(partition),
            policy,
            origin: None,
            homes: None,
        }
    }

    pub(crate) fn fresh_id(&mut self) -> RequestId {
        self.next_id += 1;
        RequestId(self.next_id)
    }

    /// Sends the response to a request, to the client or to the node that forwarded it.
    pub(crate) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        self.out.push(match reply_to {
            ReplyTo::Client(caller) => Output::Response(caller, response),
            ReplyTo::Node(node, id) => Output::Send(node, Message::Response(id, response)),
            ReplyTo::Internal => return,
        });
    }

    /// Sends a reply of this node's replica to the node that asked, which may be this node itself.
    pub(crate) fn reply(&mut self, waiter: Waiter, reply: ReplicaReply) {
        deliver_reply(waiter, reply, &mut self.local, &mut self.out);
    }

    /// Sends a reply that may be based on any record. Like the result of a read, it waits until
    /// everything that was committed is written.
    pub(crate) fn reply_when_written(&mut self, waiter: Waiter, reply: ReplicaReply) {
        if let Some((waiter, reply)) = self.replica.reply_when_all_written(reply, waiter) {
            self.reply(waiter, reply);
        }
    }

    /// The header of a request to another node that must complete by `deadline`.
    pub(crate) fn header(&self, deadline: Time) -> Header {
        let now = self.now;
        Header {
            layout_version: self.layouts.version(),
            timeout_ms: remaining_ms(now, deadline),
            ..Header::default()
        }
    }

    /// Sends a request to a replica, which may be this node itself. Returns the request's id. The
    /// request has no trace, and the receiver's default timeout.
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

    /// Asks a node for its bucket table. The node sends it only if the digests of both tables
    /// differ.
    pub(crate) fn request_bucket_table(&mut self, node: NodeId) -> RequestId {
        let digest = self.buckets.digest();
        self.call(node, ReplicaRequest::Buckets(BucketsRequest { digest }))
    }
}

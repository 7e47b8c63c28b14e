//! Coordinates client requests: routes them, contacts replicas, counts replies, and responds.
//!
//! To follow a put, read `routing`, `paths::quorum` and `write::put`. A get continues in
//! `read::get` instead.
//!
//! | phase | modules |
//! |---|---|
//! | accept | `routing` is the entry point. `validation`, `operations` and `session` check and decode a `key_request`. |
//! | classify | `paths` selects the quorum, owner-serialized or consensus path. |
//! | route | `locality` and `destination` choose the coordinator, and `forward` sends the request there. |
//! | wait | `waiting` holds requests for clock samples, `prefetch`, `ownership` and `reservations`. |
//! | execute | `write`, `read`, `consensus`, `list` and `admin`. `requirements` resolves R and W. |
//! | handle events | `dispatch`, `timers` and `layout_change` |
//! | respond | `responses` and `completion`. `explain` and `request_log` only observe. |
//!
//! [`Coordinator`] owns the in-flight requests and their timers. Each `state` module is a sans-I/O
//! quorum tally: it takes replies, and returns the next node to contact or the result.
//!
//! Replica-side logic belongs in `replica`, even for the local replica. Background work belongs in
//! the module of its mechanism, such as `handoff` or `anti_entropy`.

pub(crate) mod admin;
pub(crate) mod completion;
pub(crate) mod consensus;
pub(crate) mod destination;
pub(crate) mod dispatch;
pub(crate) mod explain;
pub(crate) mod forward;
pub(crate) mod key_request;
pub(crate) mod layout_change;
pub(crate) mod list;
pub(crate) mod locality;
pub(crate) mod operations;
pub(crate) mod ownership;
pub(crate) mod paths;
pub(crate) mod prefetch;
pub(crate) mod read;
pub(crate) mod request_log;
pub(crate) mod requirements;
pub(crate) mod reservations;
pub(crate) mod responses;
pub(crate) mod routing;
pub(crate) mod session;
pub(crate) mod timers;
pub(crate) mod validation;
pub(crate) mod waiting;
pub(crate) mod write;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketRequest, Header, OwnershipId, Principal, RequestId, Response, Trace};
use quorate_ring::NodeId;

use crate::api::RequestLogConfig;
use crate::cluster::layouts;
use crate::cluster::quorum::PerReplica;
use crate::context::{LocalMessage, NodeContext, ReplyTo};
use crate::coordinator::admin::bucket_list::BucketListState;
use crate::coordinator::admin::bucket_proposal::BucketChangeState;
use crate::coordinator::admin::partition_repair::RepairState;
use crate::coordinator::admin::status::StatusRequestState;
use crate::coordinator::consensus::ProposerTable;
use crate::coordinator::consensus::request::ConsensusState;
use crate::coordinator::explain::ExplainLog;
use crate::coordinator::forward::shutdown::ShutdownState;
use crate::coordinator::forward::state::ForwardState;
use crate::coordinator::list::state::ListState;
use crate::coordinator::ownership::OwnershipTable;
use crate::coordinator::read::hedging::HedgeBudget;
use crate::coordinator::read::read_repair::ReadRepairQueue;
use crate::coordinator::read::state::ReadState;
use crate::coordinator::reservations::Reservations;
use crate::coordinator::waiting::WaitingRequest;
use crate::coordinator::write::exclusive::OriginalRequest;
use crate::coordinator::write::pre_read::PreReadState;
use crate::coordinator::write::state::WriteState;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum number of attempts per request and node during a layout mismatch.
pub(crate) const ATTEMPTS_MAX: u32 = 8;

/// The requests that this node coordinates or forwards.
pub(crate) struct Coordinator {
    /// The layout that serves reads, as JSON for clients. Built lazily.
    layout_json: OnceCell<Bytes>,
    /// Boxed, because a B-tree shifts its values on every insertion and removal.
    requests: BTreeMap<RequestId, Box<RequestState>>,
    /// Maps the message id of each repeated replica query to the read's request id and the query's
    /// repeat count. For a write to a promoted replica, the count is that of its promotions.
    follow_ups: SmallMap<RequestId, (RequestId, u32)>,
    /// Maps the message id of each in-flight scan to its listing.
    scans: SmallMap<RequestId, RequestId>,
    /// The total size of the values held by in-flight requests, in bytes.
    bytes_in_flight: usize,
    /// The timers of all requests.
    timers: BTreeSet<(Time, RequestId, Timer)>,
    hedging: HedgeBudget,
    repairs: ReadRepairQueue,
    reservations: Reservations,
    /// The requests in [`Stage::Clock`](waiting::Stage::Clock), oldest first.
    clock_waiters: VecDeque<RequestId>,
    /// The number of unacknowledged hints sent to fallbacks.
    hint_writes: usize,
    pub(crate) ownerships: OwnershipTable,
    pub(crate) proposers: ProposerTable,
    pub(crate) shutdown: ShutdownState,
    request_log: RequestLogConfig,
    /// Completed subrequests. Each has a [`LocalMessage::SubrequestEnded`] in the local queue.
    ended_subrequests: VecDeque<Subrequest>,
}

impl Coordinator {
    pub(crate) fn new(hedging: HedgeBudget) -> Self {
        Coordinator {
            requests: BTreeMap::new(),
            follow_ups: SmallMap::new(),
            scans: SmallMap::new(),
            bytes_in_flight: 0,
            timers: BTreeSet::new(),
            hedging,
            repairs: ReadRepairQueue::default(),
            reservations: Reservations::default(),
            clock_waiters: VecDeque::new(),
            hint_writes: 0,
            ownerships: OwnershipTable::default(),
            proposers: ProposerTable::default(),
            shutdown: ShutdownState::default(),
            request_log: RequestLogConfig::default(),
            ended_subrequests: VecDeque::new(),
            layout_json: OnceCell::new(),
        }
    }

    /// Registers an in-flight request and sets its deadline timer.
    pub(crate) fn start(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        kind: RequestKind,
    ) -> RequestId {
        let id = cx.fresh_id();
        self.insert(id, request_cx, kind);
        id
    }

    fn insert(&mut self, id: RequestId, request_cx: RequestContext, kind: RequestKind) {
        self.timers
            .insert((request_cx.deadline, id, Timer::Deadline));
        self.ownerships.on_request_started(id, &request_cx, &kind);
        let state = Box::new(RequestState {
            request_cx,
            kind,
            replies: PerReplica::new(),
        });
        self.bytes_in_flight += state.kind.bytes();
        self.requests.insert(id, state);
    }

    /// Compares the totals that are adjusted incrementally with the requests. To keep this cheap,
    /// it does nothing while many requests are in flight. A wrong total outlasts them.
    pub(crate) fn debug_assert_totals(&self) {
        const REQUESTS_MAX: usize = 16;
        if !cfg!(debug_assertions) || self.requests.len() > REQUESTS_MAX {
            return;
        }
        let mut bytes = 0;
        let mut hint_writes = 0;
        for state in self.requests.values() {
            bytes += state.kind.bytes();
            if let RequestKind::Write(write) = &state.kind {
                hint_writes += write.hints_outstanding();
            }
        }
        debug_assert_eq!(self.bytes_in_flight, bytes);
        debug_assert_eq!(self.hint_writes, hint_writes);
        debug_assert!(
            self.follow_ups
                .values()
                .all(|(id, _)| self.requests.contains_key(id)),
            "a follow-up ends with its request"
        );
    }

    /// The number of in-flight requests.
    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// Whether no request is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.timers.is_empty()
    }

    /// The deadline of the listing that a scan belongs to.
    pub(crate) fn deadline_of_scan(&self, scan: RequestId) -> Option<Time> {
        self.request_deadline(*self.scans.get(&scan)?)
    }

    /// When the next timer of a request is due.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        let timer = self.timers.first().map(|(at, ..)| *at);
        let others = [self.ownerships.wake_at(), self.proposers.wake_at()];
        others.into_iter().flatten().chain(timer).min()
    }

    /// Returns the JSON description of the layout.
    pub(crate) fn layout_json(&self, cx: &NodeContext) -> Bytes {
        let json = self
            .layout_json
            .get_or_init(|| layouts::read_layout_json(&cx.layouts));
        json.clone()
    }

    /// Invalidates the cached layout description after a layout change.
    pub(crate) fn invalidate_layout_json(&mut self) {
        self.layout_json.take();
    }

    /// Configures the slow log and request tracing events.
    pub(crate) fn set_request_log(&mut self, request_log: RequestLogConfig) {
        self.request_log = request_log;
    }
}

/// Defines two accessors per request kind. They return a request's state, or `None` if it has
/// completed or is of another kind.
macro_rules! states {
    ($($kind:ident($state:ty): $get:ident, $get_mut:ident;)*) => {
        impl Coordinator {
            $(
                pub(crate) fn $get(&self, id: RequestId) -> Option<&$state> {
                    match &self.requests.get(&id)?.kind {
                        RequestKind::$kind(state) => Some(state),
                        _ => None,
                    }
                }

                pub(crate) fn $get_mut(&mut self, id: RequestId) -> Option<&mut $state> {
                    match &mut self.requests.get_mut(&id)?.kind {
                        RequestKind::$kind(state) => Some(state),
                        _ => None,
                    }
                }
            )*
        }
    };
}

states! {
    Write(WriteState): write_state, write_state_mut;
    Read(ReadState): read_state, read_state_mut;
    Forward(ForwardState): forward_state, forward_state_mut;
    Change(BucketChangeState): change_state, change_state_mut;
    BucketList(BucketListState): bucket_list_state, bucket_list_state_mut;
    List(ListState): list_state, list_state_mut;
    Repair(RepairState): repair_state, repair_state_mut;
    Waiting(WaitingRequest): waiting, waiting_mut;
    PreRead(PreReadState): pre_read_state, pre_read_state_mut;
    Consensus(ConsensusState): consensus_state, consensus_state_mut;
}

impl Coordinator {
    /// An in-flight write, together with its request context.
    fn write_request_mut(
        &mut self,
        id: RequestId,
    ) -> Option<(&mut RequestContext, &mut WriteState)> {
        let state = self.requests.get_mut(&id)?;
        match &mut state.kind {
            RequestKind::Write(write) => Some((&mut state.request_cx, write)),
            _ => None,
        }
    }

    /// An in-flight read, together with its request context.
    fn read_request_mut(&mut self, id: RequestId) -> Option<(&mut RequestContext, &mut ReadState)> {
        let state = self.requests.get_mut(&id)?;
        match &mut state.kind {
            RequestKind::Read(read) => Some((&mut state.request_cx, read)),
            _ => None,
        }
    }
}

/// State common to all requests. Only `began` may change when a request restarts.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    pub(crate) reply_to: ReplyTo,
    /// When the request was accepted. Reset when a read or listing restarts, and when a write
    /// starts after its pre-read.
    pub(crate) began: Time,
    pub(crate) deadline: Time,
    /// The query trace, if the client requested an explanation.
    pub(crate) explain_log: Option<Box<ExplainLog>>,
    pub(crate) trace: Option<Trace>,
    /// See [`Header::principals`](quorate_protocol::Header::principals).
    pub(crate) principals: Vec<Principal>,
    /// See [`Header::uses_response_memory`](quorate_protocol::Header::uses_response_memory).
    pub(crate) uses_response_memory: bool,
    /// The write ownership under which the request runs, if it is an exclusive write or the
    /// pre-read of one.
    pub(crate) ownership: Option<OwnershipId>,
    /// The request of an exclusive write, until the local replica has applied it.
    pub(crate) original: Option<Arc<OriginalRequest>>,
    /// How long the request has waited for this node's disk. `None` if it needed no prefetch.
    pub(crate) disk_wait: Option<Duration>,
    /// The request's id in the wait queues. `None` until it first waits.
    pub(crate) waiting_id: Option<RequestId>,
}

impl RequestContext {
    /// The header of a message to a replica, with the request's remaining time and trace.
    fn replica_header(&self, cx: &NodeContext) -> Header {
        Header {
            trace: self.trace,
            ..cx.header(self.deadline)
        }
    }
}

/// An in-flight request.
pub(crate) struct RequestState {
    pub(crate) request_cx: RequestContext,
    pub(crate) kind: RequestKind,
    /// The nodes that have replied, and when. Empty unless slow requests are reported.
    replies: PerReplica<(NodeId, Time)>,
}

// The state is moved when a request starts and ends, so large variants must be boxed.
const _: () = assert!(size_of::<RequestState>() <= 384);

pub(crate) enum RequestKind {
    Write(Box<WriteState>),
    Read(Box<ReadState>),
    Forward(Box<ForwardState>),
    Change(Box<BucketChangeState>),
    BucketList(BucketListState),
    List(Box<ListState>),
    /// A request whose coordination has not started.
    Waiting(Box<WaitingRequest>),
    /// A write that reads some of its keys first.
    PreRead(Box<PreReadState>),
    /// A get or write in a linearizable bucket.
    Consensus(Box<ConsensusState>),
    Status(StatusRequestState),
    Repair(RepairState),
    /// A layout change, whose state is in `membership`.
    Apply,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// The request has reached its deadline.
    Deadline,
    /// A queried node is overdue: hedge to one more.
    Hedge,
    /// The initial queries timed out: escalate to all remaining nodes.
    Escalation,
    /// The replica that relays a write within a remote region is overdue: send the write directly.
    Relay,
    /// The grace period for a required reconnect has expired.
    Reconnect,
    /// Retry a write on bootstrapping replicas.
    Resend,
    /// Send the large hints that a write has withheld from its fallbacks.
    Hints,
    /// A delayed read repair is due.
    Repair,
    /// A key reservation expired before the reserving client's write arrived.
    Reservation,
}

impl RequestKind {
    /// The size of the request's values in bytes, including the replies of an applied write.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            RequestKind::Write(write) => write.bytes,
            RequestKind::Forward(forward) => forward.request.bytes(),
            RequestKind::Read(read) => read.purpose.bytes(),
            RequestKind::Waiting(waiting) => waiting.request.bytes(),
            RequestKind::PreRead(state) => state.write_plan.bytes,
            RequestKind::Consensus(state) => state.request.bytes(),
            RequestKind::Change(_)
            | RequestKind::BucketList(_)
            | RequestKind::List(_)
            | RequestKind::Status(_)
            | RequestKind::Repair(_)
            | RequestKind::Apply => 0,
        }
    }
}

/// A completed subrequest. The coordinator resumes its parent request later, through the local
/// message queue.
pub(crate) enum Subrequest {
    /// The emptiness check that precedes some bucket changes.
    BucketCheck(Box<BucketCheck>),
    /// The pre-read of a write.
    KeyRead(KeyRead),
}

impl Coordinator {
    /// Queues a completed subrequest.
    pub(crate) fn end_subrequest(&mut self, cx: &mut NodeContext, ended: Subrequest) {
        self.ended_subrequests.push_back(ended);
        cx.enqueue(LocalMessage::SubrequestEnded);
    }

    /// Resumes the parent of the oldest completed subrequest.
    pub(crate) fn on_subrequest_ended(&mut self, cx: &mut NodeContext) {
        match self.ended_subrequests.pop_front() {
            Some(Subrequest::BucketCheck(check)) => self.on_bucket_checked(cx, *check),
            Some(Subrequest::KeyRead(read)) if self.consensus_state(read.parent).is_some() => {
                self.on_catch_up_read(cx, read);
            }
            Some(Subrequest::KeyRead(read)) => self.on_key_read(cx, read),
            None => {}
        }
    }
}

/// The result of a bucket emptiness check.
pub(crate) struct BucketCheck {
    pub(crate) request_cx: RequestContext,
    /// The change, and the generation of the bucket that was checked.
    pub(crate) request: (BucketRequest, u32),
    /// The listing's response, which contains at most one key.
    pub(crate) found: Response,
}

/// A completed pre-read.
pub(crate) struct KeyRead {
    /// The write that is waiting for the read.
    pub(crate) parent: RequestId,
    pub(crate) read: RequestId,
    /// The result, or the error response if the read failed.
    pub(crate) found: Result<KeyReadResult, Response>,
    /// The parent write's query trace, if the read has been adding to it.
    pub(crate) log: Option<Box<ExplainLog>>,
}

/// The result of a pre-read.
pub(crate) struct KeyReadResult {
    pub(crate) record: Record,
    /// The primaries that have returned all of `record`.
    pub(crate) holders: Vec<NodeId>,
    /// Whether all queried replicas had the same values.
    pub(crate) replicas_agree: bool,
    /// Whether a primary has responded, and not only fallbacks.
    pub(crate) has_primary: bool,
    /// The fallbacks that have returned hints.
    pub(crate) hint_holders: Vec<NodeId>,
}

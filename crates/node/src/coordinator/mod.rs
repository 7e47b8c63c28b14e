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
//! | wait | `waiting` holds requests for `prefetch`, `ownership` and `reservations`. |
//! | execute | `write`, `read`, `consensus`, `list` and `admin`. `requirements` resolves R and W. |
//! | handle events | `dispatch`, `timers` and `layout_change` |
//! | respond | `responses` and `completion`. `explain` and `request_log` only observe. |
//!
//! [`Coordinator`] owns the in-flight requests and their timers. Each `state` module is a sans-I/O
//! quorum tally: it takes replies, and returns the next node to contact or the result.
//!
//! What a replica does for a request belongs in `replica`, even if the replica is on this node.
//! Background work belongs in the folder of its mechanism, such as `handoff` or `anti_entropy`.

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
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketRequest, Header, OwnershipId, Principal, RequestId, Response, Trace};
use quorate_ring::NodeId;

use crate::api::RequestLogConfig;
use crate::cluster::layouts;
use crate::context::{LocalMessage, NodeContext, ReplyTo};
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
use crate::coordinator::write::pre_read::PreReadState;
use crate::coordinator::write::state::WriteState;
use crate::small_map::SmallMap;
use crate::time::Time;

/// How often one request is sent to the same node while that node knows other layouts.
pub(crate) const ATTEMPTS_MAX: u32 = 8;

/// The requests that this node coordinates or forwards.
pub(crate) struct Coordinator {
    /// The layout whose replicas respond to reads, as JSON for clients. It is built when the first
    /// client asks.
    layout_json: OnceCell<Bytes>,
    requests: BTreeMap<RequestId, RequestState>,
    /// Messages of reads that ask a replica again. The key is the id of the message. The value is
    /// the id of the read, and how often it has asked this replica again.
    follow_ups: SmallMap<RequestId, (RequestId, u32)>,
    /// The scans under way, by the ids of their messages, and the listing that each belongs to.
    scans: SmallMap<RequestId, RequestId>,
    /// The size of the values that all requests hold, in bytes.
    bytes_in_flight: usize,
    /// The timers of all requests.
    timers: BTreeSet<(Time, RequestId, Timer)>,
    hedging: HedgeBudget,
    repairs: ReadRepairQueue,
    reservations: Reservations,
    /// The number of hints that fallbacks were asked to store, and that they have not acknowledged.
    hint_writes: usize,
    pub(crate) ownerships: OwnershipTable,
    pub(crate) proposers: ProposerTable,
    pub(crate) shutdown: ShutdownState,
    request_log: RequestLogConfig,
    /// The subrequests that have ended. For each of them, the queue of local messages has a
    /// [`LocalMessage::SubrequestEnded`].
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
            hint_writes: 0,
            ownerships: OwnershipTable::default(),
            proposers: ProposerTable::default(),
            shutdown: ShutdownState::default(),
            request_log: RequestLogConfig::default(),
            ended_subrequests: VecDeque::new(),
            layout_json: OnceCell::new(),
        }
    }

    /// Adds a request to those under way, and sets the timer for its deadline.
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
        let state = RequestState {
            request_cx,
            kind,
            replies: Vec::new(),
        };
        self.bytes_in_flight += state.kind.bytes();
        self.requests.insert(id, state);
    }

    /// The number of requests under way.
    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// Whether no request is under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.timers.is_empty()
    }

    /// The deadline of the listing that a scan belongs to.
    pub(crate) fn deadline_of_scan(&self, scan: RequestId) -> Option<Time> {
        self.deadline_of(*self.scans.get(&scan)?)
    }

    /// When the next timer of a request is due.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        let timer = self.timers.first().map(|(at, ..)| *at);
        let others = [self.ownerships.wake_at(), self.proposers.wake_at()];
        others.into_iter().flatten().chain(timer).min()
    }

    /// The layout as JSON.
    pub(crate) fn layout_json(&self, cx: &NodeContext) -> Bytes {
        let json = self
            .layout_json
            .get_or_init(|| layouts::describe(&cx.layouts));
        json.clone()
    }

    /// Forgets the description of the layout, because the layouts have changed.
    pub(crate) fn invalidate_layout_json(&mut self) {
        self.layout_json.take();
    }

    /// Sets what to report of requests from now on.
    pub(crate) fn set_request_log(&mut self, request_log: RequestLogConfig) {
        self.request_log = request_log;
    }
}

/// Defines two functions for each kind of request. They return the state of a request, or `None` if
/// it has ended or is of another kind.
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

/// What all requests have in common. If a request starts again, only `began` may change.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    pub(crate) reply_to: ReplyTo,
    /// When the request was accepted, when its read or listing started again, or when its write
    /// began after a read.
    pub(crate) began: Time,
    pub(crate) deadline: Time,
    /// The explanation, if the client asked for one. Most do not.
    pub(crate) explain_log: Option<Box<ExplainLog>>,
    pub(crate) trace: Option<Trace>,
    /// See [`Header::principals`](quorate_protocol::Header::principals).
    pub(crate) principals: Vec<Principal>,
    /// See [`Header::uses_response_memory`](quorate_protocol::Header::uses_response_memory).
    pub(crate) uses_response_memory: bool,
    /// The ownership under which the request runs, if it is an exclusive write or a read for one.
    pub(crate) ownership: Option<OwnershipId>,
    /// How long the request has waited for this node's disk. `None` if it was not parked.
    pub(crate) disk_wait: Option<Duration>,
    /// The id of the request in the queues of its stages. `None` until it first waits.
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

/// A request under way.
pub(crate) struct RequestState {
    pub(crate) request_cx: RequestContext,
    pub(crate) kind: RequestKind,
    /// The nodes that have replied, and when. Empty unless slow requests are reported.
    replies: Vec<(NodeId, Time)>,
}

pub(crate) enum RequestKind {
    Write(WriteState),
    Read(ReadState),
    Forward(ForwardState),
    Change(BucketChangeState),
    List(Box<ListState>),
    /// A request whose coordination has not begun.
    Waiting(Box<WaitingRequest>),
    /// A write that reads some of its keys first.
    PreRead(Box<PreReadState>),
    /// A get or write in a linearizable bucket.
    Consensus(Box<ConsensusState>),
    Status(StatusRequestState),
    Repair(RepairState),
    /// A layout that a client applies. `membership` has its state.
    Apply,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// The request has reached its deadline.
    Deadline,
    /// One of the first nodes that were asked is overdue. Time to ask one more.
    Hedge,
    /// The first nodes that were asked have not responded in time. Time to ask all others.
    Escalation,
    /// A relay has not responded in time. Time to send the write past it.
    Relay,
    /// No node has reconnected in time, and the request cannot go on without one.
    Reconnect,
    /// Time to send a write again to replicas that are being bootstrapped.
    Resend,
    /// A read repair has waited long enough, and can be sent.
    Repair,
    /// The write that would end a reservation has not arrived in time.
    Reservation,
}

impl RequestKind {
    /// The size of the values that the request holds, in bytes. A write also holds its replies
    /// once it is made.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            RequestKind::Write(write) => write.bytes,
            RequestKind::Forward(forward) => forward.request.bytes(),
            RequestKind::Read(read) => read.purpose.bytes(),
            RequestKind::Waiting(waiting) => waiting.request.bytes(),
            RequestKind::PreRead(state) => state.write_plan.bytes,
            RequestKind::Consensus(state) => state.request.bytes(),
            RequestKind::Change(_)
            | RequestKind::List(_)
            | RequestKind::Status(_)
            | RequestKind::Repair(_)
            | RequestKind::Apply => 0,
        }
    }
}

/// A request that is only a part of another one has ended. The coordinator goes on with the other
/// one in a step of its own.
pub(crate) enum Subrequest {
    /// A listing has checked whether a bucket has keys. Some changes of a bucket need to know that.
    BucketCheck(Box<BucketCheck>),
    /// A key was read before a write.
    KeyRead(KeyRead),
}

impl Coordinator {
    /// Notes that a subrequest has ended.
    pub(crate) fn end_subrequest(&mut self, cx: &mut NodeContext, ended: Subrequest) {
        self.ended_subrequests.push_back(ended);
        cx.enqueue(LocalMessage::SubrequestEnded);
    }

    /// Goes on with the request to which the oldest ended subrequest belongs.
    pub(crate) fn on_subrequest_ended(&mut self, cx: &mut NodeContext) {
        match self.ended_subrequests.pop_front() {
            Some(Subrequest::BucketCheck(check)) => self.on_bucket_checked(cx, *check),
            Some(Subrequest::KeyRead(read)) if self.consensus_state(read.of).is_some() => {
                self.on_catch_up_read(cx, read);
            }
            Some(Subrequest::KeyRead(read)) => self.on_key_read(cx, read),
            None => {}
        }
    }
}

/// The result of a check whether a bucket has keys.
pub(crate) struct BucketCheck {
    pub(crate) request_cx: RequestContext,
    /// The change, and the generation of the bucket that was checked.
    pub(crate) request: (BucketRequest, u32),
    /// The response of the listing: at most one key.
    pub(crate) found: Response,
}

/// A read that belongs to a write has ended.
pub(crate) struct KeyRead {
    /// The write.
    pub(crate) of: RequestId,
    pub(crate) read: RequestId,
    /// The result, or the response of the read if it failed.
    pub(crate) found: Result<KeyReadResult, Response>,
    /// The explanation of the request, if the read has gone on with it.
    pub(crate) log: Option<Box<ExplainLog>>,
}

/// The result of a read that belongs to a write.
pub(crate) struct KeyReadResult {
    pub(crate) record: Record,
    /// Whether all replicas that were asked had the same values.
    pub(crate) replicas_agree: bool,
    /// Whether a primary has responded, and not only fallbacks.
    pub(crate) has_primary: bool,
    /// The fallbacks that have returned hints.
    pub(crate) hint_holders: Vec<NodeId>,
}

//! The client requests that await a response, as a sans-I/O state machine. It decides when each
//! request starts or is shed, and when a draining node may exit.
//!
//! *Invariant:* a request is shed only before it starts, so that it has had no effect.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_access::{ACCESS_KEY, audit};
use quorate_gateway::{RequestSource, ResourcePermit};
use quorate_node::{
    AdmissionController, AdmissionDecision, Caller, Permit, QueuedCall, RequestCost, Time,
};
use quorate_protocol::{CLUSTER_BUCKET, Flow, Header, Rejection, Request, RequestId, Response};
use quorate_transport::Reservation;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::event::ConnectionId;
use crate::observe::metrics::Operation;

mod read_memory;
#[cfg(test)]
mod tests;

use read_memory::{ReadMemory, Reader};

/// The time budget for starting new requests in one iteration of the event loop. It bounds how long
/// admitted requests wait behind new work.
const NEW_WORK_TIME_MAX: Duration = Duration::from_millis(2);

/// A disk sync that takes longer than this is a write stall, which counts as overload.
const SYNC_TIME_MAX: Duration = Duration::from_millis(200);

/// How often the requests of disconnected clients are cancelled while at least half of
/// `requests_max` are pending. Otherwise a client that keeps reconnecting could take every slot.
/// Each sweep scans all pending requests.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// How long pending requests may take to finish during shutdown.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a stopping node waits for its QUIC clients to close their connections. They normally
/// need one round trip, and a hung client must not delay the shutdown.
const CLIENTS_CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// Where to send the response to a request.
pub(crate) enum Responder {
    Frontend {
        response_to: oneshot::Sender<Response>,
        /// Whether this is one of the node's internal requests.
        /// See [`FrontendCall`](crate::node::event::FrontendCall).
        is_own: bool,
    },
    Client {
        connection: ConnectionId,
        request: RequestId,
        writes: bool,
        audit: Option<audit::Entry>,
        /// The request's share of its credential's limit. `None` for requests from peers.
        share: Option<ResourcePermit>,
        /// The memory for a response that must not be dropped.
        reserved: Option<Reservation>,
    },
}

impl Responder {
    pub(crate) fn is_own(&self) -> bool {
        matches!(self, Responder::Frontend { is_own: true, .. })
    }

    /// Whether the requester is a frontend client that has disconnected.
    fn is_abandoned(&self) -> bool {
        matches!(self, Responder::Frontend { response_to, .. } if response_to.is_closed())
    }
}

/// A client request that is awaiting its response.
pub(crate) struct PendingRequest {
    pub(crate) response_to: Responder,
    /// `None` if the metrics do not count the request.
    pub(crate) operation: Option<Operation>,
    /// When the request arrived.
    pub(crate) since: Time,
    pub(crate) reads_access_table: bool,
    permit: Option<Permit>,
    /// The request's contribution to [`ReadMemory`].
    read: Option<(Flow, usize)>,
    /// Whether the request counts against its connection's request limit.
    is_charged: bool,
}

impl PendingRequest {
    /// The connection whose request limit applies. Long polls have their own limits. Otherwise the
    /// watches of one tenant could fill the connection of a gateway.
    fn charged_connection(&self) -> Option<ConnectionId> {
        match self.response_to {
            Responder::Client { connection, .. } if self.is_charged => Some(connection),
            _ => None,
        }
    }
}

/// A request that has not been passed to the sans-I/O node yet.
pub(crate) struct IncomingRequest {
    pub(crate) caller: Caller,
    pub(crate) header: Header,
    pub(crate) request: Request,
    /// When the request arrived.
    since: Time,
    /// `None` for the node's own requests and for commands, which need no response memory.
    flow: Option<Flow>,
}

/// What the driver must do with a queued request.
#[allow(
    clippy::large_enum_variant,
    reason = "a box would cost each request an allocation"
)]
pub(crate) enum Action {
    /// Start the request, which has been queued for this long.
    Start(IncomingRequest, Duration),
    /// Reject the request because the node is overloaded.
    Shed(Caller),
}

/// The admission queue. Each request is stored with its enqueue time.
pub(crate) type AdmissionQueue = AdmissionController<(Time, IncomingRequest)>;

/// All client requests on this node that are awaiting a response.
pub(crate) struct PendingRequests {
    requests: FxHashMap<Caller, PendingRequest>,
    /// The number of pending requests per QUIC client connection.
    by_connection: FxHashMap<ConnectionId, usize>,
    last_caller: u64,
    requests_max: usize,
    default_timeout: Duration,
    reads: ReadMemory,
    admission: AdmissionQueue,
    /// The latest requests and their common arrival time. They enter `admission` as one call.
    arriving: Option<(Time, QueuedCall<(Time, IncomingRequest)>)>,
    /// The remaining time budget for new requests in this iteration.
    new_work_time: Duration,
    /// When the requests of disconnected frontend clients were last cancelled.
    swept_at: Time,
    /// When draining began.
    draining_since: Option<Time>,
}

impl PendingRequests {
    pub(crate) fn new(
        requests_max: usize,
        response_bytes_max: usize,
        default_timeout: Duration,
    ) -> Self {
        PendingRequests {
            requests: FxHashMap::default(),
            by_connection: FxHashMap::default(),
            last_caller: 0,
            requests_max,
            default_timeout,
            reads: ReadMemory::new(response_bytes_max),
            admission: AdmissionQueue::default(),
            arriving: None,
            new_work_time: NEW_WORK_TIME_MAX,
            swept_at: Time::default(),
            draining_since: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn contains(&self, caller: Caller) -> bool {
        self.requests.contains_key(&caller)
    }

    /// Returns the number of pending requests on a QUIC client's connection.
    pub(crate) fn count_for_connection(&self, id: ConnectionId) -> usize {
        self.by_connection.get(&id).copied().unwrap_or(0)
    }

    pub(crate) fn admission(&self) -> &AdmissionQueue {
        &self.admission
    }

    /// Returns the flow that was last shed for lack of response memory, since the previous call.
    pub(crate) fn take_flow_without_memory(&mut self) -> Option<Flow> {
        self.reads.take_rejected()
    }

    // ---- Admission ----

    /// Adds a request that arrived at `since`. Returns it if it is exempt from admission control,
    /// and must start at once. Otherwise [`PendingRequests::poll`] returns it. Consecutive
    /// requests of a flow that arrived together share one admission.
    pub(crate) fn submit(
        &mut self,
        now: Time,
        since: Time,
        response_to: Responder,
        origin: RequestSource,
        mut header: Header,
        request: Request,
    ) -> Option<IncomingRequest> {
        let is_own = response_to.is_own();
        let caller = self.insert(PendingRequest {
            response_to,
            operation: (!is_own).then(|| Operation::from_request(&request)),
            since,
            reads_access_table: header.is_admin
                && request.target() == Some((CLUSTER_BUCKET, ACCESS_KEY)),
            permit: None,
            read: None,
            is_charged: true,
        });
        let cost = if is_own {
            None
        } else {
            RequestCost::for_request(origin.flow, &header, &request)
        };
        if cost.is_some() && header.timeout_ms == 0 {
            // Make the default timeout explicit, so that the time spent in the queue is deducted
            // from it too.
            header.timeout_ms = self.default_timeout.as_millis() as u32;
        }
        let flow = (!is_own && !header.is_admin).then_some(origin.flow);
        let incoming = IncomingRequest {
            caller,
            header,
            request,
            since,
            flow,
        };
        let Some(cost) = cost else {
            return Some(incoming);
        };
        let cost = cost.with_frontend_time(origin.frontend_time);
        match &mut self.arriving {
            Some((arrived, call)) if *arrived == since && call.accepts(&cost) => {
                call.add(cost, (now, incoming));
            }
            _ => {
                self.queue_arriving();
                self.arriving = Some((since, QueuedCall::new(now, cost, (now, incoming))));
            }
        }
        None
    }

    fn queue_arriving(&mut self) {
        if let Some((_, call)) = self.arriving.take() {
            self.admission.push(call);
        }
    }

    /// Adds a request that the driver serves itself. It is excluded from the metrics and from its
    /// connection's limit.
    pub(crate) fn add_uncounted(&mut self, response_to: Responder) -> Caller {
        self.insert(PendingRequest {
            response_to,
            operation: None,
            since: Time::default(),
            reads_access_table: false,
            permit: None,
            read: None,
            is_charged: false,
        })
    }

    /// Adds a request, and returns the [`Caller`] id that identifies it to the sans-I/O node.
    fn insert(&mut self, request: PendingRequest) -> Caller {
        self.last_caller += 1;
        let caller = Caller(self.last_caller);
        if let Some(connection) = request.charged_connection() {
            *self.by_connection.entry(connection).or_default() += 1;
        }
        self.requests.insert(caller, request);
        caller
    }

    /// Renews the time budget for new requests. Admitted work has priority, so only one request
    /// starts while the driver is behind with its events.
    pub(crate) fn begin_iteration(&mut self, is_behind: bool) {
        self.new_work_time = if is_behind {
            Duration::from_micros(1)
        } else {
            NEW_WORK_TIME_MAX
        };
    }

    /// Deducts the time that it took to start a request from this iteration's budget.
    pub(crate) fn spend_budget(&mut self, took: Duration) {
        self.new_work_time = self.new_work_time.saturating_sub(took);
    }

    /// Whether requests are still queued after this iteration's budget ran out.
    pub(crate) fn has_requests_to_begin(&self) -> bool {
        self.new_work_time.is_zero() && self.admission.has_queued()
    }

    /// Admits or sheds the next queued request, or returns `None` if all must wait.
    pub(crate) fn poll(&mut self, now: Time) -> Option<Action> {
        self.queue_arriving();
        loop {
            match self.admission.poll(now, !self.new_work_time.is_zero())? {
                AdmissionDecision::Admitted((queued_at, incoming), permit) => {
                    if let Some(pending) = self.requests.get_mut(&incoming.caller)
                        && !pending.response_to.is_abandoned()
                    {
                        pending.permit = Some(permit);
                        return Some(Action::Start(incoming, now.since(queued_at)));
                    }
                    self.admission.cancel(permit);
                    // A frontend request that has not started holds nothing else.
                    self.requests.remove(&incoming.caller);
                }
                AdmissionDecision::Shed((_, incoming)) => {
                    return Some(Action::Shed(incoming.caller));
                }
            }
        }
    }

    /// Prepares the header of a request that is about to start, while reads hold `read_bytes`.
    /// Fails if its timeout has expired or the response memory is full. Pass the reader of a get to
    /// [`PendingRequests::charge_read`].
    pub(crate) fn prepare(
        &mut self,
        now: Time,
        incoming: &mut IncomingRequest,
        read_bytes: usize,
    ) -> Result<Option<Reader>, Rejection> {
        let header = &mut incoming.header;
        let is_get = incoming.request.target().is_some() && !incoming.request.is_write();
        let reader = match incoming.flow {
            Some(flow) if is_get => Some(self.reads.admit(flow, read_bytes)?),
            _ => None,
        };
        header.uses_response_memory = reader.is_some_and(|reader| !reader.uses_reserve);
        if !try_deduct_queue_time(header, now.since(incoming.since)) {
            return Err(Rejection::Overloaded);
        }
        Ok(reader)
    }

    /// Charges the memory that a get has loaded at its start to its flow, until it ends.
    pub(crate) fn charge_read(&mut self, caller: Caller, reader: Reader, loaded_bytes: usize) {
        let bytes = loaded_bytes.max(reader.bytes_min());
        if bytes > 0
            && let Some(pending) = self.requests.get_mut(&caller)
        {
            pending.read = Some((reader.flow, bytes));
            self.reads.add(reader.flow, bytes);
        }
    }

    /// Charges the thread time spent on a request to its flow.
    pub(crate) fn charge_time(&mut self, caller: Caller, took: Duration) {
        let request = self.requests.get(&caller);
        if let Some(permit) = request.and_then(|request| request.permit.as_ref()) {
            self.admission.charge(permit, took);
        }
    }

    /// Sets the baseline latency of admission control. It includes two syncs, because a write waits
    /// for the sync in progress and then for its own.
    pub(crate) fn set_base_latency(&mut self, network: Duration, sync_time: Duration) {
        let base = network + 2 * sync_time.min(SYNC_TIME_MAX);
        self.admission.set_base_latency(base);
    }

    // ---- Completion ----

    /// Removes a request that has its response. Returns `None` if it was cancelled.
    pub(crate) fn finish(
        &mut self,
        now: Time,
        caller: Caller,
        response: &Response,
    ) -> Option<PendingRequest> {
        let mut request = self.requests.remove(&caller)?;
        self.release(&request);
        if let Some(permit) = request.permit.take() {
            self.admission.finish(now, permit, response);
        }
        Some(request)
    }

    /// Cancels the requests of a QUIC client whose ids match `should_cancel`.
    pub(crate) fn cancel_client(
        &mut self,
        id: ConnectionId,
        should_cancel: impl Fn(RequestId) -> bool,
    ) -> BTreeSet<Caller> {
        self.cancel_all(|response_to| match response_to {
            Responder::Client {
                connection,
                request,
                ..
            } => *connection == id && should_cancel(*request),
            Responder::Frontend { .. } => false,
        })
    }

    /// Whether to call [`PendingRequests::cancel_abandoned`] before adding a request.
    pub(crate) fn is_sweep_due(&self, now: Time) -> bool {
        self.len() >= self.requests_max / 2 && now.since(self.swept_at) >= SWEEP_INTERVAL
    }

    /// Cancels the requests of disconnected frontend clients.
    pub(crate) fn cancel_abandoned(&mut self, now: Time) -> BTreeSet<Caller> {
        self.swept_at = now;
        self.cancel_all(Responder::is_abandoned)
    }

    /// Removes the matching requests, releases their resources, and returns their [`Caller`] ids.
    fn cancel_all(&mut self, is_unneeded: impl Fn(&Responder) -> bool) -> BTreeSet<Caller> {
        let removed: Vec<_> = self
            .requests
            .extract_if(|_, request| is_unneeded(&request.response_to))
            .collect();
        let callers = removed.iter().map(|(caller, _)| *caller).collect();
        for (_, request) in removed {
            self.release(&request);
            if let Some(permit) = request.permit {
                self.admission.cancel(permit);
            }
        }
        callers
    }

    fn release(&mut self, request: &PendingRequest) {
        if let Some((flow, bytes)) = request.read {
            self.reads.release(flow, bytes);
        }
        if let Some(connection) = &request.charged_connection()
            && let Some(count) = self.by_connection.get_mut(connection)
        {
            *count -= 1;
            if *count == 0 {
                self.by_connection.remove(connection);
            }
        }
    }

    // ---- Draining ----

    /// Admits all queued requests, because the sans-I/O node accepts no more once it is draining.
    /// Returns the deadline at which the node exits even if requests are pending.
    pub(crate) fn start_draining(&mut self, now: Time) -> Time {
        self.draining_since = Some(now);
        self.admission.lift_limit();
        self.new_work_time = Duration::MAX;
        now.after(DRAIN_TIME_MAX)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining_since.is_some()
    }

    /// Whether draining is over. `is_node_idle` says that only these requests and the connections
    /// of QUIC clients may still delay the exit.
    pub(crate) fn is_drained(&self, now: Time, is_node_idle: bool, has_clients: bool) -> bool {
        self.draining_since.is_some_and(|since| {
            let elapsed = now.since(since);
            let awaits_clients = has_clients && elapsed < CLIENTS_CLOSE_TIME_MAX;
            elapsed >= DRAIN_TIME_MAX
                || (self.requests.is_empty() && is_node_idle && !awaits_clients)
        })
    }
}

/// Subtracts the time that a request spent queued from its timeout. Returns false if no time
/// remains, in which case the sender has already given up.
pub(crate) fn try_deduct_queue_time(header: &mut Header, waited: Duration) -> bool {
    let waited_ms = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
    // A timeout of 0 means the default deadline or no deadline, so there is nothing to deduct.
    if header.timeout_ms == 0 || waited_ms == 0 {
        return true;
    }
    header.timeout_ms = header.timeout_ms.saturating_sub(waited_ms);
    header.timeout_ms > 0
}

//! Requests of this node's clients: the driver passes them to the sans-I/O node, and returns the
//! responses.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use quorate_access::audit;
use quorate_gateway::{RequestSource, ResourcePermit};
use quorate_node::{
    AdmissionController, AdmissionDecision, Caller, Input, Output, Permit, RequestCost, Time,
};
use quorate_protocol::{Flow, Header, Message, Rejection, Request, RequestId, Response};
use quorate_transport::{Identity, Reservation};
use tokio::sync::oneshot;

use super::Driver;
use super::audit::AccessTableSnapshot;
use super::client_limits::{RESERVE_READ_BYTES_MIN, ReadMemoryUsage};
use super::outgoing::OUTCOME_UNKNOWN;
use crate::node::event::ConnectionId;
use crate::observe::metrics::{Operation, SetMetric as _};

/// A disk sync that takes longer than this is a write stall, which counts as overload.
const SYNC_TIME_MAX: Duration = Duration::from_millis(200);

/// How often the requests of disconnected clients are cancelled while at least half of
/// `requests_max` are pending. Otherwise a client that keeps reconnecting could take every slot.
/// Each sweep scans all pending requests.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// Where to send the response to a request.
pub(super) enum Responder {
    Frontend {
        response_to: oneshot::Sender<Response>,
        /// Whether this is one of the node's internal requests.
        /// See [`FrontendRequest`](crate::node::event::FrontendRequest).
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
    /// Whether the requester is a frontend client that has disconnected.
    fn is_abandoned(&self) -> bool {
        matches!(self, Responder::Frontend { response_to, .. } if response_to.is_closed())
    }
}

/// A client request that is awaiting its response.
struct PendingRequest {
    response_to: Responder,
    /// `None` if the metrics do not count the request.
    operation: Option<Operation>,
    /// When the request arrived.
    since: Instant,
    permit: Option<Permit>,
    /// The request's contribution to [`ReadMemoryUsage`].
    read: Option<(Flow, usize)>,
    reads_access_table: bool,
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
pub(super) struct IncomingRequest {
    caller: Caller,
    header: Header,
    request: Request,
    /// When the request arrived.
    since: Instant,
    /// `None` for the node's own requests and for commands, which need no response memory.
    flow: Option<Flow>,
}

/// All client requests on this node that are awaiting a response.
#[derive(Default)]
pub(super) struct PendingRequests {
    requests: HashMap<Caller, PendingRequest>,
    /// The number of pending requests per QUIC client connection.
    by_connection: HashMap<ConnectionId, usize>,
    last_caller: u64,
    pub(super) reads: ReadMemoryUsage,
    pub(super) last_access_table: AccessTableSnapshot,
    /// The admission queue. Each request is stored with its enqueue time.
    pub(super) admission: AdmissionController<(Time, IncomingRequest)>,
}

impl PendingRequests {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn contains(&self, caller: Caller) -> bool {
        self.requests.contains_key(&caller)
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

    fn remove(&mut self, caller: Caller) -> Option<PendingRequest> {
        let request = self.requests.remove(&caller)?;
        self.release(&request);
        Some(request)
    }

    /// Returns the number of pending requests on a QUIC client's connection.
    pub(super) fn count_for_connection(&self, id: ConnectionId) -> usize {
        self.by_connection.get(&id).copied().unwrap_or(0)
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

    /// Removes the requests of a QUIC client whose ids match `should_remove`.
    pub(super) fn remove_client(
        &mut self,
        id: ConnectionId,
        should_remove: impl Fn(RequestId) -> bool,
    ) -> BTreeSet<Caller> {
        self.remove_all(|response_to| match response_to {
            Responder::Client {
                connection,
                request,
                ..
            } => *connection == id && should_remove(*request),
            Responder::Frontend { .. } => false,
        })
    }

    /// Removes the requests of disconnected frontend clients.
    fn remove_abandoned(&mut self) -> BTreeSet<Caller> {
        self.remove_all(Responder::is_abandoned)
    }

    /// Removes the matching requests, releases their resources, and returns their [`Caller`] ids.
    fn remove_all(&mut self, is_unneeded: impl Fn(&Responder) -> bool) -> BTreeSet<Caller> {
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
}

/// Subtracts the time that a request spent queued from its timeout. Returns false if no time
/// remains, in which case the sender has already given up.
pub(super) fn try_deduct_queue_time(header: &mut Header, waited: Duration) -> bool {
    let waited_ms = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
    // A timeout of 0 means the default deadline or no deadline, so there is nothing to deduct.
    if header.timeout_ms == 0 || waited_ms == 0 {
        return true;
    }
    header.timeout_ms = header.timeout_ms.saturating_sub(waited_ms);
    header.timeout_ms > 0
}

impl Driver {
    /// Cancels the requests of frontend clients that have disconnected.
    pub(super) fn end_abandoned_requests(&mut self) {
        self.swept = Instant::now();
        let abandoned = self.pending.remove_abandoned();
        if !abandoned.is_empty() {
            self.handle_input(Input::ClientsGone(abandoned));
        }
    }

    /// Handles a client request that has been queued since `since`.
    pub(super) fn submit_request(
        &mut self,
        response_to: Responder,
        origin: RequestSource,
        mut header: Header,
        request: Request,
        since: Instant,
    ) {
        if let Some(rejection) = self.removal.state().rejection(&request) {
            return self.respond_now(response_to, Response::Rejected(rejection));
        }
        match &request {
            Request::Revocations => return self.list_revocations(response_to),
            Request::Revoke(revoked) => return self.on_revoke(response_to, revoked),
            Request::Top(top) => return self.start_sample(response_to, *top),
            _ => {}
        }
        if let Request::Notify(notify) = request {
            return self.on_notify_request(response_to, header, notify);
        }
        let is_half_full = self.pending.len() >= self.config.frontends.limits.requests_max / 2;
        if is_half_full && self.swept.elapsed() >= SWEEP_INTERVAL {
            self.end_abandoned_requests();
        }
        let is_own = matches!(response_to, Responder::Frontend { is_own: true, .. });
        if !is_own {
            self.metrics.record_request(&request);
        }
        let caller = self.pending.insert(PendingRequest {
            response_to,
            operation: (!is_own).then(|| Operation::from_request(&request)),
            since,
            permit: None,
            read: None,
            reads_access_table: AccessTableSnapshot::is_read_by(&header, &request),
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
            header.timeout_ms = self.node.default_timeout().as_millis() as u32;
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
            return self.start_request(incoming);
        };
        let now = self.now();
        let cost = cost.with_frontend_time(origin.frontend_time);
        self.pending.admission.push(now, cost, (now, incoming));
    }

    /// Carries out the decisions of admission control.
    pub(super) fn admit_pending_requests(&mut self) {
        loop {
            let now = self.now();
            let may_begin = !self.new_work_time.is_zero();
            let Some(verdict) = self.pending.admission.poll(now, may_begin) else {
                return;
            };
            match verdict {
                AdmissionDecision::Admitted((queued_at, incoming), permit) => {
                    let pending = self.pending.requests.get_mut(&incoming.caller);
                    let Some(pending) =
                        pending.filter(|request| !request.response_to.is_abandoned())
                    else {
                        self.pending.admission.cancel(permit);
                        self.pending.remove(incoming.caller);
                        continue;
                    };
                    pending.permit = Some(permit);
                    let waited = now.since(queued_at);
                    self.metrics
                        .work
                        .admission_delay_seconds
                        .0
                        .record_duration(waited);
                    self.start_request(incoming);
                    self.new_work_time = self.new_work_time.saturating_sub(self.now().since(now));
                }
                AdmissionDecision::Shed((_, incoming)) => {
                    self.metrics.delays.requests_shed.inc();
                    self.respond(incoming.caller, Response::Rejected(Rejection::Overloaded));
                }
            }
        }
    }

    /// Whether requests are still queued after this iteration's time budget for new work ran out.
    pub(super) fn has_requests_to_begin(&self) -> bool {
        self.new_work_time.is_zero() && self.pending.admission.has_queued()
    }

    /// Charges the processing time of an input to the request that it started, or else to the
    /// requests that it completed. `began` is when processing started, and `first_output` is the
    /// index of the input's first output.
    pub(super) fn charge_input(&mut self, began: Time, begun: Option<Caller>, first_output: usize) {
        let responded = self.outputs[first_output..]
            .iter()
            .filter_map(|output| match output {
                Output::Response(caller, _) if begun.is_none() => Some(*caller),
                _ => None,
            });
        let callers = responded.chain(begun);
        let count = callers.clone().count() as u32;
        if count == 0 {
            return;
        }
        let time_per_request = self.now().since(began) / count;
        for caller in callers {
            let request = self.pending.requests.get(&caller);
            if let Some(permit) = request.and_then(|request| request.permit.as_ref()) {
                self.pending.admission.charge(permit, time_per_request);
            }
        }
    }

    /// Starts all requests in the admission queue, because the sans-I/O node accepts no more once
    /// it is draining.
    pub(super) fn admit_all_requests(&mut self) {
        self.pending.admission.lift_limit();
        self.new_work_time = Duration::MAX;
        self.admit_pending_requests();
    }

    /// Passes the baseline latency to admission control, and reports the concurrency limit. The
    /// baseline includes two syncs, because a write waits for the sync in progress and then for its
    /// own.
    pub(super) fn update_admission(&mut self, sync_time: Duration) {
        let base = self.node.network_latency() + 2 * sync_time.min(SYNC_TIME_MAX);
        self.pending.admission.set_base_latency(base);
        let limit = self.pending.admission.limit().unwrap_or(0);
        self.metrics.work.concurrency_limit.report(limit);
    }

    /// Adds a pending request that is excluded from the metrics and from its connection's limit.
    pub(super) fn add_uncounted_request(&mut self, response_to: Responder) -> Caller {
        self.pending.insert(PendingRequest {
            response_to,
            operation: None,
            since: Instant::now(),
            permit: None,
            read: None,
            reads_access_table: false,
            is_charged: false,
        })
    }

    /// Passes a request to the sans-I/O node, unless its timeout has expired or the response memory
    /// is full.
    fn start_request(&mut self, incoming: IncomingRequest) {
        let IncomingRequest {
            caller,
            mut header,
            request,
            since,
            flow,
        } = incoming;
        // Values stay in memory until their clients have received them, so reject a read before its
        // value is loaded. The sans-I/O node repeats this check if the read waits for a prefetch.
        let is_get = request.target().is_some() && !request.is_write();
        let response_bytes_max = self.config.frontends.limits.response_memory_max();
        let read_bytes = self.node.storage().read_bytes_in_use();
        let reader = if is_get { flow } else { None };
        // Flows that hold little memory switch to the reserve early, because the response memory
        // may fill up during a prefetch.
        let uses_reserve = read_bytes >= response_bytes_max / 2
            && reader.is_some_and(|flow| self.pending.reads.is_light(flow));
        header.uses_response_memory = reader.is_some() && !uses_reserve;
        let is_memory_full = header.uses_response_memory && read_bytes >= response_bytes_max;
        if is_memory_full {
            self.pending.reads.rejected = reader;
        }
        if is_memory_full || !try_deduct_queue_time(&mut header, since.elapsed()) {
            // The request had no effect, so it is safe to reject.
            let rejected = Response::Rejected(Rejection::Overloaded);
            self.outputs.push(Output::Response(caller, rejected));
            return;
        }
        self.handle_input_when_connected(Input::Request(caller, header, request));
        if let Some(flow) = reader {
            let after = self.node.storage().read_bytes_in_use();
            let min = usize::from(uses_reserve) * RESERVE_READ_BYTES_MIN;
            let bytes = after.saturating_sub(read_bytes).max(min);
            if bytes > 0
                && let Some(pending) = self.pending.requests.get_mut(&caller)
            {
                pending.read = Some((flow, bytes));
                self.pending.reads.add(flow, bytes);
            }
        }
    }

    pub(super) fn respond(&mut self, caller: Caller, mut response: Response) {
        let Some(waiting) = self.pending.remove(caller) else {
            return;
        };
        if let Response::Status(status) = &mut response {
            status.non_members = self.non_members();
            status.non_members.extend(self.duplicate_processes());
        }
        if let Response::Described(description) = &mut response {
            description.can_sample = Some(true);
            self.update_described_addresses(description);
            description.time_ms = self.node.agreed_time_ms();
            // Fill in the name here, because the sans-I/O node knows it only if it is in a layout.
            if description.node.is_empty() {
                description.node.clone_from(&self.config.name);
            }
        }
        if let Some(permit) = waiting.permit {
            let now = self.now();
            self.pending.admission.finish(now, permit, &response);
        }
        let duration = waiting.since.elapsed();
        if let Some(operation) = waiting.operation {
            self.metrics.record_response(operation, duration, &response);
        }
        if waiting.reads_access_table {
            self.pending.last_access_table.update(&response);
        }
        match waiting.response_to {
            // Ignore send errors, because the client may have disconnected.
            Responder::Frontend { response_to, .. } => drop(response_to.send(response)),
            Responder::Client {
                connection,
                request,
                writes,
                audit,
                share,
                reserved,
            } => {
                self.finish_audit(connection, audit, &response);
                if let Response::Status(status) = &mut response
                    && let Some(link) = self.connections.get(connection)
                    && let Identity::Client(name) = link.sender.peer()
                {
                    status.redact_keys(|bucket| self.config.access.client_may_read(name, bucket));
                }
                let frame = Message::Response(request, response).encode();
                if let Some(name) = share.as_ref().and_then(ResourcePermit::credential) {
                    let rates = &self.config.request_limits.rates;
                    rates.charge_bytes(name, frame.len());
                }
                if let Err(rejection) = self.send_reserved(connection, frame, reserved) {
                    let replacement = if writes {
                        Response::QuorumTimeout(OUTCOME_UNKNOWN)
                    } else {
                        Response::Rejected(rejection)
                    };
                    let _ = self
                        .send_frame(connection, Message::Response(request, replacement).encode());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_time_is_deducted_from_the_timeout() {
        let remaining_ms = |timeout_ms: u32, waited_ms: u64| {
            let mut header = Header {
                timeout_ms,
                ..Header::default()
            };
            let has_time = try_deduct_queue_time(&mut header, Duration::from_millis(waited_ms));
            has_time.then_some(header.timeout_ms)
        };
        assert_eq!(remaining_ms(100, 0), Some(100));
        assert_eq!(remaining_ms(100, 99), Some(1));
        assert_eq!(remaining_ms(100, 100), None);
        assert_eq!(remaining_ms(100, u64::MAX / 2), None);
        assert_eq!(remaining_ms(0, 5_000), Some(0), "no deadline");
    }

    #[test]
    fn requests_are_counted_for_each_connection_until_they_end() {
        let mut pending = PendingRequests::default();
        let mut begin = |connection, request| {
            pending.insert(PendingRequest {
                response_to: Responder::Client {
                    connection: ConnectionId(connection),
                    request: RequestId(request),
                    writes: false,
                    audit: None,
                    share: None,
                    reserved: None,
                },
                operation: Some(Operation::from_request(&Request::Describe)),
                since: Instant::now(),
                permit: None,
                read: None,
                reads_access_table: false,
                is_charged: true,
            })
        };
        let first = begin(1, 1);
        begin(1, 2);
        begin(1, 3);
        begin(2, 1);
        let counts = |pending: &PendingRequests| {
            [1, 2].map(|id| pending.count_for_connection(ConnectionId(id)))
        };
        assert_eq!(counts(&pending), [3, 1]);
        assert!(pending.remove(first).is_some());
        assert!(pending.remove(first).is_none());
        pending.remove_client(ConnectionId(1), |request| request == RequestId(2));
        assert_eq!(counts(&pending), [1, 1]);
        pending.remove_client(ConnectionId(1), |_| true);
        assert_eq!(counts(&pending), [0, 1]);
        assert_eq!(pending.by_connection.len(), 1);
    }
}

//! Carries client requests to nodes, through admission control, and their responses back.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::{AdmissionDecision, Caller, Input, Output, QueuedCall, RequestCost, Time};
use quorate_protocol::{Flow, Get, Header, Quorum, Rejection, Request, Response};
use rand::RngExt;

use super::actors::{ActorRegistry, Observation};
use super::capacity::{ITERATION_US, WORK_US};
use super::events::Event;
use super::{CONNECTION_CHECK_US, SETTLE_US, World};
use crate::profile::Mutant;
use crate::requests::read_options;

/// The number of low bits of a caller id that count requests. The higher bits identify the
/// workload.
pub(crate) const CALLER_BITS: u32 = 44;
/// The lowest caller id of the simulator's own requests.
pub(crate) const OWN_CALLERS: u64 = 1 << 48;

/// A client request that a node has not yet responded to.
pub(crate) struct InFlightRequest {
    /// The node's epoch when it received the request.
    pub(crate) epoch: u64,
    pub(crate) at: u64,
    pub(crate) request: Request,
    /// Whether the client has disconnected, so that the node need not respond.
    pub(crate) is_left: bool,
}

/// A response at the moment when it leaves its node.
pub(crate) struct NodeResponse {
    pub(crate) node: usize,
    pub(crate) caller: u64,
    pub(crate) response: Response,
    /// When the node received the request, if it was a write.
    pub(crate) written_at: Option<u64>,
}

/// The requests in flight, and the responses that no workload receives.
#[derive(Default)]
pub(crate) struct RequestTable {
    /// The requests awaiting a response, by node and caller.
    pub(crate) open: BTreeMap<(usize, u64), InFlightRequest>,
    /// The responses to requests that the simulator itself makes.
    pub(crate) own_responses: BTreeMap<u64, Response>,
}

impl World {
    /// Returns the nodes from which clients choose. A node that has just started on a replaced disk
    /// is repeated, so that it gets half of the requests.
    pub(crate) fn client_nodes(&self) -> Vec<usize> {
        let mut nodes = self.cluster.installed_nodes();
        if let Some(replaced) = self
            .fault_log
            .replaced
            .filter(|replaced| replaced.is_starting(self.now))
        {
            nodes.extend(vec![replaced.node; nodes.len()]);
        }
        nodes
    }

    /// A random node that is not permanently lost.
    pub(crate) fn random_node(&mut self) -> usize {
        loop {
            let node = self.rng.random_range(0..self.cluster.hosts.len());
            if !self.cluster.gone.contains(&node) {
                return node;
            }
        }
    }

    /// Sends a request to a node. The request is lost if the node has stopped before it arrives.
    pub(crate) fn send_request(
        &mut self,
        delay: u64,
        node: usize,
        caller: Caller,
        header: Header,
        request: Request,
    ) {
        let event = Event::ClientRequest {
            node,
            epoch: self.cluster.hosts[node].epoch,
            caller,
            header,
            request: Box::new(request),
        };
        self.schedule(delay, event);
    }

    /// Sends one of the simulator's own requests. Returns its key in
    /// [`RequestTable::own_responses`].
    pub(crate) fn send_own_request(&mut self, delay: u64, node: usize, request: Request) -> u64 {
        let caller = OWN_CALLERS + self.queue.sequence();
        self.send_request(delay, node, Caller(caller), Header::default(), request);
        caller
    }

    /// Sends a client's request to a node.
    pub(crate) fn submit(&mut self, node: usize, caller: u64, header: Header, request: Request) {
        let delay = self.draw_latency_us();
        self.send_request(delay, node, Caller(caller), header, request);
    }

    /// Sends a request whose client waits for `client_timeout_us`. See `Workload::on_return`.
    pub(crate) fn call(
        &mut self,
        node: usize,
        client_timeout_us: u64,
        caller: u64,
        header: Header,
        request: Request,
    ) {
        if self.cluster.running_epoch(node).is_none() {
            // The node is down. The client learns at once that its request failed.
            let rejected = Some(Response::Rejected(Rejection::Draining));
            return self.schedule(100, Event::Return(caller, rejected));
        }
        self.schedule(client_timeout_us, Event::Return(caller, None));
        self.submit(node, caller, header, request);
    }

    /// Sends a response to the client that waits for it.
    pub(crate) fn return_response(&mut self, caller: u64, response: Response) {
        let delay = self.draw_latency_us();
        self.schedule(delay, Event::Return(caller, Some(response)));
    }

    /// Sends a request to a random node, and runs until the node responds.
    pub(crate) fn submit_and_wait(&mut self, request: Request) -> Option<Response> {
        let node = self.random_node();
        let caller = self.send_own_request(0, node, request);
        self.wait_for_own_response(caller)
    }

    /// Runs until the response to one of the simulator's own requests has arrived.
    pub(crate) fn wait_for_own_response(&mut self, caller: u64) -> Option<Response> {
        self.run_until(SETTLE_US, CONNECTION_CHECK_US, |world| {
            world.requests.own_responses.contains_key(&caller)
        });
        self.requests.own_responses.remove(&caller)
    }

    /// Reads a key from all replicas, and waits for the response.
    pub(crate) fn read_at_rest(&mut self, bucket: &str, key: &str) -> Option<Response> {
        self.submit_and_wait(Request::Get(Get::new(
            bucket,
            key,
            read_options(Quorum::All),
        )))
    }

    /// Delivers a client request to a node, and tracks it until the node responds.
    pub(super) fn deliver_request(
        &mut self,
        i: usize,
        caller: Caller,
        header: Header,
        request: Request,
    ) {
        if let Request::Notify(notify) = request {
            let now = self.elapsed();
            self.cluster.hosts[i]
                .backlogs
                .submit(now, caller.0, notify.action);
            return self.respond_to_notify_requests(i);
        }
        let pending = InFlightRequest {
            epoch: self.cluster.hosts[i].epoch,
            at: self.now,
            request: request.clone(),
            is_left: false,
        };
        self.requests.open.insert((i, caller.0), pending);
        self.admit_request(i, caller, header, request);
    }

    /// Passes a request to a node, through admission control, which treats each workload as a
    /// separate flow.
    fn admit_request(&mut self, i: usize, caller: Caller, header: Header, request: Request) {
        let flow = Flow::for_client(&(caller.0 >> CALLER_BITS), false);
        let is_limited = caller.0 < OWN_CALLERS && self.profile.mutant != Some(Mutant::AdmitAll);
        if is_limited
            && let Some(capacity) = self.cluster.capacities.get_mut(i)
            && let Some(demand) = RequestCost::for_request(flow, &header, &request)
        {
            capacity.permits.insert(caller, None);
            let call = QueuedCall::new(Time(self.now), demand, (caller, header, request));
            capacity.admission.push(call);
        } else {
            self.handle_input(i, Input::Request(caller, header, request));
        }
    }

    /// Whether a node has more queued events than one event loop iteration handles. Always false
    /// without faults.
    pub(super) fn has_backlog(&self, i: usize) -> bool {
        let mut events = self
            .cluster
            .capacities
            .get(i)
            .into_iter()
            .flat_map(|capacity| &capacity.events);
        let oldest = events.find(|(_, event)| !matches!(event, Event::Wake { .. }));
        self.profile.faults && oldest.is_some_and(|(arrived, _)| arrived + ITERATION_US < self.now)
    }

    /// Passes all queued requests to a node that shuts down.
    pub(super) fn admit_all_queued_requests(&mut self, i: usize) {
        if let Some(capacity) = self.cluster.capacities.get_mut(i) {
            capacity.admission.lift_limit();
            self.poll_admission(i, false);
        }
    }

    pub(super) fn poll_admission(&mut self, i: usize, has_backlog: bool) {
        loop {
            let capacity = &mut self.cluster.capacities[i];
            let may_begin = !has_backlog || capacity.admitted_at + ITERATION_US <= self.now;
            let Some(verdict) = capacity.admission.poll(Time(self.now), may_begin) else {
                return;
            };
            match verdict {
                AdmissionDecision::Admitted((caller, header, request), permit) => {
                    let Some(open) = capacity.permits.get_mut(&caller) else {
                        capacity.admission.cancel(permit);
                        continue;
                    };
                    capacity
                        .admission
                        .charge(&permit, Duration::from_micros(WORK_US));
                    *open = Some(permit);
                    capacity.admitted_at = self.now;
                    self.handle_input(i, Input::Request(caller, header, request));
                }
                AdmissionDecision::Shed((caller, ..)) => {
                    self.count("request shed");
                    self.execute_output(
                        i,
                        Output::Response(caller, Response::Rejected(Rejection::Overloaded)),
                    );
                }
            }
        }
    }

    /// Notifies a node that a request's client has disconnected.
    pub(super) fn on_client_disconnect(&mut self, i: usize, epoch: u64, caller: Caller) {
        if self.cluster.running_epoch(i) == Some(epoch) {
            self.count("client left");
            if let Some(pending) = self.requests.open.get_mut(&(i, caller.0)) {
                pending.is_left = true;
            }
            if let Some(capacity) = self.cluster.capacities.get_mut(i) {
                capacity.finish(self.now, caller, None);
            }
            self.handle_input(i, Input::ClientsGone([caller].into()));
        }
    }

    /// Closes a request, and routes its response to the caller.
    pub(super) fn respond(&mut self, node: usize, caller: Caller, response: Response) {
        if let Some(capacity) = self.cluster.capacities.get_mut(node) {
            capacity.finish(self.now, caller, Some(&response));
        }
        let Caller(caller) = caller;
        // The clients in a snapshot have lost their connections in the revert.
        let open = self.requests.open.get(&(node, caller));
        let is_connected = open.is_some_and(|open| open.epoch == self.cluster.hosts[node].epoch);
        if self.reverted.is_running(node) && !is_connected {
            return;
        }
        self.record_trace_response(node, caller, &response);
        let request = self.requests.open.remove(&(node, caller));
        let write = request.as_ref().filter(|open| open.request.is_write());
        let responded = NodeResponse {
            node,
            caller,
            response,
            written_at: write.map(|open| open.at),
        };
        self.publish(Observation::Responded(&responded, request.as_ref()));
        if caller >= OWN_CALLERS {
            self.requests
                .own_responses
                .insert(caller, responded.response);
        } else {
            ActorRegistry::with_workload(self, caller, |workload, world| {
                workload.on_response(world, responded)
            });
        }
    }

    /// Sends the ready responses from a node's notification backlogs, and updates the node's set of
    /// watched buckets.
    pub(super) fn respond_to_notify_requests(&mut self, i: usize) {
        let now = self.elapsed();
        let host = &mut self.cluster.hosts[i];
        if host.paused {
            return;
        }
        let Some(node) = &mut host.node else {
            return;
        };
        let version = node.described_layout().version();
        let responses = host
            .backlogs
            .take_responses(now, version, |b| node.generation_of(b));
        if let Some(buckets) = host.backlogs.take_watched_buckets() {
            node.listen_to(buckets);
        }
        for (caller, response) in responses {
            self.record_trace_response(i, caller, &response);
            let responded = NodeResponse {
                node: i,
                caller,
                response,
                written_at: None,
            };
            ActorRegistry::with_workload(self, caller, |workload, world| {
                workload.on_response(world, responded)
            });
        }
    }
}

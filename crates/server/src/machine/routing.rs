//! Hands each keyed request of a node's frontends to the colocated node that has the key.
//!
//! The frontend authorizes, audits and orders the request. That node admits and coordinates it,
//! as if it came from its own frontend. A call becomes one call per node.
//!
//! *Invariant:* a write goes to a second node only after the first has rejected it, so it is never
//! applied twice.
//!
//! *Invariant:* a node that is not ready hands over nothing. It may have missed the revocation of
//! a token, which must not give access to a healthy node.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_access::{AuthError, Credential, TokenHash};
use quorate_gateway::{
    Backend, BackendRequest, BoxFuture, Call, Experiment, REJECTION_DELAY, RequestSource,
    experiments_unsupported,
};
use quorate_protocol::{Flow, Header, QuorumTimeout, Rejection, Request, Response};
use tokio::sync::oneshot;

use super::slots::NodeSlot;
use crate::node::handle::NodeHandle;

/// How long after a request's deadline the frontend still waits for the other node, whose own
/// timeout response says which replicas were missing.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(50);

/// How often a waiting request checks that the other node is still responsive.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The backend of a node's frontends.
#[derive(Debug)]
pub(crate) struct RoutingBackend {
    own: Arc<NodeHandle>,
    process: Vec<Arc<NodeSlot>>,
}

impl RoutingBackend {
    pub(crate) fn new(own: Arc<NodeHandle>, process: Vec<Arc<NodeSlot>>) -> RoutingBackend {
        RoutingBackend { own, process }
    }

    /// Whether this node currently hands the requests for some keys to others.
    fn hands_over(&self) -> bool {
        self.own.routes.borrow().has_colocated() && self.own.readiness.is_ready()
    }

    /// Returns the colocated node that should coordinate a request for this key, if any.
    fn node_for(&self, bucket: &str, key: &str) -> Option<Arc<NodeHandle>> {
        let route = self.own.routes.borrow().find(bucket, key)?;
        let target = self.process[route.position].handle()?;
        // A client that has just changed the bucket through this node must see its change.
        let knows_bucket = target.routes.borrow().revision(bucket) >= route.revision;

        let is_same_cluster = target.cluster == self.own.cluster;
        (is_same_cluster && knows_bucket && target.is_available()).then_some(target)
    }

    /// Splits a call among the nodes of this machine that should coordinate its requests.
    async fn route(&self, call: Call) {
        let origin = call.origin;
        let mut by_node: Vec<(Arc<NodeHandle>, Vec<BackendRequest>)> = Vec::new();
        let mut hand_overs = Vec::new();
        let mut shed = Vec::new();
        for mut item in call.requests {
            let key = item.request.target();
            let target = key.and_then(|(bucket, key)| self.node_for(bucket, key));
            let node = target.as_ref().unwrap_or(&self.own);
            // The gateway could not shed the request before it knew the key.
            let may_shed = key.is_some() && !origin.flow.prefers_backpressure;
            if may_shed && node.saturated_flows.contains(origin.flow) {
                node.metrics.record_early_shed();
                shed.push(item);
                continue;
            }
            if let Some(target) = &target {
                hand_overs.push(self.hand_over(Arc::clone(target), origin, &mut item));
            }
            match by_node
                .iter_mut()
                .find(|(other, _)| Arc::ptr_eq(other, node))
            {
                Some((_, requests)) => requests.push(item),
                None => by_node.push((Arc::clone(node), vec![item])),
            }
        }
        for (node, requests) in by_node {
            let mut origin = origin;
            // The frontend's time was spent on this thread, so it is no load on another node.
            if !Arc::ptr_eq(&node, &self.own) {
                origin.frontend_time = Duration::ZERO;
            }
            node.submit(Some(origin), requests);
        }
        tokio::join!(join_all(hand_overs), reject_after_delay(shed));
    }

    /// Prepares a request for a colocated node, and returns the future that relays its response. If
    /// that node fails and the request certainly had no effect, this node executes it.
    fn hand_over<'a>(
        &'a self,
        target: Arc<NodeHandle>,
        origin: RequestSource,
        item: &mut BackendRequest,
    ) -> impl Future<Output = ()> + use<'a> {
        let in_flight = self.own.count_hand_over();
        if item.header.timeout_ms == 0 {
            item.header.timeout_ms = self.own.routes.borrow().default_timeout.as_millis() as u32;
        }
        let deadline = Instant::now() + Duration::from_millis(item.header.timeout_ms.into());
        let (relay, response) = oneshot::channel();
        let mut kept = BackendRequest {
            header: item.header.clone(),
            request: item.request.clone(),
            response_to: std::mem::replace(&mut item.response_to, relay),
        };
        async move {
            let _in_flight = in_flight;
            let response = tokio::select! {
                biased;
                response = response => response.ok(),
                () = kept.response_to.closed() => return,
                () = wait_until_lost(&target, deadline + RESPONSE_TIME_MAX) => None,
            };
            let is_write = kept.request.is_write();
            let may_retry = match &response {
                // This node would only add load, or find the same replicas missing.
                Some(Response::Rejected(Rejection::Overloaded | Rejection::Unavailable { .. })) => {
                    false
                }
                Some(response) => response.may_succeed_elsewhere(),
                None => !is_write,
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            kept.header.timeout_ms = remaining.as_millis() as u32;
            if may_retry && kept.header.timeout_ms > 0 {
                let origin = RequestSource {
                    frontend_time: Duration::ZERO,
                    ..origin
                };
                return self.own.submit(Some(origin), vec![kept]);
            }
            let unknown = QuorumTimeout::no_response(kept.header.timeout_ms == 0, is_write);
            kept.respond(response.unwrap_or(Response::QuorumTimeout(unknown)));
        }
    }
}

async fn reject_after_delay(shed: Vec<BackendRequest>) {
    if !shed.is_empty() {
        tokio::time::sleep(REJECTION_DELAY).await;
    }
    for request in shed {
        request.respond(Response::Rejected(Rejection::Overloaded));
    }
}

/// Completes at the deadline, or earlier if the other node hangs. Requests that wait for it hold
/// permits of the frontend, which those for healthy nodes need.
async fn wait_until_lost(target: &NodeHandle, deadline: Instant) {
    // One check is not enough: after a pause of the whole process, every node looks unresponsive.
    let mut failed_checks = 0;
    while failed_checks < 2 {
        let check_at = Instant::now() + CHECK_INTERVAL;
        tokio::time::sleep_until(check_at.min(deadline).into()).await;
        if deadline <= check_at {
            return;
        }
        failed_checks = if target.is_responsive() {
            0
        } else {
            failed_checks + 1
        };
    }
}

impl Backend for RoutingBackend {
    fn call(&self, call: Call) -> BoxFuture<'_, ()> {
        if self.hands_over() {
            return Box::pin(self.route(call));
        }
        self.own.submit(Some(call.origin), call.requests);
        Box::pin(std::future::ready(()))
    }

    fn would_shed(&self, flow: Flow) -> bool {
        self.own.saturated_flows.contains(flow) && !self.hands_over()
    }

    fn count_shed(&self) {
        self.own.metrics.record_early_shed();
    }

    fn attribute(&self, credential: Option<&str>, _header: &mut Header, request: &Request) {
        if self.is_sampling() {
            self.own.sampler.record(credential, None, request);
        }
    }

    fn is_sampling(&self) -> bool {
        self.own.sampler.is_running()
    }

    fn clock_correction_ms(&self) -> i64 {
        self.own.clock_correction_ms.load(Ordering::Relaxed)
    }

    fn ready(&self) -> Result<(), String> {
        self.own.readiness.get()
    }

    fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> BoxFuture<'_, Result<Experiment, Rejection>> {
        match &self.own.experiments {
            Some(experiments) => Box::pin(experiments.submit(wanted)),
            None => Box::pin(async { Err(experiments_unsupported()) }),
        }
    }

    fn credential(&self, token: &TokenHash) -> Result<Arc<Credential>, AuthError> {
        self.own.access.credential_for_token(token)
    }

    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.own.access.refresh())
    }

    fn record_response_status(&self, status: u16) {
        self.own.metrics.http.record_response(status);
    }
}

//! Hands each keyed request of a node's frontends to the colocated node that has the key.
//!
//! The frontend authorizes, audits and orders the request. That node admits and coordinates it,
//! as if it came from its own frontend.
//!
//! *Invariant:* a write goes to a second node only after the first has rejected it, so it is never
//! applied twice.
//!
//! *Invariant:* a node that is not ready hands over nothing. It may have missed the revocation of
//! a token, which must not give access to a healthy node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_access::{AuthError, Credential, TokenHash};
use quorate_gateway::{
    Backend, BoxFuture, Experiment, REJECTION_DELAY, RequestSource, experiments_unsupported,
};
use quorate_protocol::{Flow, Header, QuorumTimeout, Rejection, Request, Response};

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

    /// Executes a keyed request on the node of this machine that should coordinate it.
    async fn route(&self, origin: RequestSource, header: Header, request: Request) -> Response {
        let key = request.target();
        let target = key.and_then(|(bucket, key)| self.node_for(bucket, key));
        let coordinator = target.as_ref().unwrap_or(&self.own);
        // The gateway could not shed the request before it knew the key.
        if !origin.flow.prefers_backpressure && coordinator.saturated_flows.contains(origin.flow) {
            coordinator.metrics.record_early_shed();
            tokio::time::sleep(REJECTION_DELAY).await;
            return Response::Rejected(Rejection::Overloaded);
        }
        match &target {
            Some(target) => self.hand_over(target, origin, header, request).await,
            None => self.own.submit(header, request, Some(origin)).await,
        }
    }

    /// Executes a request on a colocated node. If that fails and the request certainly had no
    /// effect, executes it on this node.
    async fn hand_over(
        &self,
        target: &NodeHandle,
        origin: RequestSource,
        mut header: Header,
        request: Request,
    ) -> Response {
        let _in_flight = self.own.count_hand_over();
        if header.timeout_ms == 0 {
            header.timeout_ms = self.own.routes.borrow().default_timeout.as_millis() as u32;
        }
        let deadline = Instant::now() + Duration::from_millis(header.timeout_ms.into());
        // The frontend's time was spent on this thread, so it is no load on the other node.
        let remote = RequestSource {
            frontend_time: Duration::ZERO,
            ..origin
        };
        let response = tokio::select! {
            biased;
            response = target.try_submit(header.clone(), request.clone(), Some(remote)) => {
                response
            }
            () = wait_until_lost(target, deadline + RESPONSE_TIME_MAX) => None,
        };
        let may_retry = match &response {
            // This node would only add load, or find the same replicas missing.
            Some(Response::Rejected(Rejection::Overloaded | Rejection::Unavailable { .. })) => {
                false
            }
            Some(response) => response.may_succeed_elsewhere(),
            None => !request.is_write(),
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        header.timeout_ms = remaining.as_millis() as u32;
        if may_retry && header.timeout_ms > 0 {
            return self.own.submit(header, request, Some(origin)).await;
        }
        let unknown = QuorumTimeout::no_response(header.timeout_ms == 0, request.is_write());
        response.unwrap_or(Response::QuorumTimeout(unknown))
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
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Response> {
        self.call_for(RequestSource::default(), header, request)
    }

    fn call_for(
        &self,
        origin: RequestSource,
        header: Header,
        request: Request,
    ) -> BoxFuture<'_, Response> {
        if request.target().is_some() && self.hands_over() {
            Box::pin(self.route(origin, header, request))
        } else {
            Box::pin(self.own.submit(header, request, Some(origin)))
        }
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

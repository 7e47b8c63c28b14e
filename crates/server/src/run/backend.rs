//! The handle through which frontends and background tasks send requests to a node's driver.

use std::sync::atomic::AtomicI64;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_gateway::RequestSource;
use quorate_protocol::{Header, QuorumTimeout, Rejection, Request, Response};
use tokio::sync::oneshot;

use super::access::CredentialCache;
use super::event::{Event, EventSender, FrontendRequest};
use super::saturated_flows::SaturatedFlows;
use crate::host::experiments::FaultInjectionClient;
use crate::observe::metrics::Metrics;
use crate::observe::top::Sampler;

/// Whether the node can serve, as last determined by the driver. Shared with the gateway's tasks.
#[derive(Clone, Debug)]
pub(crate) struct Readiness(Arc<Mutex<Result<(), String>>>);

impl Readiness {
    pub(crate) fn new() -> Self {
        Readiness(Arc::new(Mutex::new(Err("starting".to_owned()))))
    }

    pub(crate) fn set(&self, ready: Result<(), String>) {
        *self.0.lock().expect("lock poisoned") = ready;
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.0.lock().expect("lock poisoned").is_ok()
    }

    pub(crate) fn get(&self) -> Result<(), String> {
        self.0.lock().expect("lock poisoned").clone()
    }
}

/// Passes requests to the driver. It is usable from any thread.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub(crate) events: EventSender,
    pub(crate) readiness: Readiness,
    pub(crate) saturated_flows: SaturatedFlows,
    /// See [`quorate_gateway::Backend::clock_correction_ms`]. The driver updates it.
    pub(crate) clock_correction_ms: Arc<AtomicI64>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) sampler: Sampler,
    pub(crate) access: CredentialCache,
    /// Sends experiments to the [`DevCluster`](crate::DevCluster). `None` in all other clusters.
    pub(crate) experiments: Option<FaultInjectionClient>,
}

impl LocalNode {
    /// Submits a request to the driver, and waits for the response. `origin` is `None` for the
    /// node's internal requests.
    pub(crate) async fn submit(
        &self,
        header: Header,
        request: Request,
        origin: Option<RequestSource>,
    ) -> Response {
        // If the node shuts down before it responds, the outcome is unknown.
        let unknown = QuorumTimeout::no_response(false, request.is_write());
        let response = self.try_submit(header, request, origin).await;
        response.unwrap_or(Response::QuorumTimeout(unknown))
    }

    /// Like [`LocalNode::submit`], but returns `None` if the node stops without a response.
    pub(crate) async fn try_submit(
        &self,
        header: Header,
        request: Request,
        origin: Option<RequestSource>,
    ) -> Option<Response> {
        let is_exempt = origin.is_none() || matches!(request, Request::Status);
        let Some(slot) = self.events.reserve_frontend_slot(is_exempt) else {
            self.metrics.record_early_shed();
            return Some(Response::Rejected(Rejection::Overloaded));
        };
        let (response_to, response) = oneshot::channel();
        let message = FrontendRequest {
            since: Instant::now(),
            header,
            request,
            response_to,
            origin,
            _slot: slot,
        };
        if !self.events.push(Event::Frontend(Box::new(message))) {
            return Some(Response::Rejected(Rejection::Draining));
        }
        response.await.ok()
    }
}

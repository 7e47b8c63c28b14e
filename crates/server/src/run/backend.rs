//! Connects the frontends for HTTP and Redis clients to the node in this process.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_access::{AuthError, Credential};
use quorate_gateway::{Backend, BoxFuture, Experiment, RequestSource, experiments_unsupported};
use quorate_protocol::{Flow, Header, QuorumTimeout, Rejection, Request, Response};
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

/// Passes the gateway's requests to the driver.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub(crate) events: EventSender,
    pub(crate) readiness: Readiness,
    pub(crate) saturated_flows: SaturatedFlows,
    /// See [`Backend::clock_correction_ms`]. The driver updates it.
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
        let is_exempt = origin.is_none() || matches!(request, Request::Status);
        let Some(slot) = self.events.reserve_frontend_slot(is_exempt) else {
            self.metrics.record_early_shed();
            return Response::Rejected(Rejection::Overloaded);
        };
        let read_only = !request.is_write();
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
            return Response::Rejected(Rejection::Draining);
        }
        // If the node shuts down before it responds, the outcome is unknown.
        let unknown = QuorumTimeout::no_response(false, !read_only);
        response.await.unwrap_or(Response::QuorumTimeout(unknown))
    }
}

impl Backend for LocalNode {
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Response> {
        self.call_for(RequestSource::default(), header, request)
    }

    fn call_for(
        &self,
        origin: RequestSource,
        header: Header,
        request: Request,
    ) -> BoxFuture<'_, Response> {
        Box::pin(self.submit(header, request, Some(origin)))
    }

    fn would_shed(&self, flow: Flow) -> bool {
        self.saturated_flows.contains(flow)
    }

    fn count_shed(&self) {
        self.metrics.record_early_shed();
    }

    fn attribute(&self, credential: Option<&str>, _header: &mut Header, request: &Request) {
        if self.sampler.is_running() {
            self.sampler.record(credential, None, request);
        }
    }

    fn is_sampling(&self) -> bool {
        self.sampler.is_running()
    }

    fn clock_correction_ms(&self) -> i64 {
        self.clock_correction_ms.load(Ordering::Relaxed)
    }

    fn ready(&self) -> Result<(), String> {
        self.readiness.get()
    }

    fn experiment(
        &self,
        wanted: Option<Experiment>,
    ) -> BoxFuture<'_, Result<Experiment, Rejection>> {
        match &self.experiments {
            Some(experiments) => Box::pin(experiments.submit(wanted)),
            None => Box::pin(async { Err(experiments_unsupported()) }),
        }
    }

    fn metrics(&self) -> Result<String, Rejection> {
        Ok(self.metrics.text())
    }

    fn credential(&self, token: &str) -> Result<Arc<Credential>, AuthError> {
        self.access.credential_for_token(token)
    }

    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.access.refresh())
    }

    fn record_response_status(&self, status: u16) {
        self.metrics.http.record_response(status);
    }
}

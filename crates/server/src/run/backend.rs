//! Connects the frontends for HTTP and Redis clients to the node in this process.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use quorate_access::{Credential, Denied};
use quorate_gateway::{Backend, BoxFuture, Experiment, Origin, no_experiments};
use quorate_protocol::{Answer, Flow, Header, QuorumTimeout, Refusal, Request};
use tokio::sync::oneshot;

use super::access::Access;
use super::event::{Event, Events, FrontendRequest};
use super::full_flows::FullFlows;
use crate::host::experiments::ExperimentClient;
use crate::observe::metrics::Metrics;

/// Whether the node can serve, as last determined by the driver. Shared with the gateway's tasks.
#[derive(Clone, Debug)]
pub(crate) struct Readiness(Arc<Mutex<Result<(), String>>>);

impl Readiness {
    pub(crate) fn new() -> Self {
        Readiness(Arc::new(Mutex::new(Err("starting".to_owned()))))
    }

    pub(crate) fn set(&self, ready: Result<(), String>) {
        *self.0.lock().expect("no panic under this lock") = ready;
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.0.lock().expect("no panic under this lock").is_ok()
    }

    pub(crate) fn get(&self) -> Result<(), String> {
        self.0.lock().expect("no panic under this lock").clone()
    }
}

/// Passes the gateway's requests to the driver.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub(crate) events: Events,
    pub(crate) readiness: Readiness,
    pub(crate) full_flows: FullFlows,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) access: Access,
    /// Sends experiments to the [`DevCluster`](crate::DevCluster). `None` in all other clusters.
    pub(crate) experiments: Option<ExperimentClient>,
}

impl LocalNode {
    /// Asks the node. `origin` is `None` if the node itself asks.
    pub(crate) async fn ask(
        &self,
        header: Header,
        request: Request,
        origin: Option<Origin>,
    ) -> Answer {
        let is_exempt = origin.is_none() || matches!(request, Request::Status);
        let Some(slot) = self.events.reserve_frontend_slot(is_exempt) else {
            self.metrics.shed_early();
            return Answer::Refused(Refusal::Overloaded);
        };
        let read_only = !request.is_write();
        let (answer_to, answer) = oneshot::channel();
        let asked = FrontendRequest {
            since: Instant::now(),
            header,
            request,
            answer_to,
            origin,
            _slot: slot,
        };
        if !self.events.push(Event::Frontend(Box::new(asked))) {
            return Answer::Refused(Refusal::Draining);
        }
        // If the node shuts down before it answers, the outcome is unknown.
        let unknown = QuorumTimeout::unanswered(false, !read_only);
        answer.await.unwrap_or(Answer::QuorumTimeout(unknown))
    }
}

impl Backend for LocalNode {
    fn call(&self, header: Header, request: Request) -> BoxFuture<'_, Answer> {
        self.call_for(Origin::default(), header, request)
    }

    fn call_for(&self, origin: Origin, header: Header, request: Request) -> BoxFuture<'_, Answer> {
        Box::pin(self.ask(header, request, Some(origin)))
    }

    fn sheds(&self, flow: Flow) -> bool {
        self.full_flows.contains(flow)
    }

    fn count_shed(&self) {
        self.metrics.shed_early();
    }

    fn ready(&self) -> Result<(), String> {
        self.readiness.get()
    }

    fn experiment(&self, wanted: Option<Experiment>) -> BoxFuture<'_, Result<Experiment, Refusal>> {
        match &self.experiments {
            Some(experiments) => Box::pin(experiments.ask(wanted)),
            None => Box::pin(async { Err(no_experiments()) }),
        }
    }

    fn metrics(&self) -> Result<String, Refusal> {
        Ok(self.metrics.text())
    }

    fn credential(&self, token: &str) -> Result<Arc<Credential>, Denied> {
        self.access.of_token(token)
    }

    fn refresh_credentials(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.access.refresh())
    }

    fn responded(&self, status: u16) {
        self.metrics.http.responded(status);
    }
}

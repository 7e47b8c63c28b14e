//! What a running node shows to its frontends, its background tasks and the rest of its process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_gateway::{BackendRequest, RequestSource};
use quorate_protocol::{Header, Rejection, Request, Response};
use quorate_ring::ClusterId;
use tokio::sync::watch;

use super::event::{EventSender, FrontendCall};
use super::routes::Routes;
use super::saturated_flows::SaturatedFlows;
use crate::clients::access::CredentialCache;
use crate::clients::readiness::Readiness;
use crate::config::ValidatedConfig;
use crate::host::experiments::FaultInjectionClient;
use crate::observe::metrics::Metrics;
use crate::observe::top::Sampler;

/// A node is unresponsive if its event loop has not run for this long. An idle loop runs five times
/// as often.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

/// One run of a node: a queue into its driver, and the state that the driver publishes. It is
/// usable from any thread.
#[derive(Debug)]
pub(crate) struct NodeHandle {
    pub(crate) cluster: ClusterId,
    pub(crate) events: EventSender,
    pub(crate) readiness: Readiness,
    pub(crate) saturated_flows: SaturatedFlows,
    /// See [`quorate_gateway::Backend::clock_correction_ms`].
    pub(crate) clock_correction_ms: Arc<AtomicI64>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) sampler: Sampler,
    pub(crate) access: CredentialCache,
    /// Sends experiments to the [`DevCluster`](crate::DevCluster). `None` in all other clusters.
    pub(crate) experiments: Option<FaultInjectionClient>,
    /// Whether a live layout contains the node. If not, it has left or waits to join.
    pub(crate) is_member: AtomicBool,
    pub(crate) routes: watch::Sender<Routes>,
    started: Instant,
    /// When the event loop last ran, in milliseconds since `started`.
    heartbeat_ms: AtomicU64,
    /// Each request of this node's frontends that runs on a colocated node holds a reference.
    hand_overs: Arc<()>,
}

impl NodeHandle {
    pub(super) fn new(
        checked: &ValidatedConfig,
        events: EventSender,
        metrics: Arc<Metrics>,
        access: CredentialCache,
    ) -> NodeHandle {
        NodeHandle {
            cluster: checked.layout.cluster(),
            events,
            readiness: Readiness::new(),
            saturated_flows: SaturatedFlows::default(),
            clock_correction_ms: Arc::clone(&access.clock_correction_ms),
            metrics,
            sampler: Sampler::default(),
            access,
            experiments: checked.config.experiments.clone(),
            is_member: AtomicBool::new(true),
            routes: watch::Sender::default(),
            started: Instant::now(),
            heartbeat_ms: AtomicU64::new(0),
            hand_overs: Arc::default(),
        }
    }

    /// Executes an internal request of the node.
    pub(crate) async fn execute(&self, header: Header, request: Request) -> Response {
        let (request, response) = BackendRequest::new(header, request);
        self.submit(None, vec![request]);
        response.await
    }

    /// Queues requests for the driver, as one event. `origin` is `None` for internal requests.
    pub(crate) fn submit(&self, origin: Option<RequestSource>, requests: Vec<BackendRequest>) {
        let is_status = |item: &BackendRequest| matches!(item.request, Request::Status);
        let is_exempt = origin.is_none() || requests.iter().all(is_status);
        let Some(slots) = self
            .events
            .reserve_frontend_slots(requests.len(), is_exempt)
        else {
            for request in requests {
                self.metrics.record_early_shed();
                request.respond(Response::Rejected(Rejection::Overloaded));
            }
            return;
        };
        self.events.push_call(FrontendCall {
            since: Instant::now(),
            requests,
            origin,
            _slots: slots,
        });
    }

    /// Records that the node's thread is running.
    pub(crate) fn record_heartbeat(&self, now: Instant) {
        let since_start = now.duration_since(self.started).as_millis() as u64;
        self.heartbeat_ms.store(since_start, Ordering::Relaxed);
    }

    /// The time since the node's thread last ran.
    pub(crate) fn silence(&self) -> Duration {
        let heartbeat = Duration::from_millis(self.heartbeat_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(heartbeat)
    }

    pub(crate) fn is_responsive(&self) -> bool {
        self.silence() < UNRESPONSIVE_AFTER
    }

    /// Whether the node may get requests and connections from others.
    pub(crate) fn is_available(&self) -> bool {
        self.readiness.is_ready() && self.is_responsive()
    }

    /// Counts a request that runs on a colocated node, until the result is dropped.
    pub(crate) fn count_hand_over(&self) -> Arc<()> {
        Arc::clone(&self.hand_overs)
    }

    /// Whether a client of this node waits for a colocated node. A stopping node must wait too.
    pub(crate) fn has_hand_overs(&self) -> bool {
        Arc::strong_count(&self.hand_overs) > 1
    }
}

//! The driver: sends requests to the nodes that the routing chooses, and follows layout changes.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use quorate_protocol::{Header, Rejection, Request, Response, Trace};
use quorate_ring::{Layout, NodeId};
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument, field};

use crate::client::{Client, ClusterView, deadline};
use crate::client_metrics::RequestTimer;
use crate::dial::{CONNECTION_ATTEMPT_DELAY, NodeDescription, find_node};
use crate::error::Error;
use crate::explain::{ExplainOutput, Explanation};
use crate::failover::Failover;
use crate::latency::RpcKind;
use crate::link::Link;
use crate::routing::{LinkStatus, RequestProgress};
use crate::session::Session;

/// The timeout for finding a newer layout. It does not depend on the timeout of the request that
/// needs the layout.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a search that found no newer layout.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often one request is restarted because the cluster's layout changed.
const REFRESHES_MAX: u32 = 3;

/// The minimum pause before the client asks again, because the nodes lack writes that the session
/// has seen. The actual pause is random, up to twice as long. The minimum doubles each time, up to
/// eight times this value.
const SESSION_PAUSE: Duration = Duration::from_millis(10);

impl Client {
    /// Sends any request. `None` is the client's timeout. Returns at most half a second after
    /// the timeout. This drops the explanation and the fencing token of the request.
    ///
    /// # Errors
    ///
    /// Rejections and missed quorums are errors here; see [`Error`].
    #[doc(hidden)]
    pub async fn call(
        &self,
        request: Request,
        timeout: Option<Duration>,
    ) -> Result<Response, Error> {
        let timeout = timeout.unwrap_or(self.timeout);
        self.call_explained(request, timeout).await.result
    }

    /// Sends a request, and also returns the explanation that it asks for, even of a failure.
    /// The fencing token is separated from the response.
    pub(crate) async fn call_explained(
        &self,
        request: Request,
        timeout: Duration,
    ) -> ExplainOutput<Response> {
        let name = request.name();
        let span = tracing::debug_span!("quorate request", request = name, trace_id = field::Empty);
        let trace = match (self.trace, span.is_disabled()) {
            (None, true) => None,
            (parent, _) => Some(Trace {
                trace_id: parent.map_or_else(|| rand::random::<u128>() | 1, |t| t.trace_id),
                span_id: parent.map_or(0, |t| t.span_id),
                flags: parent.map_or(0, |t| t.flags),
            }),
        };
        if let Some(trace) = trace {
            span.record("trace_id", format!("{:032x}", trace.trace_id));
        }
        let timer = self.begin(&request);
        let execution = async {
            match &self.session {
                Some(session) => {
                    self.execute_in_session(session, request, timeout, trace)
                        .await
                }
                None => self.execute(request, timeout, self.header(trace)).await,
            }
        };
        let mut explained = execution.instrument(span).await;
        timer.finish(&explained.result);
        (explained.result, explained.token) = match explained.result.map(Response::split_token) {
            Ok((response, token)) => (Ok(response), token),
            Err(error) => (Err(error), None),
        };
        explained
    }

    /// Sends a request in this client's session.
    async fn execute_in_session(
        &self,
        session: &Session,
        request: Request,
        timeout: Duration,
        trace: Option<Trace>,
    ) -> ExplainOutput<Response> {
        let Some((bucket, key)) = request.target() else {
            return self.execute(request, timeout, self.header(trace)).await;
        };
        let (bucket, key) = (bucket.to_owned(), key.to_owned());
        let deadline = deadline(timeout);
        let mut pause = SESSION_PAUSE;
        loop {
            let sent = session.of(&bucket, &key);
            let left = deadline.saturating_duration_since(Instant::now());
            let header = Header {
                session: Some(sent.clone()),
                ..self.header(trace)
            };
            let mut explained = self.execute(request.clone(), left, header).await;
            explained.result = match explained.result {
                Ok(Response::InSession(response)) => match response.open() {
                    Ok((response, seen)) => {
                        session.store(&bucket, &key, &sent, seen);
                        Ok(response)
                    }
                    Err(what) => Err(Error::UnexpectedResponse {
                        node: "the node".into(),
                        what,
                        write: request.is_write(),
                    }),
                },
                // Nothing was done. Other nodes will soon have the missing writes.
                Err(Error::Rejected {
                    rejection: Rejection::SessionNotSatisfied,
                    ..
                }) if Instant::now() + 2 * pause < deadline => {
                    tokio::time::sleep(pause.mul_f64(1.0 + rand::random::<f64>())).await;
                    pause = (2 * pause).min(8 * SESSION_PAUSE);
                    continue;
                }
                result => result,
            };
            return explained;
        }
    }

    /// Counts a request for the metrics and for the limits on hedges and retries.
    pub(crate) fn begin(&self, request: &Request) -> RequestTimer<'_> {
        if RpcKind::of(request) == Some(RpcKind::Read) {
            self.shared.hedges.deposit();
        }
        self.shared.retries.deposit();
        self.shared.metrics.begin(request.name())
    }

    /// The header for a request of this client itself.
    fn header(&self, trace: Option<Trace>) -> Header {
        Header {
            trace,
            is_admin: self.is_admin,
            ..Header::default()
        }
    }

    /// Sends a request. Each attempt sets the layout version and the timeout of the header.
    pub(crate) async fn execute(
        &self,
        request: Request,
        timeout: Duration,
        header: Header,
    ) -> ExplainOutput<Response> {
        let deadline = deadline(timeout);
        let mut refreshed = 0;
        let mut failover = Failover::default();
        loop {
            let view = self.view();
            self.probe_rtts(&view);
            let region = self.region_for(&request, &failover);
            let contact = self.shared.regions().contact(&region);
            let grouping = self.shared.grouping(&request);
            let status = |node: NodeId| view.links[&node].status();
            let routes = &view.routes;
            let candidates = routes.candidates(&request, &grouping, &region, contact, status);
            if request.target().is_some()
                && let Some(preferred) = routes.preferred(&request, &grouping, &region)
                && candidates.front() != Some(&preferred)
            {
                self.preconnect(&view.links[&preferred]);
            }
            let mut progress = RequestProgress::new(&request, region, candidates);
            let sending = self.send_with_retries(
                &view,
                request.clone(),
                &header,
                timeout,
                deadline,
                &mut progress,
            );
            let result = sending.await;
            let settling = self.settle(&request, result, &progress, &mut failover, deadline);
            let Some(result) = settling.await else {
                continue;
            };
            let is_outdated = match &result {
                Err(Error::Rejected {
                    rejection: Rejection::LayoutMismatch { .. },
                    ..
                }) => true,
                // All the nodes of this layout may have left the cluster.
                Err(Error::Unreachable { .. }) => true,
                Err(Error::TimedOut { .. }) if !progress.was_sent() => true,
                _ => false,
            };
            refreshed += 1;
            if is_outdated && refreshed <= REFRESHES_MAX {
                // The search continues after this request times out, so that the next request can
                // use its result.
                let client = self.clone();
                let known = view.layout.version();
                let has_other_contact = || {
                    let regions = self.shared.regions();
                    regions.contact(&progress.region) != contact
                        || regions.has_left(&progress.region)
                };
                let looking = tokio::spawn(async move { client.refresh(known).await });
                // The search may also find a node that was no candidate, and can forward.
                if let Ok(Ok(is_newer)) = timeout_at(deadline, looking).await
                    && (is_newer || has_other_contact())
                {
                    continue;
                }
            }
            return ExplainOutput {
                result,
                explanation: progress.explanation.map(Explanation),
                token: None,
            };
        }
    }

    /// Looks for a layout newer than `version`. Asks the connected nodes first, then every known
    /// address. Returns whether the client knows a newer one now.
    pub(crate) async fn refresh(&self, version: u64) -> bool {
        let is_known = || self.view().layout.version() > version;
        let mut last = self.shared.refreshing.lock().await;
        if is_known() {
            return true;
        }
        if last.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL) {
            return false;
        }
        let deadline = Instant::now() + REFRESH_TIMEOUT;
        let view = self.view();
        let open = view.links.values().filter_map(|link| link.current());
        for open in open.collect::<Vec<_>>() {
            let send_result = open.send(Header::default(), Request::Describe);
            if let Ok(mut sent) = send_result
                && let Ok(Ok(Response::Described(described))) =
                    tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, sent.response()).await
                && let Ok(described) = NodeDescription::parse(described)
            {
                self.use_layout(described.layout);
                if is_known() {
                    return true;
                }
            }
        }
        let links = view.links.values().map(|link| link.address().to_owned());
        let all = self.shared.endpoints.iter().cloned().chain(links);
        let addresses: Vec<String> = all.collect::<BTreeSet<_>>().into_iter().collect();
        if let Ok((node, open, described)) =
            find_node(&self.shared.transport, &addresses, deadline).await
        {
            self.use_layout(described.layout);
            if let Some(link) = self.view().links.get(&node) {
                link.opened(open);
                self.update_regions(|regions| regions.responded(node));
            }
        }
        *last = (!is_known()).then(Instant::now);
        is_known()
    }

    /// Uses this layout from now on, unless the client already knows a newer one.
    fn use_layout(&self, layout: Arc<Layout>) {
        let view = self.shared.view.lock();
        let mut view = view.unwrap_or_else(PoisonError::into_inner);
        if layout.version() > view.layout.version() {
            self.update_regions(|regions| regions.use_layout(&layout));
            *view = Arc::new(ClusterView::new(layout, Some(&view)));
        }
    }

    /// Connects to the preferred node of a request in the background, if there is no connection
    /// yet. This request may use another node, because that one is connected already. The next
    /// request can then use the preferred node.
    fn preconnect(&self, link: &Arc<Link>) {
        if link.status() == LinkStatus::Untried && !link.is_being_dialled() {
            let (link, transport) = (link.clone(), self.shared.transport.clone());
            tokio::spawn(async move {
                // The link records a failure.
                let _ = link.connect(&transport).await;
            });
        }
    }
}

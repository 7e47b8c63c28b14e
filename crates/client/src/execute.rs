//! The request driver: sends requests to the nodes that `routing` selects, and refreshes the layout
//! when it is stale.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use quorate_protocol::{Header, Rejection, Request, Response, Trace};
use quorate_ring::Layout;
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

/// The timeout for a layout refresh, independent of the request that triggered it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum interval after a refresh that found no newer layout.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of times that a request is restarted after a layout refresh.
const REFRESHES_MAX: u32 = 3;

/// The initial backoff before retrying when the nodes lack writes that the session has seen. The
/// backoff doubles with each retry, up to eight times this value, and jitter adds up to 100%.
const SESSION_PAUSE: Duration = Duration::from_millis(10);

impl Client {
    /// Sends a raw protocol request, and discards its explanation and fencing token. A `timeout` of
    /// `None` selects the client's default. Returns at most half a second after the timeout.
    ///
    /// # Errors
    ///
    /// Rejections and quorum failures are returned as errors; see [`Error`].
    #[doc(hidden)]
    pub async fn call(
        &self,
        request: Request,
        timeout: Option<Duration>,
    ) -> Result<Response, Error> {
        let timeout = timeout.unwrap_or(self.timeout);
        self.call_explained(request, timeout).await.result
    }

    /// Sends a request. Returns the response, its fencing token and, if requested, the execution
    /// trace. The trace is returned even if the request fails.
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
        let timer = self.record_request_start(&request);
        let execution = async {
            match &self.session {
                Some(session) => {
                    self.execute_in_session(session, request, timeout, trace)
                        .await
                }
                None => {
                    self.execute(request, timeout, self.request_header(trace))
                        .await
                }
            }
        };
        let mut explained = execution.instrument(span).await;
        timer.finish(&explained.result);
        explained.token = None;
        explained.result = match explained.result.map(Response::split_token) {
            Ok((response, token)) => {
                explained.token = token;
                Ok(response)
            }
            Err(error) => Err(error),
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
            return self
                .execute(request, timeout, self.request_header(trace))
                .await;
        };
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let deadline = deadline(timeout);
        let mut pause = SESSION_PAUSE;
        loop {
            let sent = session.tokens(&bucket, &key);
            let time_left = deadline.saturating_duration_since(Instant::now());
            let header = Header {
                session: Some(sent.clone()),
                ..self.request_header(trace)
            };
            let mut explained = self.execute(request.clone(), time_left, header).await;
            explained.result = match explained.result {
                Ok(Response::InSession(response)) => match response.open() {
                    Ok((response, token)) => {
                        session.store(&bucket, &key, &sent, token);
                        Ok(response)
                    }
                    Err(what) => Err(Error::UnexpectedResponse {
                        node: "the node".into(),
                        what,
                        write: request.is_write(),
                    }),
                },
                // Retry after a pause. The request had no effect, and the nodes will soon catch up
                // with the session's writes.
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

    /// Credits the hedge and retry budgets for a new request, and starts its latency timer.
    pub(crate) fn record_request_start(&self, request: &Request) -> RequestTimer<'_> {
        if RpcKind::for_request(request) == Some(RpcKind::Read) {
            self.shared.hedges.deposit();
        }
        self.shared.retries.deposit();
        self.shared.metrics.start_timer(request.name())
    }

    /// Builds the header for a request that originates from this client, as opposed to a forwarded
    /// one.
    pub(crate) fn request_header(&self, trace: Option<Trace>) -> Header {
        Header {
            trace,
            is_admin: self.is_admin,
            ..Header::default()
        }
    }

    /// Routes and sends a request, and restarts it after a region failover or layout refresh. Each
    /// attempt overwrites the layout version and timeout in `header`.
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
            let region = self.next_attempt_region(&request, &failover);
            let contact = self.shared.regions().contact_node(&region);
            let grouping = self.shared.cached_key_grouping(&request);
            let routes = &view.routes;
            let candidates = routes.candidates(&request, &grouping, &region, contact, |node| {
                view.links[&node].status()
            });
            if (request.target().is_some() || matches!(request, Request::List(_)))
                && let Some(preferred) = routes.preferred_node(&request, &grouping, &region)
                && candidates.front() != Some(&preferred)
            {
                self.preconnect(&view.links[&preferred]);
            }
            let mut progress = RequestProgress::new(&request, region, candidates);
            let result = self
                .send_with_retries(
                    &view,
                    request.clone(),
                    &header,
                    timeout,
                    deadline,
                    &mut progress,
                )
                .await;
            let Some(result) = self
                .finish_or_fail_over(&request, result, &progress, &mut failover, deadline)
                .await
            else {
                continue;
            };
            let is_outdated = match &result {
                Err(Error::Rejected {
                    rejection: Rejection::LayoutMismatch { .. },
                    ..
                }) => true,
                // Refresh the layout, because all of its nodes may have left the cluster.
                Err(Error::Unreachable { .. }) => true,
                Err(Error::TimedOut { .. }) if !progress.was_sent() => true,
                _ => false,
            };
            refreshed += 1;
            if is_outdated && refreshed <= REFRESHES_MAX {
                // The refresh is spawned so that it outlives this request's timeout, and the next
                // request benefits from it.
                let client = self.clone();
                let version = view.layout.version();
                let has_other_contact = || {
                    let regions = self.shared.regions();
                    regions.contact_node(&progress.region) != contact
                        || regions.has_failed_over_from(&progress.region)
                };
                let refresh = tokio::spawn(async move { client.refresh_layout(version).await });
                // Retry if the refresh found a newer layout or another reachable node, since any
                // node can forward the request.
                if let Ok(Ok(is_newer)) = timeout_at(deadline, refresh).await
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

    /// Fetches a layout newer than `version`, first from the connected nodes and then from every
    /// known address. Returns whether the client now has a newer layout.
    pub(crate) async fn refresh_layout(&self, version: u64) -> bool {
        let has_newer_layout = || self.view().layout.version() > version;
        let mut last_failure = self.shared.refreshing.lock().await;
        if has_newer_layout() {
            return true;
        }
        if last_failure.is_some_and(|failed_at| failed_at.elapsed() < REFRESH_INTERVAL) {
            return false;
        }
        let deadline = Instant::now() + REFRESH_TIMEOUT;
        let view = self.view();
        let connections: Vec<_> = view
            .links
            .values()
            .filter_map(|link| link.current_connection())
            .collect();
        for connection in connections {
            let send_result = connection.send(Header::default(), Request::Describe);
            if let Ok(mut pending) = send_result
                && let Ok(Ok(Response::Described(response))) =
                    tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, pending.response()).await
                && let Ok(description) = NodeDescription::parse(response)
            {
                self.use_layout(description.layout);
                if has_newer_layout() {
                    return true;
                }
            }
        }
        let mut addresses: BTreeSet<String> = self.shared.endpoints.iter().cloned().collect();
        addresses.extend(view.links.values().map(|link| link.address().to_owned()));
        let addresses: Vec<String> = addresses.into_iter().collect();
        if let Ok((node, connection, description)) =
            find_node(&self.shared.transport, &addresses, deadline).await
        {
            self.use_layout(description.layout);
            if let Some(link) = self.view().links.get(&node) {
                link.store_connection(connection);
                self.update_regions(|regions| regions.record_response(node));
            }
        }
        *last_failure = (!has_newer_layout()).then(Instant::now);
        has_newer_layout()
    }

    /// Switches to `layout` if it is newer than the current one.
    fn use_layout(&self, layout: Arc<Layout>) {
        let mut view = self
            .shared
            .view
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if layout.version() > view.layout.version() {
            self.update_regions(|regions| regions.use_layout(&layout));
            *view = Arc::new(ClusterView::new(layout, Some(&view)));
        }
    }

    /// Dials a request's preferred node in the background, unless it is connected. The current
    /// request does not wait for the dial and may use another node, but later requests can use the
    /// preferred one.
    fn preconnect(&self, link: &Arc<Link>) {
        if link.status() == LinkStatus::Untried && !link.is_being_dialled() {
            let link = link.clone();
            let transport = self.shared.transport.clone();
            tokio::spawn(async move {
                // Ignore a dial error here, because the link records it.
                let _ = link.connect(&transport).await;
            });
        }
    }
}

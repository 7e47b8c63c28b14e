//! Failover, retries and hedged reads (speculative retries).
//!
//! The client hedges reads. If a node does not respond to a read in the expected time, the client
//! also sends the read to a second node of the same region, and takes the first response. `latency`
//! estimates the expected time, and `budget` limits the number of hedges.
//!
//! All attempts in this module go to one region. If the client fails over meanwhile, a request that
//! cannot have had an effect is abandoned, and `failover` restarts it in the new region.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quorate_protocol::{Header, Rejection, Request, Response};
use quorate_ring::NodeId;
use quorate_transport::INLINE_MAX;
use tokio::time::{Instant, timeout_at};

use crate::client::{Client, ClusterView};
use crate::dial::CONNECTION_ATTEMPT_DELAY;
use crate::dispatch_error::DispatchError;
use crate::error::Error;
use crate::latency::RpcKind;
use crate::link::{Link, NodeConnection, PendingRequest};
use crate::routing::{LinkStatus, Outcome, RequestProgress};

/// The grace period after the request timeout. The coordinator responds when that timeout expires,
/// and its response is more informative than a client-side timeout.
const SLACK: Duration = Duration::from_millis(500);

/// How often an overdue read checks whether another node is connected by now.
const CONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The time after which a request without a key, such as a scan, counts as overdue. Such a request
/// has unbounded latency, so the client merely probes whether the region still responds.
const KEYLESS_OVERDUE_AFTER: Duration = Duration::from_millis(500);

/// An in-flight request to one node.
struct Attempt<'a> {
    node: NodeId,
    link: &'a Link,
    sent: PendingRequest,
    /// When the response becomes overdue. The region then becomes suspect, and a read is hedged.
    /// `None` if that time has passed and no further check is scheduled.
    overdue_at: Option<Instant>,
    is_hedge: bool,
}

/// The action to take when a read is overdue.
enum HedgeDecision {
    /// Send the read to this node too.
    Send(NodeId, Arc<NodeConnection>),
    /// No other node is connected yet. Check again soon.
    CheckLater,
    /// Keep waiting for the attempts that are in flight.
    KeepWaiting,
}

impl Client {
    /// Sends the request to the candidates in `progress`, one after the other.
    pub(crate) async fn send_with_retries(
        &self,
        view: &Arc<ClusterView>,
        request: Request,
        header: &Header,
        timeout: Duration,
        deadline: Instant,
        progress: &mut RequestProgress,
    ) -> Result<Response, Error> {
        let shared = &self.shared;
        let send = |node: NodeId, connection: &NodeConnection, is_hedge: bool| {
            let now = Instant::now();
            let header = Header {
                layout_version: view.layout.version(),
                timeout_ms: timeout_millis(deadline.saturating_duration_since(now)),
                ..header.clone()
            };
            let link = &*view.links[&node];
            let sent = connection.send(header, request.clone());
            tracing::debug!(node = link.name, sent = sent.is_ok(), "asked");
            sent.map(|sent| Attempt {
                node,
                link,
                overdue_at: Some(now + sent.expected_latency().unwrap_or(KEYLESS_OVERDUE_AFTER)),
                sent,
                is_hedge,
            })
        };
        let is_read = RpcKind::for_request(&request) == Some(RpcKind::Read);
        let region = progress.region.clone();
        let bytes = request.bytes();
        while let Some(node) = progress.next() {
            let link = &view.links[&node];
            let Some(connect_result) = self
                .connect_to_candidate(view, node, progress, deadline)
                .await
            else {
                return Err(progress.timeout_error(timeout, false));
            };
            let _permit = match &connect_result {
                // Reserve capacity for a large request. Compare with half of `INLINE_MAX`, because
                // the encoded frame is larger than the request's payload.
                Ok(connection) if bytes > INLINE_MAX / 2 => {
                    let permit =
                        Box::pin(timeout_at(deadline, connection.reserve_bytes(bytes))).await;
                    let Ok(permit) = permit else {
                        return Err(progress.timeout_error(timeout, false));
                    };
                    Some(permit)
                }
                _ => None,
            };
            if shared.regions().has_failed_over_from(&region) {
                let reason = DispatchError::retryable("region is down");
                progress.on_outcome(&link.name, Outcome::NotSent(reason));
                break;
            }
            if connect_result.is_ok() && progress.counts_as_retry && !self.try_spend_retry() {
                break;
            }
            let mut pending =
                match connect_result.and_then(|connection| send(node, &connection, false)) {
                    Ok(attempt) => vec![attempt],
                    Err(reason) => {
                        progress.on_outcome(&link.name, Outcome::NotSent(reason));
                        continue;
                    }
                };
            while !pending.is_empty() {
                let overdue_at = pending
                    .iter()
                    .filter_map(|attempt| attempt.overdue_at)
                    .min()
                    .filter(|time| *time < deadline);
                let until = overdue_at.unwrap_or(deadline + SLACK);
                let may_give_up = !request.is_write() && overdue_at.is_none();
                let wait_result = tokio::select! {
                    biased;
                    result = timeout_at(until, first_outcome(&mut pending)) => result,
                    () = self.wait_for_failover(&region), if may_give_up => {
                        let lost = Outcome::Lost("region is down".to_owned());
                        progress.on_outcome(&pending[0].link.name, lost);
                        return Err(progress.finish_with_error());
                    }
                };
                let Ok((index, outcome)) = wait_result else {
                    if overdue_at.is_none() {
                        self.update_regions(|regions| regions.record_no_response(pending[0].node));
                        return Err(progress.timeout_error(timeout, true));
                    }
                    let index = pending
                        .iter()
                        .position(|attempt| attempt.overdue_at == overdue_at)
                        .expect("at least one attempt is pending");
                    pending[index].overdue_at = None;
                    let late = pending[index].node;
                    self.update_regions(|regions| regions.record_no_response(late));
                    if !is_read {
                        continue;
                    }
                    match self.decide_hedge(view, progress, late, pending.len()) {
                        HedgeDecision::Send(node, connection) => {
                            match send(node, &connection, true) {
                                Ok(hedge) => pending.push(hedge),
                                Err(reason) => {
                                    let name = &view.links[&node].name;
                                    progress.on_outcome(name, Outcome::NotSent(reason));
                                }
                            }
                        }
                        HedgeDecision::CheckLater => {
                            let next_check = Instant::now() + CONNECT_CHECK_INTERVAL;
                            pending[index].overdue_at = Some(next_check);
                        }
                        HedgeDecision::KeepWaiting => {}
                    }
                    continue;
                };
                let attempt = pending.swap_remove(index);
                self.update_regions(|regions| match &outcome {
                    Outcome::Responded(_) => regions.record_response(attempt.node),
                    _ => regions.record_no_response(attempt.node),
                });
                let name = &attempt.link.name;
                let final_result = match outcome {
                    // Stop if the node has a newer layout, because the other candidates will soon
                    // have it too. The caller refreshes the layout and restarts the request.
                    Outcome::Responded(Response::Rejected(rejection))
                        if knows_newer_layout(view, &rejection) =>
                    {
                        let node = name.clone();
                        return Err(Error::Rejected { node, rejection });
                    }
                    outcome => progress.on_outcome(name, outcome),
                };
                match final_result {
                    None => {}
                    Some(Err(error)) if !pending.is_empty() && is_replica_unavailable(&error) => {
                        progress.record_rejection(error);
                    }
                    Some(result) => {
                        if attempt.is_hedge && result.is_ok() {
                            shared.metrics.hedges_won.increment(1);
                        }
                        return result;
                    }
                }
                // This attempt failed without a final result. Recheck the overdue attempts now, so
                // that a new hedge replaces the failed one.
                let now = Instant::now();
                for other in &mut pending {
                    other.overdue_at.get_or_insert(now);
                }
            }
        }
        Err(progress.finish_with_error())
    }

    /// Returns the connection to a node, and opens it if necessary. Returns `None` if the request
    /// has timed out.
    ///
    /// If the dial is slow and another candidate is connected, returns an error so that the client
    /// tries that node, while the dial continues in the background. The wait is also cut short
    /// after a region failover, or if a node has already rejected the request. That rejection is
    /// returned if no other node is reachable.
    async fn connect_to_candidate(
        &self,
        view: &Arc<ClusterView>,
        node: NodeId,
        progress: &RequestProgress,
        deadline: Instant,
    ) -> Option<Result<Arc<NodeConnection>, DispatchError>> {
        let link = &view.links[&node];
        if let Some(connection) = link.current_connection() {
            return Some(Ok(connection));
        }
        let is_rejected = progress.is_rejected();
        if is_rejected && link.status() == LinkStatus::Failing {
            return Some(Err(DispatchError::retryable("recently unreachable")));
        }
        let mut connecting = pin!(link.connect(&self.shared.transport));
        loop {
            let until = deadline.min(Instant::now() + CONNECTION_ATTEMPT_DELAY);
            match timeout_at(until, &mut connecting).await {
                Ok(Ok(connection)) => return Some(Ok(connection)),
                Ok(Err(error)) => {
                    self.update_regions(|regions| {
                        regions.record_no_response(node);
                        regions.record_dial_failure(node);
                    });
                    return Some(Err(error));
                }
                Err(_) => self.update_regions(|regions| regions.record_no_response(node)),
            }
            if until == deadline {
                return None;
            }
            if is_rejected
                || progress
                    .candidates()
                    .any(|other| view.links[&other].healthy_connection().is_some())
                || self.shared.regions().has_failed_over_from(&progress.region)
            {
                return Some(Err(DispatchError::retryable("connection timed out")));
            }
        }
    }

    /// Decides whether to hedge an overdue read. `late` is the node whose response is overdue, and
    /// `attempt_count` is the number of attempts in flight.
    fn decide_hedge(
        &self,
        view: &Arc<ClusterView>,
        progress: &mut RequestProgress,
        late: NodeId,
        attempt_count: usize,
    ) -> HedgeDecision {
        if attempt_count > 1 || self.shared.regions().has_failed_over_from(&progress.region) {
            return HedgeDecision::KeepWaiting;
        }
        let candidates: Vec<NodeId> = progress.candidates().collect();
        let link = |node: &NodeId| &view.links[node];
        let target = candidates
            .iter()
            .find_map(|node| Some((*node, link(node).healthy_connection()?)))
            // Otherwise use a node that was recently slow. It may still respond sooner than the
            // overdue node.
            .or_else(|| {
                candidates
                    .iter()
                    .find_map(|node| Some((*node, link(node).current_connection()?)))
            });
        if let Some((node, connection)) = target {
            // If the overdue node is unresponsive, also allow the hedge to use the retry budget.
            // That budget is large enough for all requests in flight when a node stops.
            let is_silent = link(&late).status() == LinkStatus::Unresponsive;
            let may_hedge = self.shared.hedges.try_spend() || (is_silent && self.try_spend_retry());
            if !may_hedge {
                return HedgeDecision::KeepWaiting;
            }
            progress.remove_candidate(node);
            self.shared.metrics.hedged.increment(1);
            return HedgeDecision::Send(node, connection);
        }
        let untried = candidates.iter().find(|node| {
            link(node).status() == LinkStatus::Untried && !link(node).is_being_dialled()
        });
        if let Some(node) = untried {
            self.probe_node(view, *node);
        }
        if candidates.is_empty() {
            return HedgeDecision::KeepWaiting;
        }
        HedgeDecision::CheckLater
    }

    /// Spends one retry from the budget, and updates the retry metrics. Returns `false` if the
    /// budget is exhausted.
    pub(crate) fn try_spend_retry(&self) -> bool {
        let is_allowed = self.shared.retries.try_spend();
        let metrics = &self.shared.metrics;
        if is_allowed {
            metrics.retried.increment(1);
        } else {
            metrics.suppressed.increment(1);
        }
        is_allowed
    }
}

async fn await_outcome(attempt: &mut Attempt<'_>) -> Outcome {
    match attempt.sent.response().await {
        Ok(response) => Outcome::Responded(response),
        Err(reason) => Outcome::Lost(reason),
    }
}

/// Waits for the first attempt to finish. Returns its index and outcome.
async fn first_outcome(pending: &mut [Attempt<'_>]) -> (usize, Outcome) {
    if let [only] = pending {
        return (0, await_outcome(only).await);
    }
    let mut futures: Vec<_> = pending
        .iter_mut()
        .map(|attempt| Box::pin(await_outcome(attempt)))
        .collect();
    poll_fn(|context| {
        for (index, future) in futures.iter_mut().enumerate() {
            if let Poll::Ready(outcome) = future.as_mut().poll(context) {
                return Poll::Ready((index, outcome));
            }
        }
        Poll::Pending
    })
    .await
}

fn knows_newer_layout(view: &ClusterView, rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::LayoutMismatch { version } if *version > view.layout.version())
}

/// Returns whether the coordinator reached too few replicas, or none that has caught up with the
/// session. Another coordinator may be able to reach them.
fn is_replica_unavailable(error: &Error) -> bool {
    match error {
        Error::QuorumTimeout { timeout, .. } => !timeout.timed_out,
        Error::Rejected { rejection, .. } => *rejection == Rejection::SessionNotSatisfied,
        _ => false,
    }
}

/// Converts a timeout to whole milliseconds. The minimum is 1, because 0 selects the default.
fn timeout_millis(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis())
        .unwrap_or(u32::MAX)
        .max(1)
}

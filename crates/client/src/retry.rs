//! Failover, retries and hedged reads (speculative retries).
//!
//! The client hedges reads. If a node does not respond to a read in the expected time, the client
//! also sends the read to a second node of the same region, and takes the first response. `latency`
//! estimates the expected time, and `budget` limits the number of hedges.
//!
//! All attempts here go to one region. If the client leaves that region meanwhile, a request ends
//! unless it may have an effect, and `failover` starts it again.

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

/// How long the client waits after the request's own timeout. The coordinator responds when that
/// timeout ends, and its response says more than a timeout of the client.
const SLACK: Duration = Duration::from_millis(500);

/// How often an overdue read checks whether another node is connected by now.
const CONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A request without a key, such as a listing, may take any time. After this time, the client
/// probes whether the region still responds.
const KEYLESS_OVERDUE_AFTER: Duration = Duration::from_millis(500);

/// An in-flight request to one node.
struct Attempt<'a> {
    node: NodeId,
    link: &'a Link,
    sent: PendingRequest,
    /// When the response is overdue. The node then counts as silent, and a read is also sent to
    /// another node. `None` if this has happened and no further check is planned.
    overdue_at: Option<Instant>,
    is_hedge: bool,
}

/// The action to take when a read is overdue.
enum HedgeDecision {
    /// Send the read to this node too.
    Send(NodeId, Arc<NodeConnection>),
    /// No other node is connected yet. Check again soon.
    CheckLater,
    /// Continue to wait for the nodes that were asked.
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
        let send = |node: NodeId, open: &NodeConnection, is_hedge: bool| {
            let now = Instant::now();
            let header = Header {
                layout_version: view.layout.version(),
                timeout_ms: millis(deadline.saturating_duration_since(now)),
                ..header.clone()
            };
            let link = &*view.links[&node];
            let sent = open.send(header, request.clone());
            tracing::debug!(node = link.name, sent = sent.is_ok(), "asked");
            sent.map(|sent| Attempt {
                node,
                link,
                overdue_at: Some(now + sent.expected().unwrap_or(KEYLESS_OVERDUE_AFTER)),
                sent,
                is_hedge,
            })
        };
        let is_read = RpcKind::of(&request) == Some(RpcKind::Read);
        let region = progress.region.clone();
        let bytes = request.bytes();
        while let Some(node) = progress.next() {
            let link = &view.links[&node];
            let Some(connected) = self.connected(view, node, progress, deadline).await else {
                return Err(progress.timeout_error(timeout, false));
            };
            let _permit = match &connected {
                // The frame is larger than the request's data.
                Ok(open) if bytes > INLINE_MAX / 2 => {
                    let permit = Box::pin(timeout_at(deadline, open.reserve(bytes))).await;
                    let Ok(permit) = permit else {
                        return Err(progress.timeout_error(timeout, false));
                    };
                    Some(permit)
                }
                _ => None,
            };
            if shared.regions().has_left(&region) {
                let reason = DispatchError::retryable("region is down");
                progress.on_outcome(&link.name, Outcome::NotSent(reason));
                break;
            }
            if connected.is_ok() && progress.counts_as_retry && !self.try_spend_retry() {
                break;
            }
            let mut pending = match connected.and_then(|open| send(node, &open, false)) {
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
                    .min();
                let overdue_at = overdue_at.filter(|time| *time < deadline);
                let until = overdue_at.unwrap_or(deadline + SLACK);
                let may_give_up = !request.is_write() && overdue_at.is_none();
                let waited = tokio::select! {
                    biased;
                    waited = timeout_at(until, first(&mut pending)) => waited,
                    () = self.left(&region), if may_give_up => {
                        let lost = Outcome::Lost("region is down".to_owned());
                        progress.on_outcome(&pending[0].link.name, lost);
                        return Err(progress.exhausted());
                    }
                };
                let Ok((index, outcome)) = waited else {
                    if overdue_at.is_none() {
                        self.update_regions(|regions| regions.silent(pending[0].node));
                        return Err(progress.timeout_error(timeout, true));
                    }
                    let is_late = |attempt: &Attempt<'_>| attempt.overdue_at == overdue_at;
                    let index = pending
                        .iter()
                        .position(is_late)
                        .expect("at least one attempt is pending");
                    pending[index].overdue_at = None;
                    let late = pending[index].node;
                    self.update_regions(|regions| regions.silent(late));
                    if !is_read {
                        continue;
                    }
                    match self.hedge(view, progress, late, pending.len()) {
                        HedgeDecision::Send(node, open) => match send(node, &open, true) {
                            Ok(hedge) => pending.push(hedge),
                            Err(reason) => {
                                let name = &view.links[&node].name;
                                progress.on_outcome(name, Outcome::NotSent(reason));
                            }
                        },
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
                    Outcome::Responded(_) => regions.responded(attempt.node),
                    _ => regions.silent(attempt.node),
                });
                let name = &attempt.link.name;
                let ended = match outcome {
                    // The node knows a newer layout, and the other nodes will soon know it too. So
                    // do not try them. The caller asks for the newer layout and restarts the
                    // request.
                    Outcome::Responded(Response::Rejected(rejection))
                        if knows_newer_layout(view, &rejection) =>
                    {
                        let node = name.clone();
                        return Err(Error::Rejected { node, rejection });
                    }
                    outcome => progress.on_outcome(name, outcome),
                };
                match ended {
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
                // This node gave no final response. If other attempts are overdue, check them again
                // now, so that the read is sent to another node in place of this one.
                let now = Instant::now();
                for left in &mut pending {
                    left.overdue_at.get_or_insert(now);
                }
            }
        }
        Err(progress.exhausted())
    }

    /// Returns the connection to a node, and opens it if necessary. Returns `None` if the request
    /// has timed out.
    ///
    /// If connecting is slow and another candidate is connected, returns an error so that the
    /// client tries that node, and keeps connecting in the background. The wait is also short if
    /// the client has left the region, or if a node has rejected the request: that rejection is
    /// returned if no other node is reachable.
    async fn connected(
        &self,
        view: &Arc<ClusterView>,
        node: NodeId,
        progress: &RequestProgress,
        deadline: Instant,
    ) -> Option<Result<Arc<NodeConnection>, DispatchError>> {
        let link = &view.links[&node];
        if let Some(open) = link.current() {
            return Some(Ok(open));
        }
        let is_rejected = progress.is_rejected();
        if is_rejected && link.status() == LinkStatus::Failing {
            return Some(Err(DispatchError::retryable("recently unreachable")));
        }
        let mut connecting = pin!(link.connect(&self.shared.transport));
        loop {
            let until = deadline.min(Instant::now() + CONNECTION_ATTEMPT_DELAY);
            match timeout_at(until, &mut connecting).await {
                Ok(Ok(open)) => return Some(Ok(open)),
                Ok(Err(why)) => {
                    self.update_regions(|regions| {
                        regions.silent(node);
                        regions.dial_failed(node);
                    });
                    return Some(Err(why));
                }
                Err(_) => self.update_regions(|regions| regions.silent(node)),
            }
            if until == deadline {
                return None;
            }
            let is_connected = |other| view.links[&other].healthy().is_some();
            if is_rejected
                || progress.candidates().any(is_connected)
                || self.shared.regions().has_left(&progress.region)
            {
                return Some(Err(DispatchError::retryable("connection timed out")));
            }
        }
    }

    /// Decides whether to send an overdue read to another node. `late` is the node whose response
    /// is overdue, and `attempt_count` is the number of nodes that have the read now.
    fn hedge(
        &self,
        view: &Arc<ClusterView>,
        progress: &mut RequestProgress,
        late: NodeId,
        attempt_count: usize,
    ) -> HedgeDecision {
        if attempt_count > 1 || self.shared.regions().has_left(&progress.region) {
            return HedgeDecision::KeepWaiting;
        }
        let candidates: Vec<NodeId> = progress.candidates().collect();
        let link = |node: &NodeId| &view.links[node];
        let healthy = |node: &NodeId| Some((*node, link(node).healthy()?));
        // A node that was slow a moment ago may respond before one that sends nothing.
        let open = |node: &NodeId| Some((*node, link(node).current()?));
        let other = candidates.iter().find_map(healthy);
        if let Some((node, open)) = other.or_else(|| candidates.iter().find_map(open)) {
            // If the late node sends nothing at all, this is a retry. So there are enough of them
            // for all requests that a node had when it stopped.
            let is_silent = link(&late).status() == LinkStatus::Unresponsive;
            let may_hedge = self.shared.hedges.try_spend() || (is_silent && self.try_spend_retry());
            if !may_hedge {
                return HedgeDecision::KeepWaiting;
            }
            progress.take(node);
            self.shared.metrics.hedged.increment(1);
            return HedgeDecision::Send(node, open);
        }
        let is_untried = |node: &&NodeId| {
            link(node).status() == LinkStatus::Untried && !link(node).is_being_dialled()
        };
        if let Some(node) = candidates.iter().find(is_untried) {
            self.probe_node(view, *node);
        }
        if candidates.is_empty() {
            return HedgeDecision::KeepWaiting;
        }
        HedgeDecision::CheckLater
    }

    /// Takes one retry out of the budget. Returns false if the budget is used up. Counts the result
    /// in the metrics.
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

async fn outcome(attempt: &mut Attempt<'_>) -> Outcome {
    match attempt.sent.response().await {
        Ok(response) => Outcome::Responded(response),
        Err(reason) => Outcome::Lost(reason),
    }
}

/// Waits for the first outcome. Also returns the index of its attempt.
async fn first(pending: &mut [Attempt<'_>]) -> (usize, Outcome) {
    if let [only] = pending {
        return (0, outcome(only).await);
    }
    let mut outcomes: Vec<_> = pending.iter_mut().map(|a| Box::pin(outcome(a))).collect();
    poll_fn(|context| {
        let polled = outcomes.iter_mut().map(|o| o.as_mut().poll(context));
        let ready = polled.enumerate().find_map(|(at, poll)| match poll {
            Poll::Ready(outcome) => Some((at, outcome)),
            Poll::Pending => None,
        });
        ready.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

fn knows_newer_layout(view: &ClusterView, rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::LayoutMismatch { version } if *version > view.layout.version())
}

/// Whether the error says that a node could not reach the replicas that the request needs: either
/// too few replicas, or none that has everything the session has seen. Another node may reach them.
fn is_replica_unavailable(error: &Error) -> bool {
    match error {
        Error::QuorumTimeout { timeout, .. } => !timeout.timed_out,
        Error::Rejected { rejection, .. } => *rejection == Rejection::SessionNotSatisfied,
        _ => false,
    }
}

/// Whole milliseconds, at least 1, because 0 would mean the default.
fn millis(left: Duration) -> u32 {
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)
}

//! The I/O side of region failover: sends probes, reports failovers, and restarts requests in
//! another region. The `regions` module makes the decisions.
//!
//! A client keeps a connection to each region, which provides the round-trip time and is ready for
//! use right after a failover. An idle client in its local region sends only keep-alive pings.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_protocol::{Header, Rejection, Request, Response};
use quorate_ring::NodeId;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::{Client, ClusterView, Shared};
use crate::error::Error;
use crate::regions::{Event, EventKind, PROBE_INTERVAL, RegionName, Regions, RetryDecision};
use crate::routing::RequestProgress;

/// The timeout for a probe. It is long, because even a late response shows that the region is up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a request that is waiting on a suspect region checks for a failover.
const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The delay before resending a request to a region that rejected it and may be down.
const REJECTION_PAUSE: Duration = Duration::from_millis(250);

/// The allowance for handshakes, beyond their round trips, when probing for the nearest region.
const SEARCH_SLACK: Duration = Duration::from_millis(50);

/// The cross-region retry state of one request. The client-wide state is in `Regions`.
#[derive(Default)]
pub(crate) struct Failover {
    /// When a region first rejected the request.
    rejected_at: Option<Instant>,
    /// Set if the next attempt tests whether another region can serve the request.
    cross_region: Option<CrossRegionRetry>,
}

struct CrossRegionRetry {
    rejecter: RegionName,
    error: Error,
    to: RegionName,
}

impl Client {
    /// Applies `update` to the region state, then reports the resulting events and starts the probe
    /// loop if necessary.
    pub(crate) fn update_regions<T>(&self, update: impl FnOnce(&mut Regions) -> T) -> T {
        let mut regions = self.shared.regions();
        let result = update(&mut regions);
        let events = regions.take_events();
        let starts_ticking = regions.try_start_ticking();
        drop(regions);
        for event in &events {
            self.report_event(event);
        }
        if starts_ticking {
            tokio::spawn(run_probe_loop(Arc::downgrade(&self.shared)));
        }
        result
    }

    fn report_event(&self, event: &Event) {
        let from = &*event.from;
        let to = &*event.to;
        match event.kind {
            EventKind::Failover(reason) => {
                self.shared.metrics.failovers.increment();
                tracing::warn!(
                    from,
                    to,
                    reason,
                    "failing over to a remote region; reads may be stale"
                );
            }
            EventKind::Failback => {
                self.shared.metrics.failbacks.increment();
                tracing::info!(from, to, "failing back to the local region");
            }
            EventKind::NewLocalRegion => {
                tracing::warn!(from, to, "local region changed");
            }
            EventKind::CrossRegionRetry(reason) => tracing::warn!(
                from,
                to,
                reason,
                "region is rejecting requests; retrying in another region"
            ),
        }
    }

    /// Returns the region for a request's next attempt.
    pub(crate) fn next_attempt_region(&self, request: &Request, failover: &Failover) -> RegionName {
        match &failover.cross_region {
            Some(cross_region) => cross_region.to.clone(),
            None => self
                .shared
                .regions()
                .route(request, Instant::now().into_std()),
        }
    }

    /// Records a request's result in one region. Returns the final result, or `None` if the request
    /// had no effect and must be restarted. May wait until a suspect region is known to be up or
    /// down.
    pub(crate) async fn finish_or_fail_over(
        &self,
        request: &Request,
        result: Result<Response, Error>,
        progress: &RequestProgress,
        failover: &mut Failover,
        deadline: Instant,
    ) -> Option<Result<Response, Error>> {
        let region = &progress.region;
        let now = Instant::now();
        let cross_region = failover.cross_region.take();
        let error = match result {
            Ok(_)
            | Err(Error::Rejected {
                rejection: Rejection::ConditionFailed(_),
                ..
            }) => {
                self.update_regions(|regions| {
                    regions.record_success(region, request);
                    if let Some(cross_region) = cross_region {
                        regions.record_served_elsewhere(
                            &cross_region.rejecter,
                            request,
                            now.into_std(),
                        );
                    }
                });
                return Some(result);
            }
            Err(error) if progress.is_exhausted => error,
            Err(_) => return Some(result),
        };
        if let Some(cross_region) = cross_region {
            return Some(Err(cross_region.error));
        }
        if progress.rejections.is_empty() {
            while self.shared.regions().is_suspect(region) && Instant::now() < deadline {
                sleep(FAILOVER_CHECK_INTERVAL).await;
            }
        }
        if Instant::now() >= deadline {
            return Some(Err(error));
        }
        if self.shared.regions().has_failed_over_from(region) {
            return None;
        }
        let first_at = *failover.rejected_at.get_or_insert(now);
        let rejections = &progress.rejections;
        let decision = self.update_regions(|regions| {
            regions.record_rejection(
                region,
                request,
                rejections,
                first_at.into_std(),
                now.into_std(),
            )
        });
        match decision {
            RetryDecision::Retry if now + REJECTION_PAUSE < deadline && self.try_spend_retry() => {
                sleep(REJECTION_PAUSE).await;
            }
            RetryDecision::Retry | RetryDecision::Fail => return Some(Err(error)),
            RetryDecision::TryRegion(to) => {
                self.shared.metrics.cross_region_retries.increment();
                let rejecter = region.clone();
                failover.cross_region = Some(CrossRegionRetry {
                    rejecter,
                    error,
                    to,
                });
            }
        }
        None
    }

    /// Waits until the client has failed over from `region` because it is unreachable.
    pub(crate) async fn wait_for_failover(&self, region: &str) {
        if !self.shared.regions().may_fail_over() {
            return std::future::pending().await;
        }
        while !self.shared.regions().has_failed_over_from(region) {
            sleep(FAILOVER_CHECK_INTERVAL).await;
        }
    }

    /// Probes for a nearer region before the first request. A probe takes three round trips, so the
    /// wait is bounded by the local round-trip time rather than by distant regions.
    pub(crate) async fn find_nearest_region(&self, deadline: Instant) {
        let view = self.view();
        let nodes = self.shared.regions().nearest_region_probes();
        let probes = nodes.into_iter().map(|node| self.probe_node(&view, node));
        let round_trip = self.shared.regions().local_round_trip().unwrap_or_default();
        let deadline = deadline.min(Instant::now() + 4 * round_trip + SEARCH_SLACK);
        let _ = timeout_at(deadline, JoinSet::from_iter(probes).join_all()).await;
        let chosen = self.shared.regions().chosen_local_region();
        if let Some(region) = chosen.as_deref() {
            tracing::info!(region, "no region configured; using the nearest region");
        }
    }

    /// Sends the RTT probes that are due.
    pub(crate) fn probe_rtts(&self, view: &ClusterView) {
        let due = self
            .shared
            .regions()
            .take_due_rtt_probes(Instant::now().into_std());
        for region in due {
            let nearest = region
                .nodes
                .iter()
                .filter_map(|node| {
                    Some((
                        view.links.get(node)?.healthy_connection()?.round_trip(),
                        *node,
                    ))
                })
                .min();
            if region.is_down || nearest.is_none() {
                self.probe_node(view, region.probe);
            }
            if let Some((round_trip, node)) = nearest {
                self.update_regions(|regions| regions.record_round_trip(node, round_trip));
            }
        }
    }

    /// Probes a node in the background, and measures the round trip.
    pub(crate) fn probe_node(&self, view: &ClusterView, node: NodeId) -> JoinHandle<()> {
        let client = self.clone();
        let link = view.links.get(&node).cloned();
        let probe = async move {
            let Ok(connection) = link?.connect(&client.shared.transport).await else {
                client.update_regions(|regions| regions.record_dial_failure(node));
                return None;
            };
            let sent_at = Instant::now();
            let mut pending = connection.send(Header::default(), Request::Describe).ok()?;
            let response = pending.response().await.ok()?;
            // Use the lower of the two measurements, because a slow handshake may still inflate
            // QUIC's smoothed RTT estimate.
            let round_trip = connection.round_trip().min(sent_at.elapsed());
            client.update_regions(|regions| {
                match response {
                    Response::Described(described) if described.not_ready.is_none() => {
                        regions.record_ready(node, Instant::now().into_std());
                    }
                    _ => regions.record_response(node),
                }
                regions.record_round_trip(node, round_trip);
            });
            Some(())
        };
        tokio::spawn(async move { _ = timeout(PROBE_TIMEOUT, probe).await })
    }
}

/// Sends a round of probes every [`PROBE_INTERVAL`], until none are needed or the client is
/// dropped.
async fn run_probe_loop(shared: Weak<Shared>) {
    while let Some(client) = shared.upgrade().map(Client::from_shared) {
        let Some(nodes) = client.update_regions(Regions::tick) else {
            return;
        };
        let view = client.view();
        for node in nodes {
            client.probe_node(&view, node);
        }
        client.probe_rtts(&view);
        drop((client, view));
        sleep(PROBE_INTERVAL).await;
    }
}

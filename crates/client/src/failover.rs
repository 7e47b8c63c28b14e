//! The I/O of region failover: sends probes, reports failovers, and restarts requests in another
//! region. `regions` makes the decisions.
//!
//! A client keeps a connection to each region. The connection gives the round trip, and requests
//! can use it at once after a failover. An idle client in its local region sends nothing but the
//! pings of its connections.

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

/// How long the response to a probe is awaited. A late response still shows that the region is up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a request that waits for a suspect region checks whether the client has moved.
const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The pause before a request is sent again to a region that may be down because it rejects.
const REJECTION_PAUSE: Duration = Duration::from_millis(250);

/// The time for the handshakes of the search for the nearest region, apart from their round trips.
const SEARCH_SLACK: Duration = Duration::from_millis(50);

/// The retry state of one request across regions. `Regions` has the state of the client.
#[derive(Default)]
pub(crate) struct Failover {
    /// When a region first rejected the request.
    rejected_at: Option<Instant>,
    /// Set if the next attempt finds out whether another region serves the request.
    cross_region: Option<CrossRegionRetry>,
}

struct CrossRegionRetry {
    rejecter: RegionName,
    error: Error,
    to: RegionName,
}

impl Client {
    /// Reports an event to the regions, and carries out what follows from it.
    pub(crate) fn update_regions<T>(&self, event: impl FnOnce(&mut Regions) -> T) -> T {
        let mut regions = self.shared.regions();
        let result = event(&mut regions);
        let (events, starts_ticking) = (regions.take_events(), regions.start_ticking());
        drop(regions);
        for event in &events {
            self.report(event);
        }
        if starts_ticking {
            tokio::spawn(tick(Arc::downgrade(&self.shared)));
        }
        result
    }

    fn report(&self, event: &Event) {
        let (from, to) = (&*event.from, &*event.to);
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

    /// The region for the next attempt of a request.
    pub(crate) fn region_for(&self, request: &Request, failover: &Failover) -> RegionName {
        match &failover.cross_region {
            Some(cross_region) => cross_region.to.clone(),
            None => (self.shared.regions()).route(request, Instant::now().into_std()),
        }
    }

    /// Records the result of a request in a region. Returns `None` if the request must start again.
    /// It has changed nothing then. This may wait until it is known whether the region is down.
    pub(crate) async fn settle(
        &self,
        request: &Request,
        result: Result<Response, Error>,
        progress: &RequestProgress,
        failover: &mut Failover,
        deadline: Instant,
    ) -> Option<Result<Response, Error>> {
        let (region, now) = (&progress.region, Instant::now());
        let cross_region = failover.cross_region.take();
        let error = match result {
            Ok(_)
            | Err(Error::Rejected {
                rejection: Rejection::ConditionFailed(_),
                ..
            }) => {
                self.update_regions(|regions| {
                    regions.served(region, request);
                    if let Some(cross_region) = cross_region {
                        regions.served_instead(&cross_region.rejecter, request, now.into_std());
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
        if self.shared.regions().has_left(region) {
            return None;
        }
        let (first_at, rejections) = (
            *failover.rejected_at.get_or_insert(now),
            &progress.rejections,
        );
        let next = self.update_regions(|regions| {
            regions.rejected(
                region,
                request,
                rejections,
                first_at.into_std(),
                now.into_std(),
            )
        });
        match next {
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

    /// Waits until the client has left a region because that does not respond.
    pub(crate) async fn left(&self, region: &str) {
        if !self.shared.regions().may_fail_over() {
            return std::future::pending().await;
        }
        while !self.shared.regions().has_left(region) {
            sleep(FAILOVER_CHECK_INTERVAL).await;
        }
    }

    /// Looks for a nearer region, before the first request. A probe takes three round trips, so
    /// this need not wait for far regions.
    pub(crate) async fn find_nearest_region(&self, deadline: Instant) {
        let (view, nodes) = (self.view(), self.shared.regions().probes_for_nearest());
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
        let due = self.shared.regions().rtt_probes(Instant::now().into_std());
        for region in due {
            let measure =
                |node: &NodeId| Some((view.links.get(node)?.healthy()?.round_trip(), *node));
            let nearest = region.nodes.iter().filter_map(measure).min();
            if region.is_down || nearest.is_none() {
                self.probe_node(view, region.probe);
            }
            if let Some((round_trip, node)) = nearest {
                self.update_regions(|regions| regions.measured(node, round_trip));
            }
        }
    }

    /// Probes a node in the background, and measures the round trip.
    pub(crate) fn probe_node(&self, view: &ClusterView, node: NodeId) -> JoinHandle<()> {
        let (client, link) = (self.clone(), view.links.get(&node).cloned());
        let probe = async move {
            let Ok(open) = link?.connect(&client.shared.transport).await else {
                client.update_regions(|regions| regions.dial_failed(node));
                return None;
            };
            let sent_at = Instant::now();
            let mut sent = open.send(Header::default(), Request::Describe).ok()?;
            let response = sent.response().await.ok()?;
            // The estimate of the connection is smoothed, so it remembers a slow handshake.
            let round_trip = open.round_trip().min(sent_at.elapsed());
            client.update_regions(|regions| {
                match response {
                    Response::Described(described) if described.not_ready.is_none() => {
                        regions.ready(node, Instant::now().into_std());
                    }
                    _ => regions.responded(node),
                }
                regions.measured(node, round_trip);
            });
            Some(())
        };
        tokio::spawn(async move { _ = timeout(PROBE_TIMEOUT, probe).await })
    }
}

/// Sends the rounds of probes. Ends when none are needed, or when the client is dropped.
async fn tick(shared: Weak<Shared>) {
    while let Some(client) = shared.upgrade().map(Client::of) {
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

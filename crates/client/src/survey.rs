//! Health checks of regions: measures their round-trip times, and detects when an unreachable
//! region recovers.
//!
//! A client keeps a connection to each region. The connection gives the round trip, and requests
//! can use it at once when the preferred region does not answer. The client surveys regions only
//! while it makes requests: an idle client sends nothing but the pings of its connections.

use quorate_protocol::{Answer, Header, Request};
use quorate_ring::NodeId;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

use crate::client::{Client, ClusterView};
use crate::unsent::Unsent;

impl Client {
    /// Surveys the regions, if a survey is due.
    pub(crate) fn survey(&self, view: &Arc<ClusterView>) {
        let due = self.shared.regions().survey(Instant::now().into_std());
        for region in due {
            let measure =
                |node: &NodeId| Some((view.links.get(node)?.healthy()?.round_trip(), *node));
            let connected: Vec<_> = region.nodes.iter().filter_map(measure).collect();
            if region.is_away || connected.len() < region.connections {
                self.probe_region(view, region.probe);
            }
            if let Some((round_trip, node)) = connected.into_iter().min() {
                self.shared.regions().measured(node, round_trip);
            }
        }
    }

    /// Records that a node has answered.
    pub(crate) fn node_answered(&self, node: NodeId) {
        if let Some(region) = self.shared.regions().answered(node) {
            tracing::info!(region, "the region answers again");
        }
    }

    /// Records that a node could not be reached or did not answer in time.
    pub(crate) fn node_silent(&self, view: &Arc<ClusterView>, node: NodeId) {
        let now = Instant::now().into_std();
        let probe = self.shared.regions().silent(node, now);
        if let Some(probe) = probe {
            self.probe_region(view, probe);
        }
    }

    /// Probes a node in the background, and measures the round trip.
    pub(crate) fn probe_region(&self, view: &Arc<ClusterView>, node: NodeId) {
        let Some(link) = view.links.get(&node).cloned() else {
            return;
        };
        let client = self.clone();
        let within = self.shared.regions().probe_timeout(node);
        tokio::spawn(async move {
            let asked = async {
                let open = link.connect(&client.shared.transport).await?;
                let mut sent = open.send(Header::default(), Request::Describe)?;
                match sent.answer().await.map_err(Unsent::retryable)? {
                    Answer::Refused(refusal) => Err(Unsent::retryable(refusal.to_string())),
                    _ => Ok(open.round_trip()),
                }
            };
            if let Ok(Ok(round_trip)) = timeout(within, asked).await {
                client.node_answered(node);
                client.shared.regions().measured(node, round_trip);
                return;
            }
            let now = Instant::now().into_std();
            if let Some(region) = client.shared.regions().probe_failed(node, now) {
                tracing::warn!(
                    region,
                    "the region does not answer: requests go to other regions"
                );
            }
        });
    }
}

//! Explains why a node is slow: attributes packet loss to nodes, finds the figures that are
//! outliers within a region, and derives the likely cause from them.

use std::collections::BTreeSet;

use quorate_protocol::{LatencyStats, NodeStatus, PeerLinkStats};
use quorate_ring::{Layout, NodeId, NodeSpec};
use serde::{Deserialize, Serialize};

/// A duration is an outlier if it is this many times the median of the region's other nodes.
const OUTLIER_FACTOR: u64 = 4;

/// The lowest packet loss that is an outlier. It is well below 5 %, because an idle link carries
/// too few packets for an exact figure.
const LOSS_PERCENT_MIN: f64 = 3.0;

/// A link with fewer packets in the window has no meaningful loss rate.
const PACKETS_MIN: u64 = 50;

// Shorter durations are never outliers. All are in microseconds.
const REQUEST_US_MIN: u64 = 50_000;
const SYNC_US_MIN: u64 = 20_000;
const LAG_US_MIN: u64 = 10_000;
const ROUND_TRIP_US_MIN: u64 = 10_000;

/// From this CPU usage, an event loop's own work explains its lag.
const BUSY_PERCENT: u8 = 70;

/// The lowest packet loss that can explain why a node does not respond at all.
const SILENT_LOSS_PERCENT_MIN: f64 = 10.0;

/// The lowest round-trip time that can explain why a node does not respond at all.
const SILENT_ROUND_TRIP_US_MIN: u64 = 100_000;

/// A link with this many new connections in the window is flapping. A restart causes only one.
const FLAPPING_CONNECTS_MIN: u32 = 3;

/// A figure that can be an outlier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LatencyFigure {
    /// The 99th percentile of the request latency.
    Requests,
    /// The disk sync time.
    Sync,
    /// The event loop lag.
    EventLoopLag,
    /// The round-trip time.
    RoundTrip,
    /// The packet loss.
    PacketLoss,
}

/// A node's disk, event loop and network figures for about the last ten seconds.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeLatency {
    /// Mean disk sync time in microseconds. Null if no sync has completed.
    pub sync_us: Option<u64>,
    /// Mean event loop lag in microseconds.
    pub event_loop_lag_us: u64,
    /// CPU usage of the event loop, in percent of one core.
    pub cpu_percent: u8,
    /// Median round-trip time to peers in the region, in microseconds. Null without such peers.
    pub round_trip_us: Option<u64>,
    /// Packet loss on most links within the region, in percent, in the worse direction. Null if
    /// there were too few packets.
    pub packet_loss_percent: Option<f64>,
    /// The figures that are far above those of the region's other nodes, and heavy packet loss.
    pub outliers: Vec<LatencyFigure>,
}

impl NodeLatency {
    /// Evaluates a node's measurements. Returns `None` if it has reported none.
    ///
    /// `all` has the status of the nodes to compare with, and may include `node`. Without other
    /// nodes, the only possible outlier is the loss of outgoing packets.
    #[must_use]
    pub fn new(node: &NodeStatus, all: &[NodeStatus], layout: &Layout) -> Option<NodeLatency> {
        let stats = node.latency.as_ref()?;
        let spec = |status: &NodeStatus| layout.node(NodeId(status.id));
        let region = spec(node).map(|own| &own.region);
        let peers: Vec<(&NodeStatus, &NodeSpec)> = all
            .iter()
            .filter_map(|other| Some((other, spec(other)?)))
            .filter(|(other, spec)| other.id != node.id && Some(&spec.region) == region)
            .collect();
        let mut outliers = duration_outliers(node, &peers);
        let mut links = stats.links.clone();
        links.retain(|link| {
            let receiver = peers.iter().find(|(peer, _)| peer.id == link.peer);
            !receiver.is_some_and(|(peer, _)| may_drop_packets(peer))
        });
        let outgoing = typical_loss_percent(&links);
        let incoming = if may_drop_packets(node) {
            None
        } else {
            incoming_loss_percent(node, &peers)
        };
        let loss = outgoing.into_iter().chain(incoming).reduce(f64::max);
        if loss.is_some_and(|percent| percent >= LOSS_PERCENT_MIN) {
            outliers.push(LatencyFigure::PacketLoss);
        }
        Some(NodeLatency {
            sync_us: stats.sync_us,
            event_loop_lag_us: stats.event_loop_lag_us,
            cpu_percent: stats.cpu_percent,
            round_trip_us: median_round_trip_us(stats),
            packet_loss_percent: loss,
            outliers,
        })
    }

    /// Whether this figure is an outlier.
    #[must_use]
    pub fn is_outlier(&self, figure: LatencyFigure) -> bool {
        self.outliers.contains(&figure)
    }

    /// States why the node is probably slow, as a sentence with the figures and one with a hint.
    /// Returns `None` if no outlier explains it.
    #[must_use]
    pub fn likely_cause(&self) -> Option<String> {
        let lag_ms = self.event_loop_lag_us / 1_000;
        let sync_ms = self.sync_us.unwrap_or(0) / 1_000;
        let cpu = self.cpu_percent;
        // Pauses also lengthen syncs and round trips, so they come first. They cannot explain syncs
        // that take much longer than the pauses themselves.
        let has_slow_disk = self.is_outlier(LatencyFigure::Sync);
        let is_lagging = self.is_outlier(LatencyFigure::EventLoopLag)
            && (!has_slow_disk || sync_ms <= lag_ms * OUTLIER_FACTOR);
        let cause = if is_lagging && cpu >= BUSY_PERCENT {
            format!(
                "saturated event loop ({lag_ms} ms lag at {cpu}% CPU). Look for hot keys with \
                 `quorate top`."
            )
        } else if is_lagging {
            format!(
                "process paused or starved of CPU ({lag_ms} ms event loop lag at {cpu}% CPU). \
                 Check for CPU limits, swapping and competing processes."
            )
        } else if has_slow_disk {
            format!("slow disk syncs ({sync_ms} ms on average). Check the disk and competing I/O.")
        } else if self.is_outlier(LatencyFigure::PacketLoss) {
            let percent = self.packet_loss_percent?;
            format!("packet loss ({percent:.1}%). Check its network interface and link.")
        } else if self.is_outlier(LatencyFigure::RoundTrip) {
            let round_trip_ms = self.round_trip_us? / 1_000;
            format!("network delay ({round_trip_ms} ms round-trip time). Check its network link.")
        } else {
            return None;
        };
        Some(format!("Likely cause: {cause}"))
    }
}

/// Like [`NodeLatency::likely_cause`], for a node that has not responded to the status request.
/// It relies on what most of its peers have measured. Returns `None` for a node that has stopped.
pub(crate) fn likely_cause_of_silence(node: NodeId, all: &[NodeStatus]) -> Option<String> {
    let mut links = Vec::new();
    let mut stalled = 0;
    for stats in all.iter().flat_map(|peer| &peer.latency) {
        let Some(link) = stats.links.iter().find(|link| link.peer == node.0) else {
            continue;
        };
        let usual_us = median_round_trip_us(stats).unwrap_or(0);
        let late_us = SILENT_ROUND_TRIP_US_MIN.max(usual_us.saturating_mul(OUTLIER_FACTOR));
        if link.round_trip_us >= Some(late_us) || link.connects >= FLAPPING_CONNECTS_MIN {
            stalled += 1;
        }
        links.push(*link);
    }
    if links.len() < 2 {
        return None;
    }
    let loss = typical_loss_percent(&links).unwrap_or(0.0);
    if loss >= SILENT_LOSS_PERCENT_MIN {
        return Some(format!(
            "Likely cause: packet loss ({loss:.1}%). Check its network interface and link."
        ));
    }
    (stalled > links.len() / 2).then(|| {
        "Likely cause: process paused or starved of CPU (its peers get late or intermittent \
         responses, without heavy packet loss). Check for CPU limits, swapping and restarts, and \
         then for a slow or flapping link."
            .to_owned()
    })
}

/// Whether a node lags so much that its socket buffer may overflow. The packets that it then drops
/// say nothing about the network.
fn may_drop_packets(node: &NodeStatus) -> bool {
    duration_us(node, LatencyFigure::EventLoopLag) >= Some(LAG_US_MIN)
}

/// Returns the lower median over a node's links, so that one slow peer of two does not count.
fn median_round_trip_us(stats: &LatencyStats) -> Option<u64> {
    let mut times: Vec<u64> = stats
        .links
        .iter()
        .filter_map(|link| link.round_trip_us)
        .collect();
    times.sort_unstable();
    lower_median(&times)
}

/// Returns the durations that exceed both their floor and a multiple of the peers' median.
fn duration_outliers(node: &NodeStatus, peers: &[(&NodeStatus, &NodeSpec)]) -> Vec<LatencyFigure> {
    let floors_us = [
        (LatencyFigure::Requests, REQUEST_US_MIN),
        (LatencyFigure::Sync, SYNC_US_MIN),
        (LatencyFigure::EventLoopLag, LAG_US_MIN),
        (LatencyFigure::RoundTrip, ROUND_TRIP_US_MIN),
    ];
    let mut outliers = Vec::new();
    for (figure, floor_us) in floors_us {
        let mut others: Vec<u64> = peers
            .iter()
            .filter_map(|(peer, _)| duration_us(peer, figure))
            .collect();
        others.sort_unstable();
        if let Some(median) = lower_median(&others)
            && let Some(own) = duration_us(node, figure)
            && own >= floor_us.max(median.saturating_mul(OUTLIER_FACTOR))
        {
            outliers.push(figure);
        }
    }
    outliers
}

fn duration_us(node: &NodeStatus, figure: LatencyFigure) -> Option<u64> {
    let stats = node.latency.as_ref();
    match figure {
        LatencyFigure::Requests => Some(node.traffic.p99_us).filter(|us| *us > 0),
        LatencyFigure::Sync => stats?.sync_us,
        LatencyFigure::EventLoopLag => Some(stats?.event_loop_lag_us),
        LatencyFigure::RoundTrip => median_round_trip_us(stats?),
        LatencyFigure::PacketLoss => None,
    }
}

/// Returns the loss that the peers see on their links to `node`, because only the sender of a
/// packet notices its loss. Each machine counts once.
fn incoming_loss_percent(node: &NodeStatus, peers: &[(&NodeStatus, &NodeSpec)]) -> Option<f64> {
    let mut machines = BTreeSet::new();
    let mut links = Vec::new();
    for (peer, spec) in peers {
        let mut peer_links = peer.latency.iter().flat_map(|stats| &stats.links);
        if let Some(link) = peer_links.find(|link| link.peer == node.id)
            && link.sent >= PACKETS_MIN
            && machines.insert(spec.machine_name())
        {
            links.push(*link);
        }
    }
    typical_loss_percent(&links)
}

/// Returns the mean loss rate of the links, with each capped at twice the median. A minority of
/// lossy links therefore hardly counts: the fault is at their other ends. For the same reason, it
/// takes two links.
fn typical_loss_percent(links: &[PeerLinkStats]) -> Option<f64> {
    let mut rates: Vec<f64> = links
        .iter()
        .filter(|link| link.sent >= PACKETS_MIN)
        .map(|link| 100.0 * link.lost.min(link.sent) as f64 / link.sent as f64)
        .collect();
    if rates.len() < 2 {
        return None;
    }
    rates.sort_unstable_by(f64::total_cmp);
    let cap = 2.0 * lower_median(&rates)?;
    let sum: f64 = rates.iter().map(|rate| rate.min(cap)).sum();
    Some(sum / rates.len() as f64)
}

fn lower_median<T: Copy>(sorted: &[T]) -> Option<T> {
    sorted.get(sorted.len().saturating_sub(1) / 2).copied()
}

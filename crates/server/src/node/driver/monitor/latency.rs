//! Measures the event loop lag, and keeps a sliding window of the measurements that
//! `quorate status --latency` shows.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use nix::time::ClockId;
use quorate_node::{Node, Time};
use quorate_protocol::{LatencyStats, PeerLinkStats};
use quorate_ring::NodeId;
use quorate_storage::disk::Distribution;
use quorate_transport::PacketCounts;

use crate::node::environment::Environment;
use crate::node::event::ConnectionId;
use crate::node::peers::table::PeerTable;

/// The time between two lag probes. It is random, because a fixed interval would fall into step
/// with periodic pauses, such as those of a CPU quota, and miss them.
const PROBE_INTERVAL: Range<Duration> = Duration::from_millis(100)..Duration::from_millis(300);

/// The length of the sliding window.
const WINDOW: Duration = Duration::from_secs(10);

/// A congestion event counts as at most this many lost packets. A full socket buffer or a short
/// outage drops many packets at once, whereas a faulty link drops them one by one. The limit is
/// above 1, because lost acknowledgements cause no event.
const LOST_PER_EVENT_MAX: u64 = 4;

/// When to probe the event loop lag next. The probe is a timer, which is late if the loop is busy
/// or blocked, and also if the process is paused or waits for a CPU.
pub(crate) fn next_lag_probe(now: Time) -> Time {
    now.after(rand::random_range(PROBE_INTERVAL))
}

/// The count and the sum of a histogram's samples since startup.
#[derive(Clone, Copy, Default)]
struct HistogramTotals {
    count: u64,
    sum: u64,
}

impl HistogramTotals {
    fn read(histogram: &Distribution) -> Self {
        HistogramTotals {
            count: histogram.buckets().map(|(_, count)| count).sum(),
            sum: histogram.sum(),
        }
    }

    /// Returns the mean of the samples since `earlier`, if there are any.
    fn mean_since(self, earlier: HistogramTotals) -> Option<u64> {
        (self.sum - earlier.sum).checked_div(self.count - earlier.count)
    }
}

/// The measurements of one second.
#[derive(Default)]
struct Sample {
    uptime: Duration,
    syncs: HistogramTotals,
    lag: HistogramTotals,
    /// The CPU time of the thread since startup.
    cpu_time: Duration,
    connections: Vec<ConnectionSample>,
}

/// The measurements of one peer connection since the previous sample.
struct ConnectionSample {
    peer: NodeId,
    packets: PacketCounts,
    /// Only set for an outbound connection, whose keep-alives keep the estimate current.
    round_trip: Option<Duration>,
    is_new_outbound: bool,
}

/// The samples of the last [`WINDOW`].
#[derive(Default)]
pub(super) struct LatencyWindow {
    /// Oldest first. The first sample only marks the start of the window.
    samples: VecDeque<Sample>,
    /// The packet counts of each connection at the latest sample.
    packets: HashMap<ConnectionId, PacketCounts>,
}

impl LatencyWindow {
    /// Takes a sample, and returns the summary of the window. Call this once a second.
    pub(super) fn measure(
        &mut self,
        env: &Environment<'_>,
        uptime: Duration,
        node: &Node,
        peers: &PeerTable,
    ) -> Option<LatencyStats> {
        let mut connections = Vec::new();
        let mut totals = HashMap::new();
        for peer in comparable_peers(env, node) {
            for (id, link) in peers
                .iter()
                .filter(|(_, link)| link.direction.node() == Some(peer))
            {
                let total = link.sender.packet_counts();
                totals.insert(id, total);
                let earlier = self.packets.get(&id).copied();
                let is_outbound = peers.dialled(peer) == Some(id);
                connections.push(ConnectionSample {
                    peer,
                    // Skip the handshake, which may have begun before the peer listened.
                    packets: total.since(earlier.unwrap_or(total)),
                    round_trip: is_outbound.then(|| link.sender.rtt()),
                    is_new_outbound: is_outbound && earlier.is_none(),
                });
            }
        }
        self.packets = totals;
        let cpu_time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
        self.push(Sample {
            uptime,
            syncs: HistogramTotals::read(&env.metrics.storage.synced_us),
            lag: HistogramTotals::read(&env.metrics.work.event_loop_lag_seconds.0),
            cpu_time: cpu_time.map_or(Duration::ZERO, Duration::from),
            connections,
        });
        let mut stats = self.stats()?;
        // A sync that hangs is in no histogram yet.
        let disk_lag = node.disk_lag();
        if stats.sync_us.is_none() && disk_lag >= WINDOW {
            stats.sync_us = Some(disk_lag.as_micros() as u64);
        }
        Some(stats)
    }

    /// Adds a sample. Old samples expire by age, because a paused process takes fewer of them.
    fn push(&mut self, sample: Sample) {
        while let Some(second) = self.samples.get(1)
            && sample.uptime - second.uptime >= WINDOW
        {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Summarizes the window. Returns `None` until it has two samples.
    fn stats(&self) -> Option<LatencyStats> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let elapsed_us = (last.uptime - first.uptime).as_micros();
        let cpu_us = last.cpu_time.saturating_sub(first.cpu_time).as_micros();
        let cpu_percent = (100 * cpu_us).checked_div(elapsed_us)?;
        let mut by_peer: BTreeMap<NodeId, Vec<&ConnectionSample>> = BTreeMap::new();
        for sample in self.samples.iter().skip(1) {
            for connection in &sample.connections {
                by_peer.entry(connection.peer).or_default().push(connection);
            }
        }
        Some(LatencyStats {
            sync_us: last.syncs.mean_since(first.syncs),
            event_loop_lag_us: last.lag.mean_since(first.lag).unwrap_or(0),
            cpu_percent: cpu_percent.min(100) as u8,
            links: by_peer
                .iter()
                .map(|(peer, samples)| summarize_link(*peer, samples))
                .collect(),
        })
    }
}

fn summarize_link(peer: NodeId, samples: &[&ConnectionSample]) -> PeerLinkStats {
    let mut link = PeerLinkStats {
        peer: peer.0,
        ..PeerLinkStats::default()
    };
    let mut congestion_events = 0;
    let mut round_trips = Vec::new();
    for sample in samples {
        link.sent += sample.packets.sent;
        link.lost += sample.packets.lost;
        link.connects += u32::from(sample.is_new_outbound);
        congestion_events += sample.packets.congestion_events;
        round_trips.extend(sample.round_trip);
    }
    // On a quiet link, a single event would already be a high rate.
    if congestion_events < 2 {
        link.lost = 0;
    }
    link.lost = link.lost.min(congestion_events * LOST_PER_EVENT_MAX);
    round_trips.sort_unstable();
    let median = round_trips.get(round_trips.len() / 2);
    link.round_trip_us = median.map(|time| time.as_micros() as u64);
    link
}

/// Returns the peers whose links are measured: the monitored ones in this node's region, with
/// one per machine. Idle peers have no current measurements, and the links to other regions
/// say more about the distance than about this node.
fn comparable_peers(env: &Environment<'_>, node: &Node) -> Vec<NodeId> {
    let layouts = node.layouts();
    let own = layouts.node(env.checked.id).unwrap_or(&env.checked.own);
    let mut machines = BTreeSet::new();
    node.monitored()
        .iter()
        .filter_map(|peer| layouts.node(*peer))
        .filter(|peer| peer.region == own.region && machines.insert(peer.machine_name()))
        .map(|peer| peer.id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_finds_pauses_of_any_period() {
        for period_ms in [100, 200, 250, 500, 1_000] {
            let mut due_at = next_lag_probe(Time::default());
            // The process runs during the first tenth of each period.
            let lags: Vec<Duration> = (0..100_000)
                .filter(|ms| ms % period_ms < period_ms / 10)
                .filter_map(|ms| {
                    let now = Time(ms * 1_000);
                    if now < due_at {
                        return None;
                    }
                    Some(now.since(std::mem::replace(&mut due_at, next_lag_probe(now))))
                })
                .collect();
            let mean = lags.iter().sum::<Duration>() / lags.len() as u32;
            assert!(
                mean > Duration::from_millis(period_ms / 4),
                "{period_ms} ms: {mean:?}"
            );
        }
    }

    #[test]
    fn the_window_forgets_a_fault_after_ten_seconds() {
        let mut window = LatencyWindow::default();
        let mut syncs = HistogramTotals::default();
        let mut sync_at = |second, took_us| {
            syncs.count += 1;
            syncs.sum += took_us;
            window.push(Sample {
                uptime: Duration::from_secs(second),
                syncs,
                ..Sample::default()
            });
            window.stats().and_then(|stats| stats.sync_us)
        };
        assert_eq!(sync_at(0, 1_000), None);
        assert_eq!(sync_at(1, 301_000), Some(301_000));
        assert_eq!(sync_at(6, 1_000), Some(151_000));
        assert_eq!(sync_at(11, 1_000), Some(1_000));
    }

    #[test]
    fn a_burst_of_losses_counts_as_a_few_packets() {
        let lost = |congestion_events| {
            let sample = ConnectionSample {
                peer: NodeId(2),
                packets: PacketCounts {
                    sent: 1_000,
                    lost: 100,
                    congestion_events,
                },
                round_trip: None,
                is_new_outbound: false,
            };
            summarize_link(sample.peer, &[&sample]).lost
        };
        assert_eq!([lost(1), lost(2), lost(50)], [0, 8, 100]);
    }
}

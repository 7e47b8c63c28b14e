//! Cross-region link metrics.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_protocol::RegionLink;

use super::registry::Family;
use super::table::metrics;
use super::{Metrics, lock};

/// This node's region and another region.
pub(super) type RegionPair = [(&'static str, String); 2];
type SecondsByPair = Family<Gauge<f64, AtomicU64>, String, 2>;

metrics! {
    /// The links to other regions.
    Regions {
        region_reachable: Family<Gauge, String, 2>,
            "1 if connected to at least one node in the remote region";
        region_round_trip_seconds: SecondsByPair,
            "Round-trip time to the nearest node in the remote region; -1 if unknown";
        region_replication_lag_seconds: SecondsByPair,
            "Replication lag to the remote region (p99); after an outage, time since the outage \
             started, until anti-entropy catches up";
        region_sent_bytes: Family<Counter, String, 2>,
            "UDP bytes sent to the remote region";
    }
}

fn pair(from: &str, to: &str) -> RegionPair {
    [
        ("from_region", from.to_owned()),
        ("to_region", to.to_owned()),
    ]
}

impl Metrics {
    /// Updates the cross-region link metrics, and removes the series of links that no longer exist.
    pub(crate) fn update_regions(&self, links: &[RegionLink]) {
        let all = &self.regions;
        let current: BTreeSet<RegionPair> = links.iter().map(|l| pair(&l.from, &l.to)).collect();
        let mut pairs = lock(&self.region_pairs);
        for stale in pairs.difference(&current) {
            all.region_reachable.remove(stale);
            all.region_round_trip_seconds.remove(stale);
            all.region_replication_lag_seconds.remove(stale);
            all.region_sent_bytes.remove(stale);
        }
        for link in links {
            let pair = pair(&link.from, &link.to);
            let set = |family: &SecondsByPair, seconds: Option<f64>| {
                family.get_or_create(&pair).set(seconds.unwrap_or(-1.0));
            };
            let round_trip = Some(link.round_trip_us).filter(|us| *us > 0);
            set(
                &all.region_round_trip_seconds,
                round_trip.map(|us| us as f64 / 1e6),
            );
            set(
                &all.region_replication_lag_seconds,
                Some(link.lag_ms as f64 / 1e3),
            );
            let reachable = all.region_reachable.get_or_create(&pair);
            reachable.set(i64::from(link.unreachable_s.is_none()));
            all.region_sent_bytes.get_or_create(&pair).inc_by(0);
        }
        *pairs = current;
    }

    /// Counts bytes that were sent from this node's region to another.
    pub(crate) fn record_region_bytes(&self, from: &str, to: &str, bytes: u64) {
        let sent = &self.regions.region_sent_bytes;
        sent.get_or_create(&pair(from, to)).inc_by(bytes);
    }
}

//! The metrics of the links to other regions.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_protocol::RegionLink;

use super::Metrics;
use super::make::Maker;

/// This node's region and another region.
type Pair = [(&'static str, String); 2];
type Seconds = Family<Pair, Gauge<f64, AtomicU64>>;

/// The metrics.
#[derive(Default)]
pub(super) struct Regions {
    /// The pairs that have exported values.
    pairs: Mutex<BTreeSet<Pair>>,
    reachable: Family<Pair, Gauge>,
    round_trip: Seconds,
    lag: Seconds,
    sent: Family<Pair, Counter>,
}

impl Regions {
    pub(super) fn new(make: &mut Maker) -> Self {
        let all = Regions::default();
        make.0.register(
            "region_reachable",
            "1 if this node is connected to a node of the other region",
            all.reachable.clone(),
        );
        make.0.register(
            "region_round_trip_seconds",
            "Round trip to the nearest node of the other region; -1 if unknown",
            all.round_trip.clone(),
        );
        make.0.register(
            "region_replication_lag_seconds",
            "How much older the other region's data is than this node's. Usually the time in which \
             99 % of recent writes arrived there; after an interruption, the time since its start, \
             until the replicas were compared",
            all.lag.clone(),
        );
        make.0.register(
            "region_sent_bytes",
            "Bytes sent to nodes of the other region, in UDP packets",
            all.sent.clone(),
        );
        all
    }
}

fn pair(from: &str, to: &str) -> Pair {
    [
        ("from_region", from.to_owned()),
        ("to_region", to.to_owned()),
    ]
}

impl Metrics {
    /// Updates the metrics of the links to other regions.
    pub(crate) fn regions(&self, links: &[RegionLink]) {
        let all = &self.regions;
        let now: BTreeSet<Pair> = links.iter().map(|l| pair(&l.from, &l.to)).collect();
        let mut pairs = all.pairs.lock().unwrap_or_else(PoisonError::into_inner);
        for gone in pairs.difference(&now) {
            all.reachable.remove(gone);
            all.round_trip.remove(gone);
            all.lag.remove(gone);
            all.sent.remove(gone);
        }
        for link in links {
            let pair = pair(&link.from, &link.to);
            let set = |family: &Seconds, seconds: Option<f64>| {
                family.get_or_create(&pair).set(seconds.unwrap_or(-1.0));
            };
            let round_trip = Some(link.round_trip_us).filter(|us| *us > 0);
            set(&all.round_trip, round_trip.map(|us| us as f64 / 1e6));
            set(&all.lag, Some(link.lag_ms as f64 / 1e3));
            let reachable = all.reachable.get_or_create(&pair);
            reachable.set(i64::from(link.unreachable_s.is_none()));
            all.sent.get_or_create(&pair).inc_by(0);
        }
        *pairs = now;
    }

    /// Counts bytes that were sent from this node's region to another.
    pub(crate) fn sent_to_region(&self, from: &str, to: &str, bytes: u64) {
        self.regions
            .sent
            .get_or_create(&pair(from, to))
            .inc_by(bytes);
    }
}

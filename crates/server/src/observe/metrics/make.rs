//! Registers metrics, and encodes them for a scrape.

use std::fmt;
use std::sync::Arc;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use quorate_storage::rocks::{Counters, Distribution};

use super::MICRO;

pub(super) type Label<const N: usize> = [(&'static str, &'static str); N];

/// Registers metrics, and returns the handles that count them.
pub(super) struct Maker(pub(super) Registry);

impl Maker {
    pub(super) fn counter(&mut self, name: &str, help: &str) -> Counter {
        let counter = Counter::default();
        self.0.register(name, help, counter.clone());
        counter
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str) -> Gauge {
        let gauge = Gauge::default();
        self.0.register(name, help, gauge.clone());
        gauge
    }

    /// Registers a counter for each value of one label.
    pub(super) fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: [&'static str; N],
    ) -> [Counter; N] {
        let family = Family::<Label<1>, Counter>::default();
        self.0.register(name, help, family.clone());
        values.map(|value| family.get_or_create_owned(&[(label, value)]))
    }

    /// Registers a metric whose value is determined at each scrape.
    pub(super) fn at_scrape(&mut self, name: &str, help: &str, read: impl ScrapeFn) {
        self.0.register(name, help, AtScrape(read));
    }
}

/// The value of a metric at a scrape.
pub(super) enum Number {
    Counter(f64),
    Gauge(i64),
}

/// A function that determines a metric's value at each scrape. It must always return the same
/// variant.
pub(super) trait ScrapeFn: Fn() -> Number + Send + Sync + 'static {}

impl<F: Fn() -> Number + Send + Sync + 'static> ScrapeFn for F {}

struct AtScrape<F>(F);

impl<F> fmt::Debug for AtScrape<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AtScrape")
    }
}

impl<F: ScrapeFn> EncodeMetric for AtScrape<F> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match (self.0)() {
            // Write whole numbers as integers, so that a byte counter does not appear as 1.2e9.
            Number::Counter(number) if number.fract() == 0.0 => {
                encoder.encode_counter::<NoLabelSet, u64, f64>(&(number as u64), None)
            }
            Number::Counter(number) => {
                encoder.encode_counter::<NoLabelSet, f64, f64>(&number, None)
            }
            Number::Gauge(number) => encoder.encode_gauge(&number),
        }
    }

    fn metric_type(&self) -> MetricType {
        match (self.0)() {
            Number::Counter(_) => MetricType::Counter,
            Number::Gauge(_) => MetricType::Gauge,
        }
    }
}

/// A distribution in microseconds, exported in seconds.
#[derive(Clone, Debug)]
pub(super) struct Seconds(pub(super) Arc<Distribution>);

impl TypedMetric for Seconds {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Seconds {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        encode(&self.0, MICRO, encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// A distribution of the storage engine, multiplied by a factor.
pub(super) struct Sizes(
    pub(super) Arc<Counters>,
    pub(super) fn(&Counters) -> &Distribution,
    pub(super) f64,
);

impl fmt::Debug for Sizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sizes")
    }
}

impl EncodeMetric for Sizes {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        encode((self.1)(&self.0), self.2, encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn encode(distribution: &Distribution, factor: f64, mut encoder: MetricEncoder<'_>) -> fmt::Result {
    let buckets: Vec<(f64, u64)> = distribution
        .buckets()
        .map(|(bound, count)| (bound.map_or(f64::MAX, |bound| scaled(bound, factor)), count))
        .collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    let sum = distribution.sum() as f64 * factor;
    encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

/// Scales a bucket's bound. Microseconds are divided by 1e6 and not multiplied by 1e-6, because 200
/// us would otherwise appear as 0.00019999999999999998 s.
fn scaled(bound: u64, factor: f64) -> f64 {
    if factor == MICRO {
        bound as f64 / 1e6
    } else {
        bound as f64 * factor
    }
}

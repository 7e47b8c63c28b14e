//! Macros that define metrics as tables, and the kinds of metrics that the library lacks.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_storage::disk::{Counters, Distribution};

use super::registry::Family;

/// The bounds of the histogram buckets, in microseconds. They range from a read in memory to 30
/// seconds, six times the default timeout.
const REQUEST_BOUNDS_US: &[u64] = &[
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 2_000_000, 5_000_000, 30_000_000,
];

pub(super) const MICRO: f64 = 1e-6;

/// Defines a group of metrics, with one row per metric: name, type and help text. Each row becomes
/// a field, and `register` registers them in order.
///
/// If the group names a source, `update` sets each metric to the expression in its row.
macro_rules! metrics {
    ($(#[$doc:meta])* $group:ident { $($name:ident: $type:ty, $help:literal;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub(crate) struct $group {
            $(pub(crate) $name: $type,)*
        }

        impl $group {
            pub(super) fn register(registry: &mut super::registry::Registry) -> Self {
                let group = Self::default();
                $(registry.register(stringify!($name), $help, group.$name.clone());)*
                group
            }
        }
    };
    ($(#[$doc:meta])* $group:ident($($source:ident: $source_type:ty),*) {
        $($name:ident: $type:ty = $value:expr, $help:literal;)*
    }) => {
        metrics! { $(#[$doc])* $group { $($name: $type, $help;)* } }

        impl $group {
            pub(crate) fn update(&self, $($source: $source_type),*) {
                $(super::table::SetMetric::report(&self.$name, $value);)*
            }
        }
    };
}

/// Registers metrics that are evaluated at scrape time. A row has the name, the [`MetricValue`]
/// variant, the value and the help text. The values may use one `source`, which is an `&Arc`.
macro_rules! scraped {
    ($registry:ident, $source:ident, {
        $($name:ident: $kind:ident = $value:expr, $help:literal;)*
    }) => {$({
        let $source = std::sync::Arc::clone($source);
        scraped!($registry, { $name: $kind = $value, $help; });
    })*};
    ($registry:ident, { $($name:ident: $kind:ident = $value:expr, $help:literal;)* }) => {$(
        let read = move || super::table::MetricValue::$kind($value as _);
        $registry.register(stringify!($name), $help, super::table::CallbackMetric(read));
    )*};
}

/// Defines a list with a row for each variant of an enum, and a function that finds the index of a
/// variant's row. A variant with no row or with two rows is a compile error.
macro_rules! by_variant {
    (
        $(#[$doc:meta])* $list:ident: [$row:ty], $index:ident($enum:ident);
        $($variant:ident => $($text:literal),+;)*
    ) => {
        $(#[$doc])*
        pub(super) const $list: &[$row] = &[$(($($text),+)),*];

        pub(super) fn $index(value: &$enum) -> usize {
            enum VariantIndex {
                $($variant),*
            }
            match value {
                $($enum::$variant { .. } => VariantIndex::$variant as usize),*
            }
        }
    };
}

pub(super) use {by_variant, metrics, scraped};

/// Looks up the metric for each value of a label, so that counting needs no lookup.
pub(super) fn metrics_by_label<M: Clone + Default>(
    family: &Family<M>,
    label: &'static str,
    values: &[&'static str],
) -> Vec<M> {
    values
        .iter()
        .map(|value| family.get_or_create(&[(label, *value)]))
        .collect()
}

/// Sets a metric to a value that another component maintains.
pub(crate) trait SetMetric {
    fn report(&self, number: impl TryInto<i64>);
}

impl SetMetric for Gauge {
    fn report(&self, number: impl TryInto<i64>) {
        self.set(number.try_into().unwrap_or(i64::MAX));
    }
}

impl SetMetric for Counter {
    fn report(&self, number: impl TryInto<i64>) {
        let number = number.try_into().unwrap_or(i64::MAX);
        self.inner().store(number as u64, Ordering::Relaxed);
    }
}

/// Maps `None` to -1, for "unknown". Returns `i128`, which holds both -1 and every `u64`.
pub(super) fn or_unknown(number: Option<u64>) -> i128 {
    number.map_or(-1, i128::from)
}

/// The value of a metric at a scrape.
pub(super) enum MetricValue {
    Counter(f64),
    Gauge(i64),
}

/// A metric that calls a function for its value at each scrape. The function must always return the
/// same variant.
pub(super) struct CallbackMetric<F>(pub(super) F);

impl<F> fmt::Debug for CallbackMetric<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallbackMetric")
    }
}

impl<F: Fn() -> MetricValue> EncodeMetric for CallbackMetric<F> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match (self.0)() {
            // Write whole numbers as integers, so that a byte counter does not appear as 1.2e9.
            MetricValue::Counter(number) if number.fract() == 0.0 => {
                encoder.encode_counter::<NoLabelSet, u64, f64>(&(number as u64), None)
            }
            MetricValue::Counter(number) => {
                encoder.encode_counter::<NoLabelSet, f64, f64>(&number, None)
            }
            MetricValue::Gauge(number) => encoder.encode_gauge(&number),
        }
    }

    fn metric_type(&self) -> MetricType {
        match (self.0)() {
            MetricValue::Counter(_) => MetricType::Counter,
            MetricValue::Gauge(_) => MetricType::Gauge,
        }
    }
}

/// A distribution in microseconds, exported in seconds.
#[derive(Clone, Debug)]
pub(crate) struct DurationHistogram(pub(crate) Arc<Distribution>);

impl Default for DurationHistogram {
    fn default() -> Self {
        DurationHistogram(Arc::new(Distribution::new(REQUEST_BOUNDS_US)))
    }
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        encode(&self.0, MICRO, encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// A storage engine histogram: the counters, an accessor for the distribution, and a scale factor.
pub(super) struct StorageHistogram(
    pub(super) Arc<Counters>,
    pub(super) fn(&Counters) -> &Distribution,
    pub(super) f64,
);

impl fmt::Debug for StorageHistogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StorageHistogram")
    }
}

impl EncodeMetric for StorageHistogram {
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
        .map(|(bound, count)| {
            (
                bound.map_or(f64::INFINITY, |bound| scale_bound(bound, factor)),
                count,
            )
        })
        .collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    let sum = distribution.sum() as f64 * factor;
    encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

/// Scales a bucket's bound. Microseconds are divided by 1e6 and not multiplied by 1e-6, because 200
/// us would otherwise appear as 0.00019999999999999998 s.
fn scale_bound(bound: u64, factor: f64) -> f64 {
    if factor == MICRO {
        bound as f64 / 1e6
    } else {
        bound as f64 * factor
    }
}

//! The list of a node's metrics.
//!
//! `prometheus-client` encodes them. Its own `Registry` and `Family` cannot be read, so it could
//! not merge the series of several nodes under one name, as both text formats require.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use prometheus_client::encoding::EncodeMetric;
use prometheus_client::metrics::info::Info;

use super::lock;

/// One value of a metric, with the labels that identify it.
pub(super) struct Series {
    pub(super) labels: Vec<(&'static str, String)>,
    pub(super) value: Arc<dyn EncodeMetric>,
}

/// A metric with any number of series.
pub(super) trait Metric: Send + Sync {
    /// Returns the current series.
    fn series(self: Arc<Self>) -> Vec<Series>;
}

impl<M: EncodeMetric + Send + Sync + 'static> Metric for M {
    fn series(self: Arc<Self>) -> Vec<Series> {
        let labels = Vec::new();
        vec![Series {
            labels,
            value: self,
        }]
    }
}

/// A metric with `N` labels, whose values have the type `V`. Clones share the series.
#[derive(Clone, Debug, Default)]
pub(crate) struct Family<M, V = &'static str, const N: usize = 1> {
    series: Arc<Mutex<BTreeMap<Labels<V, N>, M>>>,
}

type Labels<V, const N: usize> = [(&'static str, V); N];

impl<M: Clone + Default, V: Clone + Ord, const N: usize> Family<M, V, N> {
    /// Returns a handle to the series with these labels.
    pub(crate) fn get_or_create(&self, labels: &Labels<V, N>) -> M {
        let mut series = lock(&self.series);
        series.entry(labels.clone()).or_default().clone()
    }

    pub(crate) fn remove(&self, labels: &Labels<V, N>) {
        lock(&self.series).remove(labels);
    }
}

impl<M, V, const N: usize> Metric for Family<M, V, N>
where
    M: EncodeMetric + Clone + Send + 'static,
    V: ToString + Send,
{
    fn series(self: Arc<Self>) -> Vec<Series> {
        let all = lock(&self.series);
        all.iter()
            .map(|(labels, value)| Series {
                labels: labels
                    .iter()
                    .map(|(name, value)| (*name, value.to_string()))
                    .collect(),
                value: Arc::new(value.clone()),
            })
            .collect()
    }
}

/// A registered metric.
#[derive(Clone)]
pub(super) struct Entry {
    /// The name, without the prefix `quorate_`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) metric: Arc<dyn Metric>,
}

/// A list of metrics.
#[derive(Clone, Default)]
pub(super) struct Registry {
    pub(super) entries: Vec<Entry>,
}

impl Registry {
    /// Creates a registry that contains only the build information.
    pub(super) fn with_build_info() -> Registry {
        let mut registry = Registry::default();
        let info = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Build information", info);
        registry
    }

    pub(super) fn register(
        &mut self,
        name: &'static str,
        help: &'static str,
        metric: impl Metric + 'static,
    ) {
        let metric = Arc::new(metric);
        self.entries.push(Entry { name, help, metric });
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

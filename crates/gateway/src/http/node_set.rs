//! What `/healthz`, `/readyz` and `/metrics` describe.

use quorate_protocol::Rejection;

use crate::shared::backend::BoxFuture;

/// A condition that a probe checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Probe {
    /// `/healthz`: no node of the set hangs.
    NoneHangs,
    /// `/readyz`: at least one node of the set is ready.
    AnyReady,
    /// `/readyz?all`: every node of the process is ready, also those outside the set.
    ProcessReady,
}

/// A text format for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricsFormat {
    /// OpenMetrics 1.0.
    OpenMetrics,
    /// The Prometheus text format, version 0.0.4.
    Prometheus,
}

/// The nodes that serve an address. A standalone gateway is a set of one.
pub trait NodeSet: Send + Sync + 'static {
    /// Checks a condition.
    ///
    /// # Errors
    /// A human-readable reason, which clients without a token can read.
    fn probe(&self, probe: Probe) -> Result<(), String>;

    /// Returns the metrics of the nodes.
    ///
    /// # Errors
    /// If too many scrapes are waiting.
    fn metrics(&self, format: MetricsFormat) -> BoxFuture<'_, Result<String, Rejection>>;
}

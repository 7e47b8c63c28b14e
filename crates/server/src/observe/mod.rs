//! Observability: metrics, traces, and the slow log.

pub(crate) mod metrics;
pub(crate) mod slow;
pub(crate) mod telemetry;

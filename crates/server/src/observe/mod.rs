//! Shows what a node does: metrics, traces, and the log of slow requests.

pub(crate) mod metrics;
pub(crate) mod slow;
pub(crate) mod telemetry;

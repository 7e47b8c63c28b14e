//! Observability: metrics, traces, request samples, the log queue, and the slow log.

pub(crate) mod log_queue;
pub(crate) mod machine_log;
pub(crate) mod metrics;
pub(crate) mod slow;
pub(crate) mod telemetry;
pub(crate) mod top;

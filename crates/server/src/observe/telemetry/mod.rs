//! Sends traces to an OpenTelemetry collector, if `otlp_endpoint` is set.
//!
//! [`Tracer`] watches the inputs and outputs of the sans-I/O node, and records a span for each
//! request and for each replica. At log level debug, it also logs them. [`Exporter`] encodes the
//! spans as OTLP (`otlp`), and sends them from its own thread.
//!
//! *Invariant:* no request waits for the collector. Spans that the collector does not accept in
//! time are dropped and counted. Only at shutdown does a node wait briefly for the remaining spans
//! to be sent.
//!
//! There is no HTTPS and no authentication, because the usual setup has a collector on each
//! machine, which encrypts, authenticates and buffers. Metrics are not exported, because a
//! collector can scrape `/metrics`.

mod exporter;
mod otlp;
mod outcome;
mod span;
mod tracer;

use std::sync::Arc;

use super::metrics::Metrics;
use crate::config::ValidatedConfig;

pub(crate) use exporter::Exporter;
pub(crate) use tracer::Tracer;

/// Creates the tracer and starts the exporter, if the configuration or the log level requires them.
pub(crate) fn start(
    checked: &ValidatedConfig,
    metrics: &Arc<Metrics>,
) -> (Option<Tracer>, Option<Exporter>) {
    let ValidatedConfig { config, own, .. } = checked;
    let started = config.otlp_endpoint.as_ref().and_then(|endpoint| {
        let resource = otlp::resource(checked.layout.cluster(), own);
        Exporter::start(&own.name, endpoint, resource, Arc::clone(metrics))
            .inspect_err(|error| {
                let node = &own.name;
                tracing::error!(node, %error, "failed to start telemetry thread");
            })
            .ok()
    });
    let (spans, exporter) = started.unzip();
    // Read the log level once, to avoid a check per request.
    let is_logged = tracing::enabled!(tracing::Level::DEBUG);
    let tracer = (is_logged || spans.is_some()).then(|| {
        let sample_percent = config.otlp_sample_percent as u32;
        Tracer::new(&own.name, is_logged, spans, sample_percent)
    });
    (tracer, exporter)
}

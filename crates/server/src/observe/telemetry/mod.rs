//! Sends traces and metrics to an OpenTelemetry collector, if `otlp_endpoint` is set.
//!
//! [`Tracer`] watches the inputs and outputs of the core, and records a span for each request and
//! for each replica. At log level debug, it also logs them. [`Exporter`] sends the spans and the
//! node's metrics from a thread of its own. Both are converted to OTLP (`otlp`, `open_metrics`).
//!
//! *Invariant:* no request waits for the collector. Spans that the collector does not take in time
//! are dropped and counted. Only a node that stops waits for a moment, until the last ones are
//! sent.

mod exporter;
mod open_metrics;
mod otlp;
mod outcome;
mod span;
mod tracer;

use std::sync::Arc;

use super::metrics::Metrics;
use crate::config::ValidatedConfig;

pub(crate) use exporter::Exporter;
pub(crate) use tracer::Tracer;

/// Starts what the configuration and the log level ask for.
pub(crate) fn start(
    checked: &ValidatedConfig,
    metrics: &Arc<Metrics>,
) -> (Option<Tracer>, Option<Exporter>) {
    let ValidatedConfig { config, own, .. } = checked;
    let started = config.otlp_endpoint.as_ref().and_then(|endpoint| {
        let resource = otlp::resource(checked.layout.cluster(), own);
        let started = Exporter::start(&own.name, endpoint, resource, Arc::clone(metrics));
        started
            .inspect_err(|error| {
                let node = &own.name;
                tracing::error!(node, %error, "failed to start telemetry thread");
            })
            .ok()
    });
    let (spans, exporter) = started.unzip();
    // The level is read once, so that requests take no time for this.
    let is_logged = tracing::enabled!(tracing::Level::DEBUG);
    let tracer = (is_logged || spans.is_some()).then(|| {
        let sample_percent = config.otlp_sample_percent as u32;
        Tracer::new(&own.name, is_logged, spans, sample_percent)
    });
    (tracer, exporter)
}

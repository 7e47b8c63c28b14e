//! The metrics of traces.

use prometheus_client::metrics::counter::Counter;

use super::make::Maker;

/// Counts the spans that this node has recorded.
pub(crate) struct Spans {
    pub(crate) exported: Counter,
    pub(crate) dropped: Counter,
}

impl Spans {
    pub(super) fn new(make: &mut Maker) -> Self {
        Spans {
            exported: make.counter(
                "spans_exported",
                "Spans of traces that the OpenTelemetry collector accepted",
            ),
            dropped: make.counter(
                "spans_dropped",
                "Spans of traces that were lost, because the OpenTelemetry collector was \
                 unreachable, too slow, or refused them",
            ),
        }
    }
}

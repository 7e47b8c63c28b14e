//! One operation in a trace, as one node saw it.

use std::time::{Duration, SystemTime};

/// The node's role in a span. The discriminants are OTLP's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpanKind {
    /// An operation within the node.
    Internal = 1,
    /// The node received a request.
    Server = 2,
    /// The node sent a request.
    Client = 3,
}

/// A span that has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) trace_id: u128,
    /// Whether the span is sampled for export.
    pub(super) is_sampled: bool,
    pub(super) id: u64,
    /// The parent span's id, or 0 for a root span.
    pub(super) parent: u64,
    pub(super) kind: SpanKind,
    pub(super) name: &'static str,
    pub(super) began: SystemTime,
    pub(super) took: Duration,
    /// Attribute names and values. These must never include user keys or values, which may be
    /// private.
    pub(super) attributes: Vec<(&'static str, String)>,
    pub(super) is_error: bool,
}

impl Span {
    /// Writes the span to the log of this node.
    pub(super) fn log(&self, node: &str) {
        let attribute = |name| {
            self.attributes
                .iter()
                .find_map(|(key, value)| (*key == name).then_some(value.as_str()))
        };
        tracing::debug!(
            node,
            request_id = format!("{:032x}", self.trace_id),
            step = self.name,
            bucket = attribute("quorate.bucket"),
            peer = attribute("quorate.peer"),
            outcome = attribute("quorate.outcome"),
            reason = attribute("quorate.reason"),
            duration_us = self.took.as_micros() as u64,
            "span finished"
        );
    }
}

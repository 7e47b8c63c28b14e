//! One operation in a trace, as one node saw it.

use std::time::{Duration, SystemTime};

/// The role of the node. The numbers are those of OTLP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpanKind {
    /// The node did something itself.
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
    /// Whether the exporter gets the span.
    pub(super) is_sampled: bool,
    pub(super) id: u64,
    /// The id of the span that caused this one. 0 if the trace begins with this span.
    pub(super) parent: u64,
    pub(super) kind: SpanKind,
    pub(super) name: &'static str,
    pub(super) began: SystemTime,
    pub(super) took: Duration,
    /// Names and values. Keys and values of clients must not appear here, because they may be
    /// private.
    pub(super) attributes: Vec<(&'static str, String)>,
    pub(super) is_error: bool,
}

impl Span {
    /// Writes the span to the log of this node.
    pub(super) fn log(&self, node: &str) {
        let attribute = |name| {
            let mut pairs = self.attributes.iter();
            pairs.find_map(|(key, value)| (*key == name).then_some(value.as_str()))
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

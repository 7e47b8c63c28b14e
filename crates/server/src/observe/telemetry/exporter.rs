//! Sends spans to the OpenTelemetry collector from a dedicated thread.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use quorate_report::is_loopback;
use serde_json::Value;
use ureq::http::Uri;

use super::otlp;
use super::span::Span;
use crate::observe::metrics::Metrics;

/// The capacity of the span queue. A full queue takes a few megabytes.
const QUEUE_MAX: usize = 8192;

/// The maximum number of spans in one request.
const BATCH_MAX: usize = 512;

/// How long the exporter waits for more spans to fill a batch.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// The timeout for requests to the collector.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

/// The backoff before each retry of a failed request.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];

/// Whether the host of a URL is a loopback address.
fn is_local(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else {
        return false;
    };
    let port = url.port_u16().unwrap_or(80);
    url.host()
        .is_some_and(|host| is_loopback(&format!("{host}:{port}")))
}

/// The sending side of the span queue.
pub(super) struct SpanQueue {
    sender: SyncSender<Span>,
    dropped: Counter,
}

impl SpanQueue {
    pub(super) fn new(len_max: usize, dropped: Counter) -> (Self, Receiver<Span>) {
        let (sender, spans) = sync_channel(len_max);
        (SpanQueue { sender, dropped }, spans)
    }

    /// Adds a span. Never blocks: if the queue is full, the span is dropped.
    pub(super) fn push(&self, span: Span) {
        if self.sender.try_send(span).is_err() {
            self.count_dropped();
        }
    }

    /// Counts a span that was dropped.
    pub(super) fn count_dropped(&self) {
        self.dropped.inc();
    }
}

/// A handle to the exporter thread, which exits once the [`SpanQueue`] is dropped and drained.
pub(crate) struct Exporter {
    /// Never receives a message, but disconnects when the thread exits.
    ended: Receiver<()>,
}

impl Exporter {
    /// Starts the thread. `node` is the name of the node, `endpoint` the URL of the collector.
    pub(super) fn start(
        node: &str,
        endpoint: &str,
        resource: Value,
        metrics: Arc<Metrics>,
    ) -> io::Result<(SpanQueue, Exporter)> {
        let (queue, spans) = SpanQueue::new(QUEUE_MAX, metrics.spans.spans_dropped.clone());
        let mut config = ureq::Agent::config_builder().timeout_global(Some(REQUEST_TIME_MAX));
        // A proxy from the environment cannot reach a collector on this machine.
        if is_local(endpoint) {
            config = config.proxy(None);
        }
        let (running, ended) = channel();
        let worker = Worker {
            collector: Collector {
                node: node.to_owned(),
                url: format!("{endpoint}/v1/traces"),
                agent: config.build().into(),
                is_failing: false,
            },
            resource,
            metrics,
            spans,
            _running: running,
        };
        thread::Builder::new()
            .name(format!("{node} telemetry"))
            .spawn(|| worker.run())?;
        Ok((queue, Exporter { ended }))
    }

    /// Waits up to `timeout` for the remaining spans to be sent. The [`SpanQueue`] must have been
    /// dropped.
    pub(crate) fn finish(self, timeout: Duration) {
        // This always returns an error: either the thread exited or the timeout expired.
        let _ = self.ended.recv_timeout(timeout);
    }
}

/// The state of the exporter thread.
struct Worker {
    collector: Collector,
    /// The OTLP resource that describes this node.
    resource: Value,
    metrics: Arc<Metrics>,
    spans: Receiver<Span>,
    _running: Sender<()>,
}

impl Worker {
    fn run(mut self) {
        loop {
            let (batch, is_open) = self.next_batch();
            if !batch.is_empty() {
                let is_sent = self.collector.send(&otlp::traces(&self.resource, &batch));
                let counters = &self.metrics.spans;
                let counter = if is_sent {
                    &counters.spans_exported
                } else {
                    &counters.spans_dropped
                };
                counter.inc_by(batch.len() as u64);
            }
            if !is_open {
                return;
            }
        }
    }

    /// Waits for a span, and collects more until the batch is full or [`BATCH_DELAY`] has passed.
    /// Also returns whether more spans may follow.
    fn next_batch(&self) -> (Vec<Span>, bool) {
        let Ok(first) = self.spans.recv() else {
            return (Vec::new(), false);
        };
        let deadline = Instant::now() + BATCH_DELAY;
        let mut batch = vec![first];
        while batch.len() < BATCH_MAX {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.spans.recv_timeout(remaining) {
                Ok(span) => batch.push(span),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return (batch, false),
            }
        }
        (batch, true)
    }
}

/// An HTTP client for the collector's trace endpoint.
struct Collector {
    node: String,
    url: String,
    agent: ureq::Agent,
    /// Whether the last request failed.
    is_failing: bool,
}

impl Collector {
    /// Sends a request, and returns whether the collector accepted it. Transient errors are
    /// retried, unless the previous request also failed. Only changes between success and failure
    /// are logged.
    fn send(&mut self, body: &Value) -> bool {
        let body = body.to_string();
        let mut result = self.post(&body);
        for delay in RETRY_DELAYS {
            if self.is_failing || !result.as_ref().is_err_and(is_transient) {
                break;
            }
            thread::sleep(delay);
            result = self.post(&body);
        }
        let Collector { node, url, .. } = &*self;
        match &result {
            Err(error) if !self.is_failing => {
                tracing::warn!(node, url, %error, "failed to export traces to OpenTelemetry \
                    collector; dropping data");
            }
            Ok(()) if self.is_failing => {
                tracing::info!(
                    node,
                    url,
                    "resumed exporting traces to OpenTelemetry collector"
                );
            }
            _ => {}
        }
        self.is_failing = result.is_err();
        result.is_ok()
    }

    fn post(&self, body: &str) -> Result<(), ureq::Error> {
        let request = self.agent.post(&self.url).content_type("application/json");
        let mut response = request.send(body)?;
        // Read the response body, so that the connection can be reused.
        response.body_mut().read_to_vec().map(drop)
    }
}

/// Whether a retry may succeed. The OTLP specification lists these status codes as retryable.
fn is_transient(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::StatusCode(status) => matches!(status, 429 | 502 | 503 | 504),
        _ => true,
    }
}

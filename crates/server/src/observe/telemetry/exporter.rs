//! Sends spans and metrics to the collector, on a thread of its own.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use prometheus_client::metrics::counter::Counter;
use serde_json::Value;

use super::span::Span;
use super::{open_metrics, otlp};
use crate::observe::metrics::Metrics;

/// The maximum number of spans that wait for the exporter. They take a few megabytes.
const QUEUE_MAX: usize = 8192;

/// The maximum number of spans in one request.
const BATCH_MAX: usize = 512;

/// How long a span waits for others, so that they share a request.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// How often the metrics are sent.
const METRICS_INTERVAL: Duration = Duration::from_secs(15);

/// The time limit of a request to the collector.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

/// The pauses before a failed request is sent again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];

/// The sending side of the queue of spans.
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

/// The thread that sends spans and metrics. It ends once the [`SpanQueue`] is dropped and
/// everything is sent.
pub(crate) struct Exporter {
    /// Receives nothing. It is disconnected when the thread ends.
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
        let config = ureq::Agent::config_builder().timeout_global(Some(REQUEST_TIME_MAX));
        let agent: ureq::Agent = config.build().into();
        let signal = |name| Signal {
            name,
            node: node.to_owned(),
            url: format!("{endpoint}/v1/{name}"),
            agent: agent.clone(),
            is_failing: false,
        };
        let (running, ended) = channel();
        let worker = Worker {
            trace_signal: signal("traces"),
            metric_signal: signal("metrics"),
            resource,
            metrics,
            spans,
            began: SystemTime::now(),
            _running: running,
        };
        thread::Builder::new()
            .name(format!("{node} telemetry"))
            .spawn(|| worker.run())?;
        Ok((queue, Exporter { ended }))
    }

    /// Waits until everything is sent, but no longer than this. The [`SpanQueue`] must have been
    /// dropped.
    pub(crate) fn finish(self, within: Duration) {
        // Both results are an error: the thread has ended, or the time is over.
        let _ = self.ended.recv_timeout(within);
    }
}

/// The state of the thread.
struct Worker {
    trace_signal: Signal,
    metric_signal: Signal,
    /// Describes the node, in OTLP.
    resource: Value,
    metrics: Arc<Metrics>,
    spans: Receiver<Span>,
    /// When the metrics began to count.
    began: SystemTime,
    _running: Sender<()>,
}

impl Worker {
    fn run(mut self) {
        let mut metrics_due = Instant::now();
        loop {
            let (batch, is_open) = self.next_batch(metrics_due);
            if !batch.is_empty() {
                let is_sent = self
                    .trace_signal
                    .send(&otlp::traces(&self.resource, &batch));
                let counters = &self.metrics.spans;
                let counter = if is_sent {
                    &counters.spans_exported
                } else {
                    &counters.spans_dropped
                };
                counter.inc_by(batch.len() as u64);
            }
            if !is_open || Instant::now() >= metrics_due {
                let text = self.metrics.text();
                let metrics = open_metrics::to_otlp(&text, self.began, SystemTime::now());
                self.metric_signal
                    .send(&otlp::metrics(&self.resource, &metrics));
                metrics_due = Instant::now() + METRICS_INTERVAL;
            }
            if !is_open {
                return;
            }
        }
    }

    /// Collects spans until the batch is full, or its first span has waited for [`BATCH_DELAY`], or
    /// `until`. Also returns whether more spans may follow.
    fn next_batch(&self, mut until: Instant) -> (Vec<Span>, bool) {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX {
            let left = until.saturating_duration_since(Instant::now());
            match self.spans.recv_timeout(left) {
                Ok(span) => {
                    if batch.is_empty() {
                        until = until.min(Instant::now() + BATCH_DELAY);
                    }
                    batch.push(span);
                }
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return (batch, false),
            }
        }
        (batch, true)
    }
}

/// One kind of data that the collector may accept. Some accept traces and no metrics.
struct Signal {
    name: &'static str,
    node: String,
    url: String,
    agent: ureq::Agent,
    /// Whether the last request failed.
    is_failing: bool,
}

impl Signal {
    /// Sends a request, and returns whether the collector accepted it. A request that fails is
    /// sent again a few times, unless the one before it has failed too. The log shows only when
    /// failures begin and end.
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
        let Signal {
            name, node, url, ..
        } = &*self;
        match &result {
            Err(error) if !self.is_failing => {
                tracing::warn!(node, url, %error, "failed to export {name} to OpenTelemetry \
                    collector; dropping data");
            }
            Ok(()) if self.is_failing => {
                tracing::info!(
                    node,
                    url,
                    "resumed exporting {name} to OpenTelemetry collector"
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
        // The connection is used again only if the response was read.
        response.body_mut().read_to_vec().map(drop)
    }
}

/// Whether the same request may succeed later. The specification of OTLP lists these statuses.
fn is_transient(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::StatusCode(status) => matches!(status, 429 | 502 | 503 | 504),
        _ => true,
    }
}

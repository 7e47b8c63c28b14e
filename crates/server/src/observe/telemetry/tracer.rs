//! Records trace spans by observing the sans-I/O node's inputs and outputs. Spans of sampled traces
//! go to the exporter, and at debug level all spans are logged. The gateway assigns a trace to
//! every HTTP request, so the debug log shows each node's work for that request.
//!
//! A request begins a span, and its response ends it. When a span begins, the tracer writes the
//! span id into the request header, and the node copies it to every message that it sends for that
//! request. Spans therefore link to their parents across nodes, although `quorate-node` knows
//! nothing about spans.
//!
//! | a span for | begins with | ends with |
//! |---|---|---|
//! | a client's request | `Input::Request` | `Output::Response` |
//! | a request from another node | `Input::Message` | `Output::Send` with the response |
//! | a request to another node | `Output::Send` | `Input::Message` with the response |
//! | the coordinator's own replica | `Output::LocalReplica` | the same |

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use quorate_access::audit::bounded;
use quorate_node::{Caller, Input, LocalReplicaEvent, Output, SmallMap};
use quorate_protocol::{
    Header, Message, ReplicaReply, ReplicaRequest, Request, RequestId, Route, TIMEOUT_MAX, Trace,
};
use quorate_ring::NodeId;

use super::exporter::SpanQueue;
use super::outcome::SpanOutcome;
use super::span::{Span, SpanKind};

/// The maximum number of open spans. At the limit, new spans are dropped.
const OPEN_MAX: usize = 16 * 1024;

/// How long after its request's timeout an unanswered span ends. Without this margin, the span
/// could end just before a response that is sent exactly at the timeout.
const GRACE: Duration = Duration::from_secs(1);

/// Identifies an open span by the response that will end it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum SpanKey {
    ToClient(Caller),
    ToNode(NodeId, RequestId),
    FromNode(NodeId, RequestId),
}

/// A span that has not ended.
struct OpenSpan {
    span: Span,
    since: Instant,
    /// The deadline at which the span ends if no response has arrived.
    until: Instant,
}

/// Records the spans of one node.
pub(crate) struct Tracer {
    /// The name of the node.
    node: String,
    /// Whether to log all spans.
    is_logged: bool,
    /// The exporter's queue, if spans are exported.
    exported: Option<SpanQueue>,
    /// The sampling percentage for requests whose client made no sampling decision.
    sample_percent: u32,
    open: HashMap<SpanKey, OpenSpan>,
}

impl Tracer {
    pub(super) fn new(
        node: &str,
        is_logged: bool,
        exported: Option<SpanQueue>,
        sample_percent: u32,
    ) -> Self {
        Tracer {
            node: node.to_owned(),
            is_logged,
            exported,
            sample_percent,
            open: HashMap::new(),
        }
    }

    /// Records an input. Must be called before the sans-I/O node handles it, because this rewrites
    /// request headers.
    pub(crate) fn on_input(&mut self, input: &mut Input) {
        match input {
            Input::Request(caller, header, request) => {
                self.sample(header);
                self.begin_request(SpanKey::ToClient(*caller), header, request);
            }
            Input::Message(from, Message::Request(id, header, request)) => {
                self.begin_request(SpanKey::ToNode(*from, *id), header, request);
            }
            Input::Message(from, Message::Replica(id, header, request)) => {
                let route = request_route(request);
                // Use the coordinator as the requester of a relayed request, because it gets the
                // reply.
                let requester = route.and_then(|route| route.coordinator).unwrap_or(*from);
                let span_key = SpanKey::ToNode(requester, *id);
                self.begin(
                    span_key,
                    SpanKind::Server,
                    header,
                    request_name(request),
                    None,
                );
                if route.is_some_and(|route| route.quiet) {
                    self.end(span_key, SpanOutcome::UNCONFIRMED);
                }
            }
            Input::Message(from, Message::Response(id, response)) => {
                self.end(
                    SpanKey::FromNode(*from, *id),
                    SpanOutcome::from_response(response),
                );
            }
            Input::Message(from, Message::Reply(id, reply)) => {
                self.on_reply(SpanKey::FromNode(*from, *id), reply);
            }
            Input::Down(node) => {
                self.end_all(
                    SpanOutcome::LOST,
                    |span_key, _| matches!(span_key, SpanKey::FromNode(from, _) if from == node),
                );
            }
            // `HostStats` arrives once a second, so it serves as the timer for overdue spans.
            Input::HostStats(_) => self.end_overdue(Instant::now()),
            _ => {}
        }
    }

    /// Records an output. Must be called before the driver executes it, because this rewrites
    /// request headers. `peers` maps node ids to names.
    pub(crate) fn on_output(&mut self, output: &mut Output, peers: &SmallMap<NodeId, String>) {
        match output {
            Output::Send(to, Message::Request(id, header, request)) => {
                let peer = peers.get(to).map(|name| ("quorate.peer", name.as_str()));
                let span_key = SpanKey::FromNode(*to, *id);
                self.begin(span_key, SpanKind::Client, header, request.name(), peer);
            }
            Output::Send(to, Message::Replica(id, header, request)) => {
                let peer = peers.get(to).map(|name| ("quorate.peer", name.as_str()));
                let span_key = SpanKey::FromNode(*to, *id);
                self.begin(
                    span_key,
                    SpanKind::Client,
                    header,
                    request_name(request),
                    peer,
                );
                if request_route(request).is_some_and(|r| r.quiet || r.coordinator.is_some()) {
                    self.end(span_key, SpanOutcome::UNCONFIRMED);
                }
            }
            Output::Send(to, Message::Response(id, response)) => {
                self.end(
                    SpanKey::ToNode(*to, *id),
                    SpanOutcome::from_response(response),
                );
            }
            Output::Send(to, Message::Reply(id, reply)) => {
                self.on_reply(SpanKey::ToNode(*to, *id), reply);
            }
            Output::Response(caller, response) => {
                self.end(
                    SpanKey::ToClient(*caller),
                    SpanOutcome::from_response(response),
                );
            }
            Output::LocalReplica(step) => self.record_own_replica(step),
            Output::Send(_, Message::Abandon(_))
            | Output::Event(_)
            | Output::SlowRequest(_)
            | Output::LimitReached(..)
            | Output::Overwrite(_)
            | Output::Changed(..) => {}
        }
    }

    /// Makes the sampling decision if the client has not made one. Admin requests are never
    /// sampled, because nodes constantly send some of them to themselves.
    fn sample(&self, header: &mut Header) {
        let is_undecided = header.trace.is_none_or(|trace| trace.span_id == 0);
        let is_exported = self.exported.is_some() && !header.is_admin;
        if is_undecided && is_exported && rand::random_ratio(self.sample_percent, 100) {
            let trace = header.trace.get_or_insert_with(|| Trace {
                trace_id: rand::random::<u128>() | 1,
                span_id: 0,
                flags: 0,
            });
            trace.flags |= 1;
        }
    }

    fn begin_request(&mut self, span_key: SpanKey, header: &mut Header, request: &Request) {
        let bucket = request
            .buckets()
            .next()
            .map(|bucket| ("quorate.bucket", bucket));
        self.begin(span_key, SpanKind::Server, header, request.name(), bucket);
    }

    /// Begins a span if the request's trace is recorded, and makes it the parent span in `header`.
    fn begin(
        &mut self,
        span_key: SpanKey,
        kind: SpanKind,
        header: &mut Header,
        name: &'static str,
        attribute: Option<(&'static str, &str)>,
    ) {
        let Some(trace) = header
            .trace
            .as_mut()
            .filter(|trace| self.should_record(trace))
        else {
            return;
        };
        if self.open.len() >= OPEN_MAX {
            if trace.is_sampled()
                && let Some(exported) = &self.exported
            {
                exported.count_dropped();
            }
            return;
        }
        let id = new_span_id();
        let span = Span {
            trace_id: trace.trace_id,
            is_sampled: trace.is_sampled(),
            id,
            parent: std::mem::replace(&mut trace.span_id, id),
            kind,
            name,
            began: SystemTime::now(),
            took: Duration::ZERO,
            attributes: attribute
                .into_iter()
                .map(|(name, value)| (name, bounded(value)))
                .collect(),
            is_error: false,
        };
        let since = Instant::now();
        let timeout = match header.timeout_ms {
            0 => TIMEOUT_MAX,
            timeout_ms => Duration::from_millis(timeout_ms.into()),
        };
        // End any open span with the same key, because a retry to the same node may reuse the
        // request id.
        self.end(span_key, SpanOutcome::UNANSWERED);
        let until = since + timeout + GRACE;
        self.open.insert(span_key, OpenSpan { span, since, until });
    }

    fn should_record(&self, trace: &Trace) -> bool {
        self.is_logged || trace.is_sampled()
    }

    fn on_reply(&mut self, span_key: SpanKey, reply: &ReplicaReply) {
        // `NotForwarded` is sent in addition to the actual reply, so it does not end the span.
        if !matches!(reply, ReplicaReply::NotForwarded(_)) {
            self.end(span_key, SpanOutcome::from_reply(reply));
        }
    }

    /// Ends the open span with this key, if there is one.
    fn end(&mut self, span_key: SpanKey, outcome: SpanOutcome) {
        let Some(OpenSpan {
            mut span, since, ..
        }) = self.open.remove(&span_key)
        else {
            return;
        };
        span.took = since.elapsed();
        span.is_error = outcome.is_error;
        span.attributes
            .push(("quorate.outcome", outcome.what.to_owned()));
        let reason = outcome
            .reason
            .map(|reason| ("quorate.reason", reason.to_owned()));
        span.attributes.extend(reason);
        self.record(span);
    }

    /// Logs and exports a span that has ended.
    fn record(&self, span: Span) {
        if self.is_logged {
            span.log(&self.node);
        }
        if span.is_sampled
            && let Some(exported) = &self.exported
        {
            exported.push(span);
        }
    }

    fn end_overdue(&mut self, now: Instant) {
        self.end_all(SpanOutcome::UNANSWERED, |_, open| open.until <= now);
    }

    fn end_all(&mut self, outcome: SpanOutcome, should_end: impl Fn(&SpanKey, &OpenSpan) -> bool) {
        let keys: Vec<SpanKey> = self
            .open
            .iter()
            .filter(|(key, open)| should_end(key, open))
            .map(|(key, _)| *key)
            .collect();
        for span_key in keys {
            self.end(span_key, outcome);
        }
    }

    /// Records a span for the coordinator's local replica. The sans-I/O node reports this work
    /// explicitly, because it involves no message.
    fn record_own_replica(&self, step: &LocalReplicaEvent) {
        if !self.should_record(&step.trace) {
            return;
        }
        self.record(Span {
            trace_id: step.trace.trace_id,
            is_sampled: step.trace.is_sampled(),
            id: new_span_id(),
            parent: step.trace.span_id,
            kind: SpanKind::Internal,
            name: "local replica",
            began: SystemTime::now() - step.after,
            took: step.after,
            attributes: vec![("quorate.outcome", step.what.to_owned())],
            is_error: false,
        });
    }
}

/// Returns a random span id. It is never 0, which means "no span".
fn new_span_id() -> u64 {
    rand::random::<u64>() | 1
}

/// Returns the span name for a replica request.
fn request_name(request: &ReplicaRequest) -> &'static str {
    match request {
        ReplicaRequest::Merge(_) => "merge",
        ReplicaRequest::Read(read) if read.digest_only => "read digest",
        ReplicaRequest::Read(_) => "read record",
        ReplicaRequest::Scan(_) => "list keys",
        ReplicaRequest::Bucket(_) => "merge bucket",
        ReplicaRequest::Buckets(_) => "list buckets",
        ReplicaRequest::Status => "get status",
        ReplicaRequest::Ownership(_) | ReplicaRequest::Permission(_) => "grant ownership",
        ReplicaRequest::Recall(_) => "return permission",
        ReplicaRequest::Stopping => "shutdown notice",
        ReplicaRequest::Consensus(message) => match message.phase {
            quorate_protocol::Phase::Prepare { .. } => "paxos prepare",
            quorate_protocol::Phase::Accept { .. } => "paxos accept",
        },
        ReplicaRequest::Maintenance(maintenance) => maintenance.name(),
        ReplicaRequest::Layout(layout) => layout.name(),
    }
}

fn request_route(request: &ReplicaRequest) -> Option<&Route> {
    match request {
        ReplicaRequest::Merge(merge) => Some(&merge.route),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::Receiver;

    use prometheus_client::metrics::counter::Counter;
    use quorate_protocol::{Get, KeyResponse, Options, Rejection, Response};

    use super::*;

    const CLIENT: Trace = Trace {
        trace_id: 0xabcd,
        span_id: 7,
        flags: 1,
    };
    const ID: RequestId = RequestId(5);

    /// The tracer of one node.
    struct TracerFixture {
        tracer: Tracer,
        ended: Receiver<Span>,
        dropped: Counter,
    }

    impl TracerFixture {
        fn new(sample_percent: u32) -> Self {
            let dropped = Counter::default();
            let (queue, ended) = SpanQueue::new(4, dropped.clone());
            TracerFixture {
                tracer: Tracer::new("node", false, Some(queue), sample_percent),
                ended,
                dropped,
            }
        }

        /// Submits a client request, and returns the header as the sans-I/O node would see it.
        fn submit(&mut self, header: Header) -> Header {
            let get = Request::Get(Get::new("cart", "ada", Options::default()));
            let mut input = Input::Request(Caller(1), header, get);
            self.tracer.on_input(&mut input);
            match input {
                Input::Request(_, header, _) => header,
                _ => unreachable!("the tracer changes only headers"),
            }
        }

        fn respond(&mut self, response: Response) {
            self.output(Output::Response(Caller(1), response));
        }

        fn input(&mut self, mut input: Input) {
            self.tracer.on_input(&mut input);
        }

        /// Returns the message that leaves the node.
        fn output(&mut self, mut output: Output) -> Option<Message> {
            let peers = SmallMap::from_iter([(NodeId(2), "node-2".to_owned())]);
            self.tracer.on_output(&mut output, &peers);
            match output {
                Output::Send(_, message) => Some(message),
                _ => None,
            }
        }

        fn span(&self) -> Span {
            self.ended.try_recv().expect("a span has ended")
        }
    }

    fn header(trace: Option<Trace>) -> Header {
        Header {
            trace,
            timeout_ms: 100,
            ..Header::default()
        }
    }

    fn status(header: Header) -> Message {
        Message::Replica(ID, header, ReplicaRequest::Status)
    }

    fn attribute<'a>(span: &'a Span, name: &str) -> Option<&'a str> {
        span.attributes
            .iter()
            .find_map(|(key, value)| (*key == name).then_some(value.as_str()))
    }

    #[test]
    fn each_span_is_the_child_of_its_cause_on_all_nodes() {
        let mut coordinator = TracerFixture::new(0);
        let mut replica = TracerFixture::new(0);
        let header = coordinator.submit(header(Some(CLIENT)));
        let own = LocalReplicaEvent {
            trace: header.trace.unwrap(),
            what: "record",
            after: Duration::from_millis(3),
        };
        let sent = coordinator.output(Output::Send(NodeId(2), status(header)));
        replica.input(Input::Message(NodeId(1), sent.unwrap()));
        let rejected = Message::Reply(ID, ReplicaReply::Rejected(Rejection::Overloaded));
        let reply = replica.output(Output::Send(NodeId(1), rejected));
        coordinator.input(Input::Message(NodeId(2), reply.unwrap()));
        coordinator.output(Output::LocalReplica(own));
        coordinator.respond(KeyResponse::Absent.into());

        let sent = coordinator.span();
        let own = coordinator.span();
        let get = coordinator.span();
        let received = replica.span();
        for span in [&get, &own, &sent, &received] {
            assert_eq!(span.trace_id, CLIENT.trace_id);
        }
        assert_eq!((get.name, get.kind), ("get", SpanKind::Server));
        assert_eq!(get.parent, CLIENT.span_id);
        assert_eq!(attribute(&get, "quorate.bucket"), Some("cart"));
        assert_eq!(attribute(&get, "quorate.outcome"), Some("Absent"));
        assert!(!format!("{get:?}").contains("ada"), "keys are private");
        assert_eq!((own.parent, own.took), (get.id, Duration::from_millis(3)));
        assert_eq!((sent.parent, sent.kind), (get.id, SpanKind::Client));
        assert_eq!(attribute(&sent, "quorate.peer"), Some("node-2"));
        assert_eq!(
            (received.parent, received.kind),
            (sent.id, SpanKind::Server)
        );
        for span in [&sent, &received] {
            assert_eq!(attribute(span, "quorate.reason"), Some("overloaded"));
            assert!(span.is_error);
        }
    }

    #[test]
    fn requests_without_a_response_still_end_their_spans() {
        let mut node = TracerFixture::new(0);
        let send = |node: &mut TracerFixture| {
            node.output(Output::Send(NodeId(2), status(header(Some(CLIENT)))));
        };
        send(&mut node);
        node.input(Input::Down(NodeId(3)));
        assert!(node.ended.try_recv().is_err(), "another node is down");
        node.input(Input::Down(NodeId(2)));
        assert_eq!(attribute(&node.span(), "quorate.outcome"), Some("lost"));

        send(&mut node);
        node.input(Input::HostStats(Box::default()));
        assert!(node.ended.try_recv().is_err(), "there is time left");
        node.tracer
            .end_overdue(Instant::now() + Duration::from_secs(2));
        let unanswered = node.span();
        assert_eq!(
            attribute(&unanswered, "quorate.outcome"),
            Some("no response")
        );
        assert!(unanswered.is_error);
    }

    #[test]
    fn node_samples_only_requests_without_a_client_decision() {
        let unsampled = Trace { flags: 0, ..CLIENT };
        let undecided = Trace {
            span_id: 0,
            ..unsampled
        };
        let mut all = TracerFixture::new(100);
        assert_eq!(all.submit(header(Some(unsampled))).trace, Some(unsampled));
        let command = Header {
            is_admin: true,
            ..header(None)
        };
        assert_eq!(all.submit(command).trace, None);
        all.respond(KeyResponse::Absent.into());
        assert!(all.ended.try_recv().is_err(), "neither is sampled");
        for trace in [Some(undecided), None] {
            let given = all.submit(header(trace)).trace.expect("a sampled trace");
            assert!(given.is_sampled());
            all.respond(KeyResponse::Absent.into());
            let root = all.span();
            assert_eq!((root.parent, root.id), (0, given.span_id));
            assert_eq!(root.trace_id, given.trace_id);
            assert!(trace.is_none_or(|trace| trace.trace_id == given.trace_id));
        }
        let mut none = TracerFixture::new(0);
        assert_eq!(none.submit(header(Some(undecided))).trace, Some(undecided));
        assert_eq!(none.submit(header(None)).trace, None);
    }

    #[test]
    fn spans_beyond_the_queue_are_dropped_and_counted() {
        let mut node = TracerFixture::new(0);
        for _ in 0..6 {
            node.submit(header(Some(CLIENT)));
            node.respond(KeyResponse::Absent.into());
        }
        assert_eq!(node.dropped.get(), 2);
        assert_eq!(node.ended.try_iter().count(), 4);
    }
}

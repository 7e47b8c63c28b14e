//! Traces arrive at an OpenTelemetry collector.

use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::Uri;
use axum::{Json, Router};
use serde_json::{Value, json};

use crate::common::{Cluster, plans, send_request, until};

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CLIENT_SPAN: &str = "00f067aa0ba902b7";

type CollectedRequests = Arc<Mutex<Vec<(String, Value)>>>;

/// A collector that keeps everything that it receives, with the path of each request.
struct Collector {
    endpoint: String,
    requests: CollectedRequests,
}

impl Collector {
    /// Starts a collector, which runs until the process ends.
    fn start() -> Self {
        async fn receive(
            State(requests): State<CollectedRequests>,
            path: Uri,
            Json(body): Json<Value>,
        ) -> Json<Value> {
            let mut requests = requests.lock().unwrap();
            requests.push((path.to_string(), body));
            Json(json!({}))
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let requests = CollectedRequests::default();
        let app = Router::new().fallback(receive).with_state(requests.clone());
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                axum::serve(listener, app).await.unwrap();
            });
        });
        Collector { endpoint, requests }
    }

    /// The received spans of the test's trace, each with the name of its node.
    fn spans(&self) -> Vec<(String, Value)> {
        let requests = self.requests.lock().unwrap();
        let mut spans = Vec::new();
        for (path, body) in requests.iter() {
            assert_eq!(path, "/v1/traces");
            for resource in body["resourceSpans"].as_array().unwrap() {
                let node = attribute(&resource["resource"], "quorate.node").unwrap();
                for scope in resource["scopeSpans"].as_array().unwrap() {
                    let received = scope["spans"].as_array().unwrap();
                    spans.extend(received.iter().map(|span| (node.clone(), span.clone())));
                }
            }
        }
        spans.retain(|(_, span)| span["traceId"] == TRACE_ID);
        spans
    }
}

/// Returns the value of a counter without labels on the first node.
fn counter(cluster: &Cluster, name: &str) -> u64 {
    let url = format!("http://{}/metrics", cluster.report.nodes[0].http);
    let metrics = send_request("GET", &url, &[], "").body;
    let prefix = format!("{name} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
    value.expect("the metric is exported").parse().unwrap()
}

fn attribute(of: &Value, name: &str) -> Option<String> {
    let pair = of["attributes"]
        .as_array()?
        .iter()
        .find(|pair| pair["key"] == name)?;
    Some(pair["value"]["stringValue"].as_str()?.to_owned())
}

#[test]
#[ignore = "slow"]
fn a_put_is_one_trace_with_a_span_for_each_replica() {
    let collector = Collector::start();
    let settings = format!("otlp_endpoint = \"{}\"", collector.endpoint);
    let cluster = Cluster::start_with(&plans(3), &settings);
    let traceparent = format!("00-{TRACE_ID}-{CLIENT_SPAN}-01");
    // Without a context, the coordinator may read first, until it has compared itself with the
    // other replicas.
    let trace = [
        ("traceparent", traceparent.as_str()),
        ("quorate-context", "none"),
    ];
    let stored = cluster.http(0, "PUT", "cart/keys/private", &trace, "secret");
    assert_eq!(stored.status, 204, "{stored:?}");
    until("the spans of all three nodes", || {
        collector.spans().len() >= 6
    });

    let spans = collector.spans();
    assert_eq!(spans.len(), 6, "{spans:#?}");
    let children = |parent: &Value| {
        let of_parent = |(_, span): &&(String, Value)| span["parentSpanId"] == *parent;
        spans.iter().filter(of_parent).collect::<Vec<_>>()
    };
    let roots = children(&CLIENT_SPAN.into());
    let [(node, put)] = &roots[..] else {
        panic!("one span belongs to the client's: {roots:#?}");
    };
    assert_eq!((node.as_str(), &put["name"]), ("node-1", &json!("put")));
    assert_eq!(attribute(put, "quorate.bucket").as_deref(), Some("cart"));
    assert_eq!(
        attribute(put, "quorate.outcome").as_deref(),
        Some("Written")
    );

    // The coordinator has its own copy, and sends the write to the two other replicas.
    let mut replicas = Vec::new();
    for (node, span) in children(&put["spanId"]) {
        assert_eq!(node, "node-1");
        match attribute(span, "quorate.peer") {
            None => {
                assert_eq!(span["name"], "local replica");
                replicas.push(node.clone());
            }
            Some(peer) => {
                let received = children(&span["spanId"]);
                assert_eq!(received.len(), 1, "{received:#?}");
                let (replica, merge) = received[0];
                assert_eq!((replica, &merge["name"]), (&peer, &json!("merge")));
                replicas.push(peer);
            }
        }
    }
    replicas.sort_unstable();
    assert_eq!(replicas, ["node-1", "node-2", "node-3"]);

    let all = format!("{:?}", collector.requests.lock().unwrap());
    assert!(!all.contains("private") && !all.contains("secret"), "{all}");

    until("the count of exported spans", || {
        counter(&cluster, "quorate_spans_exported_total") >= 4
    });
}

#[test]
fn without_its_collector_a_node_drops_and_counts_spans() {
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = unused.local_addr().unwrap();
    drop(unused);
    let settings = format!("otlp_endpoint = \"http://{address}\"\notlp_sample_percent = 100");
    let cluster = Cluster::start_with(&plans(1), &settings);
    assert_eq!(cluster.put(0, "b/keys/k", "x").status, 204);
    until("dropped spans", || {
        counter(&cluster, "quorate_spans_dropped_total") > 0
    });
}

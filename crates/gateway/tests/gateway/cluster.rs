//! Tests the routes about the cluster and the node.

use quorate_protocol::{
    ClusterStatus, DescribeResponse, KeyResponse, LayoutChange, LiveLayouts, MaintenanceStatus,
    NodeLayoutStatus, NodeStatus, ProposedLayout, Rejection, RepairRequest, Request, Response,
};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};

use crate::common::{BUSY, TestGateway, quorum_timeout};

const LAYOUT: &str = r#"{"any": "JSON"}"#;

#[tokio::test]
async fn the_layout_is_returned_unchanged() {
    let http = TestGateway::new();
    http.store.script(Response::Described(DescribeResponse {
        node: "node-1".into(),
        not_ready: None,
        layout: LAYOUT.into(),
        can_sample: None,
        time_ms: None,
    }));
    let reply = http.get("/v1/cluster/layout").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(reply.body, LAYOUT);
    let (header, request) = http.store.last_call();
    assert_eq!(request, Request::Describe);
    assert!(header.trace.is_some());
    let head = http
        .send_request("HEAD", "/v1/cluster/layout", &[], "")
        .await;
    assert_eq!((head.status.as_u16(), head.body.len()), (200, 0));
    assert_eq!(head.header("content-length"), LAYOUT.len().to_string());
}

#[tokio::test]
async fn errors_are_problem_documents() {
    let http = TestGateway::new();
    for route in ["/v1/cluster", "/v1/cluster/layout", "/v1/cluster/progress"] {
        http.store.script(Response::Rejected(Rejection::Overloaded));
        http.get(route).await.problem(503, "overloaded");
        http.store
            .script(Response::QuorumTimeout(quorum_timeout(false)));
        http.get(route).await.problem(504, "quorum-timeout");
        http.store.script(KeyResponse::Absent.into());
        http.get(route).await.problem(500, "internal");
        let asked = http.store.calls().len();
        http.post(route, "")
            .await
            .problem(405, "method-not-allowed");
        let problem = http.get(&format!("{route}?verbose=true")).await;
        problem.problem(400, "bad-parameter");
        assert_eq!(http.store.calls().len(), asked, "nothing was asked");
    }
    // The backend returns a status instead of a layout, and then a layout that cannot be decoded.
    http.store.script(Response::Status(ClusterStatus {
        node: "node-1".into(),
        nodes: vec![NodeStatus::default()],
        ..ClusterStatus::default()
    }));
    http.get("/v1/cluster").await.problem(500, "internal");
    http.get("/v1/cluster/").await.problem(404, "no-such-route");
}

#[tokio::test]
async fn metrics_are_read_only() {
    let http = TestGateway::new();
    http.get("/metrics").await.is(200);
    http.post("/metrics", "")
        .await
        .problem(405, "method-not-allowed");
}

#[tokio::test]
async fn a_repair_covers_one_partition_or_all() {
    let http = TestGateway::new();
    let path = "/v1/cluster/repair";
    let reply = http.post(&format!("{path}?partition=7"), "").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("content-type"), "application/json");
    assert_eq!(reply.json()["partition"], 7);
    assert_eq!(reply.json()["keys"], 7);
    let (header, request) = http.store.last_call();
    assert_eq!(request, Request::Repair(RepairRequest { partition: 7 }));
    assert_eq!(header.timeout_ms, 300_000);

    let mut spec = LayoutSpec::new(1, (1..=3).map(node).collect());
    spec.partitions = 8;
    let layout = Layout::first(ClusterId(7), spec).expect("a layout");
    http.store
        .lay_out(serde_json::to_vec(&layout).expect("JSON"));
    let reply = http.post(path, "").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("content-type"), "application/x-ndjson");
    let text = String::from_utf8(reply.body.to_vec()).expect("text");
    let lines: Vec<serde_json::Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    assert_eq!(lines.len(), 8);
    for (at, line) in lines.iter().enumerate() {
        assert_eq!(line["partition"], at);
        // One partition cannot be repaired, and the others are repaired all the same.
        let failed = at == usize::from(BUSY);
        assert_eq!(line["keys"], if failed { 0 } else { at });
        let unfinished = line["unfinished"].as_array().expect("a list");
        assert_eq!(unfinished.len(), usize::from(failed), "{line}");
    }
}

#[tokio::test]
async fn malformed_and_rejected_repairs_return_problems() {
    let http = TestGateway::new();
    let path = "/v1/cluster/repair";
    http.get(path).await.problem(405, "method-not-allowed");
    for query in ["partition=", "partition=x", "partition=65536", "all=1"] {
        http.post(&format!("{path}?{query}"), "")
            .await
            .problem(400, "bad-parameter");
    }
    http.store
        .script(Response::Rejected(Rejection::InvalidArgument(
            "none".into(),
        )));
    http.post(&format!("{path}?partition=9"), "")
        .await
        .problem(422, "invalid-argument");
}

fn node(id: u64) -> NodeSpec {
    NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: "eu".into(),
        zone: format!("z{id}"),
        weight: 1,
        quic: format!("10.0.0.{id}:1"),
        http: format!("10.0.0.{id}:2"),
        machine: None,
    }
}

/// Three nodes become nodes 1, 2 and 4, because the third was declared dead. The second does not
/// respond.
#[tokio::test]
async fn the_progress_of_a_layout_change_is_returned() {
    let first = Layout::first(
        ClusterId(1),
        LayoutSpec::new(1, (1..=3).map(node).collect()),
    )
    .unwrap();
    let layout = first.next([1, 2, 4].map(node).to_vec()).unwrap();
    let node_status = |id: u64, done| NodeStatus {
        id,
        maintenance: MaintenanceStatus {
            bootstrap_partitions: 256,
            bootstrap_partitions_done: done,
            pending_cleanup: 1,
            ..MaintenanceStatus::default()
        },
        ..NodeStatus::default()
    };
    let http = TestGateway::new();
    let mut live = LiveLayouts {
        current: first,
        changes: vec![LayoutChange {
            chosen: ProposedLayout {
                layout,
                dead: [NodeId(3)].into(),
            },
            bootstrapped: quorate_protocol::node_set([NodeId(1)]),
            final_sync_done: Default::default(),
        }],
        throttle: Default::default(),
    };
    let script = |live: &LiveLayouts| {
        http.store
            .script(Response::Layouts(Box::new(NodeLayoutStatus {
                node: "node-1".into(),
                live: live.clone(),
                history: Vec::new(),
                keyspaces: Vec::new(),
            })));
        let asked = http.store.calls().len();
        let status = Response::Status(ClusterStatus {
            node: "node-1".into(),
            nodes: vec![node_status(1, 256), node_status(4, 56)],
            silent: vec!["node-2".into()],
            ..ClusterStatus::default()
        });
        http.store.script_after(asked + 1, status);
    };
    script(&live);
    let reply = http.get("/v1/cluster/progress").await;
    assert_eq!(reply.status, 200);
    let json: serde_json::Value = serde_json::from_slice(reply.body.as_ref()).unwrap();
    assert_eq!(json["stage"], "bootstrapping");
    assert_eq!(json["version"], 2);
    assert_eq!(
        (
            &json["bootstrap_partitions_done"],
            &json["bootstrap_partitions"]
        ),
        (&312.into(), &512.into())
    );
    let of = |at: usize, what: &str| json["nodes"][at][what].clone();
    let names = (0..4).map(|at| of(at, "name"));
    assert!(names.eq(["node-1", "node-2", "node-4", "node-3"]));
    assert_eq!(
        (of(0, "role"), of(0, "bootstrapped")),
        ("normal".into(), true.into())
    );
    assert_eq!(
        (of(1, "bootstrap_partitions_done"), of(1, "bootstrapped")),
        (serde_json::Value::Null, false.into())
    );
    assert_eq!(
        (of(2, "role"), of(3, "role")),
        ("joining".into(), "dead".into())
    );

    let change = live.changes.last_mut().unwrap();
    change.bootstrapped = quorate_protocol::node_set([1, 2, 4].map(NodeId));
    script(&live);
    let text = http.get("/v1/cluster/progress").await.body;
    assert!(String::from_utf8_lossy(text.as_ref()).contains("\"retiring\""));
    live.current = live.changes.pop().unwrap().chosen.layout;
    script(&live);
    let text = http.get("/v1/cluster/progress").await.body;
    assert!(String::from_utf8_lossy(text.as_ref()).contains("\"dropping\""));
}

#[tokio::test]
async fn the_document_has_all_fields_of_a_layout() {
    let spec = LayoutSpec::new(1, (1..=3).map(node).collect());
    let layout = Layout::first(ClusterId(7), spec).expect("a layout");
    let layout = serde_json::to_value(&layout).expect("JSON");
    let document = TestGateway::new().get("/openapi.json").await.json();
    let documented = &document["components"]["schemas"]["Layout"]["properties"];
    for field in layout.as_object().expect("an object").keys() {
        assert!(documented.get(field).is_some(), "{field}");
    }
}
